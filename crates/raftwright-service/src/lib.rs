//! The etcd-compatible server as a library, like etcd's package `embed`. The binary `raft` runs the same code.
//!
//! Fill a [`Config`], and pass it to [`Service::start`]. The service serves etcd's API, metrics, health checks and the console
//! on threads of its own, until [`Service::stop`]. `examples/embedded.rs` is a whole program.
//!
//! Several services can share a process, because a service changes nothing that belongs to the process. It handles no signal,
//! raises no resource limit, uses no standard stream, and never exits. Its log is `tracing` events with the target `raft`, which
//! go to the subscriber of the thread that starts it. The default sizes in a [`Config`] are shares of the whole process's
//! memory, so set [`Config::cache`] and [`Config::client_memory`] if the service is not alone.

mod config;
mod credentials;
mod error;
pub mod host;
pub mod http;
pub mod recovery;
mod service;
mod startup;
mod system;

pub use config::{BackupConfig, Config, PeerAuth, PeerTls};
pub use credentials::Credentials;
pub use error::{ConfigError, Error, Listener};
pub use raftwright_etcd::{ApiOptions, BCRYPT_COSTS, RequestLimits};
pub use raftwright_migrate::etcd::SourceConfig;
pub use raftwright_migrate::etcd::import::ImportError;
pub use raftwright_store::Retention;
pub use service::{Hooks, OnNodeStart, Routes, Service, StopHandle};
pub use startup::quota::quota_on_disk;
