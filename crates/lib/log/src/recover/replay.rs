//! Replays the blocks of the log to rebuild its state, and decides where the log ends.
//!
//! The replay stops at the first invalid block. If that block had been durable, the log is corrupt
//! and cannot be opened. Otherwise, a crash may have torn the block, and the log is truncated
//! there. [`super::tail`] then determines whether the truncation may lose acknowledged entries.
//!
//! Only *later* writes can prove that a block was durable. A segment header certifies all blocks
//! before its segment, and each block stores `synced_seq`, the number of the last block that was
//! durable when it was created. For example, suppose that block 8 is invalid:
//!
//! ```text
//! found after block 8           conclusion
//! nothing                       block 8 may be torn: truncate the log
//! block 9 with synced_seq 7     both are from one write that may be torn: truncate the log
//! block 9 with synced_seq 8     block 8 was durable: report corruption
//! ```

use std::path::PathBuf;

use bytes::Bytes;
use raftwright_core::{HardState, Index, LogId, NUMBER_MAX};

use crate::dir::end::LogEnd;
use crate::disk::Disk;
use crate::error::OpenError;
use crate::format::block::{BlockHeader, Flags};
use crate::format::entry::{Kind, RawEntries};
use crate::format::segment::{
    Boot, DATA_OFFSET, PEER_BYTES, PEERS_MAX, SegmentFile, SegmentHeader, WAL_DIR, decode_peers,
    segment_name,
};
use crate::recover::RecoveredLog;
use crate::recover::scan::{Block, BlockFlaw, SegmentScan};
use crate::recover::tail::{Loss, find_loss};
use crate::write::catalog::{BlockLocation, Catalog};
use crate::write::state::LogState;

/// The state that is built up while the log's blocks are replayed in order.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    pub(crate) state: LogState,
    /// Number of the block that the current hard state (term and vote) came from.
    hard_state_seq: u64,
    pub(crate) memberships: Vec<(Index, Bytes)>,
    verifications: Vec<(Index, Bytes)>,
    pub(crate) catalog: Catalog,
    pub(crate) cut: Option<TornTail>,
    pub(crate) notes: Vec<String>,
    /// Number of the last block, and the checksum of its header.
    pub(crate) last_seq: u64,
    pub(crate) chain: u32,
    /// Offset at which the valid blocks of the newest segment end.
    end_offset: u64,
}

/// Called for each valid block, with its offset, the block, and the log's last entry after applying
/// the block.
pub(crate) type BlockCallback<'w> = &'w mut dyn FnMut(u64, &Block, LogId);

/// A torn or corrupt tail of the log. No later write proves that it was durable, so startup
/// truncates it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// Segment file.
    pub file: PathBuf,
    /// Byte offset of the torn part.
    pub offset: u64,
    /// Index after the last valid entry.
    pub first: Index,
    /// Description of what is wrong with the first invalid block.
    pub what: &'static str,
    /// `true` if the tail may have contained acknowledged entries. `false` if the write was
    /// demonstrably incomplete, or contained no entries.
    pub may_be_acknowledged: bool,
}

/// A valid block in the newest segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TailBlock {
    pub(crate) seq: u64,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
    pub(crate) crc: u32,
    /// `true` for a block without log data: an ATTEST block only proves that earlier blocks are
    /// durable, and a SEAL block only ends its segment.
    pub(crate) is_marker: bool,
    /// Last entry and commit hint of the log after this block.
    pub(crate) last: LogId,
    pub(crate) commit_hint: Index,
}

/// The valid blocks of the newest segment, and how many of them are proven durable.
#[derive(Debug, Default)]
pub(crate) struct LogTail {
    pub(crate) blocks: Vec<TailBlock>,
    /// Number of the last block that is proven durable.
    pub(crate) proven_seq: u64,
    /// Like `proven_seq`, but counting only the evidence in this segment's blocks, not in its
    /// header.
    pub(super) own_proof: u64,
    /// File number of the next segment, if the last block is a SEAL block.
    pub(crate) successor: Option<u32>,
}

