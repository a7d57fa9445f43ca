//! Tests of health reports: `raft status`, `raft why`, `/readyz` and `/metrics` report the same
//! problems.

use raftwright_testkit::e2e::health::{Watched, names};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{Cluster, Tracer, append, etcd, require};

/// A fault that makes `fdatasync` hang for longer than any test runs.
const FOR_EVER: &str = "fdatasync:delay_enter=600s";

#[test]
fn a_hanging_disk_is_reported_as_a_problem_and_fails_the_health_check() {
    require(&["strace"]);
    let mut watched = Watched::start(3, &[]);
    assert_eq!(watched.problems(), (names([]), 200));
    let tracer = Tracer::attach(&watched.cluster.test_dir, &watched.cluster.servers[0], FOR_EVER);
    append(&watched.cluster.test_dir, "beer", watched.cluster.port(1));
    watched.wait_for("disk hangs");
    assert_eq!(watched.problems(), (names(["disk hangs"]), 503));

    watched.cluster.servers[1].kill();
    watched.cluster.servers[2].kill();
    watched.wait_for("no leader");
    assert_eq!(watched.problems(), (names(["disk hangs", "no leader"]), 503));
    tracer.detach();
}

#[test]
fn the_log_and_why_explain_a_slow_disk_after_it_has_recovered() {
    require(&["strace"]);
    let watched = Watched::start(1, &[]);
    let server = &watched.cluster.servers[0];
    let tracer = Tracer::attach(&watched.cluster.test_dir, server, "fdatasync:delay_enter=1500ms");
    let has_logged =
        |text: &str| server.process().seen().err.iter().any(|line| line.contains(text));
    wait_until("the problem is logged", || {
        etcd::ask(watched.http, "kv/put", r#"{"key":"/orders/1"}"#);
        has_logged("problem began")
    });
    tracer.detach();
    server.process().wait_err("slow disk: a write to the log took 1");
    let line = server.process().wait_err("slow request: Put \"/orders/1\" from ");
    assert!(
        line.contains("127.0.0.1") && line.contains("a write to this member's log took"),
        "{line}"
    );

    wait_until("the problem has ended", || {
        etcd::ask(watched.http, "kv/put", r#"{"key":"/orders/2"}"#);
        has_logged("problem ended after")
    });
    let why = watched.ask("why").1.to_string();
    assert!(why.contains("earlier problems that have ended"), "{why}");
}

#[test]
fn a_leader_with_a_slow_disk_logs_why_it_gives_up_leadership() {
    require(&["strace"]);
    let mut cluster = Cluster::new(3);
    cluster.servers.iter_mut().for_each(|server| server.set_election_timeout("1s"));
    cluster.start_all();
    let old = &cluster.servers[cluster.leader()];
    let other = cluster.port(cluster.follower());
    let tracer = Tracer::attach(&cluster.test_dir, old, "fdatasync,fsync:delay_enter=600ms");
    let is_reason =
        |line: &String| line.contains("given up leadership, because") && line.contains("disk");
    wait_until("the leader blames its disk", || {
        append(&cluster.test_dir, "beer", other);
        old.process().seen().err.iter().any(is_reason)
    });
    tracer.detach();
}
