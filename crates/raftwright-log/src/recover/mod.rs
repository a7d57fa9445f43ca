//! Opens the log: finds the chain of segments, replays it, and begins a new segment.
//!
//! Every start rewrites the part of the old tail that is not proven durable into a new segment, and
//! syncs it before it writes the header: after a failed write-back the page cache may show bytes
//! that the disk does not hold, and a sync would then succeed without writing them (R12).

pub(crate) mod replay;
pub(crate) mod scan;
pub(crate) mod start;
pub(crate) mod starts;
mod tail;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{HardState, Index, LogId, Term};

use crate::disk::{Disk, DiskFile};
use crate::error::{OpenError, SnapshotError, damage_error, io_error};
use crate::format::block::BlockHeader;
use crate::format::segment::{
    Boot, DATA_OFFSET, HeaderCopy, PAGE_BYTES, PeerBoot, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN,
    SegmentFile, SegmentHeader, WAL_DIR, segment_name, segment_number,
};
use crate::reader::LogReader;
use crate::recover::replay::{BlockCallback, LogTail, Replay};
use crate::recover::start::StartupState;
use crate::recover::starts::record_starts;
use crate::snapshot::{SNAPSHOT_DIR, Snapshots, select_snapshots};
use crate::write::LogWriter;
use crate::write::catalog::SegmentUse;
use crate::write::spares::{Options, SpareMaker, SparePool, SpareSegment};

/// An open log: the state recovered from the disk, and the handles to write and read the log.
#[derive(Debug)]
pub struct Log {
    /// State found on the disk.
    pub recovered: RecoveredLog,
    /// Earlier starts, by number. Some may be missing after damage.
    pub earlier_starts: Vec<Boot>,
    /// Writer of the log.
    pub writer: LogWriter,
    /// Reader of the log, also during writes.
    pub reader: LogReader,
    /// Maker of spare segments.
    pub spares: SpareMaker,
    /// Snapshots, which replace the compacted part of the log.
    pub snapshots: Snapshots,
}

/// State of the log recovered from the disk at start, without the entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredLog {
    /// Last term and vote.
    pub hard_state: HardState,
    /// Entry before the first one of the log; `0@0` if nothing was compacted.
    pub start: LogId,
    /// Newest snapshot that the log continues from, at or above `start`; verified when read.
    pub snapshot: Option<LogId>,
    /// Older snapshots that the log continues from as well, newest first.
    pub older_snapshots: Vec<LogId>,
    /// Index of the last entry.
    pub last_index: Index,
    /// First index of each term, ascending; in a compacted log the first one is that of `start`.
    pub term_starts: Vec<(Index, Term)>,
    /// Lower bound of the commit index.
    pub commit_hint: Index,
    /// Membership entries in the log: index and payload.
    pub memberships: Vec<(Index, Bytes)>,
    /// Verification entries in the log: index and payload.
    pub verifications: Vec<(Index, Bytes)>,
    /// Starts of the peers, as last written.
    pub peers: Vec<PeerBoot>,
    /// Number and mark of this start.
    pub boot: Boot,
    /// `true` if this start has cut off a torn or damaged end of the log.
    pub is_tail_cut: bool,
    /// Set if this or an earlier start has cut off entries that may have been acknowledged: the log may have
    /// reached this far. It stays until [`crate::Write::is_log_complete`].
    pub lost_through: Option<LogId>,
    /// See [`crate::DataDir::record_divergence`].
    pub diverged_at: Option<Index>,
    /// The disk was too full to count this start in `NODE`.
    pub is_start_uncounted: bool,
    /// Messages for standard error, one per line.
    pub notes: Vec<String>,
}

/// The member to which a log must belong, and a lower bound for the log's number of starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogOwner {
    pub(crate) cluster: u128,
    pub(crate) incarnation: u128,
    pub(crate) epoch: u64,
    /// A database may stand for the compacted part of the log.
    pub(crate) has_database: bool,
}

#[derive(Debug)]
pub(crate) struct FoundSegment {
    pub(crate) file: SegmentFile,
    pub(crate) header: Option<SegmentHeader>,
    /// Offset of the header copy that may be torn on the disk.
    torn: u64,
    /// `true` if a copy of the header is known to be damaged.
    is_damaged: bool,
}

