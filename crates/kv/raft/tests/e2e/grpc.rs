//! Tests of etcd's API over gRPC, including the status codes of failed calls.

use std::io::{Read, Write};
use std::net::TcpStream;

use ::http::{HeaderMap, Request};
use bytes::Bytes;
use raftwright_testkit::e2e::etcd::start_raft;
use raftwright_testkit::e2e::health::{metric, wait_for_metric};
use raftwright_testkit::e2e::http2::{DATA, Http2, PING, RST_STREAM, field};
use raftwright_testkit::e2e::{Cluster, Signal, TIMEOUT, TestDir};

/// An encoded request that puts the value `beer` under the key `a`.
const PUT: &[u8] = b"\x0a\x01a\x12\x04beer";

/// The result of a gRPC call.
struct Answer {
    /// The status code and message.
    status: (u8, String),
    /// The encoded responses.
    body: Vec<u8>,
}

/// Makes a gRPC call with these headers, on a new connection.
fn call(port: u16, method: &str, headers: &[(&str, &str)], message: &[u8]) -> Answer {
    let mut head = Request::post(format!("http://127.0.0.1:{port}/{method}"));
    for (name, value) in headers.iter().chain(&[("content-type", "application/grpc")]) {
        head = head.header(*name, *value);
    }
    let length = u32::try_from(message.len()).expect("a small message").to_be_bytes();
    let frame = Bytes::from([&[0][..], &length, message].concat());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let exchange = exchange(port, head.body(()).expect("a valid request"), frame);
    let ended = runtime
        .expect("a runtime")
        .block_on(async { tokio::time::timeout(TIMEOUT, exchange).await });
    let (headers, body) = ended.expect("an answer in time").expect("no error of HTTP/2");
    let header = |name| headers.get(name).map(|value| value.to_str().expect("text"));
    let code = header("grpc-status").and_then(|code| code.parse().ok());
    let code = code.unwrap_or_else(|| panic!("no gRPC status from {method}: {headers:?}"));
    Answer { status: (code, header("grpc-message").unwrap_or_default().to_owned()), body }
}

/// Sends one request. Returns the headers and trailers of the response, and its body.
async fn exchange(
    port: u16,
    head: Request<()>,
    frame: Bytes,
) -> Result<(HeaderMap, Vec<u8>), h2::Error> {
    let socket = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.expect("an open port");
    let (client, connection) = h2::client::handshake(socket).await?;
    tokio::spawn(connection);
    let (response, mut request) = client.ready().await?.send_request(head, false)?;
    request.send_data(frame, true)?;
    let (mut head, mut stream) = response.await?.into_parts();
    let mut body = Vec::new();
    if !head.headers.contains_key("grpc-status") {
        while let Some(data) = stream.data().await {
            body.extend(data?);
        }
        head.headers.extend(stream.trailers().await?.unwrap_or_default());
    }
    Ok((head.headers, body))
}

#[test]
fn a_put_on_one_member_is_readable_on_all_members() {
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    assert_eq!(call(ports[cluster.follower()], "etcdserverpb.KV/Put", &[], PUT).status.0, 0);
    for port in ports {
        let Answer { status, body } = call(port, "etcdserverpb.KV/Range", &[], b"\x0a\x01a");
        assert_eq!(status.0, 0, "{status:?}");
        assert!(body.windows(4).any(|bytes| bytes == b"beer"), "{body:?}");
    }
}

#[test]
fn an_unknown_outcome_is_reported_as_a_timeout_like_in_etcd() {
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    let leader = cluster.leader();
    let status = |method: &str, headers: &[(&str, &str)], message: &[u8]| {
        call(ports[leader], &format!("etcdserverpb.{method}"), headers, message).status
    };
    assert_eq!(status("KV/Put", &[], PUT).0, 0);
    for follower in (0..3).filter(|server| *server != leader) {
        cluster.servers[follower].process().signal(Signal::STOP);
    }
    let timed_out = |code| (code, "etcdserver: request timed out".to_owned());
    assert_eq!(status("KV/Put", &[], PUT), timed_out(14));
    let hasty = [("grpc-timeout", "100m"), ("client-api-version", "3.7")];
    assert_eq!(status("KV/Put", &hasty, PUT), timed_out(14));
    assert_eq!(status("Lease/LeaseGrant", &hasty, b"\x08\x09"), timed_out(14));
    assert!(metric(ports[leader], "etcd_server_proposals_failed_total") >= 1);
}

#[test]
fn every_rejection_is_a_status_and_a_line_in_the_log() {
    let test_dir = TestDir::new();
    let (server, port) = start_raft(&test_dir);
    let status = |method: &str, message: &[u8]| call(port, method, &[], message).status;
    let unknown = "unknown method Order for service etcdserverpb.KV";
    assert_eq!(status("etcdserverpb.KV/Order", b""), (12, unknown.into()));
    assert_eq!(status("beer.Bar/Order", b""), (12, "unknown service beer.Bar".into()));
    assert_eq!(status("etcdserverpb.KV/Put", b"\xff").0, 13);

    // A nested transaction with 700,000 empty operations.
    let nested = [&b"\x12\xc4\xb9\x55\x22\xc0\xb9\x55"[..], &b"\x12\0".repeat(700_000)].concat();
    let too_many = "etcdserver: too many operations in txn request";
    assert_eq!(status("etcdserverpb.KV/Txn", &nested), (3, too_many.into()));
    server
        .process()
        .wait_err("refused /etcdserverpb.KV/Txn from 127.0.0.1: a transaction has more than");

    let mut wrong_port = TcpStream::connect(("127.0.0.1", server.port)).expect("an open port");
    wrong_port.set_read_timeout(Some(TIMEOUT)).expect("a limit");
    wrong_port.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").expect("sent");
    drop(wrong_port.read_to_end(&mut Vec::new()));
    server.process().wait_err("clients and browsers need a client URL");
}

