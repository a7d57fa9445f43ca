//! Model checking of small clusters: each test visits every reachable state within its bounds (see
//! `model`).
//!
//! The tests whose names begin with `large_` can take minutes and gigabytes of memory, so only
//! `.ci/search` runs them. Those with `medium_` take up to a minute, and run in `.ci/run --long`.
//! To run one search and print its number of states, use:
//!
//! ```text
//! cargo test -p raftwright-sim --test explore slow_reads -- --nocapture
//! ```

#![allow(clippy::print_stdout, reason = "the tests print the number of states")]

mod model;

use std::time::Instant;

use model::{Bounds, Closure, Fault, explore};

/// Two terms and two election campaigns, so that a new leader can encounter entries of an earlier
/// leader.
const TWO_TERMS: Bounds = Bounds { terms: 2, campaigns: 2, ..ONE_TERM };
const ONE_TERM: Bounds = Bounds {
    members: 3,
    terms: 1,
    campaigns: 3,
    proposals: 0,
    crashes: 0,
    corruptions: 0,
    reconnects: 0,
    removals: 0,
    heartbeats: false,
    pre_votes: false,
    one_entry_a_message: false,
    slow_reads: false,
    whole_messages: false,
    symmetry: true,
    fault: None,
    states_max: 400_000_000,
};
/// More campaigns than are possible in two terms, which effectively removes the bound.
const ANY: u8 = 9;

fn long() -> bool {
    std::env::var_os("RAFT_TEST_LONG").is_some()
}

/// Runs a search, which must find no violation. It must also visit at least `at_least` states, a
/// number based on earlier runs, so that a search that skips states cannot pass.
fn close(name: &str, bounds: &Bounds, at_least: u64) -> Closure {
    let start = Instant::now();
    let closure = explore(bounds, &mut |progress| {
        if long() && progress.depth.is_multiple_of(5) {
            println!("{name}: {} deep, {} states", progress.depth, progress.states);
        }
    });
    println!("{name}: {bounds}: {closure}, {:.1} s", start.elapsed().as_secs_f64());
    if let Some(violation) = &closure.violation {
        panic!("{name}: {violation}");
    }
    assert!(closure.closed, "{name}: more states than {}", bounds.states_max);
    assert!(closure.states >= at_least, "{name}: fewer states than {at_least}");
    closure
}

/// One command, and one crash at any point.
#[test]
fn large_crash() {
    close("crash", &Bounds { proposals: 1, crashes: 1, ..TWO_TERMS }, 9_000_000);
}

/// Two commands from the same leader, and one crash.
#[test]
fn large_commands() {
    close("commands", &Bounds { proposals: 2, crashes: 1, ..ONE_TERM }, 8_000_000);
}

/// One command, and as many campaigns as two terms allow.
#[test]
fn medium_rivals() {
    close("rivals", &Bounds { campaigns: ANY, proposals: 1, ..TWO_TERMS }, 2_000_000);
}

/// No command, as many campaigns as two terms allow, and one crash.
#[test]
fn large_rivals_and_a_crash() {
    close("rivals and a crash", &Bounds { campaigns: ANY, crashes: 1, ..TWO_TERMS }, 4_000_000);
}

/// Two crashes, of the same process or of different ones.
#[test]
fn large_two_crashes() {
    close("two crashes", &Bounds { crashes: 2, ..TWO_TERMS }, 3_000_000);
}

/// Leaders may send heartbeats at any time.
#[test]
fn medium_heartbeats() {
    close("heartbeats", &Bounds { heartbeats: true, ..TWO_TERMS }, 1_500_000);
}

/// One crash and one broken connection. If the connection belongs to the crashed process, this
/// models a peer that notices the crash later than the others.
#[test]
fn medium_reconnect() {
    close("reconnect", &Bounds { reconnects: 1, crashes: 1, ..TWO_TERMS }, 3_000_000);
}

/// A crash corrupts the last write of any member, which may have acknowledged its entries. The
/// member must not help to elect a leader that lacks them. The Raft paper's proof does not cover
/// this rule.
#[test]
fn corrupt_last_write() {
    close("corrupt last write", &Bounds { corruptions: 1, ..TWO_TERMS }, 800_000);
}

/// With a command, a member can lose a part of its log, and a leader's commit index can end the
/// loss early.
#[test]
fn large_corrupt_last_write_and_a_command() {
    let bounds = Bounds { corruptions: 1, proposals: 1, ..TWO_TERMS };
    close("corrupt last write and a command", &bounds, 1);
}

/// Both copies of a committed entry can be lost, or one member can lose entries twice.
#[test]
fn large_two_corrupt_writes() {
    close("two corrupt writes", &Bounds { corruptions: 2, ..TWO_TERMS }, 7_000_000);
}

/// A member must remember its loss if it crashes again before it has caught up.
#[test]
fn large_corrupt_last_write_and_a_crash() {
    close("corrupt last write and a crash", &Bounds { corruptions: 1, crashes: 1, ..TWO_TERMS }, 1);
}

/// The leader reads the entries that a follower lacks from its disk, and other events can happen
/// during the read.
#[test]
fn slow_reads() {
    close("slow reads", &Bounds { slow_reads: true, reconnects: 1, ..TWO_TERMS }, 250_000);
}

