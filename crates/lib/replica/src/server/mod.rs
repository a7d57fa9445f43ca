//! The logic of one server: which connections to accept, which servers to dial, and how to handle
//! each frame and each result of the replica.
//!
//! A [`Server`] is either a [`Member`] of a cluster, or it is [`Joining`] one. A *run* is the
//! lifetime of one `Server` value. When the server changes between these two roles, its run
//! finishes with an [`End`], and the runtime creates the next run in the same process. For example:
//!
//! ```text
//! empty data directory     Joining   bootstraps a cluster, or is added   End::Member
//! next run                 Member    serves until it is removed          End::Removed
//! next run                 Joining   waits to be added again             End::Stopped
//! ```
//!
//! **Invariant:** this module uses no clock, socket, file or thread. Events enter through the
//! methods of [`Server`], and I/O leaves as [`Action`]s, which the runtime must execute in order.
//! There are two runtimes: `Node` uses real sockets and files, and the simulator uses simulated
//! ones.

mod action;
mod backup_gate;
pub mod bootstrap;
mod claims;
mod dials;
mod dismissal;
mod joining;
mod local_clients;
mod member;
pub mod startup;

use raftwright_core::{Index, Time};
use raftwright_log::{MemberIdentity, NodeState};
use raftwright_protocol::backup::LocalBackup;
use raftwright_protocol::credential::Credential;
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{
    Address, Consistency, MemberData, Reason, Rejection, Reply, Request, UserId,
};

use crate::notice::Notice;
use crate::replica::{Halt, Machine, Origin};

pub use crate::replica::LOCAL;
pub use action::{Action, ConnectionId, DialId, DialResult, NoConnection, WriteStatus};
pub use backup_gate::{BackupJob, BackupResult};
pub use dismissal::Dismissal;
pub use joining::Joining;
pub use local_clients::{LocalClient, LocalClients, Operation};
pub use member::{
    EndedCall, EraseObstacle, LogSpace, Member, NoHooks, ReplicaHooks, Start, UNIT_BYTES,
};

/// Backpressure limit: the server stops reading from a connection while this many bytes of replies
/// are waiting to be written to it.
const REPLY_BYTES_MAX: usize = 256 * 1024;

/// How long an inbound connection may stay open without belonging to a client or a member, in
/// election timeouts.
const TEMPORARY_TIMEOUTS: u64 = 5;
/// Lower bound for the timeout that results from [`TEMPORARY_TIMEOUTS`], in milliseconds.
const TEMPORARY_TIMEOUT_MIN: u64 = 1000;

/// How long a server waits for the members that expect it to dial, in election timeouts.
const LISTENING_TIMEOUTS: u64 = 3;

/// Settings of a server that do not change while it runs.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The advertised address, which other members use to dial this server.
    pub address: Address,
    /// Address at which the server listens, if it differs from `address`.
    pub bind: Option<Address>,
    /// Addresses of the initial members. Empty for a server that waits to be added to a cluster. If
    /// the list contains only this server, see [`Self::needs_init`].
    pub cluster: Vec<Address>,
    /// Whether to create a new cluster or to join an existing one. `None` if the operator did not
    /// specify it.
    pub cluster_state: Option<ClusterState>,
    /// Whether a server with an empty data directory exits, as etcd does, if it cannot become a member
    /// without an operator. Otherwise it waits for the operator.
    pub exits_if_left_out: bool,
    /// Election timeout T, in milliseconds.
    pub election_timeout: u64,
    /// Name of the state machine that this server runs.
    pub state_machine: &'static str,
    /// Newest format version that this binary supports.
    pub newest_format: u32,
    /// Data that this server publishes to the other members in its handshakes.
    pub member_data: MemberData,
    /// The [key](Credential::key) that this server proves, if its data directory has one.
    pub key: Option<u128>,
    /// A random number that this server records as the cluster's [pass](raftwright_protocol::keyring),
    /// if it leads a cluster without one. `None` if only servers with credentials can reach this one.
    pub pass: Option<Pass>,
    /// The settings for the continuous backup that this server was started with.
    pub backup: LocalBackup,
}

/// A proposal for the cluster's pass, which stays out of debug output.
#[derive(Clone, Copy, derive_more::Debug)]
#[debug("Pass")]
pub struct Pass(pub u128);

/// Tells a server with an empty data directory how to use its list of initial members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterState {
    /// Create the cluster without waiting for [`Request::Init`], even if this server is the only
    /// member and other machines can reach it.
    ///
    /// In that case, the server first waits for at least three election timeouts to see whether
    /// members of a former cluster dial it.
    New,
    /// Wait to be invited or added to the cluster of the other listed servers. Take part in a bootstrap
    /// only if one of them begins it with the same list.
    Existing,
}

