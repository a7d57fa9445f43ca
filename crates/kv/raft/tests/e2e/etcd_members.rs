//! Tests of etcd's API for members, locks and elections.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::time::Instant;

use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::{ask, open, start_raft};
use raftwright_testkit::e2e::peers::Peer;
use raftwright_testkit::e2e::{Cluster, TIMEOUT, may_poll_again};

#[test]
fn a_server_that_was_added_before_its_start_joins_by_itself() {
    let mut cluster = Cluster::new(1);
    let (voter, learner) = (cluster.newcomer(), cluster.newcomer());
    let port = cluster.add_http_addresses()[0];
    cluster.servers[0].start(&cluster.test_dir).wait_err("this server is the leader");
    let call = |verb: &str, request: Value| {
        ask(port, &format!("cluster/member/{verb}"), &request.to_string())
    };
    let urls = |port: u16| json!([format!("http://127.0.0.1:{port}")]);
    let add = |port, is_learner: bool| {
        call("add", json!({ "peerURLs": urls(port), "isLearner": is_learner }))
    };
    let listed = |port: u16| {
        let list = call("list", json!({ "linearizable": true }));
        let members = list["members"].as_array().cloned().unwrap_or_default();
        members.into_iter().find(|member| member["peerURLs"] == urls(port)).unwrap_or_default()
    };

    let list = next_json(&mut open(port, "cluster/member/list", "{}"));
    let cluster_id = list["header"]["cluster_id"].as_str().map(str::parse::<u64>);
    assert!(matches!(cluster_id, Some(Ok(id)) if format!("{id:x}").len() == 16), "{cluster_id:?}");

    // A member that was added but has not started yet can be updated and removed.
    let id = add(8, false)["member"]["ID"].clone();
    assert_eq!(add(8, true)["error"], "etcdserver: Peer URLs already exists");
    call("update", json!({ "ID": id, "peerURLs": urls(9) }));
    assert!(listed(8).is_null() && listed(9)["ID"] == id);
    call("remove", json!({ "ID": listed(9)["ID"] }));
    assert!(listed(9).is_null());

    // Members that have not started yet do not count toward the quorum, and are still listed after
    // a restart.
    let (voter_port, learner_port) = (cluster.port(voter), cluster.port(learner));
    let voter_id = add(voter_port, false)["member"]["ID"].clone();
    let learner_id = add(learner_port, true)["member"]["ID"].clone();
    cluster.servers[0].kill();
    cluster.servers[0].start(&cluster.test_dir).wait_err("this server is the leader");
    assert!(listed(voter_port).is_object() && listed(voter_port)["name"].is_null());
    let behind = "etcdserver: can only promote a learner member which is in sync with leader";
    assert_eq!(call("promote", json!({ "ID": learner_id }))["error"], behind);

    cluster.start_all();
    let first = Peer { port: cluster.port(0), http: port };
    let has_started = |member: &Value| member["name"].is_string();
    assert!(first.wait_listed(&voter_id, has_started)["isLearner"].is_null());
    assert_eq!(first.wait_listed(&learner_id, has_started)["isLearner"], true);
    first.promote(&learner_id);
}

/// Waits until the lock or election `name` has `count` keys, one for each holder or waiter.
fn wait_for_keys(port: u16, name: &str, count: usize) {
    let request = json!({ "key": format!("{name}/"), "range_end": format!("{name}0") });
    let until = Instant::now() + TIMEOUT;
    while ask(port, "kv/range", &request.to_string())["kvs"].as_array().map_or(0, Vec::len) != count
    {
        assert!(may_poll_again(until), "{name} does not have {count} keys");
    }
}

/// Waits for the next line of JSON in a response.
fn next_json(response: &mut BufReader<TcpStream>) -> Value {
    let mut lines = response.lines().map(|line| line.expect("a line"));
    let line = lines.find(|line| line.starts_with('{')).expect("JSON");
    serde_json::from_str(&line).expect("JSON")
}

#[test]
fn a_lock_skips_waiters_that_disconnected_or_lost_their_lease() {
    let test_dir = raftwright_testkit::e2e::TestDir::new();
    let (_raft, port) = start_raft(&test_dir);
    for id in 1..=4 {
        ask(port, "lease/grant", &json!({ "ID": id, "TTL": 600 }).to_string());
    }
    let lock = |lease: u64| json!({ "name": "l", "lease": lease }).to_string();
    let first = ask(port, "lock/lock", &lock(1));
    assert_eq!(first["key"], "bC8x", "{first}");
    let mut waiting = Vec::new();
    for lease in 2..=4 {
        waiting.push(open(port, "lock/lock", &lock(lease)));
        wait_for_keys(port, "l", waiting.len() + 1);
    }
    // The second client disconnects, and the third client's lease is revoked.
    drop(waiting.remove(0));
    wait_for_keys(port, "l", 3);
    ask(port, "lease/revoke", r#"{"ID":"3"}"#);
    assert_eq!(next_json(&mut waiting[0])["error"], "mutex: session is expired");
    ask(port, "lock/unlock", r#"{"key":"l/1"}"#);
    assert_eq!(next_json(&mut waiting[1])["key"], "bC80");
}

#[test]
fn the_next_candidate_wins_an_election_when_the_leader_resigns() {
    let test_dir = raftwright_testkit::e2e::TestDir::new();
    let (_raft, port) = start_raft(&test_dir);
    let mut observer = open(port, "election/observe", r#"{"name":"e"}"#);
    let campaign = |value: &str| json!({ "name": "e", "value": value }).to_string();
    let mut first = next_json(&mut open(port, "election/campaign", &campaign("one")));
    assert_eq!(next_json(&mut observer)["result"]["kv"]["value"], "b25l");
    let mut second = open(port, "election/campaign", &campaign("two"));
    wait_for_keys(port, "e", 2);
    // The response contains the name and the key in base64. Replace them with plain text, because
    // `ask` encodes them again.
    let key = format!(
        "e/{:x}",
        first["leader"]["lease"].as_str().and_then(|id| id.parse::<u64>().ok()).expect("a lease")
    );
    (first["leader"]["name"], first["leader"]["key"]) = ("e".into(), key.into());
    let leader = &first["leader"];
    let proclaim = json!({ "leader": leader, "value": "uno" }).to_string();
    assert!(ask(port, "election/proclaim", &proclaim)["error"].is_null());
    assert_eq!(next_json(&mut observer)["result"]["kv"]["value"], "dW5v");
    ask(port, "election/resign", &json!({ "leader": leader }).to_string());
    assert!(next_json(&mut second)["leader"].is_object());
    assert_eq!(next_json(&mut observer)["result"]["kv"]["value"], "dHdv");
    assert_eq!(ask(port, "election/proclaim", &proclaim)["error"], "election: not leader");
}

#[test]
fn a_member_keeps_its_name_and_client_url_while_it_is_down() {
    let mut cluster = Cluster::new(3);
    let http = cluster.add_http_addresses();
    cluster.servers[1].add_arguments(&["--name", "two", "--client-url", "https://two:2379"]);
    cluster.start_all();
    cluster.leader();
    let named = || {
        let list = ask(http[0], "cluster/member/list", "{}");
        let members = list["members"].as_array().cloned().unwrap_or_default();
        members.into_iter().find(|member| member["name"] == "two")
    };
    let until = Instant::now() + TIMEOUT;
    while named().is_none() {
        assert!(may_poll_again(until), "no member has the name");
    }
    cluster.servers[1].kill();
    assert_eq!(named().expect("listed")["clientURLs"], json!(["https://two:2379"]));
}
