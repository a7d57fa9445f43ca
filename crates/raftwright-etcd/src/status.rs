//! Errors of calls, as gRPC statuses.
//!
//! An error that etcd has keeps etcd's code and text, because clients compare them. Its cause and remedy go into
//! the header `raft-reason` and into the server's log. Any other error has them in its text.
//!
//! The code decides whether etcd's Go client sends a call again (`client/v3/retry_interceptor.go`):
//!
//! | status | the client sends again | so this server uses it |
//! |---|---|---|
//! | `DeadlineExceeded`, `Canceled` | every call | never: [`Code`] does not have them |
//! | `invalid auth token`, `user name is empty` | every call, after a new login | only before a call begins |
//! | `no leader` | reads, but it ends watches for good | only if the client requires a leader |
//! | `Unavailable` | reads, watches, and grants and revocations of leases | for an unknown outcome; see [`Status::without_retry`] |
//! | any other | nothing | |

use std::fmt::Display;

use axum::http::{HeaderMap, HeaderValue};
use raftwright::budget::OverBudget;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Outcome, Reason};
use raftwright_store::{ReadError, Refusal};

/// A gRPC status other than success.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub(crate) code: Code,
    pub(crate) text: String,
    /// Cause and remedy, for people. An ordinary answer of the store, such as a missing lease, has none.
    pub(crate) reason: Option<Box<str>>,
    /// The call may have been applied.
    pub(crate) is_outcome_unknown: bool,
}

/// Status codes of gRPC.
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
    /// Creates an error that etcd does not have. The text names cause and remedy.
    pub fn refusal(code: Code, text: impl Display) -> Self {
        Self::with_text(code, text.to_string()).because(text)
    }

    /// Creates an error with one of etcd's texts.
    pub(crate) fn new(code: Code, text: &str) -> Self {
        Self::with_text(code, format!("etcdserver: {text}"))
    }

    /// Creates an error with one of etcd's texts that has no prefix.
    pub(crate) const fn with_text(code: Code, text: String) -> Self {
        Self { code, text, reason: None, is_outcome_unknown: false }
    }

    /// Adds cause and remedy.
    pub(crate) fn because(self, reason: impl Display) -> Self {
        Self { reason: Some(reason.to_string().into()), ..self }
    }

    /// Returns the code.
    #[must_use]
    pub const fn code(&self) -> Code {
        self.code
    }

    /// Returns cause and remedy, unless the error is an ordinary answer of the store.
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        self.reason.as_deref()
    }

    pub(crate) fn key_not_provided() -> Self {
        Self::new(Code::InvalidArgument, "key is not provided")
    }

    pub(crate) fn unknown_method() -> Self {
        Self::new(Code::Unimplemented, "unknown method")
    }

    pub(crate) fn too_large(what: impl Display) -> Self {
        Self::new(Code::InvalidArgument, "request is too large")
            .because(format_args!("{what}; send smaller requests"))
    }

    pub(crate) fn too_many_ops(what: impl Display) -> Self {
        Self::new(Code::InvalidArgument, "too many operations in txn request")
            .because(format_args!("a transaction has {what}; split it"))
    }

    pub(crate) fn permission_denied(what: impl Display) -> Self {
        Self::new(Code::PermissionDenied, "permission denied").because(format_args!(
            "{what}; to see who may do what: raft auth user list, raft auth role list"
        ))
    }

    pub(crate) fn too_many_requests(what: impl Display) -> Self {
        Self::new(Code::ResourceExhausted, "too many requests")
            .because(format_args!("{what}; send fewer requests at once"))
    }

    pub(crate) fn is_too_many_requests(&self) -> bool {
        self.code == Code::ResourceExhausted && self.text.ends_with("too many requests")
    }

    /// Creates the error that ends a stream, because this server stops or was removed.
    pub(crate) fn stopped() -> Self {
        Self::new(Code::Unavailable, "server stopped")
    }

    /// Creates the error for a request that did not arrive completely, or not in time.
    pub(crate) fn incomplete() -> Self {
        let text = "not applied: the request did not arrive completely within 7 s; send it again";
        Self::refusal(Code::Internal, text)
    }

    /// Creates the error for a request that is not valid protobuf.
    pub(crate) fn malformed(what: impl Display) -> Self {
        Self::with_text(Code::Internal, format!("grpc: error unmarshalling request: {what}"))
            .because("the request is malformed; use an etcd client")
    }

    /// Creates the error for a call that may have been applied.
    pub(crate) fn timed_out() -> Self {
        let status = Self::new(Code::Unavailable, "request timed out");
        Self { is_outcome_unknown: true, ..status }
            .because("outcome unknown: the cluster did not answer in time; run: raft why")
    }

    /// Creates the error for a call that requires a leader. No other call may get it: etcd's Go client takes it
    /// as the end of all its watches.
    pub(crate) fn no_leader() -> Self {
        Self::new(Code::Unavailable, "no leader")
            .because("this server knows no leader, or has not caught up with it; run: raft why")
    }

    /// Creates the error of a server that cannot answer yet after its start. etcd would let the call time out.
    pub(crate) fn starting() -> Self {
        Self::new(Code::Unavailable, "request timed out").because(
            "not applied: this server has not caught up with a leader since its start, or with the source of its standby; run: raft why",
        )
    }

    /// Keeps etcd's Go client from sending a write again that it takes for repeatable, if the outcome is unknown.
    /// The client finds its error by the text, so its caller still gets `ErrTimeout`.
    pub(crate) fn without_retry(self) -> Self {
        if self.is_outcome_unknown { Self { code: Code::Unknown, ..self } } else { self }
    }

    /// Adds the cause of the error to the headers or trailers of a response.
    pub(crate) fn add_reason(&self, headers: &mut HeaderMap) {
        if let Some(reason) = self.reason.as_deref().and_then(header_value) {
            headers.insert("raft-reason", reason);
        }
    }

    /// Returns the HTTP status for this error.
    pub(crate) const fn http_status(&self) -> u16 {
        match self.code {
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
            Code::Unauthenticated => 401,
            Code::PermissionDenied => 403,
            Code::NotFound => 404,
            Code::ResourceExhausted => 429,
            Code::Internal | Code::Unknown | Code::DataLoss => 500,
            Code::Unimplemented => 501,
            Code::Unavailable => 503,
        }
    }
}

