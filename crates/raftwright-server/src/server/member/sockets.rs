//! Connections: their start and end, pauses in reading, and the closing of those that stay too
//! long.

use std::collections::BTreeMap;

use raftwright_core::{Direction, Input, NodeId, Time};
use raftwright_protocol::credential::Credential;
use raftwright_protocol::hello::Boot;
use raftwright_protocol::wire::{EncodedFrame, Frame};
use raftwright_protocol::{ClientId, UserId};

use super::turns::{ClientAccount, ClientScheduler};
use super::{Action, ConnectionKind, ConnectionState, Member};
use crate::server::REPLY_BYTES_MAX;
use crate::server::action::WriteStatus;
use crate::server::binding::ConnectionId;

/// Number of accounts for another member's clients at which idle accounts are removed.
const PASSED_ON_MAX: usize = 1024;

impl ConnectionState {
    /// Returns `true` if more may be read from this connection. A client is not read while requests
    /// of it wait. A member is read whatever its clients ask, because votes and acknowledgements
    /// must not wait behind that.
    fn may_read_more(&self) -> bool {
        let reads = self.waiting < REPLY_BYTES_MAX;
        match self.kind {
            // The other end sends nothing here that causes more output to it.
            ConnectionKind::Outbound(_) => true,
            ConnectionKind::Inbound(_) => reads,
            _ => reads && !self.own.has_waiting(),
        }
    }

    /// Returns `true` if more requests of the other end may be carried out. A client must read its
    /// answers; if `is_crowded` is set, it must have read all of them.
    pub(super) const fn takes_answers(&self, is_crowded: bool) -> bool {
        match self.kind {
            ConnectionKind::Client if is_crowded => self.waiting == 0,
            ConnectionKind::Client => self.waiting < REPLY_BYTES_MAX,
            _ => true,
        }
    }

    /// Counts bytes that wait for a connection's socket. Returns the number of them that are unread
    /// answers.
    pub(super) fn push(&mut self, bytes: usize) -> usize {
        self.waiting += bytes;
        if self.kind == ConnectionKind::Client { bytes } else { 0 }
    }

    /// Returns the bytes of answers that the client has not read yet.
    fn unread_answer_bytes(&self) -> usize {
        if self.kind == ConnectionKind::Client { self.waiting } else { 0 }
    }

    /// Drops all requests that came on this connection.
    fn drop_requests(&mut self, turns: &mut ClientScheduler) {
        turns.drop_account(&mut self.own);
        self.passed_on.values_mut().for_each(|account| turns.drop_account(account));
        self.passed_on.clear();
    }

    /// Returns the work that is counted for a client. Number 0 is the other end itself; other
    /// numbers are clients whose requests it forwards.
    pub(super) fn client_account(&mut self, client: u64) -> &mut ClientAccount {
        if client == 0 {
            return &mut self.own;
        }
        let accounts = &mut self.passed_on;
        if accounts.len() >= PASSED_ON_MAX && !accounts.contains_key(&client) {
            accounts.retain(|_, account| !account.is_idle());
        }
        accounts.entry(client).or_default()
    }
}

impl Member {
    /// Handles a new inbound connection to this member.
    pub fn handle_inbound_connection(
        &mut self,
        now: Time,
        id: ConnectionId,
        credential: Credential,
    ) {
        self.add_connection(id, ConnectionKind::UnknownPeer(credential));
        self.expect_to_leave(now, id);
    }

    /// Returns the member whose messages count on this connection.
    #[must_use]
    pub fn peer_at(&self, id: ConnectionId) -> Option<NodeId> {
        match self.connections.get(&id)?.kind {
            ConnectionKind::Inbound(peer) | ConnectionKind::Outbound(peer) => Some(peer),
            _ => None,
        }
    }

    /// Starts to manage a connection whose other end has this role.
    pub(super) fn add_connection(&mut self, id: ConnectionId, kind: ConnectionKind) {
        let boot = Boot { incarnation: 0, epoch: 0, nonce: 0 };
        let connection_state = ConnectionState {
            kind,
            boot,
            owner: ClientId::default(),
            user: UserId::ROOT,
            moved_to: None,
            own: ClientAccount::default(),
            passed_on: BTreeMap::new(),
            waiting: 0,
            held: false,
            paused: false,
            blocked: false,
        };
        self.connections.insert(id, connection_state);
    }

    /// Sends a frame on a connection.
    pub(super) fn push(&mut self, id: ConnectionId, frame: &Frame) {
        self.push_encoded(id, frame.encode(), None);
    }

