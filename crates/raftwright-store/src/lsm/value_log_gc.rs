//! Value-log GC rewrites the emptiest value-log files without their dead records, and joins small neighbours. It is a
//! mark and sweep, because only the index knows which records are live.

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

/// Size of the value-log files, in percent of their live records, at which a value-log GC begins, and at which it ends. Uniform
/// updates then cause less than one more byte to be written for each of theirs.
const BEGIN_PERCENT: u64 = 150;
const END_PERCENT: u64 = 130;

/// Number of small value-log files with a small neighbour at which a value-log GC begins.
const SMALL_FILES_MAX: usize = 16;

/// A value-log GC in progress. It works on the files with which it began: what is dead there stays dead.
#[derive(Debug)]
pub(super) struct ValueLogGc {
    point: FlushPoint,
    phase: Phase,
    has_replaced_files: bool,
}

#[derive(Debug)]
enum Phase {
    /// The first pass over the index sums the live records of each value-log file.
    Measuring { set: Arc<FileSet>, versions: MergeIterator, live: Vec<Live> },
    /// The second one collects the revisions of those in the chosen value-log files.
    Marking { set: Arc<FileSet>, versions: MergeIterator, groups: Vec<Group> },
    /// Only the groups that are left keep their files open, so that the space of the others can come back.
    Sweeping { groups: VecDeque<(Vec<ValueLogFile>, Vec<Revision>)>, copy: Option<Box<Sweep>> },
}

#[derive(Clone, Copy, Debug, Default)]
struct Live {
    bytes: u64,
    records: usize,
}

/// Neighbouring value-log files that become one.
#[derive(Debug)]
struct Group {
    positions: Range<usize>,
    live_bytes: u64,
    revs: Vec<Revision>,
}

/// The copy of a group's live records.
#[derive(Debug)]
struct Sweep {
    from: ValueLogCursor,
    to: SsTableWriter,
}

/// What a step of a value-log GC has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Continues,
    /// It continues, and most entries of the index are dead.
    IndexIsWasteful,
    Done,
}

/// Returns `true` if value-log files of this size have so many dead records that they need GC.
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

    /// Returns the point of the files with which it began, if it has replaced none of them.
    pub(super) fn point_if_futile(&self) -> Option<FlushPoint> {
        (!self.has_replaced_files).then_some(self.point)
    }

    /// Visits up to this many entries of the index, or copies a memtable's worth of records.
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
                    self.phase = match groups.is_empty() {
                        true => Phase::Sweeping { groups: VecDeque::new(), copy: None },
                        false => Phase::Marking { versions: all_versions(&set)?, set, groups },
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
                    if let Some(group) =
                        groups.get_mut(at).filter(|it| it.positions.contains(&position))
                    {
                        group.revs.push(rev);
                    }
                };
                if visit_live(set, versions, entries, mark)? {
                    // A nearly full disk has room for the emptiest group, which then makes room for the next.
                    groups.sort_by_key(|group| group.live_bytes);
                    let with_files = |it: Group| (set.log_files[it.positions].to_vec(), it.revs);
                    let groups = groups.drain(..).map(with_files).collect();
                    self.phase = Phase::Sweeping { groups, copy: None };
                }
            }
            Phase::Sweeping { groups, copy } => {
                let Some((old, revs)) = groups.front_mut() else { return Ok(Progress::Done) };
                let begin = || Box::new(Sweep::begin(tree, dir, old, revs));
                let mut current = copy.take().unwrap_or_else(begin);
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

/// Passes the revision and the size of the next live records to `visit`. Returns `true` if there are no more.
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

/// Chooses the value-log files to rewrite, and returns their groups in order.
fn plan(log_files: &[ValueLogFile], live: &[Live], options: &StorageOptions) -> Vec<Group> {
    let dead = |at: usize| log_files[at].record_bytes().saturating_sub(live[at].bytes);
    let mut emptiest: Vec<usize> = (0..log_files.len()).collect();
    emptiest.sort_by_key(|at| (live[*at].bytes << 16) / log_files[*at].record_bytes().max(1));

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

    let mut groups: Vec<Group> = Vec::new();
    for at in (0..log_files.len()).filter(|at| is_victim[*at] || is_small(live[*at].bytes, options))
    {
        let bytes = live[at].bytes;
        let has_room =
            |group: &&mut Group| group.live_bytes + bytes <= options.value_log_file_bytes();
        match groups.last_mut().filter(|group| group.positions.end == at).filter(has_room) {
            Some(group) => {
                group.positions.end += 1;
                group.live_bytes += bytes;
            }
            None => {
                groups.push(Group { positions: at..at + 1, live_bytes: bytes, revs: Vec::new() })
            }
        }
    }
    groups.retain(|group| group.positions.len() > 1 || is_victim[group.positions.start]);
    groups
}

impl Sweep {
    /// Sorts the revisions, the first one last.
    fn begin(
        tree: &LsmTree,
        dir: &StateFiles,
        old: &[ValueLogFile],
        revs: &mut [Revision],
    ) -> Self {
        revs.sort_unstable_by(|one, other| other.cmp(one));
        // Records that have lived this long are seldom read.
        let to = SsTableWriter::new(TableKind::ValueLog, dir, Writing::Background, &tree.storage);
        Self { from: ValueLogCursor::new(old, ReadMode::Streaming), to }
    }

    /// Copies about this many bytes of records, and removes their revisions.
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

    /// Puts the new file in the place of the old ones. Without any live record, the next value-log file gets their span.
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
