//! Results of a client's operations, and notices for the user.

use crate::request::{Answer, Outcome, Reason};
use crate::session::RequestToken;

/// Result of a client's operation that was carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Success {
    /// Answer of the kind that belongs to the operation.
    pub answer: Answer,
    /// Address of the endpoint that answered.
    pub contacted: String,
    /// Address of the leader, if the endpoint forwarded the request to it.
    pub forwarded_to: Option<String>,
}

/// Reason why a client's operation did not succeed, and whether it may have been applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{outcome}: {what}")]
pub struct ClientError {
    /// Outcome of the operation.
    pub outcome: Outcome,
    /// Reason of the last refusal, if a server refused.
    pub reason: Option<Reason>,
    /// Description of the error.
    pub what: String,
    /// Token of a write with an unknown outcome. It can be used to query the outcome later.
    pub request: Option<Box<RequestToken>>,
    /// The underlying error, such as that of a command that cannot be encoded.
    pub(crate) source: Option<crate::ErrorSource>,
}

/// Message to the client's user about a server that is unreachable, slow or busy.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
pub enum ClientNotice {
    /// An endpoint cannot be reached.
    #[display("{endpoint} cannot be reached: {error}")]
    Unreachable {
        /// Address of the endpoint.
        endpoint: String,
        /// Error of the dial.
        error: String,
    },
    /// A server does not let this user or machine in.
    #[display("{endpoint} denies access: {why}")]
    Denied {
        /// Address of the endpoint.
        endpoint: String,
        /// Cause, as text for people.
        why: String,
    },
    /// A connection was lost with requests in flight. They are sent to the next endpoint.
    #[display("lost the connection to {endpoint} with {in_flight} requests under way")]
    Lost {
        /// Address of the endpoint.
        endpoint: String,
        /// Number of requests in flight.
        in_flight: usize,
    },
    /// A server did not answer a read in time. The next endpoint is tried.
    #[display("{endpoint} is slow to answer: the next server is asked")]
    Slow {
        /// Address of the server.
        endpoint: String,
    },
    /// A server refused a request for now. It will be sent again.
    #[display("{endpoint} asks to wait: {reason}")]
    Waiting {
        /// Address of the server.
        endpoint: String,
        /// Reason of the refusal.
        reason: Reason,
    },
}

impl ClientError {
    /// Creates an error without the token of a write.
    #[must_use]
    pub fn new(outcome: Outcome, reason: Option<Reason>, what: impl Into<String>) -> Self {
        Self { outcome, reason, what: what.into(), request: None, source: None }
    }

    /// Creates the error of an operation that was refused, and so not applied.
    #[must_use]
    pub fn refused(reason: Reason) -> Self {
        let what = reason.to_string();
        Self {
            outcome: Outcome::NotApplied,
            reason: Some(reason),
            what,
            request: None,
            source: None,
        }
    }

    /// Returns this error with an underlying error, which [`std::error::Error::source`] then returns.
    #[must_use]
    pub fn with_source(self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self { source: Some(crate::ErrorSource::new(source)), ..self }
    }

    pub(super) fn unexpected_answer(outcome: Outcome) -> Self {
        Self::new(outcome, None, "the server's answer does not fit the question")
    }
}
