//! The format of an SSTable page: sorted entries, followed by their offsets for binary search.
//!
//! ```text
//! page:    entries | offset of each entry u32 | number of entries u32
//! entry:   key length u32 | main revision u64 | sub revision u32 | weight i64 | key | value
//! ```
//!
//! All numbers are little-endian. A value has no length field, because it ends where the next entry
//! starts.

use bytes::{Buf, BufMut};

use crate::lsm::Revision;

/// Size in bytes of the fixed fields that precede an entry's key.
pub(super) const HEADER_BYTES: usize = 24;

/// The key of an SSTable entry. Keys sort by `bytes` first and then by `rev`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) rev: Revision,
}

/// An entry of an SSTable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry<'a> {
    pub(crate) key: Key<'a>,
    /// A number that the SSTable can sum over any key range without visiting the entries.
    pub(crate) weight: i64,
    pub(crate) value: &'a [u8],
}

/// A validated page: it has at least one entry, the entries are sorted, and all of them lie within
/// `bytes`.
#[derive(Debug)]
pub(crate) struct Page {
    bytes: Vec<u8>,
    /// Position in `bytes` at which the list of entry offsets starts.
    offsets: usize,
    /// Number of entries.
    len: usize,
}

/// Collects the entries of a page that is being written.
#[derive(Debug, Default)]
pub(super) struct PageBuilder {
    bytes: Vec<u8>,
    offsets: Vec<u32>,
    /// Sum of the weights of the entries so far.
    pub(super) weight: i64,
}

impl Page {
    /// Validates `bytes` as a page. Returns `None` if they are malformed.
    pub(super) fn parse(bytes: Vec<u8>) -> Option<Self> {
        let len = u32::from_le_bytes(*bytes.last_chunk()?) as usize;
        let offsets = bytes.len().checked_sub(len.checked_add(1)?.checked_mul(4)?)?;
        let page = Self { bytes, offsets, len };

        // Check the bounds of every entry first, because `entry` panics if they are wrong.
        for at in 0..len {
            let entry = page.bytes[..offsets].get(page.offset(at)..page.offset(at + 1))?;
            let (header, rest) = entry.split_first_chunk::<HEADER_BYTES>()?;
            let key_bytes = (&header[..]).get_u32_le() as usize;
            if key_bytes > rest.len() {
                return None;
            }
        }

        let is_sorted = (0..len).map(|at| page.entry(at).key).is_sorted_by(|a, b| a < b);
        (len > 0 && is_sorted).then_some(page)
    }

    /// Returns the memory that the page occupies, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.capacity() as u64
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the offset of the entry at position `at`. For `at == len`, returns the end of the
    /// last entry.
    fn offset(&self, at: usize) -> usize {
        if at == self.len {
            return self.offsets;
        }
        (&self.bytes[self.offsets + 4 * at..]).get_u32_le() as usize
    }

    pub(super) fn entry(&self, at: usize) -> Entry<'_> {
        parse_entry(&self.bytes[self.offset(at)..self.offset(at + 1)])
    }

    /// Returns the position of the first entry whose key is at or after `key`, searching from
    /// position `from`. Returns the number of entries if there is no such entry.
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

    /// Returns the sum of the weights of the entries before position `end`.
    pub(super) fn weight_before(&self, end: usize) -> i64 {
        (0..end).map(|at| self.entry(at).weight).fold(0, i64::wrapping_add)
    }
}

pub(super) fn parse_entry(bytes: &[u8]) -> Entry<'_> {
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

    /// Appends the offsets and the entry count, and returns the encoded page. Call [`Self::clear`]
    /// before pushing again. Until then, [`Self::last_key`] still works.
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
