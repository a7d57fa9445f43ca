//! Tests snapshots in a replica: when they are written, which log entries may then be compacted,
//! and how a leader's snapshot is installed.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use raftwright_core::{Index, Input, LogId, NodeId, Term};
use raftwright_log::{Kind, ListedFile, RealDisk, SnapshotInfo, Snapshots, StateFiles, Writing};
use raftwright_protocol::stats::{Stats, complete_status};
use raftwright_protocol::wire::{LogDigest, SnapshotAnswer};
use raftwright_protocol::{Answer, Consistency, ProblemKind, Reason, Rejection, Request, fill};
use raftwright_replica::replica::{Compaction, InstalledSnapshot, Limits, Machine, SnapshotLimits};
use raftwright_replica::storage::file_repair::{RepairDone, RepairJob, RepairStep};
use raftwright_replica::storage::snapshots::SnapshotJob;
use raftwright_replica::{
    CommandFacts, DynStateMachine, Entry, Extensions, FileNeeds, FileStats, Hosted, Permissions,
    Raw, Snapshot, StateMachine, StoreHooks, decode_response,
};

use super::fixture::{
    Call, Fixture, N2, N3, call, initial_members, link, persisted, timer, told, write,
};

const NOOP: (Kind, &[u8]) = (Kind::NOOP, b"");
const PAGE: u64 = 4096;
const MIB: u64 = 1 << 20;

fn with(snapshots: SnapshotLimits) -> Fixture {
    Fixture::with(Limits { snapshots, ..Limits::default() }, Index(0))
}

/// Makes n1 a follower with the given number of durable entries of term 2, none of which is known
/// to be committed.
fn holding(mut fixture: Fixture, entries: u64) -> Fixture {
    fixture.follow(LogId::default(), &vec![NOOP; entries as usize], 0);
    fixture.persisted();
    fixture
}

/// Returns n1 as the leader of term 1. Its entries are all applied, durable, and acknowledged by
/// n2.
fn leading(entries: u64) -> Fixture {
    let mut fixture = Fixture::leading();
    grow(&mut fixture, entries);
    fixture
}

fn grow(fixture: &mut Fixture, entries: u64) {
    while fixture.replica.applied_index().0 < entries {
        fixture.session();
    }
}

impl Fixture {
    fn commit(&mut self, index: u64) {
        let last = self.replica.raft().last_log_id();
        self.follow(last, &[], index);
    }

    /// Commits the entries up to `index`, and reports one page of log usage for each entry. Returns
    /// the last entry of the snapshot that this triggers, if any.
    fn commit_pages(&mut self, index: u64, free_log_bytes: u64) -> Option<LogId> {
        self.commit(index);
        let begun = self.begun();
        let log_bytes = index * PAGE;
        self.step(vec![call(move |replica, now| {
            replica.set_log_space(now, free_log_bytes, log_bytes);
        })]);
        begun.or(self.begun())
    }

    fn written(&mut self, result: Result<u64, String>) {
        let info = |bytes| SnapshotInfo { id: NINTH, file_bytes: bytes, bytes, checksum: 0 };
        let result = result.map(info);
        self.step(vec![call(move |replica, now| replica.handle_snapshot_written(now, result))]);
    }

    /// Returns the last entry of the snapshot that the last step started, if any.
    fn begun(&self) -> Option<LogId> {
        self.find(|ready| ready.frozen.as_ref().map(|frozen| frozen.at()))
    }

    fn compaction(&self) -> Option<Compaction> {
        self.find(|ready| ready.compaction)
    }

    /// Returns the replica's response to the sender of a snapshot.
    fn verdict(&self) -> Option<SnapshotAnswer> {
        self.find(|ready| ready.snapshot_answer.clone())
    }

    fn pruned(&self) -> Option<LogId> {
        self.find(|ready| ready.pruned)
    }

    fn installed(&self) -> Option<(LogId, u64)> {
        self.find(|ready| ready.installed.map(|InstalledSnapshot { at, skipped }| (at, skipped)))
    }

    fn sends_one_to(&self, peer: NodeId) -> bool {
        let mut receivers = self.results.iter().flat_map(|ready| &ready.snapshot_receivers);
        receivers.any(|(to, _)| *to == peer)
    }

    fn link(&mut self, peer: NodeId, up: bool) {
        self.step(vec![link(peer, up)]);
    }

    /// Requests and writes a snapshot, and returns its last entry.
    fn snapshot(&mut self) -> LogId {
        self.ask(Request::Snapshot);
        let at = self.begun().expect("a snapshot that was requested");
        self.written(Ok(9));
        at
    }

    fn newest(&self) -> LogId {
        self.replica.status().snapshots.newest
    }
}

