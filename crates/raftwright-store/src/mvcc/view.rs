//! Reads that do not hold up the store.

use std::io;

use bytes::Bytes;

use crate::command::refusal::Refusal;
use crate::command::txn::{Keys, Only, Range};
use crate::lsm::ReadMode;

use super::layers::{Layers, Version};
use super::{KeyChange, MvccMap, RECORD_BYTES, Record};

/// Number of keys that one batch visits at most.
pub const BATCH_KEYS: usize = 2048;

/// Bytes of records from files after which a batch takes no more.
pub const BATCH_BYTES: u64 = 1 << 20;

/// The keys and values at one revision, which another thread can read while the store goes on. A view copies
/// nothing: the store copies the nodes of its tree that it changes while a view exists, and the files never change.
#[derive(Debug)]
pub struct ReadView {
    revision: u64,
    /// Oldest revision that can be read.
    oldest: u64,
    compacted: u64,
    /// Only a view for older revisions has the history, which costs a pointer for each chunk since then.
    layers: Layers,
}

/// The first records of a range.
#[derive(Debug, Default)]
pub struct Batch {
    /// Records in the order of their keys. Unless the range asks for [`Only::All`], they may lack their values.
    pub records: Vec<Record>,
    /// Length of the value of each record, even if it lacks that. Empty for [`Only::All`], and for a view in memory.
    pub value_lengths: Vec<usize>,
    /// Key at which the rest of the range begins; `None` if there is no rest. The rest may have no records.
    pub next: Option<Bytes>,
    /// Number of keys that were visited, with those that did not exist at the revision.
    pub visited: usize,
    /// Bytes of the records that were read from files. The store does not share that memory.
    pub read_bytes: u64,
}

/// Reason why a read has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The revision is compacted, or in the future.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// A read with [`ReadMode::Fast`] has to be repeated with another one.
    #[error("the read needs the disk")]
    WouldBlock,
    /// A file is damaged, or cannot be read. Other members have the data.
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

impl From<ReadError> for Refusal {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Refused(refusal) => refusal,
            ReadError::WouldBlock | ReadError::Failed(_) => Self::Unreadable,
        }
    }
}

impl MvccMap {
    pub(crate) const fn is_in_memory(&self) -> bool {
        self.layers.is_in_memory()
    }

    pub(crate) fn read_view(&self, oldest_wanted: u64) -> ReadView {
        self.view_from(oldest_wanted.clamp(self.oldest_readable(), self.revision))
    }

    /// Returns a view for the changes after a revision, which may be compacted if this member still holds them.
    pub(crate) fn changes_view(&self, after: u64) -> Result<ReadView, Refusal> {
        if after < self.released_through {
            return Err(Refusal::Compacted { oldest: self.oldest });
        }
        Ok(self.view_from(after.min(self.revision)))
    }

    fn view_from(&self, oldest: u64) -> ReadView {
        ReadView {
            revision: self.revision,
            oldest,
            compacted: self.compacted(),
            layers: self.layers.copy_after(oldest),
        }
    }
}

impl ReadView {
    /// Returns the newest revision.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the [compacted revision](crate::watcher::compacted_revision).
    #[must_use]
    pub const fn compacted(&self) -> u64 {
        self.compacted
    }

    /// Returns `true` if the store shares all records that this view returns.
    #[must_use]
    pub const fn is_in_memory(&self) -> bool {
        self.layers.is_in_memory()
    }

    /// Returns the revision that a read names; 0 stands for the newest.
    const fn checked(&self, revision: u64) -> Result<u64, Refusal> {
        match revision {
            0 => Ok(self.revision),
            _ if revision > self.revision => Err(Refusal::Future { revision: self.revision }),
            _ if revision < self.oldest => Err(Refusal::Compacted { oldest: self.oldest }),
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

    /// Returns the number of some keys at a revision; 0 stands for the newest, at which it visits none of them.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn count(&self, keys: &Keys, revision: u64, mode: ReadMode) -> Result<u64, ReadError> {
        Ok(self.layers.count(keys, self.checked(revision)?, mode)?)
    }

    /// Returns the first records of a range, up to its limit. A batch visits at most [`BATCH_KEYS`] keys, and reads about
    /// [`BATCH_BYTES`] at most, so the caller can pause between two. The disk reads its records at the same time.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read(&self, range: &Range, mode: ReadMode) -> Result<Batch, ReadError> {
        let revision = self.checked(range.revision)?;
        let limit = if range.limit == 0 { usize::MAX } else { range.limit as usize };
        let mut batch = Batch::default();
        let mut unread = Vec::new();
        let measures = range.only != Only::All && !self.is_in_memory();
        let mut add = |batch: &mut Batch, version: Version<'_>| {
            if measures {
                let head_bytes = RECORD_BYTES + version.key().len();
                batch.value_lengths.push((version.size() as usize).saturating_sub(head_bytes));
            }
            match version {
                Version::InMemory(record) => batch.records.push(Record::clone(record)),
                Version::InFile(_, entry) => {
                    let head = version.without_value();
                    batch.read_bytes +=
                        if range.only == Only::All { entry.size.into() } else { head.size() };
                    unread
                        .extend((range.only == Only::All).then_some((batch.records.len(), entry)));
                    batch.records.push(head);
                }
            }
        };

        if let Keys::One(key) = &range.keys {
            batch.visited = 1;
            self.layers.get(key, revision, mode)?.into_iter().for_each(|it| add(&mut batch, it));
        } else {
            let mut scan = self.layers.scan(&range.keys, revision, mode)?;
            while batch.records.len() < limit
                && batch.visited < BATCH_KEYS
                && batch.read_bytes < BATCH_BYTES
            {
                let Some(step) = scan.next() else { break };
                batch.visited += 1;
                step?.into_iter().for_each(|it| add(&mut batch, it));
            }
            batch.next = scan.next_key().map(Bytes::copy_from_slice);
        }

        if unread.len() > 1 && mode != ReadMode::Fast {
            unread
                .iter()
                .try_for_each(|(_, entry)| self.layers.file_set().prefetch(entry, mode))?;
        }
        for (position, entry) in unread {
            batch.records[position] = self.layers.file_set().record(&entry, mode)?;
        }
        Ok(batch)
    }

    /// Like [`Store::changes`](crate::Store::changes). Without `wants_before`, a change may
    /// [lack](KeyChange::lacks_before) the record that it replaces.
    ///
    /// # Errors
    /// See [`ReadError`]. A revision that is too large for memory counts as compacted.
    pub fn changes(
        &self,
        keys: &Keys,
        after: u64,
        bytes_max: u64,
        wants_before: bool,
        mode: ReadMode,
    ) -> Result<(Vec<KeyChange>, u64), ReadError> {
        if after < self.oldest {
            return Err(Refusal::Compacted { oldest: self.oldest }.into());
        }
        self.layers.first_changes(keys, after..=self.revision, bytes_max, wants_before, mode)
    }
}
