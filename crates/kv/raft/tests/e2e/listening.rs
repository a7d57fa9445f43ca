//! Tests of listen addresses: `--bind`, `--listen`, host names, and the related errors.

use std::net::TcpListener;
use std::process::Command;

use raftwright_testkit::e2e::health::get;
use raftwright_testkit::e2e::{Ended, Process, TestDir, append, free_ports, raft, run};

/// An address that no machine has (RFC 5737).
const NOBODYS: &str = "198.51.100.7";

/// Returns the command for a server with its own data directory.
fn server(test_dir: &TestDir, list: &str, own: &str, more: &[&str]) -> Command {
    let dir = test_dir.join(format!("data-{}", own.replace(':', "-")));
    let dir = dir.to_str().expect("text");
    raft(["-c", list, "-p", own, "--data-dir", dir].iter().chain(more))
}

#[test]
fn a_server_can_listen_at_another_address_than_its_own() {
    let test_dir = TestDir::new();
    let [port, http] = free_ports();
    let (own, bind) = (format!("{NOBODYS}:{port}"), format!("127.0.0.1:{port}"));
    let http_address = format!(":{http}");
    let command = server(&test_dir, &own, &own, &["--bind", &bind, "--http", &http_address]);
    let process = Process::spawn(command, "the server", &test_dir.record("server"));
    process.wait_err(&format!("listening at {bind}, this machine only"));
    process.wait_err(&format!("other servers and clients dial {own}"));
    let created = run(&test_dir, raft(["member", "init", "--endpoints", &bind])).exits(0);
    created.says(["no join token was created", "raft member add"]);
    append(&test_dir, "beer", port);
    let listed = run(&test_dir, raft(["member", "list", "--endpoints", &bind])).exits(0);
    assert!(listed.out.contains(&own), "{listed:?}");
    assert_eq!(get(http, "/readyz").0, 200, "the server does not reach itself");
}

#[test]
fn each_error_of_listening_has_its_own_hint() {
    let test_dir = TestDir::new();
    let [port] = free_ports();
    let fails = |own: &str| -> Ended {
        run(&test_dir, server(&test_dir, own, own, &["--insecure"])).exits(8).shows_nothing()
    };
    fails(&format!("{NOBODYS}:{port}")).says([format!("--bind 0.0.0.0:{port}")]);
    let _taken = TcpListener::bind(("127.0.0.1", port)).expect("a free port");
    fails(&format!("127.0.0.1:{port}")).says(["another process is using this port"]);
    let own = format!("0.0.0.0:{port}");
    let all = server(&test_dir, &format!("{NOBODYS}:{port}"), &own, &["--insecure"]);
    run(&test_dir, all).exits(2).says([format!("--bind {own}")]);
}
