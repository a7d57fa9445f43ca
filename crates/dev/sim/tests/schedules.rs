//! Tests the simulator's fault schedules. Each schedule must cause the faults that it is named
//! after, and omitting one fault must not change the others.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_sim::plan::EVENTS_MIN;
use raftwright_sim::{Plan, RunReport, Schedule, Storage, run};

fn play(plan: &Plan) -> RunReport {
    run(plan, false).unwrap_or_else(|failure| {
        panic!(
            "{plan}, at {} ms: {}; replay and shrink it with: cargo run -- sim {plan}",
            failure.time, failure.violation
        )
    })
}

fn of(schedule: Schedule, seed: u64) -> Plan {
    Plan { schedule: Some(schedule), ..Plan::of_seed(seed) }
}

#[test]
fn every_schedule_causes_its_faults_and_enough_events() {
    for schedule in Schedule::ALL {
        let (mut kinds, mut events) = (BTreeMap::<&str, u64>::new(), 0);
        let runs = 4;
        for seed in 0..runs {
            let report = play(&of(schedule, seed));
            assert_eq!(report.schedule, schedule);
            events += report.events;
            for (kind, count) in report.kinds {
                *kinds.entry(kind).or_default() += count;
            }
        }
        let only: &[&str] = match schedule {
            Schedule::Random => &[],
            Schedule::ChaseTheLeader => &[
                "kill",
                "partition: one alone",
                "partition: one deaf",
                "pause",
                "power cut",
                "retire",
                "torn write",
            ],
            Schedule::ChurnWhileTransferring => &[
                "connection breaks",
                "kill",
                "leaver leads",
                "newcomer ahead",
                "newcomer dies",
                "retire",
                "socket full",
                "unknown peer",
            ],
            Schedule::IsolateOne => &["half-open", "partition: one alone", "partition: one deaf"],
            Schedule::Bridge => &["partition: bridge"],
            Schedule::Ring => &["partition: majority ring", "partition: ring"],
            Schedule::Flap => &["flap"],
            Schedule::CrashAll => &["blackout"],
            Schedule::PauseTheLeader => &["pause"],
            Schedule::SlowLeaderDisk | Schedule::FullWindow => &["disk hang"],
            // This schedule's faults are settings that last for the whole run.
            Schedule::SlowNotDown => continue,
        };
        assert!(!kinds.is_empty(), "{schedule}: no faults");
        // Ignore this fault, because most schedules inject it in some runs.
        kinds.remove("wrong state");
        let other = kinds.keys().find(|kind| !only.is_empty() && !only.contains(kind));
        assert_eq!(other, None, "{schedule}: {kinds:?}");
        assert!(events / runs >= 1500, "{schedule}: {events} events in {runs} runs");
    }
}

#[test]
fn runs_reach_resyncs_and_users_with_partial_permissions() {
    let mut missed = BTreeSet::from([
        "outvoted member resynced",
        "user reads some keys",
        "user writes some keys",
    ]);
    let all_reached = (0..300).any(|seed| {
        let probes = play(&of(Schedule::Bridge, seed)).probes;
        missed.retain(|probe| !probes.contains_key(probe));
        missed.is_empty()
    });
    assert!(all_reached, "not reached: {missed:?}");
}

#[test]
fn short_runs_have_fewer_events() {
    let (mut short, mut long) = (0, 0);
    for seed in 0..30 {
        let plan = Plan { storage: Some(Storage::Tolerated), ..Plan::of_seed(seed) };
        let run = play(&Plan { short: true, ..plan.clone() });
        assert!(run.events >= EVENTS_MIN, "seed {seed}: {} events", run.events);
        assert!(run.due > 0, "seed {seed}: no faults");
        (short, long) = (short + run.events, long + play(&plan).events);
    }
    assert!(short < long, "{short} events in short runs, {long} in whole runs");
}

#[test]
fn clusters_of_every_size_end_with_a_power_cut() {
    for members in [1, 2, 3, 5] {
        let cuts = |seed| {
            let plan = Plan { members: Some(members), ..of(Schedule::CrashAll, seed) };
            play(&plan).probes.get("last power cut").copied().unwrap_or_default()
        };
        assert!((0..6).map(cuts).sum::<u64>() > 0, "{members} members");
    }
}

#[test]
fn leaving_out_a_fault_does_not_change_the_others() {
    for seed in 0..3 {
        let all = play(&of(Schedule::Random, seed));
        let left_out = all.faults.get(all.faults.len() / 2).expect("a fault");
        let without = BTreeSet::from([left_out.number]);
        let less = play(&Plan { without, ..of(Schedule::Random, seed) });
        assert!(less.faults.iter().all(|fault| fault.number != left_out.number));
        assert_eq!(all.due, less.due, "seed {seed}");
        let times: BTreeMap<u32, (u64, &str)> =
            all.faults.iter().map(|t| (t.number, (t.time, t.kind))).collect();
        for fault in &less.faults {
            let same = times.get(&fault.number).copied();
            // A fault that had no target in the full run may have one now.
            assert!(
                same.is_none_or(|same| same == (fault.time, fault.kind)),
                "seed {seed}: fault {} was {same:?} and is {fault:?}",
                fault.number
            );
        }
        let before = |report: &RunReport| {
            let earlier = report.faults.iter().filter(|t| t.number < left_out.number);
            earlier.cloned().collect::<Vec<_>>()
        };
        assert_eq!(before(&all), before(&less), "seed {seed}");
    }
}
