//! Tests of the continuous backup to a directory. The tests with S3 are in `system/backup.rs`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use raftwright_testkit::e2e::backup::{status, wait_for_error, wait_for_index};
use raftwright_testkit::e2e::etcd::ask;
use raftwright_testkit::e2e::health::{metric, wait_for_metric};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Ended, append, http, logins, messages_at_the_end, raft, run,
};

/// A single-member cluster that backs up to `target` in the test directory.
struct Backed {
    cluster: Cluster,
    http: u16,
}

impl Backed {
    fn new(options: &[&str]) -> Self {
        let mut cluster = Cluster::new(1);
        let http = cluster.add_http_addresses()[0];
        let target = cluster.test_dir.join("target");
        cluster.servers[0].add_arguments(&["--backup", target.to_str().expect("text")]);
        cluster.servers[0].add_arguments(options);
        Self { cluster, http }
    }

    /// Starts a member, and waits for its first checkpoint.
    fn running() -> Self {
        let mut backed = Self::new(&[]);
        backed.start();
        backed.back_up("first");
        backed
    }

    fn start(&mut self) {
        self.cluster.start_with_console(0);
        self.cluster.leader();
    }

    /// Runs a command line whose arguments contain no spaces.
    fn run(&self, line: &str) -> Ended {
        let mut command = raft(line.split_whitespace());
        command.current_dir(self.cluster.test_dir.path()).env("TMPDIR", ".");
        command.env("RAFT_ENDPOINTS", &self.cluster.list).env("RAFT_TIMEOUT", "60s");
        run(&self.cluster.test_dir, command)
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} -o json")).exits(0).out).expect("JSON")
    }

    /// Appends a message, and waits until it can be restored from the backup. Returns the backup
    /// ID.
    fn back_up(&self, message: &str) -> String {
        let index = append(&self.cluster.test_dir, message, self.cluster.port(0)).index();
        wait_for_index(&self.cluster, index)
    }

    /// Writes the key `beer`, and returns the revision.
    fn put(&self, value: &str) -> u64 {
        self.json(&format!("put beer {value}"))["revision"].as_u64().expect("a revision")
    }

    fn get(&self, options: &str) -> String {
        self.run(&format!("get beer {options}")).exits(0).out.trim_end().into()
    }

    /// Kills the member, and removes its data.
    fn destroy(&mut self) {
        self.cluster.kill_all();
        fs::remove_dir_all(self.cluster.servers[0].dir()).expect("removed");
    }

    fn restore(&self, options: &str) -> Ended {
        let port = self.cluster.port(0);
        self.run(&format!(
            "backup restore target --data-dir data-{port} --listen :{port} {options}"
        ))
    }

    /// Restores the member with these options, starts it, and returns its messages.
    fn messages_after_restore(&mut self, options: &str) -> Vec<String> {
        self.restore(options).exits(0);
        self.start();
        let messages = messages_at_the_end(&self.cluster).into_iter();
        messages.take_while(|message| message != "so-far").collect()
    }

    /// Returns the sorted paths of a backup's objects of one kind.
    fn objects(&self, id: &str, kind: &str) -> Vec<PathBuf> {
        let folder = self.cluster.test_dir.join(format!("target/{id}/{kind}"));
        let files = fs::read_dir(folder).into_iter().flatten().flatten();
        let mut objects: Vec<PathBuf> = files.map(|file| file.path()).collect();
        objects.sort();
        objects
    }

    /// Returns the names and the bytes of all objects of a backup.
    fn contents(&self, id: &str) -> Vec<(PathBuf, Vec<u8>)> {
        let objects = ["checkpoints", "chunks", "log"].map(|kind| self.objects(id, kind)).concat();
        objects.into_iter().map(|path| (path.clone(), fs::read(path).expect("read"))).collect()
    }
}