/// The reason why a run of a [`Server`] finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The server was asked to stop. If it was the leader, it has tried to transfer leadership.
    Stopped,
    /// The server became a member of a cluster.
    Member,
    /// The configuration at this index removed the member.
    Removed(Index),
    /// The member must serve nothing until it is restarted.
    Dismissed(Dismissal),
    /// The server cannot become a member. See [`Settings::exits_if_left_out`]. The string says why.
    LeftOut(String),
    /// The member's files are corrupt. The string describes the corruption.
    Corrupt(String),
    /// The member cannot continue: the state machine failed, or a newer version wrote an entry.
    Halted(Halt),
}

/// What the runtime must do after a run of a [`Server`] has finished: start another run, or exit.
#[derive(Debug)]
pub enum Next {
    /// Exit normally. If the member was removed, first store the given state in the data directory.
    Stop(Option<Box<NodeState>>),
    /// Exit as requested, but report that the state was not saved and the next start replays commands.
    Unsaved,
    /// Exit, because the state machine failed or a newer version wrote an entry.
    Halted(Halt),
    /// Exit, because the member's files are corrupt and it has no peer that could repair it.
    Corrupt(String),
    /// Exit, because the server cannot become a member. The string says why.
    LeftOut(String),
    /// Start a run with [`Joining::dismissed`], and keep the state machine for a later run.
    Dismissed(Dismissal, Box<Machine>),
    /// Start a run that waits for a repair, because the member found corruption in its log. The
    /// string describes the corruption. Keep the state machine for the run that follows the repair.
    Repair(String, Box<Machine>),
    /// Start another run from the state in the data directory. If the member was removed, first
    /// store the given state there, and pass the given state machine on to the next run.
    Live(Option<Box<(NodeState, Machine)>>),
}

/// One run of a server, either outside a cluster or as a member. The runtime starts a new run when
/// the server becomes a member and when it is removed.
#[derive(Debug)]
pub enum Server {
    /// A server outside of a cluster.
    Joining(Box<Joining>),
    /// A member of a cluster.
    Member(Box<Member>),
}

impl Settings {
    /// Returns `true` if a server with an empty data directory must wait for [`Request::Init`]
    /// before it creates a cluster. This is the case if it is the only initial member, other
    /// machines can reach it, and no [`ClusterState`] is set.
    ///
    /// Such a server cannot distinguish its first startup from a restart after disk loss, and it
    /// has no other initial member to ask. Its former cluster may have grown and may still be
    /// running on other machines, so creating a cluster could cause split brain. A server on a
    /// loopback address is exempt, because it has never had a peer on another machine.
    #[must_use]
    pub fn needs_init(&self) -> bool {
        self.is_alone_and_reachable() && self.cluster_state.is_none()
    }

    /// Returns `true` if this server is the only initial member.
    fn is_alone(&self) -> bool {
        matches!(&self.cluster[..], [only] if only.is_same_address(&self.address))
    }

    /// Returns the time in milliseconds within which every running member that expects a peer at this
    /// server's address dials it.
    fn listening_time(&self) -> u64 {
        dials::redial_time_max(self.election_timeout)
            .max(LISTENING_TIMEOUTS * self.election_timeout)
    }

    /// Returns `true` if this server is the only initial member and other machines can reach it.
    fn is_alone_and_reachable(&self) -> bool {
        let is_alone = self.is_alone();
        let is_local = self.address.is_loopback() && self.bind.iter().all(Address::is_loopback);
        is_alone && !is_local
    }

    /// Returns the timeout in milliseconds for inbound connections that belong to neither a client
    /// nor a member. The timeout keeps such sockets from accumulating.
    fn idle_connection_timeout(&self) -> u64 {
        (self.election_timeout * TEMPORARY_TIMEOUTS).max(TEMPORARY_TIMEOUT_MIN)
    }

    /// Returns the notices to log when a member starts: its identity, and a warning if the initial
    /// members in these settings differ from those of its cluster.
    pub fn member_start_notices(&self, me: &MemberIdentity) -> impl Iterator<Item = Notice> {
        let identity = Notice::Fact(format!("member {} of cluster {:032x}", me.id, me.cluster));
        let initial_members: Vec<&str> = me.initial_members.iter().map(|m| &*m.address).collect();
        let is_same = self.cluster.len() == initial_members.len()
            && self.cluster.iter().all(|it| initial_members.contains(&&*it.to_string()));
        // A server that joined an existing cluster is expected to list other addresses than the
        // initial members, so it gets no warning.
        let joins = self.cluster_state == Some(ClusterState::Existing);
        // A list with only the server's own address is the default, so it is normal for a member
        // that was added later. For one of several initial members, it suggests that the user
        // expects a new single-member cluster.
        let names_others = self.cluster.iter().any(|other| !other.is_same_address(&self.address));
        let is_one_of_several = initial_members.len() > 1
            && me.initial_members.iter().any(|member| member.incarnation == me.incarnation);
        let expects_other_cluster = names_others || (self.is_alone() && is_one_of_several);

        let mut notices = vec![identity];
        if expects_other_cluster && !is_same && !joins {
            notices.push(Notice::Warning(format!(
                "the list of initial members is ignored: this data directory already belongs to \
                 a cluster whose initial members were {}; to start over with a new cluster, use \
                 an empty data directory",
                initial_members.join(",")
            )));
        }
        notices.into_iter()
    }
}

