//! Reads a segment's blocks in order, and examines the place where they end.

use std::path::PathBuf;

use bytes::Bytes;
use raftwright_core::{HardState, Index, NUMBER_MAX};

use crate::disk::Disk;
use crate::error::OpenError;
use crate::format::block::{BLOCK_HEADER_BYTES, BlockHeader, Flags};
use crate::format::segment::{PAGE_BYTES, SegmentFile, SegmentHeader, segment_name};

/// Bytes to read at once.
const READ_AHEAD_BYTES: usize = 1024 * 1024;

/// Reads the blocks of one segment file of the log, and verifies their checksums.
#[derive(Debug)]
pub(crate) struct SegmentScan<'a> {
    pub(crate) file: &'a SegmentFile,
    pub(crate) header: &'a SegmentHeader,
    pub(crate) path: PathBuf,
    buffer: Vec<u8>,
    buffer_at: u64,
}

/// A log block whose checksums are correct.
#[derive(Debug)]
pub(crate) struct Block {
    pub(crate) header: BlockHeader,
    pub(crate) crc: u32,
    pub(crate) body: Bytes,
}

/// Reason why a segment file has no valid block at an offset.
#[derive(Debug)]
pub(crate) struct BlockFlaw {
    pub(crate) what: &'static str,
    /// `true` if there are bytes that are neither zeros nor certainly left over from an earlier
    /// use.
    pub(crate) ambiguous: bool,
    /// Header of the block, if at least that is valid.
    pub(crate) header: Option<BlockHeader>,
}

/// Valid block headers from the first invalid block of a segment file on. They show if that block had
/// been durable. The bodies are not checked.
#[derive(Debug, Default)]
pub(crate) struct BlocksBehind {
    /// Highest block number that these headers report as durable.
    pub(crate) synced_seq: u64,
    /// First log index in the first of these headers, if there is any.
    pub(crate) resumes_at: Option<Index>,
    /// Hard states in these headers, with the numbers of their blocks.
    pub(crate) hard_states: Vec<(HardState, u64)>,
}

impl<'a> SegmentScan<'a> {
    pub(crate) fn new(disk: &dyn Disk, file: &'a SegmentFile, header: &'a SegmentHeader) -> Self {
        let path = disk.path(&segment_name(file.number));
        Self { file, header, path, buffer: Vec::new(), buffer_at: 0 }
    }

    /// Returns the log block at `offset` in the segment file, or the reason why there is none.
    pub(crate) fn read_block_at(
        &mut self,
        offset: u64,
    ) -> Result<Result<Block, BlockFlaw>, OpenError> {
        let Some(page) = self.read_bytes(offset, PAGE_BYTES)? else {
            let what = "the segment ends";
            return Ok(Err(BlockFlaw { what, ambiguous: false, header: None }));
        };
        let empty = page.iter().all(|byte| *byte == 0);
        let Some((header, crc)) = self.read_block_header(offset)? else {
            return Ok(Err(self.describe_flaw(offset, empty)?));
        };
        self.check_known_flags(&header, offset)?;
        let pages = self.read_bytes(offset, header.bytes() as usize)?;
        match pages.and_then(|pages| header.decode_body(pages.to_vec())) {
            Some(body) => Ok(Ok(Block { header, crc, body })),
            None => {
                let what = "the block's body does not match its checksum";
                Ok(Err(BlockFlaw { what, ambiguous: true, header: Some(header) }))
            }
        }
    }

    /// Reads the valid block headers from `offset`, where the first invalid block begins, to the end
    /// of the segment file.
    pub(crate) fn scan_blocks_behind(&mut self, offset: u64) -> Result<BlocksBehind, OpenError> {
        let mut behind = BlocksBehind::default();
        let mut at = offset;
        while at + PAGE_BYTES as u64 <= self.header.segment_bytes {
            if let Some((header, _)) = self.read_block_header(at)? {
                behind.synced_seq = behind.synced_seq.max(header.synced_seq);
                behind.resumes_at.get_or_insert(header.first);
                let counted = header.hard_state.term.0 < NUMBER_MAX;
                if header.flags.has(Flags::HARD_STATE) && counted {
                    behind.hard_states.push((header.hard_state, header.block_seq));
                }
            }
            at += PAGE_BYTES as u64;
        }
        Ok(behind)
    }

