//! One member of a test [`Cluster`](super::Cluster).
//!
//! Each release of an application has its own type of state, and therefore of [`Node`]. A member can
//! change its release, so it holds its node as an [`AnyNode`].

use std::any::{Any, type_name};
use std::fmt::Display;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::FreePort;
use crate::faults::Faults;
use crate::{
    Address, Admin, Builder, ClientError, Failure, Node, ServerRole, StateMachine, block_on,
};

/// Timeout for every wait. It is long so that tests do not fail on a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// A member keeps its port and its directory across restarts.
pub(super) struct Member {
    /// What the member runs after its next restart.
    pub(super) release: Release,
    /// Empty for a member that waits to be added.
    pub(super) initial_members: Vec<Address>,
    /// `None` after a crash.
    node: Option<Box<dyn AnyNode>>,
    is_cut_off: bool,
    port: FreePort,
    dir: TempDir,
}

impl Member {
    pub(super) fn new(release: &Release) -> Self {
        let dir = must(tempfile::tempdir(), "cannot create a directory");
        must(fs::create_dir(dir.path().join("own")), "cannot create a directory");
        Self {
            release: release.clone(),
            initial_members: Vec::new(),
            node: None,
            is_cut_off: false,
            port: must(FreePort::new(), "cannot reserve a port"),
            dir,
        }
    }

    pub(super) const fn address(&self) -> &Address {
        self.port.address()
    }

    pub(super) fn node(&self) -> Option<&dyn AnyNode> {
        self.node.as_deref()
    }

    /// Returns the node, unless it is crashed, stopped or partitioned. Panics if the node has
    /// failed.
    pub(super) fn reachable(&self) -> Option<&dyn AnyNode> {
        let node = self.node().filter(|_| !self.is_cut_off)?;
        if node.has_ended() {
            must(node.wait_until_ended(), "a member has failed");
            return None;
        }
        Some(node)
    }

    pub(super) fn crash(&mut self) {
        if let Some(node) = self.node.take() {
            node.begin_crash();
            node.wait_for_threads();
        }
    }

    pub(super) fn restart(&mut self, election_timeout: Duration) {
        self.crash();
        let dir = self.dir.path();
        let builder = crate::node(dir.join("raft"))
            .listen(self.address().clone())
            .cluster(self.initial_members.clone())
            .election_timeout(election_timeout);
        self.node = Some((self.release.start)(builder, &dir.join("own")));
        self.is_cut_off = false;
    }

    pub(super) fn set_cut_off(&mut self, is_cut_off: bool) {
        self.is_cut_off = is_cut_off;
        if let Some(node) = &self.node {
            node.inject(Faults { is_cut_off, ..Faults::default() });
        }
    }
}

/// Starts a node, given its builder and a directory for its other files.
type Start = dyn Fn(Builder, &Path) -> Box<dyn AnyNode> + Send + Sync;

/// A release of the application, with its settings.
#[derive(Clone)]
pub(super) struct Release {
    /// The name of the state's type.
    pub(super) name: &'static str,
    start: Arc<Start>,
}

impl Release {
    pub(super) fn new<M: StateMachine, E: Display>(
        start: impl Fn(Builder, &Path) -> Result<Node<M>, E> + Send + Sync + 'static,
    ) -> Self {
        let start = move |builder, dir: &Path| -> Box<dyn AnyNode> {
            Box::new(must(start(builder, dir), "a member failed to start").with_timeout(TIMEOUT))
        };
        Self { name: type_name::<M>(), start: Arc::new(start) }
    }
}

/// What the cluster needs from a [`Node`] of any release. The methods block.
pub(super) trait AnyNode: Any + Send + Sync {
    fn admin(&self) -> &Admin;
    fn wait_until_ready(&self, timeout: Duration) -> Result<(), ClientError>;
    fn has_ended(&self) -> bool;
    fn wait_until_ended(&self) -> Result<(), Failure>;
    fn begin_crash(&self);
    fn wait_for_threads(&self);
    fn inject(&self, faults: Faults);
    fn skip_time(&self, to: u64) -> Option<u64>;
}

impl dyn AnyNode {
    pub(super) fn downcast<M: StateMachine>(&self) -> Option<&Node<M>> {
        (self as &dyn Any).downcast_ref()
    }

    pub(super) fn has_role(&self, role: ServerRole) -> bool {
        self.admin().status().wait().is_ok_and(|status| status.role == role)
    }
}

impl<M: StateMachine> AnyNode for Node<M> {
    fn admin(&self) -> &Admin {
        self
    }

    fn wait_until_ready(&self, timeout: Duration) -> Result<(), ClientError> {
        block_on(self.with_timeout(timeout).ready())
    }

    fn has_ended(&self) -> bool {
        Self::has_ended(self)
    }

    fn wait_until_ended(&self) -> Result<(), Failure> {
        block_on(self.ended())
    }

    fn begin_crash(&self) {
        self.crash();
    }

    fn wait_for_threads(&self) {
        block_on(self.threads_ended());
    }

    fn inject(&self, faults: Faults) {
        self.set_faults(faults);
        // The node handles requests in order, so the faults are in effect once it responds. An error
        // only means that the node has stopped, which does not matter here.
        let _status = self.status().wait();
    }

    fn skip_time(&self, to: u64) -> Option<u64> {
        block_on(self.skip_time_to(to))
    }
}

/// Unwraps `result`, or panics with `problem` and the error.
pub(super) fn must<T>(result: Result<T, impl Display>, problem: &str) -> T {
    result.unwrap_or_else(|error| panic!("{problem}: {error}"))
}
