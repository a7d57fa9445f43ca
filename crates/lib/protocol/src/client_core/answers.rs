//! The part of [`ClientCore`] that handles replies and timeouts. For each operation, it decides
//! whether to retry or to finish, and which outcome to report.

use raftwright_core::Time;

use super::link::backoff;
use super::{
    ClientCore, ClientError, ClientNotice, LEFT_SESSIONS_MAX, Op, OpId, Output, Session, Success,
};
use crate::request::{Answer, Outcome, Reason, Rejection, Reply, Request};
use crate::session::{RequestName, RequestToken};

impl ClientCore {
    /// Handles the reply to the request that opens a session. `attempts` is the number of earlier
    /// registrations that were rejected.
    pub(super) fn handle_registration_answer(
        &mut self,
        now: Time,
        attempts: u32,
        answer: Answer,
        out: &mut Vec<Output>,
    ) {
        match answer {
            Answer::Registered { session } => {
                self.session = Session::Open(session);
                self.next_sequence = 1;
                if self.left_sessions.len() > LEFT_SESSIONS_MAX
                    && let Some(session) = self.left_sessions.pop_front()
                {
                    // This request is never retried. If it is lost, the servers expire the session
                    // when they reach their session limit.
                    let request = self.take_request();
                    let body = Request::EndSession { session };
                    out.push(Output::Send { request, body, op: None });
                }
            }
            Answer::Rejected(rejection) if self.is_worth_retrying(&rejection.reason) => {
                let from = self.wait_for(now, attempts, rejection.reason, out);
                self.session = Session::Wanted { from, attempts: attempts + 1 };
            }
            other => {
                // The registration failed permanently, so fail the queued writes. None of them was
                // sent, because there was no session.
                self.session = Session::None;
                let error = match other {
                    Answer::Rejected(rejection) => ClientError::rejected(rejection.reason),
                    _ => ClientError::unexpected_answer(Outcome::NotApplied),
                };
                for id in std::mem::take(&mut self.fresh) {
                    self.finish_operation(id, Err(error.clone()), out);
                }
            }
        }
    }

    /// Handles the reply to an operation's request, by finishing the operation or scheduling a
    /// retry.
    pub(super) fn answered(&mut self, now: Time, id: OpId, reply: Reply, out: &mut Vec<Output>) {
        let worth_waiting = match &reply.answer {
            Answer::Rejected(rejection) => self.is_worth_retrying(&rejection.reason),
            _ => false,
        };
        let Some(op) = self.ops.get_mut(&id) else { return };
        op.request = None;

        // Record the rejected attempt.
        if let Answer::Rejected(Rejection { outcome, reason }) = &reply.answer {
            op.attempts += 1;
            op.last_reason = Some(reason.clone());
            op.unknown |= *outcome == Outcome::Unknown && !op.is_read();
            if let Reason::SessionExpired { session } = *reason
                && self.session == Session::Open(session)
            {
                self.session = Session::None;
            }
        }

        // Determine the result, or return early if the operation will be retried.
        let result = match reply.answer {
            Answer::Rejected(Rejection { outcome, reason }) => match reason {
                _ if outcome == Outcome::Applied => {
                    Err(ClientError { outcome, ..ClientError::rejected(reason) })
                }
                // The client withdrew the write, and the withdrawal is recorded in the log. This
                // proves that none of the attempts was applied.
                Reason::Withdrawn { .. } => Err(ClientError::rejected(reason)),
                Reason::SessionExpired { .. } if op.op == Op::EndSession => {
                    Ok(Answer::SessionEnded)
                }
                // No attempt can have been applied, so it is safe to resend the write in a new
                // session.
                Reason::SessionExpired { .. } if !op.unknown => return self.renumber(id),
                _ if worth_waiting && (op.may_repeat() || !op.unknown) => {
                    let attempts = op.attempts - 1;
                    if matches!(reason, Reason::ChangeInProgress) {
                        self.restart_operation_timeout(now, id);
                    }
                    let at = self.wait_for(now, attempts, reason, out);
                    self.retries.insert((at, id));
                    return;
                }
                // This attempt or an earlier one may have been applied, so the outcome is unknown.
                _ if op.unknown => {
                    Err(ClientError { outcome: Outcome::Unknown, ..ClientError::rejected(reason) })
                }
                _ => Err(ClientError::rejected(reason)),
            },
            answer if op.is_answered_by(&answer) => Ok(answer),
            _ if op.is_read() => Err(ClientError::unexpected_answer(Outcome::NotApplied)),
            _ => Err(ClientError::unexpected_answer(Outcome::Unknown)),
        };
        let forwarded_to = reply.forwarded_to;
        let success = |answer| Success { answer, contacted: self.endpoint(), forwarded_to };
        self.finish_operation(id, result.map(success), out);
    }