/// Returns a state machine that was restored from a snapshot of nine entries of term 2. One of the
/// entries is a command.
fn machine() -> Machine {
    let mut command = [1u64; 5].map(u64::to_le_bytes).concat();
    command.push(b'a');
    let mut entries = vec![NOOP; 9];
    entries[..2].copy_from_slice(&[(Kind::SESSION, &[0]), (Kind::COMMAND, &command)]);
    let mut fixture = Fixture::new();
    fixture.follow(LogId::default(), &entries, 9);
    fixture.persisted();
    let machine = restored_copy(fixture);
    assert_eq!(machine.restored_snapshot().map(|base| base.at), Some(NINTH));
    machine
}

/// Takes a snapshot of the replica, and returns a state machine that was restored from it.
fn restored_copy(mut fixture: Fixture) -> Machine {
    fixture.ask(Request::Snapshot);
    let (at, own, state) = fixture
        .find(|ready| {
            let frozen = ready.frozen.as_ref()?;
            let mut state = Vec::new();
            frozen.state().write(&mut state).expect("a vector takes all");
            Some((frozen.at(), frozen.own(), state))
        })
        .expect("a snapshot that was requested");
    let mut machine = fixture.replica.summary().fresh();
    machine.restore(at, &own, &mut &state[..], Vec::new()).expect("a valid snapshot");
    machine
}

const NINTH: LogId = LogId { index: Index(9), term: Term(2) };

pub(super) fn came(from: NodeId, term: u64) -> Call {
    let machine = machine();
    call(move |replica, now| replica.receive_snapshot(now, from, Term(term), machine))
}

// ---- written by this member -------------------------------------------------------------------

#[test]
fn a_snapshot_is_due_after_a_number_of_entries_or_bytes() {
    let entries = fill!(SnapshotLimits { entries: 3 });
    let bytes = fill!(SnapshotLimits { bytes: 3 * PAGE });
    for limits in [entries, bytes] {
        let mut fixture = holding(with(limits), 6);
        for index in 1..=2 {
            assert_eq!(fixture.commit_pages(index, u64::MAX), None, "{limits:?}");
        }
        assert_eq!(fixture.commit_pages(3, u64::MAX), Some(LogId::new(3, 2)), "{limits:?}");
        assert_eq!(
            fixture.commit_pages(5, u64::MAX),
            None,
            "another snapshot is being written: {limits:?}"
        );
        fixture.written(Ok(9));
        assert_eq!(fixture.newest(), LogId::new(3, 2));
        assert_eq!(fixture.begun(), None, "only two more entries: {limits:?}");
        assert_eq!(fixture.commit_pages(6, u64::MAX), Some(LogId::new(6, 2)), "{limits:?}");
    }
}

/// The next snapshot is due when the log has grown by four times the size of the last snapshot, or
/// by four times the configured limit if that is less.
#[test]
fn large_snapshots_are_written_less_often() {
    let bytes = 2 * PAGE;
    for (last, entries) in [(PAGE / 4, 2), (PAGE, 4), (100 * PAGE, 8)] {
        let mut fixture = holding(with(fill!(SnapshotLimits { bytes })), 12);
        assert_eq!(fixture.commit_pages(2, u64::MAX), Some(LogId::new(2, 2)));
        fixture.written(Ok(last));
        assert_eq!(fixture.commit_pages(2 + entries - 1, u64::MAX), None, "after {last} bytes");
        assert_eq!(
            fixture.commit_pages(2 + entries, u64::MAX),
            Some(LogId::new(2 + entries, 2)),
            "after {last} bytes"
        );
    }
}

/// A snapshot allows log compaction, but needs disk space itself, so it must be written before the
/// disk is full.
#[test]
fn a_snapshot_is_written_before_the_disk_is_full() {
    let bytes = 64 * PAGE;
    let mut fixture = holding(with(fill!(SnapshotLimits { bytes })), 30);
    assert_eq!(fixture.commit_pages(20, 21 * PAGE), None);
    assert_eq!(fixture.commit_pages(21, 21 * PAGE), Some(LogId::new(21, 2)));
    fixture.written(Ok(2 * PAGE));
    // The threshold accounts for the size of the snapshot itself.
    assert_eq!(fixture.commit_pages(25, 7 * PAGE), None);
    assert_eq!(fixture.commit_pages(26, 7 * PAGE), Some(LogId::new(26, 2)));
    fixture.written(Ok(2 * PAGE));
    // Even on a full disk, writing a snapshot after every entry would not help.
    assert_eq!(fixture.commit_pages(29, 0), None);
    assert_eq!(fixture.commit_pages(30, 0), Some(LogId::new(30, 2)));
}

