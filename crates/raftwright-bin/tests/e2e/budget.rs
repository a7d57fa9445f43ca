//! Tests of the limits on the memory and work that one client of etcd's API can demand from a
//! server.

use std::collections::BTreeSet;

use raftwright_testkit::e2e::health::{get, metric, wait_for_metric};
use raftwright_testkit::e2e::http2::{DATA, Frame, HEADERS, Http2, PING, RST_STREAM, field};
use raftwright_testkit::e2e::{Cluster, Signal, http};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use crate::etcd_logins::require_logins;

const BUDGET: u64 = 16 << 20;
const MEMORY: &str = "raft_client_memory_bytes";

/// An HTTP/2 flow-control window that is too large for any test to fill.
const WIDE: u32 = 1 << 30;

/// Starts servers with a small client memory budget and several HTTP threads. Returns the cluster
/// and the leader's HTTP port.
fn start(size: usize) -> (Cluster, u16) {
    let mut cluster = Cluster::new(size);
    let ports = cluster.add_http_addresses();
    for server in &mut cluster.servers {
        server.add_arguments(&["--client-memory", "16MiB", "--http-threads", "3"]);
    }
    cluster.start_all();
    let port = ports[cluster.leader()];
    (cluster, port)
}

fn put(key: &str, bytes: usize) -> Vec<u8> {
    [field(1, key), field(2, vec![b'x'; bytes])].concat()
}

/// Puts eight values of 500 kB under the prefix `big/`. Returns a range request for that prefix.
fn fill(port: u16) -> Vec<u8> {
    let mut client = Http2::open(port, WIDE);
    // The server's flow-control windows take effect once its settings have been acknowledged.
    synchronise(&mut client);
    (0..8).for_each(|number| drop(client.ask("KV/Put", &put(&format!("big/{number}"), 500_000))));
    [field(1, "big/"), field(2, "big0")].concat()
}

/// Sends the client's queued frames, and uses a ping to wait until the server has read them.
/// Returns the frames received in the meantime.
fn synchronise(client: &mut Http2) -> Vec<Frame> {
    client.frame(PING, 0, 0, &[0; 8]);
    std::iter::from_fn(|| client.read()).take_while(|frame| frame.kind != PING).collect()
}

/// Checks that memory use is within the budget, and that another client is still served.
fn check_others_are_served(port: u16) {
    assert!(metric(port, MEMORY) <= BUDGET);
    let mut polite = Http2::open(port, WIDE);
    polite.ask("KV/Put", &put("polite", 10_000));
    assert!(polite.ask("KV/Range", &field(1, "polite")).len() > 10_000);
    assert_eq!(get(port, "/livez").0, 200);
}

fn wait_until_all_is_released(port: u16) {
    wait_for_metric(port, MEMORY, |bytes| bytes < 512 * 1024);
}

#[test]
fn calls_of_etcd_clients_are_counted() {
    let (_cluster, port) = start(1);
    let (mut client, before) =
        (Http2::open(port, WIDE), metric(port, "raft_client_requests_total"));
    let serializable = [field(1, "a"), vec![7 << 3, 1]].concat();
    for (call, request) in
        [("KV/Put", put("a", 1)), ("KV/Range", field(1, "a")), ("KV/Range", serializable)]
    {
        (0..10).for_each(|_| drop(client.ask(call, &request)));
    }
    assert!(metric(port, "raft_client_requests_total") >= before + 30);
}

#[test]
fn a_range_above_the_budget_is_sent_while_it_is_read() {
    let (_cluster, port) = start(1);
    let range = field(2, field(1, fill(port)));
    let txn = Http2::open(port, WIDE).ask("KV/Txn", &range.repeat(6));
    assert!(txn.len() > 24_000_000);
}

#[test]
fn unread_ranges_take_only_the_share_of_their_connection() {
    let (_cluster, port) = start(1);
    let (range, mut greedy) = (fill(port), Http2::open(port, 0));
    (0..150).for_each(|_| _ = greedy.call("KV/Range", &range));
    assert!(greedy.finish(50).iter().all(Vec::is_empty), "too many requests");
    check_others_are_served(port);
    drop(greedy);
    wait_until_all_is_released(port);
}

