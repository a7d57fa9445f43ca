//! Chooses the next LSM compaction and the next value-log GC. The choice is a pure function of the
//! metadata of the files, and reads no page.

use std::ops::Range;
use std::sync::Arc;

use super::FileSet;
use super::compaction::CompactionPlan;
use super::file_set::FileSizes;
use super::index::BOTTOM;
use super::index_file::IndexFile;
use super::sorted_run::SortedRun;
use super::value_log::ValueLogFile;

/// Level 0 is compacted once it has this many sorted runs. One task merges at most twice as many.
pub(super) const FLUSHED_RUNS: usize = 4;

/// Each level should be this many times as large as the level above it.
const LEVEL_RATIO: u64 = 10;

/// Maximum number of overlapping files in the lower level that one compaction merges.
pub(super) const OVERLAP_MAX: usize = 12;

/// A value-log file with this percentage of dead records is always collected, because little has to
/// be copied.
const MOSTLY_DEAD_PERCENT: u64 = 75;

/// Small value-log files are merged once there are this many pairs of adjacent ones.
const SMALL_PAIRS_MAX: usize = 16;

/// How much garbage the background work tolerates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Goal {
    /// The tolerated share of dead records or entries.
    pub(super) garbage_percent: u64,
    /// The value log may always have this many bytes of dead records.
    pub(super) garbage_bytes: u64,
    /// What died after this revision is of no interest.
    pub(super) through: u64,
}

impl Goal {
    /// Returns the goal that tolerates nothing that is dead at the revision `through`.
    pub(super) const fn no_garbage(through: u64) -> Self {
        Self { garbage_percent: 0, garbage_bytes: 0, through }
    }

    /// Returns `true` if `dead` is too large a part of `total`.
    pub(super) const fn is_exceeded(self, dead: u64, total: u64) -> bool {
        dead as u128 * 100 > total as u128 * self.garbage_percent as u128
    }

    /// Returns how many dead bytes a value log of `record_bytes` has beyond what is tolerated.
    pub(super) const fn excess_bytes(self, dead_bytes: u64, record_bytes: u64) -> u64 {
        dead_bytes.saturating_sub(record_bytes * self.garbage_percent / 100 + self.garbage_bytes)
    }
}

pub(super) struct Planner<'a> {
    pub(super) set: &'a FileSet,
    pub(super) sizes: FileSizes,
    /// Whether the value-log GC may wait for LSM compaction to update the counters of dead bytes.
    pub(super) waits_for_counters: bool,
}

/// Returns `part / whole` as a fixed-point number, for comparisons.
const fn ratio(part: u64, whole: u64) -> u128 {
    ((part as u128) << 32) / if whole == 0 { 1 } else { whole as u128 }
}

