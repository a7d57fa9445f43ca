//! The log writer, which implements group commit.
//!
//! An fsync is expensive, so [`LogWriter::write`] takes a whole batch of changes. It lays them out
//! as blocks ([`plan`]), and then issues one write and one fsync for each segment that the blocks
//! go into. For example, a batch with a new term and two appends becomes:
//!
//! ```text
//! block 8    HARD_STATE   term 3 and the vote    synced_seq 7
//! block 9    HARD_STATE   a second copy          synced_seq 7
//! block 10   ENTRIES      entries 21 to 25       synced_seq 7
//! ```
//!
//! `synced_seq` says that all blocks up to 7 were durable before this batch. Recovery uses it to
//! distinguish corruption from a torn write. The next batch will likewise prove that block 10 is
//! durable. If no batch follows, [`LogWriter::attest`] writes an empty ATTEST block as the proof.
//!
//! When a segment is full, the writer ends it with a SEAL block and continues in a preallocated
//! file ([`spares`]).

pub(crate) mod catalog;
mod erase;
pub(crate) mod plan;
pub(crate) mod spares;
pub(crate) mod state;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{HardState, Index, LogId, NodeId};

use crate::dir::end::{EndRecorder, LogEnd};
use crate::error::{SpareSegmentError, WriteError};
use crate::format::block::{BlockHeader, Flags, block_bytes};
use crate::format::segment::{Boot, DATA_OFFSET, PAGE_BYTES, PeerBoot, SegmentFile, SegmentHeader};
use crate::nonces::NonceGenerator;
use crate::write::catalog::{BlockLocation, SegmentUse};
use crate::write::plan::{BlockDraft, SegmentPlan, WritePlanner};
use crate::write::spares::{Options, RESERVED_BYTES, SharedLogState, SpareSegment, capacity};
use crate::write::state::LogState;

/// A change to the log: entries, a truncation, or a new term and vote. [`LogWriter::write`] makes
/// several of them durable in one group commit.
#[derive(Clone, Debug, Default)]
pub struct Write {
    /// New term and vote, if they changed.
    pub hard_state: Option<HardState>,
    /// If set, discards the whole log, which then continues after this entry. A durable snapshot
    /// must cover the entry. The reset is atomic, even if the process crashes.
    pub reset: Option<LogId>,
    /// If set, removes the existing entries from this index on, before `entries` are appended.
    pub truncate_from: Option<Index>,
    /// Index of the first entry.
    pub first: Index,
    /// Encoded entries; each slice contains whole entries.
    pub entries: Vec<Bytes>,
    /// Number of entries.
    pub count: u64,
    /// The current commit index. It is stored along with other data, but never causes an fsync of
    /// its own (rule R10 in `docs/learn/paper-to-code.md`).
    pub commit_hint: Index,
    /// The last known boots of all peers, if any of them changed.
    pub peers: Option<Vec<PeerBoot>>,
    /// `true` if the member is not missing any entries that it may have acknowledged. This clears
    /// [`crate::RecoveredLog::last_lost_id`].
    pub is_log_complete: bool,
}

/// I/O statistics of the log writer since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteCounters {
    /// Number of fsyncs of segment files.
    pub syncs: u64,
    /// Number of writes to segment files.
    pub writes: u64,
    /// Bytes written, including padding.
    pub bytes: u64,
}

/// Writes the log to disk. Each open log has exactly one writer, which one thread uses at a time.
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
    /// The position after the last write of log data, which `recorder` stores.
    pub(crate) end: Option<LogEnd>,
    pub(crate) recorder: EndRecorder,
    /// Sequence number of the log's first segment, or 0 if the log was never compacted.
    pub(crate) first_segment_seq: u64,
    pub(crate) rng: NonceGenerator,
    pub(crate) counters: WriteCounters,
    /// `true` if the last block is an up-to-date ATTEST block, so that no further one is needed.
    pub(crate) attested: bool,
    /// The first I/O error. Nothing is written after it (rule R11 in
    /// `docs/learn/paper-to-code.md`).
    pub(crate) failed: Option<(io::ErrorKind, String)>,
}

