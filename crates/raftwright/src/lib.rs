//! A replicated state machine as a library.
//!
//! Implement [`StateMachine`], and start a member of the cluster with [`node`]. The returned [`Node`]
//! sends commands to the cluster and reads the state. Every member applies the same commands in the
//! same order. A write that was acknowledged is on the disks of a majority.
//!
//! This program is a cluster of one member. Each time it runs, it adds one to a counter:
//!
//! ```no_run
//! use std::error::Error;
//! use std::io::{self, Read};
//!
//! use raftwright::{Codec, Entry, Snapshot, StateMachine, block_on};
//!
//! #[derive(Default)]
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     const NAME: &str = "counter";
//!     type Command = u64;
//!     type Response = u64;
//!     fn apply(&mut self, entry: Entry<u64>) -> io::Result<u64> {
//!         self.0 = self.0.wrapping_add(entry.command);
//!         Ok(self.0)
//!     }
//!     fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
//!         Ok(Box::new(self.0.encode()?))
//!     }
//!     fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
//!         self.0 = u64::read_from(from)?;
//!         Ok(())
//!     }
//! }
//!
//! fn main() -> Result<(), Box<dyn Error>> {
//!     let node = raftwright::node("counter-data")
//!         .listen(":9990".parse()?)
//!         .cluster([":9990".parse()?])
//!         .start(Counter::default)?;
//!     println!("the counter is {} now", node.write(1).wait()?);
//!     Ok(block_on(node.shutdown())?)
//! }
//! ```
//!
//! In a larger cluster, each member runs with its own address and directory, and
//! [`Builder::cluster`] gets the addresses of all initial members.
//!
//! A node reports its state and its problems, such as a new leader or a full disk, as `tracing`
//! events with the target `raft`. To print them, call `tracing_subscriber::fmt::init()` before the
//! node is started. The node waits for its subscriber: one that can block needs a queue, such as
//! that of `tracing_appender::non_blocking`.
//!
//! # Features
//!
//! - `tls`, on by default: encryption, and with it secrets, join tokens and certificates. It needs a C compiler.
//!   Without it, a node works on loopback or with [`Builder::insecure`]. It refuses to start with a secret, a join
//!   token, or a data directory that was created with `tls`. A directory that was created without `tls` works with both.
//! - `backup`: the continuous [backup] to a directory or to S3, and the restore from it.
//! - `serde`: `json_codec!`, which encodes commands and responses as JSON.
//! - `testing`: the module `testing`, which checks a state machine and runs a cluster in a test.

#![warn(clippy::missing_errors_doc)]

pub mod backup;
mod batch;
pub mod budget;
mod builder;
mod changes;
mod clients;
mod event;
mod faults;
pub mod frontend;
mod handle;
mod health;
mod join;
pub mod metrics;
pub mod monitor;
mod net;
mod notice;
mod observe;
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

pub use builder::{Builder, node};
pub use bytes::Bytes;
pub use changes::{Changes, Leadership, Membership};
pub use clients::admin::Admin;
pub use clients::pending::{Pending, Reading, block_on};
pub use faults::Faults;
pub use handle::Node;
pub use raftwright_protocol::client_core::ClientError;
pub use raftwright_protocol::verification::{StateHash, Verdict, Verification, VerifiedMember};
pub use raftwright_protocol::{
    Address, AddressError, AddressList, Consistency, IdempotencyKey, IdempotencyKeyError,
    KnownMember, LogId, MemberData, MembershipState, NodeId, NodeStatus, Outcome, ServerRole, Term,
    UserId,
};
#[cfg(feature = "serde")]
pub use raftwright_server::json_codec;
pub use raftwright_server::replica::SnapshotLimits;
pub use raftwright_server::server::ClusterState;
pub use raftwright_server::{Codec, CodecError, DiskStateMachine, Entry, Snapshot, StateMachine};
#[cfg(feature = "tls")]
pub use rustls;
pub use security::certificates::ServerCertificates;
pub use security::join_tokens::JoinToken;
pub use security::local_users::LocalUsers;
pub use security::peers::PeerCertificates;
pub use security::policy::PeerTrust;
pub use security::secret::{Secret, new_secret_advice};
#[cfg(feature = "tls")]
pub use security::{
    certificates::CertificateFiles,
    peers::AllowedPeers,
    x509::fields::{common_name_in_certificate, name_in_certificate},
    x509::names::AllowedNames,
};

/// The checks of certificates, for the other TLS clients of the program `raft`. They are not a stable interface.
#[cfg(feature = "tls")]
#[doc(hidden)]
pub mod x509 {
    pub use crate::security::x509::fields::issuer_of;
    pub use crate::security::x509::keys::{own_certificate, verify_tls12, verify_tls13};
    pub use crate::security::x509::trust::TrustedServers;
}

/// Clients in other processes, which connect to the members of a cluster.
pub mod client {
    pub use raftwright_protocol::client_core::ClientNotice;
    pub use raftwright_protocol::{
        Changed, ClientId, InitObstacle, MemberChange, MemberName, MembersView, ReadAnswer, Reason,
        Refusal, RequestName, RequestToken, Sections, ServerReport, WaitCondition, WriteResult,
    };

    pub use raftwright_server::decode_response;

    pub use crate::clients::admin::Served;
    pub use crate::clients::join_tokens::{create_join_token, redeem_join_token};
    pub use crate::clients::remote_client::{Client, ClientOptions, Written};
    pub use crate::clients::typed_client::TypedClient;
    pub use crate::security::certificates::ClientCertificate;
}

