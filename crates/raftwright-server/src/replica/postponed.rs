//! Client requests that wait for the end of the running job. They need the session table, which the job owns.

use raftwright_protocol::Request;

use super::Origin;

/// Approximate memory that a postponed request takes besides its command, in bytes.
const REQUEST_BYTES: u64 = 256;

/// Client requests that wait for the state machine, in order of their arrival.
#[derive(Debug, Default)]
pub(super) struct PostponedRequests {
    requests: Vec<PostponedRequest>,
    bytes: u64,
    /// Cluster time of arrival of the request that was taken from the list and is being handled.
    pub(super) continued: Option<u64>,
}

/// A client's request that waits for the state machine.
#[derive(Debug)]
pub(super) struct PostponedRequest {
    pub(super) origin: Origin,
    pub(super) request: Request,
    /// Cluster time of its arrival.
    pub(super) arrival: u64,
}

impl PostponedRequests {
    pub(super) const fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Returns the cluster time at which the oldest request arrived that is not handled yet.
    pub(super) fn first_arrival(&self) -> Option<u64> {
        self.continued.or_else(|| self.requests.first().map(|first| first.arrival))
    }

    /// Drops the postponed requests of a closed connection.
    pub(super) fn drop_requests_of_connection(&mut self, connection: u64) {
        self.requests.retain(|postponed| postponed.origin.connection != connection);
        self.bytes = self.requests.iter().map(|postponed| bytes(&postponed.request)).sum();
    }

    /// Keeps a request that arrived at this cluster time. Returns `false` if that would exceed `max` bytes. An urgent
    /// request is always kept.
    pub(super) fn add(&mut self, origin: Origin, request: Request, arrival: u64, max: u64) -> bool {
        let has_room = self.bytes + bytes(&request) <= max || origin.is_urgent();
        if has_room {
            self.bytes += bytes(&request);
            self.requests.push(PostponedRequest { origin, request, arrival });
        }
        has_room
    }

    /// Removes all requests, to handle them in order.
    pub(super) fn take_all(&mut self) -> Vec<PostponedRequest> {
        std::mem::take(self).requests
    }
}

/// Returns the memory that a postponed request takes, in bytes.
const fn bytes(request: &Request) -> u64 {
    let command = if let Request::Write { command, .. } = request { command.len() } else { 0 };
    command as u64 + REQUEST_BYTES
}
