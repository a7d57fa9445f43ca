//! Tests of a cluster whose members and root password are declared, as in the Helm chart.

use std::fs;

use serde_json::json;

use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Ended, Server, address_list, append, free_ports, health, logins, messages_at_the_end,
    raft, run,
};

/// Servers with the flags of the chart, and their HTTP ports.
struct Declared {
    cluster: Cluster,
    http: Vec<u16>,
}

impl Declared {
    fn start(size: usize, more: &[&str]) -> Self {
        let mut cluster = Cluster::new(size);
        let http = cluster.add_http_addresses();
        for server in &mut cluster.servers {
            server.add_arguments(&["--cluster-state", "new"]);
            server.add_arguments(more);
        }
        let mut declared = Self { cluster, http };
        declared.start_missing();
        declared
    }

    /// Starts the stopped servers, and waits until all are ready for a rollout.
    fn start_missing(&mut self) {
        self.cluster.start_all();
        self.wait_until_ready();
    }

    fn wait_until_ready(&self) {
        for (server, port) in self.cluster.servers.iter().zip(&self.http) {
            server.process().wait_err("the console is ");
            wait_until("readiness", || health::get(*port, "/readyz?rollout").0 == 200);
        }
    }

    /// Invites and starts servers that list all servers.
    fn grow_by_two(&mut self) {
        let [first, second, first_http, second_http] = free_ports();
        let list = address_list(&[self.cluster.running(), vec![first, second]].concat());
        for (port, http) in [(first, first_http), (second, second_http)] {
            let mut server = Server::new(&self.cluster.test_dir, &list, port);
            server.add_arguments(&["--cluster-state", "new", "--http", &format!(":{http}")]);
            self.cluster.servers.push(server);
            self.http.push(http);
        }
        let size = self.http.len();
        self.prepare_rollout(size - 2, size, "50s").exits(0);
        self.start_missing();
    }

    fn prepare_rollout(&self, from: usize, to: usize, wait: &str) -> Ended {
        let (from, to) = (self.list(from), self.list(to));
        self.member(&format!("prepare-rollout {to} --previous {from} --wait {wait}"))
    }

    fn list(&self, size: usize) -> String {
        address_list(&Vec::from_iter((0..size).map(|at| self.cluster.port(at))))
    }

    fn member(&self, line: &str) -> Ended {
        let mut command = raft(["member"]);
        command.args(line.split(' ')).env("RAFT_ENDPOINTS", self.list(self.cluster.servers.len()));
        run(&self.cluster.test_dir, command)
    }

    fn wait_log(&self, at: usize, text: &str) -> String {
        self.cluster.servers[at].process().wait_err(text)
    }

    /// Checks that a server waits for a command, even after a rollout that lists it, and then
    /// runs the command from its log.
    fn follow_hint(&self, at: usize, command: &str) {
        let line = self.wait_log(at, command);
        self.prepare_rollout(3, 3, "50s").exits(0);
        self.member("finish-rollout").exits(0);
        assert_eq!(health::get(self.http[at], "/readyz").0, 503);
        let (_, hint) = line.rsplit_once(" raft ").expect("a command");
        run(&self.cluster.test_dir, raft(hint.replace('\'', "").split_whitespace())).exits(0);
    }

    fn count_members(&self) -> usize {
        let args = ["member", "list", "-o", "plain", "--endpoints"];
        let mut command = raft(args);
        command.arg(address_list(&self.cluster.running()));
        run(&self.cluster.test_dir, command).exits(0).out.lines().count()
    }
}

#[test]
fn a_server_without_its_volume_waits_to_be_replaced() {
    let mut declared = Declared::start(1, &[]);
    append(&declared.cluster.test_dir, "precious", declared.cluster.port(0));
    declared.grow_by_two();

    declared.cluster.servers[2].kill();
    fs::remove_dir_all(declared.cluster.servers[2].dir()).expect("removed");
    declared.cluster.start_all();
    declared.follow_hint(2, "waiting to be replaced");
    declared.wait_until_ready();
    assert_eq!(declared.count_members(), 3);
    assert_eq!(messages_at_the_end(&declared.cluster)[0], "precious");
}

#[test]
fn a_removed_server_rejoins_only_if_the_declared_member_list_grows() {
    let mut declared = Declared::start(3, &[]);
    declared.prepare_rollout(3, 1, "50s").exits(0);
    declared.cluster.kill_all();
    declared.prepare_rollout(1, 1, "1ms").exits(0);
    for (from, to) in [(1, 3), (3, 1)] {
        declared.prepare_rollout(from, to, "1ms").exits(1).says(["none of them is running"]);
    }

    declared.cluster.start_all();
    declared.wait_log(2, "it can be added again");
    for (from, count) in [(3, 1), (1, 3)] {
        declared.prepare_rollout(from, 3, "50s").exits(0);
        declared.member("finish-rollout").exits(0);
        assert_eq!(declared.count_members(), count);
    }
    declared.wait_until_ready();
}

#[test]
fn wiped_members_wait_until_the_survivor_forces_a_new_cluster_and_adds_them() {
    let mut declared = Declared::start(3, &[]);
    append(&declared.cluster.test_dir, "precious", declared.cluster.port(0));
    let survivor = declared.cluster.leader();
    let wiped = [1, 2].map(|step| (survivor + step) % 3);
    declared.cluster.kill_all();
    for at in wiped {
        fs::remove_dir_all(declared.cluster.servers[at].dir()).expect("removed");
    }
    declared.cluster.start_all();
    for at in wiped {
        declared.wait_log(at, "waiting to be replaced");
        assert_eq!(health::get(declared.http[at], "/readyz").0, 503);
    }
    declared.prepare_rollout(3, 1, "1ms").exits(1).says(["without a leader"]);

    // The flag means nothing to the servers that have no data.
    declared.cluster.kill_all();
    for server in &mut declared.cluster.servers {
        server.add_arguments(&["--force-new-cluster"]);
    }
    declared.cluster.start_all();
    for at in wiped {
        declared.follow_hint(at, "raft -C addserver");
    }
    declared.wait_until_ready();
    assert_eq!(messages_at_the_end(&declared.cluster)[0], "precious");
}

#[test]
fn a_scale_down_requires_that_the_remaining_members_keep_a_quorum() {
    let mut declared = Declared::start(3, &[]);
    declared.grow_by_two();
    declared.cluster.servers[0].kill();
    declared.cluster.leader();
    declared.prepare_rollout(5, 3, "1ms").exits(1).says(["3 voters would lose their quorum"]);
    assert_eq!(declared.count_members(), 5);

    declared.start_missing();
    declared.prepare_rollout(5, 3, "50s").exits(0);
    declared.cluster.servers.truncate(3);
    assert_eq!(declared.count_members(), 3);
}

#[test]
fn the_root_password_follows_its_file() {
    let secrets = raftwright_testkit::e2e::TestDir::new();
    let file = secrets.join("password");
    fs::write(&file, "pw\n").expect("written");
    let declared = Declared::start(1, &["--root-password-file", &file.to_string_lossy()]);
    let logs_in = |password: &str| {
        let request = json!({ "name": "root", "password": password }).to_string();
        logins::ask(declared.http[0], "", "auth/authenticate", &request)["token"].is_string()
    };
    wait_until("the first password", || logs_in("pw"));
    fs::write(&file, "new").expect("written");
    wait_until("the second password", || logs_in("new"));
    assert!(!logs_in("pw"));
}
