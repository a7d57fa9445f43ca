//! Tests of `raft sim`: its options, its output, and repeatable runs.

use std::cell::Cell;
use std::process::Stdio;

use serde_json::Value;

use crate::support::TestDir;

#[test]
fn equal_seeds_give_equal_runs() {
    let test_dir = TestDir::new();
    let sim = |more: &[&str]| {
        let args = [&["sim", "--seeds", "0..4", "-o", "json"], more].concat();
        test_dir.json(&args)
    };
    let (one, other) = (sim(&["--threads", "1"]), sim(&["--threads", "3"]));
    assert_eq!((&one["v"], &one["runs"]), (&1.into(), &4.into()));
    assert_eq!(one["trace_hash"], other["trace_hash"]);
    assert_eq!(one["trace_hashes"].as_object().map(serde_json::Map::len), Some(1));
    assert!(one["acknowledged"].as_u64() > Some(20), "{one}");
    assert!(one["troubles"].as_object().is_some_and(|kinds| kinds.len() > 5), "{one}");
    let lines = test_dir.ok(&["sim", "--seeds", "0..3", "-o", "jsonl"]).out;
    assert_eq!(lines.lines().count(), 4, "one line for each run, and the summary\n{lines}");
}

#[test]
fn the_highest_seeds_are_accepted() {
    let test_dir = TestDir::new();
    let wrong = test_dir.run(&["sim", "--seed", &u64::MAX.to_string()]);
    assert_eq!(wrong.code, Some(2), "{}", wrong.err);
    assert!(wrong.err.contains("--seed"), "{}", wrong.err);
    let last = format!("{}..{}", u64::MAX - 2, u64::MAX);
    let ran = test_dir.json(&["sim", "--short", "--seeds", &last, "-o", "json"]);
    assert_eq!(ran["runs"], 2);
}

#[test]
fn a_trace_shows_the_events_of_a_run() {
    let test_dir = TestDir::new();
    let trace = test_dir.ok(&["sim", "--seed", "1", "--trace"]).out;
    for told in ["all faults end", "leader, term", "commit 1", "fault 0: "] {
        assert!(trace.contains(told), "{told}");
    }
    let drawn = test_dir.ok(&["sim", "--seed", "1", "--mermaid"]).out;
    assert!(drawn.starts_with("sequenceDiagram\n    participant "), "{drawn}");
    let both = test_dir.json(&["sim", "--seed", "1", "--trace", "--mermaid", "-o", "json"]);
    assert_eq!(both["mermaid"].as_str(), Some(drawn.as_str()));
    assert!(both["trace"].as_array().is_some_and(|lines| lines.len() > 100));
    // Excluded faults do not occur, and the others keep their numbers.
    let without = test_dir.ok(&["sim", "--seed", "1", "--trace", "--without", "0"]).out;
    assert!(!without.contains("fault 0: ") && without.contains("fault 1: "));
    let short = test_dir.ok(&["sim", "--seed", "1", "--trace", "--length", "1ms"]).out;
    assert!(!short.contains("fault 1: "));
}

#[test]
fn story_output_explains_events_and_cites_their_raft_rules() {
    let test_dir = TestDir::new();
    let text = test_dir.ok(&["sim", "--seed", "1", "--story"]).out;
    for told in [" wins term ", "[§5.2, advance_campaign]", "fault 0: "] {
        assert!(text.contains(told), "{told}: {text}");
    }
    let times = |more: &[&str]| -> Vec<u64> {
        let answer =
            test_dir.json(&[&["sim", "--seed", "1", "--story", "-o", "json"], more].concat());
        answer["story"]
            .as_array()
            .expect("a story")
            .iter()
            .filter_map(|event| event["ms"].as_u64())
            .collect()
    };
    let mut all = times(&[]);
    assert!(all.is_sorted(), "{all:?}");
    let (from, to) = (all[2], all[all.len() / 2]);
    all.retain(|time| (from..=to).contains(time));
    assert_eq!(times(&["--from", &from.to_string(), "--to", &format!("{to}ms")]), all);
}

#[test]
fn a_diagram_shows_any_part_of_a_run() {
    let test_dir = TestDir::new();
    let begin = test_dir.ok(&["sim", "--seed", "3", "--from", "0", "--to", "20s"]).out;
    assert!(begin.contains("RequestVote t1") && !begin.contains("omitted"), "{begin}");
    let end = test_dir.ok(&["sim", "--seed", "3", "--diagram"]).out;
    assert!(end.contains("earlier rows omitted"), "{end}");
    let wrong = test_dir.run(&["sim", "--seed", "3", "--from", "2s", "--to", "1s"]);
    assert_eq!(wrong.code, Some(2));
    assert!(wrong.err.contains("--from 2000 is after --to 1000"), "{}", wrong.err);
}

#[test]
fn too_few_probes_are_a_failure() {
    let test_dir = TestDir::new();
    let probes = test_dir.ok(&["sim", "--seeds", "0..2", "--probes"]).out;
    assert!(probes.contains("a member became leader"), "{probes}");
    let done = test_dir.run(&["sim", "--seeds", "0..2", "--probes-min", "1000"]);
    assert_eq!(done.code, Some(1), "{}", done.err);
    assert!(done.err.contains("fewer than 1000"), "{}", done.err);
    // The error contains no outcome, because the command sends no request.
    let done = test_dir.run(&["sim", "--seeds", "0..2", "--probes-min", "1000", "-o", "json"]);
    let told: Value = serde_json::from_str(&done.err).expect("JSON");
    assert_eq!((&told["error"]["exit"], &told["error"]["outcome"]), (&1.into(), &Value::Null));
}

#[test]
fn a_signal_ends_the_simulation_with_a_summary() {
    let test_dir = TestDir::new();
    let mut sim = test_dir.start(&["sim", "--minutes", "5", "-o", "jsonl"], Stdio::null());
    sim.wait_for("\"seed\":");
    sim.interrupt();
    // Lines from standard output and standard error may arrive in any order.
    let (told, summed) = (Cell::new(false), Cell::new(false));
    sim.wait(|line| {
        told.set(told.get() || line.contains("interrupted"));
        summed.set(summed.get() || line.contains("\"runs\":"));
        told.get() && summed.get()
    });
    assert_eq!(sim.wait_end().code(), Some(0));
}
