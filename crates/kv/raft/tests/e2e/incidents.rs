//! Tests of what the log and `raft why` say about a fault afterward.

use std::time::Instant;

use serde_json::{Value, json};

use raftwright_testkit::e2e::health::Watched;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Signal, TIMEOUT, TestDir, as_etcd, etcd, free_ports, raft, run,
};

use crate::etcd_flags::urls;

/// Returns the entries of `raft why` about earlier problems that contain `text`.
fn earlier(watched: &Watched, text: &str) -> Vec<Value> {
    let why = raft(["why", "-o", "json", "--timeout", "5s", "--endpoints", &watched.cluster.list]);
    let why: Value = serde_json::from_str(&run(&watched.cluster.test_dir, why).out).expect("JSON");
    let past =
        why["findings"].as_array().expect("a list").iter().filter(|it| it["about"] == "past");
    let entries = past.flat_map(|it| it["evidence"].as_array().expect("a list"));
    entries.filter(|it| it["says"].as_str().expect("text").contains(text)).cloned().collect()
}

#[test]
fn a_dead_member_is_one_incident_that_outlasts_worse_faults_and_restarts() {
    let mut watched = Watched::start(3, &[]);
    let (first, dead) =
        (watched.cluster.servers[0].address(), watched.cluster.servers[1].address());
    wait_until("the first member leads", || {
        let transfer =
            raft(["member", "move-leader", &first, "--endpoints", &watched.cluster.list]);
        run(&watched.cluster.test_dir, transfer);
        watched.cluster.leader() == 0
    });
    let servers = &mut watched.cluster.servers;
    servers[1].kill();
    let line = servers[0].process().wait_err(&format!("problem began: {dead}: "));
    assert!(line.contains("unreachable") && !line.contains("partitioned"), "{line}");
    servers[2].kill();
    servers[0]
        .process()
        .wait_err("has given up leadership, because it did not hear from a majority");
    servers[0].process().wait_err(&format!("problem began: {first}: no leader"));
    let is_end = |line: &String| {
        line.contains("problem ended") && line.contains(&format!("{dead}: unreachable"))
    };
    assert!(!servers[0].process().seen().err.iter().any(is_end));

    watched.cluster.start_all();
    let process = watched.cluster.servers[0].process();
    process.wait("the incident ends", |seen| seen.err.iter().any(is_end).then_some(()));
    let text = format!("{dead}: unreachable");
    wait_until("the incident is saved", || {
        let file = watched.cluster.servers[0].dir().join("member/incidents.json");
        std::fs::read_to_string(file)
            .is_ok_and(|it| it.contains(&text) && !it.contains(r#""is_open":true"#))
    });
    watched.cluster.kill_all();
    watched.cluster.start_all();
    watched.cluster.leader();
    wait_until("the incident is listed once", || earlier(&watched, &text).len() == 1);
}

#[test]
fn a_suspended_member_says_for_how_long_it_did_not_run() {
    let cluster = Cluster::start(3);
    cluster.wait_until_all_know_a_leader();
    let (leader, suspended) =
        (&cluster.servers[cluster.leader()], &cluster.servers[cluster.follower()]);
    suspended.process().signal(Signal::STOP);
    let began = format!("problem began: {}: unreachable", suspended.address());
    let stopped = Instant::now();
    leader.process().wait_err(&began);
    wait_until("the pause is long enough for a line", || stopped.elapsed().as_secs() >= 4);
    suspended.process().signal(Signal::CONT);
    suspended.process().wait_err("this server did not run for");
}

#[test]
fn the_new_leader_logs_why_it_has_taken_over() {
    let mut cluster = Cluster::start(3);
    cluster.wait_until_all_know_a_leader();
    let old = cluster.leader();
    cluster.servers[old].kill();
    let line = cluster.servers[cluster.leader()].process().wait_err("has taken over in term");
    assert!(line.contains(", because "), "{line}");
}

#[test]
fn a_client_whose_calls_keep_the_member_busy_is_a_finding() {
    let (test_dir, [peer, port]) = (TestDir::new(), free_ports());
    let server =
        as_etcd::start(&test_dir, &format!("{} --warning-apply-duration 1us", urls(peer, port)));
    for batch in 0..40 {
        let put = |at| json!({ "request_put": { "key": format!("k/{batch}/{at}"), "value": format!("{at:100}") } });
        let txn = json!({ "success": Vec::from_iter((0..100).map(put)) });
        etcd::ask(port, "kv/txn", &txn.to_string());
    }
    let list =
        r#"{"key":"k/","range_end":"k0","sort_order":"DESCEND","sort_target":"VALUE","limit":1}"#;
    let is_found = || server.seen().err.iter().any(|it| it.contains("busy client"));
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let deadline = Instant::now() + TIMEOUT;
                while !is_found() {
                    assert!(Instant::now() < deadline, "no finding");
                    etcd::ask(port, "kv/range", list);
                }
            });
        }
    });
    let line = server.wait_err("busy client");
    assert!(line.contains("127.0.0.1") && line.contains("such as Range"), "{line}");
}
