//! The server side of a watch in etcd's API: selects the events for each watcher, and tracks the
//! watcher's position in the history. Both the server and the simulator run this code.
//!
//! A server reads each change from the store once, into a shared buffer called [`RecentChanges`]. A
//! watcher reads the changes after its [`WatchCursor`] from that buffer. If the watcher has fallen
//! behind the buffer, it reads from the store with a [`ChangeReader`] instead. If that reader would
//! have to scan the history, one scan serves all such watchers, through [`PastChanges`].
//!
//! For example, if the buffer contains revisions 91 to 100, a watcher whose cursor is at 95 gets
//! revisions 96 to 100 from the buffer. A watcher whose cursor is at 40 reads from the store until
//! it has reached revision 90.

use std::collections::VecDeque;

use crate::Store;
use crate::command::txn::Keys;
use crate::mvcc::{KeyChange, Record};

pub use super::key_set::KeySet;
pub use crate::mvcc::{ChangeBatch, ChangeLimits, ChangeReader};

/// Maximum number of blocks in [`PastChanges`], which looks at each of them for every read.
const BLOCKS_MAX: usize = 64;

/// Memory overhead of a buffered change in addition to its records, in bytes.
pub(crate) const CHANGE_BYTES: usize = 64;

/// Number of bytes that a filtered-out change counts toward the size of a batch. This bounds the
/// work per batch even if no change matches.
const SKIPPED_BYTES: usize = 16;

/// The filter and options of a watcher.
#[derive(Clone, Debug)]
pub struct WatchFilter {
    /// The watched keys.
    pub keys: Keys,
    /// Whether puts are reported.
    pub has_puts: bool,
    /// Whether deletions are reported.
    pub has_deletions: bool,
    /// Whether each event includes the key's previous record (etcd's `prev_kv`).
    pub has_previous: bool,
    /// The compacted revision at the time the watch was created. As in etcd, the events of this
    /// revision have no previous records, because those belong to earlier revisions.
    pub compacted: u64,
}

/// The position of a watcher in the history. Every change up to this revision has either been sent
/// or is not wanted.
#[derive(Clone, Copy, Debug)]
pub struct WatchCursor(u64);

/// The events of one or more whole revisions, and the revision up to which the list is complete. An
/// event includes the previous record only if that record should be sent.
pub type EventBatch = (Vec<KeyChange>, u64);

/// A size-limited buffer of the most recent changes to all keys.
#[derive(Debug)]
pub struct RecentChanges {
    changes: VecDeque<KeyChange>,
    /// The buffer contains all changes after this revision.
    after: u64,
    /// The buffer contains all changes up to and including this revision.
    through: u64,
    bytes: usize,
    bytes_max: usize,
}

/// The changes that one scan for many watchers has found in some consecutive revisions.
#[derive(Debug)]
pub struct Block {
    /// The scan's position before these changes, and its keys.
    reader: ChangeReader,
    through: u64,
    changes: Vec<KeyChange>,
    /// The positions in `changes`, sorted by key.
    by_key: Vec<usize>,
    bytes: usize,
}

/// A size-limited buffer of the [`Block`]s that were read most recently.
#[derive(Debug)]
pub struct PastChanges {
    blocks: VecDeque<Block>,
    bytes_max: usize,
}

/// Returns the compacted revision as etcd defines it: the oldest revision whose changes can still
/// be watched.
#[must_use]
pub const fn compacted_revision(store: &Store) -> u64 {
    store.map.compacted()
}

/// Returns `true` if the server may send a progress notification, which tells a client that it has
/// received all changes up to the revision `through`.
///
/// This requires that no changes are waiting to be sent (`has_unread`), and that the newest
/// revision that the client already knows (`known`) is not above `through`.
#[must_use]
pub fn allows_progress(through: u64, known: u64, has_unread: bool) -> bool {
    known <= through && !has_unread
}

