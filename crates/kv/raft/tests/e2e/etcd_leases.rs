//! Tests of leases and alarms while the cluster cannot accept writes. Clients that keep renewing
//! their leases must keep them, other leases must expire, and every member must report why writes
//! fail.

use std::time::Instant;

use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::ask;
use raftwright_testkit::e2e::leases::{
    NO_SPACE, TTL, expect_alarm, health, hold_leases_through, put, start, wait_until,
};
use raftwright_testkit::e2e::{Cluster, Server, raft, run};

#[test]
fn renewals_are_not_logged_and_a_new_leader_restarts_the_ttl() {
    let mut cluster = Cluster::new(3);
    for server in &mut cluster.servers {
        // Avoid elections, because they append entries.
        server.set_election_timeout("5s");
    }
    let ports = start(&mut cluster);
    let number = |value: &Value| value.as_str().and_then(|text| text.parse::<u64>().ok());
    let lease = r#"{"ID":7,"TTL":600}"#;
    let left = |port| number(&ask(port, "lease/timetolive", lease)["TTL"]);
    let index =
        || number(&ask(ports[0], "maintenance/status", "{}")["raftIndex"]).expect("an index");
    // The lease must have had its full TTL at `since`, or later. As in etcd, some of it has always
    // passed by the time that a client asks.
    let expect_restart = |port, since: Instant| {
        let left = left(port).expect("a TTL");
        assert!((599 - since.elapsed().as_secs()..600).contains(&left), "{left} s are left");
    };

    ask(ports[0], "lease/grant", lease);
    wait_until("the lease ages", || left(ports[0]).is_some_and(|ttl| ttl < 599));
    let before = index();
    for &port in ports.iter().cycle().take(30) {
        let sent = Instant::now();
        assert_eq!(ask(port, "lease/keepalive", lease)["result"]["TTL"], "600");
        expect_restart(port, sent);
    }
    assert!(index() < before + 5, "only the members' own entries may be appended");

    wait_until("the lease ages", || left(ports[0]).is_some_and(|ttl| ttl < 599));
    let next = (cluster.leader() + 1) % 3;
    let (to, moved) = (cluster.servers[next].address(), Instant::now());
    let command = raft(["member", "move-leader", &to, "--endpoints", &to]);
    run(&cluster.test_dir, command).exits(0);
    expect_restart(ports[next], moved);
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
        server.add_arguments(&["--quota", "150KiB"]);
        // Avoid elections, because a new leader would not know about the rejected put.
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
        wait_until("the key is deleted", || {
            ask(ports[0], "kv/deleterange", r#"{"key":"beer"}"#);
            put(ports[0], 100_000).is_null()
        });
        ports.iter().for_each(|&port| expect_alarm(port, false));
    });
}

#[test]
fn disarming_the_alarm_or_deleting_keys_clears_nospace() {
    let mut cluster = Cluster::new(1);
    cluster.servers[0].add_arguments(&["--quota", "1MiB"]);
    let port = start(&mut cluster)[0];
    assert_eq!(put(port, 700_000), Value::Null);
    assert_eq!(put(port, 700_000), NO_SPACE);
    expect_alarm(port, true);
    ask(port, "maintenance/alarm", r#"{"action":"DEACTIVATE","alarm":"NOSPACE","memberID":1}"#);
    expect_alarm(port, false);

    // The store contains only this value. Deleting it frees the space, without a client having to
    // request a compaction.
    assert_eq!(put(port, 700_000), NO_SPACE);
    ask(port, "kv/deleterange", r#"{"key":"beer"}"#);
    expect_alarm(port, false);
    assert_eq!(put(port, 700_000), Value::Null);
}
