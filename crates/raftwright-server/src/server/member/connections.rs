//! A member's connections: who is at the other end, the bytes that wait to be sent, and the requests
//! that wait for their turn.
//!
//! **Invariant:** the unread bytes are the sum of the bytes that wait for the sockets of clients, and
//! the fair queue counts only work of open connections.

use std::collections::{BTreeMap, VecDeque};

use raftwright_core::{Direction, Input, NodeId, Time};
use raftwright_protocol::credential::Credential;
use raftwright_protocol::hello::{Boot, Welcome};
use raftwright_protocol::{ClientId, MemberData, Request, UserId};

use super::fair_queue::{Begun, ClientAccount, FairQueue};
use crate::replica::{ClientLimits, DIRECT, Origin, Replica};
use crate::server::action::{Action, WriteStatus};
use crate::server::binding::ConnectionId;
use crate::server::{LOCAL, REPLY_BYTES_MAX};

/// Number of accounts for the clients behind one connection at which idle accounts are first removed.
const FORWARDED_ACCOUNTS_MAX: usize = 1024;

/// Maximum number of waiting requests of a client inside this process. A client with a socket needs no such limit,
/// because its socket is not read while its requests wait.
const LOCAL_WAITING_MAX: usize = 4096;

/// All open connections of a member. A connection that the member dials is added only after its handshake.
#[derive(Debug)]
pub(super) struct Connections {
    all: BTreeMap<ConnectionId, Connection>,
    inbound: BTreeMap<NodeId, ConnectionId>,
    outbound: BTreeMap<NodeId, ConnectionId>,
    /// Accepted connections, and the time at which each is closed if it belongs to neither a client
    /// nor a member by then.
    idle_deadlines: VecDeque<(Time, ConnectionId)>,
    fair_queue: FairQueue,
    /// Bytes of answers that clients have not read.
    unread: usize,
    unread_max: usize,
}

/// Role of the other end of a member's connection, such as a client or another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionKind {
    /// Unknown: no hello has arrived yet.
    UnknownPeer(Credential),
    /// A client.
    Client,
    /// A member whose connection is not bound to a start of it yet.
    Unbound(NodeId, Direction),
    /// A member that has dialled this member.
    Inbound(NodeId),
    /// A member that this member has dialled.
    Outbound(NodeId),
    /// A member to which this member sends a snapshot.
    SnapshotTo(NodeId),
    /// A member that claims to lead, and sends a snapshot to this member.
    SnapshotFrom(NodeId),
    /// A server that gets an answer to its hello, such as a bootstrap report, and then closes the connection.
    OneShot,
    /// The other end receives a last frame before this member closes the connection.
    Closing,
}

/// Identity that the other end of a connection gave in the handshake.
#[derive(Debug, Default)]
pub(super) struct OtherEnd {
    /// Start of the member.
    pub(super) boot: Option<Boot>,
    /// Peer on whose request this member has opened the connection.
    pub(super) opened_for: Option<NodeId>,
    /// Id of the client, derived from its secret.
    pub(super) owner: ClientId,
    /// User that the client has authenticated as.
    pub(super) user: UserId,
    /// Data that the member publishes, until its connection is bound.
    pub(super) data: Option<MemberData>,
    /// Welcome that the member gets once its connection is bound.
    pub(super) welcome: Option<Box<Welcome>>,
}

