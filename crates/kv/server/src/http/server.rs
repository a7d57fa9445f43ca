//! Starts the threads of the HTTP server and shuts them down gracefully.
//!
//! The `http` thread accepts all connections and serves the health check address itself. It
//! distributes the other connections round-robin over the `http-clients` threads. A connection and
//! all its calls stay on the same thread.

use std::num::NonZero;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use std::{future, io, thread};

use futures_util::future::join_all;
use raftwright::Node;
use raftwright::internal::budget::Budget;
use raftwright::internal::spawn_thread;
use raftwright_etcd_api::{Etcd, Phase, ServingThread};
use raftwright_store::Store;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::StopHandle;
use crate::http::connection;
use crate::http::endpoint::Endpoint;
use crate::http::listen::{Content, HttpListeners, Listener};
use crate::http::routes::App;
use crate::http::source::{HttpSource, OwnServer};

/// Upper limit for the default number of client threads. More threads would submit work faster than
/// the node's event loop can process it.
const THREADS_MAX: usize = 8;

/// Maximum number of threads for blocking work, such as sorting a large range, per HTTP thread.
const BLOCKING_THREADS_MAX: usize = 6;

/// How long to wait after `accept` fails because the system is out of some resource.
const PAUSE: Duration = Duration::from_millis(100);

/// How long calls in progress may continue during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an exiting thread waits for blocking work, such as a password hash.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(1);

/// A thread that serves connections.
#[derive(Clone)]
struct Worker {
    runtime: Handle,
    serving: Option<Arc<ServingThread>>,
}

/// Accepts the connections of one address.
struct Acceptor {
    endpoint: Arc<Endpoint>,
    budget: Arc<Budget>,
    workers: Vec<Worker>,
    /// Each open connection holds a clone. During shutdown, the channel closes when the last
    /// connection has finished.
    open: mpsc::Sender<()>,
}

fn new_runtime() -> io::Result<Runtime> {
    let mut builder = Builder::new_current_thread();
    // New connections and the node's responses come from other threads. By default, a busy runtime
    // takes one of them for every 31 tasks of its own, so a response could wait for many seconds.
    builder.global_queue_interval(2);
    // A stream that has yielded, or waits for its client, continues only after a poll for I/O. By default,
    // the writers would get 61 rounds until then, and watchers would fall behind.
    builder.event_interval(8);
    builder.enable_all().max_blocking_threads(BLOCKING_THREADS_MAX).build()
}

/// Runs `runtime` on a new thread until `main` completes. The thread logs to the same `tracing`
/// subscriber as the calling thread.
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

/// Starts the client threads, which exit when the node stops.
fn start_workers(
    source: &HttpSource<'_>,
    threads: &mut Vec<JoinHandle<()>>,
) -> io::Result<Vec<Worker>> {
    let Some(OwnServer { node, config, etcd }) = source.own else { return Ok(Vec::new()) };
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let count = config.http_threads.map_or((cores / 2).clamp(1, THREADS_MAX), NonZero::get);

    let mut workers = Vec::new();
    for _ in 0..count {
        let runtime = new_runtime()?;
        let entered = runtime.enter();
        let serving = Some(Arc::new(etcd.for_this_thread()));
        drop(entered);
        workers.push(Worker { runtime: runtime.handle().clone(), serving });
        let node = node.clone();
        threads.push(run_on_thread(
            "http-clients",
            runtime,
            // `Service::wait` reports why the node stopped.
            async move { _ = node.ended().await },
        )?);
    }
    Ok(workers)
}

/// Starts serving HTTP on `addresses`, using new threads.
///
/// # Errors
///
/// Fails if the operating system cannot provide a thread or a file descriptor.
pub fn serve(addresses: Vec<HttpListeners>, source: &HttpSource<'_>) -> io::Result<StopHandle> {
    serve_on_threads(addresses, source, &mut Vec::new())
}

