//! Blocks, the unit in which the log is written. A group commit writes one or more blocks.
//!
//! A block consists of a 128-byte header, a body, and padding up to the next 4 KiB page. Because
//! every block starts on a new page, a page that was synced is never rewritten until its segment
//! file is recycled. A later torn write therefore cannot corrupt it.
//!
//! The header lets recovery detect three kinds of problems:
//!
//! - **A block in the wrong location.** The header's checksum covers the block's file offset, and
//!   the header repeats the sequence number and the random salt of its segment. This rejects
//!   misdirected writes, blocks of another log, and leftovers in a recycled file.
//! - **A broken sequence.** `chain` is the checksum of the previous block's header.
//! - **Lost data.** `synced_seq` is the number of the last block that was durable when this block
//!   was created. For example, if block 9 has `synced_seq` 8 and block 8 is invalid, then the disk
//!   has lost durable data.

use bytes::Bytes;
use raftwright_core::{HardState, Index, NodeId, Term};

use crate::format::le;
use crate::format::sector::{
    SECTOR_BYTES, SECTOR_DATA_BYTES, append_between_trailers, remove_trailers, write_trailers,
};
use crate::format::segment::PAGE_BYTES;

/// Size of a block header in bytes.
pub(crate) const BLOCK_HEADER_BYTES: usize = 128;
/// Maximum size of a body with several entries, in bytes. A larger entry gets its own block.
pub(crate) const BODY_BYTES_MAX: usize = 1024 * 1024;

const MAGIC: u32 = u32::from_le_bytes(*b"RBLK");
const CRC_AT: usize = 8;

/// Bit set that describes the contents of a block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Flags(pub(crate) u16);

impl Flags {
    /// The body contains entries.
    pub(crate) const ENTRIES: Self = Self(1);
    /// The header contains the term and the vote.
    pub(crate) const HARD_STATE: Self = Self(2);
    /// All entries from `truncate_from` on are removed before this block's entries are added.
    pub(crate) const TRUNCATE: Self = Self(4);
    /// The body contains the complete table of the peers' last known boots.
    pub(crate) const PEERS: Self = Self(8);
    /// The block has no contents. It only attests, through `synced_seq`, that the earlier blocks
    /// are durable.
    pub(crate) const ATTEST: Self = Self(16);
    /// This is the last block of its segment. `count` is the file number of the next segment.
    pub(crate) const SEAL: Self = Self(32);
    const KNOWN: u16 = 63;

    pub(crate) const fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub(crate) const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the flag bits that this version does not know.
    pub(crate) const fn unknown_bits(self) -> u16 {
        self.0 & !Self::KNOWN
    }
}

/// The header of a block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BlockHeader {
    pub(crate) flags: Flags,
    /// `true` while the log has not yet regained the entries up to the segment header's
    /// `last_lost_id`.
    pub(crate) lacks_entries: bool,
    /// Checksum of the previous block's header.
    pub(crate) chain: u32,
    /// Sequence number of the segment that the block was written to.
    pub(crate) segment_seq: u64,
    /// Salt of the segment that the block was written to.
    pub(crate) salt: u64,
    /// Number of the block. Blocks are numbered from 1, without gaps, across all segments.
    pub(crate) block_seq: u64,
    /// Number of the last block that was durable when this block was created.
    pub(crate) synced_seq: u64,
    /// Raft group; always zero.
    pub(crate) group: u64,
    /// Index of the first entry. In a block without entries, the next index of the log.
    pub(crate) first: Index,
    /// Number of entries. In a SEAL block, the file number of the next segment.
    pub(crate) count: u32,
    pub(crate) body_len: u32,
    pub(crate) body_crc: u32,
    /// The lower of the commit index and the last index as of this block.
    pub(crate) commit_hint: Index,
    pub(crate) hard_state: HardState,
    pub(crate) truncate_from: Index,
}

/// Returns the size on disk of a block with a body of `body_len` bytes, including sector trailers
/// and padding.
pub(crate) const fn block_bytes(body_len: usize) -> u64 {
    let sectors = (BLOCK_HEADER_BYTES + body_len).div_ceil(SECTOR_DATA_BYTES);
    (sectors * SECTOR_BYTES).next_multiple_of(PAGE_BYTES) as u64
}

impl BlockHeader {
    /// Encodes the whole block for the file offset `offset`, and appends it to `pages`. Returns the
    /// header's checksum.
    pub(crate) fn encode_block(&self, body: &[Bytes], offset: u64, pages: &mut Vec<u8>) -> u32 {
        let begin = pages.len();
        let (header, crc) = self.encode(offset);
        pages.extend_from_slice(&header);
        for slice in body {
            append_between_trailers(pages, slice);
        }
        pages.resize(begin + self.bytes() as usize, 0);
        write_trailers(&mut pages[begin..], offset, self.salt);
        crc
    }

    /// Extracts the body from the pages of this block. Returns `None` if the body does not match
    /// its checksum.
    pub(crate) fn decode_body(&self, mut pages: Vec<u8>) -> Option<Bytes> {
        remove_trailers(&mut pages);
        let body = BLOCK_HEADER_BYTES..BLOCK_HEADER_BYTES + self.body_len as usize;
        let is_intact = crc32c::crc32c(pages.get(body.clone())?) == self.body_crc;
        is_intact.then(|| Bytes::from(pages).slice(body))
    }

