//! A running server, and the ways to stop it.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use axum::Router;
use raftwright::state_machine::Lines;
use raftwright::{Node, block_on};
use raftwright_etcd::top::Collector;
use raftwright_store::Store;
use tokio::sync::watch;

use crate::http::HttpSource;
use crate::{Config, Error, startup};

/// A running etcd-compatible server. Dropping it stops the server, as [`Service::stop`] does.
///
/// Its methods and its drop block the calling thread. In async code, call them inside `spawn_blocking`.
#[derive(Debug)]
#[must_use = "dropping a service stops it"]
pub struct Service {
    running: Running,
    stop: StopHandle,
}

/// What a program can add to a service, beyond the data in its [`Config`]. By default nothing is added.
#[derive(Default)]
pub struct Hooks {
    /// Lets another thread stop the service, also while it starts. Keep a clone.
    pub stop: StopHandle,
    /// Receives the output of the messages `print` and `count`. Without it, that output is discarded.
    pub lines: Option<Lines>,
    /// Creates more HTTP routes for the client addresses. Only administrators may use them.
    pub routes: Option<Routes>,
    /// Is called once the node runs, before the service answers HTTP.
    pub on_node_start: Option<OnNodeStart>,
}

/// Function for [`Hooks::routes`].
pub type Routes = Box<dyn FnOnce(&HttpSource<'_>) -> io::Result<Router> + Send>;

/// Function for [`Hooks::on_node_start`].
pub type OnNodeStart = Box<dyn FnOnce(&Node<Store>) + Send>;

/// Asks a service to stop, from any thread. Clones share the request, which cannot be taken back: use a new handle for
/// each start.
#[derive(Clone, Debug, Default)]
pub struct StopHandle(watch::Sender<bool>);

/// The node of a service, and the threads around it. Dropping this stops the node, and waits until all have ended.
#[derive(Debug)]
pub(crate) struct Running {
    node: Node<Store>,
    pub(crate) collector: Option<Arc<Collector>>,
    /// Each of these ends after the node and the collector.
    pub(crate) threads: Vec<JoinHandle<()>>,
}

impl Service {
    /// Starts a server, and returns once it listens. It may have no leader yet: [`Node::ready`] waits for one.
    ///
    /// Two kinds of start wait for other servers without a time limit: the import of etcd's data directory, and the first
    /// start with a [join token](Config::join). To be able to give up, use [`Self::start_with`].
    ///
    /// # Errors
    /// See [`Error`]. After an error no thread runs, no port is open, and the data directory is not locked.
    pub fn start(config: Config) -> Result<Self, Error> {
        Self::start_with(config, Hooks::default())
    }

    /// Like [`Self::start`], with hooks.
    ///
    /// # Errors
    /// The same as for [`Self::start`]; [`Error::Stopped`] if [`Hooks::stop`] was used before the node started.
    pub fn start_with(config: Config, hooks: Hooks) -> Result<Self, Error> {
        let stop = hooks.stop.clone();
        Ok(Self { running: startup::start(config, hooks)?, stop })
    }

    /// Returns the node of this server, for example to read its status or to change the members.
    #[must_use]
    pub const fn node(&self) -> &Node<Store> {
        &self.running.node
    }

    /// Returns a handle with which another thread can stop this service while this one is in [`Self::wait`].
    #[must_use]
    pub fn stop_handle(&self) -> StopHandle {
        self.stop.clone()
    }

    /// Stops the server, and [waits](Self::wait) until it has ended. A leader first hands over its role. New connections
    /// are refused, and calls in progress get up to five seconds.
    ///
    /// # Errors
    /// The same as for [`Self::wait`].
    pub fn stop(self) -> Result<(), Error> {
        self.stop.stop();
        self.wait()
    }

    /// Waits until the server has ended: on request, by a failure, or after its [removal](Config::stops_when_removed). Then
    /// its ports are free and its data directory is unlocked, so it can be started again.
    ///
    /// # Errors
    /// [`Error::Node`] if a failure has ended the server, for example that of its disk.
    pub fn wait(self) -> Result<(), Error> {
        // The drop of `self` waits for the threads.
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
    /// Asks the service to stop, and returns at once. A start gives up at its next wait for another server, or before it
    /// starts the node; it first finishes a step that only reads or writes files.
    pub fn stop(&self) {
        self.0.send_replace(true);
    }

    pub(crate) fn is_requested(&self) -> bool {
        *self.0.borrow()
    }

    pub(crate) async fn requested(&self) {
        // This cannot fail, because `self` is a sender.
        let _requested = self.0.subscribe().wait_for(|is_requested| *is_requested).await.is_ok();
    }
}

impl Running {
    pub(crate) const fn new(node: Node<Store>) -> Self {
        Self { node, collector: None, threads: Vec::new() }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The node still runs only after a failed start, which has an error of its own to report.
        let _ended = block_on(self.node.shutdown());
        if let Some(collector) = &self.collector {
            collector.stop();
        }
        for thread in self.threads.drain(..) {
            // A panic was reported by the thread itself.
            let _ended = thread.join();
        }
    }
}
