//! [`Cluster`], which runs real nodes inside a test process and injects crashes and partitions.

use std::fmt::{self, Display};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use socket2::{Domain, Socket, Type};
use tempfile::TempDir;

use crate::clients::admin::timeout_ms;
use crate::faults::Faults;
use crate::{Address, Builder, DiskStateMachine, Node, ServerRole, State, StateMachine, block_on};

/// Timeout for every wait. It is long so that tests do not fail on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// If you change this value, update the documentation of [`Cluster::start_with`].
const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Starts a member, given its builder and a directory for its other files.
type Start<M> = dyn Fn(Builder, &Path) -> Result<Node<M>, String> + Send + Sync;

/// A test cluster of real nodes in the current process.
///
/// The nodes listen on free loopback ports and use temporary directories. Members are numbered from
/// zero. Dropping the cluster crashes all of them.
///
/// The methods block the calling thread. You can still call them from async tests, because the
/// nodes run on their own threads.
///
/// # Panics
/// Every method panics if it cannot finish within a minute, or if the member number is out of
/// range.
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
    /// Starts three members, and waits until they are ready. Name the type of the state, as in
    /// `Cluster::<Counter>::start()`.
    #[must_use]
    pub fn start() -> Self
    where
        M: State,
    {
        Self::start_with(3, |builder, _| builder.start())
    }

    /// Like [`Self::start`], for a state machine that keeps its state in a database. `open`
    /// receives the directory for the member's database, which stays the same across restarts.
    pub fn start_on_disk(open: impl Fn(&Path) -> io::Result<M> + Send + Sync + 'static) -> Self
    where
        M: DiskStateMachine,
    {
        Self::start_with(3, move |builder, dir| {
            builder.start_on_disk(open(dir)?).map_err(io::Error::other)
        })
    }

    /// Starts `members` nodes with custom settings, and waits until they are ready.
    ///
    /// `start` is called every time a member starts or restarts. It receives a builder and a
    /// directory for the member's other files. The builder already has the data directory, the
    /// addresses and an election timeout of 500 ms.
    pub fn start_with<E: Display>(
        members: usize,
        start: impl Fn(Builder, &Path) -> Result<Node<M>, E> + Send + Sync + 'static,
    ) -> Self {
        let members =
            (0..members).map(|_| must(Member::new(), "cannot create a port or a directory"));
        let start = move |builder, dir: &Path| start(builder, dir).map_err(|why| why.to_string());
        let mut cluster = Self { members: members.collect(), start: Box::new(start) };
        for member in 0..cluster.members.len() {
            cluster.restart(member);
        }
        cluster.catch_up();
        cluster
    }

    /// Returns a member's node, whose operations have a timeout of one minute.
    ///
    /// # Panics
    /// Panics if the member has crashed and has not been restarted.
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

    /// Waits until there is a leader that a majority follows, and returns its member number. On a
    /// busy machine, the leader can change again at any time.
    #[must_use]
    pub fn leader(&self) -> usize {
        // A leader that has lost its quorum keeps its role for a while, so call `ready` to have a
        // majority confirm it. The timeout is short because another member may become the leader in
        // the meantime.
        let leads = |node: &Node<M>| {
            node.status().wait().is_ok_and(|status| status.role == ServerRole::Leader)
                && block_on(node.with_timeout(4 * ELECTION_TIMEOUT).ready()).is_ok()
        };
        wait_for("no leader has a quorum", || {
            self.members.iter().position(|member| member.reachable().is_some_and(leads))
        })
    }

    /// Stops a member as if its process had been killed. The member does not transfer leadership,
    /// respond to pending requests, or commit its database.
    ///
    /// Because a thread cannot be killed, this method waits for any command or read that is
    /// currently running.
    pub fn crash(&mut self, member: usize) {
        if let Some(node) = self.members[member].node.take() {
            node.crash();
            block_on(node.threads_ended());
        }
    }

    /// Restarts a member with its existing data, and heals its partition. If the member is still
    /// running, it is crashed first.
    ///
    /// Existing handles still refer to the old node. Call [`Self::node`] to get the new one.
    pub fn restart(&mut self, member: usize) {
        self.crash(member);
        let dir = self.members[member].dir.path();
        let builder = crate::node(dir.join("raft"))
            .listen(self.address(member).clone())
            .cluster(self.members.iter().map(|member| member.port.address().clone()))
            .election_timeout(ELECTION_TIMEOUT);
        let node = must((self.start)(builder, &dir.join("own")), "a member failed to start");
        self.members[member].node = Some(node.with_timeout(TIMEOUT));
        self.members[member].is_cut_off = false;
    }

    /// Partitions a member from all other members until [`Self::heal`] is called. The test and
    /// other clients can still reach the member.
    pub fn partition(&mut self, member: usize) {
        self.members[member].set_cut_off(true);
    }

    /// Heals all partitions.
    pub fn heal(&mut self) {
        for member in &mut self.members {
            member.set_cut_off(false);
        }
    }

    /// Advances the cluster time to `by` after the time of the last applied entry.
    ///
    /// Returns when every member that is running and not partitioned has applied the new time. If a
    /// wake becomes due, each of those members calls [`StateMachine::wake`] once. Election timeouts
    /// and operation timeouts are not affected.
    ///
    /// The cluster time also keeps advancing with real time. If a deadline in your state must not
    /// expire before this call, set it minutes or hours ahead.
    pub fn advance_time(&self, by: Duration) {
        let skip_to = |time| block_on(self.node(self.leader()).skip_time_to(time));
        // The cluster time never goes back, so skipping to zero just reads it.
        let time = wait_for("the leader has stopped", || skip_to(0)).saturating_add(timeout_ms(by));
        // Retry until an entry with the new time is applied, because a leader change can discard
        // the entry.
        wait_for("the cluster time did not advance", || {
            skip_to(time).filter(|applied| *applied >= time)
        });
        self.catch_up();
    }

    /// Waits until all reachable members have applied all committed entries.
    fn catch_up(&self) {
        let members = self.members.iter().filter_map(Member::reachable);
        let is_removed = |node: &&Node<M>| {
            node.status().wait().is_ok_and(|status| status.role == ServerRole::Removed)
        };
        // A removed member receives no more entries, so it would never become ready.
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

    /// Returns the node, unless it is crashed, stopped or partitioned. Panics if the node has
    /// failed.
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
            // The node handles requests in order, so the faults are in effect once it responds. An
            // error only means that the node has stopped, which does not matter here.
            let _status = node.status().wait();
        }
    }
}

