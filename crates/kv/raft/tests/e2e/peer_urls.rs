//! Tests of peer URLs with etcd's flags: multiple URLs, changed URLs, and the names of members that
//! are down.

use std::time::Instant;

use serde_json::{Value, json};

use raftwright_testkit::e2e::as_etcd::{READY, command};
use raftwright_testkit::e2e::etcd::ask;
use raftwright_testkit::e2e::{Process, TIMEOUT, TestDir, free_ports, may_poll_again, raft, run};

fn urls(ports: &[u16]) -> Vec<String> {
    let mut urls: Vec<_> = ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
    urls.sort();
    urls
}

/// Starts a server that listens for peers on the ports in `listen`.
fn spawn(test_dir: &TestDir, name: &str, client: u16, listen: &[u16], more: &str) -> Process {
    let flags = format!(
        "--name {name} --listen-client-urls {0} --advertise-client-urls {0} --listen-peer-urls {1} {more}",
        urls(&[client])[0],
        urls(listen).join(",")
    );
    Process::spawn(command(test_dir, &flags), name, &test_dir.record(name))
}

/// Returns the `--initial-*` flags of the member with the ports `own`.
fn initial(own: &[u16], members: &[(&str, &[u16])]) -> String {
    let named = |(name, ports): &(&str, &[u16])| {
        Vec::from_iter(urls(ports).iter().map(|url| format!("{name}={url}")))
    };
    let list = Vec::from_iter(members.iter().flat_map(named)).join(",");
    format!("--initial-advertise-peer-urls {} --initial-cluster {list}", urls(own).join(","))
}

/// Waits until a server lists the member with this name.
fn listed(client: u16, name: &str) -> Value {
    let until = Instant::now() + TIMEOUT;
    loop {
        let list = ask(client, "cluster/member/list", r#"{"linearizable":true}"#);
        let mut members = list["members"].as_array().into_iter().flatten();
        if let Some(member) = members.find(|member| member["name"] == name) {
            return member.clone();
        }
        assert!(may_poll_again(until), "{name} is missing: {list}");
    }
}

/// Sends a membership change, and retries until it succeeds. A leader rejects changes at the
/// beginning of its term.
fn change(client: u16, verb: &str, request: &Value) -> Value {
    let until = Instant::now() + TIMEOUT;
    loop {
        let answer = ask(client, &format!("cluster/member/{verb}"), &request.to_string());
        if answer["error"].is_null() {
            return answer;
        }
        assert!(may_poll_again(until), "{answer}");
    }
}

#[test]
fn a_member_is_reachable_at_any_of_its_peer_urls() {
    let (test_dir, clients) = (TestDir::new(), free_ports::<3>());
    let [a1, a2, b1, b2, c1, c2] = free_ports();
    let members: [(&str, &[u16]); 3] = [("a", &[a1, a2]), ("b", &[b1, b2]), ("c", &[c1, c2])];
    // Nothing listens at one URL of each member: the first URL of `a`, and the second URL of `b`.
    let a = spawn(&test_dir, "a", clients[0], &[a1.max(a2)], &initial(&[a1, a2], &members[..2]));
    let _b = spawn(&test_dir, "b", clients[1], &[b1.min(b2)], &initial(&[b1, b2], &members[..2]));
    a.wait_err(READY);
    assert_eq!(listed(clients[0], "b")["peerURLs"], json!(urls(&[b1, b2])));

    let taken = json!({ "peerURLs": urls(&[c1, b2]) }).to_string();
    let rejection = ask(clients[0], "cluster/member/add", &taken);
    assert_eq!(rejection["error"], "etcdserver: Peer URLs already exists");
    let added = change(clients[0], "add", &json!({ "peerURLs": urls(&[c1, c2]) }));
    assert_eq!(added["member"]["peerURLs"], json!(urls(&[c1, c2])));
    let flags = initial(&[c1, c2], &members) + " --initial-cluster-state existing";
    let c = spawn(&test_dir, "c", clients[2], &[c1, c2], &flags);
    c.wait_err(READY);
    for port in [c1, c2] {
        std::net::TcpStream::connect(("127.0.0.1", port)).expect("it listens at both");
    }
    let id = &added["member"]["ID"];
    change(clients[0], "update", &json!({ "ID": id, "peerURLs": urls(&[c2]) }));
    assert_eq!(listed(clients[0], "c")["peerURLs"], json!(urls(&[c2])));
}

#[test]
fn a_member_that_is_down_keeps_its_name_and_can_get_another_address() {
    let (test_dir, clients, ports) = (TestDir::new(), free_ports::<3>(), free_ports::<4>());
    let members = [("a", &ports[0..1]), ("b", &ports[1..2]), ("c", &ports[2..3])];
    let start =
        |at: usize, more: &str| spawn(&test_dir, members[at].0, clients[at], members[at].1, more);
    let servers = [0, 1, 2].map(|at| start(at, &initial(members[at].1, &members)));
    servers.iter().for_each(|server| _ = server.wait_err(READY));
    let until = Instant::now() + TIMEOUT;
    while !has_name_in_log(&test_dir, "a.etcd", "c") || !has_name_in_log(&test_dir, "b.etcd", "c") {
        assert!(may_poll_again(until), "the name is not in the log");
    }
    servers.iter().for_each(|server| _ = server.kill());

    let _others = [0, 1].map(|at| start(at, "")).map(|server| (server.wait_err(READY), server));
    let member = listed(clients[0], "c");
    assert_eq!(member["clientURLs"], json!(urls(&clients[2..])));

    // Until its address is updated, the server must wait, because it could be running on a copy of
    // the data directory. Restarting it does not change that.
    let moved = || {
        spawn(&test_dir, "c", clients[2], &ports[3..], &initial(&ports[3..], &[("c", &ports[3..])]))
    };
    let first = moved();
    first.wait_err("does not answer at its recorded address");
    first.kill();
    let second = moved();
    assert!(second.wait_err("does not answer at its recorded address").contains("member update"));
    change(clients[0], "update", &json!({ "ID": member["ID"], "peerURLs": urls(&ports[3..]) }));
    second.wait_err(READY);
}

fn has_name_in_log(test_dir: &TestDir, dir: &str, name: &str) -> bool {
    let mut dump = raft(["log", "dump", dir, "-o", "jsonl"]);
    dump.current_dir(test_dir.path());
    run(test_dir, dump).out.contains(&format!(r#""name":"{name}""#))
}

#[test]
fn the_only_member_serves_at_a_new_address() {
    let (test_dir, [client, old, new]) = (TestDir::new(), free_ports());
    for port in [old, new] {
        let server = spawn(&test_dir, "a", client, &[port], &initial(&[port], &[("a", &[port])]));
        server.wait_err(READY);
        assert_eq!(listed(client, "a")["peerURLs"], json!(urls(&[old])));
        server.kill();
    }
}