/// The cluster, member, data directory and boot that the log belongs to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentOwner {
    pub(crate) cluster: u128,
    pub(crate) id: NodeId,
    pub(crate) incarnation: u128,
    pub(crate) boot: Boot,
}

/// The segment that is currently being written.
#[derive(Clone, Debug)]
pub(crate) struct OpenSegment {
    pub(crate) file: SegmentFile,
    pub(crate) segment_seq: u64,
    pub(crate) salt: u64,
    /// Offset of the next block.
    pub(crate) cursor: u64,
    pub(crate) ends: SegmentEnd,
}

/// Determines when the writer switches from the current segment to the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentEnd {
    /// Switch when the segment is full. This is the normal case.
    WhenFull,
    /// Also switch after a log compaction. This applies from a restart until its first compaction.
    /// A compaction is only recorded in the next segment header, so without this rule, the log of a
    /// member that always restarts before it fills a segment would grow forever.
    WhenFullOrCompacted,
    /// Switch at the next write, because that first compaction has happened.
    AtNextWrite,
}

/// A change to the catalog, which is applied only after the group commit is durable.
enum CatalogChange {
    Segment(SegmentUse),
    Reset,
    Truncated(Index),
    Entries(BlockLocation),
}

impl LogWriter {
    /// Makes all `writes` durable, in order, as one group commit. Blocks until the fsync has
    /// finished, and returns the index of the log's last entry.
    ///
    /// # Errors
    /// [`WriteError::NoSpace`] if the disk is full, in which case nothing was written. After
    /// [`WriteError::Failed`], the log cannot be written anymore.
    ///
    /// # Panics
    /// If the writes contradict the log or each other, for example by leaving a gap or truncating
    /// committed entries. This is a bug in the caller, and the result would not be a readable log.
    pub fn write(&mut self, writes: &[Write]) -> Result<Index, WriteError> {
        self.check_not_failed()?;
        // A busy log is never attested otherwise.
        if self.shared.pool().awaits_erasing_header(self.segment.file.number) {
            self.attest()?;
        }
        if writes.iter().any(|write| write.is_log_complete) {
            self.state.last_lost_id = None;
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

        // If a write had a commit hint but no block to store it in, keep the hint for the next
        // block.
        for write in writes {
            self.state.observe_commit(write.commit_hint);
        }
        Ok(self.state.last().index)
    }

    /// Records a commit index for the next block, without writing anything. If the index is new,
    /// the next call of [`Self::attest`] writes it. All entries up to `commit_hint` must be in the
    /// log.
    pub fn note_commit(&mut self, commit_hint: Index) {
        let before = self.state.commit_hint;
        self.state.observe_commit(commit_hint);
        self.attested &= self.state.commit_hint == before;
    }

    /// Writes an ATTEST block, which records that all earlier blocks are durable. Returns the index
    /// of the log's last entry.
    ///
    /// Call it when the log is idle and at a clean shutdown, so that recovery can detect later
    /// corruption of the last commit. No block is written if the last block is already an
    /// up-to-date ATTEST block, or if the segment has no room for one. If a log compaction is
    /// waiting to be recorded in a segment header, or the segment is
    /// [stale](crate::SpareMaker::mark_stale), the block starts a new segment.
    pub fn attest(&mut self) -> Result<Index, WriteError> {
        self.check_not_failed()?;
        // The ATTEST block must leave the segment's last page free for the SEAL block.
        let fits = self.segment.cursor + RESERVED_BYTES <= self.segment.file.bytes;
        let spare = {
            let mut pool = self.shared.pool();
            let ends = self.segment.ends == SegmentEnd::AtNextWrite
                || pool.awaits_header()
                || pool.awaits_erasing_header(self.segment.file.number);
            let wanted = self.segment.file.bytes.min(pool.fitting_bytes.unwrap_or(u64::MAX));
            if ends { pool.take(0, wanted) } else { None }
        };
        if spare.is_some() || (!self.attested && fits) {
            let drafts = vec![self.new_attest_block()];
            // If the second part starts a new segment, `commit` adds a SEAL block to the empty
            // first part.
            let plan = vec![SegmentPlan::default(), SegmentPlan { spare, reset: None, drafts }];
            self.commit(plan).map_err(|error| self.record_failure(error))?;
        }
        Ok(self.state.last().index)
    }

    /// Returns the handle that records outside the log how far the log is durable.
    #[must_use]
    pub fn end_recorder(&self) -> EndRecorder {
        self.recorder.clone()
    }

    /// Records that the log ends here, so that the next startup knows exactly which entries it must
    /// find. Call it at a clean shutdown, and write nothing afterward.
    ///
    /// # Errors
    /// Returns the errors of [`EndRecorder::record`].
    pub fn close(&mut self) -> io::Result<()> {
        if let Some(end) = &mut self.end {
            end.is_final = true;
        }
        self.publish_position();
        self.recorder.record()
    }

    /// Compacts the log up to `through`, which a durable snapshot must cover. Returns the entry
    /// just before the new first entry of the log.
    ///
    /// Only whole segments are removed. Segments without entries above `through` become spares,
    /// except that the newest of them are kept until they total at least `keep_bytes`.
    ///
    /// This call writes nothing. The next segment header records the compaction, and no block is
    /// written to a freed file before that header. If the log is reopened earlier, it may still
    /// have its old start. To keep frequent restarts from undoing every compaction, the first
    /// compaction after a restart makes the next write or attestation start a new segment.
    ///
    /// # Panics
    /// If `through` is not an entry of the log, which is a bug in the caller.
    pub fn compact(&mut self, through: LogId, keep_bytes: u64) -> LogId {
        let start = self.state.start();
        // At the start itself, there may still be segments without any entries to free.
        if through.index > start.index || through == start {
            let held = self.state.term_at(through.index) == Some(through.term);
            assert!(held, "entry {through} is not in the log");
            let compaction =
                self.shared.catalog_mut().compact(start.index, through.index, keep_bytes);
            if let Some(compaction) = compaction {
                self.state.compact(compaction.start);
                self.first_segment_seq = compaction.first_segment_seq;
                self.segment.note_compaction(&compaction.free);
                let mut pool = self.shared.pool();
                pool.unrecorded.extend(compaction.free.iter().map(|spare| spare.file.number));
                pool.spares.extend(compaction.free);
                drop(pool);
                self.publish_position();
            }
        }
        self.state.start()
    }

    /// Announces that the log will grow by `bytes` before its next compaction, so that this many
    /// additional bytes of spare segments are kept rather than removed.
    pub fn expect_growth(&mut self, bytes: u64) {
        self.shared.pool().expected_bytes = bytes;
    }

    /// Returns the total size of the log's segment files in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.shared.catalog().segments.values().map(|segment| segment.file.bytes).sum()
    }

