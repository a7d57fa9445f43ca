//! Records the calls that one serving thread has handled in the last minute, for `raft top`.
//!
//! Each thread has its own recorder, so the lock is contended only while a report is being built.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use raftwright::internal::RecordedCall;
use raftwright_handlers::client_name::{ClientName, printable};
use raftwright_handlers::read::lazy_message::LazyMessage;
use raftwright_handlers::status::Status;

use super::ranking::Amount;
use super::report::{CallName, Calls, Load, SlowCall};
use crate::method::Method;
use crate::services::Etcd;
use crate::services::request_limits::first_key;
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

/// A call to etcd's API that is in progress. It is recorded when this guard is dropped, so calls
/// that the client cancels are recorded too.
pub(crate) struct Recording<'a> {
    etcd: &'a Etcd,
    call: RecordedCall,
    count: Load,
    ended: Option<Instant>,
    is_of_console: bool,
}

impl Seconds {
    fn add_to_run(&mut self, client: &Arc<ClientName>, name: &'static str, load: Load) {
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

    /// Records calls from `client` that have just finished. `count` holds the counters to add for
    /// each of them, such as the number of calls and failures.
    pub(super) fn record(&self, client: &Arc<ClientName>, calls: &[RecordedCall], count: Load) {
        self.record_at(Instant::now(), client, calls, count);
    }

    fn record_at(
        &self,
        now: Instant,
        client: &Arc<ClientName>,
        calls: &[RecordedCall],
        count: Load,
    ) {
        let mut seconds = self.lock_and_rotate(now);
        for call in calls {
            let time_us = call.began.map_or(0, |began| (now - began).as_micros() as u64);
            let received_bytes = call.received as u64;
            let sent_bytes = call.sent as u64;
            let load = Load { received_bytes, sent_bytes, time_us, ..count };
            seconds.add_to_run(client, call.name, load);
            if !call.key().is_empty() {
                seconds.current.prefixes.add_key(call.key(), &load);
            }
            seconds.current.add_if_slow(time_us, || SlowCall {
                client: ClientName::clone(client),
                call: call.name.into(),
                key: printable(call.key()).into(),
                time_us,
                ended_ms: date_ms(),
            });
        }
    }

    /// Accounts for a read by the console. Returns `true` if the read should be omitted from the
    /// statistics because the console is still within [`CONSOLE_WEIGHT_MAX`].
    fn omits_console_read(&self, now: Instant, call: &RecordedCall) -> bool {
        let (received_bytes, sent_bytes) = (call.received as u64, call.sent as u64);
        let mut seconds = self.lock_and_rotate(now);
        seconds.console_weight +=
            Load { calls: 1, received_bytes, sent_bytes, ..Load::default() }.weight();
        seconds.console_weight <= CONSOLE_WEIGHT_MAX
    }

    pub(super) fn record_delays(&self, requests: u64) {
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

impl Etcd {
    /// Starts recording a call.
    pub(crate) fn begin_recording(&self, method: Method) -> Recording<'_> {
        let began = (!method.waits()).then(Instant::now);
        self.recording_of(RecordedCall::new(method.row().name, began))
    }

    /// Starts recording a request that does not correspond to a gRPC method, such as `/version`.
    pub(crate) fn begin_recording_other(&self, name: &'static str) -> Recording<'_> {
        self.recording_of(RecordedCall::new(name, Some(Instant::now())))
    }

    fn recording_of(&self, call: RecordedCall) -> Recording<'_> {
        let count = Load { calls: 1, ..Load::default() };
        Recording { etcd: self, call, count, ended: None, is_of_console: false }
    }

    /// Records a response on a stream without counting a request.
    pub(crate) fn record_stream_response(&self, name: &'static str, key: &[u8], sent_bytes: usize) {
        self.record_messages(name, key, Load { sent_bytes: sent_bytes as u64, ..Load::default() });
    }

    /// Records messages on a stream.
    pub(crate) fn record_messages(&self, name: &'static str, key: &[u8], load: Load) {
        let mut call = RecordedCall::new(name, None);
        call.set_key(key);
        call.received = load.received_bytes as usize;
        call.sent = load.sent_bytes as usize;
        self.recorder.record(&self.client, &[call], load);
    }
}

impl Recording<'_> {
    /// Returns the time at which the call arrived. Callers reuse this value because each clock read
    /// adds 0.25% to the cost of a read call.
    pub(crate) fn began(&self) -> Instant {
        self.call.began.unwrap_or_else(Instant::now)
    }

    /// Marks the call as finished and returns its end time. Later calls return the same time.
    pub(crate) fn end(&mut self) -> Instant {
        *self.ended.get_or_insert_with(Instant::now)
    }

    /// Marks the call as a read that the web console makes to refresh its page.
    pub(crate) const fn set_console(&mut self) {
        self.is_of_console = true;
    }

    /// Records the size and the first key of a call's single encoded request.
    pub(crate) fn set_request(&mut self, method: Method, request: &[u8]) {
        self.call.received = request.len();
        self.call.set_key(first_key(method, request).unwrap_or_default());
    }

    pub(crate) fn set_response(&mut self, response: &LazyMessage) {
        self.call.sent = response.len();
    }

    pub(crate) fn set_error(&mut self, status: &Status) {
        self.call.sent = 0;
        self.count.failed = 1;
        self.count.rejected = status.is_too_many_requests().into();
    }
}

impl Drop for Recording<'_> {
    fn drop(&mut self) {
        let ended = self.end();
        if self.is_of_console && self.etcd.recorder.omits_console_read(ended, &self.call) {
            return;
        }
        let calls = std::slice::from_ref(&self.call);
        self.etcd.recorder.record_at(ended, &self.etcd.client, calls, self.count);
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
            let one = Load { calls: 1, ..Load::default() };
            recorder.record_at(now, client, &[RecordedCall::new(name, None)], one);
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
        let (recorder, call) = (Recorder::new(epoch), RecordedCall::new("Range", None));
        for second in [0, 1] {
            let now = epoch + Duration::from_secs(second);
            assert_eq!((0..1000).filter(|_| recorder.omits_console_read(now, &call)).count(), 64);
        }
    }
}
