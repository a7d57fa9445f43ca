//! Membership changes (thesis, chapter 4).
//!
//! Members cannot all switch to a new configuration at the same moment. If the voters changed in
//! one step, a majority of the old voters and a majority of the new voters could elect two
//! different leaders. Every change of the voters therefore passes through a *joint configuration*,
//! in which elections and commits need both majorities. A change that affects only a learner (a
//! member without a vote) takes a single entry. Only one change runs at a time.
//!
//! For example, adding n8 to a cluster of three takes three log entries:
//!
//! ```text
//! index  voters       old voters  learners  pending change
//! 5      n1 n2 n3     -           n8        promote n8       n8 catches up
//! 6      n1 n2 n3 n8  n1 n2 n3    -         promote n8       joint configuration
//! 7      n1 n2 n3 n8  -           -         -                final configuration
//! ```
//!
//! The leader appends each entry only after the previous one is committed. The pending change is
//! stored in the configuration, so a new leader finds everything in its log that it needs to finish
//! the change. It is also harmless if two leaders attempt the same stage, because both start from
//! the same committed configuration.

use alloc::string::String;
use alloc::sync::Arc;

use crate::LeaderChange;
use crate::interface::membership::{
    Change, ChangeKind, ChangeOutcome, ChangeRejected, Member, Membership, OUTCOMES_MAX,
    PendingChange,
};
use crate::interface::output::Output;
use crate::interface::types::{EntryKind, Index, NodeId, RequestId, Time};
use crate::raft::Raft;
use crate::state::role::{CatchUp, Leader, RoleState, WaitingChangeRequest};

/// What the leader does with a request for a membership change.
enum ChangeDecision {
    /// Respond immediately with this result.
    Ended(Result<ChangeOutcome, ChangeRejected>),
    /// Respond with the outcome of the change that the request `begun_by` started, once that
    /// outcome is committed.
    Waits { begun_by: RequestId },
    /// Start the change by appending this configuration.
    Begins(Membership),
}

impl Raft {
    /// Handles a client's request for a membership change.
    pub(crate) fn on_change(&mut self, request: RequestId, change: &Change) {
        match self.decide_change(request, change) {
            ChangeDecision::Ended(result) => {
                self.outputs.push(Output::ChangeEnded { request, result });
            }
            ChangeDecision::Waits { begun_by } => self.wait_for_change_outcome(request, begun_by),
            ChangeDecision::Begins(membership) => {
                if let RoleState::Leader(leader) = &mut self.role {
                    // This change may have canceled a promotion.
                    leader.catch_up = None;
                }
                self.append_membership(membership);
                self.wait_for_change_outcome(request, request);
            }
        }
    }

