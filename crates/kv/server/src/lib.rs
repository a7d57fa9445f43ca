//! The etcd-compatible server as a library, comparable to etcd's `embed` package. The `raft` binary
//! runs the same code.
//!
//! Create a [`Config`] and pass it to [`Service::start`]. The service then serves etcd's API,
//! metrics, health checks and the web console on its own threads until you call [`Service::stop`].
//! See `examples/embedded.rs` for a complete application.
//!
//! Several services can run in one process, because a service changes no process-wide state. It
//! does not handle signals, raise resource limits, use the standard streams or exit the process. It
//! logs through `tracing` events with the target `raft`, which are sent to the subscriber of the
//! thread that started the service.
//!
//! The default memory sizes in a [`Config`] are fractions of the memory available to the whole
//! process. If the service shares its process with anything else, set [`Config::cache`] and
//! [`Config::client_memory`] explicitly.

mod config;
mod credentials;
mod error;
pub mod host;
pub mod http;
pub mod recovery;
mod service;
#[doc(hidden)]
pub mod shell;
mod startup;
mod system;

pub use config::{BackupConfig, Config, PeerAuth, PeerTls};
pub use credentials::Credentials;
pub use error::{ConfigError, Error, Listener};
pub use raftwright::internal::ClusterState;
pub use raftwright_etcd_api::{ApiOptions, BCRYPT_COSTS, RequestLimits};
pub use raftwright_import::etcd::{ImportError, ImportPreview};
pub use raftwright_store::Retention;
pub use service::{Hooks, OnNodeStart, Routes, Service, StopHandle};
pub use startup::dry_run::{DryRun, dry_run};
