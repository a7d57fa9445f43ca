//! Inspects a data directory without changing it, even while a server uses it.
//!
//! Segments are found and replayed by the same code as at a start, so that both reach the same
//! verdict. The difference is that the log may grow meanwhile:
//!
//! - The newest segment is read into memory page by page from its end to its beginning. A block
//!   that says "block n is durable" is therefore read before block n: a growing log is never
//!   mistaken for one that lost a block.
//! - Damage and a torn end are reported once two passes in a row agree on them.
//!
//! Damage does not end the inspection: it is recorded, and the next segment is read from the
//! beginning that its own header gives.

mod snapshots;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use raftwright_core::{HardState, Index, LogId, Term};
use thiserror::Error;

use crate::dir::damaged::refuse_interrupted_repair;
use crate::dir::node_file::{MemberIdentity, NodeFile, NodeState};
use crate::dir::read_node_file;
use crate::dir::shown::{SHOWN_NAME, Shown, ShownMark};
use crate::disk::{Disk, DiskFile};
use crate::error::{OpenError, damage_error, io_error};
use crate::format::block::{BlockHeader, Flags};
use crate::format::entry::{Entry, decode_entries, decode_entry_header};
use crate::format::segment::{
    Boot, DATA_OFFSET, PAGE_BYTES, SegmentFile, SegmentHeader, segment_name,
};
use crate::recover::replay::{Replay, TornTail};
use crate::recover::scan::{Block, SegmentScan};
use crate::recover::{
    LogOwner, RecoveredLog, SegmentSet, find_segments, load_and_check_segment, replay_segment,
    select_snapshots_for_log,
};
use crate::snapshot::{InspectedSnapshot, ReadProgress, Snapshots};
use crate::write::catalog::Catalog;

use snapshots::snapshot_list_error;
pub use snapshots::snapshots_of;

/// Highest number of passes; without agreement the last one counts.
const PASSES_MAX: usize = 8;

/// Result of reading a data directory without changing it: identity, log, snapshots and damage.
#[derive(Debug)]
pub struct Inspection {
    /// Identity of the present or former member.
    pub identity: MemberIdentity,
    /// Name of the state machine whose data the directory holds; `None` for a log without one.
    pub state_machine: Option<String>,
    /// Index at which the member was removed, if it was.
    pub removed_at: Option<Index>,
    /// Number of starts counted so far.
    pub starts: u64,
    /// Index up to which lines were shown.
    pub shown: Shown,
    /// State that a start would recover, as far as the log is readable.
    pub log: RecoveredLog,
    /// Segments of the log, oldest first.
    pub segments: Vec<InspectedSegment>,
    /// Snapshots, newest first. Only their ends are checked, see [`Inspection::read_snapshots`].
    pub snapshots: Vec<InspectedSnapshot>,
    /// Free segments: file and size in bytes.
    pub spares: Vec<(PathBuf, u64)>,
    /// Torn end of the log, if there is one. In a directory in use it may be a write in progress.
    pub cut: Option<TornTail>,
    /// Damage that a start would refuse, in the order of the log.
    pub damages: Vec<OpenError>,
    disk: Arc<dyn Disk>,
    found: SegmentSet,
    catalog: Catalog,
}

/// A segment file of the log, as described by an inspection of the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedSegment {
    /// Segment file.
    pub file: PathBuf,
    /// Size of the file in bytes.
    pub bytes: u64,
    /// Bytes in use, including headers.
    pub bytes_used: u64,
    /// Order number of the segment.
    pub order: u64,
    /// Start that took the segment into use.
    pub boot: Boot,
    /// Number of the first block.
    pub base: u64,
    /// Offset of the damaged header copy, if one is damaged: the other copy is used.
    pub damaged_copy: Option<u64>,
    /// Valid blocks, as far as the segment is readable.
    pub blocks: Vec<InspectedBlock>,
    place: usize,
}

/// Position and contents of a valid block of the log, found by an inspection of the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedBlock {
    /// Number of the block.
    pub number: u64,
    /// Offset in the file.
    pub offset: u64,
    /// Bytes that the block occupies.
    pub bytes: u64,
    /// Kinds of contents: `entries`, `hard state`, `truncate`, `peers`, `attest`, `seal`.
    pub kinds: Vec<&'static str>,
    /// Index of the first entry; without entries, the next index of the log.
    pub first: Index,
    /// Number of entries.
    pub count: u32,
    /// Terms of the first and the last entry.
    pub terms: Option<(Term, Term)>,
    /// Number of the last block that was durable when this one was made.
    pub synced: u64,
    /// Commit hint in the block.
    pub commit_hint: Index,
    /// Term and vote, if the block has them.
    pub hard_state: Option<HardState>,
    /// Index from which the block truncates the log, if it does.
    pub truncate_from: Option<Index>,
    /// `true` if another block or segment proves that this block was durable.
    pub durable: bool,
}