/// All segment files on the disk, and the positions of those that form the log, oldest first.
#[derive(Debug)]
pub(crate) struct SegmentSet {
    pub(crate) segments: Vec<FoundSegment>,
    pub(crate) chain: Vec<usize>,
    /// Segments that form the log if the newest is not durable; it may have compacted some.
    before_newest: BTreeSet<usize>,
}

pub(crate) fn open_log(
    disk: Arc<dyn Disk>,
    owner: LogOwner,
    options: Options,
    snapshots: Snapshots,
) -> Result<Log, OpenError> {
    options.validate();
    disk.create_dir(WAL_DIR).map_err(io_error(&*disk, WAL_DIR, "make"))?;
    // An earlier process may have left names here, in `wal/` and in `snap/` that are not durable.
    let names = disk.list(SNAPSHOT_DIR).map_err(io_error(&*disk, WAL_DIR, "list"))?;
    let snapshots_dir = (!names.is_empty()).then_some(SNAPSHOT_DIR);
    for dir in [".", WAL_DIR].into_iter().chain(snapshots_dir) {
        disk.sync_dir(dir).map_err(io_error(&*disk, WAL_DIR, "sync"))?;
    }

    let found = find_segments(&*disk, &owner)?;
    let (mut replay, mut tail) = (Replay::default(), None);
    for place in 0..found.chain.len() {
        tail = replay_segment(&*disk, &found, place, &mut replay, &mut |_, _, _| {})?;
    }
    let (sound, notes) = select_snapshots_for_log(&snapshots, &*disk, &owner, &mut replay)?;
    let (earlier_starts, kept) = record_starts(&*disk, &found)?;
    let epoch = earlier_starts.last().map_or(0, |boot| boot.epoch).max(owner.epoch) + 1;
    let mut log =
        StartupState { disk, owner, options, found, replay, tail, epoch, snapshots }.begin()?;
    log.recovered.snapshot = sound.first().copied();
    log.recovered.older_snapshots = sound.into_iter().skip(1).collect();
    log.earlier_starts = earlier_starts;
    log.recovered.notes.extend(notes.into_iter().chain(kept));
    Ok(log)
}

/// Returns the snapshots that fit the log, newest first, and notes on the others.
/// Returns an error if the log needs a snapshot and none can be used.
pub(crate) fn select_snapshots_for_log(
    snapshots: &Snapshots,
    disk: &dyn Disk,
    owner: &LogOwner,
    replay: &mut Replay,
) -> Result<(Vec<LogId>, Vec<String>), OpenError> {
    let start = replay.state.start();
    let chosen = select_snapshots(snapshots, start, |index| replay.state.term_at(index));
    let (sound, notes) = chosen.map_err(|error| match error {
        SnapshotError::Io { doing, path, source } => OpenError::Io { doing, path, source },
        other => damage_error(disk, SNAPSHOT_DIR, other.to_string()),
    })?;
    if sound.is_empty() && start.index > Index(0) && !owner.has_database {
        let why = if notes.is_empty() { "there is none".into() } else { notes.join("; ") };
        let what =
            format!("the log begins after entry {start}, and no snapshot goes so far: {why}");
        let (file, first) = (disk.path(SNAPSHOT_DIR), Some(Index(1)));
        return Err(OpenError::Damaged { file, offset: 0, what, first, last: Some(start.index) });
    }
    // The entries that a snapshot covers were committed.
    replay.state.observe_commit(sound.first().copied().unwrap_or_default().index);
    Ok((sound, notes))
}

/// Returns the path of a segment file that the log has used at any time, if there is one.
pub(crate) fn any_segment_used(disk: &dyn Disk) -> Result<Option<PathBuf>, OpenError> {
    for name in list_segments(disk)?.values() {
        let file = disk.open(name).map_err(io_error(disk, name, "open"))?;
        for offset in [0, PAGE_BYTES as u64] {
            if read_page(disk, name, &*file, offset)?.iter().any(|byte| *byte != 0) {
                return Ok(Some(disk.path(name)));
            }
        }
    }
    Ok(None)
}

impl FoundSegment {
    /// Returns the segment file as a spare, to be reused once nothing refers to its old contents.
    pub(crate) fn spare(&self) -> SpareSegment {
        SpareSegment { file: self.file.clone(), recycled: true, torn: Some(self.torn) }
    }
}

impl SegmentSet {
    /// Returns the log's newest segment file as a spare, once this start has replaced it.
    pub(crate) fn newest_segment_as_spare(&self) -> Option<SpareSegment> {
        Some(self.segments.get(*self.chain.last()?)?.spare())
    }

