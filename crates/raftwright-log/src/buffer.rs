//! The tail of the log in memory. Each entry's bytes are stored once and shared by reference with
//! the code that sends, writes or applies them.
//!
//! A *piece* is a run of encoded entries in one ref-counted buffer. Own appends collect in an open
//! piece, which the next `slice` closes, so that a batch is sent as one slice. Consecutive small
//! pieces are copied into one when they reach 64 KiB: a peer that lags then gets few slices, and a
//! few bytes do not keep a large receive buffer in memory.

use std::collections::VecDeque;
use std::ops::Deref;

use bytes::{Bytes, BytesMut};
use raftwright_core::{Index, Term};

use crate::format::entry::{self, Entry, Kind};

/// Smallest allocation for own appends, in bytes; only a larger entry gets more.
const OPEN_PIECE_BYTES: usize = 256 * 1024;
/// Size below which a piece is small, in bytes: small pieces are joined.
const SMALL_PIECE_BYTES: usize = 16 * 1024;
/// Total size at which small pieces are joined, in bytes.
const JOIN_BYTES: usize = 64 * 1024;

/// The newest entries of the log in memory, in encoded form: from index `first` to before `next`.
#[derive(Debug)]
pub struct LogBuffer {
    pieces: VecDeque<Piece>,
    /// The piece to which a leader appends its own new entries.
    open: Piece<BytesMut>,
    first: Index,
    bytes: u64,
    /// Total size of the small pieces at the end, in bytes.
    small_tail_bytes: usize,
}

/// Consecutive encoded entries in one buffer, which is shared once it does not change any more.
#[derive(Clone, Debug)]
struct Piece<B = Bytes> {
    first: Index,
    /// Offset of each entry in `bytes`.
    starts: Vec<u32>,
    bytes: B,
}

impl LogBuffer {
    /// Creates an empty log buffer whose first entry will have the index `next`.
    #[must_use]
    pub fn new(next: Index) -> Self {
        let open = Piece { first: next, starts: Vec::new(), bytes: BytesMut::new() };
        Self { pieces: VecDeque::new(), open, first: next, bytes: 0, small_tail_bytes: 0 }
    }

    /// Returns the index of the oldest entry in the log buffer; if it is empty, the next index.
    #[must_use]
    pub fn first(&self) -> Index {
        self.first
    }

    /// Returns the index that the next entry appended to the log buffer will get.
    #[must_use]
    pub fn next(&self) -> Index {
        self.open.end()
    }

    /// Returns the encoded size of all entries in the log buffer, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends a new entry to the log buffer and returns its index. The payload is the
    /// concatenation of `parts`.
    pub fn append(&mut self, term: Term, kind: Kind, parts: &[&[u8]]) -> Index {
        let index = self.next();
        let length = entry::encoded_len(parts.iter().map(|part| part.len()).sum());
        if self.open.bytes.capacity() - self.open.bytes.len() < length {
            // Growing a piece would copy it. Closing an empty piece costs nothing, and the new one
            // may reuse the memory of earlier pieces that are no longer referenced.
            self.close_open_piece();
            self.open.bytes.reserve(length.max(OPEN_PIECE_BYTES));
        }
        let start = self.open.bytes.len();
        self.open.starts.push(offset_as_u32(start));
        entry::encode_entry_into(&mut self.open.bytes, index, term, kind, parts);
        self.bytes += (self.open.bytes.len() - start) as u64;
        index
    }

    /// Appends entries that were decoded from exactly these bytes.
    ///
    /// # Panics
    /// If the entries do not continue the buffer, or `bytes` are not their encoding: a broken
    /// invariant of the caller, whose log would diverge silently.
    pub fn append_encoded(&mut self, entries: &[Entry], bytes: Bytes) {
        let Some(head) = entries.first() else {
            assert!(bytes.is_empty(), "bytes without entries");
            return;
        };
        assert_eq!(head.index, self.next(), "entries must continue the buffer");
        self.close_open_piece();
        let mut starts = Vec::with_capacity(entries.len());
        let mut at = 0;
        for entry in entries {
            starts.push(offset_as_u32(at));
            at += entry::encoded_len(entry.payload.len());
        }
        assert_eq!(at, bytes.len(), "the bytes must be those of the entries");
        let first = head.index;
        self.bytes += at as u64;
        self.open.first = Index(first.0 + entries.len() as u64);
        self.push_piece(Piece { first, starts, bytes });
    }

    /// Removes all entries at and above the index `from` from the log buffer. The next entry then
    /// gets this index, even if it is below the oldest entry in the buffer.
    pub fn truncate_from(&mut self, from: Index) {
        if from >= self.next() {
            return;
        }
        self.close_open_piece();
        self.first = self.first.min(from);
        while self.pieces.back().is_some_and(|piece| piece.first >= from) {
            self.pieces.pop_back();
        }
        if let Some(piece) = self.pieces.back_mut() {
            piece.truncate_from(from);
        }
        self.open.first = from;
        self.bytes = self.pieces.iter().map(|piece| piece.bytes.len() as u64).sum();
        self.small_tail_bytes = 0;
    }

    /// Removes all entries below the index `below` from the log buffer, to free memory. Slices that
    /// were returned earlier stay valid.
    pub fn evict_below(&mut self, below: Index) {
        if below <= self.first {
            return;
        }
        if below > self.open.first {
            self.close_open_piece();
        }
        self.first = below.min(self.next());
        while let Some(piece) = self.pieces.pop_front_if(|piece| piece.end() <= self.first) {
            self.bytes -= piece.bytes.len() as u64;
        }
        if let Some(piece) = self.pieces.front_mut() {
            self.bytes -= piece.evict_below(self.first);
        } else {
            self.small_tail_bytes = 0;
        }
    }

