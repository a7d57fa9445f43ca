//! Tests of the API behind the web console: the session, and the lists of keys and leases.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::start_raft;
use raftwright_testkit::e2e::logins::{ask, log_in, require_logins};
use raftwright_testkit::e2e::{TIMEOUT, TestDir, http};

fn decode(key: &Value) -> String {
    String::from_utf8(BASE64_STANDARD.decode(key.as_str().expect("a key")).expect("base64"))
        .expect("text")
}

/// Fetches all pages of the key list, and returns their rows. The row of a folder ends with its
/// number of keys.
fn list(port: u16, token: &str, prefix: &str, search: &str) -> Vec<String> {
    let (mut rows, mut from) = (Vec::new(), json!(""));
    while !from.is_null() {
        let prefix = BASE64_STANDARD.encode(prefix);
        let request = json!({ "prefix": prefix, "search": search, "from": from });
        let page = ask(port, token, "console/keys", &request.to_string());
        assert!(page["error"].is_null(), "{page}");
        let row = |row: &Value| decode(&row["key"]) + row["count"].as_str().unwrap_or_default();
        rows.extend(page["rows"].as_array().into_iter().flatten().map(row));
        from = page["next"].clone();
    }
    rows
}

fn put(port: u16, key: &str, lease: u64) {
    let answer = ask(port, "", "kv/put", &json!({ "key": key, "lease": lease }).to_string());
    assert!(answer["error"].is_null(), "{answer}");
}

fn get(port: u16, token: &str, path: &str) -> http::Answer {
    let login =
        if token.is_empty() { String::new() } else { format!("Authorization: {token}\r\n") };
    http::send(port, &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{login}"), "")
}

#[test]
fn paginated_listings_contain_each_key_and_folder_exactly_once() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    let (mut keys, mut expected) = (Vec::new(), Vec::new());
    for name in (0..120).map(|number| format!("{number:03}")) {
        keys.extend(["", "/", "/a/b", "0"].map(|end| format!("{name}{end}")));
        expected.extend(["", "/2", "0"].map(|end| format!("{name}{end}")));
    }
    for keys in keys.chunks(120) {
        let puts: Value = keys.iter().map(|key| json!({ "request_put": { "key": key } })).collect();
        ask(port, "", "kv/txn", &json!({ "success": puts }).to_string());
    }
    assert_eq!(list(port, "", "", ""), expected);
    assert_eq!(list(port, "", "007/", ""), ["007/", "007/a/1"]);
    keys.retain(|key| key.contains("/a"));
    assert_eq!(list(port, "", "", "/a"), keys);

    // These keys are too large for one search request to scan them all.
    (0..5).for_each(|number| put(port, &format!("long{number}{}", "x".repeat(1 << 20)), 0));
    put(port, "the needle", 0);
    let first = ask(port, "", "console/keys", r#"{"search":"needle"}"#);
    assert!(first["rows"].is_null() && first["next"].is_string());
    assert_eq!(list(port, "", "", "needle"), ["the needle"]);
}

#[test]
fn a_user_learns_nothing_about_other_keys() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    for id in 1..=3 {
        ask(port, "", "lease/grant", &json!({ "ID": id, "TTL": 3600 }).to_string());
    }
    let keys = [("app/a/1", 1), ("app/a/2", 0), ("app/b/1", 1), ("app/c", 0), ("other/1", 2)];
    keys.into_iter().for_each(|(key, lease)| put(port, key, lease));
    let root = require_logins(port, "app/a/");
    for permission in [
        json!({ "permType": "READ", "key": "app/a/1" }),
        json!({ "permType": "READ", "key": "app/c" }),
        json!({ "permType": "WRITE", "key": "other/", "range_end": "other0" }),
    ] {
        let request = json!({ "name": "app", "perm": permission }).to_string();
        ask(port, &root, "auth/role/grant", &request);
    }
    let alice = log_in(port, "alice");
    assert_eq!(list(port, &root, "", ""), ["app/4", "other/1"]);
    assert_eq!(list(port, &alice, "", ""), ["app/3"]);
    assert_eq!(list(port, &alice, "app/", ""), ["app/a/2", "app/c"]);
    assert_eq!(list(port, &alice, "", "1"), ["app/a/1"]);
    assert!(list(port, &alice, "other/", "").is_empty());
    assert_eq!(ask(port, &alice, "console/keys", "{}")["count"], "3");

    let leases = |token: &str| ask(port, token, "console/leases", "{}")["rows"].clone();
    assert_eq!(leases(&root).as_array().map(Vec::len), Some(3));
    let own = leases(&alice);
    assert!(own[0]["id"] == "1" && own[0]["count"] == "1" && own[1].is_null(), "{own}");
    assert_eq!(own[0]["keys"], json!([BASE64_STANDARD.encode("app/a/1")]));
    for call in ["console/keys", "console/leases"] {
        assert_eq!(ask(port, "", call, "{}")["error"], "etcdserver: user name is empty");
    }
}

#[test]
fn cluster_endpoints_need_a_valid_administrator_token() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    let root = require_logins(port, "app/");
    let alice = log_in(port, "alice");
    for path in ["/v1/status", "/v1/members", "/v1/events", "/v1/log"] {
        let statuses = ["", "forged", &alice].map(|token| get(port, token, path).status);
        assert_eq!(statuses, [401, 401, 403], "{path}");
    }
    assert_eq!(get(port, &root, "/v1/status").status, 200);
    assert_eq!(["/", "/v1/session"].map(|path| get(port, "", path).status), [200, 401]);
    let session = get(port, &alice, "/v1/session").json();
    assert!(session["user"] == "alice" && session["is_administrator"] == false, "{session}");

    ask(port, &root, "auth/user/grant", r#"{"user":"alice","role":"root"}"#);
    for (path, change) in [
        ("auth/user/changepw", r#"{"name":"alice","password":"pw"}"#),
        ("auth/user/revoke", r#"{"name":"alice","role":"root"}"#),
    ] {
        let token = log_in(port, "alice");
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("an open port");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a limit");
        write!(stream, "GET /v1/events HTTP/1.0\r\nAuthorization: {token}\r\n\r\n").expect("sent");
        let mut lines = BufReader::new(stream).lines().map(|line| line.expect("a line"));
        assert!(lines.any(|line| line.starts_with("data:")));
        ask(port, &root, path, change);
        // If the event stream were still open, it would show this key in the log.
        let key = BASE64_STANDARD.encode(path);
        ask(port, &root, "kv/put", &json!({ "key": key }).to_string());
        assert!(!lines.any(|line| line.contains(&key)), "{path}");
    }
}
