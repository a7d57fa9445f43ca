//! Tests of shutdown. A server must exit after a second signal, even if its disk hangs.

use std::fs;
use std::time::{Duration, Instant};

use raftwright_testkit::e2e::{Cluster, Process, Signal, TIMEOUT, Tracer, raft, require};

/// Returns `true` if the main thread of a process has exited.
fn has_exited(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(") ").next().is_none_or(|rest| rest.is_empty() || rest.starts_with('Z'))
}

#[test]
fn a_second_signal_ends_a_server_whose_disk_hangs() {
    require(&["strace"]);
    let cluster = Cluster::start(1);
    let server = &cluster.servers[0];
    let tracer = Tracer::attach(&cluster.test_dir, server, "fdatasync:delay_enter=600s");
    let append = raft(["log", "append", "beer", "--endpoints", &server.address()]);
    let _client = Process::spawn(append, "append", &cluster.test_dir.record("append"));
    let hangs = |problems: &str| problems.contains("disk hangs");
    let status = || raft(["status", "--endpoints", &server.address()]);
    while !hangs(&raftwright_testkit::e2e::run(&cluster.test_dir, status()).out) {}
    server.process().signal(Signal::TERM);
    server.process().wait_err("stopping; send a second signal to exit immediately");
    let deadline = Instant::now() + TIMEOUT;
    while !has_exited(server.process().pid()) {
        assert!(Instant::now() < deadline, "the process does not end");
        server.process().signal(Signal::TERM);
        // Two signals in quick succession count as one.
        server.process().ends_within(Duration::from_millis(300));
    }
    // The thread that is stuck in `fdatasync` keeps the process alive. The exit code is available
    // only after the disk works again.
    drop(tracer);
    let seen = server.process().wait_end();
    assert_eq!(seen.code(), Some(130), "{}", seen.story());
}
