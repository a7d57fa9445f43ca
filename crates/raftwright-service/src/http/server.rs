//! The threads of the HTTP server, and its end.
//!
//! The thread `http` accepts all connections, and serves the address for health checks. Each other connection stays on
//! one of the threads `http-clients`, with all its calls.

use std::num::NonZero;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use std::{future, io, thread};

use futures_util::future::join_all;
use raftwright::Node;
use raftwright::budget::Budget;
use raftwright::client::{Client, ClientOptions};
use raftwright::frontend::{Frontend, spawn_thread};
use raftwright_etcd::client::ClientUrl;
use raftwright_etcd::{Etcd, Phase};
use raftwright_migrate::etcd::ClientListener;
use raftwright_protocol::fill;
use raftwright_store::Store;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::http::connection::{self, CONNECTION_BYTES};
use crate::http::endpoint::Endpoint;
use crate::http::listen::{Accepted, Content, HttpListeners, Listener};
use crate::http::routes::App;
use crate::http::source::{HttpSource, OwnServer, TIMEOUT};
use crate::http::waiting::open_when_promoted;

/// Default maximum of the threads for clients. More than these outrun the event loop.
const THREADS_MAX: usize = 8;

/// Maximum number of threads for blocking work, such as sorting a long range, for each thread.
const BLOCKING_THREADS_MAX: usize = 6;

/// Delay after a failed accept, because the system lacks some resource.
const PAUSE: Duration = Duration::from_millis(100);

/// Maximum time for the calls that are in progress at a stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time for which a thread waits at its end for blocking work, such as the hash of a password.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(1);

/// A running HTTP server. Dropping this value does not stop it.
#[derive(Clone, Debug)]
pub struct HttpServer {
    stop: Arc<Notify>,
    listeners: Vec<ClientListener>,
}

/// A thread that serves connections.
#[derive(Clone)]
struct Worker {
    runtime: Handle,
    etcd: Option<Arc<Etcd>>,
}

/// Accepts the connections of one address.
struct Acceptor {
    endpoint: Arc<Endpoint>,
    budget: Arc<Budget>,
    workers: Vec<Worker>,
    /// Each open connection has a clone.
    open: mpsc::Sender<()>,
}

impl HttpServer {
    /// Begins to stop, and returns at once. A leader hands over, new connections are refused, clients are told to go
    /// elsewhere, and the calls in progress get up to five seconds. Then the node is stopped.
    pub fn stop(&self) {
        self.stop.notify_one();
    }

    /// Returns the TCP addresses of etcd's API, also those that are not open yet.
    #[must_use]
    pub fn client_listeners(&self) -> Vec<ClientListener> {
        self.listeners.clone()
    }
}

fn new_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().max_blocking_threads(BLOCKING_THREADS_MAX).build()
}

/// Runs a runtime on a new thread until `main` ends. Refusals go to the log of the calling thread.
fn run_on_thread(
    name: &str,
    runtime: Runtime,
    main: impl Future<Output = ()> + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    spawn_thread(name, move || {
        runtime.block_on(main);
        runtime.shutdown_timeout(BLOCKING_TIMEOUT);
    })
}

/// Starts the threads for clients, and etcd's API on the first of them. They end with the node.
fn start_workers(
    source: &HttpSource<'_>,
    threads: &mut Vec<JoinHandle<()>>,
) -> io::Result<(Vec<Worker>, Option<Arc<Etcd>>)> {
    let Some(OwnServer { node, collector, .. }) = source.own else { return Ok((Vec::new(), None)) };
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let count = source.threads.map_or((cores / 2).clamp(1, THREADS_MAX), NonZero::get);
    let credentials = source.credentials.clone();
    let connect = move |member| {
        Client::new(
            [member],
            fill!(ClientOptions {
                timeout: TIMEOUT,
                fail_fast: true,
                ..credentials.client_options()
            }),
        )
    };
    let mut workers = Vec::new();
    let mut etcd = None;
    for _ in 0..count {
        let runtime = new_runtime()?;
        let entered = runtime.enter();
        let start = || {
            Etcd::start(node.clone(), Arc::clone(collector), source.api.clone(), connect.clone())
        };
        let etcd = Some(Arc::new(etcd.get_or_insert_with(start).for_this_thread()));
        drop(entered);
        workers.push(Worker { runtime: runtime.handle().clone(), etcd });
        let node = node.clone();
        threads.push(run_on_thread(
            "http-clients",
            runtime,
            async move { _ = node.ended().await },
        )?);
    }
    Ok((workers, etcd))
}

/// Serves HTTP on these listeners, in new threads.
///
/// # Errors
///
/// Fails if the system has no thread or file descriptor left.
pub fn serve(addresses: Vec<HttpListeners>, source: &HttpSource<'_>) -> io::Result<HttpServer> {
    serve_on_threads(addresses, source, &mut Vec::new())
}

