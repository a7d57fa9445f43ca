//! Tests of the limits on the memory and work that one client of etcd's API can demand from a
//! server.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::TcpStream;

use raftwright_testkit::e2e::health::{get, metric, wait_for_metric};
use raftwright_testkit::e2e::http2::{
    DATA, Frame, GOAWAY, HEADERS, Http2, PING, RST_STREAM, SETTINGS, WINDOW_UPDATE, field,
};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::logins::add_root_and_alice;
use raftwright_testkit::e2e::{Cluster, Signal, http, raft, run};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

const BUDGET: u64 = 16 << 20;
const MEMORY: &str = "raft_client_memory_bytes";
const EVICTIONS: &str = "raft_client_evictions_total";

/// An HTTP/2 flow-control window that is too large for any test to fill.
const WIDE: u32 = 1 << 30;

/// Starts a server with a small client memory budget and several HTTP threads. Returns the cluster
/// and the HTTP port.
fn start() -> (Cluster, u16) {
    start_with("16MiB")
}

fn start_with(budget: &str) -> (Cluster, u16) {
    let mut cluster = Cluster::new(1);
    let port = cluster.add_http_addresses()[0];
    cluster.servers[0].add_arguments(&["--client-memory", budget, "--http-threads", "3"]);
    cluster.start_all();
    cluster.leader();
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

/// Puts `count` values of 1 kB, which responses do not share. Returns a range request for them.
fn fill_small(port: u16, count: usize) -> Vec<u8> {
    let mut client = Http2::open(port, WIDE);
    synchronise(&mut client);
    (0..count).for_each(|number| _ = client.call("KV/Put", &put(&format!("list/{number}"), 1000)));
    client.finish(count);
    [field(1, "list/"), field(2, "list0")].concat()
}

/// Sends the client's queued frames, and uses a ping to wait until the server has read them.
/// Returns the frames received in the meantime.
pub(crate) fn synchronise(client: &mut Http2) -> Vec<Frame> {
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

/// Checks that the health endpoints respond, and that `raft why` prints a line with all of `words`,
/// through both the native port and the client URL.
fn check_diagnosis(cluster: &Cluster, port: u16, words: &[&str]) {
    for endpoint in [cluster.servers[0].address(), format!("http://127.0.0.1:{port}")] {
        wait_until(words[0], || {
            let why = run(&cluster.test_dir, raft(["why", "--endpoints", &endpoint]));
            assert!(matches!(why.code, Some(0 | 3)), "{why:?}");
            why.out.lines().any(|line| words.iter().all(|word| line.contains(word)))
        });
    }
    assert_eq!(["/livez", "/health"].map(|path| get(port, path).0), [200, 200]);
    assert!(get(port, "/readyz?verbose").1.contains(words[0]));
}

/// Opens a connection with a watcher of `key` on stream 1.
fn watch(port: u16, window: u32, key: &str) -> Http2 {
    let mut client = Http2::open(port, window);
    let stream = client.begin("Watch/Watch");
    client.send(stream, &field(1, field(1, key)), false);
    client.wait_for(DATA);
    client
}

/// Begins a call whose request announces 1.5 MB, and sends only `bytes` of it.
fn stall_upload(client: &mut Http2, call: &str, bytes: usize) {
    let stream = client.begin(call);
    client.frame(DATA, 0, stream, &[0, 0, 0x16, 0xe3, 0x60]);
    vec![0; bytes].chunks(16_000).for_each(|piece| client.frame(DATA, 0, stream, piece));
}

/// Checks that calls wait while their client reads nothing, and all succeed once it reads again.
fn check_unread_calls_wait(cluster: &Cluster, port: u16, call: &str, request: &[u8], count: usize) {
    let mut greedy = Http2::open(port, 0);
    (0..count).for_each(|_| _ = greedy.call(call, request));
    greedy.flush();
    check_diagnosis(cluster, port, &["clients wait for memory", "127.0.0.1", "--client-memory"]);
    check_others_are_served(port);
    greedy.frame(SETTINGS, 0, 0, &[&[0, 4][..], &WIDE.to_be_bytes()].concat());
    assert!(greedy.finish(count).iter().all(|response| response.len() > 500_000));
    wait_until_all_is_released(port);
}

fn wait_until_all_is_released(port: u16) {
    wait_for_metric(port, MEMORY, |bytes| bytes < 512 * 1024);
}

#[test]
fn etcd_requests_are_counted_in_the_request_metric() {
    let (_cluster, port) = start();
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
    let (_cluster, port) = start();
    let range = field(2, field(1, fill(port)));
    let txn = Http2::open(port, WIDE).ask("KV/Txn", &range.repeat(6));
    assert!(txn.len() > 24_000_000);
}

#[test]
fn unread_ranges_wait_for_their_client() {
    let (cluster, port) = start();
    check_unread_calls_wait(&cluster, port, "KV/Range", &fill_small(port, 600), 40);
}

#[test]
fn unread_responses_to_writes_wait_for_their_client() {
    let (cluster, port) = start();
    let txn = [field(2, field(2, put("a", 1))), field(2, field(1, fill_small(port, 600)))].concat();
    check_unread_calls_wait(&cluster, port, "KV/Txn", &txn, 40);
}

#[test]
fn frozen_clients_are_evicted_for_a_client_that_reads() {
    let (cluster, port) = start();
    let (range, mut healthy) = (fill_small(port, 600), watch(port, WIDE, "idle"));
    let mut frozen: Vec<_> = (0..60).map(|_| Http2::open(port, 0)).collect();
    for client in &mut frozen {
        client.call("KV/Range", &range);
        synchronise(client);
    }
    assert!(healthy.ask("KV/Range", &range).len() > 600_000);
    check_diagnosis(&cluster, port, &["clients evicted", "127.0.0.1", "16 MiB (--client-memory, "]);
    assert!(metric(port, EVICTIONS) > 0);
    healthy.ask("KV/Range", &range);
    drop(frozen);
    wait_until_all_is_released(port);
}

#[test]
fn a_client_that_leaks_streams_is_evicted_although_it_reads_others() {
    let (_cluster, port) = start();
    let range = fill_small(port, 600);
    let (mut leaking, mut other) = (Http2::open(port, 10_000), Http2::open(port, WIDE));
    other.ask("KV/Put", &put("small", 4000));
    while metric(port, MEMORY) < BUDGET * 3 / 4 {
        let stream = leaking.begin("Watch/Watch");
        let key = format!("job/{stream}");
        leaking.send(stream, &field(1, field(1, &key)), false);
        while leaking.wait_for(DATA).stream != stream {}
        other.ask("KV/Put", &put(&key, 60_000));
    }
    other.call("KV/Range", &range);
    other.flush();
    wait_until("the leaking client is evicted", || {
        (0..5).for_each(|_| _ = leaking.call("KV/Range", &field(1, "small")));
        synchronise(&mut leaking);
        metric(port, EVICTIONS) > 0
    });
    assert!(other.finish(1)[0].len() > 600_000);
    wait_until_all_is_released(port);
}

#[test]
fn a_client_with_many_unread_lists_does_not_delay_a_large_call() {
    let (_cluster, port) = start();
    let (range, mut slow) = (fill_small(port, 600), Http2::open(port, 0));
    (0..100).for_each(|_| _ = slow.call("KV/Range", &range));
    synchronise(&mut slow);
    wait_for_metric(port, MEMORY, |bytes| bytes > BUDGET / 3);
    let mut other = Http2::open(port, WIDE);
    synchronise(&mut other);
    other.ask("KV/Put", &put("a", 1_000_000));
    assert!(other.ask("KV/Range", &range).len() > 600_000);
    assert_eq!(metric(port, EVICTIONS), 0);
}

#[test]
fn stalled_watchers_of_a_large_value_do_not_delay_other_clients() {
    let (_cluster, port) = start();
    let range = fill_small(port, 100);
    let mut frozen: Vec<_> = (0..50).map(|_| watch(port, 1000, "config")).collect();
    let (mut healthy, mut writer) = (watch(port, WIDE, "polite"), Http2::open(port, WIDE));
    synchronise(&mut writer);
    (0..2).for_each(|_| drop(writer.ask("KV/Put", &put("config", 500_000))));
    frozen.iter_mut().for_each(|client| drop(client.wait_for(DATA)));
    check_others_are_served(port);
    healthy.wait_for(DATA);
    assert!(healthy.ask("KV/Range", &range).len() > 100_000);
    assert!(metric(port, MEMORY) < BUDGET / 2);
    assert_eq!(metric(port, EVICTIONS), 0);
    drop(frozen);
    wait_until_all_is_released(port);
}

#[test]
fn a_burst_of_lists_leaves_the_streams_of_its_connection_working() {
    const LISTS: usize = 200;
    let (_cluster, port) = start();
    let (range, mut client) = (fill_small(port, 100), watch(port, 1000, "idle"));
    client.ask("Lease/LeaseGrant", &[1 << 3, 120, 2 << 3, 7]);
    let renewals = client.begin("Lease/LeaseKeepAlive");
    // The small window keeps all lists in progress.
    (0..LISTS).for_each(|_| _ = client.call("KV/Range", &range));
    client.flush();
    wait_for_metric(port, MEMORY, |bytes| bytes > BUDGET / 4);
    for (stream, request) in [(1, field(3, "")), (renewals, vec![1 << 3, 7])] {
        client.send(stream, &request, false);
        while client.wait_for(DATA).stream != stream {}
    }
    client.frame(SETTINGS, 0, 0, &[&[0, 4][..], &WIDE.to_be_bytes()].concat());
    assert!(client.finish(LISTS).iter().all(|rest| rest.len() > 99_000));
}

#[test]
fn at_the_connection_memory_limit_only_operators_can_still_connect() {
    let (cluster, port) = start();
    let mut application = watch(port, WIDE, "idle");
    let mut add_watcher = || {
        application.send(1, &field(1, field(1, "idle")), false);
        assert!(!application.wait_for(DATA).payload.ends_with(b"too many requests"));
    };
    (0..300).for_each(|_| add_watcher());
    let mut clients: Vec<_> = (0..280).map(|_| watch(port, WIDE, "a")).collect();
    check_diagnosis(&cluster, port, &["many connections", "from 127.0.0.1", "--client-memory"]);
    Http2::open(port, WIDE).ask("KV/Put", &put("a", 1));
    clients.iter_mut().for_each(|client| drop(client.wait_for(DATA)));
    loop {
        let mut client = Http2::open(port, WIDE);
        client.call("KV/Range", &field(1, "a"));
        let mut frames = std::iter::from_fn(|| client.read());
        if !frames.any(|frame| frame.kind == DATA) {
            break;
        }
        clients.push(client);
    }
    check_diagnosis(&cluster, port, &["too many connections", "from 127.0.0.1", "--client-memory"]);
    Http2::open(port, WIDE).ask("Auth/UserList", &[]);
    add_watcher();
    application.ask("KV/Put", &put("b", 1_000_000));
    clients[0].ask("KV/Put", &put("b", 1));
    assert_eq!(metric(port, EVICTIONS), 0);
}

#[test]
fn idle_connections_need_not_be_displaced_for_a_new_client() {
    let (_cluster, port) = start();
    add_root_and_alice(port);
    let mut idle: Vec<_> = (0..400).map(|_| Http2::open(port, WIDE)).collect();
    idle.iter_mut().for_each(Http2::flush);
    Http2::open(port, WIDE).ask("Auth/Authenticate", &[field(1, "alice"), field(2, "pw")].concat());
    for client in &mut idle {
        client.frame(PING, 0, 0, &[0; 8]);
        client.wait_for(PING);
    }
}

#[test]
fn stalled_uploads_hold_only_what_they_have_sent() {
    let (_cluster, port) = start();
    let mut stalled: Vec<_> = (0..12).map(|_| Http2::open(port, WIDE)).collect();
    for client in &mut stalled {
        stall_upload(client, "KV/Put", 1000);
        client.ask("KV/Range", &field(1, "a"));
    }
    assert!(metric(port, MEMORY) < BUDGET / 8);
    Http2::open(port, WIDE).ask("KV/Put", &put("a", 1_000_000));
    assert_eq!(metric(port, EVICTIONS), 0);
}

#[test]
fn a_slow_upload_gives_up_its_reservation() {
    let (_cluster, port) = start();
    // Without spare memory, an upload reserves its whole length.
    let _idle: Vec<_> = (0..300).map(|_| watch(port, WIDE, "a")).collect();
    let (before, mut slow) = (metric(port, MEMORY), Http2::open(port, WIDE));
    stall_upload(&mut slow, "KV/Put", 32_000);
    slow.flush();
    wait_for_metric(port, MEMORY, |bytes| bytes > before + 1_000_000);
    wait_until("the end of the reservation", || {
        slow.frame(DATA, 0, 1, &[0]);
        slow.flush();
        metric(port, MEMORY) < before + 500_000
    });
}

#[test]
fn a_put_of_a_megabyte_takes_two_round_trips() {
    // This is the default on a member with 1 GiB.
    let (_cluster, port) = start_with("448MiB");
    let number = |bytes: &[u8]| u32::from_be_bytes(*bytes.last_chunk().expect("4 bytes")) as usize;
    let mut client = Http2::open(port, WIDE);
    let settings = client.wait_for(SETTINGS).payload;
    let window = number(settings.chunks(6).find(|it| it.starts_with(&[0, 4])).expect("a window"));
    client.ask("KV/Put", &put("a", 1));

    let request = put("a", 1_000_000);
    let framed = [&[0][..], &(request.len() as u32).to_be_bytes(), &request].concat();
    let (first, second) = framed.split_at(window.min(framed.len()));
    let stream = client.begin("KV/Put");
    first.chunks(16_384).for_each(|piece| client.frame(DATA, 0, stream, piece));
    let mut granted = 0;
    while granted < second.len() {
        let update = client.wait_for(WINDOW_UPDATE);
        if update.stream == stream {
            granted += number(&update.payload);
        }
    }
    second.chunks(16_384).for_each(|piece| client.frame(DATA, 0, stream, piece));
    client.frame(DATA, 1, stream, &[]);
    assert!(!client.finish(1)[0].is_empty());
}

#[test]
fn unread_metrics_stay_within_the_budget() {
    let (_cluster, port) = start();
    let mut greedy = Http2::open(port, 0);
    let mut open: BTreeSet<u32> = (1..2000).step_by(2).collect();
    // These are the HPACK bytes for `GET /metrics` over http. The flags are END_HEADERS and
    // END_STREAM.
    open.iter().for_each(|stream| greedy.frame(HEADERS, 5, *stream, b"\x82\x86\x04\x08/metrics"));
    // The server may evict the connection.
    while !open.is_empty()
        && let Some(frame) = greedy.read()
    {
        open.remove(&frame.stream);
    }
    wait_for_metric(port, MEMORY, |bytes| bytes < BUDGET);
    check_others_are_served(port);
}

#[test]
fn a_flood_of_scrapes_does_not_hold_up_other_calls() {
    let (_cluster, port) = start();
    let mut client = Http2::open(port, WIDE);
    client.ask("KV/Put", &put("a", 1));
    let watch = client.begin("Watch/Watch");
    // The frames are those of the previous test.
    let scrapes = (watch + 2..).step_by(2).take(200);
    scrapes.for_each(|stream| client.frame(HEADERS, 5, stream, b"\x82\x86\x04\x08/metrics"));
    client.send(watch, &field(1, field(1, "a")), false);
    let frames = std::iter::from_fn(|| client.read());
    let earlier = frames.take_while(|frame| (frame.kind, frame.stream) != (DATA, watch));
    assert!(earlier.filter(|frame| frame.kind == HEADERS).count() < 100);
}

#[test]
fn a_waiting_lock_is_charged_for_each_copy_of_its_name() {
    let (_cluster, port) = start();
    let mut client = Http2::open(port, WIDE);
    synchronise(&mut client);
    let lock = |lease| [field(1, [b'n'; 200_000]), vec![2 << 3, lease]].concat();
    for lease in [1, 2] {
        client.ask("Lease/LeaseGrant", &[1 << 3, 120, 2 << 3, lease]);
    }
    client.ask("Lock/Lock", &lock(1));
    client.call("Lock/Lock", &lock(2));
    client.flush();
    wait_for_metric(port, MEMORY, |bytes| bytes > 1_200_000);
}

#[test]
fn a_burst_beside_quiet_clients_stays_charged_and_keeps_its_connection() {
    let (_cluster, port) = start();
    let _quiet: Vec<_> = (0..150).map(|_| watch(port, WIDE, "a")).collect();
    let (before, mut client) = (metric(port, MEMORY), Http2::open(port, WIDE));
    synchronise(&mut client);
    for _ in 0..3 {
        (0..200).for_each(|_| _ = client.call("KV/Range", &field(1, "a")));
        assert!(client.finish(200).iter().all(|response| !response.is_empty()));
        assert!(synchronise(&mut client).iter().all(|frame| frame.kind != GOAWAY));
    }
    assert!(metric(port, MEMORY) > before + 100_000);
    assert_eq!(metric(port, EVICTIONS), 0);
}

#[test]
fn unfinished_headers_count_as_client_memory() {
    let (_cluster, port) = start();
    let begin_request = |_| {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("an open port");
        write!(socket, "GET /livez HTTP/1.1\r\nX: {}", "x".repeat(23_000)).expect("sent");
        socket
    };
    let _sockets: Vec<_> = (0..20).map(begin_request).collect();
    wait_for_metric(port, MEMORY, |bytes| bytes > 20 * 64 * 1024);
}

#[test]
fn open_calls_leave_room_for_other_connections() {
    let (_cluster, port) = start();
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
fn watchers_that_fill_the_budget_are_reported_and_leave_room_for_others() {
    let (cluster, port) = start();
    let mut greedy = Http2::open(port, WIDE);
    let stream = greedy.begin("Watch/Watch");
    let create = field(1, field(1, [b'k'; 4000]));
    let rejected = (0..4000).position(|count| {
        if count % 16 == 0 {
            (0..16).for_each(|_| greedy.send(stream, &create, false));
        }
        greedy.wait_for(DATA).payload.ends_with(b"etcdserver: too many requests")
    });
    assert!(rejected.is_some_and(|count| count > 1000), "{rejected:?}");
    check_diagnosis(&cluster, port, &["client memory full", "127.0.0.1", "--client-memory"]);
    check_others_are_served(port);
    drop(greedy);
    wait_until_all_is_released(port);
}

#[test]
fn many_stalled_connections_leave_memory_for_small_requests() {
    let (_cluster, port) = start();
    let mut polite = watch(port, WIDE, "idle");
    let mut greedy: Vec<_> = (0..30).map(|_| Http2::open(port, WIDE)).collect();
    for client in &mut greedy {
        (0..5).for_each(|_| stall_upload(client, "KV/Put", 0));
        (0..50).for_each(|_| _ = client.begin("Watch/Watch"));
        synchronise(client);
    }
    polite.ask("KV/Put", &put("polite", 1000));
    assert!(polite.ask("KV/Range", &field(1, "polite")).len() > 1000);
}

#[test]
fn an_unauthenticated_client_gets_only_spare_memory() {
    let (_cluster, port) = start();
    add_root_and_alice(port);
    let mut anonymous = Http2::open(port, WIDE);
    synchronise(&mut anonymous);
    (0..150).for_each(|_| stall_upload(&mut anonymous, "Auth/Authenticate", 64_000));
    assert!(anonymous.finish(80).iter().all(Vec::is_empty));
    assert!(metric(port, MEMORY) < BUDGET / 3);
    drop(anonymous);
    wait_until_all_is_released(port);
    let long =
        format!("GET /livez HTTP/1.1\r\nHost: localhost\r\nX: {}\r\n", "x".repeat(24 * 1024));
    http::try_send(port, &long);
    assert_eq!(get(port, "/livez").0, 200);
}

#[test]
fn unfinished_logins_hold_little_of_a_large_budget() {
    let (_cluster, port) = start_with("4GiB");
    add_root_and_alice(port);
    let mut anonymous = Http2::open(port, WIDE);
    synchronise(&mut anonymous);
    (0..20).for_each(|_| stall_upload(&mut anonymous, "Auth/Authenticate", 500_000));
    synchronise(&mut anonymous);
    assert!(metric(port, MEMORY) < 3 << 20);
}

#[test]
fn a_read_only_transaction_needs_no_log_entry() {
    let (_cluster, port) = start();
    let (range, mut client) = (fill(port), Http2::open(port, WIDE));
    let before = metric(port, "raft_last_index");
    // This comparison checks that all keys under `big/` have a version above 0.
    let compare = [&[1 << 3, 1][..], &field(3, "big/"), &[0x82, 0x04, 4], b"big0"].concat();
    let txn = [field(1, compare).repeat(100), field(2, field(1, range))].concat();
    assert!(client.ask("KV/Txn", &txn).len() > 4_000_000);
    assert_eq!(metric(port, "raft_last_index"), before);
}

#[test]
fn queued_writes_are_dropped_when_their_calls_are_canceled() {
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
    let (_cluster, port) = start();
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
