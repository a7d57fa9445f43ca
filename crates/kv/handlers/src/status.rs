//! Converts the errors of API calls to gRPC statuses.
//!
//! If etcd has the same error, the status keeps etcd's exact code and text, because clients compare
//! them. The cause and the suggested fix then go into the `raft-reason` header and the server's
//! log. For an error that etcd does not have, the status text itself contains the cause and the
//! fix.
//!
//! The choice of status matters because it determines whether etcd's Go client retries a call (see
//! `client/v3/retry_interceptor.go` in etcd):
//!
//! | status | what the Go client retries | when this server returns it |
//! |---|---|---|
//! | `DeadlineExceeded`, `Canceled` | every call | never; [`Code`] omits these codes |
//! | `invalid auth token`, `user name is empty` | every call, after authenticating again | only before a call has started |
//! | `no leader` | reads, but it closes watches permanently | only if the client requires a leader |
//! | `Unavailable` | reads, watches, lease grants and lease revocations | for an unknown outcome, as etcd does |
//! | `Unavailable` with [`TRY_ANOTHER_ENDPOINT`] | every call, on its next endpoint | for a write that this member could not apply, and has not proposed |
//! | any other | nothing | |

use std::fmt::Display;

use raftwright::internal::budget::OverBudget;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Denial, Outcome, ProblemKind, Reason};
use raftwright_store::{ReadError, StoreRejection};

/// etcd's error text for a transaction that exceeds the limit on operations.
const TOO_MANY_OPS: &str = "too many operations in txn request";

/// The text with which etcd's Go client retries even a write (`isSafeRetryMutableRPC`). A refused
/// HTTP/2 stream would be resent only once, possibly to this member again.
pub const TRY_ANOTHER_ENDPOINT: &str = "there is no connection available";

/// A gRPC error status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The gRPC status code.
    pub code: Code,
    /// The gRPC status message.
    pub text: String,
    /// The cause and the suggested fix, for a human reader. `None` for routine results from the
    /// store, such as a lease that does not exist.
    pub reason: Option<Box<str>>,
    /// What keeps this server from serving, for the `raft` command.
    pub problem: Option<ProblemKind>,
    /// `true` if the call had no effect, and failed only because this member is leaving.
    pub is_for_another_member: bool,
}

/// The gRPC status codes that this server returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "gRPC defines them")]
pub enum Code {
    Unknown = 2,
    InvalidArgument = 3,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Status {
    /// Creates an error that has no equivalent in etcd. `text` should state the cause and the fix.
    pub fn rejection(code: Code, text: impl Display) -> Self {
        Self::with_text(code, text.to_string()).because(text)
    }

    /// Creates an error with one of etcd's error texts, and adds etcd's prefix `etcdserver: `.
    pub fn new(code: Code, text: &str) -> Self {
        Self::with_text(code, format!("etcdserver: {text}"))
    }

    /// Creates an error with exactly this text, for those etcd errors that have no prefix.
    pub const fn with_text(code: Code, text: String) -> Self {
        Self { code, text, reason: None, problem: None, is_for_another_member: false }
    }

    /// Attaches the cause and the suggested fix.
    pub fn because(self, reason: impl Display) -> Self {
        Self { reason: Some(reason.to_string().into()), ..self }
    }

    /// Returns the gRPC status code.
    #[must_use]
    pub const fn code(&self) -> Code {
        self.code
    }

    /// Returns the cause and the suggested fix, or `None` if the error is a routine result from the
    /// store, such as a lease that does not exist.
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        self.reason.as_deref()
    }

    /// Returns `true` if the call had no effect, and failed only because this member is leaving.
    #[must_use]
    pub const fn is_for_another_member(&self) -> bool {
        self.is_for_another_member
    }

    /// Returns `true` for [`Self::stopped`].
    pub fn is_stopped(&self) -> bool {
        self.text == Self::stopped().text
    }

    /// Converts the error of the only write that a call makes.
    pub(crate) fn of_write(error: ClientError) -> Self {
        let is_for_another_member = error.outcome == Outcome::NotApplied
            && matches!(error.reason, Some(Reason::ShuttingDown | Reason::Removed { .. }));
        Self { is_for_another_member, ..error.into() }
    }

    pub(crate) fn key_not_provided() -> Self {
        Self::new(Code::InvalidArgument, "key is not provided")
    }

    /// Creates the error for a method that this server does not have.
    pub fn unknown_method() -> Self {
        Self::new(Code::Unimplemented, "unknown method")
    }

    /// Creates the error for a request that exceeds a size limit.
    pub fn too_large(what: impl Display) -> Self {
        Self::new(Code::InvalidArgument, "request is too large")
            .because(format_args!("{what}; send smaller requests"))
    }