    /// Returns an error that describes damage in this segment file and the affected log indexes.
    pub(crate) fn damaged(
        &self,
        offset: u64,
        what: impl Into<String>,
        first: Option<Index>,
        last: Option<Index>,
    ) -> OpenError {
        OpenError::Damaged { file: self.path.clone(), offset, what: what.into(), first, last }
    }

    /// Returns the header and checksum of the log block at `offset`, if it belongs to the segment's
    /// present use.
    pub(super) fn read_block_header(
        &mut self,
        offset: u64,
    ) -> Result<Option<(BlockHeader, u32)>, OpenError> {
        let (segment_seq, salt) = (self.header.segment_seq, self.header.salt);
        let Some(page) = self.read_bytes(offset, BLOCK_HEADER_BYTES)? else { return Ok(None) };
        let found = BlockHeader::decode(page, offset);
        Ok(found.filter(|(header, _)| header.segment_seq == segment_seq && header.salt == salt))
    }

    fn describe_flaw(&mut self, offset: u64, empty: bool) -> Result<BlockFlaw, OpenError> {
        let (segment_seq, salt) = (self.header.segment_seq, self.header.salt);
        let recycled = self.header.recycled;
        let page = self.read_bytes(offset, PAGE_BYTES)?.unwrap_or_default();
        // An interrupted start leaves whole blocks with an order number that the next start uses
        // again: a different salt with a valid checksum is certainly another use.
        let other_use = BlockHeader::decode(page, offset).is_some();
        let resembles_block = !other_use && BlockHeader::resembles_block(page, segment_seq, salt);
        // In a segment that was used before, bytes that do not look like a block of the present use
        // are taken for old bytes.
        let ambiguous = resembles_block || !(empty || recycled);
        let what = match (empty, ambiguous) {
            (true, _) => "the page is empty",
            (_, true) => "the block's header does not match its checksum",
            _ => "there is no block of this use of the segment",
        };
        Ok(BlockFlaw { what, ambiguous, header: None })
    }

    fn check_known_flags(&self, header: &BlockHeader, offset: u64) -> Result<(), OpenError> {
        let unknown = header.flags.unknown_bits();
        if unknown != 0 || header.group != 0 {
            let version =
                format!("1 with block kind {unknown:#x}, group {} at byte {offset}", header.group);
            return Err(OpenError::TooNew { file: self.path.clone(), version });
        }
        Ok(())
    }

    /// Returns `length` bytes at `offset` of the segment file; `None` if they are not all within
    /// the file.
    pub(super) fn read_bytes(
        &mut self,
        offset: u64,
        length: usize,
    ) -> Result<Option<&[u8]>, OpenError> {
        if offset.saturating_add(length as u64) > self.header.segment_bytes {
            return Ok(None);
        }
        let held = self.buffer_at <= offset
            && offset + length as u64 <= self.buffer_at + self.buffer.len() as u64;
        if !held {
            let rest = usize::try_from(self.header.segment_bytes - offset).unwrap_or(usize::MAX);
            self.buffer = vec![0; length.max(READ_AHEAD_BYTES.min(rest))];
            self.buffer_at = offset;
            let read = self.file.file.read_at(&mut self.buffer, offset).map_err(|source| {
                OpenError::Io { doing: "read", path: self.path.clone(), source }
            })?;
            self.buffer.truncate(read);
        }
        let start = usize::try_from(offset - self.buffer_at).unwrap_or(usize::MAX);
        Ok(self.buffer.get(start..start.saturating_add(length)))
    }
}
