//! Read views: consistent, read-only copies of the key-value store, which other threads can read
//! without blocking writes.

use std::io;

use bytes::Bytes;

use crate::command::rejection::StoreRejection;
use crate::command::txn::{Keys, Only, Range};
use crate::lsm::ReadMode;

use super::layers::{Layers, Version};
use super::{MvccMap, RECORD_BYTES, Record};

/// Maximum number of keys that one [`Batch`] visits.
pub const BATCH_KEYS: usize = 2048;

/// Maximum size in bytes of the records that [`ReadView::read`] returns, unless there is only one.
pub const BATCH_BYTES: u64 = 1 << 20;

/// The keys and values as of one revision. Another thread can read the view while the store
/// continues to apply commands.
///
/// Creating a view copies no records. The store's in-memory tree is copy-on-write, and its files
/// are immutable.
#[derive(Debug)]
pub struct ReadView {
    revision: u64,
    /// The oldest revision that this view can read.
    oldest: u64,
    /// The view has the changes after this revision, which is `oldest` or the one before it.
    pub(super) changes_after: u64,
    compacted: u64,
    memtable_bytes: u64,
    /// See [`MvccMap::instance`].
    pub(super) instance: u64,
    /// Includes those changes, at the cost of one pointer per chunk of changes. A view
    /// of only the newest revision needs no history.
    pub(super) layers: Layers,
}

/// The first records of a range, as returned by [`ReadView::read`].
#[derive(Debug, Default)]
pub struct Batch {
    /// The records in key order. They have values only if the range asks for [`Only::All`].
    pub records: Vec<Record>,
    /// The length in bytes of each omitted value. Empty for [`Only::All`].
    pub value_lengths: Vec<usize>,
    /// The key at which to continue reading, or `None` if the range is finished. The rest of the
    /// range may turn out to have no records.
    pub next: Option<Bytes>,
    /// Number of keys visited, including those that did not exist at the revision.
    pub visited: usize,
    /// Total size of `records` in bytes.
    pub bytes: u64,
    /// The part of `bytes` that had to be read from the files.
    pub read_bytes: u64,
    /// `true` if the batch ended because the next record would have exceeded its size limit.
    pub is_full: bool,
}

/// The reason why a read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The requested revision is compacted or in the future.
    #[error(transparent)]
    Rejected(#[from] StoreRejection),
    /// The read cannot be completed in [`ReadMode::Fast`]. Retry it in another mode.
    #[error("the read would block on disk I/O")]
    WouldBlock,
    /// A file on this member is corrupt or cannot be read. The data is still available from other
    /// members.
    #[error("{0}")]
    Failed(String),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::WouldBlock => Self::WouldBlock,
            _ => Self::Failed(error.to_string()),
        }
    }
}

impl From<ReadError> for StoreRejection {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Rejected(rejection) => rejection,
            ReadError::WouldBlock | ReadError::Failed(_) => Self::Unreadable,
        }
    }
}

impl MvccMap {
    /// Returns a view that can be read at `oldest_wanted` and later revisions, as far as they are
    /// not compacted.
    pub(crate) fn read_view(&self, oldest_wanted: u64) -> ReadView {
        self.view_from(oldest_wanted.clamp(self.oldest_readable(), self.revision))
    }

    /// Returns a view for reading the changes after the revision `after`. This works even for
    /// compacted changes, as long as this member still holds them for its watchers.
    pub(crate) fn changes_view(&self, after: u64) -> Result<ReadView, StoreRejection> {
        if after < self.changes_released_through() {
            return Err(StoreRejection::Compacted { oldest: self.oldest });
        }
        Ok(self.view_from(after.min(self.revision)))
    }

    fn view_from(&self, after: u64) -> ReadView {
        self.assert_revisions();
        assert!(after <= self.revision, "a view would begin in the future");
        ReadView {
            revision: self.revision,
            oldest: after.max(self.released_through),
            changes_after: after,
            compacted: self.compacted(),
            memtable_bytes: self.unflushed_bytes(),
            instance: self.instance,
            layers: self.layers.copy_after(after),
        }
    }
}

impl ReadView {
    /// Returns the newest revision in this view.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the [compacted revision](crate::watcher::compacted_revision).
    #[must_use]
    pub const fn compacted(&self) -> u64 {
        self.compacted
    }

    /// Returns the oldest revision that this view can read.
    #[must_use]
    pub const fn oldest(&self) -> u64 {
        self.oldest
    }

    /// Returns the size in bytes of the memtables that this view keeps alive.
    #[must_use]
    pub const fn memtable_bytes(&self) -> u64 {
        self.memtable_bytes
    }

    /// Checks that this view can read `revision`, and resolves 0 to the newest revision.
    const fn checked(&self, revision: u64) -> Result<u64, StoreRejection> {
        match revision {
            0 => Ok(self.revision),
            _ if revision > self.revision => {
                Err(StoreRejection::Future { revision: self.revision })
            }
            _ if revision < self.oldest => Err(StoreRejection::Compacted { oldest: self.oldest }),
            _ => Ok(revision),
        }
    }

