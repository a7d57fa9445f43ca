//! Value-log garbage collection (GC): reclaims the disk space of records that no read can see any
//! more. `planner.rs` chooses the files.
//!
//! Value-log files are immutable, so a record stays on disk after it has been overwritten and its
//! history compacted. Only the index knows which records are still live, so a GC task is a mark and
//! sweep over a few adjacent files.
//!
//! # Example
//!
//! The GC watermark is 6, and the index has the versions `a 4.0`, `b 3.0` and `b 7.0`.
//!
//! ```text
//! record            version of its key at revision 6
//! 2.0  a=1          4.0                                 dead
//! 3.0  b=2          3.0                                 live
//! 4.0  a=3          4.0                                 live
//! 5.0  c deleted                                        dead, unless an older file has a put of c
//! 7.0  b=4                                              live: newer than the watermark
//! ```
//!
//! 1. *Mark.* The task reads the files, looks up each record, and notes the live revisions.
//! 2. *Sweep.* It copies these records to one new file, which replaces the old files. If a single
//!    file turns out to have no dead records, the task only corrects that file's counter.
//!
//! The old files that had dead records become part of the [kept history](super::kept).
//!
//! No read needs a tombstone below the watermark, but a repair does. It builds the index again from
//! the value log, and would bring a deleted key back if its put had outlived its tombstone. A
//! tombstone is therefore kept until all older files have been swept after the deletion.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::mem;
use std::ops::Range;
use std::sync::Arc;

use raftwright_replica::{StateFiles, Writing};

use super::sstable::{SsTableWriter, TableKind};
use super::value_log::{ValueLogCursor, ValueLogFile};
use super::{FileSet, LsmTree, ReadMode, Revision};
use crate::Record;

/// Looking up a record in the index takes about as long as copying this many bytes.
const LOOKUP_COST: u64 = 1024;

/// A value-log GC in progress. Flushes and LSM compactions may run between its steps, which is safe
/// because a dead record never becomes live again.
#[derive(Debug)]
pub(super) struct ValueLogGc {
    old: Vec<ValueLogFile>,
    /// The start of the first old file's span.
    start: Revision,
    /// The tombstones up to this revision hide no put in an older file.
    older_swept_at: u64,
    /// The [`ValueLogFile::swept_at`] of the result.
    swept_at: u64,
    cursor: ValueLogCursor,
    /// The live records that are not copied yet, in revision order.
    live: VecDeque<Revision>,
    live_bytes: u64,
    /// The names of the old files that have dead records.
    with_garbage: BTreeSet<u64>,
    /// The dead records that a [search](super::Undo::Search) wants.
    searched: Box<SsTableWriter>,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    /// The records before this revision have been looked up.
    Marking(Revision),
    Sweeping(Box<SsTableWriter>),
}

impl ValueLogGc {
    /// Starts collecting the value-log files at `positions`.
    pub(super) fn begin(
        positions: Range<usize>,
        set: &FileSet,
        tree: &LsmTree,
        dir: &StateFiles,
    ) -> Self {
        let older = &set.log_files[..positions.start];
        let swept_at = set.point.gc_watermark;
        let older_swept_at = older.iter().map(|it| it.swept_at).fold(swept_at, u64::min);
        let start = set.span_start(positions.start);
        let old = set.log_files[positions].to_vec();
        let searched = SsTableWriter::new(TableKind::ValueLog, dir, Writing::Cached, &tree.storage);
        Self {
            cursor: ValueLogCursor::new(&old, ReadMode::Streaming),
            old,
            start,
            with_garbage: BTreeSet::new(),
            searched: Box::new(searched),
            older_swept_at,
            swept_at,
            live: VecDeque::new(),
            live_bytes: 0,
            phase: Phase::Marking(start),
        }
    }

    /// Does work that is equivalent to copying `bytes`. Returns the task unless it is finished.
    pub(super) fn advance(
        mut self,
        bytes: u64,
        tree: &LsmTree,
        dir: &StateFiles,
    ) -> io::Result<Option<Self>> {
        match mem::replace(&mut self.phase, Phase::Marking(Revision::default())) {
            Phase::Marking(start) => {
                if let Some(next) = self.mark(start, bytes, tree)? {
                    self.phase = Phase::Marking(next);
                } else if let Some(corrected) = self.unless_it_has_garbage() {
                    publish(tree, &self.old, 0, Some(corrected));
                    return Ok(None);
                } else {
                    // Records that have survived this long are rarely read, so bypass the page
                    // cache.
                    let (kind, writing) = (TableKind::ValueLog, Writing::Background);
                    let writer = SsTableWriter::new(kind, dir, writing, &tree.storage);
                    self.cursor = ValueLogCursor::new(&self.old, ReadMode::Streaming);
                    self.phase = Phase::Sweeping(Box::new(writer));
                }
            }
            Phase::Sweeping(mut writer) => {
                self.sweep(&mut writer, bytes)?;
                if self.live.is_empty() {
                    self.finish(*writer, tree, dir)?;
                    return Ok(None);
                }
                self.phase = Phase::Sweeping(writer);
            }
        }
        Ok(Some(self))
    }

