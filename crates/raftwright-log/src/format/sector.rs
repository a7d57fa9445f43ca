//! Sector trailers, which tell a torn write from damage.
//!
//! A disk writes a sector whole or not at all. So after a power cut, each sector of the last write is
//! either the new one, or what was there before: zeros, or a sector of the segment's earlier use. A
//! block's checksum cannot show that, but a checksum in each sector can. Any other sector is damaged.

use crate::format::le;

/// Size of a sector in bytes.
pub(crate) const SECTOR_BYTES: usize = 512;
/// Bytes of a block in each of its sectors. The trailer follows: a tag of the segment's use, and a checksum.
pub(crate) const SECTOR_DATA_BYTES: usize = SECTOR_BYTES - 8;

const CRC_AT: usize = SECTOR_BYTES - 4;

/// What a sector of a segment contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sector {
    /// An intact sector of the segment's present use.
    Written,
    /// Zeros, or an intact sector of an earlier use.
    Unwritten,
    /// Neither of those, so the sector is corrupt.
    Unknown,
}

impl Sector {
    /// Classifies the sector that was read at `offset` of a segment with this salt.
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
    let sectors = pages.chunks_exact(SECTOR_BYTES).zip((offset..).step_by(SECTOR_BYTES));
    sectors.map(|(sector, offset)| Sector::of(sector, offset, salt)).collect()
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Appends bytes of a block to `sectors`, and leaves room for the trailers.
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

/// Fills in the trailers of sectors that are written at `offset` of a segment with this salt.
pub(crate) fn write_trailers(sectors: &mut [u8], offset: u64, salt: u64) {
    let offsets = (offset..).step_by(SECTOR_BYTES);
    for (sector, offset) in sectors.chunks_exact_mut(SECTOR_BYTES).zip(offsets) {
        le::put_u32(sector, SECTOR_DATA_BYTES, tag(salt));
        let crc = checksum(sector, offset);
        le::put_u32(sector, CRC_AT, crc);
    }
}

/// Moves the bytes of a block together. The trailers are not checked: the block's own checksums decide if it counts.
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

/// The offset is part of the checksum, so that a misdirected sector is damage.
fn checksum(sector: &[u8], offset: u64) -> u32 {
    crc32c::crc32c(&sector[..CRC_AT]) ^ offset as u32
}
