//! Tests that a cluster is not accidentally created twice, on machines connected by a network. They
//! cover `raft member init`, a first server that loses its data, and two clusters that share an
//! address.

use std::fs;
use std::process::Command;
use std::time::Instant;

use serde_json::Value;

use raftwright_testkit::e2e::{
    ELECTION_TIMEOUT, Ended, Machines, Process, TIMEOUT, TestDir, binary, may_poll_again, require,
    run,
};

const FIRST: &str = "10.99.0.1:9990";

/// Three machines, each with a home directory for its data and its secret.
struct Fixture {
    machines: Machines,
    test_dir: TestDir,
}

/// What a machine loses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Loss {
    Data,
    DataAndSecret,
}

impl Fixture {
    fn new() -> Self {
        require(&["curl"]);
        Self { test_dir: TestDir::new(), machines: Machines::new(3) }
    }

    /// Returns a shell command for a machine, in which `raft` is the binary under test.
    fn command(&self, machine: usize, line: &str) -> Command {
        let home = self.test_dir.join(format!("home-{machine}"));
        fs::create_dir_all(&home).expect("a folder");
        let mut command = self.machines.command(machine, "sh");
        command.args(["-c", &format!("raft() {{ exec '{}' \"$@\"; }}; {line}", binary())]);
        command.current_dir(&home).env("HOME", home).env("RAFT_TIMEOUT", "40s");
        command.env("RAFT_ENDPOINTS", format!("{}:9990", Machines::address(machine)));
        command
    }

    fn run(&self, machine: usize, line: &str) -> Ended {
        run(&self.test_dir, self.command(machine, line))
    }

    /// Repeats a command until its standard output contains this text.
    fn wait_for(&self, machine: usize, line: &str, wanted: &str) -> Ended {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let ended = self.run(machine, line);
            if ended.out.contains(wanted) {
                return ended;
            }
            assert!(may_poll_again(deadline), "`{wanted}` was never printed: {ended:?}");
        }
    }

    /// Starts a machine's server. Every startup uses the same settings, as if they came from a
    /// configuration file.
    fn serve(&self, machine: usize, join_token: Option<&str>) -> Process {
        let own = format!("{}:9990", Machines::address(machine));
        let line = format!("raft server --listen {own} --http :2379 --data-dir data");
        let mut command = self.command(machine, &line);
        command.env("RAFT_ELECTION_TIMEOUT", ELECTION_TIMEOUT);
        command.envs(join_token.map(|join_token| ("RAFT_JOIN", join_token)));
        let server = Process::spawn(command, &own, &self.test_dir.record("server"));
        server.wait_err("listening at ");
        server
    }

    /// Creates a cluster on the first machine, and lets the other two join. Returns the servers and
    /// the join token.
    fn create_cluster(&self) -> ([Process; 3], String) {
        let first = self.serve(1, None);
        let created = self.run(1, "raft member init -o json").exits(0);
        let created: Value = serde_json::from_str(&created.out).expect("a document");
        let join_token = created["join_token"].as_str().expect("a join token");
        let servers = [first, self.serve(2, Some(join_token)), self.serve(3, Some(join_token))];
        self.wait_for(1, "raft member list -o plain | grep -c 'leader\\|voter'", "3");
        self.run(2, "raft put primary b").exits(0);
        (servers, join_token.to_owned())
    }

    fn lose(&self, machine: usize, loss: Loss) {
        let path = if loss == Loss::Data { "/data" } else { "" };
        fs::remove_dir_all(self.test_dir.join(format!("home-{machine}{path}"))).expect("removed");
    }

    /// Checks that a machine's server rejects all client requests.
    fn serves_nobody(&self, machine: usize) {
        self.run(machine, "raft put primary a --timeout 3s").exits(4);
        let curl = "curl -s -w %{http_code} localhost:2379";
        assert!(self.run(machine, &format!("{curl}/readyz")).out.ends_with("503\n"));
        let key = r#"-d '{"key":"YQ==","serializable":true}'"#;
        for call in ["put", "range"] {
            let answer = self.run(machine, &format!("{curl}/v3/kv/{call} {key}"));
            assert!(answer.out.ends_with("503\n"), "{answer:?}");
        }
    }

    /// Waits for a log line that contains `message`, and runs the command at the end of that line.
    fn follow(&self, machine: usize, server: &Process, message: &str) {
        let line = server.wait_err(message);
        self.run(machine, &line[line.rfind("raft ").expect("a command")..]).exits(0);
    }
}

