//! Server logic without sockets, files and threads. A server joins a cluster, or is a member of
//! one. It decides which connections to accept, which servers to dial, and how to act on each frame
//! and on the results of the replica.
//!
//! **Invariant:** no clock, no socket, no file, no thread. Outside events enter through the
//! functions of [`Server`]. Work to do comes out as [`Action`]s, which must be carried out in
//! order. `Node` does this with real sockets, the simulator with simulated ones.

mod action;
pub mod binding;
pub mod bootstrap;
mod claims;
mod dials;
mod joining;
mod local_clients;
mod member;

use raftwright_core::{Index, Snapshot, Time};
use raftwright_log::{MemberIdentity, NodeState, RecoveredLog};
use raftwright_protocol::credential::{Credential, is_restored};
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{Address, MemberData, Reason, Refusal, Reply, Request, UserId};

use crate::notice::Notice;
use crate::replica::{Halt, Machine, Origin, Unusable, recovered};
use crate::server::binding::ConnectionId;

pub use crate::replica::LOCAL;
pub use action::{Action, DialId, DialResult, NoConnection, WriteStatus};
pub use joining::Joining;
pub use local_clients::{LocalClients, Operation};
pub use member::{LEADER_PRIORITY, LogSpace, Member, NoHooks, ReplicaHooks, Start, UNIT_BYTES};

/// Bytes of unread replies at which nothing more is read from a connection.
const REPLY_BYTES_MAX: usize = 256 * 1024;

/// Election timeouts that an accepted connection may last if it belongs to neither a client nor a
/// member. The minimum is [`TEMPORARY_TIMEOUT_MIN`] milliseconds.
const TEMPORARY_TIMEOUTS: u64 = 5;
const TEMPORARY_TIMEOUT_MIN: u64 = 1000;

/// Settings of a server that do not change while it runs.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Own address, as other members dial it.
    pub address: Address,
    /// Address at which the server listens, if it differs from `address`.
    pub bind: Option<Address>,
    /// Addresses of the initial members; empty for a server that waits to be added. See [`Self::needs_init`] for a
    /// list of one.
    pub cluster: Vec<Address>,
    /// Whether the cluster of these initial members is new or exists already, if the operator has said so.
    pub cluster_state: Option<ClusterState>,
    /// Election timeout T, in milliseconds.
    pub election_timeout: u64,
    /// Name of the state machine that this server runs.
    pub state_machine: &'static str,
    /// Newest format version that this program supports.
    pub newest_format: u32,
    /// `true` if `address` does not show where this server listens, so that it must be treated like a member at a new
    /// address. Unlike such a member, it also starts if no other member could confirm it.
    pub is_address_unconfirmed: bool,
    /// Data that this server publishes to the other members in its handshakes.
    pub member_data: MemberData,
}

/// What a server with an empty data directory is to do with its list of initial members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterState {
    /// Create the cluster without a request, even if this server is its only member and other machines can reach it.
    /// Such a server first listens for the members of a former cluster, for three election timeouts or more. It stops
    /// serving if one of them dials it later.
    New,
    /// Create no cluster, but join that of the other servers in the list, when it is invited or added.
    Existing,
}

/// Reason why one run of a server ended, such as that it became a member or was removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The server was asked to stop, and has handed leadership over if it could.
    Stopped,
    /// The server became a member of a cluster.
    Member,
    /// The configuration at this index removed the member.
    Removed(Index),
    /// The server's settings conflict with those of another initial member; the text says how.
    Mismatch(String),
    /// The files of the member are damaged; the text says where.
    Damaged(String),
    /// The member cannot continue: the state machine failed, or a newer version wrote an entry.
    Halted(Halt),
}

/// Next step after one run of a server has ended: begin another, or end the server.
#[derive(Debug)]
pub enum Next {
    /// The server ends normally. The state of a removed member must be written into the data
    /// directory first.
    Stop(Option<Box<NodeState>>),
    /// The server must end, because its settings conflict with those of another initial member.
    Mismatch(String),
    /// The server must end: the state machine failed, or a newer version wrote an entry.
    Halted(Halt),
    /// The server must end: its files are damaged, and it has no peer that could repair it.
    Damaged(String),
    /// The member has found this damage in its log. The next run waits for a repair, and the run after that takes
    /// over the state machine.
    Repair(String, Box<Machine>),
    /// Another run begins, according to the data directory. If a member was removed, its new state
    /// must be written there first. The next run takes over the state machine that its log built.
    Live(Option<Box<(NodeState, Machine)>>),
}

