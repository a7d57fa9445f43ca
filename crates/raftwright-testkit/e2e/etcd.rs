//! Requests to etcd's API: as JSON, and with `etcdctl`.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

use super::{Server, TIMEOUT, TestDir, clean, free_ports};

/// Fields that contain bytes, which are base64 in JSON. The name is one only in locks and elections.
pub const BYTES: [&str; 4] = ["name", "key", "range_end", "value"];

/// Encodes these fields of a request in base64.
pub fn encode_bytes(value: &mut Value, names: &[&str]) {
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
pub fn normalize(value: &mut Value) {
    if let Value::Object(fields) = value {
        for name in ["cluster_id", "member_id", "raft_term", "message", "details", "grpc_code"] {
            fields.remove(name);
        }
        fields.values_mut().for_each(normalize);
    }
}

pub fn open(port: u16, path: &str, request: &str) -> BufReader<TcpStream> {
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
pub fn ask(port: u16, path: &str, request: &str) -> Value {
    let mut answer = String::new();
    open(port, path, request).read_to_string(&mut answer).expect("an answer");
    let json = answer.lines().find(|line| line.starts_with('{'));
    let json = json.unwrap_or_else(|| panic!("no JSON: {answer}"));
    let mut value = serde_json::from_str(json).expect("JSON");
    normalize(&mut value);
    value
}

/// A command of `etcdctl` for the servers with these HTTP ports.
pub fn etcdctl(ports: &[u16], args: &str) -> Command {
    let endpoints: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut command = clean("etcdctl");
    command.args(args.split(' '));
    command.args(["--endpoints", &endpoints.join(",")]);
    command
}

/// A server with etcd's API, and its HTTP port.
pub fn start_raft(test_dir: &TestDir) -> (Server, u16) {
    let [port, http] = free_ports();
    let mut server = Server::new(test_dir, &format!(":{port}"), port);
    server.add_arguments(&["--http", &format!(":{http}")]);
    server.start(test_dir).wait_err("this server leads");
    (server, http)
}
