//! Checks what a search with `raft sim --seeds` does not: the regression plans in `seeds.txt`,
//! determinism, and that rare faults and events occur at all.
//!
//! Set `RAFT_SIM_RUNS=5000` to change the number of runs.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a failed run prints its events and the command that repeats it"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::process::Command;

use raftwright_sim::plan::parse_fault_numbers;
use raftwright_sim::story::{Rule, story_of};
use raftwright_sim::{Plan, Reach, RunReport, Schedule, Storage, run};

/// The environment variable that marks the child process of the test
/// `a_run_depends_only_on_its_plan`.
const CHILD: &str = "RAFT_SIM_CHILD";

fn number(name: &str) -> Option<u64> {
    env::var(name).ok().map(|value| value.parse().expect("a number"))
}

fn seeds(count: u64) -> std::ops::Range<u64> {
    let first = number("RAFT_TEST_SEED").unwrap_or(0);
    first..first + count
}

fn run_plan(plan: &Plan, traced: bool) -> RunReport {
    run(plan, traced).unwrap_or_else(|failure| {
        for line in &failure.trace {
            println!("{line}");
        }
        eprintln!("{plan}, at {} ms: {}", failure.time, failure.violation);
        eprintln!("replay and shrink it with: cargo run -- sim {plan}");
        panic!("{plan}: {}", failure.violation);
    })
}

/// Corrupts more disks than a cluster can survive. Each server must either reject its corrupt disk
/// or work correctly.
#[test]
fn corruption_beyond_repair_is_rejected() {
    let long = env::var_os("RAFT_TEST_LONG").is_some();
    let runs = number("RAFT_SIM_RUNS").unwrap_or(if long { 2000 } else { 15 });
    let mut rejected = 0;
    for seed in seeds(runs) {
        let plan = Plan { storage: Some(Storage::Exceeded), ..Plan::of_seed(seed) };
        let probes = run_plan(&plan, false).probes;
        let rejections = probes.iter().filter(|(name, _)| name.starts_with("refused disk"));
        rejected += rejections.map(|(_, often)| often).sum::<u64>();
    }
    assert!(runs < 40 || rejected > runs / 10, "only {rejected} disks were refused in {runs} runs");
}

#[test]
fn each_point_of_a_backup_is_restored_after_each_kind_of_fault() {
    let plan = |seed| Plan { backup: true, ..Plan::of_seed(seed) };
    let wanted = "gap in the backup,objects of the backup expire,restore with a hash,restore offers the last good point,\
        object deleted,object archived,object corrupt,objects swapped,\
        target call late,target call lost,target call unanswered,target down,target slow,uploader's view stalls";
    let mut missed = BTreeSet::from_iter(wanted.split(','));
    let mut hashes = Vec::new();
    // Every change of the uploader shifts the faults, so continue until the rare ones have occurred.
    for seed in 0..200 {
        let report = run_plan(&plan(seed), false);
        missed.retain(|name| !report.probes.contains_key(name) && !report.kinds.contains_key(name));
        hashes.push(report.hash);
        if missed.is_empty() {
            break;
        }
    }
    assert!(missed.is_empty(), "no run reached {missed:?}");
    assert_eq!(run_plan(&plan(1), true).hash, hashes[1], "a run depends only on its plan");
}

#[test]
fn kept_files_are_read_after_crashes_and_give_way() {
    let mut missed = BTreeSet::from([
        "kept files read after a restart",
        "kept files read after a power cut",
        "kept files give way",
        "some kept files discarded",
        "kept file corrupted",
        "kept history expires",
        "kept history erased",
        "put back meets a tombstone",
        "put back compacted",
    ]);
    let all_reached = (0..500).any(|seed| {
        let probes = run_plan(&Plan::of_seed(seed), false).probes;
        missed.retain(|probe| !probes.contains_key(probe));
        missed.is_empty()
    });
    assert!(all_reached, "no run reached {missed:?}");
}

