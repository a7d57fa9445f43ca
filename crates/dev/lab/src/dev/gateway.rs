//! Proxies the console's etcd API requests to the leader, because this process has no store.

use std::io;
use std::net::Ipv4Addr;
use std::sync::mpsc::Sender;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::DefaultBodyLimit;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use raftwright_cli::api::not_attempted_response;
use raftwright_server::http::cross_site_rejection;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::control::etcd_port_of_leader;
use super::event::DevEvent;

/// The timeout of a proxied request. It is needed because the leader may be paused.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// The maximum size of a request and of a response, which are both held in memory.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Only the messages of a stream are wrapped in this field.
const STREAM_START: &[u8] = b"{\"result\":";

/// The header in which a server explains an error.
const REASON: &str = "raft-reason";

/// Returns the route that proxies all unary calls. The leader decides which paths exist.
pub(super) fn routes(events: &Sender<DevEvent>) -> Router {
    let events = events.clone();
    let handler =
        async move |uri: Uri, headers, body| proxy(events, uri.path(), headers, body).await;
    Router::new()
        .route("/v3/{*call}", post(handler).layer(DefaultBodyLimit::max(MESSAGE_BYTES_MAX)))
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
    read_response(stream).await
}

async fn read_response(stream: TcpStream) -> io::Result<Response> {
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    reader.read_line(&mut line).await?;
    let status = line.split(' ').nth(1).and_then(|code| code.parse::<StatusCode>().ok());
    let status = status.ok_or(io::ErrorKind::InvalidData)?;

    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    loop {
        line.clear();
        reader.read_line(&mut line).await?;
        let Some((name, value)) = line.split_once(':') else { break };
        if name.eq_ignore_ascii_case(REASON) {
            headers.insert(REASON, value.trim().parse().map_err(io::Error::other)?);
        }
    }

    let mut json = Vec::new();
    while reader.read_buf(&mut json).await? > 0 {
        if json.starts_with(STREAM_START) || json.len() > MESSAGE_BYTES_MAX {
            let what = "the console does not forward streams or responses above 64 MiB; \
                        send this request to a server's etcd port\n";
            return Ok((StatusCode::NOT_IMPLEMENTED, what).into_response());
        }
    }
    Ok((status, headers, json).into_response())
}