#[test]
fn a_ping_is_answered_late() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    let mut client = Http2::open(port, 1 << 30);
    client.ask("KV/Put", PUT);
    let sent = std::time::Instant::now();
    client.frame(PING, 0, 0, b"the ping");
    client.flush();
    assert_eq!(client.wait_for(PING).payload, b"the ping");
    // A quick answer would keep the flow-control window of a gRPC client small.
    assert!(sent.elapsed().as_millis() >= 50);
    client.ask("KV/Put", PUT);
}

#[test]
fn all_pings_are_answered_in_order_even_if_the_connection_ends() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    let mut client = Http2::open(port, 1 << 30);
    client.ask("KV/Put", PUT);
    // The server reads these in several pieces, which end within a frame.
    let payloads = (0..2000_u64).map(u64::to_be_bytes);
    payloads.clone().for_each(|payload| client.frame(PING, 0, 0, &payload));
    payloads.for_each(|payload| assert_eq!(client.wait_for(PING).payload, payload));

    client.frame(PING, 0, 0, b"the last");
    client.frame(PING, 0, 0, b"bad");
    assert_eq!(client.wait_for(PING).payload, b"the last");
}

#[test]
fn a_range_stream_has_growing_messages_and_its_header_in_the_last() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    let mut client = Http2::open(port, 1 << 30);
    for key in 0..75 {
        let value = vec![b'v'; if key < 10 { 1 } else { 50_000 }];
        client.ask("KV/Put", &[field(1, format!("key/{key:02}")), field(2, value)].concat());
    }
    // For each message, returns its number of keys and whether its first field is the header.
    let mut messages = |options: &[u8]| {
        let request = [&field(1, "key/")[..], &field(2, "key0"), options].concat();
        let (stream, mut found) = (client.ask("KV/RangeStream", &request), Vec::new());
        let mut rest = &stream[..];
        while let Some(([_, length @ ..], after)) = rest.split_first_chunk::<5>() {
            let (message, after) = after.split_at(u32::from_be_bytes(*length) as usize);
            let first = message[1..].iter().skip_while(|byte| **byte >= 0x80).nth(1);
            found.push((
                message.windows(4).filter(|bytes| bytes == b"key/").count(),
                first == Some(&0x0a),
            ));
            rest = after;
        }
        found
    };
    assert_eq!(messages(b""), [(10, false), (20, false), (20, false), (20, false), (5, true)]);
    let (limit, keys_only, count_only) = (b"\x18\x1e", b"\x40\x01", b"\x48\x01");
    assert_eq!(messages(limit), [(10, false), (20, true)]);
    assert_eq!(messages(keys_only), [(10, false), (20, false), (40, false), (5, true)]);
    assert_eq!(messages(count_only), [(0, true)]);
    let by_value = b"\x30\x04";
    assert_eq!(messages(by_value), [(75, true)]);
}

#[test]
fn each_call_is_counted_once_with_its_code() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    let response = call(port, "etcdserverpb.KV/Put", &[], PUT).body;
    assert_eq!(call(port, "etcdserverpb.KV/Put", &[], b"").status.0, 3);
    let bytes = |way| metric(port, &format!("etcd_network_client_grpc_{way}_bytes_total")) as usize;
    assert_eq!((bytes("received"), bytes("sent")), (PUT.len(), response.len() - 5));
    let foreign = [("origin", "http://a.example"), ("host", "a.example")];
    assert_eq!(call(port, "etcdserverpb.KV/Put", &foreign, PUT).status.0, 7);
    let put = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    let handled =
        |code, labels| format!("grpc_server_handled_total{{grpc_code=\"{code}\",{labels}}}");
    for code in ["OK", "InvalidArgument", "PermissionDenied"] {
        assert_eq!(metric(port, &handled(code, put)), 1, "{code}");
    }
    assert_eq!(metric(port, &format!("grpc_server_started_total{{{put}}}")), 3);
    assert_eq!(metric(port, &format!("grpc_server_handling_seconds_count{{{put}}}")), 3);

    let watch = r#"grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream""#;
    let mut client = Http2::open(port, 1 << 20);
    let stream = client.begin("Watch/Watch");
    client.send(stream, &field(1, field(1, "a")), false);
    client.wait_for(DATA);
    assert_eq!(metric(port, &format!("grpc_server_started_total{{{watch}}}")), 1);
    assert_eq!(metric(port, &handled("OK", watch)), 0);
    client.frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes());
    client.flush();
    wait_for_metric(port, &format!("grpc_server_handling_seconds_count{{{watch}}}"), |count| {
        count == 1
    });
    assert_eq!(metric(port, &handled("Canceled", watch)), 1);
    assert_eq!(call(port, "etcdserverpb.Watch/Watch", &[], b"\xff").status.0, 13);
    wait_for_metric(port, &format!("grpc_server_handling_seconds_count{{{watch}}}"), |count| {
        count == 2
    });
    assert_eq!(metric(port, &handled("Internal", watch)), 1);

    assert_eq!(metric(port, "etcd_server_leader_changes_seen_total"), 1);
    assert_eq!(metric(port, "etcd_server_proposals_failed_total"), 0);
    assert_eq!(metric(port, "etcd_network_peer_sent_bytes_total"), 0);
}
