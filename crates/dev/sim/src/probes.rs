//! Coverage probes: named situations that the simulator should reach, such as a rejected vote or a
//! leader that is elected in a joint configuration.
//!
//! Passing runs say nothing about a situation that they never reached, so the simulator counts how
//! often each probe is hit. `raft sim --probes` prints the counts.
//!
//! Probes observe only what crosses a server's interfaces, and production code contains none. To
//! add a probe, add a line to the list below and count it where the simulator sees the situation.

/// Declares all probes. Each has a variant, a short name for reports, and a description.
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
            /// Returns a one-line description of the situation.
            #[must_use]
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$probe => $meaning,)* }
            }
        }
    };
}

probes! {
    // Elections.
    PreVoteAsked "pre-vote asked" "a member requested pre-votes before an election",
    PreVoteGranted "pre-vote granted" "a member granted a pre-vote",
    PreVoteStale "pre-vote refused: stale term" "a pre-vote request had an outdated term",
    PreVoteBehind "pre-vote refused: log behind"
        "the pre-candidate's log was less up-to-date than the voter's",
    PreVoteLeaderAlive "pre-vote refused: leader alive" "the voter was still hearing from a leader",
    VoteAsked "vote asked" "a candidate requested a vote",
    VoteForTransfer "vote asked on the leader's wish"
        "a candidate requested votes as part of a leadership transfer",
    VoteGranted "vote granted" "a member granted a vote",
    VoteStale "vote refused: stale term" "a vote request had an outdated term",
    VoteTaken "vote refused: voted already"
        "the voter had already voted for another candidate in this term",
    VoteBehind "vote refused: log behind"
        "the candidate's log was less up-to-date than the voter's",
    VoteLeaderAlive "vote refused: leader alive" "the voter was still hearing from a leader",
    VotedForItself "voted for itself" "a candidate voted for itself",
    VotedForAnother "voted for another" "a member voted for another member",
    BecamePreCandidate "became pre-candidate"
        "a member did not hear from a leader for an election timeout",
    BecameCandidate "became candidate" "a member started an election",
    LeaderElected "leader elected" "a member became leader",
    LeaderAgain "leader elected again" "the previous leader was reelected",
    LeaderOfOne "leader of one" "the only voter of a cluster became leader",
    LeaderInJoint "leader elected in a joint configuration"
        "a leader was elected by majorities of both the old and the new voters",
    LeaderAmbiguous "leader with a tail once ambiguous"
        "a member became leader after truncating possibly durable entries at its last startup",
    PreCandidateGaveUp "pre-candidate gave up" "a pre-candidate became a follower again",
    CandidateGaveUp "candidate gave up" "a candidate became a follower again",
    CandidateAgain "election without a winner" "a candidate timed out and started another election",
    LeaderOusted "leader met a higher term" "a leader stepped down because it saw a higher term",
    LeaderResigned "leader stepped down"
        "a leader stepped down in its own term because of quorum loss, a slow disk or its removal",
    TwoLeaders "two leaders, of different terms"
        "a leader was elected while the leader of another term had not stepped down yet",
    TermJumped "term jumped" "a member's term increased by more than one",
    CampaignNow "told to campaign"
        "a leader sent TimeoutNow, the last step of a leadership transfer",
    HandingOver "leadership on its way"
        "a leader stopped accepting requests during a leadership transfer",
    LeadershipTransferred "leadership transferred"
        "a leadership transfer requested by a client completed",
    // Users.
    UserReads "user reads with permission" "a read by a user with limited permissions succeeded",
    UserWrites "user writes with permission"
        "a write by a user with limited permissions was applied",
    UserReadsSome "user reads some keys" "a read succeeded for a user who may read only some keys",
    UserWritesSome "user writes some keys"
        "a key-value command was applied for a user who may write only some keys",
    UserDenied "user has no permission" "a request was denied because its user lacked permission",
    // Idempotency keys.
    KeyRepeated "key repeated"
        "a retried write with an idempotency key returned the original response",
    KeyReused "key reused"
        "a write was rejected because another command had used its idempotency key",
    KeysFull "keys full" "a write was rejected because the table of idempotency keys was full",
    // Replication.
    Heartbeat "heartbeat sent" "a leader sent an AppendEntries message without entries",
    EntriesSent "entries sent" "a leader sent an AppendEntries message with entries",
    ManyEntriesSent "many entries in one append"
        "an AppendEntries message contained eight or more entries",
    ConfigurationSent "configuration sent" "a leader replicated a configuration entry",
    Matched "append matched" "a follower acknowledged entries as durable",
    Conflict "append refused: conflict"
        "the follower's log did not contain the entry that precedes the new entries",
    ConflictFarBack "append refused: far back"
        "the follower's conflict hint skipped more than one entry",
    AppendStale "append refused: stale term" "the sender was no longer the leader",
    EntriesAppended "entries appended" "a member appended entries to its log",
    EntriesReplaced "entries replaced" "a member truncated uncommitted entries",
    ReplacedDurable "durable entries replaced"
        "a member truncated entries that were already on disk",
    HardStateAlone "term or vote written alone"
        "a log write contained a new term or vote, but no entries",
    HardStateWithEntries "term or vote written with entries"
        "a log write contained both entries and a new term or vote",
    PeersWritten "starts of peers written"
        "a member stored the latest startup that it had seen of each peer",
    GroupCommit "writes synced together" "one fsync covered several log writes",
    WriteUnconfirmed "write cut short"
        "a process stopped before a log write was reported as durable",
    LogReadBack "log read back" "entries were read from disk because they were no longer in memory",
    Committed "entries committed" "a member's commit index advanced",
    CommittedMany "many entries committed at once"
        "a commit index advanced by sixteen or more entries in one step",
    OlderTermCommitted "older term committed"
        "a leader committed an entry of an earlier term along with one of its own term",
    CommittedInJoint "committed in a joint configuration"
        "entries were committed by majorities of both the old and the new voters",
    ApplyTrails "apply trails commit" "a member had committed entries that it had not applied yet",
    // Membership.
    MemberStarted "member started" "a server started as a member",
    InitRequested "init requested" "an operator asked the first server to bootstrap its cluster",
    ServerAdmitted "server admitted" "a running server became a member",
    LearnerThere "learner added"
        "a configuration gained a learner, which receives the log but does not vote",
    JointEntered "joint configuration entered"
        "a member started to require majorities of both the old and the new voters",
    JointLeft "joint configuration left"
        "a member switched from a joint configuration to the new configuration",
    ConfigurationUndone "configuration rolled back"
        "a member reverted to its previous configuration, for example after a log truncation",
    JobResumed "change resumed" "a new leader continued a membership change",
    MemberAdded "member added" "a client's request to add a member succeeded",
    MemberThere "member there already" "a client requested a change for a member that needed none",
    MemberRemoved "member removed" "a client's request to remove a member succeeded",
    MemberGivenUp "member given up" "a new member made no progress, so the change was rolled back",
    MemberDemoted "member demoted" "a client's request to demote a voter to a learner succeeded",
    MemberReplaced "member replaced" "a client's request to replace a member succeeded",
    MemberResynced "member resynced at its address"
        "a server with an empty disk replaced a member that had lost its disk",
    MemberMoved "member moved" "a client's request to change a member's address succeeded",
    DiskLost "disk lost"
        "a server lost its disk, and a server with an empty disk started at its address",
    LeaderLeavesItself "leader outside its configuration"
        "a leader remained in office until its own removal was committed",
    ServerRemoved "server removed" "a server learned that it is no longer a member",
    RemovedUntold "removed and not told"
        "a removed member had to learn of its removal from members other than its leader",
    UpgradeFinished "upgrade finished" "the cluster switched to the newest format version",
    OlderProgramStops "older program stopped"
        "a server stopped because its log contained an upgrade that it does not support",
    MemberAgain "member again" "a former member rejoined with a new ID",
    // Connections, snapshots and state hashes.
    HelloPeer "hello of a member" "a member connected to a peer",
    HelloClient "hello of a client" "a client connected",
    HelloInitialMember "hello of an initial member" "an initial member connected during bootstrap",
    HelloAdmission "hello for an identity"
        "a member asked which server runs at an address, to verify or to add that server",
    HelloSnapshot "hello for a snapshot" "a member opened a connection to send a snapshot",
    SnapshotOffered "snapshot offered" "a leader offered a snapshot to a follower",
    SnapshotBegun "snapshot begun" "a snapshot transfer started at the first byte",
    SnapshotGoesOn "snapshot goes on" "a snapshot transfer resumed after an interruption",
    SnapshotInstalled "snapshot installed" "a follower acknowledged a durable snapshot",
    SnapshotNotNewer "snapshot not newer"
        "the follower had already committed all entries that the snapshot covers",
    SnapshotStale "snapshot of an old term"
        "a follower rejected a snapshot from a leader with an outdated term",
    SnapshotNoRoom "snapshot without room"
        "a follower rejected a snapshot because its disk was full",
    SnapshotUseless "snapshot useless" "a received snapshot was corrupt or incomplete",
    SnapshotTaken "snapshot taken" "a server wrote a durable snapshot",
    StateHashed "state hashed" "a member hashed its state for comparison with the other members",
    HashMismatch "member outvoted" "a member learned that its state hash differs from the majority's",
    LeaderHashMismatch "leader outvoted"
        "the leader learned that its state hash differs from the majority's",
    MismatchedMemberRestarts "outvoted member restarts"
        "a member with a state hash mismatch restarted before it was resynced",
    MismatchedMemberResynced "outvoted member resynced"
        "a member with a state hash mismatch was resynced from the leader's snapshot",
    MismatchedMemberNeeded "outvoted member needed"
        "a state hash mismatch could not be fixed, because the other members had no quorum",
    StatesUndecided "states differ undecided"
        "no state hash had a majority, and all members reported the mismatch",
    StateChosen "state chosen" "an operator chose one of several states without a majority",
    CopyOfWrongState "copy not counted" "a wrong state had a majority only with its copies",
    StrangerRejected "stranger rejected" "a server outside the configuration showed no valid badge",
    WrongMajority "wrong state prevails" "a majority of the members had the same incorrect state",
    SnapshotFull "snapshot refused for lack of room"
        "a server had no disk space to write a snapshot",
    SnapshotInterrupted "snapshot interrupted"
        "the connection broke while a follower was processing a snapshot chunk",
    SnapshotCut "snapshot cut short"
        "a process stopped while it was writing, sending or receiving a snapshot",
    LogErased "log erased" "a member replaced all files of its log, as a defragmentation does",
    LogCompacted "log compacted" "a member removed log entries that a snapshot covers",
    LogAnew "log begun anew" "a received snapshot replaced the whole log",
    LogKept "log kept behind a snapshot"
        "a follower installed a snapshot and kept the log entries after it",
    FromSnapshot "start from a snapshot"
        "a server restarted from a snapshot and the entries after it",
    SnapshotUnused "snapshot not used"
        "a server skipped a corrupt snapshot at startup and used an older one, or none",
    SnapshotCorrupt "snapshot corrupted" "all or part of a snapshot was corrupted",
    SnapshotBeside "snapshot written beside corruption"
        "a member wrote an intact snapshot although an older one was corrupt",
    RejectedNoSnapshot "refused disk: no snapshot is left"
        "the log starts after a snapshot that is missing",
    SnapshotAsked "snapshot asked for" "a client requested a snapshot",
    Welcomed "hello welcomed" "a server accepted a connection",
    HelloRejected "hello refused" "a server rejected a connection, for any reason",
    RejectedCluster "hello refused: other cluster"
        "the two sides belong to different clusters or run different state machines",
    RejectedNode "hello refused: somebody else" "the address now belongs to a different server",
    RejectedRemoved "hello refused: removed" "the connecting server is no longer a member",
    RejectedIncarnation "hello refused: other incarnation"
        "a different data directory claimed the same member ID",
    RejectedRegressed "hello refused: older start"
        "a server ran on an outdated copy of its data directory",
    RejectedElsewhere "hello refused: not at its address"
        "a server claimed to be a member, but did not answer at that member's address",
    RejectedKey "hello refused: no key"
        "a server claimed a data directory without having that directory's key",
    RejectedNew "hello refused: new" "the accepting server does not belong to a cluster yet",
    FalseAdmission "false admission"
        "a foreign cluster tried to add a server that was waiting for a different cluster",
    RejectedByRemoved "hello refused: acceptor removed" "the accepting server is no longer a member",
    BootstrapReport "bootstrap report"
        "an initial member reported which other initial members it is connected to",
    Admitted "admission sent" "a leader sent a new server its member ID",
    Forwarded "request forwarded" "a follower forwarded a request to the leader",
    ForwardAnswered "forwarded request answered"
        "a follower received the leader's response to a forwarded request",
    Pinged "ping" "a connection was checked with a ping",
    Ponged "pong" "a response to a ping arrived",
    FrameCorrupted "frames corrupted" "the network flipped a bit",
    SpoiltNoticed "spoilt frame noticed"
        "a frame failed its checksum, and the connection was closed",
    MessageLost "messages lost" "a message was lost on a connection that stayed open",
    MessageDuplicated "messages duplicated" "a message arrived twice",
    MessageReordered "messages reordered" "a message arrived after its successor",
    ProtocolErrorSent "protocol error sent" "a member sent a message that violates the protocol",
    ProtocolErrorRejected "protocol error refused"
        "a server closed a connection because of a protocol violation",
    Alarm "alarm" "the consensus core reported a message that no correct member would send",
    // Clients.
    Registered "session opened" "a client opened a session",
    RegisteredOnce "session for one write" "a client opened a session for a single command",
    SessionEnded "session ended" "a client closed its session",
    Written "write acknowledged" "a client received a successful response to a write",
    ResultApplied "result: applied"
        "a client queried the result of an earlier write, which had been applied",
    ResultWithdrawn "result: never applied"
        "a queried write had not been applied, and any late copy of it will be rejected",
    WriteRepeated "write repeated" "a client retried a write",
    ReadConfirmed "read answered"
        "a linearizable read was served after a quorum confirmed the leader",
    ReadLocally "read answered locally"
        "a read was served from a member's local state, which may be stale",
    OlderRevision "older revision read" "a client read keys at an older revision",
    RevisionCompacted "revision compacted" "a client requested a revision that had been compacted",
    WatchTold "watch told" "a watch received changes",
    WatchMoved "watch goes on at another server"
        "a watch resumed on another server without missing changes",
    MembersAsked "members listed" "a client requested the list of members",
    StatusAsked "status asked" "a client requested the status of a server",
    OldLeaderRead "old leader read"
        "a deposed leader received a read before it learned of the new leader",
    RejectedNoLeader "refused: no leader" "the cluster had no leader",
    RejectedNotLeader "refused: not the leader" "the request could not be forwarded to the leader",
    RejectedLeaderLost "refused: leader lost"
        "the leader was lost while the request was in progress",
    RejectedBusy "refused: busy" "too many requests were in progress",
    RejectedExpired "refused: session expired" "the client's session had expired",
    RejectedForgotten "refused: answer forgotten"
        "a delayed copy of a write arrived after its response had been discarded",
    RejectedChanging "refused: change in progress" "another membership change was in progress",
    RejectedYoung "refused: leader not ready"
        "the leader had not yet committed an entry of its own term",
    RejectedHandingOver "refused: handing over" "a leadership transfer was in progress",
    RejectedNoQuorum "refused: no new quorum" "the new configuration would have no quorum",
    RejectedNotMember "refused: not a member"
        "the request referred to a server that is not a member",
    RejectedLastMember "refused: last member" "the last member cannot be removed",
    RejectedNotVoter "refused: not a voter" "the member to replace is not a voter",
    RejectedAddressTaken "refused: address taken" "another member already has the given address",
    RejectedUnreachable "refused: unreachable" "no server responded at the given address",
    RejectedServerRemoved "refused: server removed" "the contacted server is no longer a member",
    RejectedNotReady "refused: not ready" "the contacted server does not belong to a cluster yet",
    RejectedFull "refused: full" "the message log had reached its maximum size",
    RejectedStopping "refused: shutting down" "the contacted server was shutting down",
    Unknown "outcome unknown" "a client could not tell whether its write was applied",
    NotApplied "not applied" "a client learned that its write was not applied",
    NotSent "nothing sent" "a client could not reach any server in time",
    Greedy "greedy client" "a client had many requests in progress at once",
    LocalAnswered "local call answered" "an in-process client received a response",
    LocalCancelled "local call cancelled"
        "an in-process client canceled a request before the response",
    // Watchers of etcd's API, compactions and leases.
    WatcherLostMember "watcher lost its member"
        "the watcher's server stopped, and the watch resumed elsewhere",
    WatcherWithoutLeader "watcher leaves a member without a leader"
        "the watcher's server had no leader, and the watch resumed elsewhere",
    WatcherReconnects "watcher reconnects" "the watcher's connection broke, and the watch resumed",
    WatchFromFuture "watch from a future revision"
        "a watch started at a revision that the member had not reached yet",
    WatchBehind "watch behind the feed" "a lagging watch read changes from the store's history",
    WatchInPieces "watch reads a revision in pieces"
        "the changes of one revision did not fit into one read",
    WatchReadsSnapshot "watch reads a snapshot"
        "a watch read changes that the member had received in a snapshot",
    WatchCompacted "watch compacted"
        "a watch was canceled because its next revision had been compacted",
    WatchProgress "watch progress" "a watcher received a progress notification",
    WatchOrderOfOperations "watch in the order of operations"
        "the events of a revision arrived in operation order, which differed from key order",
    WatchOldRevision "watch of an old revision"
        "a watcher received a change that was at least twenty revisions old",
    WatchLargeRevision "watch of a large revision"
        "a watcher received a revision with sixteen or more changes",
    WatchEmptyValue "watch of an empty value" "a watcher received a put with an empty value",
    WatchHugeValue "watch of a huge value"
        "a watcher received a value that is larger than any memtable",
    WatchEndOfLease "watch sees the end of a lease"
        "a watcher received the deletion of a lease's keys",
    WatchDenied "watch denied" "a watcher was refused or canceled, because its user lacked permission",
    EtcdAnswered "etcd call answered" "a handler of etcd's API answered a call",
    EtcdOlderRevision "etcd read at an older revision"
        "a range was read at a revision that was no longer the newest",
    EtcdCompacted "etcd read of a compacted revision" "a call failed because its revision was compacted",
    EtcdLargeResult "etcd result read while sent"
        "a response did not fit into memory, and was read as the client received it",
    HistoryCompacted "history compacted" "a client compacted the key-value history",
    LargeRangeDeleted "large range deleted"
        "one operation deleted sixteen or more keys, which fills several small memtables",
    LeaseRevoked "lease revoked" "a client revoked a lease",
    LeaseExpired "lease expired" "a lease's TTL passed without a renewal",
    LeaseIdle "lease ends in an idle cluster"
        "a lease had to expire while no client commands advanced the cluster time",
    LeaseWithFullDisks "lease while disks are full"
        "a lease existed while the leader had no disk space for renewals",
    LeaseWithStalledCommit "lease while commit stalls"
        "a lease existed while entries had waited one second for a quorum",
    LeaseWithStalledApply "lease while apply stalls"
        "a lease existed while entries had waited one second for the leader's state machine",
    RenewedInMemory "renewed in memory" "a lease was renewed without a log entry",
    RenewalWaits "renewal waits" "a lease renewal reached a leader whose state machine was busy",
    // State machine.
    MachineBusy "state machine busy"
        "a server took part in consensus while its state machine was busy",
    MachineReplaced "busy state machine replaced"
        "a snapshot from the leader replaced a state machine that was busy",
    // State machine on disk.
    DatabaseCommitted "database committed"
        "a state machine committed its database, with the sessions and the applied index",
    CommitCut "commit cut short" "a process stopped in the middle of a database commit",
    DatabaseFilled "database filled" "a snapshot from the leader was restored into a database",
    FillingCut "filling of the database cut short"
        "a process stopped while it was restoring a snapshot into its database",
    StartFills "start fills the database"
        "at startup, a server restored a snapshot that was newer than its database",
    FromDatabase "start from a database"
        "a server restarted from its database and applied only the later entries",
    DatabaseFails "database fails" "a disk error or a full disk in the database stopped a member",
    FileRemoved "snapshot file removed"
        "a server deleted a snapshot file that its database had made obsolete",
    // Files of the key-value store.
    Flushed "memtable flushed" "a checkpoint listed a value-log file with new changes",
    MessagesInFiles "messages in files" "a checkpoint listed a file of the message log",
    Merged "runs merged"
        "LSM compaction removed a sorted run that the previous checkpoint had listed",
    Cleaned "segments cleaned"
        "value-log GC removed a file that the previous checkpoint had listed",
    FileWorkCut "merge or cleaning cut short"
        "a process stopped in the middle of an LSM compaction or value-log GC",
    FileWorkFails "merge or cleaning fails"
        "an LSM compaction or value-log GC failed because of a full disk or a corrupt file",
    ColdRead "cold read" "a command or a query had to read from disk",
    ApplyFlushes "apply flushes"
        "applying entries flushed the memtable, because too many changes awaited a checkpoint",
    FlushCut "flush of apply cut short"
        "a process stopped during a memtable flush while applying entries",
    FlushFull "flush of apply without room"
        "a memtable flush failed on a full disk, so the changes stayed in memory",
    ApplyFails "apply fails"
        "a disk error or a corrupt file stopped a member while it was applying entries",
    SegmentsReused "own segments reused"
        "a member reused its own files and downloaded only part of the leader's checkpoint",
    Scrubbed "files scrubbed" "a member read through its files to check them for corruption",
    FileCorruptionFound "state file corrupted"
        "a member found that a file of its store was corrupt or unreadable",
    ReadUnreadable "read refused as unreadable" "a client's read failed because of a corrupt file",
    BlockedByFile "member blocked by a file"
        "a member could not load its state or apply an entry until a corrupt file was repaired",
    DataFetched "data fetched for a repair" "a member served the request of a peer's repair",
    FilesRepaired "files repaired" "a member replaced its corrupt files and kept its ID",
    AllFilesCorrupt "all members corrupt" "several members had a corrupt store file at once",
    // The kept history, and reverts.
    KeptFilesRead "kept files read" "an administrator read compacted changes from kept files",
    KeptFilesReadAfterRestart "kept files read after a restart"
        "an administrator read kept files right after their server had started again",
    KeptFilesReadAfterPowerCut "kept files read after a power cut"
        "an administrator read kept files right after their machine had come back",
    KeptFilesGiveWay "kept files give way" "a member discarded kept files because its disk was full",
    SomeKeptFilesDiscarded "some kept files discarded"
        "a member discarded its oldest kept files, and kept the others",
    KeptFileCorrupted "kept file corrupted" "a kept file or the list of them was lost or corrupted",
    KeptHistoryExpires "kept history expires" "a member gave up changes at the end of their period",
    KeptHistoryErased "kept history erased" "a member with kept files began a defragmentation",
    KeyPutBack "key put back" "a revert changed a key that nobody had changed since its plan",
    PutBackMeetsTombstone "put back meets a tombstone"
        "a revert skipped a key that had been created and deleted since its plan",
    PutBackCompacted "put back compacted" "a revert was rejected because its plan was compacted",
    // Disk space.
    DiskFilled "disk filled" "unrelated files used up most of the space on a disk",
    SpareMade "spare made" "a WAL segment was preallocated",
    SpareRejected "spare refused for lack of room"
        "a WAL segment could not be preallocated because the disk was full",
    SpareFailed "spare failed" "a disk error occurred while a WAL segment was being preallocated",
    SpareAgain "spare made after room came back"
        "a WAL segment was preallocated after an earlier attempt had failed",
    LogWaits "log waits for room" "a log write had to wait for free disk space",
    StartWaits "start waits for room" "a server could not start until its disk had free space",
    StartUncounted "start not counted for lack of room"
        "a server started on a full disk and reused its last WAL segment",
    RejectedDiskFull "disk full answered" "a client was told that the disk is full",
    WrittenAgain "written after room came back" "a write succeeded after the disk had been full",
    FullLeaderYields "full leader hands over"
        "a leader with a nearly full disk started a leadership transfer",
    // Disk corruption.
    BitTurned "bit turned" "a bit flipped on a disk",
    PageStale "page stale" "a page on a disk reverted to its earlier contents",
    WriteAstray "write misdirected" "a write went to the wrong location on a disk",
    SegmentGone "segment gone" "a WAL segment file disappeared",
    SegmentReplaced "segment replaced"
        "a WAL segment was replaced with another segment from the same or a different server",
    EndLost "end of log lost" "the end of a log was zeroed, cut off, or reverted to older contents",
    SnapshotAhead "snapshot ahead of log" "a member started from a snapshot that its log did not reach",
    BodyCorrupted "block body corrupted"
        "the body of a WAL block that has later blocks after it was corrupted",
    HeaderCorrupted "block header corrupted" "the header of a WAL block was corrupted",
    SegmentCorrupted "segment header corrupted"
        "one or both copies of a WAL segment's header were corrupted",
    UnusedCorrupted "unused space corrupted" "unused space in a WAL segment was corrupted",
    NewestCorrupted "newest commit corrupted"
        "the last write to the WAL was corrupted before a later block proved it durable",
    NewestForgotten "newest commit forgotten"
        "a server started without the entries of its corrupt last write",
    NodeCorrupted "NODE corrupted" "the file that stores the server's identity was corrupted",
    WholeSegmentCorrupted "whole segment corrupted" "a whole WAL segment was removed or replaced",
    MarkCorrupted "shown mark corrupted"
        "one or both copies of the last printed index in the file SHOWN were corrupted",
    MarkLost "shown mark lost" "a server lost track of which lines it had printed",
    CopyCorrupt "corruption found in a copy"
        "a checker found corruption in a copy of a disk, taken as after a power loss",
    RejectedIdentity "refused disk: NODE is corrupted"
        "a server refused to start because its identity file was corrupt",
    RejectedSegmentOfAnother "refused disk: another's segment"
        "a server refused to start because a WAL segment belonged to another server",
    RejectedCertified "refused disk: a certified block is corrupted"
        "a block is corrupt, and the next segment proves that it was durable",
    RejectedProven "refused disk: a proven block is corrupted"
        "a block is corrupt, and a later block proves that it was durable",
    RejectedCopies "refused disk: both header copies are corrupted"
        "a WAL segment cannot be identified",
    RejectedGap "refused disk: a segment is missing"
        "there is a gap in the sequence of WAL segments",
    RejectedNewest "refused disk: the newest segment is missing"
        "the data directory proves that a newer WAL segment existed",
    RejectedSuccessor "refused disk: the successor is missing"
        "a WAL segment refers to a next segment that does not exist",
    RejectedMadeAs "refused disk: a segment by another name"
        "a WAL segment was created under a different file name",
    RejectedRead "refused disk: a block read back is corrupted"
        "a running server read a corrupt block from its log",
    StartFailed "start failed" "a disk error occurred during startup",
    TailRewritten "tail rewritten"
        "startup copied the possibly unsynced tail of the log to a new segment",
    SegmentSuperseded "segment superseded"
        "startup ignored a segment that an interrupted startup had created",
    SegmentRecycled "segment recycled" "a WAL segment file was reused",
    // Crashes, restarts and repairs.
    LateInitialMember "late initial member"
        "an initial member joined after the bootstrap was complete",
    ProcessEnded "process ended" "a server was killed or stopped",
    PowerLost "power lost" "a machine lost power, and with it its unsynced data",
    EntriesLost "entries lost" "startup truncated entries that may have been acknowledged",
    LossAccepted "loss accepted"
        "an operator accepted the loss of a torn write that looked like corruption",
    Repaired "member repaired" "a member with a corrupt data directory rejoined under a new ID",
    RepairInterrupted "repair interrupted"
        "a process stopped while it was moving corrupt files aside",
    RepairKeepsState "repair keeps the state"
        "a repaired member kept its state and started its new log after that state",
    Contradicted "committed entry contradicted"
        "a member stopped serving because the leader lacked one of its committed entries",
    DiskForgets "disk forgets" "a disk silently lost writes that it had reported as durable",
    RolledBack "directory rolled back"
        "a member restarted at its address on an older copy of its data directory",
    TailCut "tail cut" "startup truncated an incomplete write at the end of the log",
    LeaderDiskHung "leader with a hung disk" "a write to the leader's log hung",
    WriteWithoutEnd "write without end" "a disk write hung until the machine was switched off",
    StaysDead "stays dead" "a server stayed down after the faults had ended",
    LastPowerCut "last power cut" "all machines lost power at the end of the run",
    LastingFault "lasting fault" "a run ended with a fault whose victim the diagnosis had to name",
    OnlyVoterMoved "only voter moved" "the only voter of a cluster restarted at a new address",
    OneMoved "one member moved"
        "a member restarted at a new address and waited until a client updated that address",
    LinesShown "lines shown" "a server printed state machine output",
}
