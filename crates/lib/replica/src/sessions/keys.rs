//! The replicated table of idempotency keys. For each key, it stores the response to the first
//! write that used the key.
//!
//! A client session only detects retries within that session. An idempotency key also detects a
//! retry that arrives through a different session. For example:
//!
//! 1. An HTTP client sends a request with the key `order-17` to member A, but the response is lost.
//! 2. The client retries the request at member B. Each member has called the library with the same
//!    key, so the log now contains two entries for the request.
//! 3. The first entry is applied, and its response is stored in this table.
//! 4. The second entry finds the key in the table. It is not applied, and the client receives the
//!    stored response.
//!
//! **Invariant:** a key stays in the table until its retention period has passed, measured in
//! cluster time (the clock that the leader records in log entries). Keys are never evicted early.
//! While the table is full, writes with new keys are rejected instead. The size of a response is
//! only known after its write has been applied, so the last response may push the table over its
//! limit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_protocol::payload::CommandKey;
use raftwright_protocol::{Reason, UserId};

/// Bytes counted for each key in addition to its response. This approximates the memory that the
/// key's two B-tree entries use.
const KEY_OVERHEAD_BYTES: u64 = 256;

/// A user and the hash of a key. Keys are scoped to a user so that nobody can read another user's
/// response by guessing a key.
type ScopedKey = (UserId, [u8; 16]);

/// The idempotency keys that the cluster remembers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IdempotencyKeys {
    /// Copy-on-write: snapshots share the table until it next changes.
    table: Arc<Table>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Table {
    writes: BTreeMap<ScopedKey, FirstWrite>,
    by_expiry: BTreeSet<(u64, ScopedKey)>,
    bytes: u64,
}

/// The write that first used a key.
#[derive(Clone, Debug, PartialEq, Eq)]
struct FirstWrite {
    at: LogId,
    command_hash: [u8; 16],
    /// The last cluster time at which the key is still remembered, in milliseconds.
    expires_ms: u64,
    response: Bytes,
}

/// An idempotency key as it is stored in snapshots.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct KeyBody {
    #[prost(bytes = "vec", tag = "1")]
    user: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    key_hash: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    command_hash: Vec<u8>,
    #[prost(uint64, tag = "4")]
    expires_ms: u64,
    #[prost(uint64, tag = "5")]
    index: u64,
    #[prost(uint64, tag = "6")]
    term: u64,
    #[prost(bytes = "bytes", tag = "7")]
    pub(super) response: Bytes,
}

impl IdempotencyKeys {
    /// Returns the log position and response of the first write that used this key, or `None` if
    /// the key is unused.
    ///
    /// # Errors
    /// Fails if the key was used for a different command.
    pub(crate) fn first_response(
        &self,
        user: UserId,
        key: CommandKey,
    ) -> Result<Option<(LogId, Bytes)>, Reason> {
        let Some(first) = self.table.writes.get(&(user, key.key.hash())) else { return Ok(None) };
        if first.command_hash != key.command_hash {
            return Err(Reason::IdempotencyKeyReused { at: first.at.index });
        }
        Ok(Some((first.at, first.response.clone())))
    }

    /// Returns the size of the table, as it counts toward the limit.
    pub(crate) fn bytes(&self) -> u64 {
        self.table.bytes
    }

    /// Checks that the table has room for a new key, according to the limit in the key's log entry.
    pub(crate) fn check_room(&self, key: CommandKey) -> Result<(), Reason> {
        let limit = key.table_bytes_max.into();
        if self.table.bytes >= limit {
            return Err(Reason::IdempotencyKeysFull { limit });
        }
        Ok(())
    }

    /// Stores the response to a write with a new key. The write was applied at log position `at`
    /// and cluster time `time_ms`.
    pub(crate) fn insert(
        &mut self,
        user: UserId,
        key: CommandKey,
        at: LogId,
        time_ms: u64,
        response: &[u8],
    ) {
        let write = FirstWrite {
            at,
            command_hash: key.command_hash,
            expires_ms: time_ms.saturating_add(key.key.retention_ms().into()),
            // Copy the response, because it may be a slice that would keep a large buffer alive for
            // the whole retention period.
            response: Bytes::copy_from_slice(response),
        };
        let is_new = Arc::make_mut(&mut self.table).insert((user, key.key.hash()), write);
        assert!(is_new, "two writes were applied with the same idempotency key");
    }

    /// Removes the keys whose retention period ended before the cluster time `time_ms`.
    pub(crate) fn expire(&mut self, time_ms: u64) {
        while let Some(&(expires_ms, key)) = self.table.by_expiry.first()
            && expires_ms < time_ms
        {
            let table = Arc::make_mut(&mut self.table);
            table.by_expiry.pop_first();
            let write = table.writes.remove(&key).expect("every key in by_expiry is in writes");
            table.bytes -= write.counted_bytes();
        }
    }

