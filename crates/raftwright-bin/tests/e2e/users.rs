//! Tests of users with limited permissions, who authenticate with a join token or a certificate.

use std::ffi::OsStr;
use std::fs;
use std::process::Command;

use serde_json::Value;

use raftwright_testkit::e2e::{Cluster, Ended, Process, TIMEOUT, TestDir, raft, run};

#[test]
fn a_user_may_do_what_the_roles_allow() {
    let mut cluster = Cluster::new(3);
    let secret = cluster.test_dir.join("secret");
    run(
        &cluster.test_dir,
        raft([OsStr::new("auth"), "secret".as_ref(), "--secret-file".as_ref(), secret.as_ref()]),
    )
    .exits(0);
    for server in &mut cluster.servers {
        server.add_arguments(&["--secret-file", secret.to_str().expect("text")]);
    }
    cluster.start_all();
    let test_dir = &cluster.test_dir;
    // Send the requests to a follower, so that they are forwarded to the leader.
    let endpoint = cluster.servers[cluster.follower()].address();
    let home = test_dir.join("alice");
    fs::create_dir(&home).expect("a folder");
    let ask = |mut command: Command| {
        command.env("RAFT_ENDPOINTS", &endpoint);
        run(test_dir, command)
    };
    let root = |args: &[&str]| ask(raft(args));
    let alice = |args: &[&str]| {
        let mut command = raft(args);
        command.env("HOME", &home);
        ask(command)
    };
    root(&["auth", "role", "set", "reader", "--read", "log", "--read", "app/*"]).exits(0);
    root(&["auth", "user", "set", "alice", "--role", "reader"]).exits(0);
    let join_token = root(&["member", "join-token", "--user", "alice"]).exits(0).out;
    alice(&["auth", "login", join_token.trim()]).exits(0);

    root(&["put", "app/color", "blue"]).exits(0);
    root(&["put", "other", "x"]).exits(0);
    assert_eq!(alice(&["get", "app/color"]).exits(0).out, "blue\n");
    let denied = ["user alice has no permission for this", "raft auth login"];
    alice(&["get", "other"]).exits(6).shows_nothing().says(denied);
    alice(&["put", "app/color", "red"]).exits(6).says(["not applied"]);
    alice(&["log", "append", "x"]).exits(6).says(["not applied"]);
    alice(&["auth", "user", "set", "alice", "--role", "root"]).exits(6).says(denied);
    alice(&["member", "remove", &cluster.servers[0].address()]).exits(6).says(["not applied"]);

    root(&["auth", "role", "set", "reader", "--write", "app/*"]).exits(0);
    alice(&["put", "app/color", "red"]).exits(0);
    alice(&["get", "app/color"]).exits(6);
    root(&["auth", "user", "delete", "alice"]).exits(0);
    alice(&["put", "app/color", "green"]).exits(6).says(["no such user"]);
    // The deleted user's credentials do not work for a new user with the same name.
    root(&["auth", "user", "set", "alice", "--role", "reader"]).exits(0);
    alice(&["put", "app/color", "green"]).exits(6).says(["no such user"]);

    let audit = root(&["auth", "audit", "-o", "json"]).exits(0).out;
    let audit: Value = serde_json::from_str(&audit).expect("a document");
    let changes: Vec<_> = audit["changes"].as_array().expect("a list").iter().collect();
    assert_eq!(changes.len(), 5, "{changes:?}");
    assert!(changes.iter().all(|change| change["user"] == "root"), "{changes:?}");
}

#[test]
fn certificates_that_cannot_be_used_are_named() {
    let test_dir = TestDir::new();
    let serve = |args: &[&str]| {
        let server =
            raft(["server", "--listen", ":9990", "--data-dir"].iter().chain(&["data"]).chain(args));
        let process = Process::spawn(server, "the server", &test_dir.record("server"));
        Ended::new(String::new(), &process.ends_within(TIMEOUT).expect("it ends"))
    };
    serve(&["--cert", "a.pem"]).exits(2).says(["--cert and --key must be used together"]);
    let all = ["--cert", "a.pem", "--key", "a.key", "--client-ca", "ca.pem"];
    serve(&all).exits(2).says(["a.pem", "No such file"]);
}