impl Replay {
    /// Replays a segment that is followed by the segment `next`. The header of `next` certifies
    /// that the blocks before it were durable, so any invalid block is corruption.
    pub(crate) fn replay_certified_segment(
        &mut self,
        disk: &dyn Disk,
        file: &SegmentFile,
        header: &SegmentHeader,
        next: &SegmentHeader,
        watch: BlockCallback<'_>,
    ) -> Result<(), OpenError> {
        let mut scan = SegmentScan::new(disk, file, header);
        self.enter_segment(&scan)?;
        let (end_seq, mut offset) = (next.base_block_seq.wrapping_sub(1), DATA_OFFSET);
        while self.last_seq < end_seq {
            let (seq, first) = (self.last_seq + 1, self.state.last().index.next());
            let flaw = match scan.read_block_at(offset)? {
                Ok(block) => {
                    let bytes = block.header.bytes();
                    if let Err(what) = self.apply_block(file.number, offset, &block) {
                        return Err(scan.corrupt(offset, what, Some(first), None));
                    }
                    watch(offset, &block, self.state.last());
                    offset += bytes;
                    continue;
                }
                Err(flaw) => flaw,
            };
            let what = format!(
                "block {seq} was durable according to the next segment, but is now invalid: {}",
                flaw.what
            );
            let end = Some(next.last.index.next());
            let (first, last) = self.find_affected_indexes(&mut scan, offset, &flaw, end)?;
            return Err(scan.corrupt(offset, what, first, last));
        }
        if self.chain != next.base_chain {
            let what =
                format!("block {end_seq} differs from the block that the next segment expects");
            return Err(scan.corrupt(offset, what, Some(self.state.last().index), None));
        }
        Ok(())
    }

    /// Replays the newest segment up to its first invalid block, and decides whether the log ends
    /// there cleanly, with a torn write, or with corruption.
    pub(crate) fn replay_newest_segment(
        &mut self,
        disk: &dyn Disk,
        file: &SegmentFile,
        header: &SegmentHeader,
        watch: BlockCallback<'_>,
    ) -> Result<LogTail, OpenError> {
        let mut scan = SegmentScan::new(disk, file, header);
        self.enter_segment(&scan)?;
        let mut tail = LogTail { proven_seq: header.synced_seq, ..LogTail::default() };
        let mut offset = DATA_OFFSET;
        loop {
            let first = self.state.last().index.next();
            let flaw = match scan.read_block_at(offset)? {
                Ok(block) => {
                    if let Err(what) = self.apply_block(file.number, offset, &block) {
                        return Err(scan.corrupt(offset, what, Some(first), None));
                    }
                    let bytes = block.header.bytes();
                    tail.push_block(&block, offset, &self.state);
                    watch(offset, &block, self.state.last());
                    offset += bytes;
                    continue;
                }
                Err(flaw) => flaw,
            };
            self.end_offset = offset;
            self.classify_tail(&mut scan, offset, &flaw, &mut tail)?;
            return Ok(tail);
        }
    }

