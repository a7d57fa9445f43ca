//! Reads entries back from the disk during writes. Every block is verified as at open: data that
//! fails verification is an error, and never becomes an append to a peer.

use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::Index;

use crate::error::ReadError;
use crate::format::block::BlockHeader;
use crate::format::entry::{Entry, RawEntries, encoded_len};
use crate::format::segment::segment_name;
use crate::write::catalog::{BlockLocation, SegmentUse};
use crate::write::spares::SharedLogState;

/// Reads entries from the log on disk, also while the log is written. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct LogReader {
    pub(crate) shared: Arc<SharedLogState>,
}

/// Consecutive log entries together with their encoded bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    /// Decoded and verified entries, contiguous. Their payloads share the memory of `bytes`.
    pub entries: Vec<Entry>,
    /// The encoding of exactly these entries, as on disk and on the wire.
    pub bytes: Vec<Bytes>,
}

impl Chunk {
    /// Returns the encoded log entries `first` to `last`, or `None` if the chunk does not contain
    /// them all.
    #[must_use]
    pub fn encoded_entries(&self, first: Index, last: Index) -> Option<Vec<Bytes>> {
        let base = self.entries.first()?.index;
        if first < base || last > self.entries.last()?.index || first > last {
            return None;
        }
        let size = |from: u64, to: u64| {
            self.entries[from as usize..to as usize]
                .iter()
                .map(|entry| encoded_len(entry.payload.len()))
                .sum::<usize>()
        };
        let (from, to) = (first.0 - base.0, last.0 - base.0 + 1);
        let mut skip = size(0, from);
        let mut take = size(from, to);
        let mut slices = Vec::new();
        for bytes in &self.bytes {
            let start = skip.min(bytes.len());
            let end = (start + take).min(bytes.len());
            skip -= start;
            take -= end - start;
            if end > start {
                slices.push(bytes.slice(start..end));
            }
        }
        (take == 0).then_some(slices)
    }
}

impl LogReader {
    /// Reads log entries from `first` up to `last` from the disk, limited by the end of the log and
    /// by about `bytes_max` encoded bytes; returns at least one. The caller checks terms, because a
    /// truncation may happen at the same time.
    pub fn read(&self, first: Index, last: Index, bytes_max: u64) -> Result<Chunk, ReadError> {
        let mut range = Chunk::default();
        let mut next = first;
        let mut bytes_left = bytes_max;
        while next <= last {
            let found = {
                let catalog = self.shared.catalog();
                catalog
                    .find_block(next)
                    .and_then(|at| Some((at, catalog.segments.get(&at.number)?.clone())))
            };
            let Some((at, segment)) = found else { break };
            let body = match self.read_block(&at, &segment) {
                Err(error) if self.is_current(&segment) => return Err(error),
                // The segment was compacted meanwhile, and taken into use again.
                Err(_) => break,
                Ok(body) => body,
            };
            let done = self.take_entries(&at, &body, next, last, &mut bytes_left, &mut range)?;
            next = Index(first.0 + range.entries.len() as u64);
            if done {
                break;
            }
        }
        if range.entries.is_empty() {
            return Err(ReadError::Missing { index: first });
        }
        Ok(range)
    }

    fn is_current(&self, segment: &SegmentUse) -> bool {
        let catalog = self.shared.catalog();
        catalog
            .segments
            .get(&segment.file.number)
            .is_some_and(|now| now.segment_seq == segment.segment_seq)
    }

    /// Adds the requested entries of a log block to the result; returns `true` once the byte limit
    /// is reached.
    fn take_entries(
        &self,
        at: &BlockLocation,
        body: &Bytes,
        first: Index,
        last: Index,
        bytes_left: &mut u64,
        range: &mut Chunk,
    ) -> Result<bool, ReadError> {
        let (mut begin, mut end) = (body.len(), 0);
        let mut done = false;
        for (place, raw) in (0..at.count).zip(RawEntries::new(body)) {
            let raw = raw.map_err(|error| self.corrupt_block_error(at, error.to_string()))?;
            let index = raw.head.index;
            if index != Index(at.first.0 + u64::from(place)) {
                return Err(
                    self.corrupt_block_error(at, format!("holds entry {index} in a wrong place"))
                );
            }
            if index < first || index > last {
                continue;
            }
            let size = raw.head.encoded_len as u64;
            if size > *bytes_left && !range.entries.is_empty() {
                done = true;
                break;
            }
            *bytes_left = bytes_left.saturating_sub(size);
            let start = raw.payload_at - crate::format::entry::ENTRY_HEADER_BYTES;
            begin = begin.min(start);
            end = start + raw.head.encoded_len;
            range.entries.push(raw.with_shared_payload(body));
        }
        if begin < end {
            range.bytes.push(body.slice(begin..end));
        } else if !done {
            return Err(self.corrupt_block_error(at, format!("does not hold entry {first}")));
        }
        Ok(done)
    }

    /// Reads a block of log entries from its segment file and verifies its checksums.
    fn read_block(&self, at: &BlockLocation, segment: &SegmentUse) -> Result<Bytes, ReadError> {
        let corrupt = |what: &str| self.corrupt_block_error(at, what.into());
        let mut block = vec![0; at.bytes()];
        let count = segment.file.file.read_at(&mut block, at.offset()).map_err(|source| {
            ReadError::Io { file: self.shared.disk.path(&segment_name(at.number)), source }
        })?;
        if count != block.len() {
            return Err(corrupt("the file ends within this block"));
        }
        let header = BlockHeader::decode(&block, at.offset())
            .map(|(header, _)| header)
            .filter(|header| {
                header.segment_seq == segment.segment_seq && header.salt == segment.salt
            })
            .filter(|header| header.first == at.first)
            .ok_or_else(|| corrupt("not the block that was written here"))?;
        header.decode_body(block).ok_or_else(|| corrupt("body checksum mismatch"))
    }

    fn corrupt_block_error(&self, at: &BlockLocation, what: String) -> ReadError {
        let file = self.shared.disk.path(&segment_name(at.number));
        ReadError::Corrupt { file, offset: at.offset(), what }
    }
}
