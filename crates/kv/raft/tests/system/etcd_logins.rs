//! Tests of users, passwords and roles in etcd's API.

use std::io::{BufRead, Write};
use std::process::{Command, Stdio};

use raftwright_testkit::e2e::etcd::start_raft;
use raftwright_testkit::e2e::logins::{ask, log_in, post};
use raftwright_testkit::e2e::{Ended, TestDir, clean, raft, require, run};

#[test]
fn a_user_with_a_password_reads_only_what_the_roles_allow() {
    require(&["etcdctl", "curl"]);
    let test_dir = TestDir::new();
    let (mut server, port) = start_raft(&test_dir);
    let etcdctl = |user: &str, args: &str| -> Ended {
        let mut command = clean("etcdctl");
        // Authentication must finish within the dial timeout, and password hashing is slow.
        command.args(args.split(' ')).args(["--dial-timeout", "60s", "--command-timeout", "60s"]);
        command.args(["--endpoints", &format!("127.0.0.1:{port}")]);
        if !user.is_empty() {
            command.args(["--user", user]);
        }
        run(&test_dir, command)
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
    // The console page itself is public, because it contains no data.
    let page = |path: &str| {
        let mut command = clean("curl");
        command.args(["--silent", "--fail", &format!("http://127.0.0.1:{port}{path}")]);
        run(&test_dir, command)
    };
    page("/v1/members").exits(22).shows_nothing();
    page("/").exits(0);
    page("/livez").exits(0);

    let read = |token: &str| ask(port, token, "kv/range", r#"{"key":"app/color"}"#);
    let token = log_in(port, "alice");
    server.kill();
    server.start(&test_dir).wait_err("this server is the leader");
    assert_eq!(read(&token)["count"], "1", "the token is valid after a restart");
    let create = r#"{"create_request":{"key":"app/color"}}"#;
    let mut watch = post(port, &token, "watch", create).lines().map(|line| line.expect("a line"));
    assert!(watch.any(|line| line.contains("created")));

    let raft = |args: &str| {
        let mut command = raft(args.split(' '));
        command.args(["--endpoints", &server.address()]).stdin(Stdio::piped());
        command
    };
    etcdctl("root:pw", "user revoke-role alice app").exits(0);
    assert_eq!(read(&token)["error"], "etcdserver: permission denied");
    run(&test_dir, raft("put app/color green")).exits(0);
    let end = watch.find(|line| line.contains("canceled")).expect("the watch ends");
    assert!(end.contains("permission denied") && !end.contains("events"), "{end}");
    set_password(raft("auth set-admin root"), "new");
    etcdctl("root:pw", "user list").exits(2).says(["authentication failed"]);
    etcdctl("root:new", "user delete alice").exits(0);
    etcdctl("alice:pw", &value("app/color")).exits(2).says(["authentication failed"]);
    etcdctl("root:new", "auth disable").exits(0);
    assert_eq!(etcdctl("", &value("other")).exits(0).out, "secret\n");
    page("/v1/members").exits(0);
}

fn set_password(mut command: Command, password: &str) {
    let mut process = command.stdout(Stdio::null()).spawn().expect("raft starts");
    let mut input = process.stdin.take().expect("an input");
    writeln!(input, "{password}").expect("written");
    drop(input);
    assert!(process.wait().expect("it ends").success());
}
