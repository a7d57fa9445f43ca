//! Implements etcd's API on top of the built-in key-value store, as gRPC and as JSON over HTTP or
//! WebSocket.
//!
//! Both protocols use the handlers of [`Etcd`], which read the state of the server's own [`Node`]
//! and send commands to it. The JSON gateway converts requests to protobuf and responses back to
//! JSON, so the handlers only ever see protobuf.
//!
//! - `transport/` implements the two protocols and routes each request to its method.
//! - `services/` has one module for each gRPC service. The handlers for keys, leases and watches
//!   are in [`raftwright_handlers`], so that the simulator can run them.
//! - `observe/` has the metrics, [`top`], the lines about slow requests, the audit log and the incidents.
//! - `database/` reads and writes etcd's database files.
//! - [`client`] makes gRPC calls to other servers.
//!
//! [`Node`]: raftwright::Node

pub mod client;
mod convert;
mod database;
mod method;
mod metric_names;
mod observe;
mod options;
mod password;
mod services;
mod transport;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use raftwright::internal::ForeignPeers;

pub use database::directory::{Directory, DirectoryError, wal_files};
pub use database::import::{Database, FileHash, Imported, is_database};
pub use database::members::StoredMember;
pub use database::replay::LogTail;
pub use method::Method;
pub use metric_names::metrics_page;
pub use observe::audit::AuditLog;
pub use observe::metrics::CallCounts;
pub use observe::slow::SlowLimits;
pub use observe::top;
pub use options::ApiOptions;
pub use password::{BCRYPT_COST, BCRYPT_COSTS, hash_password, is_hash_of};
pub use raftwright_handlers::{BodyChunk, Code, Status, messages};
pub use services::auth::jwt::JwtKeys;
pub use services::auth::login::Client;
pub use services::connection::ServingThread;
pub use services::health::{Phase, READY_CHECKS, ROLLOUT_CHECK};
pub use services::maintenance::ETCD_VERSION;
pub use services::request_limits::RequestLimits;
pub use services::{Counts, Etcd};
pub use transport::importing::response_during_import;
pub use transport::request_body::request_window;
pub use transport::websocket::{accept_websocket, is_websocket};
pub use transport::{Api, Protocol, Response, ResponseBody, RoutedCall, error_response, reject};

/// Describes how to recognize an etcd member that connects to the peer port, and what to tell the
/// operator. etcd and this server can never be members of the same cluster.
pub const ETCD_PEERS: ForeignPeers = ForeignPeers {
    name: "etcd",
    paths: &["/raft", "/members", "/version", "/downgrade", "/leases"],
    cluster_header: "x-etcd-cluster-id",
    advice: "etcd and this server cannot share a cluster; stop etcd on all members and start this \
             server on their data directories",
};

pub use raftwright_protocol::member_data::MEMBER_NAME;

/// The member data key under which a server publishes its client URLs, as a comma-separated list.
pub const MEMBER_CLIENT_URLS: &str = "client_url";

/// Returns the current wall-clock time in milliseconds since the Unix epoch.
#[must_use]
pub fn date_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
