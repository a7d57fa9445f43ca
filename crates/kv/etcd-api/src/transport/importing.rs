//! Chooses the error for a gRPC call to a server that is importing etcd's data.
//!
//! An operator must learn what the import is doing, while an application must go on as if the server
//! were down. Neither may get a success, not even "authentication is not enabled", after which etcd's
//! Go client would drop the token that it needs for the other members.

use std::time::Duration;

use axum::http::header::USER_AGENT;
use axum::http::request::Parts;
use raftwright_handlers::status::{Code, Status, TRY_ANOTHER_ENDPOINT};
use raftwright_protocol::ProblemKind;

use super::{Response, grpc};
use crate::method::Method;
use crate::services::auth::login::is_go_client;

/// A call with less time left may not get another attempt at this server, which delays each connection.
const LAST_ATTEMPT: Duration = Duration::from_secs(1);

/// Returns the response, which consists only of headers, to an HTTP/2 request during an import.
/// `activity` says what the import is doing.
///
/// Returns `None` if the stream should be refused, which makes a gRPC library resend the call.
#[must_use]
pub fn response_during_import(head: &Parts, activity: &str) -> Option<Response> {
    if !grpc::is_call(&head.headers) {
        return None;
    }
    let is_raft = head.headers.get(USER_AGENT).is_some_and(|agent| agent == "raft");
    let (code, text) = match grpc::call_of(head.uri.path()) {
        // This call is meant for one endpoint. After `Unavailable`, etcdctl would retry it until it
        // times out.
        Ok(Method::Status) => (Code::FailedPrecondition, activity),
        _ if !is_raft && !is_go_client(&head.headers) => return None,
        // etcdctl logs in before it asks for the status. The Go client retries a login only after
        // `TRY_ANOTHER_ENDPOINT`, so the explanation has to wait until the login is about to time out.
        Ok(Method::Authenticate) if time_left(head).is_some_and(|left| left < LAST_ATTEMPT) => {
            (Code::Unavailable, activity)
        }
        _ => (Code::Unavailable, TRY_ANOTHER_ENDPOINT),
    };
    let status = Status::with_text(code, text.into()).because(activity);
    Some(grpc::error_response(&Status { problem: Some(ProblemKind::Importing), ..status }))
}

/// Returns the value of the `grpc-timeout` header, or `None` if it is missing or invalid.
fn time_left(head: &Parts) -> Option<Duration> {
    let (unit, digits) = head.headers.get("grpc-timeout")?.as_bytes().split_last()?;
    let unit = match unit {
        b'n' => Duration::from_nanos(1),
        b'u' => Duration::from_micros(1),
        b'm' => Duration::from_millis(1),
        b'S' => Duration::from_secs(1),
        b'M' => Duration::from_secs(60),
        b'H' => Duration::from_secs(3600),
        _ => return None,
    };
    unit.checked_mul(str::from_utf8(digits).ok()?.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn message(method: &str, timeout: &str, is_go_client: bool) -> Option<String> {
        let mut request = Request::post(format!("/etcdserverpb.{method}"))
            .header("content-type", "application/grpc")
            .header("grpc-timeout", timeout);
        if is_go_client {
            request = request.header("client-api-version", "3.7");
        }
        let (head, ()) = request.body(()).unwrap().into_parts();
        let response = response_during_import(&head, "waiting")?;
        Some(response.headers()["grpc-message"].to_str().unwrap().into())
    }

    #[test]
    fn only_a_status_request_and_the_last_attempt_of_a_login_are_not_retried() {
        for (method, timeout, expected) in [
            ("Maintenance/Status", "5S", "waiting"),
            ("Auth/Authenticate", "570000u", "waiting"),
            ("Auth/Authenticate", "1300000u", TRY_ANOTHER_ENDPOINT),
            ("Auth/Authenticate", "", TRY_ANOTHER_ENDPOINT),
            ("KV/Put", "1m", TRY_ANOTHER_ENDPOINT),
        ] {
            assert_eq!(message(method, timeout, true).as_deref(), Some(expected), "{method}");
        }
        assert_eq!(message("KV/Put", "5S", false), None, "other clients resend a refused stream");
    }
}
