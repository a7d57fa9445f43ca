//! Opens the log and recovers it after a shutdown or a crash.
//!
//! Opening has three steps:
//!
//! 1. Read the headers of all segment files, and follow their back links from the newest segment to
//!    find the *chain* of segments that form the log (this module).
//! 2. Replay the blocks of the chain, and decide where the log ends ([`replay`]). The file `END` says
//!    how far it must reach.
//! 3. Start a new segment, and copy into it the blocks that are not proven durable ([`start`]).
//!
//! Files are recycled, so their names do not reflect their order. For example:
//!
//! ```text
//! file     sequence number   previous   first
//! 00.seg   4                 3          2        newest segment
//! 01.seg   2                 1          0
//! 02.seg   3                 2          0
//! 03.seg   1                 0          0
//! ```
//!
//! The newest header says that the log was compacted and now starts at sequence number 2. The chain
//! is therefore `01.seg`, `02.seg`, `00.seg`, and `03.seg` is a spare.
//!
//! Step 3 copies blocks because an fsync alone is not enough. After a failed write-back, the page
//! cache may contain data that is not on disk, and a later fsync succeeds without writing that data
//! (rule R12 in `docs/learn/paper-to-code.md`).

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
use raftwright_core::{HardState, Index, LogId, NodeId, Term};

use crate::dir::end::{END_NAME, LogEnd};
use crate::disk::{Disk, DiskFile};
use crate::error::{OpenError, SnapshotError, corruption_error, io_error};
use crate::format::block::BlockHeader;
use crate::format::segment::{
    Boot, DATA_OFFSET, HeaderCopy, PAGE_BYTES, PeerBoot, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN,
    SegmentFile, SegmentHeader, WAL_DIR, segment_name, segment_number,
};
use crate::reader::LogReader;
use crate::recover::replay::{BlockCallback, LogTail, Replay};
use crate::recover::start::StartupState;
use crate::recover::starts::record_starts;
use crate::snapshot::{SNAPSHOT_DIR, SnapshotSelection, Snapshots, select_snapshots};
use crate::write::LogWriter;
use crate::write::catalog::SegmentUse;
use crate::write::spares::{Options, SpareMaker, SparePool, SpareSegment};

/// An open log: the state recovered from the disk, and the handles to write and read the log.
#[derive(Debug)]
pub struct Log {
    /// State found on the disk.
    pub recovered: RecoveredLog,
    /// The server's earlier boots, sorted by epoch. Some may be missing if the file `STARTS` was
    /// corrupt.
    pub earlier_starts: Vec<Boot>,
    /// Writer of the log.
    pub writer: LogWriter,
    /// Reads entries, concurrently with the writer.
    pub reader: LogReader,
    /// Preallocates segment files.
    pub spares: SpareMaker,
    /// Snapshots, which replace the compacted part of the log.
    pub snapshots: Snapshots,
}

/// The state of the log as recovered from disk at startup, without the entries themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredLog {
    /// Last term and vote.
    pub hard_state: HardState,
    /// The entry just before the first entry of the log, or `0@0` if the log was never compacted.
    pub start: LogId,
    /// The newest snapshot that matches the log: its last entry is `start`, or is in the log with
    /// the same term. Its contents are verified only when they are read.
    pub snapshot: Option<LogId>,
    /// Older snapshots that also match the log, newest first.
    pub older_snapshots: Vec<LogId>,
    /// Snapshots that are ahead of the log, newest first. Either the installation of a leader's snapshot
    /// was interrupted, or the log has lost its end. If one can be restored, the caller must
    /// [continue from it](Self::continue_after).
    pub newer_snapshots: Vec<LogId>,
    /// Index of the last entry.
    pub last_index: Index,
    /// The first index of each term, in ascending order. In a compacted log, the list begins with
    /// `start`.
    pub term_starts: Vec<(Index, Term)>,
    /// Lower bound of the commit index.
    pub commit_hint: Index,
    /// Membership entries in the log: index and payload.
    pub memberships: Vec<(Index, Bytes)>,
    /// Verification entries in the log: index and payload.
    pub verifications: Vec<(Index, Bytes)>,
    /// The last known boot of each peer.
    pub peers: Vec<PeerBoot>,
    /// The epoch and nonce of the current boot.
    pub boot: Boot,
    /// `true` if this startup truncated a torn or corrupt tail of the log.
    pub is_tail_cut: bool,
    /// Set if this or an earlier startup truncated entries that may have been acknowledged. The
    /// value is an upper bound for the last of those entries. It stays set until a write has
    /// [`crate::Write::is_log_complete`].
    pub last_lost_id: Option<LogId>,
    /// The index at which this log diverged from the leader's, if it did. See
    /// [`crate::DataDir::record_divergence`].
    pub diverged_at: Option<Index>,
    /// The index at which version 0.7.0 last found the members' states to differ, if it did.
    pub former_difference: Option<Index>,
    /// `true` after [`crate::DataDir::finish_upgrade`].
    pub is_upgraded: bool,
    /// `true` if the disk was too full to record the new boot epoch in `NODE`.
    pub is_start_uncounted: bool,
    /// One-line messages for the operator about problems that recovery has worked around.
    pub notes: Vec<String>,
}

