//! The sockets of one run: open connections, and dials under way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftwright_core::Index;
use raftwright_protocol::credential::Credential;
use raftwright_protocol::wire::EncodedFrame;
use raftwright_server::server::binding::ConnectionId;
use raftwright_server::server::{self, DialId};
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::AbortHandle;

use crate::budget::ConnectionPermit;
use crate::event::ReactorEvent;
use crate::net::connection::{Connection, FlushResult};
use crate::net::handshake_socket::HandshakeSocket;
use crate::net::transport::{NewConnection, Transport};
use crate::runtime::context::NodeContext;

/// All open connections of a node, and the attempts to connect that are under way.
#[derive(Debug, Default)]
pub(crate) struct Sockets {
    connections: BTreeMap<ConnectionId, Arc<Connection>>,
    dials: BTreeMap<DialId, AbortHandle>,
    /// Connections that have something to write, or have just written all of it.
    flush_pending: BTreeSet<ConnectionId>,
}

impl Sockets {
    /// Takes over a new connection. Returns an error if its socket is broken already.
    pub(crate) fn add(
        &mut self,
        context: &mut NodeContext,
        connection: NewConnection,
        permit: Option<ConnectionPermit>,
    ) -> std::io::Result<(ConnectionId, Credential)> {
        let credential = connection.credential;
        let socket = HandshakeSocket::new(Transport::new(connection)?)?;
        let socket = HandshakeSocket { permit, ..socket };
        let id = context.allocate_connection_id();
        let counters = Arc::clone(&context.observed.counters);
        let connection = Connection::start(id, socket, context.sender.clone(), counters);
        self.connections.insert(id, connection);
        Ok((id, credential))
    }

    /// Queues a frame on a connection: see [`Connection::push`].
    pub(crate) fn push(
        &mut self,
        id: ConnectionId,
        frame: EncodedFrame,
        entries: Option<(Index, Index)>,
    ) {
        let Some(connection) = self.connections.get(&id) else { return };
        connection.push(frame, entries);
        if !connection.flush_pending.replace(true) {
            self.flush_pending.insert(id);
        }
    }

    /// Records that the socket of a connection was full and takes bytes again.
    pub(crate) fn mark_writable(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get(&id) {
            connection.flush_pending.set(true);
            self.flush_pending.insert(id);
        }
    }

    /// Returns `true` if [`Self::flush_next`] must be called: a connection has something to send,
    /// or has just sent all of it.
    pub(crate) fn needs_flush(&self) -> bool {
        !self.flush_pending.is_empty()
    }

    /// Writes once to the next connection that has something to send, and returns its write status.
    /// The status is `None` if the socket is broken: its reader may be paused, and would never
    /// notice.
    pub(crate) fn flush_next(&mut self) -> Option<(ConnectionId, Option<server::WriteStatus>)> {
        loop {
            let id = self.flush_pending.pop_first()?;
            if let Some(connection) = self.connections.get(&id) {
                connection.flush_pending.set(false);
                let broken = connection.flush() == FlushResult::Broken;
                return Some((id, (!broken).then(|| write_status(connection))));
            }
        }
    }

    /// Returns the current write status of a connection: the bytes that wait, and the entries that
    /// the socket has taken.
    pub(crate) fn write_status(&self, id: ConnectionId) -> Option<server::WriteStatus> {
        self.connections.get(&id).map(|connection| write_status(connection))
    }

    /// Closes a connection, after writing as much of the queued frames as the socket takes.
    pub(crate) fn close(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.remove(&id) {
            connection.flush();
            connection.close();
        }
    }

    /// Ends all connections of clients, and those that may still turn out to be. Members prove their own keys.
    pub(crate) fn cut_clients(&self, events: &UnboundedSender<ReactorEvent>) {
        for (id, connection) in &self.connections {
            if connection.is_client.get() || !connection.trusted.get() {
                // This cannot fail, because the caller holds the receiver.
                let _sent = events.send(ReactorEvent::Cut(*id));
            }
        }
    }

    /// Calls `act` with a connection, if it is open.
    pub(crate) fn with(&self, id: ConnectionId, act: impl FnOnce(&Connection)) {
        if let Some(connection) = self.connections.get(&id) {
            act(connection);
        }
    }

    /// Keeps the task of an attempt to connect.
    pub(crate) fn add_dial(&mut self, dial: DialId, task: AbortHandle) {
        self.dials.insert(dial, task);
    }

    /// Ends an attempt to connect that is finished, or that is no longer needed.
    pub(crate) fn end_dial(&mut self, dial: DialId) {
        if let Some(task) = self.dials.remove(&dial) {
            task.abort();
        }
    }
}

impl Drop for Sockets {
    fn drop(&mut self) {
        self.dials.values().for_each(AbortHandle::abort);
        self.connections.values().for_each(|connection| connection.close());
    }
}

/// Returns the current write status of an open connection.
fn write_status(connection: &Connection) -> server::WriteStatus {
    server::WriteStatus { waiting: connection.waiting(), sent: connection.take_sent() }
}
