//! LSM compaction: merges index files into the next level, and drops the versions that no read can
//! see any more. `planner.rs` chooses the files.
//!
//! # Example
//!
//! The file `[c..r]` overlaps three files of the next level. If a task could merge only two, it
//! would write the keys from `p` on back to the upper level:
//!
//! ```text
//!           before                            after
//! upper         [c ............ r]                            [p..r]
//! lower     [a..f]  [g..m]  [p..z]            [a..e] [f..n]   [p..z]
//! ```

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use raftwright_replica::StateFiles;

use super::index::BOTTOM;
use super::index_file::bound_of;
use super::sorted_run::{SortedRun, SortedRunWriter};
use super::sstable::Summary;
use super::{FileSet, FlushPoint, IndexEntry, LsmTree, MergeIterator, ReadMode, Revision};
use crate::Keys;

/// Merging one entry takes about as long as copying this many bytes of the value log.
const ENTRY_COST: u64 = 256;

/// The files of an LSM compaction. Levels are positions in `Index::levels`.
#[derive(Debug)]
pub(super) struct CompactionPlan {
    /// Parts of adjacent sorted runs.
    pub(super) inputs: Vec<SortedRun>,
    /// The level that receives the merged files.
    pub(super) level: usize,
    /// The keys from this bound on overlap files that are not inputs, so they return to this level.
    pub(super) remainder: Option<(Box<[u8]>, usize)>,
}

/// An LSM compaction in progress.
#[derive(Debug)]
pub(super) struct Compaction {
    plan: CompactionPlan,
    point: FlushPoint,
    versions: MergeIterator,
    merged: SortedRunWriter,
    remainder: SortedRunWriter,
    dead: DeadBytes,
}

/// Sums the sizes of the records that a compaction drops from the index, by value-log file.
#[derive(Debug)]
struct DeadBytes {
    /// For the end of each file's span: the file's `swept_at`, and the bytes so far.
    by_end: BTreeMap<Revision, (u64, u64)>,
}

impl Compaction {
    pub(super) fn begin(
        plan: CompactionPlan,
        set: &FileSet,
        tree: &LsmTree,
        dir: &StateFiles,
    ) -> io::Result<Self> {
        let file_bytes = set.file_sizes(&tree.storage).index;
        let mut merged = SortedRunWriter::new(dir, &tree.storage, file_bytes);
        if plan.level == BOTTOM {
            merged.merged_through = set.point.gc_watermark;
        }
        let by_end = set.log_files.iter().map(|it| (it.end, (it.swept_at, 0))).collect();
        Ok(Self {
            versions: MergeIterator::new(
                &plan.inputs,
                &Keys::ALL,
                Summary::ANY,
                ReadMode::Streaming,
            )?,
            plan,
            point: set.point,
            merged,
            remainder: SortedRunWriter::new(dir, &tree.storage, file_bytes),
            dead: DeadBytes { by_end },
        })
    }

    /// Does work that is equivalent to copying `bytes`. Returns `true` once the input is exhausted.
    pub(super) fn advance(&mut self, bytes: u64) -> io::Result<bool> {
        let mut cost = 0;
        while self.versions.key().is_some() {
            if cost >= bytes {
                return Ok(false);
            }
            let live = self.versions.next_live(self.point, |dropped, died_at| {
                self.dead.add(dropped, died_at);
                cost += ENTRY_COST;
            })?;
            let key = self.versions.consumed_key();
            if let Some((entry, weight)) = live {
                let to = match &self.plan.remainder {
                    Some((from, _)) if *bound_of(key) >= **from => &mut self.remainder,
                    _ => &mut self.merged,
                };
                to.push(key, &entry, weight)?;
                cost += ENTRY_COST.max(key.len() as u64);
            }
        }
        Ok(true)
    }

    /// Makes the new files durable and publishes them in place of the inputs.
    pub(super) fn finish(self, tree: &LsmTree) -> io::Result<()> {
        let Self { plan, dead, .. } = self;
        let (merged, remainder) = (self.merged.finish()?, self.remainder.finish()?);
        let levels = &tree.newest().index.levels;
        check_place(&plan, &merged, &levels[plan.level])?;
        if let Some((_, level)) = plan.remainder {
            check_place(&plan, &remainder, &levels[level])?;
        }

        let replaced_bytes = plan.inputs.iter().map(SortedRun::bytes).sum();
        tree.storage.counters.count_rewritten(merged.bytes() + remainder.bytes());
        tree.publish(replaced_bytes, |set| {
            for input in &plan.inputs {
                set.index.remove(input);
            }
            set.index.levels[plan.level].insert(merged);
            if let Some((_, level)) = plan.remainder {
                set.index.levels[level].insert(remainder);
            }
            for log_file in &mut set.log_files {
                // If the GC has swept the file in the meantime, most of these records are gone.
                if let Some(&(swept_at, bytes)) = dead.by_end.get(&log_file.end)
                    && swept_at == log_file.swept_at
                {
                    log_file.dead_bytes = log_file.record_bytes().min(log_file.dead_bytes + bytes);
                }
            }
        });
        Ok(())
    }
}

/// Checks that the files of `new` overlap only inputs in `level`. Otherwise, the checkpoint has
/// described an input wrongly.
fn check_place(plan: &CompactionPlan, new: &SortedRun, level: &SortedRun) -> io::Result<()> {
    let (Some(first), Some(last)) = (new.files.first(), new.files.last()) else { return Ok(()) };
    let inputs = || plan.inputs.iter().flat_map(|run| &run.files);
    for file in &level.files[level.overlapping(&first.first, &last.last)] {
        if !inputs().any(|input| Arc::ptr_eq(input, file)) {
            return Err(file.table.corruption_error("the keys of two index files overlap"));
        }
    }
    Ok(())
}

impl DeadBytes {
    /// Counts the record of a dropped entry, which has been dead since the revision `died_at`.
    fn add(&mut self, entry: &IndexEntry, died_at: u64) {
        // The last GC of the file has already removed what was dead by then.
        if let Some((_, (swept_at, bytes))) = self.by_end.range_mut(entry.rev.next()..).next()
            && died_at > *swept_at
        {
            *bytes += u64::from(entry.size);
        }
    }
}
