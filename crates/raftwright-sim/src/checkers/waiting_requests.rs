//! Checks that a client with few requests under way never waits for others: each of its requests is
//! handled in the step in which it arrives.
//!
//! While the state machine works, a server cannot know the cost of a transaction that scans a range, and assumes a high
//! one. There, few requests can be much work.

use raftwright_protocol::Request;
use raftwright_protocol::wire::Frame;
use raftwright_server::Admission;
use raftwright_server::replica::{Origin, Replica};
use raftwright_server::server::binding::ConnectionId;
use raftwright_store::Store;

use super::Checkers;

impl Checkers {
    /// Records the requests that a server received from a client with few requests in progress.
    pub(crate) fn requests_received(&mut self, from: ConnectionId, frames: &[Frame]) {
        let request = |frame: &Frame| match frame {
            Frame::Request { id, .. } => Some((from.0, *id)),
            _ => None,
        };
        self.waiting_requests.extend(frames.iter().filter_map(request));
    }

    /// Records a request of such a client inside the process of a server.
    pub(crate) fn local_request_received(&mut self, origin: &Origin) {
        self.waiting_requests.insert((origin.connection, origin.request));
    }

    /// Records a request whose turn has come.
    pub(super) fn request_began(
        &mut self,
        host: usize,
        replica: &Replica,
        origin: &Origin,
        request: &Request,
    ) {
        self.waiting_requests.remove(&(origin.connection, origin.request));
        if let Request::Write { command, .. } = request
            && replica.is_machine_busy()
            && Store::may_be_costly(command)
        {
            self.guessing_hosts.insert(host);
        }
    }

    /// Checks at the end of a step that the server has handled every request that arrived.
    pub(super) fn check_none_waiting(&mut self, host: usize) {
        if let Some((connection, request)) = std::mem::take(&mut self.waiting_requests).first()
            && !self.guessing_hosts.contains(&host)
        {
            let what =
                format!("host {host} keeps request {request} of connection {connection} waiting");
            self.fail("fairness", format!("{what}, whose client asks for little"));
        }
    }
}
