#![doc = include_str!("../README.md")]
//!
//! # Finding your way around
//!
//! | Task | API |
//! |---|---|
//! | Define the state and its commands | [`State`], [`Entry`] |
//! | Configure and start a member | [`node`], [`Builder`] |
//! | Write and read | [`Node::write`], [`Node::write_idempotent`], [`Node::pipeline`], [`Node::read`] |
//! | Follow the applied commands | [`Node::feed`] |
//! | Ship a new release | [`State::VERSION`], [`Entry::version`], [`Admin::finish_upgrade`] |
//! | Keep the state in a database | [`DiskStateMachine`], [`Builder::start_on_disk`] |
//! | Add or remove members | [`Admin`] |
//! | React to leader and membership changes | [`Node::leadership`], [`Node::membership`] |
//! | Connect from another process | [`client::TypedClient`], [`client::Client`] |
//! | Serve health checks and metrics | [`Node::liveness`], [`Node::readiness`], [`Node::metrics`], [`metrics`] |
//! | Back up and restore | [`backup`] |
//!
//! # Logging
//!
//! A node logs state changes and problems, such as a new leader or a full disk, as `tracing` events
//! with the target `raft`. To print them, call `tracing_subscriber::fmt::init()` before you start
//! the node. The node calls the subscriber synchronously. If your subscriber can block, put a queue
//! in front of it, for example with `tracing_appender::non_blocking`.
//!
//! The events are inside the span that was current when you started the node. If a process has several
//! nodes, start each in its own span:
//!
//! ```
//! # use raftwright::{Builder, Failure, Node, State};
//! fn start_shard<S: State>(builder: Builder, shard: u32) -> Result<Node<S>, Failure> {
//!     tracing::info_span!("shard", shard).in_scope(|| builder.start())
//! }
//! ```
//!
//! # Without TLS
//!
//! Without the `tls` feature, a node runs only on loopback or with [`Builder::insecure`]. It refuses to
//! start if it is given a secret, a join token, or a data directory that was created with `tls`. A data
//! directory that was created without `tls` works with or without the feature.

#![warn(clippy::missing_errors_doc)]

pub mod backup;
mod batch;
mod budget;
mod builder;
mod changes;
mod clients;
mod erase_log;
mod event;
mod faults;
mod feed;
mod handle;
mod health;
#[doc(hidden)]
pub mod internal;
mod join;
mod log_context;
mod log_limit;
pub mod metrics;
mod monitor;
mod net;
mod notice;
mod observe;
mod pipeline;
mod release;
mod runtime;
mod security;
mod system;
#[cfg(feature = "testing")]
pub mod testing;
mod threads;
mod workers;

use std::io;
use std::path::Path;

use raftwright_protocol::ErrorSource;

pub use budget::raise_open_files_limit;
pub use builder::{Builder, node};
pub use bytes::Bytes;
pub use changes::{Changes, Leadership, Membership};
pub use clients::admin::Admin;
pub use clients::pending::{Pending, Reading, block_on};
pub use feed::{Applied, Feed};
pub use handle::Node;
pub use health::Unhealthy;
pub use metrics::METRICS_CONTENT_TYPE;
pub use pipeline::Pipeline;
pub use raftwright_protocol::client_core::ClientError;
pub use raftwright_protocol::verification::{StateHash, Verdict, Verification, VerifiedMember};
pub use raftwright_protocol::{
    Address, AddressError, AddressList, Consistency, IdempotencyKey, IdempotencyKeyError,
    KnownMember, LogId, LostEntries, MemberData, MembershipState, NodeId, NodeStatus, Outcome,
    ServerRole, Term,
};
pub use raftwright_replica::replica::SnapshotLimits;
pub use raftwright_replica::{
    Codec, CodecError, DiskStateMachine, Entry, Gap, Index, Json, MessagePack, Raw, Snapshot,
    State, StateMachine,
};
#[cfg(feature = "tls")]
pub use rustls;
pub use security::certificates::ServerCertificates;
pub use security::join_tokens::JoinToken;
pub use security::local_users::LocalUsers;
pub use security::peers::PeerCertificates;
pub use security::policy::PeerTrust;
pub use security::secret::Secret;
#[cfg(feature = "tls")]
pub use security::{
    certificates::CertificateFiles, peers::AllowedPeers, x509::names::AllowedNames,
};

/// Clients that connect to a cluster over the network, usually from another process, and the results
/// of their requests.
pub mod client {
    pub use raftwright_protocol::{
        Changed, Denial, InitObstacle, ReadAnswer, Reason, RequestToken, WriteResult,
    };
    pub use raftwright_replica::decode_response;

