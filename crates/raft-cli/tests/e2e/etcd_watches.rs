//! Tests of etcd's watches. The same streams go to a server and to a real etcd, and the responses are compared.

use std::io::{BufRead, BufReader, Read};
use std::net::TcpStream;

use serde_json::Value;

use crate::etcd::{ask, normalize, open, start_etcd, start_raft};
use crate::support::{Scene, are_installed};

use Step::{Call, Receive, Watch};

/// In a request, this stands for a value that is too large to share a fragment with another one.
const LARGE: &str = "LARGE";

enum Step {
    /// Opens a stream with these requests, in place of the last one.
    Watch(&'static str),
    /// Reads this many responses of the stream.
    Receive(usize),
    /// Makes another call.
    Call(&'static str, &'static str),
}

/// Cases in their order. Where a step must cause no response, a later step causes one.
const CASES: &[(&str, &[Step])] = &[
    (
        "ids count from 0, and skip those in use",
        &[
            Watch(
                r#"{"create_request":{"key":"a","watch_id":1}} {"create_request":{"key":"b"}}
                   {"create_request":{"key":"c"}}"#,
            ),
            Receive(3),
            Call("kv/put", r#"{"key":"c","value":"1"}"#),
            Receive(1),
        ],
    ),
    (
        "an id is in use",
        &[
            Watch(
                r#"{"create_request":{"key":"a","watch_id":7}} {"create_request":{"key":"b","watch_id":7}}"#,
            ),
            Receive(2),
            Call("kv/put", r#"{"key":"b","value":"1"}"#),
            Call("kv/put", r#"{"key":"a","value":"1"}"#),
            Receive(1),
        ],
    ),
    (
        "an empty range does not end the stream",
        &[
            Watch(
                r#"{"create_request":{"key":"a","range_end":"a"}} {"create_request":{"key":"a"}}"#,
            ),
            Receive(2),
        ],
    ),
    (
        "without a start, only later events come",
        &[
            Watch(r#"{"create_request":{"key":"a"}}"#),
            Receive(1),
            Call("kv/put", r#"{"key":"a","value":"2"}"#),
            Receive(1),
        ],
    ),
    (
        "a start in the future",
        &[
            Watch(r#"{"create_request":{"key":"a","start_revision":7}}"#),
            Receive(1),
            Call("kv/put", r#"{"key":"a","value":"at 6"}"#),
            Call("kv/put", r#"{"key":"a","value":"at 7"}"#),
            Receive(1),
        ],
    ),
    (
        "a start at the compacted revision",
        &[
            Call("kv/compaction", r#"{"revision":6,"physical":true}"#),
            Watch(r#"{"create_request":{"key":"a","start_revision":6}}"#),
            Receive(2),
        ],
    ),
    (
        "a start below the compacted revision",
        &[Watch(r#"{"create_request":{"key":"a","start_revision":5}}"#), Receive(2)],
    ),
    (
        "the events of a revision are in the order of the operations",
        &[
            Watch(r#"{"create_request":{"key":"a","range_end":"z"}}"#),
            Receive(1),
            Call(
                "kv/txn",
                r#"{"success":[{"request_put":{"key":"c"}},{"request_delete_range":{"key":"a"}},{"request_put":{"key":"b"}}]}"#,
            ),
            Receive(1),
            Watch(r#"{"create_request":{"key":"a","range_end":"z","start_revision":8}}"#),
            Receive(2),
        ],
    ),
    (
        "the keys of a revoked lease are sorted",
        &[
            Call("lease/grant", r#"{"ID":7,"TTL":600}"#),
            Call("kv/put", r#"{"key":"l2","lease":7}"#),
            Call("kv/put", r#"{"key":"l3","lease":7}"#),
            Call("kv/put", r#"{"key":"l1","lease":7}"#),
            Watch(r#"{"create_request":{"key":"l","range_end":"m"}}"#),
            Receive(1),
            Call("lease/revoke", r#"{"ID":7}"#),
            Receive(1),
        ],
    ),
    (
        "a creation has no previous record, a change and a deletion have one",
        &[
            Watch(r#"{"create_request":{"key":"a","prev_kv":true}}"#),
            Receive(1),
            Call("kv/put", r#"{"key":"a","value":"new"}"#),
            Receive(1),
            Call("kv/put", r#"{"key":"a","value":"changed"}"#),
            Receive(1),
            Call("kv/deleterange", r#"{"key":"a"}"#),
            Receive(1),
        ],
    ),
    (
        "a cancelled watcher gets no events",
        &[
            Watch(
                r#"{"create_request":{"key":"a"}} {"create_request":{"key":"b"}} {"cancel_request":{}}"#,
            ),
            Receive(3),
            Call("kv/put", r#"{"key":"a"}"#),
            Call("kv/put", r#"{"key":"b"}"#),
            Receive(1),
        ],
    ),
    (
        "the cancellation of an unknown id has no response",
        &[Watch(r#"{"cancel_request":{"watch_id":5}} {"create_request":{"key":"a"}}"#), Receive(1)],
    ),
    (
        "a request for progress",
        &[Watch(r#"{"create_request":{"key":"a"}} {"progress_request":{}}"#), Receive(2)],
    ),
    (
        "a large revision comes in fragments",
        &[
            Call("kv/put", r#"{"key":"f1","value":"LARGE"}"#),
            Call("kv/put", r#"{"key":"f2","value":"LARGE"}"#),
            Watch(
                r#"{"create_request":{"key":"f","range_end":"g","prev_kv":true,"fragment":true}}"#,
            ),
            Receive(1),
            Call("kv/deleterange", r#"{"key":"f","range_end":"g"}"#),
            Receive(2),
        ],
    ),
    (
        "a large revision is whole unless the client accepts fragments",
        &[
            Watch(
                r#"{"create_request":{"key":"f","range_end":"g","prev_kv":true,"start_revision":20}}"#,
            ),
            Receive(2),
        ],
    ),
];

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
    let mut response = serde_json::from_slice(&json).expect("one response");
    normalize(&mut response);
    response
}

/// Returns all responses of the streams in a case.
fn responses(port: u16, steps: &[Step]) -> Value {
    let (mut stream, mut responses) = (None, Vec::new());
    for step in steps {
        match step {
            Watch(requests) => stream = Some(open_stream(port, requests)),
            Receive(count) => {
                let stream = stream.as_mut().expect("an open stream");
                responses.extend((0..*count).map(|_| receive(stream)));
            }
            Call(path, request) => {
                let answer = ask(port, path, &request.replace(LARGE, &"v".repeat(1100 * 1024)));
                assert!(answer["error"].is_null(), "{path} {request}: {answer}");
            }
        }
    }
    responses.into()
}

#[test]
fn watches_get_the_responses_of_etcd() {
    if !are_installed(&["etcd"]) {
        return;
    }
    let scene = Scene::new();
    let ((_etcd, theirs), (_raft, ours)) = (start_etcd(&scene), start_raft(&scene));
    for (case, steps) in CASES {
        let [expected, answer] = [theirs, ours].map(|port| responses(port, steps).to_string());
        assert!(answer == expected, "{case}\n  etcd: {expected:.2000}\n  raft: {answer:.2000}");
    }
}
