//! Pre-vote (thesis 9.6): "a candidate would only increment its term if it first learned from a
//! majority of the cluster that they would be willing to grant the candidate their votes (if the
//! candidate's log is sufficiently up-to-date ...)". So terms cannot grow without end.

use std::collections::BTreeSet;

use raftwright_core::{Message, NodeId, Raft};

use super::commits::is_quorum;
use super::{CheckResult, Checkers};

impl Checkers {
    /// Records granted pre-votes, and checks that a candidate that asks for votes has pre-votes
    /// from a quorum. A server that sends false messages may have granted one, so it counts.
    pub(super) fn check_pre_votes(
        &mut self,
        host: usize,
        to: NodeId,
        message: &Message,
        raft: &Raft,
    ) -> CheckResult {
        let (from, term) = (self.disks.id_of(host), message.term());
        match message {
            Message::PreVoteResponse(response) if response.refusal.is_none() => {
                self.pre_votes.entry((term, to)).or_default().insert(from);
            }
            Message::RequestVote(request) if !request.transfer => {
                let granted = self.pre_votes.get(&(term, from));
                let would = |id| id == from || granted.is_some_and(|by| by.contains(&id));
                // The configuration before this step counts: entries that arrive in the step may change it.
                let obeyed = self.memberships.used_configuration(host).unwrap_or(raft.membership());
                if !is_quorum(obeyed, |id| would(id) || self.sends_false_messages(id)) {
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
