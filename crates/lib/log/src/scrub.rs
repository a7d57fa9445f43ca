//! Reads the log back while it is in use.
//!
//! A healthy member never reads its log, and its writes succeed whatever has happened to the earlier
//! contents of the file. Without this check, it would notice nothing before its next startup.
//!
//! Each step verifies the headers of all segments and the newest entries, which finds a file that
//! was overwritten as a whole. It also continues a pass over all blocks, which finds everything else.

use crate::error::ReadError;
use crate::format::block::BlockHeader;
use crate::format::segment::{DATA_OFFSET, HeaderCopy, PAGE_BYTES, SegmentHeader, segment_name};
use crate::reader::LogReader;
use crate::write::catalog::SegmentUse;

/// What a [`LogScrub`] has found, with a description that names the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogFault {
    /// No trace is left of something that was written, so new writes are not safe either.
    Overwritten(String),
    /// A block is in its place, but is unreadable or does not match its checksum.
    Corrupt(String),
}

/// Verifies a log in small steps, concurrently with its writer.
#[derive(Debug)]
pub struct LogScrub {
    reader: LogReader,
    /// The segment's sequence number and the offset of the next block. The pass stays at a faulty
    /// block, so each step reports the fault until the block leaves the log.
    next: (u64, u64),
    /// The last block of this pass, which was the newest when the pass began. Without this limit, a
    /// pass would never end while the log grows faster than it is read.
    end: (u64, u64),
}

impl LogScrub {
    /// Creates a scrub that begins at the start of the log.
    #[must_use]
    pub const fn new(reader: LogReader) -> Self {
        Self { reader, next: (0, 0), end: (0, 0) }
    }

    /// Verifies the segment headers, the newest entries, and about `bytes` more bytes of the log.
    ///
    /// # Errors
    /// Returns the fault that it has found. It prefers [`LogFault::Overwritten`].
    pub fn step(&mut self, bytes: u64) -> Result<(), LogFault> {
        if let Some(suspect) = self.reader.shared.suspect().take() {
            self.next = suspect;
        }
        let segments = self.reader.shared.catalog().segments_with_last_blocks();
        let mut results = Vec::from_iter(segments.iter().map(|(it, _)| self.check_header(it)));
        let newest = segments.iter().rev().find_map(|(it, last)| Some((it, (*last)?)));
        if self.next == (0, 0) {
            self.end = newest.map_or((0, 0), |(segment, offset)| (segment.segment_seq, offset));
        }
        // A faulty block may be newer than the pass.
        self.end = self.end.max(self.next);
        let passed = self.continue_pass(&segments, bytes);

        if let Some((segment, offset)) = newest
            && !matches!(passed, Err(LogFault::Overwritten(_)))
            && let Err(fault) = self.check_block(segment, offset)
        {
            self.next = (segment.segment_seq, offset);
            results.push(Err(fault));
        }
        results.push(passed);

        let faults = results.into_iter().filter_map(Result::err);
        faults.min_by_key(|fault| matches!(fault, LogFault::Corrupt(_))).map_or(Ok(()), Err)
    }

    fn continue_pass(
        &mut self,
        segments: &[(SegmentUse, Option<u64>)],
        mut bytes: u64,
    ) -> Result<(), LogFault> {
        for (segment, last) in segments {
            self.next = self.next.max((segment.segment_seq, DATA_OFFSET));
            while self.next.0 == segment.segment_seq
                && Some(self.next.1) <= *last
                && self.next <= self.end
            {
                if bytes == 0 {
                    return Ok(());
                }
                let Some(size) = self.check_block(segment, self.next.1)? else { break };
                self.next.1 += size;
                bytes = bytes.saturating_sub(size);
            }
        }
        self.next = (0, 0);
        Ok(())
    }

    /// Checks that at least one copy of the header is intact, which is all that a startup needs.
    fn check_header(&self, segment: &SegmentUse) -> Result<(), LogFault> {
        let check_copy = |offset| {
            let mut page = [0; PAGE_BYTES];
            self.read(segment, &mut page, offset)?;
            match SegmentHeader::decode(&page, offset) {
                HeaderCopy::Valid(header) if header.salt == segment.salt => Ok(()),
                _ => Err(self.overwritten(segment, 0)),
            }
        };
        let checked = check_copy(0).or_else(|_| check_copy(PAGE_BYTES as u64));
        self.unless_compacted(segment, checked).map(drop)
    }

    /// Returns the size of the block at `offset`, or `None` if its segment has left the log.
    fn check_block(&self, segment: &SegmentUse, offset: u64) -> Result<Option<u64>, LogFault> {
        let check = || {
            let mut block = vec![0; PAGE_BYTES];
            self.read(segment, &mut block, offset)?;
            let header = match BlockHeader::decode(&block, offset) {
                Some((header, _)) if header.salt == segment.salt => header,
                None if BlockHeader::resembles_block(&block, segment.segment_seq, segment.salt) => {
                    return Err(self.corrupt(segment, offset, "the block's header is invalid"));
                }
                _ => return Err(self.overwritten(segment, offset)),
            };
            block.resize(header.bytes() as usize, 0);
            self.read(segment, &mut block[PAGE_BYTES..], offset + PAGE_BYTES as u64)?;
            match header.decode_body(block) {
                Some(_) => Ok(header.bytes()),
                None => Err(self.corrupt(segment, offset, "body checksum mismatch")),
            }
        };
        self.unless_compacted(segment, check())
    }

    /// Ignores a fault in a segment that has left the log, because its file may have been recycled.
    fn unless_compacted<T>(
        &self,
        segment: &SegmentUse,
        result: Result<T, LogFault>,
    ) -> Result<Option<T>, LogFault> {
        match result {
            // The file may already hold another segment.
            Err(_) if !self.reader.is_current(segment) => Ok(None),
            result => result.map(Some),
        }
    }

    fn read(&self, segment: &SegmentUse, buffer: &mut [u8], offset: u64) -> Result<(), LogFault> {
        match segment.file.file.read_at(buffer, offset) {
            Ok(count) if count == buffer.len() => Ok(()),
            Ok(_) => Err(self.overwritten(segment, offset)),
            Err(error) => Err(self.corrupt(segment, offset, &error.to_string())),
        }
    }

    fn overwritten(&self, segment: &SegmentUse, offset: u64) -> LogFault {
        let file = self.reader.shared.disk.path(&segment_name(segment.file.number));
        let file = file.display();
        LogFault::Overwritten(format!("{file} was overwritten or truncated at byte {offset}"))
    }

    fn corrupt(&self, segment: &SegmentUse, offset: u64, what: &str) -> LogFault {
        let file = self.reader.shared.disk.path(&segment_name(segment.file.number));
        LogFault::Corrupt(ReadError::Corrupt { file, offset, what: what.into() }.to_string())
    }
}