    /// Creates the error for a transaction that exceeds the limit on operations.
    pub fn too_many_ops(what: impl Display) -> Self {
        Self::new(Code::InvalidArgument, TOO_MANY_OPS)
            .because(format_args!("a transaction has {what}; split it, or raise --max-txn-ops"))
    }

    /// Creates the error after which etcd's clients log in again.
    pub fn invalid_token() -> Self {
        Self::new(Code::Unauthenticated, "invalid auth token")
            .because("the token has expired, or its user has changed; authenticate again")
    }

    /// Creates the error for a call without credentials.
    pub fn no_user(why: &str) -> Self {
        Self::new(Code::InvalidArgument, "user name is empty").because(why)
    }

    /// Returns `true` if a failure to authenticate lasts until the client has other credentials.
    pub const fn is_about_credentials(&self) -> bool {
        matches!(self.code, Code::Unauthenticated | Code::InvalidArgument | Code::PermissionDenied)
    }

    /// Converts the reason of a failed permission check.
    pub fn permission_denied(reason: Reason) -> Self {
        match reason {
            // The leader may know of a change that this member has not applied yet. etcd's clients
            // authenticate again after these two errors.
            Reason::Denied { what, cause: Denial::NoLogin } => Self::no_user(&what),
            Reason::Denied { cause: Denial::TokenRevoked, .. } => Self::invalid_token(),
            _ => Self::new(Code::PermissionDenied, "permission denied").because(format_args!(
                "{reason}; to list the permissions, run: etcdctl user get NAME --detail"
            )),
        }
    }

    pub(crate) fn too_many_requests(what: impl Display) -> Self {
        Self::new(Code::ResourceExhausted, "too many requests")
            .because(format_args!("{what}; send fewer requests at once"))
    }

    /// Returns `true` for etcd's `too many requests`.
    pub fn is_too_many_requests(&self) -> bool {
        self.code == Code::ResourceExhausted && self.text.ends_with("too many requests")
    }

    /// Creates the error that closes a stream when this server shuts down or is removed from the
    /// cluster.
    pub fn stopped() -> Self {
        Self::new(Code::Unavailable, "server stopped")
    }

    /// Creates the error for a request that was truncated or did not arrive in time.
    pub fn incomplete() -> Self {
        let text = "not applied: the request did not arrive completely within 7 s; send it again";
        Self::rejection(Code::Internal, text)
    }

    /// Creates the error for a request that is not valid protobuf.
    pub fn malformed(what: impl Display) -> Self {
        Self::with_text(Code::Internal, format!("grpc: error unmarshalling request: {what}"))
            .because("the request is malformed; use an etcd client")
    }

    /// Creates the timeout error for a call that may or may not have been applied.
    pub fn timed_out() -> Self {
        Self::new(Code::Unavailable, "request timed out")
            .because("outcome unknown: the cluster did not respond in time; run: raft why")
    }

    /// Creates the error for a call that requires a leader while there is none.
    ///
    /// Use this only if the client has asked to require a leader, because etcd's Go client reacts
    /// by closing all its watches.
    pub fn no_leader() -> Self {
        Self::new(Code::Unavailable, "no leader")
            .because("this server has no leader or has not caught up with it; run: raft why")
    }

    /// Creates the error for a call that arrives after startup, before the server is able to serve
    /// it. etcd would let such a call time out.
    pub fn starting() -> Self {
        let status = Self::new(Code::Unavailable, "request timed out");
        Self { problem: Some(ProblemKind::NoLeader), ..status }.because(
            "not applied: this server has not caught up with a leader since startup; run: raft why",
        )
    }
}

impl From<OverBudget> for Status {
    fn from(error: OverBudget) -> Self {
        // etcd's Go client authenticates for each stream that it opens, and retries the
        // authentication only if the code is `Unavailable`.
        if !error.is_authenticated {
            return Self::rejection(
                Code::Unavailable,
                format!("not applied: {error}; log in first"),
            );
        }
        let why = format!(
            "not applied: {error}; send fewer requests at once, or raise --client-memory \
             (RAFT_CLIENT_MEMORY)"
        );
        Self::new(Code::ResourceExhausted, "too many requests").because(why)
    }
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Self {
        // The conversion omits the name of a corrupt file, which clients should not see. The server
        // has already logged it.
        StoreRejection::from(error).into()
    }
}

