//! Tests of migrating data between this server and a real etcd with snapshots, in both directions.

use std::fs;
use std::io::BufRead;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::{ask, open, start_raft};
use raftwright_testkit::e2e::{
    Process, Server, Signal, TestDir, clean, free_ports, raft, require, run,
};

/// Writes keys with values from 0 bytes to 1 MiB, a lease, and a partly compacted history.
pub(crate) fn fill(port: u16) {
    ask(port, "lease/grant", r#"{"ID":"7","TTL":"1000"}"#);
    for part in 0..40 {
        let put = |number: usize| {
            let value = "v".repeat(part * number % 300);
            json!({ "request_put": { "key": format!("{part}/{number}"), "value": value } })
        };
        let puts: Vec<Value> = (0..100).map(put).collect();
        ask(port, "kv/txn", &json!({ "success": puts }).to_string());
    }
    for power in 0..=20 {
        let (key, value) = (format!("size {power}"), "v".repeat(1 << power));
        ask(port, "kv/put", &json!({ "key": key, "value": value, "lease": "7" }).to_string());
    }
    ask(port, "kv/put", &json!({ "key": "long".repeat(100_000) }).to_string());
    ask(port, "kv/compaction", r#"{"revision":"30"}"#);
    ask(port, "kv/put", r#"{"key":"0/0","value":"again"}"#);
    // End with a delete, so that no live key has the latest revision.
    ask(port, "kv/deleterange", r#"{"key":"1/","range_end":"10"}"#);
}

/// Runs `etcdctl`, which must succeed. Returns its output.
pub(crate) fn etcdctl(test_dir: &TestDir, port: u16, args: &[&str]) -> String {
    let mut command = clean("etcdctl");
    command.args(args).args(["--dial-timeout", "60s", "--command-timeout", "60s"]);
    command.args(["--endpoints", &format!("127.0.0.1:{port}")]);
    run(test_dir, command).exits(0).out
}

/// Runs `etcdutl`, which must succeed.
pub(crate) fn etcdutl(test_dir: &TestDir, args: &[&str]) {
    let mut command = clean("etcdutl");
    command.args(args);
    run(test_dir, command).exits(0);
}

/// Starts a real etcd. Returns the process and its client port.
fn start_etcd(test_dir: &TestDir) -> (Process, u16) {
    let [port, peers] = free_ports();
    let (url, peer) = (format!("http://127.0.0.1:{port}"), format!("http://127.0.0.1:{peers}"));
    let mut command = clean("etcd");
    command.args(["--data-dir", test_dir.join("etcd").to_str().expect("text")]);
    command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    command.args(["--listen-peer-urls", &peer]);
    let etcd = Process::spawn(command, "etcd", &test_dir.record("etcd"));
    etcd.wait_err("serving client traffic");
    (etcd, port)
}

/// Creates the users root and alice, and enables authentication. alice may read the keys under
/// `2/`.
pub(crate) fn add_users(test_dir: &TestDir, port: u16) {
    for line in [
        "user add root:pw",
        "role add app",
        "role grant-permission app read 2/ --prefix",
        "user add alice:beer",
        "user grant-role alice app",
        "auth enable",
    ] {
        etcdctl(test_dir, port, &line.split(' ').collect::<Vec<_>>());
    }
}

/// Returns the keys, the history, the lease and the permissions, as clients see them.
pub(crate) fn state(test_dir: &TestDir, port: u16) -> Vec<Value> {
    let ask = |line: &str| {
        let args: Vec<&str> = line.split(' ').chain(["--write-out", "json"]).collect();
        serde_json::from_str::<Value>(&etcdctl(test_dir, port, &args)).expect("JSON")
    };
    let all = ask("--user root:pw get 0 z");
    assert_eq!(all["count"], 3922);
    let lease = ask("--user root:pw lease timetolive 7 --keys");
    // etcd returns the keys of a lease in arbitrary order.
    let mut leased = lease["keys"].as_array().cloned().expect("keys");
    leased.sort_by_key(Value::to_string);
    let mut state = vec![all["header"]["revision"].clone(), all["kvs"].clone(), leased.into()];
    for (line, field) in [
        ("--user root:pw lease timetolive 7", "granted-ttl"),
        ("--user root:pw get 0 2 --rev 31", "kvs"),
        ("--user root:pw get 0 2 --rev 64", "kvs"),
        ("--user root:pw role get app", "perm"),
        ("--user alice:beer get 2/ --prefix", "kvs"),
    ] {
        state.push(ask(line)[field].clone());
    }
    assert!(!state.contains(&Value::Null));
    state
}

/// Checks that both servers have the same state, and assign the same revision to the next write.
fn check_same(test_dir: &TestDir, ports: [u16; 2]) {
    assert!(state(test_dir, ports[0]) == state(test_dir, ports[1]), "the states differ");
    let put = ["--user", "root:pw", "put", "~", "next", "--write-out", "json"];
    for port in ports {
        assert!(etcdctl(test_dir, port, &put).contains(r#""revision":66,"#));
    }
}

/// Restores a server from an etcd file, and starts it. Returns the server and its HTTP port.
fn restore(test_dir: &TestDir, file: &str) -> (Server, u16) {
    let [port, http] = free_ports();
    let mut server = Server::new(test_dir, &format!(":{port}"), port);
    let mut command = raft(["backup", "restore", file, "--keep-revisions", "--listen"]);
    command.arg(server.address()).arg("--data-dir").arg(server.dir());
    run(test_dir, command).exits(0);
    server.add_arguments(&["--http", &format!(":{http}")]);
    server.start(test_dir).wait_err("this server is the leader");
    (server, http)
}

#[test]
fn a_real_etcd_continues_from_a_snapshot() {
    require(&["etcd", "etcdctl", "etcdutl"]);
    let test_dir = TestDir::new();
    let (_raft, port) = start_raft(&test_dir);
    fill(port);
    add_users(&test_dir, port);
    let (file, dir) = (test_dir.join("snapshot.db"), test_dir.join("etcd"));
    let (file, dir) = (file.to_str().expect("text"), dir.to_str().expect("text"));
    etcdctl(&test_dir, port, &["--user", "root:pw", "snapshot", "save", file]);
    // `snapshot status` also checks the pages of the database file.
    etcdutl(&test_dir, &["snapshot", "status", file]);
    etcdutl(&test_dir, &["snapshot", "restore", file, "--data-dir", dir]);
    let (_etcd, etcd) = start_etcd(&test_dir);
    check_same(&test_dir, [port, etcd]);
}

#[test]
fn a_server_continues_from_the_files_of_a_real_etcd() {
    require(&["etcd", "etcdctl", "etcdutl"]);
    let test_dir = TestDir::new();
    let (running, etcd) = start_etcd(&test_dir);
    fill(etcd);
    add_users(&test_dir, etcd);
    let paths = ["snapshot.db", "etcd/member/snap/db", "bumped"].map(|name| test_dir.join(name));
    let [file, database, bumped] = paths.each_ref().map(|path| path.to_str().expect("text"));
    etcdctl(&test_dir, etcd, &["--user", "root:pw", "snapshot", "save", file]);
    let (_first, first) = restore(&test_dir, file);
    check_same(&test_dir, [etcd, first]);

    let inspect = |file: &str| run(&test_dir, raft(["backup", "inspect", file]));
    inspect(database).exits(9).says(["in use by etcd"]);
    running.signal(Signal::TERM);
    running.wait_end();
    let (_second, second) = restore(&test_dir, database);
    assert!(state(&test_dir, first) == state(&test_dir, second), "the states differ");

    let bump = ["--bump-revision", "1000", "--mark-compacted", "--data-dir", bumped];
    etcdutl(&test_dir, &[&["snapshot", "restore", file][..], &bump].concat());
    let seen = inspect(&format!("{bumped}/member/snap/db")).exits(0).out;
    assert!(seen.contains("3922, revision 1065"), "{seen}");
}

#[test]
fn a_snapshot_as_json_is_the_same_file() {
    require(&["etcdctl"]);
    let test_dir = TestDir::new();
    let (_raft, port) = start_raft(&test_dir);
    let file = test_dir.join("snapshot.db");
    etcdctl(&test_dir, port, &["snapshot", "save", file.to_str().expect("text")]);
    let lines = open(port, "maintenance/snapshot", "{}").lines().map(|line| line.expect("a line"));
    let blob = |line: String| {
        let message: Value = serde_json::from_str(&line).expect("JSON");
        let blob = message["result"]["blob"].as_str().expect("a blob");
        BASE64_STANDARD.decode(blob).expect("base64")
    };
    let blobs: Vec<u8> = lines.filter(|line| line.starts_with('{')).flat_map(blob).collect();
    let saved = fs::read(file).expect("a file");
    // Each file has the date at which it was saved, and ends with its SHA-256 hash.
    let differences = blobs.iter().zip(&saved).filter(|(a, b)| a != b).count();
    assert!(blobs.len() == saved.len() && differences <= 8 + 32, "{differences}");
}