/// One run of a server. A new run begins when the server becomes a member, and when it is
/// removed.
#[derive(Debug)]
pub enum Server {
    /// A server outside of a cluster.
    Joining(Box<Joining>),
    /// A member of a cluster.
    Member(Box<Member>),
}

impl Settings {
    /// Returns `true` if a server with an empty data directory waits for [`Request::Init`] before
    /// it creates its cluster: it is the only initial member, other machines can reach it, and
    /// there is no [`ClusterState`].
    ///
    /// Such a server cannot tell its first start from a start after the loss of its disk, and has no other initial
    /// member to ask. Its former cluster may have grown, and still run on other machines. A server on loopback is
    /// exempt, because it has never had a peer on another machine.
    #[must_use]
    pub fn needs_init(&self) -> bool {
        self.is_alone_and_reachable() && self.cluster_state.is_none()
    }

    /// Returns `true` if a server with an empty data directory is to create a cluster of one without a request.
    fn creates_alone(&self) -> bool {
        self.is_alone() && self.cluster_state == Some(ClusterState::New)
    }

    fn is_alone(&self) -> bool {
        matches!(&self.cluster[..], [only] if only.is_same_address(&self.address))
    }

    /// Returns the list with which a new server begins its bootstrap. The server's own address is left out if it must
    /// wait, because a server that is not in its list forms no cluster.
    fn bootstrap_list(&self) -> Vec<String> {
        let joins = self.cluster_state == Some(ClusterState::Existing);
        let waits = joins || self.is_alone_and_reachable();
        let list = self.cluster.iter().filter(|it| !(waits && it.is_same_address(&self.address)));
        list.map(ToString::to_string).collect()
    }

    fn is_alone_and_reachable(&self) -> bool {
        let is_alone = self.is_alone();
        let is_local = self.address.is_loopback() && self.bind.iter().all(Address::is_loopback);
        is_alone && !is_local
    }

    /// Returns the milliseconds after which an inbound connection is closed if it belongs to
    /// neither a client nor a member. Such sockets must not pile up.
    fn idle_connection_timeout(&self) -> u64 {
        (self.election_timeout * TEMPORARY_TIMEOUTS).max(TEMPORARY_TIMEOUT_MIN)
    }

    /// Returns the address that the identity of a starting member is to have, or `None` if the member must not start.
    ///
    /// An address that neither the identity nor the log has is never stored, because a copy of the directory would pass
    /// for the member at its second start. The member starts, and waits until a peer dials it. A member that is a quorum
    /// by itself must not start there: it would serve without a confirmation, possibly beside its original.
    ///
    /// # Errors
    /// The same as those of [`recovered`].
    pub fn address_to_store(
        &self,
        me: &MemberIdentity,
        log: &RecoveredLog,
        base: Option<&Snapshot>,
    ) -> Result<Option<String>, Unusable> {
        if self.is_own_address(&me.address) && !self.is_address_unconfirmed {
            return Ok(Some(me.address.clone()));
        }
        let known = recovered(me, log, base)?;
        let Some((_, newest)) = known.memberships.last() else { return Ok(None) };
        let configured = newest.members.get(&me.id).map_or(&me.address, |member| &member.address);
        let may_start = self.is_own_address(configured)
            || self.is_address_unconfirmed
            || !newest.is_quorum(|id| id == me.id);
        Ok(may_start.then(|| configured.clone()))
    }

    /// Returns `true` if `address` is the address of this server.
    #[must_use]
    pub fn is_own_address(&self, address: &str) -> bool {
        address.parse::<Address>().is_ok_and(|address| address.is_same_address(&self.address))
    }

    /// Returns the notices for the start of a member: its identity, and a warning if the initial
    /// members in these settings differ from those of its cluster.
    pub fn member_start_notices(&self, me: &MemberIdentity) -> impl Iterator<Item = Notice> {
        let identity = Notice::Fact(format!("member {} of cluster {:032x}", me.id, me.cluster));
        let initial_members: Vec<&str> = me.initial_members.iter().map(|m| &*m.address).collect();
        let is_same = self.cluster.len() == initial_members.len()
            && self.cluster.iter().all(|address| initial_members.contains(&&*address.to_string()));
        // A server that has joined an existing cluster has another list than its initial members. A restored
        // directory has not joined, so it is warned.
        let joins =
            self.cluster_state == Some(ClusterState::Existing) && !is_restored(me.incarnation);
        // A program without a join token may always list only its own address. That needs no warning.
        let names_others = self.cluster.iter().any(|other| !other.is_same_address(&self.address));
        let ignored = (names_others && !is_same && !joins).then(|| {
            Notice::Warning(format!(
                "the given list of initial members is ignored: this directory belongs to a cluster \
                 that was created by {}",
                initial_members.join(",")
            ))
        });
        [Some(identity), ignored].into_iter().flatten()
    }
}