impl Planner<'_> {
    /// Returns the compaction for the level that exceeds its target by the largest factor, if any
    /// level does.
    pub(super) fn compaction_by_size(&self) -> Option<CompactionPlan> {
        let index = &self.set.index;
        let fill = |level: &usize| ratio(index.levels[*level].bytes(), self.target_bytes(*level));
        let fullest = (0..BOTTOM).max_by_key(fill)?;
        let flushed_fill = ratio(index.flushed.len() as u64, FLUSHED_RUNS as u64);
        if flushed_fill.max(fill(&fullest)) < ratio(1, 1) {
            return None;
        }
        // Level 0 is merged with all that it overlaps in the top level, so that must be small.
        if fill(&0) >= ratio(1, 1) {
            return self.cheapest_move(0);
        }
        if flushed_fill >= fill(&fullest) {
            return Some(self.merge_flushed());
        }
        self.cheapest_move(fullest)
    }

    /// Returns the number of index bytes that have to move to a deeper level.
    pub(super) fn compaction_debt(&self) -> u64 {
        let index = &self.set.index;
        let excess =
            |level: usize| index.levels[level].bytes().saturating_sub(self.target_bytes(level));
        let flushed = if index.flushed.len() >= FLUSHED_RUNS { &index.flushed[..] } else { &[] };
        (0..BOTTOM).map(excess).chain(flushed.iter().map(SortedRun::bytes)).sum()
    }

    /// Returns the size that a level should stay below. The targets follow from the actual size of
    /// the bottom level, so the upper levels of a small index stay empty.
    fn target_bytes(&self, level: usize) -> u64 {
        self.set.index.levels[BOTTOM].bytes() / LEVEL_RATIO.pow((BOTTOM - level) as u32)
    }

    /// Returns the level to which the files of `level` move. Empty levels are skipped if they are
    /// too small.
    fn next_level(&self, level: usize) -> usize {
        let levels = &self.set.index.levels;
        let bytes = levels[level].bytes();
        let is_next =
            |next: &usize| !levels[*next].files.is_empty() || self.target_bytes(*next) > bytes;
        (level + 1..BOTTOM).find(is_next).unwrap_or(BOTTOM)
    }

    /// Returns the files of `level` that `file` overlaps.
    fn overlap(&self, file: &IndexFile, level: usize) -> &[Arc<IndexFile>] {
        let run = &self.set.index.levels[level];
        &run.files[run.overlapping(&file.first, &file.last)]
    }

    /// Plans to move down the file of `level` that causes the least rewriting for its size.
    fn cheapest_move(&self, level: usize) -> Option<CompactionPlan> {
        let next = self.next_level(level);
        let cost = |file: &&Arc<IndexFile>| {
            ratio(self.overlap(file, next).iter().map(|it| it.bytes()).sum(), file.bytes())
        };
        let file = self.set.index.levels[level].files.iter().min_by_key(cost)?;
        Some(self.move_down(file, level))
    }

    /// Plans to merge the oldest runs of level 0 into the top level.
    fn merge_flushed(&self) -> CompactionPlan {
        let index = &self.set.index;
        let mut inputs = Vec::from_iter(index.flushed.iter().take(2 * FLUSHED_RUNS).cloned());
        inputs.push(index.levels[0].clone());
        CompactionPlan { inputs, level: 0, remainder: None }
    }

    /// Plans to merge `file` into the next level. A file of the bottom level is rewritten in place.
    fn move_down(&self, file: &Arc<IndexFile>, level: usize) -> CompactionPlan {
        let next = self.next_level(level);
        let lower = &self.set.index.levels[next];
        let Range { mut start, mut end } = lower.overlapping(&file.first, &file.last);
        // Absorb small neighbors. They would otherwise pile up under ascending keys or deletions.
        let is_small = |at: usize| lower.files[at].bytes() < self.sizes.index / 4;
        let mut remainder = None;
        if end - start > OVERLAP_MAX {
            end = start + OVERLAP_MAX;
            remainder = Some((lower.files[end].first.clone(), level));
        } else if end < lower.files.len() && is_small(end) {
            end += 1;
        }
        if start > 0 && is_small(start - 1) {
            start -= 1;
        }

        let mut inputs = vec![SortedRun { files: lower.files[start..end].to_vec() }];
        if level != next {
            inputs.push(SortedRun { files: vec![Arc::clone(file)] });
        }
        CompactionPlan { inputs, level: next, remainder }
    }

    /// Returns the compaction that drops the largest share of the entries that it reads, if that
    /// share exceeds the goal. Any share is enough if the value-log GC needs to learn where the
    /// dead records are.
    pub(super) fn compaction_of_garbage(&self, goal: Goal) -> Option<CompactionPlan> {
        let index = &self.set.index;
        let through = goal.through.min(self.set.point.gc_watermark);

        // A candidate is the number of droppable entries, the number of entries to read, and the
        // file with its level, or `None` for level 0.
        let flushed = index.flushed.iter().flat_map(|run| &run.files);
        let droppable = flushed.map(|file| file.droppable_entries(through)).sum();
        let mut best = (droppable, index.entries(), None);
        for (level, run) in index.levels.iter().enumerate() {
            let next = self.next_level(level);
            for file in &run.files {
                let droppable = file.droppable_entries(through);
                let overlap = if level == next { &[][..] } else { self.overlap(file, next) };
                let entries = file.entries() + overlap.iter().map(|it| it.entries()).sum::<u64>();
                if droppable > 0
                    && (best.0 == 0 || ratio(droppable, entries) > ratio(best.0, best.1))
                {
                    best = (droppable, entries, Some((file, level)));
                }
            }
        }

        let (droppable, entries, file) = best;
        let is_needed_for_gc =
            || self.is_wasteful(goal) && self.log_files_above(goal).next().is_none();
        if droppable == 0 || !(goal.is_exceeded(droppable, entries) || is_needed_for_gc()) {
            return None;
        }
        match file {
            Some((file, level)) => Some(self.move_down(file, level)),
            None => Some(self.merge_flushed()),
        }
    }

    fn is_wasteful(&self, goal: Goal) -> bool {
        goal.excess_bytes(self.set.dead_bytes(), self.set.record_bytes()) > 0
    }

    /// Returns the value-log files whose known share of dead records exceeds the goal, with their
    /// positions.
    fn log_files_above(&self, goal: Goal) -> impl Iterator<Item = (usize, &ValueLogFile)> {
        self.set.log_files.iter().enumerate().filter(move |(_, file)| {
            file.swept_at < goal.through && goal.is_exceeded(file.dead_bytes, file.record_bytes())
        })
    }

    /// Returns the positions of the value-log files to collect next.
    pub(super) fn value_log_gc(&self, goal: Goal) -> Option<Range<usize>> {
        let is_wasteful = self.is_wasteful(goal);
        let mostly_dead = Goal { garbage_percent: MOSTLY_DEAD_PERCENT, ..goal };
        // Among about equally empty files the oldest comes first, because that lets the later ones
        // drop their tombstones.
        let live_tenths =
            |(_, it): &(usize, &ValueLogFile)| 10 * it.live_bytes() / it.record_bytes();
        let candidates = self.log_files_above(if is_wasteful { goal } else { mostly_dead });
        if let Some((at, _)) = candidates.min_by_key(live_tenths) {
            return Some(self.with_small_neighbors(at));
        }
        if !is_wasteful {
            return None;
        }
        if self.waits_for_counters && self.compaction_of_garbage(goal).is_some() {
            return None;
        }

        // The counters do not show the remaining garbage: tombstones that wait for older files, and
        // records that another member's index has dropped before a catch-up. Sweep the files from
        // old to new. Those that were swept lately come last, so that a watermark that keeps moving
        // does not restart the round.
        let through = goal.through.min(self.set.point.gc_watermark);
        let files = self.set.log_files.iter().enumerate();
        let mut due = files
            .filter(|(_, it)| it.swept_at < through && it.table.metadata.lowest.main <= through);
        let stale = due.clone().map(|(_, file)| file.swept_at).min()?.midpoint(through);
        let (at, _) = due.find(|(_, file)| file.swept_at <= stale)?;
        Some(at..at + 1)
    }

    /// Returns adjacent small value-log files to merge, if there are too many.
    pub(super) fn small_log_files(&self) -> Option<Range<usize>> {
        let files = &self.set.log_files;
        let are_small = |at: &usize| self.is_small(&files[at - 1]) && self.is_small(&files[*at]);
        let pairs: Vec<usize> = (1..files.len()).filter(are_small).collect();
        let group = self.with_small_neighbors(*pairs.first()?);
        (pairs.len() >= SMALL_PAIRS_MAX && group.len() > 1).then_some(group)
    }

    fn is_small(&self, file: &ValueLogFile) -> bool {
        file.live_bytes() < self.sizes.small_value_log
    }

    /// Extends the file at `at` with the adjacent files that have few live records, as long as all
    /// live records fit into one file and the task stays short.
    fn with_small_neighbors(&self, at: usize) -> Range<usize> {
        let files = &self.set.log_files;
        let (mut live_bytes, mut read_bytes) = (files[at].live_bytes(), files[at].record_bytes());
        let mut joins = |file: &&ValueLogFile| {
            let fits = live_bytes + file.live_bytes() <= self.sizes.value_log
                && read_bytes + file.record_bytes() <= 4 * self.sizes.value_log;
            if !fits || !self.is_small(file) {
                return false;
            }
            live_bytes += file.live_bytes();
            read_bytes += file.record_bytes();
            true
        };
        let before = files[..at].iter().rev().take_while(&mut joins).count();
        let after = files[at + 1..].iter().take_while(&mut joins).count();
        at - before..at + 1 + after
    }
}
