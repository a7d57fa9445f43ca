//! The reasons why the store rejects a command or a query. A rejected request changes nothing.

use bytes::BufMut;

use crate::command::codec::Reader;
use crate::command::txn::{CHANGE_BYTES_MAX, KEY_BYTES_MAX, NESTED_OPS_MAX, OPS_MAX};

/// The reason why the store rejected a command or a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreRejection {
    /// This version does not support the request's format.
    #[error("format {format} is not supported by this version")]
    UnknownFormat {
        /// The format number, which is the first byte of the request.
        format: u8,
    },
    /// The bytes are not a valid encoding.
    #[error("the encoding is malformed")]
    Malformed,
    /// The transaction has more than [`OPS_MAX`] compares, more than [`OPS_MAX`] operations in one
    /// branch, or more than [`NESTED_OPS_MAX`] in total including nested transactions. A [large
    /// transaction](crate::LARGE_OPS_MAX) has a higher limit.
    #[error(
        "the transaction has more than {OPS_MAX} compares or operations, or more than \
         {NESTED_OPS_MAX} including nested transactions"
    )]
    TooManyOps,
    /// A key is empty.
    #[error("a key is empty")]
    EmptyKey,
    /// A key is longer than [`KEY_BYTES_MAX`] bytes.
    #[error("a key is longer than {KEY_BYTES_MAX} bytes")]
    KeyTooLong,
    /// One branch changes the same key twice.
    #[error("the transaction changes the same key twice")]
    DuplicateKey,
    /// The transaction writes more than [`CHANGE_BYTES_MAX`] bytes.
    #[error("the transaction writes more than {CHANGE_BYTES_MAX} bytes")]
    TooLarge,
    /// An operation tries to keep the current value or lease of a key that does not exist.
    #[error("the key does not exist")]
    KeyNotFound,
    /// The lease has never existed, has expired or was revoked.
    #[error("the lease does not exist; it may have expired or been revoked")]
    LeaseNotFound,
    /// A lease with this ID already exists.
    #[error("the lease already exists")]
    LeaseExists,
    /// The requested revision has been compacted.
    #[error("the revision has been compacted; the history begins after revision {oldest}")]
    Compacted {
        /// The history contains only the changes after this revision.
        oldest: u64,
    },
    /// The requested revision does not exist yet.
    #[error("the revision does not exist yet; the newest revision is {revision}")]
    Future {
        /// The current revision.
        revision: u64,
    },
    /// The store is read-only because a [fence](crate::Command::SetFence) is set.
    #[error("this cluster is fenced against writes")]
    Fenced,
    /// This member cannot run the query because a file is corrupt or unreadable. The client can
    /// retry on another member.
    #[error("this member cannot read the data from its disk")]
    Unreadable,
}

impl StoreRejection {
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
            Self::Fenced => (13, 0),
            Self::Unreadable => (15, 0),
        };
        to.put_u8(code);
        to.put_u64_le(number);
    }

    pub(crate) fn decode(from: &mut Reader) -> Result<Self, Self> {
        let code = from.u8()?;
        let number = from.u64()?;
        let rejection = match (code, number) {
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
            (13, 0) => Self::Fenced,
            (15, 0) => Self::Unreadable,
            _ => return Err(Self::Malformed),
        };
        Ok(rejection)
    }
}
