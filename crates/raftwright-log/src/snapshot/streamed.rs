//! A long file that is written from beginning to end. Unless it is read soon, it bypasses the page cache,
//! because copying the bytes there would be most of the work.

use std::io;
use std::sync::Arc;

use super::section::SECTION_BYTES_MAX;
use super::state_file::Writing;
use crate::disk::{ALIGNMENT, DiskFile};

/// Size of the buffer in bytes: a section, the rest of the one before it, and room to align both.
const BUFFER_BYTES: usize = SECTION_BYTES_MAX + 4 * ALIGNMENT;

/// A file that is written from beginning to end in aligned blocks, so that the page cache is not
/// needed.
#[derive(Debug)]
pub(super) struct StreamedFile {
    file: Arc<dyn DiskFile>,
    writing: Writing,
    /// Bytes to write next. They begin at `begin`, where memory is aligned.
    buffer: Vec<u8>,
    begin: usize,
    /// Offset of these bytes in the file, which is aligned too.
    offset: u64,
}

impl StreamedFile {
    pub(super) fn new(file: Arc<dyn DiskFile>, writing: Writing) -> Self {
        let mut buffer: Vec<u8> = Vec::with_capacity(BUFFER_BYTES);
        let begin = buffer.as_ptr().align_offset(ALIGNMENT).min(ALIGNMENT);
        buffer.resize(begin, 0);
        Self { file, writing, buffer, begin, offset: 0 }
    }

    /// Adds bytes to the write buffer of a snapshot file. Adding more than one section at once
    /// loses the alignment.
    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Adds any number of bytes, and writes the buffer whenever it is full.
    pub(super) fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let room = SECTION_BYTES_MAX - (self.buffer.len() - self.begin);
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            self.add(now);
            bytes = later;
            if now.len() == room {
                self.write()?;
            }
        }
        Ok(())
    }

    /// Returns the last `many` buffered bytes of a snapshot file, to change them. None of them may
    /// have been written yet.
    pub(super) fn last_mut(&mut self, many: usize) -> &mut [u8] {
        let from = self.buffer.len() - many;
        &mut self.buffer[from..]
    }

    /// Writes the buffered bytes to the snapshot file, except a rest that does not fill a block of
    /// the disk.
    pub(super) fn write(&mut self) -> io::Result<()> {
        let rest = (self.buffer.len() - self.begin) % ALIGNMENT;
        let end = self.buffer.len() - rest;
        let whole = &self.buffer[self.begin..end];
        if whole.is_empty() {
            return Ok(());
        }
        match self.writing {
            Writing::Uncached => self.file.write_bypassing_cache(whole, self.offset, false)?,
            Writing::Background => self.file.write_bypassing_cache(whole, self.offset, true)?,
            Writing::Cached => {
                self.file.write_at(&[whole], self.offset)?;
                // One large sync at the end would delay the syncs of the log.
                if whole.len() == SECTION_BYTES_MAX {
                    self.file.sync_data()?;
                }
            }
        }
        self.offset += whole.len() as u64;
        self.buffer.copy_within(end.., self.begin);
        self.buffer.truncate(self.begin + rest);
        Ok(())
    }

    /// Writes the last buffered bytes and makes the snapshot file durable, but not its name.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.write()?;
        self.file.write_at(&[&self.buffer[self.begin..]], self.offset)?;
        self.file.sync_all()
    }
}
