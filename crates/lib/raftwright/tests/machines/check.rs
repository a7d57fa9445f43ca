//! Tests that `testing::check` accepts a correct state machine and detects each kind of flaw.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::{fs, io};

use raftwright::testing::{Cause, CheckError, check_on_disk};
use raftwright::{Bytes, Codec, DiskStateMachine, Entry, Raw, Snapshot, StateMachine};

use crate::leases::{Flaw, Leases, random_command};

fn find(flaw: Flaw) -> CheckError {
    let open = |dir: &Path| Ok(Leases::open(dir)?.with(flaw));
    check_on_disk(open, random_command, |_| {}).expect_err("the flaw is not found")
}

#[track_caller]
fn assert_cause(error: &CheckError, causes: &[Cause]) {
    assert!(causes.contains(&error.cause), "{error}");
}

#[test]
fn a_correct_state_machine_on_disk_passes() -> Result<(), CheckError> {
    check_on_disk(Leases::open, random_command, |_| {})
}

#[test]
fn iteration_over_a_hash_map_is_found() {
    assert_cause(&find(Flaw::HashMapInSnapshot), &[Cause::Order]);
    assert_cause(&find(Flaw::HashMapInApply), &[Cause::Chance]);
}

#[test]
fn a_wall_clock_is_found() {
    assert_cause(&find(Flaw::Nanoseconds), &[Cause::Chance, Cause::Clock]);
    assert_cause(&find(Flaw::Seconds), &[Cause::Clock]);
}

#[test]
fn a_measured_duration_is_found() {
    // The reported cause is not checked. If the test machine stalls for a second, the flaw appears
    // in a different round, and the check suggests a different cause.
    find(Flaw::Stopwatch);
}

#[test]
fn a_random_number_is_found() {
    assert_cause(&find(Flaw::RandomWake), &[Cause::Chance]);
    let error = find(Flaw::RandomNumber);
    assert_cause(&error, &[Cause::Chance]);
    let (text, seed) = (format!("{error:?}"), format!("RAFTWRIGHT_SEED={}", error.seed));
    for part in ["differ", "command: {\"", "cause: a random number", &seed] {
        assert!(text.contains(part), "{part} is missing from {text}");
    }
}

#[test]
fn a_field_that_is_missing_from_the_snapshot_is_found() {
    let error = find(Flaw::MissingField);
    assert_cause(&error, &[Cause::Restore]);
    assert!(error.to_string().contains("restored from a snapshot after entry"), "{error}");
}

#[test]
fn a_panic_is_reported_with_its_entry() {
    let error = find(Flaw::Panic);
    assert_cause(&error, &[Cause::Failed]);
    assert!(error.entry >= 7, "{error}");
}

#[test]
fn faulty_restores_and_early_commits_of_a_database_are_found() {
    for (flaw, cause) in [
        (Flaw::RestoreKeepsKeys, Cause::Restore),
        (Flaw::RestoreKeepsHigherToken, Cause::Restore),
        (Flaw::RestoreStores, Cause::Reopen),
        (Flaw::ApplyStores, Cause::Reopen),
    ] {
        assert_cause(&find(flaw), &[cause]);
    }
}

/// A sum with two flaws. Its snapshots share memory with the live state. If `tells_commits` is set,
/// its response is also the number of additions since the last commit.
struct Careless {
    sum: Arc<AtomicU64>,
    uncommitted: u64,
    tells_commits: bool,
    file: PathBuf,
}

struct SharedSum(Arc<AtomicU64>);

impl Snapshot for SharedSum {
    fn write(&self, to: &mut dyn io::Write) -> io::Result<()> {
        to.write_all(&Raw::encode(&self.0.load(Relaxed))?)
    }
}

impl StateMachine for Careless {
    const NAME: &str = "careless";
    type Codec = Raw;
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, entry: Entry<u64>) -> io::Result<u64> {
        self.sum.fetch_add(entry.command, Relaxed);
        self.uncommitted += u64::from(self.tells_commits);
        Ok(self.uncommitted)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(SharedSum(Arc::clone(&self.sum))))
    }

    fn restore(&mut self, from: &mut dyn io::Read) -> io::Result<()> {
        Raw::read_from(from).map(|sum| self.sum.store(sum, Relaxed))
    }
}

impl DiskStateMachine for Careless {
    fn committed(&self) -> io::Result<Option<Bytes>> {
        Ok(fs::read(&self.file).ok().map(|bytes| Bytes::from(bytes).slice(8..)))
    }

    fn commit(&mut self, record: &[u8]) -> io::Result<()> {
        self.uncommitted = 0;
        fs::write(&self.file, [&Raw::encode(&self.sum.load(Relaxed))?[..], record].concat())
    }
}

#[test]
fn results_that_depend_on_commits_and_snapshots_that_change_are_found() {
    for (tells_commits, cause) in [(true, Cause::Commit), (false, Cause::NotFrozen)] {
        let open = |dir: &Path| {
            let file = dir.join("sum");
            let sum = fs::read(&file).map_or(Ok(0), |bytes| Raw::read_from(&mut &bytes[..8]))?;
            Ok(Careless { sum: Arc::new(sum.into()), uncommitted: 0, tells_commits, file })
        };
        let error =
            check_on_disk(open, |random| 1 + random.below(9), |_| {}).expect_err("a mistake");
        assert_cause(&error, &[cause]);
    }
}
