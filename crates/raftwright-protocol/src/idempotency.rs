//! Idempotency keys: names that callers give to writes, so that a repeated call is applied only once.

use std::time::Duration;

use crate::session::short_hash;

/// Prefix that separates these hashes from other hashes.
const KEY_DOMAIN: &[u8] = b"raft idempotency key, version 1\0";

/// A name that the caller gives to a write, and the time for which the cluster must remember it.
///
/// A session protects a write from the library's own retries. An idempotency key also protects it from the retries of
/// the library's caller, for example an HTTP client that sends its request again to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdempotencyKey {
    hash: [u8; 16],
    retention_ms: u32,
}

/// Reason why [`IdempotencyKey::new`] has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IdempotencyKeyError {
    /// The name has no bytes.
    #[error("the idempotency key is empty; use a unique value for each write, such as a UUID")]
    Empty,
    /// The retention is shorter than a millisecond, or longer than [`IdempotencyKey::RETENTION_MAX`].
    #[error("the retention of an idempotency key must be between 1 ms and 24 hours, but is {0:?}")]
    Retention(Duration),
}

impl IdempotencyKey {
    /// Longest time for which the cluster remembers a key.
    pub const RETENTION_MAX: Duration = Duration::from_secs(24 * 3600);

    /// Creates a key that the cluster remembers for `retention` after it has applied the write.
    ///
    /// `name` may have any length, because only 16 bytes of its SHA-256 hash are sent and stored. `retention` is
    /// measured in cluster time, which stands still while there is no leader. A repeat does not extend it.
    ///
    /// # Errors
    /// `name` is empty, or `retention` is not between 1 ms and 24 hours.
    pub fn new(name: impl AsRef<[u8]>, retention: Duration) -> Result<Self, IdempotencyKeyError> {
        let name = name.as_ref();
        if name.is_empty() {
            return Err(IdempotencyKeyError::Empty);
        }
        let retention_ms = u32::try_from(retention.as_millis()).unwrap_or(u32::MAX);
        Self::from_parts(short_hash(&[KEY_DOMAIN, name]), retention_ms)
            .ok_or(IdempotencyKeyError::Retention(retention))
    }

    /// Creates a key from its encoded fields. Returns `None` if the retention is out of range.
    pub(crate) fn from_parts(hash: [u8; 16], retention_ms: u32) -> Option<Self> {
        let allowed = 1..=Self::RETENTION_MAX.as_millis();
        allowed.contains(&retention_ms.into()).then_some(Self { hash, retention_ms })
    }

    /// Returns the hash of the key's name.
    #[must_use]
    pub const fn hash(self) -> [u8; 16] {
        self.hash
    }

    /// Returns the retention in milliseconds.
    #[must_use]
    pub const fn retention_ms(self) -> u32 {
        self.retention_ms
    }
}
