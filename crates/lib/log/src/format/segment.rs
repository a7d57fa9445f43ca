//! Segments, the files `wal/NN.seg` that make up the write-ahead log.
//!
//! A new segment file is preallocated and reads as zeros. It is recycled after log compaction.
//! Its name and size never change. The file number `NN` therefore says nothing about the order of
//! the log. Each time the log starts using a file, it writes a new header with the next *sequence
//! number* and a new random *salt*. Blocks repeat both values, which distinguishes them from old
//! blocks in the same file.
//!
//! ```text
//! offset 0      header, copy 0
//! offset 4096   header, copy 1
//! offset 8192   blocks, followed by zeros or by old blocks
//! ```
//!
//! Copy 0 of the header is written and synced before copy 1 is touched, and a copy that may be torn
//! is repaired before the file is reused. A crash therefore tears at most one copy, and two invalid
//! copies mean corruption.

use std::sync::Arc;

use raftwright_core::{HardState, Index, LogId, NUMBER_MAX, NodeId, Term};

use crate::disk::DiskFile;
use crate::format::{DISK_FORMAT, le};

/// Size of a page in bytes. Blocks start at page boundaries, and each header copy takes one page.
pub(crate) const PAGE_BYTES: usize = 4096;
/// Offset of the first block.
pub(crate) const DATA_OFFSET: u64 = 2 * PAGE_BYTES as u64;
/// Name of the directory that contains the segment files.
pub(crate) const WAL_DIR: &str = "wal";
/// Minimum segment size in bytes. It leaves room for the blocks that every startup writes.
pub(crate) const SEGMENT_BYTES_MIN: u64 = 32 * 1024;
/// Maximum segment size in bytes, which is more than the largest entry needs.
pub(crate) const SEGMENT_BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;
/// Maximum number of peers that a segment header can store.
pub const PEERS_MAX: usize = (PAGE_BYTES - PEERS_OFFSET) / PEER_BYTES;
/// Size of one encoded [`PeerBoot`] in bytes.
pub(crate) const PEER_BYTES: usize = 40;

/// Exclusive upper bound for file numbers, so that incrementing a number cannot overflow.
const SEGMENT_NUMBER_MAX: u32 = 1 << 30;
const PEERS_OFFSET: usize = 256;
const MAGIC: [u8; 8] = *b"RAFTSLOT";
const MINOR: u16 = 0;
const CRC_AT: usize = 12;
/// Bit set of the required features that this version supports.
const REQUIRED_FEATURES: u64 = COMPACTED;
/// Feature bit for a compacted log. The log no longer starts at sequence number 1, and the header
/// says which segment is the first.
const COMPACTED: u64 = 1;

/// The last known [`Boot`] of a peer, as the peer reported it when it connected. It is used to
/// detect a peer that runs on a copy of its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerBoot {
    /// ID of the peer.
    pub id: NodeId,
    /// Incarnation of the peer's data directory: the number that identifies the directory.
    pub incarnation: u128,
    /// See [`Boot::epoch`].
    pub epoch: u64,
    /// See [`Boot::nonce`].
    pub nonce: u64,
}

impl PeerBoot {
    /// Returns the epoch and nonce of this startup.
    #[must_use]
    pub const fn start(&self) -> Boot {
        Boot { epoch: self.epoch, nonce: self.nonce }
    }
}

/// Identifies one run of a server on a data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Boot {
    /// Boot epoch: 1 for the first startup with this log, and incremented at every restart.
    pub epoch: u64,
    /// Random number drawn at startup. If two boots have the same epoch but different nonces, one
    /// of them ran on a copy of the directory.
    pub nonce: u64,
}

