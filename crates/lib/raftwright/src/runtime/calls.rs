//! Tracks the read and write requests in progress on each inbound connection, and reports them to
//! the [`Monitor`] when they complete.
//!
//! The tracker needs no memory limit of its own. The server limits the number of requests in
//! progress, and it either responds to each request or closes the connection.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Instant;

use raftwright_protocol::wire::{EncodedFrame, Frame};
use raftwright_protocol::{Request, UserId};
use raftwright_replica::server::ConnectionId;

use crate::monitor::{AuditEnd, Monitor, RecordedCall};

/// Capacity, in calls, that a connection's buffers keep after a burst of requests.
const RETAINED_CAPACITY: usize = 256;

/// Matches replies with their requests.
#[derive(Debug, Default)]
pub(crate) struct CallTracker {
    connections: BTreeMap<ConnectionId, ConnectionCalls>,
    /// Connections with completed calls that have not been reported to the monitor yet.
    answered: Vec<ConnectionId>,
}

#[derive(derive_more::Debug)]
struct ConnectionCalls {
    address: IpAddr,
    /// `None` until the server has accepted the remote end as a client.
    user: Option<UserId>,
    /// Calls in progress with their request IDs, oldest first. A linear search is fast enough,
    /// because most replies are for the oldest call.
    open: VecDeque<(u64, RecordedCall)>,
    /// Completed calls that have not been reported to the monitor yet.
    answered: Vec<RecordedCall>,
    /// The requests in progress that belong in the audit log, with their IDs.
    #[debug(skip)]
    audited: VecDeque<(u64, AuditEnd)>,
}

impl CallTracker {
    pub(crate) fn add_connection(&mut self, id: ConnectionId, address: IpAddr) {
        let (open, audited) = (VecDeque::new(), VecDeque::new());
        let calls = ConnectionCalls { address, user: None, open, answered: Vec::new(), audited };
        self.connections.insert(id, calls);
    }

    /// Starts tracking each read and write request in `frames`. Returns `true` if there was such a
    /// request and the caller still has to supply the user with [`Self::set_user`].
    pub(crate) fn begin(
        &mut self,
        monitor: &dyn Monitor,
        id: ConnectionId,
        frames: &[Frame],
    ) -> bool {
        let Some(connection) = self.connections.get_mut(&id) else { return false };
        let mut now = None;
        for frame in frames {
            let Frame::Request { id, request } = frame else { continue };
            connection.audited.extend(monitor.begin_audit(request).map(|end| (*id, end)));
            let (bytes, is_query, waits) = match request {
                Request::Write { command, .. } => (command, false, false),
                Request::Read { query, wait, .. } => (query, true, wait.is_some()),
                _ => continue,
            };
            let began = *now.get_or_insert_with(Instant::now);
            let mut call = RecordedCall::new("", (!waits).then_some(began));
            call.received = bytes.len();
            monitor.describe(&mut call, bytes, is_query);
            connection.open.push_back((*id, call));
        }
        (now.is_some() || !connection.audited.is_empty()) && connection.user.is_none()
    }

    /// Sets the user of a connection. If there is no user, the server ignores the connection's
    /// requests, so their calls are discarded.
    pub(crate) fn set_user(&mut self, id: ConnectionId, user: Option<UserId>) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.user = user;
        if user.is_none() {
            connection.open.clear();
            connection.audited.clear();
        }
    }

    /// Completes the call that `frame` replies to. Returns `None` if it is not a reply to a tracked
    /// call.
    pub(crate) fn answer(&mut self, id: ConnectionId, frame: &EncodedFrame) -> Option<()> {
        let request = frame.reply_id()?;
        let connection = self.connections.get_mut(&id)?;
        connection.end_audit(request, frame);
        let position = connection.open.iter().position(|(open, _)| *open == request)?;
        let (_, mut call) = connection.open.remove(position)?;
        call.sent = frame.byte_count();
        if connection.answered.is_empty() {
            self.answered.push(id);
        }
        connection.answered.push(call);
        Some(())
    }

    /// Reports all completed calls to the monitor.
    pub(crate) fn record(&mut self, monitor: &dyn Monitor) {
        for id in self.answered.drain(..) {
            if let Some(connection) = self.connections.get_mut(&id) {
                connection.record(monitor);
            }
        }
    }

    /// Stops tracking a connection. Its unfinished calls are reported too, because they also caused
    /// load.
    pub(crate) fn remove_connection(&mut self, monitor: Option<&dyn Monitor>, id: ConnectionId) {
        let Some(mut connection) = self.connections.remove(&id) else { return };
        if let Some(user) = connection.user {
            for (_, end) in connection.audited.drain(..) {
                end(user, connection.address, None);
            }
        }
        if let Some(monitor) = monitor {
            connection.answered.extend(connection.open.drain(..).map(|(_, call)| call));
            connection.record(monitor);
        }
    }
}

impl ConnectionCalls {
    /// Completes the audit of the request with this ID, if it has one. `frame` is its reply.
    fn end_audit(&mut self, request: u64, frame: &EncodedFrame) {
        let position = self.audited.iter().position(|(id, _)| *id == request);
        let Some((_, end)) = position.and_then(|at| self.audited.remove(at)) else { return };
        let bytes: Vec<u8> = Vec::from_iter(frame.slices().map(|it| &it[..])).concat();
        if let (Some(user), Some(Frame::Reply { reply, .. })) =
            (self.user, Frame::from_bytes(&bytes))
        {
            end(user, self.address, Some(&reply.answer));
        }
    }

    fn record(&mut self, monitor: &dyn Monitor) {
        if let Some(user) = self.user
            && !self.answered.is_empty()
        {
            monitor.record(user, self.address, &self.answered);
        }
        self.answered.clear();
        self.answered.shrink_to(RETAINED_CAPACITY);
        if self.open.is_empty() {
            self.open.shrink_to(RETAINED_CAPACITY);
        }
    }
}
