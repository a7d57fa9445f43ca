//! Determines the final outcome of a write whose response was lost: either it was applied, or it
//! never will be.
//!
//! Checking that the write has not been applied yet is not enough. A copy of it may still be in a
//! socket buffer or in a former leader's log, and could be applied later. The client's query is
//! therefore itself appended to the log, where it acts as a fence. If the write has not been
//! applied when the fence entry is applied, the session marks the write as *withdrawn* and ignores
//! every later copy:
//!
//! ```text
//! index  entry                             result
//! 20     fence for session 10, seq 7       not applied so far: marked as withdrawn
//! 21     write session 10, seq 7 (delayed) ignored
//! 22     write session 10, seq 8           applied
//! ```
//!
//! All replicas make this decision at the same index. The fence affects only that one write, not
//! the session's other requests.

use raftwright_core::LogId;
use raftwright_protocol::{RequestName, WriteResult};

use super::{ANSWER_OVERHEAD_BYTES, Sessions};

impl Sessions {
    /// Returns the final outcome of an earlier write. If the write has not been applied yet, it is
    /// withdrawn so that it never will be. `at` is the log position of the fence entry.
    ///
    /// # Errors
    /// Fails if no correct client could have sent the named request. Nothing is withdrawn in that
    /// case.
    pub fn withdraw(
        &mut self,
        at: LogId,
        request: RequestName,
    ) -> Result<WriteResult, &'static str> {
        // A session's ID is the index of its registration entry. A session with this ID could still
        // be registered later and send this very request, so no final outcome can be given.
        if request.session >= at.index.0 {
            return Err("no session of that number has been opened yet");
        }
        let RequestName { session: id, sequence } = request;
        let Some(class) = self.class_of(id) else { return Ok(WriteResult::Expired) };
        let Some(session) = class.sessions.get_mut(&id) else { return Ok(WriteResult::Expired) };
        if sequence == 0 {
            return Err("sequence numbers start at 1");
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

        // The sequence number is allowed to lie beyond the window, because the lost write may be
        // the one that would have advanced the window.
        session.withdrawn.insert(sequence, at);
        session.answer_bytes += ANSWER_OVERHEAD_BYTES;
        class.answer_bytes += ANSWER_OVERHEAD_BYTES;
        class.expire_large_sessions();
        Ok(WriteResult::Withdrawn { at })
    }
}
