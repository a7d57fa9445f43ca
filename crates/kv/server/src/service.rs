//! The handle to a running server, and the hooks and stop handle that control it.

use std::io;
use std::thread::JoinHandle;

use axum::Router;
use raftwright::internal::Lines;
use raftwright::{Node, block_on};
use raftwright_store::Store;
use tokio::sync::watch;

use crate::http::HttpSource;
use crate::{Config, Error, startup};

/// A running etcd-compatible server. Dropping it stops the server, like [`Service::stop`].
///
/// Starting, stopping, waiting for and dropping a service all block the calling thread. In async
/// code, do them inside `spawn_blocking`.
#[derive(Debug)]
#[must_use = "dropping a service stops it"]
pub struct Service {
    running: Running,
    stop: StopHandle,
}

/// Optional callbacks and handles with which an application extends a service. Plain settings are
/// in [`Config`]. The default adds nothing.
#[derive(Default)]
pub struct Hooks {
    /// Lets another thread stop the service, even during startup. Clone the handle before passing
    /// the hooks in.
    pub stop: StopHandle,
    /// Receives the output of `print` and `count` messages. If this is `None`, the output is
    /// discarded.
    pub lines: Option<Lines>,
    /// Creates additional HTTP routes for the client addresses. Only administrators may use them.
    pub routes: Option<Routes>,
    /// Called once the node is running, before the service starts serving HTTP.
    pub on_node_start: Option<OnNodeStart>,
}

/// The callback type of [`Hooks::routes`].
pub type Routes = Box<dyn FnOnce(&HttpSource<'_>) -> io::Result<Router> + Send>;

/// The callback type of [`Hooks::on_node_start`].
pub type OnNodeStart = Box<dyn FnOnce(&Node<Store>) + Send>;

/// A handle for stopping a service from any thread.
///
/// All clones share one stop request, which cannot be withdrawn. Use a new handle each time you
/// start a service.
#[derive(Clone, Debug, Default)]
pub struct StopHandle(watch::Sender<bool>);

/// A service's node and its supporting threads. Dropping this value stops the node and waits for
/// all threads to exit.
#[derive(Debug)]
pub(crate) struct Running {
    node: Node<Store>,
    /// These threads exit once the node has stopped.
    pub(crate) threads: Vec<JoinHandle<()>>,
}

impl Service {
    /// Starts a server and returns once it is listening. The cluster may not have a leader yet; use
    /// [`Node::ready`] to wait for one.
    ///
    /// In two cases, startup waits for other servers without a timeout: when it imports etcd's data
    /// directory, and on the first startup with a [join token](Config::join). Use
    /// [`Self::start_with`] and [`Hooks::stop`] if you need to cancel that wait.
    ///
    /// # Errors
    /// See [`Error`]. After an error, no threads are left running, no ports are open, and the data
    /// directory is not locked.
    pub fn start(config: Config) -> Result<Self, Error> {
        Self::start_with(config, Hooks::default())
    }

    /// Like [`Self::start`], but with [`Hooks`].
    ///
    /// # Errors
    /// Fails like [`Self::start`]. Also returns [`Error::Stopped`] if [`Hooks::stop`] was triggered
    /// before the node started.
    pub fn start_with(config: Config, hooks: Hooks) -> Result<Self, Error> {
        let stop = hooks.stop.clone();
        Ok(Self { running: startup::start(config, hooks)?, stop })
    }

    /// Returns this server's node, for example to read its status or to change the cluster's
    /// membership.
    #[must_use]
    pub const fn node(&self) -> &Node<Store> {
        &self.running.node
    }

    /// Returns a handle with which another thread can stop the service, for example while the
    /// current thread is blocked in [`Self::wait`].
    #[must_use]
    pub fn stop_handle(&self) -> StopHandle {
        self.stop.clone()
    }

    /// Stops the server gracefully and [waits](Self::wait) until it has shut down.
    ///
    /// If the server is the leader, it first transfers leadership. It then stops accepting
    /// connections and gives calls in progress up to five seconds to finish.
    ///
    /// # Errors
    /// Fails like [`Self::wait`].
    pub fn stop(self) -> Result<(), Error> {
        self.stop.stop();
        self.wait()
    }

    /// Blocks until the server has shut down, whether on request, because of a failure, or after
    /// its [removal](Config::stops_when_removed) from the cluster.
    ///
    /// When this returns, the server's ports are free and its data directory is unlocked, so it can
    /// be started again.
    ///
    /// # Errors
    /// Returns [`Error::Node`] if the server stopped because of a failure, such as a disk error.
    pub fn wait(self) -> Result<(), Error> {
        // Dropping `self` afterwards waits for the remaining threads.
        block_on(self.node().ended()).map_err(Error::Node)
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        if !self.node().has_ended() {
            self.stop.stop();
            if let Err(failure) = block_on(self.node().ended()) {
                tracing::error!(target: "raft", "{failure}");
            }
        }
    }
}

impl StopHandle {
    /// Asks the service to stop and returns immediately.
    ///
    /// If the service is still starting, it cancels startup the next time it waits for another
    /// server, or before it starts the node. A step that only reads or writes files runs to
    /// completion first.
    pub fn stop(&self) {
        self.0.send_replace(true);
    }

    pub(crate) fn is_requested(&self) -> bool {
        *self.0.borrow()
    }

    pub(crate) async fn requested(&self) {
        // This cannot fail, because `self` keeps a sender alive.
        let _requested = self.0.subscribe().wait_for(|is_requested| *is_requested).await.is_ok();
    }
}

impl Running {
    pub(crate) const fn new(node: Node<Store>) -> Self {
        Self { node, threads: Vec::new() }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The node is still running here only if startup failed. Ignore the result, because startup
        // reports its own error.
        let _ended = block_on(self.node.shutdown());
        for thread in self.threads.drain(..) {
            // If a thread panicked, it has already reported the panic.
            let _ended = thread.join();
        }
    }
}
