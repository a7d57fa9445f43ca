//! Measures the lowest latency that a replicated write can have on this machine. It runs a leader
//! and two followers that do only the network and disk work that every replicated log needs. Run it
//! with `cargo run --release -p raftwright-log --example floor`.
//!
//! A client sends 300-byte requests over TCP and receives 32-byte responses. The leader batches all
//! requests that it has read, sends their records to both followers, writes them to a zero-filled
//! file, calls fsync, and waits for one acknowledgement. A follower acknowledges after its own
//! write and fsync. Only one commit is in progress at a time. The benchmark uses threads and
//! blocking sockets, and has no checksums and no state machine.
//!
//! | flag | meaning |
//! |---|---|
//! | `--clients N` | concurrent requests; with 0, the leader generates the requests itself |
//! | `--connections N` | connections that the requests share, at least one |
//! | `--batch N` | records per request |
//! | `--bytes N` | bytes per record, in addition to a 16-byte header |
//! | `--spin-us N` | microseconds of busy polling before a thread sleeps |
//! | `--seconds N` | duration of the measurement |
//! | `--no-sync` | skip the fsync |
//! | `--dir PATH` | directory for the files |

#![allow(clippy::print_stdout, missing_docs, reason = "the benchmark prints its measurements")]

use std::collections::VecDeque;
use std::error::Error;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

const REQUEST_BYTES: usize = 300;
const REPLY_BYTES: usize = 32;
const HEADER_BYTES: usize = 16;
const PAGE_BYTES: usize = 4096;
const FILE_BYTES: u64 = 64 << 20;

/// Set when the measurement is over.
static OVER: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Debug)]
struct Settings {
    clients: usize,
    connections: usize,
    batch: usize,
    bytes: usize,
    spin: Duration,
    time: Duration,
    sync: bool,
    dir: PathBuf,
}

fn main() -> Outcome<()> {
    let settings = settings()?;
    let directory = tempfile::tempdir_in(&settings.dir)?;
    let mut acks = Vec::new();
    for number in 1..=2 {
        let (near, far) = pair()?;
        let journal = Journal::new(&directory.path().join(format!("{number}")), &settings)?;
        let spin = settings.spin;
        thread::spawn(move || follow(far, journal, spin));
        acks.push(near);
    }
    let journal = Journal::new(&directory.path().join("0"), &settings)?;
    let pairs = (0..settings.connections).map(|_| pair()).collect::<io::Result<Vec<_>>>()?;
    let (connections, client_ends): (Vec<_>, Vec<_>) = pairs.into_iter().unzip();
    let client_settings = settings.clone();
    let client = (settings.clients > 0)
        .then(|| thread::spawn(move || run_client(&client_ends, &client_settings)));
    let cpu = cpu_time();
    let begun = Instant::now();
    thread::spawn({
        let time = settings.time;
        move || {
            thread::sleep(time);
            OVER.store(true, Ordering::Relaxed);
        }
    });
    let mut commits = lead(&connections, &acks, journal, &settings)?;
    // The client thread exits when its connections are closed.
    drop(connections);
    let elapsed = begun.elapsed().as_secs_f64();
    let cpu = (cpu_time() - cpu).as_secs_f64() * 1e6 / commits.times.len() as f64;
    let rounds = commits.times.len() as f64 / elapsed;
    let (p50, p99) = quantiles(&mut commits.times);
    println!(
        "clients {} over {} batch {} bytes {} spin {}: {rounds:.0} commits/s {:.0} records/s, \
         commit p50 {p50} p99 {p99} us, {cpu:.0} us of CPU time each",
        settings.clients,
        settings.connections,
        settings.batch,
        settings.bytes,
        settings.spin.as_micros(),
        commits.records as f64 / elapsed,
    );
    if let Some(client) = client {
        let mut times = client.join().map_err(|_| "the client thread panicked")??;
        let (p50, p99) = quantiles(&mut times);
        println!("  client latency: p50 {p50} p99 {p99} us");
    }
    Ok(())
}

fn settings() -> Outcome<Settings> {
    let mut settings = Settings {
        clients: 1,
        connections: 1,
        batch: 1,
        bytes: 256,
        spin: Duration::ZERO,
        time: Duration::from_secs(3),
        sync: true,
        dir: std::env::temp_dir(),
    };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(format!("{word} requires a value"));
        match &word[..] {
            "--clients" => settings.clients = value()?.parse()?,
            "--connections" => settings.connections = value()?.parse::<usize>()?.max(1),
            "--batch" => settings.batch = value()?.parse()?,
            "--bytes" => settings.bytes = value()?.parse()?,
            "--spin-us" => settings.spin = Duration::from_micros(value()?.parse()?),
            "--seconds" => settings.time = Duration::from_secs_f64(value()?.parse()?),
            "--dir" => settings.dir = value()?.into(),
            "--no-sync" => settings.sync = false,
            _ => return Err(format!("unknown flag {word}").into()),
        }
    }
    Ok(settings)
}