/// Like [`serve`], and adds each thread to `threads`, also if a later step fails. The threads end with the node.
pub(crate) fn serve_on_threads(
    addresses: Vec<HttpListeners>,
    source: &HttpSource<'_>,
    threads: &mut Vec<JoinHandle<()>>,
) -> io::Result<HttpServer> {
    let (workers, etcd) = start_workers(source, threads)?;
    let node = source.own.map(|own| own.node.clone());
    let budget =
        node.as_ref().map_or_else(|| Budget::of_process(None), |node| Arc::clone(node.budget()));
    let app = Arc::new(App::new(source, etcd.clone(), Arc::clone(&budget))?);
    let runtime = new_runtime()?;
    let own = Worker { runtime: runtime.handle().clone(), etcd: None };
    let (open, closed) = mpsc::channel(1);
    let mut acceptors = JoinSet::new();
    let mut listeners = Vec::new();
    let entered = runtime.enter();
    for address in addresses {
        let endpoint = Arc::new(Endpoint::new(&app, &address, source.tls.clone()));
        let is_own = workers.is_empty() || address.content() == Content::Health;
        let workers = if is_own { vec![own.clone()] } else { workers.clone() };
        let acceptor =
            Acceptor { endpoint, budget: Arc::clone(&budget), workers, open: open.clone() };
        listeners.extend(acceptor.client_listener(&address));
        match node.clone().filter(|_| !address.is_open()) {
            None => acceptors.spawn(acceptor.run(address.register()?)),
            Some(node) => acceptors.spawn(async move {
                match open_when_promoted(&node, &address).await.register() {
                    Ok(listeners) => acceptor.run(listeners).await,
                    Err(error) => {
                        tracing::error!(target: "raft", "cannot serve {}: {error}", address.url())
                    }
                }
            }),
        };
    }
    drop(entered);
    let stop = Arc::<Notify>::default();
    let main = run(Arc::clone(&stop), source.stops_when_removed, node.zip(etcd), acceptors, closed);
    threads.push(run_on_thread("http", runtime, main)?);
    Ok(HttpServer { stop, listeners })
}

async fn run(
    stop: Arc<Notify>,
    stops_when_removed: bool,
    own: Option<(Node<Store>, Arc<Etcd>)>,
    mut acceptors: JoinSet<()>,
    mut closed: mpsc::Receiver<()>,
) {
    let Some((node, etcd)) = own else { return future::pending().await };
    tokio::select! {
        () = stop.notified() => {}
        () = etcd.wait_for_phase(|phase| phase == Phase::Removed), if stops_when_removed => {
            tracing::warn!(target: "raft", "stopping, because the member has been permanently removed from the cluster; to add it again, move its data directory aside and use etcdctl member add");
        }
        _ = node.ended() => return,
    }
    etcd.hand_over().await;
    // First, so that clients which are sent away cannot come back.
    acceptors.shutdown().await;
    etcd.close();
    let _drained = timeout(DRAIN_TIMEOUT, closed.recv()).await;
    node.stop();
}

impl Acceptor {
    /// Returns a way into this address that needs no port. Its connections are served like all others.
    fn client_listener(&self, address: &HttpListeners) -> Option<ClientListener> {
        let tcp = address.address().tcp().filter(|_| address.content() == Content::Everything)?;
        let worker = self.workers.first()?.clone();
        let endpoint = Arc::clone(&self.endpoint);
        let budget = Arc::clone(&self.budget);
        let serve = move |stream: UnixStream| {
            let endpoint = Arc::clone(&endpoint);
            let budget = Arc::clone(&budget);
            let etcd = worker.etcd.clone();
            worker.runtime.spawn(async move {
                let socket = Accepted::Unix(stream);
                if let Some(permit) = budget.admit(&socket, socket.peer(), CONNECTION_BYTES).await {
                    connection::serve(socket, permit, endpoint, etcd).await;
                }
            });
        };
        Some(ClientListener {
            url: ClientUrl { address: tcp.clone(), is_tls: address.policy.needs_tls() },
            waits: !address.is_open(),
            is_private: address.policy.is_private(),
            serve: Arc::new(serve),
        })
    }

    async fn run(self, listeners: Vec<Listener>) {
        join_all(listeners.iter().map(|listener| self.accept(listener))).await;
    }

    async fn accept(&self, listener: &Listener) {
        for worker in self.workers.iter().cycle() {
            let Ok(socket) = listener.accept().await else {
                sleep(PAUSE).await;
                continue;
            };
            let Some(permit) = self.budget.admit(&socket, socket.peer(), CONNECTION_BYTES).await
            else {
                self.endpoint.refusals.log(
                    "a connection",
                    "this process has too few free file descriptors; raise ulimit -n",
                );
                continue;
            };
            let endpoint = Arc::clone(&self.endpoint);
            let etcd = worker.etcd.clone();
            let open = self.open.clone();
            worker.runtime.spawn(async move {
                connection::serve(socket, permit, endpoint, etcd).await;
                drop(open);
            });
        }
    }
}
