//! Counting of majorities. Votes, pre-votes, commit, check-quorum and catch-up all use
//! [`Membership::highest_quorum_value`], so that "a majority, or a majority of both halves while
//! joint" (thesis 4.3) is written down once.

use alloc::collections::BTreeSet;

use crate::interface::membership::Membership;
use crate::interface::types::NodeId;

impl Membership {
    /// Returns the largest value, such as a match index, that a quorum has reached: the majority of
    /// the voters and, in a joint configuration, of the outgoing voters too. Returns `None` if a
    /// half is empty.
    pub fn highest_quorum_value<T: Ord>(&self, value_of: impl Fn(NodeId) -> T) -> Option<T> {
        let new = majority_reached(&self.voters, &value_of)?;
        match &self.old_voters {
            None => Some(new),
            Some(old) => Some(new.min(majority_reached(old, &value_of)?)),
        }
    }

    /// Returns `true` if the members for which `in_favour` returns `true` form a quorum.
    pub fn is_quorum(&self, in_favour: impl Fn(NodeId) -> bool) -> bool {
        self.highest_quorum_value(in_favour) == Some(true)
    }

    /// Returns `true` if this member votes in the configuration, in either half of a joint one.
    #[must_use]
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.old_voters.as_ref().is_some_and(|old| old.contains(&id))
    }

    /// Returns `true` if this is a joint configuration, in which two majorities decide.
    #[must_use]
    pub const fn is_joint(&self) -> bool {
        self.old_voters.is_some()
    }

    /// Returns every member that votes in the configuration, in either half of a joint one, once.
    pub(crate) fn all_voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.keys().copied().filter(|&id| self.is_voter(id))
    }
}

/// Returns the largest value that more than half of `voters` have reached. Takes quadratic time for
/// a handful of voters and allocates nothing, because it runs on every acknowledgement.
fn majority_reached<T: Ord>(
    voters: &BTreeSet<NodeId>,
    value_of: &impl Fn(NodeId) -> T,
) -> Option<T> {
    let mut reached = None;
    for value in voters.iter().map(|&id| value_of(id)) {
        // Only a value above the best one so far can be the largest.
        if reached.as_ref().is_none_or(|found| value > *found) {
            let count = voters.iter().filter(|&&id| value_of(id) >= value).count();
            if count * 2 > voters.len() {
                reached = Some(value);
            }
        }
    }
    reached
}