    /// Returns the record of a key at the newest revision.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get(&self, key: &[u8], mode: ReadMode) -> Result<Option<Record>, ReadError> {
        Ok(self.layers.get_record(key, self.revision, mode)?)
    }

    /// Counts the keys in `keys` that exist at `revision`, where 0 means the newest revision.
    /// Counting at the newest revision does not visit the keys.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn count(&self, keys: &Keys, revision: u64, mode: ReadMode) -> Result<u64, ReadError> {
        let revision = self.checked(revision)?;
        if revision == self.revision && *keys == Keys::ALL {
            // The estimate is exact for all keys. It reads no file, so it works even if one is corrupt.
            return Ok(self.layers.estimate_count(keys));
        }
        Ok(self.layers.count(keys, revision, mode)?)
    }

    /// Returns the first records of a range, up to the range's limit.
    ///
    /// One call visits at most [`BATCH_KEYS`] keys and returns at most [`BATCH_BYTES`] or a single
    /// record, so the caller can yield between batches. Continue at [`Batch::next`]. The disk reads
    /// of one batch overlap.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read(&self, range: &Range, mode: ReadMode) -> Result<Batch, ReadError> {
        self.read_batch(range, BATCH_BYTES, true, mode)
    }

    /// Like [`Self::read`], but returns at most `bytes_max`. It loads no value beyond that limit,
    /// even if the batch then has no records. Without values, the first record is always returned.
    /// The batch ends early once it has read [`BATCH_BYTES`] from the files.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read_within(
        &self,
        range: &Range,
        bytes_max: u64,
        mode: ReadMode,
    ) -> Result<Batch, ReadError> {
        self.read_batch(range, bytes_max, range.only != Only::All, mode)
    }

    fn read_batch(
        &self,
        range: &Range,
        bytes_max: u64,
        takes_first: bool,
        mode: ReadMode,
    ) -> Result<Batch, ReadError> {
        let revision = self.checked(range.revision)?;
        let limit = if range.limit == 0 { usize::MAX } else { range.limit as usize };
        let mut batch = Batch::default();
        // Values that are not cached are read at the end. `unread` lists their positions in the
        // batch and their index entries.
        let mut unread = Vec::new();
        let mut add = |batch: &mut Batch, version: Version<'_>| -> io::Result<()> {
            let head_bytes = (RECORD_BYTES + version.key().len()) as u64;
            let bytes = if range.only == Only::All { version.size() } else { head_bytes };
            batch.is_full =
                batch.bytes + bytes > bytes_max && !(takes_first && batch.records.is_empty());
            if batch.is_full || batch.read_bytes >= BATCH_BYTES {
                batch.next = Some(Bytes::copy_from_slice(version.key()));
                return Ok(());
            }
            batch.bytes += bytes;
            let record = match &version {
                _ if range.only != Only::All => {
                    batch.value_lengths.push(version.size().saturating_sub(head_bytes) as usize);
                    version.without_value()
                }
                Version::InMemory(record) => Record::clone(record),
                Version::InFile(_, entry) => match self.layers.files.cached_record(entry.rev) {
                    Some(record) => record,
                    None if mode == ReadMode::Fast => {
                        batch.read_bytes += bytes;
                        self.layers.files.load_record(version.key(), entry)?
                    }
                    None => {
                        batch.read_bytes += bytes;
                        unread.push((batch.records.len(), *entry));
                        version.without_value()
                    }
                },
            };
            batch.records.push(record);
            Ok(())
        };

        if let Keys::One(key) = &range.keys {
            batch.visited = 1;
            if let Some(version) = self.layers.get(key, revision, mode)? {
                add(&mut batch, version)?;
            }
        } else {
            let mut scan = self.layers.scan(&range.keys, revision, mode)?;
            while batch.records.len() < limit && batch.visited < BATCH_KEYS && batch.next.is_none()
            {
                let Some(step) = scan.next_borrowed() else { break };
                batch.visited += 1;
                if let Some(version) = step? {
                    add(&mut batch, version)?;
                }
            }
            if batch.next.is_none() {
                batch.next = scan.next_key().map(Bytes::copy_from_slice);
            }
        }

        assert!(batch.records.len() <= limit, "a batch exceeds its limit");
        assert!(batch.next.is_some() || !batch.is_full, "a full batch must say where to continue");
        assert!(unread.is_empty() || mode != ReadMode::Fast, "a fast read would wait for the disk");

        // Start all disk reads before waiting for the first, so that they overlap.
        if unread.len() > 1 {
            for (_, entry) in &unread {
                self.layers.files.prefetch(entry, mode)?;
            }
        }
        for (position, entry) in unread {
            let record = &mut batch.records[position];
            *record = self.layers.files.record(record.key(), &entry, mode)?;
        }
        Ok(batch)
    }
}
