//! Tests of a server's memory usage.

use raftwright_testkit::e2e::TestDir;
use raftwright_testkit::e2e::etcd::start_raft;
use raftwright_testkit::e2e::http2::{Http2, field};
use raftwright_testkit::e2e::leases::wait_until;

fn anonymous_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the server runs");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("a line");
    line.trim_end_matches("kB").trim().parse::<u64>().expect("a number") >> 10
}

#[test]
fn a_quiet_server_returns_the_memory_of_a_burst() {
    let test_dir = TestDir::new();
    let (server, port) = start_raft(&test_dir);
    let pid = server.process().pid();
    let mut client = Http2::open(port, 1 << 30);
    for key in 0..100 {
        client
            .ask("KV/Put", &[field(1, format!("key/{key}")), field(2, vec![7; 1 << 20])].concat());
    }
    let all = client.ask("KV/Range", &[field(1, "key/"), field(2, "key0")].concat());
    assert!(all.len() > 100 << 20);
    wait_until("the memory is returned", || anonymous_mib(pid) < 90);
}
