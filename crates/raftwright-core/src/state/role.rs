//! Roles of a member, each with its own state. The state of a leader exists only while the member
//! leads.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::interface::output::RoleKind;
use crate::interface::types::{Index, NodeId, RequestId, Time, WriteId};
use crate::state::progress::PeerProgress;

/// Role of a member, with the state that belongs to it (paper, figure 4; the pre-candidate is from
/// thesis 9.6).
#[derive(Clone, Debug, Hash)]
pub(crate) enum RoleState {
    Follower(Follower),
    PreCandidate(Campaign),
    Candidate(Campaign),
    Leader(Box<Leader>),
}

/// State of a follower: how far its log equals the leader's, and the answers that it still has to
/// send.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Follower {
    pub(crate) leader: Option<NodeId>,
    /// Index up to which the log is known to equal that of this term's leader.
    pub(crate) verified_index: Index,
    /// Highest match that was reported to the leader.
    pub(crate) acked: Index,
    /// Last index of the entries that arrived on this connection and are not acknowledged yet.
    pub(crate) owed: Option<Index>,
    /// `true` if the leader is owed an answer that does not wait for the disk, as for a heartbeat.
    pub(crate) heartbeat_owed: bool,
    /// Time of the last acknowledgement, or at which this member became a follower.
    pub(crate) answered: Time,
    /// Newest round of reads that arrived on this connection.
    pub(crate) round: u64,
    /// Highest commit index that the leader returned for a read or a write. The log here may not reach it yet.
    pub(crate) leader_commit: Index,
}

/// One round in which a candidate or pre-candidate asks for votes.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Campaign {
    /// Answers by member; `true` means in favour.
    pub(crate) votes: BTreeMap<NodeId, bool>,
    /// Members that were asked on their present connection.
    pub(crate) asked: BTreeSet<NodeId>,
    /// `true` if the old leader asked this member to campaign.
    pub(crate) transfer: bool,
    /// Write id that must be durable before other members are asked and the own vote counts (rule
    /// R2).
    pub(crate) ready: WriteId,
}

/// State of a leader: replication to its peers, and a pending leadership transfer or membership
/// change.
#[derive(Clone, Debug, Hash)]
pub(crate) struct Leader {
    pub(crate) progress: BTreeMap<NodeId, PeerProgress>,
    /// Index of the no-op that began the term.
    pub(crate) term_start: Index,
    /// Time from which the silence of peers counts: the election, or the end of a suspension.
    pub(crate) since: Time,
    /// Time of the last progress of this leadership (rule R15).
    pub(crate) progressed: Time,
    /// Last time at which no other leader would have made progress either.
    pub(crate) excused: Time,
    /// Time at which followers are sent a new commit index, unless another message carries it
    /// before.
    pub(crate) announce: Option<Time>,
    pub(crate) transfer: Option<Transfer>,
    /// Start time of the stalled write that already caused an attempt to transfer leadership.
    pub(crate) slow_write: Option<Time>,
    /// Earliest time at which the own disk is compared with the others again.
    pub(crate) next_disk_check: Time,
    /// `true` if this leader has no vote in the next configuration and already tried to hand over.
    pub(crate) tried_transfer: bool,
    pub(crate) catch_up: Option<CatchUp>,
    pub(crate) waiting: Vec<WaitingChangeRequest>,
}

/// A leadership transfer under way (thesis 3.10).
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct Transfer {
    pub(crate) to: NodeId,
    pub(crate) deadline: Time,
    pub(crate) told: bool,
}

/// A learner that receives the log before it becomes a voter (thesis 4.2.1).
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct CatchUp {
    pub(crate) id: NodeId,
    pub(crate) round_end: Index,
    pub(crate) round_started: Time,
    pub(crate) progressed: Time,
}

/// A client's request for a membership change that waits for its outcome.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct WaitingChangeRequest {
    pub(crate) request: RequestId,
    /// Request that began the pending change: this one, unless another request asked for the same
    /// change first.
    pub(crate) begun_by: RequestId,
}

impl RoleState {
    pub(crate) const fn kind(&self) -> RoleKind {
        match self {
            Self::Follower(_) => RoleKind::Follower,
            Self::PreCandidate(_) => RoleKind::PreCandidate,
            Self::Candidate(_) => RoleKind::Candidate,
            Self::Leader(_) => RoleKind::Leader,
        }
    }
}
