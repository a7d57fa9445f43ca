//! A sorted run: a list of [index files](super::index_file) whose key ranges do not overlap, in key
//! order.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use raftwright_replica::StateFiles;

use super::index_entry::newest_at;
use super::index_file::{IndexFile, IndexFileWriter, bound_of};
use super::sstable::{Cursor, Key, Summary};
use super::{IndexEntry, ReadMode, Storage};
use crate::Keys;

#[derive(Clone, Debug, Default)]
pub(super) struct SortedRun {
    pub(super) files: Vec<Arc<IndexFile>>,
}

/// A forward-only position in a sorted run. It must not be used after an error.
#[derive(Debug)]
pub(super) struct RunCursor {
    /// The position in the current file. It is past the last entry only if no file is left.
    pub(super) current: Cursor,
    /// The remaining files, in reverse order.
    later: Vec<Arc<IndexFile>>,
    wanted: Summary,
    mode: ReadMode,
}

/// Writes a sorted run. Versions must be pushed by key, and newest first within a key.
#[derive(Debug)]
pub(super) struct SortedRunWriter {
    dir: StateFiles,
    storage: Arc<Storage>,
    file_bytes: u64,
    /// See [`IndexFileWriter::new`].
    pub(super) merged_through: u64,
    current: Option<IndexFileWriter>,
    run: SortedRun,
}

impl SortedRun {
    /// Returns the total size of the files in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes()).sum()
    }

    /// Returns the positions of the files that overlap the bounds `first..=last`. If there is no
    /// such file, the range is empty and starts where one would be inserted.
    pub(super) fn overlapping(&self, first: &[u8], last: &[u8]) -> Range<usize> {
        let start = self.files.partition_point(|file| *file.last < *first);
        start..start + self.files[start..].partition_point(|file| *file.first <= *last)
    }

    /// Returns the file that may contain `key`.
    pub(super) fn file_of(&self, key: &[u8]) -> Option<&IndexFile> {
        let bound = bound_of(key);
        let file = self.files.get(self.files.partition_point(|file| *file.last < *bound))?;
        (*file.first <= *bound).then_some(file)
    }

    /// Returns the files that may contain some of `keys`.
    pub(super) fn files_of(&self, keys: &Keys) -> &[Arc<IndexFile>] {
        let first = bound_of(keys.first());
        let later = &self.files[self.files.partition_point(|file| *file.last < *first)..];
        &later[..later.partition_point(|file| !keys.is_before(&file.first))]
    }

    /// Adds the files of `other`, which must all fit between the same two files of this run.
    pub(super) fn insert(&mut self, other: Self) {
        let (Some(first), Some(last)) = (other.files.first(), other.files.last()) else { return };
        let place = self.overlapping(&first.first, &last.last);
        assert!(place.is_empty(), "the files of a sorted run must not overlap");
        self.files.splice(place, other.files);
    }

    /// Returns a cursor at the first version of `keys`, or `None` if no file can have a `wanted`
    /// version of these keys. The cursor may run past the end of `keys`.
    pub(super) fn cursor(
        &self,
        keys: &Keys,
        wanted: Summary,
        mode: ReadMode,
    ) -> io::Result<Option<RunCursor>> {
        let files = self.files_of(keys).iter().filter(|file| file.summary.may_contain(wanted));
        let mut later: Vec<_> = files.rev().cloned().collect();
        let Some(first) = later.pop() else { return Ok(None) };
        let start = newest_at(keys.first(), u64::MAX);
        let current = Cursor::searching(&first.table, start, wanted, mode)?;
        let mut cursor = RunCursor { current, later, wanted, mode };
        cursor.leave_finished_file(start)?;
        Ok(Some(cursor))
    }
}

impl RunCursor {
    pub(super) fn advance(&mut self) -> io::Result<()> {
        self.current.advance()?;
        self.leave_finished_file(Key::default())
    }

    /// Moves to the first entry at or after `key`.
    pub(super) fn seek(&mut self, key: Key<'_>) -> io::Result<()> {
        self.current.seek(key)?;
        self.leave_finished_file(key)
    }

    /// If the current file has no more entries, continues at `key` in the next one.
    fn leave_finished_file(&mut self, key: Key<'_>) -> io::Result<()> {
        while self.current.key().is_none()
            && let Some(next) = self.later.pop()
        {
            self.current = Cursor::searching(&next.table, key, self.wanted, self.mode)?;
        }
        Ok(())
    }
}

impl SortedRunWriter {
    /// Creates a writer that starts a new file after about `file_bytes`.
    pub(super) fn new(dir: &StateFiles, storage: &Arc<Storage>, file_bytes: u64) -> Self {
        Self {
            dir: dir.clone(),
            storage: Arc::clone(storage),
            file_bytes,
            merged_through: 0,
            current: None,
            run: SortedRun::default(),
        }
    }

    /// Adds a version of a key. `weight` is the change in the number of keys.
    pub(super) fn push(&mut self, key: &[u8], entry: &IndexEntry, weight: i64) -> io::Result<()> {
        let ends_here = |file: &mut IndexFileWriter| {
            file.bytes() >= self.file_bytes && file.may_end_before(key)
        };
        if let Some(full) = self.current.take_if(ends_here) {
            self.run.files.push(full.finish()?);
        }
        let new = || IndexFileWriter::new(&self.dir, &self.storage, key, self.merged_through);
        self.current.get_or_insert_with(new).push(key, entry, weight)
    }

    /// Makes the files durable and returns the run, which may be empty.
    pub(super) fn finish(mut self) -> io::Result<SortedRun> {
        if let Some(last) = self.current {
            self.run.files.push(last.finish()?);
        }
        Ok(self.run)
    }
}
