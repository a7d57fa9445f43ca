//! The guarantees of a watch in etcd's API. Each is a checker of its own, such as `watch ordered`.
//!
//! - ordered: events come in the order of their revisions, and within one in the order of the operations.
//! - unique: no event comes twice.
//! - atomic: all events of a revision are in one response.
//! - reliable: no event is missing, and each one is a change that happened.
//! - resumable: a watch begins exactly at its start revision, unless that is compacted.
//! - bookmarkable: after a progress notification, the client has all events up to its revision.
//! - filter: all events have the keys and the kind that the client asked for.
//! - prev_kv: an event has the replaced record if the client asked for it and it is not compacted.
//! - is_create: the revisions of an event show a creation exactly if the key did not exist.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftwright_core::Index;
use raftwright_store::Record;
use raftwright_store::watcher::Selection;

use super::map::{MapModel, selects_key};
use super::{Checkers, NamedCheckResult};
use crate::probes::Probe;

/// An event as a client receives it.
#[derive(Clone, Debug)]
pub(crate) struct WatchEvent {
    /// New record of the key.
    pub record: Record,
    /// Replaced record.
    pub previous: Option<Record>,
}

/// The request that created a watch, and everything that its client has received.
#[derive(Debug)]
pub(crate) struct WatchHistory {
    selection: Selection,
    /// First revision that the client wants.
    start: u64,
    /// Revision of the last event or progress notification; at first the one before `start`.
    known: u64,
    /// Revision of the last progress notification.
    progress: u64,
    /// Revision and key of each event.
    received: BTreeSet<(u64, Bytes)>,
}

impl WatchHistory {
    /// Begins the history of a watch from the revision `start` on. If that is 0, the watch begins after
    /// `newest`, the revision of the member.
    pub(crate) const fn new(selection: Selection, start: u64, newest: u64) -> Self {
        let start = if start == 0 { newest + 1 } else { start };
        Self { selection, start, known: start - 1, progress: 0, received: BTreeSet::new() }
    }

    /// Returns the revision after which the client resumes the watch.
    pub(crate) const fn known_revision(&self) -> u64 {
        self.known
    }

    fn wants(&self, record: &Record) -> bool {
        let Selection { keys, has_puts, has_deletions, .. } = &self.selection;
        selects_key(keys, record.key())
            && *if record.is_deleted() { has_deletions } else { has_puts }
    }

    /// Returns the events up to a revision that the client has not received.
    fn due_events(&self, map: &MapModel, through: u64) -> Vec<Record> {
        let mut due = map.expected_events(&self.selection.keys, self.known, through);
        due.retain(|record| self.wants(record));
        due
    }

    /// Checks a response, which must have all remaining events up to the revision `through`.
    fn check_response(
        &mut self,
        map: &MapModel,
        events: &[WatchEvent],
        through: u64,
    ) -> NamedCheckResult {
        events.iter().try_for_each(|event| self.check_event(map, event))?;
        let due = self.due_events(map, through);
        let records: Vec<Record> = events.iter().map(|event| event.record.clone()).collect();
        if records == due {
            self.known = records.last().map_or(self.known, Record::mod_revision);
            return Ok(());
        }
        let has_revision = |revision| records.iter().any(|one| one.mod_revision() == revision);
        let checker = match due.iter().find(|one| !records.contains(one)).map(Record::mod_revision)
        {
            Some(missing) if has_revision(missing) => "watch atomic",
            Some(missing) if missing == self.start => "watch resumable",
            None if records.len() == due.len() => "watch ordered",
            _ => "watch reliable",
        };
        Err((checker, format!("gets {records:?} up to {through}, and not {due:?}")))
    }

    fn check_event(&mut self, map: &MapModel, event: &WatchEvent) -> NamedCheckResult {
        let WatchEvent { record, previous } = event;
        let (revision, key) = (record.mod_revision(), Bytes::copy_from_slice(record.key()));
        let before = map.record_before(&key, revision);
        let has_previous = self.selection.has_previous && revision > self.selection.compacted;
        let (checker, what) = if !self.wants(record) {
            ("watch filter", "which it did not ask for")
        } else if revision < self.start {
            ("watch resumable", "which is before its start")
        } else if !self.received.insert((revision, key)) {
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
        Err((checker, format!("gets {event:?} {what}; the key was {before:?}")))
    }
}

impl Checkers {
    /// Checks a response to a watcher, which must have all remaining events up to the revision `through`.
    pub(crate) fn check_watch_response(
        &mut self,
        watch: &mut WatchHistory,
        events: &[WatchEvent],
        through: u64,
    ) {
        let is_unsorted = |pair: &[WatchEvent]| {
            let (one, next) = (&pair[0].record, &pair[1].record);
            one.mod_revision() == next.mod_revision() && one.key() > next.key()
        };
        self.probe_if(events.windows(2).any(is_unsorted), Probe::WatchOrderOfOperations);
        if events.iter().any(|event| self.applied.map.is_end_of_lease(event.record.mod_revision()))
        {
            self.probe(Probe::WatchEndOfLease);
        }
        if let Err((checker, what)) = watch.check_response(&self.applied.map, events, through) {
            self.fail_watch(checker, watch, &what);
        }
    }

    /// Checks a progress notification: the client has all events up to this revision, and knows no newer one.
    pub(crate) fn check_watch_progress(&mut self, watch: &mut WatchHistory, revision: u64) {
        self.probe(Probe::WatchProgress);
        let missing = watch.due_events(&self.applied.map, revision);
        if !missing.is_empty() || !(watch.known..=self.map_revision()).contains(&revision) {
            let what = format!("is told the progress {revision}, and lacks {missing:?}");
            self.fail_watch("watch bookmarkable", watch, &what);
        }
        (watch.known, watch.progress) = (revision, revision);
    }

    /// Checks a watch that a member cancels after the entry `applied`: its next revision is compacted, and
    /// `compacted` is the first one that is not.
    pub(crate) fn check_watch_compacted(
        &mut self,
        watch: &WatchHistory,
        compacted: u64,
        applied: Index,
    ) {
        self.probe(Probe::WatchCompacted);
        let oldest = self.applied.map.oldest_revision(applied);
        if watch.known >= oldest || compacted != oldest + 1 {
            let what = format!("is compacted at {compacted}; the history begins after {oldest}");
            self.fail_watch("watch resumable", watch, &what);
        }
    }

    /// Checks a feed that finds the changes after a revision compacted. Only a state from a snapshot may lack them.
    pub(crate) fn check_missed_changes(&mut self, after: u64, restored_revision: u64) {
        self.probe(Probe::FeedCompacted);
        if restored_revision == 0 {
            self.fail("watch reliable", format!("a feed misses the changes after {after}"));
        }
    }

    fn fail_watch(&mut self, checker: &'static str, watch: &WatchHistory, what: &str) {
        let WatchHistory { selection, start, known, .. } = watch;
        self.fail(
            checker,
            format!("a watch of {selection:?} from {start}, now at {known}, {what}"),
        );
    }
}