impl WatchCursor {
    /// Creates the cursor for a watcher that wants the changes from the revision `start` onward. If
    /// `start` is 0, the watcher gets the changes after the revision `newest`.
    #[must_use]
    pub fn new(start: u64, newest: u64) -> Self {
        match start {
            0 => Self(newest),
            // Revision 1 is the empty store, which has no changes.
            start => Self((start - 1).max(1)),
        }
    }

    /// Returns the revision after which the watcher continues reading.
    #[must_use]
    pub const fn after(self) -> u64 {
        self.0
    }

    /// Records that the watcher has read all changes up to the revision `through`. The cursor never
    /// moves backward, because it may be ahead of this server's revision.
    pub fn advance(&mut self, through: u64) {
        self.0 = self.0.max(through);
    }
}

impl WatchFilter {
    /// Selects all puts and deletions of `keys`, without previous records.
    #[must_use]
    pub const fn of(keys: Keys) -> Self {
        Self { keys, has_puts: true, has_deletions: true, has_previous: false, compacted: 0 }
    }

    /// Filters `changes`, which must be complete up to the revision `through`, and returns the
    /// first batch of events.
    ///
    /// The batch ends at the first revision boundary after it has reached `batch_bytes`, which must
    /// be greater than zero.
    #[must_use]
    pub fn events<'a>(
        &self,
        changes: impl IntoIterator<Item = &'a KeyChange>,
        through: u64,
        batch_bytes: usize,
    ) -> EventBatch {
        assert!(batch_bytes > 0, "an empty batch would make no progress");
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
    /// Creates an empty buffer that uses at most `bytes_max` bytes of memory.
    #[must_use]
    pub const fn new(bytes_max: usize) -> Self {
        Self { changes: VecDeque::new(), after: 0, through: 0, bytes: 0, bytes_max }
    }

    /// Returns the revision up to which changes have been buffered, or 0 if none have been added
    /// yet.
    #[must_use]
    pub const fn through(&self) -> u64 {
        self.through
    }

    /// Appends the next changes, which must be complete up to the revision `through`. Evicts the
    /// oldest revisions while the buffer exceeds its size limit.
    pub fn push(&mut self, changes: Vec<KeyChange>, through: u64) {
        assert!(
            through >= self.through,
            "changes up to {through} follow those up to {}",
            self.through
        );
        for change in changes {
            self.bytes += change.bytes();
            self.changes.push_back(change);
        }
        self.through = through;
        while self.bytes > self.bytes_max {
            self.remove_oldest();
        }
    }

    /// Evicts the changes up to the revision `through`.
    pub fn remove_through(&mut self, through: u64) {
        while self.changes.front().is_some_and(|change| change.revision() <= through) {
            self.remove_oldest();
        }
    }

    /// Evicts all changes of the oldest buffered revision.
    fn remove_oldest(&mut self) {
        self.after = self.changes.front().map_or(self.through, KeyChange::revision);
        while let Some(change) = self.changes.pop_front_if(|change| change.revision() == self.after)
        {
            self.bytes -= change.bytes();
        }
    }

    /// Empties the buffer, and continues with the changes after the revision `after`.
    pub fn restart(&mut self, after: u64) {
        self.changes.clear();
        self.through = after;
        self.after = after;
        self.bytes = 0;
    }

    /// Returns the first batch of events after the revision `after`.
    ///
    /// Returns `None` if the caller must read from the store instead: either the buffer starts at a
    /// later revision, or it lacks a previous record that the watcher wants.
    #[must_use]
    pub fn read(
        &self,
        selection: &WatchFilter,
        after: u64,
        batch_bytes: usize,
    ) -> Option<EventBatch> {
        assert!(self.after <= self.through, "the buffer begins after its end");
        if after < self.after {
            return None;
        }
        let first = self.changes.partition_point(|change| change.revision() <= after);
        let batch = selection.events(self.changes.range(first..), self.through, batch_bytes);
        let lacks_before =
            |event: &KeyChange| event.lacks_before() && event.revision() > selection.compacted;
        if selection.has_previous && batch.0.iter().any(lacks_before) {
            return None;
        }
        Some(batch)
    }
}

