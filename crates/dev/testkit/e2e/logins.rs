//! Sends JSON requests to etcd's API with a user's auth token.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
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

/// Downloads a snapshot as `etcdctl snapshot save` does. Returns the file and the revision from the
/// response header.
pub fn save(port: u16, token: &str) -> (Vec<u8>, Value) {
    let lines = post(port, token, "maintenance/snapshot", "{}").lines();
    let lines = lines.map(|line| line.expect("a line")).filter(|line| line.starts_with('{'));
    let parts: Vec<Value> = lines.map(|line| serde_json::from_str(&line).expect("JSON")).collect();
    let blob = |part: &Value| {
        BASE64_STANDARD.decode(part["result"]["blob"].as_str().expect("a blob")).expect("base64")
    };
    (parts.iter().flat_map(blob).collect(), parts[0]["result"]["header"]["revision"].clone())
}

/// Creates the users root and alice, and enables authentication. alice may read and write the keys
/// under `b/`.
pub fn add_root_and_alice(port: u16) {
    for (path, request) in [
        ("auth/user/add", r#"{"name":"root","password":"pw"}"#),
        ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("auth/role/add", r#"{"name":"app"}"#),
        (
            "auth/role/grant",
            r#"{"name":"app","perm":{"permType":"READWRITE","key":"b/","range_end":"b0"}}"#,
        ),
        ("auth/user/add", r#"{"name":"alice","password":"pw"}"#),
        ("auth/user/grant", r#"{"user":"alice","role":"app"}"#),
        ("auth/enable", "{}"),
    ] {
        assert_eq!(ask(port, "", path, request).get("error"), None, "{path}");
    }
}
