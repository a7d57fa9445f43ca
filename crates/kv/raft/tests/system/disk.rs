//! Tests with disks that fail, hang or are slow. A server whose disk fails or hangs must lose
//! leadership or exit, and no acknowledged data may be lost.

use std::time::Instant;

use raftwright_testkit::e2e::{
    Cluster, Image, Load, Rng, TIMEOUT, TestDir, Tracer, address_list, agree, raft, require, run,
};

/// A fault that makes `fdatasync` hang for longer than any test runs.
const FOR_EVER: &str = "fdatasync:delay_enter=600s";

#[test]
fn a_failed_sync_ends_a_server_and_nothing_is_lost() {
    let test_dir = TestDir::new();
    require(&["strace"]);
    let mut rng = Rng::new();
    let mut cluster = Cluster::on_images(test_dir, 3);
    cluster.start_all();
    cluster.leader();
    let load = Load::start(&cluster.running(), 4);
    for round in 0..6 {
        load.wait_for_more(10);
        let victim = if round % 2 == 0 { cluster.leader() } else { cluster.follower() };
        cluster.servers[victim].terminate();
        // The first few syncs happen during startup, so the fault may also hit there.
        let fault = format!("fdatasync,fsync:error=EIO:when={}", 1 + rng.below(40));
        let record = cluster.test_dir.record("strace");
        let command = Tracer::command(&cluster.servers[victim], &fault, &record);
        cluster.servers[victim].start_as(command, &cluster.test_dir);
        load.wait_for_more(20);
        let seen = cluster.servers[victim].process().wait_end();
        assert_eq!(seen.code(), Some(8), "{fault}: {}", seen.story());
        let said = seen.err.iter().any(|line| line.contains("os error 5"));
        assert!(said, "{fault}: the error was not printed: {}", seen.story());
        cluster.servers[victim].ended(seen);
        // After a failed fsync, the page cache may contain data that is not on disk. The power
        // failure below checks that the restarted server has rewritten that data.
        cluster.start_all();
        load.wait_for_more(rng.below(20));
        Image::cut([&cluster.images[victim]], rng.below(20_000));
        cluster.servers[victim].kill();
        cluster.images[victim].mount_anew();
        cluster.start_all();
    }
    load.wait_for_more(30);
    agree(&cluster, &load.finish());
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced() {
    require(&["strace"]);
    let cluster = Cluster::start(3);
    let load = Load::start(&cluster.running(), 4);
    let mut times = Vec::new();
    for _ in 0..20 {
        load.wait_for_more(20);
        let old = cluster.leader();
        let tracer = Tracer::attach(&cluster.test_dir, &cluster.servers[old], FOR_EVER);
        let begun = Instant::now();
        let mut others = cluster.running();
        others.retain(|&port| port != cluster.port(old));
        // For a while, the other members may still consider the old leader their leader.
        let elsewhere = || cluster.leader_among(&cluster.running());
        while elsewhere() == old {
            assert!(begun.elapsed() < TIMEOUT, "the old leader still leads without a disk");
        }
        times.push(begun.elapsed());
        load.wait_for_more(20);
        tracer.detach();
    }
    eprintln!("there was another leader after {times:.0?}");
    load.wait_for_more(30);
    agree(&cluster, &load.finish());
}

#[test]
fn slow_disks_cause_no_election() {
    require(&["strace"]);
    let cluster = cluster_with_long_timeout();
    let load = Load::start(&cluster.running(), 4);
    load.wait_for_more(20);
    let before = term(&cluster);
    // A write that is queued behind another one waits for two syncs, which exceeds the election
    // timeout.
    let slow = "fdatasync:delay_enter=1700ms";
    let tracers: Vec<_> = cluster
        .servers
        .iter()
        .map(|server| Tracer::attach(&cluster.test_dir, server, slow))
        .collect();
    load.wait_for_more(12);
    assert_eq!(term(&cluster), before, "a slow disk caused an election");
    tracers.into_iter().for_each(Tracer::detach);
    load.wait_for_more(20);
    agree(&cluster, &load.finish());
}

#[test]
fn a_follower_with_a_hanging_disk_causes_no_election() {
    require(&["strace"]);
    let cluster = cluster_with_long_timeout();
    let (follower, before) = (cluster.follower(), term(&cluster));
    let tracer = Tracer::attach(&cluster.test_dir, &cluster.servers[follower], FOR_EVER);
    // Write more data than the leader sends to a follower without an acknowledgment.
    let large = |client: usize, count: u64| format!("m{client}-{count}-{}", "x".repeat(200_000));
    let load = Load::of(&cluster.running(), 8, large);
    load.wait_for_more(200);
    assert_eq!(term(&cluster), before, "the slow follower caused an election");
    tracer.detach();
    load.finish();
}

/// Starts a cluster with a long election timeout, so that a busy machine causes no elections.
fn cluster_with_long_timeout() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.servers.iter_mut().for_each(|server| server.set_election_timeout("3s"));
    cluster.start_all();
    cluster.leader();
    cluster
}

fn term(cluster: &Cluster) -> u64 {
    let list = address_list(&cluster.running());
    let status = run(&cluster.test_dir, raft(["status", "-o", "json", "--endpoints", &list]));
    let status: serde_json::Value = serde_json::from_str(&status.out).expect("JSON");
    let members = status["members"].as_array().expect("members").iter();
    members.filter_map(|member| member["term"].as_u64()).max().expect("a term")
}
