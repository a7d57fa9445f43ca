//! A load generator for etcd's API that uses so little CPU that a benchmark measures the servers
//! rather than the client.
//!
//! It runs on one thread and writes HTTP/2 frames itself, because a gRPC library would use as much
//! CPU as a server.

mod grpc;
mod hpack;
mod protobuf;
mod socket;
mod work;

use std::collections::VecDeque;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use grpc::Connection;
use work::{Keys, LIST_KEYS, Work};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const USAGE: &str = "\
Usage: etcd-load WORK HOST:PORT [OPTIONS]

Sends load to one server, and prints the results as one line of JSON. Exits at the first wrong
response.

Workloads:
  put     put a key
  cas     compare and swap, as Kubernetes updates an object
  get     get a key (linearizable)
  list    get the 500 keys under a prefix (linearizable)
  watch   put, while watchers receive each change with the previous value; results are per event
  fill    put each key once, in transactions
  leader  send no load, and print whether the server is the leader

Options:
  --connections N     number of connections [default: 8]
  --calls N           concurrent requests on each connection [default: 32]
  --rate N            send N requests/s; latency counts from each request's scheduled time
  --watchers N        watchers for watch, on up to 16 separate connections [default: 3]
  --value-size BYTES  size of each value [default: 1024]
  --keys N            number of keys, a multiple of 500; missing keys are put first [default: 10000]
  --order ORDER       key order: fixed; grouped, which takes one namespace after another; or
                      random, which differs in each run and requires an earlier fill
                      [default: fixed]
  --warm-up SECONDS   duration of the warm-up [default: 0.2]
  --seconds SECONDS   duration of the measurement [default: 2]
  --processes ID,...  report the CPU time and the disk writes of these processes
  --cacert FILE       use TLS, and trust the CA certificates in this file
  --cert FILE, --key FILE  certificate and private key of the client";

const WATCH_CONNECTIONS_MAX: usize = 16;

#[derive(Default)]
struct Options {
    work: String,
    server: String,
    connections: usize,
    calls: usize,
    /// The time between two requests, if `--rate` is set.
    interval: Option<Duration>,
    watchers: usize,
    value_size: usize,
    keys: usize,
    is_random: bool,
    is_grouped: bool,
    warm_up: Duration,
    seconds: Duration,
    processes: Vec<i32>,
    cacert: Option<String>,
    cert: Option<String>,
    key: Option<String>,
}

impl Options {
    fn parse(mut words: impl Iterator<Item = String>) -> Result<Self> {
        let mut options = Self {
            work: words.next().ok_or("WORK is missing")?,
            server: words.next().ok_or("HOST:PORT is missing")?,
            connections: 8,
            calls: 32,
            watchers: 3,
            value_size: 1024,
            keys: 10_000,
            warm_up: Duration::from_millis(200),
            seconds: Duration::from_secs(2),
            ..Self::default()
        };
        while let Some(name) = words.next() {
            let value = words.next().ok_or_else(|| format!("{name} needs a value"))?;
            options.set(&name, value).map_err(|error| format!("{name}: {error}"))?;
        }
        if [options.connections, options.calls, options.watchers, options.value_size].contains(&0) {
            return Err("numbers and sizes must not be 0".into());
        }
        if options.keys < options.callers() || !options.keys.is_multiple_of(LIST_KEYS) {
            return Err("--keys must be a multiple of 500, with a key for each call".into());
        }
        Ok(options)
    }

    fn set(&mut self, name: &str, value: String) -> Result<()> {
        match name {
            "--connections" => self.connections = value.parse()?,
            "--calls" => self.calls = value.parse()?,
            "--rate" => {
                self.interval = Some(Duration::try_from_secs_f64(value.parse::<f64>()?.recip())?)
            }
            "--watchers" => self.watchers = value.parse()?,
            "--value-size" => self.value_size = value.parse()?,
            "--keys" => self.keys = value.parse()?,
            "--order" if ["fixed", "grouped", "random"].contains(&value.as_str()) => {
                (self.is_grouped, self.is_random) = (value == "grouped", value == "random");
            }
            "--order" => return Err("it is fixed, grouped or random".into()),
            "--warm-up" => self.warm_up = Duration::try_from_secs_f64(value.parse()?)?,
            "--seconds" => self.seconds = Duration::try_from_secs_f64(value.parse()?)?,
            "--processes" => {
                self.processes =
                    value.split(',').map(|id| Ok(id.parse()?)).collect::<Result<_>>()?;
            }
            "--cacert" => self.cacert = Some(value),
            "--cert" => self.cert = Some(value),
            "--key" => self.key = Some(value),
            _ => return Err("there is no such option".into()),
        }
        Ok(())
    }

