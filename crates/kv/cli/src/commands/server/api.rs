//! The HTTP API under `/v1/`, which the web console uses too. Each route corresponds to a command,
//! and returns the same JSON as that command prints with `-o json`.
//!
//! | route | command |
//! |---|---|
//! | `GET /v1/status` | `raft status`, for this member only |
//! | `GET /v1/members` | `raft member list` |
//! | `GET /v1/top` | `raft top` |
//! | `POST /v1/log` | `raft log append` |

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use raftwright::client::Client;
use raftwright::internal::BoundedRequests;
use raftwright::{Admin, Node};
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Address, Outcome, Reason, UserId};
use raftwright_server::http::{HttpSource, cross_site_rejection};
use raftwright_store::Store;
use serde_json::Value;
use tokio::sync::{Mutex, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::client::ClientConfig;
use crate::commands::log::append::append_result_json;
use crate::commands::member::members_object;
use crate::commands::status::member_object;
use crate::commands::status::survey::{SurveyedServer, survey_others};
use crate::commands::top::{self, ClusterTop};
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::output::json_line;
use crate::route::Route;

/// The timeout for read requests.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum size of a message in bytes. The cluster enforces the same limit.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// The maximum number of messages that are processed concurrently. This bounds memory use, because
/// each message may be large.
const MESSAGES_MAX: usize = 8;

/// The timeout for each step of an append: waiting for a slot, receiving the body, and appending
/// the message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// State shared by all requests.
struct Api {
    /// The endpoints to mention in error messages, and the credentials for querying other members.
    config: ClientConfig,
    /// Sends requests to the server in this process, or to any member if this process is not a
    /// server.
    node: Admin,
    requests: BoundedRequests,
    writer: Writer,
    /// Limits the number of concurrent appends to [`MESSAGES_MAX`].
    append_slots: Semaphore,
    /// Held while querying all members for `/v1/top`. Only one such survey runs at a time, because
    /// it uses one thread per member.
    survey: Arc<Mutex<()>>,
}

/// Appends messages to the log. All appends share one client session.
enum Writer {
    /// Appends through the server in this process, on behalf of the user who sent the HTTP request.
    Node(Node<Store>),
    /// Appends through a client of the cluster, if this process is not a server.
    Client(Client),
}

/// Returns the `/v1/` routes. `route` determines which commands appear in the hints of error
/// responses.
pub fn routes(source: &HttpSource<'_>, route: Route) -> io::Result<Router> {
    let endpoints = match source.own {
        Some(own) => vec![own.config.address.clone()],
        None => source.known.to_vec(),
    };
    let credentials = source.credentials.clone();
    let config = ClientConfig::without_credentials(endpoints, None);
    let api = Api {
        config: ClientConfig { credentials, route, ..config },
        node: source.admin(READ_TIMEOUT)?,
        requests: BoundedRequests::default(),
        writer: match source.own {
            Some(own) => Writer::Node(own.node.with_timeout(MESSAGE_TIMEOUT)),
            None => Writer::Client(source.client(MESSAGE_TIMEOUT)?),
        },
        append_slots: Semaphore::new(MESSAGES_MAX),
        survey: Arc::default(),
    };
    let mut router = Router::new()
        .route("/v1/members", get(get_members))
        .route("/v1/log", post(post_message))
        .route("/v1/top", get(get_top));
    if let Some(own) = source.own.map(|own| own.config.address.clone()) {
        router = router.route("/v1/status", get(async move |api| get_status(&own, api).await));
    }
    Ok(router.with_state(Arc::new(api)))
}

async fn get_status(own: &Address, State(api): State<Arc<Api>>) -> Response {
    match api.requests.answer_within(READ_TIMEOUT, || api.node.status()).await {
        Ok(status) => json_response(StatusCode::OK, member_object(own, status, &api.config.route)),
        Err(error) => failed_request_response(&error, READ, &api.config),
    }
}

async fn get_members(State(api): State<Arc<Api>>) -> Response {
    // Wait longer than the request's own timeout, because the error that it then returns explains
    // why there is no leader.
    match api.requests.answer_within(2 * READ_TIMEOUT, || api.node.members()).await {
        Ok(view) => json_response(StatusCode::OK, members_object(&view)),
        Err(error) => failed_request_response(&error, READ, &api.config),
    }
}

/// Returns the JSON output of `raft top`. The query parameters `last` and `depth` correspond to the
/// command's options.
async fn get_top(State(api): State<Arc<Api>>, uri: Uri) -> Response {
    let parameter = |name| uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name));
    let last = parameter("last=").map_or(Ok(top::SECONDS), top::parse_seconds);
    let invalid = |what: String| not_attempted_response(StatusCode::BAD_REQUEST, &what);
    let (sections, depth) = match (last, parameter("depth=").map(top::parse_depth).transpose()) {
        (Ok(last), Ok(depth)) => (top::sections(last), depth),
        (Err(why), _) => return invalid(format!("last {why}")),
        (_, Err(why)) => return invalid(format!("depth {why}")),
    };

    let guard = Arc::clone(&api.survey).lock_owned().await;
    let report = match api.requests.answer_within(READ_TIMEOUT, || api.node.report(sections)).await
    {
        Ok(report) => report,
        Err(error) => return failed_request_response(&error, READ, &api.config),
    };
    let survey = move || {
        // The guard moves into the blocking task, which keeps running if the request is canceled.
        let _guard = guard;
        let first = SurveyedServer::new(report.status.address.parse().ok()?, Ok(report));
        // The caller turns `None` into an error response.
        let servers = survey_others(&api.config, vec![first], sections).ok()?;
        Some(ClusterTop::of(&servers, depth).object())
    };
    match spawn_blocking(survey).await {
        Ok(Some(object)) => json_response(StatusCode::OK, object),
        _ => not_attempted_response(
            StatusCode::SERVICE_UNAVAILABLE,
            "cannot query the other members; try again",
        ),
    }
}

