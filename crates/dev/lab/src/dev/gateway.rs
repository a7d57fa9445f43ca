//! Proxies the console's etcd API requests to the leader, because this process has no store.

use std::io;
use std::net::Ipv4Addr;
use std::sync::mpsc::Sender;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use raftwright_cli::api::not_attempted_response;
use raftwright_server::http::cross_site_rejection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::control::etcd_port_of_leader;
use super::event::DevEvent;

/// The API paths that the console uses.
const PATHS: [&str; 5] = [
    "/v3/auth/authenticate",
    "/v3/console/keys",
    "/v3/console/leases",
    "/v3/kv/put",
    "/v3/kv/range",
];

/// The timeout of a proxied request. It is needed because the leader may be paused.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns the routes that proxy these paths.
pub(super) fn routes(events: &Sender<DevEvent>) -> Router {
    PATHS.into_iter().fold(Router::new(), |router, path| {
        let events = events.clone();
        router
            .route(path, post(async move |headers, body| proxy(events, path, headers, body).await))
    })
}

async fn proxy(events: Sender<DevEvent>, path: &str, headers: HeaderMap, body: Bytes) -> Response {
    if let Some((status, what)) = cross_site_rejection(&headers) {
        return not_attempted_response(status, &what);
    }
    let Ok(Some(port)) = spawn_blocking(move || etcd_port_of_leader(&events)).await else {
        return not_attempted_response(
            StatusCode::SERVICE_UNAVAILABLE,
            "the cluster has no leader",
        );
    };
    let token = headers.get(header::AUTHORIZATION);
    match timeout(CALL_TIMEOUT, call(port, path, token, &body)).await {
        Ok(Ok(response)) => response,
        _ => (StatusCode::GATEWAY_TIMEOUT, "outcome unknown: the leader did not respond\n")
            .into_response(),
    }
}

/// Sends a request with HTTP/1.0, so that the response ends when the connection closes.
async fn call(
    port: u16,
    path: &str,
    token: Option<&HeaderValue>,
    body: &[u8],
) -> io::Result<Response> {
    let login =
        token.and_then(|token| Some(format!("authorization: {}\r\n", token.to_str().ok()?)));
    let (login, bytes) = (login.unwrap_or_default(), body.len());
    let head = format!(
        "POST {path} HTTP/1.0\r\nraft-console: true\r\n{login}content-length: {bytes}\r\n\r\n"
    );
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    stream.write_all(&[head.as_bytes(), body].concat()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    let status = answer.split(' ').nth(1).and_then(|code| code.parse::<StatusCode>().ok());
    let (status, (_, json)) =
        status.zip(answer.split_once("\r\n\r\n")).ok_or(io::ErrorKind::InvalidData)?;
    Ok((status, [(header::CONTENT_TYPE, "application/json")], json.to_owned()).into_response())
}
