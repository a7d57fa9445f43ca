//! Corrupts every byte, every page and every file of several small data directories, one at a time.
//!
//! A simple reference reader for the format (`layout`) computes the expected result, and both an
//! inspection and a startup must match it. They must never return wrong data, and never lose
//! acknowledged data without an error.
//!
//! Set `RAFT_LOG_CASE` to run a single case. A failed run prints the value to use. A normal run
//! tries a sample of the bytes. With `RAFT_TEST_LONG`, it flips every bit of every byte.
#![allow(clippy::print_stdout, reason = "a failed case prints the command that repeats it")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;

use raftwright_core::HardState;
use raftwright_log::{
    DataDir, Disk, InspectError, Log, OpenError, PeerBoot, RecoveredLog, Shown, inspect,
};
use raftwright_testkit::log::{MemDisk, holder};

use raftwright_testkit::is_long;
use raftwright_testkit::log::corruption::change::{Change, file_changes, page_changes};
use raftwright_testkit::log::corruption::fixture::{Fixture, fixtures, options};
use raftwright_testkit::log::corruption::layout::{Expected, shown};
use raftwright_testkit::log::format::PAGE;
use raftwright_testkit::log::model::Model;

/// The number of cases with each outcome.
type Outcomes = BTreeMap<&'static str, u64>;

const REJECTED: &str = "refused, and named";
const WHOLE: &str = "whole";
const DOUBTED: &str = "whole, and the end is called torn";
const CUT: &str = "last commit cut, and the end is called torn";
const GONE: &str = "last commit gone, like one that was never written";
const VOTE_CUT: &str = "vote of the last commit gone, and the end is called torn";
const SPARED: &str = "whole, and a snapshot that is damaged is not used";
const UNREAD: &str = "whole, and a snapshot is refused when it is read";
const PROOF_CUT: &str = "what was proven cut with its only proof, and the end is called torn";

/// The exact number of page corruptions that lose data, by directory and outcome.
///
/// The log has only one copy of its last commit, and cannot detect the loss of that commit until
/// something is written after it. If a page of the last commit reads as zeros, or as stale bytes of
/// a recycled segment, it looks as if it was never written. If the page contains anything else, the
/// startup reports an incomplete last write.
///
/// The vote is stored in two pages and is never lost, because the log does not open if both are
/// corrupt. Only one case with two corrupt pages loses data: swapping a page of the last commit
/// with the ATTEST block that proves that commit durable.
const LOSSES: [(&str, &str, u64); 10] = [
    ("fresh", CUT, 118),
    ("fresh", GONE, 18),
    ("fresh attested", PROOF_CUT, 5),
    ("full", CUT, 140),
    ("full", GONE, 21),
    ("recycled", CUT, 161),
    ("recycled", GONE, 35),
    ("recycled attested", PROOF_CUT, 5),
    ("installed", CUT, 189),
    ("installed", GONE, 27),
];

/// Prints the case if the test panics.
struct Case<'a>(&'a Fixture, &'a Change);

impl Drop for Case<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            let name = format!("{}: {}", self.0.name, self.1);
            println!("RAFT_LOG_CASE='{name}' cargo test -p raftwright-log --test sweep");
        }
    }
}

fn open(image: &MemDisk) -> Result<(DataDir, Log), OpenError> {
    let mut dir = DataDir::open_seeded(Arc::new(image.clone()), holder(), Some(1))?;
    let log = dir.open_log(options(99))?;
    Ok((dir, log))
}