impl RecoveredLog {
    /// Describes the log as it is after a [reset](crate::Write::reset) to the committed entry `at`.
    pub fn continue_after(&mut self, at: LogId) {
        if self.hard_state.term < at.term {
            self.hard_state = HardState { term: at.term, voted_for: None };
        }
        (self.start, self.last_index, self.commit_hint) = (at, at.index, at.index);
        self.term_starts = vec![(at.index, at.term)];
        self.last_lost_id = self.last_lost_id.filter(|lost| *lost > at);
        self.snapshot = Some(at);
        self.older_snapshots.clear();
        self.newer_snapshots.clear();
        self.memberships.clear();
        self.verifications.clear();
    }

    pub(crate) fn add_snapshots(&mut self, selection: SnapshotSelection) {
        let mut matching = selection.matching.into_iter();
        (self.snapshot, self.older_snapshots) = (matching.next(), matching.collect());
        self.newer_snapshots = selection.newer;
        self.notes.extend(selection.notes);
    }
}

/// The facts from the file `NODE` that the log is checked against.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogOwner {
    pub(crate) cluster: u128,
    pub(crate) id: NodeId,
    pub(crate) incarnation: u128,
    /// Lower bound for the boot epoch in the newest segment.
    pub(crate) epoch: u64,
    /// `true` if the state machine's database can take the place of a snapshot.
    pub(crate) has_database: bool,
}

impl LogOwner {
    /// Reads the record of where this member's log ended.
    pub(crate) fn read_end(&self, disk: &dyn Disk) -> Result<Option<LogEnd>, OpenError> {
        LogEnd::read(disk, self.incarnation, self.id).map_err(io_error(disk, END_NAME, "read"))
    }
}

/// A segment file in `wal/`, which may or may not be part of the log.
#[derive(Debug)]
pub(crate) struct FoundSegment {
    pub(crate) file: SegmentFile,
    /// `None` if the file was never used.
    pub(crate) header: Option<SegmentHeader>,
    /// Offset of the header copy that may be torn on the disk.
    torn: u64,
    /// `true` if one of the two header copies is corrupt.
    is_corrupt: bool,
}

/// All segment files on disk, and which of them form the log.
#[derive(Debug)]
pub(crate) struct SegmentSet {
    pub(crate) segments: Vec<FoundSegment>,
    /// Positions in `segments` of the files that form the log, oldest first.
    pub(crate) chain: Vec<usize>,
    /// Positions of the files that would form the log if the newest header turned out not to be
    /// durable. They can include files that the newest header records as compacted.
    before_newest: BTreeSet<usize>,
}

