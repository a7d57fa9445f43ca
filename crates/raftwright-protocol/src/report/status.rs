//! Status reports of a server.

use std::collections::BTreeSet;
use std::fmt;

use raftwright_core::{Index, LogId, NodeId, Term};
use serde::Serialize;

use crate::stats::Stats;

/// List of the cluster's members, as one of them sees it, with the leader and any membership
/// change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembersView {
    /// Leader that the answering member knows.
    pub leader: Option<NodeId>,
    /// `true` if the configuration is joint.
    pub joint: bool,
    /// Membership change in progress, as text for people.
    pub job: Option<String>,
    /// All voters and learners, by id.
    pub members: Vec<MemberRow>,
    /// Commit index of the answering member.
    pub index: Index,
    /// Address of the answering member.
    pub answered_by: String,
    /// `true` if the answering member leads. Only then are the match indexes known.
    pub is_leader: bool,
    /// Members because of which the leader refuses writes for lack of space: those with a full disk, or
    /// the leader if its state machine is full. Empty while writes have room, even if a minority has none.
    pub out_of_space: Vec<NodeId>,
}

/// One member of a [`MembersView`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRow {
    /// Its id.
    pub id: NodeId,
    /// Its address.
    pub address: String,
    /// `true` if the member votes; in a joint configuration, in the new half.
    pub voter: bool,
    /// `true` if the member votes only in the old half of a joint configuration.
    pub outgoing: bool,
    /// `true` for the leader.
    pub leader: bool,
    /// Last entry that is durable there and equal to the leader's; known only to the leader.
    pub match_index: Option<Index>,
    /// `true` if the answering member leads and has a connection to this one, or is this one.
    pub connected: bool,
}

/// Status of one server, as reported by itself. The default describes a server in no cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// Id of the server; `None` before it belongs to a cluster.
    pub id: Option<NodeId>,
    /// Address of the server.
    pub address: String,
    /// Id of the cluster; `None` before the server belongs to one.
    pub cluster: Option<u128>,
    /// Membership state: new, member or removed.
    pub membership_state: MembershipState,
    /// Role: follower, pre-candidate, candidate or leader.
    pub role: String,
    /// Current term.
    pub term: Term,
    /// Id and address of the leader, if known.
    pub leader: Option<(NodeId, String)>,
    /// Last entry of the log.
    pub last_log_id: LogId,
    /// Last index that is durable on the server's disk.
    pub durable_index: Index,
    /// Last index that the server knows to be committed.
    pub commit_index: Index,
    /// Last index that the state machine has applied.
    pub applied_index: Index,
    /// Version of the server's program.
    pub version: String,
    /// Counters, latencies and disk usage. The replica sets only `usage`, the runtime the rest.
    pub stats: Box<Stats>,
    /// Members of the server's current configuration, by id; during bootstrap, the initial members
    /// that the server was started with.
    pub members: Vec<KnownMember>,
    /// Snapshots of the server.
    pub snapshots: Box<SnapshotsView>,
    /// Format version of the cluster, zero before the server belongs to one; and the newest version
    /// that the server's program understands.
    pub formats: (u32, u32),
    /// Committed index at which the log differs from the leader's; such a server does not serve.
    pub diverged_at: Option<Index>,
    /// `true` if the server has no cluster, and creates one only on [`Request::Init`](crate::Request::Init).
    pub awaits_init: bool,
    /// Claims of other clusters that the server has met in the last seconds.
    pub claims: Vec<AddressClaim>,
}

/// Evidence that another cluster has a member at the address of a server, or of one of its peers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressClaim {
    /// The address.
    pub address: String,
    /// Id of the other cluster.
    pub cluster: u128,
    /// The server of that cluster that dialled the address, or answers there. A server that
    /// dialled with another secret is known only by its IP address.
    pub by: String,
    /// Id of the member that the server dialled; `None` if it has another secret, or was dialled
    /// itself.
    pub member: Option<NodeId>,
}

impl NodeStatus {
    /// Returns the number of other clusters that claim an address of this member's cluster; zero
    /// for a server that is no member.
    #[must_use]
    pub fn conflicting_clusters(&self) -> usize {
        let claims =
            self.claims.iter().filter(|_| self.membership_state == MembershipState::Member);
        claims.map(|claim| claim.cluster).collect::<BTreeSet<_>>().len()
    }

    /// Returns the role of a member; `waiting` or `removed` for a server that is none.
    #[must_use]
    pub fn state(&self) -> &str {
        match self.membership_state {
            MembershipState::New => "waiting",
            MembershipState::Removed { .. } => "removed",
            MembershipState::Member => &self.role,
        }
    }
}

/// Newest snapshot of a server, the start of its log, and the snapshot transfers in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotsView {
    /// Last entry before the start of the log; `0@0` if nothing was compacted.
    pub log_start: LogId,
    /// Newest snapshot; `0@0` if there is none.
    pub newest: LogId,
    /// Transfers in progress.
    pub transfers: Vec<SnapshotTransfer>,
}

/// Transfer of a snapshot to or from another member. The JSON of `raft status` has these fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SnapshotTransfer {
    /// The other member, as text for people.
    pub peer: String,
    /// `true` if this server sends the snapshot, `false` if it receives it.
    pub outgoing: bool,
    /// Bytes that have arrived at the receiver.
    pub done: u64,
    /// Size of the snapshot in bytes.
    pub bytes: u64,
}

/// A member of a cluster as another member knows it. A client finds the other members by this list,
/// even if there is no leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownMember {
    /// Its id; `None` before the cluster is created.
    pub id: Option<NodeId>,
    /// Its address.
    pub address: String,
    /// `true` if the member votes; in a joint configuration, in the new half.
    pub voter: bool,
    /// `true` if the member votes in the old half of a joint configuration.
    pub old_voter: bool,
}

/// Membership of a server, as stored in its data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MembershipState {
    /// In no cluster yet: being created, or waiting to be added.
    #[default]
    New,
    /// Member of a cluster.
    Member,
    /// Removed from its cluster.
    Removed {
        /// Index of the configuration that removed it.
        at: Index,
    },
}

impl fmt::Display for MembershipState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::New => f.write_str("new"),
            Self::Member => f.write_str("member"),
            Self::Removed { at } => write!(f, "removed at index {at}"),
        }
    }
}
