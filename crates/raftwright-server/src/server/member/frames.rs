//! Events of connections: their start, the frames that arrive on them, and their end.

use bytes::Bytes;
use raftwright_core::{Direction, Input, Message, NodeId, Time};
use raftwright_log::decode_entries;
use raftwright_protocol::wire::{AppendHead, Frame, PeerContent, PeerMessage};
use raftwright_protocol::{Reason, Refusal, Reply, Request, UserId};

use super::{Action, ConnectionKind, Member};
use crate::replica::{Chunk, Origin, entry_metadata};
use crate::server::action::WriteStatus;
use crate::server::binding::ConnectionId;
use crate::server::dials::Redial;
use crate::server::limit_request_of_peer;
use raftwright_protocol::credential::Credential;

impl Member {
    /// Handles a new inbound connection to this member.
    pub fn handle_inbound_connection(&mut self, now: Time, id: ConnectionId, proof: Credential) {
        self.connections.add(id, ConnectionKind::UnknownPeer(proof));
        self.connections.set_idle_deadline(id, now + self.settings.idle_connection_timeout());
    }

    /// Returns the member whose messages are accepted on this connection.
    #[must_use]
    pub fn peer_at(&self, id: ConnectionId) -> Option<NodeId> {
        match self.connections.kind(id)? {
            ConnectionKind::Inbound(peer) | ConnectionKind::Outbound(peer) => Some(peer),
            _ => None,
        }
    }

    /// Returns the user of a connection, if it is that of a client.
    #[must_use]
    pub fn user_at(&self, id: ConnectionId) -> Option<UserId> {
        if self.connections.kind(id) != Some(ConnectionKind::Client) {
            return None;
        }
        self.connections.other_end(id).map(|end| end.user)
    }

    /// Returns the other members, each with the connection that this member has dialled to it, if there is one.
    pub fn links(&self) -> impl Iterator<Item = (NodeId, Option<ConnectionId>)> {
        let peers = self.members().members.keys().filter(|peer| **peer != self.me.id);
        peers.map(|peer| (*peer, self.connections.outbound(*peer)))
    }

    /// Handles frames from a connection. An earlier frame may change how the later ones are
    /// handled.
    pub fn handle_frames(
        &mut self,
        now: Time,
        id: ConnectionId,
        frames: Vec<Frame>,
        since_us: u64,
    ) {
        for frame in frames {
            let Some(kind) = self.connections.kind(id) else {
                if let Some(outcome) = self.dials.handle_frame(now, id, frame, &mut self.actions) {
                    self.handle_dial_outcome(now, outcome);
                }
                continue;
            };
            if let Err(what) = self.handle_frame(now, id, kind, frame, since_us) {
                self.warn_protocol_error(kind, &what);
                self.drop_connection(now, id);
                return;
            }
        }
        if self.connections.kind(id).is_some() {
            self.connections.continue_or_pause_reading(id, &mut self.actions);
        } else if self.dials.is_in_handshake(id) {
            self.actions.push(Action::Resume(id));
        }
    }

    /// Records that part of a frame has arrived, so that its sender counts as alive.
    pub fn note_partial_frame(&mut self, now: Time, id: ConnectionId) {
        if let Some(ConnectionKind::Inbound(from)) = self.connections.kind(id) {
            self.replica.handle_input(now, Input::Arriving { from });
        }
    }

