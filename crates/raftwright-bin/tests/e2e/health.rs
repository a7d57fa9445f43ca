//! Tests of health reports: `raft status`, `raft why`, `/readyz` and `/metrics` report the same
//! problems.

use raftwright_testkit::e2e::append;
use raftwright_testkit::e2e::health::{Watched, names};

#[test]
fn a_member_with_a_minor_problem_is_still_ready() {
    let watched = Watched::start(1, &["--text-log-max", "1000"]);
    append(&watched.cluster.test_dir, "x".repeat(950), watched.cluster.port(0));
    assert_eq!(watched.problems(), (names(["text log nearly full"]), 200));
}
