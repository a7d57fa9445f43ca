//! Checks the guarantees of etcd's watch API. Each guarantee is reported under its own checker
//! name, such as `watch ordered`.
//!
//! - `ordered`: events arrive in revision order. Within a revision, they arrive in the order of the
//!   operations.
//! - `unique`: no event is delivered twice.
//! - `atomic`: all events of a revision are in the same response.
//! - `reliable`: no event is missing, and every event is a change that really happened.
//! - `resumable`: a watch starts exactly at its start revision, unless that revision is compacted.
//! - `bookmarkable`: after a progress notification, the client has all events up to the
//!   notification's revision.
//! - `filter`: all events match the keys and the event types that the client requested.
//! - `prev_kv`: an event includes the key's previous record if the client requested it and the
//!   record is not compacted.
//! - `is_create`: an event's create revision equals its mod revision if, and only if, the key did
//!   not exist before.
//! - `kept`: a compaction does not cancel a watcher that has caught up, if the member has the memory.
//! - `liveness`: after the faults, every watcher catches up (`etcd/mod.rs`).
//!
//! The checker `authority` also checks that a watcher gets no event once its user has lost the keys.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftwright_core::Index;
use raftwright_handlers::messages::event::EventType;
use raftwright_handlers::messages::{Event, KeyValue};
use raftwright_handlers::{Code, Status};
use raftwright_store::watcher::WatchFilter;
use raftwright_store::{Record, RecordMeta};

use super::etcd_calls::is_unreadable;
use super::map::{MapModel, encode_record, selects_key};
use super::{Checkers, NamedCheckResult};
use crate::client::queue::{HUGE_VALUE_BYTES, LARGE_BATCH};
use crate::probes::Probe;

/// A revision counts as old once this many newer ones exist.
const OLD_REVISIONS: u64 = 20;

/// An event as a client receives it.
#[derive(Clone, Debug)]
struct WatchEvent {
    /// New record of the key.
    record: Record,
    /// The key's previous record.
    previous: Option<Record>,
}

impl From<&Event> for WatchEvent {
    fn from(event: &Event) -> Self {
        let record_of = |it: &KeyValue| {
            let meta = RecordMeta {
                create_revision: it.create_revision.cast_unsigned(),
                mod_revision: it.mod_revision.cast_unsigned(),
                version: it.version.cast_unsigned(),
                lease: it.lease.cast_unsigned(),
            };
            encode_record(&it.key, &it.value, meta)
        };
        let record = record_of(event.kv.as_ref().expect("an event has a key"));
        assert_eq!(record.is_deleted(), event.r#type() == EventType::Delete, "{event:?}");
        Self { record, previous: event.prev_kv.as_ref().map(record_of) }
    }
}

/// The request that created a watch, and everything that its client has received.
#[derive(Debug)]
pub(crate) struct WatchHistory {
    selection: WatchFilter,
    /// First revision that the client wants.
    start: u64,
    /// Revision of the last event or progress notification. Initially `start - 1`.
    known: u64,
    /// Revision of the last progress notification.
    progress: u64,
    /// Revision and key of each event, and whether it was a deletion.
    received: BTreeSet<(u64, Bytes, bool)>,
}

impl WatchHistory {
    /// Creates the history of a watch that starts at revision `start`. If `start` is 0, the watch
    /// starts after `newest`, the member's current revision.
    pub(crate) const fn new(selection: WatchFilter, start: u64, newest: u64) -> Self {
        let start = if start == 0 { newest + 1 } else { start };
        Self { selection, start, known: start - 1, progress: 0, received: BTreeSet::new() }
    }

    /// Returns the revision after which the client resumes the watch.
    pub(crate) const fn known_revision(&self) -> u64 {
        self.known
    }

    fn wants(&self, record: &Record) -> bool {
        let WatchFilter { keys, has_puts, has_deletions, .. } = &self.selection;
        selects_key(keys, record.key())
            && *if record.is_deleted() { has_deletions } else { has_puts }
    }

