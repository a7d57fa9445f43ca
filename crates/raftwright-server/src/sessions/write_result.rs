//! Outcome of a request whose answer was lost: either applied, with its position and answer, or
//! never applied.
//!
//! It is not enough to see that a request has not been applied. A copy of it may still be in a
//! socket, or in the log of a former leader, and be applied later. So the question itself becomes
//! an entry in the log, which acts as a fence. If the request is not applied when the fence is, it
//! is marked as withdrawn in its session, and every later copy is ignored. All replicas decide this
//! at the same index. The fence affects only this request, not others of the session.

use raftwright_core::LogId;
use raftwright_protocol::{RequestName, WriteResult};

use super::{ANSWER_OVERHEAD_BYTES, Sessions};

impl Sessions {
    /// Decides the outcome of a client's earlier write, and returns it: if the write is not applied
    /// yet, it never will be. `at` is the position of the entry that asks for the outcome.
    ///
    /// # Errors
    /// Returns the reason if no correct client can have sent the request. Nothing is decided then.
    pub fn withdraw(
        &mut self,
        at: LogId,
        request: RequestName,
    ) -> Result<WriteResult, &'static str> {
        // A session with this number may be opened later, and send a request with this name.
        if request.session >= at.index.0 {
            return Err("no session of that number has been opened yet");
        }
        let RequestName { session: id, sequence } = request;
        let Some(class) = self.class_of(id) else { return Ok(WriteResult::Expired) };
        let Some(session) = class.sessions.get_mut(&id) else { return Ok(WriteResult::Expired) };
        if sequence == 0 {
            return Err("requests are counted from 1 on");
        }

        if sequence < session.lowest_unacknowledged {
            return Ok(WriteResult::Forgotten);
        }
        if let Some((at, response)) = session.answers.get(sequence) {
            return Ok(WriteResult::Applied { at, response });
        }
        if let Some(at) = session.withdrawn.get(&sequence) {
            return Ok(WriteResult::Withdrawn { at: *at });
        }

        // The sequence number may be beyond the window, because the lost write may be the one that would have
        // advanced the window.
        session.withdrawn.insert(sequence, at);
        session.answer_bytes += ANSWER_OVERHEAD_BYTES;
        class.answer_bytes += ANSWER_OVERHEAD_BYTES;
        class.expire_large_sessions();
        Ok(WriteResult::Withdrawn { at })
    }
}
