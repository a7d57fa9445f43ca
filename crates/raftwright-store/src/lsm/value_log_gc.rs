//! Value-log garbage collection (GC): reclaims the disk space of records that no read can see any
//! more.
//!
//! Value-log files are immutable, so a record stays on disk after it has been overwritten and its
//! history compacted. Only the index knows which records are still live, so the GC is a mark and
//! sweep. It rewrites the files with the smallest share of live data, and also merges adjacent
//! small files.
//!
//! # Example
//!
//! The value log consists of four files of 100 MiB each:
//!
//! ```text
//! file        A    B    C    D
//! live MiB   90   20   10   80
//! ```
//!
//! The files hold 400 MiB, which is more than 150% of the 200 MiB that are live, so a GC starts.
//!
//! 1. *Measure.* A pass over the index sums the live bytes of each file. The GC picks the emptiest
//!    files until the dead bytes in the others are at most 30% of all live bytes. Here it picks C
//!    and then B. They are adjacent, so they form one group.
//! 2. *Mark.* A second pass over the index collects the revisions of the live records in B and C.
//! 3. *Sweep.* Those records are copied to one new file of 30 MiB, which replaces B and C.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use raftwright_server::{StateFiles, Writing};

use super::sstable::{SsTableWriter, TableKind};
use super::value_log::{ValueLogCursor, ValueLogFile};
use super::{
    FileSet, FlushPoint, IndexKind, LsmTree, MergeIterator, ReadMode, Revision, StorageOptions,
};

/// A GC starts when the value log exceeds `BEGIN_PERCENT` of the size of its live records, and aims
/// to shrink it to `END_PERCENT`. With uniformly distributed updates, the GC then rewrites less
/// than one byte for each byte that clients write.
const BEGIN_PERCENT: u64 = 150;
const END_PERCENT: u64 = 130;

/// A GC also starts when there are this many pairs of adjacent small value-log files.
const SMALL_FILES_MAX: usize = 16;

/// A value-log GC in progress.
///
/// It works on the file set that it started with. That is safe despite later flushes, because a
/// dead record never becomes live again.
#[derive(Debug)]
pub(super) struct ValueLogGc {
    point: FlushPoint,
    phase: Phase,
    has_replaced_files: bool,
}

#[derive(Debug)]
enum Phase {
    /// The first pass over the index, which sums the live records of each value-log file.
    Measuring { set: Arc<FileSet>, versions: MergeIterator, live: Vec<Live> },
    /// The second pass over the index, which collects the revisions of the live records in the
    /// chosen files.
    Marking { set: Arc<FileSet>, versions: MergeIterator, groups: Vec<Group> },
    /// Copies the live records, one group at a time.
    ///
    /// This phase holds only the files of the remaining groups rather than the whole file set, so
    /// that the space of files that were already replaced can be freed.
    Sweeping { groups: VecDeque<(Vec<ValueLogFile>, Vec<Revision>)>, copy: Option<Box<Sweep>> },
}

/// The total size and the number of the live records in one value-log file.
#[derive(Clone, Copy, Debug, Default)]
struct Live {
    bytes: u64,
    records: usize,
}

/// Adjacent value-log files that are rewritten into one file.
#[derive(Debug)]
struct Group {
    /// Positions of the files in the file set.
    positions: Range<usize>,
    live_bytes: u64,
    /// Revisions of the live records, filled in by the marking phase.
    revs: Vec<Revision>,
}

/// The state of copying one group's live records to a new file.
#[derive(Debug)]
struct Sweep {
    from: ValueLogCursor,
    to: SsTableWriter,
}

/// The result of one step of a value-log GC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Continues,
    /// The GC continues, and has found that more than half of the index entries are dead.
    IndexIsWasteful,
    Done,
}

/// Returns `true` if the value log needs a GC, given that it holds `record_bytes` of records, of
/// which `needed_bytes` are live.
pub(super) const fn is_wasteful(
    record_bytes: u64,
    needed_bytes: u64,
    options: &StorageOptions,
) -> bool {
    record_bytes > needed_bytes / 100 * BEGIN_PERCENT + options.memtable_bytes
}

const fn is_small(bytes: u64, options: &StorageOptions) -> bool {
    bytes < options.memtable_bytes / 8
}

