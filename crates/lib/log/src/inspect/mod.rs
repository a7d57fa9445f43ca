//! Inspects a data directory without changing it, even while a server is using it.
//!
//! The inspection finds and replays segments with the same code as a server's startup, so both
//! reach the same verdict. However, a running server may append to the log during the inspection.
//! Two measures keep this from being reported as corruption:
//!
//! - The newest segment is copied into memory backwards, page by page. A forward read could see an
//!   empty page for block 8, and then, after two more commits, a block 9 that says "block 8 is
//!   durable". That would look like data loss. Reading backwards reads block 9 before block 8.
//! - Corruption and torn writes are reported only after two consecutive passes have found the same
//!   problems.
//!
//! The inspection does not stop at corruption. It records the problem and continues with the next
//! segment, starting from the state in that segment's header.

mod snapshots;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use raftwright_core::{HardState, Index, LogId, NodeId, Term};
use thiserror::Error;

use crate::dir::corrupt::reject_interrupted_repair;
use crate::dir::node_file::{InitialMember, MemberIdentity, NodeFile, NodeState};
use crate::dir::read_node_file;
use crate::dir::shown::{SHOWN_NAME, Shown, ShownMark};
use crate::disk::{Disk, DiskFile};
use crate::error::{OpenError, corruption_error, io_error};
use crate::format::block::{BlockHeader, Flags};
use crate::format::entry::{Entry, decode_entries, decode_entry_header};
use crate::format::segment::{
    Boot, DATA_OFFSET, PAGE_BYTES, SegmentFile, SegmentHeader, segment_name,
};
use crate::recover::replay::{Replay, TornTail};
use crate::recover::scan::{Block, SegmentScan};
use crate::recover::{
    LogOwner, RecoveredLog, SegmentSet, find_segments, load_and_check_segment, owner_of_segments,
    replay_segment, select_snapshots_for_log,
};
use crate::snapshot::{InspectedSnapshot, ReadProgress, Snapshots};
use crate::write::catalog::Catalog;

use snapshots::snapshot_list_error;
pub use snapshots::{snapshots_of, snapshots_without_node};

/// Maximum number of passes. If no two consecutive passes agree, the last result is returned.
const PASSES_MAX: usize = 8;

/// The result of [`inspect`]: the identity, log and snapshots of a data directory, and any
/// corruption found.
#[derive(Debug)]
pub struct Inspection {
    /// Identity of the current or removed member.
    pub identity: MemberIdentity,
    /// Name of the state machine whose data the directory holds, or `None` for a bare log.
    pub state_machine: Option<String>,
    /// Index at which the member was removed, if it was.
    pub removed_at: Option<Index>,
    /// Number of times that a server has started with this log (the boot epoch).
    pub starts: u64,
    /// Index up to which the state machine's output was printed.
    pub shown: Shown,
    /// The state that a server would recover at startup, as far as the log is readable.
    pub log: RecoveredLog,
    /// Segments of the log, oldest first.
    pub segments: Vec<InspectedSegment>,
    /// Snapshots, newest first. Only their headers and end sections are checked. Call
    /// [`Inspection::read_snapshots`] to verify them completely.
    pub snapshots: Vec<InspectedSnapshot>,
    /// Path and size in bytes of each spare (currently unused) segment file.
    pub spares: Vec<(PathBuf, u64)>,
    /// The torn tail of the log, if any. If a server is running, this may be a write in progress.
    pub cut: Option<TornTail>,
    /// Corruption that would make a server refuse to open the log, in log order.
    pub corruptions: Vec<OpenError>,
    disk: Arc<dyn Disk>,
    found: SegmentSet,
    catalog: Catalog,
}

/// A segment of the log, as found by [`inspect`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedSegment {
    /// Segment file.
    pub file: PathBuf,
    /// Size of the file in bytes.
    pub bytes: u64,
    /// Bytes in use, including headers.
    pub bytes_used: u64,
    /// Sequence number of the segment in the log.
    pub order: u64,
    /// The server run that started writing this segment.
    pub boot: Boot,
    /// Number of the first block.
    pub base: u64,
    /// Offset of the corrupt header copy, if one of the two is corrupt. The other copy is used
    /// instead.
    pub corrupt_copy: Option<u64>,
    /// Valid blocks, as far as the segment is readable.
    pub blocks: Vec<InspectedBlock>,
    /// Position of the segment in the log, counted from the oldest segment.
    position: usize,
}