    /// Handles one frame from a client or another server. An error means that the frame breaks the
    /// protocol.
    fn handle_frame(
        &mut self,
        now: Time,
        id: ConnectionId,
        kind: ConnectionKind,
        frame: Frame,
        since_us: u64,
    ) -> Result<(), String> {
        let arrival = Origin { connection: id.0, since_us, ..Origin::default() };
        match (kind, frame) {
            (ConnectionKind::UnknownPeer(credential), Frame::Hello(hello)) => {
                self.handle_hello(now, id, credential, &hello);
            }
            (ConnectionKind::UnknownPeer(credential), Frame::DialledBack { from }) => {
                self.take_connection_over(now, id, credential, from);
            }
            (
                ConnectionKind::Outbound(peer) | ConnectionKind::Unbound(peer, Direction::Outbound),
                Frame::DialBack,
            ) => {
                self.dials.dial_back(now, peer, &mut self.actions);
            }
            (ConnectionKind::Client, Frame::Request { id: request, request: body }) => {
                let (owner, user) = self
                    .connections
                    .other_end(id)
                    .map(|end| (end.owner, end.user))
                    .unwrap_or_default();
                let origin = Origin { request, owner, user, ..arrival };
                match limit_request_of_peer(origin, body) {
                    Ok((origin, body)) => self.handle_request(origin, body),
                    Err(reply) => self.push(id, &Frame::Reply { id: request, reply: *reply }),
                }
            }
            (
                ConnectionKind::Inbound(_),
                Frame::Forward { id: request, client, owner, user, request: body },
            ) => {
                let origin = Origin { request, forwarded: true, client, owner, user, ..arrival };
                self.handle_request(origin, body);
            }
            (
                ConnectionKind::Inbound(from) | ConnectionKind::Outbound(from),
                Frame::Message(message),
            ) => {
                self.handle_peer_message(now, from, message)?;
            }
            (ConnectionKind::Outbound(from), Frame::ForwardReply { id: request, reply }) => {
                self.replica.handle_forwarded_reply(now, from, request, reply);
            }
            // The other end gives a reason before it closes the connection.
            (
                ConnectionKind::Outbound(peer) | ConnectionKind::Unbound(peer, Direction::Outbound),
                Frame::Refused(refused),
            ) => {
                self.handle_peer_refusal(peer, refused);
                self.drop_connection(now, id);
            }
            (ConnectionKind::OneShot, Frame::Refused(refused)) => self.on_removal_claim(&refused),
            (kind, Frame::Ping { nonce }) => {
                if let ConnectionKind::SnapshotTo(peer) = kind {
                    self.note_receiver_progress(now, peer);
                }
                self.push(id, &Frame::Pong { nonce });
            }
            (_, Frame::Pong { nonce }) => {
                self.update_bindings(now, |binding, out| binding.handle_pong(now, id, nonce, out));
            }
            (ConnectionKind::Closing | ConnectionKind::OneShot, _) => {}
            (kind, frame) => self.handle_snapshot_frame(now, id, kind, frame)?,
        }
        Ok(())
    }

    /// Handles a frame of a snapshot transfer. Any other frame is a protocol error.
    fn handle_snapshot_frame(
        &mut self,
        now: Time,
        id: ConnectionId,
        kind: ConnectionKind,
        frame: Frame,
    ) -> Result<(), String> {
        match (kind, frame) {
            (ConnectionKind::SnapshotFrom(from), Frame::SnapshotOffer { term, info }) => {
                self.handle_snapshot_offer(now, from, id, term, info);
            }
            (ConnectionKind::SnapshotFrom(_), Frame::SnapshotChunk { offset, bytes }) => {
                self.handle_snapshot_piece(now, id, offset, bytes)?;
            }
            (ConnectionKind::SnapshotTo(peer), Frame::SnapshotWant { offset }) => {
                self.handle_snapshot_request(now, peer, offset)?;
            }
            (ConnectionKind::SnapshotTo(peer), Frame::SnapshotAnswer(answer)) => {
                self.handle_snapshot_answer(now, peer, answer);
            }
            (_, frame) => return Err(format!("a {} frame has no place there", frame.kind())),
        }
        Ok(())
    }