impl<M: StateMachine> Drop for Cluster<M> {
    fn drop(&mut self) {
        for node in self.nodes() {
            node.crash();
        }
        // Unlike `crash`, do not wait for the state machines. After a test failure, one of them may
        // be blocked forever.
        for node in self.nodes() {
            let _result = block_on(node.ended());
        }
    }
}

impl<M: StateMachine> fmt::Debug for Cluster<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.members.iter().map(|member| member.port.address())).finish()
    }
}

/// A reserved TCP port on 127.0.0.1.
///
/// Until this value is dropped, the operating system does not hand the port to sockets that ask for
/// any free port, even while nothing listens on it. Nodes can still listen on the port, and so can
/// the `TcpListener`s of the standard library and tokio.
#[derive(Debug)]
pub struct FreePort {
    address: Address,
    /// The socket that holds the reservation. It is bound to the wildcard address and never
    /// listens, so both Linux and macOS allow a listener with `SO_REUSEADDR` to bind the same port.
    _bound: Socket,
}

impl FreePort {
    /// Reserves a port. Also [raises the process's limit](crate::raise_open_files_limit) on
    /// open files.
    ///
    /// # Errors
    /// Fails if no port or no file descriptor is available.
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

    /// Returns the loopback address with the reserved port.
    #[must_use]
    pub const fn address(&self) -> &Address {
        &self.address
    }
}

/// Unwraps `result`, or panics with `problem` and the error.
fn must<T>(result: Result<T, impl Display>, problem: &str) -> T {
    result.unwrap_or_else(|error| panic!("{problem}: {error}"))
}

/// Calls `poll` until it returns a value. Panics with `problem` after [`TIMEOUT`].
fn wait_for<T>(problem: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let until = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(Instant::now() < until, "timed out after {} s: {problem}", TIMEOUT.as_secs());
        thread::sleep(POLL_INTERVAL);
    }
}