impl FileSet {
    pub(super) fn record_bytes(&self) -> u64 {
        self.log_files.iter().map(ValueLogFile::record_bytes).sum()
    }

    /// Returns `true` if the value log has too many dead records or too many small files.
    pub(super) fn is_due_for_gc(&self, options: &StorageOptions) -> bool {
        let are_small =
            |pair: &&[ValueLogFile]| pair.iter().all(|it| is_small(it.record_bytes(), options));
        is_wasteful(self.record_bytes(), self.point.needed_bytes, options)
            || self.log_files.windows(2).filter(are_small).count() >= SMALL_FILES_MAX
    }
}

impl ValueLogGc {
    pub(super) fn begin(set: Arc<FileSet>) -> io::Result<Self> {
        let live = vec![Live::default(); set.log_files.len()];
        Ok(Self {
            point: set.point,
            phase: Phase::Measuring { versions: all_versions(&set)?, set, live },
            has_replaced_files: false,
        })
    }

    /// Returns the flush point at which this GC started, if the GC has not replaced any file.
    pub(super) fn point_if_futile(&self) -> Option<FlushPoint> {
        (!self.has_replaced_files).then_some(self.point)
    }

    /// Performs one step: visits up to `entries` index entries, or copies about a quarter of a
    /// memtable's worth of records.
    pub(super) fn advance(
        &mut self,
        tree: &LsmTree,
        dir: &StateFiles,
        entries: usize,
    ) -> io::Result<Progress> {
        match &mut self.phase {
            Phase::Measuring { set, versions, live } => {
                let add = |rev, bytes: u32| {
                    if let Some(live) = live.get_mut(set.log_file_at(rev)) {
                        live.bytes += u64::from(bytes);
                        live.records += 1;
                    }
                };
                if visit_live(set, versions, entries, add)? {
                    let set = Arc::clone(set);
                    let live_entries: usize = live.iter().map(|live| live.records).sum();
                    let groups = plan(&set.log_files, live, &tree.storage.fitted_options());
                    let is_wasteful = 2 * (live_entries as u64) < set.entries();
                    self.phase = if groups.is_empty() {
                        Phase::Sweeping { groups: VecDeque::new(), copy: None }
                    } else {
                        Phase::Marking { versions: all_versions(&set)?, set, groups }
                    };
                    if is_wasteful {
                        return Ok(Progress::IndexIsWasteful);
                    }
                }
            }
            Phase::Marking { set, versions, groups } => {
                let mark = |rev, _| {
                    let position = set.log_file_at(rev);
                    let at = groups.partition_point(|group| group.positions.end <= position);
                    if let Some(group) = groups.get_mut(at)
                        && group.positions.contains(&position)
                    {
                        group.revs.push(rev);
                    }
                };
                if visit_live(set, versions, entries, mark)? {
                    // Sweep the group with the least live data first. It is the most likely to fit
                    // on a nearly full disk, and it frees space for the next group.
                    groups.sort_by_key(|group| group.live_bytes);
                    let with_files = |it: Group| (set.log_files[it.positions].to_vec(), it.revs);
                    let groups = groups.drain(..).map(with_files).collect();
                    self.phase = Phase::Sweeping { groups, copy: None };
                }
            }
            Phase::Sweeping { groups, copy } => {
                let Some((old, revs)) = groups.front_mut() else { return Ok(Progress::Done) };
                let mut current = match copy.take() {
                    Some(sweep) => sweep,
                    None => Box::new(Sweep::begin(tree, dir, old, revs)),
                };
                current.advance(old, revs, tree.storage.options.memtable_bytes / 4)?;
                if revs.is_empty() {
                    current.finish(tree, old)?;
                    groups.pop_front();
                    self.has_replaced_files = true;
                } else {
                    *copy = Some(current);
                }
            }
        }
        Ok(Progress::Continues)
    }
}

fn all_versions(set: &FileSet) -> io::Result<MergeIterator> {
    set.versions(IndexKind::Keys, b"", u64::MAX, ReadMode::Streaming)
}

