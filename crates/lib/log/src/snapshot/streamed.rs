//! Writes large files sequentially, such as snapshots and state files. Unless the file will be read
//! soon, the writes bypass the page cache, because copying the data into the cache would be most of
//! the work.

use std::io;
use std::sync::Arc;

use super::section::SECTION_BYTES_MAX;
use super::state_file::Writing;
use crate::disk::{ALIGNMENT, DiskFile};

/// Capacity of the write buffer in bytes. It holds one section, the unwritten remainder of the
/// previous section, and padding for alignment.
const BUFFER_BYTES: usize = SECTION_BYTES_MAX + 4 * ALIGNMENT;

/// A file that is written sequentially in aligned chunks, as direct I/O requires.
#[derive(Debug)]
pub(super) struct StreamedFile {
    file: Arc<dyn DiskFile>,
    writing: Writing,
    /// The write buffer. Its data starts at the index `begin`, which is aligned in memory.
    buffer: Vec<u8>,
    begin: usize,
    /// File offset of the buffered data. It is always aligned.
    offset: u64,
}

impl StreamedFile {
    pub(super) fn new(file: Arc<dyn DiskFile>, writing: Writing) -> Self {
        let mut buffer: Vec<u8> = Vec::with_capacity(BUFFER_BYTES);
        let begin = buffer.as_ptr().align_offset(ALIGNMENT).min(ALIGNMENT);
        buffer.resize(begin, 0);
        Self { file, writing, buffer, begin, offset: 0 }
    }

    /// Makes the first write begin at `offset`, which must be aligned.
    pub(super) fn starting_at(self, offset: u64) -> Self {
        Self { offset, ..self }
    }

    pub(super) fn file(&self) -> Arc<dyn DiskFile> {
        Arc::clone(&self.file)
    }

    /// Adds bytes to the buffer without writing. If more than one section is added between two
    /// writes, the buffer is reallocated and loses its alignment.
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

    /// Returns the last `count` buffered bytes for modification. None of them may have been written
    /// yet.
    pub(super) fn last_mut(&mut self, count: usize) -> &mut [u8] {
        let from = self.buffer.len() - count;
        &mut self.buffer[from..]
    }

    /// Writes the buffered data to the file, except for a remainder smaller than [`ALIGNMENT`].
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
                if whole.len() == SECTION_BYTES_MAX {
                    self.file.write_back()?;
                }
            }
        }
        self.offset += whole.len() as u64;
        self.buffer.copy_within(end.., self.begin);
        self.buffer.truncate(self.begin + rest);
        Ok(())
    }

    /// Writes the remaining data and syncs the file. The caller must make its directory entry
    /// durable.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.write()?;
        self.file.write_at(&[&self.buffer[self.begin..]], self.offset)?;
        self.file.sync_all()
    }
}
