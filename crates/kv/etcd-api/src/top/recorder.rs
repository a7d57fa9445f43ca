//! Records the calls that one serving thread has handled in the last minute, for `raft top`.
//!
//! Each thread has its own recorder, so the lock is contended only while a report is being built.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use raftwright::internal::{KEY_BYTES, RecordedCall};
use raftwright_handlers::client_name::{ClientName, printable};
use raftwright_handlers::read::lazy_message::LazyMessage;
use raftwright_handlers::status::Status;

use super::ranking::Amount;
use super::report::{CallName, Calls, Load, SlowCall};
use crate::audit::Event;
use crate::method::Method;
use crate::services::Etcd;
use crate::services::request_limits::{find_field, first_key};
use crate::slow_calls::{CallDetails, SlowCalls};
use crate::{date_ms, locked};

/// How many seconds of call statistics are retained.
pub const SECONDS_MAX: u32 = 60;

/// The web console's own reads are left out of the statistics, up to this [weight](Amount::weight)
/// per thread and second. Load above this limit is recorded, because any client can claim to be the
/// console.
const CONSOLE_WEIGHT_MAX: u64 = 256 * 1024;

/// A response of at least this many bytes counts as in progress until it has been sent.
const LARGE_RESPONSE_BYTES: usize = 1 << 20;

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

/// A call to etcd's API that is in progress. When this guard is dropped, the call is recorded, checked
/// for slowness and audited, so that also happens to calls that the client cancels.
pub(crate) struct Recording<'a> {
    etcd: &'a Etcd,
    call: RecordedCall,
    count: Load,
    ended: Option<Instant>,
    is_of_console: bool,
    pub(crate) details: CallDetails,
    /// `false` if the call is slow by design, or if a [`Sending`] has taken over the check.
    may_be_slow: bool,
    /// The call's method and its line for the audit log, if it gets one.
    audit: Option<Box<(Method, Event)>>,
    /// The name for the audit log, if it is not that of the connection's client.
    pub(crate) audit_user: Option<String>,
}

/// A large response that is being sent. Its call is checked for slowness when this is dropped.
pub(crate) struct Sending {
    slow_calls: Arc<SlowCalls>,
    client: Arc<ClientName>,
    call: RecordedCall,
    details: CallDetails,
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.slow_calls.check(&self.client, &self.call, &self.details, Instant::now());
    }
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
        let mut recording = self.recording_of(RecordedCall::new(method.row().name, began));
        recording.may_be_slow = !method.is_slow_by_design() && !method.is_stream();
        if self.options.audit_log.as_ref().is_some_and(|log| log.includes(method.only_reads())) {
            recording.audit = Some(Box::new((method, Event::new(method.to_string()))));
        }
        recording
    }

    /// Starts recording a request that does not correspond to a gRPC method, such as `/version`.
    pub(crate) fn begin_recording_other(&self, name: &'static str) -> Recording<'_> {
        self.recording_of(RecordedCall::new(name, Some(Instant::now())))
    }

    fn recording_of(&self, call: RecordedCall) -> Recording<'_> {
        let count = Load { calls: 1, ..Load::default() };
        Recording {
            etcd: self,
            call,
            count,
            ended: None,
            is_of_console: false,
            details: CallDetails::default(),
            may_be_slow: false,
            audit: None,
            audit_user: None,
        }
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
        self.details.received = Some(Instant::now());
        if matches!(method, Method::Range | Method::RangeStream | Method::DeleteRange)
            && let Some(end) = find_field(request, 2)
        {
            self.details.range_end = end[..end.len().min(KEY_BYTES)].into();
        }

        let (Some(log), Some(audit)) = (&self.etcd.options.audit_log, &mut self.audit) else {
            return;
        };
        if !log.includes(audit.1.describe_request(method, request)) {
            self.audit = None;
        } else if method == Method::Authenticate {
            self.audit_user = Some(self.etcd.name_in_login(request));
        }
    }

    pub(crate) fn set_response(&mut self, response: &LazyMessage) {
        self.call.sent = response.len();
        if let Some((method, event)) = self.audit.as_deref_mut() {
            event.describe_response(*method, response.head());
        }
    }

    /// Notes that the response has begun. For a large one, returns a guard that its body must keep.
    pub(crate) fn begin_sending(&mut self) -> Option<Sending> {
        if let Some((method, event)) = self.audit.as_deref_mut()
            && method.is_stream()
        {
            event.set_result("ok");
        }
        if self.call.sent < LARGE_RESPONSE_BYTES || !std::mem::take(&mut self.may_be_slow) {
            return None;
        }
        Some(Sending {
            slow_calls: Arc::clone(&self.etcd.collector.slow_calls),
            client: Arc::clone(&self.etcd.client),
            call: self.call.clone(),
            details: CallDetails { responded: Some(self.end()), ..self.details.clone() },
        })
    }

    pub(crate) fn set_error(&mut self, status: &Status) {
        self.call.sent = 0;
        self.count.failed = 1;
        self.count.rejected = status.is_too_many_requests().into();
        self.details.error = Some(status.text.clone());
        if let Some((_, event)) = self.audit.as_deref_mut() {
            event.set_result(&status.text);
        }
    }
}

impl Drop for Recording<'_> {
    fn drop(&mut self) {
        let (ended, client) = (self.end(), &self.etcd.client);
        if self.may_be_slow {
            self.etcd.collector.slow_calls.check(client, &self.call, &self.details, ended);
        }
        if let (Some(log), Some(audit)) = (&self.etcd.options.audit_log, self.audit.take()) {
            log.add(self.audit_user.as_ref().unwrap_or(&client.user), &client.address, audit.1);
        }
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
