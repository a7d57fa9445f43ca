//! The protocol that the members of a cluster use to talk to each other and to their clients.
//!
//! - [`Request`] and [`Answer`] are client requests and their responses.
//! - [`wire`] encodes all messages as frames.
//! - [`hello`] implements the handshake, which decides whether a connection is allowed.
//! - [`client_core`] contains the client's logic: sessions, retries and failover between servers.
//! - [`backup`] is the replicated state of the continuous backup.
//! - [`report`] defines the status and diagnostics that a server reports about itself.
//! - [`health`] decides from those reports whether a cluster is healthy.
//!
//! This crate uses no sockets, threads or clocks.

#![warn(clippy::disallowed_types, clippy::disallowed_methods)]

pub mod address;
pub mod backup;
mod certificate_name;
pub mod client_core;
mod error_source;
mod fill;
pub mod format;
mod handshake;
mod idempotency;
pub mod member_data;
pub mod payload;
pub mod previous_release;
pub mod report;
pub mod request;
pub mod session;
pub mod users;
pub mod wire;

pub use raftwright_core::{Index, LogId, Membership, NodeId, Random, RequestId, Term, Time};

pub use address::{Address, AddressError, AddressList};
pub use certificate_name::CertificateName;
pub use error_source::ErrorSource;
pub use handshake::{bootstrap, credential, hello, keyring, rejected};
pub use idempotency::{IdempotencyKey, IdempotencyKeyError};
pub use report::problem::{CANNOT_REPAIR_ADVICE, LOST_FILES_ADVICE, MemberProblem, ProblemKind};
pub use report::{Sections, ServerReport, diagnosis, health, stats, status, verification};
pub use request::{
    Allowed, Answer, Changed, Consistency, Denial, InitObstacle, MemberChange, MemberName, Outcome,
    ReadAnswer, Reason, Rejection, Repeat, Reply, Request, Rules, WaitCondition,
};
pub use session::{ClientId, RequestName, RequestToken, WINDOW_MAX, WriteResult};
pub use status::{
    AddressClaim, KnownMember, LostEntries, MemberData, MemberRow, MembersView, MembershipState,
    NodeStatus, ServerRole, SnapshotTransfer, SnapshotsView,
};
pub use users::UserId;

/// Joins words into an English list, such as `a, b and c`.
#[must_use]
pub fn join_words(words: &[&str]) -> String {
    match words {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => words.concat(),
    }
}