/// Restricts [`UserId::PEER`] to the status, which has no data of clients and which members fetch from each other.
/// Requests of other users pass unchanged.
fn limit_request_of_peer(
    origin: Origin,
    request: Request,
) -> Result<(Origin, Request), Box<Reply>> {
    match (origin.user, request) {
        (UserId::PEER, Request::Report(_)) => {
            Ok((Origin { user: UserId::ROOT, ..origin }, Request::STATUS))
        }
        (UserId::PEER, _) => {
            let what = "this port is for members; clients need a client URL, or the secret".into();
            let answer = Refusal::not_applied(Reason::Denied { what }).into();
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

    /// Handles an inbound connection that was denied because the other end has another secret. It
    /// came from the IP address `from`, and said that it is a member of `cluster`.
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

    /// Handles frames from a connection. The connection delivers no more frames until it is
    /// resumed. `since_us` is the time of arrival; [`Member::take_answered`] returns it for each
    /// answered write.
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

    /// Records that part of a frame has arrived and that more is coming, so that its sender counts
    /// as alive. To be called a few times per election timeout.
    pub fn note_partial_frame(&mut self, now: Time, id: ConnectionId) {
        if let Self::Member(member) = self {
            member.note_partial_frame(now, id);
        }
    }

    /// Handles the end of a connection. `protocol_error` describes received bytes that are not a valid
    /// frame.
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

    /// Handles the write status of a connection, which tells how much the socket has taken.
    pub fn handle_write_status(&mut self, now: Time, id: ConnectionId, status: WriteStatus) {
        match self {
            Self::Joining(joining) => joining.handle_write_status(now, id, status),
            Self::Member(member) => member.handle_write_status(now, id, status),
        }
    }

    /// Handles a request of a client inside this process. Its origin has the connection [`LOCAL`].
    pub fn handle_request(&mut self, origin: Origin, request: Request) {
        match self {
            Self::Joining(joining) => joining.handle_request(origin, &request),
            Self::Member(member) => member.handle_request(origin, request),
        }
    }

    /// Drops a request whose caller has gone, if it still waits for its turn. It then gets no reply.
    pub fn withdraw_request(&mut self, origin: Origin) {
        if let Self::Member(member) = self {
            member.withdraw_request(origin);
        }
    }

    /// Starts to stop the server. A leader hands leadership over first.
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

    /// Moves the server's actions since the last call into `empty`, which must be an empty list.
    pub fn take_actions(&mut self, empty: &mut Vec<Action>) {
        debug_assert!(empty.is_empty());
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

    /// Returns `true` if [`Self::step`] should be called at once.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.member().is_some_and(Member::has_work)
    }

    /// Returns the reason why this run of the server ended, once it has ended and its last actions
    /// are taken.
    pub fn take_end(&mut self) -> Option<End> {
        match self {
            Self::Joining(joining) => joining.take_end(),
            Self::Member(member) => member.take_end(),
        }
    }

    /// Returns the next step after this run, given the reason for its end.
    #[must_use]
    pub fn into_next(self, end: End) -> Next {
        match (end, self) {
            (End::Stopped, _) => Next::Stop(None),
            (End::Mismatch(what), _) => Next::Mismatch(what),
            (End::Halted(why), _) => Next::Halted(why),
            (End::Damaged(_), Self::Member(member)) if member.is_stopping() => Next::Stop(None),
            (End::Damaged(what), Self::Member(member)) => {
                Next::Repair(what, Box::new(member.into_parts().1))
            }
            (End::Damaged(what), Self::Joining(_)) => Next::Damaged(what),
            (End::Removed(at), Self::Member(member)) => {
                let stops = member.is_stopping();
                let (me, machine) = member.into_parts();
                let state = NodeState::Removed(me, at);
                if stops {
                    return Next::Stop(Some(Box::new(state)));
                }
                Next::Live(Some(Box::new((state, machine))))
            }
            (End::Member | End::Removed(_), _) => Next::Live(None),
        }
    }

    /// Returns the cluster member that runs in this server, if it is one.
    #[must_use]
    pub const fn member(&self) -> Option<&Member> {
        match self {
            Self::Joining(_) => None,
            Self::Member(member) => Some(member),
        }
    }

    /// Returns the member for calls that only members support, if this server is one.
    pub const fn member_mut(&mut self) -> Option<&mut Member> {
        match self {
            Self::Joining(_) => None,
            Self::Member(member) => Some(member),
        }
    }
}
