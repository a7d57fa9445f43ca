//! A cluster of real nodes in the process of a test.

use std::fmt::{self, Display};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use socket2::{Domain, Socket, Type};
use tempfile::TempDir;

use crate::clients::admin::timeout_ms;
use crate::frontend::Frontend;
use crate::{Address, Builder, DiskStateMachine, Faults, Node, ServerRole, StateMachine, block_on};

/// Limit for each wait. It is long, so that a test does not fail because the machine is busy.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The documentation of [`Cluster::start_with`] states this value.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Starts a member from its builder and the directory for its other files.
type Start<M> = dyn Fn(Builder, &Path) -> Result<Node<M>, String> + Send + Sync;

/// Real nodes on free ports of this machine, with temporary directories. The members are numbered from zero. Dropping
/// the cluster crashes all of them.
///
/// The methods block their thread. They may be called in async tests too, because the nodes have their own threads.
///
/// # Panics
/// Each method panics if it cannot do its work within a minute, or if there is no member of the given number.
pub struct Cluster<M: StateMachine> {
    members: Vec<Member<M>>,
    start: Box<Start<M>>,
}

/// A member keeps its port and its directory across restarts.
struct Member<M> {
    /// `None` after a crash.
    node: Option<Node<M>>,
    is_cut_off: bool,
    port: FreePort,
    dir: TempDir,
}

impl<M: StateMachine> Cluster<M> {
    /// Starts three members, and waits until they are ready. `create` returns an empty state machine, as for
    /// [`Builder::start`].
    pub fn start(create: impl Fn() -> M + Send + Sync + 'static) -> Self {
        let create = Arc::new(create);
        Self::start_with(3, move |builder, _| {
            let create = Arc::clone(&create);
            builder.start(move || create())
        })
    }

    /// Like [`Self::start`], for a state on disk. `open` gets a directory for the member's database, which is the
    /// same after a restart.
    pub fn start_on_disk(open: impl Fn(&Path) -> io::Result<M> + Send + Sync + 'static) -> Self
    where
        M: DiskStateMachine,
    {
        Self::start_with(3, move |builder, dir| {
            builder.start_on_disk(open(dir)?).map_err(io::Error::other)
        })
    }

    /// Starts `members` nodes with your own settings, and waits until they are ready. `start` is called for each
    /// start of a member. It gets a builder with the data directory, the addresses and an election timeout of half a
    /// second, and a directory for the member's other files.
    pub fn start_with<E: Display>(
        members: usize,
        start: impl Fn(Builder, &Path) -> Result<Node<M>, E> + Send + Sync + 'static,
    ) -> Self {
        let members = (0..members).map(|_| must(Member::new(), "a port or a directory is missing"));
        let start = move |builder, dir: &Path| start(builder, dir).map_err(|why| why.to_string());
        let mut cluster = Self { members: members.collect(), start: Box::new(start) };
        for member in 0..cluster.members.len() {
            cluster.restart(member);
        }
        cluster.catch_up();
        cluster
    }

    /// Returns the node of a member, whose operations have a time limit of a minute. Panics if it has crashed.
    #[must_use]
    pub fn node(&self, member: usize) -> &Node<M> {
        let node = self.members[member].node.as_ref();
        node.unwrap_or_else(|| panic!("member {member} has crashed: restart it first"))
    }

    /// Returns the nodes of all members that have not crashed.
    pub fn nodes(&self) -> impl Iterator<Item = &Node<M>> {
        self.members.iter().filter_map(|member| member.node.as_ref())
    }

    /// Returns the address of a member.
    #[must_use]
    pub fn address(&self, member: usize) -> &Address {
        self.members[member].port.address()
    }

    /// Waits until a member leads a majority, and returns its number. On a busy machine, the leader can change at
    /// any time.
    #[must_use]
    pub fn leader(&self) -> usize {
        // A leader that has lost its majority keeps its role for a while, so `ready` has a majority confirm it. The
        // timeout is short, because another member may be the leader by then.
        let leads = |node: &Node<M>| {
            node.status().wait().is_ok_and(|status| status.role == ServerRole::Leader)
                && block_on(node.with_timeout(4 * ELECTION_TIMEOUT).ready()).is_ok()
        };
        wait_for("no member leads a majority", || {
            self.members.iter().position(|member| member.reachable().is_some_and(leads))
        })
    }

    /// Ends a member like a killed process: it does not transfer leadership, answer requests, or commit its database.
    /// This method waits for a command or a read that is running, because a thread cannot be killed.
    pub fn crash(&mut self, member: usize) {
        if let Some(node) = self.members[member].node.take() {
            node.crash();
            block_on(node.threads_ended());
        }
    }

    /// Starts a member again with its data, and ends its partition. If it still runs, it is crashed first. Existing
    /// handles refer to the node that has ended: call [`Self::node`] for a new one.
    pub fn restart(&mut self, member: usize) {
        self.crash(member);
        let dir = self.members[member].dir.path();
        let builder = crate::node(dir.join("raft"))
            .listen(self.address(member).clone())
            .cluster(self.members.iter().map(|member| member.port.address().clone()))
            .election_timeout(ELECTION_TIMEOUT);
        let node = must((self.start)(builder, &dir.join("own")), "a member does not start");
        self.members[member].node = Some(node.with_timeout(TIMEOUT));
        self.members[member].is_cut_off = false;
    }

    /// Cuts a member off from all others, until [`Self::heal`]. The test and other clients still reach it.
    pub fn partition(&mut self, member: usize) {
        self.members[member].set_cut_off(true);
    }

    /// Ends all partitions.
    pub fn heal(&mut self) {
        for member in &mut self.members {
            member.set_cut_off(false);
        }
    }

    /// Advances the cluster time to that of the last applied entry plus `by`. Returns when all members that run and are
    /// not cut off have applied that time. Each calls [`StateMachine::wake`] once, if a wake is due.
    ///
    /// The cluster time also advances with real time. If a deadline in your state must not pass before this call, set
    /// it minutes or hours ahead.
    /// Election timeouts and the time limits of operations are not affected.
    pub fn advance_time(&self, by: Duration) {
        let skip_to = |time| block_on(self.node(self.leader()).skip_time_to(time));
        // The time never goes back, so a skip to zero only reads it.
        let time = wait_for("the leader has ended", || skip_to(0)).saturating_add(timeout_ms(by));
        // Ask until the entry with that time is applied: a change of the leader can discard it.
        wait_for("the time does not advance", || skip_to(time).filter(|applied| *applied >= time));
        self.catch_up();
    }

    /// Waits until the members that can be reached have applied all committed entries.
    fn catch_up(&self) {
        let members = self.members.iter().filter_map(Member::reachable);
        let is_removed = |node: &&Node<M>| {
            node.status().wait().is_ok_and(|status| status.role == ServerRole::Removed)
        };
        // A removed member gets no more entries, so it would never be ready.
        for node in members.filter(|node| !is_removed(node)) {
            must(block_on(node.ready()), "a member is not ready");
        }
    }
}

impl<M: StateMachine> Member<M> {
    fn new() -> io::Result<Self> {
        let dir = tempfile::tempdir()?;
        fs::create_dir(dir.path().join("own"))?;
        Ok(Self { node: None, is_cut_off: false, port: FreePort::new()?, dir })
    }

