//! Tests of how members agree on an in-place import from etcd. They cover the conflicts that stop
//! an import, and search the interleavings of events among three members.

use std::collections::BTreeSet;

use raftwright_import::import::{
    Conflict, Listed, Offer, Plan, Round, Stage, Status, Step, next_step,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const MEMBERS: usize = 3;

fn offered(member: usize, index: u64) -> Status {
    let offer = Offer {
        member: member as u64,
        address: format!("m{member}"),
        consistent_index: index,
        last_term: 1,
        last_index: index,
        content: index.into(),
        members: (0..MEMBERS as u64).map(|id| (id, Listed::default())).collect(),
        ..Offer::default()
    };
    Status { offer, stage: Stage::Offered }
}

fn step_of(own: &Status, others: &[Status]) -> Result<Step, Conflict> {
    next_step(own, &Round { statuses: others.to_vec(), peer_is_serving: false })
}

/// Creates three members with identical data, applies `change` to each member's offer, and returns
/// the first member's next step.
fn step_after(change: impl Fn(&mut Offer)) -> Result<Step, Conflict> {
    let mut all = [0, 1, 2].map(|member| offered(member, 7));
    all.iter_mut().for_each(|status| change(&mut status.offer));
    step_of(&all[0], &all[1..])
}

fn plan_of(step: Result<Step, Conflict>) -> Plan {
    match step {
        Ok(Step::Prepare(plan)) => *plan,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_log_with_the_highest_term_wins_and_then_the_longest() {
    let plan = plan_of(step_after(|offer| offer.last_index += offer.member));
    assert!(plan.winner.member == 2 && plan.keeps_revisions);
    let plan = plan_of(step_after(|offer| {
        offer.last_index += offer.member;
        offer.last_term += offer.member % 2;
    }));
    assert_eq!(plan.winner.member, 1);
}

#[test]
fn every_voter_in_the_newest_log_is_needed() {
    let (own, mut newer) = (offered(0, 7), offered(1, 8));
    let step = step_of(&own, std::slice::from_ref(&newer));
    assert!(matches!(step, Ok(Step::Wait(missing)) if missing.keys().eq([&2])));

    // etcd has replaced member 2 since member 0 was swapped.
    newer.offer.members.remove(&2);
    newer.offer.members.insert(3, Listed::default());
    let step = step_of(&own, &[newer.clone(), offered(2, 7)]);
    assert!(matches!(step, Ok(Step::Wait(missing)) if missing.keys().eq([&3])));
    let plan = plan_of(step_of(&own, &[newer, offered(3, 8)]));
    assert!(plan.offers.iter().map(|offer| offer.member).eq([0, 1, 3]));
}

#[test]
fn files_are_moved_back_if_etcd_has_run_since_but_not_after_a_restore() {
    let own = Status { stage: Stage::Moved(plan_of(step_after(|_| {}))), ..offered(0, 7) };
    assert!(matches!(step_of(&own, &[offered(2, 7)]), Ok(Step::Wait(_))));
    assert_eq!(step_of(&own, &[offered(2, 8)]), Ok(Step::MoveBack));

    let mut restored = offered(1, 3);
    restored.offer.is_restored = true;
    assert!(matches!(step_of(&own, &[restored]), Ok(Step::Wait(_))));
}

/// One of the plan's members may have served already, so the other must not start over.
#[test]
fn a_majority_that_has_moved_under_version_0_5_0_finishes_its_import() {
    let mut plan = plan_of(step_after(|_| {}));
    assert!(plan.has_every_voter());
    plan.offers.pop();
    assert!(!plan.has_every_voter());
    let moved = |member| Status { stage: Stage::Moved(plan.clone()), ..offered(member, 7) };
    assert!(matches!(step_of(&moved(0), &[offered(2, 7)]), Ok(Step::Wait(_))));
    assert_eq!(step_of(&moved(0), &[moved(1), offered(2, 7)]), Ok(Step::Serve));
}

#[test]
fn the_longer_log_of_a_member_from_before_a_restore_or_recovery_is_not_imported() {
    let step = step_of(&offered(0, 7), &[offered(1, 7), offered(2, 90)]);
    assert_eq!(step, Err(Conflict::OtherHistory("m2".into())));

    let mut survivor = offered(0, 7);
    survivor.offer.members.retain(|id, _| *id == 0);
    let plan = plan_of(step_of(&survivor, &[offered(1, 90), offered(2, 90)]));
    assert_eq!(plan.offers, [survivor.offer]);
}

#[test]
fn a_member_of_another_cluster_does_not_count() {
    let step = step_after(|offer| offer.cluster = offer.member % 2);
    assert!(matches!(step, Ok(Step::Wait(missing)) if missing.keys().eq([&1])));
}

#[test]
fn restored_members_have_the_same_plan_without_meeting() {
    let plan = |member, change: fn(&mut Offer)| {
        let mut offer = Offer { is_restored: true, ..offered(member, 3).offer };
        (offer.content, offer.attempt) = (7, member as u64);
        for (id, listed) in &mut offer.members {
            listed.addresses = vec![format!("host{id}:2380")];
        }
        change(&mut offer);
        Plan::restored(&offer)
    };
    assert_eq!(plan(0, |_| ()), plan(1, |_| ()));
    assert_ne!(plan(0, |_| ()), plan(1, |offer| offer.content += 1), "another snapshot");
    assert_ne!(plan(0, |_| ()), plan(1, |offer| offer.cluster += 1), "another token");
}

#[test]
fn a_restored_member_takes_no_part_in_the_import_of_the_others() {
    let step = step_after(|offer| offer.is_restored = offer.member == 2);
    assert!(matches!(step, Ok(Step::Wait(_))), "{step:?}");
}

#[test]
fn a_fenced_cluster_is_rejected() {
    let step = step_after(|offer| offer.has_corrupt_alarm = true);
    assert_eq!(step, Err(Conflict::Corrupt("m0".into())));
}

#[test]
fn a_learner_and_a_removed_member_are_left_out() {
    let learner = Listed { is_learner: true, ..Listed::default() };
    let plan = plan_of(step_after(|offer| drop(offer.members.insert(1, learner.clone()))));
    assert!(plan.offers.iter().map(|offer| offer.member).eq([0, 2]));
    let step = step_after(|offer| {
        if offer.member > 0 {
            offer.last_index += 1;
            offer.members.remove(&0);
        }
    });
    assert!(matches!(step, Ok(Step::Wait(missing)) if missing.is_empty()));
}

#[test]
fn a_survivor_keeps_its_revisions_only_if_it_was_the_only_member() {
    let mut offer = offered(0, 7).offer;
    assert!(!Plan::alone(&offer).unwrap().keeps_revisions);
    offer.members.retain(|id, _| *id == 0);
    assert!(Plan::alone(&offer).unwrap().keeps_revisions);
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
    /// The member that etcd has removed.
    removed: Option<usize>,
}

impl World {
    fn new() -> Self {
        let member = |member| Member {
            status: offered(member, 1),
            serves: false,
            answers: [None, None, None],
        };
        Self { members: [0, 1, 2].map(member), acknowledged: 1, removed: None }
    }

    /// Returns the status of a member that has everything that etcd has acknowledged.
    fn up_to_date(&self, member: usize) -> Status {
        let mut status = offered(member, self.acknowledged);
        if let Some(removed) = self.removed {
            status.offer.members.remove(&(removed as u64));
        }
        status
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        (0..MEMBERS).filter(|id| Some(*id) != self.removed).map(|id| &self.members[id])
    }

    fn restart(&mut self, member: usize) {
        let own = &mut self.members[member];
        own.answers = [None, None, None];
        if own.status.stage == Stage::Offered {
            own.status.offer.attempt += 1;
        }
    }

    fn ask(&mut self, member: usize, other: usize) {
        let Member { status, serves, .. } = &self.members[other];
        self.members[member].answers[other] = Some((status.clone(), *serves));
    }

    /// Finishes a member's round by taking the next step based on the responses that it has
    /// collected. These may include one from a learner, whose log wins by an uncommitted entry.
    fn step(&mut self, member: usize, sees_learner: bool) {
        let mut learner = self.up_to_date(MEMBERS);
        learner.offer.last_index += 1;
        let own = &mut self.members[member];
        let answers = std::mem::take(&mut own.answers).into_iter().flatten();
        let (serving, importing): (Vec<_>, Vec<_>) = answers.partition(|(_, serves)| *serves);
        let peer_is_serving = serving.iter().any(|(status, _)| status.stage == own.status.stage);
        let statuses = importing.into_iter().map(|(status, _)| status);
        let statuses = statuses.chain(sees_learner.then_some(learner)).collect();
        let round = Round { statuses, peer_is_serving };
        // Responses from before and after a run of etcd may conflict. A conflict changes no files,
        // and the member is simply restarted.
        let Ok(step) = next_step(&own.status, &round) else { return };
        match (step, own.status.stage.clone()) {
            (Step::Wait(_), _) => {}
            (Step::Prepare(plan), _) => own.status.stage = Stage::Prepared(*plan),
            (Step::Withdraw, Stage::Prepared(_)) => {
                own.status.stage = Stage::Offered;
                own.status.offer.attempt += 1;
            }
            (Step::Move, Stage::Prepared(plan)) => own.status.stage = Stage::Moved(plan),
            (Step::MoveBack, Stage::Moved(plan)) => own.status.stage = Stage::Prepared(plan),
            (Step::Serve, Stage::Moved(_)) => own.serves = true,
            (step, stage) => panic!("{step:?} in {stage:?}"),
        }
    }

    /// Starts etcd on all members except `absent`, and acknowledges one write, which may be the
    /// removal of `absent`. Does nothing if one of these members has moved etcd's files away or was
    /// removed.
    fn run_etcd_without(&mut self, absent: usize, removes_absent: bool) {
        let majority = (0..MEMBERS).filter(|member| *member != absent);
        let has_moved =
            |member: usize| matches!(self.members[member].status.stage, Stage::Moved(_));
        if !majority.clone().any(has_moved) && self.removed.is_none_or(|it| it == absent) {
            if removes_absent {
                self.removed = Some(absent);
            }
            self.acknowledged += 1;
            for member in majority {
                let status = self.up_to_date(member);
                self.members[member] =
                    Member { status, serves: false, answers: [None, None, None] };
            }
        }
    }

    fn check(&self) {
        for server in self.members.iter().filter(|member| member.serves) {
            let Stage::Moved(plan) = &server.status.stage else { panic!("{self:?}") };
            assert_eq!(plan.winner.consistent_index, self.acknowledged, "a write is lost");
            let has_moved = |other: &Member| other.status.stage == server.status.stage;
            assert!(self.voters().all(has_moved), "one serves before every voter has moved");
            assert!(plan.offers.contains(&server.status.offer), "a removed member serves");
        }
    }

    /// Checks that every voter serves after a few rounds without faults.
    fn check_progress(mut self) {
        for member in (0..MEMBERS).cycle().take(10 * MEMBERS) {
            if !self.members[member].serves {
                (0..MEMBERS).for_each(|other| self.ask(member, other));
                self.step(member, false);
                self.check();
            }
        }
        assert!(self.voters().all(|member| member.serves), "{self:?}");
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
            offers.fold(stage, |key, offer| key * 100 + offer.attempt * 10 + offer.last_index)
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
    let mut waiting = vec![World::new()];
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
            after(&|world| world.run_etcd_without(0, false));
        }
        for member in (0..MEMBERS).filter(|member| !world.members[*member].serves) {
            after(&|world| world.step(member, false));
            let answers = &world.members[member].answers;
            for other in (0..MEMBERS).filter(|other| *other != member && answers[*other].is_none())
            {
                after(&|world| world.ask(member, other));
            }
        }
    }
    assert!(seen.len() > 1000, "only {} states", seen.len());
}

/// With these events, offers can change any number of times, so there are too many states to visit
/// them all.
#[test]
fn restarts_a_learner_and_a_removal_lose_no_write_and_do_not_get_stuck() {
    let mut finished = 0;
    for seed in 0..3000 {
        let (mut world, mut random) = (World::new(), StdRng::seed_from_u64(seed));
        for _ in 0..random.random_range(1..400) {
            let [member, other] = [(); 2].map(|()| random.random_range(0..MEMBERS));
            match random.random_range(0..40) {
                0 => world.run_etcd_without(member, random.random_ratio(1, 4)),
                _ if world.members[member].serves => {}
                1 => world.restart(member),
                2..10 => world.step(member, random.random_ratio(1, 4)),
                _ if other != member => world.ask(member, other),
                _ => {}
            }
            world.check();
        }
        finished += usize::from(world.members.iter().any(|member| member.serves));
        world.check_progress();
    }
    assert!(finished > 100, "only {finished} imports finished during the faults");
}
