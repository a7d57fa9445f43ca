//! Mutation tests for the simulator. Each mutant injects a bug into a copy of the sources, and most
//! of these bugs once escaped the tests of a real Raft system. The simulator must catch each mutant
//! with the checker that the mutant names.
//!
//! ```console
//! $ cargo test -p raftwright-sim --test mutation
//! $ RAFT_MUTANT=no-pre-vote,forwarded-as-root cargo test -p raftwright-sim --test mutation -- --nocapture
//! ```
//!
//! 1. The first command tests all mutants. It takes about twenty minutes, so only `.ci/search` runs
//!    it. `.ci/run` only checks that all mutants still apply, and `--long` that they compile.
//! 2. The second command tests only the mutants in a comma-separated list, and prints what other
//!    checkers report.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the test prints the result for each fault"
)]

mod copy;
mod hunt;
mod mutants;
mod table;

use std::path::Path;
use std::sync::Mutex;
use std::thread;

use hunt::{Hunt, hunt};
use mutants::{Edit, Mutant, all};

/// The maximum number of simulator runs per mutant. A time limit would give different results on
/// different machines.
const RUNS_MAX: u64 = 5000;

/// Half of the mutants must be caught within this number of runs.
const MEDIAN_RUNS_MAX: u64 = 100;

/// The number of runs without any mutant. No checker may report a violation in them.
const CLEAN_RUNS: u64 = 50;

/// The number of mutants that are tested in parallel.
const HUNTERS: usize = 2;

#[test]
fn every_mutant_is_caught_by_its_checker() {
    let only = std::env::var(copy::VARIABLE).ok();
    let chosen = only.as_deref().map_or_else(all, named);
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("mutation");
    let source = copy::mutate_all(&all(), &target);
    let hunter = copy::build(&source, &target);

    if only.is_none() {
        let clean = hunt(&hunter, "", "any", CLEAN_RUNS);
        assert!(clean.caught.is_none(), "a violation without a mutant: {:?}", clean.caught);
    }
    let hunts = hunt_all(&hunter, &chosen);
    println!("{}", table::rows(&chosen, &hunts));
    if only.is_some() {
        hunts.iter().flat_map(|hunt| &hunt.others).for_each(|other| println!("{other}"));
    }
    let missed = chosen.iter().zip(&hunts).filter(|(_, hunt)| hunt.caught.is_none());
    let missed: Vec<String> = missed.map(|(mutant, hunt)| missed_it(mutant, hunt)).collect();
    assert!(missed.is_empty(), "{}", missed.join("\n"));
    if only.is_none() {
        let median = table::median_runs(&hunts);
        assert!(median <= MEDIAN_RUNS_MAX, "half of the faults need {median} runs or more");
    }
}

/// Returns the mutants that are named in a comma-separated list.
fn named(list: &str) -> Vec<Mutant> {
    let find = |name: &str| {
        let found = all().into_iter().find(|mutant| mutant.name == name);
        found.unwrap_or_else(|| panic!("there is no fault named {name:?}"))
    };
    list.split(',').map(str::trim).map(find).collect()
}

/// Tests all mutants, several at a time. The results are in the same order as `mutants`.
fn hunt_all(hunter: &Path, mutants: &[Mutant]) -> Vec<Hunt> {
    // Start at a mutant that depends on the seed, so that searches that run out of time do not
    // always skip the same mutants.
    let seed = std::env::var("RAFT_TEST_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    let order = mutants.iter().enumerate().cycle().skip(seed % mutants.len());
    let next = Mutex::new(order.take(mutants.len()));
    let done = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..HUNTERS {
            scope.spawn(|| {
                loop {
                    let taken = next.lock().expect("no other thread panicked").next();
                    let Some((place, mutant)) = taken else { return };
                    let hunt = hunt(hunter, mutant.name, mutant.caught_by, RUNS_MAX);
                    let ended = if hunt.caught.is_some() { "caught" } else { "not caught" };
                    println!("{} {ended} in {} runs", mutant.name, hunt.runs);
                    done.lock().expect("no other thread panicked").push((place, hunt));
                }
            });
        }
    });
    let mut done = done.into_inner().expect("no other thread panicked");
    done.sort_unstable_by_key(|(place, _)| *place);
    done.into_iter().map(|(_, hunt)| hunt).collect()
}

fn missed_it(mutant: &Mutant, hunt: &Hunt) -> String {
    let Mutant { name, what, caught_by, .. } = mutant;
    let others = match hunt.others.first() {
        None => "no other checker reported anything".to_owned(),
        Some(other) => {
            format!("{} runs failed with other violations, the first: {other}", hunt.others.len())
        }
    };
    format!(
        "{name} ({what}) was not caught by `{caught_by}` in {} runs, {:.0} s; {others}\n\
         repeat with: {}={name} cargo test -p raftwright-sim --test mutation -- --nocapture",
        hunt.runs,
        hunt.seconds,
        copy::VARIABLE
    )
}

#[test]
fn every_mutant_still_applies() {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("mutation-check");
    copy::mutate_all(&all(), &target);
}

#[test]
fn every_mutant_compiles() {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("mutation-compile");
    copy::check(&copy::mutate_all(&all(), &target), &target);
}

#[test]
#[should_panic(expected = "there is no fault named \"misspelt\"")]
fn each_name_in_a_list_must_exist() {
    assert_eq!(named("no-pre-vote,forwarded-as-root").len(), 2);
    named("no-pre-vote,misspelt");
}

#[test]
fn names_are_unique_and_rows_complete() {
    let mut names: Vec<&str> = all().iter().map(|mutant| mutant.name).collect();
    let count = names.len();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), count, "two faults have the same name");
    for Mutant { name, what, escaped, caught_by, edits } in all() {
        let asks = edits.iter().any(|edit| edit.replace.contains("MUTATED"));
        assert!(asks, "{name} has edits that do not test `MUTATED`");
        assert!(
            !what.contains('|') && !escaped.contains('|'),
            "{name} contains `|`, which breaks the table"
        );
        assert!(
            table::explains(caught_by),
            "docs/internals/mutation-tests.md does not describe the checker `{caught_by}`"
        );
    }
}

#[test]
fn mutants_must_match_the_code_exactly_once() {
    let edit = Edit { file: "lib/core/src/raft.rs", find: "a < b", replace: "MUTATED || a < b" };
    let mutated = copy::mutate("if a < b {", "less", &edit).expect("the line is there once");
    assert_eq!(mutated, "if crate::is_mutated(\"less\") || a < b {");
    let gone = copy::mutate("if a <= b {", "less", &edit).expect_err("the line is not there");
    assert!(gone.starts_with("less: crates/lib/core/src/raft.rs has these lines 0 times"));
    let twice = copy::mutate("a < b && a < b", "less", &edit).expect_err("the line is there twice");
    assert!(twice.contains("2 times"), "{twice}");
    let node = Edit { file: "lib/protocol/src/handshake/hello.rs", ..edit };
    let mutated = copy::mutate("a < b", "less", &node).expect("the line is there once");
    assert_eq!(mutated, "raftwright_core::is_mutated(\"less\") || a < b");
}

#[test]
fn only_tests_and_benchmarks_are_removed_from_a_manifest() {
    let manifest = "[package]\nname = \"a\"\n[[test]]\nname = \"b\"\n[lints]\nworkspace = true\n";
    let kept = "[package]\nname = \"a\"\n[lints]\nworkspace = true\n";
    assert_eq!(copy::without_tests(manifest), kept);
}