/// A valid block of the log, as found by [`inspect`].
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
    /// Index of the first entry. For a block without entries, the next index of the log.
    pub first: Index,
    /// Number of entries.
    pub count: u32,
    /// Terms of the first and the last entry.
    pub terms: Option<(Term, Term)>,
    /// Number of the last block that was durable when this block was created.
    pub synced: u64,
    /// Lower bound of the commit index, as stored in the block.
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
    #[error("{}: not a data directory (no NODE file found)", dir.display())]
    Absent {
        /// The directory.
        dir: PathBuf,
    },
    /// The data directory has no log yet.
    #[error("{}: no log there yet: this server has never been a member of a cluster", dir.display())]
    New {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory is corrupt or unreadable, so a server would refuse to open it too.
    #[error(transparent)]
    Rejected(#[from] OpenError),
}

/// Reads the identity, the whole log and the list of snapshots of a data directory. Writes nothing
/// and takes no lock, so the server may be running.
pub fn inspect(
    disk: &Arc<dyn Disk>,
    progress: &mut dyn FnMut(ReadProgress),
) -> Result<Inspection, InspectError> {
    inspect_with(disk, read_identity, progress)
}

/// Like [`inspect`], but does not read the file `NODE`. The identity is that of
/// [`snapshots_without_node`].
pub fn inspect_without_node(
    disk: &Arc<dyn Disk>,
    progress: &mut dyn FnMut(ReadProgress),
) -> Result<Inspection, InspectError> {
    inspect_with(disk, infer_identity, progress)
}

/// Returns the first entry in the oldest segment that has one, without reading the rest of the log.
/// A later truncation may have removed that entry.
pub fn first_entry(disk: &dyn Disk) -> Result<Option<Entry>, InspectError> {
    let (MemberIdentity { cluster, id, incarnation, .. }, _, NodeFile { has_database, epoch, .. }) =
        read_identity(disk)?;
    let found = find_segments(disk, &LogOwner { cluster, id, incarnation, epoch, has_database })?;
    for (file, header) in found.segment_headers() {
        let (mut scan, mut offset) = (SegmentScan::new(disk, file, header), DATA_OFFSET);
        while let Ok(Block { header, body, .. }) = scan.read_block_at(offset)? {
            if header.flags.has(Flags::ENTRIES) {
                // Opening the log reports a block that cannot be decoded.
                return Ok(decode_entries(&body).unwrap_or_default().into_iter().next());
            }
            offset += header.bytes();
        }
    }
    Ok(None)
}

/// A member's identity, the index at which it was removed (if it was), and its whole file `NODE`.
type FoundIdentity = (MemberIdentity, Option<Index>, NodeFile);

fn inspect_with(
    disk: &Arc<dyn Disk>,
    identify: fn(&dyn Disk) -> Result<FoundIdentity, InspectError>,
    progress: &mut dyn FnMut(ReadProgress),
) -> Result<Inspection, InspectError> {
    let mut previous = None;
    let mut pass = 1;
    loop {
        let result = inspect_once(disk, identify, progress);
        let findings = match &result {
            Ok(inspection) => inspection.unconfirmed_findings(),
            Err(error) => vec![error.to_string()],
        };
        if findings.is_empty() || previous.as_ref() == Some(&findings) || pass == PASSES_MAX {
            return result;
        }
        previous = Some(findings);
        pass += 1;
    }
}

fn inspect_once(
    disk: &Arc<dyn Disk>,
    identify: fn(&dyn Disk) -> Result<FoundIdentity, InspectError>,
    progress: &mut dyn FnMut(ReadProgress),
) -> Result<Inspection, InspectError> {
    // Read `NODE` before the segments, so that a concurrent restart cannot make its boot epoch
    // appear ahead of theirs.
    let (identity, removed_at, NodeFile { state_machine, has_database, epoch, .. }) =
        identify(&**disk)?;
    reject_interrupted_repair(&**disk, identity.id)?;
    let shown = ShownMark::read_shown_index(&**disk, identity.cluster)
        .map_err(io_error(&**disk, SHOWN_NAME, "read"))?;

    // Replay the log.
    let MemberIdentity { cluster, id, incarnation, .. } = identity;
    let owner = LogOwner { cluster, id, incarnation, epoch, has_database };
    // Read the record first, because a running server would move it beyond what is read here.
    let end = owner.read_end(&**disk)?;
    let mut found = find_segments(&**disk, &owner)?;
    copy_newest_segment_to_memory(&**disk, &owner, &mut found)?;
    let mut replay = Replay::default();
    let (segments, mut corruptions) = inspect_segments(&**disk, &found, &mut replay, progress);
    let newest = found.newest().map(|(_, header)| header);
    if let Some(end) = end.filter(|_| corruptions.is_empty()) {
        replay.check_end(&**disk, newest, end);
    }
    let boot = newest.map(|header| header.boot).unwrap_or_default();

    // Select the snapshots that a server would use, then describe all snapshots.
    let snapshots = Snapshots::new(Arc::clone(disk), cluster);
    let selection = select_snapshots_for_log(&snapshots, &**disk, &owner, &mut replay);
    let mut log = replay.recovered(boot);
    match selection {
        Ok(selection) => log.add_snapshots(selection),
        Err(corruption) => corruptions.push(corruption),
    }
    let state = &replay.state;
    let holds =
        |id: LogId| state.term_at(id.index) == Some(id.term) || id.index > state.commit_hint;
    let inspected_snapshots = snapshots.inspect_all(holds).map_err(snapshot_list_error)?;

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
        snapshots: inspected_snapshots,
        spares,
        cut: replay.cut,
        corruptions,
        disk: Arc::clone(disk),
        catalog: replay.catalog,
        found,
    })
}

