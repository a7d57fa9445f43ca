//! The table of a member's open connections. For each connection, it tracks who is at the remote
//! end, how many bytes are waiting to be sent, and which requests are waiting in the fair queue.
//!
//! The table applies backpressure in two ways. The member stops reading from a client while that
//! client has queued requests. It also stops executing a client's requests while the client is not
//! reading its responses.
//!
//! **Invariant:** the fair queue counts only the work of open connections.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use raftwright_core::{Direction, Input, NodeId, Time};
use raftwright_protocol::credential::Credential;
use raftwright_protocol::{ClientId, Request, UserId};

use super::fair_queue::{ClientAccount, FairQueue, StartedRequests};
use crate::replica::{ClientLimits, DIRECT, Origin, Replica};
use crate::server::action::{Action, WriteStatus};
use crate::server::{ConnectionId, LOCAL, REPLY_BYTES_MAX};

/// Minimum number of client accounts on one connection at which idle accounts are removed.
const FORWARDED_ACCOUNTS_MAX: usize = 1024;

/// Maximum number of queued requests per client inside this process. A remote client needs no such
/// limit, because its socket is not read while it has queued requests.
const LOCAL_WAITING_MAX: usize = 4096;

/// All open connections of a member. An outbound connection is added only after its handshake.
#[derive(Debug)]
pub(super) struct Connections {
    all: BTreeMap<ConnectionId, Connection>,
    inbound: BTreeMap<NodeId, ConnectionId>,
    outbound: BTreeMap<NodeId, ConnectionId>,
    /// Inbound connections in the order of their deadlines. A connection is closed at its deadline
    /// unless it belongs to a client or a member by then.
    idle_deadlines: VecDeque<(Time, ConnectionId)>,
    fair_queue: FairQueue,
    /// See [`ClientLimits::unread_bytes_max`].
    unread_max: usize,
}

/// The role of the remote end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionKind {
    /// Unknown: no hello has been accepted yet.
    UnknownPeer(Credential),
    /// A client, with the ID that is derived from its secret, its user and its IP address.
    Client(ClientId, UserId, Option<IpAddr>),
    /// A member that dialed this member.
    Inbound(NodeId),
    /// A member that this member dialed.
    Outbound(NodeId),
    /// A member to which this member is sending a snapshot.
    SnapshotTo(NodeId),
    /// A member that claims to be the leader and is sending a snapshot to this member.
    SnapshotFrom(NodeId),
    /// A server that receives one response to its hello, such as a bootstrap report, and then
    /// closes the connection.
    OneShot,
    /// This member will close the connection once the last frame has been written.
    Closing,
}

/// The state of one connection: its remote end, its open requests and its unsent bytes.
#[derive(Debug)]
struct Connection {
    kind: ConnectionKind,
    /// The account for requests that the remote end makes on its own behalf.
    own: ClientAccount,
    /// The accounts of the clients that share this connection, by client number. These are the
    /// clients of a member that forwards requests, or the clients inside this process.
    forwarded_accounts: BTreeMap<u64, ClientAccount>,
    /// Number of accounts in `forwarded_accounts` after the last removal of idle ones.
    accounts_after_cleanup: usize,
    /// Bytes that have not been written to the socket yet.
    waiting: usize,
    /// `true` if the replica was told to produce no more responses, because the client is not
    /// reading them.
    holds_answers: bool,
    /// `true` if reading is paused until the next [`Action::Resume`].
    paused: bool,
    /// `true` if the socket is full.
    blocked: bool,
}

impl Connections {
    pub(super) fn new(limits: ClientLimits) -> Self {
        let mut connections = Self {
            all: BTreeMap::new(),
            inbound: BTreeMap::new(),
            outbound: BTreeMap::new(),
            idle_deadlines: VecDeque::new(),
            fair_queue: FairQueue::new(limits),
            unread_max: limits.unread_bytes_max,
        };
        let local = ConnectionKind::Client(ClientId::default(), UserId::default(), None);
        connections.add(ConnectionId(LOCAL), local);
        connections
    }

