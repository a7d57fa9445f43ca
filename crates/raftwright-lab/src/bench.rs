//! `raft bench`: measures the throughput and latency of a cluster, and the resources that its
//! servers use per operation.
//!
//! The benchmark sends ordinary requests (appends, puts or gets), so every write is fsynced on a
//! majority before it is acknowledged.
//!
//! To measure resource usage, it reads each server's counters before and after the measurement. The
//! difference is divided by the number of entries that the same server committed in between, so the
//! servers do not have to be queried at the same instant. Gets commit no entries, so workloads with
//! gets divide by the number of successful requests instead.

mod cost;
mod load;
mod load_args;
mod plot;
mod report;
mod requests;
mod tally;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use clap::Args;
use raftwright_cli::Context;
use raftwright_cli::client::{ClientArgs, ClientConfig};
use raftwright_cli::errors::{Problem, READ};
use raftwright_cli::exit::Exit;
use raftwright_cli::host::datadir;
use raftwright_cli::host::machine;
use raftwright_cli::host::signals::stop_on_signal;
use raftwright_cli::output::Printer;
use raftwright_cli::values::address;
use raftwright_protocol::{Address, MembersView};

use crate::dev::BackgroundCluster;
use crate::terminal::show_progress;
use cost::{request_statuses, server_costs};
use load_args::Load;
use report::BenchReport;
use requests::Requests;
use tally::{Summary, Tally};

/// Number of servers that `--local` starts.
const LOCAL_SERVERS: usize = 3;

/// How long to wait for a new local cluster to elect its first leader.
const READY_MAX: Duration = Duration::from_secs(20);

/// Interval between updates of the progress line.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Args)]
pub(crate) struct BenchArgs {
    /// Start a local cluster of three servers and benchmark it, instead of using --endpoints
    #[arg(long)]
    local: bool,
    /// With --local: data directory for the servers [default: a new temporary directory]
    #[arg(long, value_name = "DIR", requires = "local")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    load: Load,
    #[command(flatten)]
    client: ClientArgs,
}

impl BenchArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let (mut config, output) = (self.client.load(context)?, &context.output);
        let cluster = if self.local {
            Some(BackgroundCluster::start(self.dir.as_deref(), LOCAL_SERVERS, output)?)
        } else {
            None
        };
        if let Some(cluster) = &cluster {
            config.endpoints = cluster.addresses();
            if datadir::is_in_memory(cluster.dir()) {
                output.write_note(&format!(
                    "warning: {} is in memory (tmpfs), where fsync costs nothing; for realistic \
                     results, use a directory on a disk: --dir DIR",
                    cluster.dir().display()
                ));
            }
        }

        let (sender, stop) = mpsc::channel();
        stop_on_signal(move || sender.send(()).is_ok())?;
        let view = ask_members_when_ready(&config, self.local)?;
        let report = run_load_and_measure(&self.load, &config, &view, &stop, output)?;
        drop(cluster);
        report.write(output)
    }
}

/// Returns the members of the cluster to benchmark. For a new local cluster, the default timeout is
/// raised to [`READY_MAX`], because the cluster must elect a leader first.
fn ask_members_when_ready(config: &ClientConfig, local: bool) -> Result<MembersView, Problem> {
    let client = match config.timeout {
        None if local => config.with_timeout(READY_MAX).client_without_notices()?,
        _ => config.client_without_notices()?,
    };
    config.wait(client.members(), READ)
}

fn addresses_leader_first(view: &MembersView) -> Vec<Address> {
    let (leader, others): (Vec<_>, Vec<_>) = view.members.iter().partition(|row| row.leader);
    leader.iter().chain(&others).filter_map(|row| address(&row.address).ok()).collect()
}

/// Runs the warm-up and the measurement, and reads each server's counters before and after the
/// measurement. A message on `stop` ends the benchmark early.
fn run_load_and_measure(
    load: &Load,
    config: &ClientConfig,
    view: &MembersView,
    stop: &Receiver<()>,
    output: &Printer,
) -> Result<BenchReport, Problem> {
    let (members, requests) = (addresses_leader_first(view), Requests::new(load));
    let target = config.with_endpoints(members.clone());
    if load.work.gets() {
        load::write_all_keys(load, &requests, &target)
            .map_err(|error| config.problem(&error, "prepared"))?;
    }

    // Find the members that respond, before the load starts. Waiting for an unresponsive member
    // under load would add work from outside the measurement to the other members' counters.
    let responsive: Vec<_> =
        request_statuses(config, &members)?.into_iter().map(|(at, _)| at).collect();

    let tally = Arc::new(Tally::new());
    let generator = load::start(load, requests, target, Arc::clone(&tally))
        .map_err(|error| Problem::of_thread(&error))?;
    let begin = Instant::now();
    let mut interrupted = wait_until(begin + load.warm_up, stop, &tally, "warm-up");

    let before = request_statuses(config, &responsive)?;
    let cpu_time_before = machine::processor_time();
    tally.measure_from_now();
    let until = Instant::now() + load.duration;
    interrupted = interrupted || wait_until(until, stop, &tally, "measuring");
    tally.end_now();
    let cpu_time = machine::processor_time() - cpu_time_before;
    let after = request_statuses(config, &responsive)?;
    show_progress("");

    // Wait for the outstanding responses. If the thread panicked, it has already printed the panic.
    let _ended = generator.join();
    let summary = tally.summary();
    if summary.done == 0 {
        let what = summary.first_failure.unwrap_or_else(|| "no request completed".into());
        return Err(Problem::new(Exit::NotSent, format!("nothing was measured: {what}")));
    }
    if interrupted {
        output.write_note("interrupted: showing the results so far");
    }
    let answers = load.work.gets().then_some(summary.done);
    Ok(BenchReport {
        load: load.clone(),
        leader: members.first().map(ToString::to_string).unwrap_or_default(),
        costs: server_costs(view, &before, &after, answers),
        cpu_time,
        summary,
    })
}

/// Updates the progress line until the time `until`. Returns `true` if a signal interrupted the
/// wait.
fn wait_until(until: Instant, stop: &Receiver<()>, tally: &Tally, what: &str) -> bool {
    let left = || until.saturating_duration_since(Instant::now());
    while !left().is_zero() {
        let begin = Instant::now();
        if stop.recv_timeout(left().min(PROGRESS_EVERY)) != Err(RecvTimeoutError::Timeout) {
            return true;
        }
        let Summary { done, latency, .. } = tally.take_interval_summary();
        show_progress(format_args!(
            "{what}, {:.0} s left: {:.0} ops/s, p50 {}, p99 {}",
            left().as_secs_f64().ceil(),
            done as f64 / begin.elapsed().as_secs_f64(),
            plot::format_micros(latency.value_at_quantile(0.5)),
            plot::format_micros(latency.value_at_quantile(0.99)),
        ));
    }
    false
}
