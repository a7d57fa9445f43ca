//! Moves slow reads to the next endpoint. One member may lag, or wait for its disk, while the
//! others answer at once. A read changes nothing, so it can be repeated.

use raftwright_core::Time;

use super::contacts::EndpointResult;
use super::operation::PendingOperation;
use super::{ClientCore, ClientNotice, OpId, Output};

/// Maximum time for one server in the first round of endpoints, in milliseconds.
const SHARE_MAX: u64 = 1000;

impl PendingOperation {
    /// Returns the milliseconds that one server may take for this read. The first round over all
    /// endpoints takes a third of the timeout, and each further round twice as long as the one
    /// before.
    const fn answer_time_limit(&self, endpoints: u64) -> u64 {
        let first = self.timeout / (3 * endpoints);
        let first = if first < SHARE_MAX { first + 1 } else { SHARE_MAX };
        let rounds = self.moves / endpoints;
        (first << if rounds < 16 { rounds } else { 16 }) + self.op.server_wait_ms()
    }

    fn may_try_next_server(&self) -> bool {
        self.is_read() && !self.is_patient()
    }
}

impl ClientCore {
    /// Starts the time limit after which a read that was sent moves to the next server, if there is
    /// another one.
    pub(super) fn start_server_time_limit(&mut self, now: Time, id: OpId) {
        let endpoints = self.settings.endpoints.len() as u64;
        let is_sent = |op: &&mut PendingOperation| op.request.is_some() && op.may_try_next_server();
        let Some(op) = self.ops.get_mut(&id).filter(is_sent).filter(|_| endpoints > 1) else {
            return;
        };
        let end = now + op.answer_time_limit(endpoints);
        op.share_end = Some(end);
        self.shares.insert((end, id));
    }

    /// Ends the time limit of a read that no longer waits for a server's answer.
    pub(super) fn end_server_time_limit(&mut self, id: OpId) {
        if let Some(end) = self.ops.get_mut(&id).and_then(|op| op.share_end.take()) {
            self.shares.remove(&(end, id));
        }
    }

    /// Moves all reads to the next server if one has waited too long. The connection changes as
    /// soon as the writes in flight are answered.
    pub(super) fn leave_slow_server(&mut self, now: Time, out: &mut Vec<Output>) {
        let Some((_, id)) = self.shares.first().copied().filter(|(end, _)| *end <= now) else {
            return;
        };
        let is_patient = |id: &OpId| self.ops.get(id).is_some_and(PendingOperation::is_patient);
        let is_arriving = self.arrived.is_some_and(|arrived| now - arrived < SHARE_MAX);
        if is_arriving || self.in_flight.values().any(is_patient) {
            // A long answer is arriving, or a request in flight must not be interrupted.
            self.end_server_time_limit(id);
            return self.start_server_time_limit(now, id);
        }
        let may_move =
            |id: &OpId| self.ops.get(id).is_some_and(PendingOperation::may_try_next_server);
        let reads: Vec<_> = self.in_flight.extract_if(.., |_, id| may_move(id)).collect();
        for (_, id) in reads {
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