    /// Looks up the records from `next` on. Returns where to continue, or `None` at the end.
    fn mark(
        &mut self,
        mut next: Revision,
        bytes: u64,
        tree: &LsmTree,
    ) -> io::Result<Option<Revision>> {
        let set = &tree.newest();
        let mut cost = 0;
        while cost < bytes {
            let Some((log_file, entry)) = self.cursor.seek(next)? else { return Ok(None) };
            let rev = entry.key.rev;
            next = rev.next();
            // The sub revision has saturated, which only happens in a corrupt file.
            if next == rev {
                return Err(log_file.missing(rev));
            }
            let record = log_file.verified(Record::from_bytes(entry.value), rev, None)?;
            let hides_put = record.is_deleted() && rev.main > self.older_swept_at;
            if hides_put || is_live(rev, &record, set)? {
                if hides_put {
                    // The file must be swept again once the older files allow it.
                    self.swept_at = self.swept_at.min(rev.main.saturating_sub(1));
                }
                self.live.push_back(rev);
                self.live_bytes += record.size();
            } else if let Some(selection) = tree.kept.searched() {
                if selection.matches(record.key()) {
                    self.searched.push(entry)?;
                }
            } else {
                self.with_garbage.insert(log_file.table.file.name());
            }
            cost += LOOKUP_COST.max(record.size());
        }
        Ok(Some(next))
    }

    /// Returns the only file with its corrected counter, if all of its records are kept.
    fn unless_it_has_garbage(&self) -> Option<ValueLogFile> {
        let [only] = &self.old[..] else { return None };
        let corrected = ValueLogFile::new(Arc::clone(&only.table), only.end, self.swept_at);
        (self.live_bytes == only.record_bytes()).then_some(corrected)
    }

    /// Copies about `bytes` of the live records.
    fn sweep(&mut self, to: &mut SsTableWriter, bytes: u64) -> io::Result<()> {
        let end = to.value_bytes() + bytes;
        while to.value_bytes() < end
            && let Some(rev) = self.live.pop_front()
        {
            match self.cursor.seek(rev)? {
                Some((_, entry)) if entry.key.rev == rev => to.push(entry)?,
                _ => {
                    return Err(self.old[self.old.partition_point(|it| it.end <= rev)].missing(rev));
                }
            }
        }
        Ok(())
    }

    /// Publishes the new file. If no record was live, there is no new file, and the next value-log
    /// file takes over the span.
    fn finish(self, writer: SsTableWriter, tree: &LsmTree, dir: &StateFiles) -> io::Result<()> {
        let end = self.old[self.old.len() - 1].end;
        let new = writer.finish()?.map(|table| ValueLogFile::new(table, end, self.swept_at));
        tree.storage.counters.count_rewritten(new.as_ref().map_or(0, ValueLogFile::bytes));

        // The watermark may have risen while the records were marked.
        let rank = tree.newest().point.gc_watermark;
        if tree.is_erasing() && !self.with_garbage.is_empty() {
            tree.kept.forget_through(rank);
        }
        if let Some(table) = self.searched.finish()? {
            tree.kept.keep(dir, &table, self.start..end, rank);
        }
        let mut start = self.start;
        for ValueLogFile { table, end, .. } in &self.old {
            if self.with_garbage.contains(&table.file.name()) {
                tree.kept.keep(dir, table, start..*end, rank);
            }
            start = *end;
        }
        publish(tree, &self.old, self.old.iter().map(ValueLogFile::bytes).sum(), new);
        Ok(())
    }
}

fn publish(tree: &LsmTree, old: &[ValueLogFile], replaced_bytes: u64, new: Option<ValueLogFile>) {
    tree.publish(replaced_bytes, |set| {
        let first = set.log_files.iter().position(|it| Arc::ptr_eq(&it.table, &old[0].table));
        let first = first.expect("only this GC replaces value-log files");
        set.log_files.splice(first..first + old.len(), new);
    });
}

/// Returns `true` if a watcher, or a read at or after the GC watermark, can see the record `rev`.
fn is_live(rev: Revision, record: &Record, set: &FileSet) -> io::Result<bool> {
    if rev.main > set.point.changes_after {
        return Ok(true);
    }
    if record.is_deleted() {
        return Ok(false);
    }
    let visible = set.index.get(record.key(), set.point.gc_watermark, ReadMode::Blocking)?;
    Ok(visible.is_some_and(|entry| entry.rev == rev))
}