#[test]
fn only_one_snapshot_is_written_at_a_time() {
    let mut fixture = holding(with(fill!(SnapshotLimits { entries: 1 })), 2);
    fixture.commit(1);
    fixture.step(vec![]);
    assert_eq!(fixture.begun(), Some(LogId::new(1, 2)));
    fixture.commit(2);
    assert_eq!(fixture.begun(), None);
    fixture.written(Ok(9));
    assert_eq!(fixture.begun(), Some(LogId::new(2, 2)));
}

#[test]
fn a_requested_snapshot_is_answered_when_it_is_durable() {
    let mut fixture = holding(Fixture::new(), 2);
    fixture.commit(2);
    let first = fixture.ask(Request::Snapshot);
    let at = LogId::new(2, 2);
    assert_eq!((fixture.begun(), fixture.answer(first)), (Some(at), None));
    let second = fixture.ask(Request::Snapshot);
    assert_eq!((fixture.begun(), fixture.answer(second)), (None, None));
    fixture.written(Ok(9));
    assert_eq!(fixture.answer(first), Some(Answer::Snapshot { at, bytes: 9 }));
    // This snapshot was captured after the second request arrived, so it satisfies that request
    // too.
    assert_eq!(fixture.answer(second), Some(Answer::Snapshot { at, bytes: 0 }));
    assert_eq!(fixture.begun(), None);
}

/// The other members may form a majority and commit entries that are not yet on the leader's disk.
/// A snapshot must not cover those entries, because a power failure would remove them from the
/// leader's log.
#[test]
fn a_snapshot_waits_until_its_entries_are_durable() {
    let mut fixture = with(fill!(SnapshotLimits { entries: 2 }));
    fixture.lead();
    for index in 2..=3 {
        fixture.ask(Request::Register { one_shot: false });
        for peer in [N2, N3] {
            fixture.matched(peer, index);
        }
        assert_eq!(fixture.begun(), None, "entry {index} is not durable here");
        assert_eq!(
            fixture.replica.applied_index(),
            Index(2),
            "no further entry is applied meanwhile"
        );
    }
    assert!(
        fixture.replica.is_behind() && !fixture.replica.has_backlog(),
        "the replica waits for its disk"
    );
    fixture.persisted();
    assert_eq!(fixture.begun(), Some(LogId::new(2, 1)));
}

#[test]
fn a_failed_snapshot_is_tried_again_later() {
    let mut fixture = holding(Fixture::new(), 4);
    fixture.commit(2);
    let origin = fixture.ask(Request::Snapshot);
    fixture.written(Err("no room".into()));
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::DiskFull));
    assert_eq!((fixture.compaction(), fixture.newest()), (None, LogId::default()));
    fixture.now += 9_999;
    fixture.commit(3);
    assert_eq!(fixture.begun(), None, "too early");
    fixture.now += 1;
    fixture.commit(4);
    assert_eq!(
        fixture.begun(),
        Some(LogId::new(3, 2)),
        "the snapshot is tried again without a request"
    );
}

// ---- compaction of the log --------------------------------------------------------------------

/// A state machine that reports the length of its last command as its need for space in MiB and as
/// its backpressure. It also records the prefetched commands, and wants a checkpoint after an empty
/// command.
#[derive(Default)]
struct InFiles(u64, Mutex<Vec<Bytes>>, bool);

impl StateMachine for InFiles {
    const NAME: &str = "in-files";
    const EXTENSIONS: Extensions<Self> = Extensions::NONE.with_store_hooks();
    type Codec = Raw;
    type Command = Bytes;
    type Response = Bytes;

