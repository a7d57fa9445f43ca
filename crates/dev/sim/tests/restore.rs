//! Simulates restoring clusters from backups, and checks that revisions never decrease.
//!
//! Three replicas with the built-in store run on simulated disks, and their wall clocks are years
//! apart. Messages are lost, the power fails, and snapshots are taken at random times. The cluster
//! is then restored from one member's snapshot, possibly before it has ever had a leader. The
//! checker observes every revision that a client could see.
//!
//! The [`operator`] simulation checks which cluster serves after a restore.

mod operator;

use std::collections::VecDeque;

use bytes::Bytes;
use raftwright_core::{Config, Direction, Index, LogId, Membership, NodeId, Random, Term, Time};
use raftwright_log::{DataDir, LockHolder, Log, NodeState, Options, decode_entries};
use raftwright_protocol::wire::{FitnessReport, SnapshotAnswer};
use raftwright_protocol::{Answer, Consistency, Request};
use raftwright_replica::replica::{
    Chunk, Limits, Machine, Origin, OutgoingMessage, Ready, Replica, initial_membership, recovered,
};
use raftwright_replica::storage::database::load_state;
use raftwright_replica::storage::recovery::{
    self, FirstState, InitialMembers, create_member_directory,
};
use raftwright_replica::storage::snapshots;
use raftwright_replica::{Hosted, StateView};
use raftwright_sim::disk::SimulatedDisk;
use raftwright_store::{Command, Keys, Query, Range, Store, Txn};

const MEMBERS: usize = 3;

/// The revision bump of each of the four restores. It exceeds the number of writes in a run.
const BUMP: u64 = 10_000;

/// Milliseconds between two steps of a member.
const STEP_MS: u64 = 20;

/// The possible wall-clock times of a member at the start of a run, in ms since 1970: unset,
/// correct, ten years ahead, and absurdly large.
const DATES: [u64; 4] = [0, 1_800_000_000_000, 2_100_000_000_000, u64::MAX / 2];

/// A running member.
struct Process {
    replica: Replica,
    log: Log,
    view: StateView<Store>,
    _dir: DataDir,
}

struct Member {
    disk: SimulatedDisk,
    date: u64,
    process: Option<Process>,
    inbox: VecDeque<(NodeId, OutgoingMessage)>,
}

/// Checks the revisions that the clients of one cluster see.
#[derive(Default)]
struct Checker {
    /// The highest revision that clients of earlier clusters have seen.
    floor: u64,
    highest: u64,
    /// The oldest revision in the history. All members must agree on it. It must also never change,
    /// because the cluster bumps its revision only once and makes too few changes to trigger a
    /// compaction.
    oldest: Option<u64>,
}

struct Cluster {
    random: Random,
    now: Time,
    members: Vec<Member>,
    checker: Checker,
    /// The client's session, and the sequence number of its last write.
    session: Option<u64>,
    sequence: u64,
    written: u64,
}

impl Checker {
    fn check_revision(&mut self, revision: u64) {
        assert!(revision > self.floor, "revision {revision} is served after {}", self.floor);
        assert!(revision < 5 * BUMP, "revision {revision} exceeds the sum of the bumps");
        self.highest = self.highest.max(revision);
    }

    fn check_store(&mut self, store: &Store) {
        self.check_revision(store.revision());
        let oldest = store.oldest_revision();
        assert_eq!(*self.oldest.get_or_insert(oldest), oldest, "two bumps");
        let watch = store.changes_view(self.floor);
        assert!(watch.is_err(), "a watch continues after revision {}", self.floor);
    }
}

fn holder() -> LockHolder {
    LockHolder { pid: 1, address: String::new() }
}

fn empty_machine(hosted: Hosted<Store>, members: Membership) -> Machine {
    Machine::new(Box::new(hosted), Index(u64::MAX), members)
}

fn id_of(place: usize) -> NodeId {
    NodeId(place as u64 + 1)
}

impl Process {
    fn start(disk: &SimulatedDisk, seed: u64, now: Time) -> Self {
        let mut dir = DataDir::open(disk.mount(), holder()).expect("a directory");
        let NodeState::Member(me) = dir.identity().clone() else { panic!("not a member") };
        let bytes = 256 << 10;
        let options = Options {
            segment_bytes_start: bytes,
            segment_bytes_max: bytes,
            spares: 0,
            seed: Some(seed),
        };
        let mut log = dir.open_log(options).expect("a log");
        let hosted = Hosted::new(Store::default);
        let view = hosted.view();
        let mut machine = empty_machine(hosted, initial_membership(&me));
        let corrupt = load_state(&mut log, &mut machine).expect("a snapshot");
        assert!(corrupt.is_empty(), "{corrupt:?}");
        let start = recovered(&me, &log.recovered, machine.restored_snapshot()).expect("a start");
        let mut replica =
            Replica::new(Config::new(me.id), start, machine, Limits::default(), seed, now);
        for peer in (0..MEMBERS).map(id_of).filter(|peer| *peer != me.id) {
            replica.handle_link(now, peer, Direction::Outbound, true);
        }
        Self { replica, log, view, _dir: dir }
    }