    /// Returns the events up to a revision that the client has not received.
    fn pending_events(&self, map: &MapModel, through: u64) -> Vec<Record> {
        let mut expected = map.expected_events(&self.selection.keys, self.known, through);
        expected.retain(|record| self.wants(record));
        expected
    }

    /// Checks a response, which must contain all remaining events up to revision `through`.
    fn check_response(
        &mut self,
        map: &MapModel,
        events: &[WatchEvent],
        through: u64,
    ) -> NamedCheckResult {
        for event in events {
            self.check_event(map, event)?;
        }
        let expected = self.pending_events(map, through);
        let records: Vec<Record> = events.iter().map(|event| event.record.clone()).collect();
        if records == expected {
            self.known = records.last().map_or(self.known, Record::mod_revision);
            return Ok(());
        }

        // Use the first missing event to determine which guarantee was violated.
        let has_revision = |revision| records.iter().any(|one| one.mod_revision() == revision);
        let checker =
            match expected.iter().find(|one| !records.contains(one)).map(Record::mod_revision) {
                Some(missing) if has_revision(missing) => "watch atomic",
                Some(missing) if missing == self.start => "watch resumable",
                None if records.len() == expected.len() => "watch ordered",
                _ => "watch reliable",
            };
        Err((
            checker,
            format!("received {records:?} up to revision {through}, expected {expected:?}"),
        ))
    }

    fn check_event(&mut self, map: &MapModel, event: &WatchEvent) -> NamedCheckResult {
        let WatchEvent { record, previous } = event;
        let (revision, key) = (record.mod_revision(), Bytes::copy_from_slice(record.key()));
        let before = map.record_before(record);
        // As in etcd, a watcher that lags gets no previous records for the compacted revision.
        let is_dropped = previous.is_none() && map.was_compacted_at(revision);
        let has_previous = self.selection.has_previous && !is_dropped;
        let (checker, what) = if !self.wants(record) {
            ("watch filter", "that does not match its filter")
        } else if revision < self.start {
            ("watch resumable", "from before its start revision")
        } else if !self.received.insert((revision, key, record.is_deleted())) {
            ("watch unique", "for the second time")
        } else if revision <= self.progress {
            ("watch bookmarkable", "after a progress notification that covers it")
        } else if revision < self.known {
            ("watch ordered", "after a newer event")
        } else if (record.create_revision() == revision) != before.is_none() {
            ("watch is_create", "with the wrong create revision")
        } else if previous.as_ref() != before.as_ref().filter(|_| has_previous) {
            ("watch prev_kv", "with the wrong previous record")
        } else {
            return Ok(());
        };
        Err((checker, format!("received {event:?} {what}; the previous record was {before:?}")))
    }
}

impl Checkers {
    /// Checks a response to a watcher, which must contain all remaining events up to revision
    /// `through`.
    pub(crate) fn check_watch_response(
        &mut self,
        watch: &mut WatchHistory,
        events: &[Event],
        through: u64,
    ) {
        let events = &Vec::from_iter(events.iter().map(WatchEvent::from));
        let is_unsorted = |pair: &[WatchEvent]| {
            let (one, next) = (&pair[0].record, &pair[1].record);
            one.mod_revision() == next.mod_revision() && one.key() > next.key()
        };
        self.probe_if(events.windows(2).any(is_unsorted), Probe::WatchOrderOfOperations);
        self.probe_extreme_events(events);
        if events.iter().any(|event| self.applied.map.is_end_of_lease(event.record.mod_revision()))
        {
            self.probe(Probe::WatchEndOfLease);
        }
        if let Err((checker, what)) = watch.check_response(&self.applied.map, events, through) {
            self.fail_watch(checker, watch, &what);
        }
    }