/// Makes up an identity from the segment headers, which contain the cluster ID and the incarnation.
fn infer_identity(disk: &dyn Disk) -> Result<FoundIdentity, InspectError> {
    let what = "the file is unreadable, and so are the headers of all log segments";
    let (cluster, incarnation) =
        owner_of_segments(disk)?.ok_or_else(|| corruption_error(disk, "NODE", what))?;
    let address = String::from("unknown");
    let initial_members = vec![InitialMember { address: address.clone(), incarnation }];
    let identity = MemberIdentity {
        incarnation,
        cluster,
        id: NodeId(1),
        address,
        initial_members,
        lineage: Default::default(),
    };
    let state = NodeState::Member(identity.clone());
    Ok((identity, None, NodeFile::new(None, state)))
}

/// Reads the file `NODE`.
fn read_identity(disk: &dyn Disk) -> Result<FoundIdentity, InspectError> {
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
        let (file, header) = self.found.segment_headers().nth(segment.position)?;
        Some(SegmentContents {
            scan: SegmentScan::new(&*self.disk, file, header),
            catalog: &self.catalog,
        })
    }

    /// Describes the torn tail and all corruption that this pass found. A concurrent write could
    /// have caused these findings, so a second pass must confirm them.
    fn unconfirmed_findings(&self) -> Vec<String> {
        let mut findings = Vec::new();
        if let Some(cut) = &self.cut {
            findings.push(format!("{cut:?}"));
        }
        for snapshot in &self.snapshots {
            if let Some(fault) = &snapshot.fault {
                findings.push(fault.to_string());
            }
        }
        for segment in &self.segments {
            if let Some(offset) = segment.corrupt_copy {
                findings.push(format!("{:?}", (&segment.file, offset)));
            }
        }
        findings.extend(self.corruptions.iter().map(ToString::to_string));
        findings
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
        let is_in_log = |index| {
            let at = self.catalog.find_block(index);
            at.is_some_and(|at| (at.number, at.offset()) == (number, block.offset))
        };
        let inspected = |entry: Entry| InspectedEntry { void: !is_in_log(entry.index), entry };
        Ok(entries.into_iter().map(inspected).collect())
    }

    /// Reads the entries after `base` that lie beyond the corruption in `segment`, up to the next
    /// corrupt block or the block numbered `end`.
    ///
    /// The result does not start right after `base` if the corruption has destroyed that entry.
    pub fn entries_beyond_corruption(
        &mut self,
        segment: &InspectedSegment,
        base: Index,
        end: u64,
    ) -> Vec<Entry> {
        let mut entries: Vec<Entry> = Vec::new();
        let (mut offset, mut expected) = (segment.bytes_used, 0);
        while offset < segment.bytes {
            // A page that cannot be read is skipped like any other corrupt page.
            let Ok(Ok(Block { header, body, .. })) = self.scan.read_block_at(offset) else {
                offset += PAGE_BYTES as u64;
                continue;
            };
            if header.block_seq >= end || header.block_seq != expected && !entries.is_empty() {
                break;
            }
            if header.flags.has(Flags::TRUNCATE) {
                entries.retain(|entry| entry.index < header.truncate_from);
            }
            if header.flags.has(Flags::ENTRIES) {
                let Ok(found) = decode_entries(&body) else { break };
                entries.extend(found.into_iter().filter(|entry| entry.index > base));
            }
            (offset, expected) = (offset + header.bytes(), header.block_seq + 1);
        }
        entries
    }

    /// Returns the error for a block that can no longer be read, because a running server has
    /// recycled its segment.
    fn missing_block_error(&self, block: &InspectedBlock) -> OpenError {
        let what = format!("block {} can no longer be read", block.number);
        self.scan.corrupt(block.offset, what, Some(block.first), None)
    }
}