    pub use crate::clients::admin::Served;
    pub use crate::clients::remote_client::{Client, ClientOptions, Written};
    pub use crate::clients::typed_client::TypedClient;
    pub use crate::security::certificates::ClientCertificate;
}

/// Optional traits that a state machine can implement, and their supporting types.
pub mod state_machine {
    pub use raftwright_replica::{Admission, Answering, Extensions, NotAdmitted, Queries, Usage};
}

/// The error returned when a node cannot start or has to stop, or when a [backup] or restore fails.
///
/// If there is an underlying error, such as an I/O error or an error from [`StateMachine::apply`],
/// [`Error::source`](std::error::Error::source) returns it. Its message is already included in this
/// error's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{what}")]
pub struct Failure {
    /// The kind of failure, which determines what the operator should do.
    pub class: FailureClass,
    /// A human-readable description of the failure and its cause.
    pub what: String,
    source: Option<ErrorSource>,
}

/// The kinds of [`Failure`], grouped by what the operator has to do about them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailureClass {
    /// The configuration is invalid.
    Usage,
    /// The listen address is reachable from other machines, but no [`Builder::secret`] is set.
    Exposed,
    /// The [secret file](Builder::secret_file) cannot be read or created.
    SecretFile,
    /// The join token is used up or has expired, or the server that issued it has restarted. Create
    /// a new token.
    JoinToken,
    /// The node's secret and its join token belong to different clusters, or a continuous backup
    /// requires a different encryption key.
    OtherSecret,
    /// The node cannot listen on its address. The value is the kind of I/O error.
    Address(io::ErrorKind),
    /// The data is corrupt. Restarting does not help.
    Corrupt,
    /// The data directory cannot be created or opened, or the process lacks permission to access
    /// its files.
    Directory,
    /// A disk operation failed, or an operating system limit was reached. One restart may help.
    Disk,
    /// Another process is using the data directory.
    Locked,
    /// The data directory belongs to a different cluster, or contains unrelated files.
    Identity,
    /// A restore into the data directory is running, was killed, or has failed to write its files.
    UnfinishedRestore,
    /// The data directory is empty, and the listed members do not expect the node. Only the
    /// etcd-compatible server fails in this way. Other nodes wait to be added.
    #[doc(hidden)]
    NotMember,
    /// The data directory was written by a state machine with a different [`StateMachine::NAME`].
    OtherStateMachine,
    /// The database of a [`DiskStateMachine`] does not match the data directory. Either it belongs
    /// to a different cluster, or it is inconsistent with the log.
    OtherDatabase,
    /// The data was written by another version, in a format that this version cannot read.
    UnknownFormat,
    /// The state machine returned an error, panicked, could not restore an intact snapshot, or could
    /// not be saved at shutdown. The data is unchanged and the node tries again at the next startup,
    /// but you may have to fix the application first.
    StateMachine,
    /// One of the node's threads panicked, which is a bug. As after a crash, no acknowledged write is
    /// lost, and the node can be restarted.
    Panicked,
    /// The file or directory named for a [backup] or a recovery does not exist.
    NotFound,
    /// A [backup] or a recovery was rejected. Nothing was changed.
    Rejected,
}

impl Failure {
    /// Creates a failure with the given class and message.
    #[must_use]
    pub fn new(class: FailureClass, what: impl Into<String>) -> Self {
        Self { class, what: what.into(), source: None }
    }

    /// Attaches the underlying error, which [`Error::source`](std::error::Error::source) will
    /// return.
    #[must_use]
    pub fn with_source(self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self { source: Some(ErrorSource::new(source)), ..self }
    }

    /// Wraps `error` in a failure with the same message.
    fn from_error(
        class: FailureClass,
        error: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self::new(class, error.to_string()).with_source(error)
    }

    fn usage(what: impl Into<String>) -> Self {
        Self::new(FailureClass::Usage, what)
    }

    /// Returns a function for `map_err` that reports an I/O error as "cannot `doing`: error".
    fn cannot(doing: &str) -> impl FnOnce(io::Error) -> Self {
        move |error| {
            Self::new(FailureClass::Disk, format!("cannot {doing}: {error}")).with_source(error)
        }
    }

    /// Creates the failure for an I/O error on the data directory. `action` is a verb such as
    /// "create".
    fn of_directory(action: &str, dir: &Path, error: io::Error) -> Self {
        let what = format!("cannot {action} the data directory {}: {error}", dir.display());
        Self::new(FailureClass::Directory, what).with_source(error)
    }

    /// Creates the failure that is reported when one of the node's threads panics.
    fn for_panicked_thread() -> Self {
        let what = "this server stopped because a thread panicked; see the panic message above";
        Self::new(FailureClass::Panicked, what)
    }
}
