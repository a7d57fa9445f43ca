//! Queries, answers and their encoding. The first byte names the format.

use bytes::{BufMut, Bytes};

use crate::command::RENEWED_MAX;
use crate::command::codec::{Reader, put_list, put_piece};
use crate::command::refusal::Refusal;
use crate::command::txn::{Keys, LARGE_OPS_MAX, NESTING_MAX, Range};
use crate::mvcc::Record;
use crate::standby::Standby;

/// Format version of queries and answers, which is their first byte.
pub const FORMAT: u8 = 1;

/// Maximum bytes of records in an answer to a query. A single larger record is returned all the
/// same.
pub const ANSWER_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Bytes of an answer to a transaction, without the one byte for each put.
const TXN_ANSWER_BYTES: usize = 15;

/// A query to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Reads keys, at the newest or an older revision.
    Range(Range),
    /// Reads the changes of some keys after a revision.
    Events {
        /// Keys whose changes are returned.
        keys: Keys,
        /// Last revision whose changes the client already has.
        after: u64,
        /// Number of later changes that the client has, from an [`Answer::SomeEvents`].
        skip: u64,
    },
    /// Reads the number of messages in the text log.
    Count,
    /// Reads the state of a standby.
    Standby,
    /// Reads all leases.
    Leases,
}

/// Answer to a transaction or a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The transaction ran.
    Txn {
        /// Newest revision; the transaction's own, if it changed something.
        revision: u64,
        /// `true` if all compares held.
        succeeded: bool,
        /// Results of the operations in the branch that ran.
        done: Vec<Done>,
    },
    /// Answer to [`Query::Range`].
    Range {
        /// Newest revision.
        revision: u64,
        /// Records found.
        found: Found,
    },
    /// Answer to [`Query::Events`]. A deletion is a record without a value, with version 0.
    Events {
        /// Newest revision.
        revision: u64,
        /// Revision up to which the events are complete. The next query should continue after it.
        through: u64,
        /// Changed records by revision, those of one revision in the order of the operations.
        events: Vec<Record>,
    },
    /// Answer to [`Query::Count`].
    Count(u64),
    /// The request was refused; nothing was changed.
    Refused(Refusal),
    /// A lease was created or ended, or history was removed. Contains the newest revision.
    Changed {
        /// Newest revision.
        revision: u64,
    },
    /// Leases were renewed.
    Renewed {
        /// Newest revision.
        revision: u64,
        /// Time of each lease in milliseconds; 0 if it does not exist.
        ttls_ms: Vec<u64>,
    },
    /// A part of the changes of one revision, which are too many for one answer. [`Query::Events`] reads
    /// the next part. The last one is an [`Answer::Events`].
    SomeEvents(Vec<Record>),
    /// Answer to [`Query::Standby`], and to a step of a standby. `None` if the store never was one.
    Standby(Option<Box<Standby>>),
    /// Answer to [`Query::Leases`].
    Leases(Vec<LeaseTtl>),
}

/// A lease and its granted time to live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTtl {
    /// Id of the lease.
    pub id: u64,
    /// Granted time in milliseconds.
    pub ttl_ms: u64,
}

/// Result of one operation in a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Done {
    /// The value was set.
    Put,
    /// Number of deleted keys.
    Deleted(u64),
    /// Records found.
    Got(Found),
    /// Results of a transaction within this one.
    Txn {
        /// `true` if all compares held.
        succeeded: bool,
        /// Results of the operations in the branch that ran.
        done: Vec<Self>,
    },
}

/// Records that a range read found, and the number of all keys in the range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// Records in the order of their keys.
    pub records: Vec<Record>,
    /// Number of keys in the range, including those that were not returned.
    pub count: u64,
    /// `true` if a limit cut the list, so that more records follow its last key.
    pub more: bool,
}

impl Query {
    /// Encodes the query.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = vec![FORMAT];
        match self {
            Self::Range(range) => {
                bytes.put_u8(0);
                range.encode(&mut bytes);
            }
            Self::Events { keys, after, skip } => {
                bytes.put_u8(1);
                keys.encode(&mut bytes);
                bytes.put_u64_le(*after);
                bytes.put_u64_le(*skip);
            }
            Self::Count => bytes.put_u8(2),
            Self::Standby => bytes.put_u8(3),
            Self::Leases => bytes.put_u8(4),
        }
        bytes.into()
    }

    /// Decodes a query.
    ///
    /// # Errors
    /// Returns a [`Refusal`] if the bytes are not a valid query.
    pub fn decode(bytes: &Bytes) -> Result<Self, Refusal> {
        let mut reader = Reader::of_format(bytes, FORMAT)?;
        let query = match reader.u8()? {
            0 => Self::Range(Range::decode(&mut reader)?),
            1 => Self::Events {
                keys: Keys::decode(&mut reader)?,
                after: reader.u64()?,
                skip: reader.u64()?,
            },
            2 => Self::Count,
            3 => Self::Standby,
            4 => Self::Leases,
            _ => return Err(Refusal::Malformed),
        };
        reader.end()?;
        Ok(query)
    }
}

