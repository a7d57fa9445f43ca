//! Compares quorum counting with simple, slow reference implementations. A failure prints its seed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use raftwright_core::{Membership, NodeId, Random};

const SEEDS: Range<u64> = 0..500;

fn for_each_seed(property: impl Fn(&mut Random) + std::panic::RefUnwindSafe) {
    for seed in SEEDS {
        let run = || property(&mut Random::new(seed));
        std::panic::catch_unwind(run).unwrap_or_else(|_| panic!("failed with seed {seed}"));
    }
}

fn some_voters(random: &mut Random) -> BTreeSet<NodeId> {
    (0..=random.below(6)).map(|_| NodeId(1 + random.below(7))).collect()
}

/// Sorts the values and returns the lower median.
fn median(voters: &BTreeSet<NodeId>, values: &BTreeMap<NodeId, u64>) -> u64 {
    let mut sorted: Vec<u64> = voters.iter().map(|id| values[id]).collect();
    sorted.sort_unstable();
    sorted[(sorted.len() - 1) / 2]
}

#[test]
fn quorum_is_the_lower_median_of_each_half() {
    for_each_seed(|random| {
        let values: BTreeMap<_, _> = (1..=7).map(|n| (NodeId(n), random.below(5))).collect();
        let voters = some_voters(random);
        let old_voters = (random.below(2) == 0).then(|| some_voters(random));
        let mut expected = median(&voters, &values);
        if let Some(old) = &old_voters {
            expected = expected.min(median(old, &values));
        }
        let membership = Membership { voters, old_voters, ..Membership::default() };
        assert_eq!(membership.highest_quorum_value(|id| values[&id]), Some(expected));
        let level = random.below(5);
        assert_eq!(membership.is_quorum(|id| values[&id] >= level), expected >= level);
    });
}

/// Returns all non-empty subsets of `1..=n` as voters.
fn all_voters(n: u64) -> impl Iterator<Item = BTreeSet<NodeId>> {
    (1..1_u64 << n)
        .map(move |set| (1..=n).filter(|id| set >> (id - 1) & 1 == 1).map(NodeId).collect())
}

/// Returns `true` if more than half of `voters` have reached `level`.
fn has_majority(voters: &BTreeSet<NodeId>, values: &[u64], level: u64) -> bool {
    let reached = voters.iter().filter(|id| values[id.0 as usize - 1] >= level).count();
    2 * reached > voters.len()
}

/// Checks all small inputs exhaustively. The commit index must be the highest value that a majority
/// has reached, or both majorities in a joint configuration.
#[test]
fn quorum_is_right_for_every_small_input() {
    let mut inputs = 0;
    let mut check = |voters: &BTreeSet<NodeId>, old: Option<&BTreeSet<NodeId>>, values: &[u64]| {
        let reached = |level: &u64| {
            has_majority(voters, values, *level)
                && old.is_none_or(|old| has_majority(old, values, *level))
        };
        let expected = values.iter().copied().filter(reached).max();
        let (voters, old_voters) = (voters.clone(), old.cloned());
        let membership = Membership { voters, old_voters, ..Membership::default() };
        let agreed = membership.highest_quorum_value(|id| values[id.0 as usize - 1]);
        assert_eq!(agreed, expected, "{membership} {values:?}");
        inputs += 1;
    };
    // Simple configurations: up to seven voters, each with one of four values. Joint
    // configurations: any two subsets of up to four members.
    for n in 1..=7_u32 {
        let all: BTreeSet<NodeId> = (1..=u64::from(n)).map(NodeId).collect();
        for code in 0..4_u64.pow(n) {
            let values: Vec<u64> = (0..n).map(|digit| code / 4_u64.pow(digit) % 4).collect();
            check(&all, None, &values);
            if n <= 4 {
                for (new, old) in all_voters(u64::from(n))
                    .flat_map(|new| all_voters(u64::from(n)).map(move |old| (new.clone(), old)))
                {
                    check(&new, Some(&old), &values);
                }
            }
        }
    }
    assert_eq!(inputs, 21_844 + 4 + 9 * 16 + 49 * 64 + 225 * 256);
}

#[test]
fn any_two_quorums_of_a_joint_change_overlap() {
    for_each_seed(|random| {
        let (old, new) = (some_voters(random), some_voters(random));
        let half = |voters: &BTreeSet<NodeId>| Membership {
            voters: voters.clone(),
            ..Membership::default()
        };
        let joint = Membership { old_voters: Some(old.clone()), ..half(&new) };
        let side = random.next_u64();
        let left = |id: NodeId| side >> id.0 & 1 == 0;
        for other in [half(&old), half(&new), joint.clone()] {
            assert!(!(joint.is_quorum(left) && other.is_quorum(|id| !left(id))));
        }
    });
}

#[test]
fn an_empty_membership_has_no_quorum() {
    assert_eq!(Membership::default().highest_quorum_value(|_| 1), None);
    assert!(!Membership::default().is_quorum(|_| true));
}
