//! Reads and writes the numbers and byte strings of which a snapshot consists.

use std::io::{self, Read, Write};

/// Writes a byte string, preceded by its length.
pub(crate) fn write_piece(to: &mut dyn Write, piece: &[u8]) -> io::Result<()> {
    to.write_all(&(piece.len() as u32).to_le_bytes())?;
    to.write_all(piece)
}

/// Creates the error for data that is damaged or not a snapshot of the store.
pub(crate) fn damage_error(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the store's snapshot is damaged: {what}"))
}

/// Reader for a snapshot of the store. It allocates memory for bytes that arrive, not for a claimed
/// length, and uses one buffer for all byte strings.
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

    pub(crate) fn piece(&mut self) -> io::Result<&[u8]> {
        let length = u32::from_le_bytes(self.array()?);
        self.buffer.clear();
        self.input.by_ref().take(length.into()).read_to_end(&mut self.buffer)?;
        if self.buffer.len() as u64 != u64::from(length) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(&self.buffer)
    }

    pub(crate) fn end(&mut self) -> io::Result<()> {
        match self.input.read(&mut [0])? {
            0 => Ok(()),
            _ => Err(damage_error("something follows its end")),
        }
    }
}
