//! Requests while etcd's API requires logins. The API checks them itself. The live page has no login and shows all
//! data, so it is only for administrators with a certificate then.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use futures_util::StreamExt;
use http_body_util::{BodyStream, StreamBody};
use raft_etcd::{CertificateName, Etcd, LoginRequired};
use tokio::time::sleep;

use super::answers::text_response;
use super::certificate_check::{end_when_denied, require_administrator};
use super::connection_limit::{HEALTH, RequestConnection};
use super::routes::App;

/// Interval at which an open page is checked again.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Passes the name in the client's certificate to etcd's API. On an address for other machines there is an `App`:
/// clients need TLS there, and while no logins are required, the certificate of an administrator.
pub(super) async fn check_api_client<F: Future<Output = Response>>(
    etcd: &Etcd,
    administrators: Option<&Arc<App>>,
    connection: &RequestConnection,
    mut request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    if let Some(app) = administrators {
        let may_log_in = connection.is_encrypted() && etcd.wait_for_users().await;
        if !may_log_in || !etcd.requires_logins() {
            // Usually this server knows the user, and need not ask the leader for each call.
            return match connection.user().filter(|name| may_log_in && etcd.is_administrator(name))
            {
                Some(name) => end_when_denied(next(request).await, app, name),
                None => Box::pin(require_administrator(app, connection, request, next)).await,
            };
        }
        request.extensions_mut().insert(LoginRequired);
    }
    if let Some(name) = connection.user() {
        request.extensions_mut().insert(CertificateName(name));
    }
    next(request).await
}

/// Refuses requests for the live page and its API while logins are required.
pub(super) async fn hide_page_from_others(
    State(etcd): State<Arc<Etcd>>,
    request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    if HEALTH.contains(&path) {
        return next.run(request).await;
    }
    // Without a leader, people need the page to find the reason.
    if path.starts_with("/v1/") && !etcd.wait_for_users().await && etcd.has_leader() {
        let what = "this server does not have all data yet; try again";
        return text_response(StatusCode::SERVICE_UNAVAILABLE, what);
    }
    if etcd.requires_logins() {
        let what = "the cluster requires logins (etcdctl auth enable), and this page has none; use the command \
                    raft, or https and a certificate";
        return text_response(StatusCode::FORBIDDEN, what);
    }
    let response = next.run(request).await;
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    // The events for the page have no end.
    response.map(|body| {
        let until = async move {
            while !etcd.requires_logins() {
                sleep(CHECK_INTERVAL).await;
            }
        };
        Body::new(StreamBody::new(BodyStream::new(body).take_until(until)))
    })
}
