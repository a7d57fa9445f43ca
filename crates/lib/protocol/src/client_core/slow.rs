//! Moves slow reads to the next endpoint.
//!
//! One member may lag or be blocked on its disk while the other members respond immediately. A read
//! changes nothing, so the client can safely give up on a slow server and retry the read elsewhere.
//!
//! For example, with three endpoints and a timeout of 4500 ms, each server gets about 500 ms in the
//! first round, 1000 ms in the second round, and 2000 ms in the third.

use raftwright_core::Time;

use super::contacts::EndpointResult;
use super::operation::PendingOperation;
use super::{ClientCore, ClientNotice, OpId, Output};

/// Maximum time that one server gets for a read in the first round over the endpoints, in
/// milliseconds.
const READ_TIME_LIMIT_MAX: u64 = 1000;

impl PendingOperation {
    /// Returns how long the current server may take to respond to this read, in milliseconds.
    ///
    /// The first round over all endpoints takes at most about a third of the timeout. Each further
    /// round takes twice as long as the previous round.
    const fn answer_time_limit(&self, endpoints: u64) -> u64 {
        let first = self.timeout / (3 * endpoints);
        let first = if first < READ_TIME_LIMIT_MAX { first + 1 } else { READ_TIME_LIMIT_MAX };
        let rounds = self.moves / endpoints;
        (first << if rounds < 16 { rounds } else { 16 }) + self.op.server_wait_ms()
    }

    fn may_try_next_server(&self) -> bool {
        self.is_read() && !self.is_long_running()
    }
}

impl ClientCore {
    /// Starts the per-server timeout for a read that was just sent. Does nothing for other
    /// operations, or if there is only one endpoint.
    pub(super) fn start_server_time_limit(&mut self, now: Time, id: OpId) {
        let endpoints = self.settings.endpoints.len() as u64;
        let Some(op) = self.ops.get_mut(&id) else { return };
        if endpoints <= 1 || op.request.is_none() || !op.may_try_next_server() {
            return;
        }
        let end = now + op.answer_time_limit(endpoints);
        op.read_deadline = Some(end);
        self.read_deadlines.insert((end, id));
    }

    /// Cancels the per-server timeout of a read that is no longer in flight.
    pub(super) fn end_server_time_limit(&mut self, id: OpId) {
        if let Some(end) = self.ops.get_mut(&id).and_then(|op| op.read_deadline.take()) {
            self.read_deadlines.remove(&(end, id));
        }
    }

    /// Moves all reads in flight to the next server if any of them has exceeded its per-server
    /// timeout. The client switches its connection once the writes in flight have received their
    /// replies.
    pub(super) fn leave_slow_server(&mut self, now: Time, out: &mut Vec<Output>) {
        let Some((_, id)) = self.read_deadlines.first().copied().filter(|(end, _)| *end <= now)
        else {
            return;
        };
        let is_long_running = |id: &OpId| self.ops.get(id).is_some_and(|op| op.is_long_running());
        let is_arriving = self.arrived.is_some_and(|arrived| now - arrived < READ_TIME_LIMIT_MAX);
        if is_arriving || self.in_flight.values().any(is_long_running) {
            // Give the server more time, because a large reply is still arriving, or because a
            // long-running request must not be interrupted.
            self.end_server_time_limit(id);
            self.start_server_time_limit(now, id);
            return;
        }

        let may_move = |id: &OpId| self.ops.get(id).is_some_and(|op| op.may_try_next_server());
        let reads = self.in_flight.iter().filter(|(_, id)| may_move(id));
        for (request, id) in Vec::from_iter(reads.map(|(request, id)| (request, *id))) {
            self.in_flight.remove(&request);
            self.end_server_time_limit(id);
            if let Some(op) = self.ops.get_mut(&id) {
                op.request = None;
                op.moves += 1;
            }
            self.ready.push_back(id);
        }
        self.record(EndpointResult::Silent);
        out.push(Output::Notice(ClientNotice::Slow { endpoint: self.endpoint() }));
        self.link.leave_server_when_idle();
    }
}
