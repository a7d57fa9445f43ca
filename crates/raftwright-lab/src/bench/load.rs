//! Load generator. All clients share one thread, so that they take as little processor time as
//! possible.
//!
//! *Closed*: each client sends its next request after the previous answer, so that a slow cluster
//! receives fewer requests. *Open*: requests are due at fixed times, and latency counts from these
//! times, so that a stall affects all requests that were due in the meantime.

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

const TIMEOUT: Duration = Duration::from_secs(5);

/// Default number of connections, which is enough for any number of clients.
const CONNECTIONS_MAX: u32 = 16;

/// Maximum number of bytes, and of requests, in flight while keys are written before a measurement.
const PREPARE_BYTES: u32 = 16 << 20;
const PREPARE_AT_ONCE: u32 = 256;

/// Minimum sleep between requests at fixed times. Those that become due in the meantime are sent
/// together.
const PACE: Duration = Duration::from_micros(250);

/// State shared by all requests of the benchmark.
struct LoadState {
    connections: Vec<Client>,
    tally: Arc<Tally>,
    requests: Requests,
    consistency: Consistency,
}

/// Starts the thread that generates the benchmark's load. It ends when the measurement in `tally` does.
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

/// Returns the number of the benchmark's connections, which is never larger than the number of
/// clients.
pub(super) fn connection_count(load: &Load) -> u32 {
    load.connections.unwrap_or(CONNECTIONS_MAX).min(load.clients)
}

/// Writes every key of the benchmark before the measurement, many at a time.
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

/// Returns a client with a session of its own, connected to the first member that can be reached.
/// The task that drives it is added to `drivers`.
fn connect(target: &ClientConfig, drivers: &mut JoinSet<()>) -> Client {
    let timeout = target.timeout.unwrap_or(TIMEOUT);
    let options = fill!(ClientOptions { timeout, one_shot: false, ..target.store_options() });
    let (client, driver) = Client::local(target.endpoints.clone(), options);
    drivers.spawn_local(driver);
    client
}

async fn end_session(client: &Client) {
    // If this fails, the cluster ends the session later.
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

/// Runs clients that each keep a fixed number of requests in flight, until the measurement ends.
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

/// Sends requests at a fixed rate, even if earlier ones have no answer yet. Waits only if the
/// maximum number is in flight.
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

/// Returns a channel with the times at which requests are due. A thread of its own sends them,
/// because the runtime's timers have a resolution of milliseconds. It does not wake up for each
/// request, because that would take processor time from the servers.
fn start_pacer(rate: u32, tally: Arc<Tally>) -> mpsc::UnboundedReceiver<Instant> {
    let (tell, due) = mpsc::unbounded_channel();
    let begin = Instant::now();
    let run = move || {
        let mut number = 0_u64;
        while tally.is_running() {
            let at = begin + Duration::from_secs(1).mul_f64(number as f64 / f64::from(rate));
            let early = at.saturating_duration_since(Instant::now());
            if !early.is_zero() {
                thread::sleep(early.max(PACE));
            }
            if tell.send(at).is_err() {
                return;
            }
            number += 1;
        }
    };
    // Without the thread no request is due, and the report shows that nothing was measured.
    let _started = thread::Builder::new().name("pace".into()).spawn(run);
    due
}

impl LoadState {
    /// Sends one request of the benchmark and records the result. `due` is the time at which it was
    /// due.
    async fn send_and_record(&self, number: u32, due: Instant) {
        let connection = number as usize % self.connections.len().max(1);
        let Some(client) = self.connections.get(connection) else { return };
        let ended = self.requests.next().send(client, self.consistency).await;
        self.tally.record_end_of_request(due, ended.err().as_ref());
    }
}