/// Like [`serve`], but adds each started thread to `threads`, even if a later step fails. The
/// threads exit when the node stops.
///
/// The returned handle starts a graceful shutdown; dropping it does not. If this member is the
/// leader, it first transfers leadership. The server then stops accepting connections, tells
/// connected clients to reconnect elsewhere, and gives calls in progress up to five seconds.
/// Finally, it stops the node.
pub(crate) fn serve_on_threads(
    addresses: Vec<HttpListeners>,
    source: &HttpSource<'_>,
    threads: &mut Vec<JoinHandle<()>>,
) -> io::Result<StopHandle> {
    let workers = start_workers(source, threads)?;
    let etcd = source.own.map(|own| Arc::clone(own.etcd));
    let node = source.own.map(|own| own.node.clone());
    let budget =
        node.as_ref().map_or_else(|| Budget::of_process(None), |node| Arc::clone(node.budget()));
    let app = Arc::new(App::new(source, etcd.clone(), Arc::clone(&budget))?);
    let runtime = new_runtime()?;
    let own = Worker { runtime: runtime.handle().clone(), serving: None };

    let (open, closed) = mpsc::channel(1);
    let mut acceptors = JoinSet::new();
    let entered = runtime.enter();
    for address in addresses {
        let endpoint = Arc::new(Endpoint::new(&app, &address, source.tls.clone()));
        let is_own = workers.is_empty() || address.content() == Content::Health;
        let workers = if is_own { vec![own.clone()] } else { workers.clone() };
        let acceptor =
            Acceptor { endpoint, budget: Arc::clone(&budget), workers, open: open.clone() };
        acceptors.spawn(acceptor.run(address.register()?));
    }
    drop(entered);

    let stop = StopHandle::default();
    let stops_when_removed = source.own.is_some_and(|own| own.config.stops_when_removed);
    let main = run(stop.clone(), stops_when_removed, node.zip(etcd), acceptors, closed);
    threads.push(run_on_thread("http", runtime, main)?);
    Ok(stop)
}

/// Waits for a reason to stop, then shuts the HTTP server down gracefully and stops the node.
async fn run(
    stop: StopHandle,
    stops_when_removed: bool,
    own: Option<(Node<Store>, Arc<Etcd>)>,
    mut acceptors: JoinSet<()>,
    mut closed: mpsc::Receiver<()>,
) {
    let Some((node, etcd)) = own else { return future::pending().await };
    let is_replaced = |phase| phase == Phase::Dismissed(raftwright_protocol::ProblemKind::Replaced);
    tokio::select! {
        () = stop.requested() => {}
        () = etcd.wait_for_phase(|phase| phase == Phase::Removed), if stops_when_removed => {
            // Bitnami's entrypoint script looks for etcd's wording in this line.
            tracing::warn!(
                target: "raft",
                "stopping, because the member has been permanently removed from the cluster; to \
                 add it again, move its data directory aside and use etcdctl member add"
            );
        }
        () = etcd.wait_for_phase(is_replaced), if stops_when_removed => {
            // To etcd, the members that a forced recovery leaves behind are removed members.
            tracing::warn!(
                target: "raft",
                "stopping, because the member has been permanently removed from the cluster by a \
                 forced recovery or a restore; to join the new cluster, move the data directory \
                 aside and use etcdctl member add; if the new cluster was a mistake, stop it and \
                 start this server again"
            );
        }
        _ = node.ended() => return,
    }

    etcd.hand_over().await;
    // Close the listeners first, so that clients that are disconnected below cannot reconnect.
    acceptors.shutdown().await;
    etcd.close();
    // Stop even if some clients have not disconnected in time.
    let _drained = timeout(DRAIN_TIMEOUT, closed.recv()).await;
    node.stop();
}

impl Acceptor {
    async fn run(self, listeners: Vec<Listener>) {
        join_all(listeners.iter().map(|listener| self.accept(listener))).await;
    }

    async fn accept(&self, listener: &Listener) {
        for worker in self.workers.iter().cycle() {
            let socket = match listener.accept().await {
                Ok(socket) => socket,
                Err(error) => {
                    // A client that gives up early is not a problem of this server.
                    if error.kind() != io::ErrorKind::ConnectionAborted {
                        self.endpoint.log_limit.log_refusal("a connection", &error.to_string());
                    }
                    sleep(PAUSE).await;
                    continue;
                }
            };
            let Some(permit) = self.budget.admit(&socket, socket.peer()).await else {
                self.endpoint.log_limit.log_refusal(
                    "a connection",
                    "this process has too few free file descriptors; raise ulimit -n",
                );
                continue;
            };
            let endpoint = Arc::clone(&self.endpoint);
            let serving = worker.serving.clone();
            let open = self.open.clone();
            worker.runtime.spawn(async move {
                connection::serve(socket, permit, endpoint, serving).await;
                drop(open);
            });
        }
    }
}