/// A preallocated, zero-filled file that stands in for the log. Writes wrap around at its end.
struct Journal {
    file: File,
    sync: bool,
    end: u64,
}

impl Journal {
    fn new(path: &Path, settings: &Settings) -> io::Result<Self> {
        let mut file = File::options().read(true).write(true).create_new(true).open(path)?;
        let zeros = vec![0; 1 << 20];
        for _ in 0..FILE_BYTES >> 20 {
            file.write_all(&zeros)?;
        }
        file.sync_all()?;
        Ok(Self { file, sync: settings.sync, end: 0 })
    }

    /// Pads `bytes` to whole pages, writes them, and calls fsync unless `--no-sync` is set.
    fn append(&mut self, bytes: &mut Vec<u8>) -> io::Result<()> {
        bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES), 0);
        if self.end + bytes.len() as u64 > FILE_BYTES {
            self.end = 0;
        }
        self.file.write_all_at(bytes, self.end)?;
        self.end += bytes.len() as u64;
        if self.sync { self.file.sync_data() } else { Ok(()) }
    }
}

/// The measurements of the leader: the duration of each commit, and the number of records.
#[derive(Default)]
struct Commits {
    times: Vec<Duration>,
    records: u64,
}

/// Runs the leader until the measurement is over or the client disconnects.
fn lead(
    connections: &[TcpStream],
    followers: &[TcpStream],
    mut journal: Journal,
    settings: &Settings,
) -> io::Result<Commits> {
    let record = settings.bytes + HEADER_BYTES;
    let mut commits = Commits::default();
    let mut requests: Vec<_> = connections.iter().map(|_| Stream::default()).collect();
    let mut acks = [Stream::default(), Stream::default()];
    let (mut round, mut body) = (0_u64, Vec::new());
    while !OVER.load(Ordering::Relaxed) {
        // The position of each readable connection, and the number of requests read from it.
        let mut received = Vec::new();
        if settings.clients > 0 {
            for at in wait(connections, settings.spin)? {
                if requests[at].read(&mut &connections[at], REQUEST_BYTES, Duration::ZERO)? == 0 {
                    return Ok(commits);
                }
                received.push((at, requests[at].take_whole(REQUEST_BYTES)));
            }
        }
        let count =
            if received.is_empty() { 1 } else { received.iter().map(|(_, count)| count).sum() };
        let begun = Instant::now();
        round += 1;
        let bytes = count * settings.batch * record;
        body.clear();
        body.extend_from_slice(&round.to_le_bytes());
        body.extend_from_slice(&(bytes as u64).to_le_bytes());
        body.resize(HEADER_BYTES + bytes, 7);
        for mut follower in followers {
            follower.write_all(&body)?;
        }
        journal.append(&mut body)?;
        let mut is_acked = false;
        while !is_acked {
            for at in wait(followers, settings.spin)? {
                acks[at].read(&mut &followers[at], 8, Duration::ZERO)?;
                is_acked |= acks[at].last_u64().is_some_and(|acked| acked == round);
            }
        }
        commits.times.push(begun.elapsed());
        commits.records += (count * settings.batch) as u64;
        for (at, count) in received {
            (&connections[at]).write_all(&vec![1; count * REPLY_BYTES])?;
        }
    }
    Ok(commits)
}

/// Runs a follower until its socket is closed. All messages that have arrived are batched into one
/// write, one fsync and one acknowledgement.
fn follow(mut leader: TcpStream, mut journal: Journal, spin: Duration) -> io::Result<()> {
    let mut stream = Stream::default();
    let mut body = Vec::new();
    loop {
        let mut last = None;
        while let Some(round) = stream.take_message(&mut body) {
            last = Some(round);
        }
        if let Some(round) = last {
            journal.append(&mut body)?;
            body.clear();
            leader.write_all(&round.to_le_bytes())?;
        }
        if stream.read(&mut leader, stream.bytes.len() + 1, spin)? == 0 {
            return Ok(());
        }
    }
}

