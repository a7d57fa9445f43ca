//! A single replica with simulated peers, disk and clients, for the replica tests.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{
    AppendEntries, AppendEntriesResponse, AppendResult, Config, Direction, Index, LogId, Member,
    Membership, Message, NodeId, Recovered, Term, Time, VoteResponse, WriteId,
};
use raftwright_log::{Kind, Write, decode_entries, encode_entry};
use raftwright_protocol::format::newest_format;
use raftwright_protocol::stats::Usage;
use raftwright_protocol::wire::FitnessReport;
use raftwright_protocol::{
    Answer, Consistency, ReadAnswer, Rejection, Request, WaitCondition, fill,
};
use raftwright_replica::replica::{
    Chunk, Limits, Machine, MachineJob, MachineResult, Origin, Ready, Replica, entry_metadata,
};
use raftwright_replica::{
    Admission, Answering, Codec, Entry, Extensions, Hosted, LeaseRequest, LeaseResponse,
    LeaseTable, NotAdmitted, Queries, Raw, Show, Snapshot, StateMachine, StoreHooks,
};

pub(crate) const N1: NodeId = NodeId(1);
pub(crate) const N2: NodeId = NodeId(2);
pub(crate) const N3: NodeId = NodeId(3);

/// At this count, the leader proposes an expiry from 500 ms of cluster time on.
const GRANTED: u64 = 1_000_000;

/// A state machine that counts commands. It responds with the current count, and also prints it.
/// The command `verbose` has a large response instead, and `grant` adds [`GRANTED`].
#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    const NAME: &str = "counter";
    const EXTENSIONS: Extensions<Self> =
        Extensions::NONE.with_admission().with_queries().with_store_hooks();
    type Codec = Raw;
    type Command = Bytes;
    type Response = Bytes;

    fn apply(&mut self, entry: Entry) -> io::Result<Bytes> {
        if entry.command == "panic" {
            panic!("no such command");
        }
        self.0 += if entry.command == "grant" { GRANTED } else { 1 };
        let text = Bytes::from(self.0.to_string());
        Ok(if entry.command == "verbose" { vec![0; 600_000].into() } else { text })
    }

    fn needed_version(command: &Bytes) -> u32 {
        u32::from(command == "new")
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Raw::encode(&self.0)?))
    }

    fn restore(&mut self, from: &mut dyn io::Read) -> io::Result<()> {
        self.0 = Raw::read_from(from)?;
        Ok(())
    }
}

impl StoreHooks for Counter {
    fn output(&self, _: &Bytes) -> Option<Show> {
        Some(Show::Text(self.0.to_string().into()))
    }

    fn leader_proposal(&self, _: Term, time_ms: u64) -> Option<Bytes> {
        (self.0 == GRANTED && time_ms >= 500).then(|| "expire".into())
    }

    fn lease_table(&self) -> Option<Arc<dyn LeaseTable>> {
        Some(Arc::new(Leases(self.0)))
    }
}

/// Has lease 7, and responds with the count of the last job.
struct Leases(u64);

impl LeaseTable for Leases {
    fn respond(&self, request: LeaseRequest<'_>) -> Option<LeaseResponse> {
        let renewed = (request.command == "renew 7").then(|| vec![7]);
        let response = LeaseResponse { response: self.0.to_string().into(), renewed };
        request.command.starts_with(b"renew").then_some(response)
    }

    fn revoked_by(&self, command: &Bytes) -> Option<u64> {
        (command == "revoke 7").then_some(7)
    }
}

impl Admission for Counter {
    fn admits(&self, command: &Bytes, ahead: u64) -> Result<(), NotAdmitted> {
        match &command[..] {
            b"too much" => Err(NotAdmitted::Full("the counter is full".into())),
            b"last" if ahead > 0 => Err(NotAdmitted::Full("the counter is full".into())),
            b"much" if ahead > 0 => Err(NotAdmitted::Undecided("it may be full soon".into())),
            b"nonsense" => Err(NotAdmitted::Invalid("it is no command".into())),
            _ => Ok(()),
        }
    }

    fn usage(&self) -> Vec<Usage> {
        vec![Usage { what: "counter".into(), bytes: self.0, bytes_max: 9, evicts: false }]
    }
}

