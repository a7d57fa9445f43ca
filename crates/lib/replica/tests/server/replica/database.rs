//! Tests an on-disk state machine: when it commits, how its snapshot files are managed, and which
//! databases are rejected at startup.

use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use raftwright_core::{Index, LogId, NodeId, Term, Time};
use raftwright_log::{
    DataDir, InitialMember, LockHolder, MemberIdentity, NodeState, RealDisk, RecoveredLog,
    SnapshotInfo, Snapshots,
};
use raftwright_protocol::wire::SnapshotAnswer;
use raftwright_protocol::{Answer, Consistency, Request};
use raftwright_replica::replica::{CommitRecord, Halt, Limits, Machine, Origin};
use raftwright_replica::server::LOCAL;
use raftwright_replica::storage::database::{LoadError, Mismatch, attach, load_within_log};
use raftwright_replica::storage::snapshots::{self, SnapshotDone, SnapshotJob, SnapshotWorker};
use raftwright_replica::{
    Codec, DiskStateMachine, DynStateMachine, Entry, Extensions, Hosted, Queries, Raw, Snapshot,
    StateMachine,
};
use tempfile::TempDir;

use super::fixture::{Fixture, N2, N3, asked_by, call, initial_members, link, read, told, write};

const THIRD: LogId = LogId { index: Index(3), term: Term(1) };

/// A state machine that counts commands. `stored` simulates its database, and holds the commit
/// record and the count as of the last commit.
#[derive(Clone, Default)]
struct Tally {
    count: u64,
    stored: Arc<Mutex<Option<(Bytes, u64)>>>,
    is_disk_full: Arc<AtomicBool>,
}

impl StateMachine for Tally {
    const NAME: &str = "tally";
    const EXTENSIONS: Extensions<Self> = Extensions::NONE.with_queries();
    type Codec = Raw;
    type Command = Bytes;
    type Response = u64;

    fn apply(&mut self, entry: Entry) -> io::Result<u64> {
        self.count += 1;
        if entry.command == "fail" { Err(io::Error::other("half done")) } else { Ok(self.count) }
    }

    /// Like a read transaction, the snapshot sees only committed data.
    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Raw::encode(&self.last_commit().map_or(0, |(_, count)| count))?))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.count = Raw::read_from(from)?;
        Ok(())
    }
}

impl Queries for Tally {
    type Query = Bytes;
    type Answer = Bytes;

    fn query(&self, _: &Bytes) -> Bytes {
        Raw::encode(&self.count).unwrap()
    }

    fn version(&self, _: Index) -> u64 {
        self.count
    }
}

impl DiskStateMachine for Tally {
    fn committed(&self) -> io::Result<Option<Bytes>> {
        Ok(self.stored.lock().unwrap().clone().map(|(record, _)| record))
    }

    fn commit(&mut self, record: &[u8]) -> io::Result<()> {
        if self.is_disk_full.load(Ordering::Relaxed) {
            // A failed transaction is rolled back.
            self.count = self.last_commit().map_or(0, |(_, count)| count);
            return Err(io::ErrorKind::StorageFull.into());
        }
        *self.stored.lock().unwrap() = Some((Bytes::copy_from_slice(record), self.count));
        Ok(())
    }
}

impl Tally {
    fn last_commit(&self) -> Option<(LogId, u64)> {
        let (record, count) = self.stored.lock().unwrap().clone()?;
        Some((CommitRecord::decode(record).expect("a commit record").at, count))
    }
}

/// The database and the snapshot files of a member.
struct Data {
    tally: Tally,
    snapshots: Snapshots,
    _dir: TempDir,
}

fn new_directory() -> (TempDir, DataDir) {
    let temp = tempfile::tempdir().expect("a directory");
    let disk = Arc::new(RealDisk::open(temp.path()).expect("a disk"));
    let dir = DataDir::open(disk, LockHolder { pid: 1, address: ":1".into() });
    (temp, dir.expect("a data directory"))
}

impl Data {
    fn of_cluster(cluster: u128) -> Self {
        let (temp, mut dir) = new_directory();
        let (incarnation, address) = (dir.identity().incarnation(), ":1".to_owned());
        let initial_members = vec![InitialMember { address: address.clone(), incarnation }];
        let me = MemberIdentity {
            incarnation,
            cluster,
            id: NodeId(1),
            address,
            initial_members,
            lineage: Default::default(),
        };
        dir.set_identity(NodeState::Member(me)).expect("a member");
        Self { tally: Tally::default(), snapshots: dir.snapshots().expect("a member"), _dir: temp }
    }

