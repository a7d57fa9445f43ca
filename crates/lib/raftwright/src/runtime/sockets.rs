//! The sockets that belong to one run of a server: its open connections and its connection attempts
//! in progress.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use raftwright_core::Index;
use raftwright_protocol::credential::Credential;
use raftwright_protocol::wire::EncodedFrame;
use raftwright_replica::server::{self, ConnectionId, DialId};
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::AbortHandle;

use crate::budget::ConnectionPermit;
use crate::event::ReactorEvent;
use crate::net::connection::{Connection, FlushResult};
use crate::net::handshake_socket::HandshakeSocket;
use crate::net::transport::{NewConnection, Transport};
use crate::runtime::context::NodeContext;

/// A node's open connections and connection attempts. Dropping this value closes all of them.
#[derive(Debug, Default)]
pub(crate) struct Sockets {
    connections: BTreeMap<ConnectionId, Arc<Connection>>,
    dials: BTreeMap<DialId, AbortHandle>,
    /// Connections that have data to write, or that have just finished writing a backlog.
    flush_pending: BTreeSet<ConnectionId>,
    /// The replies that wait for the monitor, by the numbers of their calls.
    held: BTreeMap<(ConnectionId, u64), EncodedFrame>,
}

impl Sockets {
    /// Registers a new connection and starts its tasks. Fails if its socket is already broken.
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

    /// Keeps the reply to a call until it is released, or until its connection is closed.
    pub(crate) fn hold(&mut self, id: ConnectionId, call: u64, reply: EncodedFrame) {
        self.held.insert((id, call), reply);
    }

    /// Queues the held replies to these calls.
    pub(crate) fn release(&mut self, id: ConnectionId, calls: RangeInclusive<u64>) {
        let range = (id, *calls.start())..=(id, *calls.end());
        for (_, reply) in Vec::from_iter(self.held.extract_if(range, |_, _| true)) {
            self.push(id, reply, None);
        }
    }

    /// Queues a frame on a connection and schedules a flush. See [`Connection::push`].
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

    /// Schedules a flush for a connection whose socket was full and is writable again.
    pub(crate) fn mark_writable(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get(&id) {
            connection.flush_pending.set(true);
            self.flush_pending.insert(id);
        }
    }

    /// Returns `true` if [`Self::flush_next`] has a connection to flush.
    pub(crate) fn needs_flush(&self) -> bool {
        !self.flush_pending.is_empty()
    }

    /// Flushes the next scheduled connection and returns its ID and write status, or `None` if no
    /// flush is scheduled.
    ///
    /// The status is `None` if the socket is broken. This has to be reported here, because the
    /// connection's reader task may be paused and would never notice.
    pub(crate) fn flush_next(&mut self) -> Option<(ConnectionId, Option<server::WriteStatus>)> {
        loop {
            let id = self.flush_pending.pop_first()?;
            if let Some(connection) = self.connections.get(&id) {
                connection.flush_pending.set(false);
                let status = match connection.flush() {
                    FlushResult::Broken => None,
                    FlushResult::All | FlushResult::Blocked => Some(write_status(connection)),
                };
                return Some((id, status));
            }
        }
    }

    /// Returns a connection's write status: how many bytes are queued, and how far its log entries
    /// have been written. Returns `None` if the connection is closed.
    pub(crate) fn write_status(&self, id: ConnectionId) -> Option<server::WriteStatus> {
        self.connections.get(&id).map(|connection| write_status(connection))
    }

    /// Closes a connection, after writing as much queued data as the socket accepts without
    /// blocking.
    pub(crate) fn close(&mut self, id: ConnectionId) {
        self.release(id, 0..=u64::MAX);
        if let Some(connection) = self.connections.remove(&id) {
            connection.flush();
            connection.close();
        }
    }

    /// Closes the connections whose credentials are no longer valid.
    pub(crate) fn cut_if(
        &self,
        events: &UnboundedSender<ReactorEvent>,
        is_invalid: impl Fn(&Connection) -> bool,
    ) {
        for (id, _) in self.connections.iter().filter(|(_, connection)| is_invalid(connection)) {
            // This cannot fail, because the caller holds the receiver.
            let _sent = events.send(ReactorEvent::Cut(*id));
        }
    }

    /// Calls `act` with the connection `id`, if it is open.
    pub(crate) fn with(&self, id: ConnectionId, act: impl FnOnce(&Connection)) {
        if let Some(connection) = self.connections.get(&id) {
            act(connection);
        }
    }

    /// Stores the task of a connection attempt, so that it can be canceled.
    pub(crate) fn add_dial(&mut self, dial: DialId, task: AbortHandle) {
        self.dials.insert(dial, task);
    }

    /// Forgets a connection attempt, and cancels it if it is still running.
    pub(crate) fn end_dial(&mut self, dial: DialId) {
        if let Some(task) = self.dials.remove(&dial) {
            task.abort();
        }
    }
}

impl Drop for Sockets {
    fn drop(&mut self) {
        for task in self.dials.values() {
            task.abort();
        }
        while let Some(&(id, _)) = self.held.keys().next() {
            self.close(id);
        }
        for connection in self.connections.values() {
            connection.close();
        }
    }
}

/// Returns the current write status of an open connection.
fn write_status(connection: &Connection) -> server::WriteStatus {
    server::WriteStatus { waiting: connection.waiting(), sent: connection.take_sent() }
}
