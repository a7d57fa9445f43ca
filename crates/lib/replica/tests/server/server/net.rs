//! A test harness that runs several servers in one thread. Connections are reliable, and the
//! harness executes the servers' actions immediately until none is left.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::PathBuf;

use raftwright_core::{Config, NodeId, Time, WriteId};
use raftwright_log::{
    DataDir, Log, MemberIdentity, NodeState, Options, PeerBoot, RecoveredLog, SpareSegmentError,
};
use raftwright_protocol::credential::Credential;
use raftwright_protocol::format::FORMAT_NEWEST;
use raftwright_protocol::hello::HelloReason;
use raftwright_protocol::wire::{EncodedFrame, FRAME_BYTES_MAX, Frame, FrameDecoder, RawFrame};
use raftwright_protocol::{Answer, UserId};
use raftwright_replica::notice::Notice;
use raftwright_replica::replica::{Limits, LogRead, Machine, initial_membership};
use raftwright_replica::server::{
    Action, ConnectionId, End, Joining, LogSpace, Member, NoConnection, NoHooks, Server, Settings,
    Start, WriteStatus,
};
use raftwright_replica::storage::database::load_state;
use raftwright_replica::storage::snapshots::{SnapshotJob, SnapshotWorker};
use raftwright_replica::{Bytes, DynStateMachine, Entry, Hosted, Raw, Snapshot, StateMachine};

/// A state machine that echoes each command.
pub struct Echo;

impl StateMachine for Echo {
    const NAME: &str = "echo";
    type Codec = Raw;
    type Command = Bytes;
    type Response = Bytes;

