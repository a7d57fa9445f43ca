//! The table of all kinds of problems. The [diagnosis](super::health), the readiness checks and the
//! incidents take their rules from it, and a test generates the manual's table from it.
//!
//! To add a kind, add its row here, and report it where it is detected, usually in `problem.rs`.

use serde::{Deserialize, Serialize};

use super::health::Severity;
use super::problem::LOST_FILES_ADVICE;
use super::signals::DroppedEntries;

/// What a problem means for the readiness of the member that reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The member stays in its load balancer.
    Ready,
    /// Its readiness checks fail, but it still accepts calls.
    Unready,
    /// It cannot serve clients, even with a leader.
    OutOfService,
    /// It is out of service once its disk has hung for 5 s. Until then, the other members' disks may be
    /// no faster.
    OutIfHung,
    /// It is out of service while it has no leader. With a leader, only some of its peers reject it.
    OutIfLeaderless,
}

/// The properties of one [`ProblemKind`].
#[derive(Clone, Copy, Debug)]
pub struct ProblemRow {
    /// The usual severity. Any problem is critical while it keeps its member out of service.
    pub severity: Severity,
    /// Whether the problem fails the readiness checks.
    pub readiness: Readiness,
    /// The problems of one member that have the same family are stages of one incident.
    pub family: ProblemKind,
    /// The summaries with which the problem is reported, separated by commas.
    pub summaries: &'static str,
    /// A link into the manual, relative to the troubleshooting guide. May be empty.
    pub link: &'static str,
    /// What to do, unless the diagnosis knows something more specific.
    pub advice: &'static str,
}

