//! Checks Election Safety: "at most one leader can be elected in a given term" (paper, figure 3;
//! `ElectionSafety` in the TLA+ specification).
//!
//! It also checks three related rules:
//!
//! - A member votes for at most one candidate in a term, even across crashes and disk faults.
//! - A member becomes leader only with the votes of a quorum.
//! - A member follows only the leader that was elected in its term.

use std::collections::BTreeMap;

use raftwright_core::{Message, NodeId, Raft, Term};

use super::CheckResult;
use super::commits::is_quorum;

/// Checks that each term has at most one leader, elected by a quorum.
#[derive(Debug, Default)]
pub(super) struct ElectionChecker {
    leaders: BTreeMap<Term, NodeId>,
    /// The candidate that each member voted for, by term and voter.
    votes: BTreeMap<(Term, NodeId), NodeId>,
}

impl ElectionChecker {
    /// Checks that a new leader is the only leader of its term and has the votes of a quorum.
    pub(super) fn check_new_leader(&mut self, id: NodeId, term: Term, raft: &Raft) -> CheckResult {
        let leader = *self.leaders.entry(term).or_insert(id);
        if leader != id {
            return Err(format!("{leader} and {id} were both elected leader in term {term}"));
        }
        let voted = |voter| voter == id || self.votes.get(&(term, voter)) == Some(&id);
        if !is_quorum(raft.membership(), voted) {
            return Err(format!("{id} became leader of term {term} without a quorum of votes"));
        }
        Ok(())
    }

    /// Records the vote in an outgoing message, if any, and checks that the sender has not voted
    /// for a different candidate in the same term. A vote request counts as a vote for the sender.
    pub(super) fn check_vote(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: &Message,
    ) -> CheckResult {
        let candidate = match message {
            Message::RequestVote(_) => from,
            Message::RequestVoteResponse(response) if response.rejection.is_none() => to,
            _ => return Ok(()),
        };
        let term = message.term();
        let voted_for = *self.votes.entry((term, from)).or_insert(candidate);
        if voted_for != candidate {
            return Err(format!(
                "{from} voted for both {voted_for} and {candidate} in term {term}"
            ));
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
                "host {host} follows {leader} in term {term}, but {elected} was elected"
            ));
        }
        Ok(())
    }
}
