//! The conditions of a transaction, which etcd calls compares, and their encoding.

use bytes::{BufMut, Bytes};

use crate::command::codec::{Reader, put_piece};
use crate::command::rejection::StoreRejection;
use crate::command::txn::Keys;

/// A condition of a transaction, which tests one key or a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The key to test, or the first key of the range.
    pub key: Bytes,
    /// The test to apply.
    pub test: Test,
}

/// A test of a key's existence, value, version, revisions or lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Test {
    /// The key exists (`true`) or is missing (`false`).
    Exists(bool),
    /// Compares the value, in byte order.
    Value(CompareOp, Bytes),
    /// Compares the version, which is the number of puts since the key was created.
    Version(CompareOp, u64),
    /// Compares the revision that created the key (etcd's `create_revision`).
    Created(CompareOp, u64),
    /// Compares the revision that last changed the key (etcd's `mod_revision`).
    Modified(CompareOp, u64),
    /// Compares the lease ID, which is 0 for a key without a lease.
    Lease(CompareOp, u64),
    /// Applies a test to every key in the range that starts at [`Compare::key`]. If the range is
    /// empty, the test is applied to a key that does not exist.
    Range {
        /// End of the range (exclusive), or `None` if the range has no upper bound.
        end: Option<Bytes>,
        /// The test that must hold for each key. It must not be another range.
        test: Box<Self>,
    },
}

/// The comparison operator of a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum CompareOp {
    /// Equal.
    #[display("=")]
    Equal,
    /// Not equal.
    #[display("!=")]
    NotEqual,
    /// Less than the given value.
    #[display("<")]
    Less,
    /// Greater than the given value.
    #[display(">")]
    Greater,
}

impl Compare {
    pub(crate) fn encode(&self, to: &mut Vec<u8>) {
        put_piece(to, &self.key);
        self.test.encode(to);
    }

    pub(crate) fn decode(from: &mut Reader) -> Result<Self, StoreRejection> {
        Ok(Self { key: from.piece()?, test: Test::decode(from, true)? })
    }

    /// Returns the keys that this condition reads.
    #[must_use]
    pub fn keys(&self) -> Keys {
        match &self.test {
            Test::Range { end: Some(end), .. } => Keys::Between(self.key.clone(), end.clone()),
            Test::Range { end: None, .. } => Keys::From(self.key.clone()),
            _ => Keys::One(self.key.clone()),
        }
    }
}

impl Test {
    fn encode(&self, to: &mut Vec<u8>) {
        let mut put_number = |kind, is: CompareOp, number: u64| {
            to.put_u8(kind);
            to.put_u8(is as u8);
            to.put_u64_le(number);
        };
        match self {
            Self::Version(is, version) => put_number(2, *is, *version),
            Self::Created(is, revision) => put_number(3, *is, *revision),
            Self::Modified(is, revision) => put_number(4, *is, *revision),
            Self::Lease(is, lease) => put_number(5, *is, *lease),
            Self::Exists(exists) => to.put_slice(&[0, u8::from(*exists)]),
            Self::Value(is, value) => {
                to.put_slice(&[1, *is as u8]);
                put_piece(to, value);
            }
            Self::Range { end, test } => {
                to.put_slice(&[6, u8::from(end.is_some())]);
                if let Some(end) = end {
                    put_piece(to, end);
                }
                test.encode(to);
            }
        }
    }

    fn decode(from: &mut Reader, may_be_range: bool) -> Result<Self, StoreRejection> {
        Ok(match from.u8()? {
            0 => Self::Exists(from.flag()?),
            1 => Self::Value(CompareOp::decode(from)?, from.piece()?),
            2 => Self::Version(CompareOp::decode(from)?, from.u64()?),
            3 => Self::Created(CompareOp::decode(from)?, from.u64()?),
            4 => Self::Modified(CompareOp::decode(from)?, from.u64()?),
            5 => Self::Lease(CompareOp::decode(from)?, from.u64()?),
            6 if may_be_range => {
                let end = from.optional(Reader::piece)?;
                Self::Range { end, test: Box::new(Self::decode(from, false)?) }
            }
            _ => return Err(StoreRejection::Malformed),
        })
    }
}

impl CompareOp {
    /// Returns `true` if the comparison holds between `left` and `right`.
    pub(crate) fn holds<T: Ord + ?Sized>(self, left: &T, right: &T) -> bool {
        match self {
            Self::Equal => left == right,
            Self::NotEqual => left != right,
            Self::Less => left < right,
            Self::Greater => left > right,
        }
    }

    fn decode(from: &mut Reader) -> Result<Self, StoreRejection> {
        from.one_of(&[Self::Equal, Self::NotEqual, Self::Less, Self::Greater])
    }
}
