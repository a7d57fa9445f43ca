//! Answers health probes while the server imports etcd's data, so that a supervisor does not kill an
//! import that takes long or waits for other members. The server is alive, but not ready.
//!
//! Over HTTP/1.1, only probes are answered. All other clients find the member down, and try again or
//! use another one. An error response would be worse: Patroni demotes its primary on an error that it
//! does not know. gRPC calls are [rejected](super::connection::import_calls) with what the import is
//! doing, which `raft status` and `etcdctl endpoint status` show.

use std::future::ready;
use std::io;
use std::sync::{Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response, StatusCode, Uri, header};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use raftwright::internal::spawn_thread;
use raftwright_etcd_api::Client;
use raftwright_import::etcd::Activity;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use super::access::AccessPolicy;
use super::connection::import_calls::reject_calls;
use super::connection::{Tls, open_during_import};
use super::listen::{Accepted, Content, HttpListeners, Listener};

/// Maximum number of connections that one address serves at a time.
const CONNECTIONS_MAX: usize = 64 + GRPC_CONNECTIONS_MAX;

/// Maximum number of gRPC connections, which must leave room for probes. A kube-apiserver has one for
/// each type of resource.
const GRPC_CONNECTIONS_MAX: usize = 512;

/// How long a connection may take for its only request.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The readiness probe from a kubelet with this number passes. See [`KubeletProbes`].
const STARTUP_PROBE_PASSES_AT: u32 = 3;

const IMPORTING: &str = "this server is importing etcd's data; its log shows the progress";

/// The thread that answers probes. Dropping this value closes its ports.
pub(crate) struct ImportProbes {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// What the connections to all addresses share.
struct Shared {
    tls: Option<Tls>,
    activity: Activity,
    probes: Mutex<KubeletProbes>,
    grpc_connections: Semaphore,
}

/// A listening socket with the rules of its address.
struct Port {
    listener: Listener,
    policy: AccessPolicy,
    serves_grpc: bool,
}

/// Recognizes a kubelet's startup probe.
///
/// kubeadm uses the same URL for etcd's startup probe and for its readiness probe, and the kubelet
/// kills the container if the startup probe fails for four minutes. A kubelet sends liveness probes
/// only after the startup probe has passed, and one success is enough. So if several readiness probes
/// arrive without any liveness probe, one of them passes. The real readiness probes then fail.
#[derive(Default)]
struct KubeletProbes {
    readiness_probes: u32,
    has_seen_liveness_probe: bool,
}

impl ImportProbes {
    pub(crate) fn start(
        addresses: Vec<HttpListeners>,
        tls: Option<Tls>,
        activity: Activity,
    ) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let entered = runtime.enter();
        let mut ports = Vec::new();
        for address in addresses {
            let policy = address.policy.clone();
            let serves_grpc = address.serves_grpc && address.content() == Content::Everything;
            for listener in address.register()? {
                ports.push(Port { listener, policy: policy.clone(), serves_grpc });
            }
        }
        drop(entered);

