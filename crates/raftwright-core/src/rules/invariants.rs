//! Invariants that hold after every step, each as a sentence followed by its check. They are
//! checked in debug builds only. The asserts that guard safety are where state changes, and run in
//! every build.

use crate::interface::types::{HardState, Index, WriteId};
use crate::raft::Raft;
use crate::state::progress::{ProgressState, SendPause};
use crate::state::role::RoleState;

/// Values of the Raft state before a step, with which the state after it is compared.
pub(crate) struct StateBeforeStep {
    hard_state: HardState,
    commit_index: Index,
    apply_through: Index,
    last_index: Index,
    issued: WriteId,
    leads: bool,
}

impl Raft {
    pub(crate) fn state_before_step(&self) -> StateBeforeStep {
        StateBeforeStep {
            hard_state: self.hard_state,
            commit_index: self.commit_index,
            apply_through: self.apply_through,
            last_index: self.log.last_index(),
            issued: self.pending_writes.last_issued_write_id(),
            leads: self.is_leader(),
        }
    }

    pub(crate) fn check_state_invariants(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        let last = self.log.last_index();
        // Only what is committed is applied, and only what is in the log is committed.
        assert!(self.applied_index <= self.apply_through);
        assert!(self.apply_through <= self.commit_index && self.commit_index <= last);
        // Only what is applied is compacted.
        assert!(self.log.start().index <= self.apply_through);
        // The disk holds no more than the log.
        assert!(self.pending_writes.durable_index() <= last);
        // Nothing in memory is missing between the tail's start and the end of the log.
        assert!(self.log.tail_start() <= last.next() && self.log.is_consistent());
        // No entry is of a term that this member has not seen.
        assert!(self.log.last_log_id().term <= self.term());
        // The configuration in force is in the log.
        assert!(self.history.current_index() <= last);
        // Every change is on its way to the disk when a step ends.
        assert!(
            self.pending_writes.newest_write_id() == self.pending_writes.last_issued_write_id()
        );
        match &self.role {
            RoleState::Leader(leader) => {
                // A leader voted for itself, and its term is durable.
                assert!(self.hard_state.voted_for == Some(self.id));
                assert!(self.pending_writes.durable_term() >= self.term());
                assert!(leader.term_start <= last);
                leader.progress.values().for_each(|progress| self.check_progress(progress));
            }
            // Entries that a leader verified are in the log.
            RoleState::Follower(follower) => assert!(follower.verified_index <= last),
            RoleState::PreCandidate(_) => {}
            RoleState::Candidate(_) => assert!(self.hard_state.voted_for == Some(self.id)),
        }
    }

    fn check_progress(&self, progress: &crate::state::progress::PeerProgress) {
        let last = self.log.last_index();
        // The next entry for a peer follows its match, and is at most one beyond the log.
        assert!(progress.match_index < progress.next_index);
        assert!(progress.next_index <= last.next());
        // The window holds what was sent and not acknowledged; it is empty for a peer that has the
        // whole log.
        assert!(progress.inflight.is_consistent());
        let idle = progress.match_index == last;
        assert!(!idle || (progress.inflight.is_empty() && progress.inflight.bytes() == 0));
        // Only a peer that lacks compacted entries waits for a snapshot.
        let lacks = progress.next_index <= self.log.start().index;
        assert!(progress.state != ProgressState::Snapshot || lacks);
        // Only a probe waits for its answer before more is sent.
        assert!(
            !matches!(progress.pause, Some(SendPause::Answer { .. }))
                || progress.state == ProgressState::Probe
        );
    }

    pub(crate) fn check_step_transition(&self, before: &StateBeforeStep) {
        if !cfg!(debug_assertions) {
            return;
        }
        let (old, new) = (before.hard_state, self.hard_state);
        // Terms only rise.
        assert!(new.term >= old.term);
        // One vote per term, never taken back.
        assert!(new.term > old.term || old.voted_for.is_none() || new.voted_for == old.voted_for);
        // What is committed stays committed, what is applied stays applied.
        assert!(self.commit_index >= before.commit_index);
        assert!(self.apply_through >= before.apply_through);
        // Leader Append-Only (paper, figure 3).
        let leads_on = before.leads && self.is_leader() && new.term == old.term;
        assert!(!leads_on || self.log.last_index() >= before.last_index);
        // At most one durable operation per step.
        assert!(self.pending_writes.last_issued_write_id().0 - before.issued.0 <= 1);
    }
}