#[test]
fn explanations_of_random_runs_cover_all_kinds_of_events() {
    let mut missing = vec![
        Rule::Vote,
        Rule::UpToDate,
        Rule::LostEntry,
        Rule::Repair,
        Rule::Snapshot,
        Rule::Joint,
    ];
    for seed in 0..200 {
        let report = run(&Plan::of_seed(seed), true).expect("no violation");
        let story = story_of(&report.trace);
        missing.retain(|rule| story.iter().all(|(_, sentence)| sentence.rule != Some(*rule)));
        if missing.is_empty() {
            return;
        }
    }
    panic!("no story has {missing:?}");
}

/// Parses `raft sim` options in the exact form in which a plan prints them.
fn parse_plan(text: &str) -> Plan {
    let words: Vec<&str> = text.split_whitespace().collect();
    let value = |option: &str| words.windows(2).find(|pair| pair[0] == option).map(|pair| pair[1]);
    let number = |option: &str| value(option)?.trim_end_matches("ms").parse::<u64>().ok();
    let plan = Plan {
        seed: number("--seed").expect(text),
        backup: words.contains(&"--backup"),
        schedule: Schedule::ALL.into_iter().find(|it| value("--schedule") == Some(it.name())),
        members: number("--members").map(|members| members as usize),
        storage: Storage::ALL.into_iter().find(|it| value("--storage") == Some(it.name())),
        network: Reach::ALL.into_iter().find(|it| value("--network") == Some(it.name())),
        length: number("--length"),
        short: words.contains(&"--short"),
        without: value("--without")
            .map(|list| parse_fault_numbers(list).expect(text))
            .unwrap_or_default(),
    };
    assert_eq!(plan.to_string(), words.join(" "));
    plan
}

/// Each line of `seeds.txt` is a plan, with a comment about the bug that it found.
#[test]
fn regression_seeds_pass() {
    for line in include_str!("seeds.txt").lines() {
        let (plan, _) = line.split_once('#').unwrap_or((line, ""));
        if !plan.trim().is_empty() {
            run_plan(&parse_plan(plan), false);
        }
    }
}

fn hashes(seeds: impl Iterator<Item = u64>) -> BTreeMap<u64, String> {
    let hash = |seed| format!("{:032x}", run_plan(&Plan::of_seed(seed), false).hash);
    seeds.map(|seed| (seed, hash(seed))).collect()
}

/// A run must produce the same trace in two processes. Memory addresses, hash map seeds,
/// environment variables, previous memory contents and earlier runs all differ between the
/// processes, and must have no influence.
#[test]
fn a_run_depends_only_on_its_plan() {
    let long = env::var_os("RAFT_TEST_LONG").is_some();
    let seeds = 0..number("RAFT_SIM_RUNS").unwrap_or(if long { 500 } else { 8 }).max(2);
    if env::var_os(CHILD).is_some() {
        for (seed, hash) in hashes(seeds.rev()) {
            println!("hash {seed} {hash}");
        }
        return;
    }
    let mut child = Command::new(env::current_exe().expect("the program of this test"));
    child.args(["--exact", "a_run_depends_only_on_its_plan", "--nocapture"]);
    child.env(CHILD, "1".repeat(4000)).env("MALLOC_PERTURB_", "165").env("MALLOC_ARENA_MAX", "1");
    let child = child.stdout(std::process::Stdio::piped()).spawn().expect("a process");
    let ours = hashes(seeds.clone());
    let again = hashes(seeds.take(20));
    let child = child.wait_with_output().expect("the child process ends");
    let text = String::from_utf8_lossy(&child.stdout).into_owned();
    assert!(child.status.success(), "{text}");
    let theirs: BTreeMap<u64, String> = text
        .lines()
        .filter_map(|line| line.split_once("hash ")?.1.split_once(' '))
        .map(|(seed, hash)| (seed.parse().expect("a seed"), hash.to_owned()))
        .collect();
    assert_eq!(ours, theirs, "the same seeds in another process, in reverse order");
    assert!(
        again.iter().all(|(seed, hash)| ours.get(seed) == Some(hash)),
        "the same seeds again in this process"
    );
    // Recording a trace does not change the run.
    let traced = run_plan(&Plan::of_seed(1), true).hash;
    assert_eq!(ours.get(&1), Some(&format!("{traced:032x}")));
}
