//! Tests of `raft top` with workloads of known composition, and of the causes that `raft why`
//! reports.

use std::collections::VecDeque;
use std::io::{BufRead, Read};
use std::sync::mpsc::{self, Sender, TryRecvError};
use std::thread;
use std::time::Instant;

use raftwright::client::{Client, ClientOptions};
use raftwright_protocol::{MembershipState, Sections, fill};
use raftwright_store::{Command, Txn};
use raftwright_testkit::e2e::etcd::{self, start_raft};
use raftwright_testkit::e2e::http2::{Http2, field};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::logins::{self, add_root_and_alice, log_in};
use raftwright_testkit::e2e::{Cluster, Server, TIMEOUT, TestDir, free_ports, http, raft, run};
use serde_json::{Value, json};

fn top(test_dir: &TestDir, endpoints: &str, more: &[&str]) -> Value {
    let mut command =
        raft(["top", "--last", "60", "--timeout", "30s", "-o", "json", "--endpoints", endpoints]);
    command.args(more);
    serde_json::from_str(&run(test_dir, command).exits(0).out).expect("JSON")
}

/// Returns these fields of each row of a table, sorted.
fn columns(table: &Value, fields: &[&str]) -> Vec<String> {
    let cell = |value: &Value| value.as_str().map_or_else(|| value.to_string(), Into::into);
    let line =
        |row: &Value| fields.iter().map(|field| cell(&row[field])).collect::<Vec<_>>().join(" ");
    let mut lines: Vec<_> = table.as_array().expect("a table").iter().map(line).collect();
    lines.sort();
    lines
}

fn put(key: impl AsRef<[u8]>, value_bytes: usize) -> Vec<u8> {
    [field(1, key), field(2, vec![b'v'; value_bytes])].concat()
}

fn start_with(test_dir: &TestDir, arguments: &[&str]) -> (Server, u16) {
    let [port, http] = free_ports();
    let mut server = Server::new(test_dir, &format!(":{port}"), port);
    server.add_arguments(&["--http", &format!(":{http}")]);
    server.add_arguments(arguments);
    server.start(test_dir).wait_err("this server is the leader");
    (server, http)
}

