//! Tests of members whose backup settings differ, by mistake or during a rolling change.

use std::fs;

use serde_json::Value;

use raftwright_testkit::e2e::backup::status;
use raftwright_testkit::e2e::etcd::ask;
use raftwright_testkit::e2e::health::metric;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{Cluster, Ended, append, http, raft, run};

/// A cluster whose servers run in the test directory, which contains the keys `old.key` and
/// `new.key`.
struct Members {
    cluster: Cluster,
    http: Vec<u16>,
}

impl Members {
    /// Starts one member for each list of options, and waits for the first verified point.
    fn start(options: &[&str]) -> Self {
        let mut cluster = Cluster::new(options.len());
        let http = cluster.add_http_addresses();
        let mut members = Self { cluster, http };
        for key in ["old.key", "new.key"] {
            members.run(&format!("backup keygen {key}")).exits(0);
        }
        options.iter().enumerate().for_each(|(at, options)| members.restart(at, options));
        members.back_up("first");
        members
    }

    fn restart(&mut self, at: usize, options: &str) {
        let Cluster { servers, test_dir, .. } = &mut self.cluster;
        if servers[at].is_running() {
            servers[at].terminate();
        }
        let mut command = servers[at].command();
        command.args(options.split_whitespace()).current_dir(test_dir.path());
        servers[at].start_as(command, test_dir).wait_err("listening at");
    }

    fn run(&self, line: &str) -> Ended {
        let mut command = raft(line.split_whitespace());
        command.current_dir(self.cluster.test_dir.path()).env("TMPDIR", ".");
        command.env("RAFT_ENDPOINTS", &self.cluster.list).env("RAFT_TIMEOUT", "60s");
        run(&self.cluster.test_dir, command)
    }

    /// Appends a message, waits until the verified point includes it, and returns the backup's status.
    fn back_up(&self, message: &str) -> Value {
        let leader = self.cluster.port(self.cluster.leader());
        let index = append(&self.cluster.test_dir, message, leader).index();
        let mut backup = Value::Null;
        wait_until(&format!("entry {index} is verified"), || {
            backup = status(&self.cluster);
            backup["verified"]["index"].as_u64() >= Some(index)
        });
        backup
    }

    fn make_leader(&self, at: usize) {
        let line = format!("member move-leader {}", self.cluster.servers[at].address());
        wait_until("leadership moves", || self.run(&line).code == Some(0));
    }

    fn wait_for_finding(&self, text: &str) {
        wait_until(text, || self.run("why").out.contains(text));
    }

    /// Returns the number of backups in a target.
    fn backups_in(&self, target: &str) -> usize {
        let folders = fs::read_dir(self.cluster.test_dir.join(target)).into_iter().flatten();
        folders.flatten().filter(|folder| folder.path().join("checkpoints").exists()).count()
    }
}

const ENCRYPTED: &str = "--backup shop --backup-key old.key";

#[test]
fn a_leader_with_another_target_writes_the_backup_of_the_cluster() {
    let members = Members::start(&["--backup shop", "--backup shop", "--backup local"]);
    members.wait_for_finding("/local instead of ");
    assert_eq!(http::get(members.http[2], "/readyz").status, 200);

    members.make_leader(2);
    members.back_up("later");
    assert_eq!(metric(members.http[2], "raft_backup_failing"), 0);
    assert_eq!([members.backups_in("shop"), members.backups_in("local")], [1, 0]);
    members.run("backup verify shop").exits(0);
}

#[test]
fn a_leader_without_the_key_uploads_nothing_and_hands_over() {
    let mut members = Members::start(&[ENCRYPTED; 3]);
    members.restart(2, "--backup shop");
    members.wait_for_finding("the backup is encrypted, but it has no backup key");

    members.make_leader(2);
    members.cluster.servers[2].process().wait_err("cannot write the backup, so it transfers");
    assert_eq!(members.back_up("later")["config"]["key"].as_str().map(str::is_empty), Some(false));
    assert_eq!(members.backups_in("shop"), 1);
    assert_ne!(members.run("backup verify shop").code, Some(0));
}

