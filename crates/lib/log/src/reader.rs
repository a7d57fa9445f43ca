//! Reads entries back from the log on disk, concurrently with the writer. Every block is verified
//! as it is at startup, so corrupt data causes an error and is never sent to a follower.

use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::Index;

use crate::error::ReadError;
use crate::format::block::BlockHeader;
use crate::format::entry::{Entry, RawEntries, encoded_len};
use crate::format::segment::segment_name;
use crate::write::catalog::{BlockLocation, SegmentUse};
use crate::write::spares::SharedLogState;

/// Reads entries from the log on disk, even while the log is being written. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct LogReader {
    pub(crate) shared: Arc<SharedLogState>,
}

/// Consecutive log entries together with their encoded bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    /// Consecutive entries, decoded and verified. Their payloads share the memory of `bytes`.
    pub entries: Vec<Entry>,
    /// The encoding of exactly these entries, as on disk and on the wire.
    pub bytes: Vec<Bytes>,
}

impl Chunk {
    /// Returns the encoded entries `first..=last`, or `None` if the chunk does not contain all of
    /// them.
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
    /// Reads the entries `first..=last` from disk. It stops early at the end of the log or after
    /// about `bytes_max` encoded bytes, but always returns at least one entry.
    ///
    /// The log may be truncated concurrently, so the caller must check the terms of the entries.
    ///
    /// # Errors
    /// [`ReadError::Missing`] if the entry `first` is not in the log on disk. The other variants
    /// report corruption and I/O errors.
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
                Err(error) if self.is_current(&segment) => {
                    *self.shared.suspect() = Some((segment.segment_seq, at.offset()));
                    return Err(error);
                }
                // The segment was compacted during the read, and its file may have been recycled.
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

    /// Returns `true` if `segment` is still part of the log.
    pub(crate) fn is_current(&self, segment: &SegmentUse) -> bool {
        let catalog = self.shared.catalog();
        catalog
            .segments
            .get(&segment.file.number)
            .is_some_and(|now| now.segment_seq == segment.segment_seq)
    }

    /// Appends those entries of a block that are within `first..=last` to `range`. Returns `true`
    /// if the byte limit was reached.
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
        for (position, raw) in (0..at.count).zip(RawEntries::new(body)) {
            let raw = raw.map_err(|error| self.corrupt_block_error(at, error.to_string()))?;
            let index = raw.head.index;
            if index != Index(at.first.0 + u64::from(position)) {
                return Err(
                    self.corrupt_block_error(at, format!("unexpected entry {index} in the block"))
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
            return Err(
                self.corrupt_block_error(at, format!("the block does not contain entry {first}"))
            );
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
        let is_expected = |header: &BlockHeader| {
            header.segment_seq == segment.segment_seq
                && header.salt == segment.salt
                && header.first == at.first
        };
        let header = match BlockHeader::decode(&block, at.offset()) {
            Some((header, _)) if is_expected(&header) => header,
            _ => return Err(corrupt("the block's header is invalid or is that of another block")),
        };
        header.decode_body(block).ok_or_else(|| corrupt("body checksum mismatch"))
    }

    fn corrupt_block_error(&self, at: &BlockLocation, what: String) -> ReadError {
        let file = self.shared.disk.path(&segment_name(at.number));
        ReadError::Corrupt { file, offset: at.offset(), what }
    }
}