/// The header of a segment: its position in the log, and the state of the log at its start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) cluster: u128,
    pub(crate) incarnation: u128,
    /// Sequence number of the segment in the log, starting at 1.
    pub(crate) segment_seq: u64,
    /// Random number that distinguishes this segment's blocks from old blocks in a recycled file.
    pub(crate) salt: u64,
    pub(crate) segment_bytes: u64,
    /// The `NN` in the file name.
    pub(crate) number: u32,
    /// `true` if the file was used before, so that old data may follow the last block.
    pub(crate) recycled: bool,
    /// Number of the first block in this segment. By storing it, the header *certifies* that all
    /// earlier blocks were durable.
    pub(crate) base_block_seq: u64,
    /// Checksum of the header of block `base_block_seq - 1`.
    pub(crate) base_chain: u32,
    /// Number of the last block that was durable when this header was written. This is normally
    /// `base_block_seq - 1`. At startup, however, recovery may copy the last blocks of the old
    /// segment into this segment before it writes the header. The value is then the number of the
    /// last copied block.
    pub(crate) synced_seq: u64,
    /// Sequence number of the segment that contains block `base_block_seq - 1`, or 0 if there is
    /// none.
    pub(crate) previous_segment_seq: u64,
    pub(crate) boot: Boot,
    pub(crate) hard_state: HardState,
    /// Sequence number of the log's first segment, or 0 if the log was never compacted. The files
    /// of all earlier segments are free.
    pub(crate) first_segment_seq: u64,
    /// The entry just before the first entry of the log. It equals the field `last` in the header
    /// of the log's first segment.
    pub(crate) start: LogId,
    /// The last entry of the log before this segment, as of block `base_block_seq - 1`.
    pub(crate) last: LogId,
    pub(crate) commit_hint: Index,
    /// See [`crate::RecoveredLog::last_lost_id`].
    pub(crate) last_lost_id: Option<LogId>,
    pub(crate) peers: Vec<PeerBoot>,
}

/// Result of decoding one of the two copies of a segment file's header.
#[derive(Debug)]
pub(crate) enum HeaderCopy {
    Valid(Box<SegmentHeader>),
    /// The page was never written.
    Zero,
    Corrupt,
    UnknownFormat(String),
}

/// An open segment file.
#[derive(Clone, Debug)]
pub(crate) struct SegmentFile {
    pub(crate) number: u32,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) bytes: u64,
}

/// Returns the name of a segment file, such as `wal/07.seg`.
pub(crate) fn segment_name(number: u32) -> String {
    format!("{WAL_DIR}/{number:02}.seg")
}

/// Parses the file number from a name without a directory, such as `07.seg`.
pub(crate) fn segment_number(name: &str) -> Option<u32> {
    let number =
        name.strip_suffix(".seg")?.parse().ok().filter(|number| *number < SEGMENT_NUMBER_MAX)?;
    (segment_name(number).strip_prefix("wal/") == Some(name)).then_some(number)
}

impl SegmentHeader {
    /// Encodes the header copy that is written at `offset`.
    pub(crate) fn encode(&self, offset: u64) -> [u8; PAGE_BYTES] {
        let mut page = [0; PAGE_BYTES];
        le::put(&mut page, 0, &MAGIC);
        le::put(&mut page, 8, &DISK_FORMAT.to_le_bytes());
        le::put(&mut page, 10, &MINOR.to_le_bytes());
        le::put_u64(&mut page, 16, if self.first_segment_seq == 0 { 0 } else { COMPACTED });
        le::put_u128(&mut page, 32, self.cluster);
        le::put_u128(&mut page, 48, self.incarnation);
        le::put_u64(&mut page, 64, self.segment_seq);
        le::put_u64(&mut page, 72, self.salt);
        le::put_u64(&mut page, 80, self.segment_bytes);
        le::put_u32(&mut page, 88, self.number);
        le::put_u32(&mut page, 92, u32::from(self.recycled));
        le::put_u64(&mut page, 96, self.base_block_seq);
        le::put_u32(&mut page, 104, self.base_chain);
        le::put_u64(&mut page, 112, self.synced_seq);
        le::put_u64(&mut page, 120, self.previous_segment_seq);
        le::put_u64(&mut page, 128, self.boot.epoch);
        le::put_u64(&mut page, 136, self.boot.nonce);
        le::put_u64(&mut page, 144, self.hard_state.term.0);
        le::put_u64(&mut page, 152, self.hard_state.voted_for.map_or(0, |id| id.0));
        page[160] = u8::from(self.hard_state.voted_for.is_some());
        le::put_u64(&mut page, 168, self.start.index.0);
        le::put_u64(&mut page, 176, self.start.term.0);
        le::put_u64(&mut page, 184, self.last.index.0);
        le::put_u64(&mut page, 192, self.last.term.0);
        le::put_u64(&mut page, 200, self.commit_hint.0);
        le::put_u64(&mut page, 224, self.first_segment_seq);
        let lost = self.last_lost_id.unwrap_or_default();
        le::put_u64(&mut page, 232, lost.index.0);
        le::put_u64(&mut page, 240, lost.term.0);
        assert!(self.peers.len() <= PEERS_MAX, "too many peers for a segment header");
        page[216] = u8::try_from(self.peers.len()).unwrap_or(u8::MAX);
        let table = encode_peers(&self.peers);
        le::put(&mut page, PEERS_OFFSET, &table);
        let crc = page_crc(&page, offset);
        le::put_u32(&mut page, CRC_AT, crc);
        page
    }