#[test]
fn a_new_server_waits_until_it_creates_or_joins_a_cluster() {
    let fixture = Fixture::new();
    let (first, second) = (fixture.serve(1, None), fixture.serve(2, None));
    fixture.serves_nobody(1);
    let hint = format!("raft member init --endpoints '{FIRST}'");
    fixture.run(1, "raft status").exits(3).says(["no cluster yet", "RAFT_JOIN", &hint]);
    fixture.run(2, &hint).exits(6).says(["access denied"]);
    fixture
        .run(1, "raft member init --endpoints :9990,:9991")
        .exits(2)
        .says(["exactly one server"]);
    fixture.follow(1, &first, "this server does not belong to a cluster");
    fixture.run(1, "raft put beer cold").exits(0);
    fixture.run(1, "raft member init").exits(1).says(["already belongs to a cluster"]);

    // The second server has its own secret, so it cannot join until it is restarted with a join
    // token.
    second.wait_err("restart this one with RAFT_JOIN=TOKEN");
    second.kill();
    let join_token = fixture.run(1, "raft member join-token").exits(0).out;
    fixture.serve(2, Some(join_token.trim())).wait_err(" is the leader in term ");
}

#[test]
fn a_server_that_lost_its_data_creates_no_second_cluster() {
    let fixture = Fixture::new();
    let ([first, second, _third], join_token) = fixture.create_cluster();
    first.kill();
    fixture.lose(1, Loss::Data);
    let first = fixture.serve(1, None);
    fixture.run(1, "raft member init").exits(1).says(["a cluster already exists"]);
    fixture.serves_nobody(1);
    fixture.wait_for(1, "raft status", "raft member replace 'n1' ");
    fixture.follow(1, &first, "waiting to be replaced");
    assert_eq!(fixture.run(1, "raft get primary").exits(0).out, "b\n");

    // The settings still contain the join token that was already used.
    second.kill();
    fixture.lose(2, Loss::Data);
    let second = fixture.serve(2, Some(&join_token));
    fixture.run(2, "raft member init").exits(1).says(["was started to join a cluster"]);
    fixture.follow(2, &second, "waiting to be replaced");
    assert_eq!(fixture.run(2, "raft get primary").exits(0).out, "b\n");
}

#[test]
fn a_server_that_lost_its_secret_too_creates_no_second_cluster() {
    let fixture = Fixture::new();
    let ([first, _second, _third], _) = fixture.create_cluster();
    first.kill();
    fixture.lose(1, Loss::DataAndSecret);
    let first = fixture.serve(1, None);
    fixture.run(1, "raft member init").exits(1).says(["a cluster already exists"]);
    first.wait_err("nor the cluster secret: run raft member join-token on one of its servers");
    first.kill();
    let join_token = fixture.run(2, "raft member join-token").exits(0).out;
    let first = fixture.serve(1, Some(join_token.trim()));
    fixture.follow(1, &first, "waiting to be replaced");
    assert_eq!(fixture.run(1, "raft get primary").exits(0).out, "b\n");
}

#[test]
fn two_clusters_with_one_address_are_reported_on_both_sides() {
    for loss in [Loss::Data, Loss::DataAndSecret] {
        let fixture = Fixture::new();
        let (servers, join_token) = fixture.create_cluster();
        servers.iter().for_each(|server| drop(server.kill()));
        fixture.lose(1, loss);
        let first = fixture.serve(1, None);
        fixture.run(1, "raft member init").exits(0);
        let _others = [2, 3].map(|machine| fixture.serve(machine, Some(&join_token)));
        let metrics = "curl -s localhost:2379/metrics";
        for machine in 1..=3 {
            for command in ["raft status", "raft why"] {
                let shown =
                    fixture.wait_for(machine, command, &format!("both have a member at {FIRST}"));
                if machine > 1 {
                    // The old cluster has worse problems than this warning: it has lost a member.
                    assert_ne!(shown.code, Some(0), "{shown:?}");
                } else {
                    shown.exits(3).says(["clients reach only the intended cluster"]);
                }
            }
            fixture.wait_for(machine, metrics, "raft_conflicting_clusters 1");
        }
        first.kill();
        fixture.wait_for(2, metrics, "raft_conflicting_clusters 0");
    }
}

#[test]
fn commands_say_that_access_was_denied() {
    let fixture = Fixture::new();
    let _cluster = fixture.create_cluster();
    let unknown_peer =
        format!("RAFT_SECRET='not the secret of this cluster' RAFT_ENDPOINTS={FIRST}");
    let verbs = [
        "status",
        "why",
        "member list",
        "member remove n1",
        "member move-leader",
        "get a",
        "put a b",
        "watch a",
        "auth set-admin mallory --no-password",
        "auth audit",
        "backup snapshot",
        "member finish-upgrade",
        "member join-token",
        "member init",
    ];
    let mut lines: Vec<String> =
        verbs.iter().map(|verb| format!("{unknown_peer} raft {verb}")).collect();
    // Without credentials, only the local server responds.
    lines.extend(["HOME=/nowhere raft status".into(), "HOME=/nowhere raft why".into()]);
    for line in lines {
        let ended = fixture.run(2, &line).exits(6).says(["access denied"]);
        let shown = format!("{}{}", ended.out, ended.err);
        for false_claim in [
            "no leader",
            "hint: start",
            "not respond",
            "no response",
            "not answer",
            "no answer",
            "recover",
        ] {
            assert!(!shown.contains(false_claim), "{line}: {shown}");
        }
    }
}