/// Returns `true` if both strings are certainly the same address, for example `:9990` and
/// `localhost:9990`. Host names are not resolved.
fn is_same_address(one: &str, other: &str) -> bool {
    match (one.parse::<Address>(), other.parse::<Address>()) {
        (Ok(one), Ok(other)) => one.is_same_address(&other),
        _ => one == other,
    }
}

/// Returns the IDs of the predecessors of a member's cluster, as they appear in a status.
fn name_predecessors(me: &MemberIdentity) -> Vec<String> {
    me.lineage.predecessors.iter().map(|cluster| format!("{cluster:032x}")).collect()
}

/// Enforces the permissions of [`UserId::PEER`], which may only request the status. Members fetch
/// the status from each other, and it contains no client data. Requests of other users pass through
/// unchanged.
fn limit_request_of_peer(
    origin: Origin,
    request: Request,
) -> Result<(Origin, Request), Box<Reply>> {
    match (origin.user, request) {
        (UserId::PEER, Request::Report(_)) => {
            Ok((Origin { user: UserId::ROOT, ..origin }, Request::STATUS))
        }
        (UserId::PEER, _) => {
            let what =
                "this port is for members; clients must use a client URL or the cluster secret";
            let answer = Rejection::not_applied(Reason::denied(what)).into();
            Err(Box::new(Reply { answer, forwarded_to: None }))
        }
        (_, request) => Ok((origin, request)),
    }
}

impl Server {
    /// Handles a new inbound connection to this server.
    pub fn handle_inbound_connection(&mut self, now: Time, id: ConnectionId, proof: Credential) {
        match self {
            Self::Joining(joining) => joining.handle_inbound_connection(now, id, proof),
            Self::Member(member) => member.handle_inbound_connection(now, id, proof),
        }
    }

    /// Handles an inbound connection that was denied because the remote end has a different cluster
    /// secret. The connection came from the IP address `from`, and claimed to be from a member of
    /// `cluster`.
    pub fn handle_denied_member(&mut self, now: Time, cluster: u128, from: String) {
        let claims = match self {
            Self::Joining(joining) => &mut joining.claims,
            Self::Member(member) => &mut member.claims,
        };
        claims.note_denied_member(now, cluster, from);
    }

    /// Handles the result of an attempt to connect to another server.
    pub fn handle_dial_result(&mut self, now: Time, dial: DialId, result: DialResult) {
        match self {
            Self::Joining(joining) => joining.handle_dial_result(now, dial, result),
            Self::Member(member) => member.handle_dial_result(now, dial, result),
        }
    }

    /// Handles frames received on a connection. The runtime must deliver no more frames from this
    /// connection until it gets an [`Action::Resume`].
    ///
    /// `since_us` is the arrival time in microseconds. [`Member::take_answered`] returns it for
    /// each write that has been answered.
    pub fn handle_frames(
        &mut self,
        now: Time,
        from: ConnectionId,
        frames: Vec<Frame>,
        since_us: u64,
    ) {
        match self {
            Self::Joining(joining) => joining.handle_frames(now, from, frames),
            Self::Member(member) => member.handle_frames(now, from, frames, since_us),
        }
    }

    /// Records that part of a large frame has arrived, so that its sender counts as alive. Call
    /// this a few times per election timeout while the frame is incomplete.
    pub fn note_partial_frame(&mut self, now: Time, id: ConnectionId) {
        if let Self::Member(member) = self {
            member.note_partial_frame(now, id);
        }
    }

    /// Handles a closed connection. `protocol_error` is set if the connection delivered bytes that
    /// are not a valid frame.
    pub fn handle_closed_connection(
        &mut self,
        now: Time,
        id: ConnectionId,
        protocol_error: Option<String>,
    ) {
        match self {
            Self::Joining(joining) => joining.handle_closed_connection(now, id),
            Self::Member(member) => member.handle_closed_connection(now, id, protocol_error),
        }
    }

    /// Handles a report of how much data has been written to a connection's socket.
    pub fn handle_write_status(&mut self, now: Time, id: ConnectionId, status: WriteStatus) {
        match self {
            Self::Joining(joining) => joining.handle_write_status(id, status),
            Self::Member(member) => member.handle_write_status(now, id, status),
        }
    }

