//! A page of an SSTable: `entries | offset of each entry u32 | number of entries u32`.
//!
//! An entry is `length of the key u32 | main revision u64 | sub revision u32 | weight i64 | key | value`.
//! Numbers are little-endian.

use bytes::{Buf, BufMut};

use crate::lsm::Revision;

/// Bytes of an entry before its key.
const HEADER_BYTES: usize = 24;

/// The key of an entry in an SSTable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) rev: Revision,
}

/// An entry of an SSTable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry<'a> {
    pub(crate) key: Key<'a>,
    /// A number that the SSTable can sum for any range of keys without visiting them.
    pub(crate) weight: i64,
    pub(crate) value: &'a [u8],
}

/// Sorted entries. There is at least one, and all are within the bytes.
#[derive(Debug)]
pub(crate) struct Page {
    bytes: Vec<u8>,
    /// Offset of the list of offsets.
    offsets: usize,
    len: usize,
}

/// Collects the entries of a page.
#[derive(Debug, Default)]
pub(super) struct PageBuilder {
    bytes: Vec<u8>,
    offsets: Vec<u32>,
    pub(super) weight: i64,
}

impl Page {
    /// Returns `None` if the bytes are no page.
    pub(super) fn parse(bytes: Vec<u8>) -> Option<Self> {
        let len = u32::from_le_bytes(*bytes.last_chunk()?) as usize;
        let offsets = bytes.len().checked_sub(len.checked_add(1)?.checked_mul(4)?)?;
        let page = Self { bytes, offsets, len };
        let is_entry = |at| {
            let entry = page.bytes[..offsets].get(page.offset(at)..page.offset(at + 1));
            let header = entry.and_then(<[u8]>::split_first_chunk::<HEADER_BYTES>);
            header.is_some_and(|(header, rest)| (&header[..]).get_u32_le() as usize <= rest.len())
        };
        let is_sorted = || (0..len).map(|at| page.entry(at).key).is_sorted_by(|a, b| a < b);
        (len > 0 && (0..len).all(is_entry) && is_sorted()).then_some(page)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.capacity() as u64
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the offset of an entry, or the end of the last one.
    fn offset(&self, at: usize) -> usize {
        if at == self.len {
            return self.offsets;
        }
        (&self.bytes[self.offsets + 4 * at..]).get_u32_le() as usize
    }

    pub(super) fn entry(&self, at: usize) -> Entry<'_> {
        parse_entry(&self.bytes[self.offset(at)..self.offset(at + 1)])
    }

    /// Returns the position of the first entry from `from` on whose key is not below this one; the number of entries if
    /// there is none.
    pub(super) fn find(&self, key: Key<'_>, from: usize) -> usize {
        let (mut low, mut high) = (from, self.len);
        while low < high {
            let middle = low.midpoint(high);
            if self.entry(middle).key < key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Returns the sum of the weights before a position.
    pub(super) fn weight_before(&self, end: usize) -> i64 {
        (0..end).map(|at| self.entry(at).weight).fold(0, i64::wrapping_add)
    }
}

fn parse_entry(bytes: &[u8]) -> Entry<'_> {
    let (mut header, rest) = bytes.split_at(HEADER_BYTES);
    let (bytes, value) = rest.split_at(header.get_u32_le() as usize);
    let rev = Revision { main: header.get_u64_le(), sub: header.get_u32_le() };
    Entry { key: Key { bytes, rev }, weight: header.get_i64_le(), value }
}

impl PageBuilder {
    pub(super) const fn len(&self) -> usize {
        self.offsets.len()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes.len() + 4 * self.offsets.len()
    }

    pub(super) fn push(&mut self, Entry { key, weight, value }: Entry<'_>) {
        self.offsets.push(self.bytes.len() as u32);
        self.weight = self.weight.wrapping_add(weight);
        self.bytes.put_u32_le(key.bytes.len() as u32);
        self.bytes.put_u64_le(key.rev.main);
        self.bytes.put_u32_le(key.rev.sub);
        self.bytes.put_i64_le(weight);
        self.bytes.extend_from_slice(key.bytes);
        self.bytes.extend_from_slice(value);
    }

    /// Returns the key of the last entry, if there is one.
    pub(super) fn last_key(&self) -> Option<Key<'_>> {
        Some(parse_entry(&self.bytes[*self.offsets.last()? as usize..]).key)
    }

    /// Ends the page, and returns its bytes. Only [`Self::last_key`] and [`Self::clear`] may follow.
    pub(super) fn finish(&mut self) -> &[u8] {
        for offset in &self.offsets {
            self.bytes.put_u32_le(*offset);
        }
        self.bytes.put_u32_le(self.offsets.len() as u32);
        &self.bytes
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.offsets.clear();
        self.weight = 0;
    }
}