    /// Adds a connection whose remote end has the given role.
    pub(super) fn add(&mut self, id: ConnectionId, kind: ConnectionKind) {
        let new = Connection {
            kind,
            own: ClientAccount::default(),
            forwarded_accounts: BTreeMap::new(),
            accounts_after_cleanup: 0,
            waiting: 0,
            holds_answers: false,
            paused: false,
            blocked: false,
        };
        self.all.insert(id, new);
    }

    /// Removes a connection and drops its requests. Returns the role of its remote end.
    pub(super) fn remove(&mut self, id: ConnectionId) -> Option<ConnectionKind> {
        let mut connection = self.all.remove(&id)?;
        connection.drop_requests(&mut self.fair_queue);
        match connection.kind {
            ConnectionKind::Inbound(peer) => self.inbound.remove(&peer),
            ConnectionKind::Outbound(peer) => self.outbound.remove(&peer),
            _ => None,
        };
        Some(connection.kind)
    }

    pub(super) fn kind(&self, id: ConnectionId) -> Option<ConnectionKind> {
        self.all.get(&id).map(|connection| connection.kind)
    }

    /// Sets the role of a connection's remote end.
    pub(super) fn set_kind(&mut self, id: ConnectionId, kind: ConnectionKind) {
        if let Some(connection) = self.all.get_mut(&id) {
            connection.kind = kind;
        }
    }

