//! Tests of retries. Clients send each write many times, to all servers, while leaders are killed.
//! Each write must be applied exactly once, and every response to it must equal the first one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{Answer, LogId, Outcome, Reason, Request};
use raftwright_store::{Command, Txn};
use serde_json::Value;

use raftwright_testkit::e2e::{
    Cluster, Progress, Rng, Wire, address_list, messages_at_the_end, raft, run,
};

const CLIENTS: usize = 6;

/// Number of writes that a client has in progress at the same time.
const WINDOW: u64 = 16;

/// Minimum number of times that each write is sent.
const ATTEMPTS: u32 = 6;

/// A client that resends its writes even after it has received a response.
struct Doubter {
    name: usize,
    ports: Vec<u16>,
    rng: Rng,
    wire: Option<Wire>,
    session: u64,
    /// The sequence number of the next write.
    next: u64,
    requests: u64,
    /// Maps the ID of each pending request on this connection to the sequence number of its write.
    asked: BTreeMap<u64, u64>,
    /// The first response to each write.
    answers: BTreeMap<u64, (LogId, Bytes)>,
    report: Doubts,
}

/// Counts the outcomes of the attempts that followed the first response.
#[derive(Clone, Copy, Debug, Default)]
struct Doubts {
    writes: u64,
    /// The response was equal to the first one.
    same: u64,
    /// The client did not wait for the response.
    unheard: u64,
    /// The outcome was unknown.
    unknown: u64,
    rejected: u64,
}

#[test]
fn writes_that_are_repeated_during_failovers_are_applied_once() {
    let long = raftwright_testkit::is_long();
    let (retries, kills_min) = if long { (100_000, 60) } else { (4000, 5) };
    let mut rng = Rng::new();
    let mut cluster = Cluster::start(3);
    let (stop, progress) = (Arc::new(AtomicBool::new(false)), Arc::new(Progress::default()));
    let clients: Vec<_> = (0..CLIENTS)
        .map(|name| Doubter::start(name, cluster.running(), rng.fork(), &stop, &progress))
        .collect();
    let mut kills = 0;
    while kills < kills_min || progress.count() < retries {
        progress.wait_for_more(rng.below(400));
        match rng.below(8) {
            0 => cluster.kill_all(),
            1 => {
                let victim = cluster.follower();
                cluster.servers[victim].kill();
            }
            _ => {
                let victim = cluster.leader();
                cluster.servers[victim].kill();
                progress.wait_for_more(rng.below(200));
            }
        }
        kills += 1;
        cluster.start_all();
    }
    stop.store(true, Ordering::Relaxed);
    let join = |client: JoinHandle<Doubts>| client.join().expect("a client does not panic");
    let reports: Vec<_> = clients.into_iter().map(join).collect();
    eprintln!("{kills} kills; {:?}", reports.iter().fold(Doubts::default(), Doubts::and));
    let writes: Vec<_> = reports.iter().map(|report| report.writes).collect();
    each_is_there_once(&cluster, &writes);
}

/// Checks that each message is in the log once, and that the version of each key is equal to the
/// number of its puts.
fn each_is_there_once(cluster: &Cluster, writes: &[u64]) {
    let mut places = BTreeMap::<String, u64>::new();
    for message in messages_at_the_end(cluster) {
        *places.entry(message).or_default() += 1;
    }
    let list = address_list(&cluster.running());
    for (client, writes) in writes.iter().enumerate() {
        for sequence in (1..=*writes).filter(|sequence| is_message(*sequence)) {
            let message = text(client, sequence);
            assert_eq!(places.remove(&message), Some(1), "{message}");
        }
        let key = key(client);
        let got = run(&cluster.test_dir, raft(["get", &key, "-o", "json", "--endpoints", &list]));
        let got: Value = serde_json::from_str(&got.exits(0).out).expect("a document");
        let puts = (1..=*writes).filter(|sequence| !is_message(*sequence)).count();
        assert_eq!(got["records"][0]["version"], puts, "{key}");
    }
    let more = places.keys().find(|message| message.starts_with('m'));
    assert_eq!(more, None, "a message is in the log that no client sent");
}

const fn is_message(sequence: u64) -> bool {
    sequence.is_multiple_of(2)
}

fn text(client: usize, sequence: u64) -> String {
    format!("m{client}-{sequence}")
}

fn key(client: usize) -> String {
    format!("k{client}")
}

fn command(client: usize, sequence: u64) -> Bytes {
    match is_message(sequence) {
        true => raftwright_store::message(text(client, sequence).as_bytes()),
        false => Command::from(Txn::put(key(client), sequence.to_string())).encode(),
    }
}

