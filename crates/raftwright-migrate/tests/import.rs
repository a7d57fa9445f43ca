//! Tests of how members agree on an in-place import from etcd. They cover the conflicts that stop
//! an import, and search all interleavings of events among three members.

use std::collections::BTreeSet;

use raftwright_migrate::import::{Conflict, Listed, Offer, Plan, Stage, Status, Step, next_step};

const MEMBERS: usize = 3;

fn offered(member: usize, consistent_index: u64, last_change: u64) -> Status {
    let offer = Offer {
        member: member as u64,
        address: format!("m{member}"),
        consistent_index,
        last_change,
        last_index: last_change,
        content: consistent_index.into(),
        members: (0..MEMBERS as u64).map(|id| (id, Listed::default())).collect(),
        ..Offer::default()
    };
    Status { offer, stage: Stage::Offered }
}

/// Creates three members with identical data, applies `change` to each member's offer, and returns
/// the first member's next step.
fn step_after(change: impl Fn(&mut Offer)) -> Result<Step, Conflict> {
    let mut all = [0, 1, 2].map(|member| offered(member, 7, 7));
    all.iter_mut().for_each(|status| change(&mut status.offer));
    next_step(&all[0], &all[1..], false)
}

#[test]
fn the_highest_index_wins_unless_a_wal_goes_further() {
    let step = step_after(|offer| offer.consistent_index = 5 + offer.member);
    assert!(matches!(step, Ok(Step::Prepare(it)) if it.winner.member == 2 && it.keeps_revisions));
    let step = step_after(|offer| offer.last_change += offer.member % 2);
    assert_eq!(step, Err(Conflict::LaterChange("m1".into())));
}

#[test]
fn a_member_from_before_a_restore_or_a_forced_cluster_does_not_win() {
    let step = next_step(&offered(0, 7, 7), &[offered(1, 7, 7), offered(2, 90, 90)], false);
    assert_eq!(step, Err(Conflict::OtherHistory("m2".into())));

    let mut survivor = offered(0, 7, 7);
    survivor.offer.members.retain(|id, _| *id == 0);
    let step = next_step(&survivor, &[offered(1, 90, 90), offered(2, 90, 90)], false);
    assert!(matches!(step, Ok(Step::Prepare(plan)) if plan.offers == [survivor.offer]));
}

#[test]
fn a_member_of_another_cluster_does_not_count() {
    let step = step_after(|offer| offer.cluster = offer.member % 2);
    assert!(matches!(step, Ok(Step::Wait(missing)) if missing.keys().eq([&1])));
}

#[test]
fn all_members_must_be_restored_from_one_snapshot() {
    let step = step_after(|offer| offer.is_restored = true);
    assert!(matches!(step, Ok(Step::Prepare(plan)) if !plan.keeps_revisions));
    for forgotten in 0..3 {
        let step = step_after(|offer| offer.is_restored = offer.member != forgotten);
        assert!(matches!(step, Err(Conflict::PartlyRestored { .. })), "{step:?}");
    }
    let step = step_after(|offer| {
        offer.is_restored = true;
        offer.content = (offer.member / 2).into();
    });
    assert_eq!(step, Err(Conflict::DifferentSnapshots("m0".into(), "m2".into())));
}

#[test]
fn a_fence_a_learner_and_a_removed_member_are_refused() {
    let step = step_after(|offer| offer.has_corrupt_alarm = offer.member == 2);
    assert_eq!(step, Err(Conflict::Corrupt("m2".into())));
    let learner = Listed { is_learner: true, ..Listed::default() };
    let step = step_after(|offer| drop(offer.members.insert(1, learner.clone())));
    assert_eq!(step, Err(Conflict::Learner(1)));
    let step = step_after(|offer| {
        if offer.member > 0 {
            offer.consistent_index += 1;
            offer.members.remove(&0);
        }
    });
    assert_eq!(step, Err(Conflict::Removed));
}

#[test]
fn a_survivor_keeps_its_revisions_only_if_it_was_alone() {
    let mut offer = offered(0, 7, 7).offer;
    assert!(!Plan::alone(&offer).unwrap().keeps_revisions);
    offer.members.retain(|id, _| *id == 0);
    assert!(Plan::alone(&offer).unwrap().keeps_revisions);
    offer.last_change = 8;
    assert_eq!(Plan::alone(&offer), Err(Conflict::LaterChange("m0".into())));
}

#[derive(Clone, Debug)]
struct Member {
    status: Status,
    serves: bool,
    /// The responses that the member has collected in its current round. They may become stale as
    /// other events happen.
    answers: [Option<(Status, bool)>; MEMBERS],
}

/// The state of the model: three members, and the index of the last write that etcd acknowledged.
#[derive(Clone, Debug)]
struct World {
    members: [Member; MEMBERS],
    acknowledged: u64,
}

impl World {
    fn ask(&mut self, member: usize, other: usize) {
        let Member { status, serves, .. } = &self.members[other];
        self.members[member].answers[other] = Some((status.clone(), *serves));
    }

