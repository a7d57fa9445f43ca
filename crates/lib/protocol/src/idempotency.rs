//! Idempotency keys. A caller attaches a key to a write so that the write is applied only once,
//! even if the caller retries it.

use std::time::Duration;

use crate::session::short_hash;

/// Domain separation prefix for the hash of a key.
const KEY_DOMAIN: &[u8] = b"raft idempotency key, version 1\0";

/// A caller-chosen key that identifies a write, and the time for which the cluster must remember
/// the key.
///
/// A client session deduplicates only the retries that the library makes itself. An idempotency key
/// also deduplicates retries by the application, for example when an HTTP client resends its
/// request to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdempotencyKey {
    hash: [u8; 16],
    retention_ms: u32,
}

/// The error returned by [`IdempotencyKey::new`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IdempotencyKeyError {
    /// The name is empty.
    #[error("the idempotency key is empty; use a unique value for each write, such as a UUID")]
    Empty,
    /// The retention is shorter than 1 ms or longer than [`IdempotencyKey::RETENTION_MAX`].
    #[error("the retention of an idempotency key must be between 1 ms and 24 hours, but is {0:?}")]
    Retention(Duration),
}

impl IdempotencyKey {
    /// The maximum retention of a key.
    pub const RETENTION_MAX: Duration = Duration::from_secs(24 * 3600);

    /// Creates a key that the cluster remembers for `retention` after it has applied the write.
    ///
    /// `name` can have any length, because only 16 bytes of its SHA-256 hash are sent and stored.
    /// `retention` is measured in cluster time, a replicated clock that pauses while there is no
    /// leader. Retrying the write does not extend the retention.
    ///
    /// # Errors
    /// Fails if `name` is empty, or if `retention` is not between 1 ms and 24 hours.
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
