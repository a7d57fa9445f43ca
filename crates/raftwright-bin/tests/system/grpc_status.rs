//! Tests of the statuses with which gRPC calls fail. curl shows them as they are sent.

use std::fs;

use raftwright_testkit::e2e::etcd::start_raft;
use raftwright_testkit::e2e::{Cluster, Scene, Signal, clean, require, run};

/// Encoded requests: a put of the key `a`, and a read of it at revision 99.
pub(crate) const PUT: &[u8] = b"\x0a\x01a";
pub(crate) const FUTURE_READ: &[u8] = b"\x0a\x01a\x20\x63";

/// Makes a gRPC call. Returns the code and the text of its status.
pub(crate) fn grpc(scene: &Scene, options: &str, url: &str, request: &[u8]) -> (u8, String) {
    let (file, length) = (scene.record("request"), request.len() as u32);
    fs::write(&file, [&[0][..], &length.to_be_bytes(), request].concat()).expect("written");
    let mut curl = clean("curl");
    curl.args("-sS -D - -o /dev/null -H content-type:application/grpc".split(' '));
    curl.args(url.starts_with("http:").then_some("--http2-prior-knowledge"));
    curl.args(options.split_whitespace()).arg("--data-binary").arg(format!("@{}", file.display()));
    curl.arg(url).current_dir(scene.path());
    let headers = run(scene, curl).out;
    let header = |name: &str| headers.lines().find_map(|line| line.trim().strip_prefix(name));
    let code = header("grpc-status: ").and_then(|code| code.parse().ok());
    let code = code.unwrap_or_else(|| panic!("no gRPC status from {url}: {headers}"));
    (code, header("grpc-message: ").unwrap_or_default().to_owned())
}

fn url(port: u16, call: &str) -> String {
    format!("http://127.0.0.1:{port}/etcdserverpb.{call}")
}

#[test]
fn an_unknown_outcome_has_no_code_that_makes_the_go_client_write_again() {
    require(&["curl"]);
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    let leader = cluster.leader();
    let call =
        |options, call, request| grpc(&cluster.scene, options, &url(ports[leader], call), request);
    assert_eq!(call("", "KV/Put", PUT).0, 0);
    for follower in (0..3).filter(|server| *server != leader) {
        cluster.servers[follower].process().signal(Signal::STOP);
    }
    let timed_out = |code| (code, "etcdserver: request timed out".to_owned());
    assert_eq!(call("", "KV/Put", PUT), timed_out(14));
    let hasty = "-H grpc-timeout:100m -H client-api-version:3.7";
    assert_eq!(call(hasty, "KV/Put", PUT), timed_out(14));
    assert_eq!(call(hasty, "Lease/LeaseGrant", b"\x08\x09"), timed_out(2));
}

#[test]
fn every_refusal_is_a_status_and_a_line_in_the_log() {
    require(&["curl"]);
    let scene = Scene::new();
    let (server, port) = start_raft(&scene);
    let call = |call: &str, request: &[u8]| grpc(&scene, "", &url(port, call), request);
    let unknown = "unknown method RangeStream for service etcdserverpb.KV";
    assert_eq!(call("KV/RangeStream", b""), (12, unknown.into()));
    let elsewhere = format!("http://127.0.0.1:{port}/beer.Bar/Order");
    assert_eq!(grpc(&scene, "", &elsewhere, b""), (12, "unknown service beer.Bar".into()));
    assert_eq!(call("KV/Put", b"\xff").0, 13);

    // A transaction in a transaction, with 700,000 empty operations.
    let nested = [&b"\x12\xc4\xb9\x55\x22\xc0\xb9\x55"[..], &b"\x12\0".repeat(700_000)].concat();
    assert_eq!(
        call("KV/Txn", &nested),
        (3, "etcdserver: too many operations in txn request".into())
    );
    server
        .process()
        .wait_err("refused /etcdserverpb.KV/Txn from 127.0.0.1: a transaction has more than");

    let mut wrong_port = clean("curl");
    wrong_port.args(["-s", "--http2-prior-knowledge", &format!("127.0.0.1{}", server.address())]);
    run(&scene, wrong_port);
    server.process().wait_err("etcd clients and browsers need the address of --http");
}
