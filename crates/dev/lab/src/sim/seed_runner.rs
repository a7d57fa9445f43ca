//! Runs the simulator for a range of seeds on several threads, and collects the results.

use std::cell::RefCell;
use std::io;
use std::panic;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use raftwright_cli::errors::Problem;
use raftwright_cli::exit::Exit;
use raftwright_cli::host::machine;
use raftwright_cli::output::{Format, Printer};
use raftwright_sim::{Plan, RunFailure, RunReport};

use super::args::Seeds;
use super::summary::{self, SimulationSummary};
use crate::terminal::show_progress;

/// A range of seeds to simulate, with a time limit and the number of threads to use.
pub(super) struct SeedRunner {
    pub(super) seeds: Seeds,
    pub(super) time_limit: Option<Duration>,
    pub(super) threads: usize,
    /// The plan for every run. Only its seed is replaced.
    pub(super) plan: Plan,
}

/// The seed of a finished run, and its result.
type SeedResult = (u64, Result<RunReport, Box<RunFailure>>);

/// The plan and the failure of a failed run, or `None` if all runs passed.
pub(super) type Failed = Option<(Plan, Box<RunFailure>)>;

const PROGRESS_EVERY: Duration = Duration::from_millis(500);

thread_local! {
    /// Source location of this thread's most recent panic.
    static PANICKED_AT: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a panic hook that records the source location of a panic in a simulation thread instead
/// of printing it. The simulator catches such a panic and reports it as a failed run. Panics in
/// other threads are printed as usual.
pub(super) fn record_panic_locations() {
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| match thread::current().name() {
        Some("main" | "sim") => PANICKED_AT.set(info.location().map(ToString::to_string)),
        _ => default_hook(info),
    }));
}

/// Simulates one run. If the run panics, adds the panic's source location to the failure message.
pub(super) fn run_plan(plan: &Plan, tracing: bool) -> Result<RunReport, Box<RunFailure>> {
    raftwright_sim::run(plan, tracing).map_err(|mut failure| {
        if let Some(location) = PANICKED_AT.take()
            && failure.violation.checker == "panic"
        {
            failure.violation.what += &format!(" ({location})");
        }
        failure
    })
}

impl SeedRunner {
    /// Runs the seeds until all have finished, a run fails, the time limit is reached, or `stop` is
    /// set. Runs that have already started are always completed.
    pub(super) fn run(
        &self,
        stop: &Arc<AtomicBool>,
        output: &Printer,
    ) -> Result<(SimulationSummary, Failed), Problem> {
        record_panic_locations();
        let (sender, results) = mpsc::channel();
        let next = Arc::new(AtomicU64::new(self.seeds.from));
        let should_stop = Arc::new(AtomicBool::new(false));
        let workers: io::Result<Vec<JoinHandle<()>>> = (0..self.threads)
            .map(|_| self.start_worker(&next, &should_stop, sender.clone()))
            .collect();
        drop(sender);
        let workers = workers.map_err(|error| Problem::of_thread(&error))?;

        let begin = Instant::now();
        let mut summary = SimulationSummary::new(self.threads);
        let mut shown = begin;
        let mut failed: Failed = None;
        // The channel disconnects when the last worker exits.
        loop {
            match results.recv_timeout(PROGRESS_EVERY) {
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {}
                Ok((seed, Ok(report))) => {
                    summary.add(seed, &report);
                    if output.format == Format::Jsonl {
                        output.write_line("", summary::run_report_object(seed, &report))?;
                    }
                }
                Ok((seed, Err(failure))) => {
                    summary.runs += 1;
                    should_stop.store(true, Ordering::Relaxed);
                    // If several runs fail, report the one with the lowest seed.
                    if failed.as_ref().is_none_or(|(plan, _)| seed < plan.seed) {
                        failed = Some((Plan { seed, ..self.plan.clone() }, failure));
                    }
                }
            }
            let over = self.time_limit.is_some_and(|time_limit| begin.elapsed() >= time_limit);
            if over || stop.load(Ordering::Relaxed) {
                should_stop.store(true, Ordering::Relaxed);
            }
            (summary.took, summary.cpu_time) = (begin.elapsed(), machine::processor_time());
            if shown.elapsed() >= PROGRESS_EVERY {
                shown = Instant::now();
                show_progress(summary.format_progress());
            }
        }

        show_progress("");
        (summary.took, summary.cpu_time) = (begin.elapsed(), machine::processor_time());
        for worker in workers {
            // Runs catch their own panics, so this worker panicked outside of a run.
            if worker.join().is_err() {
                return Err(Problem::new(Exit::Io, "a simulation thread exited unexpectedly"));
            }
        }
        Ok((summary, failed))
    }

    /// Starts a thread that takes seeds from `next` and runs them, until no seeds are left or
    /// `should_stop` is set.
    fn start_worker(
        &self,
        next: &Arc<AtomicU64>,
        should_stop: &Arc<AtomicBool>,
        sender: Sender<SeedResult>,
    ) -> io::Result<JoinHandle<()>> {
        let (next, should_stop) = (Arc::clone(next), Arc::clone(should_stop));
        let (plan, to) = (self.plan.clone(), self.seeds.to);
        thread::Builder::new().name("sim".into()).spawn(move || {
            // Stop incrementing at the end of the range. Otherwise a range that ends at `u64::MAX`
            // would wrap around to 0.
            let after = |seed: u64| to.is_none_or(|to| seed < to).then(|| seed.wrapping_add(1));
            while !should_stop.load(Ordering::Relaxed)
                && let Ok(seed) = next.try_update(Ordering::Relaxed, Ordering::Relaxed, after)
            {
                let plan = Plan { seed, ..plan.clone() };
                if sender.send((seed, run_plan(&plan, false))).is_err() {
                    return;
                }
            }
        })
    }
}