/// One connection: the other end, its open requests, and the bytes to be sent.
#[derive(Debug)]
struct Connection {
    kind: ConnectionKind,
    other_end: OtherEnd,
    /// Requests that the other end makes for itself.
    own: ClientAccount,
    /// Requests that a member forwards for its clients, or those of this process, by client number.
    forwarded_accounts: BTreeMap<u64, ClientAccount>,
    /// Number of accounts in `forwarded_accounts` after the last removal of idle ones.
    accounts_after_cleanup: usize,
    /// Bytes that wait for the socket.
    waiting: usize,
    /// The client does not read its answers, so the replica produces no more for it.
    holds_answers: bool,
    /// Nothing is read from the connection until [`Action::Resume`].
    paused: bool,
    /// The socket is full.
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
            unread: 0,
            unread_max: limits.unread_bytes_max,
        };
        connections.add(ConnectionId(LOCAL), ConnectionKind::Client);
        connections
    }

    /// Starts to manage a connection whose other end has this role.
    pub(super) fn add(&mut self, id: ConnectionId, kind: ConnectionKind) {
        let new = Connection {
            kind,
            other_end: OtherEnd::default(),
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

    /// Forgets a connection and its requests. Returns the role of its other end.
    pub(super) fn remove(&mut self, id: ConnectionId) -> Option<ConnectionKind> {
        let mut connection = self.all.remove(&id)?;
        connection.drop_requests(&mut self.fair_queue);
        self.unread -= connection.unread_answer_bytes();
        Some(connection.kind)
    }

    pub(super) fn kind(&self, id: ConnectionId) -> Option<ConnectionKind> {
        self.all.get(&id).map(|connection| connection.kind)
    }

    /// Sets the role of a connection's other end.
    pub(super) fn set_kind(&mut self, id: ConnectionId, kind: ConnectionKind) {
        if let Some(connection) = self.all.get_mut(&id) {
            // Bytes may wait from before the hello, such as a pong.
            self.unread -= connection.unread_answer_bytes();
            connection.kind = kind;
            self.unread += connection.unread_answer_bytes();
        }
    }

    pub(super) fn other_end(&self, id: ConnectionId) -> Option<&OtherEnd> {
        self.all.get(&id).map(|connection| &connection.other_end)
    }

    pub(super) fn other_end_mut(&mut self, id: ConnectionId) -> Option<&mut OtherEnd> {
        self.all.get_mut(&id).map(|connection| &mut connection.other_end)
    }

    /// Returns the members that send messages on a connection, or soon will.
    pub(super) fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.all.values().filter_map(|connection| Some(connection.kind.link()?.0))
    }

    /// Returns the bound connection that a peer dialled.
    pub(super) fn inbound(&self, peer: NodeId) -> Option<ConnectionId> {
        self.inbound.get(&peer).copied()
    }

    /// Returns the bound connection on which this member dialled a peer.
    pub(super) fn outbound(&self, peer: NodeId) -> Option<ConnectionId> {
        self.outbound.get(&peer).copied()
    }

    /// Returns `true` if a peer has a bound connection in either direction.
    pub(super) fn is_connected(&self, peer: NodeId) -> bool {
        self.inbound.contains_key(&peer) || self.outbound.contains_key(&peer)
    }

    /// Makes an unbound connection the link to its peer. Returns the peer and the direction.
    pub(super) fn link(&mut self, id: ConnectionId) -> Option<(NodeId, Direction)> {
        let ConnectionKind::Unbound(peer, direction) = self.kind(id)? else { return None };
        let (bound, links) = match direction {
            Direction::Inbound => (ConnectionKind::Inbound(peer), &mut self.inbound),
            Direction::Outbound => (ConnectionKind::Outbound(peer), &mut self.outbound),
        };
        links.insert(peer, id);
        self.set_kind(id, bound);
        Some((peer, direction))
    }

    /// Takes a peer's connection out of use, and drops the requests that wait on it. Returns `true`
    /// if it was the link to that peer.
    pub(super) fn unlink(&mut self, id: ConnectionId, peer: NodeId, direction: Direction) -> bool {
        if let Some(connection) = self.all.get_mut(&id) {
            connection.drop_requests(&mut self.fair_queue);
        }
        let links = match direction {
            Direction::Inbound => &mut self.inbound,
            Direction::Outbound => &mut self.outbound,
        };
        links.get(&peer) == Some(&id) && links.remove(&peer).is_some()
    }

    /// Sets the time at which a connection is closed if it belongs to neither a client nor a member.
    pub(super) fn set_idle_deadline(&mut self, id: ConnectionId, deadline: Time) {
        self.idle_deadlines.push_back((deadline, id));
    }

    /// Dequeues the next inbound connection whose other end has sent no hello in time, or has not closed it after its
    /// exchange.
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

    /// Returns `true` if [`Self::take_turns`] has something to do.
    pub(super) fn has_turn(&self) -> bool {
        self.fair_queue.has_next()
    }

    pub(super) const fn set_disk_backlog(&mut self, has_backlog: bool) {
        self.fair_queue.has_disk_backlog = has_backlog;
    }

    /// Returns the bytes that wait for a connection's socket.
    pub(super) fn waiting_bytes(&self, id: ConnectionId) -> usize {
        self.all.get(&id).map_or(0, |connection| connection.waiting)
    }

    /// Counts bytes that now wait for a connection's socket. Returns `false` if it is closed.
    pub(super) fn add_waiting_bytes(&mut self, id: ConnectionId, bytes: usize) -> bool {
        let Some(connection) = self.all.get_mut(&id) else { return false };
        connection.set_waiting(connection.waiting + bytes, &mut self.unread);
        true
    }

    /// Returns `true` if an answer of this size fits within the limit for unread answers.
    pub(super) const fn has_room_for_answer(&self, bytes: usize) -> bool {
        self.unread + bytes <= self.unread_max
    }

    /// Returns `true` if the unread answers have reached their limit. Only clients that have read all their answers
    /// are served then.
    const fn is_crowded(&self) -> bool {
        self.unread >= self.unread_max
    }

    /// Takes a client's request, and adds it to `begun` at once if it need not wait for its turn. Returns `false` if
    /// too many requests wait already, so that the caller must refuse it. A request on a closed connection is dropped,
    /// and gives `true`, because no refusal could reach its client.
    pub(super) fn admit(
        &mut self,
        mut origin: Origin,
        request: Request,
        command_cost: Option<u32>,
        begun: &mut Begun,
    ) -> bool {
        let is_crowded = self.is_crowded();
        let Some(connection) = self.all.get_mut(&ConnectionId(origin.connection)) else {
            return true;
        };
        let takes_answers = connection.takes_answers(is_crowded);
        let account = connection.client_account(origin.client);
        if origin.connection == LOCAL && account.waiting_count() >= LOCAL_WAITING_MAX {
            return false;
        }
        origin.units = self.fair_queue.cost(account, &request, command_cost) + origin.sharers;
        if takes_answers {
            return self.fair_queue.submit(account, origin, request, begun);
        }
        account.keep_for_later_turn(origin, request);
        true
    }

    /// Drops a request if it waits for its turn.
    pub(super) fn withdraw(&mut self, origin: Origin) {
        if let Some(connection) = self.all.get_mut(&ConnectionId(origin.connection)) {
            connection.client_account(origin.client).withdraw(origin.request);
        }
    }

    /// Records that a request is answered by `reply`. The replica holds further answers back if the
    /// client does not read them. Returns `false` if the connection is closed.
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
            connection.set_waiting(connection.waiting + frame.byte_count(), &mut self.unread);
            if !connection.holds_answers && !connection.takes_answers(false) {
                connection.holds_answers = true;
                self.fair_queue.release(&mut connection.own);
                replica.hold_answers(id.0, true);
            }
        }
        true
    }

    /// Handles the write status of a connection, and continues the work that waited for the socket.
    pub(super) fn handle_write_status(
        &mut self,
        now: Time,
        id: ConnectionId,
        status: WriteStatus,
        replica: &mut Replica,
    ) {
        let Some(connection) = self.all.get_mut(&id) else { return };
        connection.set_waiting(status.waiting, &mut self.unread);
        if connection.takes_answers(self.unread >= self.unread_max) {
            if std::mem::take(&mut connection.holds_answers) {
                replica.hold_answers(id.0, false);
            }
            self.fair_queue.queue_client((id, DIRECT), &mut connection.own);
        }
        let blocked = status.waiting > 0;
        let has_changed = std::mem::replace(&mut connection.blocked, blocked) != blocked;
        if let ConnectionKind::Outbound(peer) = connection.kind {
            if has_changed {
                replica.handle_input(now, Input::Writable { peer, writable: !blocked });
            }
            if let Some((through, bytes)) = status.sent {
                replica.handle_input(now, Input::Sent { peer, through, bytes });
            }
        }
    }

    /// Returns `true` if a connection is closing, and its last write status showed no unsent bytes.
    pub(super) fn has_sent_last_frame(&self, id: ConnectionId) -> bool {
        let Some(connection) = self.all.get(&id) else { return false };
        connection.kind == ConnectionKind::Closing && !connection.blocked
    }

    /// Moves waiting requests into `begun`, one client after the other, while the fair queue has room.
    pub(super) fn take_turns(&mut self, begun: &mut Begun, out: &mut Vec<Action>) {
        while let Some(client) = self.fair_queue.next() {
            let is_crowded = self.is_crowded();
            let (id, number) = client;
            let Some(connection) = self.all.get_mut(&id) else { continue };
            let takes_answers = connection.takes_answers(is_crowded);
            let account = connection.client_account(number);
            account.is_queued = false;
            if takes_answers {
                self.fair_queue.take_turn(client, account, begun);
            }
            self.resume_reading(id, out);
        }
    }

    /// Decides whether a connection that has delivered frames is read on. If not, it stays paused until
    /// [`Self::resume_reading`] finds that more may be read.
    pub(super) fn continue_or_pause_reading(&mut self, id: ConnectionId, out: &mut Vec<Action>) {
        let Some(connection) = self.all.get_mut(&id) else { return };
        connection.paused = !connection.may_read_more();
        if !connection.paused {
            out.push(Action::Resume(id));
        }
    }

    /// Reads from a paused connection again, if more may be read from it.
    pub(super) fn resume_reading(&mut self, id: ConnectionId, out: &mut Vec<Action>) {
        let Some(connection) = self.all.get_mut(&id) else { return };
        if connection.paused && connection.may_read_more() {
            connection.paused = false;
            out.push(Action::Resume(id));
        }
    }
}

