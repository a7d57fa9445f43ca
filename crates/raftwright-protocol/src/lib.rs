//! Messages between members and clients of a cluster.
//!
//! [`Request`] and [`Answer`] are the requests of clients, [`wire`] encodes all messages as frames,
//! and [`hello`] decides which connections are allowed. [`client_core`] is the logic of a client:
//! sessions, retries and the choice of a server. Nothing here has a socket, a thread or a clock.

#![warn(clippy::disallowed_types, clippy::disallowed_methods)]

pub mod address;
pub mod client_core;
mod error_source;
mod fill;
pub mod format;
mod handshake;
mod idempotency;
pub mod member_data;
pub mod payload;
pub mod report;
pub mod request;
pub mod session;
pub mod users;
pub mod wire;

pub use raftwright_core::{Index, LogId, Membership, NodeId, Random, RequestId, Term, Time};

pub use address::{Address, AddressError, AddressList};
pub use error_source::ErrorSource;
pub use handshake::{bootstrap, credential, earlier_starts, hello, refused};
pub use idempotency::{IdempotencyKey, IdempotencyKeyError};
pub use report::problem::{MemberProblem, ProblemKind};
pub use report::{Sections, ServerReport, diagnosis, stats, status, verification};
pub use request::{
    Allowed, Answer, Changed, Consistency, InitObstacle, MemberChange, MemberName, Outcome,
    ReadAnswer, Reason, Refusal, Repeat, Reply, Request, Rules, WaitCondition,
};
pub use session::{ClientId, RequestName, RequestToken, WINDOW_MAX, WriteResult};
pub use status::{
    AddressClaim, KnownMember, LostEntries, MemberData, MemberRow, MembersView, MembershipState,
    NodeStatus, ServerRole, SnapshotTransfer, SnapshotsView,
};
pub use users::UserId;

/// Joins words, as in `a, b and c`.
#[must_use]
pub fn join_words(words: &[&str]) -> String {
    match words {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => words.concat(),
    }
}
