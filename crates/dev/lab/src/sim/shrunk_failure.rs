//! Shrinks a failed simulation run and reports it. The report contains the violation, the commands
//! that reproduce it, and a sequence diagram of the smallest run found that still fails.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raftwright_cli::errors::Problem;
use raftwright_cli::exit::Exit;
use raftwright_cli::output::Printer;
use raftwright_sim::diagram::Period;
use raftwright_sim::trace::TraceLine;
use raftwright_sim::{InjectedFault, Plan, RunFailure, Shrunk, diagram, shrink};
use serde_json::{Value, json};

use super::seed_runner;
use crate::terminal::show_progress;

/// Time limit for shrinking a failed run.
const SHRINK_MAX: Duration = Duration::from_secs(30);

/// A failed run, together with the smallest run found that still fails.
pub(super) struct ShrunkFailure {
    /// Plan of the original run.
    plan: Plan,
    /// Description of the original failure.
    what: String,
    shrunk: Shrunk,
    /// Trace of the shrunk run.
    trace: Vec<TraceLine>,
}

impl ShrunkFailure {
    /// Shrinks the failed run, then replays the shrunk run to record its trace.
    pub(super) fn of(plan: &Plan, failure: RunFailure, stop: &AtomicBool) -> Self {
        let what = format!("seed {}, at {} ms: {}", plan.seed, failure.time, failure.violation);
        let shrunk = shrink_failure(plan, failure, stop);
        let trace = match seed_runner::run_plan(&shrunk.plan, true) {
            Ok(report) => report.trace,
            Err(failure) => failure.trace,
        };
        Self { plan: plan.clone(), what, shrunk, trace }
    }

    pub(super) fn write(&self, mermaid: bool, output: &Printer) -> Result<(), Problem> {
        let draw = if mermaid { diagram::draw_mermaid } else { diagram::draw_text };
        output.write_text(&format!(
            "\n{}\n{}\n",
            describe_shrunk_failure(&self.shrunk),
            draw(&self.trace, Period::default())
        ))?;
        output.write_note(&format!("to replay the original run: raft sim {} --trace", self.plan));
        output.write_note(&format!(
            "to replay the smallest run: raft sim {} --trace",
            self.shrunk.plan
        ));
        Ok(())
    }

    pub(super) fn object(&self) -> Value {
        let failure = &self.shrunk.failure;
        let fault = |fault: &InjectedFault| {
            let InjectedFault { number, time, kind, text } = fault;
            json!({ "number": number, "ms": time, "kind": kind, "text": text })
        };
        json!({
            "seed": self.plan.seed,
            "checker": failure.violation.checker,
            "what": failure.violation.what,
            "replay": format!("raft sim {}", self.plan),
            "smaller": format!("raft sim {}", self.shrunk.plan),
            "is_minimal": self.shrunk.is_minimal,
            "troubles": failure.faults.iter().map(fault).collect::<Vec<_>>(),
            "diagram": diagram::draw_text(&self.trace, Period::default()),
        })
    }

    pub(super) fn problem(&self) -> Problem {
        Problem::failed_check(Exit::Rejected, &*self.what)
            .hint(format!("raft sim {}", self.shrunk.plan))
    }
}

/// Describes the violation and lists the faults of the shrunk run.
fn describe_shrunk_failure(shrunk: &Shrunk) -> String {
    let Shrunk { failure, runs, is_minimal, .. } = shrunk;
    let verdict = if *is_minimal { "every fault is needed" } else { "a smaller run may also fail" };
    let (members, length) = (failure.members, failure.length);
    let mut text = format!(
        "{}\n{members} initial members, faults for {length} ms; shrunk in {runs} runs: {verdict}\n",
        failure.violation
    );
    for InjectedFault { number, time, kind, text: extent } in &failure.faults {
        text += &format!("fault {number} at {time} ms: {kind} {extent}\n");
    }
    text
}

/// Shrinks the run until it is minimal, [`SHRINK_MAX`] has passed, or `stop` is set.
fn shrink_failure(plan: &Plan, failure: RunFailure, stop: &AtomicBool) -> Shrunk {
    let begin = Instant::now();
    let mut run = |plan: &Plan| seed_runner::run_plan(plan, false).map(drop);
    let mut should_continue = |best: &Shrunk| {
        let RunFailure { faults, length, members, .. } = &best.failure;
        let size = format!("{} faults in {length} ms, {members} members", faults.len());
        show_progress(format_args!("searching for a smaller run: {} runs, {size}", best.runs));
        begin.elapsed() < SHRINK_MAX && !stop.load(Ordering::Relaxed)
    };
    let shrunk = shrink(plan, failure, &mut run, &mut should_continue);
    show_progress("");
    shrunk
}

#[cfg(test)]
mod tests {
    use raftwright_sim::Violation;

    use super::*;

    #[test]
    fn the_report_lists_the_faults_of_the_shrunk_run() {
        let fault =
            InjectedFault { number: 7, time: 512, kind: "disk error", text: ":7002".into() };
        let failure = RunFailure {
            violation: Violation { checker: "commit", what: "too early".into() },
            time: 777,
            length: 760,
            members: 3,
            faults: vec![fault],
            trace: Vec::new(),
        };
        let plan = Plan { seed: 3, without: [0, 1].into(), ..Plan::default() };
        let mut shrunk = Shrunk { plan, failure, runs: 14, is_minimal: true };
        let expected = "commit: too early\n\
            3 initial members, faults for 760 ms; shrunk in 14 runs: every fault is needed\n\
            fault 7 at 512 ms: disk error :7002\n";
        assert_eq!(describe_shrunk_failure(&shrunk), expected);
        shrunk.is_minimal = false;
        assert!(describe_shrunk_failure(&shrunk).contains("a smaller run may also fail"));
        let plan = shrunk.plan.clone();
        let found = ShrunkFailure { plan, what: "seed 3".into(), shrunk, trace: Vec::new() };
        let object = found.problem().object();
        // The error has no outcome, because it is not about a request.
        assert_eq!(
            (&object["error"]["exit"], &object["error"]["outcome"]),
            (&json!(1), &Value::Null)
        );
    }
}