    /// Compares the replayed log with the record of its end. If the log ends early, takes the term and
    /// vote from the record, and treats the missing entries as lost. `newest` is the header of the
    /// newest segment.
    pub(crate) fn check_end(
        &mut self,
        disk: &dyn Disk,
        newest: Option<&SegmentHeader>,
        end: LogEnd,
    ) {
        let (epoch, segment_seq) = newest.map_or((0, 0), |it| (it.boot.epoch, it.segment_seq));
        let is_reached = segment_seq >= end.segment_seq && self.last_seq >= end.block_seq;
        if is_reached || epoch > end.epoch {
            return;
        }
        self.observe_hard_state(end.hard_state, end.block_seq);
        let has_found_headers = self.cut.as_ref().is_some_and(|cut| cut.may_be_acknowledged);
        if has_found_headers && self.state.last_lost_id >= Some(end.last) {
            return;
        }

        let unknown = LogId { term: self.state.hard_state.term, index: Index::MAX };
        let lost = if end.is_final { end.last } else { unknown };
        if lost.term.0 == 0 || lost <= self.state.last() {
            return;
        }
        self.state.last_lost_id = self.state.last_lost_id.max(Some(lost));
        let file = disk.path(&newest.map_or(WAL_DIR.into(), |it| segment_name(it.number)));
        let (offset, first) = (self.end_offset, self.state.last().index.next());
        self.notes.push(format!(
            "{}: the log ends at byte {offset}, before log index {first}, but it was durable up to \
             entry {}; the missing data may have been acknowledged",
            file.display(),
            end.last
        ));
        let what = "the log ends here, but the file END records later writes";
        self.cut = Some(TornTail { file, offset, first, what, may_be_acknowledged: true });
    }

    /// Returns the state of the log that the replay has recovered.
    pub(crate) fn recovered(&self, boot: Boot) -> RecoveredLog {
        let Self { state, memberships, notes, .. } = self;
        RecoveredLog {
            hard_state: state.hard_state,
            start: state.start(),
            last_index: state.last().index,
            term_starts: state.runs().to_vec(),
            commit_hint: state.commit_hint,
            memberships: memberships.clone(),
            verifications: self.verifications.clone(),
            peers: state.peers.clone(),
            boot,
            is_tail_cut: self.cut.is_some(),
            last_lost_id: state.last_lost_id,
            notes: notes.clone(),
            ..RecoveredLog::default()
        }
    }

    /// Starts the replay of a compacted log, from the state in the header of its first segment.
    pub(crate) fn begin_log_at(&mut self, header: &SegmentHeader) {
        self.last_seq = header.base_block_seq.wrapping_sub(1);
        self.chain = header.base_chain;
        self.state.reset(header.last);
    }

    /// Resumes the replay at this segment after an earlier segment could not be read completely.
    pub(crate) fn resume_log_at(&mut self, header: &SegmentHeader) {
        self.last_seq = header.base_block_seq.wrapping_sub(1);
        self.chain = header.base_chain;
        self.truncate_from(header.last.index.next());
        self.state.skip_to(header.last);
    }

    /// Keeps the highest hard state (term and vote) seen so far.
    ///
    /// Every valid header counts, even in the truncated tail (rule R16 in
    /// `docs/learn/paper-to-code.md`). Adopting a vote that was written but never sent is harmless,
    /// whereas forgetting a vote could let the member vote twice.
    pub(crate) fn observe_hard_state(&mut self, hard_state: HardState, block_seq: u64) {
        let rank = |h: &HardState, seq| (h.term, h.voted_for.is_some(), seq);
        let held = rank(&self.state.hard_state, self.hard_state_seq);
        if rank(&hard_state, block_seq) >= held {
            self.state.hard_state = hard_state;
            self.hard_state_seq = block_seq;
        }
    }

    /// Checks that a segment's header continues the previous segment, and applies it to the replay.
    fn enter_segment(&mut self, scan: &SegmentScan<'_>) -> Result<(), OpenError> {
        let header = scan.header;
        let (seq, chain) = (header.base_block_seq.wrapping_sub(1), header.base_chain);
        let follows = seq == self.last_seq && chain == self.chain;
        if !follows || header.last != self.state.last() || header.synced_seq < seq {
            let what = "the segment does not continue the previous segment";
            return Err(scan.corrupt(0, what, Some(self.state.last().index.next()), None));
        }
        self.observe_hard_state(header.hard_state, header.synced_seq);
        self.state.observe_commit(header.commit_hint);
        self.state.peers.clone_from(&header.peers);
        self.state.last_lost_id = header.last_lost_id;
        Ok(())
    }