    /// Handles a request of a client, within the limits for its work. This is the entry for all clients, with or
    /// without a socket.
    pub fn handle_request(&mut self, origin: Origin, request: Request) {
        // Urgent requests other than writes come from this process itself, and are not counted as client requests.
        let is_own = origin.is_urgent() && !matches!(request, Request::Write { .. });
        if !is_own {
            self.counts.requests += 1 + u64::from(origin.sharers);
        }
        // Two kinds of requests bypass the fair queue. The replica limits the memory of reads that wait for changes,
        // and the member that sends urgent requests limits their number.
        if origin.is_urgent() || matches!(request, Request::Read { wait: Some(_), .. }) {
            return self.requests.push((origin, request));
        }
        let command_cost = self.replica.command_cost(&request);
        let begun = self.requests.len();
        let is_report = matches!(request, Request::Report(_));
        if !self.connections.admit(origin, request, command_cost, &mut self.requests) {
            let what = "too many requests wait for their turn".into();
            let answer = Refusal::not_applied(Reason::Busy { what }).into();
            self.actions.push(Action::reply(origin, Reply { answer, forwarded_to: None }));
        } else if self.requests.len() == begun && !is_report {
            self.counts.delayed += 1;
        }
    }

    /// Drops a request whose caller has gone, if it still waits for its turn.
    pub fn withdraw_request(&mut self, origin: Origin) {
        self.connections.withdraw(origin);
    }

    /// Handles a message of a peer. Its entries are verified before they reach the core.
    fn handle_peer_message(
        &mut self,
        now: Time,
        from: NodeId,
        message: PeerMessage,
    ) -> Result<(), String> {
        let free_log_bytes = message.free_log_bytes;
        let digest = message.digest;
        if let PeerContent::Whole(Message::PreVote(_)) = message.content {
            self.removed_peers.handle_removed_candidate(now, from);
        }
        let (message, chunk) = match message.content {
            PeerContent::Whole(message) => (message, Chunk::default()),
            PeerContent::Append(head, bytes) => {
                self.counts.appends_received += u64::from(head.count > 0);
                let chunk = checked_entries(&head, bytes)?;
                let metadata = entry_metadata(&chunk.entries).map_err(|error| error.to_string())?;
                let message = head.with_entries(metadata).map_err(|error| error.to_string())?;
                (message, chunk)
            }
        };
        let term = message.term();
        self.replica.receive_message(now, from, message, chunk, free_log_bytes);
        if let Some(digest) = digest {
            self.replica.receive_digest(now, term, digest);
        }
        Ok(())
    }

    /// Sends a frame on a connection.
    pub(super) fn push(&mut self, to: ConnectionId, frame: &Frame) {
        let frame = frame.encode();
        if self.connections.add_waiting_bytes(to, frame.byte_count()) {
            self.actions.push(Action::Push { to, frame, entries: None });
        }
    }

    /// Handles the write status of a connection, and continues the work that waited for the socket.
    pub fn handle_write_status(&mut self, now: Time, id: ConnectionId, status: WriteStatus) {
        self.connections.handle_write_status(now, id, status, &mut self.replica);
        if self.connections.has_sent_last_frame(id) {
            return self.drop_connection(now, id);
        }
        self.connections.resume_reading(id, &mut self.actions);
    }

    /// Handles the end of a connection. `protocol_error` describes received bytes that are not a valid
    /// frame.
    pub fn handle_closed_connection(
        &mut self,
        now: Time,
        id: ConnectionId,
        protocol_error: Option<String>,
    ) {
        if self.dials.is_in_handshake(id) {
            if let Some(outcome) = self.dials.handle_closed_connection(now, id, &mut self.actions) {
                self.handle_dial_outcome(now, outcome);
            }
            return;
        }
        let Some(kind) = self.connections.kind(id) else {
            return;
        };
        if let Some(what) = protocol_error {
            self.warn_protocol_error(kind, &what);
        }
        self.drop_connection(now, id);
    }

