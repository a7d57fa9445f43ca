//! "The voter denies its vote if its own log is more up-to-date than that of the candidate" (paper,
//! section 5.4.1). The same holds for a pre-vote. A refusal also contains the voter's term: "If RPC
//! request or response contains term T > currentTerm: set currentTerm = T" (paper, figure 2).
//! Without that, a member with an old term would campaign in vain for ever.

use std::collections::BTreeMap;

use raftwright_core::{HardState, LogId, Message, NodeId, Raft, RoleKind, Term};

use super::{CheckResult, NamedCheckResult};

/// Checks that members vote only for candidates whose log is at least as up-to-date as their own.
#[derive(Debug, Default)]
pub(super) struct VoteChecker {
    steps: BTreeMap<usize, VotingStep>,
    /// Term and vote of each server after its last step.
    given: BTreeMap<usize, HardState>,
    /// Whether each member lacked lost entries after its last step.
    lacks_entries: BTreeMap<NodeId, bool>,
}

/// Vote requests and refusals that a member receives in one step.
#[derive(Debug, Default)]
struct VotingStep {
    /// Last entry of its log before the step.
    last_log_id: LogId,
    /// Last entry of each log that was offered for a vote, by candidate and term.
    offered: BTreeMap<(NodeId, Term), LogId>,
    /// Highest term in a refusal.
    taught: Term,
    /// Value of `taught` before the first pong among the latest frames.
    surely_taught: Term,
}

impl VoteChecker {
    /// Checks that a restart does not make a member forget that it has lost entries.
    pub(super) fn check_loss_kept(&self, id: NodeId, lost_through: Option<LogId>) -> CheckResult {
        if self.lacks_entries.get(&id) == Some(&true) && lost_through.is_none() {
            return Err(format!(
                "{id} lacked lost entries, and takes its log for whole after a restart"
            ));
        }
        Ok(())
    }

    /// Records the end of a member's log before a step.
    pub(super) fn step_begins(&mut self, host: usize, last_log_id: LogId) {
        self.steps.insert(host, VotingStep { last_log_id, ..VotingStep::default() });
    }

    /// Records the vote requests and refusals that a member receives in a step.
    pub(super) fn message_received(&mut self, host: usize, from: NodeId, message: &Message) {
        let Some(step) = self.steps.get_mut(&host) else { return };
        match message {
            Message::RequestVote(request) | Message::PreVote(request) => {
                let offered = step.offered.entry((from, request.term)).or_default();
                *offered = (*offered).max(request.last_log_id);
            }
            Message::PreVoteResponse(response) | Message::RequestVoteResponse(response)
                if response.refusal.is_some() =>
            {
                step.taught = step.taught.max(response.term);
            }
            _ => {}
        }
    }

    /// Records that the member reads the refusals so far, whatever happens to the connection.
    pub(super) fn confirm_refusals(&mut self, host: usize) {
        self.steps.entry(host).and_modify(|step| step.surely_taught = step.taught);
    }

    /// Forgets the refusals since [`Self::confirm_refusals`].
    pub(super) fn forget_unread_refusals(&mut self, host: usize) {
        self.steps.entry(host).and_modify(|step| step.taught = step.surely_taught);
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
            Message::PreVoteResponse(response) if response.refusal.is_none() => {
                self.check_candidate_log(host, to, response.term, raft)
            }
            _ => Ok(()),
        }
    }

    /// Checks the term and the vote of a member after a step. A vote is checked only when it is
    /// given. It is sent later, when it is durable, and the voter may have a longer log by then.
    pub(super) fn check_vote(&mut self, host: usize, me: NodeId, raft: &Raft) -> NamedCheckResult {
        let hard_state = raft.hard_state();
        if let Some(step) = self.steps.get(&host)
            && hard_state.term < step.taught
        {
            let (term, taught) = (hard_state.term, step.taught);
            let what = format!("{me} was refused in term {taught} and stays in term {term}");
            return Err(("terms spread", what));
        }
        self.lacks_entries.insert(me, raft.lost_through().is_some());
        if let Some(lost) = raft.lost_through().filter(|_| raft.status().role != RoleKind::Follower)
        {
            return Err((
                "votes look at logs",
                format!("{me} campaigns, and lacks entries up to {lost}"),
            ));
        }
        let is_new = self.given.insert(host, hard_state) != Some(hard_state);
        match hard_state.voted_for.filter(|to| is_new && *to != me) {
            Some(to) => {
                let looked = self.check_candidate_log(host, to, hard_state.term, raft);
                looked.map_err(|what| ("votes look at logs", what))
            }
            None => Ok(()),
        }
    }

    /// Checks that the candidate's log was at least as up-to-date as the voter's. The step may also
    /// have changed the voter's log, so the vote may have been given with the old or the new one.
    fn check_candidate_log(&self, host: usize, to: NodeId, term: Term, raft: &Raft) -> CheckResult {
        let Some(step) = self.steps.get(&host) else { return Ok(()) };
        let Some(offered) = step.offered.get(&(to, term)) else { return Ok(()) };
        let held = step.last_log_id.min(raft.last_log_id());
        let held = held.max(raft.lost_through().unwrap_or_default());
        if held > *offered {
            return Err(format!(
                "host {host} votes for {to}, which holds {offered}, and itself holds {held}"
            ));
        }
        Ok(())
    }
}