impl Answer {
    /// Encodes the answer.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = vec![FORMAT];
        let to = &mut bytes;
        match self {
            Self::Txn { revision, succeeded, done } => {
                return encode_txn(*revision, *succeeded, done);
            }
            Self::Range { revision, found } => {
                to.put_u8(1);
                to.put_u64_le(*revision);
                found.encode(to);
            }
            Self::Events { revision, through, events } => {
                to.put_u8(2);
                to.put_u64_le(*revision);
                to.put_u64_le(*through);
                put_list(to, events, put_record);
            }
            Self::Count(count) => {
                to.put_u8(3);
                to.put_u64_le(*count);
            }
            Self::Refused(refusal) => {
                to.put_u8(4);
                refusal.encode(to);
            }
            Self::Changed { revision } => {
                to.put_u8(5);
                to.put_u64_le(*revision);
            }
            Self::Renewed { revision, ttls_ms } => {
                to.put_u8(6);
                to.put_u64_le(*revision);
                put_list(to, ttls_ms, |ttl, to| to.put_u64_le(*ttl));
            }
            Self::SomeEvents(events) => {
                to.put_u8(7);
                put_list(to, events, put_record);
            }
            Self::Standby(standby) => {
                to.put_slice(&[8, standby.is_some().into()]);
                if let Some(standby) = standby {
                    standby.encode(to);
                }
            }
            Self::Leases(leases) => {
                to.put_u8(9);
                put_list(to, leases, |LeaseTtl { id, ttl_ms }, to| {
                    to.put_u64_le(*id);
                    to.put_u64_le(*ttl_ms);
                });
            }
        }
        bytes.into()
    }

    /// Decodes an answer.
    ///
    /// # Errors
    /// Returns a [`Refusal`] if the bytes are not a valid answer.
    pub fn decode(bytes: &Bytes) -> Result<Self, Refusal> {
        let mut reader = Reader::of_format(bytes, FORMAT)?;
        let from = &mut reader;
        let answer = match from.u8()? {
            0 => Self::Txn {
                revision: from.u64()?,
                succeeded: from.flag()?,
                done: from.reserved_list(LARGE_OPS_MAX, |from| Done::decode(from, NESTING_MAX))?,
            },
            1 => Self::Range { revision: from.u64()?, found: Found::decode(from)? },
            2 => Self::Events {
                revision: from.u64()?,
                through: from.u64()?,
                events: from.reserved_list(usize::MAX, take_record)?,
            },
            3 => Self::Count(from.u64()?),
            4 => Self::Refused(Refusal::decode(from)?),
            5 => Self::Changed { revision: from.u64()? },
            6 => Self::Renewed {
                revision: from.u64()?,
                ttls_ms: from.reserved_list(RENEWED_MAX, Reader::u64)?,
            },
            7 => Self::SomeEvents(from.reserved_list(usize::MAX, take_record)?),
            8 => Self::Standby(from.optional(Standby::decode)?.map(Box::new)),
            9 => Self::Leases(from.reserved_list(usize::MAX, |from| {
                Ok(LeaseTtl { id: from.u64()?, ttl_ms: from.u64()? })
            })?),
            _ => return Err(Refusal::Malformed),
        };
        reader.end()?;
        Ok(answer)
    }
}

/// Encodes an [`Answer::Txn`].
pub(crate) fn encode_txn(revision: u64, succeeded: bool, done: &[Done]) -> Bytes {
    // The answer is kept for its session, so it allocates no more than it needs.
    let mut bytes = Vec::with_capacity(TXN_ANSWER_BYTES + done.len());
    bytes.put_slice(&[FORMAT, 0]);
    bytes.put_u64_le(revision);
    bytes.put_u8(u8::from(succeeded));
    put_list(&mut bytes, done, Done::encode);
    bytes.into()
}

impl Done {
    fn encode(&self, to: &mut Vec<u8>) {
        match self {
            Self::Put => to.put_u8(0),
            Self::Deleted(count) => {
                to.put_u8(1);
                to.put_u64_le(*count);
            }
            Self::Got(found) => {
                to.put_u8(2);
                found.encode(to);
            }
            Self::Txn { succeeded, done } => {
                to.put_slice(&[3, u8::from(*succeeded)]);
                put_list(to, done, Self::encode);
            }
        }
    }

    fn decode(from: &mut Reader, nesting: usize) -> Result<Self, Refusal> {
        match from.u8()? {
            0 => Ok(Self::Put),
            1 => Ok(Self::Deleted(from.u64()?)),
            2 => Ok(Self::Got(Found::decode(from)?)),
            3 if nesting > 0 => {
                let inner = |from: &mut Reader| Self::decode(from, nesting - 1);
                Ok(Self::Txn {
                    succeeded: from.flag()?,
                    done: from.reserved_list(LARGE_OPS_MAX, inner)?,
                })
            }
            _ => Err(Refusal::Malformed),
        }
    }
}

impl Found {
    fn encode(&self, to: &mut Vec<u8>) {
        to.put_u64_le(self.count);
        to.put_u8(u8::from(self.more));
        put_list(to, &self.records, put_record);
    }

    fn decode(from: &mut Reader) -> Result<Self, Refusal> {
        let count = from.u64()?;
        let more = from.flag()?;
        Ok(Self { records: from.reserved_list(usize::MAX, take_record)?, count, more })
    }
}

/// Appends an encoded record of the map to an answer.
fn put_record(record: &Record, to: &mut Vec<u8>) {
    put_piece(to, record.as_bytes());
}

/// Decodes a record of the map from an answer.
fn take_record(from: &mut Reader) -> Result<Record, Refusal> {
    Record::from_bytes(&from.piece()?).ok_or(Refusal::Malformed)
}
