//! Tests of the `--http` addresses, and of how the server closes connections to them.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use raftwright_testkit::e2e::etcd::{ask, start_raft};
use raftwright_testkit::e2e::health::get;
use raftwright_testkit::e2e::http2::{Frame, GOAWAY, Http2, PING, field};
use raftwright_testkit::e2e::{Cluster, Signal, TestDir, free_ports, http, raft, run};

/// Returns the last stream ID from a GOAWAY frame.
fn last_stream(frame: &Frame) -> u32 {
    u32::from_be_bytes(*frame.payload.first_chunk().expect("a stream"))
}

#[test]
fn a_graceful_shutdown_answers_calls_in_flight() {
    let test_dir = TestDir::new();
    let (server, port) = start_raft(&test_dir);
    let mut client = Http2::open(port, 1 << 20);
    client.ask("KV/Put", &field(1, "a"));
    let slow = client.begin("KV/Put");
    client.ask("KV/Put", &field(1, "a"));
    server.process().signal(Signal::TERM);
    assert_eq!(last_stream(&client.wait_for(GOAWAY)), u32::MAX >> 1);
    let ping = client.wait_for(PING);
    let late = client.call("KV/Put", &field(1, "late"));
    client.frame(PING, 1, 0, &ping.payload);
    client.send(slow, &field(1, "slow"), true);
    let frames: Vec<Frame> = std::iter::from_fn(|| client.read()).collect();
    assert_eq!(frames.iter().find(|frame| frame.kind == GOAWAY).map(last_stream), Some(late));
    for stream in [slow, late] {
        assert!(frames.iter().any(|frame| (frame.kind, frame.stream) == (0, stream)), "{frames:?}");
    }
    drop(client);
    assert_eq!(server.process().wait_end().code(), Some(0));
}

#[test]
fn a_removed_member_sends_goaway_and_closes_new_connections() {
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    let leaving = cluster.follower();
    let mut client = Http2::open(ports[leaving], 1 << 20);
    client.ask("KV/Put", &field(1, "a"));
    let address = cluster.servers[leaving].address();
    run(&cluster.test_dir, raft(["member", "remove", &address, "--endpoints", &cluster.list]))
        .exits(0);
    client.wait_for(GOAWAY);
    assert!(Http2::open(ports[leaving], 1 << 20).read().is_none(), "not even settings");
    assert_eq!(
        ["/livez", "/readyz", "/health"].map(|path| get(ports[leaving], path).0),
        [200, 503, 503]
    );
}

#[test]
fn the_api_is_at_several_addresses_and_a_unix_socket() {
    let mut cluster = Cluster::new(1);
    let ([one, other, health], path) = (free_ports(), cluster.test_dir.join("s"));
    let addresses = format!("unix:{},:{one},127.0.0.1:{other}", path.display());
    cluster.servers[0].add_arguments(&["--http", &addresses, "--health", &format!(":{health}")]);
    // The second startup finds the socket file that the first one left behind.
    for _ in 0..2 {
        cluster.kill_all();
        cluster.start_all();
        cluster.leader();
    }
    ask(one, "kv/put", r#"{"key":"a"}"#);
    assert_eq!(ask(other, "kv/range", r#"{"key":"a"}"#)["count"], "1");
    let url = &ask(one, "cluster/member/list", "{}")["members"][0]["clientURLs"][0];
    assert_eq!(*url, format!("http://127.0.0.1:{one}"));
    let mut socket = UnixStream::connect(path).expect("a socket");
    let request = "POST /v3/kv/range HTTP/1.0\r\ncontent-length: 14\r\n\r\n{\"key\":\"YQ==\"}";
    let mut answer = String::new();
    socket
        .write_all(request.as_bytes())
        .and_then(|()| socket.read_to_string(&mut answer))
        .expect("an answer");
    assert!(answer.contains(r#""count":"1""#), "{answer}");
    assert!(get(health, "/health?serializable=true").1.contains(r#""health":"true""#));
}

#[test]
fn a_foreign_host_header_is_accepted_for_the_api_unless_a_browser_sends_it() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    let status = |line: &str, origin: &str| {
        http::send(port, &format!("{line} HTTP/1.1\r\nHost: etcd\r\n{origin}"), r#"{"key":"YQ=="}"#)
            .status
    };
    assert_eq!(status("POST /v3/kv/put", ""), 200);
    assert_eq!(status("POST /v3/kv/put", "Origin: http://etcd\r\n"), 403);
    assert_eq!(status("GET /livez", ""), 200);
    assert_eq!(status("GET /v1/status", ""), 403);
}
