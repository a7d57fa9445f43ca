//! Errors of calls: gRPC status codes with etcd's texts, which clients compare.

use axum::http::{HeaderMap, HeaderValue};
use raft_protocol::client_core::ClientError;
use raft_protocol::{Outcome, Reason};
use raft_store::Refusal;

/// A gRPC status other than success.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) code: Code,
    pub(crate) text: String,
    /// Cause of the error in the words of this project, for people. Clients compare only the text.
    pub(crate) reason: Option<Box<str>>,
}

/// Status codes of gRPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

impl Status {
    /// Creates an error with one of etcd's texts.
    pub(crate) fn new(code: Code, text: &str) -> Self {
        Self::with_text(code, format!("etcdserver: {text}"))
    }

    /// Creates an error with exactly this text.
    pub(crate) const fn with_text(code: Code, text: String) -> Self {
        Self { code, text, reason: None }
    }

    pub(crate) fn key_not_provided() -> Self {
        Self::new(Code::InvalidArgument, "key is not provided")
    }

    pub(crate) fn too_large() -> Self {
        Self::new(Code::InvalidArgument, "request is too large")
    }

    pub(crate) fn permission_denied() -> Self {
        Self::new(Code::PermissionDenied, "permission denied")
    }

    /// Creates the error for a request that did not arrive completely, or not in time.
    pub(crate) fn incomplete() -> Self {
        Self::with_text(Code::Internal, "the request is incomplete".into())
    }

    /// Creates the error for an unknown outcome. Clients know it, and do not send a write again.
    pub(crate) fn timed_out() -> Self {
        Self::new(Code::DeadlineExceeded, "request timed out")
    }

    pub(crate) fn no_leader() -> Self {
        Self::new(Code::Unavailable, "no leader")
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
            Code::Internal | Code::Unknown => 500,
            Code::Unimplemented => 501,
            Code::Unavailable => 503,
            Code::DeadlineExceeded => 504,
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

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        let (code, text) = match refusal {
            Refusal::EmptyKey => return Self::key_not_provided(),
            Refusal::KeyTooLong | Refusal::TooManyChanges | Refusal::TooLarge => {
                return Self::too_large();
            }
            Refusal::TooManyOps => (Code::InvalidArgument, "too many operations in txn request"),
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
            Refusal::UnknownFormat { .. } | Refusal::Malformed | Refusal::OldRevision => {
                return Self::with_text(Code::Internal, refusal.to_string());
            }
        };
        Self::new(code, text)
    }
}

impl From<ClientError> for Status {
    fn from(error: ClientError) -> Self {
        let status = match error.reason {
            _ if error.outcome == Outcome::Unknown => Self::timed_out(),
            Some(Reason::Busy { .. }) => Self::new(Code::ResourceExhausted, "too many requests"),
            Some(Reason::Full { .. } | Reason::DiskFull) => {
                Self::new(Code::ResourceExhausted, "mvcc: database space exceeded")
            }
            Some(Reason::TooLarge { .. }) => Self::too_large(),
            Some(Reason::Invalid(what)) => Self::with_text(Code::FailedPrecondition, what),
            Some(Reason::Denied { .. }) => Self::permission_denied(),
            Some(Reason::ShuttingDown) => Self::new(Code::Unavailable, "server stopped"),
            _ => Self::no_leader(),
        };
        Self { reason: Some(error.what.into()), ..status }
    }
}