    /// Checks that a membership change may start now, and returns its first configuration if so.
    fn decide_change(&mut self, request: RequestId, change: &Change) -> ChangeDecision {
        let rejected = |why| ChangeDecision::Ended(Err(why));
        let RoleState::Leader(leader) = &self.role else {
            return rejected(ChangeRejected::NotLeader { leader: self.leader() });
        };
        let membership = Arc::clone(self.membership());

        // A retry of a finished change gets the original outcome.
        if membership.outcome_of(request).is_some() {
            return ChangeDecision::Waits { begun_by: request };
        }

        // Only one change runs at a time. A request for the running change shares its outcome.
        if let Some(pending) = &membership.pending_change {
            if pending.request == request || membership.is_adding(change) {
                return ChangeDecision::Waits { begun_by: pending.request };
            }
            // Catching up can take any time, so removing the learner cancels its promotion.
            if let ChangeKind::Promote(id) | ChangeKind::Replace { new: id, .. } = pending.kind
                && *change == Change::Remove(id)
                && !membership.is_joint()
                && self.change_may_advance(leader)
            {
                let undone = membership.with_promotion_undone(id, pending.request, false);
                return self.accept_if_quorum_is_up(undone.without_nonvoter(id, request));
            }
            return rejected(ChangeRejected::ChangeInProgress { request: pending.request });
        }
        if self.history.current_index() > self.commit_index {
            // The last entry of the previous change is not committed yet.
            let running = membership.outcomes.last().map_or(request, |(id, _)| *id);
            return rejected(ChangeRejected::ChangeInProgress { request: running });
        }

        if let Some(transfer) = leader.transfer {
            return rejected(ChangeRejected::HandingOver { to: transfer.to });
        }
        // A leader must commit an entry of its own term before it changes the configuration.
        // Otherwise, two leaders could each commit a configuration that the other has never seen
        // (raft-dev mailing list, July 2015).
        if self.commit_index < leader.term_start {
            return rejected(ChangeRejected::LeaderNotReady);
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

    /// Adds a learner, unless its incarnation or its address already belongs to a member.
    fn decide_invitation(
        &self,
        request: RequestId,
        member: &Member,
        current: &Membership,
    ) -> ChangeDecision {
        // An invited member was added before its server started. Invited members share their
        // placeholder incarnations, so such an incarnation does not identify a server.
        if !member.is_invited()
            && let Some(id) = current.member_with_incarnation(member.incarnation)
        {
            return ChangeDecision::Ended(Err(ChangeRejected::AddressTaken { id }));
        }
        if let Some(id) = current.member_at_address(&member.address, None) {
            return ChangeDecision::Ended(Err(ChangeRejected::AddressTaken { id }));
        }
        self.add_learner(request, member, current)
    }

    /// Adds the server of the member `old` again, as a learner with a new ID.
    fn decide_readmission(
        &self,
        request: RequestId,
        old: NodeId,
        current: &Membership,
    ) -> ChangeDecision {
        match (current.members.get(&old), current.readmitted_as(old)) {
            (None, _) => ChangeDecision::Ended(Err(ChangeRejected::NotMember)),
            (_, Some(id)) => ChangeDecision::Ended(Err(ChangeRejected::AlreadyMember { id })),
            (Some(member), None) => self.add_learner(request, member, current),
        }
    }

    fn add_learner(
        &self,
        request: RequestId,
        member: &Member,
        current: &Membership,
    ) -> ChangeDecision {
        let id = current.id_added_at(self.log.last_index().next());
        let mut next = current.clone();
        next.members.insert(id, member.clone());
        let outcome = ChangeOutcome::Demoted { id, address: member.address.clone() };
        self.accept_if_quorum_is_up(next.with_change_ended(request, outcome))
    }

    fn decide_replace(
        &self,
        request: RequestId,
        old: NodeId,
        member: &Member,
        current: &Membership,
    ) -> ChangeDecision {
        if !current.members.contains_key(&old) {
            return ChangeDecision::Ended(Err(ChangeRejected::NotMember));
        }
        if !current.is_voter(old) {
            return ChangeDecision::Ended(Err(ChangeRejected::NotVoter));
        }
        self.decide_new_voter(member, Some(old), current, |new| PendingChange {
            request,
            kind: ChangeKind::Replace { old, new },
        })
    }

    /// Starts a change that makes a server a voter, optionally in place of the voter `replaced`.
    ///
    /// The server first catches up as a learner, and is added as one if it is not a member yet. The
    /// address of a new server must be unused, or belong to the member that it replaces, or belong
    /// to an invited member (one that was added before its server started).
    fn decide_new_voter(
        &self,
        member: &Member,
        replaced: Option<NodeId>,
        current: &Membership,
        pending: impl Fn(NodeId) -> PendingChange,
    ) -> ChangeDecision {
        if member.is_invited() {
            return ChangeDecision::Ended(Err(ChangeRejected::NotMember));
        }

        if let Some(known) = current.member_with_incarnation(member.incarnation) {
            // The server is already a member. If it was readmitted, it has two IDs, and it must
            // never have two votes. The new ID may therefore be promoted only if it replaces the
            // old ID, or if the old ID is not a voter.
            let may_inherit = replaced == Some(known) || !current.is_voter(known);
            let id = match current.readmitted_as(known) {
                Some(new) if may_inherit => new,
                _ => known,
            };
            return if current.is_voter(id) {
                ChangeDecision::Ended(Err(ChangeRejected::AlreadyMember { id }))
            } else {
                self.accept_if_quorum_is_up(Membership {
                    pending_change: Some(pending(id)),
                    ..current.clone()
                })
            };
        }

        let id = match current.member_at_address(&member.address, replaced) {
            Some(id) if current.members.get(&id).is_some_and(Member::is_invited) => id,
            Some(id) => return ChangeDecision::Ended(Err(ChangeRejected::AddressTaken { id })),
            None => current.id_added_at(self.log.last_index().next()),
        };
        self.accept_if_quorum_is_up(current.with_learner(id, member.clone(), pending(id)))
    }

    fn decide_address_update(
        &self,
        request: RequestId,
        id: NodeId,
        member: &Member,
        current: &Membership,
    ) -> ChangeDecision {
        let rejected = match current.members.get(&id) {
            None => Some(ChangeRejected::NotMember),
            Some(known) if known.incarnation != member.incarnation && !known.is_invited() => {
                Some(ChangeRejected::OtherIncarnation { id })
            }
            Some(known) if known == member => Some(ChangeRejected::AlreadyMember { id }),
            Some(_) => current
                .member_at_address(&member.address, Some(id))
                .map(|id| ChangeRejected::AddressTaken { id }),
        };
        match rejected {
            Some(why) => ChangeDecision::Ended(Err(why)),
            None => {
                self.accept_if_quorum_is_up(current.with_new_address(id, member.clone(), request))
            }
        }
    }

    /// Starts a change that removes a member or demotes a voter to learner. `kind` says which.
    fn decide_removal_or_demotion(
        &mut self,
        request: RequestId,
        kind: ChangeKind,
        id: NodeId,
        current: &Membership,
    ) -> ChangeDecision {
        if !current.members.contains_key(&id) {
            return ChangeDecision::Ended(Err(ChangeRejected::NotMember));
        }
        if !current.is_voter(id) {
            return match kind {
                ChangeKind::Demote(_) => ChangeDecision::Ended(Err(ChangeRejected::NotVoter)),
                _ => self.accept_if_quorum_is_up(current.without_nonvoter(id, request)),
            };
        }
        if current.voters.len() == 1 {
            return ChangeDecision::Ended(Err(ChangeRejected::LastMember));
        }
        let joint = current.joint_without(id, PendingChange { request, kind });
        let decision = self.accept_if_quorum_is_up(joint);
        if id == self.id && matches!(decision, ChangeDecision::Begins(_)) {
            // The leader itself is to lose its vote, so it transfers leadership instead of starting
            // the change. The client retries at the next leader, which then removes or demotes this
            // member.
            self.start_transfer(None, LeaderChange::NotVoter);
            let rejected = match self.handing_over() {
                Some(to) => ChangeRejected::HandingOver { to },
                // The sockets to all other voters are full at the moment.
                None => ChangeRejected::LeaderNotReady,
            };
            return ChangeDecision::Ended(Err(rejected));
        }
        decision
    }

    /// Starts the change if a quorum of the new configuration is up. Otherwise, the cluster could not
    /// commit anything after entering that configuration.
    ///
    /// The final error `NoNewQuorum` is returned only if the leader can be sure that the voters are
    /// down. In two cases it cannot, and it returns an error that makes the client retry:
    ///
    /// - The leader is new, and the voters may not have had time to respond.
    /// - The leader does not hear from a quorum of the current voters, so it may itself be
    ///   isolated. It will soon either regain contact or step down.
    fn accept_if_quorum_is_up(&self, membership: Membership) -> ChangeDecision {
        if membership.is_quorum(|id| self.is_up(id)) {
            return ChangeDecision::Begins(membership);
        }
        let rejected = if self.is_new_leader() {
            ChangeRejected::LeaderNotReady
        } else if self.membership().is_quorum(|id| self.hears_from(id)) {
            let down = membership.all_voters().filter(|&id| !self.is_up(id)).collect();
            ChangeRejected::NoNewQuorum { down }
        } else {
            ChangeRejected::NotLeader { leader: None }
        };
        ChangeDecision::Ended(Err(rejected))
    }

    /// Returns `true` if this member has been the leader for less than an election timeout.
    fn is_new_leader(&self) -> bool {
        let timeout = self.config.election_timeout;
        matches!(&self.role, RoleState::Leader(leader) if self.now - leader.since < timeout)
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

    /// Responds to the waiting membership requests whose outcome is recorded in a committed
    /// configuration.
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

    /// Returns `true` if the next stage of a membership change may begin. The current configuration
    /// and an entry of the leader's own term must be committed, and no leadership transfer may be
    /// in progress.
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
        if membership.is_joint() {
            self.leave_joint(&membership);
        } else if let Some(pending) = &membership.pending_change {
            match pending.kind {
                ChangeKind::Promote(id) | ChangeKind::Replace { new: id, .. } => {
                    self.advance_catch_up(id, pending.request, &membership);
                }
                // These changes start with the joint configuration.
                ChangeKind::Remove(_) | ChangeKind::Demote(_) => {}
            }
        }
    }

    /// Promotes the learner `id` once it has caught up, or abandons the promotion if the learner
    /// makes no progress or its disk stays full.
    ///
    /// The learner catches up in rounds. Each round replicates the entries that the leader's log
    /// contained when the round began. When a round takes no longer than an election timeout, the
    /// learner is close enough that commits will not stall while they wait for it (thesis 4.2.1).
    fn advance_catch_up(&mut self, id: NodeId, request: RequestId, membership: &Membership) {
        let (now, last_index) = (self.now, self.log.last_index());
        let (timeout, time_limit) = (self.config.election_timeout, self.config.join_timeout);
        let has_room = self.has_room(id);
        let RoleState::Leader(leader) = &mut self.role else { return };
        let begin = CatchUp { id, round_end: last_index, round_started: now, progressed: now };
        let catch_up = leader.catch_up.get_or_insert(begin);
        if catch_up.id != id {
            *catch_up = begin;
        }

        // A learner that only lacks disk space keeps acknowledging, but that is no progress.
        let match_index = leader.progress.get(&id).map_or(Index(0), |p| p.match_index);
        let has_entries = match_index >= catch_up.round_end;
        let since =
            if has_entries && !has_room { catch_up.round_started } else { catch_up.progressed };
        if since + time_limit <= now {
            leader.catch_up = None;
            // Remove the learner only if this change added it. An existing learner stays.
            let is_new = membership.added_at(id) == self.history.current_index();
            return self.append_membership(membership.with_promotion_undone(id, request, is_new));
        }

        if !has_entries || !has_room {
            return;
        }

        // The round is complete. If all disks are slow, no round finishes within the timeout, so
        // also accept a learner that has every committed entry: it would delay nothing.
        let quick = now - catch_up.round_started <= timeout || match_index >= self.commit_index;
        (catch_up.round_end, catch_up.round_started) = (last_index, now);

        // Enter the joint configuration only if it can commit.
        let promoted = membership.joint_with_caught_up(id);
        if quick && self.is_up(id) && promoted.is_quorum(|voter| self.is_up(voter)) {
            if let RoleState::Leader(leader) = &mut self.role {
                leader.catch_up = None;
            }
            self.append_membership(promoted);
        }
    }

    /// Returns the time at which the leader abandons the promotion of a learner that makes no
    /// progress.
    pub(crate) fn catch_up_deadline(&self, leader: &Leader) -> Option<Time> {
        let catch_up = leader.catch_up?;
        if !self.change_may_advance(leader) {
            return None;
        }
        Some(catch_up.progressed + self.config.join_timeout)
    }

    /// Appends the final configuration after the joint configuration is committed. At that point,
    /// majorities of both the old and the new voters know about the change, so the new voters may
    /// continue alone (thesis 4.3).
    fn leave_joint(&mut self, membership: &Membership) {
        if !membership.voters.contains(&self.id) && !self.try_transfer_before_losing_vote() {
            return;
        }
        self.append_membership(membership.final_configuration());
    }

    /// Makes one attempt to transfer leadership, because the pending change removes or demotes this
    /// leader.
    ///
    /// Returns `true` if there is no target or the attempt has already been made. The leader must
    /// then finish the change itself and step down afterward (thesis 4.2.2).
    fn try_transfer_before_losing_vote(&mut self) -> bool {
        let RoleState::Leader(leader) = &mut self.role else { return false };
        let tried = core::mem::replace(&mut leader.tried_transfer, true);
        tried || !self.start_transfer(None, LeaderChange::NotVoter)
    }

    /// Steps down if this leader is not a voter in the committed configuration. Before it does, it
    /// sends the commit index to its followers.
    pub(crate) fn step_down_if_not_voter(&mut self) {
        let committed = self.history.current_index() <= self.commit_index;
        if self.is_leader() && committed && !self.membership().is_voter(self.id) {
            let commit_index = self.commit_index;
            self.replicate();
            self.send_heartbeats(|progress| progress.lacks_commit(commit_index));
            self.leader_change = Some(LeaderChange::NotVoter);
            self.become_follower(self.term(), None);
        }
    }

    /// Reports this member's removal once a configuration without it is committed and may be
    /// applied. A removed member starts no more elections.
    pub(crate) fn record_own_removal(&mut self) {
        let Some((at, membership)) = self.history.as_of(self.apply_through) else { return };
        if self.removed.is_none() && membership.has_removed(self.id, at) {
            self.removed = Some(at);
            self.outputs.push(Output::Removed { at });
        }
    }
}

impl Membership {
    /// Returns the outcome of a finished membership change, or `None` if this configuration does
    /// not store one for `request`.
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

    /// Returns the ID of the member with this address, ignoring the member `except`.
    fn member_at_address(&self, address: &str, except: Option<NodeId>) -> Option<NodeId> {
        let mut members = self.members.iter().filter(|(id, _)| Some(**id) != except);
        members.find(|(_, member)| member.address == address).map(|(id, _)| *id)
    }

    /// Returns the lowest ID of a member with this incarnation. A readmitted server has several.
    fn member_with_incarnation(&self, incarnation: u128) -> Option<NodeId> {
        self.members.iter().find(|(_, member)| member.incarnation == incarnation).map(|(id, _)| *id)
    }

    fn with_learner(&self, id: NodeId, member: Member, pending: PendingChange) -> Self {
        let mut next = self.clone();
        next.members.insert(id, member);
        next.pending_change = Some(pending);
        next
    }

    /// Returns the configuration in which the member `id` has a new address. The voters stay the
    /// same, so no joint configuration is needed.
    fn with_new_address(&self, id: NodeId, member: Member, request: RequestId) -> Self {
        let mut next = self.clone();
        let address = member.address.clone();
        next.members.insert(id, member);
        next.with_change_ended(request, ChangeOutcome::Updated { id, address })
    }

    /// Returns the joint configuration that adds the learner `id` to the new voters. If the learner
    /// replaces a member, that member remains only among the old voters.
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

    /// Returns the joint configuration in which `id` is an old voter but not a new voter.
    fn joint_without(&self, id: NodeId, pending: PendingChange) -> Self {
        let mut next = self.clone();
        next.old_voters = Some(next.voters.clone());
        next.voters.remove(&id);
        next.pending_change = Some(pending);
        next
    }

    /// Returns the final configuration that follows this joint configuration. It has only the new
    /// voters, and records the outcome of the change.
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

    /// Returns the configuration without the member `id`, which must not be a voter.
    fn without_nonvoter(&self, id: NodeId, request: RequestId) -> Self {
        let mut next = self.clone();
        let address = next.address_of(id);
        next.members.remove(&id);
        next.with_change_ended(request, ChangeOutcome::Removed { id, address })
    }

    /// Returns the configuration that abandons the promotion of `id`. The learner is removed if
    /// `is_new` says that the same change added it.
    fn with_promotion_undone(&self, id: NodeId, request: RequestId, is_new: bool) -> Self {
        let mut next = self.clone();
        let address = next.address_of(id);
        if is_new {
            next.members.remove(&id);
        }
        next.with_change_ended(request, ChangeOutcome::Undone { id, address })
    }

    /// Clears the pending change and records its outcome, dropping the oldest outcomes beyond
    /// [`OUTCOMES_MAX`].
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
