//! Invariants that hold after every step of the core.
//!
//! These checks run only in debug builds. The assertions that protect Raft's safety properties are
//! next to the code that changes the state, and run in every build.

use crate::interface::types::{HardState, Index, WriteId};
use crate::raft::Raft;
use crate::state::progress::{PeerProgress, ProgressState, SendPause};
use crate::state::role::RoleState;

/// Values from before a step, which `check_step_transition` compares with the state after the step.
pub(crate) struct StateBeforeStep {
    hard_state: HardState,
    commit_index: Index,
    apply_through: Index,
    last_index: Index,
    issued: WriteId,
    was_leader: bool,
}

impl Raft {
    pub(crate) fn state_before_step(&self) -> StateBeforeStep {
        StateBeforeStep {
            hard_state: self.hard_state,
            commit_index: self.commit_index,
            apply_through: self.apply_through,
            last_index: self.log.last_index(),
            issued: self.pending_writes.last_issued_write_id(),
            was_leader: self.is_leader(),
        }
    }

    /// Checks the invariants that hold for any single state.
    pub(crate) fn check_state_invariants(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        let last = self.log.last_index();
        // Only committed entries are applied, and only entries in the log are committed.
        assert!(self.applied_index <= self.apply_through);
        assert!(self.apply_through <= self.commit_index && self.commit_index <= last);
        // Only applied entries are compacted.
        assert!(self.log.start().index <= self.apply_through);
        // The durable index does not exceed the log.
        assert!(self.pending_writes.durable_index() <= last);
        // The entries in memory are a suffix of the log, and the log's metadata is consistent.
        assert!(self.log.tail_start() <= last.next() && self.log.is_consistent());
        // No entry has a term above the current term.
        assert!(self.log.last_log_id().term <= self.term());
        // The current configuration's index does not exceed the log.
        assert!(self.history.current_index() <= last);
        // A disk write has been issued for every change by the end of the step.
        assert!(
            self.pending_writes.newest_write_id() == self.pending_writes.last_issued_write_id()
        );
        match &self.role {
            RoleState::Leader(leader) => {
                // A leader has voted for itself, and its term is durable.
                assert!(self.hard_state.voted_for == Some(self.id));
                assert!(self.pending_writes.durable_term() >= self.term());
                assert!(leader.term_start <= last);
                for progress in leader.progress.values() {
                    self.check_progress(progress);
                }
            }
            // The verified index does not exceed the log.
            RoleState::Follower(follower) => assert!(follower.verified_index <= last),
            RoleState::PreCandidate(_) => {}
            RoleState::Candidate(_) => assert!(self.hard_state.voted_for == Some(self.id)),
        }
    }

    fn check_progress(&self, progress: &PeerProgress) {
        let last = self.log.last_index();
        // The next index is above the match index, and at most one past the end of the log.
        assert!(progress.match_index < progress.next_index);
        assert!(progress.next_index <= last.next());
        // The send window contains the unacknowledged messages, so it is empty if the peer has
        // acknowledged the whole log.
        assert!(progress.inflight.is_consistent());
        let idle = progress.match_index == last;
        assert!(!idle || (progress.inflight.is_empty() && progress.inflight.bytes() == 0));
        // A peer waits for a snapshot only if it needs compacted entries.
        let lacks = progress.next_index <= self.log.start().index;
        assert!(progress.state != ProgressState::Snapshot || lacks);
        // The leader waits for a response before sending more entries only while it probes.
        assert!(
            !matches!(progress.pause, Some(SendPause::Answer { .. }))
                || progress.state == ProgressState::Probe
        );
    }

    /// Checks the invariants that relate the state before a step to the state after it.
    pub(crate) fn check_step_transition(&self, before: &StateBeforeStep) {
        if !cfg!(debug_assertions) {
            return;
        }
        let (old, new) = (before.hard_state, self.hard_state);
        // The term never decreases.
        assert!(new.term >= old.term);
        // A vote never changes within a term.
        assert!(new.term > old.term || old.voted_for.is_none() || new.voted_for == old.voted_for);
        // Committed entries stay committed, and entries released for applying stay released.
        assert!(self.commit_index >= before.commit_index);
        assert!(self.apply_through >= before.apply_through);
        // A leader never shortens its log (Leader Append-Only, paper, figure 3).
        let is_still_leader = before.was_leader && self.is_leader() && new.term == old.term;
        assert!(!is_still_leader || self.log.last_index() >= before.last_index);
        // A step issues at most one disk write.
        assert!(self.pending_writes.last_issued_write_id().0 - before.issued.0 <= 1);
    }
}
