//! Classifies the errors of a backup target.
//!
//! The right reaction depends on the cause: wait out an overloaded server, give up at once on wrong
//! credentials, or use the other copy of an archived object. The HTTP status alone does not tell
//! these apart. For example, S3 responds with 403 to an expired key, to a missing permission, and
//! to a download from an archive class.

use std::error::Error as StdError;
use std::{io, iter};

use object_store::client::{HttpError, HttpErrorKind};
use rustix::io::Errno;

use super::credentials::UnreadableCredentials;

/// S3's error codes for a request that could not be authenticated.
const CREDENTIAL_CODES: &[&str] = &[
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidSecurity",
    "InvalidToken",
    "RequestTimeTooSkewed",
    "SignatureDoesNotMatch",
    "TokenRefreshRequired",
];

/// Why a call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// No connection could be opened.
    Unreachable,
    /// The call made no progress, and was abandoned.
    Stalled,
    /// The target is overloaded, or the connection broke.
    Transient,
    /// The target has an internal error, which may pass or may be permanent for one object.
    Internal,
    /// The credentials are wrong, expired or unreadable.
    Credentials,
    /// The credentials are valid, but a policy, a lock or a file mode forbids the call.
    Denied,
    /// The volume of a directory has too little free space.
    Full,
    /// The object does not exist.
    Absent,
    /// The object exists but cannot be read, whereas other objects can.
    Unreadable,
    /// Any other error that a retry cannot fix, such as a bucket that does not exist.
    Permanent,
}

/// A failed call to a backup target.
#[derive(Clone, Debug)]
pub(super) struct Fault {
    pub(super) cause: Cause,
    /// The message for the operator. It contains no credentials.
    pub(super) text: String,
}

impl Fault {
    pub(super) fn new(cause: Cause, text: impl ToString) -> Self {
        Self { cause, text: text.to_string() }
    }

    /// Classifies an error, and builds a message from its whole chain of causes.
    fn of(error: &(dyn StdError + 'static)) -> Self {
        let chain = || iter::successors(Some(error), |&error| error.source());
        let mut text = String::new();
        for part in chain().map(ToString::to_string) {
            if text.is_empty() {
                text = part;
            } else if !text.contains(&part) {
                text = format!("{text}: {part}");
            }
        }
        let cause = cause_of_response(&text).or_else(|| chain().find_map(cause_of_error));
        // What remains is mostly a response that cannot be parsed, for example a truncated one.
        Self {
            cause: cause.unwrap_or(Cause::Transient),
            text: without_retries(without_details(&text)),
        }
    }
}

impl From<object_store::Error> for Fault {
    fn from(error: object_store::Error) -> Self {
        let fault = Self::of(&error);
        match error {
            object_store::Error::NotFound { .. } if !fault.text.contains("NoSuchBucket") => {
                Self { cause: Cause::Absent, ..fault }
            }
            object_store::Error::InvalidPath { .. } => Self { cause: Cause::Permanent, ..fault },
            _ => fault,
        }
    }
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        Self::of(&error)
    }
}

impl From<tokio::task::JoinError> for Fault {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::new(Cause::Permanent, error)
    }
}

/// Classifies an error response from S3. `object_store` offers the status and the code only as part
/// of its message.
fn cause_of_response(text: &str) -> Option<Cause> {
    let status = text.split_once("status code: ").and_then(|(_, rest)| rest.get(..3)?.parse().ok());
    // The second form is the result for one object of a bulk deletion, which has no status.
    let code = between(text, "<Code>", '<').or_else(|| between(text, "(code: ", ')'));
    if status.is_none() && code.is_none() {
        let is_misconfigured =
            text.contains("Received redirect") || text.contains("peer certificate");
        return is_misconfigured.then_some(Cause::Permanent);
    }
    let code = code.unwrap_or_default();
    // Each service has its own code for a locked object.
    let is_locked = code.contains("Locked") || code.contains("Retention") || text.contains("WORM");
    Some(match (status, code) {
        _ if CREDENTIAL_CODES.contains(&code) => Cause::Credentials,
        (Some(401_u16), _) => Cause::Credentials,
        (_, "InvalidObjectState") => Cause::Unreadable,
        _ if is_locked => Cause::Denied,
        (Some(403 | 405), _) | (_, "AccessDenied" | "MethodNotAllowed") => Cause::Denied,
        (Some(408 | 409 | 429), _) | (_, "RequestTimeout") => Cause::Transient,
        (Some(500), _) => Cause::Internal,
        (Some(300..=499 | 501), _) => Cause::Permanent,
        _ => Cause::Transient,
    })
}

