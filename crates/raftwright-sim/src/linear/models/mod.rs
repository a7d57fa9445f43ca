//! Sequential models: the answers of a single copy that does one operation after another.

mod list;
mod register;

pub use list::{List, ListInput, Place};
pub use register::{Register, RegisterInput, RegisterOutput};

use super::history::History;

/// History of the inputs and outputs of a model.
pub type HistoryOf<M> = History<<M as Model>::Input, <M as Model>::Output>;

/// Sequential model that does one operation after another.
pub trait Model: Clone {
    /// State between two operations.
    type State: Clone + Ord;
    /// Operation that a client asks for.
    type Input: Clone + Ord;
    /// Answer to an operation.
    type Output: Clone;

    /// Returns the initial state.
    fn initial(&self) -> Self::State;

    /// Returns the state after this operation, or `None` if it cannot have this output.
    /// Without an output, any answer is possible.
    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State>;

    /// Returns `true` if this operation changes no state. The search need not try such an operation
    /// at more than one place.
    fn is_read(&self, input: &Self::Input) -> bool;

    /// Returns the history without the operations in `gone`. Also removes operations that are tied
    /// to them, and keeps those that the rest depends on. If the whole history is linearizable, the
    /// result must be too. For example, a write can be removed only if its value was never read.
    fn without(&self, history: &HistoryOf<Self>, gone: &[usize]) -> HistoryOf<Self>;

    /// Describes an operation in a few characters.
    fn describe(&self, input: &Self::Input, output: Option<&Self::Output>) -> String;

    /// Returns this model with knowledge of all answers in the history. It may refuse a step at
    /// once that would turn out wrong only much later, and drop state that no later answer depends
    /// on. The search uses this model.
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

/// Returns `count` marks, and sets those with these numbers.
fn marks(count: usize, numbers: &[usize]) -> Vec<bool> {
    let mut marks = vec![false; count];
    for number in numbers {
        marks[*number] = true;
    }
    marks
}