/// Advances `versions` by up to `entries` entries, and calls `visit` with the revision and size of
/// each live record. Returns `true` once the index is exhausted.
fn visit_live(
    set: &FileSet,
    versions: &mut MergeIterator,
    entries: usize,
    mut visit: impl FnMut(Revision, u32),
) -> io::Result<bool> {
    for _ in 0..entries {
        if versions.key().is_none() {
            return Ok(true);
        }
        if let Some((entry, _)) = versions.next_live(set.point.gc_watermark)? {
            visit(entry.rev, entry.size);
        }
    }
    Ok(false)
}

/// Chooses the value-log files to rewrite, and returns them as groups in file order.
fn plan(log_files: &[ValueLogFile], live: &[Live], options: &StorageOptions) -> Vec<Group> {
    let dead = |at: usize| log_files[at].record_bytes().saturating_sub(live[at].bytes);
    let mut emptiest: Vec<usize> = (0..log_files.len()).collect();
    emptiest.sort_by_key(|at| (live[*at].bytes << 16) / log_files[*at].record_bytes().max(1));

    // Pick the emptiest files until few enough dead bytes remain, or until the revisions to mark
    // would take too much memory.
    let live_bytes: u64 = live.iter().map(|live| live.bytes).sum();
    let tolerated = live_bytes / 100 * (END_PERCENT - 100);
    let mut dead_bytes: u64 = emptiest.iter().map(|at| dead(*at)).sum();
    let mut records = 0;
    let mut is_victim = vec![false; log_files.len()];
    for at in emptiest {
        if dead_bytes <= tolerated || records > options.revs_max() {
            break;
        }
        is_victim[at] = true;
        dead_bytes -= dead(at);
        records += live[at].records;
    }

    // Combine adjacent chosen or small files into groups whose live records fit into one file.
    let mut groups: Vec<Group> = Vec::new();
    for at in (0..log_files.len()).filter(|at| is_victim[*at] || is_small(live[*at].bytes, options))
    {
        let bytes = live[at].bytes;
        if let Some(group) = groups.last_mut()
            && group.positions.end == at
            && group.live_bytes + bytes <= options.value_log_file_bytes()
        {
            group.positions.end += 1;
            group.live_bytes += bytes;
        } else {
            groups.push(Group { positions: at..at + 1, live_bytes: bytes, revs: Vec::new() });
        }
    }
    // Rewriting a file only because it is small is pointless if it has no neighbor to merge with.
    groups.retain(|group| group.positions.len() > 1 || is_victim[group.positions.start]);
    groups
}

impl Sweep {
    /// Starts copying from the files `old`. Sorts `revs` in descending order, so that popping
    /// yields them in ascending order.
    fn begin(
        tree: &LsmTree,
        dir: &StateFiles,
        old: &[ValueLogFile],
        revs: &mut [Revision],
    ) -> Self {
        revs.sort_unstable_by(|one, other| other.cmp(one));
        // Records that have survived this long are rarely read, so bypass the page cache.
        let to = SsTableWriter::new(TableKind::ValueLog, dir, Writing::Background, &tree.storage);
        Self { from: ValueLogCursor::new(old, ReadMode::Streaming), to }
    }

    /// Copies about `bytes` of records, and removes their revisions from `revs`.
    fn advance(
        &mut self,
        old: &[ValueLogFile],
        revs: &mut Vec<Revision>,
        bytes: u64,
    ) -> io::Result<()> {
        let end = self.to.value_bytes() + bytes;
        while self.to.value_bytes() <= end
            && let Some(rev) = revs.pop()
        {
            match self.from.seek(rev)? {
                Some((_, entry)) if entry.key.rev == rev => self.to.push(entry)?,
                _ => return Err(old[old.partition_point(|it| it.end <= rev)].missing(rev)),
            }
        }
        Ok(())
    }

    /// Publishes the new file in place of the files `old`. If no record was live, there is no new
    /// file, and the next value-log file takes over their span.
    fn finish(self, tree: &LsmTree, old: &[ValueLogFile]) -> io::Result<()> {
        let new = self
            .to
            .finish()?
            .zip(old.last())
            .map(|(table, last)| ValueLogFile { table, end: last.end });
        tree.publish(old.iter().map(|log_file| log_file.table.file.bytes()).sum(), |set| {
            let first = set.log_files.iter().position(|it| Arc::ptr_eq(&it.table, &old[0].table));
            let first = first.expect("only this GC replaces value-log files");
            set.log_files.splice(first..first + old.len(), new);
        });
        Ok(())
    }
}
