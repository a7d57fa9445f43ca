//! An immutable list of the LSM tree's files, and the reads that combine several of those files.
//!
//! A [`FileSet`] lists the value-log files, which hold the records, and the sorted runs, which
//! index the records by key. Flushes and background work never modify a published set. They publish
//! a new set instead, so a reader can keep using the old set without a lock.

use std::io;
use std::iter;
use std::sync::Arc;

use raftwright_server::{ListedFile, Span};

use super::sorted_run::{IndexEntry, SortedRun};
use super::sstable::{KeyHash, SsTable, TableKind, TableMetadata};
use super::value_log::{ValueLogCursor, ValueLogFile, key_of};
use super::{FlushPoint, MergeIterator, ReadMode, Revision, Storage};
use crate::snapshot_codec::damage_error;
use crate::{Keys, Record};

/// Selects one of the two indexes. Each index is a list of sorted runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndexKind {
    /// The main index, which covers all keys.
    Keys,
    /// The index of the keys that are attached to a lease. In this index, attaching a key to a
    /// lease counts as creating the key, and detaching it counts as deleting it.
    Leased,
}

/// The files that together contain all changes up to a [`FlushPoint`].
#[derive(Clone, Debug, Default)]
pub(crate) struct FileSet {
    /// The value-log files, in revision order.
    pub(super) log_files: Vec<ValueLogFile>,
    /// The sorted runs of each [`IndexKind`], oldest first.
    runs: [Vec<SortedRun>; 2],
    /// The state of the store at the last flush that these files include.
    pub(crate) point: FlushPoint,
}

impl IndexKind {
    pub(super) const ALL: [Self; 2] = [Self::Keys, Self::Leased];

    /// Returns the kind of SSTable that stores this index.
    pub(super) const fn kind(self) -> TableKind {
        match self {
            Self::Keys => TableKind::Keys,
            Self::Leased => TableKind::Leased,
        }
    }
}

impl FileSet {
    /// Opens the files that a checkpoint lists, and checks that the list is consistent.
    pub(crate) fn open(
        files: Vec<ListedFile>,
        point: FlushPoint,
        storage: &Arc<Storage>,
    ) -> io::Result<Self> {
        let mut set = Self { point, ..Self::default() };
        for ListedFile { file, span, label } in files {
            let metadata = TableMetadata::decode(&label)
                .ok_or_else(|| damage_error("the metadata of an SSTable is malformed"))?;
            let table = SsTable::open(file, metadata, storage);
            match (metadata.kind, span.map(|span| Revision::from_number(span.end))) {
                (TableKind::ValueLog, Some(end))
                    if set.log_files.last().map_or(Revision::default(), |last| last.end) < end =>
                {
                    set.log_files.push(ValueLogFile { table, end });
                }
                (TableKind::ValueLog, _) => {
                    return Err(damage_error("the value-log files are not in revision order"));
                }
                (TableKind::Keys, _) => set.runs_mut(IndexKind::Keys).push(SortedRun(table)),
                (TableKind::Leased, _) => set.runs_mut(IndexKind::Leased).push(SortedRun(table)),
                (TableKind::Spool, _) => {
                    return Err(damage_error("unexpected spool file among the key-value files"));
                }
            }
        }
        if set.log_files.last().is_some_and(|last| last.end > point.end) {
            return Err(damage_error("a value-log file is newer than the checkpoint"));
        }
        Ok(set)
    }

    /// Returns the file list to store in a checkpoint.
    ///
    /// `sequence` identifies the history that the revisions belong to. It changes when an import
    /// replaces the store's contents, because the same revision numbers then refer to other
    /// changes.
    pub(crate) fn list(&self, sequence: u64) -> Vec<ListedFile> {
        let log_files = self.spans().map(|(start, log_file)| {
            let span = Span { sequence, start: start.to_number(), end: log_file.end.to_number() };
            log_file.table.listed(Some(span))
        });
        log_files.chain(self.runs.iter().flatten().map(|run| run.0.listed(None))).collect()
    }

    /// Returns each value-log file together with the start of its span, the revision range that it
    /// covers.
    pub(super) fn spans(&self) -> impl Iterator<Item = (Revision, &ValueLogFile)> {
        let ends = self.log_files.iter().map(|log_file| log_file.end);
        iter::once(Revision::default()).chain(ends).zip(&self.log_files)
    }

    pub(super) fn runs(&self, index: IndexKind) -> &[SortedRun] {
        &self.runs[index as usize]
    }

    pub(super) const fn runs_mut(&mut self, index: IndexKind) -> &mut Vec<SortedRun> {
        &mut self.runs[index as usize]
    }

    /// Returns the number of entries in the main index, including dead versions that LSM compaction
    /// has not dropped yet.
    pub(crate) fn entries(&self) -> u64 {
        self.runs(IndexKind::Keys).iter().map(SortedRun::entries).sum()
    }

