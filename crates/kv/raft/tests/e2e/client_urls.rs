//! Tests of `raft` commands that connect through client URLs. The servers use etcd's flags and have
//! no cluster secret.

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use raftwright_testkit::e2e::as_etcd::{self, READY};
use raftwright_testkit::e2e::{
    Cluster, Ended, Process, TIMEOUT, TestDir, add, append, free_ports, logins, may_poll_again,
    raft, remove, run,
};
use serde_json::Value;

/// Three members, and the ports for a fourth.
struct Members {
    running: Vec<Process>,
    clients: [u16; 4],
    peers: [u16; 4],
    test_dir: TestDir,
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

impl Members {
    fn start() -> Self {
        let mut members = Self {
            running: Vec::new(),
            clients: free_ports(),
            peers: free_ports(),
            test_dir: TestDir::new(),
        };
        members.running = (0..3).map(|at| members.spawn(at)).collect();
        members.running.iter().for_each(|process| drop(process.wait_err(READY)));
        members
    }

    fn spawn(&self, at: usize) -> Process {
        let list = [0, 1, 2].map(|at| format!("m{at}={}", url(self.peers[at]))).join(",");
        let [client, peer] = [self.clients[at], self.peers[at]].map(url);
        let flags = format!(
            "--name m{at} --initial-cluster {list} --listen-peer-urls {peer} \
             --initial-advertise-peer-urls {peer} --listen-client-urls {client} --advertise-client-urls {client}"
        );
        let process = Process::spawn(
            as_etcd::command(&self.test_dir, &flags),
            "etcd",
            &self.test_dir.record("etcd"),
        );
        process.wait_err("data in");
        process
    }

    /// Starts the fourth server, which waits to be added. With etcd's flags, it would exit instead.
    fn spawn_newcomer(&self) -> Process {
        let line = format!(
            "server --listen {} --peer-plaintext --cluster-state existing --cluster {} --http :{} \
             --data-dir m3",
            self.address(3),
            [0, 1, 2, 3].map(|at| self.address(at)).join(","),
            self.clients[3]
        );
        let mut command = raft(line.split(' '));
        command.current_dir(self.test_dir.path());
        let process = Process::spawn(command, "server", &self.test_dir.record("server"));
        process.wait_err("listening at");
        process
    }

    /// Runs a command against the first member, passing the endpoint in `ETCDCTL_ENDPOINTS`.
    fn ask(&self, line: &str) -> Ended {
        let mut command = raft(line.split(' '));
        command.env("ETCDCTL_ENDPOINTS", format!("127.0.0.1:{}", self.clients[0]));
        command.env("ETCDCTL_COMMAND_TIMEOUT", "60s");
        run(&self.test_dir, command)
    }

