//! Reads and writes etcd's on-disk formats, so that data can move between etcd and this server.
//!
//! etcd keeps its data in the bbolt database `member/snap/db`. An etcd snapshot is a copy of that
//! file, followed by its SHA-256 hash. The database is divided into buckets, each of which is a
//! sorted map:
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `alarm` | `AlarmMember` | none |
//! | `auth` | `authEnabled` | one byte, 0 or 1 |
//! | `auth` | `authRevision` | integer |
//! | `authRoles` | role name | `StoredRole` |
//! | `authUsers` | user name | `StoredUser` |
//! | `cluster` | `clusterVersion` | string |
//! | `key` | revision, plus `t` for a tombstone | `KeyValue` (only the key, for a tombstone) |
//! | `lease` | lease ID | `StoredLease` |
//! | `members` | member ID | [`StoredMember`](members::StoredMember) as JSON |
//! | `meta` | each of [`COMPACTIONS`] | revision |
//! | `meta` | `consistent_index` | integer |
//! | `meta` | [`CLUSTER_ID`] | 16 bytes, big-endian |
//! | `meta` | [`SAVED_AT`] | integer |
//! | `meta` | `storageVersion` | string |
//!
//! Integers are 8 bytes, big-endian. A revision is 17 bytes: the main revision, `_`, and the sub
//! revision, which is the position of the change within its transaction.
//!
//! The database lags behind etcd's log, so importing a data directory also needs its other files.
//! `directory.rs` combines them.

mod bolt;
mod bolt_reader;
pub(crate) mod directory;
pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod members;
pub(crate) mod replay;
mod request;
mod v2_store;
mod wal;

use std::io;

/// Keys in the `meta` bucket that hold the revisions of the last finished and the last scheduled
/// history compaction.
const COMPACTIONS: [&str; 2] = ["finishedCompactRev", "scheduledCompactRev"];

/// Key in the `meta` bucket for the ID of the cluster that exported the file, so that a restored
/// cluster knows its predecessor. etcd ignores this key, and `etcdutl snapshot restore` keeps it.
const CLUSTER_ID: &str = "sourceRaftwrightCluster";

/// Key in the `meta` bucket for the time of the export, in milliseconds since the Unix epoch. Unlike the
/// file's own date, it is the same in every copy.
const SAVED_AT: &str = "sourceRaftwrightDate";

/// Key in the `auth` bucket whose value is 1 if authentication is enabled.
const AUTH_ENABLED: &str = "authEnabled";

/// Suffix that marks a key in the `key` bucket as a tombstone.
const DELETION: &[u8] = b"t";

/// Returns the error for a corrupt file.
fn corrupt(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}
