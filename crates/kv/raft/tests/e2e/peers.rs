//! Tests of members that do not authenticate their peers, like etcd members with `http://` peer
//! URLs.

use std::time::Instant;

use serde_json::json;

use raftwright_testkit::e2e::http::{get, send};
use raftwright_testkit::e2e::peers::Peer;
use raftwright_testkit::e2e::{TIMEOUT, TestDir, may_poll_again, raft, run};

const NEW: &str = "--peer-plaintext --cluster-state new";
const EXISTING: &str = "--peer-plaintext --cluster-state existing";

#[test]
fn the_peer_port_serves_only_clients_with_the_cluster_secret() {
    const SECRET: &str = "the secret of this cluster";
    let (test_dir, a) = (TestDir::new(), Peer::reserve());
    std::fs::write(test_dir.join("secret"), SECRET).expect("written");
    let options = format!("{NEW} --insecure --local-users all --secret-file secret");
    let server = a.start(&test_dir, "a", &[a], &options);
    server.wait_err("can act as a member");
    server.wait_err("this server is the leader");
    let client = |args: &str, secret: &str| {
        let mut command = raft(args.split(' '));
        command.env("RAFT_ENDPOINTS", a.address()).env("RAFT_SECRET", secret);
        run(&test_dir, command)
    };
    for secret in ["", "the secret of another cluster"] {
        for args in ["put beer cold", "get beer", "member list", "auth audit"] {
            client(args, secret).exits(6).says(["this port is for members"]);
        }
    }
    client("put beer cold", SECRET).exits(0);
}

#[test]
fn members_demand_a_secret_that_is_set_even_on_one_machine() {
    for mode in ["--cluster-state new", NEW] {
        let (test_dir, a, b) = (TestDir::new(), Peer::reserve(), Peer::reserve());
        std::fs::write(test_dir.join("secret"), "the secret of this cluster").expect("written");
        let with_secret = format!("{mode} --secret-file secret");
        let first = a.start(&test_dir, "a", &[a, b], &with_secret);
        let second = b.start(&test_dir, "b", &[a, b], mode);
        for server in [&first, &second] {
            server.wait_err("accepts only members with the same secret");
        }
        second.kill();
        b.start(&test_dir, "b", &[a, b], &with_secret).wait_err("is the leader in term");
    }
}

#[test]
fn a_member_that_keeps_a_replaced_secret_loses_its_open_connection() {
    let (test_dir, a, b) = (TestDir::new(), Peer::reserve(), Peer::reserve());
    let [first, _second] = [(a, "a"), (b, "b")].map(|(peer, name)| {
        let file = format!("secret-{name}");
        std::fs::write(test_dir.join(&file), "the secret of this cluster").expect("written");
        peer.start(&test_dir, name, &[a, b], &format!("{NEW} --secret-file {file}"))
    });
    first.wait_err("is the leader");
    std::fs::write(test_dir.join("secret-a"), "a secret that b lacks").expect("written");
    first.wait_err("accepts only members with the same secret");
}

#[test]
fn a_running_cluster_turns_on_the_secret_in_two_rolling_restarts() {
    let (test_dir, a, b) = (TestDir::new(), Peer::reserve(), Peer::reserve());
    std::fs::write(test_dir.join("secret"), "the secret of this cluster").expect("written");
    let start = |peer: Peer, name, flags| {
        peer.start(&test_dir, name, &[a, b], format!("{NEW} {flags}").trim())
    };
    let mut servers = [start(a, "a", ""), start(b, "b", "")];
    servers[0].wait_err("is the leader");
    for flags in ["--secret-file secret --insecure", "--secret-file secret"] {
        for (server, (peer, name)) in servers.iter_mut().zip([(a, "a"), (b, "b")]) {
            server.kill();
            *server = start(peer, name, flags);
            // With two members, an election proves that they accept each other.
            server.wait_err("is the leader");
        }
    }
}

