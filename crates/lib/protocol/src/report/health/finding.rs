//! The result of a diagnosis: what is wrong, how serious it is, and what the operator can do.

use std::fmt;

use serde::Serialize;

use crate::report::signals::DroppedEntries;
use crate::{MemberProblem, ProblemKind};

/// One thing that is wrong with a cluster, or that is not known about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// How serious the finding is.
    pub severity: Severity,
    /// Kind of the finding, for code to match on.
    pub kind: ProblemKind,
    /// Address of the server concerned, or `None` if the finding is about the whole cluster.
    pub member: Option<String>,
    /// A label of a few words, such as `slow disk`.
    pub summary: String,
    /// What is wrong, with the relevant values.
    pub cause: String,
    /// What the operator can do.
    pub remedy: Remedy,
}

/// How serious a [`Finding`] is, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
#[display(rename_all = "snake_case")]
pub enum Severity {
    /// The information that is needed for a verdict is missing or stale.
    Unknown,
    /// The cluster works, but is slower, has less redundancy, or is going to fail.
    Warning,
    /// A member or the cluster cannot serve, or data is at risk.
    Critical,
}

/// What an operator can do about a [`Finding`].
///
/// Remedies that need a command are data, because the command's options depend on how the operator
/// reaches the cluster. `contact` is always the address of a member that accepts the command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "action", rename_all = "snake_case")]
#[expect(missing_docs, reason = "each variant's comment describes its fields")]
pub enum Remedy {
    /// Follow the advice in `text`, which needs no command.
    Advice { text: &'static str },
    /// Start `servers`, or repair the network connection to them.
    Start { servers: Vec<String> },
    /// Query the server at its member address or client URL.
    CorrectEndpoints,
    /// Provide credentials that the server accepts.
    Authenticate,
    /// Add the server at `address` to the cluster.
    Add { address: String, contact: String },
    /// Replace `member` by the empty server at `address`, if the member's data is lost.
    Replace { member: String, address: String, contact: String },
    /// Make the server, which runs `state_machine`, join the cluster that expects it.
    Join { state_machine: String },
    /// Make the server at `address`, which runs `state_machine`, create a cluster or join one.
    InitOrJoin { address: String, state_machine: String },
    /// Replace the state of the member at `address` by the leader's.
    Resync { address: String, contact: String },
    /// Stop the member at `address` and keep its data, which may be the only copy of some writes.
    Preserve { address: String },
    /// Give up the entries that the member at `address` has lost, unless one of the servers in
    /// `start_first` can be started.
    AcceptLoss { address: String, start_first: Vec<String> },
    /// Start a new cluster from the data of one member.
    Recover(Box<Recovery>),
    /// Stop all other members, and force a new cluster on the member at `address`, which runs
    /// `state_machine`. Its log is the newest, unless one of the servers in `start_first` has a newer
    /// one.
    Force { address: String, state_machine: String, start_first: Vec<String> },
}

/// How to recover from quorum loss. A recovery can lose writes, so it is the last resort.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Recovery {
    /// The voters that do not respond. Try to start them first.
    pub start_first: Vec<String>,
    /// Whether starting those voters could restore the quorum.
    pub can_regain_quorum: bool,
    /// Number of voters whose data is missing or corrupt.
    pub without_data: usize,
    /// The voters with corrupt data. A salvage of one may have more writes than the survivor.
    pub corrupt: Vec<String>,
    /// Address of the available member with the most up-to-date log.
    pub survivor: String,
    /// The survivor's data directory. Empty if unknown.
    pub data_dir: String,
    /// Name of the survivor's state machine.
    pub state_machine: String,
    /// The other voters, which have to be added to the new cluster.
    pub others: Vec<String>,
    /// The target of the continuous backup, which may have more than the survivor. Empty if the
    /// cluster has no backup.
    pub backup: String,
}

impl Finding {
    /// Creates a finding with the usual severity and remedy of its kind.
    pub(super) fn new(kind: ProblemKind, summary: &str, cause: impl Into<String>) -> Self {
        Self {
            severity: severity_of(kind),
            kind,
            member: None,
            summary: summary.into(),
            cause: cause.into(),
            remedy: Remedy::Advice { text: advice_for(kind) },
        }
    }

