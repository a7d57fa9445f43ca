//! The log writer, with group commit: all writes of one call take one positioned write and one sync
//! in each segment that they touch.

pub(crate) mod catalog;
pub(crate) mod plan;
pub(crate) mod spares;
pub(crate) mod state;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{HardState, Index, LogId};

use crate::error::{SpareSegmentError, WriteError};
use crate::format::block::{BlockHeader, Flags, block_bytes};
use crate::format::segment::{Boot, DATA_OFFSET, PAGE_BYTES, PeerBoot, SegmentFile, SegmentHeader};
use crate::nonces::NonceGenerator;
use crate::write::catalog::{BlockLocation, SegmentUse};
use crate::write::plan::{BlockDraft, SegmentPlan, WritePlanner};
use crate::write::spares::{Options, RESERVED_BYTES, SharedLogState, SpareSegment, capacity};
use crate::write::state::LogState;

/// Changes to write to the log: entries, a truncation, or a new term and vote. Several of them form
/// a group commit.
#[derive(Clone, Debug, Default)]
pub struct Write {
    /// New term and vote, if they changed.
    pub hard_state: Option<HardState>,
    /// Removes everything that was written before; the log begins anew after this entry, which a
    /// durable snapshot covers. After a crash either all of this has happened or nothing.
    pub reset: Option<LogId>,
    /// Removes all earlier entries from this index on.
    pub truncate_from: Option<Index>,
    /// Index of the first entry.
    pub first: Index,
    /// Encoded entries; each slice contains whole entries.
    pub entries: Vec<Bytes>,
    /// Number of entries.
    pub count: u64,
    /// Commit index at the time of the call. It is written along, but never synced for (R10).
    pub commit_hint: Index,
    /// Complete table of peers, if it changed.
    pub peers: Option<Vec<PeerBoot>>,
    /// The member needs no lost entries any more: ends [`crate::RecoveredLog::lost_through`].
    pub is_log_complete: bool,
}

/// Numbers of syncs, writes and bytes of the log writer since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteCounters {
    /// Number of syncs of segments.
    pub syncs: u64,
    /// Number of positioned writes to segments.
    pub writes: u64,
    /// Bytes written, including padding.
    pub bytes: u64,
}

/// Writes the log to the disk. There is one for each open log, and one thread at a time uses it.
#[derive(Debug)]
pub struct LogWriter {
    pub(crate) shared: Arc<SharedLogState>,
    pub(crate) options: Options,
    pub(crate) owner: SegmentOwner,
    pub(crate) segment: OpenSegment,
    /// Number of the next block, and checksum of the previous block's header.
    pub(crate) next_seq: u64,
    pub(crate) chain: u32,
    pub(crate) state: LogState,
    /// Order number of the log's first segment; zero if nothing was compacted.
    pub(crate) first_segment_seq: u64,
    pub(crate) rng: NonceGenerator,
    pub(crate) counters: WriteCounters,
    /// `true` if the last block only states that all before it are durable.
    pub(crate) attested: bool,
    /// First failure. Nothing is written after it (R11).
    pub(crate) failed: Option<(io::ErrorKind, String)>,
}

/// The cluster, the member and its start that a segment belongs to, repeated in every segment
/// header.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentOwner {
    pub(crate) cluster: u128,
    pub(crate) incarnation: u128,
    pub(crate) boot: Boot,
}

/// The segment file to which the log is being written.
#[derive(Clone, Debug)]
pub(crate) struct OpenSegment {
    pub(crate) file: SegmentFile,
    pub(crate) segment_seq: u64,
    pub(crate) salt: u64,
    /// Offset of the next block.
    pub(crate) cursor: u64,
    pub(crate) ends: SegmentEnd,
}

/// The time at which the log continues in the next segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentEnd {
    WhenFull,
    /// From a restart until its first compaction. Only the next header records a compaction, so the
    /// log of a member that always restarts before that would grow forever.
    WhenFullOrCompacted,
    AtNextWrite,
}

/// Change of the index of log blocks, applied once the group commit is durable.
enum CatalogChange {
    Segment(SegmentUse),
    Reset,
    Truncated(Index),
    Entries(BlockLocation),
}

