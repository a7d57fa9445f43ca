//! [`Cluster`], which runs real nodes inside a test process and injects crashes and partitions.

use std::any::type_name;
use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{io, thread};

use super::member::{AnyNode, Member, Release, TIMEOUT, must};
use crate::client::Changed;
use crate::clients::admin::timeout_ms;
use crate::{Address, Builder, DiskStateMachine, Node, ServerRole, State, StateMachine};

/// If you change this value, update the documentation of [`Cluster::start_with`].
const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A test cluster of real nodes in the current process.
///
/// The nodes listen on free loopback ports and use temporary directories. Members are numbered from
/// zero. Dropping the cluster crashes all of them.
///
/// The methods block the calling thread. You can still call them from async tests, because the
/// nodes run on their own threads.
///
/// Members can run different releases of your application. `M` is the release with which the cluster
/// starts:
///
/// ```
/// # use raftwright::State;
/// # use raftwright::testing::Cluster;
/// # fn upgrade<Old: State, New: State>() {
/// let mut cluster = Cluster::<Old>::start();
/// cluster.restart_as::<New>(0);
/// cluster.roll_back(0);
/// for member in 0..3 {
///     cluster.restart_as::<New>(member);
/// }
/// cluster.finish_upgrade();
/// let added = cluster.add_member_as::<New>();
/// let node = cluster.node_as::<New>(added);
/// # }
/// ```
///
/// # Panics
/// Every method panics if it cannot finish within a minute, or if the member number is out of
/// range. The methods that start another release panic if its [`NAME`](State::NAME) differs.
pub struct Cluster<M: StateMachine> {
    members: Vec<Member>,
    first_release: Release,
    state: PhantomData<fn() -> M>,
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
        let first_release = Release::new(start);
        let mut members: Vec<_> = (0..members).map(|_| Member::new(&first_release)).collect();
        let addresses: Vec<_> = members.iter().map(|member| member.address().clone()).collect();
        for member in &mut members {
            member.initial_members.clone_from(&addresses);
        }
        let mut cluster = Self { members, first_release, state: PhantomData };
        for member in 0..cluster.members.len() {
            cluster.restart(member);
        }
        cluster.catch_up();
        cluster
    }

    /// Returns a member's node, whose operations have a timeout of one minute.
    ///
    /// # Panics
    /// Panics if the member has crashed and has not been restarted, or runs another release.
    #[must_use]
    pub fn node(&self, member: usize) -> &Node<M> {
        self.node_as(member)
    }

    /// Like [`Self::node`], for a member that runs the release `N`.
    ///
    /// # Panics
    /// Panics if the member has crashed and has not been restarted, or does not run `N`.
    #[must_use]
    pub fn node_as<N: StateMachine>(&self, member: usize) -> &Node<N> {
        self.running(member).downcast().unwrap_or_else(|| {
            let (runs, wanted) = (self.members[member].release.name, type_name::<N>());
            panic!("member {member} runs {runs}, not {wanted}: call `node_as` with that type")
        })
    }

    /// Returns the nodes of all members that have not crashed and run the release `M`.
    pub fn nodes(&self) -> impl Iterator<Item = &Node<M>> {
        self.members.iter().filter_map(|member| member.node()?.downcast())
    }

    /// Returns the address of a member.
    #[must_use]
    pub fn address(&self, member: usize) -> &Address {
        self.members[member].address()
    }

    /// Waits until there is a leader that a majority follows, and returns its member number. On a
    /// busy machine, the leader can change again at any time.
    #[must_use]
    pub fn leader(&self) -> usize {
        // A leader that has lost its quorum keeps its role for a while, so call `ready` to have a
        // majority confirm it. The timeout is short because another member may become the leader in
        // the meantime.
        let leads = |node: &dyn AnyNode| {
            node.has_role(ServerRole::Leader) && node.wait_until_ready(4 * ELECTION_TIMEOUT).is_ok()
        };
        wait_for(|| {
            let leader = self.members.iter().position(|it| it.reachable().is_some_and(leads));
            leader.ok_or("no leader has a quorum")
        })
    }

    /// Stops a member as if its process had been killed. The member does not transfer leadership,
    /// respond to pending requests, or commit its database.
    ///
    /// Because a thread cannot be killed, this method waits for any command or read that is
    /// currently running.
    pub fn crash(&mut self, member: usize) {
        self.members[member].crash();
    }

    /// Restarts a member with its existing data and the release that it last ran, and heals its
    /// partition. If the member is still running, it is crashed first. For a graceful restart, call
    /// [`Node::shutdown`] before this method.
    ///
    /// Existing handles still refer to the old node. Call [`Self::node`] to get the new one.
    pub fn restart(&mut self, member: usize) {
        self.members[member].restart(ELECTION_TIMEOUT);
    }

    /// Like [`Self::restart`], but the member runs the release `N` from now on. Call
    /// [`Self::node_as`] to get its node.
    ///
    /// The settings from [`Self::start_with`] do not apply to `N`. If you need them, call
    /// [`Self::restart_with`].
    pub fn restart_as<N: State>(&mut self, member: usize) {
        self.restart_with(member, |builder, _| builder.start::<N>());
    }

    /// Like [`Self::restart_as`], with custom settings or a database. `start` is the same as for
    /// [`Self::start_with`].
    pub fn restart_with<N: StateMachine, E: Display>(
        &mut self,
        member: usize,
        start: impl Fn(Builder, &Path) -> Result<Node<N>, E> + Send + Sync + 'static,
    ) {
        self.members[member].release = Self::other_release(start);
        self.restart(member);
    }

    /// Like [`Self::restart`], but the member returns to the release and the settings with which the
    /// cluster was started.
    pub fn roll_back(&mut self, member: usize) {
        self.members[member].release = self.first_release.clone();
        self.restart(member);
    }

    /// Calls [`Admin::finish_upgrade`](crate::Admin::finish_upgrade) until the leader is connected to
    /// all members, which must run the new release. Returns the agreed commands version.
    pub fn finish_upgrade(&self) -> u32 {
        let version = wait_for(|| self.running(self.leader()).admin().finish_upgrade().wait());
        self.catch_up();
        version
    }

    /// Starts a new member with the release and the settings with which the cluster was started, and
    /// waits until it is a voter. Returns its member number.
    pub fn add_member(&mut self) -> usize {
        self.add(&self.first_release.clone())
    }

    /// Like [`Self::add_member`], but the member runs the release `N`, as after [`Self::restart_as`].
    pub fn add_member_as<N: State>(&mut self) -> usize {
        self.add_member_with(|builder, _| builder.start::<N>())
    }

    /// Like [`Self::add_member_as`], with custom settings or a database. `start` is the same as for
    /// [`Self::start_with`].
    pub fn add_member_with<N: StateMachine, E: Display>(
        &mut self,
        start: impl Fn(Builder, &Path) -> Result<Node<N>, E> + Send + Sync + 'static,
    ) -> usize {
        self.add(&Self::other_release(start))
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
        let skip_to = |time| self.running(self.leader()).skip_time(time);
        // The cluster time never goes back, so skipping to zero just reads it.
        let now = wait_for(|| skip_to(0).ok_or("the leader has stopped"));
        let time = now.saturating_add(timeout_ms(by));
        // Retry until an entry with the new time is applied, because a leader change can discard
        // the entry.
        wait_for(|| {
            let applied = skip_to(time).filter(|applied| *applied >= time);
            applied.ok_or("the cluster time did not advance")
        });
        self.catch_up();
    }

    fn other_release<N: StateMachine, E: Display>(
        start: impl Fn(Builder, &Path) -> Result<Node<N>, E> + Send + Sync + 'static,
    ) -> Release {
        assert_eq!(M::NAME, N::NAME, "all releases must have the same NAME");
        Release::new(start)
    }

    fn add(&mut self, release: &Release) -> usize {
        let member = self.members.len();
        self.members.push(Member::new(release));
        self.restart(member);
        // Retry, because the leader can change, and accepts only one membership change at a time.
        wait_for(|| {
            match self.running(self.leader()).admin().add_member(self.address(member)).wait() {
                Ok(Changed::Added { .. } | Changed::AlreadyMember { .. }) => Ok(()),
                Ok(undone) => Err(format!("cannot add member {member}: {undone}")),
                Err(error) => Err(format!("cannot add member {member}: {error}")),
            }
        });
        self.catch_up();
        member
    }

    fn running(&self, member: usize) -> &dyn AnyNode {
        let node = self.members[member].node();
        node.unwrap_or_else(|| panic!("member {member} has crashed: restart it first"))
    }

    /// Waits until all reachable members have applied all committed entries.
    fn catch_up(&self) {
        let members = self.members.iter().filter_map(Member::reachable);
        // A removed member receives no more entries, so it would never become ready.
        for node in members.filter(|node| !node.has_role(ServerRole::Removed)) {
            must(node.wait_until_ready(TIMEOUT), "a member is not ready");
        }
    }
}

impl<M: StateMachine> Drop for Cluster<M> {
    fn drop(&mut self) {
        let nodes = || self.members.iter().filter_map(Member::node);
        nodes().for_each(AnyNode::begin_crash);
        // Unlike `crash`, do not wait for the state machines. After a test failure, one of them may
        // be blocked forever.
        for node in nodes() {
            let _result = node.wait_until_ended();
        }
    }
}

impl<M: StateMachine> fmt::Debug for Cluster<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.members.iter().map(Member::address)).finish()
    }
}

/// Calls `poll` until it succeeds. Panics with its last error after [`TIMEOUT`].
fn wait_for<T, E: Display>(mut poll: impl FnMut() -> Result<T, E>) -> T {
    let until = Instant::now() + TIMEOUT;
    loop {
        let problem = match poll() {
            Ok(value) => return value,
            Err(problem) => problem,
        };
        assert!(Instant::now() < until, "timed out after {} s: {problem}", TIMEOUT.as_secs());
        thread::sleep(POLL_INTERVAL);
    }
}
