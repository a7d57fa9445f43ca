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

use raftwright_core::{
    Change, Index, Input, Membership, NodeId, PeerStatus, Raft, RequestId, Time,
};
use raftwright_protocol::{Answer, LostEntries, Reason, fill};

use crate::replica::cluster::members::is_owed_a_vote;
use crate::replica::{Origin, Replica};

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

    /// Proposes the next step of a repair, if one is due.
    pub(crate) fn continue_log_repair(&mut self, now: Time) {
        if let Some(change) = next_repair_step(&self.raft) {
            self.propose_repair_step(now, change);
        }
    }

    /// Proposes a membership change for a repair. A rejection is ignored, because the event that
    /// triggered this step recurs and the step is then proposed again.
    pub(crate) fn propose_repair_step(&mut self, now: Time, change: Change) {
        let last = self.raft.last_log_id();
        let request = RequestId(u128::from(last.term.0) << 64 | u128::from(last.index.0));
        if self.condition.may_vote() {
            self.step_core(now, Input::ChangeMembership { request, change });
        }
    }

    /// Returns the range of entries that this member may have acknowledged but has lost, if any.
    pub(crate) fn lost_entries(&self) -> Option<LostEntries> {
        let lost = self.raft.last_lost_id()?;
        let own = self.raft.last_log_id();
        // If the lost entries are from a later term, they may have replaced any uncommitted entry
        // of this log.
        let certain = if own.term == lost.term { own.index } else { self.raft.commit_index() };
        let last = Some(lost.index).filter(|index| *index != Index::MAX);
        Some(fill!(LostEntries { first: certain.next().min(lost.index), last, term: lost.term }))
    }

    /// Handles an operator's request to continue without the lost entries.
    pub(crate) fn accept_loss(&mut self, now: Time, origin: Origin) -> Result<(), Reason> {
        if self.raft.leader().is_some() && self.raft.last_lost_id().is_some() {
            let why = "no need to accept the loss: the leader will resend the lost entries".into();
            return Err(Reason::Invalid(why));
        }
        // Older versions cannot apply the entry that skips the lost revisions.
        if let Some(lost) = self.raft.last_lost_id().filter(|_| self.is_upgraded) {
            self.accepted_loss.accept(lost);
        }
        self.step_core(now, Input::AcceptLoss);
        self.ready.reply(origin, Answer::LossAccepted);
        Ok(())
    }
}

/// Returns the learner of an unfinished repair of a member that a client removes, or replaces with
/// another data directory. The learner must be removed first, or it would stay in the cluster. The
/// client is then told to retry its change.
pub(crate) fn obsolete_repair(membership: &Membership, change: &Change) -> Option<NodeId> {
    let (Change::Remove(old) | Change::Replace { old, .. }) = change else { return None };
    let learner = membership.readmitted_as(*old)?;
    let is_obsolete = match (change, membership.members.get(&learner)) {
        // Only a voter can be replaced, and a request that will be rejected must have no effect.
        (Change::Replace { .. }, _) if !membership.is_voter(*old) => false,
        (Change::Replace { new, .. }, Some(member)) => member.incarnation != new.incarnation,
        _ => true,
    };
    (is_obsolete && !membership.is_voter(learner)).then_some(learner)
}

/// Rejects the removal of the learner `id` if it is the new ID of a member that is being repaired.
/// Its server would stop for good, and the old ID would remain a member.
pub(crate) fn check_not_being_repaired(membership: &Membership, id: NodeId) -> Result<(), Reason> {
    match membership.members.keys().find(|old| membership.readmitted_as(**old) == Some(id)) {
        Some(old) => Err(Reason::Invalid(format!(
            "{id} is the new ID of member {old}, which is being repaired; to remove that \
             server, remove {old}"
        ))),
        None => Ok(()),
    }
}

/// Returns the change that finishes a repair once the new ID has caught up. If the old ID is a voter,
/// the new ID replaces it. If the old ID is a learner, it is removed.
///
/// Also promotes an invited voter that has caught up only after its promotion timed out.
fn next_repair_step(raft: &Raft) -> Option<Change> {
    let membership = raft.membership();
    let has_learners = membership.members.len() > membership.voters.len();
    if !has_learners || membership.pending_change.is_some() || !raft.is_leader() {
        return None;
    }
    for &old in membership.members.keys() {
        // Wait until the new ID has caught up, because a pending change would block all other
        // membership changes in the meantime.
        if let Some(new) = membership.readmitted_as(old)
            && may_be_promoted(raft, new)
        {
            let new = membership.members.get(&new)?.clone();
            return Some(if membership.is_voter(old) {
                Change::Replace { old, new }
            } else {
                Change::Remove(old)
            });
        }
    }
    let is_due = |id, member| is_owed_a_vote(membership, id, member) && may_be_promoted(raft, id);
    let (_, member) = membership.members.iter().find(|(id, member)| is_due(**id, member))?;
    Some(Change::Add(member.clone()))
}

/// Returns `true` if member `id` is up and has acknowledged the current configuration.
fn may_be_promoted(raft: &Raft, id: NodeId) -> bool {
    let status = raft.status();
    let has_membership =
        |peer: &PeerStatus| peer.id == id && peer.match_index >= status.membership_index;
    id == status.id || raft.is_up(id) && status.peers.iter().any(has_membership)
}
