//! Election Safety: "at most one leader can be elected in a given term" (paper, figure 3;
//! `ElectionSafety` in the TLA+ specification), and its conditions: no member votes twice in a
//! term, whatever happened to its process and its disk in between; no member leads without the
//! votes of a quorum; and no member follows a leader that was not elected.

use std::collections::BTreeMap;

use raftwright_core::{Message, NodeId, Raft, Term};

use super::CheckResult;
use super::commits::is_quorum;

/// Checks that each term has at most one leader, elected by a quorum.
#[derive(Debug, Default)]
pub(super) struct ElectionChecker {
    leaders: BTreeMap<Term, NodeId>,
    votes: BTreeMap<(Term, NodeId), NodeId>,
}

impl ElectionChecker {
    /// Checks that a new leader is the only one of its term, and has the votes of a quorum.
    pub(super) fn check_new_leader(&mut self, id: NodeId, term: Term, raft: &Raft) -> CheckResult {
        let leader = *self.leaders.entry(term).or_insert(id);
        if leader != id {
            return Err(format!("{leader} and {id} both lead term {term}"));
        }
        let voted = |voter| voter == id || self.votes.get(&(term, voter)) == Some(&id);
        if !is_quorum(raft.membership(), voted) {
            return Err(format!("{id} leads term {term}, and no quorum has voted for it"));
        }
        Ok(())
    }

    /// Checks that a member that sends a vote votes for only one candidate in a term.
    pub(super) fn check_vote(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: &Message,
    ) -> CheckResult {
        let candidate = match message {
            Message::RequestVote(_) => from,
            Message::RequestVoteResponse(response) if response.refusal.is_none() => to,
            _ => return Ok(()),
        };
        let term = message.term();
        let voted_for = *self.votes.entry((term, from)).or_insert(candidate);
        if voted_for != candidate {
            return Err(format!("{from} votes in term {term} for {voted_for} and {candidate}"));
        }
        Ok(())
    }

    /// Checks that a member follows the leader that was elected in its term.
    pub(super) fn check_followed_leader(&self, host: usize, raft: &Raft) -> CheckResult {
        let (term, Some(leader)) = (raft.hard_state().term, raft.leader()) else { return Ok(()) };
        let elected = self.leaders.get(&term);
        if elected != Some(&leader) {
            let elected = elected.map_or_else(|| "nobody".to_owned(), NodeId::to_string);
            return Err(format!(
                "host {host} follows {leader} in term {term}, which {elected} leads"
            ));
        }
        Ok(())
    }
}