/// Recovers the log, and starts a new segment for writing.
pub(crate) fn open_log(
    disk: Arc<dyn Disk>,
    owner: LogOwner,
    options: Options,
    snapshots: Snapshots,
) -> Result<Log, OpenError> {
    options.validate();
    disk.create_dir(WAL_DIR).map_err(io_error(&*disk, WAL_DIR, "create"))?;
    // An earlier process may have left directory entries that are not durable yet, in `.`, `wal/`
    // or `snap/`. Sync them before relying on them.
    let names = disk.list(SNAPSHOT_DIR).map_err(io_error(&*disk, WAL_DIR, "list"))?;
    let snapshots_dir = (!names.is_empty()).then_some(SNAPSHOT_DIR);
    for dir in [".", WAL_DIR].into_iter().chain(snapshots_dir) {
        disk.sync_dir(dir).map_err(io_error(&*disk, WAL_DIR, "sync"))?;
    }

    let found = find_segments(&*disk, &owner)?;
    let (mut replay, mut tail) = (Replay::default(), None);
    for position in 0..found.chain.len() {
        tail = replay_segment(&*disk, &found, position, &mut replay, &mut |_, _, _| {})?;
    }
    if let Some(end) = owner.read_end(&*disk)? {
        replay.check_end(&*disk, found.newest().map(|(_, header)| header), end);
    }
    let selection = select_snapshots_for_log(&snapshots, &*disk, &owner, &mut replay)?;
    let (earlier_starts, starts_note) = record_starts(&*disk, &found)?;

    let epoch = earlier_starts.last().map_or(0, |boot| boot.epoch).max(owner.epoch) + 1;
    let mut log =
        StartupState { disk, owner, options, found, replay, tail, epoch, snapshots }.begin()?;
    log.recovered.add_snapshots(selection);
    log.earlier_starts = earlier_starts;
    log.recovered.notes.extend(starts_note);
    Ok(log)
}

/// Sorts the snapshots by their relation to the log. Returns an error if the log is compacted and
/// neither a snapshot nor a database covers the compacted entries.
pub(crate) fn select_snapshots_for_log(
    snapshots: &Snapshots,
    disk: &dyn Disk,
    owner: &LogOwner,
    replay: &mut Replay,
) -> Result<SnapshotSelection, OpenError> {
    let start = replay.state.start();
    let selection = select_snapshots(snapshots, &replay.state).map_err(|error| match error {
        SnapshotError::Io { doing, path, source } => OpenError::Io { doing, path, source },
        other => corruption_error(disk, SNAPSHOT_DIR, other.to_string()),
    })?;
    let SnapshotSelection { matching, newer, notes } = &selection;
    if matching.is_empty() && newer.is_empty() && start.index > Index(0) && !owner.has_database {
        let why = if notes.is_empty() { "no snapshot was found".into() } else { notes.join("; ") };
        let what =
            format!("the log begins after entry {start}, but no usable snapshot covers it: {why}");
        let (file, first) = (disk.path(SNAPSHOT_DIR), Some(Index(1)));
        return Err(OpenError::Corrupt { file, offset: 0, what, first, last: Some(start.index) });
    }
    // The entries that a snapshot covers were committed.
    replay.state.observe_commit(matching.first().copied().unwrap_or_default().index);
    Ok(selection)
}

/// Returns the path of a segment file that has ever been used, or `None` if there is no such file.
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
    /// Returns the file as a spare. It may be reused only when nothing refers to its contents
    /// anymore.
    pub(crate) fn spare(&self) -> SpareSegment {
        SpareSegment { file: self.file.clone(), recycled: true, torn: Some(self.torn) }
    }
}

impl SegmentSet {
    /// Returns the file of the newest segment as a spare, for use after startup has replaced that
    /// segment.
    pub(crate) fn newest_segment_as_spare(&self) -> Option<SpareSegment> {
        Some(self.segments.get(*self.chain.last()?)?.spare())
    }

    pub(crate) fn newest(&self) -> Option<(&SegmentFile, &SegmentHeader)> {
        let segment = self.segments.get(*self.chain.last()?)?;
        Some((&segment.file, segment.header.as_ref()?))
    }

    /// Returns the segments of the log with their file numbers, as entries for the catalog.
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

