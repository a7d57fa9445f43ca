//! etcd's API for the built-in state machine: gRPC over HTTP/2, and JSON over HTTP/1.1.
//!
//! Both use the handlers of [`Etcd`], which read the state of the server's own [`Node`] and send commands to
//! it. The JSON gateway converts requests and responses between JSON and protobuf, so no handler knows JSON.
//!
//! `transport/` has the two protocols, and finds the call of a request. `services/` has a module for each gRPC
//! service.
//!
//! [`Node`]: raftwright::Node

mod refusal_log;
mod services;
mod status;
mod transport;

/// Messages of etcd's API, generated from `proto/`.
#[allow(missing_docs, unreachable_pub, dead_code, clippy::all, reason = "generated code")]
mod messages {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

pub use refusal_log::log_refusal;
pub use services::auth::login::Client;
pub use services::auth::password::hash_password;
pub use services::{Counts, Etcd};
pub use status::{Code, Status};
pub use transport::{Api, Protocol, refuse};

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
