//! Probes: situations that a good simulation reaches. A set of runs that never reaches one of them
//! proves less than it seems to.
//!
//! A probe observes what crosses an interface; production code does not contain probes. A new one
//! needs a line here, and a call at the place that reaches it.

/// Declares all probes: variant, printed name, and meaning.
macro_rules! probes {
    ($($probe:ident $name:literal $meaning:literal,)*) => {
        named_enum! {
            /// A situation that a run may reach.
            #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
            pub enum Probe {
                $(#[doc = $meaning] $probe = $name,)*
            }
        }

        impl Probe {
            /// Returns the meaning of the probe.
            #[must_use]
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$probe => $meaning,)* }
            }
        }
    };
}

probes! {
    // Elections.
    PreVoteAsked "pre-vote asked" "a member asked for pre-votes before an election",
    PreVoteGranted "pre-vote granted" "a member granted a pre-vote",
    PreVoteStale "pre-vote refused: stale term" "the term of the request was too old",
    PreVoteBehind "pre-vote refused: log behind" "the log of the pre-candidate lacked entries",
    PreVoteLeaderAlive "pre-vote refused: leader alive"
        "the asked member still heard from a leader",
    VoteAsked "vote asked" "a candidate asked for a vote",
    VoteForTransfer "vote asked on the leader's wish"
        "in a leadership transfer, voters do not wait for the old leader",
    VoteGranted "vote granted" "a member granted a vote",
    VoteStale "vote refused: stale term" "the term of the candidate was too old",
    VoteTaken "vote refused: voted already"
        "the member had voted for another candidate in this term",
    VoteBehind "vote refused: log behind" "the log of the candidate lacked entries",
    VoteLeaderAlive "vote refused: leader alive" "the voter still heard from a leader",
    VotedForItself "voted for itself" "a candidate stored the vote for itself",
    VotedForAnother "voted for another" "a member stored its vote for another one",
    BecamePreCandidate "became pre-candidate"
        "a member heard from no leader for an election timeout",
    BecameCandidate "became candidate" "a member started an election",
    LeaderElected "leader elected" "a member became leader",
    LeaderAgain "leader elected again" "the same server as before became leader",
    LeaderOfOne "leader of one" "the only member of a cluster became leader",
    LeaderInJoint "leader elected in a joint configuration"
        "the leader won with majorities of both configurations",
    LeaderAmbiguous "leader with a tail once ambiguous"
        "at its last start, the leader cut off entries that may have been durable",
    PreCandidateGaveUp "pre-candidate gave up" "it became a follower again",
    CandidateGaveUp "candidate gave up" "it became a follower again",
    CandidateAgain "election without a winner" "a candidate started another election",
    LeaderOusted "leader met a higher term" "a leader became a follower because of a higher term",
    LeaderResigned "leader stepped down"
        "it stepped down in its own term: lost quorum, slow disk, or its removal",
    TwoLeaders "two leaders, of different terms"
        "the leader of the older term did not know about the newer one",
    TermJumped "term jumped" "a term rose by more than one",
    CampaignNow "told to campaign" "the last step of a leadership transfer",
    HandingOver "leadership on its way" "a leader accepted no requests during a transfer",
    LeadershipTransferred "leadership transferred"
        "a transfer that a client requested was completed",
    // Users.
    UserReads "user reads with permission" "a user with limited rights got an answer",
    UserWrites "user writes with permission" "a command of such a user was applied",
    UserReadsSome "user reads some keys" "such a user got an answer, and may not read all keys",
    UserWritesSome "user writes some keys" "such a user changed the map, and may not write all keys",
    UserDenied "user has no permission" "a request of such a user was refused",
    // Idempotency keys.
    KeyRepeated "key repeated" "a repeat of a write with an idempotency key got the first response",
    KeyReused "key reused" "a write was refused because another command had used its key",
    KeysFull "keys full" "a write was refused because there was no room for its key",
    // Replication.
    Heartbeat "heartbeat sent" "an AppendEntries message without entries",
    EntriesSent "entries sent" "an AppendEntries message with entries",
    ManyEntriesSent "many entries in one append" "eight or more",
    ConfigurationSent "configuration sent" "a membership entry was replicated",
    Matched "append matched" "a follower acknowledged entries as durable",
    Conflict "append refused: conflict" "the entry before the new ones was missing or different",
    ConflictFarBack "append refused: far back" "the hint skipped more than one entry",
    AppendStale "append refused: stale term" "the sender was no longer the leader",
    EntriesAppended "entries appended" "a member appended entries to its log",
    EntriesReplaced "entries replaced" "a member truncated uncommitted entries",
    ReplacedDurable "durable entries replaced" "the truncated entries were already on disk",
    HardStateAlone "term or vote written alone" "a write that contained no entries",
    HardStateWithEntries "term or vote written with entries" "in the same write",
    PeersWritten "starts of peers written" "a member stored which starts of its peers it has seen",
    GroupCommit "writes synced together" "one sync covered several writes",
    WriteUnconfirmed "write cut short" "the process ended before the write was confirmed",
    LogReadBack "log read back" "entries were read from disk because memory no longer had them",
    Committed "entries committed" "a commit index rose",
    CommittedMany "many entries committed at once" "sixteen or more",
    OlderTermCommitted "older term committed" "together with a later entry of the current term",
    CommittedInJoint "committed in a joint configuration" "by majorities of both configurations",
    ApplyTrails "apply trails commit" "a member had committed entries that it had not applied yet",
    // Members.
    MemberStarted "member started" "a server started as a member",
    InitRequested "init requested" "an operator asked the first server to create its cluster",
    ServerAdmitted "server admitted" "a running server became a member",
    LearnerThere "learner added" "it receives the log, but does not vote",
    JointEntered "joint configuration entered" "decisions need majorities of both configurations",
    JointLeft "joint configuration left" "only the new configuration counts",
    ConfigurationUndone "configuration rolled back" "the membership entry was truncated",
    JobResumed "change resumed" "a new leader continued a membership change",
    MemberAdded "member added" "a client received this result",
    MemberThere "member there already" "a client asked to add a member that already existed",
    MemberRemoved "member removed" "a client received this result",
    MemberGivenUp "member given up" "a new member made no progress and was removed again",
    MemberDemoted "member demoted" "a client received this result",
    MemberReplaced "member replaced" "a client received this result",
    MemberResynced "member resynced at its address"
        "a server with an empty disk replaced a member that had lost its disk",
    MemberMoved "member moved" "a client received this result",
    DiskLost "disk lost" "a server lost its disk, and an empty one started at its address",
    LeaderLeavesItself "leader outside its configuration"
        "a leader led until its own removal was committed",
    ServerRemoved "server removed" "a server learned that it is no longer a member",
    RemovedUntold "removed and not told" "its leader could not inform it, so other members did",
    UpgradeFinished "upgrade finished" "the cluster uses the newest format version",
    OlderProgramStops "older program stopped"
        "its log contained an upgrade that it does not support",
    MemberAgain "member again" "a removed server was added again with a new id",
    // Messages between servers.
    HelloPeer "hello of a member" "a member connected to another one",
    HelloClient "hello of a client" "a client connected",
    HelloInitialMember "hello of an initial member" "an initial member connected during bootstrap",
    HelloAdmission "hello of a leader that adds"
        "a leader connected to a server that waits to be added",
    HelloSnapshot "hello for a snapshot" "a connection for sending a snapshot",
    SnapshotOffered "snapshot offered" "a leader offered a snapshot to a follower",
    SnapshotBegun "snapshot begun" "a transfer started at the first byte",
    SnapshotGoesOn "snapshot goes on" "a transfer continued after an interruption",
    SnapshotInstalled "snapshot installed" "a follower acknowledged a durable snapshot",
    SnapshotNotNewer "snapshot not newer" "the follower had committed at least as much",
    SnapshotStale "snapshot of an old term" "the follower refused it",
    SnapshotNoRoom "snapshot without room" "the disk of the follower was full",
    SnapshotUseless "snapshot useless" "the received data was damaged or incomplete",
    SnapshotTaken "snapshot taken" "a server wrote a durable snapshot",
    StateHashed "state hashed" "a member hashed its state for a comparison",
    Outvoted "member outvoted" "a member applied the result that its state is wrong",
    LeaderOutvoted "leader outvoted" "that member was the leader",
    OutvotedRestarts "outvoted member restarts" "it started again before it was resynced",
    OutvotedResynced "outvoted member resynced" "a leader's snapshot replaced its state",
    OutvotedNeeded "outvoted member needed" "the others had no majority to resync it",
    StatesUndecided "states differ undecided" "no state had a majority, and all reported that",
    WrongMajority "wrong state prevails" "a majority had the same wrong state",
    SnapshotFull "snapshot refused for lack of room" "a server had no room to write one",
    SnapshotInterrupted "snapshot interrupted"
        "the connection broke while a follower handled a piece",
    SnapshotCut "snapshot cut short" "a process ended while it wrote, sent or received one",
    LogCompacted "log compacted" "entries that a snapshot covers were removed",
    LogAnew "log begun anew" "a received snapshot replaced the whole log",
    LogKept "log kept behind a snapshot" "the entries after a received snapshot were kept",
    FromSnapshot "start from a snapshot"
        "a server restarted from a snapshot and the entries after it",
    SnapshotUnused "snapshot not used"
        "a start skipped a damaged snapshot and used an older one, or none",
    SnapshotDamaged "snapshot damaged" "a whole snapshot or a part of it",
    SnapshotBeside "snapshot written beside damage"
        "the new snapshot does not share the damaged part",
    RefusedNoSnapshot "refused disk: no snapshot is left"
        "the log begins after a snapshot that is missing",
    SnapshotAsked "snapshot asked for" "a client requested one",
    Welcomed "hello welcomed" "a server accepted a connection",
    HelloRefused "hello refused" "a server refused a connection, for any reason",
    RefusedCluster "hello refused: other cluster" "the two belong to different clusters",
    RefusedNode "hello refused: somebody else" "another server now has this address",
    RefusedRemoved "hello refused: removed" "the connecting server is no longer a member",
    RefusedIncarnation "hello refused: other incarnation" "another data directory with the same id",
    RefusedRegressed "hello refused: older start" "the peer has seen a later start of this server",
    RefusedDuplicate "hello refused: twice" "two servers claim to be the same member",
    RefusedKey "hello refused: no key" "a server names a data directory without having its key",
    RefusedNew "hello refused: new" "the accepting server belongs to no cluster yet",
    FalseAdmission "false admission" "another cluster tried to add a server that waits for its own",
    RefusedByRemoved "hello refused: acceptor removed" "the accepting server is no longer a member",
    BootstrapReport "bootstrap report" "an initial member reported which others it is connected to",
    Admitted "admission sent" "a leader told a new server its id",
    Forwarded "request forwarded" "a follower forwarded a request to the leader",
    ForwardAnswered "forwarded request answered" "the follower received the answer of the leader",
    Pinged "ping" "a connection was checked",
    Ponged "pong" "the answer to a ping",
    FrameCorrupted "frames corrupted" "the network flipped a bit",
    SpoiltNoticed "spoilt frame noticed" "a checksum was wrong, and the connection was closed",
    MessageLost "messages lost" "one message was lost on a connection that stayed open",
    MessageDuplicated "messages duplicated" "one message arrived twice",
    MessageReordered "messages reordered" "one message arrived after the next one",
    ProtocolErrorSent "protocol error sent" "a member sent a message that no correct member sends",
    ProtocolErrorRefused "protocol error refused" "its connection was closed",
    Alarm "alarm" "the core received a message that no correct member sends",
    // Clients.
    Registered "session opened" "a client registered for many requests",
    RegisteredOnce "session for one write" "a client registered for a single command",
    SessionEnded "session ended" "a client ended its session",
    Written "write acknowledged" "a client received the answer to a write",
    ResultApplied "result: applied" "a client asked for the result of an earlier write",
    ResultWithdrawn "result: never applied"
        "the write was not applied, and any later copy is refused",
    WriteRepeated "write repeated" "a client sent the same write again",
    ReadConfirmed "read answered" "after a majority confirmed the leader",
    ReadLocally "read answered locally" "from the state of the asked member, which may be old",
    OlderRevision "older revision read" "a client read keys at an older revision",
    RevisionCompacted "revision compacted" "a client asked for a revision that is no longer kept",
    WatchTold "watch told" "a watch received changes",
    WatchMoved "watch goes on at another server"
        "a watch continued at another server without missing changes",
    MembersAsked "members listed" "a client asked for the members",
    StatusAsked "status asked" "a client asked for the status of a server",
    OldLeaderRead "old leader read" "a former leader was asked after another one was elected",
    RefusedNoLeader "refused: no leader" "the cluster had no leader",
    RefusedNotLeader "refused: not the leader" "the request could not be forwarded to the leader",
    RefusedLeaderLost "refused: leader lost" "the leader failed while the request was in progress",
    RefusedBusy "refused: busy" "too many requests were in progress",
    RefusedExpired "refused: session expired" "the servers no longer know the session",
    RefusedForgotten "refused: answer forgotten"
        "an old copy of a write arrived after its client had continued",
    RefusedChanging "refused: change in progress" "another membership change was in progress",
    RefusedYoung "refused: leader not ready"
        "the leader had committed no entry of its own term yet",
    RefusedHandingOver "refused: handing over" "a leadership transfer was in progress",
    RefusedNoQuorum "refused: no new quorum" "the new configuration would have no majority",
    RefusedNotMember "refused: not a member" "no member has this address",
    RefusedLastMember "refused: last member" "the last member cannot be removed",
    RefusedNotVoter "refused: not a voter" "the member to replace is not a voter",
    RefusedAddressTaken "refused: address taken" "another member has this address",
    RefusedUnreachable "refused: unreachable" "no server answered at this address",
    RefusedServerRemoved "refused: server removed" "the asked server is no longer a member",
    RefusedNotReady "refused: not ready" "the asked server belongs to no cluster yet",
    RefusedFull "refused: full" "the text log had reached its maximum size",
    RefusedStopping "refused: shutting down" "the asked server was about to stop",
    Unknown "outcome unknown" "a client cannot know if its write was applied",
    NotApplied "not applied" "a client knows that its write was not applied",
    NotSent "nothing sent" "the client reached no server in time",
    Greedy "greedy client" "a client had many requests in progress at once",
    LocalAnswered "local call answered" "a client inside the process of a server got an answer",
    LocalCancelled "local call cancelled" "its caller went away before the answer",
    // Watchers of etcd's API, compactions and leases.
    WatcherLostMember "watcher lost its member" "the server ended, and the watch resumes elsewhere",
    WatcherWithoutLeader "watcher leaves a member without a leader" "the watch resumes elsewhere",
    WatcherReconnects "watcher reconnects" "its connection broke, and the watch resumes",
    WatchFromFuture "watch from a future revision" "the member had not reached the start revision",
    WatchBehind "watch behind the feed" "it read changes from the history of the store",
    WatchReadsSnapshot "watch reads a snapshot" "it read changes that came in a snapshot",
    WatchCompacted "watch compacted" "it was cancelled because the history begins later",
    WatchProgress "watch progress" "a watcher was told that it has all changes up to a revision",
    WatchOrderOfOperations "watch in the order of operations"
        "the events of a revision were not in the order of their keys",
    WatchEndOfLease "watch sees the end of a lease" "it received the deletion of the lease's keys",
    FeedAfterSnapshot "snapshot installed under a watcher"
        "a snapshot replaced the store of a member with watchers",
    FeedCompacted "feed compacted" "changes were removed before the feed of a member read them",
    ListAtOlderRevision "list at an older revision" "keys changed between two pages of a list",
    ListCompacted "list compacted" "its revision was removed between two pages",
    HistoryCompacted "history compacted" "a client removed the history before a revision",
    LeaseRevoked "lease revoked" "a client ended a lease",
    LeaseExpired "lease expired" "its time passed without a renewal",
    LeaseIdle "lease ends in an idle cluster" "no command of a client advanced the cluster time",
    LeaseWithFullDisks "lease while disks are full" "a leader had no room for renewals",
    LeaseWithStalledCommit "lease while commit stalls" "entries waited for a quorum for a second",
    LeaseWithStalledApply "lease while apply stalls"
        "entries waited for the leader's state machine for a second",
    RenewalWaits "renewal waits" "it reached a leader whose state machine was busy",
    // State machine.
    MachineBusy "state machine busy" "it worked while its server took part in consensus",
    MachineReplaced "busy state machine replaced"
        "a snapshot of the leader arrived while it worked",
    // State machine on disk.
    DatabaseCommitted "database committed" "with the sessions and the applied index",
    CommitCut "commit cut short" "a process ended at some step of a commit",
    DatabaseFilled "database filled" "a snapshot of the leader was restored into it",
    FillingCut "filling of the database cut short" "a process ended at some step of that",
    StartFills "start fills the database" "a snapshot file was newer than the database",
    FromDatabase "start from a database" "a server applied only the entries after its last commit",
    DatabaseFails "database fails" "a disk error or a full disk stopped the member",
    FileRemoved "snapshot file removed" "nobody needed it beside the database any more",
    // The files of the store.
    Flushed "memtable flushed" "a checkpoint listed a segment with new changes",
    MessagesInFiles "messages in files" "a checkpoint listed a file with messages",
    Merged "runs merged" "a checkpoint no longer listed a run of the one before",
    Cleaned "segments cleaned" "a checkpoint no longer listed a segment of the one before",
    FileWorkCut "merge or cleaning cut short" "a process ended in the middle of a step",
    FileWorkFails "merge or cleaning fails" "it met a full disk or a damaged file",
    ColdRead "cold read" "a command or a query read the disk",
    ApplyFlushes "apply flushes" "too many changes waited for a checkpoint",
    FlushCut "flush of apply cut short" "a process ended in the middle of it",
    FlushFull "flush of apply without room" "the changes stayed in memory",
    ApplyFails "apply fails" "a disk error or a damaged file ended the member",
    SegmentsReused "own segments reused" "a member fetched only a part of its leader's checkpoint",
    Scrubbed "files scrubbed" "a member read its files to find damage",
    FileDamageFound "state file damaged" "a member found that, or could not read the file",
    ReadUnreadable "read refused as unreadable" "a client's read met a damaged file",
    HealingBegins "member stops to heal" "it asked for a resync because of a damaged file",
    HealingGivenUp "member gives up healing" "no resync came, and it served again",
    Healed "member healed" "a leader's checkpoint replaced the state with the damaged file",
    // Room.
    DiskFilled "disk filled" "other files took most of the space on a disk",
    SpareMade "spare made" "a segment was prepared in advance",
    SpareRefused "spare refused for lack of room" "the disk had no room to prepare a segment",
    SpareFailed "spare failed" "a disk error while a segment was prepared",
    SpareAgain "spare made after room came back" "a segment was prepared once the disk had room",
    LogWaits "log waits for room" "accepted entries were written once the disk had room",
    StartWaits "start waits for room" "a server waited to start because its disk was full",
    StartUncounted "start not counted for lack of room"
        "a server started on a full disk, and reused the last segment",
    RefusedDiskFull "disk full answered" "a client was told that the disk is full",
    WrittenAgain "written after room came back" "a write succeeded after the disk had been full",
    FullLeaderYields "full leader hands over" "a leader with a full disk transferred leadership",
    // Damage.
    BitTurned "bit turned" "a bit flipped on a disk",
    PageStale "page stale" "a page on a disk returned to earlier contents",
    WriteAstray "write misdirected" "a write went to the wrong place on a disk",
    SegmentGone "segment gone" "a segment file was missing",
    SegmentReplaced "segment replaced"
        "a segment file was replaced with another one, or with one of another server",
    BodyDamaged "block body damaged" "the contents of a block that has blocks after it",
    HeaderDamaged "block header damaged" "the header of a block",
    SegmentDamaged "segment header damaged" "one or both copies of the header",
    UnusedDamaged "unused space damaged" "space without a block",
    NewestDamaged "newest commit damaged" "no later data proves that this commit existed",
    NewestForgotten "newest commit forgotten"
        "a server started without it; other members have the data",
    NodeDamaged "NODE damaged" "the file with the identity of the server",
    WholeSegmentDamaged "whole segment damaged" "a segment with all its blocks",
    MarkDamaged "shown mark damaged" "one or both copies in the file SHOWN",
    MarkLost "shown mark lost" "a server did not know which lines it had shown",
    CopyDamaged "damage found in a copy" "in a copy of a disk, as a power cut would leave it",
    RefusedIdentity "refused disk: NODE is damaged" "the server does not start",
    RefusedSegmentOfAnother "refused disk: another's segment" "the server does not start",
    RefusedCertified "refused disk: a certified block is damaged"
        "the next segment proves that the block was durable",
    RefusedProven "refused disk: a proven block is damaged"
        "a later block proves that this one was durable",
    RefusedCopies "refused disk: both header copies are damaged" "the segment cannot be identified",
    RefusedGap "refused disk: a segment is missing" "the segments before and after it exist",
    RefusedNewest "refused disk: the newest segment is missing"
        "the other segments prove that it existed",
    RefusedSuccessor "refused disk: the successor is missing"
        "a segment proves that a next one existed",
    RefusedMadeAs "refused disk: a segment by another name"
        "the file was created under another name",
    RefusedRead "refused disk: a block read back is damaged"
        "a running server read the block",
    StartFailed "start failed" "a disk error during a start",
    TailRewritten "tail rewritten" "a start copied the uncertain end of the log to a new segment",
    SegmentSuperseded "segment superseded"
        "a start ignored a segment that an interrupted start had created",
    SegmentRecycled "segment recycled" "a segment was reused",
    // Machines.
    LateInitialMember "late initial member"
        "an initial member joined after the bootstrap was complete",
    ProcessEnded "process ended" "a server was killed or stopped",
    PowerLost "power lost" "a machine lost its unsynced data",
    EntriesLost "entries lost" "a start cut off entries that may have been acknowledged",
    LossAccepted "loss accepted" "an operator gave up a torn write that looked like damage",
    Repaired "member repaired" "a damaged member began again under a new id",
    RepairInterrupted "repair interrupted" "a process ended while it moved damaged files aside",
    RepairKeepsState "repair keeps the state" "the new log began after the state that was left",
    Contradicted "committed entry contradicted" "a member stopped serving, because a leader lacked it",
    DiskForgets "disk forgets" "a disk lost confirmed writes without a trace",
    DialledBack "dialled back" "a member opened a connection for one that could not dial it",
    TailCut "tail cut" "a start removed an incomplete write",
    LeaderDiskHung "leader with a hung disk" "a write to the log of a leader took too long",
    WriteWithoutEnd "write without end" "a disk hung until its machine was switched off",
    StaysDead "stays dead" "a server did not restart after the faults",
    LastPowerCut "last power cut" "all machines lost power at the end of the run",
    AllMoved "all members moved" "all members had new addresses after the last power cut",
    OneMoved "one member moved" "a member waited at a new address until a client confirmed it",
    LinesShown "lines shown" "a server printed lines of the state machine",
}
