//! Tests of etcd's API for members, locks and elections.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::time::Instant;

use serde_json::{Value, json};

use crate::etcd::{ask, etcdctl, open, start_raft};
use crate::support::{Cluster, TIMEOUT, are_installed, clean, raft, run};

#[test]
fn etcdctl_changes_members_and_the_leader() {
    if !are_installed(&["etcdctl"]) {
        return;
    }
    let mut cluster = Cluster::new(3);
    let newcomer = cluster.newcomer();
    let http = cluster.add_http_addresses();
    for at in 0..3 {
        cluster.servers[at].start(&cluster.scene);
    }
    cluster.leader();
    let done =
        |cluster: &Cluster, args: &str| run(&cluster.scene, etcdctl(&http[..3], args)).exits(0).out;
    let fails = |cluster: &Cluster, args: &str, text: &str| {
        let failed = run(&cluster.scene, etcdctl(&http[..3], args)).exits(1);
        assert!(failed.err.contains(text), "{failed:?}");
    };

    // A server is added when it runs.
    let url = format!("--peer-urls=http://127.0.0.1:{}", cluster.port(newcomer));
    let add = format!("member add n4 {url}");
    cluster.servers[newcomer].start(&cluster.scene).wait_err(" to be added");
    assert!(done(&cluster, &add).contains("added to cluster"));
    fails(&cluster, &add, "Peer URLs already exists");
    let id = format!("{:x}", cluster.id_of(cluster.port(newcomer)).expect("a member"));
    fails(&cluster, &format!("member promote {id}"), "can only promote a learner member");

    // A learner gets its vote back. Other members may not know it yet.
    let list = |cluster: &Cluster| {
        let leader = cluster.leader();
        run(&cluster.scene, etcdctl(&http[leader..=leader], "member list")).exits(0).out
    };
    let address = cluster.servers[newcomer].address();
    let demote = ["member", "demote", &address, "--endpoints", &cluster.list];
    run(&cluster.scene, raft(demote)).exits(0);
    assert!(list(&cluster).contains(", true"));
    assert!(done(&cluster, &format!("member promote {id}")).contains("promoted in cluster"));
    assert!(!list(&cluster).contains(", true"));

    // The address of a member changes, and then it is removed.
    fails(&cluster, &format!("member update 99 {url}"), "member not found");
    let taken = format!("member update {id} --peer-urls=http://localhost:{}", cluster.port(0));
    fails(&cluster, &taken, "Peer URLs already exists");
    cluster.servers[newcomer].kill();
    let moved = "--peer-urls=http://localhost:9";
    assert!(done(&cluster, &format!("member update {id} {moved}")).contains("updated in cluster"));
    assert!(list(&cluster).contains("http://127.0.0.1:9,"));
    assert!(done(&cluster, &format!("member remove {id}")).contains("removed from cluster"));
    fails(&cluster, &format!("member remove {id}"), "member not found");
    assert_eq!(list(&cluster).lines().count(), 3);

    // The leader hands over.
    let follower = cluster.follower();
    let id = format!("{:x}", cluster.id_of(cluster.port(follower)).expect("a member"));
    assert!(done(&cluster, &format!("move-leader {id}")).contains("Leadership transferred"));
    assert_eq!(cluster.leader(), follower);
    fails(&cluster, "move-leader 99", "bad leader transferee");

    // All members have the same hash, and another one after a change.
    let hash = |cluster: &Cluster| {
        let hashes = done(cluster, "endpoint hashkv");
        let mut hashes = hashes.lines().map(|line| line.split_once(", ").expect("a hash").1);
        let first = hashes.next().expect("a line").to_owned();
        assert!(hashes.all(|hash| hash == first), "the hashes differ");
        first
    };
    done(&cluster, "put beer cold");
    let before = hash(&cluster);
    done(&cluster, "put beer warm");
    assert_ne!(hash(&cluster), before);
}

#[test]
fn a_server_that_was_added_before_its_start_joins_by_itself() {
    let mut cluster = Cluster::new(1);
    let (voter, learner) = (cluster.newcomer(), cluster.newcomer());
    let port = cluster.add_http_addresses()[0];
    cluster.servers[0].start(&cluster.scene).wait_err("this server leads");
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

    // An invitation can be moved and withdrawn.
    let id = add(8, false)["member"]["ID"].clone();
    assert_eq!(add(8, true)["error"], "etcdserver: Peer URLs already exists");
    call("update", json!({ "ID": id, "peerURLs": urls(9) }));
    assert!(listed(8).is_null() && listed(9).is_object());
    call("remove", json!({ "ID": listed(9)["ID"] }));
    assert!(listed(9).is_null());

    // Invited servers do not count for the majority, and stay invited after a restart.
    let (voter_port, learner_port) = (cluster.port(voter), cluster.port(learner));
    add(voter_port, false);
    let promotion = json!({ "ID": add(learner_port, true)["member"]["ID"] });
    cluster.servers[0].kill();
    cluster.servers[0].start(&cluster.scene).wait_err("this server leads");
    assert!(listed(voter_port).is_object() && listed(voter_port)["name"].is_null());
    let behind = "etcdserver: can only promote a learner member which is in sync with leader";
    assert_eq!(call("promote", promotion.clone())["error"], behind);

    cluster.start_all();
    let until = Instant::now() + TIMEOUT;
    let audit = || run(&cluster.scene, raft(["audit", "--endpoints", &cluster.list])).out;
    while audit().matches("end the invitation").count() < 4 {
        assert!(Instant::now() < until, "the servers did not join: {}", audit());
    }
    assert!(listed(voter_port)["name"].is_string() && listed(voter_port)["isLearner"].is_null());
    assert_eq!(listed(learner_port)["isLearner"], true);
    assert!(call("promote", promotion)["error"].is_null());
    let until = Instant::now() + TIMEOUT;
    while listed(learner_port)["isLearner"] == true {
        assert!(Instant::now() < until, "the learner has no vote");
    }
}