    /// Returns the peer of each member-to-member connection.
    pub(super) fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.inbound.keys().chain(self.outbound.keys()).copied()
    }

    /// Returns the connection that `peer` opened to this member.
    pub(super) fn inbound(&self, peer: NodeId) -> Option<ConnectionId> {
        self.inbound.get(&peer).copied()
    }

    /// Returns the connection that this member opened to `peer`.
    pub(super) fn outbound(&self, peer: NodeId) -> Option<ConnectionId> {
        self.outbound.get(&peer).copied()
    }

    /// Returns `true` if a peer has a connection in either direction.
    pub(super) fn is_connected(&self, peer: NodeId) -> bool {
        self.inbound.contains_key(&peer) || self.outbound.contains_key(&peer)
    }

    /// Makes `id` the connection to `peer` in this direction. The previous one must have been removed.
    pub(super) fn link(&mut self, id: ConnectionId, peer: NodeId, direction: Direction) {
        match direction {
            Direction::Inbound => self.inbound.insert(peer, id),
            Direction::Outbound => self.outbound.insert(peer, id),
        };
    }

    /// Sets a deadline at which the connection is closed, unless it belongs to a client or a member
    /// by then.
    pub(super) fn set_idle_deadline(&mut self, id: ConnectionId, deadline: Time) {
        self.idle_deadlines.push_back((deadline, id));
    }

    /// Returns the next inbound connection that has passed its idle deadline. Such a connection has
    /// sent no hello in time, or was left open after a one-time exchange.
    pub(super) fn pop_idle(&mut self, now: Time) -> Option<ConnectionId> {
        use ConnectionKind::{Closing, OneShot, UnknownPeer};
        loop {
            let (_, id) = self.idle_deadlines.pop_front_if(|(deadline, _)| *deadline <= now)?;
            if matches!(self.kind(id), Some(UnknownPeer(_) | OneShot | Closing)) {
                return Some(id);
            }
        }
    }

    /// Returns the time at which [`Self::pop_idle`] must be called.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.idle_deadlines.front().map(|(deadline, _)| *deadline)
    }

    /// Returns `true` if [`Self::take_turns`] has a client to schedule.
    pub(super) fn has_turn(&self) -> bool {
        self.fair_queue.has_next()
    }

    pub(super) const fn set_disk_backlog(&mut self, has_backlog: bool) {
        self.fair_queue.has_disk_backlog = has_backlog;
    }

    /// Returns the number of bytes that have not been written to a connection's socket yet.
    pub(super) fn waiting_bytes(&self, id: ConnectionId) -> usize {
        self.all.get(&id).map_or(0, |connection| connection.waiting)
    }

    /// Adds to a connection's count of unsent bytes. Returns `false` if the connection is closed.
    pub(super) fn add_waiting_bytes(&mut self, id: ConnectionId, bytes: usize) -> bool {
        let Some(connection) = self.all.get_mut(&id) else { return false };
        connection.waiting += bytes;
        true
    }

    /// Returns `true` if a response of this size fits within the limit for unread responses.
    /// This visits every connection, so call it only for large responses.
    pub(super) fn has_room_for_answer(&self, bytes: usize) -> bool {
        let unread: usize = self.all.values().map(Connection::unread_answer_bytes).sum();
        unread + bytes <= self.unread_max
    }

    /// Submits a client's request to the fair queue. If the request can start immediately, it is
    /// added to `started`.
    ///
    /// Returns `false` if too many requests are already queued, in which case the caller must
    /// reject the request. A request on a closed connection is dropped and yields `true`, because a
    /// rejection could not reach the client.
    pub(super) fn admit(
        &mut self,
        mut origin: Origin,
        request: Request,
        command_cost: Option<u32>,
        started: &mut StartedRequests,
    ) -> bool {
        let Some(connection) = self.all.get_mut(&ConnectionId(origin.connection)) else {
            return true;
        };
        let takes_answers = connection.takes_answers();
        let account = connection.client_account(origin.client);
        if origin.connection == LOCAL && account.waiting_count() >= LOCAL_WAITING_MAX {
            return false;
        }
        origin.units = self.fair_queue.cost(account, &request, command_cost) + origin.sharers;
        if takes_answers {
            return self.fair_queue.submit(account, origin, request, started);
        }
        account.keep_for_later_turn(origin, request);
        true
    }

    /// Drops a request if it is still queued.
    pub(super) fn withdraw(&mut self, origin: Origin) {
        if let Some(connection) = self.all.get_mut(&ConnectionId(origin.connection)) {
            connection.client_account(origin.client).withdraw(origin.request);
        }
    }

    /// Records that `reply` completes a request. If the client is not reading its responses, the
    /// replica is told to produce no more for it. Returns `false` if the connection is closed.
    pub(super) fn handle_answer(
        &mut self,
        origin: Origin,
        reply: &Action,
        replica: &mut Replica,
    ) -> bool {
        let id = ConnectionId(origin.connection);
        let Some(connection) = self.all.get_mut(&id) else { return false };
        self.fair_queue.handle_answer(connection.client_account(origin.client), origin);
        if let Action::Push { frame, .. } = reply {
            connection.waiting += frame.byte_count();
            if !connection.holds_answers && !connection.takes_answers() {
                connection.holds_answers = true;
                self.fair_queue.release(&mut connection.own);
                replica.hold_answers(id.0, true);
            }
        }
        true
    }

    /// Handles a connection's write status, and resumes the work that was waiting for the socket.
    pub(super) fn handle_write_status(
        &mut self,
        now: Time,
        id: ConnectionId,
        status: WriteStatus,
        replica: &mut Replica,
    ) {
        let Some(connection) = self.all.get_mut(&id) else { return };
        connection.waiting = status.waiting;
        if connection.takes_answers() {
            if std::mem::take(&mut connection.holds_answers) {
                replica.hold_answers(id.0, false);
            }
            self.fair_queue.queue_client((id, DIRECT), &mut connection.own);
        }
        let blocked = status.waiting > 0;
        let has_changed = connection.blocked != blocked;
        connection.blocked = blocked;
        if let ConnectionKind::Outbound(peer) = connection.kind {
            if has_changed {
                replica.handle_input(now, Input::Writable { peer, writable: !blocked });
            }
            if let Some((through, bytes)) = status.sent {
                replica.handle_input(now, Input::Sent { peer, through, bytes });
            }
        }
    }

    /// Returns `true` if a connection is closing and its last write status showed no unsent bytes.
    pub(super) fn has_sent_last_frame(&self, id: ConnectionId) -> bool {
        let Some(connection) = self.all.get(&id) else { return false };
        connection.kind == ConnectionKind::Closing && !connection.blocked
    }

    /// Moves queued requests into `started`, visiting the clients in round-robin order, for as long
    /// as the fair queue has capacity.
    pub(super) fn take_turns(&mut self, started: &mut StartedRequests, out: &mut Vec<Action>) {
        while let Some(client) = self.fair_queue.next() {
            let (id, number) = client;
            let Some(connection) = self.all.get_mut(&id) else { continue };
            let takes_answers = connection.takes_answers();
            let account = connection.client_account(number);
            account.is_queued = false;
            if takes_answers {
                self.fair_queue.take_turn(client, account, started);
            }
            self.resume_reading(id, out);
        }
    }

    /// Decides whether to keep reading from a connection that has just delivered frames. If not,
    /// the connection stays paused until [`Self::resume_reading`] resumes it.
    pub(super) fn continue_or_pause_reading(&mut self, id: ConnectionId, out: &mut Vec<Action>) {
        let Some(connection) = self.all.get_mut(&id) else { return };
        connection.paused = !connection.may_read_more();
        if !connection.paused {
            out.push(Action::Resume(id));
        }
    }

    /// Resumes reading from a paused connection if backpressure no longer applies.
    pub(super) fn resume_reading(&mut self, id: ConnectionId, out: &mut Vec<Action>) {
        let Some(connection) = self.all.get_mut(&id) else { return };
        if connection.paused && connection.may_read_more() {
            connection.paused = false;
            out.push(Action::Resume(id));
        }
    }
}

