//! The status that a server reports about itself ([`NodeStatus`]), and the member list of its
//! cluster ([`MembersView`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use raftwright_core::{Index, LogId, NodeId, RoleKind, Term};
use serde::{Deserialize, Serialize};

use super::json::{self, LastEntry, Leader, SnapshotEntry};
use super::kinds::Readiness;
use super::problem::MemberProblem;
use super::signals::{Dispute, Signals};
use crate::stats::Stats;

/// If a log write or a read takes longer than this many milliseconds, the member reports that it
/// cannot serve clients.
pub(super) const HUNG_DISK_MS: u64 = 5000;

/// Name of the file in the data directory to which a member that has [lost
/// files](NodeStatus::lost_files) writes its snapshots.
pub const RESCUE_FILE: &str = "rescued.snap";

/// The cluster's members, its leader and any membership change in progress, as seen by one member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MembersView {
    /// The leader, if the responding member knows one.
    pub leader: Option<NodeId>,
    /// Whether the configuration is joint.
    pub joint: bool,
    /// Human-readable description of the membership change in progress.
    pub job: Option<String>,
    /// All voters and learners, sorted by ID.
    pub members: Vec<MemberRow>,
    /// Commit index of the responding member.
    pub index: Index,
    /// Address of the responding member.
    pub answered_by: String,
    /// Whether the responding member is the leader. Only the leader reports match indexes.
    pub is_leader: bool,
    /// If the leader is rejecting writes for lack of space, the members that are the cause. These
    /// are the members whose disks are full, or the leader itself if its state machine is full.
    ///
    /// The list is empty as long as writes are accepted, even if a minority of the members is out
    /// of space.
    pub out_of_space: Vec<NodeId>,
}

/// One member in a [`MembersView`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberRow {
    /// The member's ID.
    pub id: NodeId,
    /// The member's address.
    pub address: String,
    /// Whether the member is a voter. In a joint configuration, this refers to the new set of
    /// voters.
    pub voter: bool,
    /// Whether the member belongs only to the old set of voters of a joint configuration.
    pub outgoing: bool,
    /// Whether the member is the leader.
    pub leader: bool,
    /// The last index up to which the member's log is durable and matches the leader's. Only the
    /// leader knows this.
    pub match_index: Option<Index>,
    /// `true` if this is the responding member itself, or if the responding member is the leader
    /// and has a connection to this member.
    pub connected: bool,
    /// Whether the member [can append entries](raftwright_core::Raft::is_up). Use this to decide
    /// whether the cluster can spare another member. Only the leader knows this.
    pub up: bool,
}