impl Queries for Counter {
    type Query = Bytes;
    type Answer = Bytes;

    fn query(&self, _: &Bytes) -> Bytes {
        Raw::encode(&self.0).unwrap()
    }

    /// Defers the queries `slow` and `slow panic` to another thread.
    fn begin_query(&self, query: &Bytes) -> Answering<Bytes> {
        let answer = self.query(query);
        match &query[..] {
            b"slow" => Answering::Slow(Box::new(|| answer)),
            b"slow panic" => Answering::Slow(Box::new(|| panic!("no such query"))),
            _ => Answering::Done(answer),
        }
    }

    fn version(&self, _: Index) -> u64 {
        self.0
    }

    /// For the query `tens`, reports a change only after every tenth command. Panics for the query
    /// `panic`.
    fn has_changes(&self, query: &Bytes, since: u64) -> bool {
        assert!(query != "panic", "no such query");
        let every = if query == "tens" { 10 } else { 1 };
        self.0 / every > since / every
    }
}

pub(crate) fn initial_members() -> Membership {
    let member = |n: u64| Member { address: format!(":999{n}"), incarnation: u128::from(n) };
    Membership::bootstrap([N1, N2, N3].map(|id| (id, member(id.0))).into())
}

pub(crate) fn counter_machine(shown: Index) -> Machine {
    Machine::new(Box::new(Hosted::new(Counter::default)), shown, initial_members())
}