/// The parts of a [`NodeStatus`], a [`MembersView`](client::MembersView) and a [`ServerReport`](client::ServerReport).
pub mod report {
    pub use raftwright_protocol::diagnosis::{
        AppendResult, Asked, ChangeView, PastRefusal, PeerView, ReadRefused, RefusedItem,
        RefusedRequest, RequestVote, StateAtRefusal, VoteRefusal,
    };
    pub use raftwright_protocol::report::backup::BackupStatus;
    pub use raftwright_protocol::report::{RecentEvent, TailEntry, TailKind};
    pub use raftwright_protocol::stats::{BUCKETS_US, Counters, Durations, Probes, Stats};
    pub use raftwright_protocol::{
        AddressClaim, LostEntries, MemberProblem, MemberRow, ProblemKind, SnapshotTransfer,
        SnapshotsView,
    };
}

/// Users and roles, for [`Admin::administer`] and for the permissions of state machines.
pub mod users {
    pub use raftwright_protocol::users::{
        Access, AdminCommand, AuditRecord, CERTIFICATE_PREFIX, Permission, Permissions, ROOT_ROLE,
        Scope, User, UsersView,
    };
    pub use raftwright_server::users::Users;
}

/// Optional parts of the interface of state machines.
pub mod state_machine {
    pub use raftwright_server::{
        Admission, Answering, Authorization, Extensions, FileNeeds, FileStorage, FileWork, Index,
        ListedFile, Maintenance, NotAdmitted, Output, Queries, Render, Show, Space, Span,
        StateFile, StateFileWriter, StateFiles, Usage, Writing,
    };

    pub use crate::workers::output::{Line, Lines};
}

/// Reason why a node could not start or had to end, or why a [backup] could not be made or used.
///
/// [`Error::source`](std::error::Error::source) returns the underlying error, such as that of the file system or of
/// [`StateMachine::apply`], if there is one. The message includes that error's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{what}")]
pub struct Failure {
    /// Kind of failure, which decides what an operator has to do.
    pub class: FailureClass,
    /// The failure and its cause, as text for people.
    pub what: String,
    source: Option<ErrorSource>,
}

/// Classes of node failures, by what an operator has to do about them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailureClass {
    /// The settings make no sense.
    Usage,
    /// Other machines can reach the address to listen at, and there is no [`Builder::secret`].
    Exposed,
    /// The [file of the secret](Builder::secret_file) cannot be read or created.
    SecretFile,
    /// The join token is used up or has expired, or its server has restarted. A new one helps.
    JoinToken,
    /// The node has the secret of another cluster than that of its join token.
    OtherSecret,
    /// The node cannot listen at its address, because of an error of this kind.
    Address(io::ErrorKind),
    /// The data is damaged. Another start does not help.
    Damaged,
    /// The data directory cannot be created or opened, or this user may not use its files.
    Directory,
    /// The disk failed, or a limit of the system is reached. Another start may help, once.
    Disk,
    /// Another process uses the data directory.
    Locked,
    /// The directory belongs to another cluster, or contains files of something else.
    Identity,
    /// The directory holds the data of a state machine with another [`StateMachine::NAME`].
    OtherStateMachine,
    /// The database of a [`DiskStateMachine`] does not belong to the data directory: it is of another cluster, or
    /// does not fit the log.
    OtherDatabase,
    /// The directory belongs to the only voter of a cluster, which has another address than the node. See
    /// [`Builder::bind`].
    OtherAddress,
    /// The initial members were started with different lists, or with the same address.
    InitialMembers,
    /// The data was written by version 0.4.0 or earlier, in a format that this version cannot read. Nothing was changed.
    TooOld,
    /// The data was written by a newer version.
    TooNew,
    /// The state machine returned an error or panicked, or cannot restore an intact snapshot. The data is unchanged:
    /// the next start tries again, and may need a fixed program.
    StateMachine,
    /// The file or directory for a [backup] or a recovery does not exist.
    NotFound,
    /// A [backup] or a recovery was refused, and nothing was changed.
    Refused,
}

impl Failure {
    /// Creates a failure of this class.
    #[must_use]
    pub fn new(class: FailureClass, what: impl Into<String>) -> Self {
        Self { class, what: what.into(), source: None }
    }

    /// Returns this failure with an underlying error.
    #[must_use]
    pub fn with_source(self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self { source: Some(ErrorSource::new(source)), ..self }
    }

    /// Creates a failure that has the message of `error`, and `error` as its source.
    fn from_error(
        class: FailureClass,
        error: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self::new(class, error.to_string()).with_source(error)
    }

    fn usage(what: impl Into<String>) -> Self {
        Self::new(FailureClass::Usage, what)
    }

    /// Returns a function that turns an error of the system into a failure. `doing` names the action that failed.
    fn cannot(doing: &str) -> impl FnOnce(io::Error) -> Self {
        move |error| {
            Self::new(FailureClass::Disk, format!("cannot {doing}: {error}")).with_source(error)
        }
    }

    /// Returns the failure of an action on a data directory.
    fn of_directory(action: &str, dir: &Path, error: io::Error) -> Self {
        let what = format!("cannot {action} the data directory {}: {error}", dir.display());
        Self::new(FailureClass::Directory, what).with_source(error)
    }

    /// Returns the failure of a node whose thread panicked.
    fn for_panicked_thread() -> Self {
        let what = "this server stopped because of an error in the program: the message above has \
                    the details";
        Self::new(FailureClass::Damaged, what)
    }
}
