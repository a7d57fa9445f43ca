//! LSM compaction: merges adjacent sorted runs into one, and drops the versions that no read can
//! see any more.
//!
//! Every flush adds a sorted run to the index, and a lookup may have to search all of them. LSM
//! compaction keeps their number small. It is size-tiered: only runs of comparable size are merged,
//! so a large run is rarely rewritten.
//!
//! For example, suppose the runs have 1000, 100, 100, 100 and 100 entries, oldest first. The first
//! run is larger than all newer runs combined, so it is left alone. The other four are merged into
//! one run of at most 400 entries.

use std::io;
use std::sync::Arc;

use raftwright_server::{StateFiles, Writing};

use super::sorted_run::SortedRun;
use super::sstable::SsTableWriter;
use super::{IndexKind, LsmTree, MergeIterator, ReadMode};

/// Minimum number of sorted runs that are merged because of their sizes. A lower number would
/// increase write amplification.
const RUNS_MIN: usize = 4;

/// An LSM compaction in progress.
#[derive(Debug)]
pub(super) struct Compaction {
    /// The input runs, oldest first.
    pub(super) index: IndexKind,
    pub(super) runs: Vec<SortedRun>,
    gc_watermark: u64,
    versions: MergeIterator,
    writer: SsTableWriter,
}

/// Returns the sorted runs that should be merged, if any. `runs` is ordered oldest first.
///
/// The result starts at the oldest run that is no larger than all newer runs combined, and includes
/// those newer runs. With this rule, run sizes shrink geometrically from old to new, so an index of
/// n entries has about log n runs.
pub(super) fn due_for_compaction(runs: &[SortedRun]) -> Option<&[SortedRun]> {
    let mut newer: u64 = runs.iter().map(SortedRun::entries).sum();
    for (first, run) in runs.iter().enumerate() {
        newer -= run.entries();
        if run.entries() <= newer {
            let due = &runs[first..];
            return (due.len() >= RUNS_MIN).then_some(due);
        }
    }
    None
}

impl Compaction {
    /// Starts merging `runs`, which must be adjacent in the index.
    pub(super) fn begin(
        tree: &LsmTree,
        dir: &StateFiles,
        index: IndexKind,
        runs: &[SortedRun],
        gc_watermark: u64,
    ) -> io::Result<Self> {
        let versions = MergeIterator::new(runs, b"", ReadMode::Streaming)?;
        // Every put reads the index, so write the new run through the page cache to keep it warm.
        let writer = SsTableWriter::new(index.kind(), dir, Writing::Cached, &tree.storage);
        Ok(Self { index, runs: runs.to_vec(), gc_watermark, versions, writer })
    }

    /// Merges up to `entries` more entries. Returns `true` once the input is exhausted.
    pub(super) fn advance(&mut self, entries: usize) -> io::Result<bool> {
        for _ in 0..entries {
            if self.versions.key().is_none() {
                return Ok(true);
            }
            if let Some((entry, key_count_delta)) = self.versions.next_live(self.gc_watermark)? {
                entry.encode(self.versions.consumed_key(), key_count_delta, |entry| {
                    self.writer.push(entry)
                })?;
            }
        }
        Ok(false)
    }

    /// Makes the merged run durable and publishes it in place of the input runs.
    pub(super) fn finish(self, tree: &LsmTree) -> io::Result<()> {
        let Self { index, runs: old, writer, .. } = self;
        let merged = writer.finish()?.map(SortedRun);
        tree.publish(old.iter().map(|run| run.0.file.bytes()).sum(), |set| {
            let runs = set.runs_mut(index);
            let first = runs.iter().position(|run| Arc::ptr_eq(&run.0, &old[0].0));
            let first = first.expect("no other compaction replaces the input runs");
            runs.splice(first..first + old.len(), merged);
        });
        Ok(())
    }
}
