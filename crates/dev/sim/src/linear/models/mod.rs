//! Sequential models for the linearizability checker. A model specifies the responses that a single
//! copy of the data would give if it executed one operation at a time.

mod list;
mod register;

pub use list::{List, ListInput, Place};
pub use register::{Register, RegisterInput, RegisterOutput};

use super::history::History;

/// History of the inputs and outputs of a model.
pub type HistoryOf<M> = History<<M as Model>::Input, <M as Model>::Output>;

/// The sequential specification of a data type.
pub trait Model: Clone {
    /// State between two operations.
    type State: Clone + Ord;
    /// An operation that a client requests.
    type Input: Clone + Ord;
    /// The response to an operation.
    type Output: Clone;

    /// Returns the initial state.
    fn initial(&self) -> Self::State;

    /// Returns the state after this operation, or `None` if the operation cannot produce `output`
    /// in this state. If `output` is `None`, the outcome is unknown and any response is acceptable.
    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State>;

    /// Returns `true` if this operation never changes the state. The search does not need to try
    /// such an operation at more than one position.
    fn is_read(&self, input: &Self::Input) -> bool;

    /// Returns the history without the operations whose numbers are in `gone`. This is used to
    /// shrink a counterexample.
    ///
    /// If the original history is linearizable, the result must be linearizable too. To ensure
    /// that, an implementation may remove additional operations, or keep some of those in `gone`.
    /// For example, a write can be removed only if its value was never read.
    fn without(&self, history: &HistoryOf<Self>, gone: &[usize]) -> HistoryOf<Self>;

    /// Returns a short label for an operation, for use in a timeline.
    fn describe(&self, input: &Self::Input, output: Option<&Self::Output>) -> String;

    /// Returns a version of this model that is specialized to the responses in `history`. The
    /// search runs on the returned model.
    ///
    /// This is an optimization. The specialized model may immediately reject a step that would fail
    /// only much later, and may omit state that no later response depends on.
    #[must_use]
    fn foreseeing(&self, history: &HistoryOf<Self>) -> Self {
        let _ = history;
        self.clone()
    }
}

/// Returns the history without the operations that are marked in `gone`.
fn keep<I: Clone, O: Clone>(history: &History<I, O>, gone: &[bool]) -> History<I, O> {
    let numbered = history.operations().iter().zip(gone);
    History::of(numbered.filter(|(_, gone)| !**gone).map(|(one, _)| one.clone()).collect())
}

/// Returns `count` flags, of which those at the indexes in `numbers` are `true`.
fn marks(count: usize, numbers: &[usize]) -> Vec<bool> {
    let mut marks = vec![false; count];
    for number in numbers {
        marks[*number] = true;
    }
    marks
}