    /// Returns the writer's I/O statistics.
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

    /// Records a failed write or fsync, so that all later calls return the same error. The contents
    /// of the disk are now unknown, and a retried fsync may succeed although the data was lost.
    fn record_failure(&mut self, error: io::Error) -> WriteError {
        self.failed = Some((error.kind(), error.to_string()));
        WriteError::Failed(error)
    }

    fn new_attest_block(&self) -> BlockDraft {
        let (first, commit_hint) = (self.state.last().index.next(), self.state.commit_hint);
        BlockDraft { flags: Flags::ATTEST, first, commit_hint, ..BlockDraft::default() }
    }

    /// Writes and syncs the planned blocks, one segment after another, and then makes them visible
    /// to readers.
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
            // Only the header of a new segment records a reset.
            let data_blocks =
                drafts.iter().filter(|it| !it.flags.has(Flags::ATTEST)).count() as u64;
            let block_seq = match data_blocks {
                0 => reset.map(|_| self.end.map_or(0, |end| end.block_seq)),
                count => Some(self.next_seq + count - 1),
            };
            if let Some(next) = segments.peek().and_then(|next| next.spare.as_ref()) {
                // Seal the segment. The SEAL block names the next file, so that recovery notices if
                // that file is lost.
                let (flags, count) = (Flags::SEAL, next.file.number);
                let first = match drafts.last() {
                    Some(draft) => draft.next(),
                    None => self.state.last().index.next(),
                };
                drafts.push(BlockDraft { flags, count, first, ..BlockDraft::default() });
            }
            if !drafts.is_empty() {
                self.write_blocks(&drafts, &mut placed)?;
                self.attested = drafts.last().is_some_and(|d| d.flags.has(Flags::ATTEST));
            }
            self.end = block_seq.map(|block_seq| self.end_at(block_seq)).or(self.end);
        }
        self.update_catalog(placed);
        Ok(())
    }

    fn end_at(&self, block_seq: u64) -> LogEnd {
        LogEnd {
            incarnation: self.owner.incarnation,
            id: self.owner.id,
            epoch: self.owner.boot.epoch,
            segment_seq: self.segment.segment_seq,
            block_seq,
            last: self.state.last(),
            hard_state: self.state.hard_state,
            is_final: false,
        }
    }

    /// Switches to a spare segment file by writing and syncing its header. The header certifies
    /// that all earlier blocks are durable. It is itself durable before the segment's first block
    /// is written.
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
            last_lost_id: self.state.last_lost_id,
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
        // All earlier blocks are durable, because every write is synced before the next one starts.
        let synced_seq = self.next_seq - 1;
        let begin = self.segment.cursor;
        let bytes: u64 = drafts.iter().map(|draft| block_bytes(draft.body_len)).sum();
        // A write beyond the end would grow the file, and recovery would then reject the segment.
        assert!(begin + bytes <= self.segment.file.bytes, "the blocks must fit into the segment");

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

    /// Publishes the log's end, and its free and used space, to other threads.
    pub(crate) fn publish_position(&self) {
        let log_bytes = self.bytes().saturating_sub(self.segment.room());
        let mut pool = self.shared.pool();
        (pool.room, pool.log_bytes) = (self.segment.room(), log_bytes);
        (pool.segment_bytes, pool.end) = (self.segment.file.bytes, self.end);
    }

    fn update_catalog(&self, placed: Vec<CatalogChange>) {
        let mut free = Vec::new();
        {
            let mut catalog = self.shared.catalog_mut();
            for change in placed {
                match change {
                    CatalogChange::Reset => free.extend(catalog.clear()),
                    CatalogChange::Segment(segment) => {
                        catalog.segments.insert(segment.file.number, segment);
                    }
                    CatalogChange::Truncated(from) => catalog.truncate_from(from),
                    CatalogChange::Entries(at) => catalog.push_block(at),
                }
            }
        }
        self.shared.pool().spares.extend(free);
        self.publish_position();
    }
}

