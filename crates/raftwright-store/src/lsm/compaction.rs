//! LSM compaction merges neighbouring sorted runs into one, without the versions that no read needs any more.

use std::io;
use std::sync::Arc;

use raftwright_server::{StateFiles, Writing};

use super::sorted_run::SortedRun;
use super::sstable::SsTableWriter;
use super::{IndexKind, LsmTree, MergeIterator, ReadMode};

/// Smallest number of runs in an LSM compaction. With fewer, each entry would be written more often.
const RUNS_MIN: usize = 4;

/// An LSM compaction in progress.
#[derive(Debug)]
pub(super) struct Compaction {
    pub(super) index: IndexKind,
    pub(super) runs: Vec<SortedRun>,
    gc_watermark: u64,
    versions: MergeIterator,
    writer: SsTableWriter,
}

/// Returns the newest runs if they should be merged: the oldest of them is no larger than the others together. So the sizes
/// fall by half or more from run to run, and the index of n entries has about log n runs.
pub(super) fn due_for_compaction(runs: &[SortedRun]) -> Option<&[SortedRun]> {
    let mut newer: u64 = runs.iter().map(SortedRun::entries).sum();
    let first = runs.iter().position(|run| {
        newer -= run.entries();
        run.entries() <= newer
    });
    Some(&runs[first?..]).filter(|due| due.len() >= RUNS_MIN)
}

impl Compaction {
    pub(super) fn begin(
        tree: &LsmTree,
        dir: &StateFiles,
        index: IndexKind,
        runs: &[SortedRun],
        gc_watermark: u64,
    ) -> io::Result<Self> {
        let versions = MergeIterator::new(runs, b"", ReadMode::Streaming)?;
        // Each put reads the index, so the new sorted run must not begin cold.
        let writer = SsTableWriter::new(index.kind(), dir, Writing::Cached, &tree.storage);
        Ok(Self { index, runs: runs.to_vec(), gc_watermark, versions, writer })
    }

    /// Merges up to this many entries. Returns `true` if there are no more.
    pub(super) fn advance(&mut self, entries: usize) -> io::Result<bool> {
        for _ in 0..entries {
            if self.versions.key().is_none() {
                return Ok(true);
            }
            if let Some((entry, key_count_delta)) = self.versions.next_live(self.gc_watermark)? {
                entry.encode(self.versions.passed_key(), key_count_delta, |entry| {
                    self.writer.push(entry)
                })?;
            }
        }
        Ok(false)
    }

    /// Puts the new run in the place of the old ones.
    pub(super) fn finish(self, tree: &LsmTree) -> io::Result<()> {
        let Self { index, runs: old, writer, .. } = self;
        let merged = writer.finish()?.map(SortedRun);
        tree.publish(old.iter().map(|run| run.0.file.bytes()).sum(), |set| {
            let runs = set.runs_mut(index);
            let first = runs.iter().position(|run| Arc::ptr_eq(&run.0, &old[0].0));
            let first = first.expect("a sorted run is in one compaction at most");
            runs.splice(first..first + old.len(), merged);
        });
        Ok(())
    }
}
