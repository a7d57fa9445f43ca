//! Tests of etcd's `--force-new-cluster`, and of old members that meet a recovered or restored cluster.

use std::fs;
use std::net::TcpListener;

use serde_json::json;

use raftwright_log::{RealDisk, set_forced};
use raftwright_testkit::e2e::as_etcd::{READY, command};
use raftwright_testkit::e2e::http::get;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::peers::Peer;
use raftwright_testkit::e2e::{Ended, Process, TestDir, raft, run};

const FORCE: &str = "--force-new-cluster";
const RECOVERED: &str = "the old data is now in";
const SUPERSEDED: &str = "this member is superseded";
const IGNORED: &str = "--force-new-cluster is ignored";

/// Three servers that use etcd's flags. Their data directories are `m0`, `m1` and `m2`.
struct Servers {
    test_dir: TestDir,
    peers: [Peer; 3],
}

impl Servers {
    fn new() -> Self {
        Self { test_dir: TestDir::new(), peers: [(); 3].map(|()| Peer::reserve()) }
    }

    fn url(&self, at: usize) -> String {
        format!("http://{}", self.peers[at].address())
    }

    /// Returns the flags of a server, with the first `size` servers as its initial cluster.
    fn flags(&self, at: usize, size: usize, more: &str) -> String {
        let cluster = Vec::from_iter((0..size).map(|at| format!("m{at}={}", self.url(at))));
        format!(
            "--name m{at} --data-dir m{at} --listen-peer-urls {0} --initial-advertise-peer-urls {0} \
             --listen-client-urls http://127.0.0.1:{1} --initial-cluster {2} {more}",
            self.url(at),
            self.peers[at].http,
            cluster.join(",")
        )
    }

    fn spawn(&self, at: usize, size: usize, more: &str) -> Process {
        let command = command(&self.test_dir, &self.flags(at, size, more));
        Process::spawn(command, "etcd", &self.test_dir.record("etcd"))
    }

    fn start(&self, at: usize, size: usize, more: &str) -> Process {
        let server = self.spawn(at, size, more);
        server.wait_err(READY);
        server
    }

    fn run_first(&self, more: &str) -> Ended {
        run(&self.test_dir, command(&self.test_dir, &self.flags(0, 3, more)))
    }

    /// Starts all three servers as a cluster, and writes one key.
    fn start_cluster(&self) -> [Process; 3] {
        let all = [0, 1, 2].map(|at| self.spawn(at, 3, ""));
        all.iter().for_each(|server| _ = server.wait_err(READY));
        self.peers[0].call("kv/put", json!({ "key": "beer" }));
        self.check(0, 3);
        all
    }

    /// Checks that a server has the key and lists `members` members. Returns its revision.
    fn check(&self, at: usize, members: usize) -> u64 {
        let found = self.peers[at].call("kv/range", json!({ "key": "beer" }));
        assert_eq!(found["count"], "1", "{found}");
        let list = self.peers[at].call("cluster/member/list", json!({}));
        assert_eq!(list["members"].as_array().map(Vec::len), Some(members), "{list}");
        found["header"]["revision"].as_str().and_then(|text| text.parse().ok()).expect("a revision")
    }

    fn raft(&self, line: &str) {
        let mut command = raft(line.split_whitespace());
        command.current_dir(self.test_dir.path());
        run(&self.test_dir, command).exits(0);
    }

    /// Saves the cluster's data, kills the first server, and restores it as a cluster of its own.
    fn restore_first(&self, first: &Process) {
        let peer = self.peers[0];
        self.raft(&format!("backup export saved.db --endpoints http://127.0.0.1:{}", peer.http));
        first.kill();
        fs::remove_dir_all(self.test_dir.join("m0")).expect("removed");
        self.raft(&format!("backup restore saved.db --data-dir m0 --listen {}", peer.address()));
    }

    /// Checks that a server is superseded, and serves not even stale data.
    fn check_superseded(&self, at: usize, server: &Process) {
        server.wait_err(SUPERSEDED);
        assert_eq!(get(self.peers[at].http, "/readyz").status, 503);
        let read = self.peers[at].call("kv/range", json!({ "key": "beer", "serializable": true }));
        assert!(read["error"].is_string(), "{read}");
    }

    /// Adds the second server, with an empty data directory, to the first server's cluster.
    fn grow(&self) -> Process {
        let request = json!({ "peerURLs": [self.url(1)] });
        let id = self.peers[0].call("cluster/member/add", request)["member"]["ID"].clone();
        assert!(id.is_string());
        self.start(1, 2, "--initial-cluster-state existing")
    }
}

#[test]
fn force_new_cluster_takes_effect_again_only_after_a_start_without_it() {
    let servers = Servers::new();
    servers.start_cluster().iter().for_each(|server| _ = server.kill());
    let first = servers.start(0, 3, FORCE);
    first.wait_err(RECOVERED);
    let revision = servers.check(0, 1);
    assert_eq!(revision, 100_000_002);

    let again = command(&servers.test_dir, &servers.flags(1, 3, FORCE));
    run(&servers.test_dir, again).exits(1).says(["another cluster is serving"]);
    let former = servers.spawn(1, 3, "");
    former.wait_err(SUPERSEDED);
    let rejected =
        servers.peers[0].call("cluster/member/add", json!({ "peerURLs": [servers.url(1)] }));
    assert!(rejected["error"].to_string().contains(SUPERSEDED), "{rejected}");
    former.kill();
    fs::remove_dir_all(servers.test_dir.join("m1")).expect("removed");
    let second = servers.grow();
    wait_until("the new member is no learner", || {
        servers.peers[1].call("kv/range", json!({ "key": "beer" }))["count"] == "1"
    });

    first.kill();
    let first = servers.start(0, 3, FORCE);
    first.wait_err(IGNORED);
    assert_eq!(servers.check(0, 2), revision);

    first.kill();
    servers.start(0, 3, "").kill();
    second.kill();
    let mut forced = command(&servers.test_dir, &servers.flags(0, 3, FORCE));
    forced.env("RAFT_BUMP_REVISION", "7");
    let first = Process::spawn(forced, "etcd", &servers.test_dir.record("etcd"));
    first.wait_err(READY);
    assert_eq!(servers.check(0, 1), revision + 7);
}

