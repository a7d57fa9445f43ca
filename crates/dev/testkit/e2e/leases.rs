//! Helpers for tests of leases and of the `NOSPACE` alarm.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::etcd::ask;
use super::{Cluster, TIMEOUT, may_poll_again};

/// The TTL of the leases. It is long enough for renewals to arrive in time on a busy machine.
pub const TTL: Duration = Duration::from_secs(5);

pub const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// Starts the servers, and returns their HTTP ports.
pub fn start(cluster: &mut Cluster) -> Vec<u16> {
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    cluster.leader();
    ports
}

pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(may_poll_again(deadline), "it does not happen that {what}");
    }
}

/// Puts a value of this size. Returns the error, or `null` if the put succeeds.
pub fn put(port: u16, bytes: usize) -> Value {
    let request = json!({ "key": "beer", "value": "x".repeat(bytes) });
    ask(port, "kv/put", &request.to_string())["error"].clone()
}

pub fn lease_count(port: u16) -> Option<usize> {
    let list = ask(port, "lease/leases", "{}");
    list["error"].is_null().then(|| list["leases"].as_array().map_or(0, Vec::len))
}

/// Keeps renewing one lease at each member while `outage` runs. Checks that all leases survive the
/// outage, and that they expire once the renewals stop.
pub fn hold_leases_through(ports: &[u16], outage: impl FnOnce()) {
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
                    // Renew at intervals, as a real client does.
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

/// Returns the status code and the `reason` field of `/health`.
pub fn health(port: u16, query: &str) -> (u16, String) {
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

/// Waits until the alarm list, the status and `/health` of a member all report the `NOSPACE` alarm.
/// If `is_on` is `false`, waits until none of them does.
pub fn expect_alarm(port: u16, is_on: bool) {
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
