//! Reduces a history that is not linearizable to a few operations that are not linearizable either.

use super::models::{HistoryOf, Model};
use super::search::{SearchLimits, SearchOutcome, search};

/// Limit for all searches of a smaller history together, as a multiple of the limit for one search.
const EFFORT: u64 = 16;

/// Returns the smallest illegal part of an illegal history that could be found. Without any one of
/// its operations it is legal, unless the limits ended the reduction early.
///
/// First the history is cut after the answer that nothing explains: without that event it is legal.
/// Then operations are removed, many at a time, then few, as long as the rest is still illegal.
#[must_use]
pub fn minimal<M: Model>(model: &M, history: HistoryOf<M>, limits: SearchLimits) -> HistoryOf<M> {
    let budget = limits.steps.saturating_mul(EFFORT);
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

    /// Cuts a history after the first answer that makes it not linearizable. It stays so from then
    /// on.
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

    /// Removes operations from a history that is not linearizable, in ever smaller portions.
    /// Returns `true` if another round may help.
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

/// Returns the operation whose answer nothing explains: the one that was answered last.
pub(super) fn unexplained<M: Model>(history: &HistoryOf<M>) -> Option<usize> {
    let numbered = history.operations().iter().enumerate();
    let answers = numbered.filter_map(|(number, one)| Some((one.answer()?.0, number)));
    answers.max().map(|(_, number)| number)
}