/// Inspects the directory, and returns the recovered state or the first error.
fn look(image: &MemDisk) -> Result<(RecoveredLog, Shown), String> {
    let disk: Arc<dyn Disk> = Arc::new(image.clone());
    match inspect(&disk, &mut |_| {}) {
        Ok(found) if found.corruptions.is_empty() => {
            assert_eq!(found.cut.is_some(), found.log.is_tail_cut);
            Ok((found.log, found.shown))
        }
        Ok(found) => Err(found.corruptions[0].to_string()),
        Err(InspectError::Rejected(rejection)) => Err(rejection.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

/// Inspects the directory, opens it, checks both results, and returns the outcome.
fn try_case(fixture: &Fixture, change: &Change, image: &MemDisk) -> &'static str {
    let _case = Case(fixture, change);
    let before = image.fork();
    let expected = fixture.layout.expected(image);
    let looked = look(image);
    assert_eq!(image.differing(&before), [""; 0], "the inspection changed a file");
    match open(image) {
        Err(rejection) => {
            check_rejection(&rejection, &expected);
            let changed = image.differing(&before);
            assert!(changed.is_empty() || changed == ["LOCK"], "a refusal changed {changed:?}");
            assert_eq!(
                looked.unwrap_err(),
                rejection.to_string(),
                "the inspection and the start report different errors"
            );
            REJECTED
        }
        Ok((_dir, log)) => {
            let (mut recovered, mark) =
                looked.expect("the inspection refuses a directory that opens");
            recovered.boot = log.recovered.boot;
            // An inspection does not read `STARTS`, whereas a startup recreates it if it is
            // corrupt.
            let mut started = log.recovered.clone();
            started.notes.retain(|note| !note.contains("STARTS"));
            assert_eq!(recovered, started, "the inspection and the start find different states");
            let index = |mark| if let Shown::At(index) = mark { Some(index.0) } else { None };
            assert_eq!(index(mark), shown(&before), "the index of the last shown line");
            check_log(fixture, &log, (&expected, &before))
        }
    }
}

fn check_rejection(rejection: &OpenError, expected: &Expected) {
    let OpenError::Corrupt { file, offset, first, last, .. } = rejection else {
        panic!("{rejection}");
    };
    let Expected::Rejected { files, offset: at, first: from, last: to } = expected else {
        panic!("{rejection}; expected {expected:?}");
    };
    assert!(
        files.iter().any(|name| file.ends_with(name)),
        "{rejection}; expected one of {files:?}"
    );
    assert_eq!(*offset, *at as u64, "{rejection}");
    // Skip the index range at offset 0. If a file is missing or too short, the error may take the
    // range from another file.
    if *at > 0 {
        assert_eq!((first.map(|i| i.0), last.map(|i| i.0)), (*from, *to), "{rejection}");
    }
}

/// Checks the snapshots. A startup validates only the two ends of each snapshot file, and a reader
/// validates the rest.
fn check_snapshots(fixture: &Fixture, log: &Log, image: &MemDisk) -> (usize, &'static str) {
    let (layout, recovered) = (&fixture.layout, &log.recovered);
    let usable = layout.usable(image);
    let found: Vec<_> = recovered.snapshot.iter().chain(&recovered.older_snapshots).collect();
    assert_eq!(found, usable.iter().collect::<Vec<_>>());
    for id in &usable {
        let read = log.snapshots.open(*id).and_then(|reader| reader.verify());
        assert_eq!(read.is_ok(), layout.is_kept(image, *id), "{id}: {read:?}");
    }
    let listed = log.snapshots.list().unwrap();
    let named = listed.iter().filter(|id| !usable.contains(id)).count();
    let outcome = match usable.iter().all(|id| layout.is_kept(image, *id)) {
        _ if usable.len() < layout.snapshots.len() => SPARED,
        true => WHOLE,
        false => UNREAD,
    };
    (named, outcome)
}

fn check_log(
    fixture: &Fixture,
    log: &Log,
    (expected, image): (&Expected, &MemDisk),
) -> &'static str {
    let (named, snapshots) = check_snapshots(fixture, log, image);
    let recovered = &log.recovered;
    let Expected::Opened { blocks, ambiguous, hard_state } = *expected else {
        panic!("opened with {recovered:?}; expected {expected:?}");
    };
    let whole = fixture.layout.states.last().unwrap();
    let (entries, peers) = &fixture.layout.states[blocks];
    let (start, entries) = (fixture.layout.start, entries.clone());
    let model = Model { start, entries, commit: u64::MAX, ..Model::default() };
    model.check_recovered(recovered);
    model.check_read(log);
    assert_eq!(recovered.hard_state, hard_state);
    assert_eq!(rows(&recovered.peers), *peers);
    assert_eq!(recovered.is_tail_cut, ambiguous, "{:?}", recovered.notes);
    let notes = recovered.notes.iter().filter(|note| !note.contains("STARTS")).count();
    assert_eq!(notes, usize::from(ambiguous) + named);
    let lost = fixture.layout.states[blocks] != *whole;
    let hint = fixture.recovered.commit_hint;
    assert!(if lost { recovered.commit_hint <= hint } else { recovered.commit_hint == hint });
    match judge_loss(fixture, blocks, ambiguous, hard_state, lost) {
        WHOLE => snapshots,
        loss => loss,
    }
}

fn judge_loss(
    fixture: &Fixture,
    blocks: usize,
    ambiguous: bool,
    hard_state: HardState,
    lost: bool,
) -> &'static str {
    let vote_lost = hard_state != fixture.recovered.hard_state;
    match (lost || vote_lost, ambiguous) {
        (false, false) => WHOLE,
        (false, true) => DOUBTED,
        (true, true) if blocks < fixture.unproven => PROOF_CUT,
        (true, true) if vote_lost => VOTE_CUT,
        (true, true) => CUT,
        (true, false) => {
            assert!(blocks >= fixture.unproven && !vote_lost, "data was lost without an error");
            GONE
        }
    }
}

/// Encodes the peer table as it is stored in a block.
fn rows(peers: &[PeerBoot]) -> Vec<u8> {
    let row = |peer: &PeerBoot| {
        let (id, incarnation) = (peer.id.0.to_le_bytes(), peer.incarnation.to_le_bytes());
        [&id[..], &incarnation, &peer.epoch.to_le_bytes(), &peer.nonce.to_le_bytes()].concat()
    };
    peers.iter().flat_map(row).collect()
}

