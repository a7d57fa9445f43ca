//! Requests from other machines need the certificate of an administrator, because the live page shows all
//! data.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::StreamExt;
use http_body_util::{BodyStream, StreamBody};
use raft_etcd::discard_request;
use raft_node::users::ROOT_ROLE;
use tokio::time::sleep;

use super::answers::text_response;
use super::connection_limit::{HEALTH, RequestConnection, close_after};
use super::routes::App;

/// Interval at which the user is checked again while a response is under way, such as the events for the live
/// page.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Refuses a request whose sender is no administrator, except health checks.
pub(super) async fn require_administrator<F: Future<Output = Response>>(
    app: &Arc<App>,
    connection: &RequestConnection,
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let path = request.uri().path();
    let name = match connection.user() {
        _ if HEALTH.contains(&path) => return closed(next(request).await),
        Some(name) => name,
        None => {
            let what = "other machines need https and a certificate for the user of an administrator; after etcdctl \
                 auth enable, programs for etcd can use https and a password";
            discard_request(request.into_body()).await;
            return closed(text_response(StatusCode::UNAUTHORIZED, what));
        }
    };
    match check_administrator(app, &name).await {
        Ok(()) => end_when_denied(next(request).await, app, name),
        Err(refusal) => {
            discard_request(request.into_body()).await;
            closed(refusal)
        }
    }
}

/// Ends a long response when its user is no administrator any more.
pub(super) fn end_when_denied(response: Response, app: &Arc<App>, name: String) -> Response {
    let denied = wait_until_denied(Arc::clone(app), name);
    response.map(|body| Body::new(StreamBody::new(BodyStream::new(body).take_until(denied))))
}

/// Waits until the user is no administrator any more.
async fn wait_until_denied(app: Arc<App>, name: String) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let checked = check_administrator(&app, &name).await;
        if checked.is_err_and(|refusal| refusal.status() == StatusCode::FORBIDDEN) {
            return;
        }
    }
}

/// Ends the connection after a response to somebody who is no administrator: there is a limited number.
fn closed(mut response: Response) -> Response {
    close_after(&mut response);
    response
}

async fn check_administrator(app: &App, user: &str) -> Result<(), Response> {
    match app.node.users(0).await {
        Ok(view) if view.users.get(user).is_some_and(|user| user.roles.contains(ROOT_ROLE)) => {
            Ok(())
        }
        Ok(_) => {
            let what = format!("the user {} does not have the role root", user.escape_debug());
            Err(text_response(StatusCode::FORBIDDEN, &what))
        }
        Err(error) => Err(text_response(StatusCode::SERVICE_UNAVAILABLE, &error.to_string())),
    }
}
