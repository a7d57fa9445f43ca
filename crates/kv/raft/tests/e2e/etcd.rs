//! Tests of etcd's API. In addition, `compat/go/cmd/matrix` compares the responses with those of a
//! real etcd.

use std::io::{Read, Write};
use std::net::TcpStream;

use raftwright_testkit::e2e::etcd::{ask, start_raft};
use raftwright_testkit::e2e::{Cluster, Signal, TIMEOUT, TestDir};

#[test]
fn a_serializable_read_on_a_follower_sees_the_writes_that_it_acknowledged() {
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    let leader = cluster.leader();
    let follower = ports[(leader + 1) % 3];
    let put = || ask(follower, "kv/put", r#"{"key":"a"}"#);
    let read = || ask(follower, "kv/range", r#"{"key":"a","serializable":true}"#);
    for _ in 0..100 {
        assert_eq!(put()["header"]["revision"], read()["header"]["revision"]);
    }

    // The quorum is lost before the leader sends its commit index.
    let others = [leader, (leader + 2) % 3].map(|other| cluster.servers[other].process());
    let last = put();
    others.iter().for_each(|other| other.signal(Signal::STOP));
    assert_eq!(last["header"]["revision"], read()["header"]["revision"]);
    others.iter().for_each(|other| other.signal(Signal::CONT));
}

#[test]
fn hash_and_hashkv_return_the_same_hash() {
    let test_dir = TestDir::new();
    let (_raft, port) = start_raft(&test_dir);
    ask(port, "kv/put", r#"{"key":"a","value":"1"}"#);
    let of_keys = ask(port, "maintenance/hashkv", "{}");
    assert!(of_keys["hash"].is_u64() && of_keys["compact_revision"] == "-1", "{of_keys}");
    assert_eq!(ask(port, "maintenance/hash", "{}")["hash"], of_keys["hash"]);
}

#[test]
fn a_grpc_method_called_with_a_plain_text_content_type_is_not_found() {
    let test_dir = TestDir::new();
    let (_raft, port) = start_raft(&test_dir);
    let send = |request: &str| {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("an open port");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a limit");
        let head = format!("{request}\r\nhost: localhost:{port}\r\nconnection: close");
        stream.write_all(format!("{head}\r\ncontent-length: 0\r\n\r\n").as_bytes()).expect("sent");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("an answer");
        answer
    };
    let health = send("GET /health HTTP/1.1");
    assert!(
        health.starts_with("HTTP/1.1 200") && health.contains(r#""health":"true""#),
        "{health}"
    );
    // A web page of another site could send this.
    let page = "POST /etcdserverpb.Maintenance/Defragment HTTP/1.1\r\ncontent-type: text/plain";
    let rejected = send(page);
    assert!(rejected.starts_with("HTTP/1.1 404"), "{rejected}");
}
