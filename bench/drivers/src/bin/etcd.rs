//! Puts the load of `raft bench put` or `raft bench get` on etcd, and prints the same result.
//!
//! `etcd --server ADDRESS --work put|get --clients N --connections N --in-flight N --rate N
//! --keys N --value-size BYTES --warm-up S --seconds S`: the server should be the leader. Each
//! client sends its next request after the previous answer. With `--rate`, requests are due at
//! fixed times instead, and latency counts from these times. The first request that fails ends the
//! program.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use bench_drivers::grpc::Etcd;
use bench_drivers::{Outcome, flag, quantile, worked};
use raftwright_core::Random;
use tokio::runtime::Builder;
use tokio::sync::Mutex;
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::task::{JoinSet, LocalSet};

/// Number of puts in flight while keys are written before gets.
const PREPARE_AT_ONCE: u64 = 256;

/// Minimum sleep between requests at fixed times, as in `raft bench`.
const PACE: Duration = Duration::from_micros(250);

/// When a request was due, and when it was answered.
type Times = (Instant, Instant);

/// Times at which requests are due. The clients take them in turn.
type Due = Rc<Mutex<UnboundedReceiver<Instant>>>;

fn main() -> Outcome<()> {
    // All clients share one thread, as in `raft bench`.
    let runtime = Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, run())
}

async fn run() -> Outcome<()> {
    let (clients, in_flight): (usize, usize) = (flag("clients", 64), flag("in-flight", 1));
    let connections = clients.min(flag("connections", 16));
    let warm_up = Duration::from_secs_f64(flag("warm-up", 2.0));
    let duration = Duration::from_secs_f64(flag("seconds", 10.0));
    let load = Rc::new(Load::new(connections).await?);
    if load.gets {
        load.put_all().await?;
    }
    let from = Instant::now() + warm_up;
    let measured = from..from + duration;
    let processor = thread::spawn(move || {
        thread::sleep(warm_up);
        let before = worked();
        thread::sleep(duration);
        worked() - before
    });
    let times = load.run(clients * in_flight, measured.end).await?;
    let processor = processor.join().map_err(|_| "the thread that reads the clock ended")?;
    let operations = times.iter().filter(|(_, answered)| measured.contains(answered)).count();
    if operations == 0 {
        return Err("nothing was measured".into());
    }
    let counted = times.iter().filter(|(due, _)| measured.contains(due));
    let mut latencies: Vec<_> = counted.map(|(due, answered)| *answered - *due).collect();
    let (p50, p99) = (quantile(&mut latencies, 0.5), quantile(&mut latencies, 0.99));
    let seconds = duration.as_secs_f64();
    println!(
        "{{\"clients\": {clients}, \"connections\": {connections}, \"value_size\": {}, \
         \"seconds\": {seconds}, \"operations\": {operations}, \"per_second\": {}, \
         \"latency_us\": {{\"p50\": {p50}, \"p99\": {p99}}}, \"load_processor_us\": {}}}",
        load.value_size,
        operations as f64 / seconds,
        processor * 1e6
    );
    Ok(())
}

/// Returns a channel with the times at which requests are due. A thread of its own sends them,
/// because the runtime's timers have a resolution of milliseconds.
fn pace(rate: u32, until: Instant) -> UnboundedReceiver<Instant> {
    let (sender, due) = mpsc::unbounded_channel();
    let begin = Instant::now();
    thread::spawn(move || {
        for number in 0_u64.. {
            let at = begin + Duration::from_secs_f64(number as f64 / f64::from(rate));
            if at >= until {
                return;
            }
            let early = at.saturating_duration_since(Instant::now());
            if !early.is_zero() {
                thread::sleep(early.max(PACE));
            }
            if sender.send(at).is_err() {
                return;
            }
        }
    });
    due
}

/// Requests, the same as those of `raft bench`, and the connections that they share.
struct Load {
    connections: Vec<Etcd>,
    gets: bool,
    keys: u64,
    value_size: usize,
    /// Number of values so far.
    values: Cell<u64>,
    random: RefCell<Random>,
}

impl Load {
    async fn new(connections: usize) -> Outcome<Self> {
        let server: String = flag("server", "127.0.0.1:2379".into());
        let mut connected = Vec::new();
        for _ in 0..connections {
            connected.push(Etcd::connect(&server).await?);
        }
        Ok(Self {
            connections: connected,
            gets: flag("work", String::new()) == "get",
            keys: flag("keys", 10_000),
            value_size: flag("value-size", 256),
            values: Cell::new(0),
            random: RefCell::new(Random::new(1)),
        })
    }

    /// Puts every key, so that each get finds a value.
    async fn put_all(self: &Rc<Self>) -> Outcome<()> {
        let mut tasks = JoinSet::new();
        for first in 0..PREPARE_AT_ONCE {
            tasks.spawn_local(Rc::clone(self).put_some(first));
        }
        while let Some(ended) = tasks.join_next().await {
            ended??;
        }
        Ok(())
    }

    async fn put_some(self: Rc<Self>, first: u64) -> Outcome<()> {
        // A server may close a connection that stays unused.
        let etcd = &self.connections[first as usize % self.connections.len()];
        for key in (first..self.keys).step_by(PREPARE_AT_ONCE as usize) {
            self.put(etcd, key).await?;
        }
        Ok(())
    }

    /// Runs so many clients until the measurement ends. Returns the times of all requests.
    async fn run(self: &Rc<Self>, clients: usize, until: Instant) -> Outcome<Vec<Times>> {
        let due: Option<Due> = match flag("rate", 0) {
            0 => None,
            rate => Some(Rc::new(Mutex::new(pace(rate, until)))),
        };
        let mut tasks = JoinSet::new();
        for number in 0..clients {
            tasks.spawn_local(Rc::clone(self).client(number, due.clone(), until));
        }
        let mut times = Vec::new();
        while let Some(ended) = tasks.join_next().await {
            times.append(&mut ended??);
        }
        if let Some(due) = due {
            // These were due and never sent, because etcd does not keep up with the rate.
            while let Some(at) = due.lock().await.recv().await {
                times.push((at, Instant::now()));
            }
        }
        Ok(times)
    }

    /// Sends requests, one after the other, until the measurement ends.
    async fn client(
        self: Rc<Self>,
        number: usize,
        due: Option<Due>,
        until: Instant,
    ) -> Outcome<Vec<Times>> {
        let etcd = &self.connections[number % self.connections.len()];
        let mut times = Vec::new();
        while Instant::now() < until {
            let at = match &due {
                None => Some(Instant::now()),
                Some(due) => due.lock().await.recv().await,
            };
            let Some(at) = at else { break };
            let key = self.random.borrow_mut().below(self.keys);
            match self.gets {
                true => etcd.get(key).await?,
                false => self.put(etcd, key).await?,
            }
            times.push((at, Instant::now()));
        }
        Ok(times)
    }

    /// Puts a new value. No two are the same.
    async fn put(&self, etcd: &Etcd, key: u64) -> Outcome<()> {
        let number = self.values.replace(self.values.get() + 1);
        let mut value = format!("{number:016x}").into_bytes();
        value.resize(self.value_size, b'.');
        etcd.put(key, value.into()).await.map(drop)
    }
}
