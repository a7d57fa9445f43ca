//! The shapes of simulated network partitions, and the links that each shape cuts. Links are
//! directed, so a partition can be asymmetric.

use raftwright_core::Random;

use crate::network::{Link, Participant};
use crate::world::random::{choose, shuffle};

/// Shape of a network partition: the pattern of the links that it cuts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PartitionShape {
    /// Each server and client is randomly assigned to one of two sides.
    Halves,
    /// One server, with some of the clients, is separated from all others.
    Alone,
    /// One server cannot send to one other server, but still receives from it.
    OneWay,
    /// One server can send to all other servers, but receives from none of them.
    Deaf,
    /// Two halves are separated, and one server reaches both.
    Bridge,
    /// The servers form a ring, and each server can reach only its two neighbors.
    Ring,
    /// Each server can reach a majority. If the cluster is large enough, that majority is different
    /// for every server.
    MajorityRing,
}

/// Returns the links, as pairs of sender and receiver, that a partition of this shape cuts. `one`
/// is the affected server for the shapes that single out one server.
pub(super) fn links_to_cut(
    shape: PartitionShape,
    (hosts, clients): (usize, usize),
    one: usize,
    random: &mut Random,
) -> Vec<Link> {
    let victim = Participant::Host(one);
    let others = (0..hosts).filter(|host| *host != one).map(Participant::Host);
    match shape {
        PartitionShape::Halves | PartitionShape::Alone => {
            let side = |random: &mut Random, participant| match participant {
                Participant::Host(host) if shape == PartitionShape::Alone => host == one,
                _ => random.below(2) == 0,
            };
            let participants =
                (0..hosts).map(Participant::Host).chain((0..clients).map(Participant::Client));
            let sides: Vec<_> =
                participants.map(|participant| (participant, side(random, participant))).collect();
            pairs_in_both_directions(&sides, |a, b| a != b)
        }
        PartitionShape::OneWay => {
            let others: Vec<Participant> = others.collect();
            choose(random, &others).map(|other| (victim, *other)).into_iter().collect()
        }
        PartitionShape::Deaf => others.map(|other| (other, victim)).collect(),
        PartitionShape::Bridge => {
            let seats = assign_random_seats(hosts, random);
            let half = hosts / 2;
            pairs_in_both_directions(&seats, |a, b| a < half && b > half || b < half && a > half)
        }
        PartitionShape::Ring | PartitionShape::MajorityRing => {
            let reach = if shape == PartitionShape::Ring { 1 } else { (hosts / 2).div_ceil(2) };
            let seats = assign_random_seats(hosts, random);
            pairs_in_both_directions(&seats, |a, b| ring_distance(a, b, hosts) > reach)
        }
    }
}

/// Assigns each server a random position, which decides the links that a partition cuts.
fn assign_random_seats(hosts: usize, random: &mut Random) -> Vec<(Participant, usize)> {
    let mut seats: Vec<usize> = (0..hosts).collect();
    shuffle(random, &mut seats);
    (0..hosts).map(Participant::Host).zip(seats).collect()
}

/// Returns the number of steps between two positions in a ring.
fn ring_distance(a: usize, b: usize, seats: usize) -> usize {
    let apart = a.abs_diff(b);
    apart.min(seats - apart)
}

/// Returns the links in both directions between all participants for whose sides or positions
/// `apart` returns `true`.
fn pairs_in_both_directions<S: Copy>(
    participants: &[(Participant, S)],
    apart: impl Fn(S, S) -> bool,
) -> Vec<Link> {
    let pairs = participants.iter().flat_map(|a| participants.iter().map(move |b| (a, b)));
    pairs.filter(|(a, b)| a.0 != b.0 && apart(a.1, b.1)).map(|(a, b)| (a.0, b.0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reached(shape: PartitionShape, hosts: usize, seed: u64) -> Vec<Vec<usize>> {
        let cut = links_to_cut(shape, (hosts, 0), 0, &mut Random::new(seed));
        let reaches = |a, b| !cut.contains(&(Participant::Host(a), Participant::Host(b)));
        (0..hosts).map(|a| (0..hosts).filter(|b| reaches(a, *b)).collect()).collect()
    }

    #[test]
    fn a_bridge_connects_two_separated_sides() {
        for (hosts, seed) in (3..8).flat_map(|hosts| (0..9).map(move |seed| (hosts, seed))) {
            let reached = reached(PartitionShape::Bridge, hosts, seed);
            let bridges = reached.iter().filter(|to| to.len() == hosts).count();
            assert_eq!(bridges, 1, "{hosts} servers, seed {seed}: {reached:?}");
        }
    }

    #[test]
    fn in_a_ring_each_server_reaches_its_neighbours() {
        for (hosts, seed) in (3..8).flat_map(|hosts| (0..9).map(move |seed| (hosts, seed))) {
            let reached = reached(PartitionShape::Ring, hosts, seed);
            assert!(reached.iter().all(|to| to.len() == 3), "{hosts} servers, seed {seed}");
        }
    }

    #[test]
    fn in_a_majority_ring_each_server_reaches_a_different_majority() {
        for (hosts, seed) in [5, 7].into_iter().flat_map(|h| (0..9).map(move |seed| (h, seed))) {
            let mut reached = reached(PartitionShape::MajorityRing, hosts, seed);
            assert!(reached.iter().all(|to| to.len() > hosts / 2 && to.len() < hosts));
            reached.sort();
            reached.dedup();
            assert_eq!(reached.len(), hosts, "seed {seed}: two servers reach the same set");
        }
    }

    #[test]
    fn an_isolated_server_has_no_links_and_a_deaf_one_can_still_send() {
        let alone = reached(PartitionShape::Alone, 4, 7);
        assert_eq!(alone, [vec![0], vec![1, 2, 3], vec![1, 2, 3], vec![1, 2, 3]]);
        let deaf = reached(PartitionShape::Deaf, 3, 7);
        assert_eq!(deaf, [vec![0, 1, 2], vec![1, 2], vec![1, 2]]);
    }
}