    /// Encodes the header for the file offset `offset`. Also returns the header's checksum.
    pub(crate) fn encode(&self, offset: u64) -> ([u8; BLOCK_HEADER_BYTES], u32) {
        let mut bytes = [0; BLOCK_HEADER_BYTES];
        le::put_u32(&mut bytes, 0, MAGIC);
        le::put(&mut bytes, 4, &self.flags.0.to_le_bytes());
        le::put_u32(&mut bytes, 12, self.chain);
        le::put_u64(&mut bytes, 16, self.segment_seq);
        le::put_u64(&mut bytes, 24, self.salt);
        le::put_u64(&mut bytes, 32, self.block_seq);
        le::put_u64(&mut bytes, 40, self.synced_seq);
        le::put_u64(&mut bytes, 48, self.group);
        le::put_u64(&mut bytes, 56, self.first.0);
        le::put_u32(&mut bytes, 64, self.count);
        le::put_u32(&mut bytes, 68, self.body_len);
        le::put_u32(&mut bytes, 72, self.body_crc);
        le::put_u64(&mut bytes, 80, self.commit_hint.0);
        le::put_u64(&mut bytes, 88, self.hard_state.term.0);
        le::put_u64(&mut bytes, 96, self.hard_state.voted_for.map_or(0, |id| id.0));
        bytes[104] = u8::from(self.hard_state.voted_for.is_some());
        bytes[105] = u8::from(self.lacks_entries);
        le::put_u64(&mut bytes, 112, self.truncate_from.0);
        let crc = header_crc(&bytes, offset);
        le::put_u32(&mut bytes, CRC_AT, crc);
        (bytes, crc)
    }

    /// Decodes a header that was read at `offset`, and returns it with its checksum.
    ///
    /// Returns `None` if the bytes are not a header, are corrupt, or were written for another
    /// offset. The caller must still compare `segment_seq` and `salt` with those of the segment,
    /// because a recycled file contains valid old blocks.
    pub(crate) fn decode(bytes: &[u8], offset: u64) -> Option<(Self, u32)> {
        let bytes = bytes.first_chunk::<BLOCK_HEADER_BYTES>()?;
        if le::u32_at(bytes, 0) != MAGIC {
            return None;
        }
        let crc = header_crc(bytes, offset);
        if le::u32_at(bytes, CRC_AT) != crc {
            return None;
        }
        let at = |offset| le::u64_at(bytes, offset);
        let header = Self {
            flags: Flags(le::u16_at(bytes, 4)),
            lacks_entries: bytes[105] != 0,
            chain: le::u32_at(bytes, 12),
            segment_seq: at(16),
            salt: at(24),
            block_seq: at(32),
            synced_seq: at(40),
            group: at(48),
            first: Index(at(56)),
            count: le::u32_at(bytes, 64),
            body_len: le::u32_at(bytes, 68),
            body_crc: le::u32_at(bytes, 72),
            commit_hint: Index(at(80)),
            hard_state: HardState {
                term: Term(at(88)),
                voted_for: (bytes[104] != 0).then(|| NodeId(at(96))),
            },
            truncate_from: Index(at(112)),
        };
        Some((header, crc))
    }

    /// Returns `true` if an invalid header looks like a corrupt block of this segment, rather than
    /// old data in a recycled file. That is the case if it has the segment's salt, or both the
    /// magic number and the segment's sequence number.
    pub(crate) fn resembles_block(bytes: &[u8], segment_seq: u64, salt: u64) -> bool {
        let Some(bytes) = bytes.first_chunk::<BLOCK_HEADER_BYTES>() else { return false };
        le::u64_at(bytes, 24) == salt
            || (le::u32_at(bytes, 0) == MAGIC && le::u64_at(bytes, 16) == segment_seq)
    }

    /// Returns the space that this block takes in its segment file, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        block_bytes(self.body_len as usize)
    }

    /// Returns the index of the last entry in this block, or the index before `first` if `count` is
    /// 0.
    pub(crate) fn last(&self) -> Index {
        Index(self.first.0.saturating_add(u64::from(self.count)).saturating_sub(1))
    }
}

fn header_crc(bytes: &[u8; BLOCK_HEADER_BYTES], offset: u64) -> u32 {
    crc32c::crc32c_append(le::crc_without(bytes, CRC_AT), &offset.to_le_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> BlockHeader {
        BlockHeader {
            flags: Flags::ENTRIES.with(Flags::TRUNCATE),
            lacks_entries: true,
            chain: 1,
            segment_seq: 2,
            salt: 3,
            block_seq: 4,
            synced_seq: 3,
            group: 0,
            first: Index(6),
            count: 7,
            body_len: 8,
            body_crc: 9,
            commit_hint: Index(10),
            hard_state: HardState { term: Term(11), voted_for: Some(NodeId(12)) },
            truncate_from: Index(6),
        }
    }

    #[test]
    fn decodes_what_it_encodes() {
        let (bytes, crc) = header().encode(8192);
        assert_eq!(BlockHeader::decode(&bytes, 8192), Some((header(), crc)));
        assert_eq!(BlockHeader::decode(&bytes, 4096), None, "a misdirected block");
        assert_eq!(header().last(), Index(12));
    }

    #[test]
    fn a_header_with_a_flipped_bit_fails_to_decode_but_still_resembles_a_block() {
        let (good, _) = header().encode(8192);
        for bit in 0..BLOCK_HEADER_BYTES * 8 {
            let mut bad = good;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(BlockHeader::decode(&bad, 8192), None, "bit {bit}");
            assert!(BlockHeader::resembles_block(&bad, 2, 3), "bit {bit}");
        }
        assert!(!BlockHeader::resembles_block(&good, 5, 4), "an old block in a recycled file");
        assert!(!BlockHeader::resembles_block(&[0; BLOCK_HEADER_BYTES], 2, 3));
    }

    #[test]
    fn a_block_takes_whole_pages() {
        assert_eq!([0, 3904, 3905].map(block_bytes), [4096, 4096, 8192]);
    }
}