impl OpenSegment {
    /// Returns the bytes left in this segment, excluding the space reserved for ATTEST and SEAL
    /// blocks.
    pub(crate) fn room(&self) -> u64 {
        if self.ends == SegmentEnd::AtNextWrite {
            return 0;
        }
        self.file.bytes.saturating_sub(RESERVED_BYTES + self.cursor)
    }

    /// Schedules the switch to a new segment after the first compaction since a restart.
    fn note_compaction(&mut self, freed: &[SpareSegment]) {
        // Switch early only if a freed file can replace the room that is left here. Writes have
        // already been admitted on the basis of that room, and the disk may be full.
        let is_room_replaced = freed.iter().any(|spare| capacity(spare.file.bytes) >= self.room());
        if self.ends == SegmentEnd::WhenFullOrCompacted && is_room_replaced {
            self.ends = SegmentEnd::AtNextWrite;
        }
    }
}

impl BlockDraft {
    /// Builds the header for this draft as the writer's next block.
    fn header(&self, writer: &LogWriter, synced_seq: u64) -> BlockHeader {
        BlockHeader {
            flags: self.flags,
            lacks_entries: writer.state.last_lost_id.is_some(),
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

/// Writes both copies of a segment header. The second copy is written only after the first is
/// durable, so a crash can tear at most one.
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
