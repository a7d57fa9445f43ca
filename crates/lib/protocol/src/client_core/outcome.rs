//! What the client reports to its caller: the result of each operation, and progress notices for
//! the user.

use crate::health::Absence;
use crate::request::{Answer, Outcome, Reason};
use crate::session::RequestToken;

/// The result of a successful operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Success {
    /// The server's reply. Its variant matches the operation.
    pub answer: Answer,
    /// Address of the endpoint that replied.
    pub contacted: String,
    /// Address of the leader, if the endpoint forwarded the request to it.
    pub forwarded_to: Option<String>,
}

/// The error of a failed operation: why it failed, and whether it may have been applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{outcome}: {what}")]
pub struct ClientError {
    /// Whether the operation was applied.
    pub outcome: Outcome,
    /// The reason for the last rejection, if a server rejected the request.
    pub reason: Option<Reason>,
    /// Human-readable description of the error.
    pub what: String,
    /// For a write with an unknown outcome, a token with which to query the outcome later.
    pub request: Option<Box<RequestToken>>,
    /// Why a client in fail-fast mode could not connect.
    pub(crate) absence: Option<Absence>,
    /// The underlying error, for example the error from encoding a command.
    pub(crate) source: Option<crate::ErrorSource>,
}

/// A notice for the user about a server that is unreachable, slow or busy.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
pub enum ClientNotice {
    /// An endpoint cannot be reached.
    #[display("{endpoint} cannot be reached: {error}")]
    Unreachable {
        /// Address of the endpoint.
        endpoint: String,
        /// The connection error.
        error: String,
    },
    /// A server denies access to this user or machine.
    #[display("{endpoint} denied access: {why}")]
    Denied {
        /// Address of the endpoint.
        endpoint: String,
        /// Human-readable reason.
        why: String,
    },
    /// A connection was lost while requests were in flight. The requests are resent to the next
    /// endpoint.
    #[display("lost the connection to {endpoint} with {in_flight} requests in flight")]
    Lost {
        /// Address of the endpoint.
        endpoint: String,
        /// Number of requests in flight.
        in_flight: usize,
    },
    /// A server did not respond to a read in time, so the client tries the next endpoint.
    #[display("{endpoint} is slow to respond; trying the next server")]
    Slow {
        /// Address of the server.
        endpoint: String,
    },
    /// A server rejected a request with a retryable error. The client will retry the request.
    #[display("{endpoint} rejected the request, which will be retried: {reason}")]
    Waiting {
        /// Address of the server.
        endpoint: String,
        /// The reason for the rejection.
        reason: Reason,
    },
}

impl ClientError {
    /// Creates an error that has no request token.
    #[must_use]
    pub fn new(outcome: Outcome, reason: Option<Reason>, what: impl Into<String>) -> Self {
        Self { outcome, reason, what: what.into(), request: None, absence: None, source: None }
    }

    /// Creates the error for an operation that was rejected and not applied.
    #[must_use]
    pub fn rejected(reason: Reason) -> Self {
        let what = reason.to_string();
        Self::new(Outcome::NotApplied, Some(reason), what)
    }

    /// Attaches an underlying error, which [`std::error::Error::source`] then returns.
    #[must_use]
    pub fn with_source(self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self { source: Some(crate::ErrorSource::new(source)), ..self }
    }

    pub(super) fn unexpected_answer(outcome: Outcome) -> Self {
        Self::new(outcome, None, "the server sent the wrong kind of response for this request")
    }
}
