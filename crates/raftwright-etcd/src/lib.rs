//! etcd's API for the built-in state machine: gRPC over HTTP/2, and JSON over HTTP/1.1.
//!
//! Both use the handlers of [`Etcd`], which read the state of the server's own [`Node`] and send commands to
//! it. The JSON gateway converts requests and responses between JSON and protobuf, so no handler knows JSON.
//!
//! `transport/` has the two protocols, and finds the call of a request. `services/` has a module for each gRPC
//! service. `database/` reads and writes etcd's files. [`source`] is the client with which a standby follows.
//! [`top`] measures the load and the sizes for `raft top`.
//!
//! [`Node`]: raftwright::Node

mod call_counts;
mod caller;
mod database;
mod message;
mod refusal_log;
mod services;
pub mod source;
mod status;
pub mod top;
mod transport;

/// Messages of etcd's API, generated from `proto/`.
#[allow(missing_docs, unreachable_pub, dead_code, clippy::all, reason = "generated code")]
mod messages {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use call_counts::CallCounts;
pub use database::import::{FileHash, Imported, is_database, read_database};
pub use message::Chunk;
pub use refusal_log::log_refusal;
pub use services::auth::login::Client;
pub use services::auth::password::hash_password;
pub use services::cluster::{MEMBER_CLIENT_URLS, MEMBER_NAME};
pub use services::health::{Phase, READY_CHECKS};
pub use services::maintenance::ETCD_VERSION;
pub use services::watch::PROGRESS_INTERVAL;
pub use services::{Counts, Etcd};
pub use status::{Code, Status};
pub use transport::{Api, Call, Protocol, Response, ResponseBody, error_response, refuse};

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