/// Tries all changes, using two threads.
fn run(fixture: &Fixture, changes: &[Change]) -> Outcomes {
    let wanted = std::env::var("RAFT_LOG_CASE").ok();
    let half = |parity: usize| {
        let mut outcomes = Outcomes::new();
        for change in changes.iter().skip(parity).step_by(2) {
            let other = |name: &String| *name != format!("{}: {change}", fixture.name);
            if wanted.as_ref().is_some_and(other) {
                continue;
            }
            if let Some(image) = change.of(&fixture.image) {
                *outcomes.entry(try_case(fixture, change, &image)).or_default() += 1;
            }
        }
        outcomes
    };
    let (mut all, odd) = thread::scope(|scope| {
        let odd = scope.spawn(|| half(1));
        (half(0), odd.join().expect("no panic on the other thread"))
    });
    odd.into_iter().for_each(|(outcome, count)| *all.entry(outcome).or_default() += count);
    for (outcome, count) in &all {
        println!("{:18} {count:7} {outcome}", fixture.name);
    }
    all
}

/// Adds the changes to try for one byte: flipping one bit, clearing all bits, and setting all bits.
/// If the byte is zero, one change is sufficient. With `RAFT_TEST_LONG`, every bit is flipped.
fn bytes_at(file: &str, at: usize, old: u8, changes: &mut Vec<Change>) {
    let chosen = (at.wrapping_mul(0x9e37_79b1) >> 7) % 8;
    let mut values = vec![old ^ (1 << chosen), 0x00, 0xff];
    if is_long() {
        values.extend((0..8).filter(|bit| *bit != chosen).map(|bit| old ^ (1 << bit)));
    } else if old == 0 {
        values = vec![if at.is_multiple_of(2) { 0xff } else { 1 << chosen }];
    }
    values.retain(|value| *value != old);
    values.sort_unstable();
    values.dedup();
    changes.extend(values.into_iter().map(|value| Change::Byte { file: file.into(), at, value }));
}

/// Returns changes for all bytes that are in use, and for some unused bytes.
fn byte_changes(fixture: &Fixture) -> Vec<Change> {
    let mut changes = Vec::new();
    let newest_only = fixture.name != "fresh" && !is_long();
    for name in fixture.image.names() {
        let bytes = fixture.image.contents(&name).unwrap();
        let segment = fixture.layout.chain.iter().find(|segment| segment.name == name);
        let is_snapshot = name.starts_with("snap/");
        if newest_only && name != fixture.layout.newest().name && !is_snapshot {
            continue;
        }
        for (at, old) in bytes.iter().enumerate() {
            let counts = match segment {
                Some(segment) => {
                    at < 2 * PAGE || segment.blocks.iter().any(|b| b.at <= at && at < b.end)
                }
                None if name.ends_with(".seg") => false,
                None if is_snapshot => true,
                None => name != "LOCK" && (at < 64 || name == "NODE" || *old != 0),
            };
            if counts || at % 17 == 0 {
                bytes_at(&name, at, *old, &mut changes);
            }
        }
    }
    changes
}

/// Returns the outcomes in which data was lost.
fn losses(fixture: &Fixture, outcomes: &Outcomes) -> Vec<(&'static str, &'static str, u64)> {
    let lost = outcomes
        .iter()
        .filter(|(name, _)| ![REJECTED, WHOLE, DOUBTED, SPARED, UNREAD].contains(name));
    lost.map(|(outcome, count)| (fixture.name, *outcome, *count)).collect()
}

/// A single corrupt byte loses at most the last commit and never a vote, and the startup reports
/// the loss.
#[test]
fn any_corrupt_byte_loses_at_most_the_last_commit() {
    for fixture in fixtures() {
        let mut changes = byte_changes(&fixture);
        if !is_long() && std::env::var_os("RAFT_LOG_CASE").is_none() {
            // The step is prime, so that the sample hits every offset within headers and pages.
            changes = changes.into_iter().step_by(37).collect();
        }
        let outcomes = run(&fixture, &changes);
        let allowed = |outcome| outcome == CUT && !fixture.name.ends_with("attested");
        let losses = losses(&fixture, &outcomes);
        assert!(losses.iter().all(|(_, outcome, _)| allowed(*outcome)), "{losses:?}");
    }
}

#[test]
fn corrupt_pages_cause_only_the_known_losses() {
    let mut found = Vec::new();
    for fixture in fixtures() {
        found.extend(losses(&fixture, &run(&fixture, &page_changes(&fixture))));
    }
    if std::env::var_os("RAFT_LOG_CASE").is_none() {
        found.sort_unstable();
        let mut known = LOSSES;
        known.sort_unstable();
        assert_eq!(found, known);
    }
}

/// A truncated, extended, missing or swapped file never loses data silently, because the directory
/// then fails to open.
#[test]
fn a_truncated_missing_or_swapped_file_never_loses_data_silently() {
    for fixture in fixtures() {
        assert_eq!(losses(&fixture, &run(&fixture, &file_changes(&fixture))), []);
    }
}