    /// Returns `true` if all numbers in the segment header are within their limits and consistent
    /// with each other.
    pub(crate) fn has_valid_numbers(&self) -> bool {
        let counts = [self.segment_seq, self.base_block_seq, self.synced_seq, self.boot.epoch];
        let lost = self.last_lost_id.unwrap_or_default();
        let terms =
            [self.hard_state.term, self.start.term, self.last.term, lost.term].map(|term| term.0);
        let indexes = [self.start.index, self.last.index, lost.index].map(|index| index.0);
        let all = counts.iter().chain(&terms).chain(&indexes);
        let compacted = self.first_segment_seq > 0;
        self.segment_seq > 0
            && self.base_block_seq > 0
            && all.max() < Some(&NUMBER_MAX)
            && self.first_segment_seq <= self.segment_seq
            && compacted == (self.start.index > Index(0))
            && (self.start.index < self.last.index || self.start == self.last)
    }

    /// Decodes a copy of a segment header, which was read at `offset`.
    pub(crate) fn decode(page: &[u8; PAGE_BYTES], offset: u64) -> HeaderCopy {
        if page.iter().all(|byte| *byte == 0) {
            return HeaderCopy::Zero;
        }
        if !page.starts_with(&MAGIC) || page_crc(page, offset) != le::u32_at(page, CRC_AT) {
            return HeaderCopy::Corrupt;
        }
        let (major, minor) = (le::u16_at(page, 8), le::u16_at(page, 10));
        if major != DISK_FORMAT {
            return HeaderCopy::UnknownFormat(format!("{major}.{minor}"));
        }
        let unknown = le::u64_at(page, 16) & !REQUIRED_FEATURES;
        if unknown != 0 {
            return HeaderCopy::UnknownFormat(format!(
                "{major}.{minor} with features {unknown:#x}"
            ));
        }
        let at = |offset| le::u64_at(page, offset);
        let rows = usize::from(page[216]) * PEER_BYTES;
        let Some(table) = page[PEERS_OFFSET..].get(..rows) else { return HeaderCopy::Corrupt };
        let voted_for = (page[160] != 0).then(|| NodeId(at(152)));
        HeaderCopy::Valid(Box::new(Self {
            cluster: le::u128_at(page, 32),
            incarnation: le::u128_at(page, 48),
            segment_seq: at(64),
            salt: at(72),
            segment_bytes: at(80),
            number: le::u32_at(page, 88),
            recycled: le::u32_at(page, 92) != 0,
            base_block_seq: at(96),
            base_chain: le::u32_at(page, 104),
            synced_seq: at(112),
            previous_segment_seq: at(120),
            boot: Boot { epoch: at(128), nonce: at(136) },
            hard_state: HardState { term: Term(at(144)), voted_for },
            first_segment_seq: at(224),
            start: LogId::new(at(168), at(176)),
            last: LogId::new(at(184), at(192)),
            commit_hint: Index(at(200)),
            last_lost_id: (at(232) > 0).then(|| LogId::new(at(232), at(240))),
            peers: decode_peers(table),
        }))
    }
}