    /// Counts the probes for old revisions, large revisions, and values of extreme sizes.
    fn probe_extreme_events(&mut self, events: &[WatchEvent]) {
        let newest = self.map_revision();
        let revision = |event: &WatchEvent| event.record.mod_revision();
        for changes in events.chunk_by(|one, next| revision(one) == revision(next)) {
            let is_old = revision(&changes[0]) + OLD_REVISIONS <= newest;
            self.probe_if(is_old, Probe::WatchOldRevision);
            self.probe_if(changes.len() as u64 >= LARGE_BATCH, Probe::WatchLargeRevision);
        }
        for WatchEvent { record, .. } in events.iter().filter(|one| !one.record.is_deleted()) {
            self.probe_if(record.value().is_empty(), Probe::WatchEmptyValue);
            self.probe_if(record.value().len() >= HUGE_VALUE_BYTES, Probe::WatchHugeValue);
        }
    }

    /// Checks a progress notification. The client must have received all events up to this
    /// revision, and must not have seen a newer revision.
    pub(crate) fn check_watch_progress(&mut self, watch: &mut WatchHistory, revision: u64) {
        self.probe(Probe::WatchProgress);
        let missing = watch.pending_events(&self.applied.map, revision);
        if !missing.is_empty() || !(watch.known..=self.map_revision()).contains(&revision) {
            let what = format!(
                "received an invalid progress notification for revision {revision}; missing \
                 events: {missing:?}"
            );
            self.fail_watch("watch bookmarkable", watch, &what);
        }
        (watch.known, watch.progress) = (revision, revision);
    }

    /// Checks a watch that a member cancels because the history is compacted before the revision
    /// `compacted`. `must_be_kept` says that the member had the missing events in memory.
    pub(crate) fn check_watch_compacted(
        &mut self,
        watch: &WatchHistory,
        compacted: u64,
        must_be_kept: bool,
    ) {
        self.probe(Probe::WatchCompacted);
        let what = format!("was wrongly canceled with compact revision {compacted}");
        if watch.known + 1 >= compacted || !self.applied.map.was_compacted_at(compacted) {
            self.fail_watch("watch resumable", watch, &what);
        } else if must_be_kept {
            self.fail_watch("watch kept", watch, &what);
        }
    }

    /// Checks that the user with limited permissions was allowed to read the watched keys when the last
    /// of `events` had happened, and after the watch was requested at the index `requested_at`.
    pub(crate) fn check_watch_permission(
        &mut self,
        watch: &WatchHistory,
        events: &[Event],
        requested_at: Index,
    ) {
        let last = events.last().map_or(0, |event| WatchEvent::from(event).record.mod_revision());
        let since = requested_at.max(self.applied.map.index_of(last));
        if !self.authority.may_have_read(since, std::slice::from_ref(&watch.selection.keys)) {
            self.fail_watch(
                "authority",
                watch,
                &format!("received revision {last} without permission"),
            );
        }
    }

    /// Checks a watcher that was refused or canceled, for which only permissions are a reason.
    pub(crate) fn check_watch_denied(&mut self, reason: &str, is_limited: bool) {
        self.probe(Probe::WatchDenied);
        if !is_limited || !reason.contains("permission denied") {
            self.fail("watch reliable", format!("a watcher was canceled: {reason}"));
        }
    }

    /// Checks the error that has ended a watch stream. Clients resume only after `Unavailable`.
    pub(crate) fn check_watch_end(&mut self, status: &Status) {
        if is_unreadable(status) {
            self.check_unreadable(&format_args!("a watch ({status:?})"));
        } else if status.code != Code::Unavailable {
            self.fail("watch resumable", format!("a watch stream ended with {status:?}"));
        }
    }

    fn fail_watch(&mut self, checker: &'static str, watch: &WatchHistory, what: &str) {
        let WatchHistory { selection, start, known, .. } = watch;
        self.fail(
            checker,
            format!("a watch on {selection:?} (start revision {start}, now at {known}) {what}"),
        );
    }
}
