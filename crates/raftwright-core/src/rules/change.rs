//! Membership changes (thesis, chapter 4), one at a time. Adding or removing a learner takes one
//! entry. Adding or removing a voter takes a joint configuration, so that at no moment two
//! majorities exist that do not overlap.
//!
//! The configuration contains the whole plan: its pending change names the goal. A new leader needs
//! nothing else to continue, and doing a stage twice does no harm, because each stage acts only on
//! a committed configuration of the stage before.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::interface::membership::{
    Change, ChangeKind, ChangeOutcome, ChangeRefused, Member, Membership, OUTCOMES_MAX,
    PendingChange,
};
use crate::interface::output::Output;
use crate::interface::types::{EntryKind, Index, NodeId, RequestId, Time};
use crate::raft::Raft;
use crate::state::role::{CatchUp, Leader, RoleState, WaitingChangeRequest};

/// Decision about a requested membership change, made when the request arrives.
enum ChangeDecision {
    Ended(Result<ChangeOutcome, ChangeRefused>),
    /// Waits for the outcome of the change that the request `begun_by` began.
    Waits {
        begun_by: RequestId,
    },
    Begins(Membership),
}

impl Raft {
    pub(crate) fn on_change(&mut self, request: RequestId, change: &Change) {
        match self.decide_change(request, change) {
            ChangeDecision::Ended(result) => {
                self.outputs.push(Output::ChangeEnded { request, result });
            }
            ChangeDecision::Waits { begun_by } => self.wait_for_change_outcome(request, begun_by),
            ChangeDecision::Begins(membership) => {
                self.append_membership(membership);
                self.wait_for_change_outcome(request, request);
            }
        }
    }

    fn decide_change(&mut self, request: RequestId, change: &Change) -> ChangeDecision {
        let refused = |why| ChangeDecision::Ended(Err(why));
        let RoleState::Leader(leader) = &self.role else {
            return refused(ChangeRefused::NotLeader { leader: self.leader() });
        };
        let membership = Arc::clone(self.membership());
        if membership.outcome_of(request).is_some() {
            return ChangeDecision::Waits { begun_by: request };
        }
        if let Some(pending) = &membership.pending_change {
            return if pending.request == request || membership.is_adding(change) {
                ChangeDecision::Waits { begun_by: pending.request }
            } else {
                refused(ChangeRefused::ChangeInProgress { request: pending.request })
            };
        }
        if self.history.current_index() > self.commit_index {
            let running = membership.outcomes.last().map_or(request, |(id, _)| *id);
            return refused(ChangeRefused::ChangeInProgress { request: running });
        }
        if let Some(transfer) = leader.transfer {
            return refused(ChangeRefused::HandingOver { to: transfer.to });
        }
        // No change before an entry of the own term is committed: without this, two leaders can
        // each commit a configuration that the other does not know (raft-dev, July 2015).
        if self.commit_index < leader.term_start {
            return refused(ChangeRefused::LeaderNotReady);
        }
        match change {
            Change::Add(member) => self.decide_add(request, member, &membership),
            Change::Invite(member) => self.decide_invitation(request, member, &membership),
            Change::Readmit(id) => self.decide_readmission(request, *id, &membership),
            Change::Remove(id) => {
                self.decide_removal_or_demotion(request, ChangeKind::Remove(*id), *id, &membership)
            }
            Change::Demote(id) => {
                self.decide_removal_or_demotion(request, ChangeKind::Demote(*id), *id, &membership)
            }
            Change::Replace { old, new } => self.decide_replace(request, *old, new, &membership),
            Change::Update { id, member } => {
                self.decide_address_update(request, *id, member, &membership)
            }
        }
    }

    fn decide_add(
        &self,
        request: RequestId,
        member: &Member,
        current: &Membership,
    ) -> ChangeDecision {
        let promotion = |id| PendingChange { request, kind: ChangeKind::Promote(id) };
        self.decide_new_voter(member, None, current, promotion)
    }

    fn decide_invitation(
        &self,
        request: RequestId,
        member: &Member,
        current: &Membership,
    ) -> ChangeDecision {
        let same = current.members.iter().find(|(_, m)| m.incarnation == member.incarnation);
        let same = same.map(|(id, _)| *id).filter(|_| !member.is_invited());
        if let Some(id) = same.or_else(|| current.member_at_address(&member.address, None)) {
            return ChangeDecision::Ended(Err(ChangeRefused::AddressTaken { id }));
        }
        self.add_learner(request, member, current)
    }

