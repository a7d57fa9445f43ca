//! Records the calls that one serving thread has handled in the last minute, for `raft top`.
//!
//! Each thread has its own recorder, so the lock is contended only while a report is being built.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use raftwright_handlers::client_name::{ClientName, printable};

use super::ranking::Amount;
use super::report::{CallName, Calls, Load, SlowCall};
use crate::observe::record::{CallRecord, KEY_BYTES, Pace};
use crate::{date_ms, locked};

/// How many seconds of call statistics are retained.
pub const SECONDS_MAX: u32 = 60;

/// The web console's own reads are left out of the statistics, up to this [weight](Amount::weight)
/// per thread and second. Load above this limit is recorded, because any client can claim to be the
/// console.
const CONSOLE_WEIGHT_MAX: u64 = 256 * 1024;

/// The call statistics of one thread, bucketed by the second in which each call finished.
#[derive(Debug)]
pub(crate) struct Recorder {
    /// The start of second 0.
    epoch: Instant,
    seconds: Mutex<Seconds>,
}

#[derive(Debug, Default)]
struct Seconds {
    /// The current second, counted from the recorder's epoch.
    number: u64,
    current: Calls,
    /// The total weight of the console's reads in the current second.
    console_weight: u64,
    /// The most recent calls, which have not been added to `current.clients` and `current.calls`
    /// yet.
    run: Option<Run>,
    /// The statistics of earlier seconds. They are reference-counted so that a report can merge
    /// them without holding the lock.
    past: VecDeque<(u64, Arc<Calls>)>,
}

/// Consecutive calls of the same kind from the same client. A busy thread handles many such calls
/// in a row, and batching them saves table lookups.
#[derive(Debug)]
struct Run {
    client: Arc<ClientName>,
    name: &'static str,
    load: Load,
}

impl Seconds {
    fn add(&mut self, client: &Arc<ClientName>, name: &'static str, key: &[u8], load: Load) {
        if !key.is_empty() {
            self.current.prefixes.add_key(key, &load);
        }
        match &mut self.run {
            Some(run) if Arc::ptr_eq(&run.client, client) && run.name == name => {
                run.load.add(&load);
            }
            _ => {
                self.end_run();
                self.run = Some(Run { client: Arc::clone(client), name, load });
            }
        }
    }

    fn end_run(&mut self) {
        if let Some(Run { client, name, load }) = self.run.take() {
            self.current.clients.add(&client, &load);
            self.current.calls.add(&CallName { call: name.into() }, &load);
        }
    }
}

impl Recorder {
    pub(super) fn new(epoch: Instant) -> Self {
        Self { epoch, seconds: Mutex::default() }
    }

    /// Locks the statistics. If a new second has started, first moves the current bucket to `past`
    /// and discards the buckets that are too old.
    fn lock_and_rotate(&self, now: Instant) -> MutexGuard<'_, Seconds> {
        let mut seconds = locked(&self.seconds);
        let number = now.saturating_duration_since(self.epoch).as_secs();
        if number > seconds.number {
            seconds.end_run();
            seconds.console_weight = 0;
            let mut calls = std::mem::take(&mut seconds.current);
            calls.shrink();
            let ended = std::mem::replace(&mut seconds.number, number);
            seconds.past.push_back((ended, Arc::new(calls)));
            seconds.past.retain(|(past, _)| past + u64::from(SECONDS_MAX) >= number);
        }
        seconds
    }

    /// Records a call from `client` that has ended at `ended`.
    pub(crate) fn record(&self, client: &Arc<ClientName>, call: &CallRecord, ended: Instant) {
        if call.name.is_empty() {
            return;
        }
        let took = call.responded.unwrap_or(ended) - call.began;
        let time_us = if call.pace == Pace::Waits { 0 } else { took.as_micros() as u64 };
        let load = Load {
            calls: 1,
            failed: call.error.is_some().into(),
            rejected: call.error.as_ref().is_some_and(|it| it.is_too_many_requests()).into(),
            received_bytes: call.request_bytes as u64,
            sent_bytes: call.response_bytes as u64,
            time_us,
        };
        let mut seconds = self.lock_and_rotate(ended);
        if call.is_of_console {
            seconds.console_weight += load.weight();
            if seconds.console_weight <= CONSOLE_WEIGHT_MAX {
                return;
            }
        }
        seconds.add(client, call.name, call.key.get(), load);
        seconds.current.add_if_slow(time_us, || SlowCall {
            client: ClientName::clone(client),
            call: call.name.into(),
            key: printable(call.key.get()).into(),
            time_us,
            ended_ms: date_ms(),
        });
    }

    /// Records messages on a stream.
    pub(crate) fn record_messages(
        &self,
        client: &Arc<ClientName>,
        name: &'static str,
        key: &[u8],
        load: Load,
    ) {
        self.lock_and_rotate(Instant::now()).add(
            client,
            name,
            &key[..key.len().min(KEY_BYTES)],
            load,
        );
    }

    pub(crate) fn record_delays(&self, requests: u64) {
        self.lock_and_rotate(Instant::now()).current.delayed += requests;
    }

    /// Adds the calls that finished in second `first` or later to `sum`.
    pub(super) fn add_to(&self, sum: &mut Calls, first: u64) {
        let mut seconds = self.lock_and_rotate(Instant::now());
        seconds.end_run();
        let current = seconds.current.clone();
        let past = seconds.past.clone();
        drop(seconds);
        sum.merge(&current);
        for (_, calls) in past.iter().filter(|(number, _)| *number >= first) {
            sum.merge(calls);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_call_is_counted_once_by_client_kind_and_second() {
        // Put the epoch in the future, so that the real clock never starts a new second.
        let epoch = Instant::now() + Duration::from_secs(3600);
        let recorder = Recorder::new(epoch);
        let [a, b] = ["a", "b"].map(|user| Arc::new(ClientName::new(user, [0; 4].into(), b"")));
        let calls =
            [(0, &a, "Put"), (0, &a, "Put"), (0, &a, "Txn"), (0, &b, "Txn"), (1, &b, "Txn")];
        for (second, client, name) in calls {
            let now = epoch + Duration::from_secs(second);
            recorder.record(client, &CallRecord::new(name, Pace::Quick, now), now);
        }
        let since = |second| {
            let mut sum = Calls::default();
            recorder.add_to(&mut sum, second);
            let clients = sum.clients.rows().into_iter().map(|(it, load)| (&*it.user, load.calls));
            let kinds = sum.calls.rows().into_iter().map(|(it, load)| (&*it.call, load.calls));
            clients.chain(kinds).map(|(name, calls)| format!("{name} {calls}")).collect::<Vec<_>>()
        };
        assert_eq!(since(0), ["a 3", "b 2", "Txn 3", "Put 2"]);
        assert_eq!(since(1), ["b 1", "Txn 1"]);
    }

    #[test]
    fn a_client_cannot_hide_much_load_as_the_console() {
        let epoch = Instant::now() + Duration::from_secs(3600);
        let (recorder, client) = (Recorder::new(epoch), Arc::default());
        let call =
            CallRecord { is_of_console: true, ..CallRecord::new("Range", Pace::Quick, epoch) };
        for second in [0, 1] {
            (0..1000)
                .for_each(|_| recorder.record(&client, &call, epoch + Duration::from_secs(second)));
        }
        let mut sum = Calls::default();
        recorder.add_to(&mut sum, 0);
        assert_eq!(sum.clients.total().calls, 2 * (1000 - 64));
    }
}
