//! Tests `testing::Cluster` with in-memory and on-disk state machines.

use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use raftwright::testing::{Cluster, FreePort};
use raftwright::{Consistency, Entry, Json, Node, Outcome, State, block_on};
use serde::{Deserialize, Serialize};

use crate::leases::{Command, Leases};

const HOUR: Duration = Duration::from_secs(3600);

fn take(node: &Node<Leases>, key: u64) -> u64 {
    let for_ms = HOUR.as_millis() as u64;
    node.write(Command::Take { key, for_ms }).wait().expect("a majority")
}

fn keys(node: &Node<Leases>, consistency: Consistency) -> Vec<u64> {
    let keys = node.read(consistency, |leases| leases.state.ends.keys().copied().collect());
    block_on(keys).expect("a running node")
}

fn survive_crashes(mut cluster: Cluster<Leases>) {
    let leader = cluster.leader();
    assert_eq!(take(cluster.node(leader), 1), 1);
    let old = cluster.node(leader).clone();
    cluster.crash(leader);
    assert!(block_on(old.ended()).is_err(), "it was a clean stop");
    assert_eq!(cluster.nodes().count(), 2);
    assert_ne!(cluster.leader(), leader);
    assert_eq!(take(cluster.node((leader + 1) % 3), 2), 2);
    (0..3).for_each(|member| cluster.crash(member));
    // The handle `old` still exists, but must not keep the crashed member's database open.
    (0..3).for_each(|member| cluster.restart(member));
    assert_eq!(take(cluster.node(leader), 3), 3);
    for node in cluster.nodes() {
        assert_eq!(keys(node, Consistency::Linearizable), [1, 2, 3]);
    }
    let error = old.write(Command::Release { key: 1 }).wait().expect_err("it has crashed");
    assert_eq!(error.outcome, Outcome::NotSent);
}

#[test]
fn a_state_in_memory_survives_crashes() {
    survive_crashes(Cluster::start_with(3, |builder, _| builder.start_with(Leases::correct)));
}

#[test]
fn a_state_on_disk_survives_crashes() {
    survive_crashes(Cluster::start_on_disk(Leases::open));
}

#[test]
fn a_member_that_is_cut_off_learns_nothing_until_the_partition_heals() {
    let mut cluster = Cluster::start_with(3, |builder, _| builder.start_with(Leases::correct));
    let alone = cluster.leader();
    cluster.partition(alone);
    assert_eq!(take(cluster.node(cluster.leader()), 1), 1);
    assert_eq!(keys(cluster.node(alone), Consistency::Local), [0; 0]);
    let short_timeout = cluster.node(alone).with_timeout(Duration::from_millis(100));
    assert!(block_on(short_timeout.ready()).is_err());
    cluster.heal();
    assert_eq!(keys(cluster.node(alone), Consistency::Linearizable), [1]);
}

#[test]
fn a_one_hour_lease_expires_when_the_test_advances_the_time() {
    let mut cluster = Cluster::start_with(3, |builder, _| builder.start_with(Leases::correct));
    take(cluster.node(0), 1);
    cluster.advance_time(HOUR / 2);
    take(cluster.node(1), 2);
    assert_eq!(keys(cluster.node(2), Consistency::Linearizable), [1, 2]);
    // The elapsed time is recorded in the log, so it survives the restarts.
    (0..3).for_each(|member| cluster.restart(member));
    cluster.advance_time(HOUR / 2);
    for node in cluster.nodes() {
        assert_eq!(keys(node, Consistency::Local), [2]);
    }
}

#[tokio::test]
async fn a_cluster_works_in_an_async_test() {
    let mut cluster = Cluster::start_on_disk(Leases::open);
    let write = cluster.node(0).write(Command::Take { key: 1, for_ms: 3_600_000 });
    assert_eq!(write.await.ok(), Some(1));
    // Block more often than tokio's cooperative scheduling lets a task proceed without yielding.
    (0..200).for_each(|_| _ = cluster.node(0).status().wait());
    cluster.restart(0);
    cluster.advance_time(HOUR);
    let is_free = cluster.node(0).read(Consistency::Local, |leases| leases.state.ends.is_empty());
    assert_eq!(is_free.await.ok(), Some(true));
}

#[test]
fn a_free_port_refuses_connections_until_somebody_listens() {
    let port = FreePort::new().expect("a port");
    let address = port.address().to_string();
    let rejected = TcpStream::connect(&address).expect_err("nobody listens");
    assert_eq!(rejected.kind(), ErrorKind::ConnectionRefused);
    let _listener = TcpListener::bind(&address).expect("a port for the test");
    TcpStream::connect(&address).expect("a listener");
}

#[test]
fn an_added_member_has_the_state_and_a_vote() {
    let mut cluster = Cluster::start_on_disk(Leases::open);
    take(cluster.node(0), 1);
    assert_eq!((cluster.add_member(), cluster.add_member()), (3, 4));
    assert_eq!(keys(cluster.node(4), Consistency::Local), [1]);
    // The majority now needs both new members.
    cluster.crash(0);
    cluster.crash(1);
    cluster.restart(3);
    assert_eq!(take(cluster.node(3), 2), 2);
}

/// Adds each command to a sum, and from version 1 on adds it twice.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Sum<const VERSION: u32>(u64);

impl<const VERSION: u32> State for Sum<VERSION> {
    const NAME: &str = "sum";
    const VERSION: u32 = VERSION;
    type Codec = Json;
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, entry: Entry<u64>) -> u64 {
        self.0 += entry.command * if entry.version >= 1 { 2 } else { 1 };
        self.0
    }
}

#[test]
fn members_are_upgraded_and_rolled_back_one_at_a_time() {
    let mut cluster = Cluster::<Sum<0>>::start();
    let add_one = |cluster: &Cluster<_>, member| cluster.node_as::<Sum<1>>(member).write(1).wait();
    cluster.restart_as::<Sum<1>>(0);
    assert_eq!(add_one(&cluster, 0), Ok(1));
    assert_eq!(cluster.node(1).write(1).wait(), Ok(2));
    assert_eq!(cluster.nodes().count(), 2);
    cluster.restart(0);
    assert_eq!(add_one(&cluster, 0), Ok(3));
    cluster.roll_back(0);
    assert_eq!(cluster.node(0).write(1).wait(), Ok(4));

    block_on(cluster.node(0).shutdown()).expect("a clean stop");
    (0..3).for_each(|member| cluster.restart_as::<Sum<1>>(member));
    assert_eq!(cluster.finish_upgrade(), 1);
    let added = cluster.add_member_as::<Sum<1>>();
    cluster.advance_time(HOUR);
    cluster.partition(cluster.leader());
    assert_eq!(add_one(&cluster, cluster.leader()), Ok(6));
    cluster.heal();
    assert_eq!(add_one(&cluster, added), Ok(8));
}

#[test]
#[should_panic(expected = "call `node_as` with that type")]
fn the_node_of_another_release_needs_its_type() {
    let mut cluster = Cluster::start_with(1, |builder, _| builder.start::<Sum<0>>());
    cluster.restart_as::<Sum<1>>(0);
    let _node = cluster.node(0);
}

#[test]
#[should_panic(expected = "all releases must have the same NAME")]
fn another_application_is_no_release() {
    let mut cluster = Cluster::start_with(1, |builder, _| builder.start_with(Leases::correct));
    cluster.restart_as::<Sum<1>>(0);
}
