//! The sockets of a simulated server. They buffer received bytes until the server reads them, and
//! count unsent bytes so that the server can apply backpressure.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftwright_core::{Index, NodeId};
use raftwright_protocol::wire::EncodedFrame;
use raftwright_replica::server::{ConnectionId, DialId, WriteStatus};

use super::{Process, credential_of};
use crate::network::{DialResult, Participant, WireEnd, WireId};
use crate::probes::Probe;
use crate::world::World;

/// All simulated sockets of a server, by connection. A connection from the server to itself has two
/// sockets.
#[derive(Debug, Default)]
pub(super) struct ServerSockets {
    sockets: BTreeMap<ConnectionId, ServerSocket>,
    /// Connections whose send progress has not been reported to the server yet.
    touched: BTreeSet<ConnectionId>,
}

/// Returns the connection ID that the server at this end of a wire uses.
pub(crate) const fn connection_id(wire: WireId, end: WireEnd) -> ConnectionId {
    ConnectionId(wire.0 << 1 | end as u64)
}

/// One simulated socket of a server, with its received and unsent bytes.
#[derive(Debug)]
struct ServerSocket {
    wire: WireId,
    end: WireEnd,
    /// Bytes that have arrived but have not been read yet.
    held: Vec<Bytes>,
    /// `true` if the connection was closed after the bytes in `held`.
    ended: bool,
    /// `true` while reading is paused, because the server is still handling the previous frames.
    paused: bool,
    /// `true` while the send buffer is full.
    stalled: bool,
    /// Number of bytes in the send buffer.
    waiting: usize,
    /// Index of the last log entry that was queued on this socket but not yet reported as sent.
    unsent: Option<Index>,
}

impl ServerSockets {
    /// Adds a socket for one end of a new simulated connection.
    pub(super) fn add_socket(&mut self, wire: WireId, end: WireEnd) -> ConnectionId {
        let socket = ServerSocket {
            wire,
            end,
            held: Vec::new(),
            ended: false,
            paused: false,
            stalled: false,
            waiting: 0,
            unsent: None,
        };
        let connection = connection_id(wire, end);
        self.sockets.insert(connection, socket);
        connection
    }

    /// Keeps received bytes until the server reads them.
    pub(super) fn hold_received_bytes(&mut self, connection: ConnectionId, bytes: Bytes) {
        if let Some(socket) = self.sockets.get_mut(&connection) {
            socket.held.push(bytes);
        }
    }

    /// Records that the connection was closed after the bytes received so far.
    pub(super) fn mark_ended(&mut self, connection: ConnectionId) {
        if let Some(socket) = self.sockets.get_mut(&connection) {
            socket.ended = true;
        }
    }

    /// Records that a socket's send buffer is full, or accepts bytes again.
    pub(super) fn set_stalled(&mut self, connection: ConnectionId, stalled: bool) {
        if let Some(socket) = self.sockets.get_mut(&connection) {
            socket.stalled = stalled;
            self.touched.insert(connection);
        }
    }

    /// Sends a frame over a connection of the simulated server.
    pub(super) fn send_frame(
        &mut self,
        world: &mut World,
        to: ConnectionId,
        frame: EncodedFrame,
        entries: Option<(Index, Index)>,
    ) {
        let Some(socket) = self.sockets.get_mut(&to) else { return };
        socket.waiting += frame.byte_count();
        socket.unsent = entries.map(|(_, through)| through).or(socket.unsent);
        self.touched.insert(to);
        world.send((socket.wire, socket.end), frame);
    }

    /// Returns `true` if any connection may deliver invalid frames, because the network corrupted
    /// them or because an unknown peer sent them.
    pub(super) fn may_deliver_invalid_frames(&self, world: &World) -> bool {
        self.sockets.values().any(|socket| {
            let dialler = world.network.participant_at(socket.wire, WireEnd::Dialler);
            matches!(dialler, Some(Participant::UnknownPeer(_)))
                || world.network.has_corrupted_data(socket.wire, socket.end)
        })
    }

    /// Allows the server to read a socket again. Returns `true` if there is something to read.
    pub(super) fn resume_reading(&mut self, connection: ConnectionId) -> bool {
        let Some(socket) = self.sockets.get_mut(&connection) else { return false };
        socket.paused = false;
        socket.ended || !socket.held.is_empty()
    }

    /// Closes one connection of the simulated server.
    pub(super) fn close_socket(&mut self, world: &mut World, connection: ConnectionId) {
        if let Some(socket) = self.sockets.remove(&connection) {
            world.close(socket.wire, socket.end);
        }
    }

    /// Closes all connections of the simulated server.
    pub(super) fn close_all(&mut self, world: &mut World) {
        for socket in std::mem::take(&mut self.sockets).into_values() {
            world.close(socket.wire, socket.end);
        }
        self.touched.clear();
    }

    /// Returns `true` if a socket has send progress that must be reported to the server.
    pub(super) fn has_changed_sockets(&self) -> bool {
        !self.touched.is_empty()
    }

