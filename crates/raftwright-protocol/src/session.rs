//! Names of sessions, requests and clients.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use raftwright_core::LogId;
use sha2::{Digest, Sha256};

/// Maximum number of unacknowledged requests of one session.
pub const WINDOW_MAX: u64 = 1024;

/// Identifies a client's write by its session and sequence number, written as `17/1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{session}/{sequence}")]
pub struct RequestName {
    /// Number of the client's session.
    pub session: u64,
    /// Sequence number of the request within the session, from 1 on.
    pub sequence: u64,
}

/// Outcome of a client's earlier write, as far as the servers still know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteResult {
    /// The request was applied.
    Applied {
        /// Log position of the request.
        at: LogId,
        /// Answer of the state machine.
        response: Bytes,
    },
    /// The request is not applied, and never will be.
    Withdrawn {
        /// Log position of the entry that withdrew it.
        at: LogId,
    },
    /// The client stated that it no longer needs the answer. It is unknown if the request was
    /// applied before; it will not be applied from now on.
    Forgotten,
    /// The session does not exist: it ended, expired, or was never opened. It is unknown if the
    /// request was applied before; it will not be applied from now on.
    Expired,
}

/// Prefix that separates these hashes from other hashes and from other versions.
const CLIENT_ID_DOMAIN: &[u8] = b"raft client id, version 1\0";

/// Id of a client: the hash of its secret. Zero if the client has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(pub u128);

/// Identifies a client's write, and contains the client's secret, which proves ownership:
/// `17/1/SECRET`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestToken {
    /// Name of the write.
    pub name: RequestName,
    /// The client's secret; zero if it has none.
    pub secret: u128,
}

impl ClientId {
    /// Returns the id of the client with this secret.
    #[must_use]
    pub fn of_secret(secret: u128) -> Self {
        if secret == 0 {
            return Self::default();
        }
        Self(u128::from_be_bytes(short_hash(&[CLIENT_ID_DOMAIN, &secret.to_be_bytes()])))
    }

    /// Encodes a client's id for snapshots: 16 bytes, or none for a client without a secret.
    #[must_use]
    pub fn to_bytes(self) -> Bytes {
        match self.is_known() {
            true => Bytes::copy_from_slice(&self.0.to_be_bytes()),
            false => Bytes::new(),
        }
    }

    /// Decodes a client's id from a snapshot; `None` if it has another length.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [] => Some(Self::default()),
            bytes => bytes.try_into().ok().map(|bytes| Self(u128::from_be_bytes(bytes))),
        }
    }

    /// Returns `true` if the client has an id, which it derives from its secret.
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
            _ => Err(format!("'{text}' names no request; one is written 17/1")),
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
        let secret = u128::from_str_radix(secret, 16).ok().filter(|_| secret.len() == 32);
        let secret = secret.ok_or_else(|| {
            "the secret has 32 hexadecimal digits; copy the request as the error message named it"
                .to_owned()
        })?;
        Ok(Self { name: name.parse()?, secret })
    }
}

/// Returns the first bytes of the SHA-256 hash of these parts.
pub(crate) fn short_hash<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let hash = parts.iter().fold(Sha256::new(), Sha256::chain_update).finalize();
    std::array::from_fn(|at| hash[at])
}
