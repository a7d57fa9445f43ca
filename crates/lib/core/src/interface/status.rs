//! A read-only summary of a member's Raft state, for status reports.

use alloc::vec::Vec;

use crate::interface::output::RoleKind;
use crate::interface::types::{Index, LogId, NodeId, Term, Time};
use crate::raft::Raft;
use crate::state::progress::PeerProgress;
use crate::state::role::RoleState;

/// Summary of a member's Raft state: its role, term, leader and log indexes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// ID of this member.
    pub id: NodeId,
    /// Role of this member.
    pub role: RoleKind,
    /// Current term.
    pub term: Term,
    /// Leader of the term, if known.
    pub leader: Option<NodeId>,
    /// Last compacted entry. The log begins after this entry.
    pub log_start: LogId,
    /// Last entry of the log.
    pub last_log_id: LogId,
    /// Index of the last durable entry.
    pub durable_index: Index,
    /// Commit index.
    pub commit_index: Index,
    /// Replication state of each peer. Empty unless this member is the leader.
    pub peers: Vec<PeerStatus>,
    /// Target of the leadership transfer in progress, if any.
    pub handing_over: Option<NodeId>,
    /// Log index of the current configuration, or zero for the bootstrap configuration.
    pub membership_index: Index,
    /// The learner that is catching up to become a voter, and the time of its last progress. Only a
    /// leader sets this field.
    pub catching_up: Option<(NodeId, Time)>,
    /// Time at which the oldest unfinished disk write was issued.
    pub write_out_since: Option<Time>,
}

/// State of replication to a peer, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// ID of the peer.
    pub id: NodeId,
    /// Index up to which the peer's log matches the leader's and is durable, as acknowledged on the
    /// current connection.
    pub match_index: Index,
    /// Index of the next entry to send.
    pub next_index: Index,
    /// `true` while a snapshot is being sent to the peer.
    pub installing: bool,
    /// `true` if the outbound connection is up.
    pub connected: bool,
    /// Time of the peer's last response in this term.
    pub answered: Option<Time>,
}

impl Raft {
    /// Returns a summary of this member's Raft state.
    #[must_use]
    pub fn status(&self) -> Status {
        let (peers, catching_up) = match &self.role {
            RoleState::Leader(leader) => {
                let peers = leader.progress.iter().map(|(&id, peer)| self.peer_status(id, peer));
                let learner = leader.catch_up;
                (peers.collect(), learner.map(|learner| (learner.id, learner.progressed)))
            }
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                (Vec::new(), None)
            }
        };
        Status {
            id: self.id,
            role: self.role.kind(),
            term: self.term(),
            leader: self.leader(),
            log_start: self.log.start(),
            last_log_id: self.last_log_id(),
            durable_index: self.durable_index(),
            commit_index: self.commit_index,
            peers,
            handing_over: self.handing_over(),
            membership_index: self.history.current_index(),
            catching_up,
            write_out_since: self.pending_writes.oldest_write_time(),
        }
    }

    fn peer_status(&self, id: NodeId, progress: &PeerProgress) -> PeerStatus {
        PeerStatus {
            id,
            match_index: progress.match_index,
            next_index: progress.next_index,
            installing: progress.installing,
            connected: self.links.get(&id).is_some_and(|link| link.up),
            answered: progress.answered,
        }
    }
}