    fn decide_readmission(
        &self,
        request: RequestId,
        old: NodeId,
        current: &Membership,
    ) -> ChangeDecision {
        match (current.members.get(&old), current.readmitted_as(old)) {
            (None, _) => ChangeDecision::Ended(Err(ChangeRefused::NotMember)),
            (_, Some(id)) => ChangeDecision::Ended(Err(ChangeRefused::AlreadyMember { id })),
            (Some(member), None) => self.add_learner(request, member, current),
        }
    }

    fn add_learner(
        &self,
        request: RequestId,
        member: &Member,
        current: &Membership,
    ) -> ChangeDecision {
        let (id, mut next) = (current.id_added_at(self.log.last_index().next()), current.clone());
        next.members.insert(id, member.clone());
        let outcome = ChangeOutcome::Demoted { id, address: member.address.clone() };
        self.accept_if_quorum_answers(next.with_change_ended(request, outcome))
    }

    fn decide_replace(
        &self,
        request: RequestId,
        old: NodeId,
        member: &Member,
        current: &Membership,
    ) -> ChangeDecision {
        if !current.members.contains_key(&old) {
            return ChangeDecision::Ended(Err(ChangeRefused::NotMember));
        }
        if !current.is_voter(old) {
            return ChangeDecision::Ended(Err(ChangeRefused::NotVoter));
        }
        self.decide_new_voter(member, Some(old), current, |new| PendingChange {
            request,
            kind: ChangeKind::Replace { old, new },
        })
    }

    /// Decides about a server that is to become a voter. It first catches up as a learner: an
    /// existing one, or a new one. The address of a new one must be free, that of an invited
    /// server, or that of the member that it replaces.
    fn decide_new_voter(
        &self,
        member: &Member,
        replaced: Option<NodeId>,
        current: &Membership,
        pending: impl Fn(NodeId) -> PendingChange,
    ) -> ChangeDecision {
        if member.is_invited() {
            return ChangeDecision::Ended(Err(ChangeRefused::NotMember));
        }
        let same = current.members.iter().find(|(_, m)| m.incarnation == member.incarnation);
        if let Some((&id, _)) = same {
            // A server has one vote: under a new id it gets that of its old one, and no other.
            let may_inherit = replaced == Some(id) || !current.is_voter(id);
            let id = current.readmitted_as(id).filter(|_| may_inherit).unwrap_or(id);
            return if current.is_voter(id) {
                ChangeDecision::Ended(Err(ChangeRefused::AlreadyMember { id }))
            } else {
                self.accept_if_quorum_answers(Membership {
                    pending_change: Some(pending(id)),
                    ..current.clone()
                })
            };
        }
        let id = match current.member_at_address(&member.address, replaced) {
            Some(id) if current.members.get(&id).is_some_and(Member::is_invited) => id,
            Some(id) => return ChangeDecision::Ended(Err(ChangeRefused::AddressTaken { id })),
            None => current.id_added_at(self.log.last_index().next()),
        };
        self.accept_if_quorum_answers(current.with_learner(id, member.clone(), pending(id)))
    }

    fn decide_address_update(
        &self,
        request: RequestId,
        id: NodeId,
        member: &Member,
        current: &Membership,
    ) -> ChangeDecision {
        let refused = match current.members.get(&id) {
            None => Some(ChangeRefused::NotMember),
            Some(known) if known.incarnation != member.incarnation && !known.is_invited() => {
                Some(ChangeRefused::OtherIncarnation { id })
            }
            Some(known) if known == member => Some(ChangeRefused::AlreadyMember { id }),
            Some(_) => current
                .member_at_address(&member.address, Some(id))
                .map(|id| ChangeRefused::AddressTaken { id }),
        };
        match refused {
            Some(why) => ChangeDecision::Ended(Err(why)),
            None => {
                self.accept_if_quorum_answers(current.with_new_address(id, member.clone(), request))
            }
        }
    }