/// A log entry that an inspection found on disk, and whether a later truncation removed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedEntry {
    /// The entry.
    pub entry: Entry,
    /// `true` if a later truncation removed the entry.
    pub void: bool,
}

/// Reads the log entries of one segment file for an inspection.
#[derive(Debug)]
pub struct SegmentContents<'a> {
    scan: SegmentScan<'a>,
    catalog: &'a Catalog,
}

/// Reason why a data directory cannot be inspected.
#[derive(Debug, Error)]
pub enum InspectError {
    /// The directory is not a data directory.
    #[error("{}: no log there: not a data directory (it has no NODE file)", dir.display())]
    Absent {
        /// The directory.
        dir: PathBuf,
    },
    /// The data directory has no log yet.
    #[error("{}: no log there yet: this server never was a member of a cluster", dir.display())]
    New {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory is damaged or unreadable: a start would refuse it too.
    #[error(transparent)]
    Refused(#[from] OpenError),
}

/// Reads the identity, the whole log and the list of snapshots of a data directory. Writes nothing
/// and takes no lock, so the server may be running.
pub fn inspect(
    disk: &Arc<dyn Disk>,
    progress: &mut dyn FnMut(ReadProgress),
) -> Result<Inspection, InspectError> {
    let mut before = None;
    let mut looks = 1;
    loop {
        let found = inspect_once(disk, progress);
        let troubles = match &found {
            Ok(inspection) => inspection.unconfirmed_findings(),
            Err(error) => vec![error.to_string()],
        };
        if troubles.is_empty() || before.as_ref() == Some(&troubles) || looks == PASSES_MAX {
            return found;
        }
        before = Some(troubles);
        looks += 1;
    }
}

fn inspect_once(
    disk: &Arc<dyn Disk>,
    progress: &mut dyn FnMut(ReadProgress),
) -> Result<Inspection, InspectError> {
    // Read before the segments, so that its count of starts is never ahead of theirs.
    let (identity, removed_at, NodeFile { state_machine, has_database, epoch, .. }) =
        read_identity(&**disk)?;
    refuse_interrupted_repair(&**disk, identity.id)?;
    let shown = ShownMark::read_shown_index(&**disk, identity.cluster)
        .map_err(io_error(&**disk, SHOWN_NAME, "read"))?;
    let (cluster, incarnation) = (identity.cluster, identity.incarnation);
    let owner = LogOwner { cluster, incarnation, epoch, has_database };
    let mut found = find_segments(&**disk, &owner)?;
    copy_newest_segment_to_memory(&**disk, &owner, &mut found)?;
    let mut replay = Replay::default();
    let (segments, mut damages) = inspect_segments(&**disk, &found, &mut replay, progress);
    let boot = found.newest().map(|(_, header)| header.boot).unwrap_or_default();
    let snapshots = Snapshots::new(Arc::clone(disk), cluster);
    let (sound, notes) = match select_snapshots_for_log(&snapshots, &**disk, &owner, &mut replay) {
        Ok(found) => found,
        Err(damage) => {
            damages.push(damage);
            (Vec::new(), Vec::new())
        }
    };
    let mut log = replay.recovered(boot);
    let mut sound = sound.into_iter();
    (log.snapshot, log.older_snapshots) = (sound.next(), sound.collect());
    log.notes.extend(notes);
    let (start, state) = (log.start, &replay.state);
    let holds = |id: LogId| id.index >= start.index && state.term_at(id.index) == Some(id.term);
    let looked = snapshots.inspect_all(holds).map_err(snapshot_list_error)?;
    let (at_once, later) = found.spares(true);
    let spares = at_once.into_iter().chain(later);
    let spares = spares.map(|s| (disk.path(&segment_name(s.file.number)), s.file.bytes)).collect();
    Ok(Inspection {
        identity,
        state_machine,
        removed_at,
        starts: epoch.max(boot.epoch),
        shown,
        log,
        segments,
        snapshots: looked,
        spares,
        cut: replay.cut,
        damages,
        disk: Arc::clone(disk),
        catalog: replay.catalog,
        found,
    })
}

/// Reads the identity of a member from its data directory, with the index at which it was removed,
/// if it was, and its number of starts.
fn read_identity(
    disk: &dyn Disk,
) -> Result<(MemberIdentity, Option<Index>, NodeFile), InspectError> {
    let dir = || disk.path(".");
    let node = read_node_file(disk)?.ok_or_else(|| InspectError::Absent { dir: dir() })?;
    match node.state.clone() {
        NodeState::New { .. } => Err(InspectError::New { dir: dir() }),
        NodeState::Member(identity) => Ok((identity, None, node)),
        NodeState::Removed(identity, at) => Ok((identity, Some(at), node)),
    }
}

impl Inspection {
    /// Returns the index and term of the last entry that the inspection found in the log.
    #[must_use]
    pub fn last(&self) -> LogId {
        let term = self.log.term_starts.last().map_or(Term(0), |(_, term)| *term);
        LogId { term, index: self.log.last_index }
    }

    /// Opens a segment file of the inspected log, to read its entries.
    #[must_use]
    pub fn contents(&self, segment: &InspectedSegment) -> Option<SegmentContents<'_>> {
        let (file, header) = self.found.segment_headers().nth(segment.place)?;
        Some(SegmentContents {
            scan: SegmentScan::new(&*self.disk, file, header),
            catalog: &self.catalog,
        })
    }

    /// Returns the torn end and the damage that the inspection found. A second pass must find them
    /// too, because a running server may have caused them by writing meanwhile.
    fn unconfirmed_findings(&self) -> Vec<String> {
        let cut = self.cut.iter().map(|cut| format!("{cut:?}"));
        let copies =
            self.segments.iter().filter_map(|segment| Some((&segment.file, segment.damaged_copy?)));
        let copies = copies.map(|copy| format!("{copy:?}"));
        let faults = self.snapshots.iter().filter_map(|row| row.fault.as_ref());
        let faults = faults.map(ToString::to_string).chain(copies);
        cut.chain(faults).chain(self.damages.iter().map(ToString::to_string)).collect()
    }
}

impl SegmentContents<'_> {
    /// Reads the log entries of a block in this segment file.
    pub fn entries(&mut self, block: &InspectedBlock) -> Result<Vec<InspectedEntry>, OpenError> {
        if block.count == 0 {
            return Ok(Vec::new());
        }
        let number = self.scan.file.number;
        let body = match self.scan.read_block_at(block.offset)? {
            Ok(found) if found.header.block_seq == block.number => found.body,
            _ => return Err(self.missing_block_error(block)),
        };
        let entries = decode_entries(&body).map_err(|_| self.missing_block_error(block))?;
        let counts = |index| {
            let at = self.catalog.find_block(index);
            at.is_some_and(|at| (at.number, at.offset()) == (number, block.offset))
        };
        let inspected = |entry: Entry| InspectedEntry { void: !counts(entry.index), entry };
        Ok(entries.into_iter().map(inspected).collect())
    }