#[test]
fn members_of_a_superseded_cluster_stay_out_of_service() {
    for is_forced in [true, false] {
        let servers = Servers::new();
        let all = servers.start_cluster();
        if is_forced {
            all[0].kill();
        } else {
            servers.restore_first(&all[0]);
        }
        all[1..].iter().for_each(|server| _ = server.kill());
        let first = servers.start(0, 3, if is_forced { FORCE } else { "" });
        let return_to_service = || {
            for (at, server) in [1, 2].map(|at| (at, servers.spawn(at, 3, ""))) {
                servers.check_superseded(at, &server);
                server.kill();
            }
        };
        return_to_service();
        servers.check(0, 1);
        // The successor's silence changes nothing.
        first.kill();
        return_to_service();
    }
}

#[test]
fn a_restore_beside_a_serving_quorum_waits_until_it_is_forced() {
    let servers = Servers::new();
    let [first, others @ ..] = servers.start_cluster();
    servers.restore_first(&first);
    let has_leader = || get(servers.peers[1].http, "/readyz").status == 200;
    wait_until("the other members serve", has_leader);
    let restored = servers.spawn(0, 3, "");
    servers.check_superseded(0, &restored);
    assert_eq!(servers.check(1, 3), 2);

    others.iter().chain([&restored]).for_each(|server| _ = server.kill());
    let _first = servers.start(0, 3, FORCE);
    servers.check(0, 1);
}

#[test]
fn the_flag_is_rejected_while_the_former_cluster_serves() {
    let servers = Servers::new();
    let [first, _others @ ..] = servers.start_cluster();
    servers.run_first(FORCE).exits(8);
    first.kill();
    // A rejected attempt does not count as a use of the flag, so the second attempt fails in the
    // same way.
    for _ in 0..2 {
        servers.run_first(FORCE).exits(1).says(["is still serving", "nothing was changed"]);
    }
    let _first = servers.start(0, 3, "");
    assert_eq!(servers.check(0, 3), 2);
}

#[test]
fn a_startup_that_fails_after_a_forced_recovery_can_be_retried() {
    let servers = Servers::new();
    servers.start_cluster().iter().for_each(|server| _ = server.kill());
    let taken = TcpListener::bind(servers.peers[0].address()).expect("a free port");
    servers.run_first(FORCE).exits(8).says([RECOVERED]);
    servers.run_first(FORCE).exits(8).says([IGNORED]);
    drop(taken);

    // Without the record that the flag was used, the recovery is repeated.
    let disk = RealDisk::open(servers.test_dir.join("m0/member")).expect("a directory");
    set_forced(&disk, false).expect("removed");
    let first = servers.start(0, 3, FORCE);
    first.wait_err(RECOVERED);
    assert!(servers.check(0, 1) > 100_000_000);
}

#[test]
fn starting_on_an_empty_directory_consumes_force_new_cluster() {
    let servers = Servers::new();
    let first = servers.start(0, 1, FORCE);
    servers.peers[0].call("kv/put", json!({ "key": "beer" }));
    let _second = servers.grow();
    first.kill();
    let _first = servers.start(0, 1, FORCE);
    assert_eq!(servers.check(0, 2), 2);
}

#[test]
fn a_leftover_flag_does_not_split_a_restored_cluster() {
    let servers = Servers::new();
    let all = servers.start_cluster();
    servers.raft(&format!(
        "backup export saved.db --endpoints http://127.0.0.1:{}",
        servers.peers[0].http
    ));
    all.iter().for_each(|server| _ = server.kill());
    let addresses = [0, 1, 2].map(|at| servers.peers[at].address());
    for (at, address) in addresses.iter().enumerate() {
        fs::remove_dir_all(servers.test_dir.join(format!("m{at}"))).expect("removed");
        servers.raft(&format!(
            "backup restore saved.db --data-dir m{at} --listen {address} --cluster {} --token t",
            addresses.join(",")
        ));
    }

    let first = servers.spawn(0, 3, FORCE);
    first.wait_err(IGNORED);
    let _second = servers.start(1, 3, "");
    first.wait_err(READY);
    servers.check(0, 3);
}

#[test]
fn the_variable_and_the_file_act_like_the_flag() {
    let servers = Servers::new();
    let mut by_variable = command(&servers.test_dir, &servers.flags(0, 1, ""));
    by_variable.env("ETCD_FORCE_NEW_CLUSTER", "true");
    let flags = servers.flags(0, 1, "--force-new-cluster true");
    let lines = flags.split("--").skip(1).map(|flag| flag.trim().replacen(' ', ": ", 1) + "\n");
    fs::write(servers.test_dir.join("etcd.yml"), String::from_iter(lines)).expect("written");
    for command in [by_variable, command(&servers.test_dir, "--config-file etcd.yml")] {
        servers.start(0, 1, "").kill();
        let server = Process::spawn(command, "etcd", &servers.test_dir.record("etcd"));
        server.wait_err(RECOVERED);
        server.wait_err(READY);
        server.kill();
    }
}