impl LogWriter {
    /// Makes all writes durable, in order, as one group commit. Blocks on the disk. Returns the
    /// index of the last entry.
    ///
    /// # Panics
    /// If the writes contradict the log or each other: the caller's invariant is broken, and the
    /// result could not be read back as a log.
    pub fn write(&mut self, writes: &[Write]) -> Result<Index, WriteError> {
        self.check_not_failed()?;
        for write in writes {
            self.state.lost_through.take_if(|_| write.is_log_complete);
        }
        let (segment_bytes, room) = (self.segment.file.bytes, self.segment.room());
        let planner =
            WritePlanner::new(&self.shared, &self.options, &self.state, segment_bytes, room);
        let plan = match planner.plan(writes) {
            Ok(plan) => plan,
            Err(SpareSegmentError::NoSpace { path, bytes }) => {
                return Err(WriteError::NoSpace { path, bytes });
            }
            Err(SpareSegmentError::Io { source, .. }) => return Err(self.record_failure(source)),
        };
        self.commit(plan).map_err(|error| self.record_failure(error))?;
        // A commit hint without anything to write is kept for the next block.
        for write in writes {
            self.state.observe_commit(write.commit_hint);
        }
        Ok(self.state.last().index)
    }

    /// Keeps a commit hint for the next block, which [`Self::attest`] writes if the hint is new. The entries up to it
    /// must be in the log.
    pub fn note_commit(&mut self, commit_hint: Index) {
        let before = self.state.commit_hint;
        self.state.observe_commit(commit_hint);
        self.attested &= self.state.commit_hint == before;
    }

    /// Writes a block that records that everything before it is durable, unless the last block
    /// already says so. Called after a pause and at a clean stop, so that later damage to the last
    /// commit is noticed. The block begins a new segment if a compaction waits for one. Returns the
    /// index of the last entry.
    pub fn attest(&mut self) -> Result<Index, WriteError> {
        self.check_not_failed()?;
        // The last page of a segment is for its SEAL block.
        let fits = self.segment.cursor + RESERVED_BYTES <= self.segment.file.bytes;
        let spare = {
            let mut pool = self.shared.pool();
            let ends = self.segment.ends == SegmentEnd::AtNextWrite || pool.awaits_header();
            let wanted = self.segment.file.bytes.min(pool.fitting_bytes.unwrap_or(u64::MAX));
            if ends { pool.take(0, wanted) } else { None }
        };
        if spare.is_some() || !self.attested && fits {
            let drafts = vec![self.new_attest_block()];
            // The first part gets the SEAL block, if the second has a new segment.
            let plan = vec![SegmentPlan::default(), SegmentPlan { spare, reset: None, drafts }];
            self.commit(plan).map_err(|error| self.record_failure(error))?;
        }
        Ok(self.state.last().index)
    }

    /// Removes entries that a durable snapshot covers. Segments without entries above `through`
    /// become spares, except the newest of them, at least `keep_bytes` in total. Returns the entry
    /// before the new beginning of the log. Nothing is written: the next segment's header records
    /// the change, and a spare is written to only after that header. If the log is opened before
    /// that, it may begin earlier. So after the first compaction since a restart, the next write
    /// or attestation begins a new segment.
    ///
    /// # Panics
    /// If `through` is not an entry of the log: a broken invariant of the caller.
    pub fn compact(&mut self, through: LogId, keep_bytes: u64) -> LogId {
        if through.index > self.state.start().index {
            let held = self.state.term_at(through.index) == Some(through.term);
            assert!(held, "entry {through} is not in the log");
            let compaction = self.shared.catalog_mut().compact(through.index, keep_bytes);
            if let Some(compaction) = compaction {
                self.state.compact(compaction.start);
                self.first_segment_seq = compaction.first_segment_seq;
                self.segment.note_compaction(&compaction.free);
                let mut pool = self.shared.pool();
                pool.unrecorded.extend(compaction.free.iter().map(|spare| spare.file.number));
                pool.spares.extend(compaction.free);
                drop(pool);
                self.publish_free_space();
            }
        }
        self.state.start()
    }

    /// Keeps this many more bytes of spares, because the log will need them before its next compaction.
    pub fn expect_growth(&mut self, bytes: u64) {
        self.shared.pool().expected_bytes = bytes;
    }

