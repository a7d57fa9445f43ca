//! Read-only queries, the store's responses to queries and commands, and the encoding of both. The
//! first byte identifies the format.

use bytes::{BufMut, Bytes};

use crate::authors::{Attribution, Author};
use crate::command::RENEWED_MAX;
use crate::command::codec::{Reader, put_list, put_piece};
use crate::command::past::{Bounds, PastAnswer, PastQuery};
use crate::command::rejection::StoreRejection;
use crate::command::txn::{Keys, LARGE_OPS_MAX, NESTING_MAX, Range};
use crate::mvcc::Record;

/// Format version of queries and responses, which is stored in their first byte.
pub const FORMAT: u8 = 1;

/// Maximum total size in bytes of the records in the response to a transaction. A single record that
/// exceeds this limit is still returned.
pub const ANSWER_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Maximum number of revisions in a [`Query::Attributions`].
pub const ATTRIBUTIONS_MAX: usize = 256;

/// Encoded size in bytes of the response to a transaction, excluding the results of its operations.
/// The result of a put is one byte.
const TXN_ANSWER_BYTES: usize = 15;

/// A read-only request to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Reads keys at the current revision or an older revision.
    Range(Range),
    /// Reads the changes to some keys after a revision.
    Events {
        /// The keys whose changes are returned.
        keys: Keys,
        /// The last revision whose changes the client has already received in full.
        after: u64,
        /// Number of further changes that the client has already received in [`StoreAnswer::SomeEvents`]
        /// responses.
        skip: u64,
    },
    /// Reads the number of messages in the message log.
    Count,
    /// Reads when some revisions were created, and optionally by whom.
    Attributions {
        /// Up to [`ATTRIBUTIONS_MAX`] revisions.
        revisions: Vec<u64>,
        /// Whether to include the authors, which only administrators may ask for.
        with_authors: bool,
    },
    /// Reads the past of the member that runs it.
    Past {
        /// What to read.
        query: PastQuery,
        /// Whether to include the [compacted history](crate::Undo), which only administrators may ask for.
        with_compacted: bool,
    },
}

/// The store's response to a command or a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreAnswer {
    /// The transaction was executed.
    Txn {
        /// The current revision. If the transaction changed anything, this is the revision that it
        /// created.
        revision: u64,
        /// `true` if all compares held.
        succeeded: bool,
        /// Results of the operations in the branch that ran.
        done: Vec<Done>,
    },
    /// Response to [`Query::Range`].
    Range {
        /// The current revision.
        revision: u64,
        /// The matching records.
        found: Found,
    },
    /// Response to [`Query::Events`]. A deletion is represented as a record with version 0 and no
    /// value.
    Events {
        /// The current revision.
        revision: u64,
        /// Revision up to which the events are complete. The next query should continue after this
        /// revision.
        through: u64,
        /// The changed records, ordered by revision, and within a revision by the order of the
        /// operations.
        events: Vec<Record>,
    },
    /// Response to [`Query::Count`].
    Count(u64),
    /// The request was rejected, and nothing was changed.
    Rejected(StoreRejection),
    /// A lease was granted or revoked, the history was compacted, or an alarm was set or cleared.
    Changed {
        /// The current revision.
        revision: u64,
    },
    /// Leases were renewed, or their remaining time was read.
    Renewed {
        /// The current revision.
        revision: u64,
        /// The remaining TTL of each lease in milliseconds, or 0 if the lease does not exist.
        ttls_ms: Vec<u64>,
    },
    /// Some of the changes of a revision that is too large for one response. The client sends
    /// another [`Query::Events`] to read the next part. The final part arrives as an
    /// [`StoreAnswer::Events`].
    SomeEvents(Vec<Record>),
    /// Response to [`Query::Attributions`], with one item for each revision. An item is `None` if the
    /// revision is too old, or is from before an import or the upgrade from version 0.6.0.
    Attributions(Vec<Option<Attribution>>),
    /// Response to [`Query::Past`], with the bounds that apply to it.
    Past(Bounds, PastAnswer),
}

/// Result of one operation in a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Done {
    /// The value was set.
    Put,
    /// The number of deleted keys.
    Deleted(u64),
    /// The records that a read returned.
    Got(Found),
    /// The results of a nested transaction.
    Txn {
        /// `true` if all compares held.
        succeeded: bool,
        /// Results of the operations in the branch that ran.
        done: Vec<Self>,
    },
}