#[test]
fn unread_responses_to_writes_take_only_the_share_of_their_connection() {
    let (_cluster, port) = start(1);
    fill(port);
    let txn = [field(2, field(2, put("small", 1))), field(2, field(1, field(1, "big/0")))].concat();
    let mut greedy = Http2::open(port, 0);
    (0..60).for_each(|_| _ = greedy.call("KV/Txn", &txn));
    assert!(greedy.finish(40).iter().all(Vec::is_empty), "applied, but dropped");
    check_others_are_served(port);
}

#[test]
fn unread_metrics_take_only_the_share_of_their_connection() {
    let (_cluster, port) = start(1);
    let mut greedy = Http2::open(port, 0);
    let mut open: BTreeSet<u32> = (1..2000).step_by(2).collect();
    // These are the HPACK bytes for `GET /metrics` over http. The flags are END_HEADERS and
    // END_STREAM.
    open.iter().for_each(|stream| greedy.frame(HEADERS, 5, *stream, b"\x82\x86\x04\x08/metrics"));
    while !open.is_empty() {
        open.remove(&greedy.read().expect("an open connection").stream);
    }
    assert!(metric(port, MEMORY) < BUDGET / 2 + (1 << 20));
    check_others_are_served(port);
}

#[test]
fn open_calls_take_only_the_share_of_their_connection() {
    let (_cluster, port) = start(1);
    let mut greedy = Http2::open(port, WIDE);
    // A connection may have far more than 200 open calls. Each call uses 14 KiB of the budget.
    (0..400).for_each(|_| _ = greedy.begin("Watch/Watch"));
    greedy.ask("KV/Put", &put("a", 1));
    (0..1500).for_each(|_| _ = greedy.begin("Watch/Watch"));
    greedy.finish(500);
    check_others_are_served(port);
    drop(greedy);
    wait_until_all_is_released(port);
}

#[test]
fn watchers_take_only_the_share_of_their_connection() {
    let (_cluster, port) = start(1);
    let mut greedy = Http2::open(port, WIDE);
    let stream = greedy.begin("Watch/Watch");
    let create = field(1, field(1, [b'k'; 4000]));
    let refused = (0..4000).position(|_| {
        greedy.send(stream, &create, false);
        greedy.wait_for(DATA).payload.ends_with(b"etcdserver: too many requests")
    });
    assert!(refused.is_some_and(|count| count > 1000), "{refused:?}");
    check_others_are_served(port);
    drop(greedy);
    wait_until_all_is_released(port);
}

#[test]
fn many_connections_that_release_nothing_leave_room_for_small_requests() {
    let (_cluster, port) = start(1);
    let mut greedy: Vec<_> = (0..30).map(|_| Http2::open(port, WIDE)).collect();
    for client in &mut greedy {
        // These puts announce 1.5 MB, and then stall.
        for _ in 0..5 {
            let stream = client.begin("KV/Put");
            client.frame(DATA, 0, stream, &[0, 0, 0x16, 0xe3, 0x60]);
        }
        (0..50).for_each(|_| _ = client.begin("Watch/Watch"));
        synchronise(client);
    }
    let mut polite = Http2::open(port, WIDE);
    polite.ask("KV/Put", &put("polite", 1000));
    assert!(polite.ask("KV/Range", &field(1, "polite")).len() > 1000);
}

#[test]
fn a_client_without_a_login_gets_very_little() {
    let (_cluster, port) = start(1);
    require_logins(port);
    let mut stranger = Http2::open(port, WIDE);
    synchronise(&mut stranger);
    for _ in 0..30 {
        let stream = stranger.begin("Auth/Authenticate");
        stranger.frame(DATA, 0, stream, &[0, 0, 0x1e, 0x84, 0x80]);
        (0..4).for_each(|_| stranger.frame(DATA, 0, stream, &[0; 16_000]));
    }
    assert!(stranger.finish(30).iter().all(Vec::is_empty));
    wait_until_all_is_released(port);
    let long =
        format!("GET /livez HTTP/1.1\r\nHost: localhost\r\nX: {}\r\n", "x".repeat(24 * 1024));
    http::try_send(port, &long);
    assert_eq!(get(port, "/livez").0, 200);
}

