//! Reasons for refusing a transaction or a query. A refused request changes nothing.

use bytes::BufMut;

use crate::command::codec::Reader;
use crate::command::txn::{CHANGE_BYTES_MAX, KEY_BYTES_MAX, NESTED_OPS_MAX, OPS_MAX};

/// Reason for refusing a transaction or a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// This version does not know the format.
    #[error("format {format} is not known to this version")]
    UnknownFormat {
        /// Format number in the first byte.
        format: u8,
    },
    /// The bytes are not a valid encoding.
    #[error("the bytes are not what they claim to be")]
    Malformed,
    /// More than [`OPS_MAX`] compares, or operations in one branch. Or more than
    /// [`NESTED_OPS_MAX`] with those of inner transactions. A [large](crate::LARGE_OPS_MAX) one has a higher limit.
    #[error("more than {OPS_MAX} compares or operations, or {NESTED_OPS_MAX} with inner ones")]
    TooManyOps,
    /// A key is empty.
    #[error("a key is empty")]
    EmptyKey,
    /// A key has more than [`KEY_BYTES_MAX`] bytes.
    #[error("a key has more than {KEY_BYTES_MAX} bytes")]
    KeyTooLong,
    /// One branch changes the same key twice.
    #[error("a key is changed twice")]
    DuplicateKey,
    /// The changes take more than [`CHANGE_BYTES_MAX`] bytes.
    #[error("the changes take more than {CHANGE_BYTES_MAX} bytes")]
    TooLarge,
    /// An operation keeps the value or the lease of a key that does not exist.
    #[error("the key does not exist")]
    KeyNotFound,
    /// The lease does not exist, or not any more.
    #[error("the lease does not exist, or not any more")]
    LeaseNotFound,
    /// There is a lease with this id already.
    #[error("the lease exists already")]
    LeaseExists,
    /// The revision is older than the history.
    #[error("the history begins after revision {oldest}")]
    Compacted {
        /// Revision after which the history begins.
        oldest: u64,
    },
    /// The revision does not exist yet.
    #[error("the newest revision is {revision}")]
    Future {
        /// Newest revision.
        revision: u64,
    },
    /// The store is a standby, and only its source changes it.
    #[error("this cluster is a standby of another one")]
    Standby,
    /// The store is fenced.
    #[error("this cluster is fenced against writes")]
    Fenced,
    /// A step does not fit the state of the standby, or the store is none.
    #[error("the step does not fit the state of the standby")]
    StaleStep,
    /// This member cannot answer a query, because a file is damaged or cannot be read. Another member can.
    #[error("this member cannot read the data from its disk")]
    Unreadable,
}

impl Refusal {
    pub(crate) fn encode(self, to: &mut Vec<u8>) {
        let (code, number) = match self {
            Self::UnknownFormat { format } => (0, u64::from(format)),
            Self::Malformed => (1, 0),
            Self::TooManyOps => (2, 0),
            Self::EmptyKey => (3, 0),
            Self::KeyTooLong => (4, 0),
            Self::DuplicateKey => (5, 0),
            Self::TooLarge => (6, 0),
            Self::Compacted { oldest } => (7, oldest),
            Self::Future { revision } => (8, revision),
            Self::KeyNotFound => (9, 0),
            Self::LeaseNotFound => (10, 0),
            Self::LeaseExists => (11, 0),
            Self::Standby => (12, 0),
            Self::Fenced => (13, 0),
            Self::StaleStep => (14, 0),
            Self::Unreadable => (15, 0),
        };
        to.put_u8(code);
        to.put_u64_le(number);
    }

    pub(crate) fn decode(from: &mut Reader) -> Result<Self, Self> {
        let code = from.u8()?;
        let number = from.u64()?;
        let refusal = match (code, number) {
            (7, oldest) => Self::Compacted { oldest },
            (8, revision) => Self::Future { revision },
            (0, format) => {
                Self::UnknownFormat { format: format.try_into().map_err(|_| Self::Malformed)? }
            }
            (1, 0) => Self::Malformed,
            (2, 0) => Self::TooManyOps,
            (3, 0) => Self::EmptyKey,
            (4, 0) => Self::KeyTooLong,
            (5, 0) => Self::DuplicateKey,
            (6, 0) => Self::TooLarge,
            (9, 0) => Self::KeyNotFound,
            (10, 0) => Self::LeaseNotFound,
            (11, 0) => Self::LeaseExists,
            (12, 0) => Self::Standby,
            (13, 0) => Self::Fenced,
            (14, 0) => Self::StaleStep,
            (15, 0) => Self::Unreadable,
            _ => return Err(Self::Malformed),
        };
        Ok(refusal)
    }
}
