//! The leader's steps in the repair of a damaged member. [`crate::storage::repair`] describes the whole procedure.
//!
//! The progress of a repair follows from the configuration alone, so a new leader continues it.

use raftwright_core::{Change, Index, Input, NodeId, RequestId, Time};
use raftwright_protocol::{Answer, LostEntries, Outcome, Reason, fill};

use super::{Origin, Replica};

impl Replica {
    /// Gives the server of a damaged member a new id, if this member leads.
    pub(crate) fn begin_repair(&mut self, now: Time, id: NodeId) {
        self.begin_call(now);
        self.propose_repair_step(now, Change::Readmit(id));
    }

    /// Removes the learner `new` that a repair has added, because the server runs as `old` again with intact files.
    pub(crate) fn cancel_repair(&mut self, now: Time, old: NodeId, new: NodeId) {
        if self.membership().readmitted_as(old) == Some(new) {
            self.begin_call(now);
            self.propose_repair_step(now, Change::Remove(new));
        }
    }

    /// Finishes a repair once the new id has caught up: the new id replaces a voter's old id, and a learner's old id
    /// is removed.
    pub(super) fn continue_repair(&mut self, now: Time) {
        let membership = self.membership();
        let has_learners = membership.members.len() > membership.voters.len();
        if !has_learners || membership.pending_change.is_some() || !self.raft.is_leader() {
            return;
        }
        let step = membership.members.keys().find_map(|&old| {
            // A pending change blocks all other changes, so this one begins only once the new id has caught up.
            let new = membership.readmitted_as(old).filter(|new| self.has_configuration(*new))?;
            Some(match membership.is_voter(old) {
                true => Change::Replace { old, new: membership.members.get(&new)?.clone() },
                false => Change::Remove(old),
            })
        });
        if let Some(change) = step {
            self.propose_repair_step(now, change);
        }
    }

    /// Returns `true` if a peer has confirmed the log up to the configuration in force.
    fn has_configuration(&self, id: NodeId) -> bool {
        let status = self.raft.status();
        id == status.id
            || status
                .peers
                .iter()
                .any(|it| it.id == id && it.match_index >= status.membership_index)
    }

    /// Proposes a membership change for a repair. A refusal is ignored: the event that caused the step recurs, and
    /// the step is then proposed again.
    fn propose_repair_step(&mut self, now: Time, change: Change) {
        let last = self.raft.last_log_id();
        let request = RequestId(u128::from(last.term.0) << 64 | u128::from(last.index.0));
        if self.diverged_at.is_none() {
            self.step_core(now, Input::ChangeMembership { request, change });
        }
    }

    /// Returns the entries that this member may have acknowledged, and lacks.
    pub(crate) fn lost_entries(&self) -> Option<LostEntries> {
        let lost = self.raft.lost_through()?;
        let own = self.raft.last_log_id();
        // Lost entries of a later term may have replaced every uncommitted entry of this log.
        let certain = if own.term == lost.term { own.index } else { self.raft.commit_index() };
        let last = Some(lost.index).filter(|index| *index != Index::MAX);
        Some(fill!(LostEntries { first: certain.next().min(lost.index), last, term: lost.term }))
    }

    /// Handles an operator's request to go on without the lost entries.
    pub(super) fn accept_loss(&mut self, now: Time, origin: Origin) {
        if self.raft.leader().is_some() && self.raft.lost_through().is_some() {
            let why = "this member has a leader, which sends it the lost entries".into();
            return self.ready.refuse(origin, Outcome::NotApplied, Reason::Invalid(why));
        }
        self.step_core(now, Input::AcceptLoss);
        self.ready.reply(origin, Answer::LossAccepted);
    }
}
