//! A server process on a simulated disk, with a client that writes while the server is the leader.

use std::collections::BTreeSet;

use raftwright_core::{Config, Index, Random, Time};
use raftwright_log::{
    DataDir, LockHolder, Log, MemberIdentity, NewIdentity, NodeState, Options, inspect,
};
use raftwright_protocol::credential::incarnation_without_key;
use raftwright_protocol::{Answer, Request, UserId};
use raftwright_replica::replica::{Limits, Machine, Origin, initial_membership};
use raftwright_replica::server::{
    Action, DialId, Dismissal, Joining, LOCAL, LogSpace, Member, Server, Settings, Start,
};
use raftwright_replica::storage::database::load_state;
use raftwright_replica::storage::recovery::{
    self, FirstState, InitialMembers, apply_whole_log, create_member_directory,
};
use raftwright_replica::storage::snapshots::SnapshotWorker;
use raftwright_replica::{Codec, Hosted, Raw, StateMachine};
use raftwright_sim::disk::SimulatedDisk;

use super::ledger::{Acknowledgment, Writes};

const WRITE_INTERVAL_MS: u64 = 500;

/// Disks never fill up in this simulation.
const ROOM: LogSpace = LogSpace { spare_bytes: 64 << 20, segment_wanted: false, log_bytes: 0 };

pub(super) struct Process {
    pub(super) server: Server,
    pub(super) dir: DataDir,
    /// Whether log writes hang until the process ends.
    pub(super) is_stalled: bool,
    log: Option<(Log, SnapshotWorker)>,
    /// When each dial ends, and its address, or `None` if it is going to time out.
    pub(super) dials: Vec<(Time, DialId, Option<String>)>,
    session: Option<u64>,
    sequence: u64,
    /// The number of the client's unanswered request, and when it was sent.
    pending: Option<(u64, Time)>,
    next_write: Time,
}

/// How a new cluster gets an old cluster's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Force,
    Restore,
    /// A restore that replaces the old cluster.
    Replace,
}

impl Process {
    pub(super) fn start(
        disk: &SimulatedDisk,
        settings: Settings,
        dismissal: Option<Dismissal>,
        random: &mut Random,
        now: Time,
    ) -> Self {
        let mut dir = open(disk, random.next_u128());
        let seed = random.next_u64();
        let (server, log) = match (dismissal, dir.identity().clone()) {
            (Some(why), NodeState::Member(me)) => {
                (Server::Joining(Box::new(Joining::dismissed(settings, me, why, now))), None)
            }
            (None, NodeState::Member(me)) => {
                let options = Options {
                    segment_bytes_start: 128 << 10,
                    segment_bytes_max: 128 << 10,
                    spares: 0,
                    seed: Some(seed),
                };
                let mut log = dir.open_log(options).expect("a log");
                let mut machine = empty_machine(&me);
                load_state(&mut log, &mut machine).expect("a state");
                let start = Start {
                    settings,
                    // Heartbeats take most of the CPU time.
                    config: Config { heartbeat_interval: 200, ..Config::new(me.id) },
                    limits: Limits::default(),
                    me,
                    log: &log.recovered,
                    earlier_starts: log.earlier_starts.clone(),
                    machine,
                    room: ROOM,
                    seed,
                    now,
                };
                let member = Member::new(start).expect("a usable log");
                let worker = SnapshotWorker::new(log.snapshots.clone());
                (Server::Member(Box::new(member)), Some((log, worker)))
            }
            (_, state) => {
                (Server::Joining(Box::new(Joining::new(settings, &state, seed, now))), None)
            }
        };
        Self {
            server,
            dir,
            log,
            is_stalled: false,
            dials: Vec::new(),
            session: None,
            sequence: 0,
            pending: None,
            next_write: now,
        }
    }

    /// Executes an action if it concerns the disk. Disk operations take no time.
    pub(super) fn use_disk(&mut self, now: Time, action: Action) {
        if let Action::Store(state) = action {
            return self.dir.set_identity(state).expect("a disk");
        }
        let (Some(member), Some((log, worker))) = (self.server.member_mut(), &mut self.log) else {
            return;
        };
        match action {
            Action::Write { .. } if self.is_stalled => {}
            Action::Write { write_id, write } => {
                log.writer.write(&[write]).expect("a disk");
                if let Some(write_id) = write_id {
                    member.handle_persisted(now, write_id, ROOM);
                }
            }
            Action::ReadLog(read) => {
                let entries = log.reader.read(read.first, read.last, read.bytes_max);
                member.replica_mut().handle_log_read(now, read.request, entries.ok());
            }
            Action::Snapshot(job) => {
                if let Some(done) = worker.run(job).expect("a disk") {
                    member.handle_snapshot_done(now, done);
                }
            }
            Action::Compact(compaction) => {
                member.replica_mut().handle_compacted(now, compaction.carry_out(&mut log.writer));
            }
            Action::PollDisk => {
                member.handle_free_space(now, self.dir.disk().free_space().expect("a disk"));
            }
            _ => {}
        }
    }

