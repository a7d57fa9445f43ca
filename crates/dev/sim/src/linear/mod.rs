//! A linearizability checker for histories of any [`Model`].
//!
//! A history is linearizable if every operation appears to take effect atomically at some point
//! between its invocation and its response. Each operation has one of three outcomes:
//!
//! - It succeeded, and the client received a response.
//! - It failed, and certainly had no effect.
//! - Its outcome is unknown. It may take effect at any time after its invocation, or never.
//!
//! [`check`] searches for a sequential order of the operations that explains all responses. If
//! there is none, it shrinks the history to a small counterexample. If the search reaches its step
//! limit, the result is [`Verdict::Undecided`]. When the order of the writes is already known,
//! [`chain`] can check any number of them without a search.
//!
//! In this example, client 2's write of 2 has an unknown outcome. Client 3 reads 2, which proves
//! that the write took effect, so its next read must not return the older value 1:
//!
//! ```
//! use raftwright_sim::linear::{
//!     self, History, Register, RegisterInput, RegisterOutput, SearchLimits, Verdict,
//! };
//!
//! let mut history = History::default();
//! let first = history.call(1, 0, RegisterInput::Write(1));
//! history.ok(first, 10, RegisterOutput::Written);
//! history.call(2, 11, RegisterInput::Write(2));
//! for (time, value) in [(12, 2), (14, 1)] {
//!     let read = history.call(3, time, RegisterInput::Read);
//!     history.ok(read, time + 1, RegisterOutput::Value(Some(value)));
//! }
//! let checked = linear::check(&Register::default(), &history, SearchLimits::default());
//! let Verdict::Illegal(wrong) = checked.verdict else { panic!("2 was read, then 1 again") };
//! assert_eq!(wrong.timeline.bars.len(), 4);
//! assert!(wrong.timeline.bars[3].unexplained);
//! ```

pub mod chain;
mod history;
mod models;
mod search;
mod shrink;
mod timeline;

pub use history::{History, Moment, Operation, OperationOutcome};
pub use models::{
    HistoryOf, List, ListInput, Model, Place, Register, RegisterInput, RegisterOutput,
};
pub use search::{SearchLimits, SearchOutcome, search};
pub use shrink::minimal;
pub use timeline::{Bar, Timeline};

/// Result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checked {
    /// The verdict.
    pub verdict: Verdict,
    /// Number of search steps, excluding those spent on shrinking a counterexample.
    pub steps: u64,
}

/// Whether a history is linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The history is linearizable.
    Legal,
    /// The history is not linearizable.
    Illegal(CounterExample),
    /// The search reached its step limit.
    Undecided,
}

/// A small subset of a history's operations that is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("no order explains these {} of {of} operations:\n{timeline}", timeline.bars.len())]
pub struct CounterExample {
    /// Number of operations in the whole history.
    pub of: usize,
    /// A drawing of the operations in the subset.
    pub timeline: Timeline,
}

/// Checks whether a history is linearizable.
pub fn check<M: Model>(model: &M, history: &HistoryOf<M>, limits: SearchLimits) -> Checked {
    let (found, steps) = search(model, history, limits);
    let verdict = match found {
        SearchOutcome::Order(_) => Verdict::Legal,
        SearchOutcome::Undecided => Verdict::Undecided,
        SearchOutcome::Nothing => {
            let few = minimal(model, history.clone(), limits);
            let timeline = Timeline::of(model, &few, shrink::unexplained::<M>(&few));
            Verdict::Illegal(CounterExample { of: history.len(), timeline })
        }
    };
    Checked { verdict, steps }
}
