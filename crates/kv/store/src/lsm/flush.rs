//! Flushing: writes a batch of changes from memory to new files.
//!
//! The records go to one or more value-log files, in revision order. Their keys go to one new
//! sorted run in level 0 of the index, in key order.

use std::io;
use std::sync::Arc;

use raftwright_replica::{StateFiles, Writing};

use super::index::{BOTTOM, Index};
use super::sorted_run::SortedRunWriter;
use super::sstable::{Entry, SsTableWriter, TableKind};
use super::value_log::{ValueLogFile, key_of};
use super::{FileSet, IndexEntry, LsmTree, Revision, Storage};
use crate::Record;

/// A put or deletion that is waiting to be flushed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change<'a> {
    pub(crate) rev: Revision,
    pub(crate) record: &'a Record,
    /// Whether the key existed before this change.
    pub(crate) existed: bool,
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
    /// Watchers may still read the changes after this revision, so even their tombstones stay. It is
    /// the GC watermark or the revision before it.
    pub(crate) changes_after: u64,
    /// Total size in bytes of the live records: those of the current keys and those of the history.
    /// It is unknown while watchers keep the GC watermark below the compacted revision.
    pub(crate) needed_bytes: Option<u64>,
}

impl LsmTree {
    /// Writes the next batch of changes, which must be in revision order, and returns the new file
    /// set, which ends at `point`. If an error occurs, no file is added to the tree.
    pub(crate) fn flush(
        &self,
        dir: &StateFiles,
        changes: &[Change<'_>],
        point: FlushPoint,
    ) -> io::Result<Arc<FileSet>> {
        assert!(changes.is_sorted_by_key(|change| change.rev), "a flush needs revision order");
        let sizes = self.newest().file_sizes(&self.storage);
        let (log_files, entries) = write_value_log(dir, &self.storage, changes, sizes.value_log)?;
        assert_eq!(entries.len(), changes.len(), "each change needs one index entry");

        let keyed = changes.iter().zip(&entries).map(|(it, entry)| (it.record.key(), it, entry));
        let mut sorted: Vec<_> = keyed.rev().collect();
        // The list was reversed above and the sort is stable, so the versions of each key end up
        // newest first.
        sorted.sort_by_key(|(key, ..)| *key);
        let mut run = SortedRunWriter::new(dir, &self.storage, sizes.index);
        for (key, change, entry) in &sorted {
            run.push(key, entry, i64::from(!entry.is_tombstone()) - i64::from(change.existed))?;
        }
        let run = run.finish()?;

        self.note_flush();
        Ok(self.publish(0, |set| {
            set.log_files.extend(log_files);
            set.index.push_flushed(run);
            set.point = point;
        }))
    }

    /// Replaces the index with one that contains only the keys as of `revision`, and returns the
    /// new file set.
    ///
    /// A key is dropped if `keeps` returns `false` for it. All changes must have been flushed, and
    /// no other thread may run background work.
    pub(crate) fn rewind(
        &self,
        dir: &StateFiles,
        revision: u64,
        mut keeps: impl FnMut(&IndexEntry) -> bool,
    ) -> io::Result<Arc<FileSet>> {
        self.abandon_tasks();
        let old = self.newest();
        let mut versions = old.index.all_versions()?;
        let mut run = SortedRunWriter::new(dir, &self.storage, old.file_sizes(&self.storage).index);
        while versions.key().is_some() {
            if let Some(entry) = versions.consume_key(revision)?
                && !entry.is_tombstone()
                && keeps(&entry)
            {
                run.push(versions.consumed_key(), &entry, 1)?;
            }
        }
        let mut index = Index::default();
        index.levels[BOTTOM] = run.finish()?;

        Ok(self.publish(0, |set| {
            // Cut the later records off the value log. An index that is rebuilt from the value log
            // would otherwise bring them back.
            let end = Revision::after(revision);
            let kept = set.spans().take_while(|(start, _)| *start < end).count();
            set.log_files.truncate(kept);
            if let Some(last) = set.log_files.last_mut() {
                last.end = last.end.min(end);
            }
            set.index = index;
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
    file_bytes: u64,
) -> io::Result<(Vec<ValueLogFile>, Vec<IndexEntry>)> {
    let mut log_files = Vec::new();
    let mut entries = Vec::with_capacity(changes.len());
    let mut changes = changes.iter().peekable();
    while changes.peek().is_some() {
        // Recent records are the most likely to be read, so keep them in the page cache.
        let mut writer = SsTableWriter::new(TableKind::ValueLog, dir, Writing::Cached, storage);
        while let Some(change) = changes.next_if(|_| writer.value_bytes() < file_bytes) {
            let weight = change.history_bytes.into();
            writer.push(Entry {
                key: key_of(change.rev),
                weight,
                value: change.record.as_bytes(),
            })?;
            entries.push(IndexEntry::of(change.rev, change.record));
        }
        if let Some(table) = writer.finish()? {
            let end = table.metadata.highest.next();
            log_files.push(ValueLogFile::new(table, end, 0));
        }
    }
    Ok((log_files, entries))
}
