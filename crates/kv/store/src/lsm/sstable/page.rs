//! The format of an SSTable page: sorted entries with prefix compression.
//!
//! ```text
//! page:    entries | number of entries u32
//! entry:   shared length | rest length | value length | main revision | sub revision | weight |
//!          rest of the key | value
//! ```
//!
//! The six numbers of an entry are varints, and the last three are signed. A key consists of the
//! first `shared length` bytes of the previous key, followed by its rest:
//!
//! ```text
//! key            shared length   rest
//! /pods/api      0               /pods/api
//! /pods/web-1    6               web-1
//! /pods/web-2    10              2
//! ```
//!
//! A page is decoded once, when it is read. The cache holds the decoded form, which allows a binary
//! search.

use std::cmp::Ordering;
use std::ops::Range;

use super::PAGE_BYTES_MAX;
use crate::lsm::Revision;
use crate::lsm::varint::{put_signed, put_varint, take_signed, take_varint};

/// Minimum size of an encoded entry: one byte for each of its numbers.
const ENTRY_BYTES_MIN: usize = 6;

/// Upper bound for the size of the [`Header`] of a value-log entry. Every record is longer.
pub(super) const HEADER_BYTES_MAX: usize = 32;

/// The key of an SSTable entry. Keys sort by `bytes` first and then by `rev`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Key<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) rev: Revision,
}

/// Compares two slices, but does not pass an empty one to `memcmp`. The value log's keys are all
/// empty. With AVX-512, `memcmp` then takes hundreds of cycles for a masked load from an unmapped
/// address.
#[inline]
fn compare_bytes(left: &[u8], right: &[u8]) -> Ordering {
    if left.is_empty() || right.is_empty() { left.len().cmp(&right.len()) } else { left.cmp(right) }
}

impl Ord for Key<'_> {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        compare_bytes(self.bytes, other.bytes).then(self.rev.cmp(&other.rev))
    }
}

impl PartialOrd for Key<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// An entry of an SSTable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry<'a> {
    pub(crate) key: Key<'a>,
    /// A number that the SSTable can sum over any key range without visiting the entries.
    pub(crate) weight: i64,
    pub(crate) value: &'a [u8],
}

/// The numbers at the start of an encoded entry.
pub(super) struct Header {
    shared_bytes: usize,
    rest_bytes: usize,
    value_bytes: usize,
    pub(super) rev: Revision,
    weight: i64,
}

/// A decoded page. It has at least one entry, and the entries are sorted.
#[derive(Debug)]
pub(crate) struct Page {
    /// The encoded page, which contains the values.
    bytes: Vec<u8>,
    /// The whole keys. Consecutive entries with the same key bytes share one copy.
    keys: Vec<u8>,
    slots: Vec<Slot>,
}

/// Where the parts of one entry are.
#[derive(Debug)]
struct Slot {
    key: Range<u32>,
    value: Range<u32>,
    rev: Revision,
    /// Sum of the weights of this entry and all earlier entries in the page.
    weight_through: i64,
}

/// Collects the entries of a page that is being written.
#[derive(Debug, Default)]
pub(super) struct PageBuilder {
    bytes: Vec<u8>,
    len: usize,
    decoded_bytes: usize,
    last_key: Vec<u8>,
    last_rev: Revision,
    /// Sum of the weights of the entries so far.
    pub(super) weight: i64,
}