    /// Returns the total size of the log's segment files in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.shared.catalog().segments.values().map(|segment| segment.file.bytes).sum()
    }

    /// Returns the numbers of syncs, writes and bytes of the log writer.
    #[must_use]
    pub fn counters(&self) -> WriteCounters {
        self.counters
    }

    fn check_not_failed(&self) -> Result<(), WriteError> {
        match &self.failed {
            Some((kind, text)) => Err(WriteError::Failed(io::Error::new(*kind, text.clone()))),
            None => Ok(()),
        }
    }

    /// Records the first failed write or sync of the log, after which all later calls only return
    /// the error: the contents of the disk are unknown, and a later sync may succeed although the
    /// bytes are gone.
    fn record_failure(&mut self, error: io::Error) -> WriteError {
        self.failed = Some((error.kind(), error.to_string()));
        WriteError::Failed(error)
    }

    fn new_attest_block(&self) -> BlockDraft {
        let (first, commit_hint) = (self.state.last().index.next(), self.state.commit_hint);
        BlockDraft { flags: Flags::ATTEST, first, commit_hint, ..BlockDraft::default() }
    }

    fn commit(&mut self, plan: Vec<SegmentPlan>) -> io::Result<()> {
        let mut placed = Vec::new();
        let mut segments = plan.into_iter().peekable();
        while let Some(SegmentPlan { spare, reset, mut drafts }) = segments.next() {
            if let Some(spare) = spare {
                if let Some(at) = reset {
                    self.state.reset(at);
                    self.first_segment_seq = self.segment.segment_seq + 1;
                    placed.push(CatalogChange::Reset);
                }
                let open = self.begin_segment(spare)?;
                placed.push(CatalogChange::Segment(open));
            }
            if let Some(next) = segments.peek().and_then(|next| next.spare.as_ref()) {
                // The segment is complete. Naming its successor makes a lost file noticeable.
                let (flags, count) = (Flags::SEAL, next.file.number);
                let mut first = self.state.last().index.next();
                if let Some(draft) = drafts.last() {
                    first = draft.next();
                }
                drafts.push(BlockDraft { flags, count, first, ..BlockDraft::default() });
            }
            if !drafts.is_empty() {
                self.write_blocks(&drafts, &mut placed)?;
                self.attested = drafts.last().is_some_and(|d| d.flags.has(Flags::ATTEST));
            }
        }
        self.update_catalog(placed);
        Ok(())
    }

    /// Continues the log in a spare segment file. All earlier blocks are durable, and the new
    /// header certifies them. The header itself is durable before the first block of the segment is
    /// written.
    fn begin_segment(&mut self, spare: SpareSegment) -> io::Result<SegmentUse> {
        let header = SegmentHeader {
            cluster: self.owner.cluster,
            incarnation: self.owner.incarnation,
            segment_seq: self.segment.segment_seq + 1,
            salt: self.rng.next_u64(),
            segment_bytes: spare.file.bytes,
            number: spare.file.number,
            recycled: spare.recycled,
            base_block_seq: self.next_seq,
            base_chain: self.chain,
            synced_seq: self.next_seq - 1,
            previous_segment_seq: self.segment.segment_seq,
            boot: self.owner.boot,
            hard_state: self.state.hard_state,
            first_segment_seq: self.first_segment_seq,
            start: self.state.start(),
            last: self.state.last(),
            commit_hint: self.state.commit_hint,
            lost_through: self.state.lost_through,
            peers: self.state.peers.clone(),
        };
        spare.repair_header()?;
        write_header(&spare.file, &header, &mut self.counters)?;
        self.shared.pool().unrecorded.clear();
        let (segment_seq, salt) = (header.segment_seq, header.salt);
        let file = spare.file;
        let ends = match self.segment.ends {
            SegmentEnd::AtNextWrite => SegmentEnd::WhenFull,
            same => same,
        };
        self.segment =
            OpenSegment { file: file.clone(), segment_seq, salt, cursor: DATA_OFFSET, ends };
        self.attested = false;
        Ok(SegmentUse { file, segment_seq, salt, before: header.last, torn: None })
    }

    /// Appends blocks to the log's current segment file in one write, and syncs it.
    fn write_blocks(
        &mut self,
        drafts: &[BlockDraft],
        placed: &mut Vec<CatalogChange>,
    ) -> io::Result<()> {
        // All blocks before this write are durable, because earlier writes were synced before they
        // returned.
        let synced_seq = self.next_seq - 1;
        let begin = self.segment.cursor;
        let bytes: u64 = drafts.iter().map(|it| block_bytes(it.body_len)).sum();
        let mut pages = Vec::with_capacity(bytes as usize);
        for draft in drafts {
            let header = draft.header(self, synced_seq);
            let crc = header.encode_block(&draft.body, self.segment.cursor, &mut pages);
            placed.extend(draft.catalog_changes(&self.segment, &header));
            draft.apply(&mut self.state);
            self.chain = crc;
            self.next_seq += 1;
            self.segment.cursor += header.bytes();
        }
        let file = &self.segment.file.file;
        file.write_pages(&[&pages], begin)?;
        file.sync_data()?;
        self.counters.writes += 1;
        self.counters.syncs += 1;
        self.counters.bytes += self.segment.cursor - begin;
        Ok(())
    }

    /// Updates the log's free and used space for other threads, once a group commit is durable.
    pub(crate) fn publish_free_space(&self) {
        let log_bytes = self.bytes().saturating_sub(self.segment.room());
        let mut pool = self.shared.pool();
        (pool.room, pool.log_bytes) = (self.segment.room(), log_bytes);
        pool.segment_bytes = self.segment.file.bytes;
    }

    fn update_catalog(&self, placed: Vec<CatalogChange>) {
        let mut free = Vec::new();
        {
            let mut catalog = self.shared.catalog_mut();
            for change in placed {
                match change {
                    CatalogChange::Reset => free.extend(catalog.clear()),
                    CatalogChange::Segment(segment) => {
                        drop(catalog.segments.insert(segment.file.number, segment))
                    }
                    CatalogChange::Truncated(from) => catalog.truncate_from(from),
                    CatalogChange::Entries(at) => catalog.push_block(at),
                }
            }
        }
        self.shared.pool().spares.extend(free);
        self.publish_free_space();
    }
}

