//! Tests of leases and alarms while the cluster cannot take writes: holders that keep trying keep their
//! leases, the others lose them, and every member reports why writes fail.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::etcd::ask;
use crate::support::{Cluster, Image, Scene, Server, TIMEOUT, Tracer, are_installed};

/// Time of the leases. A busy machine must be able to renew them.
const TTL: Duration = Duration::from_secs(5);

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// Starts the servers, and returns their HTTP ports.
fn start(cluster: &mut Cluster) -> Vec<u16> {
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    cluster.leader();
    ports
}

fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "it does not happen that {what}");
    }
}

/// Returns the error of a put; `null` if it succeeds.
fn put(port: u16, bytes: usize) -> Value {
    let request = json!({ "key": "beer", "value": "x".repeat(bytes) });
    ask(port, "kv/put", &request.to_string())["error"].clone()
}

fn lease_count(port: u16) -> Option<usize> {
    let list = ask(port, "lease/leases", "{}");
    list["error"].is_null().then(|| list["leases"].as_array().map_or(0, Vec::len))
}

/// Holds a lease at each member during an outage, which ends with the function. Afterwards all leases must
/// exist, and must end once nobody renews them.
fn hold_leases_through(ports: &[u16], outage: impl FnOnce()) {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        for &port in ports {
            let lease = json!({ "ID": port, "TTL": TTL.as_secs() }).to_string();
            wait_until("a lease is granted", || {
                ask(port, "lease/grant", &lease)["error"].is_null()
            });
            let (is_over, deadline) = (&is_over, Instant::now() + 2 * TIMEOUT);
            scope.spawn(move || {
                while !is_over.load(Ordering::Relaxed) && Instant::now() < deadline {
                    ask(port, "lease/keepalive", &lease);
                    // The pace of a client.
                    thread::sleep(TTL / 10);
                }
            });
        }
        outage();
        wait_until("a put succeeds again", || put(ports[0], 1).is_null());
        let left = lease_count(ports[0]);
        is_over.store(true, Ordering::Relaxed);
        assert_eq!(left, Some(ports.len()), "holders that kept trying have lost their leases");
    });
    wait_until("the leases of dead holders end", || lease_count(ports[0]) == Some(0));
}

