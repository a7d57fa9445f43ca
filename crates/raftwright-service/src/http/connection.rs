//! One HTTP connection: its beginning, what it proves about its client, and its end.

mod http2;
mod server_name;
mod socket;
mod stream;
mod throttle;
mod tls;

use std::convert::Infallible;
use std::future::pending;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, Request, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use raftwright::budget::ConnectionPermit;
use raftwright_etcd::{Api, Etcd, Phase};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use self::stream::Stream;
use crate::http::access::{AccessPolicy, Proof};
use crate::http::endpoint::Endpoint;
use crate::http::listen::Accepted;

pub use tls::Tls;

/// Memory of a connection without any call: its buffers, its TLS session and its tables of headers.
pub(crate) const CONNECTION_BYTES: usize = 64 * 1024;

/// Maximum bytes of the headers of a request.
const HEADER_BYTES_MAX: usize = 24 * 1024;

/// Bytes that one read takes from the socket, if the layer above asks for fewer.
const READ_BYTES: usize = 16 * 1024;

/// Maximum time from the connection to its first request, or to the preface of HTTP/2.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of seconds for which a gRPC connection waits for a server that catches up with its leader.
const CATCH_UP_SECONDS: u32 = 15;

/// An open HTTP connection.
pub(crate) struct Connection {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) permit: ConnectionPermit,
    pub(crate) peer: IpAddr,
    pub(crate) proof: Proof,
    /// `None` at an address without etcd's API.
    pub(crate) api: Option<Api>,
    /// No later request can succeed, so the connection only takes a permit.
    is_unwanted: AtomicBool,
}

/// Serves a connection until it ends. `etcd` is the service for this thread.
pub(crate) async fn serve(
    socket: Accepted,
    permit: ConnectionPermit,
    endpoint: Arc<Endpoint>,
    etcd: Option<Arc<Etcd>>,
) {
    let peer = socket.peer();
    let etcd = etcd.as_deref();
    let begin = async {
        let is_open = etcd.is_none_or(|etcd| etcd.phase() == Phase::Open);
        let (stream, proof) =
            timeout(HANDSHAKE_TIMEOUT, open(socket, &endpoint, is_open)).await.ok()??;
        let is_http2 = stream.buffer().starts_with(b"PR");
        if let Some(etcd) = etcd.filter(|_| is_http2) {
            // Without settings, a gRPC client takes the server as down. After a GOAWAY it would be back at once.
            is_open.then_some(())?;
            wait_for_catch_up(etcd).await;
        }
        Some((stream, proof, is_http2))
    };
    let begun = tokio::select! {
        begun = Box::pin(begin) => begun,
        () = permit.displaced() => None,
        () = wait_for_phase(etcd, |phase| phase == Phase::Stopping) => None,
    };
    let Some((stream, proof, is_http2)) = begun else { return };
    // Many connections of a gRPC client carry no call for a long time.
    if etcd
        .zip(endpoint.policy.client(&proof).ok())
        .is_some_and(|(etcd, client)| etcd.user_of(&client).is_ok())
    {
        // If it is crowded, the first call learns that.
        let _authenticated = permit.authenticate();
    }
    let api = etcd.map(|etcd| Api::new(etcd, Arc::clone(permit.account()), peer));
    let connection = Connection { endpoint, permit, peer, proof, api, is_unwanted: false.into() };
    // A removed server still answers its operator.
    let closing = match etcd.map(Etcd::phase) {
        Some(Phase::Removed) if !is_http2 => wait_for_phase(etcd, |phase| phase == Phase::Stopping),
        _ => wait_for_phase(etcd, |phase| phase != Phase::Open),
    };
    match is_http2 {
        true => Box::pin(http2::serve(Box::new(stream), &connection, closing)).await,
        false => Box::pin(serve_http1(stream, &connection, closing)).await,
    }
}

async fn wait_for_phase(etcd: Option<&Etcd>, is_reached: fn(Phase) -> bool) {
    match etcd {
        Some(etcd) => etcd.wait_for_phase(is_reached).await,
        None => pending().await,
    }
}

/// Lets a new connection wait after a start, so that its client sends its calls to other members meanwhile. Without a
/// leader it waits only for a second: an operator needs the connection for repairs.
async fn wait_for_catch_up(etcd: &Etcd) {
    for _ in 0..CATCH_UP_SECONDS {
        if etcd.wait_until_current().await || !etcd.is_serving() {
            return;
        }
    }
}

/// Does the TLS handshake if there is one, and waits for the first bytes of HTTP.
async fn open(
    socket: Accepted,
    endpoint: &Endpoint,
    offers_http2: bool,
) -> Option<(BufReader<Box<dyn Stream>>, Proof)> {
    let peer = socket.peer();
    let users = match &endpoint.policy {
        AccessPolicy::LocalUsers(users) => Some(users.clone()),
        _ => None,
    };
    type Check = Box<dyn FnOnce(raftwright::LocalUsers) -> Result<(), String> + Send>;
    let (stream, check): (Box<dyn Stream>, Check) = match socket {
        Accepted::Tcp(stream, peer) => {
            let own = stream.local_addr().ok()?;
            (
                Box::new(TcpStream::from_std(stream).ok()?),
                Box::new(move |users| users.check(own, peer)),
            )
        }
        Accepted::Unix(stream) => {
            let stream = UnixStream::from_std(stream).ok()?;
            let user = stream.peer_cred().ok()?.uid();
            (Box::new(stream), Box::new(move |users| users.check_user(user)))
        }
    };
    let mut stream = BufReader::with_capacity(READ_BYTES, stream);
    let mut proof = Proof::default();
    if *stream.fill_buf().await.ok()?.first()? == tls::TLS_START {
        let (encrypted, proved) =
            tls::accept(endpoint.tls.as_ref(), &endpoint.refusals, stream, peer, offers_http2)
                .await?;
        // The session has a buffer of its own. This one only shows the first bytes.
        stream = BufReader::with_capacity(2, encrypted);
        proof = proved;
        stream.fill_buf().await.ok()?.first()?;
    }
    if let Some(users) = users {
        proof.local_refusal = spawn_blocking(|| check(users)).await.ok()?.err();
    }
    Some((stream, proof))
}

async fn serve_http1(
    stream: impl Stream,
    connection: &Connection,
    closing: impl Future<Output = ()>,
) {
    let answer = async |request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        let mut response = connection.endpoint.answer(connection, head, Body::new(body)).await;
        if connection.is_unwanted() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        Ok::<_, Infallible>(response)
    };
    let mut builder = http1::Builder::new();
    // With a queue, a chunk keeps its charge until it is written.
    builder.max_buf_size(HEADER_BYTES_MAX).writev(true);
    let mut served = pin!(builder.serve_connection(TokioIo::new(stream), service_fn(&answer)));
    tokio::select! {
        _ = &mut served => return,
        () = connection.permit.displaced() => return,
        () = closing => served.as_mut().graceful_shutdown(),
    }
    let _ended = timeout(http2::CLOSE_TIMEOUT, served).await;
}

impl Connection {
    /// Ends the connection after the responses that are in progress.
    pub(crate) fn close_soon(&self) {
        self.is_unwanted.store(true, Ordering::Relaxed);
    }

    fn is_unwanted(&self) -> bool {
        self.is_unwanted.load(Ordering::Relaxed)
    }
}
