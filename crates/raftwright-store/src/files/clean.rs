//! Cleaning rewrites the emptiest segments without their dead records, and joins small neighbours. It is a mark and sweep:
//! only the index knows which records are live.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use raftwright_server::{StateFiles, Writing};

use super::segment::{Segment, SegmentCursor};
use super::table::{Kind, TableWriter};
use super::{Address, FileSet, Files, FlushPoint, Index, MergedRuns, ReadMode, StorageOptions};

/// Size of the segments, in percent of their live records, at which a cleaning begins, and at which it ends. Uniform
/// updates then cause less than one more byte to be written for each of theirs.
const BEGIN_PERCENT: u64 = 150;
const END_PERCENT: u64 = 130;

/// Number of small segments with a small neighbour at which a cleaning begins.
const SMALL_SEGMENTS_MAX: usize = 16;

/// A cleaning in progress. It works on the files with which it began: what is dead there stays dead.
#[derive(Debug)]
pub(super) struct Cleaning {
    point: FlushPoint,
    phase: Phase,
    has_replaced_segments: bool,
}

#[derive(Debug)]
enum Phase {
    /// The first pass over the index sums the live records of each segment.
    Measuring { set: Arc<FileSet>, versions: MergedRuns, live: Vec<Live> },
    /// The second one collects the addresses of those in the chosen segments.
    Marking { set: Arc<FileSet>, versions: MergedRuns, groups: Vec<Group> },
    /// Only the groups that are left keep their files open, so that the space of the others can come back.
    Sweeping { groups: VecDeque<(Vec<Segment>, Vec<Address>)>, copy: Option<Box<Sweep>> },
}

#[derive(Clone, Copy, Debug, Default)]
struct Live {
    bytes: u64,
    records: usize,
}

/// Neighbouring segments that become one.
#[derive(Debug)]
struct Group {
    positions: Range<usize>,
    live_bytes: u64,
    addresses: Vec<Address>,
}

/// The copy of a group's live records.
#[derive(Debug)]
struct Sweep {
    from: SegmentCursor,
    to: TableWriter,
}

/// What a step of a cleaning has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Continues,
    /// It continues, and most entries of the index are dead.
    IndexIsWasteful,
    Done,
}

/// Returns `true` if segments of this size have so many dead records that they should be cleaned.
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
        self.segments.iter().map(Segment::record_bytes).sum()
    }

    pub(super) fn is_due_for_cleaning(&self, options: &StorageOptions) -> bool {
        let are_small =
            |pair: &&[Segment]| pair.iter().all(|it| is_small(it.record_bytes(), options));
        is_wasteful(self.record_bytes(), self.point.needed_bytes, options)
            || self.segments.windows(2).filter(are_small).count() >= SMALL_SEGMENTS_MAX
    }
}

impl Cleaning {
    pub(super) fn begin(set: Arc<FileSet>) -> io::Result<Self> {
        let live = vec![Live::default(); set.segments.len()];
        Ok(Self {
            point: set.point,
            phase: Phase::Measuring { versions: all_versions(&set)?, set, live },
            has_replaced_segments: false,
        })
    }

    /// Returns the point of the files with which it began, if it has replaced none of them.
    pub(super) fn point_if_in_vain(&self) -> Option<FlushPoint> {
        (!self.has_replaced_segments).then_some(self.point)
    }