/// The other searches strip the message fields that no receiver should read. This test checks that
/// members reach the same states with complete messages.
#[test]
fn whole_messages() {
    let one_term = Bounds { campaigns: 2, proposals: 1, crashes: 1, ..ONE_TERM };
    for (bounds, at_least) in [(one_term, 49_000), (TWO_TERMS, 39_000)] {
        let stripped = close("stripped", &bounds, 1);
        let whole = close("whole", &Bounds { whole_messages: true, ..bounds }, at_least);
        assert_eq!(whole.member_states, stripped.member_states);
    }
}

/// Pre-votes are sent as real messages, and voters reject candidates while they hear from a leader.
#[test]
fn large_pre_votes() {
    close("pre-votes", &Bounds { pre_votes: true, campaigns: 3, ..TWO_TERMS }, 5_000_000);
    close("pre-votes and a crash", &Bounds { pre_votes: true, crashes: 1, ..TWO_TERMS }, 3_500_000);
}

/// A member is removed through joint consensus, and one process crashes.
#[test]
fn removal() {
    close("removal", &Bounds { removals: 1, crashes: 1, campaigns: 1, ..ONE_TERM }, 650_000);
}

/// Up to four entries: two no-ops, and two commands from the same leader or from different leaders.
#[test]
fn large_two_commands() {
    close("two commands", &Bounds { proposals: 2, ..TWO_TERMS }, 25_000_000);
}

/// Like [`large_crash`], with as many campaigns as two terms allow.
#[test]
fn large_rivals_a_command_and_a_crash() {
    let bounds = Bounds { campaigns: ANY, proposals: 1, crashes: 1, ..TWO_TERMS };
    close("rivals, a command and a crash", &bounds, 1);
}

/// One command and two crashes.
#[test]
fn large_two_crashes_and_a_command() {
    close("two crashes and a command", &Bounds { proposals: 1, crashes: 2, ..TWO_TERMS }, 1);
}

/// Three terms, so that a leader can encounter entries of two earlier leaders.
#[test]
fn large_three_terms() {
    close("three terms", &Bounds { terms: 3, campaigns: 3, ..ONE_TERM }, 4_500_000);
}

/// A member is removed, and the leader that began the removal may be replaced.
#[test]
fn large_removal() {
    close("removal in two terms", &Bounds { removals: 1, ..TWO_TERMS }, 3_300_000);
}

/// Pre-votes are sent as real messages, with one command and one crash.
#[test]
fn large_pre_votes_and_a_command() {
    let bounds = Bounds { pre_votes: true, proposals: 1, crashes: 1, ..TWO_TERMS };
    close("pre-votes, a command and a crash", &bounds, 12_000_000);
}

/// Heartbeats continue while the leader reads from its disk. This is the only search that detects
/// two possible bugs: a follower that acknowledges entries that it has not verified, and a follower
/// that commits entries that the message does not cover.
#[test]
fn large_slow_reads() {
    let bounds = Bounds { slow_reads: true, heartbeats: true, reconnects: 1, ..TWO_TERMS };
    close("slow reads and heartbeats", &Bounds { whole_messages: true, ..bounds }, 1);
}

/// Leaders send heartbeats, and no message fields are stripped.
#[test]
fn large_whole_messages() {
    let bounds = Bounds { whole_messages: true, heartbeats: true, ..TWO_TERMS };
    close("whole messages and heartbeats", &bounds, 1);
}

/// Each message carries at most one entry, so that a follower can lag further behind.
#[test]
fn large_one_entry_per_message() {
    let bounds = Bounds { one_entry_a_message: true, proposals: 1, ..TWO_TERMS };
    close("one entry a message", &bounds, 1_000_000);
}

/// Members that differ only in their IDs are interchangeable. A search that exploits this symmetry
/// must find the same states as one that does not.
#[test]
fn symmetry_reduction_misses_no_states() {
    let bounds = Bounds { campaigns: 2, proposals: 1, crashes: 1, ..ONE_TERM };
    let with = close("symmetric", &bounds, 1);
    let without = close("by name", &Bounds { symmetry: false, ..bounds }, 1);
    assert_eq!(with.deepest, without.deepest);
    // Three members have six permutations, but fewer are distinct if two members are in the same
    // state.
    assert!(without.states <= 6 * with.states && without.states > 5 * with.states);
}

/// Injects bugs into the driver, the code around the Raft core, and checks that each is caught by
/// the rule that it violates. Without this test, a search that finds no violation would prove
/// nothing.
#[test]
fn faults_of_the_driver_are_found() {
    let bounds = Bounds { proposals: 1, crashes: 1, ..ONE_TERM };
    let found = [
        (Fault::ConfirmsEarly, "R1: n1 speaks of term 1 before it is durable"),
        (Fault::SkipsWrites, "a log with a gap is written"),
        (Fault::ForgetsVote, "election safety: "),
        (Fault::LosesTail, "without a quorum of disks"),
    ];
    for (fault, rule) in found {
        let closure = explore(&Bounds { fault: Some(fault), ..bounds.clone() }, &mut |_| ());
        let violation = closure.violation.expect("found");
        println!("{fault:?}: {} states, {violation}", closure.states);
        assert!(violation.what.contains(rule), "{fault:?}: {violation}");
    }
}

/// Breaks the voting rule for lost entries, and checks that a leader without a committed entry is
/// then elected.
#[test]
fn a_vote_that_disregards_lost_entries_is_found() {
    let bounds = Bounds { corruptions: 1, fault: Some(Fault::IgnoresCorruption), ..TWO_TERMS };
    let closure = explore(&bounds, &mut |_| ());
    let violation = closure.violation.expect("found");
    println!("{} states, {violation}", closure.states);
    assert!(violation.what.starts_with("leader completeness: "), "{violation}");
}
