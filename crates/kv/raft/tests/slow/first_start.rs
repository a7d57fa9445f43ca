//! Tests what a new cluster does if its backup target contains a backup, or cannot be read.

use std::fs;

use raftwright_testkit::e2e::backup::wait_for_index;
use raftwright_testkit::e2e::health::get;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Ended, append, logins, messages_at_the_end, raft, run, shell,
};

/// A cluster that writes an encrypted backup to `target` in the test directory.
struct Backed {
    cluster: Cluster,
    http: Vec<u16>,
}

impl Backed {
    fn new(size: usize) -> Self {
        let mut cluster = Cluster::new(size);
        let http = cluster.add_http_addresses();
        let mut keygen = raft(["backup", "keygen"]);
        keygen.arg(cluster.test_dir.join("the key"));
        run(&cluster.test_dir, keygen).exits(0);
        Self { cluster, http }
    }

    fn start(&mut self, at: usize, if_backup_exists: &str) {
        let Cluster { servers, test_dir, .. } = &mut self.cluster;
        let mut command = servers[at].command();
        command.env("RAFT_BACKUP", test_dir.join("target"));
        command.env("RAFT_BACKUP_KEY", test_dir.join("the key"));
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

    fn run_in_shell(&self, arguments: &str) -> Ended {
        run(&self.cluster.test_dir, shell(&format!("\"$RAFT\" {arguments}")))
    }

    /// Returns the arguments of the restore command that a waiting server has logged.
    fn suggested_restore(&self, at: usize) -> String {
        let line = self.wait_log(at, "raft backup restore ");
        line[line.find("backup restore ").expect("a command")..].into()
    }

    /// Starts the servers without data, and follows their advice. Returns the token that they chose.
    fn restore_as_suggested(&mut self) -> Option<String> {
        self.start_all("wait");
        let commands = Vec::from_iter((0..self.http.len()).map(|at| self.suggested_restore(at)));
        // The directory of a running server is locked.
        self.run_in_shell(&commands[0]).exits(9);
        self.cluster.kill_all();
        for command in &commands {
            self.run_in_shell(command).exits(0);
            self.run_in_shell(command).exits(10).says(["not empty"]);
        }
        self.start_all("wait");
        commands[0].split(' ').skip_while(|word| *word != "--token").nth(1).map(str::to_owned)
    }

    fn messages(&self) -> Vec<String> {
        self.cluster.wait_until_all_know_a_leader();
        let messages = messages_at_the_end(&self.cluster).into_iter();
        messages.take_while(|message| message != "so-far").collect()
    }
}

#[test]
fn a_server_with_an_empty_volume_and_an_existing_backup_waits_for_the_operator() {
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
    backed.start(0, &advice);
    assert!(backed.wait_log(0, "several backups").contains(&second));
    let command = backed.suggested_restore(0).replace("-id ID", &format!("-id {second}"));
    backed.cluster.kill_all();
    backed.run_in_shell(&command).exits(0);
    backed.start(0, &advice);
    assert_eq!(backed.messages(), ["new"]);
}

#[test]
fn a_start_without_the_volume_does_not_fork_the_cluster() {
    let mut backed = Backed::new(1);
    backed.start(0, "wait");
    let id = backed.back_up("before");
    backed.cluster.kill_all();
    let dir = backed.cluster.servers[0].dir().to_owned();
    let volume = backed.cluster.test_dir.join("volume");
    fs::rename(&dir, &volume).expect("moved");

    let mut command = backed.cluster.servers[0].command();
    command.env("RAFT_IF_BACKUP_EXISTS", "restore");
    run(&backed.cluster.test_dir, command).exits(2).says(["raft backup restore"]);
    assert!(!dir.exists());
    backed.start(0, "wait");
    let line = backed.wait_log(0, "check that its volume is mounted");
    let advice = ["is mounted", "still running", "start-empty:", "raft backup restore"];
    assert!(advice.map(|text| line.find(text).expect(text)).is_sorted(), "{line}");

    backed.lose_volumes();
    fs::rename(volume, dir).expect("moved");
    backed.start(0, "wait");
    assert_eq!(backed.back_up("after"), id);
    assert_eq!(backed.messages(), ["before", "after"]);
}

#[test]
fn a_new_cluster_waits_for_a_target_that_cannot_be_read() {
    let mut backed = Backed::new(1);
    let target = backed.cluster.test_dir.join("target");
    // A link to itself cannot be listed, even by root.
    std::os::unix::fs::symlink("target", &target).expect("a link");
    backed.start(0, "wait");
    backed.wait_log(0, "not creating a cluster");
    fs::remove_file(target).expect("removed");
    backed.back_up("first");
}

#[test]
fn the_logged_commands_restore_the_members_after_each_loss_of_all_volumes() {
    let mut backed = Backed::new(3);
    backed.start_all("wait");
    backed.cluster.wait_until_all_know_a_leader();
    backed.run("put beer cold").exits(0);
    logins::require_logins(backed.http[0], "app/");
    backed.back_up("first");

    backed.lose_volumes();
    let token = backed.restore_as_suggested();
    backed.back_up("second");

    backed.lose_volumes();
    assert_ne!(backed.restore_as_suggested(), token);
    assert_eq!(backed.messages(), ["first", "second"]);
    let (http, get_beer) = (backed.http[2], r#"{"key":"beer"}"#);
    assert!(logins::ask(http, "", "kv/range", get_beer)["error"].is_string());
    let found = logins::ask(http, &logins::log_in(http, "root"), "kv/range", get_beer);
    assert_eq!(found["kvs"][0]["value"], "Y29sZA==", "`cold` in Base64");
    let revision = found["header"]["revision"].as_str().and_then(|it| it.parse().ok());
    assert!(revision >= Some(200_000_002_u64), "two restores: {found}");

    // A single lost volume is no reason to restore.
    backed.cluster.servers[0].kill();
    fs::remove_dir_all(backed.cluster.servers[0].dir()).expect("removed");
    backed.start(0, "wait");
    backed.wait_log(0, "waiting to be replaced");
}