    pub(crate) fn newest(&self) -> Option<(&SegmentFile, &SegmentHeader)> {
        let segment = self.segments.get(*self.chain.last()?)?;
        Some((&segment.file, segment.header.as_ref()?))
    }

    /// Returns the segment files of the log in the form that log readers need.
    pub(crate) fn segments_in_use(&self) -> impl Iterator<Item = (u32, SegmentUse)> {
        let segments = self.chain.iter().filter_map(|at| self.segments.get(*at));
        segments.filter_map(|segment| {
            let header = segment.header.as_ref()?;
            let (segment_seq, salt, before) = (header.segment_seq, header.salt, header.last);
            let (file, torn) = (segment.file.clone(), Some(segment.torn));
            Some((file.number, SegmentUse { file, segment_seq, salt, before, torn }))
        })
    }

    /// Returns the segment files of the log with their headers, oldest first.
    pub(crate) fn segment_headers(&self) -> impl Iterator<Item = (&SegmentFile, &SegmentHeader)> {
        let segments = self.chain.iter().filter_map(|at| self.segments.get(*at));
        segments.filter_map(|segment| Some((&segment.file, segment.header.as_ref()?)))
    }

    /// Returns the offset of a segment header's damaged copy, if one of the two is damaged.
    pub(crate) fn damaged_copy(&self, place: usize) -> Option<u64> {
        let segment = self.segments.get(*self.chain.get(place)?)?;
        segment.is_damaged.then_some(segment.torn)
    }

    /// Returns unused segment files: those free now, and those to keep until the newest is durable.
    pub(crate) fn spares(&self, newest_durable: bool) -> (Vec<SpareSegment>, Vec<SpareSegment>) {
        let chain: BTreeSet<usize> = self.chain.iter().copied().collect();
        let certain = self.newest().map_or(0, |(_, header)| header.previous_segment_seq);
        let free = self.segments.iter().enumerate().filter(|(at, _)| !chain.contains(at));
        let (mut at_once, mut later) = (Vec::new(), Vec::new());
        for (at, segment) in free {
            let spare = segment.spare();
            let held = segment.header.as_ref().is_some_and(|header| header.segment_seq > certain)
                || self.before_newest.contains(&at);
            if held && !newest_durable { later.push(spare) } else { at_once.push(spare) }
        }
        (at_once, later)
    }

    pub(crate) fn pool(&self, spares: Vec<SpareSegment>, options: &Options) -> SparePool {
        let numbers = self.segments.iter().map(|segment| segment.file.number + 1);
        let next_number = numbers.max().unwrap_or(0);
        SparePool { spares, options: *options, next_number, ..SparePool::default() }
    }
}

/// Replays one segment file of the log; returns its end if it is the newest one.
pub(crate) fn replay_segment(
    disk: &dyn Disk,
    found: &SegmentSet,
    place: usize,
    replay: &mut Replay,
    watch: BlockCallback<'_>,
) -> Result<Option<LogTail>, OpenError> {
    let Some((file, header)) = found.segment_headers().nth(place) else { return Ok(None) };
    if let Some((_, newest)) = found.newest().filter(|(_, newest)| newest.first_segment_seq > 0)
        && place == 0
    {
        if header.last != newest.start {
            let what = format!(
                "begins after entry {}, and the newest segment says {}",
                header.last, newest.start
            );
            return Err(damage_error(disk, &segment_name(file.number), what));
        }
        replay.begin_log_at(header);
    }
    if let Some((_, next)) = found.segment_headers().nth(place + 1) {
        replay.replay_certified_segment(disk, file, header, next, watch)?;
        return Ok(None);
    }
    let tail = replay.replay_newest_segment(disk, file, header, watch)?;
    // Beside an inspection, a running server may have created the file since the directory was listed.
    let is_listed = |number| found.segments.iter().any(|segment| segment.file.number == number);
    let exists = |number| is_listed(number) || disk.open(&segment_name(number)).is_ok();
    if let Some(number) = tail.successor.filter(|number| !exists(*number)) {
        let what =
            format!("missing, although {} names it as its successor", segment_name(file.number));
        let first = Some(replay.state.last().index.next());
        let file = disk.path(&segment_name(number));
        return Err(OpenError::Damaged { file, offset: 0, what, first, last: None });
    }
    Ok(Some(tail))
}

