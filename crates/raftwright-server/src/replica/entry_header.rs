//! Header of the log entries that clients' requests create.

use std::ops::Deref;

use raftwright_protocol::UserId;
use raftwright_protocol::payload::USER_COMMAND_HEADER_BYTES;

/// Bytes that precede a client's own bytes in a log entry, stored inline.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryHeader {
    bytes: [u8; USER_COMMAND_HEADER_BYTES],
    length: usize,
}

impl EntryHeader {
    /// Encodes the header of a log entry: an optional first byte and numbers, at most
    /// [`USER_COMMAND_HEADER_BYTES`] together.
    pub(super) fn new(first: Option<u8>, numbers: &[u64]) -> Self {
        let mut header = Self { bytes: [0; USER_COMMAND_HEADER_BYTES], length: 0 };
        let mut put = |part: &[u8]| {
            header.bytes[header.length..header.length + part.len()].copy_from_slice(part);
            header.length += part.len();
        };
        first.into_iter().for_each(|first| put(&[first]));
        numbers.iter().for_each(|number| put(&number.to_le_bytes()));
        header
    }

    /// Encodes the header of a command with its user.
    pub(super) fn with_user(numbers: [u64; 5], UserId(user): UserId) -> Self {
        let [session, sequence, lowest, time, date] = numbers;
        let halves = [user as u64, (user >> 64) as u64];
        Self::new(None, &[session, sequence, lowest, time, date, halves[0], halves[1]])
    }
}

impl Deref for EntryHeader {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}
