//! Moves between a server and a real etcd, in both directions.

use std::fs;
use std::io::BufRead;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::{ask, open, start_raft};
use raftwright_testkit::e2e::{
    Process, Scene, Server, Signal, clean, free_ports, raft, require, run,
};

/// Writes keys with values from nothing to 1 MiB, a lease, and a history that is compacted in part.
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
    // No key has the newest revision then.
    ask(port, "kv/deleterange", r#"{"key":"1/","range_end":"10"}"#);
}

/// Runs `etcdctl`, which must succeed. Returns its output.
pub(crate) fn etcdctl(scene: &Scene, port: u16, args: &[&str]) -> String {
    let mut command = clean("etcdctl");
    command.args(args).args(["--dial-timeout", "60s", "--command-timeout", "60s"]);
    command.args(["--endpoints", &format!("127.0.0.1:{port}")]);
    run(scene, command).exits(0).out
}

/// Runs `etcdutl`, which must succeed.
pub(crate) fn etcdutl(scene: &Scene, args: &[&str]) {
    let mut command = clean("etcdutl");
    command.args(args);
    run(scene, command).exits(0);
}

/// Starts a real etcd. Returns its port for clients.
fn start_etcd(scene: &Scene) -> (Process, u16) {
    let [port, peers] = free_ports();
    let (url, peer) = (format!("http://127.0.0.1:{port}"), format!("http://127.0.0.1:{peers}"));
    let mut command = clean("etcd");
    command.args(["--data-dir", scene.join("etcd").to_str().expect("text")]);
    command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    command.args(["--listen-peer-urls", &peer]);
    let etcd = Process::spawn(command, "etcd", &scene.record("etcd"));
    etcd.wait_err("serving client traffic");
    (etcd, port)
}

/// Creates root, and alice who may read the keys below `2/`, and requires logins.
pub(crate) fn add_users(scene: &Scene, port: u16) {
    for line in [
        "user add root:pw",
        "role add app",
        "role grant-permission app read 2/ --prefix",
        "user add alice:beer",
        "user grant-role alice app",
        "auth enable",
    ] {
        etcdctl(scene, port, &line.split(' ').collect::<Vec<_>>());
    }
}

/// Returns what clients see of keys, history, the lease and permissions.
pub(crate) fn state(scene: &Scene, port: u16) -> Vec<Value> {
    let ask = |line: &str| {
        let args: Vec<&str> = line.split(' ').chain(["--write-out", "json"]).collect();
        serde_json::from_str::<Value>(&etcdctl(scene, port, &args)).expect("JSON")
    };
    let all = ask("--user root:pw get 0 z");
    assert_eq!(all["count"], 3922);
    let lease = ask("--user root:pw lease timetolive 7 --keys");
    // etcd returns them in any order.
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

/// Checks that both servers have the same state, and give the next change the same revision.
fn check_same(scene: &Scene, ports: [u16; 2]) {
    assert!(state(scene, ports[0]) == state(scene, ports[1]), "the states differ");
    let put = ["--user", "root:pw", "put", "~", "next", "--write-out", "json"];
    for port in ports {
        assert!(etcdctl(scene, port, &put).contains(r#""revision":66,"#));
    }
}

/// Starts a server from a file of etcd. Returns its HTTP port.
fn restore(scene: &Scene, file: &str) -> (Server, u16) {
    let [port, http] = free_ports();
    let mut server = Server::new(scene, &format!(":{port}"), port);
    let mut command = raft(["snapshot", "restore", file, "--keep-revisions", "--listen"]);
    command.arg(server.address()).arg("--data-dir").arg(server.dir());
    run(scene, command).exits(0);
    server.add_arguments(&["--http", &format!(":{http}")]);
    server.start(scene).wait_err("this server leads");
    (server, http)
}

#[test]
fn a_real_etcd_continues_from_a_snapshot() {
    require(&["etcd", "etcdctl", "etcdutl"]);
    let scene = Scene::new();
    let (_raft, port) = start_raft(&scene);
    fill(port);
    add_users(&scene, port);
    let (file, dir) = (scene.join("snapshot.db"), scene.join("etcd"));
    let (file, dir) = (file.to_str().expect("text"), dir.to_str().expect("text"));
    etcdctl(&scene, port, &["--user", "root:pw", "snapshot", "save", file]);
    // This also checks the pages of the file.
    etcdutl(&scene, &["snapshot", "status", file]);
    etcdutl(&scene, &["snapshot", "restore", file, "--data-dir", dir]);
    let (_etcd, etcd) = start_etcd(&scene);
    check_same(&scene, [port, etcd]);
}

#[test]
fn a_server_continues_from_the_files_of_a_real_etcd() {
    require(&["etcd", "etcdctl", "etcdutl"]);
    let scene = Scene::new();
    let (running, etcd) = start_etcd(&scene);
    fill(etcd);
    add_users(&scene, etcd);
    let paths = ["snapshot.db", "etcd/member/snap/db", "bumped"].map(|name| scene.join(name));
    let [file, database, bumped] = paths.each_ref().map(|path| path.to_str().expect("text"));
    etcdctl(&scene, etcd, &["--user", "root:pw", "snapshot", "save", file]);
    let (_first, first) = restore(&scene, file);
    check_same(&scene, [etcd, first]);

    let inspect = |file: &str| run(&scene, raft(["snapshot", "inspect", file]));
    inspect(database).exits(9).says(["etcd is using it"]);
    running.signal(Signal::TERM);
    running.wait_end();
    let (_second, second) = restore(&scene, database);
    assert!(state(&scene, first) == state(&scene, second), "the states differ");

    let bump = ["--bump-revision", "1000", "--mark-compacted", "--data-dir", bumped];
    etcdutl(&scene, &[&["snapshot", "restore", file][..], &bump].concat());
    let seen = inspect(&format!("{bumped}/member/snap/db")).exits(0).out;
    assert!(seen.contains("3922, revision 1065"), "{seen}");
}

#[test]
fn a_snapshot_as_json_is_the_same_file() {
    require(&["etcdctl"]);
    let scene = Scene::new();
    let (_raft, port) = start_raft(&scene);
    let file = scene.join("snapshot.db");
    etcdctl(&scene, port, &["snapshot", "save", file.to_str().expect("text")]);
    let lines = open(port, "maintenance/snapshot", "{}").lines().map(|line| line.expect("a line"));
    let blob = |line: String| {
        let message: Value = serde_json::from_str(&line).expect("JSON");
        let blob = message["result"]["blob"].as_str().expect("a blob");
        BASE64_STANDARD.decode(blob).expect("base64")
    };
    let blobs: Vec<u8> = lines.filter(|line| line.starts_with('{')).flat_map(blob).collect();
    assert!(blobs == fs::read(file).expect("a file"));
}