    pub(super) fn of_problem(problem: &MemberProblem) -> Self {
        Self::new(problem.kind, &problem.summary, problem.to_string())
    }

    pub(super) fn about(self, address: &str) -> Self {
        Self { member: Some(address.into()), ..self }
    }

    /// Replaces the usual remedy, if there is a more specific one.
    pub(super) fn with_remedy(self, remedy: impl Into<Option<Remedy>>) -> Self {
        Self { remedy: remedy.into().unwrap_or(self.remedy), ..self }
    }
}

/// Formats the finding as its cause, preceded by the address of the server concerned.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.member {
            Some(member) => write!(f, "{member}: {}", self.cause),
            None => f.write_str(&self.cause),
        }
    }
}

/// Returns the usual severity of a kind. Any problem is critical while it keeps its member from
/// serving.
const fn severity_of(kind: ProblemKind) -> Severity {
    use ProblemKind as Kind;
    match kind {
        Kind::Unknown | Kind::AccessDenied => Severity::Unknown,
        Kind::TwoClusters
        | Kind::Replaced
        | Kind::RolledBack
        | Kind::TwoLeaders
        | Kind::NoLeader
        | Kind::Diverged
        | Kind::StateDiffers
        | Kind::Corrupt
        | Kind::FilesLost
        | Kind::CorruptFile
        | Kind::LostEntries
        | Kind::DiskNearlyFull
        | Kind::WritesRejected
        | Kind::CommitsStalled
        | Kind::Alarm
        | Kind::Fenced
        | Kind::InitialMembersDiffer
        | Kind::Importing
        | Kind::CannotCreateFiles
        | Kind::CertificateExpired
        | Kind::ConnectionLimit => Severity::Critical,
        _ => Severity::Warning,
    }
}

