//! The server's side of a watch in etcd's API: the events that a watcher gets, and its position in the
//! history. The server and the simulator both run this code.
//!
//! A server reads all changes once, into [`RecentChanges`]. A watcher reads the changes after its [`Cursor`]
//! from there, or from [`Store::changes`] if it is further behind.

use std::collections::VecDeque;

use crate::Store;
use crate::command::txn::Keys;
use crate::mvcc::{KeyChange, Record};

/// Memory that a recent change takes in addition to its records.
const CHANGE_BYTES: usize = 64;

/// Bytes that a change counts for the size of a batch if it is not wanted, so that each search ends soon.
const SKIPPED_BYTES: usize = 16;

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
    /// Revision that was the compacted one when the watch began. As in etcd, its events have no replaced records,
    /// which belong to earlier revisions.
    pub compacted: u64,
}

/// Position of a watcher: the revision up to which all changes were sent, or none are wanted.
#[derive(Clone, Copy, Debug)]
pub struct Cursor(u64);

/// Events of whole revisions, and the revision up to which they are complete. An event has the replaced record only
/// if that is to be sent.
pub type EventBatch = (Vec<KeyChange>, u64);

/// The newest changes of all keys.
#[derive(Debug)]
pub struct RecentChanges {
    changes: VecDeque<KeyChange>,
    /// Revision after which `changes` is complete.
    after: u64,
    /// Revision up to which `changes` is complete.
    through: u64,
    bytes: usize,
    bytes_max: usize,
}

/// Returns the compacted revision, as etcd counts it: the oldest one whose changes can be watched.
#[must_use]
pub const fn compacted_revision(store: &Store) -> u64 {
    store.map.compacted()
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
    /// Returns the first batch of events for changes that are complete up to `through`. After `batch_bytes`, which
    /// must be above zero, it gets no further revision.
    #[must_use]
    pub fn events<'a>(
        &self,
        changes: impl IntoIterator<Item = &'a KeyChange>,
        through: u64,
        batch_bytes: usize,
    ) -> EventBatch {
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut last = 0;
        for change in changes {
            if bytes >= batch_bytes && change.revision() > last {
                return (events, last);
            }
            last = change.revision();
            if self.contains(&change.record) {
                let before = change.before.as_ref().filter(|_| self.has_previous).cloned();
                let before = before.filter(|_| last > self.compacted);
                let event = KeyChange { record: change.record.clone(), before };
                bytes += event.bytes();
                events.push(event);
            } else {
                bytes += SKIPPED_BYTES;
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
    pub const fn new(bytes_max: usize) -> Self {
        Self { changes: VecDeque::new(), after: 0, through: 0, bytes: 0, bytes_max }
    }

    /// Returns the revision up to which all changes were read; 0 before the first read.
    #[must_use]
    pub const fn through(&self) -> u64 {
        self.through
    }

    /// Adds the next changes, which are complete up to a revision. Removes the oldest revisions if there is no
    /// room for them.
    pub fn push(&mut self, changes: Vec<KeyChange>, through: u64) {
        for change in changes {
            self.bytes += change.bytes();
            self.changes.push_back(change);
        }
        self.through = through;
        while self.bytes > self.bytes_max {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        self.after = self.changes.front().map_or(self.through, KeyChange::revision);
        while let Some(change) = self.changes.pop_front_if(|change| change.revision() == self.after)
        {
            self.bytes -= change.bytes();
        }
    }

    /// Continues after a revision without the changes before it.
    pub fn restart(&mut self, after: u64) {
        self.changes.clear();
        self.through = after;
        self.after = after;
        self.bytes = 0;
    }

    /// Returns the first batch of events after a revision, or `None` if only the store has them: the recent changes begin
    /// later, or lack a replaced record that the watcher wants.
    #[must_use]
    pub fn read(
        &self,
        selection: &Selection,
        after: u64,
        batch_bytes: usize,
    ) -> Option<EventBatch> {
        if after < self.after {
            return None;
        }
        let first = self.changes.partition_point(|change| change.revision() <= after);
        let batch = selection.events(self.changes.range(first..), self.through, batch_bytes);
        let lacks_before =
            |event: &KeyChange| event.lacks_before() && event.revision() > selection.compacted;
        (!selection.has_previous || !batch.0.iter().any(lacks_before)).then_some(batch)
    }
}

impl KeyChange {
    fn revision(&self) -> u64 {
        self.record.mod_revision()
    }

    /// Returns the memory that the change takes, with its records.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let before = self.before.as_ref().map_or(0, |before| before.as_bytes().len());
        CHANGE_BYTES + self.record.as_bytes().len() + before
    }
}
