//! Tests recovery from every disk state that a crash can leave behind.
//!
//! The log runs scripts on a simulated disk that records its state before each operation. Each
//! recorded state is called a *moment*. For each moment, the test builds the disk states that can
//! result from a power failure, a killed process or a failed fsync, and opens the log on each of
//! them. The recovered log must satisfy the *promise* of that moment, which says for example that
//! acknowledged entries must survive. The test also simulates a second crash during recovery.
#![allow(missing_docs, unreachable_pub, clippy::print_stdout)]

mod contents;
mod disk;
mod explore;
mod life;
mod picks;
mod recover;
mod workloads;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use disk::Kept;
use explore::{Case, Explorer, Failure, Known, Tally};
use life::{Workload, live};
use picks::Effort;
use raftwright_testkit::is_long;
use workloads::{DRAWN, drawn, workloads};

/// The effort of a normal run: every moment, but only a sample of its disk states.
const QUICK: Effort =
    Effort { all: 16, drawn: 2, garbage: 1, again_one_in: 3000, kill_one_in: 100 };
/// The effort for the fixed scripts in a long run.
const PLAIN: Effort =
    Effort { all: 4096, drawn: 48, garbage: 6, again_one_in: 300, kill_one_in: 5 };
/// The effort for scripts with a failing fsync. It is low because there are many of them.
const FAILING: Effort =
    Effort { all: 32, drawn: 4, garbage: 1, again_one_in: 500, kill_one_in: usize::MAX };

/// The effort for the random scripts in a long run, which tries a second crash more often.
const LONG: Effort = Effort { again_one_in: 40, kill_one_in: 2, ..PLAIN };

/// A script to explore, with the effort to spend and the fsync that fails, if any.
struct Job<'a> {
    workload: &'a Workload,
    effort: Effort,
    failing: Option<(u64, Kept)>,
}

/// The combined results of all threads.
#[derive(Default)]
struct Total {
    tally: Tally,
    lives: u64,
    failure: Option<Failure>,
}

fn work(jobs: &[Job<'_>], known: &Known, total: &mut Total) {
    let (next, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    let total = Mutex::new(total);
    let threads = std::thread::available_parallelism().map_or(2, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(job) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let mut explorer = Explorer::new(job.workload, job.effort, known);
                    let explored = explorer.explore(job.failing);
                    let mut total = total.lock().unwrap();
                    total.lives += 1;
                    total.tally.moments += explorer.tally.moments;
                    total.tally.built += explorer.tally.built;
                    total.tally.ambiguous += explorer.tally.ambiguous;
                    if let Err(failure) = explored {
                        stop.store(true, Ordering::Relaxed);
                        total.failure.get_or_insert(failure);
                    }
                }
            });
        }
    });
}

/// Returns the jobs for a script: one in which no fsync fails, and one for each fsync that could
/// fail. A normal run uses only a sample of the fsyncs.
fn jobs(workload: &Workload, effort: Effort) -> Vec<Job<'_>> {
    let mut jobs = vec![Job { workload, effort, failing: None }];
    let syncs = live(workload, None).map_or(0, |story| story.syncs);
    for number in (0..syncs).step_by(if is_long() { 1 } else { 17 }) {
        let kept = [Kept::Nothing, Kept::Some, Kept::All][usize::try_from(number % 3).unwrap()];
        jobs.push(Job { workload, effort: FAILING, failing: Some((number, kept)) });
    }
    jobs
}

/// Explores all scripts. If a promise is violated, prints the command that reproduces the case.
fn explore(workloads: &[Workload], effort: Effort, known: &Known, total: &mut Total) {
    let jobs: Vec<Job<'_>> = workloads.iter().flat_map(|life| jobs(life, effort)).collect();
    work(&jobs, known, total);
    println!(
        "{} lives, cut at {} moments: {} disks, {} of them distinct and recovered, {} with an \
         ambiguous end",
        total.lives,
        total.tally.moments,
        total.tally.built,
        known.disks(),
        total.tally.ambiguous,
    );
    if let Some(Failure { case, what }) = total.failure.take() {
        let command = "cargo test -p raftwright-log --test enumerate every_disk -- --nocapture";
        panic!("{what}\nRAFT_LOG_CASE='{case}' {command}");
    }
}

/// Set `RAFT_LOG_CASE` to run a single case. A failed run prints the value to use.
#[test]
fn every_disk_state_after_a_crash_can_be_opened() {
    if let Ok(case) = std::env::var("RAFT_LOG_CASE") {
        return replay(&case.parse().expect("a case as it was printed"));
    }
    let (known, mut total) = (Known::default(), Total::default());
    let (effort, disks_min) = if is_long() { (PLAIN, 100_000) } else { (QUICK, 5000) };
    explore(&workloads(), effort, &known, &mut total);
    assert!(known.disks() >= disks_min, "too few distinct disks");
    assert!(total.tally.ambiguous * 10 >= disks_min as u64, "too few disks with a torn end");
    let mut seeds = raftwright_testkit::seeds(DRAWN).end..;
    while is_long() && known.disks() < 5_000_000 {
        let more: Vec<Workload> = seeds.by_ref().take(20).map(drawn).collect();
        explore(&more, LONG, &known, &mut total);
    }
}

fn replay(case: &Case) {
    let mut all = workloads();
    let seed = case.workload.strip_prefix("drawn_").and_then(|seed| seed.parse().ok());
    all.extend(seed.map(drawn));
    let workload = all.iter().find(|w| w.name == case.workload).expect("a known workload");
    match Explorer::new(workload, PLAIN, &Known::default()).replay(case) {
        Ok(outcome) => println!("{case}: {outcome:#?}"),
        Err(failure) => panic!("{case}: {}", failure.what),
    }
}
