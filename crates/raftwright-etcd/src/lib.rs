//! etcd's API for the built-in state machine: gRPC over HTTP/2, and JSON over HTTP/1.1.
//!
//! Both use the handlers of [`Etcd`], which read the state of the server's own [`Node`] and send commands to
//! it. The JSON gateway converts requests and responses between JSON and protobuf, so no handler knows JSON.
//!
//! - `api.rs`: the entry of all requests
//! - `kv.rs`, `txn.rs`: reads, writes and transactions
//! - `watch.rs`, `feed.rs`: watches
//! - `lease.rs`, `renewals.rs`: leases
//! - `queue.rs`, `lock.rs`: locks and elections
//! - `cluster.rs`: members and status
//! - `snapshot.rs`, `bolt.rs`: snapshots, and the files of etcd's database
//! - `members.rs`: changes of members and of the leader
//! - `hash.rs`: hash of the keys
//! - `call_limits.rs`: conditions that clients set for a call
//! - `request_limits.rs`: sizes of requests
//! - `status.rs`, `refusal_log.rs`: errors, for the client and for the log
//! - `auth.rs`: users and roles
//! - `login.rs`, `password.rs`: the user of each call
//! - `grpc.rs`, `json.rs`: the two protocols
//!
//! [`Node`]: raftwright::Node

mod alarms;
mod api;
mod auth;
mod bolt;
mod call_limits;
mod cluster;
mod feed;
mod grpc;
mod hash;
mod json;
mod kv;
mod lease;
mod lock;
mod login;
mod members;
mod password;
mod queue;
mod refusal_log;
mod renewals;
mod request_limits;
mod service;
mod snapshot;
mod status;
mod txn;
mod watch;

/// Messages of etcd's API, generated from `proto/`.
#[allow(missing_docs, unreachable_pub, dead_code, clippy::all, reason = "generated code")]
mod messages {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

pub use api::{Api, Protocol, refuse};
pub use login::Client;
pub use password::hash_password;
pub use refusal_log::log_refusal;
pub use service::{Counts, Etcd};
pub use status::{Code, Status};

/// Marks a response that may send nothing for hours, such as a watch. It is in the response's extensions.
#[derive(Clone, Copy, Debug)]
pub struct LongStream;

/// Returns `true` if the answer to a request for this path may take hours, because its client waits for a
/// lock, or for its election.
#[must_use]
pub fn may_take_long(path: &str) -> bool {
    let calls = ["Lock/Lock", "Election/Campaign", "lock/lock", "election/campaign"];
    calls.iter().any(|call| path.ends_with(call))
}
