//! A load generator whose clients continuously append messages.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use raftwright::client::{Client, ClientOptions};
use raftwright_protocol::{Address, Outcome, fill};

use super::TIMEOUT;

/// A set of running clients. Each sends its next message when it has the response to the previous
/// one.
pub struct Load {
    stop: Arc<AtomicBool>,
    progress: Arc<Progress>,
    clients: Vec<JoinHandle<Report>>,
}

/// The outcomes of all messages. Each message is unique and contains no spaces.
#[derive(Debug, Default)]
pub struct Report {
    /// Acknowledged messages, keyed by log index.
    pub acknowledged: BTreeMap<u64, String>,
    /// Messages that may have been applied.
    pub unknown: Vec<String>,
    /// Messages that were certainly not applied.
    pub rejected: Vec<String>,
    /// The highest latency of an acknowledged message.
    pub longest: Duration,
}

/// A counter that several threads share.
#[derive(Default)]
pub struct Progress {
    done: Mutex<u64>,
    changed: Condvar,
}

impl Load {
    /// Starts `clients` clients. Each knows all ports, but they begin at different ones.
    pub fn start(ports: &[u16], clients: usize) -> Self {
        Self::of(ports, clients, |client, count| format!("m{client}-{count}"))
    }

    /// Like [`Self::start`], with custom messages. `message` receives the client number and the
    /// message number.
    pub fn of(ports: &[u16], clients: usize, message: fn(usize, u64) -> String) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let progress = Arc::new(Progress::default());
        let spawn = |number: usize| {
            let mut ports = ports.to_vec();
            let first = number % ports.len();
            ports.rotate_left(first);
            let (stop, progress) = (Arc::clone(&stop), Arc::clone(&progress));
            let messages = (0..).map(move |count| message(number, count));
            thread::spawn(move || write(&ports, messages, &stop, &progress))
        };
        let clients = (0..clients).map(spawn).collect();
        Self { stop, progress, clients }
    }

    /// Waits until `more` additional messages have been acknowledged.
    pub fn wait_for_more(&self, more: u64) {
        self.progress.wait_for_more(more);
    }

    /// Returns the number of acknowledged messages.
    pub fn acknowledged(&self) -> u64 {
        self.progress.count()
    }

    /// Stops the clients, and returns the outcomes of their messages.
    pub fn finish(mut self) -> Report {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Report::default();
        for client in self.clients.drain(..) {
            let report = client.join().expect("no panic in the client");
            all.unknown.extend(report.unknown);
            all.rejected.extend(report.rejected);
            all.longest = all.longest.max(report.longest);
            for (index, message) in report.acknowledged {
                let twice = all.acknowledged.insert(index, message);
                assert_eq!(twice, None, "two messages have index {index}");
            }
        }
        eprintln!(
            "load: {} acknowledged, the slowest after {:?}; {} unknown, {} refused",
            all.acknowledged.len(),
            all.longest,
            all.unknown.len(),
            all.rejected.len()
        );
        all
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl Progress {
    /// Returns the current count.
    pub fn count(&self) -> u64 {
        *self.lock()
    }

    /// Increases the count.
    pub fn add(&self, more: u64) {
        *self.lock() += more;
        self.changed.notify_all();
    }

    /// Waits until the count has increased by `more`.
    pub fn wait_for_more(&self, more: u64) {
        let done = self.lock();
        let enough = *done + more;
        let lacking = |done: &mut u64| *done < enough;
        let waited = self.changed.wait_timeout_while(done, TIMEOUT, lacking);
        let (done, result) = waited.unwrap_or_else(PoisonError::into_inner);
        assert!(!result.timed_out(), "no progress: {done} of {enough}");
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, u64> {
        self.done.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn write(
    ports: &[u16],
    messages: impl Iterator<Item = String>,
    stop: &AtomicBool,
    progress: &Progress,
) -> Report {
    let address = |port: &u16| format!(":{port}").parse::<Address>().expect("an address");
    let options = fill!(ClientOptions { timeout: Duration::from_secs(20) });
    let endpoints: Vec<_> = ports.iter().map(address).collect();
    let client = Client::new(endpoints, options).expect("a client");
    let mut report = Report::default();
    for message in messages.take_while(|_| !stop.load(Ordering::Relaxed)) {
        let begun = Instant::now();
        match client.write(raftwright_store::message(message.as_bytes())).wait() {
            Ok(written) => {
                report.acknowledged.insert(written.at.index.0, message);
                report.longest = report.longest.max(begun.elapsed());
                progress.add(1);
            }
            Err(error) => {
                eprintln!("{message}: {error}");
                match error.outcome {
                    Outcome::Unknown => report.unknown.push(message),
                    _ => report.rejected.push(message),
                }
            }
        }
    }
    report
}