/// Appends the body of an HTTP request to the log as a message.
async fn post_message(
    State(api): State<Arc<Api>>,
    Extension(user): Extension<UserId>,
    request: Request,
) -> Response {
    if let Some((status, what)) = cross_site_rejection(request.headers()) {
        return not_attempted_response(status, &what);
    }
    let Ok(_slot) = timeout(MESSAGE_TIMEOUT, api.append_slots.acquire()).await else {
        let what = format!("{MESSAGES_MAX} other messages are still in progress; nothing was sent");
        return not_attempted_response(StatusCode::SERVICE_UNAVAILABLE, &what);
    };
    let body = to_bytes(request.into_body(), MESSAGE_BYTES_MAX);
    let Ok(read) = timeout(MESSAGE_TIMEOUT, body).await else {
        let what = "timed out while receiving the message; nothing was sent";
        return not_attempted_response(StatusCode::REQUEST_TIMEOUT, what);
    };
    // Either the body is too large or the connection broke. In the second case, nobody reads the
    // response.
    let Ok(message) = read else {
        let what = format!("the message is larger than {MESSAGE_BYTES_MAX} bytes");
        let problem = Problem::new(Exit::Rejected, what);
        return error_response(StatusCode::PAYLOAD_TOO_LARGE, &problem, None);
    };
    if message.is_empty() {
        let what = "the message is empty; send at least one byte";
        return not_attempted_response(StatusCode::BAD_REQUEST, what);
    }

    let command = raftwright_store::message(&message);
    let written = match &api.writer {
        Writer::Node(node) => node.as_user(user).append(command),
        Writer::Client(client) => client.write(command),
    };
    match written.await {
        Ok(written) => json_response(StatusCode::OK, append_result_json(&written)),
        Err(error) => failed_request_response(&error, "appended", &api.config),
    }
}

/// Returns an HTTP response whose body is `object` plus the format version (`"v": 1`).
pub fn json_response(status: StatusCode, object: Value) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], json_line(object)).into_response()
}

/// Returns an error response for a request that was rejected before anything was sent to the
/// cluster.
pub fn not_attempted_response(status: StatusCode, what: &str) -> Response {
    error_response(status, &Problem::usage(what), None)
}

/// Returns the error response for a failed cluster request, including its outcome. See
/// [`ClientConfig::problem`] for `action`.
fn failed_request_response(error: &ClientError, action: &str, config: &ClientConfig) -> Response {
    let problem = config.problem(error, action);
    let reason = error.reason.as_ref();
    error_response(http_status_of_error(error), &problem, reason.map(Reason::code))
}

/// Returns an error response. `reason` is the machine-readable code for why a server rejected the
/// request, if one did.
fn error_response(status: StatusCode, problem: &Problem, reason: Option<String>) -> Response {
    let mut document = problem.object();
    document["error"]["reason"] = reason.into();
    json_response(status, document)
}

/// Returns the HTTP status code for a failed cluster request. The outcome is checked before the
/// reason, because a request that may have been applied must not look like a rejected one.
fn http_status_of_error(error: &ClientError) -> StatusCode {
    match (error.outcome, &error.reason) {
        (Outcome::Unknown | Outcome::Applied, _) => StatusCode::GATEWAY_TIMEOUT,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_code_depends_on_the_outcome() {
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
            let error = ClientError::new(outcome, reason, "it failed");
            assert_eq!(http_status_of_error(&error).as_u16(), status, "{error:?}");
        }
    }
}