impl ConnectionKind {
    /// Returns the member that sends messages on this connection, or soon will, and who dialled.
    pub(super) const fn link(self) -> Option<(NodeId, Direction)> {
        match self {
            Self::Unbound(peer, direction) => Some((peer, direction)),
            Self::Inbound(peer) => Some((peer, Direction::Inbound)),
            Self::Outbound(peer) => Some((peer, Direction::Outbound)),
            _ => None,
        }
    }
}

impl Connection {
    /// Sets the bytes that wait for the socket, and updates the sum of all unread answers.
    fn set_waiting(&mut self, bytes: usize, unread: &mut usize) {
        *unread -= self.unread_answer_bytes();
        self.waiting = bytes;
        *unread += self.unread_answer_bytes();
    }

    /// Returns `true` if more may be read from this connection. A client is not read while its requests wait. A
    /// member is read even if its forwarded requests wait, because votes and acknowledgements must not wait behind
    /// them.
    fn may_read_more(&self) -> bool {
        let reads = self.waiting < REPLY_BYTES_MAX;
        match self.kind {
            // The peer sends no requests here, so reading on does not add replies to the unsent bytes.
            ConnectionKind::Outbound(_) => true,
            ConnectionKind::Inbound(_) => reads,
            _ => reads && !self.own.has_waiting(),
        }
    }

