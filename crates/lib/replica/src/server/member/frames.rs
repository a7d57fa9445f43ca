//! Handles the events on a member's connections: a connection opens, delivers frames, or closes.
//! Each frame is dispatched according to the role of the remote end.

use bytes::Bytes;
use raftwright_core::{Direction, Input, Message, NodeId, Time};
use raftwright_log::decode_entries;
use raftwright_protocol::wire::{AppendHead, Frame, PeerContent, PeerMessage};
use raftwright_protocol::{Reason, Rejection, Reply, Request};

use super::{Action, ConnectionKind, Member};
use crate::replica::{Chunk, Origin, entry_metadata};
use crate::server::action::WriteStatus;
use crate::server::dials::Redial;
use crate::server::{ConnectionId, limit_request_of_peer};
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

    /// Makes this member report the later requests of remote clients with [`Action::CallEnded`].
    pub const fn report_calls(&mut self) {
        self.calls.is_enabled = true;
    }

    /// Returns each other member together with this member's outbound connection to it, if there is
    /// one.
    pub fn links(&self) -> impl Iterator<Item = (NodeId, Option<ConnectionId>)> {
        let peers = self.members().members.keys().filter(|peer| **peer != self.me.id);
        peers.map(|peer| (*peer, self.connections.outbound(*peer)))
    }

    /// Handles frames from a connection, in order. A frame such as a hello can change how the
    /// following frames are handled.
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

    /// Handles one frame from a client or another server. Returns an error if the frame violates
    /// the protocol.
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
            (
                ConnectionKind::Client(owner, user, address),
                Frame::Request { id: request, request: body },
            ) => {
                let mut origin = Origin { request, owner, user, address, ..arrival };
                self.calls.begin(&mut origin, &body);
                match limit_request_of_peer(origin, body) {
                    Ok((origin, body)) => self.handle_request(origin, body),
                    Err(reply) => self.reject_request(origin, *reply),
                }
            }
            (
                ConnectionKind::Inbound(_) | ConnectionKind::Outbound(_),
                Frame::Forward {
                    id: request,
                    client,
                    owner,
                    user,
                    address,
                    certificate,
                    request: body,
                },
            ) => {
                let origin = Origin {
                    request,
                    forwarded: true,
                    client,
                    owner,
                    user,
                    address,
                    certificate,
                    ..arrival
                };
                self.handle_request(origin, body);
            }
            (
                ConnectionKind::Inbound(from) | ConnectionKind::Outbound(from),
                Frame::Message(message),
            ) => {
                self.handle_peer_message(now, from, message)?;
            }
            (ConnectionKind::Inbound(from), Frame::BackupReport(report)) => {
                self.replica.receive_backup_report(now, from, *report);
            }
            (
                ConnectionKind::Inbound(from) | ConnectionKind::Outbound(from),
                Frame::ForwardReply { id: request, reply },
            ) => {
                self.replica.handle_forwarded_reply(now, from, request, reply);
            }
            (kind, Frame::Ping { nonce }) => {
                if let ConnectionKind::SnapshotTo(peer) = kind {
                    self.note_receiver_progress(now, peer);
                }
                self.push(id, &Frame::Pong { nonce, date_ms: 0 });
            }
            (_, Frame::Pong { .. }) | (ConnectionKind::Closing | ConnectionKind::OneShot, _) => {}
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
                self.handle_snapshot_chunk(now, id, offset, bytes)?;
            }
            (ConnectionKind::SnapshotTo(peer), Frame::SnapshotWant { offset }) => {
                self.handle_snapshot_request(now, peer, offset)?;
            }
            (ConnectionKind::SnapshotTo(peer), Frame::SnapshotAnswer(answer)) => {
                self.handle_snapshot_answer(now, peer, answer);
            }
            (_, frame) => return Err(format!("unexpected {} frame", frame.kind())),
        }
        Ok(())
    }

    /// Submits a client request to the fair queue. All client requests enter here, whether they
    /// arrive on a socket or come from inside this process.
    pub fn handle_request(&mut self, mut origin: Origin, request: Request) {
        // Urgent requests come from a member itself, so they are not counted as client requests.
        if !origin.is_urgent() {
            self.counts.requests += 1 + u64::from(origin.sharers);
        }
        // Two kinds of requests bypass the fair queue, because they are limited elsewhere. The
        // sending member limits the number of urgent requests, and the replica limits the memory of
        // reads that wait for changes.
        if origin.is_urgent() || matches!(request, Request::Read { wait: Some(_), .. }) {
            return self.requests.push((origin, request));
        }
        let command_cost = self.replica.command_cost(&mut origin, &request);
        let started_before = self.requests.len();
        let is_report = matches!(request, Request::Report(_));
        if !self.connections.admit(origin, request, command_cost, &mut self.requests) {
            let what = "too many requests are queued".into();
            let answer = Rejection::not_applied(Reason::Busy { what }).into();
            self.reject_request(origin, Reply { answer, forwarded_to: None });
        } else if self.requests.len() == started_before && !is_report {
            self.counts.delayed += 1;
        }
    }

    /// Responds to a request that has not entered the fair queue.
    fn reject_request(&mut self, origin: Origin, reply: Reply) {
        let answer = reply.answer.clone();
        let action = Action::reply(origin, reply);
        if let Action::Push { to, frame, .. } = &action {
            self.connections.add_waiting_bytes(*to, frame.byte_count());
        }
        self.calls.end(origin, Some(answer), action, &mut self.actions);
    }

    /// Cancels a request if it is still waiting in the fair queue.
    pub fn withdraw_request(&mut self, origin: Origin) {
        self.connections.withdraw(origin);
    }

    /// Handles a Raft message from a peer. Log entries are validated before they reach the core.
    fn handle_peer_message(
        &mut self,
        now: Time,
        from: NodeId,
        message: PeerMessage,
    ) -> Result<(), String> {
        let PeerMessage { fitness, digest, .. } = message;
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
        self.replica.receive_message(now, from, message, chunk, fitness);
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

    /// Handles a connection's write status, and resumes the work that was waiting for the socket.
    pub fn handle_write_status(&mut self, now: Time, id: ConnectionId, status: WriteStatus) {
        self.connections.handle_write_status(now, id, status, &mut self.replica);
        if self.connections.has_sent_last_frame(id) {
            return self.drop_connection(now, id);
        }
        self.connections.resume_reading(id, &mut self.actions);
    }

    /// Handles a closed connection. `protocol_error` is set if the connection delivered bytes that
    /// are not a valid frame.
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

    /// Logs that a connection is being closed because the remote end violated the protocol.
    fn warn_protocol_error(&mut self, kind: ConnectionKind, what: &str) {
        let other_end = match kind {
            ConnectionKind::Inbound(peer)
            | ConnectionKind::Outbound(peer)
            | ConnectionKind::SnapshotTo(peer)
            | ConnectionKind::SnapshotFrom(peer) => self.address_or_id(peer),
            ConnectionKind::Client(..) => "a client".into(),
            ConnectionKind::UnknownPeer(_) | ConnectionKind::OneShot | ConnectionKind::Closing => {
                "an unidentified caller".into()
            }
        };
        let text = format!("disconnected {other_end} after a protocol error: {what}");
        self.actions.push(Action::WarnProtocolError(text));
    }

    /// Closes a connection and cancels everything that depends on it. An outbound peer connection
    /// is redialed.
    pub(super) fn drop_connection(&mut self, now: Time, id: ConnectionId) {
        if let Some(peer) = self.end_connection(now, id) {
            self.dials.handle_lost_connection(now, peer.0, Redial::Immediately, &mut self.actions);
            self.cancel_dials_to_non_members();
        }
    }

    /// Closes the connections to and from a peer.
    pub(super) fn drop_peer(&mut self, now: Time, peer: NodeId) {
        let both = [self.connections.inbound(peer), self.connections.outbound(peer)];
        for id in both.into_iter().flatten() {
            self.drop_connection(now, id);
        }
    }

    /// Closes a connection and cancels everything that depends on it. For an outbound peer
    /// connection, returns the peer, which the caller must redial.
    pub(super) fn end_connection(&mut self, now: Time, id: ConnectionId) -> Option<NodeId> {
        let kind = self.connections.remove(id)?;
        // Frames that were already pushed, such as a rejection, are still written.
        self.actions.push(Action::Close(id));
        self.unverified.remove(&id);
        match kind {
            ConnectionKind::Inbound(peer) => {
                self.replica.handle_link(now, peer, Direction::Inbound, false);
                self.drop_requests_of_connection(now, id);
            }
            ConnectionKind::Outbound(peer) => {
                let text = format!("lost the connection to {}", self.address_or_id(peer));
                self.actions.push(Action::RecordEvent("link", text));
                self.replica.handle_link(now, peer, Direction::Outbound, false);
                self.drop_transfer(now, peer);
                return Some(peer);
            }
            ConnectionKind::Client(..) => self.drop_requests_of_connection(now, id),
            ConnectionKind::SnapshotTo(peer) => self.handle_sending_ended(now, id, peer),
            ConnectionKind::SnapshotFrom(_) => self.handle_receiving_ended(id),
            ConnectionKind::UnknownPeer(_) | ConnectionKind::OneShot | ConnectionKind::Closing => {}
        }
        None
    }

    /// Drops all requests that arrived on a closed connection, because their replies can no longer
    /// be delivered.
    fn drop_requests_of_connection(&mut self, now: Time, id: ConnectionId) {
        self.calls.end_all(id, &mut self.actions);
        self.requests.retain(|(origin, _)| origin.connection != id.0);
        self.replica.drop_requests_of_connection(now, id.0);
    }
}

/// Decodes the entries of an `AppendEntries` message, and checks their count and first index
/// against the message header.
fn checked_entries(head: &AppendHead, bytes: Bytes) -> Result<Chunk, String> {
    let entries = decode_entries(&bytes).map_err(|error| error.to_string())?;
    let first = head.prev_log_id.index.next();
    if entries.len() as u64 != u64::from(head.count)
        || entries.first().is_some_and(|entry| entry.index != first)
    {
        return Err(format!(
            "the entries of an AppendEntries message do not match its header, which announces {} \
             entries from index {first}",
            head.count
        ));
    }
    Ok(Chunk { entries, bytes: vec![bytes] })
}
