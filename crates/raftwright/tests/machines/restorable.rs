//! Tests that the log is not compacted unless the state can be loaded again, for states in files
//! and in a database. `encoding.rs` tests states in memory.

use std::io::{self, Read};

use raftwright::state_machine::Extensions;
use raftwright::{
    Admin, Bytes, Codec, DiskStateMachine, Entry, Snapshot, StateMachine, block_on,
    testing::Cluster,
};
use raftwright_protocol::ProblemKind;
use raftwright_server::{FileNeeds, FileStorage, ListedFile, StateFiles};

/// A state machine that cannot load what it stores.
#[derive(Default)]
struct Forgetful(u64);

impl StateMachine for Forgetful {
    const NAME: &str = "forgetful";
    const EXTENSIONS: Extensions<Self> = Extensions::NONE.with_file_storage();
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: Entry<'_, ()>) -> io::Result<()> {
        self.0 += 1;
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(self.0.encode()?))
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

impl FileStorage for Forgetful {
    fn use_files(&mut self, _: StateFiles) {}

    fn checkpoint(&mut self) -> io::Result<Box<dyn Snapshot>> {
        self.snapshot()
    }

    fn restore_checkpoint(&mut self, _: &mut dyn Read, _: Vec<ListedFile>) -> io::Result<()> {
        Err(io::Error::other("the index is not listed"))
    }

    fn file_needs(&self) -> FileNeeds {
        FileNeeds::default()
    }

    fn adds_data((): &()) -> bool {
        false
    }
}

impl DiskStateMachine for Forgetful {
    fn committed(&self) -> io::Result<Option<Bytes>> {
        Ok(None)
    }

    fn commit(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_checkpoint_that_cannot_be_restored_is_not_stored() {
    let cluster = Cluster::start_with(1, |builder, _| builder.start(Forgetful::default));
    let node = cluster.node(0);
    node.write(()).wait().expect("written");
    let error = Admin::snapshot(node).wait().expect_err("no snapshot");
    assert!(error.what.contains("the checkpoint could not be restored"), "{error}");

    let status = node.status().wait().expect("a status");
    assert!(status.stats.problem(ProblemKind::SnapshotFailed).is_some());
    assert_eq!(status.snapshots.newest.index.0, 0);
    node.write(()).wait().expect("the member still serves");
}

#[test]
fn a_database_that_loses_its_commit_record_stops_the_member() {
    let cluster = Cluster::start_with(1, |builder, _| builder.start_on_disk(Forgetful(0)));
    let node = cluster.node(0);
    let failure = block_on(node.ended()).expect_err("the first commit fails");
    assert!(failure.what.contains("`committed` does not return the record"), "{failure}");
}