    /// Decides about the removal of a member, or about a voter that is to become a learner.
    fn decide_removal_or_demotion(
        &mut self,
        request: RequestId,
        kind: ChangeKind,
        id: NodeId,
        current: &Membership,
    ) -> ChangeDecision {
        if !current.members.contains_key(&id) {
            return ChangeDecision::Ended(Err(ChangeRefused::NotMember));
        }
        if !current.is_voter(id) {
            return match kind {
                ChangeKind::Demote(_) => ChangeDecision::Ended(Err(ChangeRefused::NotVoter)),
                _ => self.accept_if_quorum_answers(current.without_nonvoter(id, request)),
            };
        }
        if current.voters.len() == 1 {
            return ChangeDecision::Ended(Err(ChangeRefused::LastMember));
        }
        if id == self.id {
            // The client repeats the request at the next leader, which then removes or demotes this
            // member.
            self.start_transfer(None);
            let silent = current.voters.iter().copied().filter(|&voter| voter != id).collect();
            let refused = match self.handing_over() {
                Some(to) => ChangeRefused::HandingOver { to },
                None => self.refusal_for_silence(silent),
            };
            return ChangeDecision::Ended(Err(refused));
        }
        self.accept_if_quorum_answers(current.joint_without(id, PendingChange { request, kind }))
    }

    fn accept_if_quorum_answers(&self, membership: Membership) -> ChangeDecision {
        let silent = self.silent_voters(&membership.voters);
        if membership.is_quorum(|id| !silent.contains(&id)) {
            ChangeDecision::Begins(membership)
        } else {
            ChangeDecision::Ended(Err(self.refusal_for_silence(silent)))
        }
    }

    /// Returns a final refusal only if this leader can tell that the silent voters are at fault. They may not have
    /// answered a new leader yet. A leader that hears no majority soon hears one again, or steps down.
    fn refusal_for_silence(&self, silent: Vec<NodeId>) -> ChangeRefused {
        let current = self.membership();
        let unheard = self.silent_voters(&current.voters);
        if self.leads_since_less_than_a_timeout() {
            ChangeRefused::LeaderNotReady
        } else if current.is_quorum(|id| !unheard.contains(&id)) {
            ChangeRefused::NoNewQuorum { silent }
        } else {
            ChangeRefused::NotLeader { leader: None }
        }
    }

    fn leads_since_less_than_a_timeout(&self) -> bool {
        let timeout = self.config.election_timeout;
        matches!(&self.role, RoleState::Leader(leader) if self.now - leader.since < timeout)
    }

    /// Returns the voters that have not answered the leader for an election timeout, or are
    /// disconnected. A configuration without a responsive quorum is not entered, because it could
    /// not commit anything.
    fn silent_voters(&self, voters: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let RoleState::Leader(leader) = &self.role else { return Vec::new() };
        let since = Time(self.now - Time(self.config.election_timeout));
        let is_up = |id| self.links.get(&id).is_some_and(|link| link.up);
        let speaks = |id| id == self.id || (is_up(id) && leader.answered_since(id, since));
        voters.iter().copied().filter(|&id| !speaks(id)).collect()
    }

    fn wait_for_change_outcome(&mut self, request: RequestId, begun_by: RequestId) {
        if let RoleState::Leader(leader) = &mut self.role
            && leader.waiting.iter().all(|waiting| waiting.request != request)
        {
            leader.waiting.push(WaitingChangeRequest { request, begun_by });
        }
    }

    fn append_membership(&mut self, membership: Membership) {
        self.append_core_entry(EntryKind::Membership(Arc::new(membership)));
    }

    /// Answers membership requests whose outcome is in a configuration that is committed and may be
    /// applied.
    pub(crate) fn answer_change_requests(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        if leader.waiting.is_empty() {
            return;
        }
        let Some((_, applied)) = self.history.as_of(self.apply_through) else { return };
        let outputs = &mut self.outputs;
        leader.waiting.retain(|waiting| {
            let Some(outcome) = applied.outcome_of(waiting.begun_by) else { return true };
            let result = Ok(outcome.clone());
            outputs.push(Output::ChangeEnded { request: waiting.request, result });
            false
        });
    }

    // ---- the pending change --------------------------------------------------------------------

    /// Returns `true` if the next stage of a membership change may begin: the present configuration
    /// and an entry of the leader's own term are committed, and no leadership transfer is under
    /// way.
    fn change_may_advance(&self, leader: &Leader) -> bool {
        self.history.current_index() <= self.commit_index
            && self.commit_index >= leader.term_start
            && leader.transfer.is_none()
    }

    /// Advances the pending membership change by one stage, if that is possible now.
    pub(crate) fn advance_change(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        let membership = self.history.current();
        let is_final = membership.pending_change.is_none() && !membership.is_joint();
        if is_final || !self.change_may_advance(leader) {
            return;
        }
        let membership = Arc::clone(membership);
        match &membership.pending_change {
            Some(pending) if !membership.is_joint() => match pending.kind {
                ChangeKind::Promote(id) | ChangeKind::Replace { new: id, .. } => {
                    self.advance_catch_up(id, pending.request, &membership);
                }
                ChangeKind::Remove(_) | ChangeKind::Demote(_) => {}
            },
            _ if membership.is_joint() => self.leave_joint(&membership),
            _ => {}
        }
    }

