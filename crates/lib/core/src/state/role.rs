//! The roles of a member and the state that belongs to each role.
//!
//! The state of a role exists only while the member has that role, so nothing from an earlier
//! election or leadership can carry over.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::interface::output::RoleKind;
use crate::interface::types::{Index, NodeId, RequestId, Time, WriteId};
use crate::state::progress::PeerProgress;

/// A member's role with its state (paper, figure 4). The pre-candidate role is from thesis 9.6.
#[derive(Clone, Debug, Hash)]
pub(crate) enum RoleState {
    Follower(Follower),
    PreCandidate(Campaign),
    Candidate(Campaign),
    Leader(Box<Leader>),
}

/// State of a follower: how far its log matches the leader's, and which responses it still has to
/// send.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Follower {
    pub(crate) leader: Option<NodeId>,
    /// Index up to which the log is known to match the current leader's.
    pub(crate) verified_index: Index,
    /// Highest index that was acknowledged to the leader.
    pub(crate) acked: Index,
    /// Highest index of the entries that arrived on the current connection and still need an
    /// acknowledgment, if there are any.
    pub(crate) owed: Option<Index>,
    /// `true` if the leader must be sent a response without waiting for the disk, for example to a
    /// heartbeat.
    pub(crate) heartbeat_owed: bool,
    /// Time of the last acknowledgment. Initially, the time at which this member became a follower.
    pub(crate) answered: Time,
    /// Latest read round that arrived on the current connection.
    pub(crate) round: u64,
    /// Highest commit index learned from the leader's responses to forwarded reads and writes. It
    /// may exceed this follower's log.
    pub(crate) leader_commit: Index,
}

/// State of a candidate or pre-candidate during one round of voting.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Campaign {
    /// The response of each member: `true` if it granted its vote.
    pub(crate) votes: BTreeMap<NodeId, bool>,
    /// Members that were sent the request on their current connection.
    pub(crate) asked: BTreeSet<NodeId>,
    /// `true` if the election is part of a leadership transfer.
    pub(crate) transfer: bool,
    /// The write that must be durable before the candidate requests votes and counts its own (rule
    /// R2).
    pub(crate) ready: WriteId,
}

/// State of a leader: replication to its peers, its timeouts, and any leadership transfer or
/// membership change in progress.
#[derive(Clone, Debug, Hash)]
pub(crate) struct Leader {
    pub(crate) progress: BTreeMap<NodeId, PeerProgress>,
    /// Index of the no-op entry that the leader appended at the start of its term.
    pub(crate) term_start: Index,
    /// Time of the election, or of the last resume after a stall. The leader treats every peer as
    /// if it had responded at this time.
    pub(crate) since: Time,
    /// Time at which the leader last committed an entry or got closer to committing one (rule R15).
    pub(crate) progressed: Time,
    /// Last time at which slow disks explained the lack of progress, so that a different leader
    /// would have done no better. The progress timeout also restarts from this time.
    pub(crate) excused: Time,
    /// A member is up only if it has stored the committed entries up to this index.
    pub(crate) due_index: Index,
    /// A recent time and the commit index at that time, which becomes the next `due_index`.
    pub(crate) commit_sample: (Time, Index),
    /// Time at which the leader sends the new commit index in an extra heartbeat, unless other
    /// messages have carried it by then.
    pub(crate) announce: Option<Time>,
    pub(crate) transfer: Option<Transfer>,
    /// Issue time of the slow write for which the leader has already tried to transfer leadership.
    pub(crate) slow_write: Option<Time>,
    /// Earliest time at which the leader compares its disk with those of the other members again.
    pub(crate) next_disk_check: Time,
    /// `true` if the pending change removes or demotes this leader, and the leader has already
    /// tried to transfer leadership.
    pub(crate) tried_transfer: bool,
    pub(crate) catch_up: Option<CatchUp>,
    pub(crate) waiting: Vec<WaitingChangeRequest>,
}

/// A leadership transfer in progress (thesis 3.10).
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct Transfer {
    pub(crate) to: NodeId,
    pub(crate) deadline: Time,
    /// `true` once the target has been sent `TimeoutNow`.
    pub(crate) told: bool,
}

/// Progress of a learner that must catch up with the log before it becomes a voter (thesis 4.2.1).
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct CatchUp {
    pub(crate) id: NodeId,
    /// The current round is complete when the learner has acknowledged this index.
    pub(crate) round_end: Index,
    pub(crate) round_started: Time,
    /// Time at which the learner last made progress.
    pub(crate) progressed: Time,
}

/// A client's request for a membership change that waits for its outcome.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct WaitingChangeRequest {
    pub(crate) request: RequestId,
    /// The request that started the change. It differs from `request` if another request asked for
    /// the same change first.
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
