//! Tests what happens when a snapshot file cannot be read.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, LogId, NodeId, Term};
use raftwright_log::{
    DataDir, InitialMember, Kind, LockHolder, Log, MemberIdentity, NodeState, Options, RealDisk,
    SnapshotError, Write, encode_entry,
};
use raftwright_replica::Hosted;
use raftwright_replica::replica::{Machine, initial_membership};
use raftwright_replica::storage::database::{LoadError, load_state};
use raftwright_replica::storage::snapshots::{SnapshotDone, SnapshotJob, SnapshotWorker, write};

use crate::Echo;

const OLDER: LogId = LogId { term: Term(1), index: Index(1) };
const NEWEST: LogId = LogId { term: Term(1), index: Index(2) };

/// Returns a restarted member whose log has two entries, with a snapshot after each.
fn two(path: &Path) -> (DataDir, Log, Machine) {
    let disk = Arc::new(RealDisk::open(path).expect("a disk"));
    let holder = LockHolder { pid: 1, address: ":1".into() };
    let mut dir = DataDir::open(disk, holder).expect("a directory");
    let incarnation = dir.identity().incarnation();
    let initial_members = vec![InitialMember { address: ":1".into(), incarnation }];
    let me = MemberIdentity {
        incarnation,
        cluster: 9,
        id: NodeId(1),
        address: ":1".into(),
        initial_members,
        lineage: Default::default(),
    };
    let machine = Machine::new(Box::new(Hosted::new(|| Echo)), Index(0), initial_membership(&me));
    dir.set_identity(NodeState::Member(me.clone())).expect("a member");
    let mut log = dir.open_log(Options::default()).expect("a log");
    for id in [OLDER, NEWEST] {
        let entries = vec![encode_entry(id.index, id.term, Kind::NOOP, &[])];
        let write_one = Write { first: id.index, entries, count: 1, ..Write::default() };
        log.writer.write(&[write_one]).expect("written");
        let frozen = machine
            .freeze_for_new_cluster(id, initial_membership(&me), Default::default())
            .expect("a copy");
        write(&log.snapshots, &frozen).expect("written");
    }
    drop(log);
    let log = dir.open_log(Options::default()).expect("a log");
    (dir, log, machine)
}

/// Makes a snapshot file unreadable.
fn lose(path: &Path, id: LogId) {
    let file = path.join(format!("snap/{}-{}", id.index.0, id.term.0));
    fs::remove_file(&file).expect("a snapshot file");
    fs::create_dir(&file).expect("a directory");
}

#[test]
fn a_start_skips_an_unreadable_snapshot() {
    let temp = tempfile::tempdir().expect("a directory");
    let (_dir, mut log, machine) = two(temp.path());
    let begins = |log: &mut Log| {
        let mut machine = machine.fresh();
        let notices = load_state(log, &mut machine)?;
        Ok::<_, LoadError>((machine.applied(), notices.len()))
    };
    assert_eq!(begins(&mut log).expect("the newest snapshot is used"), (Index(2), 0));
    lose(temp.path(), NEWEST);
    assert_eq!(begins(&mut log).expect("the older snapshot is used"), (Index(1), 1));
    fs::write(temp.path().join("snap/1-1"), b"damaged").expect("written");
    assert_eq!(begins(&mut log).expect("the whole log is used"), (Index(0), 2));
    // A compacted log needs a snapshot. Startup fails with an I/O error, because a later attempt
    // may be able to read one.
    log.recovered.start = OLDER;
    let error = begins(&mut log).expect_err("no snapshot is left");
    assert!(matches!(error, LoadError::Snapshot(SnapshotError::Io { .. })), "{error}");
}

/// The error is not fatal. The log and the in-memory state are intact, so the member can write a
/// new snapshot.
#[test]
fn an_unreadable_snapshot_that_should_be_sent_is_only_reported() {
    let temp = tempfile::tempdir().expect("a directory");
    let (_dir, log, _) = two(temp.path());
    let mut worker = SnapshotWorker::new(log.snapshots);
    let peer = NodeId(2);
    let open =
        |worker: &mut SnapshotWorker| match worker.run(SnapshotJob::Open { peer, transfer: 1 }) {
            Ok(Some(SnapshotDone::Opened { info, .. })) => info.map(|info| info.id),
            other => panic!("{other:?}"),
        };
    assert_eq!(open(&mut worker), Some(NEWEST));
    // The transfer keeps the file open, so empty the file before replacing it.
    fs::write(temp.path().join("snap/2-1"), b"").expect("emptied");
    lose(temp.path(), NEWEST);
    let read = worker.run(SnapshotJob::Read { peer, offset: 0 });
    let Ok(Some(SnapshotDone::Read { bytes, .. })) = read else { panic!("{read:?}") };
    assert_eq!(bytes, Bytes::new());
    assert_eq!(open(&mut worker), Some(OLDER));
    lose(temp.path(), OLDER);
    assert_eq!(open(&mut worker), None);
}
