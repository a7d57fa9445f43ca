//! `raft sim`: runs the deterministic simulator, which tests whole clusters under random faults
//! inside this process. A run is fully determined by its seed and the command-line options.
//!
//! Runs are independent, and each thread executes one run at a time. After the first failure, no
//! new runs are started. The failed run is then shrunk to the smallest run found that still fails,
//! which is printed as a sequence diagram.

pub(crate) mod args;
mod seed_runner;
mod shrunk_failure;
mod summary;
mod views;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use raftwright_cli::Context;
use raftwright_cli::errors::Problem;
use raftwright_cli::exit::Exit;
use raftwright_cli::host::machine;
use raftwright_cli::host::signals::stop_on_signal;
use raftwright_cli::output::Printer;
use raftwright_sim::Plan;
use serde_json::Map;

use args::{Seeds, SimArgs};
use seed_runner::SeedRunner;
use shrunk_failure::ShrunkFailure;
use summary::SimulationSummary;
use views::Views;

/// The seeds to run if the command line selects none.
const SEEDS: Seeds = Seeds { from: 0, to: Some(100) };

impl SimArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let (args, output) = (&self, &context.output);
        let stop = Arc::new(AtomicBool::new(false));
        let on_signal = Arc::clone(&stop);
        stop_on_signal(move || !on_signal.swap(true, Ordering::Relaxed))?;
        let plan = Plan {
            seed: args.seed.unwrap_or_default(),
            backup: args.backup,
            schedule: args.schedule,
            members: args.members.map(usize::from),
            storage: args.storage,
            network: args.network,
            length: args.length.map(|length| length.as_millis() as u64),
            short: args.short,
            without: args.without.clone().unwrap_or_default(),
        };
        if let Some(views) = Views::of(args)? {
            return replay_seed(&plan, args, &views, &stop, output);
        }

        let runner = SeedRunner {
            seeds: select_seeds(args)?,
            time_limit: args.minutes,
            threads: args.threads.map_or_else(core_count, usize::from),
            plan,
        };
        let (summary, failed) = runner.run(&stop, output)?;
        if stop.load(Ordering::Relaxed) {
            output.write_note("interrupted: showing the results so far");
        }
        let Some((plan, failure)) = failed else {
            summary.write(args.probes, Map::new(), output)?;
            return check_simulation_coverage(&summary, args);
        };

        if output.format.is_json() {
            let found = ShrunkFailure::of(&plan, *failure, &stop);
            let more = Map::from_iter([("failure".to_owned(), found.object())]);
            summary.write(args.probes, more, output)?;
            return Err(found.problem());
        }
        // Shrinking takes a while, so print the summary first.
        summary.write(args.probes, Map::new(), output)?;
        let found = ShrunkFailure::of(&plan, *failure, &stop);
        found.write(args.mermaid, output)?;
        Err(found.problem())
    }
}

/// Runs a single seed with tracing enabled, and prints the requested views of its trace.
fn replay_seed(
    plan: &Plan,
    args: &SimArgs,
    views: &Views,
    stop: &AtomicBool,
    output: &Printer,
) -> Result<(), Problem> {
    seed_runner::record_panic_locations();
    let begin = Instant::now();
    let ran = seed_runner::run_plan(plan, true);
    let mut summary = SimulationSummary::new(1);
    (summary.took, summary.cpu_time) = (begin.elapsed(), machine::processor_time());
    let trace = match &ran {
        Ok(report) => &report.trace,
        Err(failure) => &failure.trace,
    };
    let mut more = views.show(trace, ran.is_ok(), output)?;
    match ran {
        Ok(report) => {
            summary.add(plan.seed, &report);
            // Print no summary after a lone Mermaid diagram, so that the output is valid Mermaid.
            if views.is_only_mermaid() && !output.format.is_json() {
                return Ok(());
            }
            summary.write(args.probes, more, output)
        }
        Err(failure) => {
            let found = ShrunkFailure::of(plan, *failure, stop);
            if output.format.is_json() {
                more.insert("failure".into(), found.object());
                summary.write(args.probes, more, output)?;
            } else {
                found.write(args.mermaid, output)?;
            }
            Err(found.problem())
        }
    }
}

/// Returns an error if the runs passed but tested too little: they acknowledged almost no writes,
/// or missed probes that the command line requires. A probe is a rare situation that the simulator
/// counts.
fn check_simulation_coverage(summary: &SimulationSummary, args: &SimArgs) -> Result<(), Problem> {
    let (missed, reached) = (summary.missed_probes(), summary.reached_probe_count());
    let (what, hint) = if let Some(why) = summary.find_insufficient_work() {
        let what = format!("the runs did too little work to be a useful test: {why}");
        (what, "use longer runs, or other options: raft sim -h")
    } else if args.probes_all && !missed.is_empty() {
        let what = format!("{} probes were not reached: {}", missed.len(), missed.join("; "));
        (what, "run more seeds, or other schedules")
    } else if let Some(wanted) = args.probes_min.filter(|wanted| reached < *wanted) {
        let what = format!("only {reached} probes were reached, fewer than {wanted}");
        (what, "to list them: raft sim --probes")
    } else {
        return Ok(());
    };
    Err(Problem::failed_check(Exit::Rejected, what).hint(hint))
}

/// Returns the range of seeds that `--seed`, `--seeds` and `--minutes` select.
fn select_seeds(args: &SimArgs) -> Result<Seeds, Problem> {
    match (args.seed, args.seeds, args.minutes) {
        (Some(seed), ..) => Ok(Seeds { from: seed, to: Some(seed + 1) }),
        (None, Some(Seeds { from, to: None }), None) => {
            Err(Problem::usage(format!("--seeds {from}.. has no end"))
                .hint("specify an end, as in 0..100, or a time limit, as in --minutes 5"))
        }
        (None, Some(seeds), _) => Ok(seeds),
        (None, None, Some(_)) => Ok(Seeds { from: new_first_seed(), to: None }),
        (None, None, None) => Ok(SEEDS),
    }
}

/// Derives a first seed from the current time. The seed has probably never been run before, and has
/// at most 12 digits, so it is easy to type.
fn new_first_seed() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    now.as_secs().wrapping_mul(1_000_000) % 1_000_000_000_000
}

fn core_count() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}