/// Replays all segments of the log. Returns a description of each segment, and the corruption
/// found.
fn inspect_segments(
    disk: &dyn Disk,
    found: &SegmentSet,
    replay: &mut Replay,
    progress: &mut dyn FnMut(ReadProgress),
) -> (Vec<InspectedSegment>, Vec<OpenError>) {
    let (mut segments, mut corruptions, mut done) = (Vec::new(), Vec::new(), 0);
    let total = found.segment_headers().map(|(file, _)| file.bytes).sum();
    let mut proven = found.newest().map_or(0, |(_, header)| header.synced_seq);
    for (position, (file, header)) in found.segment_headers().enumerate() {
        let (mut blocks, mut bytes_used) = (Vec::new(), DATA_OFFSET);
        let mut watch = |offset, block: &Block, last| {
            blocks.push(inspect_block(offset, block, last));
            bytes_used = offset + block.header.bytes();
            progress(ReadProgress { done: done + bytes_used, total });
        };
        match replay_segment(disk, found, position, replay, &mut watch) {
            Ok(tail) => proven = proven.max(tail.map_or(0, |tail| tail.proven_seq)),
            Err(corruption) => {
                corruptions.push(corruption);
                if let Some((_, next)) = found.segment_headers().nth(position + 1) {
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
            corrupt_copy: found.corrupt_copy(position),
            blocks,
            position,
        });
    }
    for block in segments.iter_mut().flat_map(|segment| &mut segment.blocks) {
        block.durable = block.number <= proven;
    }
    (segments, corruptions)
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
    let first = if entries { decode_entry_header(&block.body, 0).ok() } else { None };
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

/// An in-memory copy of the newest segment file, which a running server cannot change.
#[derive(Debug)]
struct FrozenSegment(Vec<u8>);

/// Replaces the log's newest segment file with an in-memory copy, because a running server may
/// write to the file during the inspection.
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
        let what = "the segment file was recycled while it was being read";
        return Err(corruption_error(disk, &name, what));
    }
    *segment = frozen;
    Ok(())
}

/// Reads a segment file from its last page to its first. If the copy contains a concurrent write,
/// it therefore also contains all earlier writes.
fn read_backwards(file: &dyn DiskFile, bytes: u64) -> io::Result<Vec<u8>> {
    let length = usize::try_from(bytes).map_err(io::Error::other)?;
    let mut copy = vec![0; length];
    // Read the whole file forwards first, to load it into the page cache. Otherwise each page would
    // need its own disk read.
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
