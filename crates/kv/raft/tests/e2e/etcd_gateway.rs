//! Tests of streams, WebSockets and large responses in the JSON gateway.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::{ask, start_raft};
use raftwright_testkit::e2e::health::{metric, wait_for_metric};
use raftwright_testkit::e2e::http2::{Http2, field};
use raftwright_testkit::e2e::logins::{self, add_root_and_alice, log_in};
use raftwright_testkit::e2e::{Cluster, TIMEOUT, TestDir, as_etcd, free_ports, http};

use crate::etcd_flags::urls;

/// Creates a watcher for the key `a`.
const WATCH_A: &str = r#"{"create_request":{"key":"YQ=="}}"#;

/// The first byte of a WebSocket frame: its opcode, and the flag that ends a message.
const TEXT: u8 = 0x01;
const CLOSE: u8 = 0x08;
const PING: u8 = 0x09;
const PONG: u8 = 0x0a;
const LAST: u8 = 0x80;

/// An HTTP/1.1 connection with one request, whose body stays open.
struct Call(BufReader<TcpStream>);

impl Call {
    fn open(port: u16, method_and_path: &str, headers: &str) -> Self {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("an open port");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a limit");
        let head = format!("{method_and_path} HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n");
        stream.write_all(head.as_bytes()).expect("sent");
        Self(BufReader::new(stream))
    }

    fn chunked(port: u16, path: &str) -> Self {
        Self::open(port, &format!("POST /v3/{path}"), "transfer-encoding: chunked\r\n")
    }

    /// Sends a WebSocket handshake, and returns the head of the response too.
    fn websocket(port: u16, path: &str, headers: &str) -> (Self, String) {
        let headers = format!(
            "connection: Upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
             sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n{headers}"
        );
        let mut call = Self::open(port, &format!("GET /v3/{path}"), &headers);
        let head = call.read_head();
        (call, head)
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        assert!(self.0.read_line(&mut line).expect("a line") > 0, "the connection is closed");
        line
    }

    fn read_head(&mut self) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head += &self.read_line();
        }
        head
    }

    fn send_chunk(&mut self, text: &str) {
        write!(self.0.get_mut(), "{:x}\r\n{text}\r\n", text.len()).expect("sent");
    }

    /// Reads chunks up to the end of a JSON value.
    fn read_json(&mut self) -> Value {
        let mut text = Vec::new();
        loop {
            let length = u64::from_str_radix(self.read_line().trim(), 16).expect("a chunk");
            if length == 0 {
                return serde_json::from_slice(&text).expect("JSON");
            }
            (&mut self.0).take(length).read_to_end(&mut text).expect("a chunk");
            self.read_line();
            if text.ends_with(b"\n") {
                return serde_json::from_slice(&text).expect("JSON");
            }
        }
    }

    /// Sends a short frame whose mask is zero.
    fn send_frame(&mut self, first_byte: u8, payload: &str) {
        let head = [first_byte, 0x80 | payload.len() as u8, 0, 0, 0, 0];
        self.0.get_mut().write_all(&[&head, payload.as_bytes()].concat()).expect("sent");
    }

    fn read_number(&mut self, bytes: usize) -> u64 {
        let mut number = [0; 8];
        self.0.read_exact(&mut number[8 - bytes..]).expect("a frame");
        u64::from_be_bytes(number)
    }

    fn read_frame(&mut self) -> (u8, Vec<u8>) {
        let first_byte = self.read_number(1) as u8;
        let length = match self.read_number(1) {
            126 => self.read_number(2),
            127 => self.read_number(8),
            length => length,
        };
        let mut payload = Vec::new();
        (&mut self.0).take(length).read_to_end(&mut payload).expect("a payload");
        (first_byte, payload)
    }

    fn read_message(&mut self) -> Value {
        let mut text = Vec::new();
        loop {
            let (first_byte, payload) = self.read_frame();
            assert!(payload.len() <= 64 * 1024, "a slow client would seem to have stalled");
            text.extend(payload);
            if first_byte & LAST != 0 {
                return serde_json::from_slice(&text).expect("JSON");
            }
        }
    }
}

