//! Tests that reads and watches keep working while one member's disk hangs.

use raftwright_testkit::e2e::{Cluster, Ended, Process, Tracer, raft, require, run};

/// A fault that makes `fdatasync` hang for longer than any test runs.
const FOR_EVER: &str = "fdatasync:delay_enter=600s";

/// Runs a command with these endpoints.
fn asked(cluster: &Cluster, endpoints: &str, words: &[&str]) -> Ended {
    run(&cluster.test_dir, raft(words.iter().copied().chain(["--endpoints", endpoints])))
}

#[test]
fn a_hanging_member_does_not_block_reads_or_a_watch() {
    require(&["strace"]);
    let cluster = Cluster::start(3);
    asked(&cluster, &cluster.list, &["put", "beer", "cold"]).exits(0);
    // While its disk hangs, this member cannot replicate from the next leader.
    let hung = cluster.leader();
    let tracer = Tracer::attach(&cluster.test_dir, &cluster.servers[hung], FOR_EVER);
    let others: Vec<u16> =
        cluster.running().into_iter().filter(|port| *port != cluster.port(hung)).collect();
    let others = others.iter().map(|port| format!(":{port}")).collect::<Vec<_>>().join(",");
    let all = format!(":{},{others}", cluster.port(hung));
    let watch = raft(["watch", "beer", "-o", "plain", "--endpoints", &all]);
    let watch = Process::spawn(watch, "watch", &cluster.test_dir.record("watch"));
    // This write succeeds once the other members have elected a new leader.
    asked(&cluster, &others, &["put", "beer", "warm"]).exits(0);
    for _ in 0..12 {
        let read = asked(&cluster, &all, &["get", "beer", "--timeout", "5s"]);
        assert_eq!(read.exits(0).out, "warm\n");
    }
    let mut number = 0;
    while watch.seen().out.is_empty() {
        number += 1;
        asked(&cluster, &others, &["put", "beer", &number.to_string()]).exits(0);
    }
    tracer.detach();
}
