//! Tests with the data of a standby that version 0.5.0 has written. The archive contains:
//!
//! - `standby` and `standby.snap`: the directory and a snapshot before the cutover.
//! - `uncompacted` and `promoted.snap`: the same after the cutover and a fence.
//! - `restored`: the result of restoring `promoted.snap` with `--keep-revisions`.

use raftwright_testkit::e2e::{Ended, Server, TestDir, clean, free_ports, raft, run};
use raftwright_testkit::in_project;

/// The port with which the directories were recorded.
const PORT: u16 = 23712;

fn unpack() -> TestDir {
    let test_dir = TestDir::new();
    let archive = in_project("crates/raftwright-bin/tests/e2e/former_standby.tar.gz");
    let mut command = clean("tar");
    command.arg("-xzf").arg(archive).current_dir(test_dir.path());
    run(&test_dir, command).exits(0);
    test_dir
}

fn run_raft(test_dir: &TestDir, line: &str) -> Ended {
    let mut command = raft(line.split(' '));
    command.current_dir(test_dir.path());
    run(test_dir, command)
}

fn checksums(test_dir: &TestDir, dir: &str) -> String {
    let mut command = clean("sh");
    command.args(["-ec", "find . -type f | sort | xargs cksum"]).current_dir(test_dir.join(dir));
    run(test_dir, command).exits(0).out
}

#[test]
fn data_that_needs_a_standby_is_rejected_unchanged() {
    let (test_dir, [port]) = (unpack(), free_ports());
    let remedy = ["0.5.0", "raft backup restore --keep-revisions"];
    for dir in ["standby", "uncompacted"] {
        let before = checksums(&test_dir, dir);
        let line = format!("server --listen :{PORT} --bind :{port} --data-dir {dir}");
        run_raft(&test_dir, &line).exits(11).says(remedy);
        assert_eq!(checksums(&test_dir, dir), before);
    }
    run_raft(&test_dir, "backup restore standby.snap --listen :9990 --data-dir new")
        .exits(11)
        .says(remedy);
    assert!(!test_dir.join("new/member").exists());
}

#[test]
fn a_promoted_standby_opens_and_keeps_its_fence() {
    let test_dir = unpack();
    let line =
        format!("backup restore promoted.snap --keep-revisions --listen :{PORT} --data-dir new");
    run_raft(&test_dir, &line).exits(0);
    for dir in ["restored", "new"] {
        let [port] = free_ports();
        let mut server = Server::with_dir(&format!(":{PORT}"), PORT, &test_dir.join(dir));
        server.port = port;
        server.add_arguments(&["--bind", &server.address()]);
        server.start(&test_dir).wait_err("this server is the leader");

        let ask = |line: &str| run_raft(&test_dir, &format!("{line} --endpoints :{port}"));
        assert_eq!(ask("get beer").exits(0).out, "cold\n");
        ask("put beer warm").exits(1).says(["fenced"]);
        ask("member fence --lift").exits(0);
        assert_eq!(ask("put beer warm").exits(0).out, "put at revision 3\n");
    }
}
