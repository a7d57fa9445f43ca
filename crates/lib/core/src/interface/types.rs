//! Basic types of the Raft protocol: terms, log indexes, IDs and time.

use alloc::sync::Arc;
use core::fmt;
use core::ops::{Add, Sub};

use crate::interface::membership::Membership;

/// Upper bound for terms, indexes and IDs received from peers. It leaves enough headroom that
/// adding to them cannot overflow.
pub const NUMBER_MAX: u64 = 1 << 62;

/// ID of a member. The initial members have the IDs 1 to n, and later members have higher IDs. An
/// ID is never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct NodeId(pub u64);

/// A term, which is Raft's logical clock (paper, section 5.1). The term is zero before the first
/// election.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct Term(pub u64);

/// Position of an entry in the log. The first entry has index 1, and index 0 stands for the
/// position before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct Index(pub u64);

/// The index and term of a log entry, printed as `index@term`.
///
/// The pair identifies the entry: by the Log Matching property, two entries with the same index and
/// term are equal (paper, figure 3).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct LogId {
    /// Term of the entry.
    ///
    /// This field comes first so that the derived ordering compares terms before indexes. Comparing
    /// the last entries of two logs then tells which log is more up to date (paper, section 5.4.1).
    pub term: Term,
    /// Index of the entry.
    pub index: Index,
}

/// Sequence number of a disk write that the core requested. `Persisted(id)` confirms all writes up
/// to and including `id`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);

/// ID of a request for a membership change.
///
/// The client picks a random ID for each new request and repeats the ID when it retries, so that a
/// retry gets the original outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u128);

/// Point in time, in milliseconds since an origin that the caller chose. The core never reads a
/// clock: time is always an argument.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

/// A member's current term and vote (`currentTerm` and `votedFor` in figure 2 of the paper). Both
/// must be durable before the member sends its vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HardState {
    /// Latest term that this member has seen.
    pub term: Term,
    /// Candidate that received this member's vote in `term`.
    pub voted_for: Option<NodeId>,
}

/// Reason why the term of a log entry is not available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoTerm {
    /// The entry was removed by log compaction. A snapshot covers it.
    Compacted,
    /// The log ends before this index.
    Missing,
}

/// Metadata of a snapshot, without the state machine's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// Last entry that the snapshot covers.
    pub at: LogId,
    /// Log index of `membership`, or zero for the bootstrap configuration.
    pub membership_index: Index,
    /// The configuration in effect at `at`.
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

/// The kinds of log entry that the consensus algorithm distinguishes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// An empty entry, which every leader appends at the start of its term (paper, section 8).
    Noop,
    /// An entry whose contents are opaque to the core, such as a command for the state machine.
    Command,
    /// A cluster configuration. It takes effect as soon as it is in the log (thesis 4.1).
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

    /// Returns the index of the previous log entry, saturating at zero.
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
    /// Creates a log ID from an index and a term.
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
    /// Returns the milliseconds from `earlier` to `self`, saturating at zero.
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

/// `Deserialize` implementations that check ranges, because the values come from other processes.
#[cfg(feature = "serde")]
mod checked {
    use serde::de::{Deserialize, Deserializer, Error};

    use super::{Index, LogId, NUMBER_MAX, NodeId, Term};

    fn number<'de, D: Deserializer<'de>>(from: D, min: u64) -> Result<u64, D::Error> {
        let number = u64::deserialize(from)?;
        if !(min..NUMBER_MAX).contains(&number) {
            return Err(Error::custom(format_args!("number {number} is out of range")));
        }
        Ok(number)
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
            if (index.0 == 0) != (term.0 == 0) {
                return Err(Error::custom(format_args!(
                    "invalid log ID {index}@{term}: index and term must both be zero or both be \
                     positive"
                )));
            }
            Ok(Self { term, index })
        }
    }
}