    /// Returns the encoded bytes of the entries `first` to `last` in a few shared slices, without
    /// copying. Returns `None` if some of them are not in memory.
    pub fn slice(&mut self, first: Index, last: Index) -> Option<Vec<Bytes>> {
        if last < first {
            return Some(Vec::new());
        }
        if first < self.first || last >= self.next() {
            return None;
        }
        if last >= self.open.first {
            self.close_open_piece();
        }
        let begin = self.pieces.partition_point(|piece| piece.end() <= first);
        let pieces = self.pieces.range(begin..).take_while(|piece| piece.first <= last);
        Some(pieces.map(|piece| piece.range(first, last)).collect())
    }

    /// Returns the entry `index`, or `None` if it is not in the log buffer.
    #[must_use]
    pub fn get(&self, index: Index) -> Option<Entry> {
        if index < self.first || index >= self.next() {
            return None;
        }
        let bytes = if index >= self.open.first {
            let [start, end] = [index, index.next()].map(|at| self.open.offset_of_entry(at));
            Bytes::copy_from_slice(self.open.bytes.get(start..end)?)
        } else {
            let at = self.pieces.partition_point(|piece| piece.end() <= index);
            self.pieces.get(at)?.range(index, index)
        };
        entry::decode_first_entry(&bytes)
    }

    /// Returns entries of the log buffer from `first` up to `last`, as many as are in one
    /// contiguous buffer. Checksums are not verified again: entries were checked on arrival.
    pub fn read(&mut self, first: Index, last: Index) -> impl Iterator<Item = Entry> {
        if last >= self.open.first {
            self.close_open_piece();
        }
        let at = self.pieces.partition_point(|piece| piece.end() <= first);
        let piece = self.pieces.get(at).filter(|_| first >= self.first && first <= last);
        let bytes = piece.map_or_else(Bytes::new, |piece| piece.range(first, last));
        entry::split_checked_entries(bytes)
    }

    /// Closes the buffer to which new entries are appended, so that its bytes can be shared.
    fn close_open_piece(&mut self) {
        if self.open.starts.is_empty() {
            return;
        }
        let next = self.next();
        let piece = Piece {
            first: self.open.first,
            starts: std::mem::take(&mut self.open.starts),
            bytes: self.open.bytes.split().freeze(),
        };
        self.open.first = next;
        self.push_piece(piece);
    }

    /// Adds a closed buffer of encoded entries. Joins the last small ones once they are large
    /// enough together.
    fn push_piece(&mut self, piece: Piece) {
        let length = piece.bytes.len();
        self.pieces.push_back(piece);
        if length >= SMALL_PIECE_BYTES {
            self.small_tail_bytes = 0;
            return;
        }
        self.small_tail_bytes += length;
        if self.small_tail_bytes < JOIN_BYTES {
            return;
        }
        self.small_tail_bytes = 0;
        let small = self.pieces.iter().rev().take_while(|p| p.bytes.len() < SMALL_PIECE_BYTES);
        let begin = self.pieces.len() - small.count();
        let Some(first) = self.pieces.get(begin).map(|piece| piece.first) else { return };
        let mut starts = Vec::new();
        let mut bytes = BytesMut::with_capacity(JOIN_BYTES + SMALL_PIECE_BYTES);
        for piece in self.pieces.drain(begin..) {
            let base = offset_as_u32(bytes.len());
            starts.extend(piece.starts.iter().map(|start| base + start));
            bytes.extend_from_slice(&piece.bytes);
        }
        self.pieces.push_back(Piece { first, starts, bytes: bytes.freeze() });
    }
}

impl<B: Deref<Target = [u8]>> Piece<B> {
    fn end(&self) -> Index {
        Index(self.first.0 + self.starts.len() as u64)
    }

    /// Returns the byte offset of the entry `index` in this buffer of encoded entries; for the
    /// index after the last entry, the length of the buffer.
    fn offset_of_entry(&self, index: Index) -> usize {
        let place = usize::try_from(index.0.saturating_sub(self.first.0)).unwrap_or(usize::MAX);
        self.starts.get(place).map_or(self.bytes.len(), |start| *start as usize)
    }
}

impl Piece {
    fn range(&self, first: Index, last: Index) -> Bytes {
        self.bytes
            .slice(self.offset_of_entry(first.max(self.first))..self.offset_of_entry(last.next()))
    }

    fn truncate_from(&mut self, from: Index) {
        let keep = self.offset_of_entry(from);
        self.starts.retain(|start| (*start as usize) < keep);
        self.bytes.truncate(keep);
    }

    /// Removes the entries below the index `below` from this buffer of encoded entries, and returns
    /// their size in bytes.
    fn evict_below(&mut self, below: Index) -> u64 {
        if below <= self.first {
            return 0;
        }
        let drop = self.offset_of_entry(below);
        self.starts.retain(|start| *start as usize >= drop);
        for start in &mut self.starts {
            *start -= offset_as_u32(drop);
        }
        self.bytes = self.bytes.slice(drop..);
        self.first = below;
        drop as u64
    }
}

/// Converts the offset of an entry within its buffer to 32 bits. Buffers are far smaller than 4
/// GiB.
fn offset_as_u32(at: usize) -> u32 {
    u32::try_from(at).expect("a piece is far smaller than 4 GiB")
}