    /// Returns the offset of the corrupt header copy of the segment at `position` in the chain, if
    /// one of its copies is corrupt.
    pub(crate) fn corrupt_copy(&self, position: usize) -> Option<u64> {
        let segment = self.segments.get(*self.chain.get(position)?)?;
        segment.is_corrupt.then_some(segment.torn)
    }

    /// Returns the files that are not part of the log, in two lists. Files in the first list can be
    /// reused immediately. Files in the second list must be kept until a new header is durable,
    /// because the log would need them again if its newest header were lost. The second list is
    /// empty if `newest_durable` is `true`.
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

/// Replays the segment at `position` in the chain. If it is the newest segment, returns its tail.
pub(crate) fn replay_segment(
    disk: &dyn Disk,
    found: &SegmentSet,
    position: usize,
    replay: &mut Replay,
    watch: BlockCallback<'_>,
) -> Result<Option<LogTail>, OpenError> {
    let Some((file, header)) = found.segment_headers().nth(position) else { return Ok(None) };
    // A compacted log is replayed from the state in the header of its first segment.
    if position == 0
        && let Some((_, newest)) = found.newest()
        && newest.first_segment_seq > 0
    {
        if header.last != newest.start {
            let what = format!(
                "the segment begins after entry {}, but the newest segment says that the log \
                 begins after entry {}",
                header.last, newest.start
            );
            return Err(corruption_error(disk, &segment_name(file.number), what));
        }
        replay.begin_log_at(header);
    }

    if let Some((_, next)) = found.segment_headers().nth(position + 1) {
        replay.replay_certified_segment(disk, file, header, next, watch)?;
        return Ok(None);
    }

    let tail = replay.replay_newest_segment(disk, file, header, watch)?;
    let Some(number) = tail.successor else { return Ok(Some(tail)) };

    // The segment is sealed. That is normal only after a crash before its successor was begun.
    let name = segment_name(number);
    let what = match found.segments.iter().find(|segment| segment.file.number == number) {
        Some(next) if has_durable_block(disk, &next.file, header, replay.last_seq)? => {
            "the segment's header is lost"
        }
        // During an inspection, a running server may have created the file after the directory was
        // listed.
        None if disk.open(&name).is_err() => "the file is missing",
        _ => return Ok(Some(tail)),
    };
    let what = format!("{what}, although {} names it as its successor", segment_name(file.number));
    let first = Some(replay.state.last().index.next());
    Err(OpenError::Corrupt { file: disk.path(&name), offset: 0, what, first, last: None })
}

/// Returns `true` if `file` proves that the log went on after the block `last_seq`, which is the last
/// one in the segment `sealed`.
fn has_durable_block(
    disk: &dyn Disk,
    file: &SegmentFile,
    sealed: &SegmentHeader,
    last_seq: u64,
) -> Result<bool, OpenError> {
    let name = segment_name(file.number);
    for offset in (DATA_OFFSET..file.bytes).step_by(PAGE_BYTES) {
        let page = read_page(disk, &name, &*file.file, offset)?;
        if let Some((block, _)) = BlockHeader::decode(&page, offset)
            && block.segment_seq > sealed.segment_seq
            && block.synced_seq > last_seq
        {
            return Ok(true);
        }
    }
    Ok(false)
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
            let what = "another segment file has the same position in the log";
            return Err(corruption_error(disk, &segment_name(segment.file.number), what));
        }
    }

    // Every startup writes a segment header before it records its epoch in `NODE`.
    let epochs =
        segments.iter().filter_map(|segment| segment.header.as_ref()).map(|h| h.boot.epoch);
    let epoch = epochs.max().unwrap_or(0);
    if epoch < owner.epoch {
        let what = format!(
            "the newest segment is missing: NODE records boot epoch {}, but the segments only \
             reach epoch {epoch}",
            owner.epoch
        );
        return Err(corruption_error(disk, WAL_DIR, what));
    }

    let newest = by_seq.last_key_value().map_or(0, |(seq, _)| *seq);
    let (chain, missing) = trace_segment_chain(&segments, &by_seq, newest);
    let header = |at: &usize| segments.get(*at)?.header.as_ref();
    let oldest = chain.first().and_then(header);
    if let Some(seq) = missing {
        if let Some(oldest) = oldest
            && oldest.previous_segment_seq >= oldest.segment_seq
        {
            let what = "the segment names itself or a later segment as its predecessor";
            return Err(corruption_error(disk, &segment_name(oldest.number), what));
        }
        let what = format!("the segment with sequence number {seq} is missing");
        let first = chain.last().and_then(header).map_or(Index(0), |newest| newest.start.index);
        let (first, last) = (Some(first.next()), oldest.map(|oldest| oldest.last.index));
        return Err(OpenError::Corrupt { file: disk.path(WAL_DIR), offset: 0, what, first, last });
    }

    let certain = chain.last().and_then(header).map_or(0, |newest| newest.previous_segment_seq);
    let before_newest = trace_segment_chain(&segments, &by_seq, certain).0.into_iter().collect();
    Ok(SegmentSet { segments, chain, before_newest })
}

