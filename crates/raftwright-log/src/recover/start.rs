//! The new segment of a start. It is selected, filled with the blocks to rewrite, and only then
//! made part of the log by writing its header.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, LogId};

use crate::disk::Disk;
use crate::error::{OpenError, WriteError};
use crate::format::block::BlockHeader;
use crate::format::segment::{
    Boot, DATA_OFFSET, PAGE_BYTES, SegmentFile, SegmentHeader, segment_name,
};
use crate::nonces::NonceGenerator;
use crate::reader::LogReader;
use crate::recover::replay::{LogTail, Replay, TailBlock};
use crate::recover::{Log, LogOwner, SegmentSet};
use crate::snapshot::Snapshots;
use crate::write::catalog::SegmentUse;
use crate::write::spares::{
    Options, SharedLogState, SpareMaker, SpareSegment, segment_bytes_for_block,
};
use crate::write::{LogWriter, OpenSegment, SegmentEnd, SegmentOwner, WriteCounters, write_header};

/// Size limit of a tail that is copied whole, in bytes, so that frequent starts do not fill the
/// disk with nearly empty segments.
const LITTLE_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Room for the first writes of a start, in bytes, besides the rewritten blocks.
const START_BYTES: u64 = 4 * PAGE_BYTES as u64;

/// Everything that was read from the disk while the log is opened.
pub(crate) struct StartupState {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) owner: LogOwner,
    pub(crate) options: Options,
    pub(crate) found: SegmentSet,
    pub(crate) replay: Replay,
    pub(crate) tail: Option<LogTail>,
    pub(crate) epoch: u64,
    pub(crate) snapshots: Snapshots,
}

/// The point at which the new segment file of this start continues the log, and the blocks that it
/// repeats from the old one.
#[derive(Debug, Default)]
struct SegmentHandover {
    previous_segment_seq: u64,
    /// Last certified block: its number, the checksum of its header, and the last entry and the
    /// commit hint after it. A later hint may refer to entries in a rewritten block.
    end_seq: u64,
    end_chain: u32,
    last: LogId,
    commit_hint: Index,
    rewrite: Vec<TailBlock>,
    /// `true` if the old newest segment is no longer needed.
    supersedes: bool,
}

impl StartupState {
    pub(crate) fn begin(mut self) -> Result<Log, OpenError> {
        let mut rng = NonceGenerator::new(self.options.seed);
        let boot = Boot { epoch: self.epoch, nonce: rng.next_u64() };
        let handover = self.plan_handover();
        let (at_once, later) = self.found.spares(self.newest_durable());
        let pool = self.found.pool(at_once, &self.options);
        let catalog = std::mem::take(&mut self.replay.catalog);
        let shared = Arc::new(SharedLogState::new(Arc::clone(&self.disk), pool, catalog));

        let spare = self.take_segment(&shared, &handover)?;
        let header = self.new_segment_header(&spare, &handover, boot, rng.next_u64());
        spare
            .repair_header()
            .map_err(|source| self.io_error(&spare.file, "repair the header", source))?;
        spare
            .erase_unknown_sectors()
            .map_err(|source| self.io_error(&spare.file, "erase", source))?;
        let segment = spare.file;
        let (cursor, chain, moved) = self.copy_blocks(&segment, &header, &handover)?;
        write_header(&segment, &header, &mut WriteCounters::default())
            .map_err(|source| self.io_error(&segment, "write the header", source))?;

        self.update_catalog_at_start(&shared, &segment, &header, &handover, &moved);
        shared.pool().spares.extend(later);
        let (segment_seq, salt) = (header.segment_seq, header.salt);
        let first_segment_seq = header.first_segment_seq;
        let recovered = self.replay.recovered(boot);
        let LogOwner { cluster, incarnation, .. } = self.owner;
        let ends = match self.found.newest() {
            Some(_) => SegmentEnd::WhenFullOrCompacted,
            None => SegmentEnd::WhenFull,
        };
        let mut writer = LogWriter {
            shared: Arc::clone(&shared),
            options: self.options,
            owner: SegmentOwner { cluster, incarnation, boot },
            segment: OpenSegment { file: segment, segment_seq, salt, cursor, ends },
            next_seq: header.synced_seq + 1,
            chain,
            state: self.replay.state,
            first_segment_seq,
            rng,
            counters: WriteCounters::default(),
            attested: false,
            failed: None,
        };
        writer.publish_free_space();
        // The first own block shows that the header is durable. Without it, the next start would
        // have to keep the segments that this one supersedes.
        let path = self.disk.path(&segment_name(writer.segment.file.number));
        writer.attest().map_err(|error| match error {
            WriteError::NoSpace { path, bytes } => OpenError::NoSpace { path, bytes },
            WriteError::Failed(source) => OpenError::Io { doing: "write", path, source },
        })?;
        let reader = LogReader { shared: Arc::clone(&shared) };
        let (spares, snapshots) = (SpareMaker { shared }, self.snapshots);
        Ok(Log { recovered, earlier_starts: Vec::new(), writer, reader, spares, snapshots })
    }

