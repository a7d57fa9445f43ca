//! Keeps the newest log entries in memory, in encoded form.
//!
//! An entry is sent to followers, written to disk and applied. To avoid a copy for each of these
//! steps, its bytes are stored once and shared by reference.
//!
//! The entries are stored in *pieces*. A piece is a reference-counted buffer with consecutive
//! encoded entries. A follower stores each received batch as one piece. A leader appends its own
//! entries to the *open* piece, which is frozen when its bytes are first shared:
//!
//! ```text
//! append 7, 8, 9    pieces: [4 5 6]            open: [7 8 9]
//! slice(7, 9)       pieces: [4 5 6] [7 8 9]    open: []        returns one slice
//! slice(5, 8)       returns two slices: [5 6] and [7 8]
//! ```
//!
//! Consecutive small pieces are copied into a single piece when they add up to 64 KiB. A lagging
//! follower can then be served with few slices, and a small entry does not keep a large receive
//! buffer alive.

use std::collections::VecDeque;
use std::ops::Deref;

use bytes::{Bytes, BytesMut};
use raftwright_core::{Index, Term};

use crate::format::entry::{self, Entry, Kind};

/// Size of an allocation for the open piece, in bytes. An entry that is larger gets an allocation
/// of its own size.
const OPEN_PIECE_BYTES: usize = 256 * 1024;
/// Pieces smaller than this many bytes count as small, and are eventually joined.
const SMALL_PIECE_BYTES: usize = 16 * 1024;
/// Consecutive small pieces are joined when they add up to this many bytes.
const JOIN_BYTES: usize = 64 * 1024;

/// The newest log entries in memory, in encoded form. It holds the indexes from [`Self::first`] up
/// to, but not including, [`Self::next`].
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

/// Consecutive encoded entries in one buffer. The buffer is shared only after it is frozen.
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

    /// Returns the index of the oldest entry in the buffer, or [`Self::next`] if the buffer is
    /// empty.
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
            // Growing the open piece would copy it, so start a new one. The new piece may reuse the
            // memory of earlier pieces that are no longer referenced.
            self.close_open_piece();
            self.open.bytes.reserve(length.max(OPEN_PIECE_BYTES));
        }
        let start = self.open.bytes.len();
        self.open.starts.push(offset_as_u32(start));
        entry::encode_entry_into(&mut self.open.bytes, index, term, kind, parts);
        self.bytes += (self.open.bytes.len() - start) as u64;
        index
    }

    /// Appends entries that are already encoded. `entries` must have been decoded from exactly
    /// `bytes`.
    ///
    /// # Panics
    /// If the first entry does not have the index [`Self::next`], or if the length of `bytes` does
    /// not match the entries. Either is a bug in the caller that would otherwise make the log
    /// diverge silently.
    pub fn append_encoded(&mut self, entries: &[Entry], bytes: Bytes) {
        let Some(head) = entries.first() else {
            assert!(bytes.is_empty(), "encoded bytes were passed without their entries");
            return;
        };
        assert_eq!(head.index, self.next(), "the first entry must have the buffer's next index");
        self.close_open_piece();
        let mut starts = Vec::with_capacity(entries.len());
        let mut at = 0;
        for entry in entries {
            starts.push(offset_as_u32(at));
            at += entry::encoded_len(entry.payload.len());
        }
        assert_eq!(at, bytes.len(), "the encoded length must match the entries");
        let first = head.index;
        self.bytes += at as u64;
        self.open.first = Index(first.0 + entries.len() as u64);
        self.push_piece(Piece { first, starts, bytes });
    }

    /// Removes all entries with an index of `from` or higher. The next appended entry then gets the
    /// index `from`, even if `from` is below the oldest entry in the buffer. Does nothing if `from`
    /// is beyond the last entry.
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

    /// Removes all entries with an index lower than `below`, to free memory. Slices that were
    /// returned earlier stay valid.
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

    /// Returns the encoded entries `first..=last` as a few shared slices, without copying. Returns
    /// `None` if any of these entries is not in the buffer.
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

    /// Returns the entries from `first` up to at most `last`. It stops early at the end of the
    /// piece of memory that contains `first`, so call it again for the rest. Checksums are not
    /// verified, because that was done when the entries arrived.
    pub fn read(&mut self, first: Index, last: Index) -> impl Iterator<Item = Entry> {
        if last >= self.open.first {
            self.close_open_piece();
        }
        let at = self.pieces.partition_point(|piece| piece.end() <= first);
        let piece = self.pieces.get(at).filter(|_| first >= self.first && first <= last);
        let bytes = piece.map_or_else(Bytes::new, |piece| piece.range(first, last));
        entry::split_checked_entries(bytes)
    }

    /// Freezes the open piece so that its bytes can be shared, and starts a new, empty one.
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

    /// Appends a frozen piece. Joins the small pieces at the end if they add up to [`JOIN_BYTES`].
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

    /// Returns the byte offset of the entry `index` in this piece. For an index after the last
    /// entry, returns the length of the piece.
    fn offset_of_entry(&self, index: Index) -> usize {
        let position = usize::try_from(index.0.saturating_sub(self.first.0)).unwrap_or(usize::MAX);
        self.starts.get(position).map_or(self.bytes.len(), |start| *start as usize)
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

    /// Removes the entries with an index lower than `below`, and returns their size in bytes.
    fn evict_below(&mut self, below: Index) -> u64 {
        if below <= self.first {
            return 0;
        }
        let evicted = self.offset_of_entry(below);
        self.starts.retain(|start| *start as usize >= evicted);
        for start in &mut self.starts {
            *start -= offset_as_u32(evicted);
        }
        self.bytes = self.bytes.slice(evicted..);
        self.first = below;
        evicted as u64
    }
}

/// Converts the offset of an entry in its piece to `u32`. Pieces are far smaller than 4 GiB.
fn offset_as_u32(at: usize) -> u32 {
    u32::try_from(at).expect("a piece is far smaller than 4 GiB")
}