    /// Sends an encoded frame on a connection.
    pub(super) fn push_encoded(
        &mut self,
        to: ConnectionId,
        frame: EncodedFrame,
        entries: Option<(raftwright_core::Index, raftwright_core::Index)>,
    ) {
        if let Some(connection_state) = self.connections.get_mut(&to) {
            self.unread += connection_state.push(frame.byte_count());
            self.actions.push(Action::Push { to, frame, entries });
        }
    }

    /// Handles the write status of a connection, and continues the work that waited for the socket.
    pub fn handle_write_status(&mut self, now: Time, id: ConnectionId, flushed: WriteStatus) {
        let Some(connection_state) = self.connections.get_mut(&id) else { return };
        let before = connection_state.unread_answer_bytes();
        connection_state.waiting = flushed.waiting;
        self.unread = self.unread - before + connection_state.unread_answer_bytes();
        self.take_answers(now, id);
        let Some(connection_state) = self.connections.get_mut(&id) else { return };
        let blocked = flushed.waiting > 0;
        if connection_state.kind == ConnectionKind::Leaving && !blocked {
            return self.drop_connection(now, id);
        }
        let turned = std::mem::replace(&mut connection_state.blocked, blocked) != blocked;
        if let ConnectionKind::Outbound(peer) = connection_state.kind {
            if turned {
                self.replica.handle_input(now, Input::Writable { peer, writable: !blocked });
            }
            if let Some((through, bytes)) = flushed.sent {
                self.replica.handle_input(now, Input::Sent { peer, through, bytes });
            }
        }
        self.resume_reading_if_allowed(id);
    }

    /// Continues the work that waited for a client to read its answers.
    fn take_answers(&mut self, now: Time, id: ConnectionId) {
        let is_crowded = self.is_crowded();
        let Some(connection_state) = self.connections.get_mut(&id) else { return };
        if !connection_state.takes_answers(is_crowded) {
            return;
        }
        if std::mem::take(&mut connection_state.held) {
            self.replica.hold_answers(id.0, false);
        }
        if connection_state.own.has_waiting() {
            self.turns.take_turn(now, ((id, 0), &mut connection_state.own), &mut self.requests);
        }
    }

    /// Returns `true` if clients leave so much unread that only those that have read everything are
    /// served.
    pub(super) const fn is_crowded(&self) -> bool {
        self.unread >= self.unread_max
    }

    /// Carries out waiting requests of busy clients, one client after the other, while there is
    /// room.
    pub(super) fn take_turns(&mut self, now: Time) {
        for _ in 0..self.turns.count() {
            let Some(client) = self.turns.next(now) else { return };
            let (is_crowded, (id, number)) = (self.is_crowded(), client);
            let Some(connection_state) = self.connections.get_mut(&id) else { continue };
            let takes_answers = connection_state.takes_answers(is_crowded);
            let account = connection_state.client_account(number);
            account.is_queued = false;
            if takes_answers {
                self.turns.take_turn(now, (client, account), &mut self.requests);
            }
            self.resume_reading_if_allowed(id);
        }
    }

    /// Reads from a paused connection again, if more may be read from it.
    pub(super) fn resume_reading_if_allowed(&mut self, id: ConnectionId) {
        let Some(connection_state) = self.connections.get_mut(&id) else { return };
        if connection_state.paused && connection_state.may_read_more() {
            connection_state.paused = false;
            self.actions.push(Action::Resume(id));
        }
    }

    /// Handles the end of a connection. `nonsense` describes received bytes that are not a valid
    /// frame.
    pub fn handle_closed_connection(
        &mut self,
        now: Time,
        id: ConnectionId,
        nonsense: Option<String>,
    ) {
        if self.dials.is_in_handshake(id) {
            if let Some(outcome) = self.dials.handle_closed_connection(now, id, &mut self.actions) {
                self.handle_dial_outcome(now, outcome);
            }
            return;
        }
        let Some(kind) = self.connections.get(&id).map(|connection_state| connection_state.kind)
        else {
            return;
        };
        if let Some(what) = nonsense {
            self.warn_protocol_error(kind, &what);
        }
        self.drop_connection(now, id);
    }

    /// Tells the operator that the other end of a connection broke the protocol.
    pub(super) fn warn_protocol_error(&mut self, kind: ConnectionKind, what: &str) {
        let text = format!("{} was cut off: {what}", self.describe_other_end(kind));
        self.actions.push(Action::WarnProtocolError(text));
    }

    /// Describes the other end of a connection, for messages to the operator.
    fn describe_other_end(&self, kind: ConnectionKind) -> String {
        match kind {
            ConnectionKind::Inbound(peer)
            | ConnectionKind::Outbound(peer)
            | ConnectionKind::Unbound(peer, _)
            | ConnectionKind::SnapshotTo(peer)
            | ConnectionKind::SnapshotFrom(peer) => self.address_or_id(peer),
            ConnectionKind::Client => "a client".into(),
            ConnectionKind::UnknownPeer(_) | ConnectionKind::Passing | ConnectionKind::Leaving => {
                "somebody who dialled".into()
            }
        }
    }