    /// Returns `true` if the header of the log's newest segment file is certainly durable: a block
    /// that was not copied is written only after the header's sync.
    fn newest_durable(&self) -> bool {
        let last = self.tail.as_ref().and_then(|tail| tail.blocks.last()).map(|block| block.seq);
        self.found.newest().is_none_or(|(_, header)| last > Some(header.synced_seq))
    }

    /// Decides at a start how much of the log's newest segment file to copy into a new one. Blocks
    /// that are not proven durable are copied. If the old file holds little, or none of its blocks
    /// proves another one durable, it is replaced as a whole.
    fn plan_handover(&self) -> SegmentHandover {
        let (Some((_, header)), Some(tail)) = (self.found.newest(), &self.tail) else {
            return SegmentHandover::default();
        };
        let used: u64 = tail.blocks.iter().map(|block| block.bytes).sum();
        let little = used <= (header.segment_bytes / 4).min(LITTLE_BYTES_MAX);
        let by_own_block = tail.own_proof >= header.base_block_seq;
        let proven = tail.blocks.iter().rposition(|block| block.seq <= tail.proven_seq);
        // ATTEST and SEAL blocks at the very end have no contents that a copy must repeat.
        let end = tail.blocks.iter().rposition(|block| !block.mark).map_or(0, |at| at + 1);
        match proven.and_then(|at| Some((at, tail.blocks.get(at)?))) {
            Some((at, block)) if by_own_block && !little => SegmentHandover {
                previous_segment_seq: header.segment_seq,
                end_seq: block.seq,
                end_chain: block.crc,
                last: block.last,
                commit_hint: block.commit_hint,
                rewrite: tail.blocks.get(at + 1..end).unwrap_or_default().to_vec(),
                supersedes: false,
            },
            _ => SegmentHandover {
                previous_segment_seq: header.previous_segment_seq,
                end_seq: header.base_block_seq - 1,
                end_chain: header.base_chain,
                last: header.last,
                commit_hint: header.commit_hint,
                rewrite: tail.blocks.get(..end).unwrap_or_default().to_vec(),
                supersedes: true,
            },
        }
    }

    fn take_segment(
        &self,
        shared: &SharedLogState,
        handover: &SegmentHandover,
    ) -> Result<SpareSegment, OpenError> {
        let rewritten: u64 = handover.rewrite.iter().map(|block| block.bytes).sum();
        let Options { segment_bytes_start, segment_bytes_max, .. } = self.options;
        let least = segment_bytes_for_block(rewritten + START_BYTES).max(segment_bytes_start);
        let present = self.found.newest().map_or(segment_bytes_start, |(_, h)| h.segment_bytes);
        let wanted = present.clamp(segment_bytes_start, segment_bytes_max).max(least);
        Ok(shared.take_spare(least, wanted)?)
    }

    fn new_segment_header(
        &self,
        spare: &SpareSegment,
        handover: &SegmentHandover,
        boot: Boot,
        salt: u64,
    ) -> SegmentHeader {
        let state = &self.replay.state;
        let newest = self.found.newest().map_or(0, |(_, header)| header.segment_seq);
        let first = self.found.newest().map_or(0, |(_, header)| header.first_segment_seq);
        let begins = first > 0 && first == newest && handover.supersedes;
        SegmentHeader {
            cluster: self.owner.cluster,
            incarnation: self.owner.incarnation,
            segment_seq: newest + 1,
            salt,
            segment_bytes: spare.file.bytes,
            number: spare.file.number,
            recycled: spare.recycled,
            base_block_seq: handover.end_seq + 1,
            base_chain: handover.end_chain,
            synced_seq: handover.end_seq + handover.rewrite.len() as u64,
            previous_segment_seq: handover.previous_segment_seq,
            boot,
            hard_state: state.hard_state,
            first_segment_seq: if begins { newest + 1 } else { first },
            start: state.start(),
            last: handover.last,
            commit_hint: handover.commit_hint,
            lost_through: state.lost_through,
            peers: state.peers.clone(),
        }
    }

