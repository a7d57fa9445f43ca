//! The leader's part in repairing a member whose data directory is corrupt.
//!
//! Such a member may have lost entries and votes, so it must never vote again under its old ID. Its
//! server rejoins under a new ID instead. For example, the leader adds the server of voter n2 as
//! learner n4, waits until n4 has caught up, and then replaces n2 with n4.
//! [`crate::storage::repair`] describes the whole procedure.
//!
//! The progress of a repair can be derived from the configuration alone, so a new leader can
//! continue it.
//!
//! This file also handles a milder case, in which a member has lost only its last write.

use raftwright_core::{Change, Index, Input, Member, NodeId, RequestId, Time};
use raftwright_protocol::{Answer, LostEntries, Outcome, Reason, fill};

use super::{Origin, Replica};

impl Replica {
    /// Proposes a new ID for the server of the corrupt member `id`. Has no effect unless this
    /// member is the leader.
    pub(crate) fn begin_repair(&mut self, now: Time, id: NodeId) {
        self.begin_call(now);
        self.propose_repair_step(now, Change::Readmit(id));
    }

    /// Cancels a repair by removing the learner `new` that it added. Called when the server is
    /// running as `old` again, with intact files.
    pub(crate) fn cancel_repair(&mut self, now: Time, old: NodeId, new: NodeId) {
        if self.membership().readmitted_as(old) == Some(new) {
            self.begin_call(now);
            self.propose_repair_step(now, Change::Remove(new));
        }
    }

    /// Cancels the unfinished repair of a member that a client removes, or replaces with another
    /// data directory. The repair's learner would otherwise stay in the cluster. The client is then
    /// told to retry its change.
    pub(super) fn cancel_obsolete_repair(&mut self, now: Time, change: &Change) {
        let (Change::Remove(old) | Change::Replace { old, .. }) = change else { return };
        let membership = self.membership();
        let Some(learner) = membership.readmitted_as(*old) else { return };
        let is_obsolete = match (change, membership.members.get(&learner)) {
            (Change::Replace { new, .. }, Some(member)) => member.incarnation != new.incarnation,
            _ => true,
        };
        if is_obsolete && !membership.is_voter(learner) {
            self.propose_repair_step(now, Change::Remove(learner));
        }
    }

    /// Rejects the removal of the learner `id` if it is the new ID of a member that is being repaired.
    /// Its server would stop for good, and the old ID would remain a member.
    pub(super) fn check_not_being_repaired(&self, id: NodeId) -> Result<NodeId, Reason> {
        let membership = self.membership();
        match membership.members.keys().find(|old| membership.readmitted_as(**old) == Some(id)) {
            Some(old) => Err(Reason::Invalid(format!(
                "{id} is the new ID of member {old}, which is being repaired; to remove that \
                 server, remove {old}"
            ))),
            None => Ok(id),
        }
    }

    /// Finishes a repair once the new ID has caught up. If the old ID is a voter, the new ID
    /// replaces it. If the old ID is a learner, it is removed.
    ///
    /// Also promotes an invited voter that has caught up only after its promotion timed out.
    pub(super) fn continue_repair(&mut self, now: Time) {
        let membership = self.membership();
        let has_learners = membership.members.len() > membership.voters.len();
        if !has_learners || membership.pending_change.is_some() || !self.raft.is_leader() {
            return;
        }
        let step = membership.members.keys().find_map(|&old| {
            // Wait until the new ID has caught up, because a pending change would block all other
            // membership changes in the meantime.
            let new = membership.readmitted_as(old).filter(|new| self.may_be_promoted(*new))?;
            if membership.is_voter(old) {
                Some(Change::Replace { old, new: membership.members.get(&new)?.clone() })
            } else {
                Some(Change::Remove(old))
            }
        });
        let promotion = || {
            let is_due = |(id, member): &(&NodeId, &Member)| {
                self.is_owed_a_vote(**id, member) && self.may_be_promoted(**id)
            };
            let (_, member) = membership.members.iter().find(is_due)?;
            Some(Change::Add(member.clone()))
        };
        if let Some(change) = step.or_else(promotion) {
            self.propose_repair_step(now, change);
        }
    }

    /// Returns `true` if member `id` is up and has acknowledged the current configuration.
    fn may_be_promoted(&self, id: NodeId) -> bool {
        let status = self.raft.status();
        id == status.id
            || self.raft.is_up(id)
                && status
                    .peers
                    .iter()
                    .any(|peer| peer.id == id && peer.match_index >= status.membership_index)
    }

    /// Proposes a membership change for a repair. A rejection is ignored, because the event that
    /// triggered this step recurs and the step is then proposed again.
    fn propose_repair_step(&mut self, now: Time, change: Change) {
        let last = self.raft.last_log_id();
        let request = RequestId(u128::from(last.term.0) << 64 | u128::from(last.index.0));
        if self.condition.may_vote() {
            self.step_core(now, Input::ChangeMembership { request, change });
        }
    }

    /// Returns the range of entries that this member may have acknowledged but has lost, if any.
    pub(crate) fn lost_entries(&self) -> Option<LostEntries> {
        let lost = self.raft.lost_through()?;
        let own = self.raft.last_log_id();
        // If the lost entries are from a later term, they may have replaced any uncommitted entry
        // of this log.
        let certain = if own.term == lost.term { own.index } else { self.raft.commit_index() };
        let last = Some(lost.index).filter(|index| *index != Index::MAX);
        Some(fill!(LostEntries { first: certain.next().min(lost.index), last, term: lost.term }))
    }

    /// Handles an operator's request to continue without the lost entries.
    pub(super) fn accept_loss(&mut self, now: Time, origin: Origin) {
        if self.raft.leader().is_some() && self.raft.lost_through().is_some() {
            let why = "no need to accept the loss: the leader will resend the lost entries".into();
            return self.ready.refuse(origin, Outcome::NotApplied, Reason::Invalid(why));
        }
        self.step_core(now, Input::AcceptLoss);
        self.ready.reply(origin, Answer::LossAccepted);
    }
}
