//! Sends JSON requests to etcd's API with a user's auth token.

use std::io::{BufReader, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use super::TIMEOUT;
use super::etcd::{BYTES, encode_bytes, read_response};

pub fn post(port: u16, token: &str, path: &str, request: &str) -> BufReader<TcpStream> {
    let mut request: Value = serde_json::from_str(request).expect("JSON");
    encode_bytes(&mut request, &BYTES[1..]);
    let body = request.to_string();
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("an open port");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a limit");
    let mut head = format!("POST /v3/{path} HTTP/1.1\r\nhost: localhost:{port}\r\n");
    if !token.is_empty() {
        head += &format!("authorization: {token}\r\n");
    }
    head += &format!("connection: close\r\ncontent-length: {}", body.len());
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).expect("sent");
    BufReader::new(stream)
}

pub fn ask(port: u16, token: &str, path: &str, request: &str) -> Value {
    read_response(post(port, token, path, request))
}

/// Authenticates with the password `pw`, and returns the new token.
pub fn log_in(port: u16, name: &str) -> String {
    let request = json!({ "name": name, "password": "pw" }).to_string();
    let answer = ask(port, "", "auth/authenticate", &request);
    answer["token"].as_str().unwrap_or_else(|| panic!("no token: {answer}")).to_owned()
}

/// Creates the users root and alice, enables authentication, and returns a token for root.
///
/// alice has the role `app`, which may read the keys under `prefix`. The prefix must end with a
/// slash.
pub fn require_logins(port: u16, prefix: &str) -> String {
    let end = format!("{}0", prefix.trim_end_matches('/'));
    let permission = json!({ "permType": "READ", "key": prefix, "range_end": end });
    for (path, request) in [
        ("user/add", json!({ "name": "root", "password": "pw" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("role/add", json!({ "name": "app" })),
        ("role/grant", json!({ "name": "app", "perm": permission })),
        ("user/add", json!({ "name": "alice", "password": "pw" })),
        ("user/grant", json!({ "user": "alice", "role": "app" })),
        ("enable", json!({})),
    ] {
        let answer = ask(port, "", &format!("auth/{path}"), &request.to_string());
        assert!(answer["error"].is_null(), "{path}: {answer}");
    }
    log_in(port, "root")
}
