//! The queries with which `raft history`, `raft revert` and the console read the past, and their encoding.

use bytes::{BufMut, Bytes};

use crate::command::answer::{put_record, take_record};
use crate::command::codec::{Reader, put_list, put_piece};
use crate::command::rejection::StoreRejection;
use crate::command::txn::Keys;
use crate::dates::Moment;
use crate::lsm::Revision;
use crate::mvcc::Record;
use crate::reverts::{REVERTS_MAX, Revert};

/// Maximum number of records that one [`PastQuery::Records`] asks for.
pub const WANTED_MAX: usize = 2048;

/// The place of a change in the history: its revision, and its number within that revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub(crate) Revision);

/// The keys of a range that contain some text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    /// The range.
    pub keys: Keys,
    /// The text, which may be empty.
    pub contains: Bytes,
}

/// How far one member can look back for one user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The state is known as of this revision, and so are the records that later changes have replaced.
    pub reach: u64,
    /// All changes after this revision are known. It is `reach` or the revision before it.
    pub listed_after: u64,
    /// The history is compacted at this revision, so the index knows what later changes have replaced.
    pub compacted: u64,
    /// The current revision.
    pub newest: u64,
}

/// A request for the next page of changes, newest first.
///
/// Of the changes up to [`Bounds::listed_after`], it finds those that were current at the compaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangesQuery {
    /// The keys whose changes are wanted.
    pub selection: Selection,
    /// Only changes after this revision are wanted.
    pub after: u64,
    /// Only changes before this position are wanted.
    pub before: Position,
    /// Whether to include all old changes that are left, to find the records that later ones have replaced.
    pub finds_replaced: bool,
    /// Whether an earlier page has found that a scan is cheaper than a search of the index.
    pub scans: bool,
}

/// A record that is asked for by the position of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// The change's own record.
    Own(Position),
    /// The record that it has replaced, which is known only after [`Bounds::compacted`].
    Replaced(Position),
}

/// A question about the past.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PastQuery {
    /// Lists changes.
    Changes(ChangesQuery),
    /// Reads up to [`WANTED_MAX`] records of these keys.
    Records(Keys, Vec<Wanted>),
    /// Finds the revision that was the newest at a time.
    Moment {
        /// The time, in milliseconds since the Unix epoch.
        date_ms: u64,
        /// The client's current time.
        now_ms: u64,
    },
    /// Asks whether a lease exists.
    Lease(u64),
    /// Lists the recent reverts.
    Reverts,
    /// Asks only for the [`Bounds`].
    Bounds,
}

/// The response to a [`PastQuery`] of the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PastAnswer {
    /// A page of changes. It may be empty although more follow.
    Changes {
        /// The changes without their values, newest first.
        changes: Vec<(Position, Record)>,
        /// [`ChangesQuery::before`] and [`ChangesQuery::scans`] for the next page, if there is one.
        next: Option<(Position, bool)>,
    },
    /// The first of the wanted records, and at least one. A record that is not known is `None`.
    Records(Vec<Option<Record>>),
    /// The revision.
    Moment(Moment),
    /// Whether the lease exists.
    Lease(bool),
    /// The reverts, oldest first.
    Reverts(Vec<Revert>),
    /// Nothing more.
    Bounds,
}

impl Position {
    /// Returns the position after all changes of `revision`.
    #[must_use]
    pub const fn after(revision: u64) -> Self {
        Self(Revision::after(revision))
    }

    /// Returns the revision.
    #[must_use]
    pub const fn revision(self) -> u64 {
        self.0.main
    }

    /// Converts the position to a number.
    #[must_use]
    pub const fn to_number(self) -> u128 {
        self.0.to_number()
    }

    /// Converts a number back to a position.
    #[must_use]
    pub const fn from_number(number: u128) -> Self {
        Self(Revision::from_number(number))
    }

    fn encode(self, to: &mut Vec<u8>) {
        to.put_u64_le(self.0.main);
        to.put_u32_le(self.0.sub);
    }

    fn decode(from: &mut Reader) -> Result<Self, StoreRejection> {
        Ok(Self(Revision { main: from.u64()?, sub: from.u32()? }))
    }
}

impl Selection {
    /// Selects all of these keys.
    #[must_use]
    pub const fn of(keys: Keys) -> Self {
        Self { keys, contains: Bytes::new() }
    }

    /// Returns `true` if the key is selected.
    #[must_use]
    pub fn matches(&self, key: &[u8]) -> bool {
        self.keys.contains(key)
            && (self.contains.is_empty() || memchr::memmem::find(key, &self.contains).is_some())
    }
}

fn put_numbers(to: &mut Vec<u8>, numbers: &[u64]) {
    numbers.iter().for_each(|number| to.put_u64_le(*number));
}

impl Bounds {
    pub(super) fn encode(self, to: &mut Vec<u8>) {
        put_numbers(to, &[self.reach, self.listed_after, self.compacted, self.newest]);
    }

    pub(super) fn decode(from: &mut Reader) -> Result<Self, StoreRejection> {
        Ok(Self {
            reach: from.u64()?,
            listed_after: from.u64()?,
            compacted: from.u64()?,
            newest: from.u64()?,
        })
    }
}

