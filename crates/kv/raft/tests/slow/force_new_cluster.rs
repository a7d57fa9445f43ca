//! Tests of etcd's `--force-new-cluster`.

use std::fs;
use std::net::TcpListener;

use serde_json::json;

use raftwright_log::{DataDir, LockHolder, RealDisk};
use raftwright_testkit::e2e::as_etcd::{READY, command};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::peers::Peer;
use raftwright_testkit::e2e::{Ended, Process, TestDir, raft, run};

pub(crate) const FORCE: &str = "--force-new-cluster";
const RECOVERED: &str = "the old data is now in";
const IGNORED: &str = "--force-new-cluster is ignored";

/// Three servers that use etcd's flags. Their data directories are `m0`, `m1` and `m2`.
pub(crate) struct Servers {
    pub(crate) test_dir: TestDir,
    pub(crate) peers: [Peer; 3],
}

impl Servers {
    pub(crate) fn new() -> Self {
        Self { test_dir: TestDir::new(), peers: [(); 3].map(|()| Peer::reserve()) }
    }

    pub(crate) fn url(&self, at: usize) -> String {
        format!("http://{}", self.peers[at].address())
    }

    /// Returns the flags of a server, with the first `size` servers as its initial cluster.
    pub(crate) fn flags(&self, at: usize, size: usize, more: &str) -> String {
        let cluster = Vec::from_iter((0..size).map(|at| format!("m{at}={}", self.url(at))));
        format!(
            "--name m{at} --data-dir m{at} --listen-peer-urls {0} --initial-advertise-peer-urls {0} \
             --listen-client-urls http://127.0.0.1:{1} --initial-cluster {2} {more}",
            self.url(at),
            self.peers[at].http,
            cluster.join(",")
        )
    }

    pub(crate) fn spawn(&self, at: usize, size: usize, more: &str) -> Process {
        let command = command(&self.test_dir, &self.flags(at, size, more));
        Process::spawn(command, "etcd", &self.test_dir.record("etcd"))
    }

    pub(crate) fn start(&self, at: usize, size: usize, more: &str) -> Process {
        let server = self.spawn(at, size, more);
        server.wait_err(READY);
        server
    }

    fn run_first(&self, more: &str) -> Ended {
        run(&self.test_dir, command(&self.test_dir, &self.flags(0, 3, more)))
    }

    /// Starts all three servers as a cluster, and writes one key.
    pub(crate) fn start_cluster(&self) -> [Process; 3] {
        let all = [0, 1, 2].map(|at| self.spawn(at, 3, ""));
        all.iter().for_each(|server| _ = server.wait_err(READY));
        self.peers[0].call("kv/put", json!({ "key": "beer" }));
        self.check(0, 3);
        all
    }

    /// Checks that a server has the key and lists `members` members. Returns its revision.
    pub(crate) fn check(&self, at: usize, members: usize) -> u64 {
        let found = self.peers[at].call("kv/range", json!({ "key": "beer" }));
        assert_eq!(found["count"], "1", "{found}");
        let list = self.peers[at].call("cluster/member/list", json!({}));
        assert_eq!(list["members"].as_array().map(Vec::len), Some(members), "{list}");
        found["header"]["revision"].as_str().and_then(|text| text.parse().ok()).expect("a revision")
    }

    pub(crate) fn raft(&self, line: &str) -> Ended {
        let mut command = raft(line.split_whitespace());
        command.current_dir(self.test_dir.path());
        run(&self.test_dir, command)
    }

    /// Saves the cluster's data in `saved.db`.
    pub(crate) fn export(&self) {
        let port = self.peers[0].http;
        self.raft(&format!("backup export saved.db --endpoints http://127.0.0.1:{port}")).exits(0);
    }

    /// Restores `saved.db` for a server, as one of three members.
    pub(crate) fn restore_member(&self, at: usize) {
        let (own, all) = (self.peers[at].address(), self.peers.map(Peer::address).join(","));
        let line =
            format!("backup restore saved.db --data-dir m{at} --listen {own} --cluster {all}");
        self.raft(&format!("{line} --token t")).exits(0);
    }

