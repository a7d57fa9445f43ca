//! Client requests that wait until the state machine has finished its work. They need the client
//! sessions, which are away with it.

use raftwright_core::Time;
use raftwright_protocol::diagnosis::Asked;
use raftwright_protocol::{Outcome, Reason, Request};

use super::{Origin, Replica};

/// Approximate memory that a postponed request takes besides its command, in bytes.
const REQUEST_BYTES: u64 = 256;

/// Client requests that wait for the state machine, in order of their arrival.
#[derive(Debug, Default)]
pub(super) struct PostponedRequests {
    /// The requests, each with the cluster time of its arrival.
    requests: Vec<(Origin, Request, u64)>,
    bytes: u64,
    /// Arrival of the request that has left the list and is being handled.
    continued: Option<u64>,
}

impl PostponedRequests {
    pub(super) const fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Returns the cluster time at which the oldest request arrived that is not handled yet.
    pub(super) fn first_arrival(&self) -> Option<u64> {
        self.continued.or_else(|| self.requests.first().map(|(_, _, arrival)| *arrival))
    }

    /// Drops the postponed requests of a closed connection.
    pub(super) fn drop_requests_of_connection(&mut self, connection: u64) {
        self.requests.retain(|(origin, ..)| origin.connection != connection);
        self.bytes = self.requests.iter().map(|(_, request, _)| bytes(request)).sum();
    }
}

impl Replica {
    /// Keeps a client's request until the state machine has finished its work, or refuses it if too
    /// many wait.
    pub(super) fn postpone_request(&mut self, origin: Origin, request: Request) {
        let postponed = &mut self.clients.postponed;
        let bytes = bytes(&request);
        if postponed.bytes + bytes > self.limits.uncommitted_bytes_max && !origin.is_urgent() {
            let what = "the state machine works on a long command".into();
            return self.ready.refuse(origin, Outcome::NotApplied, Reason::Busy { what });
        }
        postponed.bytes += bytes;
        postponed.requests.push((origin, request, self.clock.time()));
    }

    /// Handles the postponed requests once the state machine is back, or once another member leads.
    pub(super) fn continue_postponed_requests(&mut self, now: Time) {
        let must_wait = self.is_machine_busy() && self.raft.is_leader();
        if self.clients.postponed.is_empty() || must_wait {
            return;
        }
        for (origin, request, arrival) in std::mem::take(&mut self.clients.postponed).requests {
            self.clients.postponed.continued = Some(arrival);
            self.dispatch_request(now, origin, request);
        }
        self.clients.postponed.continued = None;
        self.note_refusals(now, Asked::Write);
    }
}

/// Returns the memory that a postponed request takes, in bytes.
const fn bytes(request: &Request) -> u64 {
    let command = if let Request::Write { command, .. } = request { command.len() } else { 0 };
    command as u64 + REQUEST_BYTES
}
