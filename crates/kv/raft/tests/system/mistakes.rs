//! Tests of common mistakes with certificates. Each error must explain the cause and the fix.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;

use crate::security::copy_for_all_users;
use raftwright_testkit::e2e::{
    Ca, Process, TestDir, binary, clean, free_ports, raft, require_root, run,
};

const NOBODY: u32 = 65534;

#[test]
fn a_key_that_cannot_be_used_is_named_with_the_reason() {
    require_root();
    let test_dir = TestDir::new();
    Ca::create(&test_dir).issue("a", "DNS:a", 9);
    let (folder, program) = copy_for_all_users(Path::new(binary()));
    for file in ["a.pem", "a.key", "ca.key"] {
        fs::copy(test_dir.join(file), folder.path().join(file)).expect("copied");
    }
    let fails = |user: u32, key: &str| {
        let mut command = clean(&program);
        command.args(["server", "--data-dir", "data", "--cert", "a.pem", "--key", key]);
        command.current_dir(folder.path()).uid(user);
        run(&test_dir, command).exits(2)
    };
    fails(0, "ca.key").says(["ca.key is not the key of the first certificate in a.pem; use the"]);
    fails(0, "a.pem").says(["a.pem: no private key found", "PEM"]);
    fails(NOBODY, "a.key")
        .says(["a.key: cannot read the private key", "user that runs the server"]);
}

#[test]
fn an_https_endpoint_with_an_unknown_issuer_suggests_cacert() {
    let test_dir = TestDir::new();
    Ca::create(&test_dir).issue("a", "DNS:localhost", 9);
    let [own, http] = free_ports();
    let line =
        format!("server --listen :{own} --http :{http} --data-dir data --cert a.pem --key a.key");
    let mut command = raft(line.split(' '));
    command.current_dir(test_dir.path());
    let server = Process::spawn(command, "the server", &test_dir.record("server"));
    server.wait_err("this server is the leader");
    let mut get = raft(["get", "beer", "--endpoints", &format!("https://localhost:{http}")]);
    get.env("RAFT_SECRET", "the secret of this cluster");
    run(&test_dir, get).exits(6).says(["UnknownIssuer", "--cacert"]);
}