/// The result of a range read: the returned records, and the total number of keys in the range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// The records, sorted by key.
    pub records: Vec<Record>,
    /// Number of keys in the range, including those that were not returned.
    pub count: u64,
    /// `true` if a limit truncated the list, so more records follow the last returned key.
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
            Self::Attributions { revisions, with_authors } => {
                bytes.put_u8(3);
                put_list(&mut bytes, revisions, |revision, to| to.put_u64_le(*revision));
                bytes.put_u8(u8::from(*with_authors));
            }
            Self::Past { query, with_compacted } => {
                bytes.put_slice(&[4, u8::from(*with_compacted)]);
                query.encode(&mut bytes);
            }
        }
        bytes.into()
    }

    /// Decodes a query.
    ///
    /// # Errors
    /// Returns a [`StoreRejection`] if the bytes are not a valid query.
    pub fn decode(bytes: &Bytes) -> Result<Self, StoreRejection> {
        let mut reader = Reader::of_format(bytes, FORMAT)?;
        let query = match reader.u8()? {
            0 => Self::Range(Range::decode(&mut reader)?),
            1 => Self::Events {
                keys: Keys::decode(&mut reader)?,
                after: reader.u64()?,
                skip: reader.u64()?,
            },
            2 => Self::Count,
            3 => Self::Attributions {
                revisions: reader.list(ATTRIBUTIONS_MAX, Reader::u64)?,
                with_authors: reader.flag()?,
            },
            4 => Self::Past {
                with_compacted: reader.flag()?,
                query: PastQuery::decode(&mut reader)?,
            },
            _ => return Err(StoreRejection::Malformed),
        };
        reader.end()?;
        Ok(query)
    }
}

impl StoreAnswer {
    /// Encodes the response.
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
            Self::Rejected(rejection) => {
                to.put_u8(4);
                rejection.encode(to);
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
            Self::Attributions(all) => {
                to.put_u8(8);
                put_list(to, all, |it, to| put_attribution(it.as_ref(), to));
            }
            Self::Past(bounds, answer) => {
                to.put_u8(9);
                bounds.encode(to);
                answer.encode(to);
            }
        }
        bytes.into()
    }

    /// Decodes a response.
    ///
    /// # Errors
    /// Returns a [`StoreRejection`] if the bytes are not a valid response.
    pub fn decode(bytes: &Bytes) -> Result<Self, StoreRejection> {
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
            4 => Self::Rejected(StoreRejection::decode(from)?),
            5 => Self::Changed { revision: from.u64()? },
            6 => Self::Renewed {
                revision: from.u64()?,
                ttls_ms: from.reserved_list(RENEWED_MAX, Reader::u64)?,
            },
            7 => Self::SomeEvents(from.reserved_list(usize::MAX, take_record)?),
            8 => {
                Self::Attributions(from.list(ATTRIBUTIONS_MAX, |it| it.optional(take_attribution))?)
            }
            9 => Self::Past(Bounds::decode(from)?, PastAnswer::decode(from)?),
            _ => return Err(StoreRejection::Malformed),
        };
        reader.end()?;
        Ok(answer)
    }
}

/// Encodes an [`StoreAnswer::Txn`].
pub(crate) fn encode_txn(revision: u64, succeeded: bool, done: &[Done]) -> Bytes {
    // The client's session keeps this response to deduplicate retries, so avoid spare capacity.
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

    fn decode(from: &mut Reader, nesting: usize) -> Result<Self, StoreRejection> {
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
            _ => Err(StoreRejection::Malformed),
        }
    }
}

impl Found {
    fn encode(&self, to: &mut Vec<u8>) {
        to.put_u64_le(self.count);
        to.put_u8(u8::from(self.more));
        put_list(to, &self.records, put_record);
    }

    fn decode(from: &mut Reader) -> Result<Self, StoreRejection> {
        let count = from.u64()?;
        let more = from.flag()?;
        Ok(Self { records: from.reserved_list(usize::MAX, take_record)?, count, more })
    }
}

/// Appends an encoded record to a response.
pub(super) fn put_record(record: &Record, to: &mut Vec<u8>) {
    put_piece(to, record.as_bytes());
}

/// Decodes a record from a response.
pub(super) fn take_record(from: &mut Reader) -> Result<Record, StoreRejection> {
    Record::from_bytes(&from.piece()?).ok_or(StoreRejection::Malformed)
}

/// Appends a flag that says whether there is an attribution, then its date, and its author as a byte
/// string that is empty if there is none.
fn put_attribution(attribution: Option<&Attribution>, to: &mut Vec<u8>) {
    to.put_u8(u8::from(attribution.is_some()));
    let Some(Attribution { date_ms, author }) = attribution else { return };
    let mut encoded = Vec::new();
    if let Some(author) = author {
        author.encode(&mut encoded);
    }
    to.put_u64_le(*date_ms);
    put_piece(to, &encoded);
}

fn take_attribution(from: &mut Reader) -> Result<Attribution, StoreRejection> {
    let (date_ms, encoded) = (from.u64()?, from.piece()?);
    let mut rest = &encoded[..];
    let author = Author::decode(&mut rest);
    if !rest.is_empty() || author.is_none() != encoded.is_empty() {
        return Err(StoreRejection::Malformed);
    }
    Ok(Attribution { date_ms, author })
}
