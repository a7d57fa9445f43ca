//! Checks fair scheduling: a client with few requests in progress is never queued behind other
//! clients. Each of its requests must be handled in the step in which it arrives.
//!
//! There is one exception. While its state machine is busy, a server cannot determine the cost of a
//! transaction that scans a range, and assumes a high cost. Even a few requests can then count as a
//! lot of work, so such a server is exempt until it restarts.

use raftwright_protocol::Request;
use raftwright_protocol::wire::Frame;
use raftwright_replica::StoreHooks;
use raftwright_replica::replica::{Origin, Replica};
use raftwright_replica::server::ConnectionId;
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

    /// Records a request from an in-process client that has few requests in progress.
    pub(crate) fn local_request_received(&mut self, origin: &Origin) {
        self.waiting_requests.insert((origin.connection, origin.request));
    }

    /// Records that a server has started to handle a request.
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
            && Store::inspect(command, None).may_be_costly
        {
            self.guessing_hosts.insert(host);
        }
    }

    /// Checks at the end of a step that the server has handled every request that arrived.
    pub(super) fn check_none_waiting(&mut self, host: usize) {
        if let Some((connection, request)) = std::mem::take(&mut self.waiting_requests).first()
            && !self.guessing_hosts.contains(&host)
        {
            let what = format!(
                "host {host} delayed request {request} of connection {connection}, although that \
                 client has few requests in progress"
            );
            self.fail("fairness", what);
        }
    }
}
