//! Tests an on-disk state machine on real nodes: restarts, snapshots for a lagging member, and the
//! rejection of mismatched databases.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use raftwright::testing::{Cluster, FreePort};
use raftwright::{
    Bytes, Codec, Consistency, DiskStateMachine, Entry, FailureClass, Node, Raw, ServerRole,
    Snapshot, SnapshotLimits, StateMachine, block_on,
};

use crate::TIMEOUT;

/// A state machine that counts commands. Its file contains the committed count and the commit
/// record.
pub(crate) struct Tally {
    file: PathBuf,
    count: u64,
    committed_count: u64,
    /// The number of `apply` calls and of `restore` calls since the database was opened.
    calls: (u64, u64),
}

impl Tally {
    fn open(dir: &Path) -> Self {
        let file = dir.join("tally");
        let count =
            fs::read(&file).map_or(0, |bytes| Raw::decode(&bytes[..8].to_vec().into()).unwrap());
        Self { file, count, committed_count: count, calls: (0, 0) }
    }
}

impl StateMachine for Tally {
    const NAME: &str = "tally";
    type Codec = Raw;
    type Command = Bytes;
    type Response = u64;

    fn apply(&mut self, _: Entry) -> io::Result<u64> {
        self.calls.0 += 1;
        self.count += 1;
        Ok(self.count)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Raw::encode(&self.committed_count)?))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.calls.1 += 1;
        self.count = Raw::read_from(from)?;
        Ok(())
    }
}

impl DiskStateMachine for Tally {
    fn committed(&self) -> io::Result<Option<Bytes>> {
        Ok(fs::read(&self.file).ok().map(|bytes| Bytes::from(bytes).slice(8..)))
    }

    fn commit(&mut self, record: &[u8]) -> io::Result<()> {
        self.committed_count = self.count;
        fs::write(&self.file, [&Raw::encode(&self.count)?[..], record].concat())
    }
}

/// Starts a cluster whose members retain no log entries that their databases have committed. Also
/// returns the members' snapshot directories.
pub(crate) fn cluster(members: usize) -> (Cluster<Tally>, Vec<PathBuf>) {
    let folders = Arc::new(Mutex::new(Vec::new()));
    let found = Arc::clone(&folders);
    let cluster = Cluster::start_with(members, move |builder, dir| {
        found.lock().unwrap().push(dir.with_file_name("raft").join("member/snap"));
        builder.snapshots(SnapshotLimits::every(1)).start_on_disk(Tally::open(dir))
    });
    let folders = folders.lock().unwrap().clone();
    (cluster, folders)
}

fn has_no_snapshot(folder: &Path) -> bool {
    fs::read_dir(folder).into_iter().flatten().flatten().all(|file| file.file_name() == "db")
}

fn add(node: &Node<Tally>) -> u64 {
    node.write(Bytes::new()).wait().expect("written")
}

/// Returns the count, and the numbers of `apply` and `restore` calls.
pub(crate) fn look(node: &Node<Tally>) -> (u64, (u64, u64)) {
    block_on(node.read(Consistency::Linearizable, |it| (it.count, it.calls))).expect("read")
}

/// Keeps writing until `is_true` returns true. This can take a minute, because a former leader
/// keeps a snapshot file for that long.
fn write_until(node: &Node<Tally>, is_true: impl Fn() -> bool) {
    let until = Instant::now() + 3 * TIMEOUT;
    while !is_true() {
        assert!(Instant::now() < until, "it has not come true");
        add(node);
    }
}

/// Writes until all running members have removed the first segment of their logs.
pub(crate) fn compact(cluster: &Cluster<Tally>) {
    for _ in 0..6 {
        cluster.node(0).write(vec![0; 256 * 1024].into()).wait().expect("written");
    }
    let is_compacted =
        |node: &Node<Tally>| node.status().wait().expect("a status").snapshots.log_start.0 > 0;
    write_until(cluster.node(0), || cluster.nodes().all(is_compacted));
}

#[test]
fn a_restart_applies_only_what_was_not_committed() {
    let (mut cluster, folders) = cluster(1);
    compact(&cluster);
    let count = add(cluster.node(0));
    cluster.restart(0);
    let (after_crash, (applied, restored)) = look(cluster.node(0));
    assert!(after_crash == count && applied < count && restored == 0, "{count} {applied}");
    add(cluster.node(0));
    block_on(cluster.node(0).shutdown()).expect("a clean stop");
    cluster.restart(0);
    assert_eq!(look(cluster.node(0)), (count + 1, (0, 0)));
    assert!(has_no_snapshot(&folders[0]), "no snapshot was written");
}

#[test]
fn a_member_that_lags_gets_a_snapshot_whose_files_are_then_removed() {
    let (mut cluster, folders) = cluster(3);
    cluster.crash(2);
    compact(&cluster);
    let count = add(cluster.node(0));
    cluster.restart(2);
    let (caught_up, (_, restored)) = look(cluster.node(2));
    assert!(caught_up == count && restored > 0, "{caught_up} of {count}");
    write_until(cluster.node(0), || folders.iter().all(|folder| has_no_snapshot(folder)));
    let count = add(cluster.node(0));
    cluster.restart(2);
    assert_eq!(look(cluster.node(2)).0, count);
}

#[test]
fn a_removed_member_joins_again_with_its_database() {
    let (mut cluster, _) = cluster(3);
    let address = cluster.address(2).clone();
    for restarts in [false, true] {
        cluster.node(0).remove_member(&address).wait().expect("removed");
        let role = || cluster.node(2).status().wait().map(|status| status.role).ok();
        write_until(cluster.node(0), || role() == Some(ServerRole::Removed));
        if restarts {
            cluster.restart(2);
            cluster.node(2).status().wait().expect("it listens");
        }
        let count = add(cluster.node(0));
        cluster.node(0).add_member(&address).wait().expect("added");
        assert_eq!(look(cluster.node(2)).0, count);
    }
}

#[test]
fn a_database_and_a_directory_that_do_not_belong_together_are_rejected() {
    let port = FreePort::new().expect("a port");
    let homes = [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
    let start = |dir: usize, database: usize| {
        let builder = raftwright::node(homes[dir].path().join("raft"));
        let builder = builder.listen(port.address().clone()).cluster([port.address().clone()]);
        builder.start_on_disk(Tally::open(homes[database].path()))
    };
    for home in [0, 1] {
        let node = start(home, home).expect("a node").with_timeout(TIMEOUT);
        add(&node);
        block_on(node.shutdown()).expect("a clean stop");
    }
    for (dir, words) in [(1, "belongs to cluster"), (2, "the data directory is new")] {
        let failure = start(dir, 0).and_then(|node| block_on(node.ended())).expect_err("refused");
        assert_eq!(failure.class, FailureClass::OtherDatabase);
        assert!(failure.what.contains(words), "{failure}");
    }
}