/// Runs the client, and returns the latency of each request. It keeps `settings.clients` requests
/// in flight, spread over the connections.
fn run_client(servers: &[TcpStream], settings: &Settings) -> Outcome<Vec<Duration>> {
    let mut times = Vec::new();
    let mut replies: Vec<_> = servers.iter().map(|_| Stream::default()).collect();
    let mut since = vec![VecDeque::new(); servers.len()];
    let share = |at: usize| (settings.clients + servers.len() - 1 - at) / servers.len();
    let mut owed: Vec<_> = (0..servers.len()).map(|at| (at, share(at))).collect();
    loop {
        for (at, count) in owed.drain(..) {
            since[at].extend(std::iter::repeat_n(Instant::now(), count));
            if (&servers[at]).write_all(&vec![1; count * REQUEST_BYTES]).is_err() {
                return Ok(times);
            }
        }
        for at in wait(servers, settings.spin)? {
            let read = replies[at].read(&mut &servers[at], REPLY_BYTES, Duration::ZERO);
            if read.unwrap_or(0) == 0 {
                return Ok(times);
            }
            let count = replies[at].take_whole(REPLY_BYTES);
            times.extend(since[at].drain(..count).map(|since| since.elapsed()));
            owed.push((at, count));
        }
    }
}

/// Buffers the bytes that were read from a socket but not processed yet.
#[derive(Default)]
struct Stream {
    bytes: Vec<u8>,
}

impl Stream {
    /// Reads until at least `least` bytes are buffered. Returns the number of buffered bytes, or
    /// zero if the socket was closed.
    fn read(
        &mut self,
        stream: &mut (impl Read + std::os::fd::AsFd),
        least: usize,
        spin: Duration,
    ) -> io::Result<usize> {
        while self.bytes.len() < least {
            if !spin.is_zero() {
                wait(std::slice::from_ref(stream), spin)?;
            }
            let had = self.bytes.len();
            self.bytes.resize(had + (256 << 10), 0);
            let read = stream.read(&mut self.bytes[had..])?;
            self.bytes.truncate(had + read);
            if read == 0 {
                return Ok(0);
            }
        }
        Ok(self.bytes.len())
    }

    /// Consumes all complete messages of `each` bytes, and returns how many there were.
    fn take_whole(&mut self, each: usize) -> usize {
        let whole = self.bytes.len() / each;
        self.bytes.drain(..whole * each);
        whole
    }

    /// Consumes all complete 8-byte numbers, and returns the last one.
    fn last_u64(&mut self) -> Option<u64> {
        let whole = self.bytes.len() / 8 * 8;
        let last = self.bytes.get(whole.checked_sub(8)?..whole)?.try_into().ok()?;
        self.bytes.drain(..whole);
        Some(u64::from_le_bytes(last))
    }

    /// Moves the leader's next message to the end of `body`, and returns its round number. Returns
    /// `None` if the message has not arrived completely.
    fn take_message(&mut self, body: &mut Vec<u8>) -> Option<u64> {
        let field = |at: usize| {
            let bytes = self.bytes.get(at..at + 8)?.try_into().ok()?;
            Some(u64::from_le_bytes(bytes))
        };
        let (round, bytes) = (field(0)?, field(8)?);
        let end = HEADER_BYTES + usize::try_from(bytes).ok()?;
        body.extend_from_slice(self.bytes.get(..end)?);
        self.bytes.drain(..end);
        Some(round)
    }
}

/// Waits until at least one stream is readable, and returns the positions of the readable streams.
fn wait(streams: &[impl std::os::fd::AsFd], spin: Duration) -> io::Result<Vec<usize>> {
    let mut fds: Vec<_> = streams.iter().map(|stream| PollFd::new(stream, PollFlags::IN)).collect();
    let begun = Instant::now();
    loop {
        let sleeps = begun.elapsed() >= spin;
        let timeout = (!sleeps).then(Timespec::default);
        if poll(&mut fds, timeout.as_ref())? > 0 {
            let is_ready = |(_, fd): &(usize, &PollFd<'_>)| !fd.revents().is_empty();
            return Ok(fds.iter().enumerate().filter(is_ready).map(|(at, _)| at).collect());
        }
        thread::yield_now();
    }
}

/// Returns both ends of a new loopback TCP connection.
fn pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    for stream in [&near, &far] {
        stream.set_nodelay(true)?;
    }
    Ok((near, far))
}

/// Returns the median and the 99th percentile, in microseconds.
fn quantiles(times: &mut [Duration]) -> (u128, u128) {
    times.sort_unstable();
    let at = |part: f64| times.get((times.len() as f64 * part) as usize);
    (at(0.5).map_or(0, Duration::as_micros), at(0.99).map_or(0, Duration::as_micros))
}

/// Returns the CPU time that this process has used.
fn cpu_time() -> Duration {
    let spent = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::try_from(spent).unwrap_or_default()
}
