//! Reads and verifies the blocks of one segment during recovery, and describes the point at which
//! the valid blocks end.

use std::path::PathBuf;

use bytes::Bytes;
use raftwright_core::{HardState, Index, NUMBER_MAX};

use crate::disk::Disk;
use crate::error::OpenError;
use crate::format::block::{BLOCK_HEADER_BYTES, BlockHeader, Flags};
use crate::format::segment::{PAGE_BYTES, SegmentFile, SegmentHeader, segment_name};

/// Size of the read-ahead buffer in bytes.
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
    /// `true` if the bytes may be the remains of a block of this segment. `false` if they are
    /// zeros, or look like old data in a recycled file.
    pub(crate) ambiguous: bool,
    /// The block's header, if the header is valid and only the body is not.
    pub(crate) header: Option<BlockHeader>,
}

/// A summary of the valid block headers from a segment's first invalid block onwards. They show
/// whether the invalid block had been durable. The bodies of these blocks are not verified.
#[derive(Debug, Default)]
pub(crate) struct LaterBlocks {
    /// Highest block number that these headers report as durable.
    pub(crate) synced_seq: u64,
    /// First log index of the first valid header, or `None` if there is no valid header.
    pub(crate) resumes_at: Option<Index>,
    /// Hard states in these headers, with the numbers of their blocks.
    pub(crate) hard_states: Vec<(HardState, u64)>,
}

impl<'a> SegmentScan<'a> {
    pub(crate) fn new(disk: &dyn Disk, file: &'a SegmentFile, header: &'a SegmentHeader) -> Self {
        let path = disk.path(&segment_name(file.number));
        Self { file, header, path, buffer: Vec::new(), buffer_at: 0 }
    }

    /// Reads the block at `offset`. The inner error explains why there is no valid block.
    pub(crate) fn read_block_at(
        &mut self,
        offset: u64,
    ) -> Result<Result<Block, BlockFlaw>, OpenError> {
        let Some(page) = self.read_bytes(offset, PAGE_BYTES)? else {
            let what = "the segment file ends here";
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

    /// Checks every page from `offset`, the start of the first invalid block, to the end of the
    /// file for a valid block header.
    pub(crate) fn scan_later_blocks(&mut self, offset: u64) -> Result<LaterBlocks, OpenError> {
        let mut later = LaterBlocks::default();
        let mut at = offset;
        while at + PAGE_BYTES as u64 <= self.header.segment_bytes {
            if let Some((header, _)) = self.read_block_header(at)? {
                later.synced_seq = later.synced_seq.max(header.synced_seq);
                later.resumes_at.get_or_insert(header.first);
                let counted = header.hard_state.term.0 < NUMBER_MAX;
                if header.flags.has(Flags::HARD_STATE) && counted {
                    later.hard_states.push((header.hard_state, header.block_seq));
                }
            }
            at += PAGE_BYTES as u64;
        }
        Ok(later)
    }

    /// Returns a corruption error for this segment file. `first` and `last` are the affected log
    /// indexes.
    pub(crate) fn corrupt(
        &self,
        offset: u64,
        what: impl Into<String>,
        first: Option<Index>,
        last: Option<Index>,
    ) -> OpenError {
        OpenError::Corrupt { file: self.path.clone(), offset, what: what.into(), first, last }
    }

    /// Returns the block header at `offset` and its checksum, if the header is valid and has this
    /// segment's sequence number and salt.
    pub(super) fn read_block_header(
        &mut self,
        offset: u64,
    ) -> Result<Option<(BlockHeader, u32)>, OpenError> {
        let (segment_seq, salt) = (self.header.segment_seq, self.header.salt);
        let Some(page) = self.read_bytes(offset, BLOCK_HEADER_BYTES)? else { return Ok(None) };
        let found = BlockHeader::decode(page, offset);
        Ok(found.filter(|(header, _)| header.segment_seq == segment_seq && header.salt == salt))
    }

    /// Explains why the page at `offset` has no valid block header. `empty` is `true` if the page
    /// is all zeros.
    fn describe_flaw(&mut self, offset: u64, empty: bool) -> Result<BlockFlaw, OpenError> {
        let (segment_seq, salt) = (self.header.segment_seq, self.header.salt);
        let recycled = self.header.recycled;
        let page = self.read_bytes(offset, PAGE_BYTES)?.unwrap_or_default();
        // A header with a valid checksum is certainly an old block here, because its salt or
        // sequence number differs. Its sequence number alone can match, because that number is
        // reused after an interrupted startup.
        let other_use = BlockHeader::decode(page, offset).is_some();
        let resembles_block = !other_use && BlockHeader::resembles_block(page, segment_seq, salt);
        // In a recycled file, bytes that do not resemble a block of this segment are assumed to be
        // old data.
        let ambiguous = resembles_block || !(empty || recycled);
        let what = match (empty, ambiguous) {
            (true, _) => "the page is empty",
            (_, true) => "the block's header does not match its checksum",
            _ => "the page contains only old data from before the file was recycled",
        };
        Ok(BlockFlaw { what, ambiguous, header: None })
    }

    fn check_known_flags(&self, header: &BlockHeader, offset: u64) -> Result<(), OpenError> {
        let unknown = header.flags.unknown_bits();
        if unknown != 0 || header.group != 0 {
            let version = format!(
                "extension (block kind {unknown:#x}, group {} at byte {offset})",
                header.group
            );
            return Err(OpenError::UnknownFormat { file: self.path.clone(), version });
        }
        Ok(())
    }

    /// Returns `length` bytes at `offset`, or `None` if the range extends beyond the end of the
    /// file.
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