    /// Returns the node, unless it has crashed, was stopped, or is cut off. Panics if it has failed.
    fn reachable(&self) -> Option<&Node<M>> {
        let node = self.node.as_ref().filter(|_| !self.is_cut_off)?;
        if node.has_ended() {
            must(block_on(node.ended()), "a member has failed");
            return None;
        }
        Some(node)
    }

    fn set_cut_off(&mut self, is_cut_off: bool) {
        self.is_cut_off = is_cut_off;
        if let Some(node) = &self.node {
            node.set_faults(Faults { is_cut_off, ..Faults::default() });
            // The node handles requests in order, so it has set the faults when it answers. If it has ended, the error
            // does not matter.
            let _status = node.status().wait();
        }
    }
}

impl<M: StateMachine> Drop for Cluster<M> {
    fn drop(&mut self) {
        self.nodes().for_each(Node::crash);
        // Unlike `crash`, do not wait for the state machines. After a failed test, one may be blocked for ever.
        self.nodes().for_each(|node| drop(block_on(node.ended())));
    }
}

impl<M: StateMachine> fmt::Debug for Cluster<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.members.iter().map(|member| member.port.address())).finish()
    }
}

/// A reserved port of 127.0.0.1. Until this value is dropped, the system does not assign it to a socket that asks for
/// any free port, even while nothing listens there. Nodes and the `TcpListener`s of the standard library and of tokio
/// can listen at it.
#[derive(Debug)]
pub struct FreePort {
    address: Address,
    /// Holds the reservation. It never listens, and has the wildcard address. So both Linux and macOS let a listener
    /// with `SO_REUSEADDR` bind the same port.
    _bound: Socket,
}

impl FreePort {
    /// Reserves a port, and [raises the limit](crate::budget::raise_open_files_limit) on open files.
    ///
    /// # Errors
    /// The system has no free port or no free file descriptor.
    pub fn new() -> io::Result<Self> {
        // Tests run many nodes in one process, and each needs a port.
        crate::budget::raise_open_files_limit();
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)).into())?;
        let bound = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
        let bound = SocketAddr::from((Ipv4Addr::LOCALHOST, bound.port()));
        Ok(Self { address: crate::net::dial::parse(&bound.to_string())?, _bound: socket })
    }

    /// Returns the address with the port.
    #[must_use]
    pub const fn address(&self) -> &Address {
        &self.address
    }
}

/// Returns the value, or fails the test.
fn must<T>(result: Result<T, impl Display>, problem: &str) -> T {
    result.unwrap_or_else(|error| panic!("{problem}: {error}"))
}

/// Calls `poll` until it returns a value, or fails the test.
fn wait_for<T>(problem: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let until = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(Instant::now() < until, "{problem}, after {} s", TIMEOUT.as_secs());
        thread::sleep(POLL_INTERVAL);
    }
}
