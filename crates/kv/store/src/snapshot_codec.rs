//! Reads and writes the integers and length-prefixed byte strings ("pieces") that make up a
//! snapshot.

use std::io::{self, Read, Write};

/// Writes a byte string, prefixed with its length as a little-endian `u32`.
pub(crate) fn write_piece(to: &mut dyn Write, piece: &[u8]) -> io::Result<()> {
    to.write_all(&(piece.len() as u32).to_le_bytes())?;
    to.write_all(piece)
}

/// Creates the error for data that is corrupt or is not a snapshot of the store.
pub(crate) fn corruption_error(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the store's snapshot is corrupt: {what}"))
}

/// Reads a snapshot of the store.
///
/// The reader allocates memory only for bytes that it has actually read, so a corrupt length cannot
/// cause a huge allocation. It reuses one buffer for all byte strings.
pub(crate) struct SnapshotReader<R> {
    input: R,
    buffer: Vec<u8>,
}

impl<R: Read> SnapshotReader<R> {
    pub(crate) const fn new(input: R) -> Self {
        Self { input, buffer: Vec::new() }
    }

    pub(crate) fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    pub(crate) fn u64(&mut self) -> io::Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a length-prefixed byte string.
    pub(crate) fn piece(&mut self) -> io::Result<&[u8]> {
        let length = u32::from_le_bytes(self.array()?);
        self.buffer.clear();
        self.input.by_ref().take(length.into()).read_to_end(&mut self.buffer)?;
        if self.buffer.len() as u64 != u64::from(length) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(&self.buffer)
    }

    /// Returns an error if any input is left.
    pub(crate) fn end(&mut self) -> io::Result<()> {
        match self.input.read(&mut [0])? {
            0 => Ok(()),
            _ => Err(corruption_error("unexpected data after the end")),
        }
    }
}