        let (stop, stopped) = oneshot::channel();
        let thread = spawn_thread("http", move || {
            let grpc_connections = Semaphore::new(GRPC_CONNECTIONS_MAX);
            let shared = Shared { tls, activity, probes: Mutex::default(), grpc_connections };
            let serve_all = ports.iter().map(|port| serve(port, &shared));
            runtime.block_on(async {
                tokio::select! {
                    _ = join_all(serve_all) => {}
                    _ = stopped => {}
                }
            });
        })?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for ImportProbes {
    fn drop(&mut self) {
        self.stop = None;
        // If the thread panicked, it has already reported the panic.
        let _ended = self.thread.take().map(JoinHandle::join);
    }
}

async fn serve(port: &Port, shared: &Shared) {
    let sockets = stream::repeat(()).then(|()| port.listener.accept());
    let handle = async |socket: io::Result<Accepted>| match socket {
        // A probe that gets no response is repeated.
        Ok(socket) => _ = timeout(TIMEOUT, answer(socket, port, shared)).await,
        // The process may be out of file descriptors for a moment.
        Err(_) => sleep(TIMEOUT).await,
    };
    sockets.for_each_concurrent(CONNECTIONS_MAX, handle).await;
}

async fn answer(socket: Accepted, port: &Port, shared: &Shared) {
    let opened = open_during_import(socket, shared.tls.as_ref(), &port.policy).await;
    let Some((stream, client)) = opened else { return };
    if stream.buffer().starts_with(b"PR") {
        let Some(client) = client.filter(|_| port.serves_grpc) else { return };
        let Ok(_permit) = shared.grpc_connections.try_acquire() else { return };
        // Passwords cannot be checked yet. As on a member without a leader, a client learns about the
        // other members only if the address itself admits it.
        let activity = || match client {
            Client::Untrusted(_) => IMPORTING.to_owned(),
            _ => shared.activity.get(),
        };
        // The client sees any error.
        let _served = reject_calls(stream, activity).await;
        return;
    }

    let respond = service_fn(|request: Request<_>| {
        let path = request.uri().path();
        if !["/livez", "/readyz", "/health"].iter().any(|probe| path.starts_with(probe)) {
            // This closes the connection.
            return ready(Err(IMPORTING));
        }
        let agent = request.headers().get(header::USER_AGENT);
        let is_kubelet = agent.is_some_and(|agent| agent.as_bytes().starts_with(b"kube-probe/"));
        let mut probes = shared.probes.lock().unwrap_or_else(PoisonError::into_inner);
        let response = response_to(request.uri(), probes.passes(request.uri(), is_kubelet));
        ready(Ok(response))
    });
    let mut builder = http1::Builder::new();
    // The client sees any error.
    let _served = builder.keep_alive(false).serve_connection(TokioIo::new(stream), respond).await;
}

impl KubeletProbes {
    /// Returns `true` if the request for `uri` succeeds.
    fn passes(&mut self, uri: &Uri, is_kubelet: bool) -> bool {
        let is_serializable = uri.query().unwrap_or_default().contains("serializable=true");
        let is_liveness =
            uri.path().starts_with("/livez") || (uri.path() == "/health" && is_serializable);
        if is_liveness || !is_kubelet {
            self.has_seen_liveness_probe |= is_kubelet;
            return is_liveness;
        }
        self.readiness_probes = self.readiness_probes.saturating_add(1);
        self.readiness_probes == STARTUP_PROBE_PASSES_AT && !self.has_seen_liveness_probe
    }
}

fn response_to(uri: &Uri, passes: bool) -> Response<Body> {
    let text = match uri.path() {
        "/health" => {
            serde_json::json!({ "health": passes.to_string(), "reason": IMPORTING }).to_string()
        }
        _ => format!("{IMPORTING}\n"),
    };
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = if passes { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_startup_probe_is_told_that_the_server_is_ready() {
        let passing = |paths: &[&'static str], is_kubelet| {
            let mut probes = KubeletProbes::default();
            let mut passes = |path| u8::from(probes.passes(&Uri::from_static(path), is_kubelet));
            paths.iter().map(|path| passes(path)).collect::<Vec<_>>()
        };
        assert_eq!(passing(&["/readyz"; 5], true), [0, 0, 1, 0, 0]);
        assert_eq!(passing(&["/health?serializable=false"; 4], true), [0, 0, 1, 0]);
        assert_eq!(passing(&["/readyz"; 4], false), [0, 0, 0, 0]);
        for liveness in
            ["/livez", "/livez/serializable_read", "/health?exclude=NOSPACE&serializable=true"]
        {
            assert_eq!(passing(&["/readyz", liveness, "/readyz", "/readyz"], true), [0, 1, 0, 0]);
        }
    }
}