impl Doubter {
    fn start(
        name: usize,
        ports: Vec<u16>,
        rng: Rng,
        stop: &Arc<AtomicBool>,
        progress: &Arc<Progress>,
    ) -> JoinHandle<Doubts> {
        let (stop, progress) = (Arc::clone(stop), Arc::clone(progress));
        let mut client = Self {
            name,
            ports,
            rng,
            wire: None,
            session: 0,
            next: 1,
            requests: 0,
            asked: BTreeMap::new(),
            answers: BTreeMap::new(),
            report: Doubts::default(),
        };
        thread::spawn(move || {
            while client.session == 0 {
                client.say(&[Request::Register { one_shot: false }], 0);
                client.listen();
            }
            while !stop.load(Ordering::Relaxed) {
                let before = client.report.same;
                client.write_a_window();
                progress.add(client.report.same - before);
            }
            Doubts { writes: client.next - 1, ..client.report }
        })
    }

    /// Sends a window of writes repeatedly, until each has a response and has been sent at least
    /// [`ATTEMPTS`] times.
    fn write_a_window(&mut self) {
        let (first, end) = (self.next, self.next + WINDOW);
        self.next = end;
        let mut attempts = 0;
        while attempts < ATTEMPTS || self.answers.range(first..).count() < WINDOW as usize {
            attempts += 1;
            let write = |sequence| {
                Request::write(self.session, sequence, first, command(self.name, sequence))
            };
            let writes: Vec<_> = (first..end).map(write).collect();
            self.say(&writes, first);
            match self.rng.below(6) {
                // The requests were sent, but the client disconnects without waiting for the
                // responses.
                0 | 1 => self.hang_up(),
                2 => {}
                _ => self.listen(),
            }
        }
    }

    /// Sends these requests to a random server. Their sequence numbers start at `first`.
    fn say(&mut self, requests: &[Request], first: u64) {
        if self.wire.is_none() || self.rng.below(3) == 0 {
            self.hang_up();
            let at = self.rng.below(self.ports.len() as u64) as usize;
            self.wire = Wire::dial(self.ports[at]);
        }
        let Some(wire) = &mut self.wire else { return rest() };
        let mut frames = Vec::new();
        for (sequence, request) in (first..).zip(requests) {
            self.requests += 1;
            self.asked.insert(self.requests, sequence);
            frames.push(Frame::Request { id: self.requests, request: request.clone() });
        }
        if wire.say(frames).is_err() {
            self.hang_up();
        }
    }

    /// Receives responses until no request is pending, or until the server stops responding.
    fn listen(&mut self) {
        const TIMEOUT: Duration = Duration::from_secs(2);
        let until = Instant::now() + TIMEOUT;
        let rejected = self.report.rejected;
        while !self.asked.is_empty() {
            let Some(frame) = self.wire.as_mut().and_then(|wire| wire.hear(until)) else {
                return self.hang_up();
            };
            if let Frame::Reply { id, reply } = frame {
                let sequence = self.asked.remove(&id).expect("a request of this connection");
                self.hear(sequence, reply.answer);
            }
        }
        if self.report.rejected > rejected {
            rest();
        }
    }

    fn hear(&mut self, sequence: u64, answer: Answer) {
        let rejection = match answer {
            Answer::Registered { session } => return self.session = session,
            Answer::Written { at, response } => {
                let answer = (at, response);
                if let Some(first) = self.answers.get(&sequence) {
                    assert_eq!(*first, answer, "client {}, write {sequence}", self.name);
                    self.report.same += 1;
                } else {
                    self.answers.insert(sequence, answer);
                }
                return;
            }
            Answer::Rejected(rejection) => rejection,
            other => panic!("{other:?}"),
        };
        // The session cannot expire, because it is in use all the time.
        assert!(!matches!(rejection.reason, Reason::SessionExpired { .. }), "{rejection}");
        match rejection.outcome {
            Outcome::Unknown => self.report.unknown += 1,
            Outcome::NotApplied | Outcome::NotSent => self.report.rejected += 1,
            Outcome::Applied => panic!("the store encodes every response"),
        }
    }

    fn hang_up(&mut self) {
        self.wire = None;
        self.report.unheard += std::mem::take(&mut self.asked).len() as u64;
    }
}

/// Backs off briefly when no server is available.
fn rest() {
    thread::park_timeout(Duration::from_millis(20));
}

impl Doubts {
    fn and(self, other: &Self) -> Self {
        Self {
            writes: self.writes + other.writes,
            same: self.same + other.same,
            unheard: self.unheard + other.unheard,
            unknown: self.unknown + other.unknown,
            rejected: self.rejected + other.rejected,
        }
    }
}
