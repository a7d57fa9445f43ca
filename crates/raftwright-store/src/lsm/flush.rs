//! Flushing: writes a batch of changes from memory to new files.
//!
//! The records go to one or more value-log files, in revision order. Their keys go to one new
//! sorted run in each index, in key order.

use std::io;
use std::sync::Arc;

use raftwright_server::{StateFiles, Writing};

use super::sorted_run::{IndexEntry, SortedRun, checksum_of};
use super::sstable::{Entry, SsTableWriter, TableKind};
use super::value_log::{ValueLogFile, key_of};
use super::{FileSet, IndexKind, LsmTree, ReadMode, Revision, Storage};
use crate::{Record, RecordMeta};

/// A put or deletion that is waiting to be flushed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change<'a> {
    pub(crate) rev: Revision,
    pub(crate) record: &'a Record,
    /// Whether the key existed before this change.
    pub(crate) existed: bool,
    /// Whether the key had a lease before this change.
    pub(crate) had_lease: bool,
    /// Number of bytes that the change adds to the history.
    pub(crate) history_bytes: u32,
}

/// The state of the store at a flush, as far as background work needs to know it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FlushPoint {
    /// The files cover exactly the changes before this revision.
    pub(crate) end: Revision,
    /// No read needs a revision older than this, even after a restart from a checkpoint taken at
    /// this flush. Background work may drop versions that only such a read could see.
    pub(crate) gc_watermark: u64,
    /// Total size in bytes of the live records: those of the current keys and those of the history.
    pub(crate) needed_bytes: u64,
}

/// Writes one sorted run for each index. Versions must be pushed in sorted-run order: by key, and
/// newest first within a key.
pub(super) struct SortedRunWriters([SsTableWriter; 2]);

impl LsmTree {
    /// Writes the next batch of changes, which must be in revision order, and returns the new file
    /// set, which ends at `point`.
    ///
    /// `writing` selects whether writes to the value-log files bypass the page cache, and whether
    /// they are throttled. If an error occurs, no file is added to the tree.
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
        // The list was reversed above and the sort is stable, so the versions of each key end up
        // newest first.
        sorted.sort_by_key(|(key, ..)| *key);
        let mut runs = SortedRunWriters::new(dir, &self.storage);
        for (key, change, entry) in sorted {
            runs.push(key, *entry, change.existed, change.had_lease)?;
        }
        let runs = runs.finish()?;

        Ok(self.publish(0, |set| {
            set.log_files.extend(log_files);
            for (index, run) in runs {
                set.runs_mut(index).push(run);
            }
            set.point = point;
        }))
    }

    /// Replaces both indexes with new ones that contain only the keys as of `revision`, and returns
    /// the new file set.
    ///
    /// A key is dropped if `keeps` returns `false` for it. All changes must have been flushed, and
    /// no background work may be running.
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
            if let Some(entry) = versions.consume_key(revision)?
                && !entry.is_tombstone()
                && keeps(&entry)
            {
                runs.push(versions.consumed_key(), entry, false, false)?;
            }
        }
        let runs = runs.finish()?;

        Ok(self.publish(0, |set| {
            // Cut the later records off the value log. An index that is rebuilt from the value log
            // would otherwise bring them back.
            let end = Revision::after(revision);
            let kept = set.spans().take_while(|(start, _)| *start < end).count();
            set.log_files.truncate(kept);
            if let Some(last) = set.log_files.last_mut() {
                last.end = last.end.min(end);
            }
            for index in IndexKind::ALL {
                set.runs_mut(index).clear();
            }
            for (index, run) in runs {
                set.runs_mut(index).push(run);
            }
        }))
    }
}

/// Writes the records to new value-log files. Returns those files and the index entry of each
/// change.
///
/// The index entries are built here because their checksums are cheapest to compute while the
/// record is in the CPU cache.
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
        if let Some(table) = writer.finish()? {
            log_files.push(ValueLogFile { end: table.metadata.highest.next(), table });
        }
    }
    Ok((log_files, entries))
}

impl SortedRunWriters {
    pub(super) fn new(dir: &StateFiles, storage: &Arc<Storage>) -> Self {
        Self(
            IndexKind::ALL
                .map(|index| SsTableWriter::new(index.kind(), dir, Writing::Cached, storage)),
        )
    }

    /// Adds a version of a key. `existed` and `had_lease` describe the key before this version.
    pub(super) fn push(
        &mut self,
        key: &[u8],
        entry: IndexEntry,
        existed: bool,
        had_lease: bool,
    ) -> io::Result<()> {
        let [keys, leased] = &mut self.0;
        let key_count_delta = i64::from(!entry.is_tombstone()) - i64::from(existed);
        entry.encode(key, key_count_delta, |entry| keys.push(entry))?;

        // The index of leased keys only records versions that have a lease or that detach the key
        // from its lease. Detaching is stored as a tombstone.
        let has_lease = entry.meta.lease != 0;
        if has_lease || had_lease {
            let meta = if has_lease { entry.meta } else { RecordMeta::deleted_at(entry.rev.main) };
            let key_count_delta = i64::from(has_lease) - i64::from(had_lease);
            IndexEntry { meta, ..entry }
                .encode(key, key_count_delta, |entry| leased.push(entry))?;
        }
        Ok(())
    }

    /// Makes the runs durable and returns them. An index that received no entries gets no run.
    pub(super) fn finish(self) -> io::Result<Vec<(IndexKind, SortedRun)>> {
        let mut runs = Vec::new();
        for (index, writer) in IndexKind::ALL.into_iter().zip(self.0) {
            if let Some(table) = writer.finish()? {
                runs.push((index, SortedRun(table)));
            }
        }
        Ok(runs)
    }
}
