//! Randomized tests of a client against an unreliable server, which loses, duplicates, delays and
//! rejects requests. Every write must take effect at most once, and the client must report its
//! outcome correctly.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftwright_core::{Index, LogId, Random};
use raftwright_protocol::health::NoAnswer;
use raftwright_protocol::{Answer, Outcome, Reason, Rejection, Request};
use raftwright_replica::sessions::{Admission, Sessions};

use super::fixture::Fixture;

/// A simulated cluster behind one connection, which uses the real session table. It may lose,
/// duplicate, delay and reject requests, but its responses are always truthful.
struct Cluster {
    sessions: Sessions,
    index: u64,
    /// For each command, how often it was applied, and the entry in which it was last applied.
    applied: BTreeMap<Bytes, (u64, LogId)>,
    /// Requests that the cluster has received and may execute at any time.
    held: Vec<Request>,
}

impl Cluster {
    fn commit(&mut self, request: &Request) -> Answer {
        self.index += 1;
        let at = LogId::new(self.index, 1);
        match request {
            Request::Register { one_shot } => {
                let session = self.sessions.register(Index(self.index), *one_shot);
                Answer::Registered { session }
            }
            Request::Write { position: Some(position), key: None, command, .. } => {
                let (session, sequence) = (position.session, position.sequence);
                match self.sessions.begin_write(
                    at.index,
                    session,
                    sequence,
                    position.lowest_unacknowledged,
                ) {
                    Admission::Fresh => {
                        self.applied.entry(command.clone()).or_insert((0, at)).0 += 1;
                        let response = Bytes::from(at.to_string());
                        self.sessions.record_answer(session, sequence, at, response.clone());
                        Answer::Written { at, response }
                    }
                    Admission::Duplicate { at, response } => Answer::Written { at, response },
                    Admission::Expired => {
                        Rejection::not_applied(Reason::SessionExpired { session }).into()
                    }
                    Admission::Forgotten => {
                        Rejection::unknown(Reason::AnswerForgotten { session, sequence }).into()
                    }
                    Admission::Withdrawn { at } => {
                        Rejection::not_applied(Reason::Withdrawn { at: at.index }).into()
                    }
                    Admission::Invalid(what) => panic!("{what}"),
                }
            }
            other => panic!("{other:?}"),
        }
    }

    fn expire_all(&mut self) {
        self.sessions = Sessions::default();
    }
}

#[test]
fn writes_take_effect_once_and_reported_outcomes_are_correct() {
    let mut conclusions = BTreeSet::new();
    for seed in 0..400 {
        conclusions.extend(run(seed));
    }
    let all = ["applied", "not applied", "nothing was sent", "outcome unknown"];
    assert_eq!(
        conclusions,
        all.map(String::from).into(),
        "every conclusion is reached in some run"
    );
}

/// Runs one client until all its operations have finished. Returns the outcomes that it reported.
fn run(seed: u64) -> BTreeSet<String> {
    let mut random = Random::new(seed);
    let mut fixture = Fixture::new(1 + random.below(3) as usize);
    let mut cluster = Cluster {
        sessions: Sessions::default(),
        index: 0,
        applied: BTreeMap::new(),
        held: Vec::new(),
    };
    let writes = 1 + random.below(30);
    let mut submitted = 0;
    // The server misbehaves until this time, and is reliable afterward.
    let bad_until = random.below(3) * 4000;
    let mut dials = 0;
    let mut connected = false;
    while submitted < writes || fixture.client.pending() > 0 {
        let bad = fixture.now < bad_until;
        if submitted < writes && random.below(3) == 0 {
            submitted += 1;
            fixture.write(submitted);
        }
        if fixture.closes > 0 {
            (fixture.closes, connected) = (0, false);
        }
        if fixture.dials.len() > dials {
            dials = fixture.dials.len();
            if bad && random.below(2) == 0 {
                fixture.step(&|client, now, out| {
                    client.connect_failed(now, NoAnswer::silence("refused"), out)
                });
            } else {
                fixture.connect();
                connected = true;
            }
        }
        if connected && !fixture.sent.is_empty() {
            let pick = random.below(fixture.sent.len() as u64) as usize;
            fixture.sent.swap(0, pick);
            serve(&mut fixture, &mut cluster, &mut random, bad, &mut connected);
        }
        if random.below(20) == 0 && !cluster.held.is_empty() {
            let pick = random.below(cluster.held.len() as u64) as usize;
            let late = cluster.held.swap_remove(pick);
            cluster.commit(&late);
        }
        if bad && random.below(200) == 0 {
            cluster.expire_all();
        }
        if !std::mem::take(&mut fixture.pings).is_empty() && random.below(4) > 0 {
            fixture.step(&|client, now, out| client.heard(now, out));
        }
        fixture.wait(random.below(60));
    }
    // Execute the requests that are still delayed.
    for request in std::mem::take(&mut cluster.held) {
        cluster.commit(&request);
    }
    judge(&fixture, &cluster, seed)
}

/// Handles the oldest pending request in a randomly chosen way.
fn serve(
    fixture: &mut Fixture,
    cluster: &mut Cluster,
    random: &mut Random,
    bad: bool,
    connected: &mut bool,
) {
    let request = fixture.sent[0].1.clone();
    let way = if bad { random.below(8) } else { 7 };
    match way {
        // The connection breaks, before or after the commit.
        0 | 1 => {
            if way == 0 {
                cluster.commit(&request);
            }
            fixture.disconnect();
            *connected = false;
        }
        // The request is definitely not executed.
        2 => drop(fixture.reject(Outcome::NotApplied, Reason::NoLeader)),
        3 => drop(fixture.reject(Outcome::NotApplied, Reason::NotLeader { leader: None })),
        // The request is executed later, or never.
        4 | 5 => {
            cluster.held.push(request);
            if way == 4 {
                fixture.reject(Outcome::Unknown, Reason::LeaderLost);
            } else {
                fixture.sent.remove(0);
            }
        }
        6 if random.below(4) == 0 => {
            fixture.reject(Outcome::NotApplied, Reason::DiskFull);
        }
        _ => {
            let answer = cluster.commit(&request);
            fixture.answer(answer);
        }
    }
}

fn judge(fixture: &Fixture, cluster: &Cluster, seed: u64) -> BTreeSet<String> {
    let mut conclusions = BTreeSet::new();
    for (id, result) in &fixture.done {
        let command = Bytes::from(id.to_string());
        let (times, at) = cluster.applied.get(&command).copied().unwrap_or_default();
        assert!(times <= 1, "seed {seed}: write {id} was applied {times} times");
        match result {
            Ok(success) => {
                let response = Bytes::from(at.to_string());
                assert_eq!(success.answer, Answer::Written { at, response }, "seed {seed}");
                assert_eq!(times, 1, "seed {seed}: write {id} is reported as applied");
                conclusions.insert("applied".into());
            }
            Err(error) => {
                let may_be = error.outcome == Outcome::Unknown;
                assert!(may_be || times == 0, "seed {seed}: write {id}: {error}");
                conclusions.insert(error.outcome.to_string());
            }
        }
    }
    conclusions
}
