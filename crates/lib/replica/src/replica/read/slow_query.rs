//! Queries that need disk I/O.
//!
//! Waiting for the disk would block the state machine. Such a query is finished on another thread
//! instead, from a point-in-time view of the state, while the state machine continues to apply
//! entries.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use raftwright_core::Time;
use raftwright_protocol::diagnosis::Asked;
use raftwright_protocol::{ReadAnswer, Reason};

use crate::replica::Replica;
use crate::replica::read::queries::{ReadNumber, checked_answer, panic_reason};

/// The remaining work of a query that needs disk I/O. The caller runs it on a thread that may
/// block, and passes the result to [`Replica::handle_slow_answer`].
#[derive(derive_more::Debug)]
#[debug("SlowQuery({number})")]
pub struct SlowQuery {
    pub(crate) number: ReadNumber,
    /// The answer with an empty `response`. Its applied index and version are those of the view
    /// that the query reads.
    pub(crate) answer: ReadAnswer,
    pub(crate) work: Box<dyn FnOnce() -> Bytes + Send>,
}

/// Result of a [`SlowQuery`].
#[derive(Debug)]
pub struct SlowAnswer {
    pub(crate) number: ReadNumber,
    pub(crate) result: Result<ReadAnswer, Reason>,
}

impl SlowQuery {
    /// Runs the query. May block on disk I/O.
    #[must_use]
    pub fn run(self) -> SlowAnswer {
        let Self { number, answer, work } = self;
        let response = catch_unwind(AssertUnwindSafe(work)).map_err(|_| panic_reason());
        SlowAnswer {
            number,
            result: response.and_then(|response| checked_answer(answer, response)),
        }
    }
}

impl Replica {
    /// Sends the result of a slow query to its client, if the client is still waiting.
    pub fn handle_slow_answer(&mut self, now: Time, answer: SlowAnswer) {
        self.begin_call(now);
        self.queries.finish_slow_read(answer, &mut self.ready);
        self.note_rejections(now, Asked::Read);
    }
}
