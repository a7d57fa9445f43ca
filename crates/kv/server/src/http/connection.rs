//! Serves one HTTP connection from accept to close.
//!
//! The first bytes of the connection reveal whether the client uses TLS, and whether it speaks
//! HTTP/1.1 or HTTP/2, so one port can serve all combinations. The setup also records what the
//! connection proves about its client (a certificate or a local user), for the access checks on
//! each request.

mod http2;
pub(super) mod import_calls;
mod pings;
mod server_name;
mod socket;
mod stream;
mod tls;

use std::convert::Infallible;
use std::future::pending;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, Request, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use raftwright::internal::budget::{Charge, ConnectionPermit};
use raftwright_etcd_api::{Api, Client, Etcd, Phase, ServingThread, Status, is_websocket};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Mutex, SetOnce};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use self::stream::{Stream, charge_handshake, charge_reads};
use crate::http::access::{AccessPolicy, Proof};
use crate::http::endpoint::Endpoint;
use crate::http::listen::Accepted;

pub use tls::Tls;

/// The memory of an idle connection's buffers and header tables, and that of its TLS session.
const CONNECTION_BYTES: usize = 20 * 1024;
const TLS_BYTES: usize = 12 * 1024;

/// How long a client may take for the TLS handshake, and then for the preface of HTTP/2 or the
/// first headers of HTTP/1.1.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a request's headers, in bytes.
const HEADER_BYTES_MAX: usize = 24 * 1024;

/// The number of bytes that reveal a connection's protocol. Later reads bypass a buffer of this size.
const PEEKED_BYTES: usize = 2;

/// How many seconds a new gRPC connection waits for this server to catch up with the leader after
/// startup.
const CATCH_UP_SECONDS: u32 = 15;

/// An open HTTP connection.
pub(crate) struct Connection {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) permit: ConnectionPermit,
    pub(crate) peer: IpAddr,
    pub(crate) proof: Proof,
    /// The client's identity, which follows from `proof` and the endpoint's policy. An error means that
    /// the connection lacks required TLS. Whether the client's user exists is checked for each request.
    pub(crate) client: Result<Client, Status>,
    /// `None` if the address does not serve etcd's API.
    pub(crate) api: Option<Api>,
    /// Set when no further request on this connection can succeed. The connection should then be
    /// closed to free its permit.
    is_unwanted: AtomicBool,
    has_sent_goaway: SetOnce<()>,
}

/// Serves a connection until it is closed.
pub(crate) async fn serve(
    socket: Accepted,
    permit: ConnectionPermit,
    endpoint: Arc<Endpoint>,
    thread: Option<Arc<ServingThread>>,
) {
    let peer = socket.peer();
    let etcd = thread.as_ref().map(|thread| &*thread.etcd);
    let mut charge = permit.account().charge_lasting(0);
    let begin = async {
        let is_open =
            etcd.is_none_or(|etcd| matches!(etcd.phase(), Phase::Open | Phase::Dismissed(_)));
        let (stream, proof) = open(socket, &endpoint, is_open, &mut charge).await?;
        let is_http2 = stream.buffer().starts_with(b"PR");
        if is_http2 && let Some(etcd) = etcd {
            // If the server is stopping or was removed, drop the connection before sending
            // SETTINGS, so that a gRPC client considers the server down. After a GOAWAY, the client
            // would reconnect immediately.
            if !is_open {
                return None;
            }
            wait_for_catch_up(etcd).await;
        }
        Some((stream, proof, is_http2))
    };
    let begun = tokio::select! {
        begun = Box::pin(begin) => begun,
        () = permit.evicted() => None,
        () = wait_for_phase(etcd, |phase| phase == Phase::Stopping) => None,
    };
    let Some((stream, proof, is_http2)) = begun else { return };

    // Upgrade the permit now if the connection itself identifies a user. gRPC clients often leave a
    // connection idle for a long time, and an unauthenticated connection can be displaced.
    let client = endpoint.policy.client(&proof);
    if let (Some(etcd), Ok(client)) = (etcd, &client)
        && etcd.user_of(client).is_ok()
    {
        // If the connection limit has been reached, the first call reports that.
        let _authenticated = permit.authenticate();
    }
    let api = thread.as_ref().map(|thread| Api::new(thread, Arc::clone(permit.account()), peer));
    let connection = Connection {
        endpoint,
        permit,
        peer,
        proof,
        client,
        api,
        is_unwanted: false.into(),
        has_sent_goaway: SetOnce::new(),
    };

    // A removed server still serves new HTTP/1.1 connections, so that operators can inspect it.
    let closing = match etcd.map(Etcd::phase) {
        Some(Phase::Removed) if !is_http2 => wait_for_phase(etcd, |phase| phase == Phase::Stopping),
        Some(Phase::Dismissed(_)) => wait_for_phase(etcd, |phase| phase == Phase::Stopping),
        _ => wait_for_phase(etcd, |phase| phase != Phase::Open),
    };
    let served = async {
        if is_http2 {
            Box::pin(http2::serve(Box::new(stream), &connection, closing)).await;
        } else {
            Box::pin(serve_http1(stream, &connection, closing)).await;
        }
    };
    let Connection { endpoint, proof: Proof { revocable, .. }, .. } = &connection;
    let Some(tls) = endpoint.tls.as_ref().filter(|_| !revocable.is_empty()) else {
        return served.await;
    };
    tokio::select! {
        () = served => {}
        () = Box::pin(tls.certificates.revocation(revocable)) => {
            let why = "its certificate was revoked; the client needs a new one";
            endpoint.log_limit.log_refusal(format_args!("an open TLS connection from {peer}"), why);
        }
    }
}