    /// Applies a valid block to the replayed log; returns an error if it does not continue the log.
    fn apply_block(&mut self, number: u32, offset: u64, block: &Block) -> Result<(), String> {
        let header = &block.header;
        if header.block_seq != self.last_seq + 1 || header.chain != self.chain {
            return Err(format!(
                "found block {} with chain {:08x} where block {} with chain {:08x} belongs",
                header.block_seq,
                header.chain,
                self.last_seq + 1,
                self.chain
            ));
        }
        if header.synced_seq > self.last_seq {
            return Err("the block claims to have been durable before it was written".into());
        }
        let is_marker = header.flags.has(Flags::ATTEST.with(Flags::SEAL));
        if is_marker && ![Flags::ATTEST, Flags::SEAL].contains(&header.flags) {
            // Startup copies the end of the log into a new segment, but leaves out trailing ATTEST
            // and SEAL blocks. Any other contents of such a block would be lost.
            return Err("an ATTEST or SEAL block also has other contents".into());
        }

        if header.flags.has(Flags::TRUNCATE) {
            let from = header.truncate_from;
            if from <= self.state.commit_hint || from > self.state.last().index.next() {
                return Err(format!(
                    "the block truncates the log at entry {from}, which is committed or beyond \
                     the end of the log"
                ));
            }
            self.truncate_from(from);
        }
        if header.flags.has(Flags::ENTRIES) {
            self.accept_entries(header, &block.body)?;
            let (first, count) = (header.first, header.count);
            self.catalog.push_block(BlockLocation::new(
                first,
                count,
                number,
                offset,
                header.bytes(),
            ));
        }
        if header.flags.has(Flags::HARD_STATE) {
            if header.hard_state.term.0 >= NUMBER_MAX {
                return Err(format!("term {} is out of range", header.hard_state.term));
            }
            self.observe_hard_state(header.hard_state, header.block_seq);
        }
        if header.flags.has(Flags::PEERS) {
            if block.body.len() > PEERS_MAX * PEER_BYTES {
                return Err(format!("the peer table has more than {PEERS_MAX} rows"));
            }
            self.state.peers = decode_peers(&block.body);
        }

        self.state.observe_commit(header.commit_hint);
        if !header.lacks_entries {
            self.state.last_lost_id = None;
        }
        self.last_seq = header.block_seq;
        self.chain = block.crc;
        Ok(())
    }

    /// Verifies that the entries of a block continue the log, and adds them to the replayed state.
    fn accept_entries(&mut self, header: &BlockHeader, body: &[u8]) -> Result<(), String> {
        let mut count = 0;
        for raw in RawEntries::new(body) {
            let raw = raw.map_err(|error| error.to_string())?;
            let last = self.state.last();
            if raw.head.index != last.index.next() || raw.head.term < last.term {
                let (index, term) = (raw.head.index, raw.head.term);
                return Err(format!("entry {index}@{term} cannot follow entry {last}"));
            }
            self.state.push_entry(raw.head.index, raw.head.term);
            let copy = || (raw.head.index, Bytes::copy_from_slice(raw.payload));
            match raw.head.kind {
                Kind::MEMBERSHIP => self.memberships.push(copy()),
                Kind::VERIFICATION => self.verifications.push(copy()),
                _ => {}
            }
            count += 1;
        }
        if count != header.count || header.last() != self.state.last().index {
            return Err("the block's entries do not match its header".into());
        }
        Ok(())
    }

    fn truncate_from(&mut self, from: Index) {
        self.state.truncate_from(from);
        self.catalog.truncate_from(from);
        for entries in [&mut self.memberships, &mut self.verifications] {
            entries.truncate(entries.partition_point(|(index, _)| *index < from));
        }
    }

