//! Identifiers for clients and their writes.
//!
//! A client opens a session and numbers its writes within that session, so that the servers can
//! recognize retries. The session ID and sequence number together form a [`RequestName`]. If the
//! outcome of a write is unknown, the client can query it later with a [`RequestToken`].

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use raftwright_core::LogId;
use sha2::{Digest, Sha256};

/// Maximum number of unacknowledged requests in one session.
pub const WINDOW_MAX: u64 = 1024;

/// The position of a write in its client's session, used to detect retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{session}/{sequence}")]
pub struct SessionPosition {
    /// The client's session.
    pub session: u64,
    /// Sequence number of the write within the session.
    pub sequence: u64,
    /// The lowest sequence number whose response the client still needs.
    pub lowest_unacknowledged: u64,
}

impl SessionPosition {
    /// Encodes a position for a frame or a log entry. A write without a session has only zeros,
    /// because no session has the ID 0.
    #[must_use]
    pub const fn to_numbers(position: Option<Self>) -> [u64; 3] {
        match position {
            Some(it) => [it.session, it.sequence, it.lowest_unacknowledged],
            None => [0; 3],
        }
    }

    /// Decodes the result of [`Self::to_numbers`].
    #[must_use]
    pub fn from_numbers([session, sequence, lowest_unacknowledged]: [u64; 3]) -> Option<Self> {
        (session != 0).then_some(Self { session, sequence, lowest_unacknowledged })
    }
}

/// Identifies a client's write by its session and sequence number, written as `17/1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{session}/{sequence}")]
pub struct RequestName {
    /// The session ID.
    pub session: u64,
    /// Sequence number of the request within the session, starting at 1.
    pub sequence: u64,
}

/// The outcome of an earlier write, as far as the servers still know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteResult {
    /// The request was applied.
    Applied {
        /// Log position of the request.
        at: LogId,
        /// The state machine's response.
        response: Bytes,
    },
    /// The request was not applied, and never will be.
    Withdrawn {
        /// Log position of the entry that withdrew it.
        at: LogId,
    },
    /// The response is no longer stored, because the client declared that it did not need it. The
    /// request may have been applied earlier, but will not be applied in the future.
    Forgotten,
    /// The session does not exist, because it was closed, expired or was never opened. The request
    /// may have been applied earlier, but will not be applied in the future.
    Expired,
}

/// Domain separation prefix for the hash of a client's secret.
const CLIENT_ID_DOMAIN: &[u8] = b"raft client id, version 1\0";

/// Identifies a client by the hash of its secret. Zero if the client has no secret.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(pub u128);

/// A token for querying the outcome of a write, written as `17/1/SECRET`. It identifies the write,
/// and includes the client's secret as proof that the caller owns the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestToken {
    /// The session and sequence number of the write.
    #[doc(hidden)]
    pub name: RequestName,
    /// The client's secret, or zero if it has none.
    pub secret: u128,
}

impl ClientId {
    /// Returns the ID of the client with this secret.
    #[must_use]
    pub fn of_secret(secret: u128) -> Self {
        if secret == 0 {
            return Self::default();
        }
        Self(u128::from_be_bytes(short_hash(&[CLIENT_ID_DOMAIN, &secret.to_be_bytes()])))
    }

    /// Encodes the ID for a snapshot as 16 bytes, or as zero bytes if the client has no secret.
    #[must_use]
    pub fn to_bytes(self) -> Bytes {
        if self.is_known() { Bytes::copy_from_slice(&self.0.to_be_bytes()) } else { Bytes::new() }
    }

    /// Decodes the output of [`Self::to_bytes`]. Returns `None` if the length is neither 0 nor 16.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [] => Some(Self::default()),
            bytes => bytes.try_into().ok().map(|bytes| Self(u128::from_be_bytes(bytes))),
        }
    }

    /// Returns `true` if the ID was derived from a secret, and `false` for a client without a
    /// secret.
    #[must_use]
    pub const fn is_known(self) -> bool {
        self.0 != 0
    }
}

impl FromStr for RequestName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('/');
        let numbers = parts.map(|(session, sequence)| (session.parse(), sequence.parse()));
        match numbers {
            Some((Ok(session), Ok(sequence))) => Ok(Self { session, sequence }),
            _ => Err(format!("'{text}' is not a request ID; use SESSION/REQUEST, as in 17/1")),
        }
    }
}

impl fmt::Display for RequestToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.secret {
            0 => write!(f, "{}", self.name),
            secret => write!(f, "{}/{secret:032x}", self.name),
        }
    }
}

impl FromStr for RequestToken {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some((name, secret)) = text.rsplit_once('/').filter(|(name, _)| name.contains('/'))
        else {
            return Ok(Self { name: text.parse()?, secret: 0 });
        };
        match u128::from_str_radix(secret, 16) {
            Ok(value) if secret.len() == 32 => Ok(Self { name: name.parse()?, secret: value }),
            _ => Err("the secret must have 32 hexadecimal digits; copy the complete request ID \
                      from the error message"
                .into()),
        }
    }
}

/// Returns the first `N` bytes of the SHA-256 hash of the concatenated `parts`.
pub(crate) fn short_hash<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let hash = parts.iter().fold(Sha256::new(), Sha256::chain_update).finalize();
    std::array::from_fn(|at| hash[at])
}
