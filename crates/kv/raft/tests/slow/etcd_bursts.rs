//! Tests that bursts of requests wait instead of failing, and that they cost no more than their work.

use std::io::BufRead;
use std::thread;

use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::{ask, open, start_raft};
use raftwright_testkit::e2e::health::{get, metric, wait_for_metric};
use raftwright_testkit::e2e::http2::{Http2, RST_STREAM, field};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::logins::add_root_and_alice;
use raftwright_testkit::e2e::{Cluster, TestDir};

use crate::budget::synchronise;

const ENTRIES: &str = "raft_last_index";

/// Sends all calls at once on one connection, and checks that each succeeds.
fn burst(port: u16, call: &str, requests: impl Iterator<Item = Vec<u8>>) {
    let mut client = Http2::open(port, 1 << 30);
    synchronise(&mut client);
    let count = requests.map(|request| client.call(call, &request)).count();
    let failed = client.finish(count).iter().filter(|response| response.is_empty()).count();
    assert_eq!(failed, 0, "of {count} calls of {call}");
}

#[test]
fn many_concurrent_logins_need_few_log_entries() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    add_root_and_alice(port);
    let before = metric(port, ENTRIES);
    let login = [field(1, "alice"), field(2, "pw")].concat();
    let mut clients: Vec<_> = (0..150).map(|_| Http2::open(port, 1 << 20)).collect();
    for client in &mut clients {
        client.call("Auth/Authenticate", &login);
        client.flush();
    }
    assert!(clients.iter_mut().all(|client| !client.finish(1)[0].is_empty()));
    assert!(metric(port, ENTRIES) - before < 10);
}

#[test]
fn bursts_that_exceed_the_memory_budget_wait() {
    let mut cluster = Cluster::new(1);
    let port = cluster.add_http_addresses()[0];
    cluster.servers[0].add_arguments(&["--client-memory", "16MiB"]);
    cluster.start_all();
    cluster.leader();
    let put = |bytes| [field(1, "k"), field(2, vec![b'v'; bytes])].concat();
    burst(port, "KV/Put", (0..1500).map(|_| put(10)));
    burst(port, "KV/Put", (0..150).map(|_| put(60_000)));
    // These requests are tiny, but their results together exceed the budget.
    let write_and_read =
        [field(2, field(2, field(1, "a"))), field(2, field(1, field(1, "k")))].concat();
    burst(port, "KV/Txn", (0..400).map(|_| write_and_read.clone()));
    thread::scope(|scope| {
        for _ in 0..30 {
            scope.spawn(|| burst(port, "KV/Put", (0..2).map(|_| put(1_000_000))));
        }
    });
}

#[test]
fn parallel_changes_of_users_and_roles_cost_one_entry_each() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    burst(port, "Auth/RoleAdd", [field(1, "shared")].into_iter());
    let before = metric(port, ENTRIES);
    burst(port, "Auth/RoleAdd", (0..100).map(|role| field(1, role.to_string())));
    let grant = |key: usize| [field(1, "shared"), field(2, field(2, key.to_string()))].concat();
    burst(port, "Auth/RoleGrantPermission", (0..100).map(grant));
    // The server writes a few entries of its own, such as the client sessions.
    assert!(metric(port, ENTRIES) - before < 210);
    let role = ask(port, "auth/role/get", r#"{"role":"shared"}"#);
    assert_eq!(role["perm"].as_array().map(Vec::len), Some(100), "no grant overwrites another");
}

#[test]
fn asking_for_the_time_to_live_writes_nothing() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    ask(port, "lease/grant", r#"{"ID":7,"TTL":600}"#);
    let before = metric(port, ENTRIES);
    for _ in 0..200 {
        assert_eq!(ask(port, "lease/timetolive", r#"{"ID":7}"#)["grantedTTL"], "600");
    }
    // The leader writes its time to the log now and then.
    assert!(metric(port, ENTRIES) - before < 100);
}

#[test]
fn a_canceled_lock_request_never_deletes_the_key_of_a_holder() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    for lease in [1, 2] {
        ask(port, "lease/grant", &json!({ "ID": lease, "TTL": 600 }).to_string());
    }
    let lock = |lease| [field(1, "l"), vec![2 << 3, lease]].concat();
    let version = || ask(port, "kv/range", r#"{"key":"l/2"}"#)["kvs"][0]["version"].clone();
    let mut client = Http2::open(port, 1 << 20);
    client.ask("Lock/Lock", &lock(1));
    let calls = ["1", "2", "3"].map(|expected| {
        let stream = client.call("Lock/Lock", &lock(2));
        client.flush();
        wait_until("the waiter's key", || version() == expected);
        stream
    });
    let mut cancel = |stream| {
        let writes = metric(port, "etcd_mvcc_txn_total");
        client.frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes());
        client.flush();
        wait_for_metric(port, "etcd_mvcc_txn_total", |now| now > writes);
    };
    for replaced in &calls[..2] {
        cancel(*replaced);
        assert_eq!(version(), "3");
    }
    cancel(calls[2]);
    assert_eq!(version(), Value::Null, "the last call takes the key with it");
}

#[test]
fn an_observer_sees_every_value_and_a_waiting_lock_is_not_a_slow_call() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    for lease in [1, 2] {
        ask(port, "lease/grant", &json!({ "ID": lease, "TTL": 600 }).to_string());
    }
    ask(port, "election/campaign", r#"{"name":"e","lease":1,"value":"first"}"#);
    let lines = open(port, "election/observe", r#"{"name":"e"}"#).lines();
    let values = lines.filter_map(|line| line.expect("a line").parse::<Value>().ok());
    let mut versions = values.filter(Value::is_object);
    let mut next_version = || versions.next().expect("a value")["result"]["kv"]["version"].clone();
    assert_eq!(next_version(), "1");
    let put = [field(1, "e/1"), vec![3 << 3, 1]].concat();
    burst(port, "KV/Put", (0..50).map(|_| put.clone()));
    for version in 2..=51 {
        assert_eq!(next_version(), version.to_string());
    }

    let lock = |lease| [field(1, "l"), vec![2 << 3, lease]].concat();
    let mut client = Http2::open(port, 1 << 20);
    client.ask("Lock/Lock", &lock(1));
    client.call("Lock/Lock", &lock(2));
    client.flush();
    wait_until("the waiter's key", || ask(port, "kv/range", r#"{"key":"l/2"}"#)["count"] == "1");
    client.call("Lock/Unlock", &field(1, "l/1"));
    assert!(client.finish(2).iter().any(|response| response.ends_with(b"l/2")));
    // etcd's alert etcdGRPCRequestsSlow reads this histogram.
    let (_, page) = get(port, "/metrics");
    let is_timed = |method: &str| {
        let label = format!("grpc_method=\"{method}\"");
        page.lines().any(|line| line.starts_with("grpc_server_handling") && line.contains(&label))
    };
    assert!(is_timed("Unlock") && !is_timed("Lock"));
}
