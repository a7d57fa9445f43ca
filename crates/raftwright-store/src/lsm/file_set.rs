//! The files of the map at one moment, and the reads that span them.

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

/// One of the two lists of runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndexKind {
    /// All keys.
    Keys,
    /// The keys while they have a lease. Here a key is created when it gets one, and deleted when it has none any more.
    Leased,
}

/// Files with all changes up to a point.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileSet {
    /// In the order of their revisions.
    pub(super) log_files: Vec<ValueLogFile>,
    /// The sorted runs of each [`IndexKind`], the oldest first.
    runs: [Vec<SortedRun>; 2],
    pub(crate) point: FlushPoint,
}

impl IndexKind {
    pub(super) const ALL: [Self; 2] = [Self::Keys, Self::Leased];

    pub(super) const fn kind(self) -> TableKind {
        match self {
            Self::Keys => TableKind::Keys,
            Self::Leased => TableKind::Leased,
        }
    }
}

impl FileSet {
    /// Opens the files that a checkpoint lists.
    pub(crate) fn open(
        files: Vec<ListedFile>,
        point: FlushPoint,
        storage: &Arc<Storage>,
    ) -> io::Result<Self> {
        let mut set = Self { point, ..Self::default() };
        for ListedFile { file, span, label } in files {
            let metadata = TableMetadata::decode(&label)
                .ok_or_else(|| damage_error("the metadata of an SSTable is malformed"))?;
            let table = SsTable::open(file, metadata, storage)?;
            match (metadata.kind, span.map(|span| Revision::from_number(span.end))) {
                (TableKind::ValueLog, Some(end))
                    if set.log_files.last().map_or(Revision::default(), |last| last.end) < end =>
                {
                    set.log_files.push(ValueLogFile { table, end });
                }
                (TableKind::ValueLog, _) => {
                    return Err(damage_error("the value-log files are not in order"));
                }
                (TableKind::Keys, _) => set.runs_mut(IndexKind::Keys).push(SortedRun(table)),
                (TableKind::Leased, _) => set.runs_mut(IndexKind::Leased).push(SortedRun(table)),
                (TableKind::Spool, _) => return Err(damage_error("a spool is no file of the map")),
            }
        }
        if set.log_files.last().is_some_and(|last| last.end > point.end) {
            return Err(damage_error("a value-log file is newer than the map"));
        }
        Ok(set)
    }

    /// Returns the list for a checkpoint. `sequence` tells these revisions from those of another map.
    pub(crate) fn list(&self, sequence: u64) -> Vec<ListedFile> {
        let log_files = self.spans().map(|(start, log_file)| {
            let span = Span { sequence, start: start.to_number(), end: log_file.end.to_number() };
            log_file.table.listed(Some(span))
        });
        log_files.chain(self.runs.iter().flatten().map(|run| run.0.listed(None))).collect()
    }

    /// Returns each value-log file with the start of its span.
    fn spans(&self) -> impl Iterator<Item = (Revision, &ValueLogFile)> {
        let ends = self.log_files.iter().map(|log_file| log_file.end);
        iter::once(Revision::default()).chain(ends).zip(&self.log_files)
    }

    pub(super) fn runs(&self, index: IndexKind) -> &[SortedRun] {
        &self.runs[index as usize]
    }

    pub(super) const fn runs_mut(&mut self, index: IndexKind) -> &mut Vec<SortedRun> {
        &mut self.runs[index as usize]
    }

    /// Returns the number of versions in the index, needed or not.
    pub(crate) fn entries(&self) -> u64 {
        self.runs(IndexKind::Keys).iter().map(SortedRun::entries).sum()
    }

    /// Returns the newest version of a key up to a revision, which may be a tombstone.
    pub(crate) fn get(
        &self,
        key: &[u8],
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<Option<IndexEntry>> {
        let hash = KeyHash::of(key);
        let mut newest_first = self.runs(IndexKind::Keys).iter().rev();
        newest_first.find_map(|run| run.get(key, hash, revision, mode).transpose()).transpose()
    }

    /// Returns the number of some keys at a revision.
    pub(crate) fn count(&self, keys: &Keys, revision: u64, mode: ReadMode) -> io::Result<i64> {
        let mut runs = self.runs(IndexKind::Keys).iter();
        runs.try_fold(0_i64, |sum, run| Ok(sum.wrapping_add(run.count(keys, revision, mode)?)))
    }

    /// Returns about the number of some keys, without reading the disk.
    pub(crate) fn estimate_count(&self, keys: &Keys) -> i64 {
        self.runs(IndexKind::Keys)
            .iter()
            .map(|run| run.estimate_count(keys))
            .fold(0, i64::wrapping_add)
    }

    /// Returns the versions in an index from a key on. Those after the revision may be left out.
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

    /// Returns the position of the value-log file whose span has a revision; the number of value-log files if there is none.
    pub(super) fn log_file_at(&self, rev: Revision) -> usize {
        self.log_files.partition_point(|log_file| log_file.end <= rev)
    }

    fn log_file_of(&self, rev: Revision) -> io::Result<&ValueLogFile> {
        let log_file = self.log_files.get(self.log_file_at(rev));
        log_file.ok_or_else(|| self.damage("the index names a record that no value-log file has"))
    }

    /// Reports damage that cannot be traced to one file. The sorted runs are blamed, because a catch-up replaces all of them.
    fn damage(&self, what: &str) -> io::Error {
        self.runs(IndexKind::Keys)
            .last()
            .map_or_else(|| damage_error(what), |run| run.0.damage(what))
    }

    /// Returns the record that an entry of the index names.
    pub(crate) fn record(&self, entry: &IndexEntry, mode: ReadMode) -> io::Result<Record> {
        self.log_file_of(entry.rev)?.record(entry, mode)
    }

    /// Lets the disk begin to read a record, unless it is cached. Many such reads overlap.
    pub(crate) fn prefetch(&self, entry: &IndexEntry, mode: ReadMode) -> io::Result<()> {
        let log_file = self.log_file_of(entry.rev)?;
        if log_file.cached(entry.rev).is_some() {
            return Ok(());
        }
        log_file.table.prefetch(key_of(entry.rev), mode)
    }

    /// Returns the records at these revisions, which must be in order. Each must have the checksum beside it.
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

    /// Returns the records of the changes of some keys after a revision, up to another one. The first revision must not
    /// be below the GC watermark.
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
            if next == rev {
                return Err(log_file.missing(rev));
            }
            if keys.contains(record.key()) {
                return Ok(Some(record));
            }
        };
        iter::from_fn(move || read().transpose())
    }

    /// Returns the bytes that the changes after a revision add to the history.
    pub(crate) fn history_bytes_after(&self, revision: u64) -> io::Result<u64> {
        let first = Revision::after(revision);
        let later = self.spans().skip(self.log_file_at(first));
        later.map(|(start, log_file)| log_file.history_bytes_from(start.max(first))).sum()
    }

    /// Returns a revision up to which a compaction leaves at most this many bytes of history in the files. It reads no
    /// file, so it is the end of a value-log file.
    pub(crate) fn compaction_to_fit(&self, bytes_max: u64) -> Option<u64> {
        let mut bytes = 0;
        let too_much = self.log_files.iter().rfind(|log_file| {
            bytes += log_file.table.metadata.weight.unsigned_abs();
            bytes > bytes_max
        });
        too_much.map(|log_file| log_file.end.main - u64::from(log_file.end.sub == 0))
    }
}
