//! Tests of `raft backup restore` and `raft backup inspect` with files in etcd's format.

use std::fs;

use serde_json::{Value, json};

use raftwright_testkit::e2e::logins::{ask, log_in, save};
use raftwright_testkit::e2e::{Cluster, Ended, TestDir, address_list, raft, run};
use raftwright_testkit::in_project;

/// Returns a snapshot from a real etcd. The `make` script in the same directory shows what it
/// contains.
fn snapshot_of_etcd() -> Vec<u8> {
    fs::read(in_project("crates/kv/etcd-api/tests/files/etcd-3.7.db")).expect("the file")
}

/// Writes `file` to `etcd.db`, and runs `raft backup` with the arguments in `line`.
fn run_with(test_dir: &TestDir, file: &[u8], line: &str) -> Ended {
    fs::write(test_dir.join("etcd.db"), file).expect("written");
    let mut command = raft(["backup"].into_iter().chain(line.split_whitespace()));
    command.current_dir(test_dir.path());
    run(test_dir, command)
}

/// Restores a cluster from an etcd file, and starts it. Returns the cluster and its HTTP ports.
fn restore(members: usize, file: &[u8], options: &str) -> (Cluster, Vec<u16>) {
    let mut cluster = Cluster::new(members);
    let http = cluster.add_http_addresses();
    let ports: Vec<u16> = (0..members).map(|member| cluster.port(member)).collect();
    for port in &ports {
        let own = format!("--data-dir data-{port} --listen :{port}");
        let all = format!("--cluster {} --token new", address_list(&ports));
        run_with(&cluster.test_dir, file, &format!("restore etcd.db {own} {all} {options}"))
            .exits(0);
    }
    cluster.start_all();
    cluster.leader();
    (cluster, http)
}

#[test]
fn three_members_continue_from_a_snapshot_of_etcd_at_a_higher_revision() {
    let (cluster, http) = restore(3, &snapshot_of_etcd(), "");
    let port = http[cluster.leader()];
    assert_eq!(
        ask(port, "", "kv/range", r#"{"key":"beer"}"#)["error"],
        "etcdserver: user name is empty"
    );
    let alice = log_in(port, "alice");
    let beer = ask(port, &alice, "kv/range", r#"{"key":"beer"}"#);
    assert_eq!(beer["kvs"][0]["mod_revision"], "6");
    assert_eq!(beer["header"]["revision"].as_str().expect("a revision").len(), 9, "{beer}");
    assert_eq!(
        ask(port, &alice, "kv/put", r#"{"key":"many/1"}"#)["error"],
        "etcdserver: permission denied"
    );

    // The bumped revision must survive the next backup, although no key was changed at that
    // revision.
    let (file, revision) = save(port, &log_in(port, "root"));
    assert_eq!(revision, beer["header"]["revision"]);
    let seen = run_with(&cluster.test_dir, &file, "inspect etcd.db -o json").exits(0).out;
    let seen: Value = serde_json::from_str(&seen).expect("JSON");
    assert_eq!((&seen["keys"], Value::from(seen["revision"].to_string())), (&json!(33), revision));
}

#[test]
fn history_leases_and_passwords_survive_a_backup_of_this_server() {
    let state = |port| {
        let root = log_in(port, "root");
        let read = |revision| {
            let range = json!({ "key": "a", "range_end": "z", "revision": revision });
            ask(port, &root, "kv/range", &range.to_string())
        };
        let role = ask(port, &root, "auth/role/get", r#"{"role":"app"}"#);
        [read(7), read(8), read(0), ask(port, &root, "lease/leases", "{}"), role]
    };
    let (_first, first) = restore(1, &snapshot_of_etcd(), "--keep-revisions");
    let (root, long) = (log_in(first[0], "root"), "k".repeat(1 << 20));
    let put = ask(first[0], &root, "kv/put", &json!({ "key": long }).to_string());
    assert_eq!(put["header"]["revision"], "10");
    let (_second, second) = restore(1, &save(first[0], &root).0, "--keep-revisions");
    let expected = state(first[0]);
    assert_eq!([0, 1, 2].map(|read| &expected[read]["count"]), ["31", "32", "34"]);
    assert!(state(second[0]) == expected);
}

#[test]
fn a_failed_restore_of_an_etcd_file_leaves_only_its_mark() {
    let (test_dir, file) = (TestDir::new(), snapshot_of_etcd());
    let restore = "restore etcd.db --data-dir new/data --listen :1";
    run_with(&test_dir, &file[..20_000], restore)
        .exits(7)
        .says(["etcd file is corrupt: the file is truncated"]);
    run_with(&test_dir, &file[..20_000], "inspect etcd.db").exits(7);
    run_with(&test_dir, &file, &format!("{restore} --quota 1000")).exits(1).says(["raise --quota"]);
    let left = fs::read_dir(test_dir.join("new/data")).expect("a directory").flatten();
    assert_eq!(Vec::from_iter(left.map(|it| it.file_name())), ["RESTORING"]);
}

#[test]
fn three_members_continue_from_an_older_revision_in_a_file_of_etcd() {
    let keys = |members, options, revision| {
        let (cluster, http) = restore(members, &snapshot_of_etcd(), options);
        let port = http[cluster.leader()];
        let range = json!({ "key": "a", "range_end": "z", "revision": revision }).to_string();
        ask(port, &log_in(port, "root"), "kv/range", &range)["kvs"].clone()
    };
    let older = keys(3, "--to-revision 6", 0);
    assert_eq!(older, keys(1, "--keep-revisions", 6));
    assert_ne!(older, keys(1, "", 0));
}
