//! A merge replaces neighbouring runs by one, without the versions that no read needs any more.

use std::io;
use std::sync::Arc;

use raftwright_server::{StateFiles, Writing};

use super::run::Run;
use super::table::TableWriter;
use super::{Files, Index, MergedRuns, ReadMode};

/// Smallest number of runs in a merge. With fewer, each entry would be written more often.
const RUNS_MIN: usize = 4;

/// A merge in progress.
#[derive(Debug)]
pub(super) struct Merge {
    pub(super) index: Index,
    pub(super) runs: Vec<Run>,
    horizon: u64,
    versions: MergedRuns,
    writer: TableWriter,
}

/// Returns the newest runs if they should be merged: the oldest of them is no larger than the others together. So the sizes
/// fall by half or more from run to run, and the index of n entries has about log n runs.
pub(super) fn due_for_merge(runs: &[Run]) -> Option<&[Run]> {
    let mut newer: u64 = runs.iter().map(Run::entries).sum();
    let first = runs.iter().position(|run| {
        newer -= run.entries();
        run.entries() <= newer
    });
    Some(&runs[first?..]).filter(|due| due.len() >= RUNS_MIN)
}

impl Merge {
    pub(super) fn begin(
        files: &Files,
        place: &StateFiles,
        index: Index,
        runs: &[Run],
        horizon: u64,
    ) -> io::Result<Self> {
        let versions = MergedRuns::new(runs, b"", ReadMode::Streaming)?;
        // Each put reads the index, so the new run must not begin cold.
        let writer = TableWriter::new(index.kind(), place, Writing::Cached, &files.storage);
        Ok(Self { index, runs: runs.to_vec(), horizon, versions, writer })
    }

    /// Merges up to this many entries. Returns `true` if there are no more.
    pub(super) fn advance(&mut self, entries: usize) -> io::Result<bool> {
        for _ in 0..entries {
            if self.versions.key().is_none() {
                return Ok(true);
            }
            if let Some((entry, weight)) = self.versions.next_live(self.horizon)? {
                entry
                    .encode(self.versions.passed_key(), weight, |entry| self.writer.push(entry))?;
            }
        }
        Ok(false)
    }

    /// Puts the new run in the place of the old ones.
    pub(super) fn finish(self, files: &Files) -> io::Result<()> {
        let Self { index, runs: old, writer, .. } = self;
        let merged = writer.finish()?.map(Run);
        files.publish(old.iter().map(|run| run.0.file.bytes()).sum(), |set| {
            let runs = set.runs_mut(index);
            let first = runs.iter().position(|run| Arc::ptr_eq(&run.0, &old[0].0));
            let first = first.expect("a run is in one merge at most");
            runs.splice(first..first + old.len(), merged);
        });
        Ok(())
    }
}