    /// Examines the first invalid block of the newest segment, at `offset`. Returns an error if the
    /// block was durable or may have held a vote. Otherwise, records the torn tail and the possibly
    /// lost entries, if there are any.
    fn classify_tail(
        &mut self,
        scan: &mut SegmentScan<'_>,
        offset: u64,
        flaw: &BlockFlaw,
        tail: &mut LogTail,
    ) -> Result<(), OpenError> {
        let later = scan.scan_later_blocks(offset)?;
        let (seq, first) = (self.last_seq + 1, self.state.last().index.next());
        let proven = tail.proven_seq.max(later.synced_seq);
        if proven >= seq {
            let what = format!("block {seq} was durable but is now invalid: {}", flaw.what);
            let (first, last) = self.find_affected_indexes(scan, offset, flaw, None)?;
            return Err(scan.corrupt(offset, what, first, last));
        }

        tail.proven_seq = proven;
        tail.own_proof = tail.own_proof.max(later.synced_seq);
        for (hard_state, block_seq) in &later.hard_states {
            self.observe_hard_state(*hard_state, *block_seq);
        }

        let lost = match find_loss(scan, offset)? {
            Loss::Nothing => None,
            // A term is written before its entries, so no lost entry has a higher term than the
            // hard state.
            Loss::Entries(index) => Some(LogId { term: self.state.hard_state.term, index }),
            Loss::Vote => {
                let what = "two consecutive pages are corrupt, and may have held both copies of a \
                            vote";
                return Err(scan.corrupt(offset, what, Some(first), None));
            }
        };
        let lost = lost.filter(|lost| lost.term.0 > 0 && *lost > self.state.last());
        self.state.last_lost_id = self.state.last_lost_id.max(lost);

        if lost.is_some() || flaw.ambiguous || later.resumes_at.is_some() {
            let (file, what) = (scan.path.clone(), flaw.what);
            let verdict = match lost {
                Some(_) => "the removed data may have been acknowledged",
                None => "the removed data was never known to be durable",
            };
            self.notes.push(format!(
                "{}: truncated the log at byte {offset}, log index {first}: {what}; {verdict}",
                file.display()
            ));
            self.cut =
                Some(TornTail { file, offset, first, what, may_be_acknowledged: lost.is_some() });
        }
        Ok(())
    }

    /// Returns the first and the last log index that a corrupt block affects, as far as they are
    /// known. Uses the block's header if that is valid. Otherwise uses the index at which the log
    /// continues, which is taken from the next valid block, or else from `end`.
    fn find_affected_indexes(
        &self,
        scan: &mut SegmentScan<'_>,
        offset: u64,
        flaw: &BlockFlaw,
        end: Option<Index>,
    ) -> Result<(Option<Index>, Option<Index>), OpenError> {
        if let Some(header) = &flaw.header {
            if !header.flags.has(Flags::ENTRIES) {
                return Ok((None, None));
            }
            return Ok((Some(header.first), Some(header.last())));
        }
        let first = self.state.last().index.next();
        Ok(match scan.scan_later_blocks(offset)?.resumes_at.or(end) {
            Some(next) if next > first => (Some(first), Some(next.previous())),
            // The block had no entries, or replaced existing ones.
            Some(_) => (None, None),
            None => (Some(first), None),
        })
    }
}

impl LogTail {
    fn push_block(&mut self, block: &Block, offset: u64, state: &LogState) {
        let header = &block.header;
        self.own_proof = self.own_proof.max(header.synced_seq);
        self.proven_seq = self.proven_seq.max(header.synced_seq);
        let seal = header.flags.has(Flags::SEAL);
        self.successor = seal.then_some(header.count);
        let is_marker = seal || header.flags.has(Flags::ATTEST);
        let (seq, bytes) = (header.block_seq, header.bytes());
        let (crc, last, commit_hint) = (block.crc, state.last(), state.commit_hint);
        self.blocks.push(TailBlock { seq, offset, bytes, crc, is_marker, last, commit_hint });
    }
}
