//! Tests of users, passwords and roles in etcd's API.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::etcd::{BYTES, encode_bytes, normalize, start_raft};
use crate::support::{Cluster, Ended, Scene, TIMEOUT, are_installed, clean, raft, run};

fn post(port: u16, token: &str, path: &str, request: &str) -> BufReader<TcpStream> {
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

fn ask(port: u16, token: &str, path: &str, request: &str) -> Value {
    let mut answer = String::new();
    post(port, token, path, request).read_to_string(&mut answer).expect("an answer");
    let json = answer.lines().find(|line| line.starts_with('{'));
    let json = json.unwrap_or_else(|| panic!("no JSON to {path} {request}: {answer}"));
    let mut value = serde_json::from_str(json).expect("JSON");
    normalize(&mut value);
    value
}

/// Returns a new token of a user with the password `pw`.
fn log_in(port: u16, name: &str) -> String {
    let request = json!({ "name": name, "password": "pw" }).to_string();
    let answer = ask(port, "", "auth/authenticate", &request);
    answer["token"].as_str().unwrap_or_else(|| panic!("no token: {answer}")).to_owned()
}

#[test]
fn a_user_with_a_password_reads_only_what_the_roles_allow() {
    if !are_installed(&["etcdctl", "curl"]) {
        return;
    }
    let scene = Scene::new();
    let (mut server, port) = start_raft(&scene);
    let etcdctl = |user: &str, args: &str| -> Ended {
        let mut command = clean("etcdctl");
        command.args(args.split(' '));
        command.args(["--endpoints", &format!("127.0.0.1:{port}")]);
        if !user.is_empty() {
            command.args(["--user", user]);
        }
        run(&scene, command)
    };
    for args in [
        "user add root:pw",
        "user grant-role root root",
        "role add app",
        "role grant-permission app readwrite app/ --prefix=true",
        "user add alice:pw",
        "user grant-role alice app",
        "put app/color blue",
        "put other secret",
        "auth enable",
    ] {
        etcdctl("", args).exits(0);
    }
    let value = |key: &str| format!("get {key} --print-value-only");
    assert_eq!(etcdctl("alice:pw", &value("app/color")).exits(0).out, "blue\n");
    etcdctl("alice:pw", "put app/color red").exits(0);
    etcdctl("alice:pw", &value("other")).exits(1).says(["permission denied"]).shows_nothing();
    etcdctl("alice:pw", "put other x").exits(1).says(["permission denied"]);
    etcdctl("alice:pw", "user list").exits(1).says(["permission denied"]);
    etcdctl("alice:wrong", &value("app/color")).exits(2).says(["authentication failed"]);
    etcdctl("", &value("app/color")).exits(1).says(["user name is empty"]);
    // The page shows all data, and has no login.
    let page = |path: &str| {
        let mut command = clean("curl");
        command.args(["--silent", "--fail", &format!("http://127.0.0.1:{port}{path}")]);
        run(&scene, command)
    };
    page("/v1/members").exits(22).shows_nothing();
    page("/").exits(22).shows_nothing();
    page("/livez").exits(0);

    let read = |token: &str| ask(port, token, "kv/range", r#"{"key":"app/color"}"#);
    let token = log_in(port, "alice");
    server.kill();
    server.start(&scene).wait_err("this server leads");
    assert_eq!(read(&token)["count"], "1", "the token is valid after a restart");
    let create = r#"{"create_request":{"key":"app/color"}}"#;
    let mut watch = post(port, &token, "watch", create).lines().map(|line| line.expect("a line"));
    assert!(watch.any(|line| line.contains("created")));

    // The same users are those of `raft user`, which can also give root a new password.
    let raft = |args: &str| {
        let mut command = raft(args.split(' '));
        command.args(["--endpoints", &server.address()]).stdin(Stdio::piped());
        command
    };
    assert!(run(&scene, raft("user list")).exits(0).out.contains("alice  app"));
    run(&scene, raft("user set alice")).exits(0);
    assert_eq!(read(&token)["error"], "etcdserver: invalid auth token");
    run(&scene, raft("put app/color green")).exits(0);
    let end = watch.find(|line| line.contains("canceled")).expect("the watch ends");
    assert!(end.contains("permission denied") && !end.contains("events"), "{end}");
    set_password(raft("user password root"), "new");
    etcdctl("root:pw", "user list").exits(2).says(["authentication failed"]);
    etcdctl("root:new", "user delete alice").exits(0);
    etcdctl("alice:pw", &value("app/color")).exits(2).says(["authentication failed"]);
    etcdctl("root:new", "auth disable").exits(0);
    assert_eq!(etcdctl("", &value("other")).exits(0).out, "secret\n");
    page("/v1/members").exits(0);
}

/// Creates root and alice, who may use the keys below `b/`, and requires logins.
fn require_logins(port: u16) {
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

#[test]
fn a_user_neither_sees_nor_renews_nor_revokes_the_leases_of_others() {
    let scene = Scene::new();
    let (_server, port) = start_raft(&scene);
    require_logins(port);
    let [root, alice] = ["root", "alice"].map(|name| log_in(port, name));
    let is_denied = |path, request: &str| {
        let error = &ask(port, &alice, path, request)["error"];
        // The error of a stream is an object, with the code `PermissionDenied`.
        error == "etcdserver: permission denied" || error["code"] == 7
    };
    for (token, id, key, is_of_another) in [(&alice, 7, "b/lock", false), (&root, 8, "lock", true)]
    {
        ask(port, token, "lease/grant", &json!({ "ID": id, "TTL": 600 }).to_string());
        ask(port, token, "kv/put", &json!({ "key": key, "lease": id }).to_string());
        for path in ["lease/leases", "lease/keepalive", "lease/revoke"] {
            assert_eq!(is_denied(path, &json!({ "ID": id }).to_string()), is_of_another, "{path}");
        }
    }
    assert_eq!(ask(port, &root, "kv/range", r#"{"key":"lock"}"#)["count"], "1");
}

#[test]
fn a_member_that_leaves_takes_no_key_for_tokens_with_it() {
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    let (leaving, port) = (cluster.follower(), ports[cluster.leader()]);
    require_logins(port);
    let read = |token: &str| ask(port, token, "kv/range", r#"{"key":"a"}"#)["error"].clone();
    let old = log_in(port, "root");
    assert_eq!(read(&old), Value::Null);
    let [address, leader] =
        [leaving, cluster.leader()].map(|server| cluster.servers[server].address());
    let remove = raft(["member", "remove", &address, "--endpoints", &leader]);
    run(&cluster.scene, remove).exits(0).says(["put a new secret into the file"]);
    let new = log_in(port, "root");
    assert_eq!(read(&old), "etcdserver: invalid auth token");
    assert_eq!(read(&new), Value::Null);
}

fn set_password(mut command: Command, password: &str) {
    let mut process = command.stdout(Stdio::null()).spawn().expect("raft starts");
    let mut input = process.stdin.take().expect("an input");
    writeln!(input, "{password}").expect("written");
    drop(input);
    assert!(process.wait().expect("it ends").success());
}
