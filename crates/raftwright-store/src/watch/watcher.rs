//! The server's side of a watch in etcd's API: the events that a watcher gets, and its position in the
//! history. The server and the simulator both run this code.
//!
//! A server reads all changes once, into [`RecentChanges`]. A watcher reads the changes after its [`Cursor`]
//! from there, or from [`Store::changes`] if it is further behind.

use std::borrow::Borrow;
use std::collections::VecDeque;
use std::sync::OnceLock;

use bytes::Bytes;

use crate::Store;
use crate::command::txn::Keys;
use crate::map::{KeyChange, Record};

/// Memory that a recent change takes in addition to its records.
const CHANGE_BYTES: usize = 256;

/// Changes that a watcher wants.
#[derive(Clone, Debug)]
pub struct Selection {
    /// Keys that are watched.
    pub keys: Keys,
    /// Puts are reported.
    pub has_puts: bool,
    /// Deletions are reported.
    pub has_deletions: bool,
    /// The events contain the replaced record.
    pub has_previous: bool,
}

/// Position of a watcher: the revision up to which all changes were sent, or none are wanted.
#[derive(Clone, Copy, Debug)]
pub struct Cursor(u64);

/// Encoding of events, and the size of their batches.
#[derive(Clone, Copy, Debug)]
pub struct EventFormat {
    /// Encodes the event for a new record, with the replaced record if that is to be sent.
    pub encode: fn(&Record, Option<&Record>) -> Bytes,
    /// Bytes of events after which a batch gets no further revision. Must be above zero.
    pub batch_bytes: usize,
}

/// Encoded events of whole revisions, and the revision up to which they are complete.
pub type EventBatch = (Vec<Bytes>, u64);

/// The newest changes of all keys. Their events are encoded once for all watchers.
#[derive(Debug)]
pub struct RecentChanges {
    format: EventFormat,
    changes: VecDeque<Change>,
    /// Revision after which `changes` is complete.
    after: u64,
    /// Revision up to which `changes` is complete.
    through: u64,
    bytes: usize,
    bytes_max: usize,
}

/// A change with its events.
#[derive(Debug)]
struct Change {
    change: KeyChange,
    event: OnceLock<Bytes>,
    event_with_previous: OnceLock<Bytes>,
}

/// Returns the compacted revision, as etcd counts it: the oldest one whose changes can be watched.
#[must_use]
pub const fn compacted_revision(store: &Store) -> u64 {
    match store.oldest_revision() {
        1 => store.flags.compacted,
        oldest => oldest + 1,
    }
}

/// Returns `true` if a client may be told that it has all changes up to the revision `through`. It must have
/// no unread changes, and must not know a newer revision.
#[must_use]
pub fn allows_progress(through: u64, known: u64, has_unread: bool) -> bool {
    known <= through && !has_unread
}

impl Cursor {
    /// Returns the position of a watcher that wants the changes from the revision `start` on. If that is 0, it
    /// wants those after `newest`.
    #[must_use]
    pub fn new(start: u64, newest: u64) -> Self {
        match start {
            0 => Self(newest),
            // Revision 1 is the empty store. It has no changes.
            start => Self((start - 1).max(1)),
        }
    }

    /// Returns the revision after which the watcher reads on.
    #[must_use]
    pub const fn after(self) -> u64 {
        self.0
    }

    /// Records that the watcher has no unread changes up to a revision. The cursor never goes back: it may be
    /// ahead of this server.
    pub fn advance(&mut self, through: u64) {
        self.0 = self.0.max(through);
    }
}

impl Selection {
    /// Returns the first batch of events for changes from [`Store::changes`], which are complete up to `through`.
    #[must_use]
    pub fn events(&self, changes: Vec<KeyChange>, through: u64, format: EventFormat) -> EventBatch {
        self.first_batch(changes.into_iter().map(Change::from), through, format)
    }

    fn first_batch(
        &self,
        changes: impl Iterator<Item = impl Borrow<Change>>,
        through: u64,
        format: EventFormat,
    ) -> EventBatch {
        let (mut events, mut bytes, mut last) = (Vec::new(), 0, 0);
        for change in changes {
            let change = change.borrow();
            if bytes >= format.batch_bytes && change.revision() > last {
                return (events, last);
            }
            if self.contains(&change.change.record) {
                let event = change.event(self.has_previous, format);
                bytes += event.len();
                last = change.revision();
                events.push(event.clone());
            }
        }
        (events, through)
    }

    fn contains(&self, record: &Record) -> bool {
        let is_wanted = if record.is_deleted() { self.has_deletions } else { self.has_puts };
        is_wanted && self.keys.contains(record.key())
    }
}

impl RecentChanges {
    /// Creates an empty list, which takes at most `bytes_max` bytes of memory.
    #[must_use]
    pub const fn new(format: EventFormat, bytes_max: usize) -> Self {
        Self { format, changes: VecDeque::new(), after: 0, through: 0, bytes: 0, bytes_max }
    }

    /// Returns the revision up to which all changes were read; 0 before the first read.
    #[must_use]
    pub const fn through(&self) -> u64 {
        self.through
    }

    /// Adds the next changes, which are complete up to a revision. Removes the oldest revisions if there is no
    /// room for them.
    pub fn push(&mut self, changes: Vec<KeyChange>, through: u64) {
        for change in changes.into_iter().map(Change::from) {
            self.bytes += change.bytes();
            self.changes.push_back(change);
        }
        self.through = through;
        while self.bytes > self.bytes_max {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        self.after = self.changes.front().map_or(self.through, Change::revision);
        while let Some(change) = self.changes.pop_front_if(|change| change.revision() == self.after)
        {
            self.bytes -= change.bytes();
        }
    }

    /// Continues after a revision without the changes before it.
    pub fn restart(&mut self, after: u64) {
        self.changes.clear();
        (self.through, self.after, self.bytes) = (after, after, 0);
    }

    /// Returns the first batch of events after a revision, or `None` if the recent changes begin later.
    #[must_use]
    pub fn read(&self, selection: &Selection, after: u64) -> Option<EventBatch> {
        if after < self.after {
            return None;
        }
        let first = self.changes.partition_point(|change| change.revision() <= after);
        Some(selection.first_batch(self.changes.range(first..), self.through, self.format))
    }
}

impl From<KeyChange> for Change {
    fn from(change: KeyChange) -> Self {
        Self { change, event: OnceLock::new(), event_with_previous: OnceLock::new() }
    }
}

impl Change {
    fn revision(&self) -> u64 {
        self.change.record.mod_revision()
    }

    /// Returns the memory that the change may take, with its encoded events.
    fn bytes(&self) -> usize {
        let KeyChange { record, before } = &self.change;
        let before = before.as_ref().map_or(0, |before| before.as_bytes().len());
        CHANGE_BYTES + 3 * record.as_bytes().len() + 2 * before
    }

    fn event(&self, has_previous: bool, format: EventFormat) -> &Bytes {
        let KeyChange { record, before } = &self.change;
        let previous = before.as_ref().filter(|_| has_previous);
        let encoded = if previous.is_some() { &self.event_with_previous } else { &self.event };
        encoded.get_or_init(|| (format.encode)(record, previous))
    }
}
