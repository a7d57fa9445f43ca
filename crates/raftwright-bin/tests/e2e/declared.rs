//! Tests of a cluster whose members and root password are declared, as in the Helm chart.

use std::fs;

use serde_json::json;

use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Ended, Server, address_list, append, free_ports, health, logins, messages_at_the_end,
    raft, run,
};

/// Servers with `--cluster-state auto`, and their HTTP ports.
struct Declared {
    cluster: Cluster,
    http: Vec<u16>,
}

impl Declared {
    fn start(size: usize, more: &[&str]) -> Self {
        let mut cluster = Cluster::new(size);
        let http = cluster.add_http_addresses();
        for server in &mut cluster.servers {
            server.add_arguments(&["--cluster-state", "auto"]);
            server.add_arguments(more);
        }
        let mut declared = Self { cluster, http };
        declared.start_missing();
        declared
    }

    /// Starts the stopped servers, and waits until all are ready for a rollout.
    fn start_missing(&mut self) {
        self.cluster.start_all();
        for (server, port) in self.cluster.servers.iter().zip(&self.http) {
            server.process().wait_err("the console is ");
            wait_until("readiness", || health::get(*port, "/readyz?rollout").0 == 200);
        }
    }

    /// Adds servers that list all servers as their cluster.
    fn grow_by_two(&mut self) {
        let [first, second, first_http, second_http] = free_ports();
        let list = address_list(&[self.cluster.running(), vec![first, second]].concat());
        for (port, http) in [(first, first_http), (second, second_http)] {
            let mut server = Server::new(&self.cluster.test_dir, &list, port);
            server.add_arguments(&["--cluster-state", "auto", "--http", &format!(":{http}")]);
            self.cluster.servers.push(server);
            self.http.push(http);
        }
        self.start_missing();
    }

    fn prepare_rollout(&self, size: usize, wait: &str) -> Ended {
        let wanted = address_list(&Vec::from_iter((0..size).map(|at| self.cluster.port(at))));
        let all = address_list(&self.cluster.running());
        let args = ["member", "prepare-rollout", &wanted, "--endpoints", &all, "--wait", wait];
        run(&self.cluster.test_dir, raft(args))
    }

    fn count_members(&self) -> usize {
        let args = ["member", "list", "-o", "plain", "--endpoints"];
        let mut command = raft(args);
        command.arg(address_list(&self.cluster.running()));
        run(&self.cluster.test_dir, command).exits(0).out.lines().count()
    }
}

#[test]
fn new_and_wiped_servers_join_by_themselves() {
    let mut declared = Declared::start(1, &[]);
    append(&declared.cluster.test_dir, "precious", declared.cluster.port(0));
    declared.grow_by_two();
    assert_eq!(declared.count_members(), 3);

    let cluster = &mut declared.cluster;
    let old_id = cluster.id_of(cluster.port(2));
    cluster.servers[2].kill();
    fs::remove_dir_all(cluster.servers[2].dir()).expect("removed");
    declared.start_missing();
    assert_ne!(declared.cluster.id_of(declared.cluster.port(2)), old_id);
    assert_eq!(declared.count_members(), 3);
    assert_eq!(messages_at_the_end(&declared.cluster)[0], "precious");
}

#[test]
fn a_wiped_majority_neither_creates_a_cluster_nor_replaces_members() {
    let Declared { mut cluster, http } = Declared::start(3, &[]);
    cluster.kill_all();
    for server in &cluster.servers[1..] {
        fs::remove_dir_all(server.dir()).expect("removed");
    }
    cluster.start_all();
    for (server, port) in cluster.servers.iter().zip(http).skip(1) {
        server.process().wait_err("not a member yet: no other server has a leader");
        assert_eq!(health::get(port, "/readyz").0, 503);
    }
}

#[test]
fn a_new_cluster_is_forced_only_if_no_other_server_has_data() {
    let mut declared = Declared::start(3, &[]);
    append(&declared.cluster.test_dir, "precious", declared.cluster.port(0));
    let survivor = declared.cluster.leader();
    let cluster = &mut declared.cluster;
    cluster.kill_all();
    cluster.servers[survivor].add_arguments(&["--force-new-cluster"]);
    cluster.servers[(survivor + 1) % 3].start(&cluster.test_dir);
    cluster.servers[survivor].start(&cluster.test_dir).wait_err("also has data");

    cluster.kill_all();
    for other in [1, 2].map(|step| (survivor + step) % 3) {
        fs::remove_dir_all(cluster.servers[other].dir()).expect("removed");
    }
    declared.start_missing();
    assert_eq!(messages_at_the_end(&declared.cluster)[0], "precious");
}

#[test]
fn a_minority_of_the_declared_servers_is_not_ready() {
    let Declared { mut cluster, http } = Declared::start(1, &[]);
    cluster.kill_all();
    let (port, dir) = (cluster.port(0), cluster.servers[0].dir().to_owned());
    let [second, third] = free_ports();
    let mut server = Server::with_dir(&address_list(&[port, second, third]), port, &dir);
    server.add_arguments(&["--cluster-state", "auto", "--http", &format!(":{}", http[0])]);
    server.start(&cluster.test_dir).wait_err("the console is ");
    wait_until("readiness", || health::get(http[0], "/readyz").0 == 200);
    assert_eq!(health::get(http[0], "/readyz?rollout").0, 503);
}

#[test]
fn members_are_removed_only_if_the_rest_survives_a_rollout() {
    let mut declared = Declared::start(3, &[]);
    declared.grow_by_two();
    declared.cluster.servers[0].kill();
    declared.cluster.leader();
    declared.prepare_rollout(3, "1ms").exits(1).says(["3 voters would lose their quorum"]);
    assert_eq!(declared.count_members(), 5);

    declared.start_missing();
    declared.prepare_rollout(3, "50s").exits(0);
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