    fn callers(&self) -> usize {
        self.connections * self.calls
    }
}

fn main() -> ExitCode {
    let options = Options::parse(std::env::args().skip(1));
    let options = options.map_err(|error| format!("{error}\n\n{USAGE}").into());
    match options.and_then(|options| run(&options)) {
        Ok(json) => {
            println!("{json}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> Result<String> {
    let (work, watchers) = match &*options.work {
        "put" => (Work::Put, 0),
        "cas" => (Work::Cas, 0),
        "get" => (Work::Get, 0),
        "list" => (Work::List, 0),
        "watch" => (Work::Put, options.watchers),
        "fill" => {
            Keys::new(options).fill(options)?;
            return Ok(format!("{{\"operations\": {}}}", options.keys));
        }
        "leader" => return Ok(work::is_leader(&mut Connection::open(options, 1)?)?.to_string()),
        other => return Err(format!("there is no such work: {other}\n\n{USAGE}").into()),
    };
    let mut load = Load::new(options, work)?;
    load.watch(watchers)?;
    load.run(options.warm_up)?;
    // No request is in flight when the CPU time is sampled, so all work between the two samples
    // belongs to the counted requests.
    let worked = || Result::Ok((processor_time(&options.processes)?, processor_time(&[0])?));
    let written_before = written_bytes(&options.processes)?;
    let (before, begun) = (worked()?, Instant::now());
    let Measured { mut latencies, events_in_time, event_max } = load.run(options.seconds)?;
    let (after, seconds) = (worked()?, begun.elapsed().as_secs_f64());
    let written = written_bytes(&options.processes)? - written_before;
    latencies.sort_unstable();
    let count = (latencies.len() * watchers.max(1)) as f64;
    let latency = |percent: usize| latencies[latencies.len() * percent / 100].as_micros();
    let mut events = String::new();
    if watchers > 0 {
        let (percent, delay) = (100.0 * events_in_time as f64 / count, event_max.as_micros());
        events = format!(", \"delivered_percent\": {percent:.1}, \"event_max_us\": {delay}");
    }
    Ok(format!(
        "{{\"operations\": {count}, \"seconds\": {seconds:.3}, \"per_second\": {:.1}, \
         \"p50_us\": {}, \"p99_us\": {}, \"server_us\": {:.2}, \"load_us\": {:.2}, \
         \"disk_bytes\": {:.1}{events}}}",
        count / seconds,
        latency(50),
        latency(99),
        (after.0 - before.0) * 1e6 / count,
        (after.1 - before.1) * 1e6 / count,
        written as f64 / count,
    ))
}

/// Sends one request at a time. Each caller has its own keys, so compare-and-swaps never conflict.
struct Caller {
    key: usize,
    begun: Instant,
}

struct Measured {
    /// The latency of each request.
    latencies: Vec<Duration>,
    /// The number of events that had arrived when the last request was answered.
    events_in_time: usize,
    /// The longest time from sending the n-th put until the watchers had n events each, on average.
    event_max: Duration,
}

struct Load<'a> {
    options: &'a Options,
    work: Work,
    keys: Keys,
    /// The callers' connections, followed by the watchers' connections.
    connections: Vec<Connection>,
    callers: Vec<Caller>,
    watchers: usize,
}

impl<'a> Load<'a> {
    fn new(options: &'a Options, work: Work) -> Result<Self> {
        let mut keys = Keys::new(options);
        if !options.is_random {
            keys.put_missing(options)?;
        }
        let open = |_| Connection::open(options, options.calls);
        let connections = (0..options.connections).map(open).collect::<Result<_>>()?;
        let callers = (0..options.callers()).map(|key| Caller { key, begun: Instant::now() });
        Ok(Self { options, work, keys, connections, callers: callers.collect(), watchers: 0 })
    }

    fn watch(&mut self, watchers: usize) -> Result<()> {
        let connections = watchers.min(WATCH_CONNECTIONS_MAX);
        for first in 0..connections {
            let slots = (watchers - first).div_ceil(connections);
            let mut connection = Connection::open(self.options, slots)?;
            (0..slots).for_each(|slot| self.keys.watch(&mut connection, slot));
            self.connections.push(connection);
        }
        while self.watchers < watchers {
            grpc::exchange(&mut self.connections)?;
            for connection in &mut self.connections[self.options.connections..] {
                connection.messages(|message| {
                    self.watchers += usize::from(work::is_created(message)?);
                    self.keys.events(message).map(drop)
                })?;
            }
        }
        Ok(())
    }

    /// Sends requests for the duration `time`, then waits for all responses and watch events.
    fn run(&mut self, time: Duration) -> Result<Measured> {
        let Options { connections, calls, interval, .. } = *self.options;
        // This order spreads rate-limited requests over the connections round-robin.
        let mut idle: VecDeque<usize> =
            (0..self.callers.len()).map(|at| at % connections * calls + at / connections).collect();
        let (mut latencies, mut events) = (Vec::<Duration>::new(), 0);
        let (mut sent, mut events_in_time, mut event_max) = (Vec::new(), None, Duration::ZERO);
        let mut due = Instant::now();
        let (mut now, end) = (due, due + time);
        loop {
            if interval.is_none() {
                due = now;
            }
            while due <= now.min(end) {
                let Some(caller) = idle.pop_front() else { break };
                self.start(caller, due);
                sent.push(now);
                due += interval.unwrap_or_default();
            }
            let is_answered = idle.len() == self.callers.len();
            if due > end && is_answered {
                events_in_time.get_or_insert(events);
                if events >= latencies.len() * self.watchers {
                    break;
                }
            }
            let next = (due <= end && !idle.is_empty()).then_some(due);
            grpc::exchange_until(&mut self.connections, next)?;
            now = Instant::now();
            for at in 0..connections {
                while let Some(caller) = self.finish(at)? {
                    latencies.push(now - self.callers[caller].begun);
                    idle.push_back(caller);
                }
            }
            let arrived = self.events()?;
            if arrived > 0
                && let Some(oldest) = sent.get(events / self.watchers)
            {
                event_max = event_max.max(now - *oldest);
            }
            events += arrived;
        }
        if events > latencies.len() * self.watchers {
            return Err("there were more events than puts: does another load run?".into());
        }
        Ok(Measured { latencies, events_in_time: events_in_time.unwrap_or(events), event_max })
    }

    fn start(&mut self, caller: usize, now: Instant) {
        let (at, slot) = (caller / self.options.calls, caller % self.options.calls);
        self.callers[caller].begun = now;
        self.keys.start(self.work, self.callers[caller].key, &mut self.connections[at], slot);
    }

    /// Checks the next response on the connection `at`, and returns the caller that sent the
    /// request.
    fn finish(&mut self, at: usize) -> Result<Option<usize>> {
        let Some((slot, answer)) = self.connections[at].answer()? else { return Ok(None) };
        let caller = at * self.options.calls + slot;
        let key = self.callers[caller].key;
        self.keys.check(self.work, key, answer)?;
        let next = key + self.callers.len();
        self.callers[caller].key = if next < self.options.keys { next } else { caller };
        Ok(Some(caller))
    }

    fn events(&mut self) -> Result<usize> {
        let mut events = 0;
        for connection in &mut self.connections[self.options.connections..] {
            connection.messages(|message| self.keys.events(message).map(|more| events += more))?;
        }
        Ok(events)
    }
}

/// Returns the total number of bytes that these processes have written to disk.
fn written_bytes(processes: &[i32]) -> Result<u64> {
    let bytes = |process| {
        let counters = std::fs::read_to_string(format!("/proc/{process}/io"))?;
        let written = counters.lines().find_map(|line| line.strip_prefix("write_bytes: "));
        Ok(written.ok_or("the kernel does not count disk writes")?.parse::<u64>()?)
    };
    processes.iter().map(bytes).sum()
}

/// Returns the total CPU time of all threads of these processes, in seconds. The ID 0 means this
/// process.
fn processor_time(processes: &[i32]) -> Result<f64> {
    let seconds = |&process: &i32| {
        let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
        // SAFETY: both functions only write to the variables that they are given.
        let is_read = unsafe {
            libc::clock_getcpuclockid(process, &raw mut clock) == 0
                && libc::clock_gettime(clock, &raw mut time) == 0
        };
        if !is_read {
            return Err(format!("there is no process {process}").into());
        }
        Ok(time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
    };
    processes.iter().map(seconds).sum()
}
