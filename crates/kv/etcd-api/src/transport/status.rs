//! Converts a gRPC status to HTTP headers and status codes.

use axum::http::{HeaderMap, HeaderValue};
use raftwright_handlers::{Code, Status};
use serde_json::json;

/// Adds `raft-reason` and `raft-problem` to the headers or trailers of a response, if they have
/// a value. The problem is a JSON string.
pub(super) fn add_reason(status: &Status, headers: &mut HeaderMap) {
    if let Some(reason) = status.reason.as_deref().and_then(header_value) {
        headers.insert("raft-reason", reason);
    }
    if let Some(kind) = status.problem.and_then(|it| header_value(&json!(it).to_string())) {
        headers.insert("raft-problem", kind);
    }
}

/// Returns the HTTP status code that corresponds to this error.
pub(super) const fn http_status(status: &Status) -> u16 {
    match status.code {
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

/// Converts `text` to a header value, percent-encoding `%` and all bytes that are not printable
/// ASCII.
pub(super) fn header_value(text: &str) -> Option<HeaderValue> {
    let encoded = text.bytes().map(|byte| match byte {
        b' '..=b'~' if byte != b'%' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    });
    encoded.collect::<String>().try_into().ok()
}
