//! Runs simulated clusters until a checker finds a violation. The mutation tests use this program
//! to find out whether the simulator detects a deliberately injected bug.
//!
//! Usage: `hunter CHECKER RUNS`. It stops at the first violation that CHECKER reports, or after
//! RUNS runs. If CHECKER is `any`, every checker counts. A run that hangs is reported under the
//! checker name `end`.
//!
//! The last line of the output is `caught SEED RUNS SECONDS VIOLATION` or `clean RUNS SECONDS`.
//! Earlier lines have the form `other SEED VIOLATION`, and list the violations that other checkers
//! reported.

#![allow(clippy::print_stdout, reason = "a command-line program")]

#[path = "../tests/operator/mod.rs"]
mod operator;

use std::fs;
use std::process::exit;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use raftwright_sim::{Plan, Reach, Violation};

/// Limit on the CPU time of one run. A run normally takes milliseconds, so a run that reaches this
/// limit is considered hung.
const RUN_MAX: Duration = Duration::from_secs(120);

fn main() {
    let mut arguments = std::env::args().skip(1);
    let checker = arguments.next().unwrap_or_else(|| "any".to_owned());
    let runs_max =
        arguments.next().map_or(1000_u64, |text| text.parse().expect("RUNS must be a number"));
    // Do not print panics. The simulator reports a panic as a violation, with its message.
    std::panic::set_hook(Box::new(|_| {}));
    let start = Instant::now();
    let seconds = || seconds_used(start);
    let began = watch(start, &checker);
    for seed in 0..runs_max {
        let runs = seed + 1;
        began.send(seed).expect("the watchdog thread is still running");
        let Some(found) = simulate(&checker, seed) else { continue };
        if checker == "any" || checker == found.checker {
            println!("caught {seed} {runs} {:.1} {found}", seconds());
            return;
        }
        println!("other {seed} {found}");
    }
    println!("clean {runs_max} {:.1}", seconds());
}

/// Runs the kind of simulation that has this checker.
fn simulate(checker: &str, seed: u64) -> Option<Violation> {
    if checker.starts_with("operator") {
        return operator::run(seed).0;
    }
    let backup = checker.starts_with("backup");
    let plan = Plan { backup, network: Some(Reach::Local), ..Plan::of_seed(seed) };
    raftwright_sim::run(&plan, false).err().map(|failure| failure.violation)
}

/// Starts a watchdog thread that reports a hung run and exits the process. The caller sends the
/// seed of each run on the returned channel before it starts the run.
fn watch(start: Instant, checker: &str) -> Sender<u64> {
    let (began, run) = channel();
    let wanted = checker == "any" || checker == "end";
    thread::spawn(move || {
        let (mut seed, mut began_at) = (0, 0.0);
        loop {
            match run.recv_timeout(RUN_MAX / 10) {
                Ok(next) => (seed, began_at) = (next, seconds_used(start)),
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {
                    let seconds = seconds_used(start);
                    if seconds - began_at < RUN_MAX.as_secs_f64() {
                        continue;
                    }
                    let (what, runs) = ("end: the run does not terminate", seed + 1);
                    if wanted {
                        println!("caught {seed} {runs} {seconds:.1} {what}");
                    } else {
                        println!("other {seed} {what}\nclean {runs} {seconds:.1}");
                    }
                    exit(0);
                }
            }
        }
    });
    began
}

/// Returns the CPU time of this process in seconds. Unlike wall-clock time, it does not depend on
/// the load from other processes. Falls back to the time since `start`.
fn seconds_used(start: Instant) -> f64 {
    processor_seconds().unwrap_or_else(|| start.elapsed().as_secs_f64())
}

fn processor_seconds() -> Option<f64> {
    let text = fs::read_to_string("/proc/self/schedstat").ok()?;
    let nanoseconds: u64 = text.split(' ').next()?.parse().ok()?;
    Some(nanoseconds as f64 / 1e9)
}