    fn address(&self, at: usize) -> String {
        format!("127.0.0.1:{}", self.peers[at])
    }
}

const ADMINISTRATION: [&str; 9] = [
    "verify",
    "top -o json",
    "auth audit",
    "auth set-admin root --no-password",
    "auth set-admin carol --no-password",
    "backup snapshot",
    "member finish-upgrade",
    "member fence",
    "member fence --lift",
];

#[test]
fn one_client_url_is_enough_for_the_commands() {
    let members = Members::start();
    for line in
        ADMINISTRATION.into_iter().chain(["put beer cold", "log append text", "member list"])
    {
        members.ask(line).exits(0);
    }
    assert_eq!(members.ask("get beer").exits(0).out, "cold\n");
    let status: Value = serde_json::from_str(&members.ask("status -o json").out).expect("JSON");
    assert_eq!(status["members"].as_array().map(Vec::len), Some(3), "{status}");

    // A server that has not joined yet reveals nothing at its own client URL, so an existing member
    // has to query it.
    let _fourth = members.spawn_newcomer();
    let early = members.ask(&format!("status --endpoints {}", url(members.clients[3])));
    assert!(!early.out.contains(&members.address(0)), "{early:?}");
    members.ask(&format!("member add {} --dry-run", members.address(3))).exits(0);
    members.ask(&format!("member add {}", members.address(3))).exits(0);
    members.ask(&format!("member move-leader {}", members.address(1))).exits(0);
    members.ask(&format!("member remove {}", members.address(3))).exits(0);

    // The peer port does not accept this client.
    members
        .ask(&format!("verify --endpoints {}", members.address(0)))
        .exits(6)
        .says(["a client URL"]);
}

#[test]
fn administration_needs_the_role_root() {
    let members = Members::start();
    logins::require_logins(members.clients[0], "app/");
    let remove = format!("member remove {}", members.address(2));
    for line in ADMINISTRATION.into_iter().chain([
        "status",
        "why",
        "put app/a 1",
        "get app/a",
        "member move-leader",
        &remove,
    ]) {
        members.ask(line).exits(6);
        members.ask(&format!("{line} --user alice:pw")).exits(6);
    }
    members.ask("status").says(["--user", "role root"]);
    let at_peer =
        members.ask(&format!("status --user alice:pw --endpoints {}", url(members.peers[0])));
    assert!(!at_peer.out.contains(&members.address(1)), "{at_peer:?}");
    members.ask("verify --user root:wrong").exits(6).says(["wrong name or password", "--user"]);
    for line in ADMINISTRATION.into_iter().chain(["put app/a 1"]) {
        members.ask(&format!("{line} --user root --password pw")).exits(0);
    }
    assert_eq!(members.ask("get app/a --user root:pw").exits(0).out, "1\n");
}

#[test]
fn a_member_that_restarts_without_a_majority_says_why_and_shows_no_keys() {
    let members = Members::start();
    members.ask("put beer cold").exits(0);
    members.ask("get beer").exits(0);
    members.ask("backup snapshot").exits(0);
    members.running.iter().for_each(|process| drop(process.kill()));
    let _alone = members.spawn(0);

    let hint = format!("raft status --endpoints '{}'", url(members.clients[0]));
    members.ask("get beer --consistency local --timeout 3s").exits(4).says([hint]);
    let why = members.ask("why --timeout 5s").exits(3);
    assert!(why.out.contains(&members.address(1)), "{why:?}");
}

#[test]
fn a_password_is_enough_to_diagnose_a_quorum_loss() {
    let mut members = Members::start();
    logins::require_logins(members.clients[0], "app/");
    // A snapshot makes sure that the users are known after a restart without a leader.
    members.ask("backup snapshot --user root:pw").exits(0);
    members.running.drain(1..).for_each(|process| drop(process.kill()));
    for is_restarted in [false, true] {
        if is_restarted {
            members.running[0].kill();
            members.running[0] = members.spawn(0);
        }
        let deadline = Instant::now() + TIMEOUT;
        // The timeout exceeds that of the test, so the command must not wait for it.
        while !members
            .ask("why --user root:pw --timeout 10m")
            .out
            .contains("2 of 3 voters are needed")
        {
            assert!(may_poll_again(deadline), "no diagnosis");
        }
        members.ask("status --user root:pw").exits(3).says(["the cluster has no leader"]);
        for (user, why) in [
            ("root:wrong", "wrong name or password"),
            ("nobody:pw", "wrong name or password"),
            ("alice:pw", "role root"),
        ] {
            let denied = members.ask(&format!("status --user {user}")).exits(6);
            assert!(format!("{}{}", denied.out, denied.err).contains(why), "{denied:?}");
        }
        let read = members.ask("get app/a --consistency local --user root:pw --timeout 2s");
        read.exits(4).shows_nothing();
    }
}

#[test]
fn a_diagnosis_logs_in_at_a_member_that_is_just_losing_its_quorum() {
    let mut members = Members::start();
    logins::require_logins(members.clients[0], "app/");
    members.running.drain(1..).for_each(|process| drop(process.kill()));
    let status = members.ask("status --user root:pw");
    assert!(status.out.contains(&members.address(0)), "{status:?}");
}

#[test]
fn a_diagnosis_waits_for_a_slow_connection() {
    let members = Members::start();
    let proxy = TcpListener::bind("127.0.0.1:0").expect("a port");
    let (slow, target) = (proxy.local_addr().expect("an address").port(), members.clients[0]);
    thread::spawn(move || {
        for client in proxy.incoming().flatten() {
            // This is longer than other clients wait for their first connection.
            thread::sleep(Duration::from_secs(2));
            let Ok(server) = TcpStream::connect(("127.0.0.1", target)) else { return };
            let [client, server] = [client, server].map(Arc::new);
            for (from, to) in [(Arc::clone(&client), Arc::clone(&server)), (server, client)] {
                thread::spawn(move || io::copy(&mut &*from, &mut &*to));
            }
        }
    });
    let status = members.ask(&format!("status --endpoints {} --timeout 30s", url(slow)));
    assert!(status.out.contains(&members.address(0)), "{status:?}");
}

/// Waits until `raft status` has a finding of this kind at the endpoint, and returns its report.
fn wait_for_finding(cluster: &Cluster, endpoint: &str, kind: &str) -> Value {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let args = ["status", "-o", "json", "--timeout", "5s", "--endpoints", endpoint];
        let status = run(&cluster.test_dir, raft(args));
        let report: Value = serde_json::from_str(&status.out).expect("JSON");
        if report["findings"].as_array().expect("a list").iter().any(|it| it["kind"] == kind) {
            return report;
        }
        assert!(may_poll_again(deadline), "no finding `{kind}`: {status:?}");
    }
}

#[test]
fn the_peer_port_and_the_client_url_report_the_same_state() {
    let mut cluster = Cluster::new(3);
    let new = cluster.newcomer();
    let http = cluster.add_http_addresses();
    (0..4).for_each(|at| cluster.start_with_console(at));
    append(&cluster.test_dir, "count", cluster.port(0));
    let both_report = |cluster: &Cluster, at: usize, kind: &str| {
        for endpoint in [cluster.servers[at].address(), url(http[at])] {
            wait_for_finding(cluster, &endpoint, kind);
        }
    };

    // A server that has not joined has no users, so its client URL says only that it is waiting.
    wait_for_finding(&cluster, &cluster.servers[new].address(), "no_cluster");
    let deadline = Instant::now() + TIMEOUT;
    while !wait_for_finding(&cluster, &url(http[new]), "no_response")
        .to_string()
        .contains("in no cluster yet")
    {
        assert!(may_poll_again(deadline), "the server does not say that it is waiting");
    }

    add(&cluster.test_dir, cluster.port(new), cluster.port(0)).exits(0);
    remove(&cluster.test_dir, cluster.port(new), cluster.port(0)).exits(0);
    // A removed server accepts no gRPC connection, so that etcd's clients use another member.
    wait_for_finding(&cluster, &cluster.servers[new].address(), "removed");
    wait_for_finding(&cluster, &url(http[new]), "no_response");

    cluster.servers[2].wait_shown("Count 1");
    std::fs::rename(cluster.servers[2].dir(), cluster.test_dir.join("away")).expect("renamed");
    both_report(&cluster, 2, "files_lost");

    cluster.servers[1].kill();
    both_report(&cluster, 0, "no_leader");
}
