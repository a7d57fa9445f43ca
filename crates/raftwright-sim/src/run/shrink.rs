//! Reduces a failed run: fewer faults, a shorter run, fewer members.
//!
//! Faults are left out by delta debugging (Zeller and Hildebrandt, "Simplifying and Isolating
//! Failure-Inducing Input", 2002): halves first, then quarters, down to single ones. Each fault
//! has its own stream of random numbers, so that leaving one out does not change the others. A
//! smaller run counts if the same checker fails; the message may differ.

use std::collections::BTreeSet;

use crate::plan::Plan;
use crate::run::RunFailure;

/// The smallest simulated run that was found to fail in the same way.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// Plan of the run.
    pub plan: Plan,
    /// Failure of the run.
    pub failure: RunFailure,
    /// Number of runs that were tried.
    pub runs: u64,
    /// `true` if nothing more can be left out, `false` if the search was stopped before.
    pub is_minimal: bool,
}

/// Runs a plan. An error is a failure of that run.
type Run<'a> = dyn FnMut(&Plan) -> Result<(), Box<RunFailure>> + 'a;

/// Receives the best result before each run, and returns `false` to stop the search.
type GoOn<'a> = dyn FnMut(&Shrunk) -> bool + 'a;

struct Shrinker<'a> {
    run: &'a mut Run<'a>,
    go_on: &'a mut GoOn<'a>,
    best: Shrunk,
    patient: bool,
}

/// Shrinks a failed run until nothing more can be left out, or `go_on` returns `false`.
pub fn shrink<'a>(
    plan: &Plan,
    failure: RunFailure,
    run: &'a mut Run<'a>,
    go_on: &'a mut GoOn<'a>,
) -> Shrunk {
    let best = Shrunk { plan: plan.clone(), failure, runs: 0, is_minimal: false };
    let mut shrinker = Shrinker { run, go_on, best, patient: true };
    loop {
        let progress =
            [shrinker.try_shorter_run(), shrinker.try_fewer_faults(), shrinker.try_fewer_members()];
        if !shrinker.patient || !progress.contains(&true) {
            break;
        }
    }
    Shrunk { is_minimal: shrinker.patient, ..shrinker.best }
}

impl Shrinker<'_> {
    /// Runs a plan, and keeps it as the best one if it fails in the same way. Returns `true` if so.
    fn try_plan(&mut self, plan: Plan) -> bool {
        self.patient = self.patient && (self.go_on)(&self.best);
        if !self.patient {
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

    /// Tries to end the faults of a failing run earlier. Returns `true` if it still fails.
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

    /// Tries to leave out faults of a failing run. Returns `true` if it still fails.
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
            if !self.patient {
                return progress;
            }
        }
    }

    /// Tries a failing run with fewer members. Returns `true` if it still fails.
    fn try_fewer_members(&mut self) -> bool {
        let members = self.best.failure.members;
        (1..members)
            .any(|count| self.try_plan(Plan { members: Some(count), ..self.best.plan.clone() }))
    }
}