    /// Advances the catch-up of a learner. It proceeds in rounds: each replicates the entries that
    /// the log had when the round began. The learner has caught up after a round that took no
    /// longer than T, so that its promotion interrupts nothing (thesis 4.2.1).
    fn advance_catch_up(&mut self, id: NodeId, request: RequestId, membership: &Membership) {
        let (now, last_index) = (self.now, self.log.last_index());
        let (timeout, time_limit) = (self.config.election_timeout, self.config.join_timeout);
        let RoleState::Leader(leader) = &mut self.role else { return };
        let begin = CatchUp { id, round_end: last_index, round_started: now, progressed: now };
        let catch_up = leader.catch_up.get_or_insert(begin);
        if catch_up.id != id {
            *catch_up = begin;
        }
        if catch_up.progressed + time_limit <= now {
            leader.catch_up = None;
            // A member that was a learner before remains one.
            let is_new = membership.added_at(id) == self.history.current_index();
            return self.append_membership(membership.with_promotion_undone(id, request, is_new));
        }
        let match_index = leader.progress.get(&id).map_or(Index(0), |p| p.match_index);
        if match_index < catch_up.round_end {
            return;
        }
        // If all disks are slow, no round is quick. A learner that keeps up with the commits delays nothing.
        let quick = now - catch_up.round_started <= timeout || match_index >= self.commit_index;
        (catch_up.round_end, catch_up.round_started) = (last_index, now);
        let promoted = membership.joint_with_caught_up(id);
        let silent = self.silent_voters(&promoted.voters);
        let quorum = promoted.is_quorum(|voter| !silent.contains(&voter));
        if quick && quorum && !silent.contains(&id) {
            if let RoleState::Leader(leader) = &mut self.role {
                leader.catch_up = None;
            }
            self.append_membership(promoted);
        }
    }

    /// Returns the time at which the leader gives up on a learner that makes no progress towards
    /// becoming a voter.
    pub(crate) fn catch_up_deadline(&self, leader: &Leader) -> Option<Time> {
        let catch_up = leader.catch_up.filter(|_| self.change_may_advance(leader))?;
        Some(catch_up.progressed + self.config.join_timeout)
    }

    /// Leaves the joint configuration. It is committed, so both halves know of the change, and the
    /// new half may continue alone (thesis 4.3).
    fn leave_joint(&mut self, membership: &Membership) {
        if !membership.voters.contains(&self.id) && !self.try_transfer_before_losing_vote() {
            return;
        }
        self.append_membership(membership.final_configuration());
    }

    /// Tries once to transfer leadership, because the pending membership change takes this leader's
    /// vote. Returns `true` if the leader must finish the change itself, after which it steps down
    /// (thesis 4.2.2).
    fn try_transfer_before_losing_vote(&mut self) -> bool {
        let RoleState::Leader(leader) = &mut self.role else { return false };
        let tried = core::mem::replace(&mut leader.tried_transfer, true);
        tried || !self.start_transfer(None)
    }

    /// Steps down if this leader has no vote in the committed configuration. It first sends the
    /// others the commit index.
    pub(crate) fn step_down_if_not_voter(&mut self) {
        let committed = self.history.current_index() <= self.commit_index;
        if self.is_leader() && committed && !self.membership().is_voter(self.id) {
            let commit_index = self.commit_index;
            self.replicate();
            self.send_heartbeats(|progress| progress.lacks_commit(commit_index));
            self.become_follower(self.term(), None);
        }
    }

    /// Records this member's removal as soon as the committed configuration without it may be
    /// applied. The member then no longer campaigns.
    pub(crate) fn record_own_removal(&mut self) {
        let Some((at, membership)) = self.history.as_of(self.apply_through) else { return };
        if self.removed.is_none() && membership.has_removed(self.id, at) {
            self.removed = Some(at);
            self.outputs.push(Output::Removed { at });
        }
    }
}

impl Membership {
    /// Returns the outcome of an ended membership change, if this configuration still remembers it.
    #[must_use]
    pub fn outcome_of(&self, request: RequestId) -> Option<&ChangeOutcome> {
        self.outcomes.iter().find(|(id, _)| *id == request).map(|(_, outcome)| outcome)
    }