    /// Tells the operator that the other end of a connection broke the protocol.
    fn warn_protocol_error(&mut self, kind: ConnectionKind, what: &str) {
        let other_end = match kind {
            ConnectionKind::Inbound(peer)
            | ConnectionKind::Outbound(peer)
            | ConnectionKind::Unbound(peer, _)
            | ConnectionKind::SnapshotTo(peer)
            | ConnectionKind::SnapshotFrom(peer) => self.address_or_id(peer),
            ConnectionKind::Client => "a client".into(),
            ConnectionKind::UnknownPeer(_) | ConnectionKind::OneShot | ConnectionKind::Closing => {
                "somebody who dialled".into()
            }
        };
        self.actions.push(Action::WarnProtocolError(format!("{other_end} was cut off: {what}")));
    }

    /// Closes a connection and ends everything that depends on it. Dials the peer again if this
    /// member had dialled it.
    pub(super) fn drop_connection(&mut self, now: Time, id: ConnectionId) {
        if let Some(peer) = self.end_connection(now, id) {
            self.redial(now, peer);
        }
    }

    /// Connects to a peer again after the connection has ended, if it is still a member.
    pub(super) fn redial(&mut self, now: Time, peer: NodeId) {
        self.dials.handle_lost_connection(now, peer.0, Redial::AtOnce, &mut self.actions);
        self.cancel_dials_to_non_members();
    }

    /// Closes a connection and ends everything that depends on it. Returns the peer if this member
    /// had dialled it, because it must be dialled again.
    pub(super) fn end_connection(&mut self, now: Time, id: ConnectionId) -> Option<NodeId> {
        let kind = self.connections.remove(id)?;
        // Frames that were pushed before, such as a refusal, are still written.
        self.actions.push(Action::Close(id));
        self.deactivate_connection(now, id, kind);
        self.update_bindings(now, |binding, out| binding.handle_closed_connection(id, out));
        if let ConnectionKind::Outbound(peer) = kind {
            self.drop_transfer(now, peer);
        }
        let (peer, direction) = kind.link()?;
        (direction == Direction::Outbound).then_some(peer)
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
                if self.connections.unlink(id, peer, Direction::Inbound) {
                    self.replica.handle_link(now, peer, Direction::Inbound, false);
                }
                self.drop_requests_of_connection(now, id);
            }
            ConnectionKind::Outbound(peer) => {
                if self.connections.unlink(id, peer, Direction::Outbound) {
                    let text = format!("lost the connection to {}", self.address_or_id(peer));
                    self.actions.push(Action::RecordEvent("link", text));
                    self.replica.handle_link(now, peer, Direction::Outbound, false);
                }
            }
            ConnectionKind::Client => self.drop_requests_of_connection(now, id),
            ConnectionKind::SnapshotTo(peer) => self.handle_sending_ended(now, id, peer),
            ConnectionKind::SnapshotFrom(_) => self.handle_receiving_ended(id),
            ConnectionKind::Unbound(..)
            | ConnectionKind::UnknownPeer(_)
            | ConnectionKind::OneShot
            | ConnectionKind::Closing => {}
        }
    }

    /// Drops all requests that came on a closed connection: their replies are no longer needed.
    fn drop_requests_of_connection(&mut self, now: Time, id: ConnectionId) {
        self.requests.retain(|(origin, _)| origin.connection != id.0);
        self.replica.drop_requests_of_connection(now, id.0);
    }
}

/// Decodes the entries of an `AppendEntries` message, and checks them against its head.
fn checked_entries(head: &AppendHead, bytes: Bytes) -> Result<Chunk, String> {
    let entries = decode_entries(&bytes).map_err(|error| error.to_string())?;
    let first = head.prev_log_id.index.next();
    if entries.len() as u64 != u64::from(head.count)
        || entries.first().is_some_and(|entry| entry.index != first)
    {
        return Err("the entries are not those that their message describes".into());
    }
    Ok(Chunk { entries, bytes: vec![bytes] })
}
