//! A queue for client requests that arrive while the state machine is busy.
//!
//! Requests such as writes need the session table. While the state machine runs a job (see
//! `apply/jobs.rs`), the job owns that table, so these requests wait here until it finishes.

use raftwright_protocol::Request;

use crate::replica::Origin;

/// Approximate memory overhead of a postponed request in bytes, not counting its command.
const REQUEST_BYTES: u64 = 256;

/// Client requests that wait for the state machine, in order of arrival.
#[derive(Debug, Default)]
pub(crate) struct PostponedRequests {
    requests: Vec<PostponedRequest>,
    bytes: u64,
    /// Arrival time, in cluster time, of the request that was removed from the queue and is being
    /// dispatched right now.
    pub(crate) continued: Option<u64>,
}

/// A client's request that waits for the state machine.
#[derive(Debug)]
pub(crate) struct PostponedRequest {
    pub(crate) origin: Origin,
    pub(crate) request: Request,
    /// Cluster time at which the request arrived.
    pub(crate) arrival: u64,
}

impl PostponedRequests {
    pub(crate) const fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Returns the cluster time at which the oldest unfinished request arrived.
    pub(crate) fn first_arrival(&self) -> Option<u64> {
        self.continued.or_else(|| self.requests.first().map(|first| first.arrival))
    }

    /// Drops the postponed requests of a closed connection.
    pub(crate) fn drop_requests_of_connection(&mut self, connection: u64) {
        self.requests.retain(|postponed| postponed.origin.connection != connection);
        self.bytes = self.requests.iter().map(|postponed| bytes(&postponed.request)).sum();
    }

    /// Queues a request that arrived at the cluster time `arrival`. Returns `false`, without
    /// queuing it, if the queue would exceed `max` bytes. Urgent requests and writes without a
    /// session are always queued.
    pub(crate) fn add(&mut self, origin: Origin, request: Request, arrival: u64, max: u64) -> bool {
        let has_room = self.bytes + bytes(&request) <= max
            || origin.is_urgent()
            || request.is_without_session();
        if has_room {
            self.bytes += bytes(&request);
            self.requests.push(PostponedRequest { origin, request, arrival });
        }
        has_room
    }

    /// Removes and returns all requests, in order of arrival.
    pub(crate) fn take_all(&mut self) -> Vec<PostponedRequest> {
        std::mem::take(self).requests
    }
}

/// Returns the approximate memory that a postponed request uses, in bytes.
const fn bytes(request: &Request) -> u64 {
    let command = if let Request::Write { command, .. } = request { command.len() } else { 0 };
    command as u64 + REQUEST_BYTES
}