    /// Returns the send progress of all sockets that changed. Unless its send buffer is full, a
    /// socket counts as having sent everything.
    pub(super) fn take_send_progress(&mut self) -> Vec<(ConnectionId, WriteStatus)> {
        let flush = |connection| {
            let socket = self.sockets.get_mut(&connection)?;
            if socket.stalled {
                return Some((connection, WriteStatus { waiting: socket.waiting, sent: None }));
            }
            socket.waiting = 0;
            let sent = socket.unsent.take().map(|through| (through, 0));
            Some((connection, WriteStatus { waiting: 0, sent }))
        };
        std::mem::take(&mut self.touched).into_iter().filter_map(flush).collect()
    }
}

impl Process {
    /// Decodes the bytes that a connection has received, and passes the frames to the server. If
    /// there are no frames left and the connection is closed, reports that to the server instead.
    pub(super) fn read_received_frames(&mut self, world: &mut World, connection: ConnectionId) {
        let now = world.now();
        let Some(socket) =
            self.sockets.sockets.get_mut(&connection).filter(|socket| !socket.paused)
        else {
            return;
        };
        let (wire, end, held) = (socket.wire, socket.end, std::mem::take(&mut socket.held));
        let received = match held.as_slice() {
            [] => Ok(Vec::new()),
            [bytes] => world.receive(wire, end, bytes),
            several => world.receive(wire, end, &several.concat()),
        };
        match received {
            Ok(frames) if frames.is_empty() && socket.ended => {
                self.server.handle_closed_connection(now, connection, None)
            }
            Ok(frames) if frames.is_empty() => self.server.note_partial_frame(now, connection),
            Ok(frames) => {
                socket.paused = true;
                let other = world.network.participant_at(wire, end.other());
                if let Some(Participant::Client(client)) = other
                    && client < world.first_greedy()
                    && self.server.member().is_some()
                {
                    world.checkers.requests_received(connection, &frames);
                }
                if let Some(peer) = self.peer_at(connection) {
                    self.check_identity_of_peer(world, peer, wire, end);
                    // A member that has stopped serving ignores Raft messages.
                    if self.resources.store_observer.is_readable() {
                        world.checkers.messages_received(self.index, peer, &frames);
                    }
                    // A leader whose state is hidden while it repairs a file still hears its peers.
                    if self.server.member().is_some_and(|it| it.replica().condition().may_vote()) {
                        world.checkers.responses_received(self.index, peer, &frames);
                    }
                }
                self.server.handle_frames(now, connection, frames, 0);
            }
            Err(what) => {
                self.handle_undecodable_bytes(world, wire, end, &what);
                self.server.handle_closed_connection(now, connection, Some(what));
            }
        }
    }

    fn peer_at(&self, connection: ConnectionId) -> Option<NodeId> {
        self.server.member()?.peer_at(connection)
    }

    /// Checks that a connection that the server attributes to `peer` is authenticated with the key
    /// that the cluster configuration lists for `peer`.
    fn check_identity_of_peer(&self, world: &mut World, peer: NodeId, wire: WireId, end: WireEnd) {
        let credential = world.network.credential_at(wire, end.other());
        let Some(member) = self.server.member() else { return };
        let Some(known) = member.replica().raft().membership().members.get(&peer) else { return };
        // An invited member has no key in the configuration yet.
        if !known.is_invited() && credential_of(known.incarnation) != credential {
            let what = format!("{} accepted messages from an impostor of {peer}", self.address);
            world.checkers.fail("identity", what);
        }
    }

    /// Handles received bytes that cannot be decoded. This is a violation, unless the bytes were
    /// corrupted in transit or came from a Byzantine member.
    fn handle_undecodable_bytes(&self, world: &mut World, wire: WireId, end: WireEnd, what: &str) {
        if world.network.has_corrupted_data(wire, end) {
            return world.checkers.probe(Probe::SpoiltNoticed);
        }
        let byzantine = world.settings.byzantine.map(Participant::Host);
        if byzantine.is_none() || world.network.participant_at(wire, end.other()) != byzantine {
            let what = format!("{} cannot decode the bytes that it received: {what}", self.address);
            world.checkers.fail("codec", what);
        }
    }

    /// Passes the result of a connection attempt to the server. If an earlier start of the server
    /// made the attempt, closes the connection instead.
    pub(super) fn handle_dial_result(&mut self, world: &mut World, dial: u64, result: DialResult) {
        let (start, dial) = (dial >> DIAL_BITS, DialId(dial & ((1 << DIAL_BITS) - 1)));
        if start != self.start {
            if let Ok(wire) = result {
                world.close(wire, WireEnd::Dialler);
            }
            return;
        }
        let result = result.map(|wire| {
            let credential = world.network.credential_at(wire, WireEnd::Listener);
            (self.sockets.add_socket(wire, WireEnd::Dialler), credential)
        });
        self.server.handle_dial_result(world.now(), dial, result);
    }

    /// Starts a connection attempt to `address` on behalf of this server.
    pub(super) fn start_dial(&self, world: &mut World, dial: DialId, address: String) {
        world.start_dial(Participant::Host(self.index), address, self.start << DIAL_BITS | dial.0);
    }
}

/// The network identifies a connection attempt by one `u64`. This many low bits hold the server's
/// own `DialId`, and the high bits hold the server's start number.
const DIAL_BITS: u32 = 32;
