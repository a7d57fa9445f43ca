//! Replays segments into the state of the log, and decides where the log ends.
//!
//! An invalid block that was durable is damage: the log is refused. An invalid block that was not
//! known to be durable is cut off, and [`super::tail`] says what that may lose. *Later* writes tell the two apart: the
//! next segment's header certifies all blocks before it, and each block has the number of the last
//! block that was durable when it was made.

use std::path::PathBuf;

use bytes::Bytes;
use raftwright_core::{HardState, Index, LogId, NUMBER_MAX};

use crate::disk::Disk;
use crate::error::OpenError;
use crate::format::block::{BlockHeader, Flags};
use crate::format::entry::{Kind, RawEntries};
use crate::format::segment::{
    Boot, DATA_OFFSET, PEER_BYTES, PEERS_MAX, SegmentFile, SegmentHeader, decode_peers,
};
use crate::recover::RecoveredLog;
use crate::recover::scan::{Block, BlockFlaw, SegmentScan};
use crate::recover::tail::{Loss, find_loss};
use crate::write::catalog::{BlockLocation, Catalog};
use crate::write::state::LogState;

/// State of the log while its segment files are read, one block after another.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    pub(crate) state: LogState,
    /// Number of the block that contained the hard state.
    hard_state_seq: u64,
    pub(crate) memberships: Vec<(Index, Bytes)>,
    verifications: Vec<(Index, Bytes)>,
    pub(crate) catalog: Catalog,
    pub(crate) cut: Option<TornTail>,
    pub(crate) notes: Vec<String>,
    /// Number of the last block, and the checksum of its header.
    pub(crate) last_seq: u64,
    pub(crate) chain: u32,
}

/// Callback for each valid block, with its offset, the block, and the last log entry after it.
pub(crate) type BlockCallback<'w> = &'w mut dyn FnMut(u64, &Block, LogId);

/// Torn or damaged end of the log. Nothing in it was known to be durable, and a start
/// removes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// Segment file.
    pub file: PathBuf,
    /// Byte offset of the torn part.
    pub offset: u64,
    /// Index after the last valid entry.
    pub first: Index,
    /// Description of the data in the torn part.
    pub what: &'static str,
    /// `false` if the bytes show that the write was never complete, or had no entries.
    pub may_be_acknowledged: bool,
}

/// A block in the newest segment file, as the replay found it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TailBlock {
    pub(crate) seq: u64,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
    pub(crate) crc: u32,
    /// `true` for ATTEST and SEAL blocks, whose contents a copy need not repeat.
    pub(crate) mark: bool,
    /// Last entry and commit hint of the log after this block.
    pub(crate) last: LogId,
    pub(crate) commit_hint: Index,
}

/// Valid blocks of the newest segment file, with the last one that is proven durable.
#[derive(Debug, Default)]
pub(crate) struct LogTail {
    pub(crate) blocks: Vec<TailBlock>,
    /// Number of the last block that is proven durable.
    pub(crate) proven_seq: u64,
    /// The same, proven by the blocks of this segment alone, without its header.
    pub(super) own_proof: u64,
    /// Number of the next segment file, if a SEAL block at the end names it.
    pub(crate) successor: Option<u32>,
}

