//! Starts the new segment with which every startup continues the log.
//!
//! Blocks at the end of the old log may exist only in the page cache, unless a later write proves
//! them durable. The member is about to act on them, so they are written again (rule R12 in
//! `docs/learn/paper-to-code.md`). For example, suppose that the old segment has the blocks 1 to
//! 900, and block 900 proves that all blocks up to 899 are durable:
//!
//! 1. Take a spare segment file.
//! 2. Copy block 900 into the spare, and fsync.
//! 3. Write the header, which says that the segment continues after block 899. Only now does the
//!    segment become part of the log, so a crash before this step leaves the old log intact.
//! 4. Write an ATTEST block, which proves to the next startup that the header is durable.
//!
//! If the old segment is nearly empty, all its blocks are copied and its file becomes a spare.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, LogId};

use crate::dir::end::EndRecorder;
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

/// The old segment is copied completely if it uses at most this many bytes, and at most a quarter
/// of its size. Otherwise, frequent restarts would fill the disk with nearly empty segments.
const NEARLY_EMPTY_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Bytes that the new segment must have for its first writes, in addition to the copied blocks.
const START_BYTES: u64 = 4 * PAGE_BYTES as u64;

/// Everything that recovery has read from disk, and needs to start the new segment.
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

/// Describes where the new segment continues the log, and which blocks it copies from the old
/// segment.
#[derive(Debug, Default)]
struct SegmentHandover {
    previous_segment_seq: u64,
    /// Number of the last block that is not copied. The next three fields are the checksum of its
    /// header, and the log's last entry and commit hint after it. A later commit hint must not be
    /// used, because it may refer to entries in a copied block.
    end_seq: u64,
    end_chain: u32,
    last: LogId,
    commit_hint: Index,
    /// The blocks to copy.
    rewrite: Vec<TailBlock>,
    /// `true` if the new segment completely replaces the old segment.
    supersedes: bool,
}

impl StartupState {
    /// Writes the new segment, and returns the open log.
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
            .map_err(|source| self.io_error(&spare.file, "erase old corrupt sectors", source))?;
        let segment = spare.file;
        let (cursor, chain, moved) = self.copy_blocks(&segment, &header, &handover)?;
        write_header(&segment, &header, &mut WriteCounters::default())
            .map_err(|source| self.io_error(&segment, "write the header", source))?;

        self.update_catalog_at_start(&shared, &segment, &header, &handover, &moved);
        shared.pool().spares.extend(later);
        let (segment_seq, salt) = (header.segment_seq, header.salt);
        let first_segment_seq = header.first_segment_seq;
        let recovered = self.replay.recovered(boot);
        let LogOwner { cluster, id, incarnation, .. } = self.owner;
        let ends = match self.found.newest() {
            Some(_) => SegmentEnd::WhenFullOrCompacted,
            None => SegmentEnd::WhenFull,
        };
        let mut writer = LogWriter {
            shared: Arc::clone(&shared),
            options: self.options,
            owner: SegmentOwner { cluster, id, incarnation, boot },
            segment: OpenSegment { file: segment, segment_seq, salt, cursor, ends },
            next_seq: header.synced_seq + 1,
            chain,
            state: self.replay.state,
            end: None,
            recorder: EndRecorder::new(Arc::clone(&shared)),
            first_segment_seq,
            rng,
            counters: WriteCounters::default(),
            attested: false,
            failed: None,
        };
        writer.publish_position();
        // The first block after the header proves that the header is durable. Without this proof,
        // the next startup would have to keep the segments that this one replaces.
        let path = self.disk.path(&segment_name(writer.segment.file.number));
        writer.attest().map_err(|error| match error {
            WriteError::NoSpace { path, bytes } => OpenError::NoSpace { path, bytes },
            WriteError::Failed(source) => OpenError::Io { doing: "write", path, source },
        })?;
        let reader = LogReader { shared: Arc::clone(&shared) };
        let (spares, snapshots) = (SpareMaker { shared }, self.snapshots);
        Ok(Log { recovered, earlier_starts: Vec::new(), writer, reader, spares, snapshots })
    }

    /// Returns `true` if the header of the newest segment is certainly durable. Any block other
    /// than a copied one proves this, because such a block is written only after the header's
    /// fsync.
    fn newest_durable(&self) -> bool {
        let last = self.tail.as_ref().and_then(|tail| tail.blocks.last()).map(|block| block.seq);
        self.found.newest().is_none_or(|(_, header)| last > Some(header.synced_seq))
    }

    /// Decides which blocks of the newest segment to copy into the new one.
    ///
    /// Blocks that are not proven durable are always copied. The whole segment is copied if it is
    /// nearly empty, or if none of its blocks proves another of its blocks durable.
    fn plan_handover(&self) -> SegmentHandover {
        let (Some((_, header)), Some(tail)) = (self.found.newest(), &self.tail) else {
            return SegmentHandover::default();
        };
        let used: u64 = tail.blocks.iter().map(|block| block.bytes).sum();
        let is_nearly_empty = used <= (header.segment_bytes / 4).min(NEARLY_EMPTY_BYTES_MAX);
        let by_own_block = tail.own_proof >= header.base_block_seq;
        let proven = tail.blocks.iter().rposition(|block| block.seq <= tail.proven_seq);
        // ATTEST and SEAL blocks at the very end contain no log data, so they are not copied.
        let end = tail.blocks.iter().rposition(|block| !block.is_marker).map_or(0, |at| at + 1);
        match proven.and_then(|at| Some((at, tail.blocks.get(at)?))) {
            Some((at, block)) if by_own_block && !is_nearly_empty => SegmentHandover {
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

    /// Takes a spare file that is large enough for the copied blocks, or creates one.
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
        // If the old segment is the first of a compacted log and is replaced, the new segment
        // becomes the first.
        let becomes_first = first > 0 && first == newest && handover.supersedes;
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
            first_segment_seq: if becomes_first { newest + 1 } else { first },
            start: state.start(),
            last: handover.last,
            commit_hint: handover.commit_hint,
            last_lost_id: state.last_lost_id,
            peers: state.peers.clone(),
        }
    }

    /// Copies the blocks in `handover` into the new segment and syncs them. The blocks keep their
    /// numbers but get new headers, because a header depends on its segment and offset.
    ///
    /// Returns the offset for the next block, the checksum of the last header, and a map from old
    /// to new offsets.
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
            // The new segment header records which entries are lost. A copied block must not clear
            // that record when it is replayed.
            copy.lacks_entries = header.last_lost_id.is_some();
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

    /// Reads a block again, and checks that it has not changed since it was replayed.
    fn reread_block(
        &self,
        old: &SegmentFile,
        at: &TailBlock,
    ) -> Result<(BlockHeader, Bytes), OpenError> {
        let mut block = vec![0; usize::try_from(at.bytes).unwrap_or(0)];
        let read = old.file.read_at(&mut block, at.offset);
        read.map_err(|source| self.io_error(old, "read", source))?;
        if let Some((header, crc)) = BlockHeader::decode(&block, at.offset)
            && crc == at.crc
            && let Some(body) = header.decode_body(block)
        {
            return Ok((header, body));
        }
        Err(self.changed_block_error(old, at))
    }

    /// Adds all segments to the catalog, and points the copied blocks to their new locations.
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
        let what = "the block changed while the log was being opened".to_owned();
        OpenError::Corrupt { file, offset, what, first: None, last: None }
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
