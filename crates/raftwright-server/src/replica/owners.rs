//! Requests about sessions. Only the client that opened a session may use it.

use raftwright_protocol::{Answer, Outcome, Reason, RequestName, WriteResult};

use super::clients::QueuedRequest;
use super::{Origin, Replica};

impl Replica {
    /// Opens a session for a client, to which it belongs if the client has a secret.
    pub(super) fn register_session(&mut self, origin: Origin, one_shot: bool) {
        let owner = origin.owner;
        let queued = match owner.is_known() {
            true => {
                let halves = [owner.0 as u64, (owner.0 >> 64) as u64];
                QueuedRequest::session_entry(origin, 4 + u8::from(one_shot), &halves)
            }
            false => QueuedRequest::session_entry(origin, u8::from(one_shot), &[]),
        };
        self.queue_request(queued);
    }

    /// Checks that a session exists and belongs to the client. A write to a session that does not
    /// exist must not enter the log: the next registration may get that number.
    pub(super) fn check_session_owner(&self, origin: Origin, session: u64) -> Result<(), Reason> {
        match self.machine.sessions().owner(session) {
            Some(owner) if !owner.is_known() || owner == origin.owner => Ok(()),
            Some(_) => Err(Reason::OtherClient { session }),
            None if self.machine.applied() < self.clients.leads_from => Err(Reason::LeaderNotReady),
            // A newer leader may have opened the session with an entry that this member lacks.
            None if session > self.machine.applied().0 => Err(Reason::LeaderNotReady),
            None => Err(Reason::SessionExpired { session }),
        }
    }

    /// Returns `true` if the client may write in this session, and the write is new. Otherwise answers
    /// it: a repeated write that is already applied gets the first answer, without another entry.
    pub(super) fn is_new_write(&mut self, origin: Origin, session: u64, sequence: u64) -> bool {
        if let Err(reason) = self.check_session_owner(origin, session) {
            self.ready.refuse(origin, Outcome::NotApplied, reason);
            return false;
        }
        if let Some((at, response)) = self.machine.stored_answer(session, sequence) {
            self.ready.reply(origin, Answer::Written { at, response });
            return false;
        }
        true
    }

    /// Answers a client's question about the outcome of one of its earlier writes.
    pub(super) fn answer_write_result(&mut self, origin: Origin, name: RequestName) {
        match self.check_session_owner(origin, name.session) {
            // An expired session applies no further writes.
            Ok(()) | Err(Reason::SessionExpired { .. }) => {}
            Err(Reason::LeaderNotReady) if self.machine.applied() >= self.clients.leads_from => {
                let what = "no session of that number has been opened yet".into();
                return self.ready.refuse(origin, Outcome::NotApplied, Reason::Invalid(what));
            }
            Err(reason) => {
                return self.ready.refuse(origin, Outcome::NotApplied, reason);
            }
        }
        if let Some((at, response)) = self.machine.stored_answer(name.session, name.sequence) {
            self.ready.reply(origin, Answer::WriteResult(WriteResult::Applied { at, response }));
            return;
        }
        // Anything else is true only from an entry on.
        self.queue_request(QueuedRequest::session_entry(origin, 3, &[name.session, name.sequence]));
    }
}