/// The replica of member n1, with the outputs of its last step and of the state machine job that
/// followed.
pub(crate) struct Fixture {
    pub(crate) replica: Replica,
    pub(crate) now: u64,
    pub(crate) results: Vec<Ready>,
    pub(crate) writes: Vec<(WriteId, Write)>,
    requests: u64,
    /// If set, state machine jobs run only when the test calls [`Self::finish_job`].
    pub(crate) is_slow: bool,
    jobs: VecDeque<Box<MachineJob>>,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        Self::with(Limits::default(), Index(0))
    }

    pub(crate) fn with(limits: Limits, shown: Index) -> Self {
        Self::of_program(0, limits, shown)
    }

    /// Creates a replica whose application supports the given command version.
    pub(crate) fn of_program(commands_version: u32, limits: Limits, shown: Index) -> Self {
        let machine = counter_machine(shown).with_newest_format(newest_format(commands_version));
        Self::of(machine, limits)
    }

    /// Creates a replica with the given state machine and an empty log.
    pub(crate) fn of(machine: Machine, limits: Limits) -> Self {
        Self::start(N1, Recovered::default(), machine, limits)
    }

    /// Creates the replica of the member `id`, whose log has no configuration entries.
    pub(crate) fn start(id: NodeId, log: Recovered, machine: Machine, limits: Limits) -> Self {
        let recovered =
            Recovered { memberships: vec![(Index(0), Arc::new(initial_members()))], ..log };
        let replica = Replica::new(Config::new(id), recovered, machine, limits, 1, Time(0));
        Self {
            replica,
            now: 0,
            results: vec![],
            writes: vec![],
            requests: 0,
            is_slow: false,
            jobs: VecDeque::new(),
        }
    }

    /// Makes the given calls on the replica, and then finishes the step.
    pub(crate) fn step(&mut self, calls: Vec<Call>) {
        self.results.clear();
        let now = Time(self.now);
        calls.into_iter().for_each(|call| call(&mut self.replica, now));
        let mut ready = Ready::default();
        self.replica.finish_step(now, &mut ready);
        self.record(ready);
        self.jobs.extend(self.replica.take_job());
        if !self.is_slow {
            self.finish_job();
        }
    }

    /// Runs the next state machine job, if there is one.
    pub(crate) fn finish_job(&mut self) {
        if let Some(job) = self.jobs.pop_front() {
            self.finish(job.run());
        }
    }

    /// Passes the result of a state machine job to the replica.
    pub(crate) fn finish(&mut self, result: MachineResult) {
        let mut ready = Ready::default();
        self.replica.finish_job(Time(self.now), result, &mut ready);
        self.record(ready);
    }

    fn record(&mut self, ready: Ready) {
        self.writes.extend(ready.write.clone());
        self.results.push(ready);
    }

    pub(crate) fn persisted(&mut self) {
        if let Some((write_id, _)) = self.writes.last() {
            let write_id = *write_id;
            self.step(vec![persisted(write_id)]);
        }
    }

    pub(crate) fn hear(&mut self, from: NodeId, message: Message, chunk: Chunk) {
        self.step(vec![heard(from, message, chunk)]);
    }

    /// Delivers a heartbeat from n3, which has become the leader of term 3.
    pub(crate) fn hear_next_leader(&mut self) {
        let append = AppendEntries {
            term: Term(3),
            prev_log_id: LogId::default(),
            entries: vec![],
            commit_index: Index(0),
            round: 0,
        };
        self.hear(N3, Message::AppendEntries(append), Chunk::default());
    }

    /// Returns a replica that is the leader of term 1. Its no-op entry is committed and applied.
    pub(crate) fn leading() -> Self {
        let mut fixture = Self::new();
        fixture.lead();
        fixture
    }

    pub(crate) fn lead(&mut self) {
        self.win_election(Term(1));
        self.persisted();
        self.matched(N2, 1);
        assert_eq!(self.replica.applied_index(), Index(1));
    }

    pub(crate) fn win_election(&mut self, term: Term) {
        self.step([N2, N3].map(|peer| link(peer, true)).into());
        self.now = self.replica.next_deadline().expect("a deadline").0;
        self.step(vec![timer()]);
        let grant = VoteResponse { term, rejection: None };
        self.hear(N2, Message::PreVoteResponse(grant), Chunk::default());
        self.persisted();
        self.hear(N2, Message::RequestVoteResponse(grant), Chunk::default());
        assert!(self.replica.raft().is_leader());
    }

    pub(crate) fn matched(&mut self, from: NodeId, index: u64) {
        self.confirmed(from, index, 0);
    }

    /// Delivers a response in which `from` acknowledges the entries up to `index` and the read
    /// confirmation round `round`.
    pub(crate) fn confirmed(&mut self, from: NodeId, index: u64, round: u64) {
        let response = AppendEntriesResponse {
            term: self.replica.raft().status().term,
            result: AppendResult::Match(Index(index)),
            last_index: Index(index),
            commit_index: Index(0),
            round,
        };
        self.hear(from, Message::AppendEntriesResponse(response), Chunk::default());
    }

    /// Delivers responses in which n2 and n3 report their free log space, in bytes.
    pub(crate) fn peers_have(&mut self, n2: u64, n3: u64) {
        for (from, free_log_bytes) in [(N2, n2), (N3, n3)] {
            let response = AppendEntriesResponse {
                term: Term(1),
                result: AppendResult::Match(Index(2)),
                last_index: Index(2),
                commit_index: Index(0),
                round: 0,
            };
            let message = Message::AppendEntriesResponse(response);
            self.step(vec![call(move |replica, now| {
                replica.receive_message(
                    now,
                    from,
                    message,
                    Chunk::default(),
                    FitnessReport { free_log_bytes, ..FitnessReport::default() },
                );
            })]);
        }
    }

    /// Delivers entries from n2, which is the leader of term 2.
    pub(crate) fn follow(&mut self, prev: LogId, entries: &[(Kind, &[u8])], commit: u64) {
        self.step(vec![self.append(prev, entries, commit)]);
    }

    pub(crate) fn append(&self, prev: LogId, entries: &[(Kind, &[u8])], commit: u64) -> Call {
        let mut bytes = Vec::new();
        for (index, (kind, payload)) in (prev.index.0 + 1..).zip(entries) {
            bytes.extend_from_slice(&encode_entry(Index(index), Term(2), *kind, &[payload]));
        }
        let bytes = Bytes::from(bytes);
        let entries: Vec<raftwright_log::Entry> = decode_entries(&bytes).expect("a valid encoding");
        let append = AppendEntries {
            term: Term(2),
            prev_log_id: prev,
            entries: entry_metadata(&entries).expect("no configurations"),
            commit_index: Index(commit),
            round: 0,
        };
        heard(N2, Message::AppendEntries(append), Chunk { entries, bytes: vec![bytes] })
    }

    pub(crate) fn ask(&mut self, request: Request) -> Origin {
        let (call, origin) = self.asked(request);
        self.step(vec![call]);
        origin
    }

    pub(crate) fn asked(&mut self, request: Request) -> (Call, Origin) {
        self.requests += 1;
        let origin = Origin { connection: 7, request: self.requests, ..Origin::default() };
        (asked_by(origin, request), origin)
    }

    pub(crate) fn session(&mut self) -> u64 {
        let origin = self.ask(Request::Register { one_shot: false });
        self.persisted();
        let last = self.replica.raft().last_log_id().index.0;
        self.matched(N2, last);
        match self.answer(origin) {
            Some(Answer::Registered { session }) => session,
            other => panic!("no session: {other:?}"),
        }
    }

    pub(crate) fn answer(&self, to: Origin) -> Option<Answer> {
        let mut replies = self.results.iter().flat_map(|ready| &ready.replies);
        replies.find(|(origin, _)| *origin == to).map(|(_, reply)| reply.answer.clone())
    }

    pub(crate) fn find<T>(&self, what: impl Fn(&Ready) -> Option<T>) -> Option<T> {
        self.results.iter().find_map(what)
    }

    /// Returns the messages that the last step sent to the member `to`.
    pub(crate) fn messages_to(&self, to: NodeId) -> impl Iterator<Item = &Message> {
        let messages = self.results.iter().flat_map(|ready| &ready.messages);
        messages.filter(move |message| message.to == to).map(|message| &message.message)
    }

    /// Returns the member to which a client's request was forwarded, and the client's ID.
    pub(crate) fn forwarded(&self) -> Option<(NodeId, u64)> {
        self.find(|ready| ready.forwards.first().map(|forward| (forward.to, forward.client)))
    }

    pub(crate) fn rejection(&self, to: Origin) -> Rejection {
        match self.answer(to) {
            Some(Answer::Rejected(rejection)) => rejection,
            other => panic!("not refused: {other:?}"),
        }
    }

    pub(crate) fn shown(&self) -> usize {
        self.results.iter().map(|ready| ready.lines.len()).sum()
    }
}