/// The status that a server reports about itself. The default value describes a server that does
/// not belong to a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
// The hidden fields are for the `raft` binary, and are not part of the library's API.
pub struct NodeStatus {
    /// The node ID, or `None` if the server does not belong to a cluster yet.
    pub id: Option<NodeId>,
    /// Address of the server.
    pub address: String,
    /// The cluster ID, or `None` if the server does not belong to a cluster yet.
    #[serde(
        serialize_with = "json::write_cluster",
        deserialize_with = "json::read_optional_cluster"
    )]
    pub cluster: Option<u128>,
    /// Membership state: new, member or removed.
    #[serde(flatten)]
    pub membership_state: MembershipState,
    /// Role of the server.
    pub role: ServerRole,
    /// Current term.
    pub term: Term,
    /// Id and address of the leader, if known.
    #[serde(flatten, serialize_with = "Leader::write", deserialize_with = "Leader::read")]
    pub leader: Option<(NodeId, String)>,
    /// Last entry of the log.
    #[serde(flatten, with = "LastEntry")]
    pub last_log_id: LogId,
    /// Last index that is durable on the server's disk.
    pub durable_index: Index,
    /// Last index that the server knows to be committed.
    pub commit_index: Index,
    /// Last index that the state machine has applied.
    pub applied_index: Index,
    /// The revision of the state machine, or zero if it has no revisions.
    #[serde(skip_serializing_if = "is_zero")]
    #[doc(hidden)]
    pub revision: u64,
    /// Version of the server binary.
    pub version: String,
    /// Counters, latencies and disk usage. The replica sets `usage`, `cluster_time_ms` and
    /// `snapshot_error`, and the runtime sets the other fields.
    #[doc(hidden)]
    pub stats: Box<Stats>,
    /// The members in the server's current configuration, sorted by ID. During bootstrap, these are
    /// the initial members that the server was started with.
    pub members: Vec<KnownMember>,
    /// The server's newest snapshot, and snapshot transfers in progress.
    #[serde(flatten)]
    #[doc(hidden)]
    pub snapshots: Box<SnapshotsView>,
    /// The cluster's format version, or zero if the server does not belong to a cluster yet.
    pub format: u32,
    /// The newest format version that the server binary supports.
    pub newest_format: u32,
    /// Set if the server has stopped serving because it has diverged. This is the index at which
    /// its state hash differs from the majority's, or at which its log differs from the leader's.
    pub diverged_at: Option<Index>,
    /// The index at which a verification found that this member's state hash differs from another
    /// member's.
    pub state_differs_at: Option<Index>,
    /// `true` if this member has started with another release of its application, and has not been compared with
    /// the others yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_comparison: bool,
    /// Describes corruption in the server's log or snapshots. If this is set, the server is not
    /// serving and is waiting for a leader to repair it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub corruption: Option<String>,
    /// Describes what was deleted or replaced in the data directory while the server was running. If
    /// this is set, the member neither serves nor votes, but its state can still be saved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_files: Option<String>,
    /// Entries that this member may have acknowledged, but has lost because its last log write is
    /// corrupt. Until a leader has resent them, the member does not campaign, and only votes for
    /// candidates whose log contains them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_entries: Option<LostEntries>,
    /// Whether the server has no cluster, and is waiting for
    /// [`Request::Init`](crate::Request::Init) to create one.
    pub awaits_init: bool,
    /// Set if the server has no cluster, and does not create one yet because of its backup target.
    /// Describes what the server is waiting for, and what the operator can do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub awaits_backup: Option<String>,
    /// Set if the member serves nothing until it is restarted, because of what another server has
    /// told it: for example, that an operator has replaced its cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub dismissal: Option<Box<MemberProblem>>,
    /// The clusters from whose data this cluster was restored or recovered, as 32 hex digits each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub predecessors: Vec<String>,
    /// Address conflicts with other clusters that the server has observed in the last few seconds.
    #[doc(hidden)]
    pub claims: Vec<AddressClaim>,
    /// What the member observes about its own progress and about its peers.
    #[serde(skip_serializing_if = "Signals::is_empty")]
    #[doc(hidden)]
    pub signals: Box<Signals>,
}

const fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// A range of entries that a member has lost. See [`NodeStatus::lost_entries`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LostEntries {
    /// Index of the first lost entry.
    pub first: Index,
    /// Index of the last lost entry, if known.
    pub last: Option<Index>,
    /// The highest term that the lost entries can have.
    pub term: Term,
}

impl LostEntries {
    /// Returns `true` if the member may vote for a candidate whose log ends with the entry `last`.
    #[must_use]
    pub fn allows(&self, last: LogId) -> bool {
        last >= LogId { term: self.term, index: self.last.unwrap_or(Index::MAX) }
    }
}

impl fmt::Display for LostEntries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.last {
            Some(last) if last == self.first => write!(f, "entry {last}"),
            Some(last) => write!(f, "entries {} to {last}", self.first),
            None => write!(f, "entries from {} onward", self.first),
        }
    }
}

