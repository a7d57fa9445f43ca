//! Tests of etcd's API. `compat/cmd/matrix` compares its answers with those of a real etcd.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Instant;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

use crate::support::{
    Cluster, Process, Scene, Server, TIMEOUT, are_installed, clean, free_ports, run,
};

/// Fields that contain bytes, which are base64 in JSON. The name is one only in locks and elections.
pub(crate) const BYTES: [&str; 4] = ["name", "key", "range_end", "value"];

/// Version 3.4 of `etcdctl`, in Debian 12.
const OLD_ETCDCTL: &str = "/usr/bin/etcdctl";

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
    stream.set_read_timeout(Some(TIMEOUT)).expect("a limit");
    let head = format!(
        "POST /v3/{path} HTTP/1.1\r\nhost: localhost:{port}\r\nconnection: close\r\ncontent-length: {}",
        body.len()
    );
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).expect("sent");
    BufReader::new(stream)
}

/// Returns the response to a call.
pub(crate) fn ask(port: u16, path: &str, request: &str) -> Value {
    let mut answer = String::new();
    open(port, path, request).read_to_string(&mut answer).expect("an answer");
    let json = answer.lines().find(|line| line.starts_with('{'));
    let json = json.unwrap_or_else(|| panic!("no JSON: {answer}"));
    let mut value = serde_json::from_str(json).expect("JSON");
    normalize(&mut value);
    value
}

/// A command of `etcdctl` for the servers with these HTTP ports.
pub(crate) fn etcdctl(ports: &[u16], args: &str) -> Command {
    let endpoints: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut command = clean("etcdctl");
    command.args(args.split(' '));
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
    let until = Instant::now() + TIMEOUT;
    while watcher.seen().out.len() < 3 {
        // The watch may begin after a change.
        assert!(Instant::now() < until, "the watch shows no change");
        done(1, "put beer warm");
    }
    watcher.kill();
    assert_eq!(done(0, "member list").lines().count(), 3);
    assert!(done(1, "endpoint health").contains("is healthy"));
    assert!(done(0, "endpoint status").contains(", 3.6.0, "));
    assert!(done(1, "defrag").starts_with("Finished"));
    assert_eq!(done(2, "lock work echo done"), "done\n");
}

/// Version 3.4 names the server in a wrong way when it asks a single member.
#[test]
fn the_old_etcdctl_of_debian_works() {
    if !are_installed(&[OLD_ETCDCTL]) {
        return;
    }
    let scene = Scene::new();
    let (_raft, port) = start_raft(&scene);
    for args in ["put beer cold", "endpoint status", "defrag"] {
        let mut command = clean(OLD_ETCDCTL);
        command.args(etcdctl(&[port], args).get_args());
        run(&scene, command).exits(0);
    }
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
        stream.set_read_timeout(Some(TIMEOUT)).expect("a limit");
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