/// Reads the headers of all segment files, and finds those that form the log.
pub(crate) fn find_segments(disk: &dyn Disk, owner: &LogOwner) -> Result<SegmentSet, OpenError> {
    let mut segments = Vec::new();
    for (number, name) in list_segments(disk)? {
        let file = disk.open(&name).map_err(io_error(disk, &name, "open"))?;
        segments.push(load_and_check_segment(disk, number, &name, file, owner)?);
    }
    let mut by_seq = BTreeMap::new();
    for (at, segment) in segments.iter().enumerate() {
        let Some(header) = &segment.header else { continue };
        if by_seq.insert(header.segment_seq, at).is_some() {
            let what = "the same segment is there twice";
            return Err(damage_error(disk, &segment_name(segment.file.number), what));
        }
    }
    let epochs =
        segments.iter().filter_map(|segment| segment.header.as_ref()).map(|h| h.boot.epoch);
    let epoch = epochs.max().unwrap_or(0);
    if epoch < owner.epoch {
        let what = format!(
            "the newest segment is missing: NODE counts {} starts, the segments that are there {epoch}",
            owner.epoch
        );
        return Err(damage_error(disk, WAL_DIR, what));
    }
    let newest = by_seq.last_key_value().map_or(0, |(seq, _)| *seq);
    let (chain, missing) = trace_segment_chain(&segments, &by_seq, newest);
    let header = |at: &usize| segments.get(*at)?.header.as_ref();
    let oldest = chain.first().and_then(header);
    if let Some(seq) = missing {
        if let Some(oldest) =
            oldest.filter(|oldest| oldest.previous_segment_seq >= oldest.segment_seq)
        {
            let what = "the segment names itself or a later one as the one before";
            return Err(damage_error(disk, &segment_name(oldest.number), what));
        }
        let what = format!("the segment with order number {seq} is missing");
        let first = chain.last().and_then(header).map_or(Index(0), |newest| newest.start.index);
        let (first, last) = (Some(first.next()), oldest.map(|oldest| oldest.last.index));
        return Err(OpenError::Damaged { file: disk.path(WAL_DIR), offset: 0, what, first, last });
    }
    let certain = chain.last().and_then(header).map_or(0, |newest| newest.previous_segment_seq);
    let before_newest = trace_segment_chain(&segments, &by_seq, certain).0.into_iter().collect();
    Ok(SegmentSet { segments, chain, before_newest })
}

/// Returns the positions in `segments` of the files of the log that ends with the segment `newest`,
/// oldest first. If a file is missing, returns those after it, and the order number of the missing one.
fn trace_segment_chain(
    segments: &[FoundSegment],
    by_seq: &BTreeMap<u64, usize>,
    newest: u64,
) -> (Vec<usize>, Option<u64>) {
    let find =
        |seq| by_seq.get(&seq).and_then(|at| Some((*at, segments.get(*at)?.header.as_ref()?)));
    let first = find(newest).map_or(0, |(_, header)| header.first_segment_seq);
    let (mut chain, mut next, mut last) = (VecDeque::new(), newest, u64::MAX);
    while next != 0 || last != first && first != 0 {
        let Some((at, header)) = find(next).filter(|_| (first..last).contains(&next)) else {
            return (chain.into(), Some(next.max(first)));
        };
        chain.push_front(at);
        last = next;
        next = if next == first { 0 } else { header.previous_segment_seq };
    }
    (chain.into(), None)
}

/// Returns number and name of each segment file of the log; ignores other files.
fn list_segments(disk: &dyn Disk) -> Result<BTreeMap<u32, String>, OpenError> {
    let names = disk.list(WAL_DIR).map_err(io_error(disk, WAL_DIR, "list"))?;
    let numbers = names.iter().filter_map(|name| segment_number(name));
    Ok(numbers.map(|number| (number, segment_name(number))).collect())
}