    /// Runs one step of the replica, including its state machine job and its disk operations.
    fn step(&mut self, now: Time) -> [Ready; 2] {
        let mut results = [Ready::default(), Ready::default()];
        self.replica.handle_timer(now);
        self.replica.finish_step(now, &mut results[0]);
        if let Some(job) = self.replica.take_job() {
            self.replica.finish_job(now, job.run(), &mut results[1]);
        }
        results.iter_mut().for_each(|ready| self.use_disk(now, ready));
        results
    }

    /// Executes the disk operations in `ready`. The log is never compacted, so snapshots never need
    /// to be transferred.
    fn use_disk(&mut self, now: Time, ready: &mut Ready) {
        assert!(ready.halt.is_none() && ready.alarms.is_empty(), "{ready:?}");
        if let Some((write_id, write)) = ready.write.take() {
            self.log.writer.write(&[write]).expect("written");
            self.replica.handle_persisted(now, write_id);
        }
        for read in &ready.log_reads {
            let range = self.log.reader.read(read.first, read.last, read.bytes_max);
            self.replica.handle_log_read(now, read.request, range.ok());
        }
        if let Some(frozen) = &ready.frozen {
            let info = snapshots::write(&self.log.snapshots, frozen).expect("written");
            self.replica.handle_snapshot_written(now, Ok(info));
        }
    }
}

impl Cluster {
    /// Creates a cluster from a restored state. Its clients have already seen revision `floor`.
    fn restore(
        mut random: Random,
        (machine, at): (&Machine, LogId),
        bump: u64,
        floor: u64,
    ) -> Self {
        let addresses: Vec<String> = (1..=MEMBERS).map(|port| format!(":{port}")).collect();
        let origin = recovery::Origin {
            cluster: 1,
            at,
            mark: random.next_u128(),
            bump: raftwright_replica::replica::Bump::exactly(bump),
        };
        let mut member = |address: &String| {
            let disk = SimulatedDisk::new(random.next_u64());
            let members =
                InitialMembers::of(address, &addresses, "new", &origin).expect("a member");
            create_member_directory(
                disk.mount(),
                holder(),
                &members,
                machine,
                at,
                Term(0),
                FirstState::Snapshot,
            )
            .expect("created");
            disk.cut_power();
            let date = DATES[random.below(DATES.len() as u64) as usize];
            Member { disk, date, process: None, inbox: VecDeque::new() }
        };
        let members = addresses.iter().map(&mut member).collect();
        let checker = Checker { floor, highest: floor, oldest: None };
        Self { random, now: Time(0), members, checker, session: None, sequence: 0, written: 0 }
    }

    /// Creates the next cluster from the newest snapshot of a random member.
    fn restore_backup(mut self) -> Self {
        let disk = &self.members[self.random.below(MEMBERS as u64) as usize].disk;
        disk.cut_power();
        let machine = Process::start(disk, 1, self.now).replica.into_machine();
        let at = machine.restored_snapshot().expect("a snapshot").at;
        // If the cluster has not served any client, the backup is complete and needs no new bump.
        // The cluster's own pending bump must still be preserved.
        let is_complete = self.checker.oldest.is_none();
        let bump = machine.bump_of_new_cluster(Some(if is_complete { 0 } else { BUMP })).amount;
        Self::restore(self.random, (&machine, at), bump, self.checker.highest)
    }

    fn run(&mut self, milliseconds: u64, has_faults: bool) {
        for _ in 0..milliseconds / STEP_MS {
            self.now = self.now + STEP_MS;
            for place in 0..MEMBERS {
                self.start_or_crash(place, has_faults);
                self.step(place, has_faults);
            }
        }
    }

    /// Randomly starts or crashes a member. An early leader is especially likely to crash, so that
    /// crashes often happen while its first entry is in flight.
    fn start_or_crash(&mut self, place: usize, has_faults: bool) {
        let (member, random) = (&mut self.members[place], &mut self.random);
        let Some(process) = &member.process else {
            if !has_faults || random.below(20) == 0 {
                member.process = Some(Process::start(&member.disk, random.next_u64(), self.now));
            }
            return member.inbox.clear();
        };
        let is_first_leader = process.replica.raft().is_leader() && self.checker.oldest.is_none();
        if has_faults && random.below(if is_first_leader { 3 } else { 300 }) == 0 {
            member.process = None;
            member.disk.cut_power();
        }
    }