impl Replay {
    /// Replays a segment file up to the last block that the header of the next segment proves
    /// durable. All of these blocks must be valid.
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
                        return Err(scan.damaged(offset, what, Some(first), None));
                    }
                    watch(offset, &block, self.state.last());
                    offset += bytes;
                    continue;
                }
                Err(flaw) => flaw,
            };
            let what = format!("block {seq}, which the next segment certifies: {}", flaw.what);
            let end = Some(next.last.index.next());
            let (first, last) = self.find_affected_indexes(&mut scan, offset, &flaw, end)?;
            return Err(scan.damaged(offset, what, first, last));
        }
        if self.chain != next.base_chain {
            let what = format!("block {end_seq} is not the one that the next segment certifies");
            return Err(scan.damaged(offset, what, Some(self.state.last().index), None));
        }
        Ok(())
    }

    /// Replays the newest segment file: finds the end of the log, and decides if it is torn or
    /// damaged.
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
                        return Err(scan.damaged(offset, what, Some(first), None));
                    }
                    let bytes = block.header.bytes();
                    tail.push_block(&block, offset, &self.state);
                    watch(offset, &block, self.state.last());
                    offset += bytes;
                    continue;
                }
                Err(flaw) => flaw,
            };
            self.classify_tail(&mut scan, offset, &flaw, &mut tail)?;
            return Ok(tail);
        }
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
            lost_through: state.lost_through,
            notes: notes.clone(),
            ..RecoveredLog::default()
        }
    }

    /// Begins the replayed log with this segment file; everything before it was compacted.
    pub(crate) fn begin_log_at(&mut self, header: &SegmentHeader) {
        self.last_seq = header.base_block_seq.wrapping_sub(1);
        self.chain = header.base_chain;
        self.state.reset(header.last);
    }

    /// Continues the replay with this segment file although earlier ones could not be read
    /// completely.
    pub(crate) fn resume_log_at(&mut self, header: &SegmentHeader) {
        self.last_seq = header.base_block_seq.wrapping_sub(1);
        self.chain = header.base_chain;
        self.truncate_from(header.last.index.next());
        self.state.skip_to(header.last);
    }

    /// Records a hard state. The highest one in any valid block or header counts, even beyond a cut
    /// (R16): adopting a vote that was written and never sent is harmless, forgetting one is not.
    pub(crate) fn observe_hard_state(&mut self, hard_state: HardState, block_seq: u64) {
        let rank = |h: &HardState, seq| (h.term, h.voted_for.is_some(), seq);
        let held = rank(&self.state.hard_state, self.hard_state_seq);
        if rank(&hard_state, block_seq) >= held {
            self.state.hard_state = hard_state;
            self.hard_state_seq = block_seq;
        }
    }

    /// Applies the header of a segment file to the replay, and checks that it continues the segment
    /// before.
    fn enter_segment(&mut self, scan: &SegmentScan<'_>) -> Result<(), OpenError> {
        let header = scan.header;
        let (seq, chain) = (header.base_block_seq.wrapping_sub(1), header.base_chain);
        let follows = seq == self.last_seq && chain == self.chain;
        if !follows || header.last != self.state.last() || header.synced_seq < seq {
            let what = "the segment does not continue the one before";
            return Err(scan.damaged(0, what, Some(self.state.last().index.next()), None));
        }
        self.observe_hard_state(header.hard_state, header.synced_seq);
        self.state.observe_commit(header.commit_hint);
        self.state.peers.clone_from(&header.peers);
        self.state.lost_through = header.lost_through;
        Ok(())
    }

    /// Applies a valid block to the replayed log; returns an error if it does not continue the log.
    fn apply_block(&mut self, number: u32, offset: u64, block: &Block) -> Result<(), String> {
        let header = &block.header;
        if header.block_seq != self.last_seq + 1 || header.chain != self.chain {
            return Err(format!(
                "block {} with chain {:08x} where block {} with chain {:08x} belongs",
                header.block_seq,
                header.chain,
                self.last_seq + 1,
                self.chain
            ));
        }
        if header.synced_seq > self.last_seq {
            return Err("the block claims to have been durable before it was written".into());
        }
        let mark = header.flags.has(Flags::ATTEST.with(Flags::SEAL));
        if mark && ![Flags::ATTEST, Flags::SEAL].contains(&header.flags) {
            // A start does not copy marks, so any other contents of this block would be lost.
            return Err("an ATTEST or SEAL block also has other contents".into());
        }
        if header.flags.has(Flags::TRUNCATE) {
            let from = header.truncate_from;
            if from <= self.state.commit_hint || from > self.state.last().index.next() {
                return Err(format!(
                    "the block truncates the log at entry {from}, which is committed or after the end"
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
                return Err(format!(
                    "term {}, which is beyond all counting",
                    header.hard_state.term
                ));
            }
            self.observe_hard_state(header.hard_state, header.block_seq);
        }
        if header.flags.has(Flags::PEERS) {
            if block.body.len() > PEERS_MAX * PEER_BYTES {
                return Err(format!("a table of more than {PEERS_MAX} peers"));
            }
            self.state.peers = decode_peers(&block.body);
        }
        self.state.observe_commit(header.commit_hint);
        self.state.lost_through.take_if(|_| !header.lacks_entries);
        self.last_seq = header.block_seq;
        self.chain = block.crc;
        Ok(())
    }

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
            return Err("the block does not hold the entries that it names".into());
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

    /// Decides if the log ends regularly, with a write torn by a crash, or with damage.
    fn classify_tail(
        &mut self,
        scan: &mut SegmentScan<'_>,
        offset: u64,
        flaw: &BlockFlaw,
        tail: &mut LogTail,
    ) -> Result<(), OpenError> {
        let behind = scan.scan_blocks_behind(offset)?;
        let (seq, first) = (self.last_seq + 1, self.state.last().index.next());
        let proven = tail.proven_seq.max(behind.synced_seq);
        if proven >= seq {
            let what = format!("block {seq}, which was durable: {}", flaw.what);
            let (first, last) = self.find_affected_indexes(scan, offset, flaw, None)?;
            return Err(scan.damaged(offset, what, first, last));
        }
        tail.proven_seq = proven;
        tail.own_proof = tail.own_proof.max(behind.synced_seq);
        for (hard_state, block_seq) in &behind.hard_states {
            self.observe_hard_state(*hard_state, *block_seq);
        }
        let lost = match find_loss(scan, offset)? {
            Loss::Nothing => None,
            // A term is written before its entries, so none of them has a later one.
            Loss::Entries(index) => Some(LogId { term: self.state.hard_state.term, index }),
            Loss::Vote => {
                let what = "two pages in a row cannot be read, which may have held a vote";
                return Err(scan.damaged(offset, what, Some(first), None));
            }
        };
        let lost = lost.filter(|lost| lost.term.0 > 0 && *lost > self.state.last());
        self.state.lost_through = self.state.lost_through.max(lost);
        if lost.is_some() || flaw.ambiguous || behind.resumes_at.is_some() {
            let (file, what) = (scan.path.clone(), flaw.what);
            let verdict = match lost {
                Some(_) => "it may have been acknowledged",
                None => "it was never known to be durable",
            };
            self.notes.push(format!(
                "{}: cut at byte {offset}, log index {first} on: {what}; {verdict}",
                file.display()
            ));
            self.cut =
                Some(TornTail { file, offset, first, what, may_be_acknowledged: lost.is_some() });
        }
        Ok(())
    }

    /// Returns the first and the last log index that a damaged block affects, as far as known: from
    /// the block's own header, else from the index at which the log continues behind the damage.
    fn find_affected_indexes(
        &self,
        scan: &mut SegmentScan<'_>,
        offset: u64,
        flaw: &BlockFlaw,
        end: Option<Index>,
    ) -> Result<(Option<Index>, Option<Index>), OpenError> {
        if let Some(header) = &flaw.header {
            let entries = header.flags.has(Flags::ENTRIES);
            return Ok(entries.then(|| (header.first, header.last())).unzip());
        }
        let first = self.state.last().index.next();
        Ok(match scan.scan_blocks_behind(offset)?.resumes_at.or(end) {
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
        let mark = seal || header.flags.has(Flags::ATTEST);
        let (seq, bytes) = (header.block_seq, header.bytes());
        let (crc, last, commit_hint) = (block.crc, state.last(), state.commit_hint);
        self.blocks.push(TailBlock { seq, offset, bytes, crc, mark, last, commit_hint });
    }
}
