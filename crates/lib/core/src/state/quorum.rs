//! Quorum counting.
//!
//! A quorum is a majority of the voters. In a joint configuration, it is a majority of the old
//! voters together with a majority of the new voters (thesis 4.3). Votes, pre-votes, commits,
//! check-quorum and learner promotion all use [`Membership::highest_quorum_value`], so this rule is
//! implemented only once.

use alloc::collections::BTreeSet;

use crate::interface::membership::Membership;
use crate::interface::types::NodeId;

impl Membership {
    /// Returns the highest value, such as a match index, that a quorum has reached. In a joint
    /// configuration, a majority of the old voters and a majority of the new voters must both have
    /// reached it. Returns `None` if either set of voters is empty.
    ///
    /// For example, if three voters have the match indexes 9, 7 and 4, the result is 7.
    pub fn highest_quorum_value<T: Ord>(&self, value_of: impl Fn(NodeId) -> T) -> Option<T> {
        let new = majority_reached(&self.voters, &value_of)?;
        match &self.old_voters {
            None => Some(new),
            Some(old) => Some(new.min(majority_reached(old, &value_of)?)),
        }
    }

    /// Returns `true` if the members for which `in_favor` returns `true` form a quorum.
    pub fn is_quorum(&self, in_favor: impl Fn(NodeId) -> bool) -> bool {
        // `true` sorts above `false`, so the result is `true` only if a quorum is in favor.
        self.highest_quorum_value(in_favor) == Some(true)
    }

    /// Returns `true` if the member `id` is a voter. In a joint configuration, both old and new
    /// voters count.
    #[must_use]
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.old_voters.as_ref().is_some_and(|old| old.contains(&id))
    }

    /// Returns `true` if this is a joint configuration, in which decisions need two majorities.
    #[must_use]
    pub const fn is_joint(&self) -> bool {
        self.old_voters.is_some()
    }

    /// Returns every voter once, including the old voters of a joint configuration.
    pub(crate) fn all_voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.keys().copied().filter(|&id| self.is_voter(id))
    }
}

/// Returns the highest value that more than half of `voters` have reached.
///
/// This runs for every acknowledgment, so it avoids allocating and sorting. Quadratic time is fine
/// for a handful of voters.
fn majority_reached<T: Ord>(
    voters: &BTreeSet<NodeId>,
    value_of: &impl Fn(NodeId) -> T,
) -> Option<T> {
    let mut reached = None;
    for value in voters.iter().map(|&id| value_of(id)) {
        // Count the supporters only for a value that would improve the result.
        if reached.as_ref().is_none_or(|found| value > *found) {
            let count = voters.iter().filter(|&&id| value_of(id) >= value).count();
            if count * 2 > voters.len() {
                reached = Some(value);
            }
        }
    }
    reached
}