#[test]
fn a_rolling_restart_changes_the_target_and_the_key() {
    let mut members = Members::start(&[ENCRYPTED; 3]);
    for options in ["--backup moved --backup-key old.key", "--backup moved --backup-key new.key"] {
        let before = status(&members.cluster);
        (0..2).for_each(|at| members.restart(at, options));
        let during = members.back_up("during");
        assert_eq!((&during["id"], &during["config"]), (&before["id"], &before["config"]));

        members.restart(2, options);
        wait_until("the change takes effect", || {
            let config = &status(&members.cluster)["config"];
            config.is_object() && *config != before["config"]
        });
        assert_ne!(members.back_up("after")["id"], before["id"]);
    }
    assert_eq!([members.backups_in("shop"), members.backups_in("moved")], [1, 2]);
    members.run("backup verify moved --backup-key new.key").exits(0);
}

#[test]
fn backup_encryption_is_disabled_only_by_an_explicit_setting() {
    let mut members = Members::start(&[ENCRYPTED]);
    let verified = metric(members.http[0], "raft_backup_verified_index");
    members.restart(0, "--backup shop");
    members.wait_for_finding("--backup-key none on all voters");
    assert_eq!(metric(members.http[0], "raft_backup_failing"), 1);
    assert!(metric(members.http[0], "raft_backup_verified_index") >= verified);
    assert_eq!(members.backups_in("shop"), 1);

    members.restart(0, "--backup shop --backup-key none");
    assert_eq!(members.back_up("plain")["config"]["key"], "");
}

#[test]
fn a_cluster_without_a_key_uploads_nothing_to_a_target_with_an_encrypted_backup() {
    let mut members = Members::start(&[ENCRYPTED]);
    let id = status(&members.cluster)["id"].as_str().expect("an ID").to_owned();
    members.cluster.kill_all();
    fs::remove_dir_all(members.cluster.servers[0].dir()).expect("removed");
    members.restart(0, &format!("--backup shop --if-backup-exists start-empty:{id}"));
    members.wait_for_finding("in the same target is encrypted");
    assert_eq!(members.backups_in("shop"), 1);

    // The chunks show the same if the manifests are gone.
    let manifests = members.cluster.test_dir.join(format!("shop/{id}/checkpoints"));
    fs::remove_dir_all(manifests).expect("removed");
    members.restart(0, "--backup shop");
    members.wait_for_finding("in the same target is encrypted");

    members.restart(0, "--backup shop --backup-key none");
    assert_eq!(members.back_up("plain")["config"]["key"], "");
}

#[test]
fn the_backup_lists_the_current_members() {
    let members = Members::start(&["--backup shop"; 2]);
    wait_until("it has a spare", || status(&members.cluster)["verified"]["has_spare"] == true);
    let removed = members.cluster.servers[1 - members.cluster.leader()].address();
    members.run(&format!("member remove {removed}")).exits(0);
    wait_until("the member is gone", || {
        !members.run("backup ls shop").exits(0).out.contains(&removed)
    });
}

#[test]
fn lease_expiries_need_a_backup_but_keep_alives_do_not() {
    let members = Members::start(&["--backup shop"]);
    let port = members.http[0];
    ask(port, "lease/grant", r#"{"ID":7,"TTL":600}"#);
    let granted = members.back_up("granted")["verified"]["revision"].as_u64().expect("a revision");
    for _ in 0..3 {
        assert_eq!(ask(port, "lease/keepalive", r#"{"ID":7}"#)["result"]["TTL"], "600");
        assert_eq!(status(&members.cluster)["age_ms"], 0);
    }

    ask(port, "lease/grant", r#"{"ID":8,"TTL":3}"#);
    let put = ask(port, "kv/put", r#"{"key":"lock","lease":8}"#);
    // On an overloaded machine, the lease can expire before it has a key.
    let expired = granted + if put["error"].is_null() { 2 } else { 0 };
    wait_until("the expiry is verified", || {
        metric(port, "raft_backup_verified_revision") >= expired
    });
}
