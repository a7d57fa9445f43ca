//! Checks that a client with few requests under way never waits for others: each of its requests is
//! handled in the step in which it arrives.

use raftwright_protocol::wire::Frame;
use raftwright_server::replica::Origin;
use raftwright_server::server::binding::ConnectionId;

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

    /// Checks at the end of a step that the server has handled every request that arrived.
    pub(super) fn check_none_waiting(&mut self, host: usize) {
        if let Some((connection, request)) = std::mem::take(&mut self.waiting_requests).first() {
            let what =
                format!("host {host} keeps request {request} of connection {connection} waiting");
            self.fail("fairness", format!("{what}, whose client asks for little"));
        }
    }
}
