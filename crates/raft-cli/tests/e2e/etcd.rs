//! Tests of etcd's API. The same requests go to a server and to a real etcd, and the answers are compared.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Instant;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::support::{
    Cluster, PATIENCE, Process, Scene, Server, are_installed, clean, free_ports, run,
};

/// Fields that contain bytes, which are base64 in JSON. The name is one only in locks and elections.
pub(crate) const BYTES: [&str; 4] = ["name", "key", "range_end", "value"];

/// Calls of the comparison in their order, with names and values as text.
const CALLS: &[(&str, &str)] = &[
    // Reads and writes.
    ("kv/range", r#"{"key":"a"}"#),
    ("kv/put", r#"{"key":"a","value":"1"}"#),
    ("kv/put", r#"{"key":"b","value":"2"}"#),
    ("kv/put", r#"{"key":"a","value":"3","prev_kv":true}"#),
    ("kv/put", r#"{"key":"c","prev_kv":true}"#),
    ("kv/range", r#"{"key":"a"}"#),
    ("kv/range", r#"{"key":"a","range_end":"c"}"#),
    ("kv/range", r#"{"key":"a","range_end":"\u0000"}"#),
    ("kv/range", r#"{"key":"\u0000","range_end":"\u0000","keys_only":true}"#),
    ("kv/range", r#"{"key":"a","range_end":"z","count_only":true}"#),
    ("kv/range", r#"{"key":"a","range_end":"z","limit":"2"}"#),
    ("kv/range", r#"{"key":"a","rangeEnd":"z","limit":1,"serializable":true}"#),
    ("kv/range", r#"{"key":"z","range_end":"a"}"#),
    ("kv/range", r#"{"key":"a","revision":"2"}"#),
    ("kv/range", r#"{"key":"a","range_end":"z","revision":"3"}"#),
    ("kv/range", r#"{"key":"a","revision":"99"}"#),
    ("kv/range", r#"{"key":"a","range_end":"z","sort_order":"DESCEND"}"#),
    ("kv/range", r#"{"key":"a","range_end":"z","sort_order":"DESCEND","sort_target":"VALUE"}"#),
    ("kv/range", r#"{"key":"a","range_end":"z","sort_target":"MOD"}"#),
    ("kv/range", r#"{"key":"a","range_end":"z","sort_target":"VERSION","sort_order":2,"limit":1}"#),
    ("kv/range", r#"{"key":"a","range_end":"z","sort_target":"VERSION","sort_order":2}"#),
    ("kv/range", r#"{"key":"a","range_end":"z","min_mod_revision":"4"}"#),
    ("kv/range", r#"{"key":"a","range_end":"z","max_create_revision":"2"}"#),
    ("kv/range", r#"{}"#),
    ("kv/put", r#"{"value":"1"}"#),
    ("kv/put", r#"{"key":"a","ignore_value":true}"#),
    ("kv/put", r#"{"key":"a","value":"x","ignore_value":true}"#),
    ("kv/put", r#"{"key":"missing","ignore_value":true}"#),
    ("kv/put", r#"{"key":"a","lease":"5","ignore_lease":true}"#),
    ("kv/put", r#"{"key":"a","lease":"12345"}"#),
    ("kv/deleterange", r#"{"key":"b","prev_kv":true}"#),
    ("kv/deleterange", r#"{"key":"b"}"#),
    ("kv/deleterange", r#"{}"#),
    // Transactions.
    (
        "kv/txn",
        r#"{"compare":[{"key":"a","target":"VALUE","value":"3"}],"success":[{"request_put":{"key":"t","value":"1"}},{"request_range":{"key":"t"}}],"failure":[{"request_range":{"key":"a"}}]}"#,
    ),
    (
        "kv/txn",
        r#"{"compare":[{"key":"a","target":"VALUE","result":"GREATER","value":"3"}],"failure":[{"request_range":{"key":"a"}}]}"#,
    ),
    (
        "kv/txn",
        r#"{"compare":[{"key":"none","target":"VALUE","result":"NOT_EQUAL","value":"3"}],"failure":[{"request_range":{"key":"a","count_only":true}}]}"#,
    ),
    (
        "kv/txn",
        r#"{"compare":[{"key":"none","target":"CREATE","create_revision":"0"}],"success":[{"request_put":{"key":"n","value":"1","prev_kv":true}},{"request_delete_range":{"key":"a","prev_kv":true}}]}"#,
    ),
    (
        "kv/txn",
        r#"{"compare":[{"key":"a","range_end":"z","target":"VERSION","result":"LESS","version":"9"}],"success":[{"request_range":{"key":"a","range_end":"z","sort_order":"DESCEND"}}]}"#,
    ),
    (
        "kv/txn",
        r#"{"compare":[{"key":"y","range_end":"z","target":"MOD","result":"GREATER","mod_revision":"1"}]}"#,
    ),
    (
        "kv/txn",
        r#"{"success":[{"request_put":{"key":"d","value":"1"}},{"request_put":{"key":"d","value":"2"}}]}"#,
    ),
    (
        "kv/txn",
        r#"{"success":[{"request_put":{"key":"d","value":"1"}},{"request_delete_range":{"key":"a","range_end":"z"}}]}"#,
    ),
    (
        "kv/txn",
        r#"{"success":[{"request_txn":{"compare":[{"key":"c","target":"CREATE","result":"GREATER","create_revision":"0"}],"success":[{"request_put":{"key":"i","value":"in"}}],"failure":[{"request_put":{"key":"i","value":"out"}}]}},{"request_range":{"key":"i"}}]}"#,
    ),
    ("kv/txn", r#"{"success":[{"request_range":{"key":"a","revision":"2"}}]}"#),
    ("kv/txn", r#"{"success":[{"request_range":{"key":"a","revision":"999"}}]}"#),
    ("kv/txn", r#"{"success":[{"request_range":{}}]}"#),
    (
        "kv/txn",
        r#"{"success":[{"request_range":{"key":"i"}},{"request_delete_range":{"key":"none"}},{"request_txn":{"success":[{"request_delete_range":{"key":"i"}}]}},{"request_range":{"key":"i"}}]}"#,
    ),
    ("kv/txn", r#"{}"#),
    ("kv/txn", r#"{"compare":[{"key":"none","target":"MOD","result":1,"mod_revision":-1}]}"#),
    ("kv/txn", r#"{"compare":[{"key":"c","target":"VERSION","result":"LESS","version":-1}]}"#),
    // Leases.
    ("lease/grant", r#"{"ID":"7","TTL":"100"}"#),
    ("lease/grant", r#"{"ID":"7","TTL":"100"}"#),
    ("lease/grant", r#"{"ID":"8","TTL":"10000000000"}"#),
    ("kv/put", r#"{"key":"l1","value":"1","lease":"7"}"#),
    ("kv/put", r#"{"key":"l2","value":"1","lease":"7"}"#),
    ("kv/range", r#"{"key":"l1"}"#),
    ("kv/put", r#"{"key":"l1","value":"2","ignore_lease":true}"#),
    (
        "kv/txn",
        r#"{"compare":[{"key":"l1","target":"LEASE","lease":"7"}],"success":[{"request_range":{"key":"l1"}}]}"#,
    ),
    ("lease/keepalive", r#"{"ID":"7"}"#),
    ("lease/keepalive", r#"{"ID":"9"}"#),
    ("lease/timetolive", r#"{"ID":"9"}"#),
    ("lease/leases", r#"{}"#),
    ("lease/revoke", r#"{"ID":"9"}"#),
    ("lease/revoke", r#"{"ID":"7"}"#),
    ("kv/range", r#"{"key":"l","range_end":"m"}"#),
    // Compaction.
    ("kv/compaction", r#"{"revision":"999"}"#),
    ("kv/compaction", r#"{"revision":"2"}"#),
    ("kv/range", r#"{"key":"a","revision":"1"}"#),
    ("kv/compaction", r#"{"revision":"5"}"#),
    ("kv/compaction", r#"{"revision":"5"}"#),
    ("kv/compaction", r#"{"revision":"4"}"#),
    ("kv/range", r#"{"key":"a","revision":"4"}"#),
    ("kv/range", r#"{"key":"a","revision":"5"}"#),
    ("kv/txn", r#"{"success":[{"request_range":{"key":"a","revision":"2"}}]}"#),
    // Locks and elections.
    ("lease/grant", r#"{"ID":"33","TTL":"100"}"#),
    ("lock/lock", r#"{"name":"~l","lease":"33"}"#),
    ("lock/lock", r#"{"name":"~l","lease":"33"}"#),
    ("lock/lock", r#"{"name":"~l","lease":"99"}"#),
    ("kv/range", r#"{"key":"~","range_end":"\u0000"}"#),
    ("lock/unlock", r#"{"key":"~l/21"}"#),
    ("lock/unlock", r#"{"key":"~l/21"}"#),
    ("lock/unlock", r#"{}"#),
    ("election/leader", r#"{"name":"~e"}"#),
    ("election/campaign", r#"{"name":"~e","value":"one","lease":"33"}"#),
    ("election/campaign", r#"{"name":"~e","value":"one","lease":"99"}"#),
    ("election/leader", r#"{"name":"~e"}"#),
    ("election/proclaim", r#"{"value":"two"}"#),
    ("election/proclaim", r#"{"leader":{"name":"~e","key":"~e/21","rev":"1","lease":"33"}}"#),
    ("election/resign", r#"{}"#),
    ("election/resign", r#"{"leader":{"name":"~e","key":"~e/21","rev":"1","lease":"33"}}"#),
    ("election/leader", r#"{"name":"~e"}"#),
    // Members.
    ("cluster/member/add", r#"{}"#),
    ("cluster/member/add", r#"{"peerURLs":["localhost"]}"#),
    ("cluster/member/add", r#"{"peerURLs":["http://localhost"]}"#),
    ("cluster/member/remove", r#"{"ID":"5"}"#),
    ("cluster/member/update", r#"{"ID":"5","peerURLs":["http://localhost:1"]}"#),
    ("cluster/member/promote", r#"{"ID":"5"}"#),
    ("maintenance/transfer-leadership", r#"{"targetID":"5"}"#),
    ("maintenance/defragment", r#"{}"#),
];

/// Watches of the comparison, with the number of responses that they get.
const WATCHES: &[(&str, usize)] = &[
    (r#"{"create_request":{"key":"a","range_end":"z","start_revision":"5"}}"#, 2),
    (r#"{"create_request":{"key":"a","range_end":"z","start_revision":"6","prev_kv":true}}"#, 2),
    (
        r#"{"create_request":{"key":"l1","start_revision":"6","prev_kv":true,"filters":["NOPUT"]}}"#,
        2,
    ),
    (r#"{"create_request":{"key":"l1","start_revision":"6","filters":["NODELETE"]}}"#, 2),
    (r#"{"create_request":{"key":"a","start_revision":"3"}}"#, 2),
    (r#"{"create_request":{"key":"b","range_end":"a"}}"#, 1),
    (r#"{"create_request":{"start_revision":"9","range_end":"\u0000"}}"#, 2),
];

/// Folder of the Python library for etcd.
const PYTHON_LIBRARY: &str = "/usr/lib/python3/dist-packages/etcd3";

/// Python program that uses a watch, a lease, a lock and a transaction.
const PYTHON_PROGRAM: &str = "
import sys, etcd3
client = etcd3.client(port=int(sys.argv[1]), timeout=60)
events, cancel = client.watch('beer')
lease = client.lease(60)
client.put('beer', 'cold', lease)
print(next(events).value.decode())
cancel()
with client.lock('work'):
    is_cold = client.transactions.value('beer') == 'cold'
    print(client.transaction([is_cold], [client.transactions.put('beer', 'warm', lease)], [])[0])
print(client.get('beer')[0].decode())
lease.revoke()
print(client.get('beer')[0])
";

/// Encodes these fields of a request in base64.
pub(crate) fn encode_bytes(value: &mut Value, names: &[&str]) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                match value {
                    Value::String(text)
                        if names.contains(&&*name.replace("rangeEnd", "range_end")) =>
                    {
                        *text = BASE64_STANDARD.encode(&*text);
                    }
                    value => encode_bytes(value, names),
                }
            }
        }
        Value::Array(values) => values.iter_mut().for_each(|value| encode_bytes(value, names)),
        _ => {}
    }
}

/// Removes what differs between two servers: ids, terms, and the form of errors.
pub(crate) fn normalize(value: &mut Value) {
    if let Value::Object(fields) = value {
        for name in ["cluster_id", "member_id", "raft_term", "message", "details", "grpc_code"] {
            fields.remove(name);
        }
        fields.values_mut().for_each(normalize);
    }
}

pub(crate) fn open(port: u16, path: &str, request: &str) -> BufReader<TcpStream> {
    let mut body = String::new();
    for request in serde_json::Deserializer::from_str(request).into_iter() {
        let mut request = request.expect("JSON");
        encode_bytes(&mut request, &BYTES);
        body += &request.to_string();
    }
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("an open port");
    stream.set_read_timeout(Some(PATIENCE)).expect("a limit");
    let head = format!(
        "POST /v3/{path} HTTP/1.1\r\nhost: localhost:{port}\r\nconnection: close\r\ncontent-length: {}",
        body.len()
    );
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).expect("sent");
    BufReader::new(stream)
}

/// Returns the response to a call.
pub(crate) fn ask(port: u16, path: &str, request: &str) -> Value {
    ask_with_names(port, path, request).0
}

/// Returns the response to a call, and the names of all its fields in their order.
fn ask_with_names(port: u16, path: &str, request: &str) -> (Value, Vec<String>) {
    let mut answer = String::new();
    open(port, path, request).read_to_string(&mut answer).expect("an answer");
    let json = answer.lines().find(|line| line.starts_with('{'));
    let json = json.unwrap_or_else(|| panic!("no JSON: {answer}"));
    let mut value = serde_json::from_str(json).expect("JSON");
    normalize(&mut value);
    let parts: Vec<&str> = json.split('"').collect();
    let names = parts.windows(2).filter(|pair| pair[1].starts_with(':'));
    (value, names.map(|pair| pair[0].to_owned()).collect())
}

/// Returns the first responses of a watch.
fn watch(port: u16, request: &str, count: usize) -> Vec<Value> {
    let lines = open(port, "watch", request).lines().map(|line| line.expect("a line"));
    let json = lines.filter(|line| line.starts_with('{')).take(count);
    let value = |line: String| {
        let mut value = serde_json::from_str(&line).expect("JSON");
        normalize(&mut value);
        value
    };
    json.map(value).collect()
}

/// Starts a real etcd. Returns its port for clients.
pub(crate) fn start_etcd(scene: &Scene) -> (Process, u16) {
    let [port, peers] = free_ports();
    let (url, peer) = (format!("http://127.0.0.1:{port}"), format!("http://127.0.0.1:{peers}"));
    let mut command = clean("etcd");
    command.args(["--data-dir", scene.join("etcd").to_str().expect("text")]);
    command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.args(["--initial-cluster", &format!("default={peer}")]);
    let etcd = Process::spawn(command, "etcd", &scene.record("etcd"));
    etcd.wait_err("serving insecure client requests");
    (etcd, port)
}

/// A command of `etcdctl` for the servers with these HTTP ports.
pub(crate) fn etcdctl(ports: &[u16], args: &str) -> Command {
    let endpoints: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut command = clean("etcdctl");
    command.env("ETCDCTL_API", "3").args(args.split(' '));
    command.args(["--endpoints", &endpoints.join(",")]);
    command
}

/// A server with etcd's API, and its HTTP port.
pub(crate) fn start_raft(scene: &Scene) -> (Server, u16) {
    let [port, http] = free_ports();
    let mut server = Server::new(scene, &format!(":{port}"), port);
    server.add_arguments(&["--http", &format!(":{http}")]);
    server.start(scene).wait_err("this server leads");
    (server, http)
}

#[test]
fn answers_are_those_of_etcd() {
    if !are_installed(&["etcd"]) {
        return;
    }
    let scene = Scene::new();
    let ((_etcd, theirs), (_raft, ours)) = (start_etcd(&scene), start_raft(&scene));
    let mut different = Vec::new();
    let put = json!({ "key": "large", "value": "v".repeat(1600 * 1024) });
    let (txn, put) = (json!({ "success": [{ "request_put": put }] }).to_string(), put.to_string());
    for (path, request) in CALLS.iter().chain(&[("kv/put", &*put), ("kv/txn", &*txn)]) {
        let [expected, answer] = [theirs, ours].map(|port| ask_with_names(port, path, request));
        if answer != expected {
            different
                .push(format!("{path} {request:.300}\n  etcd: {expected:?}\n  raft: {answer:?}"));
        }
    }
    for (request, count) in WATCHES {
        let (expected, answer) = (watch(theirs, request, *count), watch(ours, request, *count));
        if answer != expected {
            let show = |values: &[Value]| json!(values).to_string();
            let (expected, answer) = (show(&expected), show(&answer));
            different.push(format!("watch {request}\n  etcd: {expected}\n  raft: {answer}"));
        }
    }
    assert!(different.is_empty(), "{} differences:\n{}", different.len(), different.join("\n"));
}

#[test]
fn etcdctl_works_with_every_member() {
    if !are_installed(&["etcdctl"]) {
        return;
    }
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    cluster.leader();
    let scene = &cluster.scene;
    let etcdctl = |member: usize, args: &str| etcdctl(&ports[member..=member], args);
    let done = |member, args| run(scene, etcdctl(member, args)).exits(0).out;
    assert_eq!(done(0, "put beer cold"), "OK\n");
    assert_eq!(done(1, "get beer --print-value-only"), "cold\n");
    // It is the same store that the other commands use.
    let mut get = crate::support::raft(["get", "beer", "--endpoints"]);
    get.arg(cluster.servers[2].address());
    assert_eq!(run(scene, get).exits(0).out, "cold\n");
    let watcher = Process::spawn(etcdctl(2, "watch beer"), "etcdctl", &scene.record("watch"));
    let until = Instant::now() + PATIENCE;
    while watcher.seen().out.len() < 3 {
        // The watch may begin after a change.
        assert!(Instant::now() < until, "the watch shows no change");
        done(1, "put beer warm");
    }
    watcher.kill();
    assert_eq!(done(0, "member list").lines().count(), 3);
    assert!(done(1, "endpoint health").is_empty());
    // Version 3.4 names the server in a wrong way when it asks a single member.
    assert!(done(0, "endpoint status").contains(", 3.6.0, "));
    assert!(done(1, "defrag").starts_with("Finished"));
    assert_eq!(done(2, "lock work echo done"), "done\n");
}

#[test]
fn a_follower_shows_the_writes_that_it_has_answered() {
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    let follower = ports[(cluster.leader() + 1) % 3];
    for _ in 0..100 {
        let put = ask(follower, "kv/put", r#"{"key":"a"}"#);
        let read = ask(follower, "kv/range", r#"{"key":"a","serializable":true}"#);
        assert_eq!(read["header"]["revision"], put["header"]["revision"]);
    }
}

#[test]
fn both_calls_for_a_hash_agree() {
    let scene = Scene::new();
    let (_raft, port) = start_raft(&scene);
    ask(port, "kv/put", r#"{"key":"a","value":"1"}"#);
    let of_keys = ask(port, "maintenance/hashkv", "{}");
    assert!(of_keys["hash"].is_u64() && of_keys["compact_revision"] == "-1", "{of_keys}");
    assert_eq!(ask(port, "maintenance/hash", "{}")["hash"], of_keys["hash"]);
}

#[test]
fn a_python_program_works() {
    if !are_installed(&[PYTHON_LIBRARY]) {
        return;
    }
    let scene = Scene::new();
    let (_raft, port) = start_raft(&scene);
    let mut python = clean("/usr/bin/python3");
    python.args(["-c", PYTHON_PROGRAM, &port.to_string()]);
    assert_eq!(run(&scene, python).exits(0).out, "cold\nTrue\nwarm\nNone\n");
}

#[test]
fn only_programs_for_etcd_can_make_calls() {
    let scene = Scene::new();
    let (_raft, port) = start_raft(&scene);
    let send = |request: &str| {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("an open port");
        stream.set_read_timeout(Some(PATIENCE)).expect("a limit");
        let head = format!("{request}\r\nhost: localhost:{port}\r\nconnection: close");
        stream.write_all(format!("{head}\r\ncontent-length: 0\r\n\r\n").as_bytes()).expect("sent");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("an answer");
        answer
    };
    let health = send("GET /health HTTP/1.1");
    assert!(
        health.starts_with("HTTP/1.1 200") && health.contains(r#""health":"true""#),
        "{health}"
    );
    // A web page of another site could send this.
    let page = "POST /etcdserverpb.Maintenance/Defragment HTTP/1.1\r\ncontent-type: text/plain";
    let refused = send(page);
    assert!(refused.starts_with("HTTP/1.1 404"), "{refused}");
}