/// Evidence that another cluster has a member at the address of this server or of one of its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AddressClaim {
    /// The address that both clusters use.
    pub address: String,
    /// ID of the other cluster.
    #[serde(serialize_with = "json::write_cluster", deserialize_with = "json::read_cluster")]
    pub cluster: u128,
    /// The server of the other cluster that connected to the address, or that listens at it. If
    /// that server connected with a different cluster secret, only its IP address is known.
    pub by: String,
    /// ID of the member that the other cluster's server tried to reach. `None` if that server uses
    /// a different cluster secret, or if this server opened the connection.
    pub member: Option<NodeId>,
    /// Whether the two clusters are known to have data of the same origin.
    #[serde(default)]
    pub is_related: bool,
}

impl NodeStatus {
    /// Returns `true` if the server is a member of the cluster with this ID.
    #[must_use]
    pub fn is_member_of(&self, cluster: Option<u128>) -> bool {
        self.membership_state == MembershipState::Member && self.cluster == cluster
    }

    /// Returns `true` if the member neither serves requests nor votes, because it has diverged, was
    /// dismissed, or its data is corrupt or lost.
    #[must_use]
    pub const fn is_out_of_service(&self) -> bool {
        self.diverged_at.is_some()
            || self.corruption.is_some()
            || self.lost_files.is_some()
            || self.dismissal.is_some()
    }

    /// Returns why this member and the member `peer` do not accept each other, if that is the case.
    #[must_use]
    #[doc(hidden)]
    pub fn dispute_with(&self, peer: Option<NodeId>) -> Option<&Dispute> {
        self.signals.contacts.iter().find(|it| Some(it.id) == peer)?.dispute.as_ref()
    }

    /// Returns the reason why this server cannot serve clients, if there is a reason that does not
    /// depend on the leader.
    #[must_use]
    pub fn obstacle(&self) -> Option<String> {
        match self.membership_state {
            MembershipState::New => Some(match &self.awaits_backup {
                Some(why) => format!("this server does not belong to a cluster yet: {why}"),
                None => "this server does not belong to a cluster yet".into(),
            }),
            MembershipState::Removed { at } => {
                Some(format!("this server was removed from its cluster at index {at}"))
            }
            MembershipState::Member if self.dismissal.is_some() => {
                self.dismissal.as_ref().map(ToString::to_string)
            }
            MembershipState::Member => {
                let is_out = |problem: &&MemberProblem| match problem.kind.row().readiness {
                    Readiness::Ready | Readiness::Unready => false,
                    Readiness::OutOfService => true,
                    Readiness::OutIfHung => self.stats.log_write_ms > HUNG_DISK_MS,
                    Readiness::OutIfLeaderless => self.leader.is_none(),
                };
                // A member has no leader because of its other problems, so they come first.
                let is_second =
                    |it: &&MemberProblem| it.kind.row().readiness != Readiness::OutOfService;
                self.stats
                    .problems
                    .iter()
                    .filter(is_out)
                    .min_by_key(is_second)
                    .map(ToString::to_string)
            }
        }
    }

    /// Returns why this server fails its readiness checks, as far as its status tells.
    #[must_use]
    #[doc(hidden)]
    pub fn unreadiness(&self) -> Option<String> {
        let is_unready = |it: &&MemberProblem| it.kind.row().readiness == Readiness::Unready;
        self.obstacle()
            .or_else(|| self.stats.problems.iter().rfind(is_unready).map(ToString::to_string))
    }

    /// Returns the number of other clusters that claim one of this cluster's addresses. Returns
    /// zero if the server is not a member.
    #[must_use]
    pub fn conflicting_clusters(&self) -> usize {
        if self.membership_state != MembershipState::Member {
            return 0;
        }
        self.claims.iter().map(|claim| claim.cluster).collect::<BTreeSet<_>>().len()
    }
}