    /// Converts the table to the form that is stored in snapshots. Equal tables encode to equal
    /// bytes.
    pub(super) fn encode(&self) -> Vec<KeyBody> {
        let body = |((user, key_hash), write): (&ScopedKey, &FirstWrite)| KeyBody {
            user: user.0.to_be_bytes().into(),
            key_hash: key_hash.into(),
            command_hash: write.command_hash.into(),
            expires_ms: write.expires_ms,
            index: write.at.index.0,
            term: write.at.term.0,
            response: write.response.clone(),
        };
        self.table.writes.iter().map(body).collect()
    }

    /// Decodes a table from a snapshot.
    pub(super) fn decode(bodies: Vec<KeyBody>) -> Result<Self, &'static str> {
        let fixed = |bytes: Vec<u8>| {
            <[u8; 16]>::try_from(bytes)
                .map_err(|_| "the user ID or a hash of an idempotency key is not 16 bytes long")
        };
        let mut table = Table::default();
        for body in bodies {
            let key = (UserId(u128::from_be_bytes(fixed(body.user)?)), fixed(body.key_hash)?);
            let write = FirstWrite {
                at: LogId::new(body.index, body.term),
                command_hash: fixed(body.command_hash)?,
                expires_ms: body.expires_ms,
                response: body.response,
            };
            if !table.insert(key, write) {
                return Err("an idempotency key is listed twice");
            }
        }
        Ok(Self { table: Arc::new(table) })
    }
}

impl Table {
    /// Adds a key. Returns `false` and changes nothing if the key is already in the table.
    fn insert(&mut self, key: ScopedKey, write: FirstWrite) -> bool {
        if self.writes.contains_key(&key) {
            return false;
        }
        self.bytes += write.counted_bytes();
        self.by_expiry.insert((write.expires_ms, key));
        self.writes.insert(key, write);
        true
    }
}

impl FirstWrite {
    const fn counted_bytes(&self) -> u64 {
        self.response.len() as u64 + KEY_OVERHEAD_BYTES
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raftwright_protocol::IdempotencyKey;

    use super::*;

    const AT: LogId = LogId::new(5, 2);

    fn key(name: &str, retention_ms: u64) -> CommandKey {
        let key = IdempotencyKey::new(name, Duration::from_millis(retention_ms)).expect("valid");
        CommandKey { key, command_hash: [7; 16], table_bytes_max: 1024 }
    }

    fn has(keys: &IdempotencyKeys, name: &str) -> bool {
        keys.first_response(UserId::ROOT, key(name, 1)).expect("the same command").is_some()
    }

    #[test]
    fn each_key_is_kept_for_exactly_its_retention() {
        let mut keys = IdempotencyKeys::default();
        keys.insert(UserId::ROOT, key("long", 500), AT, 1000, b"first");
        keys.insert(UserId::ROOT, key("short", 100), AT, 1100, b"second");
        for (time_ms, expected) in [(1200, [true, true]), (1201, [true, false]), (1501, [false; 2])]
        {
            keys.expire(time_ms);
            assert_eq!([has(&keys, "long"), has(&keys, "short")], expected, "at {time_ms} ms");
        }
        assert_eq!(keys, IdempotencyKeys::default());
    }

    #[test]
    fn a_response_beyond_the_limit_is_kept_and_blocks_new_keys_until_it_expires() {
        let mut keys = IdempotencyKeys::default();
        keys.insert(UserId::ROOT, key("large", 100), AT, 0, &[1; 5000]);
        assert_eq!(
            keys.check_room(key("new", 1)),
            Err(Reason::IdempotencyKeysFull { limit: 1024 })
        );
        let restored = IdempotencyKeys::decode(keys.encode()).expect("a valid table");
        assert!(has(&restored, "large"));
        assert_eq!(restored, keys);
        keys.expire(101);
        assert_eq!(keys.check_room(key("new", 1)), Ok(()));
    }

    #[test]
    fn corrupt_tables_are_rejected() {
        let mut keys = IdempotencyKeys::default();
        keys.insert(UserId::ANONYMOUS, key("a", 100), AT, 0, b"");
        assert!(IdempotencyKeys::decode([keys.encode(), keys.encode()].concat()).is_err());
        let mut short = keys.encode();
        short[0].key_hash.pop();
        assert!(IdempotencyKeys::decode(short).is_err());
    }

    /// Members with different limits would apply different writes.
    #[test]
    fn limits_that_must_match_on_all_members_are_unchanged() {
        assert_eq!((CommandKey::TABLE_BYTES, KEY_OVERHEAD_BYTES), (64 << 20, 256));
    }
}
