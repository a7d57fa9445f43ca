//! Sends requests to etcd's API, either as JSON or with `etcdctl`.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

use super::{Server, TIMEOUT, TestDir, clean, free_ports};

/// The fields of type `bytes`, which are base64-encoded in JSON. `name` has this type only in lock
/// and election requests.
pub const BYTES: [&str; 4] = ["name", "key", "range_end", "value"];

/// Base64-encodes the fields with these names, at any depth in the request.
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

/// Removes the fields that differ between two servers: IDs, terms and error details.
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

/// Reads a whole response, and returns its first JSON value, normalized.
pub(super) fn read_response(mut response: impl Read) -> Value {
    let mut answer = String::new();
    response.read_to_string(&mut answer).expect("an answer");
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    // In a chunked body, lengths and chunks alternate. JSON contains no carriage return.
    let is_chunked = head.to_ascii_lowercase().contains("transfer-encoding: chunked");
    let body: String =
        if is_chunked { body.split("\r\n").skip(1).step_by(2).collect() } else { body.into() };
    let first = serde_json::Deserializer::from_str(&body).into_iter().next();
    let mut value = first.and_then(Result::ok).unwrap_or_else(|| panic!("no JSON: {answer}"));
    normalize(&mut value);
    value
}

/// Sends a JSON request, and returns the normalized response.
pub fn ask(port: u16, path: &str, request: &str) -> Value {
    read_response(open(port, path, request))
}

/// Returns an `etcdctl` command for the servers with these HTTP ports.
pub fn etcdctl(ports: &[u16], args: &str) -> Command {
    let endpoints: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut command = clean("etcdctl");
    command.args(args.split(' '));
    command.args(["--endpoints", &endpoints.join(",")]);
    command
}

/// Starts a single-member cluster that serves etcd's API. Returns the server and its HTTP port.
pub fn start_raft(test_dir: &TestDir) -> (Server, u16) {
    let [port, http] = free_ports();
    let mut server = Server::new(test_dir, &format!(":{port}"), port);
    server.add_arguments(&["--http", &format!(":{http}")]);
    server.start(test_dir).wait_err("this server is the leader");
    (server, http)
}