    /// Returns the error for a block that is no longer there, because a running server has reused
    /// its segment.
    fn missing_block_error(&self, block: &InspectedBlock) -> OpenError {
        let what = format!("block {} is not there any more", block.number);
        self.scan.damaged(block.offset, what, Some(block.first), None)
    }
}

/// Replays all segment files of the log. Returns their descriptions, and the damage in them.
fn inspect_segments(
    disk: &dyn Disk,
    found: &SegmentSet,
    replay: &mut Replay,
    progress: &mut dyn FnMut(ReadProgress),
) -> (Vec<InspectedSegment>, Vec<OpenError>) {
    let (mut segments, mut damages, mut done) = (Vec::new(), Vec::new(), 0);
    let total = found.segment_headers().map(|(file, _)| file.bytes).sum();
    let mut proven = found.newest().map_or(0, |(_, header)| header.synced_seq);
    for (place, (file, header)) in found.segment_headers().enumerate() {
        let (mut blocks, mut bytes_used) = (Vec::new(), DATA_OFFSET);
        let mut watch = |offset, block: &Block, last| {
            blocks.push(inspect_block(offset, block, last));
            bytes_used = offset + block.header.bytes();
            progress(ReadProgress { done: done + bytes_used, total });
        };
        match replay_segment(disk, found, place, replay, &mut watch) {
            Ok(tail) => proven = proven.max(tail.map_or(0, |tail| tail.proven_seq)),
            Err(damage) => {
                damages.push(damage);
                if let Some((_, next)) = found.segment_headers().nth(place + 1) {
                    replay.resume_log_at(next);
                }
            }
        }
        done += file.bytes;
        progress(ReadProgress { done, total });
        segments.push(InspectedSegment {
            file: disk.path(&segment_name(file.number)),
            bytes: file.bytes,
            bytes_used,
            order: header.segment_seq,
            boot: header.boot,
            base: header.base_block_seq,
            damaged_copy: found.damaged_copy(place),
            blocks,
            place,
        });
    }
    for block in segments.iter_mut().flat_map(|segment| &mut segment.blocks) {
        block.durable = block.number <= proven;
    }
    (segments, damages)
}

