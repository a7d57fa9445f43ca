//! Tests of etcd's watches in JSON. `compat/cmd/matrix` compares their responses with those of a real etcd.

use std::io::{BufRead, BufReader, Read};
use std::net::TcpStream;

use serde_json::{Value, json};

use raftwright_testkit::e2e::Scene;
use raftwright_testkit::e2e::etcd::{ask, open, start_raft};

/// Opens a stream, and reads the head of the response.
fn open_stream(port: u16, requests: &str) -> BufReader<TcpStream> {
    let mut stream = open(port, "watch", requests);
    let mut head = stream.by_ref().lines().map(|line| line.expect("a line"));
    head.find(String::is_empty).expect("the end of the head");
    stream
}

/// Returns the next response of a stream. No chunk may have parts of two responses, because some clients parse
/// each chunk as one.
fn receive(stream: &mut BufReader<TcpStream>) -> Value {
    let mut json = Vec::new();
    while json.trim_ascii().is_empty() || !json.ends_with(b"\n") {
        let mut length = String::new();
        stream.read_line(&mut length).expect("the length of a chunk");
        let length = usize::from_str_radix(length.trim(), 16).expect("a number");
        let mut chunk = vec![0; length + "\r\n".len()];
        stream.read_exact(&mut chunk).expect("a chunk");
        json.extend(&chunk[..length]);
    }
    serde_json::from_slice(&json).expect("one response")
}

#[test]
fn each_response_has_chunks_of_its_own() {
    let scene = Scene::new();
    let (_raft, port) = start_raft(&scene);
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