impl From<StoreRejection> for Status {
    fn from(rejection: StoreRejection) -> Self {
        let (code, text) = match rejection {
            StoreRejection::EmptyKey => return Self::key_not_provided(),
            StoreRejection::KeyTooLong => {
                let text = format_args!("not applied: {rejection}; use a shorter key");
                return Self::rejection(Code::InvalidArgument, text);
            }
            StoreRejection::TooLarge => return Self::too_large(rejection),
            StoreRejection::TooManyOps => {
                return Self::new(Code::InvalidArgument, TOO_MANY_OPS)
                    .because(format_args!("{rejection}; split it"));
            }
            StoreRejection::DuplicateKey => {
                (Code::InvalidArgument, "duplicate key given in txn request")
            }
            StoreRejection::KeyNotFound => (Code::InvalidArgument, "key not found"),
            StoreRejection::LeaseNotFound => (Code::NotFound, "requested lease not found"),
            StoreRejection::LeaseExists => (Code::FailedPrecondition, "lease already exists"),
            StoreRejection::Compacted { .. } => {
                (Code::OutOfRange, "mvcc: required revision has been compacted")
            }
            StoreRejection::Future { .. } => {
                (Code::OutOfRange, "mvcc: required revision is a future revision")
            }
            StoreRejection::Fenced => {
                return Self::new(Code::DataLoss, "corrupt cluster")
                    .because(format_args!("not applied: {rejection}; see: etcdctl alarm list"));
            }
            StoreRejection::Unreadable => {
                let text = format_args!(
                    "{rejection}; retry on another member, and check this member's log"
                );
                return Self::rejection(Code::Unavailable, text);
            }
            StoreRejection::UnknownFormat { .. } | StoreRejection::Malformed => {
                let text = format_args!("{rejection}; check that all members run the same version");
                return Self::rejection(Code::Internal, text);
            }
        };
        Self::new(code, text)
    }
}

impl From<ClientError> for Status {
    fn from(error: ClientError) -> Self {
        let explained = |status: Self| status.because(format_args!("{error}; run: raft why"));
        match &error.reason {
            _ if matches!(error.outcome, Outcome::Unknown | Outcome::Applied) => {
                explained(Self::timed_out())
            }
            Some(Reason::Busy { .. }) => Self::too_many_requests(&error),
            Some(Reason::Full { .. } | Reason::DiskFull) => {
                explained(Self::new(Code::ResourceExhausted, "mvcc: database space exceeded"))
            }
            Some(Reason::StatesDiffer { .. }) => {
                explained(Self::new(Code::DataLoss, "corrupt cluster"))
            }
            Some(Reason::CannotApply { .. }) => {
                explained(Self::with_text(Code::Unavailable, TRY_ANOTHER_ENDPOINT.into()))
            }
            Some(Reason::TooLarge { .. }) => Self::too_large(&error),
            Some(Reason::Invalid(_)) => Self::rejection(Code::FailedPrecondition, &error),
            Some(reason @ Reason::Denied { .. }) => Self::permission_denied(reason.clone()),
            Some(Reason::ShuttingDown | Reason::Removed { .. } | Reason::FilesLost) => {
                Self::stopped().because(format_args!("{error}; use another member"))
            }
            // Nothing was applied, but etcd reports a timeout in these situations, so clients
            // expect one. Unlike this server, etcd cannot tell that nothing was applied.
            None
            | Some(
                Reason::NoLeader
                | Reason::NotLeader { .. }
                | Reason::LeaderLost
                | Reason::LeaderNotReady
                | Reason::HandingOver { .. },
            ) => explained(Self::new(Code::Unavailable, "request timed out")),
            Some(_) => Self::rejection(Code::Unavailable, format_args!("{error}; run: raft why")),
        }
    }
}

/// Returns an `InvalidArgument` error with one of etcd's error texts.
pub fn invalid(text: &str) -> Status {
    Status::new(Code::InvalidArgument, text)
}

/// Creates the error for a call that the current cluster membership does not allow.
pub fn precondition(text: &str) -> Status {
    Status::new(Code::FailedPrecondition, text)
        .because(format_args!("{text}; see: etcdctl member list"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(outcome: Outcome, reason: Option<Reason>) -> Status {
        ClientError::new(outcome, reason, "it failed").into()
    }

    #[test]
    fn a_login_requirement_from_the_leader_maps_to_user_name_is_empty() {
        let denied = Reason::Denied { what: String::new(), cause: Denial::NoLogin };
        assert_eq!(
            status(Outcome::NotApplied, Some(denied)).text,
            "etcdserver: user name is empty"
        );
    }

    #[test]
    fn every_unknown_outcome_maps_to_the_timeout_error_of_etcd() {
        let denied = Reason::denied("");
        for reason in [None, Some(Reason::NoLeader), Some(Reason::DiskFull), Some(denied)] {
            let status = status(Outcome::Unknown, reason);
            assert_eq!(status.code, Code::Unavailable);
            assert_eq!(status.text, "etcdserver: request timed out");
        }
    }

    #[test]
    fn only_a_write_that_was_not_applied_is_retried_on_another_member() {
        for (outcome, is_passed_on) in [(Outcome::NotApplied, true), (Outcome::Unknown, false)] {
            let error = ClientError::new(outcome, Some(Reason::ShuttingDown), "it failed");
            assert!(!Status::from(error.clone()).is_for_another_member(), "a read after a write");
            assert_eq!(Status::of_write(error).is_for_another_member(), is_passed_on);
        }
    }
}
