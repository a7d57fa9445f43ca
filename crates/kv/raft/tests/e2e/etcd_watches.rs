//! Tests of etcd's watch API over JSON. In addition, `compat/go/cmd/matrix` compares the responses
//! with those of a real etcd.

use std::io::{BufRead, BufReader, Read};
use std::net::TcpStream;

use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::{ask, open, start_raft};
use raftwright_testkit::e2e::leases::{put, start, wait_until};
use raftwright_testkit::e2e::{Cluster, TestDir, raft, run};

/// Opens a watch stream, and reads the HTTP response headers.
fn open_stream(port: u16, requests: &str) -> BufReader<TcpStream> {
    let mut stream = open(port, "watch", requests);
    let mut head = stream.by_ref().lines().map(|line| line.expect("a line"));
    head.find(String::is_empty).expect("the end of the head");
    stream
}

/// Returns the next response from a stream. It must be exactly one HTTP chunk, because some clients
/// parse each chunk as one response.
fn receive(stream: &mut BufReader<TcpStream>) -> Value {
    let mut chunk = Vec::new();
    while chunk.trim_ascii().is_empty() {
        let mut length = String::new();
        stream.read_line(&mut length).expect("the length of a chunk");
        let length = usize::from_str_radix(length.trim(), 16).expect("a number");
        chunk = vec![0; length + "\r\n".len()];
        stream.read_exact(&mut chunk).expect("a chunk");
    }
    serde_json::from_slice(&chunk).expect("one response")
}

#[test]
fn a_large_revision_is_one_http_chunk() {
    let test_dir = TestDir::new();
    let (_raft, port) = start_raft(&test_dir);
    for key in ["f1", "f2", "f3", "f4"] {
        ask(port, "kv/put", &json!({ "key": key, "value": "v".repeat(1100 * 1024) }).to_string());
    }
    let mut stream =
        open_stream(port, r#"{"create_request":{"key":"f","range_end":"g","prev_kv":true}}"#);
    assert_eq!(receive(&mut stream)["result"]["created"], true);
    ask(port, "kv/deleterange", r#"{"key":"f","range_end":"g"}"#);
    assert_eq!(receive(&mut stream)["result"]["events"].as_array().map(Vec::len), Some(4));
}

#[test]
fn each_watch_response_is_sent_in_separate_http_chunks() {
    let test_dir = TestDir::new();
    let (_raft, port) = start_raft(&test_dir);
    // Two of these values are too large for one fragment.
    for key in ["f1", "f2"] {
        ask(port, "kv/put", &json!({ "key": key, "value": "v".repeat(1100 * 1024) }).to_string());
    }
    let requests = r#"{"create_request":{"key":"f","range_end":"g","prev_kv":true,"fragment":true}}
        {"create_request":{"key":"a"}} {"create_request":{"key":"b"}}"#;
    let mut stream = open_stream(port, requests);
    for _ in 0..3 {
        assert_eq!(receive(&mut stream)["result"]["created"], true);
    }
    ask(port, "kv/deleterange", r#"{"key":"f","range_end":"g"}"#);
    for is_fragment in [json!(true), Value::Null] {
        assert_eq!(receive(&mut stream)["result"]["fragment"], is_fragment);
    }
}

#[test]
fn compaction_near_the_quota_does_not_cancel_an_up_to_date_watcher() {
    let mut cluster = Cluster::new(3);
    for server in &mut cluster.servers {
        server.add_arguments(&["--quota", "1MiB", "--history", "manual"]);
        // An election would close the stream, or fail a put that is in flight.
        server.set_election_timeout("5s");
    }
    let ports = start(&mut cluster);
    let port = ports[cluster.follower()];
    let mut stream = open_stream(port, r#"{"create_request":{"key":"beer"}}"#);
    assert_eq!(receive(&mut stream)["result"]["created"], true);
    // The first values leave room for no history at all.
    let sizes = [500_000, 500_000, 500_000].into_iter().chain([30_000; 40]);
    for (bytes, revision) in sizes.zip(2..) {
        assert_eq!(put(port, bytes), Value::Null);
        let event = &receive(&mut stream)["result"]["events"][0];
        assert_eq!(event["kv"]["mod_revision"], format!("{revision}"), "{bytes} bytes");
    }
    let old = ask(port, "kv/range", r#"{"key":"beer","revision":2}"#);
    assert_eq!(old["error"], "etcdserver: mvcc: required revision has been compacted");
    wait_until("`raft why` tells of it", || {
        let why = run(&cluster.test_dir, raft(["why", "--endpoints", &cluster.list]));
        why.out.contains("history shortened") && why.out.contains("raise the quota")
    });
}

#[test]
fn the_interval_of_progress_notifications_is_an_option() {
    let mut cluster = Cluster::new(1);
    cluster.servers[0].add_arguments(&["--watch-progress-interval", "100ms"]);
    let port = start(&mut cluster)[0];
    let mut stream = open_stream(port, r#"{"create_request":{"key":"a","progress_notify":true}}"#);
    assert_eq!(receive(&mut stream)["result"]["created"], true);
    assert_eq!(receive(&mut stream)["result"]["header"]["revision"], "1");
}