/// A call on the replica. It receives the current time of the step.
pub(crate) type Call = Box<dyn FnOnce(&mut Replica, Time)>;

pub(crate) fn call(call: impl FnOnce(&mut Replica, Time) + 'static) -> Call {
    Box::new(call)
}

pub(crate) fn timer() -> Call {
    call(Replica::handle_timer)
}

/// Returns a call that reports the connection to `peer` as up or down.
pub(crate) fn link(peer: NodeId, up: bool) -> Call {
    call(move |replica, now| replica.handle_link(now, peer, Direction::Outbound, up))
}

pub(crate) fn persisted(write_id: WriteId) -> Call {
    call(move |replica, now| replica.handle_persisted(now, write_id))
}

/// Returns a call that reports how many more bytes of log fit on the disk.
pub(crate) fn space(free_log_bytes: u64) -> Call {
    call(move |replica, now| replica.set_log_space(now, free_log_bytes, 0))
}

pub(crate) fn asked_by(origin: Origin, request: Request) -> Call {
    call(move |replica, now| replica.handle_request(now, origin, request))
}

fn heard(from: NodeId, message: Message, chunk: Chunk) -> Call {
    call(move |replica, now| {
        replica.receive_message(
            now,
            from,
            message,
            chunk,
            FitnessReport { free_log_bytes: u64::MAX, ..FitnessReport::default() },
        )
    })
}

pub(crate) fn write(session: u64, sequence: u64, command: &'static [u8]) -> Request {
    let command = Bytes::from_static(command);
    Request::write(session, sequence, 1, command)
}

pub(crate) fn read(consistency: Consistency) -> Request {
    Request::Read { query: Bytes::from_static(b"how many?"), consistency, wait: None }
}

/// Returns a read that completes when there are changes after `after`, or after 100 ms.
pub(crate) fn wait(after: u64) -> Request {
    let wait = Some(WaitCondition { after, within: 100 });
    Request::Read { query: Bytes::new(), consistency: Consistency::Local, wait }
}

pub(crate) fn told(count: u64, applied: u64, stale: bool) -> Option<Answer> {
    let (response, applied) = (Raw::encode(&count).unwrap(), Index(applied));
    Some(Answer::Read(fill!(ReadAnswer { response, applied, version: count, stale })))
}
