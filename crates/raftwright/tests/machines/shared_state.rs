//! Tests the safeguards against state machines that share their state with other instances, or restore
//! it wrongly. None may change the state. `encoding.rs` tests a whole node.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftwright::state_machine::Output;
use raftwright::{Codec, Entry, LogId, Snapshot, StateMachine};
use raftwright_server::{DynStateMachine, Hosted};

/// A handle to a number that all its clones share. A command replaces the number.
#[derive(Clone, Default)]
struct Shared(Arc<AtomicU64>);

impl StateMachine for Shared {
    const NAME: &str = "shared";
    type Command = u64;
    type Response = ();

    fn apply(&mut self, entry: Entry<'_, u64>) -> io::Result<()> {
        self.0.store(entry.command, Ordering::Relaxed);
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(self.0.load(Ordering::Relaxed).encode()?))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.0.store(u64::read_from(from)?, Ordering::Relaxed);
        Ok(())
    }
}

/// Returns the shared number and its live instance.
fn live_instance() -> (Arc<AtomicU64>, Hosted<Shared>) {
    let handle = Shared::default();
    (Arc::clone(&handle.0), Hosted::new(move || handle.clone()))
}

/// Applies a command, and returns `true` if that succeeds.
fn set(machine: &mut dyn DynStateMachine, number: u64) -> bool {
    let command = number.encode().expect("encoded");
    machine.apply(Entry::new(LogId::new(1, 1), command, &mut Output::default())).is_ok()
}

#[test]
fn a_check_does_not_undo_the_commands_after_its_snapshot() {
    // Sharing is not visible after the first two commands, and nothing looks for it after the third.
    for captured in [0, 7] {
        let (number, mut live) = live_instance();
        assert!(set(&mut live, 0) && set(&mut live, 0) && set(&mut live, captured));
        let snapshot = live.checkpoint().expect("a snapshot");
        let check = live.snapshot_check().expect("a check");
        assert!(set(&mut live, 0) && set(&mut live, 9));
        assert!(check(&*snapshot).is_err());
        assert_eq!(number.load(Ordering::Relaxed), 9);
    }
}

#[test]
fn sharing_that_begins_during_a_check_is_noticed_before_the_check_can_hide_it() {
    let (number, mut live) = live_instance();
    assert!(set(&mut live, 0) && set(&mut live, 0));
    let _check = live.snapshot_check().expect("a check");
    assert!(set(&mut live, 7));
    // This is what a restore that is already running would do.
    number.store(0, Ordering::Relaxed);
    assert!(live.ensure_not_shared().is_err());
}

#[test]
fn a_second_instance_neither_installs_a_snapshot_nor_replays_the_log() {
    let snapshot = 5_u64.encode().expect("encoded");
    let (number, mut live) = live_instance();
    let mut second = live.fresh();
    assert!(set(&mut live, 0) && set(&mut live, 0) && set(&mut live, 7));
    let error = second.restore(&mut &snapshot[..], Vec::new()).expect_err("not restored");
    assert!(error.to_string().contains("shared state"), "{error}");
    assert!(!set(&mut *live.fresh(), 5));
    assert_eq!(number.load(Ordering::Relaxed), 7);

    // The state is still shared after it has become empty again.
    assert!(set(&mut live, 0));
    assert!(live.fresh().restore(&mut &snapshot[..], Vec::new()).is_err());
    assert_eq!(number.load(Ordering::Relaxed), 0);
}

#[test]
fn a_constructor_that_clears_shared_state_is_reported_and_never_called_again() {
    let handle = Shared::default();
    let number = Arc::clone(&handle.0);
    let mut live = Hosted::new(move || {
        handle.0.store(0, Ordering::Relaxed);
        handle.clone()
    });
    assert!(set(&mut live, 7));
    assert!(live.ensure_not_shared().is_err());
    let snapshot = live.checkpoint().expect("a snapshot");
    assert!(live.snapshot_check().expect("a check")(&*snapshot).is_err());
    assert!(!set(&mut *live.fresh(), 5));
    assert_eq!(number.load(Ordering::Relaxed), 7);
}

/// A buffer whose `restore` wrongly expects to get all bytes from one call.
#[derive(Default)]
struct OneRead(Vec<u8>);

impl StateMachine for OneRead {
    const NAME: &str = "one-read";
    type Command = u64;
    type Response = ();

    fn apply(&mut self, entry: Entry<'_, u64>) -> io::Result<()> {
        self.0.resize(entry.command as usize, 1);
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(self.0.encode()?))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.0 = vec![0; 1 << 20];
        let count = from.read(&mut self.0)?;
        self.0.truncate(count);
        Ok(())
    }
}

#[test]
fn the_check_reads_a_large_snapshot_in_pieces() {
    for (bytes, is_accepted) in [(1000, true), (100_000, false)] {
        let mut live = Hosted::new(OneRead::default);
        assert!(set(&mut live, bytes));
        let snapshot = live.checkpoint().expect("a snapshot");
        assert_eq!(live.snapshot_check().expect("a check")(&*snapshot).is_ok(), is_accepted);
    }
}