#[test]
fn the_calls_of_all_members_and_protocols_are_counted_exactly() {
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.servers[2].add_arguments(&["--name", "third"]);
    cluster.start_all();
    cluster.leader();
    let (test_dir, address) = (&cluster.test_dir, &cluster.servers[2].address());
    for (member, port) in ports.iter().enumerate() {
        let mut client = Http2::open(*port, 1 << 20);
        for number in 0..20 {
            client.ask("KV/Put", &put(format!("/registry/pods/ns{member}/p{number:02}"), 100));
        }
    }
    let mut client = Http2::open(ports[0], 1 << 20);
    for _ in 0..10 {
        client.ask("KV/Txn", &field(2, field(2, put("/registry/leases/a", 10))));
    }
    // `L3JlZ2lzdHJ5L2xlYXNlcy9h` is `/registry/leases/a` in base64.
    let head = "POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nUser-Agent: curl/8\r\n";
    for _ in 0..5 {
        assert_eq!(http::send(ports[1], head, r#"{"key":"L3JlZ2lzdHJ5L2xlYXNlcy9h"}"#).status, 200);
    }
    run(test_dir, raft(["put", "order-17", "beer", "--timeout", "30s", "--endpoints", address]))
        .exits(0);
    run(test_dir, raft(["get", "order-17", "--timeout", "30s", "--endpoints", address])).exits(0);

    let all = top(test_dir, address, &[]);
    assert_eq!(
        (all["members"].as_array().map(Vec::len), &all["total"]["calls"]),
        (Some(3), &json!(77)),
        "{all}"
    );
    let clients =
        ["(no login) 127.0.0.1  70", "(no login) 127.0.0.1 curl/8 5", "root 127.0.0.1 raft 2"];
    assert_eq!(columns(&all["clients"], &["user", "address", "agent", "calls"]), clients);
    assert_eq!(columns(&all["calls"], &["call", "calls"]), ["Put 61", "Range 6", "Txn 10"]);
    let prefixes = ["/registry/leases/ 15", "/registry/pods/ 60", "order- 2"];
    assert_eq!(columns(&all["prefixes"], &["prefix", "calls"]), prefixes);
    assert_eq!(all["prefixes"][0]["received_bytes"], 60 * put("/registry/pods/ns0/p00", 100).len());
    // A record's size is 36 bytes plus its key and value. `/registry/leases/a` was overwritten nine
    // times.
    let sizes = ["/registry/leases/ 1 64 576", "/registry/pods/ 60 9480 0", "order- 1 48 0"];
    assert_eq!(
        columns(&all["sizes"]["prefixes"], &["prefix", "keys", "bytes", "history_bytes"]),
        sizes
    );
    assert_eq!(all["slowest"].as_array().map(Vec::len), Some(10));

    let guide = include_str!("../../../../../docs/operate/top.md");
    let rows = guide
        .split("## JSON")
        .nth(1)
        .expect("a section")
        .lines()
        .filter(|line| line.starts_with("| `"));
    for field in rows.flat_map(|row| row.split('`').skip(1).step_by(2)) {
        let is_of_empty_table = ["error", "lag_revisions"].contains(&field);
        assert!(is_of_empty_table || all.to_string().contains(&format!("\"{field}\":")), "{field}");
    }

    let deeper = top(test_dir, address, &["--depth", "3"]);
    assert!(
        columns(&deeper["prefixes"], &["prefix", "calls"])
            .contains(&"/registry/pods/ns1/ 20".into())
    );
    let text =
        run(test_dir, raft(["top", "--last", "1m", "--timeout", "30s", "--endpoints", address]))
            .exits(0)
            .out;
    assert!(text.starts_with("3 members, last ") && text.contains("root 127.0.0.1 raft"), "{text}");
    assert!(text.contains("third") && !text.contains(address), "{text}");

    cluster.servers[0].kill();
    let rest = top(&cluster.test_dir, address, &[]);
    assert_eq!(rest["missing"][0]["address"], cluster.servers[0].address());
    assert_eq!(rest["total"]["calls"], 47);
}

#[test]
fn a_watcher_that_does_not_read_lags() {
    let test_dir = TestDir::new();
    let (server, port) = start_raft(&test_dir);
    let mut quiet = etcd::open(port, "watch", r#"{"create_request":{"key":"quiet/a"}}"#);
    assert!(quiet.by_ref().lines().any(|line| line.expect("a line").contains("created")));
    let mut slow = Http2::open(port, 1024);
    let stream = slow.begin("Watch/Watch");
    slow.send(stream, &field(1, [field(1, "busy/"), field(2, "busy0")].concat()), false);
    slow.flush();
    slow.wait_for(raftwright_testkit::e2e::http2::DATA);
    let mut writer = Http2::open(port, 1 << 20);
    (0..100).for_each(|_| drop(writer.ask("KV/Put", &put("busy/a", 10_000))));
    // Poll, because watchers learn of a change slightly later than the writer does.
    let mut looks = (0..1000).map(|_| top(&test_dir, &server.address(), &[])["watchers"].take());
    let watchers = looks.find(|it| it[0]["lag_revisions"].as_u64() > Some(50)).expect("a lag");
    assert_eq!(columns(&watchers, &["prefix", "watchers"]), ["busy/ 1", "quiet/ 1"]);
    assert_eq!(
        (&watchers[1]["prefix"], &watchers[1]["lag_revisions"]),
        (&json!("quiet/"), &json!(0))
    );
}

#[test]
fn hostile_keys_and_agents_neither_grow_the_report_nor_reach_the_terminal() {
    let test_dir = TestDir::new();
    let (server, port) = start_raft(&test_dir);
    let mut client = Http2::open(port, 1 << 20);
    for number in 0..2000 {
        let key =
            [format!("{number}\x1b[2J").as_bytes(), &[0xff; 80], b"/a/", &[0xff; 500]].concat();
        client.ask("KV/Range", &field(1, key));
        client.ask("KV/Range", &field(1, format!("/heavy/one/{number}/a")));
    }
    for number in 0..300 {
        let head = format!(
            "GET /version HTTP/1.1\r\nHost: localhost\r\nUser-Agent: {number}{}\r\n",
            "\"".repeat(900)
        );
        assert_eq!(http::send(port, &head, "").status, 200);
    }
    let all = top(&test_dir, &server.address(), &[]);
    for table in ["clients", "prefixes"] {
        assert!(all[table].as_array().is_some_and(|rows| rows.len() <= 128), "{table}");
    }
    assert!(columns(&all["prefixes"], &["prefix"]).contains(&"/heavy/one/".into()), "{all}");
    let text = raft([
        "top",
        "--last",
        "60",
        "--rows",
        "200",
        "--timeout",
        "30s",
        "--endpoints",
        &server.address(),
    ]);
    let text = run(&test_dir, text).exits(0).out;
    assert!(text.contains("\\x1b[2J\\xff") && !text.contains('\x1b'), "{text}");
}

#[test]
fn only_an_administrator_sees_the_load_and_it_names_the_users() {
    let test_dir = TestDir::new();
    let (server, port) = start_raft(&test_dir);
    add_root_and_alice(port);
    let token = log_in(port, "alice");
    logins::ask(port, &token, "kv/put", r#"{"key":"b/a"}"#);
    logins::ask(port, &token, "kv/put", r#"{"key":"forbidden"}"#);
    logins::ask(port, &token, "maintenance/status", "{}");
    let clients =
        columns(&top(&test_dir, &server.address(), &[])["clients"], &["user", "calls", "failed"]);
    assert!(clients.contains(&"alice 3 1".into()), "{clients:?}");
    let get = |token: &str, query| {
        http::send(
            port,
            &format!(
                "GET /v1/top{query} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {token}\r\n"
            ),
            "",
        )
    };
    assert_eq!(get(&token, "").status, 403);
    assert_eq!(get("", "").status, 401);
    let root = log_in(port, "root");
    assert_eq!(get(&format!("{root}\r\nSec-Fetch-Site: cross-site"), "").status, 403);
    assert!(get(&root, "?depth=9").body.contains("depth must be a number from 1 to 4"));
    assert_eq!(get(&root, "?last=60").json()["members"], json!([server.address()]));
}

#[test]
fn a_removed_member_shows_no_load() {
    let cluster = Cluster::start(3);
    let [leaving, leader] = [cluster.follower(), cluster.leader()].map(|at| &cluster.servers[at]);
    let client = Client::new(
        [leaving.address().parse().expect("an address")],
        fill!(ClientOptions { timeout: TIMEOUT }),
    );
    let client = client.expect("a client");
    let ask = || client.report(fill!(Sections { top_seconds: 10 })).wait().expect("a report");
    assert!(ask().top.is_some());
    run(
        &cluster.test_dir,
        raft(["member", "remove", &leaving.address(), "--endpoints", &leader.address()]),
    )
    .exits(0);
    let deadline = Instant::now() + TIMEOUT;
    let mut reports = std::iter::repeat_with(ask).take_while(|_| Instant::now() < deadline);
    let removed = reports.find(|report| report.status.membership_state != MembershipState::Member);
    assert_eq!(removed.expect("it learns of its removal").top, None);
}

#[test]
fn why_names_the_prefix_that_fills_the_store() {
    let test_dir = TestDir::new();
    let (server, port) = start_with(&test_dir, &["--quota", "1MiB"]);
    let mut client = Http2::open(port, 1 << 20);
    client.ask("KV/Put", &put("/app/config/a", 10));
    (0..19)
        .for_each(|number| drop(client.ask("KV/Put", &put(format!("/app/logs/{number}"), 50_000))));
    let why = run(&test_dir, raft(["why", "--timeout", "30s", "--endpoints", &server.address()]))
        .exits(3);
    assert!(why.out.contains("/app/logs/ takes 100 % of the store: 928 KiB in 19 keys"), "{why:?}");
}

/// Keeps 1,000 puts in flight on one connection, until the result is dropped.
fn flood(address: &str) -> Sender<()> {
    let options = fill!(ClientOptions { timeout: TIMEOUT });
    let client = Client::new([address.parse().expect("an address")], options).expect("a client");
    let (guard, stop) = mpsc::channel();
    thread::spawn(move || {
        let put = Command::from(Txn::put("greedy", "sixteen bytes...")).encode();
        let mut in_flight = VecDeque::new();
        while stop.try_recv() == Err(TryRecvError::Empty) {
            in_flight.push_back(client.write(put.clone()));
            if in_flight.len() == 1000 {
                drop(in_flight.pop_front().expect("a put").wait());
            }
        }
    });
    guard
}

#[test]
fn why_names_the_client_that_is_throttled() {
    let test_dir = TestDir::new();
    let (server, port) = start_raft(&test_dir);
    etcd::ask(port, "kv/put", r#"{"key":"polite"}"#);
    let address = server.address();
    let _floods = [(); 16].map(|()| flood(&address));
    wait_until("raft why names the client", || {
        let why = run(&test_dir, raft(["why", "--timeout", "30s", "--endpoints", &address]));
        why.out.contains("busy clients are throttled: root 127.0.0.1 raft causes 100 %")
    });
}
