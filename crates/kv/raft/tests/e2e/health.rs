//! Tests of health reports: `raft status`, `raft why`, `/readyz` and `/metrics` report the same
//! problems.

use raftwright_testkit::e2e::append;
use raftwright_testkit::e2e::etcd::ask;
use raftwright_testkit::e2e::health::{Watched, get, names};
use raftwright_testkit::e2e::leases::wait_until;

#[test]
fn a_member_with_a_minor_problem_is_still_ready() {
    let watched = Watched::start(1, &["--text-log-max", "1000"]);
    append(&watched.cluster.test_dir, "x".repeat(950), watched.cluster.port(0));
    assert_eq!(watched.problems(), (names(["text log nearly full"]), 200));
}

#[test]
fn an_alarm_is_reported_although_nobody_writes() {
    let watched = Watched::start(1, &[]);
    let alarm = r#"{"action":"ACTIVATE","alarm":"NOSPACE","memberID":1}"#;
    wait_until("it is set", || ask(watched.http, "maintenance/alarm", alarm)["error"].is_null());
    for verb in ["status", "why"] {
        wait_until(verb, || watched.ask(verb).1["findings"].to_string().contains(r#""alarm""#));
    }
    let series = r#"raft_finding{kind="alarm",severity="critical""#;
    wait_until("it is in the metrics", || get(watched.http, "/metrics").1.contains(series));
}
