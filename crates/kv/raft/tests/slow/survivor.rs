//! Tests of saving a snapshot in etcd's format from the surviving member after quorum loss.

use std::fs;

use serde_json::Value;

use raftwright_testkit::e2e::logins::{ask, log_in, require_logins, save};
use raftwright_testkit::e2e::{Cluster, Ended, raft, run};

const WARNING: &str = "cannot reach a quorum; sending a snapshot of its local state at revision 2";

/// Starts three members, and returns the HTTP port of the first.
fn start() -> (Cluster, u16) {
    let mut cluster = Cluster::new(3);
    let port = cluster.add_http_addresses()[0];
    cluster.start_all();
    cluster.leader();
    (cluster, port)
}

/// Writes the cluster's last key, and waits until this member has applied the write.
fn put(port: u16, token: &str) {
    assert_eq!(ask(port, token, "kv/put", r#"{"key":"beer"}"#)["header"]["revision"], "2");
    assert_eq!(ask(port, token, "kv/range", r#"{"key":"beer"}"#)["count"], "1");
}

fn lose_quorum(cluster: &mut Cluster) {
    cluster.servers[1..].iter_mut().for_each(|server| server.kill());
}

fn restart_survivor(cluster: &mut Cluster) {
    cluster.servers[0].terminate();
    cluster.start_with_console(0);
}

fn snapshot_command(cluster: &Cluster, line: &str) -> Ended {
    let mut command = raft(["backup"].into_iter().chain(line.split_whitespace()));
    command.current_dir(cluster.test_dir.path());
    run(&cluster.test_dir, command)
}

fn check_has_key(cluster: &Cluster, file: &str) {
    let seen = snapshot_command(cluster, &format!("inspect {file} -o json")).exits(0).out;
    let seen: Value = serde_json::from_str(&seen).expect("JSON");
    assert_eq!([&seen["keys"], &seen["revision"]], [1, 2]);
}

fn check_saves_own_state(cluster: &Cluster, port: u16, token: &str) {
    fs::write(cluster.test_dir.join("own.db"), save(port, token).0).expect("written");
    check_has_key(cluster, "own.db");
    cluster.servers[0].process().wait_err(WARNING);
}

#[test]
fn without_a_quorum_a_member_can_save_its_local_state_but_cannot_export() {
    let (mut cluster, port) = start();
    let endpoints = format!("--endpoints http://127.0.0.1:{port}");
    put(port, "");
    snapshot_command(&cluster, &format!("export all.db {endpoints}")).exits(0);
    check_has_key(&cluster, "all.db");
    snapshot_command(&cluster, &format!("export all.db {endpoints}")).exits(1).says(["exists"]);

    lose_quorum(&mut cluster);
    // The member may not have noticed yet that the leader is gone, so check only that the read
    // fails.
    snapshot_command(&cluster, &format!("export none.db {endpoints}")).exits(4);
    check_saves_own_state(&cluster, port, "");
    restart_survivor(&mut cluster);
    check_saves_own_state(&cluster, port, "");
    let refused = snapshot_command(&cluster, &format!("export none.db {endpoints}")).exits(4);
    refused.says(["has not caught up with a leader"]);
    assert!(!cluster.test_dir.join("none.db").exists());
}

#[test]
fn only_an_administrator_logs_in_and_saves_the_state_of_a_survivor() {
    let (mut cluster, port) = start();
    let root = require_logins(port, "app/");
    let alice = log_in(port, "alice");
    put(port, &root);
    lose_quorum(&mut cluster);
    check_saves_own_state(&cluster, port, &root);

    restart_survivor(&mut cluster);
    check_saves_own_state(&cluster, port, &root);
    check_saves_own_state(&cluster, port, &log_in(port, "root"));
    for (token, error) in [("", 3), (&alice, 7)] {
        assert_eq!(ask(port, token, "maintenance/snapshot", "{}")["error"]["code"], error);
    }
    for login in [r#"{"name":"root","password":"wrong"}"#, r#"{"name":"alice","password":"pw"}"#] {
        let answer = ask(port, "", "auth/authenticate", login);
        assert!(answer["token"].is_null(), "{answer}");
    }
}

#[test]
fn old_and_new_tokens_work_at_a_survivor_after_a_removal() {
    let (mut cluster, port) = start();
    let old = require_logins(port, "app/");
    put(port, &old);
    let own = format!(":{}", cluster.port(0));
    let remove = ["member", "remove", &cluster.servers[2].address(), "--endpoints", &own];
    run(&cluster.test_dir, raft(remove)).exits(0);
    // A linearizable read ensures that the survivor has applied the removal.
    run(&cluster.test_dir, raft(["get", "beer", "--endpoints", &own])).exits(0);
    lose_quorum(&mut cluster);
    restart_survivor(&mut cluster);

    check_saves_own_state(&cluster, port, &old);
    check_saves_own_state(&cluster, port, &log_in(port, "root"));
}

#[test]
fn a_joining_server_returns_an_error_instead_of_an_empty_snapshot() {
    let mut cluster = Cluster::new(3);
    let port = cluster.add_http_addresses()[0];
    cluster.start_with_console(0);
    assert_eq!(ask(port, "", "maintenance/snapshot", "{}")["error"]["code"], 14);
}
