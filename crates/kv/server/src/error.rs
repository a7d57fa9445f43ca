//! The errors that prevent a service from starting or force it to stop.
//!
//! The messages refer to settings by the flags of `raft server`. The documentation of
//! [`Config`](crate::Config) gives the flag for each field.

use std::io;
use std::path::PathBuf;

use raftwright::Failure;
use raftwright_import::etcd::ImportError;

use crate::http::{AccessError, BindError};

/// The reason why a service could not start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid or refers to a file that cannot be used. Nothing was changed.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The server cannot listen on an HTTP address, for example because the port is in use.
    #[error("{source}")]
    Listen {
        /// The setting that contains the address.
        listener: Listener,
        /// The address and the underlying error.
        source: BindError,
    },
    /// The node could not start or has failed. [`Failure::class`] gives the reason: for example,
    /// `Locked` if another server is using the data directory, or `Address` if the member port
    /// cannot be opened.
    #[error(transparent)]
    Node(Failure),
    /// The data directory belongs to etcd, and importing it failed.
    #[error(transparent)]
    Import(ImportError),
    /// The data directory belongs to a standby of version 0.5.0.
    #[error("cannot use {}: {source}", dir.display())]
    Unsupported {
        /// The data directory, which was not changed.
        dir: PathBuf,
        /// How to convert the data.
        source: io::Error,
    },
    /// The recovery for [`Config::force_new_cluster`](crate::Config::force_new_cluster) failed.
    #[error(transparent)]
    Recovery(Failure),
    /// A new cluster was forced, but the old cluster's members at these addresses can still accept
    /// writes.
    #[error(
        "cannot force a new cluster (--force-new-cluster) because the old cluster is still serving \
         at {}; nothing was changed",
        .0.join(", ")
    )]
    FormerClusterServes(Vec<String>),
    /// A new cluster was forced, but servers that do not reveal their status run at these addresses,
    /// which belong to a majority of the old cluster's voters.
    #[error(
        "cannot force a new cluster (--force-new-cluster) because the old cluster may still be \
         serving: {} are running, but do not reveal their status; nothing was changed",
        .0.join(", ")
    )]
    FormerClusterMayServe(Vec<String>),
    /// A new cluster was forced, but a cluster with the same origin is serving at these addresses.
    #[error(
        "cannot force a new cluster (--force-new-cluster) because, after an earlier restore or \
         recovery, another cluster is serving at {}; nothing was changed",
        .0.join(", ")
    )]
    RelatedClusterServes(Vec<String>),
    /// The marker file that records whether the last run forced a new cluster cannot be read or
    /// written.
    #[error("cannot use the data directory {}: {source}", dir.display())]
    DataDir {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The HTTP server could not get a thread or a file descriptor, or
    /// [`Hooks::routes`](crate::Hooks::routes) returned an error.
    #[error("cannot start the HTTP server: {0}")]
    Http(#[source] io::Error),
    /// The operating system could not start another thread.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
    /// Startup was canceled through a [`StopHandle`](crate::StopHandle). The next startup resumes
    /// where this one stopped.
    #[error("the server was stopped during startup")]
    Stopped,
}

/// Identifies the setting that an HTTP address came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listener {
    /// [`Config::http`](crate::Config::http).
    Http,
    /// [`Config::health`](crate::Config::health).
    Health,
    /// [`Config::client_urls`](crate::Config::client_urls) or
    /// [`Config::metrics_urls`](crate::Config::metrics_urls).
    Url,
}

/// An error in a [`Config`](crate::Config) or in a file that it refers to.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A value is out of range or conflicts with another field.
    #[error("invalid configuration: `{field}` {requirement}")]
    Invalid {
        /// Name of the field.
        field: &'static str,
        /// The requirement that the value violates, such as `must be at least 50 ms`.
        requirement: &'static str,
    },
    /// The security settings are contradictory or would leave an HTTP address unprotected.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// A setting for client certificates was given without a client CA.
    #[error("--client-crl and --common-name-users require --client-ca (--trusted-ca-file)")]
    NoClientCa,
    /// The certificates for client connections cannot be loaded. The string gives the file and the
    /// reason.
    #[error("cannot load the certificates for client connections: {0}")]
    Certificates(String),
    /// The peer certificates cannot be loaded. The string gives the file and the reason.
    #[error("cannot use the peer certificates: {0}")]
    PeerCertificates(String),
    /// The file with root's password cannot be used. The string gives the file and the reason.
    #[error("cannot use the root password file: {0}")]
    RootPassword(String),
    /// The backup location is neither a directory nor a bucket, or the upload interval is invalid.
    #[error(transparent)]
    BackupLocation(Failure),
    /// The backup location is inside the member's own directory, so the backup would be lost
    /// together with the member's data.
    #[error("the backup {0} is inside this member's data directory")]
    BackupInDataDir(String),
    /// The backup's encryption key cannot be read.
    #[error(transparent)]
    BackupKey(Failure),
}
