//! The load generator of `raft bench`. All clients share one thread, to leave as much CPU time as
//! possible to the servers.
//!
//! It has two modes:
//!
//! - *Closed loop* (the default): a client sends its next request when it receives a response. A
//!   slow cluster therefore receives fewer requests.
//! - *Open loop* (`--rate`): requests are due at fixed times, and latency is measured from the time
//!   at which a request was due. This avoids coordinated omission. For example, at 1,000
//!   requests/s, a stall of one second counts against all 1,000 requests that were due during the
//!   stall, even those that could not be sent until later.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use raftwright::client::{Client, ClientOptions};
use raftwright_cli::client::ClientConfig;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Consistency, Outcome, fill};
use tokio::runtime::Builder;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinSet, LocalSet};

use super::load_args::Load;
use super::requests::Requests;
use super::tally::Tally;

/// Request timeout, unless `--timeout` sets another.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Number of connections, unless `--connections` sets another. Clients share connections, so this
/// works for any number of clients.
const CONNECTIONS_MAX: u32 = 16;

/// Maximum bytes in flight while the keys are written before a measurement.
const PREPARE_BYTES: u32 = 16 << 20;
/// Maximum requests in flight while the keys are written before a measurement.
const PREPARE_AT_ONCE: u32 = 256;

/// Minimum sleep of the pacer thread in an open loop. Requests that become due during a sleep are
/// sent together.
const PACE: Duration = Duration::from_micros(250);

/// State shared by all requests of the benchmark.
struct LoadState {
    connections: Vec<Client>,
    tally: Arc<Tally>,
    requests: Requests,
    consistency: Consistency,
}

/// Starts the thread that generates the load. The thread exits after the measurement in `tally` has
/// ended and all outstanding requests have finished.
pub(super) fn start(
    load: &Load,
    requests: Requests,
    target: ClientConfig,
    tally: Arc<Tally>,
) -> io::Result<JoinHandle<()>> {
    let runtime = Builder::new_current_thread().enable_io().enable_time().build()?;
    let load = load.clone();
    thread::Builder::new().name("load".into()).spawn(move || {
        LocalSet::new().block_on(&runtime, generate_load(&load, requests, &target, tally));
    })
}

/// Returns how many connections the benchmark opens, which is at most one per client.
pub(super) fn connection_count(load: &Load) -> u32 {
    load.connections.unwrap_or(CONNECTIONS_MAX).min(load.clients)
}

/// Writes every key before the measurement, so that gets find a value. Sends many puts
/// concurrently.
pub(super) fn write_all_keys(
    load: &Load,
    requests: &Requests,
    target: &ClientConfig,
) -> Result<(), ClientError> {
    let runtime = Builder::new_current_thread().enable_io().enable_time().build();
    let runtime = runtime.map_err(not_sent_error)?;
    LocalSet::new().block_on(&runtime, async {
        let mut drivers = JoinSet::new();
        let client = Rc::new(connect(target, &mut drivers));
        let at_once = (PREPARE_BYTES / load.value_size).clamp(1, PREPARE_AT_ONCE) as usize;
        let (mut puts, consistency) = (JoinSet::<Result<_, ClientError>>::new(), load.consistency);
        for request in requests.puts_for_all_keys() {
            if puts.len() == at_once
                && let Some(put) = puts.join_next().await
            {
                put.map_err(not_sent_error)??;
            }
            let client = Rc::clone(&client);
            puts.spawn_local(async move { request.send(&client, consistency).await });
        }
        while let Some(put) = puts.join_next().await {
            put.map_err(not_sent_error)??;
        }
        end_session(&client).await;
        Ok(())
    })
}

fn not_sent_error(error: impl ToString) -> ClientError {
    ClientError::new(Outcome::NotSent, None, error.to_string())
}

/// Creates a client with its own session, which connects to the first reachable endpoint of
/// `target`. Adds the task that performs the client's I/O to `drivers`.
fn connect(target: &ClientConfig, drivers: &mut JoinSet<()>) -> Client {
    let timeout = target.timeout.unwrap_or(TIMEOUT);
    let options = fill!(ClientOptions { timeout, one_shot: false, ..target.store_options() });
    let (client, driver) = Client::local(target.endpoints.clone(), options);
    drivers.spawn_local(driver);
    client
}