    pub(super) fn is_leader(&self) -> bool {
        self.server.member().is_some_and(|member| member.replica().raft().is_leader())
    }

    pub(super) fn request(&mut self, number: u64, request: Request) {
        let origin =
            Origin { connection: LOCAL, request: number, user: UserId::ROOT, ..Origin::default() };
        self.server.handle_request(origin, request);
    }

    /// Sends the client's next request, and returns `true`, if one is due.
    pub(super) fn write(&mut self, now: Time, number: u64) -> bool {
        if now < self.next_write || !self.is_leader() {
            return false;
        }
        if self.pending.replace((number, now)).is_some() {
            self.session = None;
        }
        self.next_write = now + WRITE_INTERVAL_MS;
        self.sequence += 1;
        let request = match self.session {
            None => Request::Register { one_shot: false },
            Some(session) => Request::write(
                session,
                self.sequence,
                self.sequence,
                Raw::encode(&number).expect("a number"),
            ),
        };
        self.request(number, request);
        true
    }

    pub(super) fn handle_answer(
        &mut self,
        now: Time,
        number: u64,
        answer: Answer,
    ) -> Option<Acknowledgment> {
        let (_, sent) = self.pending.take_if(|(pending, _)| *pending == number)?;
        match answer {
            Answer::Registered { session } => {
                (self.session, self.sequence, self.next_write) = (Some(session), 0, now);
            }
            Answer::Written { at, response } => {
                let member = self.server.member()?;
                return Some(Acknowledgment {
                    cluster: member.identity().cluster,
                    index: at.index,
                    number,
                    sent,
                    received: now,
                    state: response,
                });
            }
            _ => self.session = None,
        }
        None
    }
}

pub(super) fn member_addresses(member: &Member) -> BTreeSet<String> {
    member.replica().raft().membership().members.values().map(|it| it.address.clone()).collect()
}

/// Returns what a snapshot of a virtual machine's disk would contain.
pub(super) fn copy_of(disk: &SimulatedDisk) -> SimulatedDisk {
    disk.durable_files(|_| true).to_simulated_disk()
}

/// Creates a new cluster at `addresses` from the data on `source`. Returns its ID and its disks.
pub(super) fn new_cluster(
    method: Method,
    source: &SimulatedDisk,
    addresses: &[String],
    token: u64,
) -> (u128, Vec<SimulatedDisk>) {
    let dir = open(&copy_of(source), 0);
    let inspection = inspect(dir.disk(), &mut |_| {}).expect("a log");
    let (old, at) = (&inspection.identity, inspection.last());
    let snapshots = dir.snapshots().expect("a member");
    let (machine, _) =
        apply_whole_log(&inspection, &snapshots, empty_machine(old)).expect("a state");
    let origin = recovery::Origin {
        cluster: old.cluster,
        at,
        mark: old.incarnation,
        bump: Default::default(),
    };

    let (mut cluster, mut disks) = (0, Vec::new());
    for own in addresses {
        let members =
            InitialMembers::of(own, addresses, &token.to_string(), &origin).expect("listed");
        let members = match method {
            Method::Force => members.forced(&old.lineage),
            Method::Replace => members.replacing(&[]),
            Method::Restore => members,
        };
        let (disk, state) = (SimulatedDisk::new(token), FirstState::Snapshot);
        create_member_directory(disk.mount(), holder(), &members, &machine, at, at.term, state)
            .expect("a disk");
        cluster = members.me().cluster;
        disks.push(disk);
    }
    (cluster, disks)
}

fn open(disk: &SimulatedDisk, random: u128) -> DataDir {
    let incarnation = incarnation_without_key(random);
    let new = NewIdentity { incarnation, private_key: None, state_machine: Some(Writes::NAME) };
    DataDir::open_with(disk.mount(), holder(), new).expect("a directory")
}

const fn holder() -> LockHolder {
    LockHolder { pid: 1, address: String::new() }
}

fn empty_machine(me: &MemberIdentity) -> Machine {
    Machine::new(Box::new(Hosted::new(Writes::default)), Index(u64::MAX), initial_membership(me))
}