fn inspect_block(offset: u64, block: &Block, last: LogId) -> InspectedBlock {
    let header: &BlockHeader = &block.header;
    let flags = header.flags;
    let kinds = [
        (Flags::TRUNCATE, "truncate"),
        (Flags::ENTRIES, "entries"),
        (Flags::HARD_STATE, "hard state"),
        (Flags::PEERS, "peers"),
        (Flags::ATTEST, "attest"),
        (Flags::SEAL, "seal"),
    ];
    let entries = flags.has(Flags::ENTRIES);
    let first = entries.then(|| decode_entry_header(&block.body, 0).ok()).flatten();
    InspectedBlock {
        number: header.block_seq,
        offset,
        bytes: header.bytes(),
        kinds: kinds.into_iter().filter(|(kind, _)| flags.has(*kind)).map(|(_, s)| s).collect(),
        first: header.first,
        // In a SEAL block, `count` is the number of a file.
        count: if entries { header.count } else { 0 },
        terms: first.map(|head| (head.term, last.term)),
        synced: header.synced_seq,
        commit_hint: header.commit_hint,
        hard_state: flags.has(Flags::HARD_STATE).then_some(header.hard_state),
        truncate_from: flags.has(Flags::TRUNCATE).then_some(header.truncate_from),
        durable: false,
    }
}

/// Copy in memory of the newest segment file, so that an inspection is not disturbed by a running
/// server's writes.
#[derive(Debug)]
struct FrozenSegment(Vec<u8>);

/// Replaces the log's newest segment file by a copy in memory, because a running server may write
/// to the file during the inspection.
fn copy_newest_segment_to_memory(
    disk: &dyn Disk,
    owner: &LogOwner,
    found: &mut SegmentSet,
) -> Result<(), OpenError> {
    let Some(at) = found.chain.last().copied() else { return Ok(()) };
    let Some(segment) = found.segments.get_mut(at) else { return Ok(()) };
    let SegmentFile { number, file, bytes } = &segment.file;
    let (number, name) = (*number, segment_name(*number));
    let copy = read_backwards(&**file, *bytes).map_err(io_error(disk, &name, "read"))?;
    let frozen = load_and_check_segment(disk, number, &name, Arc::new(FrozenSegment(copy)), owner)?;
    let order = |header: &Option<SegmentHeader>| header.as_ref().map(|header| header.segment_seq);
    if order(&frozen.header) != order(&segment.header) {
        let what = "the segment was taken into use anew while it was read";
        return Err(damage_error(disk, &name, what));
    }
    *segment = frozen;
    Ok(())
}

/// Reads the pages of a segment file from the last to the first, so that the copy has no later
/// write without the earlier ones.
fn read_backwards(file: &dyn DiskFile, bytes: u64) -> io::Result<Vec<u8>> {
    let length = usize::try_from(bytes).map_err(io::Error::other)?;
    let mut copy = vec![0; length];
    // One forward read of the whole file first, so that the pages come from memory and not one by
    // one from the disk.
    file.read_at(&mut copy, 0)?;
    for (number, page) in copy.chunks_mut(PAGE_BYTES).enumerate().rev() {
        file.read_at(page, (number * PAGE_BYTES) as u64)?;
    }
    Ok(copy)
}

fn read_only_error<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl DiskFile for FrozenSegment {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        let rest = self.0.get(start..).unwrap_or_default();
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    }

    fn write_at(&self, _parts: &[&[u8]], _offset: u64) -> io::Result<()> {
        read_only_error()
    }

    fn sync_data(&self) -> io::Result<()> {
        read_only_error()
    }

    fn sync_all(&self) -> io::Result<()> {
        read_only_error()
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }

    fn try_lock(&self) -> io::Result<bool> {
        read_only_error()
    }
}