macro_rules! problems {
    ($($(#[$attribute:meta])* $kind:ident $severity:ident $readiness:ident $family:ident
       $summaries:literal $link:literal $advice:expr;)*) => {
        /// Kind of a [`MemberProblem`](super::problem::MemberProblem), or of a finding about a cluster.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
        #[serde(rename_all = "snake_case")]
        #[display(rename_all = "snake_case")]
        #[non_exhaustive]
        pub enum ProblemKind {
            $($(#[$attribute])* $kind,)*
        }

        impl ProblemKind {
            /// All kinds.
            #[doc(hidden)]
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// Returns the kind's row of the table.
            #[doc(hidden)]
            #[must_use]
            pub const fn row(self) -> &'static ProblemRow {
                match self {
                    $(Self::$kind => &ProblemRow {
                        severity: Severity::$severity,
                        readiness: Readiness::$readiness,
                        family: Self::$family,
                        summaries: $summaries,
                        link: $link,
                        advice: $advice,
                    },)*
                }
            }
        }
    };
}

// Each row has the kind, and then the fields of `ProblemRow` in their order.
problems! {
    /// Two clusters with data of the same origin share an address, and both may be serving.
    TwoClusters Critical Ready TwoClusters "two clusters" "#split-brain"
        "no server can tell which cluster has the correct data, and each may have writes that the other lacks. \
         Compare them with raft why, stop all servers of one, and keep their data directories. If you are \
         restoring one member after another, go on, with the same snapshot, member list, token and release for \
         all";
    /// An unrelated cluster uses one of this cluster's addresses.
    OtherCluster Warning Ready OtherCluster "shared address, another cluster" "#a-shared-address"
        "make sure that clients reach only the intended cluster. Then stop the other cluster's servers, or remove \
         its member at that address. Restored members form one cluster only with the same snapshot, member list, \
         token and release";
    /// The member has stopped serving, because an operator has replaced its cluster.
    Replaced Critical OutOfService Replaced "replaced" "#a-replaced-cluster"
        "point clients and --endpoints at the new cluster, and keep this data directory until you know that none \
         of its writes are needed. If the new cluster was a mistake, stop all its servers, and restart the old \
         members";
    /// The member's data directory is an older copy, so a peer rejects the member.
    RolledBack Critical OutIfLeaderless RolledBack "rolled back" "#a-rolled-back-member"
        "keep all data directories. No server can tell which has the newest data, because the rolled-back members \
         and the members that reject them may each have writes that the others lack; see \"A rolled-back member\" \
         in the troubleshooting guide";
    /// The member does not know of a leader.
    NoLeader Critical Unready Unreachable "no leader" "#no-quorum"
        "if this lasts, check the network between the members, and their disks";
    /// The member has stopped serving, because its log differs from the leader's or its state hash
    /// differs from the majority's.
    Diverged Critical OutOfService Diverged "diverged log, state hash mismatch" "#a-diverged-log"
        "keep the data directories, and compare the members with raft verify";
    /// The member's state hash differs from another member's, and no hash has a majority.
    StateDiffers Critical Unready Diverged "states differ" "#state-hash-mismatch"
        "start any members that are down, and run raft verify. If no state has a majority, find the member with \
         the right data, and run raft member resync --from ADDRESS";
    /// The member is not serving, because its log or its snapshots are corrupt.
    Corrupt Critical OutOfService Corrupt "corrupt" "#a-corrupt-log"
        "keep the other members running, because a repair needs them, and check its disk";
    /// The member is not serving, because files of its data directory were deleted or replaced.
    FilesLost Critical OutOfService FilesLost "files lost" "#lost-files"
        LOST_FILES_ADVICE;
    /// The member's last log write is corrupt, and may have contained entries that the member
    /// acknowledged.
    LostEntries Critical Ready LostEntries "last write corrupt" "#lost-entries"
        "keep the other members running, because a repair needs them, and check its disk";
    /// A leader has recently found that the member lacked entries which it had acknowledged.
    DroppedWrites Warning Ready DroppedWrites "dropped writes" ""
        DroppedEntries::ADVICE;
    /// A write to the log has been in progress for longer than the election timeout.
    DiskHangs Warning OutIfHung SlowDisk "disk hangs" "members.md#replace-a-dead-member"
        "check the member's disk, and what else is using it";
    /// Writes to the log have recently been slow, compared with the election timeout.
    SlowDisk Warning Ready SlowDisk "slow disk" ""
        "check the member's disk, and what else is using it";
    /// The disk is nearly full.
    DiskNearlyFull Critical Ready DiskFilling "disk nearly full" "storage.md#a-full-disk"
        "free some disk space, or enlarge the volume";
    /// A part of the state machine is close to its size limit.
    StateNearlyFull Warning Ready DiskFilling "map nearly full, text log nearly full, memory nearly full" "storage.md#quota-a-full-store"
        "delete data, or raise the limit";
    /// The history is being compacted early because it is running out of space.
    HistoryShortened Warning Ready HistoryShortened "history shortened" "storage.md#history-and-compaction"
        "delete data, or raise the limit";
    /// One of the server's certificates, or a CA that they depend on, will expire soon.
    Certificate Warning Ready Certificate "certificate expires soon" "tls.md"
        "overwrite the certificate file with a new certificate";
    /// Committed entries have been waiting for the state machine for several election timeouts.
    NotApplied Warning Ready SlowStateMachine "slow to apply" "#a-failed-or-slow-command"
        "if the member does not catch up, check its disk, its CPU load and its network";
    /// The leader cannot write the continuous backup, or the backup lags too far behind.
    Backup Warning Ready Backup "backup failing, backup 90 s behind" "backups.md#when-the-backup-is-behind"
        "check the backup target, and the backup settings of all members";
    /// The member's backup settings differ from the cluster's configuration.
    BackupSettings Warning Ready BackupSettings "backup settings differ" "backups.md#when-the-backup-is-behind"
        "restart the member with the cluster's backup settings, or finish the change by restarting all voters \
         with the new settings";
    /// The member could not write the backup if it became the leader.
    BackupTakeover Warning Ready Backup "cannot take over backup" "backups.md#when-the-backup-is-behind"
        "give the member the cluster's --backup and --backup-key (RAFT_BACKUP, RAFT_BACKUP_KEY), and check its \
         credentials. A directory must be a volume that all members share";
    /// The members' backup settings cannot become the cluster's configuration.
    #[serde(rename = "backup_refused")] #[display("backup_refused")]
    BackupRejected Warning Ready BackupSettings "backup change refused, backup not started" "backups.md#when-the-backup-is-behind"
        "restart all voters, one at a time, with the same backup settings";
    /// The backup has no point that is known to be restorable, or that point is too old.
    BackupUnverified Warning Ready Backup "backup not verified, backup still uploading" "backups.md#when-the-backup-is-behind"
        "wait if an upload is making progress. Otherwise check that the leader can write to the backup target and \
         read from it, and take a snapshot with raft backup snapshot";
    /// The leader is replacing objects of the backup that are missing or corrupt.
    BackupRepair Warning Ready BackupRepair "backup under repair" "backups.md#when-the-backup-is-behind"
        "keep the cluster running until the repair is done, and find out what deletes or changes objects in the \
         backup target, such as a lifecycle rule or a failing disk";
    /// The backup works but needs attention, for example because of an object of another cluster.
    BackupWarning Warning Ready BackupWarning "backup needs attention" "backups.md#when-the-backup-is-behind"
        "find out what else writes to the backup target, such as a copy of this cluster, and check the backups \
         with raft backup ls";
    /// The state machine cannot produce a snapshot that it can also restore. For an in-memory state
    /// machine, this means that the log keeps growing.
    SnapshotFailed Warning Ready SnapshotFailed "snapshot failed" "../embed/advanced.md#encoding-errors"
        "read the server's log, and correct how the application encodes its state";
    /// A file of the state machine is corrupt, and the member is serving the rest of its data.
    CorruptFile Critical Ready Corrupt "corrupt file" "#a-corrupt-store-file"
        "keep the other members running, because a repair needs them, and check its disk";
    /// Writes are being rejected because a disk or the state machine is full.
    WritesRejected Critical Ready DiskFilling "writes rejected" "storage.md#a-full-disk"
        "delete data, raise the limit, or free some disk space";
    /// The cluster is fenced, and rejects writes.
    Fenced Critical Ready Fenced "the cluster is fenced and rejects writes" ""
        "find out whether another cluster has replaced this one, before you lift the fence";
    /// There is no recent report from the server.
    Unknown Unknown Ready Unknown "unknown" ""
        "check again in a moment";
    /// The server does not respond to the observer.
    NoResponse Warning Ready NoResponse "no response, waiting" ""
        "start the server, check its host and the network, and read its log";
    /// The server denies access to the observer.
    AccessDenied Unknown Ready AccessDenied "access denied, untrusted certificate" "cluster.md"
        "log in, or pass the server's CA with --cacert. If the other servers accept you, this one has a different \
         cluster secret";
    /// The server has not created or joined a cluster yet.
    NoCluster Warning OutOfService NoCluster "no cluster, waiting for the backup" "cluster.md"
        "check the server's address and its data directory";
    /// The server is importing the data of another system, and does not serve yet.
    Importing Critical OutOfService Importing "importing" "../etcd/import.md"
        "keep the data directories. If the import waits for something, do what its message says; otherwise let it \
         finish";
    /// The server was removed from its cluster.
    Removed Warning OutOfService Removed "removed" ""
        "check the server's address and its data directory";
    /// The server is not the member that the configuration expects, or is not in the configuration.
    WrongServer Warning Ready WrongServer "new directory, another member, not a member" "recovery.md"
        "check the server's address and its data directory";
    /// A new member at the same address is about to replace this member.
    BeingReplaced Warning Ready BeingReplaced "being replaced" ""
        "check again in a moment";
    /// The member and some of its peers have no contact, in one direction or in both.
    Unreachable Warning Ready Unreachable "unreachable, partitioned" ""
        "check the network and the firewalls between these members, in both directions";
    /// A peer rejects the member's connections.
    ConnectionsRejected Warning Ready Unreachable "rejected" ""
        "if the members run different releases, see \"Skip a release\" in the upgrade guide; otherwise read the \
         member's log, and check that its peers can dial it at its address";
    /// The member has lacked committed entries for several election timeouts.
    Behind Warning Ready Unreachable "behind" ""
        "if the member does not catch up, check its disk, its CPU load and its network";
    /// The member considers itself the leader, although a later term has a leader.
    StaleLeader Warning Ready Unreachable "stale leader" ""
        "check the network and the firewalls between these members, in both directions";
    /// Two members are leaders of the same term.
    TwoLeaders Critical Ready TwoLeaders "two leaders" "#split-brain"
        "stop all these leaders, and keep their data directories";
    /// The member's wall clock differs from that of most members.
    WrongClock Warning Ready WrongClock "wrong clock" ""
        "synchronize the clock of the member's host, for example with NTP";
    /// The process has nearly reached a limit on its memory.
    LowMemory Warning Ready LowMemory "low memory" "../reference/limits.md#memory"
        "raise the memory limit, or lower the cache size and the client memory";
    /// The process has nearly reached its limit on open files.
    LowDescriptors Warning Ready ManyConnections "too many open files" "clients.md"
        "raise the limit (ulimit -n), or let clients share connections";
    /// The link to another member is slow or loses packets.
    BadLink Warning Ready Unreachable "bad link" ""
        "check the network between these members, or raise the election timeout";
    /// The event loop pauses repeatedly, for example because the process gets too little CPU time.
    Starved Warning Ready Starved "process pauses" ""
        "check the CPU limit, the load and the swapping of the member's host";
    /// The state machine takes a long time for its commands or queries.
    SlowStateMachine Warning Ready SlowStateMachine "slow state machine" "#a-failed-or-slow-command"
        "find the slow requests with raft top, and check the CPU load";
    /// The disk still has room, but is going to need more.
    DiskFilling Warning Ready DiskFilling "disk filling" "storage.md#a-full-disk"
        "free some disk space, or enlarge the volume";
    /// The member has been rejecting client requests for minutes, although it has a leader.
    RequestsRejected Warning Ready RequestsRejected "requests rejected" ""
        "see the reasons with raft why, and the clients with raft top";
    /// The member has a leader and pending entries, but none of them is being committed.
    CommitsStalled Critical Unready Unreachable "no commits" ""
        "check the disks and the network of all voters";
    /// The server does not run at its recorded address, or a peer does not reach it there.
    WrongAddress Warning OutIfLeaderless Unreachable "wrong address, not at its address" "members.md#move-a-member-to-another-address"
        "if DNS is stale, this ends by itself. If the server is a clone, stop it. Otherwise restart it at the \
         expected address, check that firewalls let every member dial it there, or change that address with raft \
         member update";
    /// The member cannot create a log segment or a snapshot, although the disk reports free space.
    CannotCreateFiles Critical Ready DiskFilling "cannot create files" ""
        "check the volume's free inodes (df -i), its quotas and the directory's permissions";
    /// The servers that are to create the cluster disagree about its initial members.
    InitialMembersDiffer Critical OutOfService InitialMembersDiffer "different list" ""
        "restart the server that has the wrong list (-c, --cluster, --initial-cluster or \
         --initial-cluster-state); the others keep waiting";
    /// A client has set etcd's `NOSPACE` alarm, so the cluster rejects puts.
    Alarm Critical Ready Alarm "a client has set the NOSPACE alarm" ""
        "find out who has set the alarm, and clear it with etcdctl alarm disarm";
    /// A read from the data directory has been in progress for several seconds.
    ReadHangs Warning OutOfService SlowDisk "read hangs" "members.md#replace-a-dead-member"
        "check the member's disk, and what else is using it";
    /// Writes have long been slowed down, because the background work on files cannot keep up.
    Backpressure Warning Ready Backpressure "write backpressure" ""
        "write less, or give the member more CPU time, a faster disk or more free disk space";
    /// One of the server's certificates, or a CA that they depend on, has expired.
    CertificateExpired Critical Ready Certificate "certificate expired" "tls.md"
        "overwrite the certificate file with a new certificate";
    /// The certificate files cannot be loaded, or the peer certificate is not from a trusted CA.
    CertificateUnusable Warning Ready Certificate "certificate unusable" "tls.md"
        "correct the certificate files, or add the issuer to the trusted CAs of every member";
    /// The clients have nearly reached the limit on connections.
    ManyConnections Warning Ready ManyConnections "many connections" "clients.md"
        "let clients share connections, or restart the server with a higher limit";
    /// The server rejects new clients, because it has reached the limit on connections.
    ConnectionLimit Critical Ready ManyConnections "too many connections" "clients.md"
        "let clients share connections, or restart the server with a higher limit";
    /// Calls wait or are rejected, because clients hold much of their memory budget.
    ClientMemory Warning Ready ClientMemory "clients wait for memory, client memory full" "../reference/limits.md#memory"
        "check that the client reads its responses, and look at its requests with raft top; if the load is \
         intended, give the server more memory or raise --client-memory (RAFT_CLIENT_MEMORY)";
    /// The server has closed client connections to release their memory.
    ClientsEvicted Warning Ready ClientMemory "clients evicted" "../reference/limits.md#memory"
        "check that the client reads its responses, and look at its requests with raft top; if the load is \
         intended, give the server more memory or raise --client-memory (RAFT_CLIENT_MEMORY)";
    /// The audit log has recently lost lines, or its disk hangs.
    AuditLog Warning Ready AuditLog "audit log incomplete" "history.md#the-audit-log"
        "free space on the volume of --audit-log, or use a faster one";
    /// One client's calls take much of the member's time, or delay the other clients.
    BusyClient Warning Ready BusyClient "busy client" "top.md"
        "look at the client's requests with raft top, and make it read or write less at once";
    /// The server has recently rejected a client or a member, because its certificate has expired.
    PeerCertificateExpired Warning Ready PeerCertificateExpired "expired certificate rejected" "tls.md"
        "issue a new certificate for the named client or member";
    /// A kind that was introduced by a newer version.
    #[serde(other)]
    Other Warning Ready Other "" ""
        "read the server's log, and upgrade this command";
}
