//! The reasons why a service does not start, or has ended.
//!
//! The texts name the flags of `raft server`. Each field of [`Config`](crate::Config) says which flag it stands for.

use std::io;
use std::path::PathBuf;

use raftwright::Failure;
use raftwright_migrate::etcd::import::ImportError;

use crate::http::{AccessError, BindError};

/// Reason why a service could not start, or had to end.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid, or names a file that cannot be used. Nothing was changed.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// An HTTP address cannot be opened, for example because its port is in use.
    #[error("{source}")]
    Listen {
        /// The setting that has the address.
        listener: Listener,
        /// The address, and the cause.
        source: BindError,
    },
    /// The node could not start, or has failed. [`Failure::class`] tells why: for example `Locked` if another server has the
    /// data directory, and `Address` if the port of the members cannot be opened.
    #[error(transparent)]
    Node(Failure),
    /// The data directory is etcd's, and its import has failed.
    #[error(transparent)]
    Import(ImportError),
    /// The recovery for [`Config::force_new_cluster`](crate::Config::force_new_cluster) has failed.
    #[error(transparent)]
    Recovery(Failure),
    /// A new cluster was forced, but the members at these addresses can still accept writes.
    #[error("--force-new-cluster is refused, because the former cluster still serves at {}; nothing was changed", .0.join(", "))]
    FormerClusterServes(Vec<String>),
    /// The record of a forced start cannot be read or written.
    #[error("cannot use the data directory {}: {source}", dir.display())]
    DataDir {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The system has no thread or file descriptor left for the HTTP server, or [`Hooks::routes`](crate::Hooks::routes) has
    /// failed.
    #[error("cannot start HTTP: {0}")]
    Http(#[source] io::Error),
    /// The system has no thread left.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
    /// The start was given up, because a [`StopHandle`](crate::StopHandle) was used. The next start continues it.
    #[error("the server was stopped before it had started")]
    Stopped,
}

/// The settings that have HTTP addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listener {
    /// [`Config::http`](crate::Config::http).
    Http,
    /// [`Config::health`](crate::Config::health).
    Health,
    /// [`Config::client_urls`](crate::Config::client_urls) or [`Config::metrics_urls`](crate::Config::metrics_urls).
    Url,
}

/// A mistake in a [`Config`](crate::Config), or in a file that it names.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A value is out of range, or does not fit another field.
    #[error("invalid configuration: `{field}` {requirement}")]
    Invalid {
        /// Name of the field.
        field: &'static str,
        /// What it needs, such as `must be at least 50 ms`.
        requirement: &'static str,
    },
    /// The settings do not protect an HTTP address.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// A setting about client certificates is given without their issuers.
    #[error("--client-crl and --common-name-users need --client-ca")]
    NoClientCa,
    /// The certificates for clients cannot be loaded. The text has the file and the reason.
    #[error("cannot use the certificates for clients: {0}")]
    Certificates(String),
    /// The certificates for members cannot be loaded. The text has the file and the reason.
    #[error("cannot use the peer certificates: {0}")]
    PeerCertificates(String),
    /// The certificates or the password for the source cannot be loaded. The text has the file and the reason.
    #[error("cannot use the source: {0}")]
    Source(String),
    /// The location of the backup is neither a directory nor a bucket.
    #[error(transparent)]
    BackupLocation(Failure),
    /// The backup at this location would be lost together with the member's own files.
    #[error("--backup {0} is among the files of this member")]
    BackupInDataDir(String),
    /// The key of the backup cannot be read.
    #[error(transparent)]
    BackupKey(Failure),
}