    /// Opens the database as a server does at startup, given the recovered log.
    fn load(&self, log: &RecoveredLog) -> Result<Machine, LoadError> {
        let count = self.tally.last_commit().map_or(0, |(_, count)| count);
        let hosted = Hosted::on_disk(Tally { count, ..self.tally.clone() });
        let mut machine = Machine::new(Box::new(hosted), Index(0), initial_members());
        machine.set_files(self.snapshots.state_files());
        load_within_log(log, &self.snapshots, &mut machine).map(|_| machine)
    }

    fn fixture(&self) -> Fixture {
        Fixture::of(self.load(&RecoveredLog::default()).expect("a new database"), Limits::default())
    }
}

/// Returns a recovered log with the entries after `start` through `last`, all in one term.
fn log(start: u64, last: u64, term: u64) -> RecoveredLog {
    RecoveredLog {
        start: if start == 0 { LogId::default() } else { LogId::new(start, term) },
        last_index: Index(last),
        term_starts: vec![(Index(start.max(1)), Term(term))],
        ..RecoveredLog::default()
    }
}

impl Fixture {
    fn pass(&mut self, milliseconds: u64) {
        self.now += milliseconds;
        self.step(Vec::new());
    }

    /// Writes the captured state to a snapshot file, as the snapshot thread would.
    fn write_file(&mut self, data: &Data) -> SnapshotInfo {
        let frozen = self.results.iter_mut().find_map(|ready| ready.frozen.take());
        let info = snapshots::write(&data.snapshots, &frozen.expect("a state")).expect("written");
        self.step(vec![call(move |replica, now| replica.handle_snapshot_written(now, Ok(info)))]);
        info
    }

    fn discarded(&self) -> Option<Index> {
        self.find(|ready| ready.discarded)
    }
}

/// Returns a leader that has applied a session registration and one command, but has not committed
/// them to its database.
fn leader() -> (Data, Fixture) {
    let data = Data::of_cluster(9);
    let mut fixture = data.fixture();
    fixture.lead();
    fixture.step(vec![link(N3, false)]);
    let session = fixture.session();
    fixture.ask(write(session, 1, b"beer"));
    fixture.persisted();
    fixture.matched(N2, 3);
    (data, fixture)
}

fn committed_leader() -> (Data, Fixture) {
    let (data, mut fixture) = leader();
    fixture.pass(1000);
    (data, fixture)
}

#[test]
fn the_database_commits_early_when_the_byte_limit_is_reached() {
    let data = Data::of_cluster(9);
    let machine = data.load(&RecoveredLog::default()).expect("a new database");
    let mut fixture = Fixture::of(machine, Limits { commit_bytes: 1500, ..Limits::default() });
    fixture.lead();
    let session = fixture.session();
    for (number, committed) in [(1, None), (2, Some(2)), (3, Some(2)), (4, Some(4))] {
        fixture.ask(write(session, number, &[0; 1000]));
        fixture.persisted();
        fixture.matched(N2, 2 + number);
        fixture.pass(1);
        assert_eq!(data.tally.last_commit().map(|(_, count)| count), committed);
    }
}

#[test]
fn changes_are_committed_after_a_second_and_the_log_is_compacted_behind_them() {
    let (data, mut fixture) = leader();
    fixture.pass(999);
    assert_eq!((data.tally.last_commit(), fixture.find(|ready| ready.compaction)), (None, None));
    assert!(fixture.replica.next_deadline() <= Some(Time(fixture.now + 1)), "also when idle");
    fixture.pass(1);
    assert_eq!(data.tally.last_commit(), Some((THIRD, 1)));
    assert_eq!(fixture.find(|ready| ready.compaction).map(|it| it.through), Some(THIRD));
    assert!(fixture.results.iter().all(|ready| ready.frozen.is_none()), "no file is written");
    *data.tally.stored.lock().unwrap() = None;
    fixture.pass(5000);
    assert_eq!(data.tally.last_commit(), None, "there are no changes");
}