/// Returns the status code and the reason of `/health`.
fn health(port: u16, query: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("an open port");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a limit");
    let head =
        format!("GET /health{query} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).expect("sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    let body: Value = serde_json::from_str(answer.lines().last().expect("a body")).expect("JSON");
    let code = answer.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status");
    (code, body["reason"].as_str().expect("a reason").to_owned())
}

/// Waits until a member reports the alarm in all three places, or in none.
fn expect_alarm(port: u16, is_on: bool) {
    let healthy = (200, String::new());
    let expected = if is_on { (503, "ALARM NOSPACE".into()) } else { healthy.clone() };
    wait_until(&format!("the alarm at {port} is {is_on}"), || {
        let alarms = ask(port, "maintenance/alarm", "{}")["alarms"].to_string();
        let errors = ask(port, "maintenance/status", "{}")["errors"].to_string();
        [alarms.contains("NOSPACE"), errors.contains("alarm:NOSPACE")] == [is_on; 2]
            && health(port, "") == expected
            && health(port, "?serializable=true") == expected
            && health(port, "?exclude=NOSPACE") == healthy
    });
}

#[test]
fn leases_outlast_full_disks_and_every_member_has_the_alarm() {
    let scene = Scene::new();
    if !Image::are_possible(&scene) {
        return;
    }
    let mut cluster = Cluster::on_images(scene, 3);
    let ports = start(&mut cluster);
    hold_leases_through(&ports, || {
        let full = [cluster.leader(), cluster.follower()];
        full.iter().for_each(|&at| cluster.fill(at));
        wait_until("a put is refused", || put(ports[0], 100_000) == NO_SPACE);
        ports.iter().for_each(|&port| expect_alarm(port, true));
        let end = Instant::now() + TTL;
        while Instant::now() < end {
            assert!(!put(ports[0], 1).is_null(), "a put succeeds although there is an alarm");
        }
        full.iter().for_each(|&at| cluster.make_room(at));
    });
    ports.iter().for_each(|&port| expect_alarm(port, false));
}

#[test]
fn leases_outlast_stalled_disks() {
    if !are_installed(&["strace"]) {
        return;
    }
    let mut cluster = Cluster::new(3);
    // The leader stays throughout.
    cluster.servers.iter_mut().for_each(|server| server.set_election_timeout("5s"));
    let ports = start(&mut cluster);
    let leader = cluster.leader();
    hold_leases_through(&ports, || {
        let stall =
            |at| Tracer::attach(&cluster.scene, &cluster.servers[at], "fdatasync:delay_enter=9s");
        let tracers: Vec<Tracer> = (0..3).filter(|at| *at != leader).map(stall).collect();
        wait_until("a put times out", || !put(ports[leader], 1).is_null());
        tracers.into_iter().for_each(Tracer::detach);
    });
}

#[test]
fn leases_are_renewed_while_a_client_has_set_the_alarm() {
    let mut cluster = Cluster::new(3);
    let ports = start(&mut cluster);
    let alarm = |action: &str| {
        let request = json!({ "action": action, "alarm": "NOSPACE", "memberID": 1 }).to_string();
        wait_until("the alarm changes", || {
            ask(ports[1], "maintenance/alarm", &request)["error"].is_null()
        });
    };
    hold_leases_through(&ports, || {
        alarm("ACTIVATE");
        ports.iter().for_each(|&port| expect_alarm(port, true));
        let end = Instant::now() + TTL;
        wait_until("the TTL has passed", || put(ports[0], 1) == NO_SPACE && Instant::now() > end);
        alarm("DEACTIVATE");
    });
    ports.iter().for_each(|&port| expect_alarm(port, false));

    cluster.servers[1..].iter_mut().for_each(Server::kill);
    wait_until("there is no leader", || health(ports[0], "") == (503, "RAFT NO LEADER".into()));
    assert_eq!(health(ports[0], "?serializable=true"), (200, String::new()));
}

#[test]
fn leases_are_renewed_while_the_store_is_full_and_every_member_has_the_alarm() {
    let mut cluster = Cluster::new(3);
    for server in &mut cluster.servers {
        server.add_arguments(&["--quota", "1MiB"]);
        // A new leader would not know of the refused put.
        server.set_election_timeout("5s");
    }
    let ports = start(&mut cluster);
    ports.iter().for_each(|&port| expect_alarm(port, false));
    hold_leases_through(&ports, || {
        let end = Instant::now() + TTL;
        wait_until("the TTL has passed", || {
            put(ports[0], 100_000) == NO_SPACE && Instant::now() > end
        });
        ports.iter().for_each(|&port| expect_alarm(port, true));
        wait_until("the history is removed", || {
            let revision =
                &ask(ports[0], "kv/deleterange", r#"{"key":"beer"}"#)["header"]["revision"];
            ask(ports[0], "kv/compaction", &json!({ "revision": revision }).to_string());
            put(ports[0], 100_000).is_null()
        });
        ports.iter().for_each(|&port| expect_alarm(port, false));
    });
}

#[test]
fn the_remedies_of_etcd_for_a_full_store_work() {
    let mut cluster = Cluster::new(1);
    cluster.servers[0].add_arguments(&["--quota", "1MiB"]);
    let port = start(&mut cluster)[0];
    assert_eq!(put(port, 700_000), Value::Null);
    assert_eq!(put(port, 700_000), NO_SPACE);
    expect_alarm(port, true);
    ask(port, "maintenance/alarm", r#"{"action":"DEACTIVATE","alarm":"NOSPACE","memberID":1}"#);
    expect_alarm(port, false);

    // The deleted value is all that fills the store.
    let revision = &ask(port, "kv/deleterange", r#"{"key":"beer"}"#)["header"]["revision"];
    assert_eq!(put(port, 700_000), NO_SPACE);
    ask(port, "kv/compaction", &json!({ "revision": revision }).to_string());
    expect_alarm(port, false);
    assert_eq!(put(port, 700_000), Value::Null);
}
