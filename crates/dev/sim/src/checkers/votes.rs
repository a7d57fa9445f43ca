//! Checks the rules for granting and rejecting votes and pre-votes.
//!
//! - "The voter denies its vote if its own log is more up-to-date than that of the candidate"
//!   (paper, section 5.4.1). A member that has lost entries to disk corruption must vote as if it
//!   still had them, and must not become a candidate.
//! - A rejection contains the voter's term, and the candidate must adopt it: "If RPC request or
//!   response contains term T > currentTerm: set currentTerm = T" (paper, figure 2). Otherwise a
//!   member with an old term would keep starting elections that it cannot win.

use std::collections::BTreeMap;

use raftwright_core::{HardState, LogId, Message, NodeId, Raft, RoleKind, Term};

use super::{CheckResult, NamedCheckResult};

/// Checks that members vote only for candidates whose log is at least as up-to-date as their own.
#[derive(Debug, Default)]
pub(super) struct VoteChecker {
    steps: BTreeMap<usize, VotingStep>,
    /// Term and vote of each server after its last step.
    hard_states: BTreeMap<usize, HardState>,
    /// Whether each member was still missing entries lost to corruption after its last step.
    lacks_entries: BTreeMap<NodeId, bool>,
}

/// The vote requests and rejections that a member receives in one step.
#[derive(Debug, Default)]
struct VotingStep {
    /// The last entry of the member's log before the step.
    last_log_id: LogId,
    /// The last log entry in each vote request, by candidate and term.
    offered: BTreeMap<(NodeId, Term), LogId>,
    /// The highest term in any rejection.
    rejection_term: Term,
}

impl VoteChecker {
    /// Checks that a restart does not make a member forget that it has lost entries.
    pub(super) fn check_loss_kept(&self, id: NodeId, last_lost_id: Option<LogId>) -> CheckResult {
        if self.lacks_entries.get(&id) == Some(&true) && last_lost_id.is_none() {
            return Err(format!(
                "{id} had lost entries, but considers its log complete after a restart"
            ));
        }
        Ok(())
    }

    /// Records the end of a member's log before a step.
    pub(super) fn step_begins(&mut self, host: usize, last_log_id: LogId) {
        self.steps.insert(host, VotingStep { last_log_id, ..VotingStep::default() });
    }

    /// Records a vote request or a rejection that a member receives in this step.
    pub(super) fn message_received(&mut self, host: usize, from: NodeId, message: &Message) {
        let Some(step) = self.steps.get_mut(&host) else { return };
        match message {
            Message::RequestVote(request) | Message::PreVote(request) => {
                let offered = step.offered.entry((from, request.term)).or_default();
                *offered = (*offered).max(request.last_log_id);
            }
            Message::PreVoteResponse(response) | Message::RequestVoteResponse(response)
                if response.rejection.is_some() =>
            {
                step.rejection_term = step.rejection_term.max(response.term);
            }
            _ => {}
        }
    }

    /// Checks a granted pre-vote, which is sent in the step that receives the request.
    pub(super) fn check_granted_pre_vote(
        &self,
        host: usize,
        to: NodeId,
        message: &Message,
        raft: &Raft,
    ) -> CheckResult {
        match message {
            Message::PreVoteResponse(response) if response.rejection.is_none() => {
                self.check_candidate_log(host, to, response.term, raft)
            }
            _ => Ok(()),
        }
    }

    /// Checks a member's term and vote after a step.
    ///
    /// A vote is checked in the step that casts it, not when it is sent. The vote is sent only
    /// after it is durable, and the voter's log may have grown by then.
    pub(super) fn check_vote(&mut self, host: usize, me: NodeId, raft: &Raft) -> NamedCheckResult {
        let hard_state = raft.hard_state();
        if let Some(step) = self.steps.get(&host)
            && hard_state.term < step.rejection_term
        {
            let (term, rejection_term) = (hard_state.term, step.rejection_term);
            let what = format!(
                "{me} received a rejection with term {rejection_term}, but stayed in term {term}"
            );
            return Err(("terms spread", what));
        }
        self.lacks_entries.insert(me, raft.last_lost_id().is_some());
        if let Some(lost) = raft.last_lost_id()
            && raft.status().role != RoleKind::Follower
        {
            return Err((
                "votes look at logs",
                format!("{me} started an election although it has lost entries up to {lost}"),
            ));
        }
        let is_new = self.hard_states.insert(host, hard_state) != Some(hard_state);
        if let Some(to) = hard_state.voted_for
            && is_new
            && to != me
        {
            let checked = self.check_candidate_log(host, to, hard_state.term, raft);
            return checked.map_err(|what| ("votes look at logs", what));
        }
        Ok(())
    }

    /// Checks that the candidate's log was at least as up-to-date as the voter's. The same step may
    /// also have changed the voter's log, so the vote is valid if it is correct for either the old
    /// or the new log.
    fn check_candidate_log(&self, host: usize, to: NodeId, term: Term, raft: &Raft) -> CheckResult {
        let Some(step) = self.steps.get(&host) else { return Ok(()) };
        let Some(offered) = step.offered.get(&(to, term)) else { return Ok(()) };
        let held = step.last_log_id.min(raft.last_log_id());
        let held = held.max(raft.last_lost_id().unwrap_or_default());
        if held > *offered {
            return Err(format!(
                "host {host} voted for {to}, whose log ends at {offered}, but its own log ends at \
                 {held}"
            ));
        }
        Ok(())
    }
}