pub(super) const fn advice_for(kind: ProblemKind) -> &'static str {
    use ProblemKind as Kind;
    match kind {
        Kind::TwoLeaders => "stop all these leaders, and keep their data directories",
        Kind::NoLeader => "if this lasts, check the network between the members, and their disks",
        Kind::Unreachable | Kind::StaleLeader => {
            "check the network and the firewalls between these members, in both directions"
        }
        Kind::Behind | Kind::NotApplied => {
            "if the member does not catch up, check its disk, its CPU load and its network"
        }
        Kind::Corrupt | Kind::CorruptFile | Kind::LostEntries => {
            "keep the other members running, because a repair needs them, and check its disk"
        }
        Kind::DroppedWrites => DroppedEntries::ADVICE,
        Kind::FilesLost => crate::LOST_FILES_ADVICE,
        Kind::Diverged => "keep the data directories, and compare the members with raft verify",
        Kind::StateDiffers => {
            "start any members that are down, and run raft verify. If no state has a majority, find the \
             member with the right data, and run raft member resync --from ADDRESS"
        }
        Kind::DiskHangs | Kind::ReadHangs | Kind::SlowDisk => {
            "check the member's disk, and what else is using it"
        }
        Kind::CannotCreateFiles => {
            "check the volume's free inodes (df -i), its quotas and the directory's permissions"
        }
        Kind::InitialMembersDiffer => {
            "restart the server that has the wrong list (-c, --cluster, --initial-cluster or \
             --initial-cluster-state); the others keep waiting"
        }
        Kind::Alarm => "find out who has set the alarm, and clear it with etcdctl alarm disarm",
        Kind::CommitsStalled => "check the disks and the network of all voters",
        Kind::RequestsRejected => "see the reasons with raft why, and the clients with raft top",
        Kind::DiskNearlyFull | Kind::DiskFilling => "free some disk space, or enlarge the volume",
        Kind::StateNearlyFull | Kind::HistoryShortened => "delete data, or raise the limit",
        Kind::WritesRejected => "delete data, raise the limit, or free some disk space",
        Kind::BadLink => "check the network between these members, or raise the election timeout",
        Kind::WrongClock => "synchronize the clock of the member's host, for example with NTP",
        Kind::LowMemory => "raise the memory limit, or lower the cache size and the client memory",
        Kind::LowDescriptors => "raise the limit (ulimit -n), or let clients share connections",
        Kind::Starved => "check the CPU limit, the load and the swapping of the member's host",
        Kind::SlowStateMachine => "find the slow requests with raft top, and check the CPU load",
        Kind::Backpressure => {
            "write less, or give the member more CPU time, a faster disk or more free disk space"
        }
        Kind::ManyConnections | Kind::ConnectionLimit => {
            "let clients share connections, or restart the server with a higher limit"
        }
        Kind::AuditLog => "free space on the volume of --audit-log, or use a faster one",
        Kind::ClientMemory | Kind::ClientsEvicted => {
            "check that the client reads its responses, and look at its requests with raft top; if \
             the load is intended, give the server more memory or raise --client-memory \
             (RAFT_CLIENT_MEMORY)"
        }
        Kind::Certificate | Kind::CertificateExpired => {
            "overwrite the certificate file with a new certificate"
        }
        Kind::CertificateUnusable => {
            "correct the certificate files, or add the issuer to the trusted CAs of every member"
        }
        Kind::Backup => "check the backup target, and the backup settings of all members",
        Kind::BackupSettings => {
            "restart the member with the cluster's backup settings, or finish the change by \
             restarting all voters with the new settings"
        }
        Kind::BackupTakeover => {
            "give the member the cluster's --backup and --backup-key (RAFT_BACKUP, RAFT_BACKUP_KEY), \
             and check its credentials. A directory must be a volume that all members share"
        }
        Kind::BackupRejected => "restart all voters, one at a time, with the same backup settings",
        Kind::BackupUnverified => {
            "wait if an upload is making progress. Otherwise check that the leader can write to the \
             backup target and read from it, and take a snapshot with raft backup snapshot"
        }
        Kind::BackupRepair => {
            "keep the cluster running until the repair is done, and find out what deletes or \
             changes objects in the backup target, such as a lifecycle rule or a failing disk"
        }
        Kind::BackupWarning => {
            "find out what else writes to the backup target, such as a copy of this cluster, and \
             check the backups with raft backup ls"
        }
        Kind::Importing => {
            "keep the data directories. If the import waits for something, do what its message says; \
             otherwise let it finish"
        }
        Kind::Unknown | Kind::BeingReplaced => "check again in a moment",
        _ => advice_for_membership(kind),
    }
}

const fn advice_for_membership(kind: ProblemKind) -> &'static str {
    use ProblemKind as Kind;
    match kind {
        Kind::TwoClusters => {
            "no server can tell which cluster has the correct data, and each may have writes that \
             the other lacks. Compare them with raft why, stop all servers of one, and keep their \
             data directories. If you are restoring one member after another, go on, with the same \
             snapshot, member list, token and release for all"
        }
        Kind::OtherCluster => {
            "make sure that clients reach only the intended cluster. Then stop the other cluster's \
             servers, or remove its member at that address. Restored members form one cluster only \
             with the same snapshot, member list, token and release"
        }
        Kind::Replaced => {
            "point clients and --endpoints at the new cluster, and keep this data directory until \
             you know that none of its writes are needed. If the new cluster was a mistake, stop all \
             its servers, and restart the old members"
        }
        Kind::RolledBack => {
            "keep all data directories. No server can tell which has the newest data, because the \
             rolled-back members and the members that reject them may each have writes that the \
             others lack; see \"A rolled-back member\" in the troubleshooting guide"
        }
        Kind::WrongAddress => {
            "if DNS is stale, this ends by itself. If the server is a clone, stop it. Otherwise \
             restart it at the expected address, check that firewalls let every member dial it \
             there, or change that address with raft member update"
        }
        Kind::ConnectionsRejected => {
            "if the members run different releases, see \"Skip a release\" in the upgrade guide; \
             otherwise read the member's log, and check that its peers can dial it at its address"
        }
        Kind::NoCluster | Kind::Removed | Kind::WrongServer => {
            "check the server's address and its data directory"
        }
        _ => "read the server's log, and see \"Health problems\" in the troubleshooting guide",
    }
}
