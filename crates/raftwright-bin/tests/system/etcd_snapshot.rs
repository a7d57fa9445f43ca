//! The way back to etcd: a real etcd starts from a snapshot that `etcdctl` got from a server.

use std::fs;
use std::io::BufRead;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::{ask, open, start_raft};
use raftwright_testkit::e2e::{Process, Scene, clean, free_ports, require, run};

/// Writes keys with values from nothing to 1 MiB, and a lease.
fn fill(port: u16) {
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
    ask(port, "kv/put", r#"{"key":"0/0","value":"again"}"#);
    // No key has the newest revision then.
    ask(port, "kv/deleterange", r#"{"key":"1/","range_end":"10"}"#);
}

/// Runs `etcdctl`, which must succeed. Returns its output.
fn etcdctl(scene: &Scene, port: u16, args: &[&str]) -> String {
    let mut command = clean("etcdctl");
    command.args(args).args(["--command-timeout", "60s"]);
    command.args(["--endpoints", &format!("127.0.0.1:{port}")]);
    run(scene, command).exits(0).out
}

/// Runs `etcdutl`, which must succeed.
fn etcdutl(scene: &Scene, args: &[&str]) {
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

/// Returns the revision, all keys, and the time of the lease with its keys.
fn state(scene: &Scene, port: u16) -> [Value; 4] {
    let all = etcdctl(scene, port, &["get", "", "--prefix", "--write-out", "json"]);
    let all: Value = serde_json::from_str(&all).expect("JSON");
    let lease = ask(port, "lease/timetolive", r#"{"ID":"7","keys":true}"#);
    // etcd returns them in any order.
    let mut leased = lease["keys"].as_array().cloned().unwrap_or_default();
    leased.sort_by_key(Value::to_string);
    let (revision, keys) = (all["header"]["revision"].clone(), all["kvs"].clone());
    [revision, keys, lease["grantedTTL"].clone(), leased.into()]
}

#[test]
fn a_real_etcd_continues_from_a_snapshot() {
    require(&["etcd", "etcdctl", "etcdutl"]);
    let scene = Scene::new();
    let (_raft, port) = start_raft(&scene);
    fill(port);
    let (file, dir) = (scene.join("snapshot.db"), scene.join("etcd"));
    let (file, dir) = (file.to_str().expect("text"), dir.to_str().expect("text"));
    etcdctl(&scene, port, &["snapshot", "save", file]);
    // This also checks the pages of the file.
    etcdutl(&scene, &["snapshot", "status", file]);
    etcdutl(&scene, &["snapshot", "restore", file, "--data-dir", dir]);
    let (_etcd, etcd) = start_etcd(&scene);
    let (expected, restored) = (state(&scene, port), state(&scene, etcd));
    assert_eq!(expected[1].as_array().map(Vec::len), Some(3921));
    assert!(restored == expected, "revision, keys or lease differ");
    let put = r#"{"key":"next"}"#;
    assert_eq!(ask(etcd, "kv/put", put), ask(port, "kv/put", put));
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