/// Returns the length of the longest common prefix.
pub(in crate::lsm) fn shared_bytes(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

impl Header {
    /// Removes a header from the start of `from`. Returns `None` if it is malformed.
    pub(super) fn take(from: &mut &[u8]) -> Option<Self> {
        Some(Self {
            shared_bytes: take_varint(from)? as usize,
            rest_bytes: take_varint(from)? as usize,
            value_bytes: take_varint(from)? as usize,
            rev: Revision {
                main: take_signed(from)?.cast_unsigned(),
                sub: take_signed(from)? as u32,
            },
            weight: take_signed(from)?,
        })
    }
}

impl Page {
    /// Decodes a page. Returns `None` if it is malformed.
    pub(super) fn parse(bytes: Vec<u8>) -> Option<Self> {
        let (entries, len) = bytes.split_last_chunk()?;
        let len = u32::from_le_bytes(*len) as usize;
        if !(1..=entries.len() / ENTRY_BYTES_MIN).contains(&len) {
            return None;
        }

        let mut from = entries;
        let mut keys = Vec::new();
        let mut slots: Vec<Slot> = Vec::with_capacity(len);
        let (mut key, mut weight_through) = (0..0, 0_i64);
        for _ in 0..len {
            let header = Header::take(&mut from)?;
            let rest = from.split_off(..header.rest_bytes)?;
            let value_start = (entries.len() - from.len()) as u32;
            let value = from.split_off(..header.value_bytes)?;

            let previous_rest: &[u8] = keys[key.clone()].get(header.shared_bytes..)?;
            let order = compare_bytes(previous_rest, rest);
            if let Some(previous) = slots.last()
                && order.then(previous.rev.cmp(&header.rev)).is_ge()
            {
                return None;
            }
            if order.is_ne() {
                let start = keys.len();
                keys.extend_from_within(key.start..key.start + header.shared_bytes);
                keys.extend_from_slice(rest);
                key = start..keys.len();
            }
            // Shared prefixes could otherwise expand a small corrupt page without limit.
            if keys.len() > PAGE_BYTES_MAX as usize {
                return None;
            }

            weight_through = weight_through.wrapping_add(header.weight);
            slots.push(Slot {
                key: key.start as u32..key.end as u32,
                value: value_start..value_start + value.len() as u32,
                rev: header.rev,
                weight_through,
            });
        }
        keys.shrink_to_fit();
        from.is_empty().then_some(Self { bytes, keys, slots })
    }

    /// Returns the memory that the page occupies, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        (self.bytes.capacity() + self.keys.len() + size_of_val(&self.slots[..])) as u64
    }

    pub(super) const fn len(&self) -> usize {
        self.slots.len()
    }

    fn key_in(&self, slot: &Slot) -> Key<'_> {
        Key { bytes: &self.keys[slot.key.start as usize..slot.key.end as usize], rev: slot.rev }
    }

    pub(super) fn key(&self, at: usize) -> Key<'_> {
        self.key_in(&self.slots[at])
    }

    pub(super) fn entry(&self, at: usize) -> Entry<'_> {
        let slot = &self.slots[at];
        Entry {
            key: self.key_in(slot),
            weight: slot.weight_through.wrapping_sub(self.weight_before(at)),
            value: &self.bytes[slot.value.start as usize..slot.value.end as usize],
        }
    }

    /// Returns the position of the first entry whose key is at or after `key`, searching from
    /// position `from`. Returns the number of entries if there is no such entry.
    pub(super) fn find(&self, key: Key<'_>, from: usize) -> usize {
        from + self.slots[from..].partition_point(|slot| self.key_in(slot) < key)
    }

    /// Returns the sum of the weights of the entries before position `end`.
    pub(super) fn weight_before(&self, end: usize) -> i64 {
        if end == 0 { 0 } else { self.slots[end - 1].weight_through }
    }
}

impl Entry<'_> {
    /// Returns roughly how much memory the entry takes in a decoded page, in bytes.
    pub(super) const fn decoded_bytes(&self) -> usize {
        size_of::<Slot>() + self.key.bytes.len() + self.value.len()
    }
}

impl PageBuilder {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn encoded_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(super) const fn decoded_bytes(&self) -> usize {
        self.decoded_bytes
    }

    pub(super) fn push(&mut self, entry: Entry<'_>) {
        let Entry { key, weight, value } = entry;
        let shared = shared_bytes(&self.last_key, key.bytes);
        let rest = &key.bytes[shared..];
        for length in [shared, rest.len(), value.len()] {
            put_varint(&mut self.bytes, length as u64);
        }
        // The index stores revisions with all bits inverted. As signed numbers, they are short too.
        put_signed(&mut self.bytes, key.rev.main.cast_signed());
        put_signed(&mut self.bytes, key.rev.sub.cast_signed().into());
        put_signed(&mut self.bytes, weight);
        self.bytes.extend_from_slice(rest);
        self.bytes.extend_from_slice(value);

        self.len += 1;
        self.decoded_bytes += entry.decoded_bytes();
        self.weight = self.weight.wrapping_add(weight);
        self.last_key.truncate(shared);
        self.last_key.extend_from_slice(rest);
        self.last_rev = key.rev;
    }

    /// Returns the key of the last entry.
    pub(super) fn last_key(&self) -> Key<'_> {
        assert!(self.len > 0, "an empty page has no last key");
        Key { bytes: &self.last_key, rev: self.last_rev }
    }

    /// Appends the entry count, and returns the encoded page. Call [`Self::clear`] before pushing
    /// again. Until then, [`Self::last_key`] still works.
    pub(super) fn finish(&mut self) -> &[u8] {
        assert!(self.len > 0, "an empty page could not be read back");
        self.bytes.extend_from_slice(&(self.len as u32).to_le_bytes());
        &self.bytes
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.last_key.clear();
        (self.len, self.decoded_bytes, self.weight) = (0, 0, 0);
    }
}