impl Block {
    /// Wraps the batch that a [scanning](ChangeReader::scanning) `reader` has returned. Returns
    /// `None` if the batch does not consist of one or more whole revisions.
    #[must_use]
    pub fn new(reader: ChangeReader, batch: ChangeBatch) -> Option<Self> {
        let through = batch.rest.after();
        if !batch.is_whole() || through == reader.after() {
            return None;
        }
        let changes = batch.changes;
        let mut by_key: Vec<usize> = (0..changes.len()).collect();
        by_key.sort_unstable_by_key(|at| changes[*at].record.key());
        let bytes = changes.iter().map(KeyChange::bytes).sum();
        Some(Self { reader, through, changes, by_key, bytes })
    }

    /// Returns the last revision in the block.
    #[must_use]
    pub const fn through(&self) -> u64 {
        self.through
    }

    /// Returns `true` if the block has everything that a watcher needs right after `after`.
    fn serves(&self, selection: &WatchFilter, after: u64) -> bool {
        let filter = &self.reader.filter;
        (self.reader.after()..self.through).contains(&after)
            && filter.keys.covers(&selection.keys)
            && (!selection.has_previous || filter.previous.covers(&selection.keys))
    }

    fn read(&self, selection: &WatchFilter, after: u64, batch_bytes: usize) -> EventBatch {
        assert!(after < self.through, "the block has no changes after revision {after}");
        let key = |at: &usize| self.changes[*at].record.key();
        let keys = &selection.keys;
        let later = &self.by_key[self.by_key.partition_point(|at| key(at) < keys.first())..];
        let of_keys = &later[..later.partition_point(|at| !keys.is_before(key(at)))];
        let first = self.changes.partition_point(|change| change.revision() < after + 1);
        // Sorting pays off only for a watcher that wants few of the changes.
        if of_keys.len() > self.changes.len() / 8 {
            return selection.events(&self.changes[first..], self.through, batch_bytes);
        }
        let mut wanted: Vec<usize> = of_keys.iter().copied().filter(|at| *at >= first).collect();
        wanted.sort_unstable();
        selection.events(wanted.iter().map(|at| &self.changes[*at]), self.through, batch_bytes)
    }
}

impl PastChanges {
    /// Creates an empty buffer that uses at most `bytes_max` bytes of memory, or one block.
    #[must_use]
    pub const fn new(bytes_max: usize) -> Self {
        Self { blocks: VecDeque::new(), bytes_max }
    }

    /// Returns the memory that the changes use, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.blocks.iter().map(|block| block.bytes).sum()
    }

    /// Adds a block, and evicts the oldest ones to make room.
    pub fn push(&mut self, block: Block) {
        while self.bytes() > self.bytes_max.saturating_sub(block.bytes)
            || self.blocks.len() == BLOCKS_MAX
        {
            self.blocks.pop_front();
        }
        self.blocks.push_back(block);
    }

    /// Removes all blocks.
    pub fn clear(&mut self) {
        self.blocks.clear();
    }

    /// Returns the first batch of events after the revision `after`, or `None` if no block has it.
    #[must_use]
    pub fn read(
        &self,
        selection: &WatchFilter,
        after: u64,
        batch_bytes: usize,
    ) -> Option<EventBatch> {
        let block = self.blocks.iter().rfind(|block| block.serves(selection, after))?;
        Some(block.read(selection, after, batch_bytes))
    }
}

impl KeyChange {
    fn revision(&self) -> u64 {
        self.record.mod_revision()
    }

    /// Returns the memory that the change uses, including its records, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let before = self.before.as_ref().map_or(0, |before| before.as_bytes().len());
        CHANGE_BYTES + self.record.as_bytes().len() + before
    }
}
