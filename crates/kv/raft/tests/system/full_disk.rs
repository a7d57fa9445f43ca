//! Tests of full disks. Rejected writes are never applied, a minority with full disks does not stop
//! the cluster, and the cluster recovers automatically when space is freed.

use std::time::Instant;

use serde_json::Value;

use raftwright_testkit::e2e::etcd::{ask, etcdctl};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::logins;
use raftwright_testkit::e2e::{
    Cluster, Ended, Load, Report, TIMEOUT, TestDir, address_list, agree, append, may_poll_again,
    raft, remove, require, run,
};

/// Exit code of a command whose outcome is unknown.
const UNKNOWN: i32 = 5;

/// Starts three servers with separate disks.
fn cluster() -> Cluster {
    start(Cluster::on_images(TestDir::new(), 3))
}

fn start(mut cluster: Cluster) -> Cluster {
    cluster.start_all();
    cluster.leader();
    (0..3).for_each(|at| wait_for_spare(&cluster, at));
    cluster
}

#[test]
fn a_full_disk_of_the_leader_does_not_stop_the_cluster() {
    stops_nobody(Cluster::leader);
}

#[test]
fn a_full_disk_of_a_follower_does_not_stop_the_cluster() {
    stops_nobody(Cluster::follower);
}

fn stops_nobody(choose: fn(&Cluster) -> usize) {
    require(&["etcdctl"]);
    let mut cluster = Cluster::on_images(TestDir::new(), 3);
    let ports = cluster.add_http_addresses();
    let cluster = &start(cluster);
    let full = choose(cluster);
    cluster.images[full].fill();
    // The cluster is idle, so that member lacks no entry and still has its preallocated segments.
    spares_no_healthy_member(cluster, full);
    let large = |client: usize, count: u64| format!("m{client}-{count}-{}", "x".repeat(20_000));
    let load = Load::of(&cluster.running(), 4, large);
    wait_until_told(cluster, full);
    load.wait_for_more(100);
    assert_ne!(cluster.leader(), full, "the server with the full disk is still leader");
    // Stop the load before freeing space, because more messages would only make catching up slower.
    let report = load.finish();
    assert!(report.rejected.is_empty() && report.unknown.is_empty(), "some messages were refused");
    turns_etcd_writes_away(cluster, ports[full], ports[(full + 1) % 3]);
    spares_no_healthy_member(cluster, full);
    cluster.images[full].make_room();
    wait_until_well(cluster);
    agree(cluster, &report);
}

