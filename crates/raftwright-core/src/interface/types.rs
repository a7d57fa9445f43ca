//! Basic types of the protocol: terms, indexes, identities, time.

use alloc::sync::Arc;
use core::fmt;
use core::ops::{Add, Sub};

use crate::interface::membership::Membership;

/// Upper bound of received terms, indexes and ids, so that adding to them cannot overflow.
pub const NUMBER_MAX: u64 = 1 << 62;

/// Id of a member. Initial members have the ids 1 to n, later members higher ones. An id is never
/// reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct NodeId(pub u64);

/// A term (paper, section 5.1): Raft's logical time. Zero is before the first election.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct Term(pub u64);

/// Position of an entry in the log. The first entry has index 1; zero is "before the log".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct Index(pub u64);

/// Identity of an entry: two entries with the same term and index are equal (Log Matching, paper,
/// figure 3). Printed as `index@term`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct LogId {
    /// Term of the entry. It is the first field, so that ordering two log ids orders two logs by
    /// how up-to-date they are (paper, section 5.4.1).
    pub term: Term,
    /// Index of the entry.
    pub index: Index,
}

/// Number of a disk write that the core requested. Write ids rise; `Persisted(t)` confirms every
/// write up to `t`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);

/// Id of a request for a membership change. The client chooses it at random and never reuses it, so
/// that a repeated request gets the first answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u128);

/// Point in time, in milliseconds since an origin that the caller chose. The core never reads a
/// clock: time is always an argument.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

/// Term and vote of a member, which must be durable before a vote is sent (paper, figure 2,
/// "persistent state").
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HardState {
    /// Latest term that this member has seen.
    pub term: Term,
    /// Candidate that received this member's vote in `term`.
    pub voted_for: Option<NodeId>,
}

/// Reason why the term of a log entry is not known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoTerm {
    /// The entry was compacted; a snapshot covers it.
    Compacted,
    /// The log ends before this index.
    Missing,
}

/// Metadata of a snapshot, without the state machine's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// Last entry that the snapshot covers.
    pub at: LogId,
    /// Index of the configuration's entry; zero for the initial members'.
    pub membership_index: Index,
    /// Configuration in force at `at`.
    pub membership: Arc<Membership>,
}

/// Term, size and kind of a log entry, without its payload.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct EntryMeta {
    /// Term of the leader that created the entry.
    pub term: Term,
    /// Encoded size in bytes, header included.
    pub size: u32,
    /// Kind of the entry.
    pub kind: EntryKind,
}

/// Kind of a log entry, as far as consensus treats it differently: no-op, command or configuration.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// Entry without content; the first entry of every leader (paper, section 8).
    Noop,
    /// Any other entry, such as a command for the state machine; its contents are opaque to the core.
    Command,
    /// Configuration; it takes effect as soon as it is in the log (thesis 4.1).
    Membership(Arc<Membership>),
}

impl Index {
    /// The highest index that a log can have.
    pub const MAX: Self = Self(NUMBER_MAX - 1);

    /// Returns the index of the next log entry.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Returns the index of the previous log entry; zero stays zero.
    #[must_use]
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl Term {
    /// Returns the term that follows this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl LogId {
    /// Creates a log id from an index and a term.
    #[must_use]
    pub const fn new(index: u64, term: u64) -> Self {
        Self { term: Term(term), index: Index(index) }
    }
}

impl Add<u64> for Time {
    type Output = Self;
    fn add(self, millis: u64) -> Self {
        Self(self.0.saturating_add(millis))
    }
}

impl Sub for Time {
    type Output = u64;
    /// Returns the milliseconds from `earlier` to `self`; zero if `earlier` is later.
    fn sub(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

impl fmt::Display for WriteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.0)
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Display for HardState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.voted_for {
            Some(id) => write!(f, "vote={id}@{}", self.term),
            None => write!(f, "vote=none@{}", self.term),
        }
    }
}

/// Deserialized values come from other processes, so their ranges are checked.
#[cfg(feature = "serde")]
mod checked {
    use serde::de::{Deserialize, Deserializer, Error};

    use super::{Index, LogId, NUMBER_MAX, NodeId, Term};

    fn number<'de, D: Deserializer<'de>>(from: D, min: u64) -> Result<u64, D::Error> {
        let number = Some(u64::deserialize(from)?).filter(|n| (min..NUMBER_MAX).contains(n));
        number.ok_or_else(|| Error::custom("a number out of range"))
    }

    impl<'de> Deserialize<'de> for NodeId {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            number(from, 1).map(Self)
        }
    }

    impl<'de> Deserialize<'de> for Term {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            number(from, 0).map(Self)
        }
    }

    impl<'de> Deserialize<'de> for Index {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            number(from, 0).map(Self)
        }
    }

    impl<'de> Deserialize<'de> for LogId {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            #[derive(serde::Deserialize)]
            struct Parts {
                term: Term,
                index: Index,
            }
            let Parts { term, index } = Parts::deserialize(from)?;
            let id = ((index.0 == 0) == (term.0 == 0)).then_some(Self { term, index });
            id.ok_or_else(|| Error::custom("an index without a term, or a term without an index"))
        }
    }
}