async fn wait_for_phase(etcd: Option<&Etcd>, is_reached: fn(Phase) -> bool) {
    match etcd {
        Some(etcd) => etcd.wait_for_phase(is_reached).await,
        None => pending().await,
    }
}

/// Delays a new connection until this server has caught up after startup, so that the client sends
/// its calls to other members in the meantime.
///
/// If there is no leader, this waits only one second, because an operator needs the connection to
/// repair the cluster.
async fn wait_for_catch_up(etcd: &Etcd) {
    for _ in 0..CATCH_UP_SECONDS {
        if etcd.wait_for_users().await || !etcd.is_serving() {
            return;
        }
    }
}

/// Like [`open`], but during an import. Returns the stream and its client, which is `None` if the
/// policy requires TLS and the connection does not use it.
pub(crate) async fn open_during_import(
    socket: Accepted,
    tls: Option<&Tls>,
    policy: &AccessPolicy,
) -> Option<(BufReader<Box<dyn Stream>>, Option<Client>)> {
    let (stream, check) = register(socket)?;
    let mut stream = BufReader::new(stream);
    let mut proof = Proof::default();
    // A read error means that the client has disconnected.
    if *stream.fill_buf().await.ok()?.first()? == tls::TLS_START {
        // API clients keep trying during an import, so their failed handshakes are not worth logging.
        // The client sees the reason for a failed handshake.
        let (encrypted, client) = tls?.accept_during_import(stream).await.ok()?;
        (stream, proof.tls) = (BufReader::new(encrypted), Some(client));
        // A read error means that the client has disconnected.
        stream.fill_buf().await.ok()?.first()?;
    }
    check_local_user(policy, check, &mut proof).await?;
    // The caller treats such a client like one that finds the server down.
    Some((stream, policy.client(&proof).ok()))
}

/// Checks which local user is at the other end of a socket.
type UserCheck = Box<dyn FnOnce(raftwright::LocalUsers) -> Result<(), String> + Send>;

/// Registers a socket with the current runtime. Returns `None` if the client has disconnected.
fn register(socket: Accepted) -> Option<(Box<dyn Stream>, UserCheck)> {
    Some(match socket {
        Accepted::Tcp(stream, peer) => {
            // The socket calls in this function fail only if the client has disconnected.
            let own = stream.local_addr().ok()?;
            (
                Box::new(TcpStream::from_std(stream).ok()?),
                Box::new(move |users| users.check(own, peer)),
            )
        }
        Accepted::Unix(stream) => {
            let stream = UnixStream::from_std(stream).ok()?;
            // A client that cannot be identified is disconnected.
            let user = stream.peer_cred().ok()?.uid();
            (Box::new(stream), Box::new(move |users| users.check_user(user)))
        }
    })
}

/// Adds the result of `check` to `proof`, if the policy depends on it. Returns `None` if the check
/// has panicked.
async fn check_local_user(
    policy: &AccessPolicy,
    check: UserCheck,
    proof: &mut Proof,
) -> Option<()> {
    if let AccessPolicy::LocalUsers(users) = policy {
        let users = users.clone();
        // If the check panics, the client is disconnected.
        proof.local_rejection = spawn_blocking(|| check(users)).await.ok()?.err();
    }
    Some(())
}

