//! Tests that the log is not compacted unless a state in a database can be loaded again.
//! `encoding.rs` tests states in memory.

use std::io::{self, Read};

use raftwright::testing::Cluster;
use raftwright::{Bytes, DiskStateMachine, Entry, Raw, Snapshot, StateMachine, block_on};

/// A state machine that cannot load what it stores.
struct Forgetful;

impl StateMachine for Forgetful {
    const NAME: &str = "forgetful";
    type Codec = Raw;
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: Entry<()>) -> io::Result<()> {
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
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
fn a_database_that_loses_its_commit_record_stops_the_member() {
    let cluster = Cluster::start_with(1, |builder, _| builder.start_on_disk(Forgetful));
    let node = cluster.node(0);
    let failure = block_on(node.ended()).expect_err("the first commit fails");
    assert!(failure.what.contains("`committed` does not return the record"), "{failure}");
}