#[test]
fn a_commit_waits_until_its_entries_are_durable_in_the_log() {
    let (data, mut fixture) = leader();
    fixture.step(vec![link(N3, true)]);
    fixture.ask(write(2, 2, b"wine"));
    fixture.matched(N2, 4);
    fixture.matched(N3, 4);
    fixture.pass(1000);
    assert_eq!((fixture.replica.applied_index(), data.tally.last_commit()), (Index(4), None));
    fixture.persisted();
    assert_eq!(data.tally.last_commit(), Some((LogId::new(4, 1), 2)));
}

#[test]
fn half_of_a_failed_command_is_never_committed() {
    let (data, mut fixture) = leader();
    fixture.ask(write(2, 2, b"fail"));
    fixture.persisted();
    fixture.matched(N2, 4);
    assert!(matches!(fixture.find(|ready| ready.halt.clone()), Some(Halt::StateMachine(..))));
    fixture.pass(1000);
    assert_eq!(data.tally.last_commit(), None);
}

#[test]
fn clients_cannot_read_the_state_after_a_failed_commit() {
    let (data, mut fixture) = leader();
    data.tally.is_disk_full.store(true, Ordering::Relaxed);
    fixture.now += 1000;
    let origin = fixture.ask(read(Consistency::Local));
    assert!(matches!(fixture.find(|ready| ready.halt.clone()), Some(Halt::StateMachine(..))));
    assert_eq!(fixture.answer(origin), None);
}

#[test]
fn a_read_barrier_does_not_complete_after_a_failed_commit() {
    let (data, mut fixture) = leader();
    data.tally.is_disk_full.store(true, Ordering::Relaxed);
    fixture.now += 1000;
    let origin = Origin { connection: LOCAL, request: 1, ..Origin::default() };
    let barrier =
        Request::Read { query: Bytes::new(), consistency: Consistency::Local, wait: None };
    fixture.step(vec![asked_by(origin, barrier)]);
    assert!(matches!(fixture.find(|ready| ready.halt.clone()), Some(Halt::StateMachine(..))));
    assert_eq!(fixture.answer(origin), None);
}

#[test]
fn the_program_does_not_read_what_a_failed_command_or_commit_has_left() {
    for command in ["fail", "beer"] {
        let tally = Tally { is_disk_full: Arc::new(true.into()), ..Tally::default() };
        let mut hosted = Hosted::on_disk(tally);
        let is_applied = crate::hosted::add(&mut hosted, &command.into()).is_ok();
        assert_eq!(hosted.view().try_read(|tally, _| tally.count).ok(), is_applied.then_some(1));
        assert!(hosted.commit(b"").is_err());
        assert_eq!(hosted.view().try_read(|tally, _| tally.count).ok(), None);
    }
}

#[test]
fn a_restart_resumes_from_the_last_commit_with_its_stored_responses() {
    let (data, fixture) = committed_leader();
    let machine = data.load(&log(3, 5, 1)).expect("a database that fits");
    assert_eq!((machine.applied(), machine.query(b"")), (Index(3), Raw::encode(&1_u64).unwrap()));
    assert_eq!(machine.sessions().stored_answer(2, 1), Some((THIRD, Raw::encode(&1_u64).unwrap())));
    assert_eq!(machine.digest(), fixture.replica.summary().digest());
}

#[test]
fn a_database_that_does_not_match_the_log_is_rejected() {
    let (data, _) = committed_leader();
    let mismatch = |data: &Data, log| match data.load(&log) {
        Err(LoadError::Mismatch(mismatch)) => mismatch,
        other => panic!("{other:?}"),
    };
    assert_eq!(mismatch(&data, log(0, 2, 1)), Mismatch::Ahead(THIRD, Index(2)));
    assert_eq!(mismatch(&data, log(4, 5, 1)), Mismatch::Behind(THIRD, LogId::new(4, 1)));
    assert_eq!(mismatch(&data, log(0, 5, 2)), Mismatch::OtherHistory(THIRD));
    assert_eq!(mismatch(&Data::of_cluster(9), log(3, 5, 1)), Mismatch::Empty(THIRD));
    let other = Data { tally: data.tally.clone(), ..Data::of_cluster(8) };
    assert_eq!(mismatch(&other, log(0, 5, 1)), Mismatch::OtherCluster(9, 8));
    let attached = attach(&mut new_directory().1, &Hosted::on_disk(data.tally.clone()));
    assert!(matches!(attached, Err(LoadError::Mismatch(Mismatch::NewDirectory))), "{attached:?}");
    assert_eq!(data.tally.last_commit(), Some((THIRD, 1)), "nothing was changed");
}