    /// Visits up to this many entries of the index, or copies a memtable's worth of records.
    pub(super) fn advance(
        &mut self,
        files: &Files,
        place: &StateFiles,
        entries: usize,
    ) -> io::Result<Progress> {
        match &mut self.phase {
            Phase::Measuring { set, versions, live } => {
                let add = |address, bytes: u32| {
                    if let Some(live) = live.get_mut(set.segment_at(address)) {
                        live.bytes += u64::from(bytes);
                        live.records += 1;
                    }
                };
                if visit_live(set, versions, entries, add)? {
                    let set = Arc::clone(set);
                    let live_entries: usize = live.iter().map(|live| live.records).sum();
                    let groups = plan(&set.segments, live, &files.storage.fitted_options());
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
                let mark = |address, _| {
                    let position = set.segment_at(address);
                    let at = groups.partition_point(|group| group.positions.end <= position);
                    if let Some(group) =
                        groups.get_mut(at).filter(|it| it.positions.contains(&position))
                    {
                        group.addresses.push(address);
                    }
                };
                if visit_live(set, versions, entries, mark)? {
                    // A nearly full disk has room for the emptiest group, which then makes room for the next.
                    groups.sort_by_key(|group| group.live_bytes);
                    let with_files =
                        |it: Group| (set.segments[it.positions].to_vec(), it.addresses);
                    let groups = groups.drain(..).map(with_files).collect();
                    self.phase = Phase::Sweeping { groups, copy: None };
                }
            }
            Phase::Sweeping { groups, copy } => {
                let Some((old, addresses)) = groups.front_mut() else { return Ok(Progress::Done) };
                let begin = || Box::new(Sweep::begin(files, place, old, addresses));
                let mut current = copy.take().unwrap_or_else(begin);
                current.advance(old, addresses, files.storage.options.memtable_bytes / 4)?;
                if addresses.is_empty() {
                    current.finish(files, old)?;
                    groups.pop_front();
                    self.has_replaced_segments = true;
                } else {
                    *copy = Some(current);
                }
            }
        }
        Ok(Progress::Continues)
    }
}

fn all_versions(set: &FileSet) -> io::Result<MergedRuns> {
    set.versions(Index::Keys, b"", u64::MAX, ReadMode::Streaming)
}

/// Passes the address and the size of the next live records to `visit`. Returns `true` if there are no more.
fn visit_live(
    set: &FileSet,
    versions: &mut MergedRuns,
    entries: usize,
    mut visit: impl FnMut(Address, u32),
) -> io::Result<bool> {
    for _ in 0..entries {
        if versions.key().is_none() {
            return Ok(true);
        }
        if let Some((entry, _)) = versions.next_live(set.point.horizon)? {
            visit(entry.address, entry.size);
        }
    }
    Ok(false)
}

/// Chooses the segments to rewrite, and returns their groups in order.
fn plan(segments: &[Segment], live: &[Live], options: &StorageOptions) -> Vec<Group> {
    let dead = |at: usize| segments[at].record_bytes().saturating_sub(live[at].bytes);
    let mut emptiest: Vec<usize> = (0..segments.len()).collect();
    emptiest.sort_by_key(|at| (live[*at].bytes << 16) / segments[*at].record_bytes().max(1));

    let live_bytes: u64 = live.iter().map(|live| live.bytes).sum();
    let tolerated = live_bytes / 100 * (END_PERCENT - 100);
    let mut dead_bytes: u64 = emptiest.iter().map(|at| dead(*at)).sum();
    let mut records = 0;
    let mut is_victim = vec![false; segments.len()];
    for at in emptiest {
        if dead_bytes <= tolerated || records > options.addresses_max() {
            break;
        }
        is_victim[at] = true;
        dead_bytes -= dead(at);
        records += live[at].records;
    }

    let mut groups: Vec<Group> = Vec::new();
    for at in (0..segments.len()).filter(|at| is_victim[*at] || is_small(live[*at].bytes, options))
    {
        let bytes = live[at].bytes;
        let has_room = |group: &&mut Group| group.live_bytes + bytes <= options.segment_bytes();
        match groups.last_mut().filter(|group| group.positions.end == at).filter(has_room) {
            Some(group) => {
                group.positions.end += 1;
                group.live_bytes += bytes;
            }
            None => groups.push(Group {
                positions: at..at + 1,
                live_bytes: bytes,
                addresses: Vec::new(),
            }),
        }
    }
    groups.retain(|group| group.positions.len() > 1 || is_victim[group.positions.start]);
    groups
}

impl Sweep {
    /// Sorts the addresses, the first one last.
    fn begin(
        files: &Files,
        place: &StateFiles,
        old: &[Segment],
        addresses: &mut [Address],
    ) -> Self {
        addresses.sort_unstable_by(|one, other| other.cmp(one));
        // Records that have lived this long are seldom read.
        let to = TableWriter::new(Kind::Segment, place, Writing::Background, &files.storage);
        Self { from: SegmentCursor::new(old, ReadMode::Streaming), to }
    }

    /// Copies about this many bytes of records, and removes their addresses.
    fn advance(
        &mut self,
        old: &[Segment],
        addresses: &mut Vec<Address>,
        bytes: u64,
    ) -> io::Result<()> {
        let end = self.to.value_bytes() + bytes;
        while self.to.value_bytes() <= end
            && let Some(address) = addresses.pop()
        {
            match self.from.seek(address)? {
                Some((_, entry)) if entry.key.address == address => self.to.push(entry)?,
                _ => return Err(old[old.partition_point(|it| it.end <= address)].missing(address)),
            }
        }
        Ok(())
    }

    /// Puts the new segment in the place of the old ones. Without any live record, the next segment gets their span.
    fn finish(self, files: &Files, old: &[Segment]) -> io::Result<()> {
        let new =
            self.to.finish()?.zip(old.last()).map(|(table, last)| Segment { table, end: last.end });
        files.publish(old.iter().map(|segment| segment.table.file.bytes()).sum(), |set| {
            let first = set.segments.iter().position(|it| Arc::ptr_eq(&it.table, &old[0].table));
            let first = first.expect("only this cleaning replaces segments");
            set.segments.splice(first..first + old.len(), new);
        });
        Ok(())
    }
}