    /// Returns `true` if the pending change already adds the member that `change` wants to add.
    fn is_adding(&self, change: &Change) -> bool {
        match (change, &self.pending_change) {
            (Change::Add(member), Some(PendingChange { kind: ChangeKind::Promote(id), .. })) => {
                self.members.get(id) == Some(member)
            }
            (
                Change::Replace { old: asked, new: member },
                Some(PendingChange { kind: ChangeKind::Replace { old, new }, .. }),
            ) => asked == old && self.members.get(new) == Some(member),
            _ => false,
        }
    }

    /// Returns the id of the member with this address, ignoring the member `except`.
    fn member_at_address(&self, address: &str, except: Option<NodeId>) -> Option<NodeId> {
        let mut members = self.members.iter().filter(|(id, _)| Some(**id) != except);
        members.find(|(_, member)| member.address == address).map(|(id, _)| *id)
    }

    fn with_learner(&self, id: NodeId, member: Member, pending: PendingChange) -> Self {
        let mut next = self.clone();
        next.members.insert(id, member);
        next.pending_change = Some(pending);
        next
    }

    /// Changes the address of a member. The voters stay the same, so no joint configuration is
    /// needed.
    fn with_new_address(&self, id: NodeId, member: Member, request: RequestId) -> Self {
        let mut next = self.clone();
        let address = member.address.clone();
        next.members.insert(id, member);
        next.with_change_ended(request, ChangeOutcome::Updated { id, address })
    }

    /// Returns the joint configuration in which a learner that has caught up votes in the new half.
    /// A member that it replaces votes in the old half only.
    fn joint_with_caught_up(&self, id: NodeId) -> Self {
        let mut next = self.clone();
        next.old_voters = Some(next.voters.clone());
        next.voters.insert(id);
        let kind = next.pending_change.as_ref().map(|pending| pending.kind);
        if let Some(ChangeKind::Replace { old, .. }) = kind {
            next.voters.remove(&old);
        }
        next
    }

    fn joint_without(&self, id: NodeId, pending: PendingChange) -> Self {
        let mut next = self.clone();
        next.old_voters = Some(next.voters.clone());
        next.voters.remove(&id);
        next.pending_change = Some(pending);
        next
    }

    /// Returns the final configuration that follows this joint one.
    fn final_configuration(&self) -> Self {
        let next = Self { old_voters: None, ..self.clone() };
        let Some(pending) = &self.pending_change else { return next };
        let request = pending.request;
        match pending.kind {
            ChangeKind::Remove(id) => next.without_nonvoter(id, request),
            ChangeKind::Promote(id) => {
                let address = next.address_of(id);
                next.with_change_ended(request, ChangeOutcome::Added { id, address })
            }
            ChangeKind::Demote(id) => {
                let address = next.address_of(id);
                next.with_change_ended(request, ChangeOutcome::Demoted { id, address })
            }
            ChangeKind::Replace { old, new: id } => {
                let (address, old_address) = (next.address_of(id), next.address_of(old));
                let outcome = ChangeOutcome::Replaced { id, address, old, old_address };
                let mut next = next.with_change_ended(request, outcome);
                next.members.remove(&old);
                next
            }
        }
    }

    /// Returns the configuration without a member that does not vote.
    fn without_nonvoter(&self, id: NodeId, request: RequestId) -> Self {
        let mut next = self.clone();
        let address = next.address_of(id);
        next.members.remove(&id);
        next.with_change_ended(request, ChangeOutcome::Removed { id, address })
    }

    /// Returns the configuration after a promotion was given up. A learner that was added for it is
    /// removed.
    fn with_promotion_undone(&self, id: NodeId, request: RequestId, is_new: bool) -> Self {
        let mut next = self.clone();
        let address = next.address_of(id);
        if is_new {
            next.members.remove(&id);
        }
        next.with_change_ended(request, ChangeOutcome::Undone { id, address })
    }

    fn with_change_ended(mut self, request: RequestId, outcome: ChangeOutcome) -> Self {
        self.pending_change = None;
        self.outcomes.push((request, outcome));
        let excess = self.outcomes.len().saturating_sub(OUTCOMES_MAX);
        self.outcomes.drain(..excess);
        self
    }

    fn address_of(&self, id: NodeId) -> String {
        self.members.get(&id).map_or_else(String::new, |member| member.address.clone())
    }
}
