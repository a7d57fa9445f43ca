//! Functions for all benchmarks of the store: a clock, and the lines of the table.

use std::fs;
use std::hint::black_box;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_server::{Entry, Output, Snapshot, StateMachine};
use raftwright_store::Store;

/// Processor time of this thread in nanoseconds. Other load on the machine affects it less than
/// real time.
pub(crate) fn clock() -> u64 {
    let text = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    text.split_whitespace().next().and_then(|number| number.parse().ok()).unwrap_or_default()
}

/// Applies one command.
pub(crate) fn apply(store: &mut Store, command: &Bytes) {
    let (id, command) = (LogId::new(1, 1), command.clone());
    let response = store.apply(Entry::new(id, command, &mut Output::default()));
    black_box(response).expect("no error");
}

/// Takes a snapshot and prints the time that this blocks the applying thread. The clock has a
/// resolution of milliseconds, so the snapshot is taken many times.
pub(crate) fn snapshot(store: &Store) -> Box<dyn Snapshot> {
    const TIMES: u64 = 200_000;
    let begin = clock();
    (0..TIMES).for_each(|_| drop(black_box(store.snapshot().expect("no error"))));
    report("taking a snapshot", (clock() - begin) as f64 / TIMES as f64);
    store.snapshot().expect("no error")
}

/// Prints the time of an operation that was repeated.
pub(crate) fn report(what: &str, nanoseconds: f64) {
    println!("{what:>28} {nanoseconds:>8.0} ns");
}

/// Prints the time of an operation that was done once.
pub(crate) fn report_once(what: &str, nanoseconds: u64) {
    println!("{what:>28} {:>8.1} ms", nanoseconds as f64 / 1e6);
}
