//! Tests what a new cluster does if its backup target contains a backup, or cannot be read.

use std::fs;

use raftwright_testkit::e2e::backup::wait_for_index;
use raftwright_testkit::e2e::health::get;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{Cluster, Ended, append, logins, messages_at_the_end, raft, run};

/// A cluster that backs up to `target` in the test directory.
struct Backed {
    cluster: Cluster,
    http: Vec<u16>,
}

impl Backed {
    fn new(size: usize) -> Self {
        let mut cluster = Cluster::new(size);
        let http = cluster.add_http_addresses();
        Self { cluster, http }
    }

    fn start(&mut self, at: usize, if_backup_exists: &str) {
        let Cluster { servers, test_dir, .. } = &mut self.cluster;
        let mut command = servers[at].command();
        command.env("RAFT_BACKUP", test_dir.join("target"));
        command.env("RAFT_IF_BACKUP_EXISTS", if_backup_exists);
        servers[at].start_as(command, test_dir).wait_err("the console is ");
    }

    fn start_all(&mut self, if_backup_exists: &str) {
        (0..self.http.len()).for_each(|at| self.start(at, if_backup_exists));
    }

    /// Appends a message, and waits until it can be restored. Returns the backup ID.
    fn back_up(&self, message: &str) -> String {
        self.cluster.wait_until_all_know_a_leader();
        let port = self.cluster.port(self.cluster.leader());
        wait_for_index(&self.cluster, append(&self.cluster.test_dir, message, port).index())
    }

    fn lose_volumes(&mut self) {
        self.cluster.kill_all();
        self.cluster.servers.iter().for_each(|it| fs::remove_dir_all(it.dir()).expect("removed"));
    }

    fn wait_log(&self, at: usize, text: &str) -> String {
        self.cluster.servers[at].process().wait_err(text)
    }

    fn run(&self, line: &str) -> Ended {
        let mut command = raft(line.split_whitespace());
        command.env("RAFT_ENDPOINTS", &self.cluster.list).env("RAFT_TIMEOUT", "60s");
        run(&self.cluster.test_dir, command)
    }

    fn messages(&self) -> Vec<String> {
        self.cluster.wait_until_all_know_a_leader();
        let messages = messages_at_the_end(&self.cluster).into_iter();
        messages.take_while(|message| message != "so-far").collect()
    }
}

#[test]
fn a_server_that_lost_its_volume_waits_until_it_is_told_what_to_do() {
    let mut backed = Backed::new(1);
    backed.start(0, "wait");
    let first = backed.back_up("old");
    backed.lose_volumes();

    backed.start(0, "wait");
    let advice = format!("start-empty:{first}");
    backed.wait_log(0, &advice);
    wait_until("the server is alive", || get(backed.http[0], "/livez").0 == 200);
    assert_eq!(get(backed.http[0], "/readyz").0, 503);
    assert!(backed.run("why").out.contains(&advice));
    let at_url = backed.run(&format!("why --endpoints http://127.0.0.1:{}", backed.http[0]));
    assert!(at_url.out.contains(&advice) && at_url.err.contains("continue by themselves"));
    backed.cluster.kill_all();

    backed.start(0, &advice);
    let second = backed.back_up("new");
    assert_ne!(first, second);
    backed.lose_volumes();

    // The setting was left in place, and does not cover the new backup.
    for setting in [&*advice, "start-empty", "restore", &format!("restore:{first}")] {
        backed.start(0, setting);
        assert!(backed.wait_log(0, "several backups").contains(&second));
        backed.cluster.kill_all();
    }
    backed.start(0, &format!("restore:{second},{first}"));
    assert_eq!(backed.messages(), ["new"]);
}

#[test]
fn a_new_cluster_waits_for_a_target_that_cannot_be_read() {
    let mut backed = Backed::new(1);
    let target = backed.cluster.test_dir.join("target");
    // A link to itself cannot be listed, even by root.
    std::os::unix::fs::symlink("target", &target).expect("a link");
    backed.start(0, "start-empty");
    backed.wait_log(0, "not creating a cluster");
    fs::remove_file(target).expect("removed");
    backed.back_up("first");
}

#[test]
fn the_members_come_back_after_each_loss_of_all_volumes() {
    let mut backed = Backed::new(3);
    backed.start_all("restore");
    backed.cluster.wait_until_all_know_a_leader();
    backed.run("put beer cold").exits(0);
    logins::require_logins(backed.http[0], "app/");
    backed.back_up("first");

    backed.lose_volumes();
    backed.start_all("restore");
    // One member crashes halfway.
    backed.wait_log(1, "restor");
    backed.cluster.servers[1].kill();
    backed.start(1, "restore");
    backed.back_up("second");

    backed.lose_volumes();
    backed.start_all("restore");
    assert_eq!(backed.messages(), ["first", "second"]);
    let (http, get_beer) = (backed.http[2], r#"{"key":"beer"}"#);
    assert!(logins::ask(http, "", "kv/range", get_beer)["error"].is_string());
    let found = logins::ask(http, &logins::log_in(http, "root"), "kv/range", get_beer);
    assert_eq!(found["kvs"][0]["value"], "Y29sZA==", "`cold` in Base64");
    assert!(found["header"]["revision"].as_str().is_some_and(|it| it.len() > 9), "{found}");

    // A single lost volume is no reason to restore.
    backed.cluster.servers[0].kill();
    fs::remove_dir_all(backed.cluster.servers[0].dir()).expect("removed");
    backed.start(0, "restore");
    backed.wait_log(0, "waiting to be replaced");
}