#[test]
fn a_requested_snapshot_file_is_kept_for_a_minute() {
    let (data, mut fixture) = committed_leader();
    let origin = fixture.ask(Request::Snapshot);
    fixture.write_file(&data);
    assert!(matches!(fixture.answer(origin), Some(Answer::Snapshot { at: THIRD, bytes: 1.. })));
    fixture.pass(59_999);
    assert_eq!(fixture.discarded(), None);
    fixture.pass(1);
    assert_eq!(fixture.discarded(), Some(Index(3)));
    data.snapshots.discard(Index(2)).expect("a sound disk");
    assert_eq!(data.snapshots.list().expect("a list"), [THIRD], "a newer file stays");
    data.snapshots.discard(Index(3)).expect("a sound disk");
    assert_eq!(data.snapshots.list().expect("a list"), []);
}

#[test]
fn a_snapshot_file_and_the_following_log_are_kept_until_the_peer_installs_it() {
    let (data, mut fixture) = committed_leader();
    fixture.step(vec![call(|replica, now| replica.handle_compacted(now, THIRD))]);
    fixture.step(vec![call(|replica, _| assert!(!replica.prepare_snapshot_to_send()))]);
    fixture.write_file(&data);
    assert!(fixture.replica.prepare_snapshot_to_send());
    fixture.session();
    fixture.pass(1000);
    let compaction = fixture.find(|ready| ready.compaction).expect("a commit");
    assert_eq!((compaction.through, compaction.unneeded), (LogId::new(4, 1), THIRD));
    fixture.pass(1);
    assert_eq!(fixture.discarded(), None);
    let answer = SnapshotAnswer::Installed;
    fixture.step(vec![call(move |replica, now| {
        replica.end_transfer(now, N3, Some((THIRD, &answer)))
    })]);
    assert_eq!(fixture.discarded(), Some(Index(4)));
}

/// Returns a new member that has received a leader's snapshot. The reset of its log is not durable
/// yet.
fn receiver() -> (Data, Fixture) {
    let (sender, mut fixture) = leader();
    fixture.ask(Request::Snapshot);
    let info = fixture.write_file(&sender);
    let bytes = sender.snapshots.open(THIRD).and_then(|file| file.read_at(0, 1 << 20));
    let data = Data::of_cluster(9);
    let (mut fixture, mut worker) = (data.fixture(), SnapshotWorker::new(data.snapshots.clone()));
    let mut run = |job| worker.run(job).expect("a sound disk");
    run(SnapshotJob::Begin { transfer: 1, info, keeps_files: true });
    run(SnapshotJob::Add { offset: 0, bytes: bytes.expect("a file") });
    let came = run(SnapshotJob::Finish(Box::new(fixture.replica.summary().fresh())));
    let Some(SnapshotDone::Received(Ok(machine))) = came else { panic!("{came:?}") };
    assert_eq!(
        fixture.replica.idle_machine().expect("no job").query(b""),
        Raw::encode(&0_u64).unwrap(),
        "it is not accepted yet"
    );
    fixture.step(vec![call(|replica, now| replica.receive_snapshot(now, N2, Term(2), *machine))]);
    (data, fixture)
}

#[test]
fn a_received_snapshot_is_committed_to_the_database_only_after_the_log_is_reset() {
    let (data, mut fixture) = receiver();
    let origin = fixture.ask(read(Consistency::Local));
    assert_eq!((fixture.answer(origin), data.tally.last_commit()), (None, None));
    fixture.persisted();
    assert_eq!(data.tally.last_commit(), Some((THIRD, 1)));
    fixture.pass(0);
    assert_eq!((fixture.answer(origin), fixture.discarded()), (told(1, 3, true), Some(Index(3))));
}

#[test]
fn a_start_installs_a_snapshot_that_is_newer_than_the_database() {
    let (data, _) = receiver();
    let machine = data.load(&RecoveredLog { snapshot: Some(THIRD), ..log(3, 3, 1) });
    assert_eq!(machine.expect("a snapshot").applied(), Index(3));
    assert_eq!(data.tally.last_commit(), Some((THIRD, 1)));
}
