//! Checks that a member's term, commit index and applied index never decrease while its process
//! runs (paper, figure 2: "increases monotonically"), and that it never changes its vote within a
//! term.

use std::collections::BTreeMap;

use raftwright_core::{HardState, Index};
use raftwright_replica::replica::Replica;

use super::CheckResult;

/// Compares each member's term, vote, commit index and applied index with those of its previous
/// step.
#[derive(Debug, Default)]
pub(super) struct MonotoneChecker {
    last: BTreeMap<usize, LastState>,
}

/// Term, vote and indexes of a member after its last step.
#[derive(Clone, Copy, Debug, Default)]
struct LastState {
    hard_state: HardState,
    commit_index: Index,
    applied_index: Index,
}

impl MonotoneChecker {
    /// Records the term and vote with which a member starts.
    pub(super) fn member_started(&mut self, host: usize, hard_state: HardState) {
        self.last.insert(host, LastState { hard_state, ..LastState::default() });
    }

    /// Returns the commit index of a member after its last step.
    pub(super) fn commit_index(&self, host: usize) -> Index {
        self.last.get(&host).map_or(Index(0), |last| last.commit_index)
    }

    /// Checks that no value regressed in a member's last step, and that
    /// `applied index <= commit index <= last log index`.
    pub(super) fn check_step(&mut self, host: usize, replica: &Replica) -> CheckResult {
        let raft = replica.raft();
        let now = LastState {
            hard_state: raft.hard_state(),
            commit_index: raft.commit_index(),
            applied_index: replica.applied_index(),
        };
        let before = self.last.insert(host, now).unwrap_or_default();
        let (old, new) = (before.hard_state, now.hard_state);
        if new.term < old.term {
            return Err(format!("the term of host {host} fell from {} to {}", old.term, new.term));
        }
        if new.term == old.term && old.voted_for.is_some() && new.voted_for != old.voted_for {
            return Err(format!("host {host} changed its vote from {old} to {new}"));
        }
        if now.commit_index < before.commit_index || now.applied_index < before.applied_index {
            return Err(format!("an index of host {host} decreased: from {before:?} to {now:?}"));
        }
        if now.applied_index > now.commit_index {
            return Err(format!("host {host} applied entries beyond its commit index: {now:?}"));
        }
        if now.commit_index > raft.last_log_id().index {
            return Err(format!("host {host} committed beyond the end of its log: {now:?}"));
        }
        Ok(())
    }
}
