//! The encoding of log entries. It is the same on disk, in memory and on the wire, so each entry is
//! encoded only once.
//!
//! ```text
//! payload length u32 | header crc u32 | index u64 | term u64 | payload crc u32 | kind u8 |
//! flags u8 | zero u16 | payload | zeros up to a multiple of 8
//! ```
//!
//! The header and the payload have separate checksums, so that the index and the length can be
//! trusted even if the payload is corrupt. Code that forwards entries must verify both checksums,
//! so that a bad disk read is never replicated to a follower.

use std::iter;

use bytes::{BufMut, Bytes, BytesMut};
use raftwright_core::{Index, NUMBER_MAX, Term};
use thiserror::Error;

use crate::format::le;

/// Size of an entry header in bytes.
pub const ENTRY_HEADER_BYTES: usize = 32;

/// Maximum size of a payload in bytes (1 GiB). It bounds the lengths that are read from disk or
/// from the network.
pub const ENTRY_PAYLOAD_BYTES_MAX: usize = 1 << 30;

/// The kind of a log entry, such as a command or a configuration. An entry of an unknown kind is
/// stored and replicated, but cannot be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Kind(pub u8);

impl Kind {
    /// The no-op entry with which a leader starts its term.
    pub const NOOP: Self = Self(0);
    /// Cluster configuration.
    pub const MEMBERSHIP: Self = Self(1);
    /// Command for the state machine, with the cluster time (the leader's replicated clock).
    pub const COMMAND: Self = Self(2);
    /// Start or end of a client session.
    pub const SESSION: Self = Self(3);
    /// Change of the cluster's format version.
    pub const FORMAT: Self = Self(4);
    /// Only the cluster time. It wakes up a state machine that is waiting for a deadline.
    pub const TIME: Self = Self(6);
    /// Command of a user other than root.
    pub const USER_COMMAND: Self = Self(7);
    /// Change of the users and roles.
    pub const ADMIN: Self = Self(8);
    /// Result of comparing the members' state hashes.
    pub const VERIFICATION: Self = Self(10);
    /// Data that members have published, such as their names.
    pub const MEMBER_DATA: Self = Self(11);
    /// Change of the continuous backup's replicated state.
    pub const BACKUP: Self = Self(12);
    /// Command with an idempotency key.
    pub const KEYED_COMMAND: Self = Self(13);
    /// Idempotency key of a command that the leader rejected, with the reason.
    pub const REJECTED_COMMAND: Self = Self(14);
    /// Command with the IP address of its client. It needs format version 4.
    pub const ADDRESSED_COMMAND: Self = Self(15);
    /// Increase of the revision after a restore or an accepted loss. It needs format version 5.
    pub const BUMP: Self = Self(16);
}

/// One entry of the log, with its payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Index in the log.
    pub index: Index,
    /// Term of the leader that created the entry.
    pub term: Term,
    /// Purpose of the entry.
    pub kind: Kind,
    /// Reserved bits: zero in this version, preserved when read.
    pub flags: u8,
    /// Contents.
    pub payload: Bytes,
}

/// Reason why bytes are not valid encoded log entries.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct EntryError(String);

impl EntryError {
    fn short(at: usize) -> Self {
        Self(format!("truncated entry at byte {at}"))
    }

    fn not_zero(at: usize, index: Index) -> Self {
        Self(format!("entry {index} at byte {at} has nonzero padding"))
    }

    fn not_contiguous(at: usize, expected: Index, found: Index) -> Self {
        Self(format!("found entry {found} where entry {expected} belongs, at byte {at}"))
    }
}

/// Returns the encoded size of a log entry whose payload has `payload` bytes.
#[must_use]
pub const fn encoded_len(payload: usize) -> usize {
    ENTRY_HEADER_BYTES + payload.next_multiple_of(8)
}

/// Encodes one log entry; its payload is the concatenation of `parts`.
#[must_use]
pub fn encode_entry(index: Index, term: Term, kind: Kind, parts: &[&[u8]]) -> Bytes {
    let mut out = BytesMut::new();
    encode_entry_into(&mut out, index, term, kind, parts);
    out.freeze()
}

/// Decodes consecutive log entries without copying their payloads. Verifies both checksums, the
/// lengths and the padding of each entry, and that indexes are consecutive and terms do not
/// decrease.
pub fn decode_entries(bytes: &Bytes) -> Result<Vec<Entry>, EntryError> {
    RawEntries::new(bytes).map(|raw| raw.map(|raw| raw.with_shared_payload(bytes))).collect()
}

/// Decodes the first entry in `bytes`. Returns `None` if `bytes` is empty or the entry is corrupt.
pub(crate) fn decode_first_entry(bytes: &Bytes) -> Option<Entry> {
    // The caller handles `None` as a malformed entry.
    Some(RawEntries::new(bytes).next()?.ok()?.with_shared_payload(bytes))
}

/// Decodes entries without verifying them. They must have been encoded or verified by this process
/// before.
pub(crate) fn split_checked_entries(bytes: Bytes) -> impl Iterator<Item = Entry> {
    let mut at = 0;
    iter::from_fn(move || {
        let header = bytes.get(at..at + ENTRY_HEADER_BYTES)?;
        let length = le::u32_at(header, 0) as usize;
        let payload_at = at + ENTRY_HEADER_BYTES;
        at += encoded_len(length);
        Some(Entry {
            index: Index(le::u64_at(header, 8)),
            term: Term(le::u64_at(header, 16)),
            kind: Kind(header[28]),
            flags: header[29],
            payload: bytes.slice(payload_at..payload_at + length),
        })
    })
}