#[test]
fn keys_history_leases_users_and_messages_come_back() {
    let mut backed = Backed::running();
    let warm = backed.put("warm");
    let lease = ask(backed.http, "lease/grant", r#"{"ID":7,"TTL":600}"#);
    assert_eq!(lease["ID"], "7");
    ask(backed.http, "kv/put", r#"{"key":"lock","lease":7}"#);
    logins::ask(backed.http, "", "auth/user/add", r#"{"name":"alice","password":"pw"}"#);
    backed.put("cold");
    // A member uploads its last entries during a graceful shutdown.
    append(&backed.cluster.test_dir, "last", backed.cluster.port(0));
    assert_eq!(backed.cluster.servers[0].terminate().code(), Some(0));
    backed.destroy();

    backed.run("backup verify target").exits(0);
    assert_eq!(backed.messages_after_restore("--keep-revisions"), ["first", "last"]);
    assert_eq!([backed.get(""), backed.get(&format!("--rev {warm}"))], ["cold", "warm"]);
    assert_eq!(ask(backed.http, "lease/timetolive", r#"{"ID":7}"#)["grantedTTL"], "600");
    assert_eq!(ask(backed.http, "kv/range", r#"{"key":"lock"}"#)["kvs"][0]["lease"], "7");
    assert!(backed.run("auth user list").exits(0).out.contains("alice"));
}

#[test]
fn a_restore_goes_back_to_a_time_or_a_revision() {
    let mut backed = Backed::running();
    let warm = backed.put("warm");
    backed.put("cold");
    let id = backed.back_up("before");
    let listed = backed.json("backup ls target");
    let time = listed["backups"][0]["ranges"][0]["to"]["time"].as_str().expect("a time");
    backed.run("del beer").exits(0);
    backed.back_up("after");
    backed.destroy();

    backed.restore("--to-time 2001-01-01T00:00:00Z").exits(1).says(["raft backup ls"]);
    backed.restore("--to-time 2999-01-01T00:00:00Z").exits(2).says(["in the future"]);
    backed.restore("--to-revision 1000").exits(1).says(["ends before", "--to-index"]);
    backed.restore(&format!("--to-time {time} --keep-revisions")).exits(2);
    assert_eq!(backed.messages_after_restore(&format!("--to-time {time}")), ["first", "before"]);
    assert_eq!(backed.get(""), "cold");
    assert!(backed.put("new") > 1_000_000_000, "revisions jump");

    backed.destroy();
    backed.messages_after_restore(&format!("--backup-id {id} --to-revision {warm}"));
    assert_eq!(backed.get(""), "warm");
}

#[test]
fn a_missing_damaged_or_swapped_object_is_named() {
    let mut backed = Backed::running();
    let [.., id] = ["good", "lost", "later"].map(|message| backed.back_up(message));
    backed.destroy();
    let [.., other, object, _] = &backed.objects(&id, "log")[..] else { panic!("too few") };
    let name = object.file_name().and_then(|name| name.to_str()).expect("a name");

    let mut damaged = fs::read(object).expect("read");
    damaged[20] ^= 1;
    for bytes in [damaged, Vec::new(), fs::read(other).expect("read")] {
        fs::write(object, bytes).expect("written");
        backed.run("backup verify target").exits(7).says([name]);
        backed.restore("").exits(7).says([name, "--to-index"]);
    }
    fs::remove_file(object).expect("removed");
    backed.run("backup ls target").exits(7).says(["has no object with the entries"]);
    let refusal = backed.restore("").exits(7).says(["has no object with the entries"]).err;
    assert!(!backed.cluster.servers[0].dir().join("member").exists());
    let offered = refusal.trim_end().rsplit_once("to use it: ").expect("an offer").1;
    assert_eq!(backed.messages_after_restore(offered), ["first", "good"]);
}

#[test]
fn no_other_cluster_touches_a_backup() {
    let mut backed = Backed::new(&["--backup-retention", "1s"]);
    backed.start();
    let first = backed.back_up("first");
    backed.destroy();
    let contents = backed.contents(&first);

    // Restore twice with the same token, so that both clusters get the same cluster ID.
    let mut ids = vec![first.clone()];
    for _ in 0..2 {
        let list = &backed.cluster.list;
        backed.restore(&format!("--backup-id {first} --cluster {list} --token same")).exits(0);
        backed.start();
        ids.push(backed.back_up("restored"));
        backed.destroy();
    }
    backed.start();
    ids.push(backed.back_up("empty"));
    backed.cluster.kill_all();
    let port = backed.cluster.port(0);
    backed.run(&format!("backup recover data-{port} --force-new-cluster --yes")).exits(0);
    backed.start();
    ids.push(backed.back_up("recovered"));
    backed.destroy();

    assert_eq!(backed.contents(&first), contents);
    assert_eq!(backed.json("backup ls target")["backups"].as_array().map(Vec::len), Some(5));
    let refusal = backed.restore("").exits(2).says(&ids).says(["--backup-id"]);
    assert!(!refusal.err.contains("[1m"), "{refusal:?}");
    backed.run("backup verify target").exits(0).says(ids.last());
    // If the newest backup is unusable, verification must not fall back to an older one.
    backed.objects(&ids[4], "chunks").iter().for_each(|it| fs::remove_file(it).expect("removed"));
    backed.run("backup verify target").exits(2).says(["no checkpoint", "--backup-id"]);
    assert_eq!(backed.messages_after_restore(&format!("--backup-id {first}")), ["first"]);
}

/// The data directory is rolled back, as when a virtual machine is reverted to an earlier snapshot.
#[test]
fn a_cluster_that_was_put_back_begins_another_backup() {
    let mut backed = Backed::running();
    backed.cluster.kill_all();
    let (dir, copy) =
        (backed.cluster.servers[0].dir().to_owned(), backed.cluster.test_dir.join("copy"));
    assert!(Command::new("cp").arg("-a").args([&dir, &copy]).status().expect("runs").success());
    backed.start();
    let original = backed.back_up("original");
    backed.destroy();
    fs::rename(copy, dir).expect("renamed");

    backed.start();
    assert_ne!(backed.back_up("other"), original);
    backed.destroy();
    let messages = backed.messages_after_restore(&format!("--backup-id {original}"));
    assert_eq!(messages, ["first", "original"]);
}

#[test]
fn an_encrypted_backup_needs_its_key() {
    let mut backed = Backed::new(&[]);
    backed.run("backup keygen key").exits(0);
    backed.run("backup keygen key").exits(1);
    backed.run("backup keygen other").exits(0);
    let key = backed.cluster.test_dir.join("key");
    backed.cluster.servers[0].add_arguments(&["--backup-key", key.to_str().expect("text")]);
    backed.start();
    backed.back_up("first");
    let id = backed.back_up("secret");
    backed.destroy();

    assert!(backed.contents(&id).iter().all(|(_, bytes)| bytes.starts_with(b"raftaes1")));
    backed.restore("").exits(6).says(["is encrypted", "--backup-key"]);
    backed.restore("--backup-key other").exits(6).says(["another key"]);
    backed.run("backup ls target").exits(6);
    assert_eq!(backed.messages_after_restore("--backup-key key"), ["first", "secret"]);
}

#[test]
fn a_mistyped_url_is_no_directory() {
    let backed = Backed::new(&[]);
    let server = format!("server --listen :{} --data-dir data --backup", backed.cluster.port(0));
    for target in ["s3:/bucket", "s3:bucket", "S3://bucket", "gs://bucket", "s3://"] {
        backed.run(&format!("{server} {target}")).exits(2).says(["s3://BUCKET/PREFIX"]);
    }
}

#[test]
fn a_failing_target_is_reported_and_delays_no_write() {
    let mut backed = Backed::running();
    let (target, away) =
        (backed.cluster.test_dir.join("target"), backed.cluster.test_dir.join("away"));
    fs::rename(&target, &away).expect("renamed");
    fs::write(&target, "no folder").expect("written");
    append(&backed.cluster.test_dir, "meanwhile", backed.cluster.port(0));

    wait_for_error(&backed.cluster, "Not a directory");
    for command in ["status", "why"] {
        let ended = backed.run(command).exits(3);
        assert!(ended.out.contains("backup failing"), "{ended:?}");
    }
    assert_eq!(metric(backed.http, "raft_backup_failing"), 1);
    assert_eq!(http::get(backed.http, "/readyz").status, 200);

    // The backup target becomes available again, but its objects are gone.
    fs::remove_file(&target).expect("removed");
    wait_for_metric(backed.http, "raft_backup_failing", |value| value == 0);
    backed.back_up("later");
    backed.destroy();
    assert_eq!(backed.messages_after_restore(""), ["first", "meanwhile", "later"]);
}

#[test]
fn retention_removes_old_points_and_keeps_the_newest() {
    let mut backed = Backed::new(&["--backup-retention", "1s"]);
    backed.start();
    let id = backed.back_up("first");
    let first = backed.objects(&id, "checkpoints").remove(0);
    backed.put("cold");
    wait_until("only a newer checkpoint is left", || {
        !first.exists() && backed.objects(&id, "log").is_empty()
    });
    assert_eq!(status(&backed.cluster)["error"], "");
    backed.destroy();
    assert!(backed.json("backup verify target")["hash"].is_object());
    backed.messages_after_restore("");
    assert_eq!(backed.get(""), "cold");
}