/// Waits until a queue has this many keys.
fn wait_for_keys(port: u16, name: &str, count: usize) {
    let request = json!({ "key": format!("{name}/"), "range_end": format!("{name}0") });
    let until = Instant::now() + TIMEOUT;
    while ask(port, "kv/range", &request.to_string())["kvs"].as_array().map_or(0, Vec::len) != count
    {
        assert!(Instant::now() < until, "{name} does not have {count} keys");
    }
}

/// Waits for the next line of JSON in a response.
fn next_json(response: &mut BufReader<TcpStream>) -> Value {
    let mut lines = response.lines().map(|line| line.expect("a line"));
    let line = lines.find(|line| line.starts_with('{')).expect("JSON");
    serde_json::from_str(&line).expect("JSON")
}

#[test]
fn a_lock_goes_to_the_next_client_that_still_waits() {
    let scene = crate::support::Scene::new();
    let (_raft, port) = start_raft(&scene);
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
    // The second client goes away, and the lease of the third one ends.
    drop(waiting.remove(0));
    wait_for_keys(port, "l", 3);
    ask(port, "lease/revoke", r#"{"ID":"3"}"#);
    assert_eq!(next_json(&mut waiting[0])["error"], "mutex: session is expired");
    ask(port, "lock/unlock", r#"{"key":"l/1"}"#);
    assert_eq!(next_json(&mut waiting[1])["key"], "bC80");
}

#[test]
fn an_election_has_one_leader_after_the_other() {
    let scene = crate::support::Scene::new();
    let (_raft, port) = start_raft(&scene);
    let mut observer = open(port, "election/observe", r#"{"name":"e"}"#);
    let campaign = |value: &str| json!({ "name": "e", "value": value }).to_string();
    let mut first = next_json(&mut open(port, "election/campaign", &campaign("one")));
    assert_eq!(next_json(&mut observer)["result"]["kv"]["value"], "b25l");
    let mut second = open(port, "election/campaign", &campaign("two"));
    wait_for_keys(port, "e", 2);
    // The answer has bytes in base64, which the request encodes again.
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
fn a_call_can_require_a_leader_and_has_a_time_limit() {
    if !are_installed(&["curl"]) {
        return;
    }
    let mut cluster = Cluster::new(2);
    let http = cluster.add_http_addresses();
    cluster.start_all();
    let leader = cluster.leader();
    // An empty message. The response is in the headers and trailers.
    std::fs::write(cluster.scene.join("empty"), [0; 5]).expect("written");
    let call = |method: &str, header: &str| {
        let mut command = clean("curl");
        command.args(["-sS", "--http2-prior-knowledge", "-D", "headers", "-o", "body"]);
        command.args(["-H", "content-type: application/grpc", "-H", header]);
        command.args(["--data-binary", "@empty", "--max-time", "60"]);
        command.arg(format!("http://localhost:{}/{method}", http[1 - leader]));
        command.current_dir(cluster.scene.path());
        run(&cluster.scene, command).exits(0);
        let body = std::fs::read(cluster.scene.join("body")).unwrap_or_default();
        (std::fs::read_to_string(cluster.scene.join("headers")).expect("headers"), body)
    };
    let health = "grpc.health.v1.Health/Check";
    assert_eq!(call(health, "hasleader: true").1, [0, 0, 0, 0, 2, 8, 1]);
    // Until it has had a leader, a server answers no such call.
    let leases = "etcdserverpb.Lease/LeaseLeases";
    assert!(call(leases, "x: y").0.contains("grpc-status: 0"));
    // Kubernetes tries this call first, and uses `Range` after this status.
    assert!(call("etcdserverpb.KV/RangeStream", "x: y").0.contains("grpc-status: 12"));
    cluster.servers[leader].process().kill();
    let until = Instant::now() + TIMEOUT;
    while call(health, "x: y").1 != [0, 0, 0, 0, 2, 8, 2] {
        assert!(Instant::now() < until, "the server still knows a leader");
    }
    let (headers, _) = call(leases, "hasleader: true");
    assert!(headers.contains("grpc-message: etcdserver: no leader"), "{headers}");
    let (headers, _) = call(leases, "grpc-timeout: 100m");
    assert!(headers.contains("grpc-message: etcdserver: request timed out"), "{headers}");
    let (headers, _) = call(leases, "x: y");
    assert!(headers.contains("raft-reason: "), "{headers}");

    // After a start, too, only such a call gets `no leader`: it ends a watch of the Go client for good.
    cluster.servers[1 - leader].kill();
    cluster.servers[1 - leader].start(&cluster.scene).wait_err("listening at");
    let (headers, _) = call("etcdserverpb.Watch/Watch", "x: y");
    assert!(headers.contains("grpc-message: etcdserver: request timed out"), "{headers}");
    let (headers, _) = call("etcdserverpb.Watch/Watch", "hasleader: true");
    assert!(headers.contains("grpc-message: etcdserver: no leader"), "{headers}");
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
        assert!(Instant::now() < until, "no member has the name");
    }
    cluster.servers[1].kill();
    assert_eq!(named().expect("listed")["clientURLs"], json!(["https://two:2379"]));
}