    /// Copies the last blocks of the old log segment into the new one and syncs them. They keep
    /// their numbers, but get new headers, because a header contains its segment and offset.
    /// Returns the offset of the next block, the checksum of the last header, and a map from old to
    /// new offsets.
    fn copy_blocks(
        &self,
        segment: &SegmentFile,
        header: &SegmentHeader,
        handover: &SegmentHandover,
    ) -> Result<(u64, u32, BTreeMap<u64, u64>), OpenError> {
        let (mut cursor, mut chain) = (DATA_OFFSET, handover.end_chain);
        let mut moved = BTreeMap::new();
        let Some((old, _)) = self.found.newest() else { return Ok((cursor, chain, moved)) };
        for at in &handover.rewrite {
            let (mut copy, body) = self.reread_block(old, at)?;
            copy.chain = chain;
            copy.segment_seq = header.segment_seq;
            copy.salt = header.salt;
            // Only the new segment's header may prove that the copies are durable.
            copy.synced_seq = handover.end_seq;
            // The new header says what is lost. An older block must not take that back.
            copy.lacks_entries = header.lost_through.is_some();
            let mut pages = Vec::new();
            let crc = copy.encode_block(&[body], cursor, &mut pages);
            segment
                .file
                .write_at(&[&pages], cursor)
                .map_err(|source| self.io_error(segment, "copy the end of the log", source))?;
            moved.insert(at.offset, cursor);
            cursor += at.bytes;
            chain = crc;
        }
        if !moved.is_empty() {
            segment.file.sync_data().map_err(|source| self.io_error(segment, "sync", source))?;
        }
        Ok((cursor, chain, moved))
    }

    /// Reads a log block again, and checks that it is the one that was replayed at this start.
    fn reread_block(
        &self,
        old: &SegmentFile,
        at: &TailBlock,
    ) -> Result<(BlockHeader, Bytes), OpenError> {
        let mut block = vec![0; usize::try_from(at.bytes).unwrap_or(0)];
        let read = old.file.read_at(&mut block, at.offset);
        read.map_err(|source| self.io_error(old, "read", source))?;
        let same = BlockHeader::decode(&block, at.offset).filter(|(_, crc)| *crc == at.crc);
        let whole =
            same.and_then(|(header, _)| header.decode_body(block).map(|body| (header, body)));
        whole.ok_or_else(|| self.changed_block_error(old, at))
    }

    fn update_catalog_at_start(
        &self,
        shared: &SharedLogState,
        segment: &SegmentFile,
        header: &SegmentHeader,
        handover: &SegmentHandover,
        moved: &BTreeMap<u64, u64>,
    ) {
        let mut catalog = shared.catalog_mut();
        for (number, segment) in self.found.segments_in_use() {
            catalog.segments.insert(number, segment);
        }
        let (segment_seq, salt, before) = (header.segment_seq, header.salt, header.last);
        let in_use = SegmentUse { file: segment.clone(), segment_seq, salt, before, torn: None };
        catalog.segments.insert(segment.number, in_use);
        let Some((old, _)) = self.found.newest() else { return };
        catalog.relocate_blocks(old.number, segment.number, moved);
        if handover.supersedes {
            catalog.segments.remove(&old.number);
            shared.pool().spares.extend(self.found.newest_segment_as_spare());
        }
    }

    fn changed_block_error(&self, old: &SegmentFile, at: &TailBlock) -> OpenError {
        let (file, offset) = (self.disk.path(&segment_name(old.number)), at.offset);
        let what = "the block changed while it was read".to_owned();
        OpenError::Damaged { file, offset, what, first: None, last: None }
    }

    fn io_error(
        &self,
        segment: &SegmentFile,
        doing: &'static str,
        source: std::io::Error,
    ) -> OpenError {
        OpenError::Io { doing, path: self.disk.path(&segment_name(segment.number)), source }
    }
}