#[test]
fn a_learner_keeps_its_id_and_serves_few_calls_until_it_is_promoted() {
    let (test_dir, a, b) = (TestDir::new(), Peer::reserve(), Peer::reserve());
    let first = a.start(&test_dir, "a", &[a], NEW);
    first.wait_err("this server is the leader");
    assert!(get(a.http, "/metrics").body.contains("raft_insecure 1"));
    let urls = json!([format!("http://{}", b.address())]);
    let added = a.call("cluster/member/add", json!({ "peerURLs": urls, "isLearner": true }));
    let id = &added["member"]["ID"];
    assert_eq!(added["member"], json!({ "ID": id, "peerURLs": urls, "isLearner": true }));
    let behind = "etcdserver: can only promote a learner member which is in sync with leader";
    assert_eq!(a.call("cluster/member/promote", json!({ "ID": id }))["error"], behind);
    a.call("kv/put", json!({ "key": "beer", "value": "cold" }));

    let second = b.start(&test_dir, "b", &[a, b], EXISTING);
    second.wait_err("is the leader in term");
    assert_eq!(a.wait_listed(id, |member| member["name"] == "b")["isLearner"], true);
    let until = Instant::now() + TIMEOUT;
    while b.call("kv/range", json!({ "key": "beer", "serializable": true }))["count"] != "1" {
        assert!(may_poll_again(until), "the learner lacks the key");
    }
    assert_eq!(b.call("maintenance/status", json!({}))["isLearner"], true);
    for path in ["kv/range", "kv/put", "kv/txn", "lease/grant", "cluster/member/list"] {
        let rejected = b.call(path, json!({ "key": "beer" }));
        assert_eq!(rejected["error"], "etcdserver: rpc not supported for learner", "{path}");
    }
    assert_eq!(get(b.http, "/readyz").status, 503);

    a.promote(id);
    b.wait_listed(id, |member| member["isLearner"].is_null());
}

#[test]
fn a_member_of_a_former_cluster_does_not_stop_a_new_cluster_at_its_peers_address() {
    let (test_dir, a, b) = (TestDir::new(), Peer::reserve(), Peer::reserve());
    let retired = [a.start(&test_dir, "a", &[a, b], NEW), b.start(&test_dir, "b", &[a, b], NEW)];
    retired.iter().for_each(|server| _ = server.wait_err("is the leader in term"));
    retired.iter().for_each(|server| _ = server.kill());
    let new = a.start(&test_dir, "new", &[a], NEW);
    new.wait_err("this server is the leader");

    let _stray = b.start(&test_dir, "b", &[a, b], NEW);
    new.wait_err("two clusters");
    assert_eq!(a.call("kv/put", json!({ "key": "beer" }))["header"]["revision"], "2");
    assert_eq!(get(a.http, "/readyz").status, 200);
}

#[test]
fn a_late_initial_member_may_use_cluster_state_existing() {
    let (test_dir, a, b) = (TestDir::new(), Peer::reserve(), Peer::reserve());
    let first = a.start(&test_dir, "a", &[a, b], NEW);
    first.wait_err("bootstrap needs all initial members");
    b.start(&test_dir, "b", &[a, b], EXISTING).wait_err("is the leader in term");
}

#[test]
fn a_member_of_etcd_is_told_why_it_is_rejected() {
    let (test_dir, a) = (TestDir::new(), Peer::reserve());
    let server = a.start(&test_dir, "a", &[a], NEW);
    server.wait_err("this server is the leader");
    let stream = "GET /raft/stream/message/1 HTTP/1.1\r\nX-Etcd-Cluster-Id: c1\r\n";
    for answer in [get(a.port, "/members"), get(a.port, "/version"), send(a.port, stream, "")] {
        assert_eq!(answer.status, 412);
        assert!(answer.body.contains("cannot share a cluster"), "{}", answer.body);
    }
    server.wait_err("it appears to be a member of etcd");
    server.wait_err("it is a member of the etcd cluster c1");
}