#[test]
fn a_read_only_transaction_needs_no_log_entry() {
    let (_cluster, port) = start(1);
    let (range, mut client) = (fill(port), Http2::open(port, WIDE));
    let before = metric(port, "raft_last_index");
    // This comparison checks that all keys under `big/` have a version above 0.
    let compare = [&[1 << 3, 1][..], &field(3, "big/"), &[0x82, 0x04, 4], b"big0"].concat();
    let txn = [field(1, compare).repeat(100), field(2, field(1, range))].concat();
    assert!(client.ask("KV/Txn", &txn).len() > 4_000_000);
    assert_eq!(metric(port, "raft_last_index"), before);
}

#[test]
fn writes_that_wait_for_their_turn_are_dropped_with_their_calls() {
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    for server in &mut cluster.servers {
        server.add_arguments(&["--http-threads", "1"]);
        // If the leader stepped down, the queued writes would be scheduled too early.
        server.set_election_timeout("20s");
    }
    cluster.start_all();
    let leader = cluster.leader();
    let mut client = Http2::open(ports[leader], WIDE);
    client.ask("KV/Put", &put("a", 1));
    let followers = || (0..3).filter(|at| *at != leader).map(|at| cluster.servers[at].process());
    for follower in followers() {
        follower.signal(Signal::STOP);
        let id = WaitId::Pid(Pid::from_raw(follower.pid() as i32).expect("a process"));
        waitid(id, WaitIdOptions::STOPPED).expect("it stops");
    }
    // Only 1,024 writes can be in progress, so the rest are queued. Calls that arrive together may
    // be reordered, so the call that will be canceled is sent separately.
    (0..1100).for_each(|_| _ = client.call("KV/Put", &put("a", 1)));
    client.flush();
    wait_for_metric(ports[leader], "etcd_server_proposals_pending", |pending| pending == 1024);
    let last = client.call("KV/Put", &put("last", 1));
    // With one HTTP thread, calls reach the server in order. When this read returns, everything
    // sent earlier has therefore arrived.
    let reach_server = |client: &mut Http2| {
        synchronise(client);
        let serializable = [field(1, "a"), vec![7 << 3, 1]].concat();
        Http2::open(ports[leader], WIDE).ask("KV/Range", &serializable);
    };
    reach_server(&mut client);
    client.frame(RST_STREAM, 0, last, &8_u32.to_be_bytes());
    reach_server(&mut client);
    followers().for_each(|follower| follower.signal(Signal::CONT));
    client.finish(1100);
    // This write is ordered after all earlier writes on the connection.
    client.ask("KV/Put", &put("a", 1));
    let port = ports[cluster.leader()];
    let found = Http2::open(port, WIDE).ask("KV/Range", &field(1, "last"));
    assert!(!found.windows(4).any(|bytes| bytes == b"last"));
}

#[test]
fn a_flood_of_renewals_does_not_end_its_connection() {
    let (_cluster, port) = start(1);
    let mut client = Http2::open(port, WIDE);
    synchronise(&mut client);
    let stream = client.begin("Lease/LeaseKeepAlive");
    (0..30_000).for_each(|_| client.send(stream, &[1 << 3, 1], false));
    client.frame(PING, 0, 0, &[0; 8]);
    client.wait_for(PING);
}

#[test]
fn the_memory_of_values_that_were_read_from_disk_is_reused() {
    const RESIDENT: &str = "process_resident_memory_bytes";
    let mut cluster = Cluster::new(1);
    let port = cluster.add_http_addresses()[0];
    cluster.servers[0].add_arguments(&["--client-memory", "16MiB", "--cache", "1MiB"]);
    cluster.start_all();
    cluster.leader();
    fill(port);

    let before = metric(port, RESIDENT);
    let read = |client: usize| {
        let mut connection = Http2::open(port, WIDE);
        for number in client..client + 40 {
            let range = field(1, format!("big/{}", number % 8));
            assert!(connection.ask("KV/Range", &range).len() > 500_000);
        }
    };
    std::thread::scope(|scope| (0..16).for_each(|client| _ = scope.spawn(move || read(client))));
    let growth = metric(port, RESIDENT).saturating_sub(before);
    assert!(growth < 3 * BUDGET, "{} MiB", growth >> 20);
}