/// Performs the TLS handshake if the client starts one, and waits for the first bytes of HTTP.
/// Returns the stream and what it proves about the client, or `None` if the setup failed.
///
/// As in etcd, a client that owes no handshake may stay silent. It is evicted if its descriptor or
/// its memory is needed.
async fn open(
    socket: Accepted,
    endpoint: &Endpoint,
    offers_http2: bool,
    charge: &mut Charge,
) -> Option<(BufReader<Box<dyn Stream>>, Proof)> {
    let peer = socket.peer();
    let (stream, check) = register(socket)?;
    let mut stream = BufReader::with_capacity(PEEKED_BYTES, stream);
    let mut proof = Proof::default();
    let requires_tls = endpoint.policy.client(&proof).is_err();
    if requires_tls && timeout(HANDSHAKE_TIMEOUT, stream.fill_buf()).await.is_err() {
        return None;
    }
    // A read error means that the client has disconnected.
    let is_tls = *stream.fill_buf().await.ok()?.first()? == tls::TLS_START;
    if is_tls {
        charge.set(TLS_BYTES);
        let (plain, handshake_charge) = charge_handshake(stream, charge.account());
        let handshake =
            tls::accept(endpoint.tls.as_ref(), &endpoint.log_limit, plain, peer, offers_http2);
        // Port scanners and clients that have lost their network time out, which is not worth logging.
        let (encrypted, proved) = timeout(HANDSHAKE_TIMEOUT, handshake).await.ok()??;
        drop(handshake_charge);
        stream = BufReader::with_capacity(PEEKED_BYTES, encrypted);
        proof = proved;
        // A read error means that the client has disconnected.
        stream.fill_buf().await.ok()?.first()?;
    }

    charge.set(CONNECTION_BYTES + if is_tls { TLS_BYTES } else { 0 });
    check_local_user(&endpoint.policy, check, &mut proof).await?;
    Some((stream, proof))
}

async fn serve_http1(
    stream: impl Stream + 'static,
    connection: &Connection,
    closing: impl Future<Output = ()>,
) {
    let Connection { endpoint, api, .. } = connection;
    let websocket = Mutex::new(None);
    let has_request = AtomicBool::new(false);
    let answer = async |request: Request<Incoming>| {
        has_request.store(true, Ordering::Relaxed);
        let (mut head, body) = request.into_parts();
        if api.is_some()
            && is_websocket(&head)
            && let Some(upgrade) = head.extensions.remove::<OnUpgrade>()
        {
            let response = endpoint.answer_handshake(connection, &head);
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                *websocket.lock().await = Some((upgrade, head));
            }
            return Ok(response);
        }
        let mut response = endpoint.answer(connection, head, Body::new(body)).await;
        if connection.is_unwanted() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        Ok::<_, Infallible>(response)
    };
    let mut builder = http1::Builder::new();
    // Vectored writes make hyper queue chunks instead of copying them, so each chunk keeps its
    // memory charge until it has been written.
    builder.max_buf_size(HEADER_BYTES_MAX).writev(true);
    let stream = charge_reads(stream, connection.permit.account().charge_lasting(0));
    let served = builder.serve_connection(TokioIo::new(stream), service_fn(&answer));
    let mut served = Box::pin(served.with_upgrades());
    let mut closing = pin!(closing);
    // The timeout of `hyper` would also close a connection that is idle between two requests.
    let lacks_headers = async {
        sleep(HANDSHAKE_TIMEOUT).await;
        if has_request.load(Ordering::Relaxed) {
            pending::<()>().await;
        }
    };
    tokio::select! {
        _ = &mut served => {}
        () = lacks_headers => return,
        () = connection.permit.evicted() => return,
        () = &mut closing => {
            served.as_mut().graceful_shutdown();
            // The connection is closed whether or not the last response was delivered.
            let _ended = timeout(http2::CLOSE_TIMEOUT, served).await;
            return;
        }
    }
    drop(served);

    let (Some((upgrade, head)), Some(api)) = (websocket.lock().await.take(), api) else { return };
    // The upgrade fails if the client has disconnected.
    let Ok(stream) = upgrade.await else { return };
    let answer = |head, body| endpoint.answer(connection, head, body);
    tokio::select! {
        () = Box::pin(api.serve_websocket(TokioIo::new(stream), head, answer)) => {}
        () = connection.permit.evicted() => {}
        // A stream ends by itself when the server stops, unless its client does not read.
        () = async { closing.await; sleep(http2::CLOSE_TIMEOUT).await } => {}
    }
}

impl Connection {
    /// Returns the identity of the client, unless the address rejects all of its requests.
    pub(crate) const fn client(&self) -> Option<&Client> {
        match &self.client {
            Ok(client) => Some(client),
            Err(_) => None,
        }
    }

    /// Closes the connection once the responses in progress have been sent.
    pub(crate) fn close_soon(&self) {
        self.is_unwanted.store(true, Ordering::Relaxed);
    }

    fn is_unwanted(&self) -> bool {
        self.is_unwanted.load(Ordering::Relaxed)
    }
}
