//! Decides when a majority stops waiting for the other members. It is safe to overlook a member at
//! any time, so this affects only how soon the import finishes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::import::{Round, Stage, Status};

/// How long a majority waits for the other members before it creates the cluster without them. They
/// can still join later, but the cluster tolerates fewer failures until then.
const PATIENCE: Duration = Duration::from_secs(10);

/// A member that has disappeared this often is treated as absent. It probably fails each time that it
/// prepares, for example because its disk is full, and is restarted by its supervisor.
const DISAPPEARANCES_MAX: u32 = 2;

/// A member is also treated as absent if it takes this much longer to prepare than three times what
/// this member took. Its disk may hang.
const PREPARE_SLACK: Duration = Duration::from_secs(60);

pub(super) struct Patience {
    last_round: Instant,
    /// When the others should have prepared, if this member has.
    prepare_deadline: Option<Instant>,
    /// The members that responded in the last round.
    responding: BTreeSet<u64>,
    disappearances: BTreeMap<u64, u32>,
    /// The responding members that were not overlooked, and since when they have been the same.
    counted: (BTreeSet<u64>, Instant),
}

impl Patience {
    pub(super) fn new(now: Instant) -> Self {
        let counted = (BTreeSet::new(), now);
        let (responding, disappearances) = (BTreeSet::new(), BTreeMap::new());
        Self { last_round: now, prepare_deadline: None, responding, disappearances, counted }
    }

    /// Removes the responses of unreliable or badly connected members from `round`, and decides
    /// whether it gives up on the absent ones.
    pub(super) fn adjust(&mut self, now: Instant, own: &Status, round: &mut Round) {
        let members = |round: &Round| round.statuses.iter().map(|it| it.offer.member).collect();
        let responding: BTreeSet<u64> = members(round);
        for member in self.responding.difference(&responding) {
            *self.disappearances.entry(*member).or_default() += 1;
        }
        self.responding = responding;

        // This member prepares between two rounds.
        let deadline = now + 2 * (now - self.last_round) + PREPARE_SLACK;
        self.last_round = now;
        self.prepare_deadline = own.stage.plan().map(|_| self.prepare_deadline.unwrap_or(deadline));
        if self.prepare_deadline.is_some_and(|deadline| now >= deadline) {
            for slow in round.statuses.iter().filter(|status| status.stage == Stage::Offered) {
                self.disappearances.insert(slow.offer.member, DISAPPEARANCES_MAX);
            }
        }

        // The members of a plan must all reach each other. Of two that do not, keep the lower ID.
        round.statuses.sort_by_key(|status| status.offer.member);
        let mut kept = vec![own];
        for status in &round.statuses {
            let id = status.offer.member;
            let is_linked = |other: &&Status| {
                other.reaches.contains(&id) && status.reaches.contains(&other.offer.member)
            };
            let is_reliable = self.disappearances.get(&id).is_none_or(|n| *n < DISAPPEARANCES_MAX);
            if is_reliable && kept.iter().all(is_linked) {
                kept.push(status);
            }
        }
        let kept: BTreeSet<u64> = kept.iter().map(|status| status.offer.member).collect();
        let available = own.offer.voters().filter(|(id, _)| kept.contains(id)).count();
        let needed = own.offer.voters().count() + usize::from(own.offer.is_changing_members);
        if 2 * available > needed && !matches!(own.stage, Stage::Moved(_)) {
            round.statuses.retain(|status| kept.contains(&status.offer.member));
        }

        let counted = members(round);
        if self.counted.0 != counted {
            self.counted = (counted, now);
        }
        round.gives_up_on_absent = now - self.counted.1 >= PATIENCE;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::{Listed, Offer, Plan};

    fn status(member: u64, reaches: &[u64]) -> Status {
        let members = (0..3).map(|id| (id, Listed::default())).collect();
        let offer = Offer { member, members, ..Offer::default() };
        Status { offer, stage: Stage::Offered, reaches: reaches.iter().copied().collect() }
    }

    /// Runs one round per second as member 0 of three. Returns the last round.
    fn last_round(responding: impl Fn(u64) -> &'static [u64], reached_by_1: &[u64]) -> Round {
        let status = |member| status(member, if member == 1 { reached_by_1 } else { &[0, 1, 2] });
        let start = Instant::now();
        let (mut patience, mut round) = (Patience::new(start), Round::default());
        for second in 0..=20 {
            round.statuses = responding(second).iter().copied().map(status).collect();
            patience.adjust(start + Duration::from_secs(second), &status(0), &mut round);
        }
        round
    }

    #[test]
    fn a_member_that_keeps_restarting_is_overlooked_unless_it_is_needed() {
        let round = last_round(|second| if second % 2 == 0 { &[1, 2] } else { &[1] }, &[0, 2]);
        assert!(round.gives_up_on_absent && round.statuses.len() == 1);
        let round = last_round(|second| if second % 2 == 0 { &[2] } else { &[] }, &[]);
        assert!(!round.gives_up_on_absent && round.statuses.len() == 1);
    }

    #[test]
    fn only_members_that_reach_each_other_are_counted() {
        for (reached_by_1, counted) in [(&[0][..], 1), (&[], 2)] {
            let round = last_round(|_| &[1, 2], reached_by_1);
            assert!(round.statuses.iter().map(|it| it.offer.member).eq([counted]));
        }
    }

    #[test]
    fn a_member_that_does_not_prepare_is_overlooked_in_the_end() {
        let mut own = status(0, &[1, 2]);
        own.stage = Stage::Prepared(Plan::alone(&own.offer).unwrap());
        let prepared = Status { stage: own.stage.clone(), ..status(1, &[0, 2]) };
        let start = Instant::now();
        let mut patience = Patience::new(start);
        for (second, counted) in [(10, 2), (89, 2), (90, 1)] {
            let statuses = vec![prepared.clone(), status(2, &[0, 1])];
            let mut round = Round { statuses, ..Round::default() };
            patience.adjust(start + Duration::from_secs(second), &own, &mut round);
            assert_eq!(round.statuses.len(), counted, "after {second} s");
        }
    }
}
