//! Checks the pre-vote rule (thesis 9.6): "a candidate would only increment its term if it first
//! learned from a majority of the cluster that they would be willing to grant the candidate their
//! votes (if the candidate's log is sufficiently up-to-date ...)".
//!
//! The rule keeps a member that cannot win an election from increasing its term indefinitely.

use std::collections::BTreeSet;

use raftwright_core::{Message, NodeId, Raft};

use super::commits::is_quorum;
use super::{CheckResult, Checkers};

impl Checkers {
    /// Records granted pre-votes, and checks that a candidate that requests votes has pre-votes
    /// from a quorum.
    ///
    /// The member that sends invalid messages is assumed to have granted its pre-vote, because it
    /// may have forged one. Elections for a leadership transfer skip the pre-vote and are not
    /// checked.
    pub(super) fn check_pre_votes(
        &mut self,
        host: usize,
        to: NodeId,
        message: &Message,
        raft: &Raft,
    ) -> CheckResult {
        let (from, term) = (self.disks.id_of(host), message.term());
        match message {
            Message::PreVoteResponse(response) if response.rejection.is_none() => {
                self.pre_votes.entry((term, to)).or_default().insert(from);
            }
            Message::RequestVote(request) if !request.transfer => {
                let granted = self.pre_votes.get(&(term, from));
                let would = |id| id == from || granted.is_some_and(|by| by.contains(&id));
                // Use the configuration from before this step, because entries that arrived during
                // the step may have changed it.
                let used = self.memberships.used_configuration(host).unwrap_or(raft.membership());
                if !is_quorum(used, |id| would(id) || self.sends_false_messages(id)) {
                    let granted = granted.map_or(0, BTreeSet::len);
                    return Err(format!(
                        "{from} requested votes in term {term} with only {granted} pre-votes from \
                         its peers"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