    /// Returns `true` if the client should retry a request that was rejected for this reason.
    pub(super) fn is_worth_retrying(&self, reason: &Reason) -> bool {
        reason.retryable()
            || (matches!(reason, Reason::Removed { .. }) && self.settings.endpoints.len() > 1)
    }

    /// Returns the time at which to retry a rejected request, using exponential backoff. If another
    /// server is more likely to accept the request, the client also switches to the next server.
    fn wait_for(
        &mut self,
        now: Time,
        attempts: u32,
        reason: Reason,
        out: &mut Vec<Output>,
    ) -> Time {
        let should_switch_server = match reason {
            Reason::NotLeader { .. }
            | Reason::NotReady
            | Reason::ShuttingDown
            | Reason::FilesLost
            | Reason::Diverged { .. }
            | Reason::Removed { .. } => true,
            // If a server repeatedly reports no leader, it may be partitioned from the other
            // members.
            Reason::NoLeader => attempts >= 3,
            _ => false,
        };
        if should_switch_server && self.settings.endpoints.len() > 1 {
            self.link.leave_server_when_idle();
        }
        if attempts == 0 {
            let endpoint = self.endpoint();
            out.push(Output::Notice(ClientNotice::Waiting { endpoint, reason }));
        }
        now + backoff(attempts, &mut self.random)
    }

    /// Restarts the timeout of a long-running operation, such as a membership change. Does nothing
    /// for other operations.
    ///
    /// Called when the server that is working on the operation sends a message, and when the
    /// operation has to wait for another membership change.
    pub(super) fn restart_operation_timeout(&mut self, now: Time, id: OpId) {
        let Some(op) = self.ops.get_mut(&id).filter(|op| op.is_long_running()) else {
            return;
        };
        self.deadlines.remove(&(op.deadline, id));
        op.deadline = now + op.timeout;
        self.deadlines.insert((op.deadline, id), ());
    }

    /// Fails an operation with a timeout error.
    pub(super) fn time_out_operation(&mut self, id: OpId, out: &mut Vec<Output>) {
        let Some(op) = self.ops.get(&id) else { return };
        let error = op.timeout_error(&self.contacts);
        self.finish_operation(id, Err(error), out);
    }

    /// Removes an operation and reports its result to the caller.
    pub(super) fn finish_operation(
        &mut self,
        id: OpId,
        mut result: Result<Success, ClientError>,
        out: &mut Vec<Output>,
    ) {
        // If the outcome of a write is unknown, give the caller a token with which to query it
        // later. Stop using the write's session, because later writes in that session would allow
        // the servers to discard the stored result.
        if let Err(error) = &mut result
            && error.outcome == Outcome::Unknown
            && let Some(op) = self.ops.get(&id).filter(|op| op.wants_token)
            && let Some((session, sequence)) = op.slot
        {
            let name = RequestName { session, sequence };
            error.request = Some(Box::new(RequestToken { name, secret: self.settings.secret }));
            if self.session == Session::Open(session) {
                self.session = Session::None;
                self.left_sessions.push_back(session);
            }
        }

        self.free_write_slot(id);
        self.end_server_time_limit(id);
        if let Some(op) = self.ops.remove(&id) {
            self.deadlines.remove(&(op.deadline, id));
            if let Some(request) = op.request {
                self.in_flight.remove(&request);
            }
            if op.op == Op::EndSession && result.is_ok() {
                self.session = Session::None;
            }
            if let (Op::PipelinedWrite(place, _), Err(_)) = (&op.op, &result) {
                place.pipeline.break_at(id);
            }
            self.wake_successor(op.successor);
            out.push(Output::Done(id, result.map(Box::new)));
        }
    }

    /// Removes a write from the window of unfinished writes, and clears its sequence number.
    pub(super) fn free_write_slot(&mut self, id: OpId) {
        if let Some(op) = self.ops.get_mut(&id)
            && let Some(slot) = op.slot.take()
        {
            self.slots.remove(&slot);
            self.slot_bytes -= op.command_bytes();
        }
    }
}
