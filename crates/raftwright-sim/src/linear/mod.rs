//! Checks linearizability: every operation must seem to take effect at one moment between its call
//! and its answer. Works for histories of any [`Model`].
//!
//! An operation is answered, surely failed (then it has no effect), or unknown (then it takes
//! effect at any time after its call, or never). [`check`] searches an order, and reduces a
//! history that has none to a small counter-example.
//! A search that takes too long ends with [`Verdict::Undecided`]. If the order is known, [`chain`]
//! checks any number of writes without a search.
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
    /// Number of steps of the search, without those for a smaller counter-example.
    pub steps: u64,
}

/// Verdict on a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The history is linearizable.
    Legal,
    /// The history is not linearizable.
    Illegal(CounterExample),
    /// The search reached its limit.
    Undecided,
}

/// A few operations of a history that no order explains.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("no order explains these {} of {of} operations:\n{timeline}", timeline.bars.len())]
pub struct CounterExample {
    /// Number of operations in the whole history.
    pub of: usize,
    /// The operations that no order explains.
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
