//! Tests that this version can read the data directory and the backups of every release.
//!
//! At each release, the `record` script writes these files to a directory in `tests/released/`.
//! The test also runs the script on the current version, to make sure that it keeps working.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use raftwright_testkit::e2e::logins::{ask, log_in};
use raftwright_testkit::e2e::{
    Ended, Server, TestDir, append, binary, clean, free_ports, raft, run,
};
use raftwright_testkit::in_project;
use raftwright_testkit::system::{require, search_path};

/// Defines a module with a test for each kind of data of a release.
macro_rules! release {
    ($module:ident, $version:literal) => {
        mod $module {
            #[test]
            fn data_directory() {
                super::continue_in_data_directory(&super::released($version));
            }

            #[test]
            fn saved_snapshot() {
                super::restore(&super::released($version), "backup.snap");
            }

            #[test]
            fn continuous_backup() {
                super::restore(&super::released($version), "continuous");
            }
        }
    };
}

release!(v0_5_0, "0.5.0");
release!(v0_6_0, "0.6.0");
release!(v0_7_0, "0.7.0");

#[test]
fn the_data_that_this_version_records_is_read() {
    require(&["curl"]);
    let test_dir = TestDir::new();
    let (mut record, own) = (clean(released("record")), test_dir.join("own"));
    record.arg(binary()).arg(&own).args(free_ports::<2>().map(|port| port.to_string()));
    record.env("PATH", search_path());
    run(&test_dir, record).exits(0);
    continue_in_data_directory(&own);
    restore(&own, "backup.snap");
    restore(&own, "continuous");
}

fn released(name: &str) -> PathBuf {
    in_project("crates/kv/raft/tests/released").join(name)
}

/// Copies a data directory, and restores the file modes that git does not preserve.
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

/// A server that runs on the data of a release.
struct Started<'a> {
    test_dir: &'a TestDir,
    server: Server,
    http: u16,
}

impl<'a> Started<'a> {
    fn new(test_dir: &'a TestDir, [port, http]: [u16; 2], dir: &Path) -> Self {
        // The member keeps the address with which it was recorded, but listens at a free port.
        let identity = fs::read_to_string(dir.join("member/NODE")).expect("a text file");
        let address = identity.lines().find_map(|line| line.strip_prefix("address "));
        let (_, recorded) = address.and_then(|it| it.rsplit_once(':')).expect("an address");
        let recorded = recorded.parse().expect("a port");
        let mut server = Server::with_dir(&format!(":{recorded}"), recorded, dir);
        server.port = port;
        server.add_arguments(&["--bind", &server.address()]);
        // Disable automatic history compaction, which would discard the recorded history as it
        // ages.
        server.add_arguments(&["--http", &format!(":{http}"), "--history", "manual"]);
        server.start(test_dir).wait_err("this server is the leader");
        Self { test_dir, server, http }
    }

    fn run(&self, line: &str) -> Ended {
        let line = format!("{line} --endpoints {}", self.server.address());
        run(self.test_dir, raft(line.split(' ')))
    }

    /// Checks everything that `record` wrote. The script writes the same data twice, under the
    /// names `early` and `late`.
    fn has_everything(&self) {
        self.has_half("early", 1, 2);
        self.has_half("late", 2, 7);
        self.run("get early/changed --rev 1").exits(3).says(["compacted"]);
        append(self.test_dir, "print", self.server.port);
        self.server.wait_shown("Logs [early message late message print]");
        assert_eq!(self.run("put beer cold").exits(0).out, "put at revision 12\n");
        // A compaction does not wait for `finish-upgrade`.
        let compacted =
            ask(self.http, &log_in(self.http, "root"), "kv/compaction", r#"{"revision": 12}"#);
        assert_eq!(compacted["header"]["revision"], "12", "{compacted}");
        self.run("member finish-upgrade").exits(0);
        self.run("verify").exits(0);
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

        // The user has a password, and a role that may read only the keys under its own name.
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

fn continue_in_data_directory(release: &Path) {
    let test_dir = TestDir::new();
    let dir = test_dir.join("data");
    copy(&release.join("data"), &dir);
    run(&test_dir, raft([Path::new("log"), Path::new("verify"), &dir])).exits(0);
    let started = Started::new(&test_dir, free_ports(), &dir);
    started.has_everything();
    // The snapshot contains the session of the first message, including the session's owner.
    started.run("log result 2/1").exits(5).says(["session 2 belongs to another client"]);
}

fn restore(release: &Path, source: &str) {
    let test_dir = TestDir::new();
    let (dir, key, ports) = (test_dir.join("data"), test_dir.join("key"), free_ports());
    copy(&release.join("backup.key"), &key);
    let mut restore = raft(["backup", "restore", "--keep-revisions", "--listen"]);
    restore.arg(format!(":{}", ports[0])).arg("--data-dir").arg(&dir);
    restore.arg("--backup-key").arg(key).arg(release.join(source));
    let notes = run(&test_dir, restore).exits(0).err;
    assert!(!notes.contains("mismatch"), "{notes}");
    assert_eq!(notes.contains("finishes the upgrade"), !release.ends_with("own"), "{notes}");
    Started::new(&test_dir, ports, &dir).has_everything();
}