    /// Handles a request from a client inside this process. `origin.connection` must be [`LOCAL`].
    pub fn handle_request(&mut self, origin: Origin, request: Request) {
        match self {
            Self::Joining(joining) => joining.handle_request(origin, &request),
            Self::Member(member) => member.handle_request(origin, request),
        }
    }

    /// Returns why this server could not apply the entry of `request`, if the cluster committed it.
    #[must_use]
    pub fn apply_obstacle(&self, now: Time, request: &Request) -> Option<String> {
        match self {
            Self::Joining(joining) => {
                joining.corruption.as_ref().map(|_| "it awaits a repair".into())
            }
            Self::Member(member) => member.replica().apply_obstacle(now, request),
        }
    }

    /// Returns `true` if a client inside this process may read the state without a
    /// [barrier](Request::Barrier). Otherwise, the reply to a barrier says why it may not.
    #[must_use]
    pub fn serves_local_reads(&self, now: Time) -> bool {
        self.member().is_some_and(|it| it.replica().check_read(now, Consistency::Local).is_ok())
    }

    /// Cancels a request if it is still waiting in the fair queue. A canceled request gets no
    /// reply.
    pub fn withdraw_request(&mut self, origin: Origin) {
        if let Self::Member(member) = self {
            member.withdraw_request(origin);
        }
    }

    /// Sets the wall-clock time, in milliseconds since the Unix epoch. Call this before each step.
    pub const fn set_date(&mut self, date_ms: u64) {
        if let Self::Member(member) = self {
            member.replica_mut().set_date(date_ms);
        }
    }

    /// Begins a graceful shutdown. A leader first transfers leadership.
    pub fn stop(&mut self, now: Time) {
        match self {
            Self::Joining(joining) => joining.stop(),
            Self::Member(member) => member.stop(now),
        }
    }

    /// Runs one cycle of the server: processes everything that arrived, and produces the resulting
    /// actions.
    pub fn step(&mut self, now: Time, hooks: &mut impl ReplicaHooks) {
        match self {
            Self::Joining(joining) => joining.step(now),
            Self::Member(member) => member.step(now, hooks),
        }
    }

    /// Moves the actions produced since the last call into `empty`, which must be an empty vector.
    pub fn take_actions(&mut self, empty: &mut Vec<Action>) {
        assert!(empty.is_empty(), "the vector that receives the actions must be empty");
        let actions = match self {
            Self::Joining(joining) => &mut joining.actions,
            Self::Member(member) => &mut member.actions,
        };
        std::mem::swap(actions, empty);
    }

    /// Returns the latest time at which [`Self::step`] must be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        match self {
            Self::Joining(joining) => joining.next_deadline(),
            Self::Member(member) => member.next_deadline(),
        }
    }

    /// Returns `true` if [`Self::step`] should be called immediately.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.member().is_some_and(Member::has_work)
    }

    /// Returns the reason why this run finished. Returns `None` while the run continues, or while
    /// it has actions that were not taken yet.
    pub fn take_end(&mut self) -> Option<End> {
        match self {
            Self::Joining(joining) => joining.take_end(),
            Self::Member(member) => member.take_end(),
        }
    }

    /// Consumes this finished run and returns what the runtime must do next.
    #[must_use]
    pub fn into_next(self, end: End) -> Next {
        match (end, self) {
            (End::Stopped, Self::Member(member)) if member.replica().is_unsaved() => Next::Unsaved,
            (End::Stopped, _) => Next::Stop(None),
            (End::Halted(why), _) => Next::Halted(why),
            (End::LeftOut(why), _) => Next::LeftOut(why),
            (End::Corrupt(_) | End::Dismissed(_), Self::Member(member)) if member.is_stopping() => {
                Next::Stop(None)
            }
            (End::Dismissed(why), Self::Member(member)) => {
                Next::Dismissed(why, Box::new(member.into_machine()))
            }
            (End::Corrupt(what), Self::Member(member)) => {
                Next::Repair(what, Box::new(member.into_machine()))
            }
            (End::Corrupt(what), Self::Joining(_)) => Next::Corrupt(what),
            (End::Removed(at), Self::Member(member)) => {
                let state = NodeState::Removed(member.identity().clone(), at);
                member.retire(state)
            }
            (End::Member | End::Removed(_) | End::Dismissed(_), _) => Next::Live(None),
        }
    }

    /// Returns the [`Member`], or `None` if this server is not a member of a cluster.
    #[must_use]
    pub const fn member(&self) -> Option<&Member> {
        match self {
            Self::Joining(_) => None,
            Self::Member(member) => Some(member),
        }
    }

    /// Returns the [`Member`] mutably, or `None` if this server is not a member of a cluster.
    pub const fn member_mut(&mut self) -> Option<&mut Member> {
        match self {
            Self::Joining(_) => None,
            Self::Member(member) => Some(member),
        }
    }
}
