//! Simulation of many seeds, on several threads.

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

/// Seeds that the simulator runs, with the limits on time and threads.
pub(super) struct SeedRunner {
    pub(super) seeds: Seeds,
    pub(super) time_limit: Option<Duration>,
    pub(super) threads: usize,
    /// Plan of all runs, except for the seed.
    pub(super) plan: Plan,
}

type Ran = (u64, Result<RunReport, Box<RunFailure>>);

/// Plan and failure of a failed run, if there is one.
pub(super) type Failed = Option<(Plan, Box<RunFailure>)>;

const PROGRESS_EVERY: Duration = Duration::from_millis(500);

thread_local! {
    /// Place of this thread's last panic.
    static PANICKED_AT: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Records the source location of a panic in a simulation thread, because it is reported with the
/// other failures. Panics in other threads are printed as usual.
pub(super) fn record_panic_locations() {
    let otherwise = panic::take_hook();
    panic::set_hook(Box::new(move |info| match thread::current().name() {
        Some("main" | "sim") => PANICKED_AT.set(info.location().map(ToString::to_string)),
        _ => otherwise(info),
    }));
}

/// Simulates one run. If it panics, the failure contains the source location.
pub(super) fn run_plan(plan: &Plan, tracing: bool) -> Result<RunReport, Box<RunFailure>> {
    raftwright_sim::run(plan, tracing).map_err(|mut failure| {
        if let (Some(place), "panic") = (PANICKED_AT.take(), failure.violation.checker) {
            failure.violation.what += &format!(" ({place})");
        }
        failure
    })
}

impl SeedRunner {
    /// Simulates the seeds until all are done, one fails, the time is over, or `stop` is set.
    pub(super) fn run(
        &self,
        stop: &Arc<AtomicBool>,
        output: &Printer,
    ) -> Result<(SimulationSummary, Failed), Problem> {
        record_panic_locations();
        let (sender, results) = mpsc::channel();
        let next = Arc::new(AtomicU64::new(self.seeds.from));
        let enough = Arc::new(AtomicBool::new(false));
        let workers: io::Result<Vec<JoinHandle<()>>> =
            (0..self.threads).map(|_| self.start_worker(&next, &enough, sender.clone())).collect();
        drop(sender);
        let workers = workers.map_err(|error| Problem::of_thread(&error))?;
        let begin = Instant::now();
        let mut summary = SimulationSummary::new(self.threads);
        let mut shown = begin;
        let mut failed: Failed = None;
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
                    enough.store(true, Ordering::Relaxed);
                    // Of several failures, the one with the lowest seed is reported.
                    if failed.as_ref().is_none_or(|(plan, _)| seed < plan.seed) {
                        failed = Some((Plan { seed, ..self.plan.clone() }, failure));
                    }
                }
            }
            let over = self.time_limit.is_some_and(|time_limit| begin.elapsed() >= time_limit);
            if over || stop.load(Ordering::Relaxed) {
                enough.store(true, Ordering::Relaxed);
            }
            (summary.took, summary.worked) = (begin.elapsed(), machine::processor_time());
            if shown.elapsed() >= PROGRESS_EVERY {
                shown = Instant::now();
                show_progress(summary.format_progress());
            }
        }
        show_progress("");
        (summary.took, summary.worked) = (begin.elapsed(), machine::processor_time());
        for worker in workers {
            // A run catches its own panics, so this one happened outside of a run.
            if worker.join().is_err() {
                return Err(Problem::new(Exit::Io, "a simulation thread ended unexpectedly"));
            }
        }
        Ok((summary, failed))
    }

    fn start_worker(
        &self,
        next: &Arc<AtomicU64>,
        enough: &Arc<AtomicBool>,
        sender: Sender<Ran>,
    ) -> io::Result<JoinHandle<()>> {
        let (next, enough) = (Arc::clone(next), Arc::clone(enough));
        let (plan, to) = (self.plan.clone(), self.seeds.to);
        thread::Builder::new().name("sim".into()).spawn(move || {
            // The counter stops at the last seed, because after `u64::MAX` it would start again at
            // 0.
            let after = |seed: u64| to.is_none_or(|to| seed < to).then(|| seed.wrapping_add(1));
            while !enough.load(Ordering::Relaxed)
                && let Ok(seed) = next.fetch_update(Ordering::Relaxed, Ordering::Relaxed, after)
            {
                let plan = Plan { seed, ..plan.clone() };
                if sender.send((seed, run_plan(&plan, false))).is_err() {
                    return;
                }
            }
        })
    }
}