/// Returns a text as the value of a header. Other characters than visible ASCII are percent-encoded.
pub(crate) fn header_value(text: &str) -> Option<HeaderValue> {
    let encoded = text.bytes().map(|byte| match byte {
        b' '..=b'~' if byte != b'%' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    });
    encoded.collect::<String>().try_into().ok()
}

impl From<OverBudget> for Status {
    fn from(error: OverBudget) -> Self {
        // etcd's Go client logs in for each stream that it opens, and repeats that only after this code.
        if error.is_unauthenticated() {
            return Self::refusal(
                Code::Unavailable,
                format_args!("not applied: {error}; log in first"),
            );
        }
        Self::too_many_requests(format_args!("not applied: {error} (--client-memory)"))
    }
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Self {
        // The server has logged the name of a damaged file, which is no business of a client.
        Refusal::from(error).into()
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        let (code, text) = match refusal {
            Refusal::EmptyKey => return Self::key_not_provided(),
            Refusal::KeyTooLong => {
                let text = format_args!("not applied: {refusal}; use a shorter key");
                return Self::refusal(Code::InvalidArgument, text);
            }
            Refusal::TooLarge => return Self::too_large(refusal),
            Refusal::TooManyOps => return Self::too_many_ops(refusal),
            Refusal::DuplicateKey => (Code::InvalidArgument, "duplicate key given in txn request"),
            Refusal::KeyNotFound => (Code::InvalidArgument, "key not found"),
            Refusal::LeaseNotFound => (Code::NotFound, "requested lease not found"),
            Refusal::LeaseExists => (Code::FailedPrecondition, "lease already exists"),
            Refusal::Compacted { .. } => {
                (Code::OutOfRange, "mvcc: required revision has been compacted")
            }
            Refusal::Future { .. } => {
                (Code::OutOfRange, "mvcc: required revision is a future revision")
            }
            Refusal::Standby => {
                let text = format_args!(
                    "not applied: {refusal}, and answers only serializable reads; use its source, or promote it: raft standby cutover"
                );
                return Self::refusal(Code::FailedPrecondition, text);
            }
            Refusal::Fenced => {
                return Self::new(Code::DataLoss, "corrupt cluster")
                    .because(format_args!("not applied: {refusal}; see: etcdctl alarm list"));
            }
            Refusal::Unreadable => {
                let text =
                    format_args!("{refusal}; ask another member, and see the log of this one");
                return Self::refusal(Code::Unavailable, text);
            }
            Refusal::UnknownFormat { .. } | Refusal::Malformed | Refusal::StaleStep => {
                let text = format_args!("{refusal}; check that all members run the same version");
                return Self::refusal(Code::Internal, text);
            }
        };
        Self::new(code, text)
    }
}

impl From<ClientError> for Status {
    fn from(error: ClientError) -> Self {
        let explained = |status: Self| status.because(format_args!("{error}; run: raft why"));
        match &error.reason {
            _ if error.outcome == Outcome::Unknown => explained(Self::timed_out()),
            Some(Reason::Busy { .. }) => Self::too_many_requests(&error),
            Some(Reason::Full { .. } | Reason::DiskFull) => {
                explained(Self::new(Code::ResourceExhausted, "mvcc: database space exceeded"))
            }
            Some(Reason::TooLarge { .. }) => Self::too_large(&error),
            Some(Reason::Invalid(_)) => Self::refusal(Code::FailedPrecondition, &error),
            Some(Reason::Denied { what }) => Self::permission_denied(what),
            Some(Reason::ShuttingDown | Reason::Removed { .. }) => {
                Self::stopped().because(format_args!("{error}; use another member"))
            }
            // etcd says the same, although it cannot know that nothing was applied.
            None
            | Some(
                Reason::NoLeader
                | Reason::NotLeader { .. }
                | Reason::LeaderLost
                | Reason::LeaderNotReady
                | Reason::HandingOver { .. },
            ) => explained(Self::new(Code::Unavailable, "request timed out")),
            Some(_) => Self::refusal(Code::Unavailable, format_args!("{error}; run: raft why")),
        }
    }
}

/// Returns the error for a call that the present members do not allow.
pub(crate) fn precondition(text: &str) -> Status {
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
    fn an_unknown_outcome_is_etcds_timeout_whatever_its_cause() {
        let denied = Reason::Denied { what: String::new() };
        for reason in [None, Some(Reason::NoLeader), Some(Reason::DiskFull), Some(denied)] {
            let status = status(Outcome::Unknown, reason);
            assert_eq!(status.code, Code::Unavailable);
            assert_eq!(status.text, "etcdserver: request timed out");
            assert_eq!(status.without_retry().code, Code::Unknown);
        }
    }

    #[test]
    fn a_write_that_was_not_applied_may_be_sent_again() {
        let status = status(Outcome::NotApplied, Some(Reason::NoLeader));
        assert_eq!(status.without_retry().code, Code::Unavailable);
    }
}