fn cause_of_error(error: &(dyn StdError + 'static)) -> Option<Cause> {
    if error.is::<UnreadableCredentials>() {
        return Some(Cause::Credentials);
    }
    if let Some(error) = error.downcast_ref::<HttpError>() {
        return Some(match error.kind() {
            HttpErrorKind::Connect => Cause::Unreachable,
            HttpErrorKind::InvalidRequest => Cause::Permanent,
            _ => Cause::Transient,
        });
    }
    let error: &io::Error = error.downcast_ref()?;
    // A network file system reports an outage with the first three errors.
    Some(match Errno::from_io_error(error) {
        Some(Errno::IO | Errno::STALE | Errno::TIMEDOUT) => Cause::Transient,
        Some(Errno::PERM | Errno::ACCESS) => Cause::Denied,
        _ if error.kind() == io::ErrorKind::StorageFull => Cause::Full,
        _ => Cause::Permanent,
    })
}

fn between<'a>(text: &'a str, start: &str, end: char) -> Option<&'a str> {
    Some(text.split_once(start)?.1.split_once(end)?.0)
}

/// Reduces the XML body of an S3 error to its code and message. The rest of the body may contain
/// credentials, and the error appears in the status, which every user can read.
fn without_details(error: &str) -> String {
    let Some((before, _)) = error.split_once('<') else { return error.into() };
    let before = before.trim_end_matches([':', ' ', '\n']);
    let parts = [Some(before), between(error, "<Code>", '<'), between(error, "<Message>", '<')];
    Vec::from_iter(parts.into_iter().flatten()).join(": ")
}

/// Removes the part of a message in which `object_store` describes its own brief retries, because it
/// would be mistaken for the time that the caller waits.
fn without_retries(error: String) -> String {
    let Some((request, response)) = error.split_once(" - ") else { return error };
    match request.split_once("Error performing ").and_then(|(_, rest)| rest.rsplit_once(" in ")) {
        Some((request, _)) => {
            let request = request.rsplit("Error performing ").next().unwrap_or(request);
            format!("{request}: {response}")
        }
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_s3_error_does_not_leak_credentials() {
        let error = "403 Forbidden: <?xml version=\"1.0\"?>\n<Error><Code>ExpiredToken</Code>\
            <Message>It has expired.</Message><Token-0>secret</Token-0></Error>";
        assert_eq!(without_details(error), "403 Forbidden: ExpiredToken: It has expired.");
    }

    #[test]
    fn responses_with_the_same_status_are_told_apart() {
        for (status, code, cause) in [
            (403, "AccessDenied", Cause::Denied),
            (403, "InvalidAccessKeyId", Cause::Credentials),
            (403, "InvalidObjectState", Cause::Unreadable),
            (400, "ExpiredToken", Cause::Credentials),
            (400, "RequestTimeout", Cause::Transient),
            (400, "ObjectLocked", Cause::Denied),
            (404, "NoSuchBucket", Cause::Permanent),
            (501, "NotImplemented", Cause::Permanent),
            (503, "SlowDown", Cause::Transient),
        ] {
            let text = format!("status code: {status} Text: <Error><Code>{code}</Code></Error>");
            assert_eq!(cause_of_response(&text), Some(cause), "{code}");
        }
        let of_one_key = |code| cause_of_response(&format!("failed for key a: no (code: {code})"));
        assert_eq!(of_one_key("AccessDenied"), Some(Cause::Denied));
        assert_eq!(of_one_key("InternalError"), Some(Cause::Transient));
    }

    #[test]
    fn an_immutable_file_is_not_an_outage() {
        let cause = |errno: Errno| Fault::from(io::Error::from(errno)).cause;
        assert_eq!([cause(Errno::PERM), cause(Errno::STALE)], [Cause::Denied, Cause::Transient]);
    }
}
