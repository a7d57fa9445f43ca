//! Tests of `raft status --watch`.

use raftwright_testkit::e2e::{Process, Server, TestDir, binary, clean, free_ports};
use serde_json::Value;

#[test]
fn a_watched_status_follows_a_server_through_a_restart() {
    let (test_dir, [port]) = (TestDir::new(), free_ports());
    let mut server = Server::new(&test_dir, &format!(":{port}"), port);
    server.start(&test_dir).wait_err("this server is the leader");
    let mut command = clean(binary());
    command.env("HOME", test_dir.path()).env("RAFT_ENDPOINTS", server.address());
    command.args(["status", "--watch", "0.1", "-o", "jsonl"]);
    let watch = Process::spawn(command, "raft status", &test_dir.record("status"));

    let wait_for_server = |is_running: bool| {
        watch.wait("a report of the change", |seen| {
            let report: Value = serde_json::from_slice(seen.out.last()?).expect("a line of JSON");
            let findings = report["findings"].as_array().expect("a list of findings");
            let is_missed = findings.iter().any(|finding| finding["kind"] == "no_response");
            (is_missed != is_running).then_some(())
        });
    };
    wait_for_server(true);
    server.kill();
    wait_for_server(false);
    server.start(&test_dir);
    wait_for_server(true);
}
