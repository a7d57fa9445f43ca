//! The sweep: damages every byte, every page and every file of small data directories. A simple
//! reader of the format (`layout`) computes the expected result. An inspection and a start must
//! both give this result: never wrong data, and never a loss of acknowledged data without an error.
//!
//! `RAFT_LOG_CASE` selects a single case. A failed run prints its value. A normal run tries a
//! sample of the bytes; `RAFT_TEST_LONG` flips every bit of all of them.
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
use raftwright_testkit::log::damage::change::{Change, file_changes, page_changes};
use raftwright_testkit::log::damage::fixture::{Fixture, fixtures, options};
use raftwright_testkit::log::damage::layout::{Expected, shown};
use raftwright_testkit::log::format::PAGE;
use raftwright_testkit::log::model::Model;

/// Number of cases for each result.
type Outcomes = BTreeMap<&'static str, u64>;

const REFUSED: &str = "refused, and named";
const WHOLE: &str = "whole";
const DOUBTED: &str = "whole, and the end is called torn";
const CUT: &str = "last commit cut, and the end is called torn";
const GONE: &str = "last commit gone, like one that was never written";
const VOTE_CUT: &str = "vote of the last commit gone, and the end is called torn";
const SPARED: &str = "whole, and a snapshot that is damaged is not used";
const UNREAD: &str = "whole, and a snapshot is refused when it is read";
const PROOF_CUT: &str = "what was proven cut with its only proof, and the end is called torn";

/// All data that a change of pages can lose, by directory and result. Without a second copy, a log
/// cannot detect the loss of its last commit while nothing was written after it.
///
/// If a page of that commit reads as zeros, or as old bytes of a reused segment, it looks as if it
/// was never written. Otherwise the start reports an incomplete end. The vote is stored in two
/// pages, and is never lost: if both are corrupt, the log is refused. The one case of two corrupt
/// pages that loses data is a swap of a page of the last commit with the ATTEST block that proves it.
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

/// The result of an inspection: the recovered state, or the first error.
fn look(image: &MemDisk) -> Result<(RecoveredLog, Shown), String> {
    let disk: Arc<dyn Disk> = Arc::new(image.clone());
    match inspect(&disk, &mut |_| {}) {
        Ok(found) if found.damages.is_empty() => {
            assert_eq!(found.cut.is_some(), found.log.is_tail_cut);
            Ok((found.log, found.shown))
        }
        Ok(found) => Err(found.damages[0].to_string()),
        Err(InspectError::Refused(refusal)) => Err(refusal.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

/// Inspects the directory and starts in it. Returns the result.
fn try_case(fixture: &Fixture, change: &Change, image: &MemDisk) -> &'static str {
    let _case = Case(fixture, change);
    let before = image.fork();
    let expected = fixture.layout.expected(image);
    let looked = look(image);
    assert_eq!(image.differing(&before), [""; 0], "the inspection changed a file");
    match open(image) {
        Err(refusal) => {
            check_refusal(&refusal, &expected);
            let changed = image.differing(&before);
            assert!(changed.is_empty() || changed == ["LOCK"], "a refusal changed {changed:?}");
            assert_eq!(
                looked.unwrap_err(),
                refusal.to_string(),
                "the inspection and the start report different errors"
            );
            REFUSED
        }
        Ok((_dir, log)) => {
            let (mut recovered, mark) =
                looked.expect("the inspection refuses a directory that opens");
            recovered.boot = log.recovered.boot;
            // An inspection does not read STARTS. A start creates it again if it is damaged.
            let mut started = log.recovered.clone();
            started.notes.retain(|note| !note.contains("STARTS"));
            assert_eq!(recovered, started, "the inspection and the start find different states");
            let index = |mark| if let Shown::At(index) = mark { Some(index.0) } else { None };
            assert_eq!(index(mark), shown(&before), "the index of the last shown line");
            check_log(fixture, &log, (&expected, &before))
        }
    }
}

fn check_refusal(refusal: &OpenError, expected: &Expected) {
    let OpenError::Damaged { file, offset, first, last, .. } = refusal else {
        panic!("{refusal}");
    };
    let Expected::Refused { files, offset: at, first: from, last: to } = expected else {
        panic!("{refusal}; expected {expected:?}");
    };
    assert!(files.iter().any(|name| file.ends_with(name)), "{refusal}; expected one of {files:?}");
    assert_eq!(*offset, *at as u64, "{refusal}");
    // If a file is missing or too short, another file may show which indexes it contained.
    if *at > 0 {
        assert_eq!((first.map(|i| i.0), last.map(|i| i.0)), (*from, *to), "{refusal}");
    }
}

/// Checks the snapshots: a start checks their ends, and a reader checks the rest.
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

/// The table of peers as stored in a block.
fn rows(peers: &[PeerBoot]) -> Vec<u8> {
    let row = |peer: &PeerBoot| {
        let (id, incarnation) = (peer.id.0.to_le_bytes(), peer.incarnation.to_le_bytes());
        [&id[..], &incarnation, &peer.epoch.to_le_bytes(), &peer.nonce.to_le_bytes()].concat()
    };
    peers.iter().flat_map(row).collect()
}

/// Tries all changes on two threads.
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

/// The values to try for a byte: one flipped bit, all zeros, and all ones. For a byte that is zero,
/// one of them is sufficient. With `RAFT_TEST_LONG`, every bit is flipped.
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

/// Changes of all bytes that are in use, and of some others.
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

/// The results with a loss of data.
fn losses(fixture: &Fixture, outcomes: &Outcomes) -> Vec<(&'static str, &'static str, u64)> {
    let lost = outcomes
        .iter()
        .filter(|(name, _)| ![REFUSED, WHOLE, DOUBTED, SPARED, UNREAD].contains(name));
    lost.map(|(outcome, count)| (fixture.name, *outcome, *count)).collect()
}

/// A single damaged byte loses at most the last commit, never a vote, and the start reports it.
#[test]
fn every_byte() {
    for fixture in fixtures() {
        let mut changes = byte_changes(&fixture);
        if !is_long() && std::env::var_os("RAFT_LOG_CASE").is_none() {
            // A prime, so that the samples meet every offset in headers and pages.
            changes = changes.into_iter().step_by(37).collect();
        }
        let outcomes = run(&fixture, &changes);
        let allowed = |outcome| outcome == CUT && !fixture.name.ends_with("attested");
        let losses = losses(&fixture, &outcomes);
        assert!(losses.iter().all(|(_, outcome, _)| allowed(*outcome)), "{losses:?}");
    }
}

#[test]
fn every_page() {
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

/// A truncated, extended, missing or exchanged file loses no data, because the directory is
/// refused.
#[test]
fn every_file() {
    for fixture in fixtures() {
        assert_eq!(losses(&fixture, &run(&fixture, &file_changes(&fixture))), []);
    }
}