    /// Finishes a member's round by taking the next step based on the responses that it has
    /// collected.
    fn step(&mut self, member: usize) {
        let own = &mut self.members[member];
        let answers = std::mem::take(&mut own.answers).into_iter().flatten();
        let (serving, importing): (Vec<_>, Vec<_>) = answers.partition(|(_, serves)| *serves);
        let is_served = serving.iter().any(|(status, _)| status.stage == own.status.stage);
        let importing: Vec<_> = importing.into_iter().map(|(status, _)| status).collect();
        // Responses from before and after a run of etcd may conflict. A conflict changes no files,
        // and the member is simply restarted.
        let Ok(step) = next_step(&own.status, &importing, is_served) else { return };
        match (step, own.status.stage.clone()) {
            (Step::Wait(_), _) => {}
            (Step::Prepare(plan), _) => own.status.stage = Stage::Prepared(*plan),
            (Step::Move, Stage::Prepared(plan)) => own.status.stage = Stage::Moved(plan),
            (Step::MoveBack, Stage::Moved(plan)) => own.status.stage = Stage::Prepared(plan),
            (Step::Serve, Stage::Moved(_)) => own.serves = true,
            (step, stage) => panic!("{step:?} in {stage:?}"),
        }
    }

    /// Starts etcd on all members except `absent`, and acknowledges one write. Does nothing if one
    /// of these members has already moved etcd's files away.
    fn run_etcd_without(&mut self, absent: usize) {
        let majority = (0..MEMBERS).filter(|member| *member != absent);
        let has_moved =
            |member: usize| matches!(self.members[member].status.stage, Stage::Moved(_));
        if !majority.clone().any(has_moved) {
            self.acknowledged += 1;
            for member in majority {
                let status = offered(member, self.acknowledged, self.acknowledged);
                self.members[member] =
                    Member { status, serves: false, answers: [None, None, None] };
            }
        }
    }

    fn check(&self) {
        let mut stages = self.members.iter().map(|member| &member.status.stage);
        if self.acknowledged == 1 && stages.clone().any(|stage| matches!(stage, Stage::Moved(_))) {
            assert!(
                stages.all(|stage| *stage != Stage::Offered),
                "one has moved before all agreed"
            );
        }
        for server in self.members.iter().filter(|member| member.serves) {
            let Stage::Moved(plan) = &server.status.stage else { panic!("{self:?}") };
            assert_eq!(plan.winner.consistent_index, self.acknowledged, "a write is lost");
            assert!(self.members.iter().all(|other| other.status.stage == server.status.stage));
        }
    }

    /// Checks that all members serve after a few rounds without faults.
    fn check_progress(mut self) {
        for member in (0..MEMBERS).cycle().take(6 * MEMBERS) {
            if !self.members[member].serves {
                (0..MEMBERS).for_each(|other| self.ask(member, other));
                self.step(member);
                self.check();
            }
        }
        assert!(self.members.iter().all(|member| member.serves), "{self:?}");
    }

    /// Returns a key that identifies this state in the search. A plan is represented by the indexes
    /// of its offers.
    fn key(&self) -> Vec<u64> {
        let of_status = |status: &Status| {
            let (stage, offers) = match &status.stage {
                Stage::Offered => (1, &[][..]),
                Stage::Prepared(plan) => (2, &plan.offers[..]),
                Stage::Moved(plan) => (3, &plan.offers[..]),
            };
            let offers = offers.iter().chain([&status.offer]);
            offers.fold(stage, |key, offer| key * 10 + offer.consistent_index)
        };
        let of_member = |member: &Member| {
            let answers = member.answers.clone().map(|answer| {
                answer.map_or(0, |(status, serves)| 2 * of_status(&status) + u64::from(serves))
            });
            answers.into_iter().chain([of_status(&member.status), member.serves.into()])
        };
        self.members.iter().flat_map(of_member).collect()
    }
}

/// Crashes are not modeled as separate events, because a crash is equivalent to finishing a round
/// with some responses missing.
#[test]
fn no_order_of_events_loses_a_write_or_gets_stuck() {
    let member = |member| Member {
        status: offered(member, 1, 1),
        serves: false,
        answers: [None, None, None],
    };
    let mut waiting = vec![World { members: [0, 1, 2].map(member), acknowledged: 1 }];
    let mut seen = BTreeSet::new();
    while let Some(world) = waiting.pop() {
        world.check();
        if world.members.iter().all(|member| member.answers == [None, None, None]) {
            world.clone().check_progress();
        }
        let mut after = |event: &dyn Fn(&mut World)| {
            let mut next = world.clone();
            event(&mut next);
            if seen.insert(next.key()) {
                waiting.push(next);
            }
        };
        if world.acknowledged == 1 {
            // The members are symmetric, so it is enough to try one majority.
            after(&|world| world.run_etcd_without(0));
        }
        for member in (0..MEMBERS).filter(|member| !world.members[*member].serves) {
            after(&|world| world.step(member));
            let answers = &world.members[member].answers;
            for other in (0..MEMBERS).filter(|other| *other != member && answers[*other].is_none())
            {
                after(&|world| world.ask(member, other));
            }
        }
    }
    assert!(seen.len() > 1000, "only {} states", seen.len());
}