async fn end_session(client: &Client) {
    // An error can be ignored, because the cluster eventually removes the session by itself.
    let _ended = client.end_session().await;
}

async fn generate_load(load: &Load, requests: Requests, target: &ClientConfig, tally: Arc<Tally>) {
    let (mut drivers, mut connections) = (JoinSet::new(), Vec::new());
    for number in 0..connection_count(load) as usize {
        let mut members = target.endpoints.clone();
        let first = if load.spread { number % members.len().max(1) } else { 0 };
        members.rotate_left(first);
        connections.push(connect(&target.with_endpoints(members), &mut drivers));
    }
    let source = Rc::new(LoadState { connections, tally, requests, consistency: load.consistency });
    match load.rate {
        None => run_closed_loop(load, &source).await,
        Some(rate) => run_open_loop(load, rate, &source).await,
    }
    for client in &source.connections {
        end_session(client).await;
    }
    drop(source);
    drivers.join_all().await;
}

/// Runs the closed loop: each client keeps a fixed number of requests in flight until the
/// measurement ends.
async fn run_closed_loop(load: &Load, source: &Rc<LoadState>) {
    let mut tasks = JoinSet::new();
    for number in 0..load.clients {
        for _ in 0..load.in_flight {
            let source = Rc::clone(source);
            tasks.spawn_local(async move {
                while source.tally.is_running() {
                    source.send_and_record(number, Instant::now()).await;
                }
            });
        }
    }
    tasks.join_all().await;
}

/// Runs the open loop: sends `rate` requests per second without waiting for responses. A request is
/// delayed only while the maximum number of requests (`--clients` times `--in-flight`) is in
/// flight.
async fn run_open_loop(load: &Load, rate: u32, source: &Rc<LoadState>) {
    let permits = Arc::new(Semaphore::new(load.clients as usize * load.in_flight as usize));
    let mut due = start_pacer(rate, Arc::clone(&source.tally));
    let mut requests = JoinSet::new();
    let mut number = 0;
    while let Some(at) = due.recv().await {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { break };
        if !source.tally.is_running() {
            source.tally.record_unsent_request(at);
            continue;
        }
        number += 1;
        let source = Rc::clone(source);
        requests.spawn_local(async move {
            source.send_and_record(number, at).await;
            drop(permit);
        });
        while requests.try_join_next().is_some() {}
    }
    requests.join_all().await;
}

/// Starts a thread that sends each request's due time on the returned channel when that time has
/// come.
///
/// A dedicated thread is needed because the runtime's timers have only millisecond resolution. The
/// thread sleeps for at least [`PACE`], because waking up for every request would take CPU time
/// away from the servers.
fn start_pacer(rate: u32, tally: Arc<Tally>) -> mpsc::UnboundedReceiver<Instant> {
    let (sender, due) = mpsc::unbounded_channel();
    let begin = Instant::now();
    let run = move || {
        let mut number = 0_u64;
        while tally.is_running() {
            let at = begin + Duration::from_secs(1).mul_f64(number as f64 / f64::from(rate));
            let early = at.saturating_duration_since(Instant::now());
            if !early.is_zero() {
                thread::sleep(early.max(PACE));
            }
            if sender.send(at).is_err() {
                return;
            }
            number += 1;
        }
    };
    // If the thread cannot be started, no request becomes due, and the command reports that nothing
    // was measured.
    let _started = thread::Builder::new().name("pace".into()).spawn(run);
    due
}

impl LoadState {
    /// Sends the next request and records its result. `number` selects the connection, and the
    /// latency is measured from `due`.
    async fn send_and_record(&self, number: u32, due: Instant) {
        let connection = number as usize % self.connections.len().max(1);
        let Some(client) = self.connections.get(connection) else { return };
        let ended = self.requests.next().send(client, self.consistency).await;
        self.tally.record_end_of_request(due, ended.err().as_ref());
    }
}