    fn apply(&mut self, entry: Entry) -> io::Result<Bytes> {
        assert!(self.1.lock().unwrap().contains(&entry.command), "every command is prefetched");
        self.0 = entry.command.len() as u64;
        self.2 = entry.command.is_empty();
        Ok(Bytes::new())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

impl StoreHooks for InFiles {
    const HAS_FILES: bool = true;

    fn checkpoint(&mut self) -> io::Result<Box<dyn Snapshot>> {
        self.2 = false;
        self.snapshot()
    }

    fn restore_checkpoint(&mut self, _: &mut dyn io::Read, _: Vec<ListedFile>) -> io::Result<()> {
        Ok(())
    }

    fn file_needs(&self) -> FileNeeds {
        FileNeeds {
            reserved_bytes: self.0 * MIB,
            reclaimable_bytes: if self.0 == "copy".len() as u64 { 4 * MIB } else { 0 },
            wants_checkpoint: self.2,
            ..FileNeeds::default()
        }
    }

    fn file_stats(&self) -> FileStats {
        FileStats {
            backpressure_percent: 100 * self.0,
            debt_bytes: self.0 << 20,
            ..FileStats::default()
        }
    }

    fn prefetch(&self, command: &Bytes) {
        self.1.lock().unwrap().push(command.clone());
    }

    fn inspect(command: &Bytes, _: Option<&Permissions>) -> CommandFacts {
        CommandFacts { adds_data: command == "copy", ..CommandFacts::default() }
    }

    fn admit(&self, command: &Bytes, _: u64) -> Result<u64, raftwright_replica::NotAdmitted> {
        Ok(if command == "copy" { 10 * MIB } else { 0 })
    }
}

/// A leader whose state is kept in files.
struct FileLeader {
    fixture: Fixture,
    session: u64,
    sequence: u64,
}

impl FileLeader {
    fn new() -> Self {
        Self::with(None)
    }

    fn with(files: Option<StateFiles>) -> Self {
        let state = Box::new(Hosted::new(InFiles::default));
        let mut machine = Machine::new(state, Index(0), initial_members());
        if let Some(files) = files {
            machine.set_files(files);
        }
        let mut fixture = Fixture::of(machine, Limits::default());
        fixture.lead();
        let session = fixture.session();
        Self { fixture, session, sequence: 0 }
    }

    /// Applies a command. Returns `true` if a checkpoint has started.
    fn apply(&mut self, command: &'static [u8]) -> bool {
        self.sequence += 1;
        let (sequence, fixture) = (self.sequence, &mut self.fixture);
        fixture.ask(write(self.session, sequence, command));
        fixture.persisted();
        fixture.matched(N2, fixture.replica.raft().last_log_id().index.0);
        let has_begun = fixture.begun().is_some();
        has_begun || self.wait(0)
    }

    /// Advances the clock. Returns `true` if a checkpoint has started.
    fn wait(&mut self, ms: u64) -> bool {
        self.fixture.now += ms;
        self.fixture.step(Vec::new());
        self.fixture.begun().is_some()
    }

    /// Reports the free space and the log's size. Returns `true` if a checkpoint has started.
    fn set_space(&mut self, free: u64, log: u64) -> bool {
        self.fixture.step(vec![call(move |replica, now| replica.set_log_space(now, free, log))]);
        self.fixture.begun().is_some()
    }

    /// Takes a checkpoint whose files have `bytes`, and returns the compaction that follows.
    fn checkpoint(&mut self, bytes: u64) -> Compaction {
        self.apply(b"data");
        self.fixture.ask(Request::Snapshot);
        let info = SnapshotInfo { id: NINTH, file_bytes: 9, bytes, checksum: 0 };
        let written = call(move |replica, now| replica.handle_snapshot_written(now, Ok(info)));
        self.fixture.step(vec![written]);
        self.fixture.compaction().expect("a compaction of the log")
    }
}

#[test]
fn a_write_waits_for_pending_writes_and_for_reclaimed_space_before_it_is_rejected() {
    let FileLeader { mut fixture, session, .. } = FileLeader::new();
    let mut sequence = 0;
    let mut copy = |fixture: &mut Fixture, free: u64| {
        fixture.step(vec![call(move |replica, now| replica.set_log_space(now, free * MIB, 0))]);
        sequence += 1;
        let origin = fixture.ask(write(session, sequence, b"copy"));
        fixture.answer(origin).map(|_| fixture.rejection(origin).reason)
    };
    assert_eq!([copy(&mut fixture, 30), copy(&mut fixture, 30)], [None, None]);
    assert!(matches!(copy(&mut fixture, 30), Some(Reason::Busy { .. })));
    fixture.persisted();
    fixture.matched(N2, fixture.replica.raft().last_log_id().index.0);

    // The write needs 3 MiB for the log and 10 MiB for the files. The reserve is 6.5 MiB, and 4 MiB
    // are being reclaimed.
    assert_eq!(copy(&mut fixture, 15), Some(Reason::DiskFull));
    for free in [16, 23] {
        assert!(matches!(copy(&mut fixture, free), Some(Reason::Busy { .. })));
    }
    fixture.step(vec![call(|replica, now| replica.handle_files_maintained(now, true))]);
    assert_eq!(copy(&mut fixture, 19), Some(Reason::DiskFull));
    assert_eq!(copy(&mut fixture, 20), None);
}

/// Returns a leader that has begun its first attempt to repair a corrupt file, and has applied an
/// entry since its checkpoint.
fn repairing_leader() -> FileLeader {
    let dir = tempfile::tempdir().unwrap();
    let files = Snapshots::new(Arc::new(RealDisk::open(dir.path()).unwrap()), 1).state_files();
    let file = files.create(Writing::Cached).unwrap().finish().unwrap();
    let mut leader = FileLeader::with(Some(files));
    leader.checkpoint(0);
    assert!(file.report_corruption(0, "a flipped bit").to_string().contains("a flipped bit"));
    assert!(!leader.apply(b"data"));
    leader
}

/// A checkpoint would delete the log that the repaired state has to replay.
#[test]
fn no_checkpoint_is_taken_during_a_repair() {
    let mut leader = repairing_leader();
    leader.fixture.ask(Request::Snapshot);
    assert!(leader.fixture.begun().is_none() && !leader.wait(0));
}

/// The peers may have dropped the corrupt record, which a newer checkpoint does not need.
#[test]
fn a_checkpoint_follows_a_failed_repair() {
    let mut leader = repairing_leader();
    let failed = RepairDone::Step(1, RepairStep::Failed("no peer has a copy".into()));
    leader.fixture.step(vec![call(move |replica, now| replica.handle_repair_done(now, failed))]);
    assert!(leader.wait(1000) || leader.wait(0));
}

/// Returns a call that delivers `machine` as the state that the first attempt to repair has loaded.
fn loaded(machine: Machine) -> Call {
    let done = RepairDone::Step(1, RepairStep::Loaded(Box::new(machine), None));
    call(move |replica, now| replica.handle_repair_done(now, done))
}

/// The leader applies no entries until the repaired state has caught up.
#[test]
fn a_leader_hands_over_if_a_repair_replays_the_log_for_an_election_timeout() {
    let mut at_checkpoint = FileLeader::new();
    at_checkpoint.apply(b"data");
    let mut fixture = repairing_leader().fixture;
    fixture.step(vec![loaded(restored_copy(at_checkpoint.fixture))]);
    for (ms, successor) in [(500, None), (499, None), (1, Some(N2))] {
        fixture.now += ms;
        fixture.matched(N2, fixture.replica.raft().last_log_id().index.0);
        assert_eq!(fixture.replica.raft().handing_over(), successor, "after {ms} ms more");
    }
}

/// The entries between the loaded state and the newer checkpoint may have been compacted.
#[test]
fn a_repair_is_canceled_if_its_state_is_older_than_the_newest_checkpoint() {
    let older = restored_copy(FileLeader::new().fixture);
    let mut fixture = repairing_leader().fixture;
    assert!(older.applied() < fixture.newest().index);
    fixture.step(vec![loaded(older)]);
    let jobs = fixture.results.iter().flat_map(|ready| &ready.file_jobs);
    let repairs = Vec::from_iter(jobs.filter(|job| matches!(job, SnapshotJob::Repair(_))));
    assert!(matches!(repairs[..], [SnapshotJob::Repair(RepairJob::Cancel)]), "{repairs:?}");
}

#[test]
fn a_follower_drops_entries_that_add_data_only_while_it_reclaims_the_space_for_them() {
    let machine =
        Machine::new(Box::new(Hosted::new(InFiles::default)), Index(0), initial_members());
    let mut fixture = Fixture::of(machine, Limits::default());
    fixture.step(vec![call(|replica, now| replica.set_log_space(now, 3 * MIB, 0))]);
    let mut accepts = |command: &[u8]| {
        let last = fixture.replica.raft().last_log_id();
        let payload = [&[0; 40][..], command].concat();
        fixture.follow(last, &[(Kind::COMMAND, &payload)], last.index.0 + 1);
        fixture.persisted();
        fixture.replica.raft().last_log_id() != last
    };
    assert!(accepts(b"copy") && !accepts(b"copy"));
    assert!(accepts(b"a deletion") && accepts(b"copy"));
}

#[test]
fn log_retention_is_proportional_to_the_state_size_unless_a_member_is_down() {
    let mut leader = FileLeader::new();
    for (files, keep, spare) in [(4096, 64, 256), (200, 25, 50), (0, 8, 16)] {
        let Compaction { keep_bytes, spare_bytes, .. } = leader.checkpoint(files * MIB);
        assert_eq!((keep_bytes, spare_bytes), (keep * MIB, spare * MIB), "{files} MiB of files");
    }
    leader.fixture.link(N3, false);
    assert_eq!(leader.checkpoint(0).keep_bytes, 64 * MIB);
}

#[test]
fn retained_log_entries_are_dropped_before_free_space_reaches_the_reserve() {
    let mut leader = FileLeader::new();
    leader.set_space(1000 * MIB, 10 * MIB);
    let through = leader.checkpoint(0).through;
    // The files reserve 4 MiB, or 6.5 MiB with the spare segments. Writes need 3 MiB more.
    leader.set_space(18 * MIB, 10 * MIB);
    assert_eq!(leader.fixture.compaction(), None);
    leader.set_space(16 * MIB, 10 * MIB);
    let done = leader.fixture.compaction().expect("a compaction of the log");
    assert_eq!((done.through, done.keep_bytes, done.spare_bytes), (through, 0, 0));
    assert!(done.log_bytes_max < 10 * MIB, "entries are kept for n3: {done:?}");
    leader.set_space(15 * MIB, 10 * MIB);
    assert_eq!(leader.fixture.compaction(), None, "there is nothing more to give up");
}

#[test]
fn the_log_size_that_triggers_a_checkpoint_is_randomized() {
    let mut leader = FileLeader::new();
    let mut sizes = BTreeSet::new();
    for _ in 0..20 {
        leader.set_space(u64::MAX, 0);
        leader.apply(b"data");
        let size = (1..=16).find(|size| leader.set_space(u64::MAX, size * MIB));
        sizes.insert(size.expect("a checkpoint within the limit"));
        leader.fixture.written(Ok(9));
    }
    assert!(sizes.len() >= 3 && sizes.first() >= Some(&12), "{sizes:?}");
}

#[test]
fn a_requested_checkpoint_is_delayed_by_a_random_number_of_entries() {
    let mut leader = FileLeader::new();
    let mut delays = BTreeSet::new();
    for _ in 0..10 {
        leader.checkpoint(0);
        assert!(!(0..19).any(|_| leader.apply(b"data")));
        delays.insert((0..=10).find(|_| leader.apply(b"")).expect("at most half as many entries"));
        leader.fixture.written(Ok(9));
    }
    assert!(delays.len() >= 3, "{delays:?}");
}

#[test]
fn a_requested_checkpoint_is_taken_after_a_timeout_if_no_entries_arrive() {
    let mut leader = FileLeader::new();
    assert!(!(0..100).any(|_| leader.apply(b"data")));
    assert!(!leader.apply(b""));
    assert!(leader.wait(2000));
}

#[test]
fn only_strong_and_lasting_backpressure_is_a_problem() {
    static COMMAND: [u8; 100] = [0; 100];
    let state = Box::new(Hosted::new(InFiles::default));
    let machine = Machine::new(state, Index(0), initial_members());
    let mut fixture = Fixture::of(machine, Limits::default());
    fixture.lead();
    let session = fixture.session();
    let mut sequence = 0;
    // Returns the problem after the backpressure has been `factor` times 100% for `seconds`.
    let mut problem_after = |factor: usize, seconds: u64| {
        sequence += 1;
        fixture.ask(write(session, sequence, &COMMAND[..factor]));
        fixture.persisted();
        let last = fixture.replica.raft().last_log_id().index.0;
        fixture.matched(N2, last);
        for _ in 0..seconds * 100 {
            fixture.now += 10;
            fixture.matched(N2, last);
        }
        let mut status = fixture.replica.status();
        complete_status(&mut status, Stats::default(), 1000);
        status.stats.problem(ProblemKind::Backpressure).map(ToString::to_string)
    };
    for (factor, seconds) in [(9, 70), (100, 50), (4, 1), (16, 50)] {
        assert_eq!(problem_after(factor, seconds), None, "{factor} for {seconds} s");
    }
    let problem = problem_after(9, 20).expect("a problem");
    assert!(problem.ends_with("LSM compaction and value-log GC are 9 MiB behind"), "{problem}");
    assert_eq!(problem_after(0, 1), None);
}

#[test]
fn a_query_fails_with_advice_if_queries_are_not_turned_on() {
    let answer = Hosted::new(InFiles::default).begin_query(b"how many?").finish();
    let error = decode_response::<Raw, Bytes>(&answer).expect_err("no answer");
    assert!(error.to_string().contains("add `with_queries()` to its `EXTENSIONS`"), "{error}");
}

#[test]
fn files_are_scrubbed_even_if_they_reserve_no_space() {
    let is_scrubbed = |state: Hosted<InFiles>| {
        let machine = Machine::new(Box::new(state), Index(0), initial_members());
        let mut fixture = Fixture::of(machine, Limits::default());
        fixture.now = 10_000;
        fixture.step(vec![timer()]);
        let mut jobs = fixture.results.iter().flat_map(|ready| &ready.file_jobs);
        jobs.any(|job| matches!(job, SnapshotJob::Scrub))
    };
    assert!(is_scrubbed(Hosted::new(InFiles::default)));
    assert!(!is_scrubbed(Hosted::without_files(InFiles::default)));
}

#[test]
fn entries_that_a_peer_still_needs_are_not_compacted() {
    let mut fixture = Fixture::leading();
    fixture.matched(N3, 1);
    let full = Input::Writable { peer: N3, writable: false };
    fixture.step(vec![call(|replica, now| replica.handle_input(now, full))]);
    grow(&mut fixture, 5);
    let through = fixture.snapshot();
    assert_eq!(through, LogId::new(5, 1));
    let SnapshotLimits { keep_bytes, log_bytes_max, bytes, .. } = SnapshotLimits::default();
    let unneeded = LogId::new(1, 1);
    let expected = Compaction { through, unneeded, keep_bytes, log_bytes_max, spare_bytes: bytes };
    assert_eq!(fixture.compaction(), Some(expected));
    // A disconnected member does not hold back compaction, because it can receive a snapshot later.
    fixture.link(N3, false);
    grow(&mut fixture, 6);
    let through = fixture.snapshot();
    assert_eq!(
        fixture.compaction().map(|done| (done.through, done.unneeded)),
        Some((through, through))
    );
}

#[test]
fn an_erasure_keeps_the_entries_that_a_connected_peer_has_not_acknowledged() {
    let mut fixture = Fixture::leading();
    fixture.matched(N3, 1);
    grow(&mut fixture, 5);
    let end = fixture.snapshot();
    let release = |fixture: &mut Fixture, is_needed: bool| {
        fixture.step(vec![call(move |replica, now| {
            assert_eq!(replica.release_log_through(now, end.index), is_needed);
        })]);
        fixture.compaction().map(|it| (it.through, it.unneeded, it.keep_bytes))
    };
    assert_eq!(release(&mut fixture, true), Some((LogId::new(1, 1), LogId::new(1, 1), 0)));
    fixture.matched(N3, 5);
    assert_eq!(release(&mut fixture, false), Some((end, end, 0)));
}

/// Returns a call that delivers n3's response to the snapshot that ends at `through`.
fn answered(through: LogId, answer: SnapshotAnswer) -> Call {
    call(move |replica, now| replica.end_transfer(now, N3, Some((through, &answer))))
}

/// Returns a leader whose log is compacted through entry 5, and which is sending the snapshot at
/// that entry to n3.
fn sending() -> Fixture {
    let mut fixture = leading(5);
    fixture.link(N3, false);
    let through = fixture.snapshot();
    fixture.step(vec![call(move |replica, now| replica.handle_compacted(now, through))]);
    assert_eq!(fixture.replica.raft().log_start(), through);
    fixture.link(N3, true);
    assert!(fixture.sends_one_to(N3));
    fixture
}

#[test]
fn entries_after_a_snapshot_in_transfer_are_not_compacted() {
    let at = LogId::new(5, 1);
    for (end, unneeded) in [
        (None, at),
        // After installing the snapshot, n3 receives entries again.
        (Some(answered(at, SnapshotAnswer::Installed)), LogId::new(7, 1)),
        (Some(call(|replica, now| replica.end_transfer(now, N3, None))), at),
    ] {
        let mut fixture = sending();
        grow(&mut fixture, 7);
        fixture.step(end.into_iter().collect());
        fixture.snapshot();
        let done = fixture.compaction().expect("a compaction of the log");
        assert_eq!((done.through, done.unneeded), (LogId::new(7, 1), unneeded));
    }
}

#[test]
fn a_snapshot_that_a_peer_cannot_use_is_written_again_once() {
    let through = LogId::new(5, 1);
    let reject = |fixture: &mut Fixture, answer| {
        fixture.step(vec![answered(through, answer)]);
        fixture.begun()
    };
    let useless = || SnapshotAnswer::Useless("it is damaged".into());
    let mut fixture = sending();
    assert_eq!(reject(&mut fixture, SnapshotAnswer::NoRoom("no room".into())), None);
    assert_eq!(reject(&mut fixture, useless()), Some(through));
    fixture.written(Ok(9));
    assert_eq!(reject(&mut fixture, useless()), None, "a second failure has another cause");
}

/// If the newest snapshot is corrupt at startup, the member loads an older one. It may still offer
/// the corrupt snapshot to a peer, because both ends of the file are valid.
#[test]
fn a_snapshot_that_was_corrupt_at_the_start_is_written_again() {
    let mut fixture = sending();
    let answer = SnapshotAnswer::Useless("it is damaged".into());
    let through = LogId::new(9, 1);
    fixture.step(vec![answered(through, answer)]);
    assert_eq!(fixture.begun(), Some(LogId::new(5, 1)));
}

// ---- received from a leader -------------------------------------------------------------------

#[test]
fn a_received_snapshot_replaces_state_and_log() {
    let mut fixture = Fixture::new();
    fixture.follow(LogId::default(), &[NOOP], 0);
    let earlier = fixture.writes.last().expect("a write of an entry").0;
    fixture.step(vec![came(N2, 2)]);
    let (reset, write) = fixture.writes.last().expect("the write that resets the log").clone();
    assert_eq!((write.reset, write.truncate_from, write.count), (Some(NINTH), None, 0));
    assert_eq!(fixture.installed(), Some((NINTH, 9)));
    assert_eq!((fixture.replica.applied_index(), fixture.newest()), (Index(9), NINTH));
    assert_eq!(fixture.shown(), 0);
    // Until the log reset is durable, nothing is acknowledged and no older snapshot is removed
    // (rule R9 in `docs/learn/paper-to-code.md`).
    assert_eq!((fixture.verdict(), fixture.pruned()), (None, None));
    fixture.step(vec![persisted(earlier)]);
    assert_eq!((fixture.verdict(), fixture.pruned()), (None, None));
    fixture.step(vec![persisted(reset)]);
    assert_eq!(fixture.verdict(), Some(SnapshotAnswer::Installed));
    assert_eq!(fixture.pruned(), Some(NINTH));
    // The log and the state continue after the snapshot.
    fixture.follow(NINTH, &[NOOP], 10);
    fixture.persisted();
    let consistency = Consistency::Local;
    let query = Bytes::new();
    let origin = fixture.ask(Request::Read { query, consistency, wait: None });
    assert_eq!(fixture.answer(origin), told(1, 10, true));
}

#[test]
fn matching_entries_after_a_received_snapshot_are_kept() {
    let mut fixture = holding(Fixture::new(), 12);
    let writes = fixture.writes.len();
    fixture.step(vec![came(N2, 2)]);
    assert_eq!(fixture.installed(), Some((NINTH, 9)));
    assert_eq!(fixture.verdict(), Some(SnapshotAnswer::Installed), "the whole log is durable");
    assert_eq!(fixture.pruned(), Some(NINTH));
    assert!(fixture.writes[writes..].iter().all(|(_, write)| write.reset.is_none()));
    assert_eq!(fixture.replica.raft().last_log_id(), LogId::new(12, 2));
    fixture.commit(12);
    assert_eq!(fixture.replica.applied_index(), Index(12));
}

#[test]
fn a_snapshot_that_is_rejected_changes_nothing() {
    let mut ahead = holding(Fixture::new(), 12);
    ahead.commit(10);
    let mut later = holding(Fixture::new(), 1);
    later.hear_next_leader();
    let followed = holding(Fixture::new(), 1);
    let useless = SnapshotAnswer::Useless("no correct leader could have sent it".into());
    for (mut fixture, from, answer) in [
        (ahead, N2, SnapshotAnswer::NotNewer { commit_index: Index(10) }),
        (later, N2, SnapshotAnswer::StaleTerm { term: Term(3) }),
        (followed, N3, useless),
    ] {
        let (applied, last) =
            (fixture.replica.applied_index(), fixture.replica.raft().last_log_id());
        fixture.step(vec![came(from, 2)]);
        assert_eq!(fixture.verdict(), Some(answer));
        assert_eq!((fixture.installed(), fixture.pruned()), (None, None));
        assert_eq!(fixture.replica.applied_index(), applied);
        assert_eq!(fixture.replica.raft().last_log_id(), last);
    }
}

fn lose_files() -> Call {
    call(|replica, now| replica.lose_files(now, "wal was deleted".into()))
}

#[test]
fn a_member_that_has_halted_and_diverged_does_not_rescue_its_state() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    fixture.ask(write(session, 1, b"panic"));
    fixture.persisted();
    fixture.matched(N3, 3);
    assert!(fixture.find(|ready| ready.halt.clone()).is_some());
    let own = fixture.replica.digest().expect("a halted member still votes");
    let other = LogDigest { value: !own.value, ..own };
    fixture.step(vec![call(move |replica, now| replica.receive_digest(now, Term(2), other))]);
    fixture.step(vec![lose_files()]);
    assert_eq!(fixture.replica.status().diverged_at, Some(own.through));

    let origin = fixture.ask(Request::Snapshot);
    let why = "snapshot failed: the member has no consistent state";
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::Invalid(why.into())));
}

#[test]
fn a_write_that_waits_for_a_job_is_rejected_when_the_files_are_lost() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    fixture.ask(write(session, 1, b"a"));
    fixture.persisted();
    fixture.is_slow = true;
    fixture.matched(N3, 3);
    let waiting = fixture.ask(write(session, 2, b"b"));
    fixture.step(vec![lose_files()]);
    assert_eq!(fixture.rejection(waiting), Rejection::not_applied(Reason::FilesLost));
}

#[test]
fn a_member_that_has_lost_files_rejects_a_snapshot_for_that_reason() {
    let mut fixture = Fixture::new();
    let arrival = call(|replica, now| replica.receive_snapshot(now, N2, Term(2), machine()));
    fixture.step(vec![lose_files(), arrival]);
    let why = "files of its data directory are gone".into();
    assert_eq!(fixture.verdict(), Some(SnapshotAnswer::Useless(why)));
}
