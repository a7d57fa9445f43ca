//! Shrinks a failed simulation run to a smaller one that is easier to debug: a run with a shorter
//! fault phase, fewer faults and fewer members.
//!
//! Faults are removed by delta debugging (Zeller and Hildebrandt, "Simplifying and Isolating
//! Failure-Inducing Input", 2002): first all faults, then halves, then quarters, down to single
//! faults. Each fault has its own random stream, so removing one does not change the others. A
//! smaller run is accepted if the same checker fails, even with a different message.
//!
//! For example, if a run with the faults 0 to 3 fails because of fault 2 alone:
//!
//! ```text
//! best run     remove     result
//! 0, 1, 2, 3   all        passes, so try halves
//! 0, 1, 2, 3   0 and 1    fails, so this is the new best run
//! 2, 3         2          passes
//! 2, 3         3          fails, so this is the new best run
//! 2            2          passes, so fault 2 is needed
//! ```

use std::collections::BTreeSet;

use crate::plan::Plan;
use crate::run::RunFailure;

/// The smallest run found that fails in the same checker as the original run.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// Plan of the run.
    pub plan: Plan,
    /// Failure of the run.
    pub failure: RunFailure,
    /// Number of runs that were tried.
    pub runs: u64,
    /// `true` if the search completed and found no smaller run that fails, `false` if it was
    /// stopped early.
    pub is_minimal: bool,
}

/// A callback that executes a plan, and returns an error if the run fails.
type Run<'a> = dyn FnMut(&Plan) -> Result<(), Box<RunFailure>> + 'a;

/// A callback that is called with the best result so far before each run. It returns `false` to
/// stop the search.
type ShouldContinue<'a> = dyn FnMut(&Shrunk) -> bool + 'a;

struct Shrinker<'a> {
    run: &'a mut Run<'a>,
    should_continue: &'a mut ShouldContinue<'a>,
    best: Shrunk,
    /// `false` once `should_continue` has stopped the search.
    is_searching: bool,
}

/// Shrinks a failed run until no smaller run fails, or until `should_continue` returns `false`.
/// Calls `run` to execute each candidate.
pub fn shrink<'a>(
    plan: &Plan,
    failure: RunFailure,
    run: &'a mut Run<'a>,
    should_continue: &'a mut ShouldContinue<'a>,
) -> Shrunk {
    let best = Shrunk { plan: plan.clone(), failure, runs: 0, is_minimal: false };
    let mut shrinker = Shrinker { run, should_continue, best, is_searching: true };
    loop {
        let progress =
            [shrinker.try_shorter_run(), shrinker.try_fewer_faults(), shrinker.try_fewer_members()];
        if !shrinker.is_searching || !progress.contains(&true) {
            break;
        }
    }
    Shrunk { is_minimal: shrinker.is_searching, ..shrinker.best }
}

impl Shrinker<'_> {
    /// Runs `plan`. If it fails in the same checker, keeps it as the best result and returns
    /// `true`.
    fn try_plan(&mut self, plan: Plan) -> bool {
        self.is_searching = self.is_searching && (self.should_continue)(&self.best);
        if !self.is_searching {
            return false;
        }
        self.best.runs += 1;
        let Err(failure) = (self.run)(&plan) else { return false };
        let same = failure.violation.checker == self.best.failure.violation.checker;
        if same {
            (self.best.plan, self.best.failure) = (plan, *failure);
        }
        same
    }

    /// Tries to shorten the fault phase, first to the last fault or the violation, and then by
    /// halves. Returns `true` if a shorter run still fails.
    fn try_shorter_run(&mut self) -> bool {
        let failure = &self.best.failure;
        let last = failure.faults.last().map_or(0, |fault| fault.time + 1);
        let mut length = last.min(failure.time + 1).max(1);
        let mut progress = false;
        while self.best.failure.length > length {
            let plan = Plan { length: Some(length), short: false, ..self.best.plan.clone() };
            if !self.try_plan(plan) {
                break;
            }
            progress = true;
            length = length.div_ceil(2);
        }
        progress
    }

    /// Tries to remove faults, in ever smaller groups. Returns `true` if a run with fewer faults
    /// still fails.
    fn try_fewer_faults(&mut self) -> bool {
        let (mut pieces, mut progress) = (1, false);
        loop {
            let present: Vec<u32> =
                self.best.failure.faults.iter().map(|fault| fault.number).collect();
            if present.is_empty() || pieces > 2 * present.len() {
                return progress;
            }
            let size = present.len().div_ceil(pieces).max(1);
            let smaller = present.chunks(size).any(|piece| {
                let without: BTreeSet<u32> =
                    self.best.plan.without.iter().chain(piece).copied().collect();
                self.try_plan(Plan { without, ..self.best.plan.clone() })
            });
            progress |= smaller;
            if !smaller {
                pieces *= 2;
            }
            if !self.is_searching {
                return progress;
            }
        }
    }

    /// Tries each smaller cluster size, starting with one member. Returns `true` if a smaller
    /// cluster still fails.
    fn try_fewer_members(&mut self) -> bool {
        let members = self.best.failure.members;
        (1..members)
            .any(|count| self.try_plan(Plan { members: Some(count), ..self.best.plan.clone() }))
    }
}