impl PastQuery {
    /// Returns the keys that the query reads, if any.
    #[must_use]
    pub const fn keys(&self) -> Option<&Keys> {
        match self {
            Self::Changes(query) => Some(&query.selection.keys),
            Self::Records(keys, _) => Some(keys),
            Self::Moment { .. } | Self::Lease(_) | Self::Reverts | Self::Bounds => None,
        }
    }

    pub(super) fn encode(&self, to: &mut Vec<u8>) {
        match self {
            Self::Changes(ChangesQuery { selection, after, before, finds_replaced, scans }) => {
                to.put_u8(0);
                selection.keys.encode(to);
                put_piece(to, &selection.contains);
                to.put_u64_le(*after);
                before.encode(to);
                to.put_slice(&[u8::from(*finds_replaced), u8::from(*scans)]);
            }
            Self::Records(keys, wanted) => {
                to.put_u8(1);
                keys.encode(to);
                put_list(to, wanted, |wanted, to| {
                    let (Wanted::Own(at) | Wanted::Replaced(at)) = wanted;
                    to.put_u8(u8::from(matches!(wanted, Wanted::Replaced(_))));
                    at.encode(to);
                });
            }
            Self::Moment { date_ms, now_ms } => {
                to.put_u8(2);
                put_numbers(to, &[*date_ms, *now_ms]);
            }
            Self::Lease(id) => {
                to.put_u8(3);
                to.put_u64_le(*id);
            }
            Self::Reverts => to.put_u8(4),
            Self::Bounds => to.put_u8(5),
        }
    }

    pub(super) fn decode(from: &mut Reader) -> Result<Self, StoreRejection> {
        let take_wanted = |from: &mut Reader| {
            let kind = from.one_of(&[Wanted::Own, Wanted::Replaced])?;
            Position::decode(from).map(kind)
        };
        Ok(match from.u8()? {
            0 => Self::Changes(ChangesQuery {
                selection: Selection { keys: Keys::decode(from)?, contains: from.piece()? },
                after: from.u64()?,
                before: Position::decode(from)?,
                finds_replaced: from.flag()?,
                scans: from.flag()?,
            }),
            1 => Self::Records(Keys::decode(from)?, from.list(WANTED_MAX, take_wanted)?),
            2 => Self::Moment { date_ms: from.u64()?, now_ms: from.u64()? },
            3 => Self::Lease(from.u64()?),
            4 => Self::Reverts,
            5 => Self::Bounds,
            _ => return Err(StoreRejection::Malformed),
        })
    }
}

impl PastAnswer {
    pub(super) fn encode(&self, to: &mut Vec<u8>) {
        match self {
            Self::Changes { changes, next } => {
                to.put_u8(0);
                put_list(to, changes, |(at, record), to| {
                    at.encode(to);
                    put_record(record, to);
                });
                to.put_u8(u8::from(next.is_some()));
                if let Some((before, scans)) = next {
                    before.encode(to);
                    to.put_u8(u8::from(*scans));
                }
            }
            Self::Records(records) => {
                to.put_u8(1);
                put_list(to, records, |record, to| {
                    to.put_u8(u8::from(record.is_some()));
                    record.iter().for_each(|record| put_record(record, to));
                });
            }
            Self::Moment(Moment::Revision(revision)) => {
                to.put_u8(2);
                to.put_u64_le(*revision);
            }
            Self::Moment(Moment::TooEarly { undated }) => {
                to.put_u8(3);
                put_numbers(to, &[*undated]);
            }
            Self::Moment(Moment::Uncertain { revision, by_ms }) => {
                to.put_u8(4);
                put_numbers(to, &[*revision, *by_ms]);
            }
            Self::Lease(exists) => to.put_slice(&[5, u8::from(*exists)]),
            Self::Reverts(reverts) => {
                to.put_u8(6);
                put_list(to, reverts, |revert, to| put_numbers(to, &revert.to_numbers()));
            }
            Self::Bounds => to.put_u8(7),
        }
    }

    pub(super) fn decode(from: &mut Reader) -> Result<Self, StoreRejection> {
        Ok(match from.u8()? {
            0 => Self::Changes {
                changes: from
                    .list(usize::MAX, |it| Ok((Position::decode(it)?, take_record(it)?)))?,
                next: from.optional(|from| Ok((Position::decode(from)?, from.flag()?)))?,
            },
            1 => Self::Records(from.list(WANTED_MAX, |from| from.optional(take_record))?),
            2 => Self::Moment(Moment::Revision(from.u64()?)),
            3 => Self::Moment(Moment::TooEarly { undated: from.u64()? }),
            4 => Self::Moment(Moment::Uncertain { revision: from.u64()?, by_ms: from.u64()? }),
            5 => Self::Lease(from.flag()?),
            6 => Self::Reverts(from.list(REVERTS_MAX, |from| Revert::read(|| from.u64()))?),
            7 => Self::Bounds,
            _ => return Err(StoreRejection::Malformed),
        })
    }
}
