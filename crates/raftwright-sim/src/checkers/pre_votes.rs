//! Pre-vote (thesis 9.6): "a candidate would only increment its term if it first learned from a
//! majority of the cluster that they would be willing to grant the candidate their votes (if the
//! candidate's log is sufficiently up-to-date ...)". So terms cannot grow without end.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{Membership, Message, NodeId, Term};

use super::CheckResult;
use super::commits::is_quorum;

/// Checks that a candidate starts an election only with the pre-votes of a quorum.
#[derive(Debug, Default)]
pub(super) struct PreVoteChecker {
    granted: BTreeMap<(Term, NodeId), BTreeSet<NodeId>>,
}

impl PreVoteChecker {
    /// Records granted pre-votes, and checks that a candidate that asks for votes has pre-votes
    /// from a quorum. A server that sends false messages may have granted one, so it counts.
    /// `obeyed` is the candidate's configuration before this step, because entries that arrive in
    /// the step may change it.
    pub(super) fn check_sent_message(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: &Message,
        lies: impl Fn(NodeId) -> bool,
        obeyed: &Membership,
    ) -> CheckResult {
        let term = message.term();
        match message {
            Message::PreVoteResponse(response) if response.refusal.is_none() => {
                self.granted.entry((term, to)).or_default().insert(from);
            }
            Message::RequestVote(request) if !request.transfer => {
                let granted = self.granted.get(&(term, from));
                let would =
                    |id| id == from || lies(id) || granted.is_some_and(|by| by.contains(&id));
                if !is_quorum(obeyed, would) {
                    let granted = granted.map_or(0, BTreeSet::len);
                    return Err(format!(
                        "{from} campaigns in term {term} with only {granted} pre-votes of others"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
