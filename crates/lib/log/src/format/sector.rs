//! Sector trailers, which distinguish a torn write from corruption.
//!
//! If the last block of the log fails its checksum, there are two possible causes. A power failure
//! may have interrupted the write, in which case it was never acknowledged and can be discarded. Or
//! the write completed and the disk corrupted it later, in which case acknowledged data may be
//! lost. The block's checksum alone cannot tell which one happened.
//!
//! A disk writes a 512-byte sector atomically. After a power failure, each sector therefore has
//! either its new or its previous contents. To recognize both, every sector of a block ends with an
//! 8-byte trailer: a tag derived from the segment's random salt, and a checksum.
//!
//! ```text
//! sectors of an invalid block              conclusion
//! written  written  unwritten  unwritten   torn write
//! written  unknown  written    written     corruption
//! ```

use crate::format::le;

/// Size of a sector in bytes.
pub(crate) const SECTOR_BYTES: usize = 512;
/// Bytes of block data per sector. The remaining 8 bytes are the trailer.
pub(crate) const SECTOR_DATA_BYTES: usize = SECTOR_BYTES - 8;

const CRC_AT: usize = SECTOR_BYTES - 4;

/// What a sector of a segment contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sector {
    /// An intact sector that was written for this segment.
    Written,
    /// Zeros, or an intact sector from before the file was recycled.
    Unwritten,
    /// Anything else, which means that the sector is corrupt.
    Unknown,
}

impl Sector {
    /// Classifies a sector that was read at `offset` from the segment with the salt `salt`.
    fn of(bytes: &[u8], offset: u64, salt: u64) -> Self {
        if is_zero(bytes) {
            Self::Unwritten
        } else if le::u32_at(bytes, CRC_AT) != checksum(bytes, offset) {
            Self::Unknown
        } else if le::u32_at(bytes, SECTOR_DATA_BYTES) == tag(salt) {
            Self::Written
        } else {
            Self::Unwritten
        }
    }
}

/// Classifies all sectors that were read at `offset`.
pub(crate) fn classify_sectors(pages: &[u8], offset: u64, salt: u64) -> Vec<Sector> {
    let (sectors, _) = pages.as_chunks::<SECTOR_BYTES>();
    let sectors = sectors.iter().zip((offset..).step_by(SECTOR_BYTES));
    sectors.map(|(sector, offset)| Sector::of(sector, offset, salt)).collect()
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Appends block data to `sectors`, leaving a gap for the trailer at the end of each sector.
pub(crate) fn append_between_trailers(sectors: &mut Vec<u8>, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        let room = SECTOR_DATA_BYTES - sectors.len() % SECTOR_BYTES;
        let (now, later) = bytes.split_at(room.min(bytes.len()));
        sectors.extend_from_slice(now);
        if now.len() == room {
            sectors.resize(sectors.len().next_multiple_of(SECTOR_BYTES), 0);
        }
        bytes = later;
    }
}

/// Fills in the trailers of sectors that will be written at `offset` of the segment with the salt
/// `salt`.
pub(crate) fn write_trailers(sectors: &mut [u8], offset: u64, salt: u64) {
    let offsets = (offset..).step_by(SECTOR_BYTES);
    let (sectors, _) = sectors.as_chunks_mut::<SECTOR_BYTES>();
    for (sector, offset) in sectors.iter_mut().zip(offsets) {
        le::put_u32(sector, SECTOR_DATA_BYTES, tag(salt));
        let crc = checksum(sector, offset);
        le::put_u32(sector, CRC_AT, crc);
    }
}

/// Removes the trailers in place, so that the block data is contiguous. The trailers are not
/// verified, because only the block's own checksums decide whether it is valid.
pub(crate) fn remove_trailers(sectors: &mut Vec<u8>) {
    let count = sectors.len() / SECTOR_BYTES;
    for number in 1..count {
        let from = number * SECTOR_BYTES;
        sectors.copy_within(from..from + SECTOR_DATA_BYTES, number * SECTOR_DATA_BYTES);
    }
    sectors.truncate(count * SECTOR_DATA_BYTES);
}

const fn tag(salt: u64) -> u32 {
    salt as u32
}

/// Computes a sector's checksum. It includes the offset, so that a misdirected write is detected as
/// corruption.
fn checksum(sector: &[u8], offset: u64) -> u32 {
    crc32c::crc32c(&sector[..CRC_AT]) ^ offset as u32
}