/// Checks that etcd writes have no effect at the port `full`, and that the Go client retries them.
fn turns_etcd_writes_away(cluster: &Cluster, full: u16, healthy: u16) {
    ask(healthy, "kv/put", r#"{"key":"job","value":"old"}"#);
    for (path, request) in [
        ("kv/deleterange", r#"{"key":"job","prev_kv":true}"#),
        ("kv/compaction", r#"{"revision":2}"#),
        ("lease/grant", r#"{"TTL":60}"#),
        ("auth/role/add", r#"{"name":"app"}"#),
        ("lock/lock", r#"{"name":"lock"}"#),
    ] {
        let response = ask(full, path, request);
        assert_eq!(response["error"], "there is no connection available", "{path}");
        assert_eq!(response["code"], 14, "{path}");
    }
    let deleted = run(&cluster.test_dir, etcdctl(&[full, healthy], "del job --prev-kv"));
    assert!(deleted.out.contains("old"), "{}", deleted.out);
}

/// Checks that no command approves of losing a healthy member while the disk of `full` is full.
fn spares_no_healthy_member(cluster: &Cluster, full: usize) {
    let [full, healthy, other] = [0, 1, 2].map(|n| cluster.servers[(full + n) % 3].address());
    let all = format!("{full},{healthy},{other}");
    let member = |args: &[&str]| {
        run(&cluster.test_dir, raft([&["member"], args, &["--endpoints", &all]].concat()))
    };
    let deadline = Instant::now() + TIMEOUT;
    let approves = |address: &str| member(&["remove", address, "--dry-run"]).code == Some(0);
    while approves(&healthy) || !approves(&full) {
        // A status request makes the members measure their disks.
        let status = status(cluster);
        assert!(may_poll_again(deadline), "only {full} should be down: {status}");
    }
    member(&["remove", &healthy]).exits(1).says([&full]);
    member(&["demote", &other]).exits(1).says([&full]);
    member(&["prepare-rollout", &all, "--wait", "1ms"]).exits(1).says([&full]);
}

#[test]
fn full_disks_of_a_majority_reject_and_recover() {
    let cluster = cluster();
    let mut report = Report::default();
    let full = [cluster.leader(), cluster.follower()];
    full.iter().for_each(|&at| cluster.images[at].fill());
    append_until_rejected(&cluster, &mut report);
    // Freeing space on one of the two disks restores the quorum.
    cluster.images[full[1]].make_room();
    append_again(&cluster, &mut report);
    cluster.images[full[0]].make_room();
    wait_until_well(&cluster);
    agree(&cluster, &report);
}

#[test]
fn full_disks_everywhere_still_elect_and_change_members() {
    let mut cluster = cluster();
    let mut report = Report::default();
    (0..3).for_each(|at| cluster.images[at].fill());
    append_until_rejected(&cluster, &mut report);
    let old = cluster.leader();
    cluster.servers[old].kill();
    let new = cluster.leader();
    assert_ne!(new, old);
    append_until_rejected(&cluster, &mut report);
    remove(&cluster.test_dir, cluster.port(old), cluster.port(new)).exits(0);
    // The removed server waits for space, and then learns about its removal.
    cluster.start_all();
    (0..3).for_each(|at| cluster.images[at].make_room());
    append_again(&cluster, &mut report);
    cluster.servers.remove(old);
    agree(&cluster, &report);
}

/// Appends large messages until one is rejected. The error must say that the message was not
/// applied.
fn append_until_rejected(cluster: &Cluster, report: &mut Report) {
    for _ in 0..400 {
        let ended = append_large(cluster, report);
        // A message may have an unknown outcome if it is in flight when the disks fill up, or
        // during the resulting leader change.
        if !matches!(ended.code, Some(0 | UNKNOWN)) {
            ended.exits(1).shows_nothing().says(["disk"]);
            return;
        }
        assert!(report.unknown.len() <= 2, "the messages are not refused: {ended:?}");
    }
    panic!("all messages were accepted, although the disks are full");
}

/// Retries an append until it succeeds. The cluster must recover promptly and without intervention.
fn append_again(cluster: &Cluster, report: &mut Report) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let ended = append_large(cluster, report);
        if ended.code == Some(0) {
            return;
        }
        assert!(may_poll_again(deadline), "there is space, but the message is refused: {ended:?}");
    }
}

/// Appends a large message, and records its outcome.
fn append_large(cluster: &Cluster, report: &mut Report) -> Ended {
    let number = report.acknowledged.len() + report.rejected.len() + report.unknown.len();
    let message = format!("m{number}-{}", "x".repeat(100_000));
    let list = address_list(&cluster.running());
    let ended = run(&cluster.test_dir, raft(["-C", "clientcommand", "-m", &message, "-S", &list]));
    match ended.code {
        Some(0) => drop(report.acknowledged.insert(ended.index(), message)),
        Some(UNKNOWN) => report.unknown.push(message),
        _ => report.rejected.push(message),
    }
    ended
}

fn status(cluster: &Cluster) -> Value {
    let list = address_list(&cluster.running());
    let status = run(&cluster.test_dir, raft(["status", "-o", "json", "--endpoints", &list]));
    serde_json::from_str(&status.out).unwrap_or_else(|error| panic!("{error}: {status:?}"))
}

fn status_of(cluster: &Cluster, at: usize) -> Value {
    let address = cluster.servers[at].address();
    let status = status(cluster);
    let rows = status["members"].as_array().expect("members");
    rows.iter().find(|row| row["address"] == address).expect("a row").clone()
}

/// Waits until the log has preallocated its second segment, of 2 MiB. A server whose disk filled up
/// before then would have less log space than the others.
fn wait_for_spare(cluster: &Cluster, at: usize) {
    let deadline = Instant::now() + TIMEOUT;
    while status_of(cluster, at)["stats"]["free_log_bytes"].as_u64() < Some(2_000_000) {
        assert!(may_poll_again(deadline), "no segment was prepared: {}", status_of(cluster, at));
    }
}

/// Waits until the preallocated segments are full and `raft status` reports the full disk.
fn wait_until_told(cluster: &Cluster, at: usize) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let row = status_of(cluster, at);
        let problems = row["problems"].as_array().expect("a list").iter();
        let is_told = problems.filter_map(Value::as_str).any(|text| text.contains("disk"));
        // The log counts as full below this limit, because the leader's next batch of entries may
        // need 256 KiB.
        if is_told && row["stats"]["free_log_bytes"].as_u64() < Some(300_000) {
            return;
        }
        assert!(may_poll_again(deadline), "the full disk is not reported: {row}");
    }
}

/// Waits until no server has a full disk or lags behind. Slow disks are ignored, because they are
/// normal on a busy machine.
fn wait_until_well(cluster: &Cluster) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let status = status(cluster);
        let rows = status["members"].as_array().expect("members");
        let is_full = |row: &Value| row["problems"].to_string().contains("full");
        if rows.iter().all(|row| row["lag"] == 0 && !is_full(row)) {
            return;
        }
        assert!(may_poll_again(deadline), "a server still has a problem: {status}");
        append(&cluster.test_dir, "so-far", cluster.running()[0]);
    }
}

#[test]
fn the_kept_history_gives_way_and_a_brief_shortage_compacts_nothing() {
    let mut cluster = Cluster::on_images_of(TestDir::new(), 1, 400);
    let http = cluster.add_http_addresses()[0];
    cluster.start_all();
    cluster.leader();
    std::fs::write(cluster.test_dir.join("value"), vec![7; 1 << 20]).expect("written");
    let command = |line: &str| {
        let mut command = raft(line.split(' '));
        command.current_dir(cluster.test_dir.path()).env("RAFT_ENDPOINTS", &cluster.list);
        run(&cluster.test_dir, command)
    };
    let undo = || {
        serde_json::from_str::<Value>(&command("status -o json").out).expect("JSON")["undo"].clone()
    };
    for _ in 0..40 {
        command("put large --file value").exits(0);
    }
    logins::ask(http, "", "kv/compaction", r#"{"revision":30,"physical":true}"#);
    wait_until("kept files", || undo()["bytes"].as_u64() > Some(20 << 20));
    assert_eq!(undo()["revision"], 1);

    cluster.images[0].fill();
    wait_until("the kept files are gone", || undo()["bytes"] == 0);
    // Whether this fits or not, the history stays.
    command("put large --file value");
    cluster.images[0].make_room();
    wait_until("a put", || command("put small 1").code == Some(0));
    command("get large --rev 30").exits(0);
}
