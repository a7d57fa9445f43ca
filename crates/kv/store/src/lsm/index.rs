//! The index, which maps each version of a key to the revision of its record. It consists of sorted
//! runs that are arranged in levels.
//!
//! ```text
//! level 0    [a ......... z]  [c ....... x]              one sorted run per flush
//! level 1
//! ...
//! level 5    [a ..... m] [n ..... z]                     a tenth of level 6
//! level 6    [a..c] [d..f] [g..k] [l..p] [q..u] [v..z]
//! ```
//!
//! LSM compaction only moves entries down. The versions of a key are therefore ordered by level,
//! and a lookup can stop at the first run that has the key.

use std::io;
use std::sync::Arc;

use raftwright_replica::ListedFile;

use super::index_entry::newest_at;
use super::index_file::IndexFile;
use super::sorted_run::SortedRun;
use super::sstable::{KeyHash, SsTable, Summary};
use super::varint::{put_varint, take_varint};
use super::{IndexEntry, MergeIterator, ReadMode};
use crate::Keys;

/// Number of levels below level 0.
pub(super) const LEVELS: usize = 6;

/// Position of the deepest level in [`Index::levels`].
pub(super) const BOTTOM: usize = LEVELS - 1;

/// Upper estimate for the disk space of a tombstone apart from its key: its index entry, and its
/// record after compression.
const TOMBSTONE_BYTES: u64 = 32;

#[derive(Clone, Debug, Default)]
pub(crate) struct Index {
    /// Level 0: the sorted runs of the recent flushes, oldest first.
    pub(super) flushed: Vec<SortedRun>,
    /// The other levels, from the top to the bottom. Any of them may be empty.
    pub(super) levels: [SortedRun; LEVELS],
}

impl Index {
    /// Returns all sorted runs, oldest first.
    pub(super) fn runs(&self) -> impl DoubleEndedIterator<Item = &SortedRun> {
        self.levels.iter().rev().chain(&self.flushed)
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &Arc<IndexFile>> {
        self.runs().flat_map(|run| &run.files)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files().next().is_none()
    }

    /// Returns the number of entries, including those that LSM compaction has not dropped yet.
    pub(crate) fn entries(&self) -> u64 {
        self.files().map(|file| file.entries()).sum()
    }

    /// Returns the total size of the files in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.runs().map(SortedRun::bytes).sum()
    }

    /// Adds the sorted run of a flush.
    pub(super) fn push_flushed(&mut self, run: SortedRun) {
        if !run.files.is_empty() {
            self.flushed.push(run);
        }
    }

    /// Removes the files of `old`, from whichever runs they are in.
    pub(super) fn remove(&mut self, old: &SortedRun) {
        for run in self.flushed.iter_mut().chain(&mut self.levels) {
            run.files.retain(|file| !old.files.iter().any(|old| Arc::ptr_eq(file, old)));
        }
        self.flushed.retain(|run| !run.files.is_empty());
    }

    /// Returns the files to list in a checkpoint. The label of each has the position of its run in
    /// [`Self::runs`].
    pub(super) fn list(&self) -> Vec<ListedFile> {
        let mut list = Vec::new();
        for (position, run) in self.runs().enumerate() {
            for file in &run.files {
                list.push(file.table.listed(None, |label| {
                    put_varint(label, position as u64);
                    file.encode_statistics(label);
                }));
            }
        }
        list
    }

    /// Adds the next file of a checkpoint's list. `label` is the part of its label after the
    /// SSTable's metadata. Returns `None` if the label is malformed or out of order.
    pub(super) fn push_listed(&mut self, table: Arc<SsTable>, mut label: &[u8]) -> Option<()> {
        let position = take_varint(&mut label)? as usize;
        let file = IndexFile::open(table, label)?;
        let run = match position.checked_sub(LEVELS) {
            None => &mut self.levels[BOTTOM - position],
            Some(at) => {
                if at == self.flushed.len() {
                    self.flushed.push(SortedRun::default());
                }
                self.flushed.get_mut(at)?
            }
        };
        if run.files.last().is_some_and(|previous| previous.last >= file.first) {
            return None;
        }
        run.files.push(Arc::new(file));
        Some(())
    }

    /// Returns the newest version of `key` at or before `revision`. The result may be a tombstone.
    pub(crate) fn get(
        &self,
        key: &[u8],
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<Option<IndexEntry>> {
        let hash = KeyHash::of(key);
        for file in self.runs().rev().filter_map(|run| run.file_of(key)) {
            if let Some(entry) = file.get(key, hash, revision, mode)? {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Starts reading the page with the newest version of `key` from disk, without waiting.
    pub(crate) fn prefetch(&self, key: &[u8]) {
        let hash = KeyHash::of(key);
        for file in self.runs().rev().filter_map(|run| run.file_of(key)) {
            // An inner page that is not cached hides the leaf. The read itself will load both.
            if let Ok(true) =
                file.table.prefetch(newest_at(key, u64::MAX), Some(hash), ReadMode::Fast)
            {
                return;
            }
        }
    }

    fn files_of<'a>(&'a self, keys: &'a Keys) -> impl Iterator<Item = &'a Arc<IndexFile>> {
        self.runs().flat_map(|run| run.files_of(keys))
    }

    /// Counts the keys in `keys` that exist at `revision`.
    pub(crate) fn count(&self, keys: &Keys, revision: u64, mode: ReadMode) -> io::Result<i64> {
        let (mut sum, mut visited) = (0_i64, 0);
        for file in self.files_of(keys) {
            sum = sum.wrapping_add(file.count(keys, revision, mode, &mut visited)?);
        }
        Ok(sum)
    }

    /// Estimates how many of the keys in `keys` exist, without reading the disk. The result is
    /// exact for the range of all keys.
    pub(crate) fn estimate_count(&self, keys: &Keys) -> i64 {
        self.files_of(keys).map(|file| file.estimate_count(keys)).fold(0, i64::wrapping_add)
    }

    /// Estimates the disk space in bytes that the tombstones for all of `keys` would take. A
    /// tombstone stores its key twice: in the index and in the value log.
    pub(crate) fn deletion_bytes(&self, keys: &Keys) -> u64 {
        let key_bytes: i64 = self.files_of(keys).map(|file| file.live_key_bytes).sum();
        let count = self.estimate_count(keys).clamp(0, 1 << 50);
        2 * key_bytes.max(0).cast_unsigned() + TOMBSTONE_BYTES * count.cast_unsigned()
    }

    /// Returns an iterator that starts at the first version of `keys`. It may omit versions that
    /// are not `wanted`, and may run past the end of `keys`.
    pub(crate) fn versions(
        &self,
        keys: &Keys,
        wanted: Summary,
        mode: ReadMode,
    ) -> io::Result<MergeIterator> {
        MergeIterator::new(self.runs(), keys, wanted, mode)
    }

    /// Returns an iterator over the whole index, which does not fill the cache.
    pub(crate) fn all_versions(&self) -> io::Result<MergeIterator> {
        self.versions(&Keys::ALL, Summary::ANY, ReadMode::Streaming)
    }
}