    fn step(&mut self, place: usize, has_faults: bool) {
        let (now, request) = (self.now, self.next_request());
        let Member { process: Some(process), date, inbox, .. } = &mut self.members[place] else {
            return;
        };
        process.replica.set_date(*date + now.0);
        for (from, OutgoingMessage { message, entries, .. }) in inbox.drain(..) {
            let bytes = Bytes::from(entries.concat());
            let chunk =
                Chunk { entries: decode_entries(&bytes).expect("entries"), bytes: vec![bytes] };
            process.replica.receive_message(
                now,
                from,
                message,
                chunk,
                FitnessReport { free_log_bytes: u64::MAX, ..FitnessReport::default() },
            );
        }
        if let Some(request) = request {
            process.replica.handle_request(now, Origin::default(), request);
        }
        if has_faults && self.random.below(200) == 0 {
            // Make the member rewrite its snapshot, which can happen even before the bump.
            let (peer, answer) =
                (id_of((place + 1) % MEMBERS), SnapshotAnswer::Useless(String::new()));
            process.replica.end_transfer(now, peer, Some((LogId::new(1, 1), &answer)));
        }
        let results = process.step(now);
        drop(process.view.try_read(|store, _| self.checker.check_store(store)));
        for Ready { messages, replies, .. } in results {
            replies.into_iter().for_each(|(_, reply)| self.check_answer(reply.answer));
            for message in messages {
                if !has_faults || self.random.below(10) > 0 {
                    self.members[message.to.0 as usize - 1]
                        .inbox
                        .push_back((id_of(place), message));
                }
            }
        }
    }

    fn next_request(&mut self) -> Option<Request> {
        let query = Query::Range(Range::of(Keys::prefix(""))).encode();
        Some(match (self.random.below(40), self.session) {
            (0..4, _) => Request::Read { query, consistency: Consistency::Local, wait: None },
            (4..8, _) => {
                Request::Read { query, consistency: Consistency::Linearizable, wait: None }
            }
            (8..12, None) => Request::Register { one_shot: false },
            (8..12, Some(session)) => {
                self.sequence += 1;
                let command =
                    Command::from(Txn::put(format!("{}", self.sequence % 3), "value")).encode();
                let sequence = self.sequence;
                Request::write(session, sequence, sequence, command)
            }
            (12, _) => Request::Snapshot,
            _ => return None,
        })
    }

    fn check_answer(&mut self, answer: Answer) {
        let response = match answer {
            Answer::Registered { session } => return self.session = Some(session),
            Answer::Read(read) => read.response,
            Answer::Written { response, .. } => {
                self.written += 1;
                response
            }
            _ => return,
        };
        match raftwright_store::StoreAnswer::decode(&response) {
            Ok(
                raftwright_store::StoreAnswer::Range { revision, .. }
                | raftwright_store::StoreAnswer::Txn { revision, .. },
            ) => {
                self.checker.check_revision(revision);
            }
            other => panic!("{other:?}"),
        }
    }

    /// Stops injecting faults. The cluster must then accept writes, and every member must serve.
    fn check_liveness(&mut self) {
        let before = self.written;
        self.run(8000, false);
        assert!(self.written > before, "no write succeeded");
        let serves = |member: &Member| {
            member.process.as_ref().is_some_and(|it| it.view.try_read(|_, _| ()).is_ok())
        };
        assert!(self.members.iter().all(serves), "a member does not serve");
    }
}

#[test]
fn revisions_never_go_back() {
    let seeds = if std::env::var_os("RAFT_TEST_LONG").is_some() { 1000 } else { 20 };
    let first = std::env::var("RAFT_TEST_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    for seed in first..first + seeds {
        let run = || {
            let empty = empty_machine(Hosted::new(Store::default), Membership::default());
            // The first backup has an empty log, so it lacks the 1000 revisions that clients have
            // seen.
            let backup = (&empty, LogId::default());
            let mut cluster = Cluster::restore(Random::new(seed), backup, BUMP, 1000);
            for _ in 0..3 {
                let milliseconds = [500, 4000, 12_000][cluster.random.below(3) as usize];
                cluster.run(milliseconds, true);
                cluster = cluster.restore_backup();
            }
            cluster.run(6000, true);
            cluster.check_liveness();
        };
        assert!(std::panic::catch_unwind(run).is_ok(), "seed {seed} failed");
    }
}

#[test]
fn an_operator_causes_no_loss_and_no_split_brain() {
    let number = |name| std::env::var(name).ok().map(|it| it.parse::<u64>().expect("a number"));
    let is_long = std::env::var_os("RAFT_TEST_LONG").is_some();
    let runs = number("RAFT_SIM_RUNS").unwrap_or(if is_long { 1000 } else { 4 });
    let first = number("RAFT_TEST_SEED").unwrap_or(0);
    for seed in first..first + runs {
        let (violation, trace) = operator::run(seed);
        if let Some(violation) = violation {
            panic!("{}\nRAFT_TEST_SEED={seed}: {violation}", trace.join("\n"));
        }
        if seed == first {
            assert!(trace == operator::run(seed).1, "seed {seed} is not deterministic");
        }
    }
}
