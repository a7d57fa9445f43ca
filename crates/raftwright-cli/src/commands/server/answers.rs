//! HTTP responses. JSON responses contain the same objects as with `-o json`.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Outcome, Reason};
use serde_json::Value;

use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::with_format_version;

/// Returns an HTTP response with a JSON object and the version of its format.
pub fn json_response(status: StatusCode, object: Value) -> Response {
    let text = with_format_version(object).to_string() + "\n";
    (status, [(header::CONTENT_TYPE, "application/json")], text).into_response()
}

/// Returns the HTTP response to a request that the server did not attempt.
pub fn not_attempted_response(status: StatusCode, what: &str) -> Response {
    error_response(status, &Problem::usage(what), None)
}

/// Returns the HTTP response to a failed client request, with its outcome. `action` is the
/// request's effect.
pub(super) fn failed_request_response(error: &ClientError, action: &str, own: &str) -> Response {
    let problem = Problem::of_request(error, action, own);
    let reason = error.reason.as_ref();
    error_response(http_status_of_error(error), &problem, reason.map(Reason::code))
}

/// Returns an HTTP response with an error. `reason` is the code of the reason why a server refused.
fn error_response(status: StatusCode, problem: &Problem, reason: Option<&str>) -> Response {
    let mut document = problem.object();
    document["error"]["reason"] = reason.into();
    json_response(status, document)
}

/// Returns the HTTP status code for a failed client request. It depends on the outcome first,
/// because an unknown outcome must not look like a refusal.
fn http_status_of_error(error: &ClientError) -> StatusCode {
    match (error.outcome, &error.reason) {
        (Outcome::Unknown, _) => StatusCode::GATEWAY_TIMEOUT,
        (Outcome::NotSent, _) => StatusCode::SERVICE_UNAVAILABLE,
        (Outcome::NotApplied, Some(Reason::TooLarge { .. })) => StatusCode::PAYLOAD_TOO_LARGE,
        (Outcome::NotApplied, Some(Reason::DiskFull | Reason::Full { .. })) => {
            StatusCode::INSUFFICIENT_STORAGE
        }
        (Outcome::NotApplied, Some(reason)) if reason.retryable() => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        (Outcome::NotApplied, _) => StatusCode::CONFLICT,
    }
}

/// Returns the HTTP response to a message that is empty or too large.
pub(super) fn invalid_size_response(size: usize, limit: usize) -> Response {
    if size == 0 {
        let what = "the message is empty: it needs at least one byte";
        return not_attempted_response(StatusCode::BAD_REQUEST, what);
    }
    let what = format!("the message has more than {limit} bytes");
    error_response(StatusCode::PAYLOAD_TOO_LARGE, &Problem::new(Exit::Refused, what), None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(outcome: Outcome, reason: Option<Reason>) -> ClientError {
        ClientError { outcome, reason, what: "it failed".into(), request: None }
    }

    #[test]
    fn the_status_follows_the_outcome() {
        let cases = [
            (Outcome::Unknown, Some(Reason::DiskFull), 504),
            (Outcome::Unknown, None, 504),
            (Outcome::NotSent, Some(Reason::NoLeader), 503),
            (Outcome::NotApplied, Some(Reason::NoLeader), 503),
            (Outcome::NotApplied, Some(Reason::DiskFull), 507),
            (Outcome::NotApplied, Some(Reason::TooLarge { limit: 1, size: 2 }), 413),
            (Outcome::NotApplied, Some(Reason::LastMember), 409),
        ];
        for (outcome, reason, status) in cases {
            let error = error(outcome, reason);
            assert_eq!(http_status_of_error(&error).as_u16(), status, "{error:?}");
        }
    }
}
