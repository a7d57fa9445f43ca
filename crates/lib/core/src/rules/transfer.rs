//! Leadership transfer (thesis 3.10).
//!
//! The leader stops accepting proposals, brings the target's log up to date, and then sends
//! `TimeoutNow`, which makes the target start an election immediately. If the target has not taken
//! over within an election timeout, the leader cancels the transfer and resumes normal operation.

use crate::LeaderChange;
use crate::interface::message::Message;
use crate::interface::output::Output;
use crate::interface::types::{Index, NodeId};
use crate::raft::Raft;
use crate::state::links::can_send_to;
use crate::state::role::{Leader, RoleState, Transfer};

impl Raft {
    /// Handles a request to transfer leadership. The request is ignored if a transfer is already in
    /// progress.
    pub(crate) fn on_transfer(&mut self, to: Option<NodeId>) {
        if !self.is_leader() {
            return self.outputs.push(Output::TransferEnded { to: None, told: false });
        }
        if to == Some(self.id) {
            return self.outputs.push(Output::TransferEnded { to, told: false });
        }
        if self.handing_over().is_none() && !self.start_transfer(to, LeaderChange::Requested) {
            self.outputs.push(Output::TransferEnded { to: None, told: false });
        }
    }

    /// Starts a leadership transfer to the voter `to`, or to the best successor if `to` is `None`.
    /// A transfer that is already in progress continues unchanged. Returns `false` if there is no
    /// suitable target.
    pub(crate) fn start_transfer(&mut self, to: Option<NodeId>, cause: LeaderChange) -> bool {
        let target = match to {
            Some(id) if self.membership().voters.contains(&id) && id != self.id => Some(id),
            Some(_) => None,
            None => self.best_successor(),
        };
        let deadline = self.now + self.config.election_timeout;
        let RoleState::Leader(leader) = &mut self.role else { return false };
        if let Some(to) = target
            && leader.transfer.is_none()
        {
            leader.transfer = Some(Transfer { to, deadline, told: false });
            self.leader_change = Some(cause);
        }
        target.is_some()
    }

    /// Returns the reachable voter with the highest match index, preferring the lowest ID in a tie.
    /// Voters that are up come first. In a joint configuration, only the new voters are considered.
    fn best_successor(&self) -> Option<NodeId> {
        let RoleState::Leader(leader) = &self.role else { return None };
        let voters = self.membership().voters.iter().copied();
        voters.filter(|&id| id != self.id && self.can_send_to(id)).max_by_key(|id| {
            let match_index = leader.peers().get(id).map_or(Index(0), |p| p.match_index);
            (self.is_up(*id), match_index, core::cmp::Reverse(*id))
        })
    }

    /// Sends `TimeoutNow` to the target of the transfer as soon as the target has the whole log.
    pub(crate) fn advance_transfer(&mut self) {
        let last_index = self.log.last_index();
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Leader { transfer: Some(transfer), progress, .. } = &mut **leader else { return };
        let ready = progress.get(&transfer.to).is_some_and(|p| p.match_index == last_index);
        if ready && !transfer.told && can_send_to(&self.links, transfer.to) {
            transfer.told = true;
            let message = Message::TimeoutNow { term: self.hard_state.term };
            self.outputs.push(Output::Send { to: transfer.to, message });
        }
    }

    pub(crate) fn end_expired_transfer(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        if let Some(late) = leader.transfer.take_if(|transfer| transfer.deadline <= self.now) {
            // A target that was told may still take over.
            self.leader_change = self.leader_change.filter(|_| late.told);
            self.outputs.push(Output::TransferEnded { to: None, told: late.told });
        }
    }

    /// Cleans up after this member lost leadership. Reports the outcome of waiting membership
    /// requests as unknown. If a transfer was in progress, starts waiting to learn who the new
    /// leader is.
    pub(crate) fn end_leadership(&mut self, was: Leader) {
        let leader = self.leader();
        for waiting in was.waiting {
            self.outputs.push(Output::ChangeUnknown { request: waiting.request, leader });
        }
        self.successor_by = was.transfer.map(|transfer| transfer.deadline.max(self.now + 1));
    }

    /// Reports the result of a transfer once this former leader knows the new leader.
    pub(crate) fn report_successor(&mut self) {
        if self.successor_by.is_some()
            && let Some(leader) = self.leader()
        {
            self.successor_by = None;
            let to = (leader != self.id).then_some(leader);
            self.outputs.push(Output::TransferEnded { to, told: false });
        }
    }
}
