//! Today's program reads the data directory and the backups of each release. They are in
//! `tests/released/`, where the script `record` has written them. No test writes them.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use raftwright_testkit::e2e::logins::{ask, log_in};
use raftwright_testkit::e2e::{Ended, Server, TestDir, append, free_ports, raft, run};
use raftwright_testkit::in_project;

/// Returns the folder of each release.
fn releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(in_project("crates/raftwright-bin/tests/released"));
    let paths = entries.expect("a folder").map(|entry| entry.expect("an entry").path());
    let folders: Vec<_> = paths.filter(|path| path.is_dir()).collect();
    let has = |version: &str| folders.iter().any(|folder| folder.ends_with(version));
    assert!(has("0.3.0") && has("0.4.0"), "{folders:?}");
    folders
}

/// Copies a data directory, and gives it the modes that git does not keep.
fn copy(from: &Path, to: &Path) {
    if from.is_dir() {
        DirBuilder::new().mode(0o700).create(to).expect("a new folder");
        for entry in fs::read_dir(from).expect("a folder") {
            let name = entry.expect("an entry").file_name();
            copy(&from.join(&name), &to.join(&name));
        }
    } else {
        fs::copy(from, to).expect("copied");
        fs::set_permissions(to, fs::Permissions::from_mode(0o600)).expect("a mode");
    }
}

/// A server on the data of a release.
struct Started<'a> {
    test_dir: &'a TestDir,
    server: Server,
    http: u16,
}

impl<'a> Started<'a> {
    fn new(test_dir: &'a TestDir, [port, http]: [u16; 2], dir: &Path, more: &[&str]) -> Self {
        let mut server = Server::with_dir(&format!(":{port}"), port, dir);
        // The dates in the data get older, and the history must stay.
        server.add_arguments(&["--http", &format!(":{http}"), "--history", "manual"]);
        server.add_arguments(more);
        server.start(test_dir).wait_err("this server leads");
        Self { test_dir, server, http }
    }

    fn run(&self, line: &str) -> Ended {
        let line = format!("{line} --endpoints {}", self.server.address());
        run(self.test_dir, raft(line.split(' ')))
    }

    /// Checks all that `record` has written. Its first half is early, and its second half late.
    fn has_everything(&self) {
        self.has_half("early", 1, 2);
        self.has_half("late", 2, 7);
        self.run("get early/changed --rev 1").exits(3).says(["compacted"]);
        append(self.test_dir, "print", self.server.port);
        self.server.wait_shown("Logs [early message late message print]");
        assert_eq!(self.run("put beer cold").exits(0).out, "put at revision 12\n");
    }

    fn has_half(&self, name: &str, lease: u64, first_revision: u64) {
        let get = |key: &str, revision: u64| {
            self.run(&format!("get {name}/{key} --rev {}", first_revision + revision))
        };
        assert_eq!(get("changed", 0).exits(0).out, "first\n");
        assert_eq!(get("deleted", 2).exits(0).out, "gone\n");
        get("deleted", 3).exits(3);
        let newest = self.run(&format!("get {name}/changed -o json")).exits(0).out;
        let newest: Value = serde_json::from_str(&newest).expect("JSON");
        let record = &newest["records"][0];
        assert_eq!(
            json!([record["value"], record["create_revision"], record["version"]]),
            json!(["second", first_revision, 2])
        );

        // The user has a password, and a role that may read only its own half.
        let token = log_in(self.http, name);
        let range = |token: &str, key: &str| {
            ask(self.http, token, "kv/range", &json!({ "key": key }).to_string())
        };
        let leased = format!("{name}/leased");
        assert_eq!(range(&token, &leased)["kvs"][0]["lease"], lease.to_string());
        assert_eq!(range(&token, "other")["code"], 7, "permission denied");
        assert_eq!(range("", &leased)["code"], 3, "a login is required");
        let time = ask(self.http, &token, "lease/timetolive", &json!({ "ID": lease }).to_string());
        assert_eq!(time["grantedTTL"], "1000000");
        let audit = self.run("auth audit").exits(0).out;
        assert!(audit.contains(&format!("set the password of user {name}")), "{audit}");
    }
}

#[test]
fn a_server_continues_in_the_data_directory_of_each_release() {
    for release in releases() {
        let test_dir = TestDir::new();
        let dir = test_dir.join("data");
        copy(&release.join("data"), &dir);
        run(&test_dir, raft([Path::new("log"), Path::new("verify"), &dir])).exits(0);
        let started = Started::new(&test_dir, free_ports(), &dir, &["--moved"]);
        started.has_everything();
        // The session of the first message is in the snapshot, with its owner.
        started.run("log result 2/1").exits(5).says(["session 2 belongs to another client"]);
    }
}

#[test]
fn a_directory_of_the_first_release_keeps_its_layout_until_the_upgrade_is_finished() {
    let test_dir = TestDir::new();
    let (dir, ports) = (test_dir.join("data"), free_ports());
    copy(&in_project("crates/raftwright-bin/tests/released/0.3.0/data"), &dir);
    let names = || {
        let names = fs::read_dir(&dir).expect("a folder").map(|entry| entry.expect("an entry"));
        Vec::from_iter(names.map(|entry| entry.file_name().to_string_lossy().into_owned()))
    };
    Started::new(&test_dir, ports, &dir, &["--moved"]).run("member list").exits(0);
    let started = Started::new(&test_dir, ports, &dir, &[]);
    assert!(!names().iter().any(|name| name.starts_with("member")), "{:?}", names());
    started.run("member finish-upgrade").exits(0);
    drop(started);
    Started::new(&test_dir, ports, &dir, &[]).has_everything();
    assert_eq!(names(), ["member"]);
    assert!(dir.join("member/snap/db").exists());
}

#[test]
fn the_backup_of_each_release_is_restored() {
    for release in releases() {
        let test_dir = TestDir::new();
        let (dir, ports) = (test_dir.join("data"), free_ports());
        let mut restore = raft(["backup", "restore", "--keep-revisions", "--listen"]);
        restore.arg(format!(":{}", ports[0])).arg("--data-dir").arg(&dir);
        restore.arg(release.join("backup.snap"));
        run(&test_dir, restore).exits(0);
        Started::new(&test_dir, ports, &dir, &[]).has_everything();
    }
}

#[test]
fn the_continuous_backup_of_each_release_is_restored() {
    // The first release had none.
    for release in releases().iter().filter(|release| !release.ends_with("0.3.0")) {
        let test_dir = TestDir::new();
        let (dir, key, ports) = (test_dir.join("data"), test_dir.join("key"), free_ports());
        copy(&release.join("backup.key"), &key);
        let mut restore = raft(["backup", "restore", "--keep-revisions", "--listen"]);
        restore.arg(format!(":{}", ports[0])).arg("--data-dir").arg(&dir);
        restore.arg("--backup-key").arg(key).arg(release.join("continuous"));
        run(&test_dir, restore).exits(0);
        Started::new(&test_dir, ports, &dir, &[]).has_everything();
    }
}