impl OpenSegment {
    /// Returns the bytes left in the current segment file for all blocks but ATTEST and SEAL.
    pub(crate) fn room(&self) -> u64 {
        if self.ends == SegmentEnd::AtNextWrite {
            return 0;
        }
        self.file.bytes.saturating_sub(RESERVED_BYTES + self.cursor)
    }

    fn note_compaction(&mut self, freed: &[SpareSegment]) {
        // Writes were admitted for this room, and the disk may be full.
        let is_room_replaced = freed.iter().any(|spare| capacity(spare.file.bytes) >= self.room());
        if self.ends == SegmentEnd::WhenFullOrCompacted && is_room_replaced {
            self.ends = SegmentEnd::AtNextWrite;
        }
    }
}

impl BlockDraft {
    /// Returns the header with which this is the writer's next block.
    fn header(&self, writer: &LogWriter, synced_seq: u64) -> BlockHeader {
        BlockHeader {
            flags: self.flags,
            lacks_entries: writer.state.lost_through.is_some(),
            chain: writer.chain,
            segment_seq: writer.segment.segment_seq,
            salt: writer.segment.salt,
            block_seq: writer.next_seq,
            synced_seq,
            group: 0,
            first: self.first,
            count: self.count,
            body_len: u32::try_from(self.body_len).expect("an entry is at most 1 GiB"),
            body_crc: self.body.iter().fold(0, |crc, slice| crc32c::crc32c_append(crc, slice)),
            commit_hint: self.commit_hint,
            hard_state: self.hard_state,
            truncate_from: self.truncate_from,
        }
    }

    fn catalog_changes(
        &self,
        segment: &OpenSegment,
        header: &BlockHeader,
    ) -> impl Iterator<Item = CatalogChange> {
        let (number, offset) = (segment.file.number, segment.cursor);
        let truncated = self.flags.has(Flags::TRUNCATE);
        let entries = self.flags.has(Flags::ENTRIES).then(|| {
            CatalogChange::Entries(BlockLocation::new(
                self.first,
                self.count,
                number,
                offset,
                header.bytes(),
            ))
        });
        truncated.then_some(CatalogChange::Truncated(self.truncate_from)).into_iter().chain(entries)
    }
}

/// Writes both copies of a segment header, the second only once the first is durable: a crash tears
/// at most one.
pub(crate) fn write_header(
    segment: &SegmentFile,
    header: &SegmentHeader,
    counters: &mut WriteCounters,
) -> io::Result<()> {
    for offset in [0, PAGE_BYTES as u64] {
        segment.file.write_at(&[&header.encode(offset)], offset)?;
        segment.file.sync_data()?;
        counters.writes += 1;
        counters.syncs += 1;
        counters.bytes += PAGE_BYTES as u64;
    }
    Ok(())
}
