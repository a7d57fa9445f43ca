//! A query that has to wait for the disk. It is finished from a view, on another thread, while the state machine goes on.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use raftwright_core::Time;
use raftwright_protocol::diagnosis::Asked;
use raftwright_protocol::{ReadAnswer, Reason};

use super::Replica;
use super::queries::{ReadNumber, checked_answer, panic_reason};

/// The rest of the work for a query. The driver runs it on a thread that may wait, and passes the result to
/// [`Replica::handle_slow_answer`].
#[derive(derive_more::Debug)]
#[debug("SlowQuery({number})")]
pub struct SlowQuery {
    pub(super) number: ReadNumber,
    /// The answer without its response. It names the state that the view shows.
    pub(super) answer: ReadAnswer,
    pub(super) work: Box<dyn FnOnce() -> Bytes + Send>,
}

/// Result of a [`SlowQuery`].
#[derive(Debug)]
pub struct SlowAnswer {
    pub(super) number: ReadNumber,
    pub(super) result: Result<ReadAnswer, Reason>,
}

impl SlowQuery {
    /// Does the work. May wait for the disk.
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
    /// Answers the client of a slow query, if it still waits.
    pub fn handle_slow_answer(&mut self, now: Time, answer: SlowAnswer) {
        self.begin_call(now);
        self.queries.finish_slow_read(answer, &mut self.ready);
        self.note_refusals(now, Asked::Read);
    }
}