/// Reads the header of a segment file and checks that the segment belongs to this member's log.
pub(crate) fn load_and_check_segment(
    disk: &dyn Disk,
    number: u32,
    name: &str,
    file: Arc<dyn DiskFile>,
    owner: &LogOwner,
) -> Result<FoundSegment, OpenError> {
    let bytes = file.bytes().map_err(io_error(disk, name, "measure"))?;
    if !bytes.is_power_of_two() || !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&bytes) {
        let what = format!("a segment of {bytes} bytes was never made: the file was cut or grew");
        return Err(damage_error(disk, name, what));
    }
    let second_at = PAGE_BYTES as u64;
    let first = SegmentHeader::decode(&read_page(disk, name, &*file, 0)?, 0);
    let second = SegmentHeader::decode(&read_page(disk, name, &*file, second_at)?, second_at);
    // The second copy is written once the first is durable, and the first one only while the second
    // is sound. It is not visible whether the last sync of a copy succeeded, because the cache
    // shows the bytes in any case (R12).
    let torn = match (&first, &second) {
        (HeaderCopy::Valid(_), HeaderCopy::Damaged) => second_at,
        (HeaderCopy::Valid(a), HeaderCopy::Valid(b)) if a.segment_seq == b.segment_seq => second_at,
        _ => 0,
    };
    let is_damaged = [&first, &second].iter().any(|copy| matches!(copy, HeaderCopy::Damaged));
    let file = SegmentFile { number, file, bytes };
    let header = match (first, second) {
        (HeaderCopy::TooOld, _) | (_, HeaderCopy::TooOld) => {
            return Err(OpenError::TooOld { file: disk.path(name) });
        }
        (HeaderCopy::TooNew(version), _) | (_, HeaderCopy::TooNew(version)) => {
            return Err(OpenError::TooNew { file: disk.path(name), version });
        }
        // Page 0 is durable before page 1 is written, so the copies may differ.
        (HeaderCopy::Valid(a), HeaderCopy::Valid(b)) => {
            let is_second = match a.segment_seq.cmp(&b.segment_seq) {
                Ordering::Greater => false,
                Ordering::Less => true,
                // An interrupted start leaves its order number for the next start to use again. If
                // the disk kept a page of it, only the blocks show which use is the present one.
                Ordering::Equal => {
                    a.salt != b.salt && first_block_salt(disk, name, &file)? == b.salt
                }
            };
            *if is_second { b } else { a }
        }
        (HeaderCopy::Valid(header), _) | (_, HeaderCopy::Valid(header)) => *header,
        // Never used, or interrupted while it was taken into use for the first time.
        (HeaderCopy::Zero | HeaderCopy::Damaged, HeaderCopy::Zero) => {
            return Ok(FoundSegment { file, header: None, torn, is_damaged });
        }
        (_, HeaderCopy::Damaged) => {
            let what = "both copies of the segment's header are damaged";
            return Err(damage_error(disk, name, what));
        }
    };
    check_segment(disk, name, &file, &header, owner)?;
    Ok(FoundSegment { file, header: Some(header), torn, is_damaged })
}

/// Returns the salt in a segment file's first block; zero if there is no block.
fn first_block_salt(disk: &dyn Disk, name: &str, segment: &SegmentFile) -> Result<u64, OpenError> {
    let page = read_page(disk, name, &*segment.file, DATA_OFFSET)?;
    Ok(BlockHeader::decode(&page, DATA_OFFSET).map_or(0, |(header, _)| header.salt))
}

fn check_segment(
    disk: &dyn Disk,
    name: &str,
    file: &SegmentFile,
    header: &SegmentHeader,
    owner: &LogOwner,
) -> Result<(), OpenError> {
    if (header.cluster, header.incarnation) != (owner.cluster, owner.incarnation) {
        let what = format!(
            "a segment of cluster {:032x}, directory {:032x}; this is cluster {:032x}, directory {:032x}",
            header.cluster, header.incarnation, owner.cluster, owner.incarnation
        );
        return Err(OpenError::OtherIdentity { file: disk.path(name), what });
    }
    if header.number != file.number {
        let what = format!("the segment that was made as {}", segment_name(header.number));
        return Err(damage_error(disk, name, what));
    }
    if header.segment_bytes != file.bytes {
        let what = format!("{} bytes long where {} were made", file.bytes, header.segment_bytes);
        return Err(damage_error(disk, name, what));
    }
    if !header.has_valid_numbers() || file.bytes <= DATA_OFFSET {
        return Err(damage_error(disk, name, "the segment's header contradicts itself"));
    }
    Ok(())
}

fn read_page(
    disk: &dyn Disk,
    name: &str,
    file: &dyn DiskFile,
    offset: u64,
) -> Result<[u8; PAGE_BYTES], OpenError> {
    let mut page = [0; PAGE_BYTES];
    if file.read_at(&mut page, offset).map_err(io_error(disk, name, "read"))? < PAGE_BYTES {
        return Err(damage_error(disk, name, "the file was cut"));
    }
    Ok(page)
}
