//! A flush writes changes into new files: their records into value-log files, and their keys into a sorted run of each index.

use std::io;
use std::sync::Arc;

use raftwright_server::{StateFiles, Writing};

use super::sorted_run::{IndexEntry, SortedRun, checksum_of};
use super::sstable::{Entry, SsTableWriter, TableKind};
use super::value_log::{ValueLogFile, key_of};
use super::{FileSet, IndexKind, LsmTree, ReadMode, Revision, Storage};
use crate::{Record, RecordMeta};

/// A change that is to be flushed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change<'a> {
    pub(crate) rev: Revision,
    pub(crate) record: &'a Record,
    /// Before this change, the key existed; and it had a lease.
    pub(crate) existed: bool,
    pub(crate) had_lease: bool,
    /// Bytes that the change adds to the history.
    pub(crate) history_bytes: u32,
}

/// The state of the map at a flush, as far as the files need it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FlushPoint {
    /// All changes before this revision are in the files, and no others.
    pub(crate) end: Revision,
    /// No read needs a revision before this one, not even after a start from a checkpoint at this point.
    pub(crate) gc_watermark: u64,
    /// Bytes of the records of the keys and of the history.
    pub(crate) needed_bytes: u64,
}

/// Writes a sorted run of each index from the versions of keys, which come in the order of a sorted run.
struct SortedRunWriters([SsTableWriter; 2]);

impl LsmTree {
    /// Adds the next changes, which are in the order of their revisions. Returns the files that end at `point`. After an
    /// error, nothing was added. `writing` is for the value-log files.
    pub(crate) fn flush(
        &self,
        dir: &StateFiles,
        changes: &[Change<'_>],
        point: FlushPoint,
        writing: Writing,
    ) -> io::Result<Arc<FileSet>> {
        let (log_files, entries) = write_value_log(dir, &self.storage, changes, writing)?;

        let keyed = changes.iter().zip(&entries).map(|(it, entry)| (it.record.key(), it, entry));
        let mut sorted: Vec<_> = keyed.rev().collect();
        // The sort is stable, so the versions of a key stay in their order: the newest first.
        sorted.sort_by_key(|(key, ..)| *key);
        let mut runs = SortedRunWriters::new(dir, &self.storage);
        for (key, change, entry) in sorted {
            runs.push(key, *entry, change.existed, change.had_lease)?;
        }
        let runs = runs.finish()?;

        Ok(self.publish(0, |set| {
            set.log_files.extend(log_files);
            runs.into_iter().for_each(|(index, run)| set.runs_mut(index).push(run));
            set.point = point;
        }))
    }

    /// Replaces the index by one with the keys of an older revision, if `keeps` accepts them. The value-log files stay. All
    /// changes must be flushed, and no background work may run.
    pub(crate) fn rewind(
        &self,
        dir: &StateFiles,
        revision: u64,
        mut keeps: impl FnMut(&IndexEntry) -> bool,
    ) -> io::Result<Arc<FileSet>> {
        let mut versions =
            self.newest().versions(IndexKind::Keys, b"", revision, ReadMode::Streaming)?;
        let mut runs = SortedRunWriters::new(dir, &self.storage);
        while versions.key().is_some() {
            if let Some(entry) =
                versions.pass_key(revision)?.filter(|it| !it.is_tombstone() && keeps(it))
            {
                runs.push(versions.passed_key(), entry, false, false)?;
            }
        }
        let runs = runs.finish()?;
        Ok(self.publish(0, |set| {
            IndexKind::ALL.into_iter().for_each(|index| set.runs_mut(index).clear());
            runs.into_iter().for_each(|(index, run)| set.runs_mut(index).push(run));
        }))
    }
}

/// Also returns the entry of the index for each change, which is made while the record is in the processor's cache.
fn write_value_log(
    dir: &StateFiles,
    storage: &Arc<Storage>,
    changes: &[Change<'_>],
    writing: Writing,
) -> io::Result<(Vec<ValueLogFile>, Vec<IndexEntry>)> {
    let file_bytes = storage.fitted_options().value_log_file_bytes();
    let mut log_files = Vec::new();
    let mut entries = Vec::with_capacity(changes.len());
    let mut changes = changes.iter().peekable();
    while changes.peek().is_some() {
        let mut writer = SsTableWriter::new(TableKind::ValueLog, dir, writing, storage);
        while let Some(change) = changes.next_if(|_| writer.value_bytes() < file_bytes) {
            let weight = change.history_bytes.into();
            writer.push(Entry {
                key: key_of(change.rev),
                weight,
                value: change.record.as_bytes(),
            })?;
            entries.push(IndexEntry {
                rev: change.rev,
                meta: change.record.meta(),
                size: change.record.size() as u32,
                checksum: checksum_of(change.record),
            });
        }
        log_files.extend(
            writer
                .finish()?
                .map(|table| ValueLogFile { end: table.metadata.highest.next(), table }),
        );
    }
    Ok((log_files, entries))
}

impl SortedRunWriters {
    fn new(dir: &StateFiles, storage: &Arc<Storage>) -> Self {
        Self(
            IndexKind::ALL
                .map(|index| SsTableWriter::new(index.kind(), dir, Writing::Cached, storage)),
        )
    }

    fn push(
        &mut self,
        key: &[u8],
        entry: IndexEntry,
        existed: bool,
        had_lease: bool,
    ) -> io::Result<()> {
        let [keys, leased] = &mut self.0;
        let key_count_delta = i64::from(!entry.is_tombstone()) - i64::from(existed);
        entry.encode(key, key_count_delta, |entry| keys.push(entry))?;

        let has_lease = entry.meta.lease != 0;
        if has_lease || had_lease {
            let meta = if has_lease { entry.meta } else { RecordMeta::deleted_at(entry.rev.main) };
            let key_count_delta = i64::from(has_lease) - i64::from(had_lease);
            IndexEntry { meta, ..entry }
                .encode(key, key_count_delta, |entry| leased.push(entry))?;
        }
        Ok(())
    }

    fn finish(self) -> io::Result<Vec<(IndexKind, SortedRun)>> {
        let mut runs = Vec::new();
        for (index, writer) in IndexKind::ALL.into_iter().zip(self.0) {
            runs.extend(writer.finish()?.map(|table| (index, SortedRun(table))));
        }
        Ok(runs)
    }
}
