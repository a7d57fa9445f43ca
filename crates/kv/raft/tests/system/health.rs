//! Tests of health reports: `raft status`, `raft why`, `/readyz` and `/metrics` report the same
//! problems.

use raftwright_testkit::e2e::health::{Watched, names};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{Tracer, append, etcd, require};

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
