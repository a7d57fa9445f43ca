//! Frames that arrive on connections.

use bytes::Bytes;
use raftwright_core::{Direction, Input, Message, NodeId, Time};
use raftwright_log::decode_entries;
use raftwright_protocol::Request;
use raftwright_protocol::wire::{AppendHead, Frame, PeerContent, PeerMessage};

use super::turns::request_cost;
use super::{Action, ConnectionKind, Member};
use crate::replica::{Chunk, Origin, entry_metadata};
use crate::server::binding::ConnectionId;

impl Member {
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
            let Some(kind) =
                self.connections.get(&id).map(|connection_state| connection_state.kind)
            else {
                if let Some(outcome) = self.dials.handle_frame(now, id, frame, &mut self.actions) {
                    self.handle_dial_outcome(now, outcome);
                }
                continue;
            };
            if let Err(what) = self.handle_frame(now, (id, kind), frame, since_us) {
                self.warn_protocol_error(kind, &what);
                self.drop_connection(now, id);
                return;
            }
        }
        match self.connections.get_mut(&id) {
            Some(connection_state) => {
                connection_state.paused = true;
                self.resume_reading_if_allowed(id);
            }
            None if self.dials.is_in_handshake(id) => self.actions.push(Action::Resume(id)),
            None => {}
        }
    }

    /// Records that part of a frame has arrived, so that its sender counts as alive.
    pub fn note_partial_frame(&mut self, now: Time, id: ConnectionId) {
        if let Some(ConnectionKind::Inbound(from)) =
            self.connections.get(&id).map(|connection_state| connection_state.kind)
        {
            self.replica.handle_input(now, Input::Arriving { from });
        }
    }

    /// Handles one frame from a client or another server. An error means that the frame breaks the
    /// protocol.
    fn handle_frame(
        &mut self,
        now: Time,
        (id, kind): (ConnectionId, ConnectionKind),
        frame: Frame,
        since_us: u64,
    ) -> Result<(), String> {
        match (kind, frame) {
            (ConnectionKind::UnknownPeer(credential), Frame::Hello(hello)) => {
                self.hello_from(now, id, credential, &hello);
            }
            (ConnectionKind::Client, Frame::Request { id: request, request: body }) => {
                let (owner, user) =
                    self.connections.get(&id).map(|p| (p.owner, p.user)).unwrap_or_default();
                let connection = id.0;
                let origin =
                    Origin { connection, request, since_us, owner, user, ..Origin::default() };
                self.handle_client_request(now, id, origin, body);
            }
            (
                ConnectionKind::Inbound(_),
                Frame::Forward { id: request, client, owner, user, request: body },
            ) => {
                let origin = Origin {
                    connection: id.0,
                    request,
                    forwarded: true,
                    client,
                    owner,
                    user,
                    since_us,
                    ..Origin::default()
                };
                self.handle_client_request(now, id, origin, body);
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
            (ConnectionKind::SnapshotFrom(from), Frame::SnapshotOffer { term, info }) => {
                self.snapshot_offered(now, (from, id), term, info);
            }
            (ConnectionKind::SnapshotFrom(_), Frame::SnapshotChunk { offset, bytes }) => {
                self.handle_snapshot_piece(now, id, (offset, bytes))?;
            }
            (ConnectionKind::SnapshotTo(peer), Frame::SnapshotWant { offset }) => {
                self.handle_snapshot_request(now, peer, offset)?;
            }
            (ConnectionKind::SnapshotTo(peer), Frame::SnapshotAnswer(answer)) => {
                self.snapshot_answered(now, peer, answer);
            }
            // The other end gives a reason before it closes the connection.
            (
                ConnectionKind::Outbound(peer) | ConnectionKind::Unbound(peer, Direction::Outbound),
                Frame::Refused(refused),
            ) => {
                self.handle_peer_refusal(peer, refused);
                self.drop_connection(now, id);
            }
            (ConnectionKind::Passing, Frame::Refused(refused)) => self.on_removal_claim(&refused),
            (kind, Frame::Ping { nonce }) => {
                if let ConnectionKind::SnapshotTo(peer) = kind {
                    self.note_receiver_progress(now, peer);
                }
                self.push(id, &Frame::Pong { nonce });
            }
            (_, Frame::Pong { nonce }) => {
                self.update_bindings(now, |binding, out| binding.handle_pong(now, id, nonce, out));
            }
            (ConnectionKind::Leaving | ConnectionKind::Passing, _) => {}
            (_, frame) => return Err(format!("a {} frame has no place there", frame.kind())),
        }
        Ok(())
    }

    /// Handles a request of a client, within the limits for its work.
    fn handle_client_request(
        &mut self,
        now: Time,
        id: ConnectionId,
        mut origin: Origin,
        request: Request,
    ) {
        self.counts.requests += 1;
        // Reads that wait for changes do not count as work: the replica limits their size. The member
        // that forwards urgent requests limits those.
        if origin.is_urgent() || matches!(request, Request::Read { wait: Some(_), .. }) {
            return self.handle_request(origin, request);
        }
        let is_crowded = self.is_crowded();
        let Some(connection_state) = self.connections.get_mut(&id) else { return };
        origin.units = request_cost(&request);
        let takes_answers = connection_state.takes_answers(is_crowded);
        let account = connection_state.client_account(origin.client);
        if takes_answers {
            let client = (id, origin.client);
            self.turns.ask(now, (client, account), (origin, request), &mut self.requests);
        } else {
            account.keep_for_later_turn(origin, request);
        }
    }

    /// Handles a message of a peer. Its entries are verified before they reach the core.
    fn handle_peer_message(
        &mut self,
        now: Time,
        from: NodeId,
        message: PeerMessage,
    ) -> Result<(), String> {
        let (free_log_bytes, digest) = (message.free_log_bytes, message.digest);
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