/// Encodes the table of the peers' last known boots.
pub(crate) fn encode_peers(peers: &[PeerBoot]) -> Vec<u8> {
    let mut table = vec![0; peers.len() * PEER_BYTES];
    let (rows, _) = table.as_chunks_mut::<PEER_BYTES>();
    for (row, peer) in rows.iter_mut().zip(peers) {
        le::put_u64(row, 0, peer.id.0);
        le::put_u128(row, 8, peer.incarnation);
        le::put_u64(row, 24, peer.epoch);
        le::put_u64(row, 32, peer.nonce);
    }
    table
}

/// Decodes the table of the peers' last known boots. An incomplete row at the end is ignored.
pub(crate) fn decode_peers(table: &[u8]) -> Vec<PeerBoot> {
    let row = |row: &[u8; PEER_BYTES]| PeerBoot {
        id: NodeId(le::u64_at(row, 0)),
        incarnation: le::u128_at(row, 8),
        epoch: le::u64_at(row, 24),
        nonce: le::u64_at(row, 32),
    };
    let (rows, _) = table.as_chunks();
    rows.iter().map(row).collect()
}

/// Computes the checksum of a header page. It skips the checksum field and includes the page's
/// offset.
fn page_crc(page: &[u8; PAGE_BYTES], offset: u64) -> u32 {
    crc32c::crc32c_append(le::crc_without(page, CRC_AT), &offset.to_le_bytes())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn header() -> SegmentHeader {
        let peer = |id| PeerBoot { id: NodeId(id), incarnation: 9 << 90, epoch: 4, nonce: 5 };
        SegmentHeader {
            cluster: 1,
            incarnation: 2,
            segment_seq: 3,
            salt: 4,
            last_lost_id: Some(LogId::new(30, 2)),
            segment_bytes: 65536,
            number: 5,
            recycled: true,
            base_block_seq: 6,
            base_chain: 7,
            synced_seq: 8,
            previous_segment_seq: 2,
            boot: Boot { epoch: 10, nonce: 11 },
            hard_state: HardState { term: Term(12), voted_for: Some(NodeId(0)) },
            first_segment_seq: 2,
            start: LogId::new(5, 3),
            last: LogId::new(13, 12),
            commit_hint: Index(12),
            peers: (1..=PEERS_MAX as u64).map(peer).collect(),
        }
    }

    #[test]
    fn decodes_what_it_encodes() {
        let page = header().encode(4096);
        assert!(
            matches!(SegmentHeader::decode(&page, 4096), HeaderCopy::Valid(h) if *h == header())
        );
        assert!(
            matches!(SegmentHeader::decode(&page, 0), HeaderCopy::Corrupt),
            "a misdirected copy"
        );
        assert!(matches!(SegmentHeader::decode(&[0; PAGE_BYTES], 0), HeaderCopy::Zero));
    }

    #[test]
    fn every_flipped_bit_is_corruption() {
        let good = header().encode(0);
        for bit in 0..PAGE_BYTES * 8 {
            let mut bad = good;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(SegmentHeader::decode(&bad, 0), HeaderCopy::Corrupt), "bit {bit}");
        }
    }

    #[test]
    fn names_and_numbers_match() {
        assert_eq!(segment_name(7), "wal/07.seg");
        assert_eq!(segment_number("07.seg"), Some(7));
        assert_eq!(segment_number("123.seg"), Some(123));
        for name in
            ["4294967295.seg", "1073741824.seg", "7.seg", "007.seg", "07.tmp", "+7.seg", "seg"]
        {
            assert_eq!(segment_number(name), None, "{name}");
        }
    }
}
