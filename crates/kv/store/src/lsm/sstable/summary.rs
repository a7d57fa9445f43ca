//! Summaries of the index entries below a page pointer. They let a search skip the pages that
//! cannot contain what it is looking for.

use crate::lsm::varint::{put_varint, take_varint};

/// Describes some index entries: those below a pointer, or those that a search is looking for.
///
/// ```text
/// oldest revision varint | newest revision varint | has a lease u8
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) oldest: u64,
    pub(crate) newest: u64,
    /// Whether any of the entries has a lease. A search that sets this looks only for such entries.
    pub(crate) has_lease: bool,
}

impl Summary {
    /// The summary of no entries.
    pub(in crate::lsm) const EMPTY: Self = Self { oldest: u64::MAX, newest: 0, has_lease: false };

    /// A search for all entries.
    pub(crate) const ANY: Self = Self::of_revisions(0, u64::MAX);

    /// Returns a search for the entries of the revisions `oldest..=newest`.
    pub(crate) const fn of_revisions(oldest: u64, newest: u64) -> Self {
        Self { oldest, newest, has_lease: false }
    }

    pub(in crate::lsm) fn add(&mut self, other: Self) {
        self.oldest = self.oldest.min(other.oldest);
        self.newest = self.newest.max(other.newest);
        self.has_lease |= other.has_lease;
    }

    /// Returns `false` if none of the summarized entries can be `wanted`.
    pub(in crate::lsm) const fn may_contain(self, wanted: Self) -> bool {
        self.oldest <= wanted.newest
            && wanted.oldest <= self.newest
            && (self.has_lease || !wanted.has_lease)
    }

    pub(in crate::lsm) fn encode(self, to: &mut Vec<u8>) {
        put_varint(to, self.oldest);
        put_varint(to, self.newest);
        to.push(self.has_lease.into());
    }

    pub(in crate::lsm) fn decode(from: &mut &[u8]) -> Option<Self> {
        Some(Self {
            oldest: take_varint(from)?,
            newest: take_varint(from)?,
            has_lease: *from.split_off_first()? != 0,
        })
    }
}
