//! Tests of the continuous backup to a directory. The tests with S3 are in `system/backup.rs`.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use raftwright_testkit::e2e::backup::{status, wait_for_error, wait_for_index};
use raftwright_testkit::e2e::etcd::ask;
use raftwright_testkit::e2e::health::{metric, wait_for_metric};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Ended, append, http, logins, messages_at_the_end, raft, run,
};

use crate::on_disk::{corrupt_value, pairs, put_all};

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

    /// Starts a member, and waits for its first checkpoints.
    fn running() -> Self {
        Self::running_with(&[])
    }

    fn running_with(options: &[&str]) -> Self {
        let mut backed = Self::new(options);
        backed.start();
        backed.back_up("first");
        backed.wait_for_spare();
        backed
    }

    /// Waits until the backup has two checkpoints, after which it adds only log objects.
    fn wait_for_spare(&self) {
        wait_until("both checkpoints are verified", || {
            status(&self.cluster)["verified"]["has_spare"] == true
        });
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

    /// Creates the member's data directory from the directory `copy`.
    fn salvage_copy(&self) -> Ended {
        self.run(&format!("backup salvage copy --data-dir data-{}", self.cluster.port(0)))
    }

    /// Restores the member with these options, starts it, and returns its messages.
    fn messages_after_restore(&mut self, options: &str) -> Vec<String> {
        self.restore(options).exits(0);
        self.start();
        let messages = messages_at_the_end(&self.cluster).into_iter();
        messages.take_while(|message| message != "so-far").collect()
    }

    /// Returns the ID of each backup and its state, as `raft backup ls` lists them.
    fn states(&self) -> Vec<[String; 2]> {
        let listed = self.json("backup ls target");
        let backups = listed["backups"].as_array().expect("a list").iter();
        backups
            .map(|it| ["id", "state"].map(|key| it[key].as_str().expect("text").into()))
            .collect()
    }

    /// Copies a directory within the test directory, without replacing existing files.
    fn copy(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) {
        let [from, to] =
            [from.as_ref(), to.as_ref()].map(|it| self.cluster.test_dir.path().join(it));
        if from.is_dir() {
            fs::create_dir_all(&to).expect("created");
            for entry in fs::read_dir(from).expect("listed").flatten() {
                self.copy(entry.path(), to.join(entry.file_name()));
            }
        } else if !to.exists() {
            fs::copy(from, to).expect("copied");
        }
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

fn flip_a_bit(object: &Path) {
    let mut bytes = fs::read(object).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(object, bytes).expect("written");
}

fn name_of(object: &Path) -> &str {
    object.file_name().and_then(|name| name.to_str()).expect("a name")
}

#[test]
fn a_restore_recovers_keys_history_leases_users_and_messages() {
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
    assert_eq!(ask(backed.http, "auth/user/list", "{}")["users"][0], "alice");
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
    let far_ahead = format!("--to-time {time} --bump-revision 200000000");
    assert_eq!(backed.messages_after_restore(&far_ahead), ["first", "before"]);
    assert_eq!(backed.get(""), "cold");
    assert!(backed.put("new") > 100_000_000, "revisions jump");

    // The new backup supersedes the old one, which still provides the earlier points.
    let new = backed.back_up("restored");
    backed.destroy();
    assert_eq!(backed.states(), [[&*id, "superseded"], [&*new, "current"]]);
    backed.run("backup verify target").exits(0).says([&new]);
    backed.run(&format!("backup verify target --backup-id {id}")).exits(0).says(["superseded"]);
    backed.run(&format!("backup verify target --to-time {time}")).exits(0).says([&id]);
    backed.restore("--to-index 1").exits(1).says([format!("--backup-id {id}")]);
    // The default amount would repeat the revisions of the restored cluster.
    let again = format!("--to-revision {warm}");
    for more in ["", " --salvage", &format!(" --backup-id {id}")] {
        let refused = backed.restore(&format!("{again}{more}")).exits(2);
        refused.says(["would reuse revisions", "--bump-revision 3000000"]);
    }
    backed.messages_after_restore(&format!("{again} --bump-revision 400000000"));
    assert_eq!(backed.get(""), "warm");
}

#[test]
fn a_missing_corrupt_or_swapped_object_is_named() {
    let mut backed = Backed::running();
    let [.., id] = ["good", "lost", "later"].map(|message| backed.back_up(message));
    backed.destroy();
    let [.., other, object, _] = &backed.objects(&id, "log")[..] else { panic!("too few") };
    let name = name_of(object);

    let mut corrupt = fs::read(object).expect("read");
    corrupt[20] ^= 1;
    for bytes in [corrupt, Vec::new(), fs::read(other).expect("read")] {
        fs::write(object, bytes).expect("written");
        backed.run("backup verify target").exits(7).says([name]);
        backed.restore("").exits(7).says([name, "--to-index", "--salvage"]);
    }
    fs::remove_file(object).expect("removed");
    backed.run("backup ls target").exits(7).says(["has no object with the entries"]);
    let rejection = backed.restore("").exits(7).says(["has no object with the entries"]).err;
    assert!(!backed.cluster.servers[0].dir().join("member").exists());
    let offered = rejection.trim_end().rsplit_once("to use it: ").expect("an offer").1;
    assert_eq!(backed.messages_after_restore(offered), ["first", "good"]);
}

#[test]
fn a_cluster_never_modifies_the_backup_of_another_cluster() {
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
    let setting = format!("start-empty:{},{}", ids[1], ids[2]);
    backed.cluster.servers[0].add_arguments(&["--if-backup-exists", &setting]);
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
    let rejection = backed.restore("").exits(2).says(&ids).says(["--backup-id"]);
    assert!(!rejection.err.contains("[1m"), "{rejection:?}");
    backed.run("backup verify target").exits(2).says(["3 current backups", "--backup-id"]);
    for id in &ids[1..3] {
        fs::remove_dir_all(backed.cluster.test_dir.join(format!("target/{id}"))).expect("removed");
    }
    // The cluster that started empty has not taken the place of the first one.
    backed.run("backup verify target").exits(2).says(["2 current backups"]);
    assert_eq!(backed.messages_after_restore(&format!("--backup-id {first}")), ["first"]);
}

/// The data directory is rolled back, as when a virtual machine is reverted to an earlier snapshot.
#[test]
fn a_rolled_back_cluster_starts_a_new_backup() {
    let mut backed = Backed::running();
    backed.cluster.kill_all();
    let dir = backed.cluster.servers[0].dir().to_owned();
    backed.copy(&dir, "copy");
    backed.start();
    let original = backed.back_up("original");
    backed.destroy();
    fs::rename(backed.cluster.test_dir.join("copy"), dir).expect("renamed");

    backed.start();
    assert_ne!(backed.back_up("other"), original);
    backed.destroy();
    backed.restore("").exits(2).says([&original]);
    let messages = backed.messages_after_restore(&format!("--backup-id {original}"));
    assert_eq!(messages, ["first", "original"]);
}

#[test]
fn restarting_on_the_old_directory_makes_its_backup_current_again() {
    let mut backed = Backed::running();
    let original = backed.back_up("original");
    backed.cluster.kill_all();
    let dir = backed.cluster.servers[0].dir().to_owned();
    backed.copy(&dir, "copy");
    backed.destroy();
    backed.messages_after_restore("");
    backed.back_up("restored");
    backed.destroy();
    fs::rename(backed.cluster.test_dir.join("copy"), dir).expect("renamed");

    backed.start();
    let current = [original, "current".into()];
    wait_until("the backup is in use again", || backed.states().contains(&current));
}

#[test]
fn a_recovery_does_not_supersede_a_backup_with_newer_changes() {
    for has_gap in [false, true] {
        let mut backed = Backed::running();
        backed.cluster.kill_all();
        let dir = backed.cluster.servers[0].dir().to_owned();
        backed.copy(&dir, "copy");
        backed.start();
        let complete = backed.back_up("later");
        let earlier_objects = backed.objects(&complete, "log");
        backed.back_up("latest");
        backed.destroy();
        if has_gap {
            earlier_objects.iter().for_each(|it| fs::remove_file(it).expect("removed"));
        }
        fs::rename(backed.cluster.test_dir.join("copy"), &dir).expect("renamed");

        backed.run(&format!("backup recover {} --force-new-cluster --yes", dir.display())).exits(0);
        backed.start();
        backed.back_up("recovered");
        let why = backed.run("why").exits(3).out;
        assert!(
            why.contains("has changes that this cluster lacks") && why.contains(&complete),
            "{why}"
        );
        if has_gap {
            backed.destroy();
            backed.restore("").exits(2).says(["--backup-id"]);
        } else {
            assert!(backed.states().contains(&[complete, "current".into()]));
        }
    }
}

#[test]
fn a_salvage_of_an_older_copy_does_not_supersede_the_backup() {
    let mut backed = Backed::running();
    backed.cluster.servers[0].terminate();
    backed.copy(backed.cluster.servers[0].dir(), "copy");
    backed.start();
    let complete = backed.back_up("later");
    backed.destroy();

    backed.salvage_copy().exits(0);
    backed.start();
    assert_ne!(backed.back_up("salvaged"), complete);
    let states = backed.states();
    assert!(states.contains(&[complete, "current".into()]), "{states:?}");
}

/// The salvaged directory has every log entry of the backup, but only the backup has the lost value.
#[test]
fn a_salvage_that_loses_a_key_does_not_supersede_the_backup() {
    let mut backed = Backed::running_with(&["--snapshot-bytes", "1MiB", "--cache", "64KiB"]);
    let dir = backed.cluster.servers[0].dir().to_owned();
    put_all(backed.http, &pairs(0..200, "a", 20_000), 0);
    let complete = backed.back_up("complete");
    backed.run("backup snapshot").exits(0);
    // A salvage would recover the value from a complete log. A compaction reaches the disk only with
    // the next segment, so keep writing.
    let log_stat = format!("log stat data-{} -o json", backed.cluster.port(0));
    wait_until("the log on disk is compacted", || {
        put_all(backed.http, &pairs(200..250, "b", 20_000), 0);
        let stat = serde_json::from_str::<Value>(&backed.run(&log_stat).out);
        stat.is_ok_and(|it| it["log_start"].as_u64() > Some(0))
    });
    backed.back_up("last");
    backed.cluster.servers[0].terminate();
    corrupt_value(&backed.cluster, 0, "<a90>");
    fs::rename(dir, backed.cluster.test_dir.join("copy")).expect("renamed");

    let losses = backed.salvage_copy().exits(12).out;
    assert!(losses.contains("key/00090"), "{losses}");
    backed.start();
    assert_ne!(backed.back_up("salvaged"), complete);
    let states = backed.states();
    assert!(states.contains(&[complete, "current".into()]), "{states:?}");
}

#[test]
fn an_unmounted_backup_volume_is_reported_until_it_is_mounted_or_the_loss_is_accepted() {
    let mut backed = Backed::running();
    let [target, volume, bare] =
        ["target", "volume", "bare"].map(|name| backed.cluster.test_dir.join(name));
    fs::create_dir(&bare).expect("created");
    let restart = |backed: &mut Backed, swap: Option<(&Path, &Path)>| {
        backed.cluster.kill_all();
        if let Some((hidden, shown)) = swap {
            fs::rename(&target, hidden).expect("renamed");
            fs::rename(shown, &target).expect("renamed");
        }
        backed.start();
        backed.back_up("restarted");
        backed.wait_for_spare();
        status(&backed.cluster)["warning"].as_str().expect("text").contains("not mounted")
    };
    assert!(restart(&mut backed, Some((&volume, &bare))), "after an unmount");
    assert!(restart(&mut backed, None), "after a restart");
    assert!(!restart(&mut backed, Some((&bare, &volume))), "after a mount");
    assert!(restart(&mut backed, Some((&volume, &bare))), "after another unmount");

    let id = backed.back_up("accepted");
    fs::remove_file(target.join(id).join("disappeared")).expect("removed");
    assert!(!restart(&mut backed, None), "after the operator has accepted the loss");
}

/// Each copy writes without seeing the other's objects, as when both upload at the same moment.
#[test]
fn a_restore_does_not_choose_between_two_copies_of_a_cluster() {
    let mut backed = Backed::running();
    backed.cluster.kill_all();
    let dir = backed.cluster.servers[0].dir().to_owned();
    backed.copy(&dir, "copy");
    backed.copy("target", "common");
    backed.start();
    let id = backed.back_up("production");
    backed.destroy();

    let path = |name| backed.cluster.test_dir.join(name);
    for (from, to) in [("target", path("production")), ("common", path("target")), ("copy", dir)] {
        fs::rename(path(from), to).expect("renamed");
    }
    backed.start();
    assert_eq!(backed.back_up("staging"), id);
    backed.destroy();
    backed.copy("production", "target");

    for command in ["ls", "verify"] {
        backed.run(&format!("backup {command} target")).exits(7).says(["two copies"]);
    }
    backed.restore("--salvage").exits(7).says(["two copies"]);
    let rejection = backed.restore("").exits(7).says(["two copies"]).err;
    let offered = rejection.trim_end().rsplit_once("to use it: ").expect("an offer").1;
    assert_eq!(backed.messages_after_restore(offered), ["first"]);
}

#[test]
fn a_restore_ignores_garbage_and_survives_a_corrupt_newest_checkpoint() {
    let mut backed = Backed::running();
    let id = backed.back_up("last");
    backed.destroy();
    let folder = backed.cluster.test_dir.join(format!("target/{id}"));
    let log = backed.objects(&id, "log").pop().expect("an object");
    let (without_tag, _) = name_of(&log).split_once('.').expect("a writer");
    for name in ["checkpoints/4000000000", &format!("log/{without_tag}.00000000")] {
        fs::write(folder.join(name), "garbage").expect("written");
    }
    let chunks = backed.objects(&id, "chunks");
    for chunk in chunks.iter().filter(|chunk| name_of(chunk).starts_with("0000000002-")) {
        flip_a_bit(chunk);
    }
    backed.run("backup verify target").exits(7).says(["can still be restored", "0000000002-"]);

    flip_a_bit(&folder.join("checkpoints/0000000002"));
    backed.restore("--keep-revisions").exits(2).says(["newest checkpoint is unreadable"]);
    assert_eq!(backed.messages_after_restore(""), ["first", "last"]);
}

#[test]
fn a_salvage_skips_lost_entries_and_names_them() {
    let mut backed = Backed::running();
    // The connections of etcd's API share a session, which is registered in the lost object.
    ask(backed.http, "kv/put", r#"{"key":"lost"}"#);
    let revision = backed.put("lost");
    let id = backed.back_up("lost");
    let lost_objects = backed.objects(&id, "log");
    ask(backed.http, "kv/put", r#"{"key":"kept"}"#);
    backed.back_up("kept");
    backed.destroy();
    for object in lost_objects {
        flip_a_bit(&object);
    }

    let salvage = backed.restore("--salvage").exits(12);
    let lost = format!("(revisions 2 to about {revision})");
    assert!(salvage.out.starts_with("any-key") && salvage.out.contains(&lost), "{salvage:?}");
    backed.start();
    assert_eq!(ask(backed.http, "kv/range", r#"{"key":"kept"}"#)["count"], "1");
    backed.run("get beer").exits(3);
    assert!(backed.put("new") > 100_000_000, "revisions jump");
}

#[test]
fn a_salvage_lists_the_keys_lost_with_a_chunk_that_is_unreadable_in_all_checkpoints() {
    // Write the value before the backup starts, so that only the checkpoints contain it.
    let mut cluster = Cluster::new(1);
    let http = cluster.add_http_addresses()[0];
    let mut backed = Backed { cluster, http };
    backed.start();
    let hash = |number: u64| format!("{:x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    backed.put(&String::from_iter((0..4000).map(hash)));
    backed.cluster.kill_all();
    let target = backed.cluster.test_dir.join("target");
    backed.cluster.servers[0].add_arguments(&["--backup", target.to_str().expect("text")]);
    backed.start();
    backed.wait_for_spare();
    backed.run("put wine red").exits(0);
    let id = backed.back_up("last");
    backed.destroy();

    let mut chunks = backed.objects(&id, "chunks");
    chunks.sort_by_key(|chunk| chunk.metadata().expect("a file").len());
    let [.., one, other] = &chunks[..] else { panic!("too few") };
    fs::remove_file(one).expect("removed");
    flip_a_bit(other);
    backed.restore("").exits(7).says([name_of(one), name_of(other), "--salvage"]);
    let salvage = backed.restore("--salvage -o plain").exits(12);
    assert!(salvage.out.starts_with("lost\tbeer\nsalvaged"), "{salvage:?}");
    backed.start();
    backed.run("get beer").exits(3);
    assert_eq!(backed.run("get wine").exits(0).out, "red\n");
}

#[test]
fn verification_fails_for_an_empty_or_outdated_backup() {
    let mut backed = Backed::new(&[]);
    backed.start();
    backed.wait_for_spare();
    backed.run("backup verify target").exits(3).says(["no keys", "--allow-empty"]);
    backed.run("backup verify target --allow-empty").exits(0);

    backed.back_up("first");
    backed.copy("target", "stale");
    backed.back_up("second");
    wait_until("all is verified", || status(&backed.cluster)["age_ms"] == 0);
    backed.run("backup verify target --max-age 1h").exits(0);
    backed.run("backup verify target --max-age 1ms").exits(3).says(["idle", "--endpoints"]);
    let compare = format!("--max-age 1ms --endpoints {}", backed.cluster.list);
    backed.run(&format!("backup verify target {compare}")).exits(0);
    backed.run(&format!("backup verify stale {compare}")).exits(7).says(["has verified entry"]);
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
fn a_mistyped_s3_url_is_not_treated_as_a_directory() {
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
    backed.back_up("second");
    let log = backed.objects(&id, "log");
    // The two newest checkpoints always remain, and only a change leads to another one.
    wait_until("the old objects have expired", || {
        backed.back_up("more");
        !first.exists() && log.iter().all(|object| !object.exists())
    });
    assert_eq!(status(&backed.cluster)["error"], "");
    backed.destroy();
    assert!(backed.json("backup verify target")["hash"].is_object());
    backed.messages_after_restore("");
    assert_eq!(backed.get(""), "cold");
}