/// Follows the back links from the segment with the sequence number `newest` to the start of the
/// log. Returns the positions of these segments in `segments`, oldest first.
///
/// If a segment is missing, returns only the segments after the gap, and the sequence number of the
/// missing segment.
fn trace_segment_chain(
    segments: &[FoundSegment],
    by_seq: &BTreeMap<u64, usize>,
    newest: u64,
) -> (Vec<usize>, Option<u64>) {
    let find =
        |seq| by_seq.get(&seq).and_then(|at| Some((*at, segments.get(*at)?.header.as_ref()?)));
    let first = find(newest).map_or(0, |(_, header)| header.first_segment_seq);
    let (mut chain, mut next, mut last) = (VecDeque::new(), newest, u64::MAX);
    // An uncompacted log ends at a back link of 0. A compacted log must reach the segment `first`.
    // Sequence numbers must decrease, so a corrupt link cannot cause an endless loop.
    while next != 0 || (last != first && first != 0) {
        let Some((at, header)) = find(next).filter(|_| (first..last).contains(&next)) else {
            return (chain.into(), Some(next.max(first)));
        };
        chain.push_front(at);
        last = next;
        next = if next == first { 0 } else { header.previous_segment_seq };
    }
    (chain.into(), None)
}

/// Returns the number and the name of each segment file in `wal/`. Other files are ignored.
fn list_segments(disk: &dyn Disk) -> Result<BTreeMap<u32, String>, OpenError> {
    let names = disk.list(WAL_DIR).map_err(io_error(disk, WAL_DIR, "list"))?;
    let numbers = names.iter().filter_map(|name| segment_number(name));
    Ok(numbers.map(|number| (number, segment_name(number))).collect())
}

/// Returns the cluster ID and the incarnation in the first intact segment header, if there is one.
pub(crate) fn owner_of_segments(disk: &dyn Disk) -> Result<Option<(u128, u128)>, OpenError> {
    for name in list_segments(disk)?.into_values() {
        let file = disk.open(&name).map_err(io_error(disk, &name, "open"))?;
        for offset in [0, PAGE_BYTES as u64] {
            let page = read_page(disk, &name, &*file, offset)?;
            if let HeaderCopy::Valid(header) = SegmentHeader::decode(&page, offset) {
                return Ok(Some((header.cluster, header.incarnation)));
            }
        }
    }
    Ok(None)
}