impl Connection {
    /// Returns `true` if the member may read more from this connection.
    ///
    /// A client is not read while it has queued requests. A peer is read even if it has queued
    /// forwarded requests, because votes and acknowledgments must not wait behind them.
    fn may_read_more(&self) -> bool {
        let is_below_reply_limit = self.waiting < REPLY_BYTES_MAX;
        match self.kind {
            // The peer sends only a few small requests on this connection, so reading from it hardly
            // adds to the unsent bytes.
            ConnectionKind::Outbound(_) => true,
            ConnectionKind::Inbound(_) => is_below_reply_limit,
            _ => is_below_reply_limit && !self.own.has_waiting(),
        }
    }

    /// Returns `true` if more requests from the remote end may be executed. A client must keep its
    /// unread responses below [`REPLY_BYTES_MAX`].
    fn takes_answers(&self) -> bool {
        self.unread_answer_bytes() < REPLY_BYTES_MAX
    }

    /// Returns the bytes of responses that the client has not read yet, or 0 if the remote end is
    /// not a client.
    fn unread_answer_bytes(&self) -> usize {
        if matches!(self.kind, ConnectionKind::Client(..)) { self.waiting } else { 0 }
    }

    /// Drops all requests that arrived on this connection.
    fn drop_requests(&mut self, fair_queue: &mut FairQueue) {
        fair_queue.drop_account(&mut self.own);
        for account in self.forwarded_accounts.values_mut() {
            fair_queue.drop_account(account);
        }
        self.forwarded_accounts.clear();
    }

    /// Returns a client's account, and creates it if necessary. The client number [`DIRECT`] refers
    /// to the remote end itself, and other numbers refer to clients whose requests it forwards.
    fn client_account(&mut self, client: u64) -> &mut ClientAccount {
        if client == DIRECT {
            return &mut self.own;
        }
        let accounts = &mut self.forwarded_accounts;
        // The threshold is twice the number of accounts that survived the last cleanup, which makes
        // the amortized cost of the scan constant.
        if accounts.len() >= FORWARDED_ACCOUNTS_MAX.max(2 * self.accounts_after_cleanup)
            && !accounts.contains_key(&client)
        {
            accounts.retain(|_, account| !account.is_idle());
            self.accounts_after_cleanup = accounts.len();
        }
        accounts.entry(client).or_default()
    }
}