    /// Returns the newest version of `key` at or before `revision`. The result may be a tombstone.
    pub(crate) fn get(
        &self,
        key: &[u8],
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<Option<IndexEntry>> {
        let hash = KeyHash::of(key);
        for run in self.runs(IndexKind::Keys).iter().rev() {
            if let Some(entry) = run.get(key, hash, revision, mode)? {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Counts the keys in `keys` that exist at `revision`.
    pub(crate) fn count(&self, keys: &Keys, revision: u64, mode: ReadMode) -> io::Result<i64> {
        let mut sum = 0_i64;
        for run in self.runs(IndexKind::Keys) {
            sum = sum.wrapping_add(run.count(keys, revision, mode)?);
        }
        Ok(sum)
    }

    /// Estimates how many of the keys in `keys` exist, without reading the disk.
    pub(crate) fn estimate_count(&self, keys: &Keys) -> i64 {
        self.runs(IndexKind::Keys)
            .iter()
            .map(|run| run.estimate_count(keys))
            .fold(0, i64::wrapping_add)
    }

    /// Returns an iterator over the versions in an index, starting at the key `first`. Versions
    /// newer than `revision` may be omitted.
    pub(crate) fn versions(
        &self,
        index: IndexKind,
        first: &[u8],
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<MergeIterator> {
        let runs = self.runs(index).iter().filter(|run| run.first_revision() <= revision);
        MergeIterator::new(runs, first, mode)
    }

    /// Returns the position of the value-log file whose span contains `rev`, or the number of
    /// value-log files if `rev` is beyond all spans.
    pub(super) fn log_file_at(&self, rev: Revision) -> usize {
        self.log_files.partition_point(|log_file| log_file.end <= rev)
    }

    fn log_file_of(&self, rev: Revision) -> io::Result<&ValueLogFile> {
        self.log_files.get(self.log_file_at(rev)).ok_or_else(|| {
            let main = rev.main;
            self.damage(&format!("the index refers to revision {main}, beyond the value log"))
        })
    }

    /// Reports corruption that cannot be traced to a single file.
    ///
    /// The newest sorted run is marked as corrupt. Any run would do, because the repair then
    /// replaces all sorted runs.
    fn damage(&self, what: &str) -> io::Error {
        match self.runs(IndexKind::Keys).last() {
            Some(run) => run.0.damage(what),
            None => damage_error(what),
        }
    }

    /// Reads the record that an index entry refers to.
    pub(crate) fn record(&self, entry: &IndexEntry, mode: ReadMode) -> io::Result<Record> {
        self.log_file_of(entry.rev)?.record(entry, mode)
    }

    /// Starts reading a record from disk in the background, unless it is cached. Prefetching
    /// several records lets their disk reads overlap.
    pub(crate) fn prefetch(&self, entry: &IndexEntry, mode: ReadMode) -> io::Result<()> {
        let log_file = self.log_file_of(entry.rev)?;
        if log_file.cached(entry.rev).is_some() {
            return Ok(());
        }
        log_file.table.prefetch(key_of(entry.rev), mode)
    }

    /// Reads the records at the given revisions, which must be in ascending order. Each record is
    /// verified against the checksum that is paired with its revision.
    pub(crate) fn records_at(
        &self,
        wanted: Vec<(Revision, u32)>,
    ) -> impl Iterator<Item = io::Result<Record>> {
        let mut cursor = ValueLogCursor::new(&self.log_files, ReadMode::Streaming);
        wanted.into_iter().map(move |(rev, checksum)| {
            let found = cursor.seek(rev)?.and_then(|(_, entry)| Record::from_bytes(entry.value));
            self.log_file_of(rev)?.verified(found, rev, Some(checksum))
        })
    }

    /// Returns the records of the changes to `keys` in the revisions `after + 1..=until`, in
    /// revision order.
    ///
    /// `after` must not be below the GC watermark, because value-log GC may have dropped older
    /// records.
    pub(crate) fn changes<'a>(
        &'a self,
        keys: &'a Keys,
        after: u64,
        until: u64,
        mode: ReadMode,
    ) -> impl Iterator<Item = io::Result<Record>> + 'a {
        let mut next = Revision::after(after);
        let first = self.log_file_at(next);
        let last = self
            .log_file_at(Revision::after(until))
            .saturating_add(1)
            .clamp(first, self.log_files.len());
        let mut cursor = ValueLogCursor::new(&self.log_files[first..last], mode);

        let mut read = move || loop {
            let found = cursor.seek(next)?;
            let Some((log_file, entry)) = found.filter(|(_, entry)| entry.key.rev.main <= until)
            else {
                return Ok(None);
            };
            let rev = entry.key.rev;
            next = rev.next();
            let record = log_file.verified(Record::from_bytes(entry.value), rev, None)?;
            // The sub revision has saturated, which only happens in a corrupt file. Continuing
            // would read the same entry forever.
            if next == rev {
                return Err(log_file.missing(rev));
            }
            if keys.contains(record.key()) {
                return Ok(Some(record));
            }
        };
        iter::from_fn(move || read().transpose())
    }

    /// Returns the number of bytes that the changes after `revision` add to the history.
    pub(crate) fn history_bytes_after(&self, revision: u64) -> io::Result<u64> {
        let first = Revision::after(revision);
        let later = self.spans().skip(self.log_file_at(first));
        later.map(|(start, log_file)| log_file.history_bytes_from(start.max(first))).sum()
    }

    /// Returns a revision such that compacting the history up to it leaves at most `bytes_max`
    /// bytes of history in the files. Returns `None` if the history already fits.
    ///
    /// Only file metadata is used, so the result is always the last revision of a value-log file.
    pub(crate) fn compaction_to_fit(&self, bytes_max: u64) -> Option<u64> {
        let mut bytes = 0;
        for log_file in self.log_files.iter().rev() {
            bytes += log_file.table.metadata.weight.unsigned_abs();
            if bytes > bytes_max {
                // `end` is exclusive. If its sub revision is 0, the span ends one revision earlier.
                return Some(log_file.end.main - u64::from(log_file.end.sub == 0));
            }
        }
        None
    }
}