/// The role of a server, as shown in reports.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display,
)]
#[serde(rename_all = "kebab-case")]
#[display(rename_all = "kebab-case")]
pub enum ServerRole {
    /// The server does not belong to a cluster yet.
    #[default]
    Waiting,
    /// The server was removed from its cluster.
    Removed,
    /// A follower that is not a voter. See [`ServerRole::with_vote`].
    Learner,
    /// The server follows a leader, or is waiting for one to be elected.
    Follower,
    /// The server is requesting pre-votes.
    PreCandidate,
    /// The server is requesting votes.
    Candidate,
    /// The server is the leader of its current term.
    Leader,
}

impl ServerRole {
    /// Turns [`Self::Follower`] into [`Self::Learner`] if `has_vote` is `false`. A server does not
    /// make this distinction itself, because it may not know the latest configuration.
    #[must_use]
    pub const fn with_vote(self, has_vote: bool) -> Self {
        if matches!(self, Self::Follower) && !has_vote { Self::Learner } else { self }
    }
}

impl From<RoleKind> for ServerRole {
    fn from(role: RoleKind) -> Self {
        match role {
            RoleKind::Follower => Self::Follower,
            RoleKind::PreCandidate => Self::PreCandidate,
            RoleKind::Candidate => Self::Candidate,
            RoleKind::Leader => Self::Leader,
        }
    }
}

/// A server's newest snapshot, the start of its log, and its snapshot transfers in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotsView {
    /// Index of the last entry that was removed by log compaction, or zero if the log has never
    /// been compacted.
    pub log_start: Index,
    /// The last entry that the newest snapshot covers, or index 0 and term 0 if there is no
    /// snapshot.
    #[serde(flatten, with = "SnapshotEntry")]
    pub newest: LogId,
    /// Transfers in progress.
    pub transfers: Vec<SnapshotTransfer>,
}

/// The transfer of a snapshot to or from another member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotTransfer {
    /// Human-readable name of the other member.
    pub peer: String,
    /// `true` if this server is sending the snapshot, and `false` if it is receiving it.
    pub outgoing: bool,
    /// Number of bytes that the receiver has received so far.
    pub done: u64,
    /// Size of the snapshot in bytes.
    pub bytes: u64,
}

/// A cluster member, as known to the reporting server. Clients use these to discover the other
/// members even when there is no leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KnownMember {
    /// The member's ID, or `None` before the cluster has been created.
    pub id: Option<NodeId>,
    /// The member's address.
    pub address: String,
    /// Whether the member is a voter. In a joint configuration, this refers to the new set of
    /// voters.
    pub voter: bool,
    /// Whether the member belongs to the old set of voters of a joint configuration.
    pub old_voter: bool,
    /// Whether the member is a learner that will not be promoted without another request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays_learner: bool,
    /// Whether the member was added in advance (*invited*), and its server has not started yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub invited: bool,
    /// The metadata that the member has published. Empty if the reporting server has not received
    /// it, either on a connection or through the log.
    #[serde(default, skip_serializing_if = "MemberData::is_empty")]
    pub data: MemberData,
}

/// Metadata that a member publishes as key-value strings, such as its HTTP address.
pub type MemberData = BTreeMap<String, String>;

/// Maximum total size of the keys and values in a [`MemberData`], in bytes.
pub const MEMBER_DATA_BYTES_MAX: usize = 2048;

/// Returns the total size of the keys and values, in bytes.
#[must_use]
pub fn member_data_bytes(data: &MemberData) -> usize {
    data.iter().map(|(name, value)| name.len() + value.len()).sum()
}

/// Whether a server belongs to a cluster, as stored in its data directory.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display,
)]
#[serde(tag = "membership_state", rename_all = "snake_case")]
pub enum MembershipState {
    /// The server does not belong to a cluster yet. It is bootstrapping one, or waiting to be
    /// added.
    #[default]
    #[display("new")]
    New,
    /// The server is a member of a cluster.
    #[display("member")]
    Member,
    /// The server was removed from its cluster.
    #[display("removed at index {at}")]
    Removed {
        /// Index of the configuration that removed it.
        #[serde(rename = "removed_at")]
        at: Index,
    },
}