    /// Returns `true` if more requests of the other end may be carried out. A client must read its
    /// answers; if `is_crowded` is set, it must have read all of them.
    const fn takes_answers(&self, is_crowded: bool) -> bool {
        match self.kind {
            ConnectionKind::Client if is_crowded => self.waiting == 0,
            ConnectionKind::Client => self.waiting < REPLY_BYTES_MAX,
            _ => true,
        }
    }

    /// Returns the bytes of answers that the client has not read yet.
    fn unread_answer_bytes(&self) -> usize {
        if self.kind == ConnectionKind::Client { self.waiting } else { 0 }
    }

    /// Drops all requests that came on this connection.
    fn drop_requests(&mut self, fair_queue: &mut FairQueue) {
        fair_queue.drop_account(&mut self.own);
        for account in self.forwarded_accounts.values_mut() {
            fair_queue.drop_account(account);
        }
        self.forwarded_accounts.clear();
    }

    /// Returns the work that is counted for a client. [`DIRECT`] is the other end itself; other
    /// numbers are clients whose requests it forwards.
    fn client_account(&mut self, client: u64) -> &mut ClientAccount {
        if client == DIRECT {
            return &mut self.own;
        }
        let accounts = &mut self.forwarded_accounts;
        // The threshold doubles with the accounts that remain, so that the scan has a constant amortised cost.
        if accounts.len() >= FORWARDED_ACCOUNTS_MAX.max(2 * self.accounts_after_cleanup)
            && !accounts.contains_key(&client)
        {
            accounts.retain(|_, account| !account.is_idle());
            self.accounts_after_cleanup = accounts.len();
        }
        accounts.entry(client).or_default()
    }
}
