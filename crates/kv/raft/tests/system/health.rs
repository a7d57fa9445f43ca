//! Tests of health reports: `raft status`, `raft why`, `/readyz` and `/metrics` report the same
//! problems.

use raftwright_testkit::e2e::health::{Watched, names};
use raftwright_testkit::e2e::{Tracer, append, require};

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
