//! Helpers for the store's benchmarks: a clock, and functions that print the results.

use std::fs;
use std::hint::black_box;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_replica::{Entry, Snapshot, StateMachine};
use raftwright_store::Store;

/// Returns this thread's CPU time in ns. Other load on the machine affects it less than wall-clock
/// time.
pub(crate) fn clock() -> u64 {
    let text = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    text.split_whitespace().next().and_then(|number| number.parse().ok()).unwrap_or_default()
}

/// Applies one command.
pub(crate) fn apply(store: &mut Store, command: &Bytes) {
    let (id, command) = (LogId::new(1, 1), command.clone());
    let response = store.apply(Entry::new(id, command));
    black_box(response).expect("no error");
}

/// Takes a snapshot, and prints how long that blocks the thread that applies commands. The time is
/// averaged over many snapshots, because the clock only has a resolution of milliseconds.
pub(crate) fn snapshot(store: &Store) -> Box<dyn Snapshot> {
    const TIMES: u64 = 200_000;
    let begin = clock();
    (0..TIMES).for_each(|_| drop(black_box(store.snapshot().expect("no error"))));
    report("taking a snapshot", (clock() - begin) as f64 / TIMES as f64);
    store.snapshot().expect("no error")
}

/// Prints the average time of a repeated operation.
pub(crate) fn report(what: &str, nanoseconds: f64) {
    println!("{what:>28} {nanoseconds:>8.0} ns");
}

/// Prints the time of an operation that ran once.
pub(crate) fn report_once(what: &str, nanoseconds: u64) {
    println!("{what:>28} {:>8.1} ms", nanoseconds as f64 / 1e6);
}