    /// Adds the second server, with an empty data directory, to the first server's cluster.
    fn grow(&self) -> Process {
        let request = json!({ "peerURLs": [self.url(1)] });
        let id = self.peers[0].call("cluster/member/add", request)["member"]["ID"].clone();
        assert!(id.is_string());
        self.start(1, 2, "--initial-cluster-state existing")
    }
}

/// Checks that a server exits as a removed member of etcd does, because its cluster was replaced.
pub(crate) fn expect_replaced(server: &Process) {
    server.wait_err("its cluster was replaced");
    server.wait_err("the member has been permanently removed from the cluster");
    assert_eq!(server.wait_end().code(), Some(0));
}

#[test]
fn force_new_cluster_takes_effect_again_only_after_a_start_without_it() {
    let servers = Servers::new();
    servers.start_cluster().iter().for_each(|server| _ = server.kill());
    let first = servers.start(0, 3, FORCE);
    first.wait_err(RECOVERED);
    let revision = servers.check(0, 1);
    assert!(revision >= 100_000_002);

    let again = command(&servers.test_dir, &servers.flags(1, 3, FORCE));
    run(&servers.test_dir, again).exits(1).says(["another cluster is serving"]);
    expect_replaced(&servers.spawn(1, 3, ""));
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
fn the_flag_is_rejected_while_the_former_cluster_serves() {
    let servers = Servers::new();
    let [first, others @ ..] = servers.start_cluster();
    servers.run_first(FORCE).exits(8);
    first.kill();
    servers.raft("backup recover m0 --force-new-cluster --yes").exits(1).says(["is still serving"]);
    servers.run_first(FORCE).exits(1).says(["is still serving", "nothing was changed"]);

    // A supervisor tries again. The flag must not act when the other members are down for a moment.
    let first = servers.start(0, 3, FORCE);
    first.wait_err(IGNORED);
    assert_eq!(servers.check(0, 3), 2);
    others.iter().chain([&first]).for_each(|server| _ = server.kill());
    let first = servers.spawn(0, 3, FORCE);
    first.wait_err(IGNORED);
    let _second = servers.start(1, 3, "");
    assert_eq!(servers.check(1, 3), 2);
}

#[test]
fn a_server_does_not_start_empty_after_a_killed_restore() {
    let servers = Servers::new();
    fs::create_dir_all(servers.test_dir.join("m0/member.making-7")).expect("created");
    for _ in 0..2 {
        servers.run_first("").exits(10).says(["repeat it", "member.making-7"]);
    }
}

#[test]
fn a_refused_recovery_succeeds_once_the_other_members_are_stopped() {
    let servers = Servers::new();
    let [first, others @ ..] = servers.start_cluster();
    first.kill();
    servers.run_first(FORCE).exits(1);
    others.iter().for_each(|server| _ = server.kill());
    let _first = servers.start(0, 3, FORCE);
    servers.check(0, 1);
}

#[test]
fn the_command_refuses_if_a_majority_runs_but_does_not_reveal_its_status() {
    let servers = Servers::new();
    let all = [0, 1, 2].map(|at| {
        let flags = servers.flags(at, 3, "");
        let mut command = command(&servers.test_dir, &flags);
        command.env("RAFT_SECRET", "the secret of the old cluster 123");
        Process::spawn(command, "etcd", &servers.test_dir.record("etcd"))
    });
    all.iter().for_each(|server| _ = server.wait_err(READY));
    all[0].kill();
    let mut recover = raft("backup recover m0 --force-new-cluster --yes".split(' '));
    recover
        .current_dir(servers.test_dir.path())
        .env("RAFT_SECRET", "the secret of another cluster 456");
    run(&servers.test_dir, recover).exits(1).says(["serving", "nothing was changed"]);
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
    let holder = LockHolder { pid: 1, address: String::new() };
    let mut dir = DataDir::open(std::sync::Arc::new(disk), holder).expect("a member");
    dir.set_force_mark(None).expect("removed");
    drop(dir);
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
    servers.export();
    all.iter().for_each(|server| _ = server.kill());
    for at in 0..3 {
        fs::remove_dir_all(servers.test_dir.join(format!("m{at}"))).expect("removed");
        servers.restore_member(at);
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
