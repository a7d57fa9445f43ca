//! Tests `testing::Cluster` with in-memory and on-disk state machines.

use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use raftwright::testing::{Cluster, FreePort};
use raftwright::{Consistency, Node, Outcome, block_on};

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
