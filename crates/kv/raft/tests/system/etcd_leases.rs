//! Tests of leases and alarms while full or stalled disks keep the cluster from accepting writes.
//! Clients that keep renewing their leases must keep them, other leases must expire, and every
//! member must report why writes fail.

use std::time::Instant;

use raftwright_testkit::e2e::leases::{
    NO_SPACE, TTL, expect_alarm, hold_leases_through, put, start, wait_until,
};
use raftwright_testkit::e2e::{Cluster, TestDir, Tracer, require};

#[test]
fn leases_outlast_full_disks_and_every_member_has_the_alarm() {
    let test_dir = TestDir::new();
    let mut cluster = Cluster::on_images(test_dir, 3);
    let ports = start(&mut cluster);
    hold_leases_through(&ports, || {
        let full = [cluster.leader(), cluster.follower()];
        full.iter().for_each(|&at| cluster.images[at].fill());
        wait_until("a put is refused", || put(ports[0], 100_000) == NO_SPACE);
        ports.iter().for_each(|&port| expect_alarm(port, true));
        let end = Instant::now() + TTL;
        while Instant::now() < end {
            assert!(!put(ports[0], 1).is_null(), "a put succeeds although there is an alarm");
        }
        full.iter().for_each(|&at| cluster.images[at].make_room());
    });
    ports.iter().for_each(|&port| expect_alarm(port, false));
}

#[test]
fn leases_outlast_stalled_disks() {
    require(&["strace"]);
    let mut cluster = Cluster::new(3);
    // Use a long election timeout, so that the leader does not change.
    cluster.servers.iter_mut().for_each(|server| server.set_election_timeout("5s"));
    let ports = start(&mut cluster);
    let leader = cluster.leader();
    hold_leases_through(&ports, || {
        let stall = |at| {
            Tracer::attach(&cluster.test_dir, &cluster.servers[at], "fdatasync:delay_enter=9s")
        };
        let tracers: Vec<Tracer> = (0..3).filter(|at| *at != leader).map(stall).collect();
        wait_until("a put times out", || !put(ports[leader], 1).is_null());
        tracers.into_iter().for_each(Tracer::detach);
    });
}