#[test]
fn responses_that_exceed_the_memory_budget_are_streamed() {
    let mut cluster = Cluster::new(1);
    let port = cluster.add_http_addresses()[0];
    cluster.servers[0].add_arguments(&["--client-memory", "16MiB"]);
    cluster.start_all();
    cluster.leader();
    let mut client = Http2::open(port, 1 << 30);
    for batch in 0..100 {
        let put = |key| field(2, [field(1, format!("k{key}")), field(2, [b'v'; 400])].concat());
        let puts = (batch * 100..).take(100).flat_map(|key| field(2, put(key)));
        client.ask("KV/Txn", &Vec::from_iter(puts));
    }
    let all = json!({ "key": "aw==", "range_end": "bA==" });
    let count = |list: &Value| list.as_array().map(Vec::len);
    let fetch = |path, request: Value| {
        let mut call = Call::chunked(port, path);
        call.send_chunk(&request.to_string());
        call.send_chunk("");
        assert!(call.read_head().contains(" 200 "));
        call
    };
    assert_eq!(count(&fetch("kv/range", all.clone()).read_json()["kvs"]), Some(10_000));
    let txn = fetch("kv/txn", json!({ "success": [{ "request_range": all }] })).read_json();
    assert_eq!(count(&txn["responses"][0]["response_range"]["kvs"]), Some(10_000));

    let (mut socket, _) = Call::websocket(port, "kv/range", "");
    socket.send_frame(LAST | TEXT, &all.to_string());
    assert_eq!(count(&socket.read_message()["kvs"]), Some(10_000));

    let create = json!({ "key": "aw==", "range_end": "bA==", "prev_kv": true });
    let mut watch = fetch("watch", json!({ "create_request": create }));
    assert_eq!(watch.read_json()["result"]["created"], true);
    ask(port, "kv/deleterange", r#"{"key":"k","range_end":"l"}"#);
    assert_eq!(count(&watch.read_json()["result"]["events"]), Some(10_000));
    assert!(metric(port, "raft_client_memory_bytes") <= 16 << 20);
}

#[test]
fn a_stream_answers_each_request_while_its_body_is_open() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    let mut watch = Call::chunked(port, "watch");
    // A request may be split anywhere.
    watch.send_chunk(&WATCH_A[..9]);
    watch.send_chunk(&WATCH_A[9..]);
    watch.read_head();
    assert_eq!(watch.read_json()["result"]["created"], true);
    ask(port, "kv/put", r#"{"key":"a"}"#);
    assert_eq!(watch.read_json()["result"]["events"][0]["kv"]["key"], "YQ==");
    watch.send_chunk(r#"{"cancel_request":{}}"#);
    assert_eq!(watch.read_json()["result"]["canceled"], true);

    ask(port, "lease/grant", r#"{"ID":7,"TTL":600}"#);
    let mut renewals = Call::chunked(port, "lease/keepalive");
    renewals.send_chunk(r#"{"ID":7}{"ID":8}"#);
    renewals.read_head();
    assert_eq!(renewals.read_json()["result"]["TTL"], "600");
    assert_eq!(renewals.read_json()["result"]["ID"], "8");
    renewals.send_chunk("{nonsense}");
    assert_eq!(renewals.read_json()["error"]["code"], 3, "InvalidArgument");
}

#[test]
fn a_websocket_carries_a_watch_in_both_directions() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    let (mut socket, head) = Call::websocket(port, "watch", "");
    // The key and this value are the example in section 1.3 of RFC 6455.
    assert!(head.contains(" 101 ") && head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");
    socket.send_frame(TEXT, &WATCH_A[..9]);
    socket.send_frame(LAST | PING, "hello");
    assert_eq!(socket.read_frame(), (LAST | PONG, b"hello".into()));
    socket.send_frame(LAST, &WATCH_A[9..]);
    assert_eq!(socket.read_message()["result"]["created"], true);
    ask(port, "kv/put", r#"{"key":"a"}"#);
    assert_eq!(socket.read_message()["result"]["events"][0]["kv"]["key"], "YQ==");
    socket.send_frame(LAST | CLOSE, "");
    assert_eq!(socket.read_frame().0, LAST | CLOSE);
    wait_for_metric(port, "etcd_debugging_mvcc_watcher_total", |watchers| watchers == 0);
}

#[test]
fn an_unfinished_websocket_frame_counts_as_client_memory() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    let (mut socket, _) = Call::websocket(port, "watch", "");
    let head = [&[LAST | TEXT, 0x80 | 127][..], &1_000_000_u64.to_be_bytes(), &[0; 4]].concat();
    socket.0.get_mut().write_all(&[head, vec![b' '; 900_000]].concat()).expect("sent");
    wait_for_metric(port, "raft_client_memory_bytes", |bytes| bytes > 1_800_000);
}

#[test]
fn a_websocket_needs_a_token_and_the_right_origin() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    add_root_and_alice(port);
    let [root, alice] = ["root", "alice"].map(|name| log_in(port, name));
    logins::ask(port, &root, "kv/put", r#"{"key":"a"}"#);
    for (headers, is_allowed) in [
        (String::new(), false),
        ("sec-websocket-protocol: Bearer, nonsense\r\n".into(), false),
        (format!("authorization: {alice}\r\n"), false),
        (format!("authorization: {root}\r\n"), true),
        (format!("sec-websocket-protocol: Bearer, {root}\r\n"), true),
        (format!("cookie: theme=dark; token={root}\r\n"), true),
    ] {
        let (mut socket, _) = Call::websocket(port, "kv/range", &headers);
        socket.send_frame(LAST | TEXT, r#"{"key":"YQ=="}"#);
        let response = socket.read_message();
        assert_eq!(response["count"] == "1", is_allowed, "{headers}: {response}");
    }
    let other_site = format!("origin: http://evil.example\r\ncookie: token={root}\r\n");
    let (_, head) = Call::websocket(port, "watch", &other_site);
    assert!(head.contains(" 403 "), "{head}");

    let (mut socket, _) = Call::websocket(port, "watch", &format!("authorization: {root}\r\n"));
    socket.send_frame(LAST | TEXT, WATCH_A);
    assert_eq!(socket.read_message()["result"]["canceled"], Value::Null);
    let (mut renewals, _) =
        Call::websocket(port, "lease/keepalive", &format!("authorization: {root}\r\n"));
    renewals.send_frame(LAST | TEXT, r#"{"ID":7}"#);
    assert_eq!(renewals.read_message()["result"]["ID"], "7");
    logins::ask(port, &root, "auth/user/changepw", r#"{"name":"root","password":"new"}"#);
    socket.send_frame(LAST | TEXT, WATCH_A);
    assert_eq!(socket.read_message()["result"]["canceled"], true, "the token is revoked");
    renewals.send_frame(LAST | TEXT, r#"{"ID":7}"#);
    assert_eq!(renewals.read_message()["error"]["code"], 16, "Unauthenticated");
}

#[test]
fn base64_may_have_line_breaks_and_a_call_may_have_a_timeout() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    let post = |path, headers, body| {
        http::send(port, &format!("POST /v3/{path} HTTP/1.1\r\nhost: localhost\r\n{headers}"), body)
    };
    assert_eq!(post("lock/lock", "", r#"{"name":"Y\nQ==\n"}"#).status, 200);
    let late = post("lock/lock", "grpc-timeout: 10m\r\n", r#"{"name":"YQ=="}"#);
    assert_eq!(late.json()["error"], "etcdserver: request timed out");
}

#[test]
fn a_url_for_http_serves_no_grpc() {
    let (test_dir, [peer, port, other]) = (TestDir::new(), free_ports());
    let flags = format!("{} --listen-client-http-urls=http://127.0.0.1:{other}", urls(peer, port));
    let _server = as_etcd::start(&test_dir, &flags);
    assert_eq!(ask(other, "kv/put", r#"{"key":"a"}"#)["header"]["revision"], "2");
    for (port, is_served) in [(port, true), (other, false)] {
        let mut client = Http2::open(port, 1 << 20);
        client.call("KV/Range", &field(1, "a"));
        assert_eq!(client.finish(1)[0].is_empty(), !is_served);
    }
}

#[test]
fn options_succeeds_on_every_path_of_a_client_url() {
    let (test_dir, [peer, port, metrics]) = (TestDir::new(), free_ports());
    let flags = format!(
        "{} --listen-metrics-urls=http://127.0.0.1:{metrics} --host-whitelist=store \
         --enable-grpc-gateway=false",
        urls(peer, port)
    );
    let _server = as_etcd::start(&test_dir, &flags);
    let status = |port, path: &str, host: &str| {
        http::send(port, &format!("OPTIONS {path} HTTP/1.1\r\nhost: {host}\r\n"), "").status
    };
    for path in ["*", "/", "/health", "/version", "/v3/kv/put", "/unknown"] {
        assert_eq!(status(port, path, "store"), 200, "{path}");
    }
    assert_eq!(status(port, "/health", "other"), 403);
    for (path, expected) in [("*", 200), ("/", 404), ("/health", 405), ("/metrics", 200)] {
        assert_eq!(status(metrics, path, "localhost"), expected, "{path}");
    }
}

#[test]
fn only_the_sites_named_in_cors_may_use_a_browser() {
    let (test_dir, [peer, port]) = (TestDir::new(), free_ports());
    let flags = format!("{} --cors=https://app.example,*", urls(peer, port));
    let _server = as_etcd::start(&test_dir, &flags);
    for (site, is_allowed) in [("https://app.example", true), ("https://evil.example", false)] {
        let origin = format!("origin: {site}\r\n");
        for method in ["OPTIONS", "POST"] {
            let head = format!("{method} /v3/kv/range HTTP/1.1\r\nhost: localhost\r\n{origin}");
            let answer = http::send(port, &head, r#"{"key":"YQ=="}"#);
            let status = if is_allowed || method == "OPTIONS" { 200 } else { 403 };
            assert_eq!(answer.status, status, "{method} {site}");
            assert_eq!(answer.head.contains(&format!("allow-origin: {site}")), is_allowed);
        }
        assert_eq!(Call::websocket(port, "watch", &origin).1.contains(" 101 "), is_allowed);
    }
}