pub(crate) fn encode_entry_into(
    out: &mut BytesMut,
    index: Index,
    term: Term,
    kind: Kind,
    parts: &[&[u8]],
) {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    assert!(length <= ENTRY_PAYLOAD_BYTES_MAX, "a payload of {length} bytes is too long to encode");
    let payload_crc = parts.iter().fold(0, |crc, part| crc32c::crc32c_append(crc, part));
    let mut header = [0; ENTRY_HEADER_BYTES];
    #[expect(clippy::cast_possible_truncation, reason = "at most ENTRY_PAYLOAD_BYTES_MAX")]
    le::put_u32(&mut header, 0, length as u32);
    le::put_u64(&mut header, 8, index.0);
    le::put_u64(&mut header, 16, term.0);
    le::put_u32(&mut header, 24, payload_crc);
    header[28] = kind.0;
    let header_crc = le::crc_without(&header, 4);
    le::put_u32(&mut header, 4, header_crc);

    out.reserve(encoded_len(length));
    out.put_slice(&header);
    for part in parts {
        out.put_slice(part);
    }
    out.put_bytes(0, length.next_multiple_of(8) - length);
}

/// Decoded header of a log entry whose checksum was verified.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryHeader {
    pub(crate) index: Index,
    pub(crate) term: Term,
    pub(crate) kind: Kind,
    pub(crate) flags: u8,
    pub(crate) encoded_len: usize,
}

/// A verified log entry whose payload is borrowed from the buffer that it was decoded from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RawEntry<'a> {
    pub(crate) head: EntryHeader,
    pub(crate) payload: &'a [u8],
    pub(crate) payload_at: usize,
}

impl RawEntry<'_> {
    /// Converts this into an [`Entry`] whose payload shares the memory of `bytes`, which must be
    /// the buffer that it was decoded from.
    pub(crate) fn with_shared_payload(&self, bytes: &Bytes) -> Entry {
        let payload = bytes.slice(self.payload_at..self.payload_at + self.payload.len());
        let EntryHeader { index, term, kind, flags, .. } = self.head;
        Entry { index, term, kind, flags, payload }
    }
}

/// An iterator that decodes and verifies consecutive log entries. It stops after the first error.
pub(crate) struct RawEntries<'a> {
    bytes: &'a [u8],
    at: usize,
    previous: Option<(Index, Term)>,
    failed: bool,
}

impl<'a> RawEntries<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0, previous: None, failed: false }
    }

    fn decode_next(&mut self) -> Result<RawEntry<'a>, EntryError> {
        let at = self.at;
        let head = decode_entry_header(self.bytes, at)?;
        let payload_length = le::u32_at(self.bytes, at) as usize;
        let payload_at = at + ENTRY_HEADER_BYTES;
        let index = head.index;
        let body = &self.bytes[payload_at..at + head.encoded_len];
        let (payload, padding) = body.split_at(payload_length);
        if crc32c::crc32c(payload) != le::u32_at(self.bytes, at + 24) {
            let what = format!("payload checksum mismatch in entry {index} at byte {at}");
            return Err(EntryError(what));
        }
        if padding.iter().any(|byte| *byte != 0) {
            return Err(EntryError::not_zero(at, index));
        }
        if let Some((last, term)) = self.previous {
            let expected = last.next();
            if index != expected {
                return Err(EntryError::not_contiguous(at, expected, index));
            }
            if head.term < term {
                return Err(EntryError(format!(
                    "the term decreases at entry {index}, at byte {at}"
                )));
            }
        }
        self.previous = Some((index, head.term));
        self.at += head.encoded_len;
        Ok(RawEntry { head, payload, payload_at })
    }
}

impl<'a> Iterator for RawEntries<'a> {
    type Item = Result<RawEntry<'a>, EntryError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed || self.at == self.bytes.len() {
            return None;
        }
        let next = self.decode_next();
        self.failed = next.is_err();
        Some(next)
    }
}

/// Decodes and verifies the header of the entry at offset `at`, and checks that `bytes` contains
/// the whole entry.
pub(crate) fn decode_entry_header(bytes: &[u8], at: usize) -> Result<EntryHeader, EntryError> {
    let rest = &bytes[at..];
    let Some(header) = rest.first_chunk::<ENTRY_HEADER_BYTES>() else {
        return Err(EntryError::short(at));
    };
    if le::crc_without(header, 4) != le::u32_at(header, 4) {
        return Err(EntryError(format!("entry header checksum mismatch at byte {at}")));
    }
    let index = Index(le::u64_at(header, 8));
    let length = le::u32_at(header, 0) as usize;
    if length > ENTRY_PAYLOAD_BYTES_MAX {
        let what = format!("entry {index} at byte {at} has an oversized payload of {length} bytes");
        return Err(EntryError(what));
    }
    if le::u16_at(header, 30) != 0 {
        return Err(EntryError::not_zero(at, index));
    }
    if index.0 == 0 {
        return Err(EntryError::not_contiguous(at, Index(1), index));
    }
    let term = Term(le::u64_at(header, 16));
    if index.0 >= NUMBER_MAX || term.0 >= NUMBER_MAX {
        let what = format!("index or term of entry {index}@{term} at byte {at} is out of range");
        return Err(EntryError(what));
    }
    if rest.len() < encoded_len(length) {
        return Err(EntryError::short(at));
    }
    let (kind, flags) = (Kind(header[28]), header[29]);
    Ok(EntryHeader { index, term, kind, flags, encoded_len: encoded_len(length) })
}
