//! Shrinks a non-linearizable history to a counterexample that is small enough to read.

use super::models::{HistoryOf, Model};
use super::search::{SearchLimits, SearchOutcome, search};

/// Total step budget for shrinking, as a multiple of the step limit for one search.
const BUDGET_FACTOR: u64 = 16;

/// Shrinks a history that is not linearizable to the smallest such history that can be found.
///
/// The history is first truncated after the earliest response that makes it non-linearizable.
/// Operations are then removed, first in large batches and then in smaller ones, as long as the
/// rest is still not linearizable. Removing any further operation makes the result linearizable,
/// unless the step budget ran out first.
#[must_use]
pub fn minimal<M: Model>(model: &M, history: HistoryOf<M>, limits: SearchLimits) -> HistoryOf<M> {
    let budget = limits.steps.saturating_mul(BUDGET_FACTOR);
    let mut shrink = Shrink { model, limits, budget, left: history };
    shrink.cut_end();
    while shrink.remove_operations() {}
    shrink.cut_end();
    shrink.left
}

struct Shrink<'m, M: Model> {
    model: &'m M,
    limits: SearchLimits,
    budget: u64,
    left: HistoryOf<M>,
}

impl<M: Model> Shrink<'_, M> {
    fn is_illegal(&mut self, history: &HistoryOf<M>) -> bool {
        let limits = SearchLimits { steps: self.limits.steps.min(self.budget), ..self.limits };
        let (found, steps) = search(self.model, history, limits);
        self.budget -= steps;
        found == SearchOutcome::Nothing
    }

    /// Truncates the history after the first response that makes it non-linearizable. Binary search
    /// works because every longer prefix is non-linearizable too.
    fn cut_end(&mut self) {
        let answer = |one: &super::Operation<_, _>| one.answer().map(|(at, _)| at.position);
        let mut ends: Vec<u64> = self.left.operations().iter().filter_map(answer).collect();
        ends.sort_unstable();
        let (mut low, mut high) = (0, ends.len());
        while low < high {
            let middle = usize::midpoint(low, high);
            let beginning = self.left.until(ends[middle]);
            if self.is_illegal(&beginning) {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        if let Some(end) = ends.get(low) {
            self.left = self.left.until(*end);
        }
    }

    /// Removes batches of operations as long as the history stays non-linearizable, halving the
    /// batch size after each pass. Returns `true` if another round may remove more.
    fn remove_operations(&mut self) -> bool {
        let count = self.left.len();
        let mut portion = count.div_ceil(2);
        while portion > 0 && self.budget > 0 {
            let mut from = 0;
            while from < self.left.len() {
                let chosen: Vec<usize> = (from..self.left.len().min(from + portion)).collect();
                let smaller = self.model.without(&self.left, &chosen);
                if smaller.len() < self.left.len() && self.is_illegal(&smaller) {
                    self.left = smaller;
                } else {
                    from += portion;
                }
            }
            portion /= 2;
        }
        self.left.len() < count && self.budget > 0
    }
}

/// Returns the operation that makes a shrunk history non-linearizable, which is the operation with
/// the last response.
pub(super) fn unexplained<M: Model>(history: &HistoryOf<M>) -> Option<usize> {
    let numbered = history.operations().iter().enumerate();
    let answers = numbered.filter_map(|(number, one)| Some((one.answer()?.0, number)));
    answers.max().map(|(_, number)| number)
}