    /// Closes a connection and ends everything that depends on it. Dials the peer again if this
    /// member had dialled it.
    pub(super) fn drop_connection(&mut self, now: Time, id: ConnectionId) {
        if let Some(peer) = self.end_connection(now, id) {
            self.redial(now, peer);
        }
    }

    /// Closes both connections to a peer.
    pub(super) fn drop_peer(&mut self, now: Time, peer: NodeId) {
        let connections = [self.inbound.get(&peer).copied(), self.outbound.get(&peer).copied()];
        for id in connections.into_iter().flatten() {
            self.drop_connection(now, id);
        }
    }

    /// Connects to a peer again after the connection has ended, if it is still a member.
    pub(super) fn redial(&mut self, now: Time, peer: NodeId) {
        self.dials.handle_lost_connection(now, peer.0, true, &mut self.actions);
        self.cancel_dials_to_non_members();
    }

    /// Closes a connection and ends everything that depends on it. Returns the peer if this member
    /// had dialled it, because it must be dialled again.
    pub(super) fn end_connection(&mut self, now: Time, id: ConnectionId) -> Option<NodeId> {
        let mut connection_state = self.connections.remove(&id)?;
        connection_state.drop_requests(&mut self.turns);
        self.unread -= connection_state.unread_answer_bytes();
        let kind = connection_state.kind;
        // Frames that were pushed before, such as a refusal, are still written.
        self.actions.push(Action::Close(id));
        self.welcomes.remove(&id);
        self.deactivate_connection(now, id, kind);
        self.update_bindings(now, |binding, out| binding.handle_closed_connection(id, out));
        if let ConnectionKind::Outbound(peer) = kind {
            self.drop_transfer(now, peer);
        }
        match kind {
            ConnectionKind::Outbound(peer) | ConnectionKind::Unbound(peer, Direction::Outbound) => {
                Some(peer)
            }
            _ => None,
        }
    }

    /// Takes a connection out of use, and ends everything that depends on it, such as open
    /// requests.
    pub(super) fn deactivate_connection(
        &mut self,
        now: Time,
        id: ConnectionId,
        kind: ConnectionKind,
    ) {
        match kind {
            ConnectionKind::Inbound(peer) => {
                if self.inbound.get(&peer) == Some(&id) {
                    self.inbound.remove(&peer);
                    self.replica.handle_link(now, peer, Direction::Inbound, false);
                }
                if let Some(connection_state) = self.connections.get_mut(&id) {
                    connection_state.drop_requests(&mut self.turns);
                }
                self.drop_requests_of_connection(now, id);
            }
            ConnectionKind::Outbound(peer) => {
                if self.outbound.get(&peer) == Some(&id) {
                    self.outbound.remove(&peer);
                    let text = format!("lost the connection to {}", self.address_or_id(peer));
                    self.actions.push(Action::RecordEvent("link", text));
                    self.replica.handle_link(now, peer, Direction::Outbound, false);
                }
            }
            ConnectionKind::Client => self.drop_requests_of_connection(now, id),
            ConnectionKind::SnapshotTo(_) | ConnectionKind::SnapshotFrom(_) => {
                self.transfer_ended(now, id, kind)
            }
            ConnectionKind::Unbound(..)
            | ConnectionKind::UnknownPeer(_)
            | ConnectionKind::Passing
            | ConnectionKind::Leaving => {}
        }
    }

    /// Drops all requests that came on a closed connection: their replies are no longer needed.
    fn drop_requests_of_connection(&mut self, now: Time, id: ConnectionId) {
        self.requests.retain(|(origin, _)| origin.connection != id.0);
        self.replica.drop_requests_of_connection(now, id.0);
    }

    /// Sets the time at which this connection is closed if it belongs to neither a client nor a
    /// member.
    pub(super) fn expect_to_leave(&mut self, now: Time, id: ConnectionId) {
        self.guests.push_back((now + self.settings.idle_connection_timeout(), id));
    }

    /// Closes inbound connections whose other end never said hello, or was answered and did not
    /// hang up in time.
    pub(super) fn close_idle_connections(&mut self, now: Time) {
        while let Some((_, id)) = self.guests.pop_front_if(|(deadline, _)| *deadline <= now) {
            let kind = self.connections.get(&id).map(|connection_state| connection_state.kind);
            if matches!(
                kind,
                Some(
                    ConnectionKind::UnknownPeer(_)
                        | ConnectionKind::Passing
                        | ConnectionKind::Leaving
                )
            ) {
                self.drop_connection(now, id);
            }
        }
    }
}