/// Reads the header of a segment file and checks that the segment belongs to this member's log.
pub(crate) fn load_and_check_segment(
    disk: &dyn Disk,
    number: u32,
    name: &str,
    file: Arc<dyn DiskFile>,
    owner: &LogOwner,
) -> Result<FoundSegment, OpenError> {
    let bytes = file.bytes().map_err(io_error(disk, name, "get the file size"))?;
    if !bytes.is_power_of_two() || !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&bytes) {
        let what =
            format!("invalid segment size of {bytes} bytes: the file was truncated or extended");
        return Err(corruption_error(disk, name, what));
    }

    let second_at = PAGE_BYTES as u64;
    let first = SegmentHeader::decode(&read_page(disk, name, &*file, 0)?, 0);
    let second = SegmentHeader::decode(&read_page(disk, name, &*file, second_at)?, second_at);
    // Determine which header copy may be torn on disk. Copy 1 is written only after copy 0 is
    // durable, and copy 0 is written only while copy 1 is intact. Even a copy that reads as valid
    // may be torn, because the page cache shows the new bytes whether or not their fsync succeeded
    // (rule R12).
    let torn = match (&first, &second) {
        (HeaderCopy::Valid(_), HeaderCopy::Corrupt) => second_at,
        (HeaderCopy::Valid(a), HeaderCopy::Valid(b)) if a.segment_seq == b.segment_seq => second_at,
        _ => 0,
    };
    let is_corrupt = [&first, &second].iter().any(|copy| matches!(copy, HeaderCopy::Corrupt));

    let file = SegmentFile { number, file, bytes };
    let header = match (first, second) {
        (HeaderCopy::UnknownFormat(version), _) | (_, HeaderCopy::UnknownFormat(version)) => {
            return Err(OpenError::UnknownFormat { file: disk.path(name), version });
        }
        // Copy 0 is written first, so a crash can leave two valid but different copies.
        (HeaderCopy::Valid(a), HeaderCopy::Valid(b)) => {
            let is_second = match a.segment_seq.cmp(&b.segment_seq) {
                Ordering::Greater => false,
                Ordering::Less => true,
                // After an interrupted startup, the next startup reuses the same sequence number
                // with a new salt. If a header copy from each attempt survived, the salt of the
                // first block shows which copy is current.
                Ordering::Equal => {
                    a.salt != b.salt && first_block_salt(disk, name, &file)? == b.salt
                }
            };
            *if is_second { b } else { a }
        }
        (HeaderCopy::Valid(header), _) | (_, HeaderCopy::Valid(header)) => *header,
        // The file was never used, or a crash interrupted the write of its very first header.
        (HeaderCopy::Zero | HeaderCopy::Corrupt, HeaderCopy::Zero) => {
            return Ok(FoundSegment { file, header: None, torn, is_corrupt });
        }
        (_, HeaderCopy::Corrupt) => {
            let what = "both copies of the segment's header are corrupt";
            return Err(corruption_error(disk, name, what));
        }
    };
    check_segment(disk, name, &file, &header, owner)?;
    Ok(FoundSegment { file, header: Some(header), torn, is_corrupt })
}

/// Returns the salt of the first block in a segment file, or 0 if there is no valid block header.
fn first_block_salt(disk: &dyn Disk, name: &str, segment: &SegmentFile) -> Result<u64, OpenError> {
    let page = read_page(disk, name, &*segment.file, DATA_OFFSET)?;
    Ok(BlockHeader::decode(&page, DATA_OFFSET).map_or(0, |(header, _)| header.salt))
}

/// Checks that a valid header matches both the file that contains it and the owner of the log.
fn check_segment(
    disk: &dyn Disk,
    name: &str,
    file: &SegmentFile,
    header: &SegmentHeader,
    owner: &LogOwner,
) -> Result<(), OpenError> {
    if (header.cluster, header.incarnation) != (owner.cluster, owner.incarnation) {
        let what = format!(
            "the segment is from cluster {:032x}, directory {:032x}, but this is cluster {:032x}, \
             directory {:032x}",
            header.cluster, header.incarnation, owner.cluster, owner.incarnation
        );
        return Err(OpenError::OtherIdentity { file: disk.path(name), what });
    }
    if header.number != file.number {
        let what = format!("the segment was created as {}", segment_name(header.number));
        return Err(corruption_error(disk, name, what));
    }
    if header.segment_bytes != file.bytes {
        let what = format!(
            "the file has {} bytes, but its header says {}",
            file.bytes, header.segment_bytes
        );
        return Err(corruption_error(disk, name, what));
    }
    if !header.has_valid_numbers() || file.bytes <= DATA_OFFSET {
        return Err(corruption_error(disk, name, "the segment's header has inconsistent values"));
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
        return Err(corruption_error(disk, name, "the file is truncated"));
    }
    Ok(page)
}