    fn apply(&mut self, entry: Entry) -> io::Result<Bytes> {
        Ok(entry.command)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

/// The credential of a server whose data directory has no key.
pub const NO_KEY: Credential =
    Credential { key: None, user: UserId::ROOT, lacks_secret: false, address: None };

/// The election timeout, in milliseconds.
pub const T: u64 = 1000;

/// The space report of a log that has a spare segment.
pub const ROOM: LogSpace = LogSpace { spare_bytes: 64 << 20, segment_wanted: false, log_bytes: 0 };

pub fn settings(address: &str, cluster: &[&str]) -> Settings {
    let parse = |text: &&str| text.parse().expect("an address");
    Settings {
        address: parse(&address),
        bind: None,
        cluster: cluster.iter().map(parse).collect(),
        cluster_state: None,
        exits_if_left_out: false,
        election_timeout: T,
        state_machine: "echo",
        newest_format: FORMAT_NEWEST,
        member_data: Default::default(),
        key: None,
        pass: None,
        backup: Default::default(),
    }
}

pub fn joining(settings: &Settings, incarnation: u128, now: Time) -> Server {
    let state = NodeState::New { incarnation };
    Server::Joining(Box::new(Joining::new(settings.clone(), &state, 7, now)))
}

/// Returns a member with an empty log, at its first startup.
pub fn member(settings: &Settings, me: MemberIdentity, now: Time) -> Server {
    let machine = Box::new(Hosted::new(|| Echo));
    start_member(settings, me, (machine, Limits::default()), now, Vec::new())
}

/// Like `member`, but with the given state machine and limits.
pub fn member_with(
    settings: &Settings,
    me: MemberIdentity,
    machine: (Box<dyn DynStateMachine>, Limits),
    now: Time,
) -> Server {
    start_member(settings, me, machine, now, Vec::new())
}

/// Like `member`, but the member remembers the given last startups of its peers.
pub fn member_that_knows(
    settings: &Settings,
    me: MemberIdentity,
    now: Time,
    peers: Vec<PeerBoot>,
) -> Server {
    let machine = Box::new(Hosted::new(|| Echo));
    start_member(settings, me, (machine, Limits::default()), now, peers)
}

fn start_member(
    settings: &Settings,
    me: MemberIdentity,
    (machine, limits): (Box<dyn DynStateMachine>, Limits),
    now: Time,
    peers: Vec<PeerBoot>,
) -> Server {
    let boot = raftwright_log::Boot { epoch: 1, nonce: me.id.0 };
    let start = Start {
        settings: settings.clone(),
        config: Config::new(me.id),
        limits,
        log: &RecoveredLog { boot, peers, ..RecoveredLog::default() },
        earlier_starts: Vec::new(),
        machine: Machine::new(machine, raftwright_core::Index(0), initial_membership(&me)),
        room: ROOM,
        seed: me.id.0,
        now,
        me,
    };
    Server::Member(Box::new(Member::new(start).expect("an empty log")))
}

/// Runs one step of a server, followed by its next state machine job.
pub fn step(server: &mut Server, now: Time) {
    server.set_date(now.0);
    server.step(now, &mut NoHooks);
    finish_job(server, now);
}

/// Runs the server's next state machine job, if there is one.
pub fn finish_job(server: &mut Server, now: Time) {
    if let Some(member) = server.member_mut()
        && let Some(job) = member.take_job()
    {
        member.finish_job(now, job.run(), &mut NoHooks);
    }
}

pub fn take(server: &mut Server) -> Vec<Action> {
    let mut actions = Vec::new();
    server.take_actions(&mut actions);
    actions
}

pub fn decoded(encoded: EncodedFrame) -> Frame {
    let mut decoder = FrameDecoder::default();
    decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
    encoded.into_slices().for_each(|slice| decoder.buffer().extend_from_slice(&slice));
    let frame = decoder.next_frame().expect("a frame").expect("a complete frame");
    RawFrame::decode(frame).expect("a valid frame")
}

/// Returns the error for a spare segment that could not be created.
pub fn no_segment(kind: io::ErrorKind) -> SpareSegmentError {
    let path = PathBuf::from("wal/02.seg");
    match kind {
        io::ErrorKind::StorageFull => SpareSegmentError::NoSpace { path, bytes: 1 << 20 },
        other => SpareSegmentError::Io { path, source: other.into() },
    }
}

/// One end of a connection: the server's address and its connection ID.
type Side = (String, ConnectionId);

#[derive(Default)]
pub struct Net {
    pub now: Time,
    pub servers: BTreeMap<String, Server>,
    settings: BTreeMap<String, Settings>,
    other_ends: BTreeMap<Side, Side>,
    last_connection: u64,
    /// The identity that each server has stored in its directory.
    pub stored: BTreeMap<String, NodeState>,
    /// Additional addresses, and the servers that they lead to.
    pub aliases: BTreeMap<String, String>,
    /// The reason in the last rejection that each server has received.
    pub rejections: BTreeMap<String, HelloReason>,
    /// The kinds of all frames that were sent.
    pub said: Vec<String>,
    /// Pairs of sender and receiver between which Raft messages are dropped, although the
    /// connections stay open.
    pub lost: Vec<(String, String)>,
    /// The server whose disk hangs, and its latest pending write.
    pub hung_disk: Option<(String, Option<WriteId>)>,
    /// The servers that have learned of their removal.
    pub removed: Vec<String>,
    /// The logs of the servers that have a data directory.
    pub logs: BTreeMap<String, (Log, DataDir)>,
    /// The snapshot threads of the servers that have one.
    pub workers: BTreeMap<String, SnapshotWorker>,
    /// The snapshot jobs of servers that have no snapshot thread. The tests execute these jobs
    /// themselves.
    pub jobs: Vec<SnapshotJob>,
    /// The responses to the tests' requests.
    pub answers: Vec<Answer>,
    /// The notices of all servers, with their addresses.
    pub notices: Vec<(String, Notice)>,
}

impl Net {
    /// Starts a server with an empty directory.
    pub fn start(&mut self, settings: Settings, incarnation: u128) {
        let address = settings.address.to_string();
        self.servers.insert(address.clone(), joining(&settings, incarnation, self.now));
        self.settings.insert(address, settings);
    }

    /// Starts a member from its data directory.
    pub fn start_from(
        &mut self,
        mut dir: DataDir,
        settings: Settings,
        (machine, limits): (Box<dyn DynStateMachine>, Limits),
    ) {
        let NodeState::Member(me) = dir.identity().clone() else { panic!("no member") };
        let (address, bytes) = (settings.address.to_string(), 256 << 10);
        let options = Options {
            segment_bytes_start: bytes,
            segment_bytes_max: bytes,
            spares: 0,
            seed: Some(self.now.0 + me.id.0),
        };
        let mut log = dir.open_log(options).expect("a log");
        let mut machine = Machine::new(machine, raftwright_core::Index(0), initial_membership(&me));
        load_state(&mut log, &mut machine).expect("a state");
        let start = Start {
            settings,
            config: Config::new(me.id),
            limits,
            log: &log.recovered,
            earlier_starts: log.earlier_starts.clone(),
            machine,
            room: ROOM,
            seed: me.id.0,
            now: self.now,
            me,
        };
        let member = Member::new(start).expect("a usable log");
        self.servers.insert(address.clone(), Server::Member(Box::new(member)));
        self.workers.insert(address.clone(), SnapshotWorker::new(log.snapshots.clone()));
        self.logs.insert(address, (log, dir));
    }

    /// Kills a server, and closes its data directory.
    pub fn kill(&mut self, address: &str) {
        self.servers.remove(address);
        self.workers.remove(address);
        self.logs.remove(address);
        let others: Vec<String> = self.servers.keys().cloned().collect();
        others.iter().for_each(|other| self.part(address, other));
    }

    /// Like `kill`, but the other servers do not notice that their connections are gone.
    pub fn cut_power(&mut self, address: &str) {
        self.other_ends.retain(|end, far| end.0 != address && far.0 != address);
        self.kill(address);
    }

    /// Returns the open connections between two servers.
    pub fn connections(&self, one: &str, other: &str) -> Vec<ConnectionId> {
        let between = self.other_ends.iter().filter(|(end, far)| end.0 == one && far.0 == other);
        between.map(|(end, _)| end.1).collect()
    }

    /// Lets the hung disk finish its writes.
    pub fn resume_disk(&mut self) {
        if let Some((address, Some(write_id))) = self.hung_disk.take() {
            let now = self.now;
            self.member_at(&address).handle_persisted(now, write_id, ROOM);
        }
    }

    /// Advances the time in steps of 10 ms.
    pub fn run(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            self.settle();
            self.now = self.now + 10;
        }
    }

    fn settle(&mut self) {
        loop {
            let mut actions = Vec::new();
            for (address, server) in &mut self.servers {
                let due = server.next_deadline().is_some_and(|deadline| deadline <= self.now);
                if due || server.has_work() {
                    step(server, self.now);
                }
                let taken = take(server);
                actions.extend(taken.into_iter().map(|action| (address.clone(), action)));
            }
            if actions.is_empty() {
                return;
            }
            for (address, action) in actions {
                self.carry_out(&address, action);
            }
            self.move_in();
        }
    }

    pub fn carry_out(&mut self, address: &str, action: Action) {
        let now = self.now;
        match action {
            Action::Push { to, frame, .. } => {
                let from = (address.to_owned(), to);
                let Some((other, id)) = self.other_ends.get(&from).cloned() else { return };
                let frame = decoded(frame);
                self.said.push(frame.kind().to_string());
                self.with(address, |server| {
                    server.handle_write_status(now, to, WriteStatus::default())
                });
                let way = (address.to_owned(), other);
                if matches!(frame, Frame::Message(_)) && self.lost.contains(&way) {
                    return;
                }
                let (_, other) = way;
                if let Frame::Rejected(rejected) = &frame {
                    self.rejections.insert(other.clone(), rejected.reason.clone());
                }
                self.with(&other, |server| server.handle_frames(now, id, vec![frame], 0));
            }
            Action::Close(id) => {
                let Some((other, id)) = self.hang_up(&(address.to_owned(), id)) else { return };
                self.with(&other, |server| server.handle_closed_connection(now, id, None));
            }
            Action::Dial { dial, address: wanted, .. } => {
                let wanted = self.aliases.get(&wanted).cloned().unwrap_or(wanted);
                let result = if self.servers.contains_key(&wanted) {
                    Ok((self.connect(address, &wanted), NO_KEY))
                } else {
                    Err(NoConnection::Refused)
                };
                self.with(address, |server| server.handle_dial_result(now, dial, result));
            }
            Action::Write { write_id, write } => {
                if let Some((log, _)) = self.logs.get_mut(address) {
                    log.writer.write(&[write]).expect("a disk");
                }
                if let Some((_, waiting)) = self.hung_disk.as_mut().filter(|(of, _)| of == address)
                {
                    *waiting = write_id.or(*waiting);
                } else if let Some(write_id) = write_id {
                    self.member_at(address).handle_persisted(now, write_id, ROOM);
                }
            }
            Action::NoteCommit(index) => {
                if let Some((log, _)) = self.logs.get_mut(address) {
                    log.writer.note_commit(index);
                }
            }
            Action::ReadLog(LogRead { request, first, last, bytes_max }) => {
                let Some((log, _)) = self.logs.get(address) else { return };
                let entries = log.reader.read(first, last, bytes_max).expect("entries");
                self.member_at(address).replica_mut().handle_log_read(now, request, Some(entries));
            }
            Action::Answer { reply, .. } | Action::Report { reply, .. } => {
                self.answers.push(reply.answer);
            }
            Action::Log(notice) => self.notices.push((address.to_owned(), notice)),
            Action::Snapshot(job) => self.run_snapshot_job(address, job),
            Action::Store(state) => drop(self.stored.insert(address.to_owned(), state)),
            _ => {}
        }
    }

    pub fn run_snapshot_job(&mut self, address: &str, job: SnapshotJob) {
        let Some(worker) = self.workers.get_mut(address) else { return self.jobs.push(job) };
        let member = self.servers.get_mut(address).and_then(Server::member_mut);
        if let Some((done, member)) = worker.run(job).expect("a disk").zip(member) {
            member.handle_snapshot_done(self.now, done);
        }
    }

    fn member_at(&mut self, address: &str) -> &mut Member {
        let member = self.servers.get_mut(address).and_then(Server::member_mut);
        member.expect("a member, because only members have a log")
    }

    fn with(&mut self, address: &str, act: impl FnOnce(&mut Server)) {
        if let Some(server) = self.servers.get_mut(address) {
            act(server);
        }
    }

    fn connect(&mut self, dialler: &str, wanted: &str) -> ConnectionId {
        self.last_connection += 2;
        let ours = (dialler.to_owned(), ConnectionId(self.last_connection));
        let theirs = (wanted.to_owned(), ConnectionId(self.last_connection + 1));
        self.other_ends.insert(ours.clone(), theirs.clone());
        self.other_ends.insert(theirs.clone(), ours.clone());
        let now = self.now;
        self.with(wanted, |server| server.handle_inbound_connection(now, theirs.1, NO_KEY));
        ours.1
    }

    /// Closes all connections between two servers.
    pub fn part(&mut self, one: &str, other: &str) {
        let between = |(end, far): (&Side, &Side)| {
            (end.0 == one && far.0 == other).then(|| [end.clone(), far.clone()])
        };
        let ends: Vec<[Side; 2]> = self.other_ends.iter().filter_map(between).collect();
        for sides in ends {
            self.hang_up(&sides[0]);
            for (address, id) in sides {
                let now = self.now;
                self.with(&address, |server| server.handle_closed_connection(now, id, None));
            }
        }
    }

    fn hang_up(&mut self, end: &Side) -> Option<Side> {
        let other = self.other_ends.remove(end)?;
        self.other_ends.remove(&other);
        Some(other)
    }

    /// Restarts each server that has finished joining as a member, and records the servers that
    /// were removed.
    fn move_in(&mut self) {
        let addresses: Vec<String> = self.servers.keys().cloned().collect();
        for address in addresses {
            let end = self.servers.get_mut(&address).and_then(Server::take_end);
            if let Some(End::Removed(_)) = end {
                self.removed.push(address.clone());
            }
            let (Some(End::Member), Some(NodeState::Member(me))) = (end, self.stored.get(&address))
            else {
                continue;
            };
            let next = member(&self.settings[&address], me.clone(), self.now);
            self.servers.insert(address.clone(), next);
            let ends: Vec<Side> =
                self.other_ends.keys().filter(|(of, _)| *of == address).cloned().collect();
            for end in ends {
                if let Some((other, id)) = self.hang_up(&end) {
                    let now = self.now;
                    self.with(&other, |server| server.handle_closed_connection(now, id, None));
                }
            }
        }
    }

    /// Returns the ID of the current leader, according to the server at `address`.
    pub fn leader(&self, address: &str) -> Option<NodeId> {
        self.servers.get(address)?.member()?.replica().raft().leader()
    }
}
