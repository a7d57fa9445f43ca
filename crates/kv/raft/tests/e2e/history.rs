//! Tests of `raft history` and `raft revert`.

use std::fs;
use std::io::{Read, Write};
use std::process::Stdio;

use serde_json::{Value, json};

use raftwright_testkit::e2e::backup::wait_for_index;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::logins::{add_root_and_alice, ask, log_in};
use raftwright_testkit::e2e::{Cluster, Ended, append, raft, run};

/// A cluster whose members serve etcd's API and back up to `target` in the test directory.
pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    pub(crate) http: Vec<u16>,
}

impl Site {
    pub(crate) fn start(size: usize) -> Self {
        Self::with(size, &[])
    }

    pub(crate) fn with(size: usize, arguments: &[&str]) -> Self {
        let mut cluster = Cluster::new(size);
        let http = cluster.add_http_addresses();
        let target = cluster.test_dir.join("target");
        for server in &mut cluster.servers {
            server.add_arguments(&["--backup", target.to_str().expect("text")]);
            server.add_arguments(arguments);
        }
        cluster.start_all();
        cluster.wait_until_all_know_a_leader();
        Self { cluster, http }
    }

    /// Returns the command for a line whose arguments contain no spaces.
    pub(crate) fn command(&self, line: &str) -> std::process::Command {
        let mut command = raft(line.split_whitespace());
        command.current_dir(self.cluster.test_dir.path()).env("TMPDIR", ".");
        command.env("RAFT_ENDPOINTS", &self.cluster.list).env("RAFT_TIMEOUT", "60s");
        command
    }

    pub(crate) fn run(&self, line: &str) -> Ended {
        run(&self.cluster.test_dir, self.command(line))
    }

    pub(crate) fn json(&self, line: &str, code: i32) -> Value {
        serde_json::from_str(&self.run(&format!("{line} -o json")).exits(code).out).expect("JSON")
    }

    /// Sends a request to the first member without a login, and returns the revision.
    pub(crate) fn write(&self, path: &str, request: &Value) -> u64 {
        let response = ask(self.http[0], "", path, &request.to_string());
        let revision = response["header"]["revision"].as_str().and_then(|it| it.parse().ok());
        revision.unwrap_or_else(|| panic!("{response}"))
    }

    pub(crate) fn put(&self, key: &str, value: &str) -> u64 {
        self.write("kv/put", &json!({ "key": key, "value": value }))
    }

    pub(crate) fn delete_all(&self) -> u64 {
        self.write("kv/deleterange", &json!({ "key": "b/", "range_end": "b0" }))
    }

    /// Compacts all changes so far, and returns the revision.
    pub(crate) fn compact(&self) -> u64 {
        let revision = self.put("other", "1");
        self.write("kv/compaction", &json!({ "revision": revision, "physical": true }))
    }

    /// Returns these fields of each change of the keys under `b/`, newest first.
    pub(crate) fn history(&self, options: &str, fields: &[&str]) -> Vec<String> {
        let history = self.json(&format!("history b/ --prefix {options}"), 0);
        let row = |change: &Value| {
            Vec::from_iter(fields.iter().map(|it| change[it].as_str().unwrap_or("-"))).join(" ")
        };
        history["changes"].as_array().expect("changes").iter().map(row).collect()
    }

    /// Returns the keys under `b/` with their values, separated by spaces.
    pub(crate) fn contents(&self) -> String {
        let out = self.run("get b/ --prefix -o plain").out;
        Vec::from_iter(out.lines().flat_map(|line| line.split('\t').take(2))).join(" ")
    }

    /// Saves the first member's state as the file `saved`.
    pub(crate) fn save(&self) {
        let port = self.cluster.port(0);
        self.run(&format!("backup snapshot --endpoints :{port}")).exits(0);
        self.run(&format!("backup save data-{port} saved")).exits(0);
    }

    /// Waits until the backup has all changes so far.
    pub(crate) fn back_up(&self) {
        let index = append(&self.cluster.test_dir, "mark", self.cluster.port(0)).index();
        wait_for_index(&self.cluster, index);
    }
}

const WHO: [&str; 5] = ["change", "key", "cause", "user", "address"];

#[test]
fn the_authors_are_replicated_and_survive_restarts_and_a_restore() {
    let mut site = Site::start(3);
    let (leader, follower) = (site.cluster.leader(), site.cluster.follower());
    add_root_and_alice(site.http[leader]);
    let absent = 3 - leader - follower;
    site.cluster.servers[absent].kill();
    let port = site.http[follower];
    let [root, alice] = ["root", "alice"].map(|name| log_in(port, name));
    for (token, path, request) in [
        (&alice, "kv/put", r#"{"key":"b/a","value":"1"}"#),
        (&root, "kv/deleterange", r#"{"key":"b/a"}"#),
        (&alice, "lease/grant", r#"{"ID":7,"TTL":600}"#),
        (&alice, "kv/put", r#"{"key":"b/lock","lease":7}"#),
        (&root, "lease/revoke", r#"{"ID":7}"#),
    ] {
        assert_eq!(ask(port, token, path, request)["error"], Value::Null, "{path}");
    }
    let expected = [
        "delete b/lock lease_revoked root 127.0.0.1",
        "create b/lock write alice 127.0.0.1",
        "delete b/a write root 127.0.0.1",
        "create b/a write alice 127.0.0.1",
    ];
    assert_eq!(site.history("", &WHO), expected);
    let times = site.history("", &["time"]);

    site.cluster.servers[absent].start(&site.cluster.test_dir);
    site.back_up();
    for stop in [
        |it: &mut Cluster| it.kill_all(),
        |it: &mut Cluster| it.servers.iter_mut().for_each(|it| _ = it.terminate()),
    ] {
        stop(&mut site.cluster);
        site.cluster.start_all();
        site.cluster.wait_until_all_know_a_leader();
        assert_eq!(site.history("", &WHO), expected);
        site.run("verify").exits(0);
    }
    assert_eq!(site.history("", &["time"]), times);
    site.save();
    for source in ["target", "saved"] {
        assert_eq!(site.history(&format!("--from {source}"), &WHO), expected, "{source}");
    }
}

#[test]
fn the_history_names_an_expired_lease_and_shows_differences() {
    let site = Site::start(1);
    site.put("b/config", "a\nb\n");
    site.put("b/config", "a\nc\n");
    let shown = site.run("history b/config --diff -n 1").exits(0).out;
    assert!(shown.contains("update b/config\n    a\n  - b\n  + c\n"), "{shown}");

    // On a slow machine, a lease can expire before the key is attached to it.
    wait_until("a key with a lease", || {
        let lease = &ask(site.http[0], "", "lease/grant", r#"{"TTL":2}"#)["ID"];
        ask(site.http[0], "", "kv/put", &json!({ "key": "b/lock", "lease": lease }).to_string())["error"].is_null()
    });
    wait_until("the lease expires", || {
        site.history("-n 1", &WHO) == ["delete b/lock lease_expired - -"]
    });
    site.run("history nothing").exits(3).says(["no changes found"]);
}

#[test]
fn only_an_administrator_learns_the_authors_in_the_console() {
    let site = Site::start(1);
    let port = site.http[0];
    let revision = site.put("b/a", "1");
    site.delete_all();
    site.put("secret", "1");
    add_root_and_alice(port);
    let history = |name, key| {
        let request = json!({ "key": key, "revisions": [revision] });
        ask(port, &log_in(port, name), "console/history", &request.to_string())
    };
    let (of_root, of_alice) = (history("root", "b/a"), history("alice", "b/a"));
    assert!(
        of_root["rows"][0]["who"].as_str().is_some_and(|it| it.ends_with("127.0.0.1")),
        "{of_root}"
    );
    assert_eq!(of_alice["rows"].as_array().map(Vec::len), Some(2), "{of_alice}");
    assert!(!of_alice.to_string().contains("127.0.0.1"), "{of_alice}");
    assert_eq!(history("alice", "secret")["error"], "etcdserver: permission denied");
}

#[test]
fn a_revert_restores_a_revision_or_a_time_and_can_be_undone() {
    let site = Site::start(1);
    site.put("b/changed", "1");
    let good = site.put("b/deleted", "1");
    let time = site.history("-n 1", &["time"]).remove(0);
    wait_until("a later millisecond", || {
        site.put("b/changed", "2");
        site.history("-n 1", &["time"])[0] != time
    });
    site.write("kv/deleterange", &json!({ "key": "b/deleted" }));
    site.put("other", "1");
    let bad = site.put("b/new", "1");
    let (before, after) = ("b/changed 1 b/deleted 1", "b/changed 2 b/new 1");

    let revert = format!("revert b/ --prefix --to-revision {good}");
    site.run(&revert).exits(2).says(["create 1, update 1, delete 1", "not atomic", "--yes"]);
    site.run(&format!("{revert} --dry-run")).exits(0);
    site.run("revert b/ --prefix --yes").exits(2).says(["--to-revision"]);
    site.run("revert b/ --prefix --yes --to-time 2001-01-01T00:00:00Z").exits(3);
    assert_eq!(site.contents(), after);

    assert_eq!(site.json(&format!("{revert} --yes"), 0)["revision"], bad + 1);
    assert_eq!(site.contents(), before);
    assert!(site.run(&format!("{revert} --yes")).exits(0).out.contains("nothing to change"));
    site.run("get other").exits(0);

    site.run(&format!("revert b/ --prefix --to-revision {bad} --yes")).exits(0);
    assert_eq!(site.contents(), after);
    site.run(&format!("revert b/ --prefix --to-time {time} --only-missing --yes")).exits(0);
    assert_eq!(site.contents(), "b/changed 2 b/deleted 1 b/new 1");
}

#[test]
fn a_revert_leaves_keys_with_a_lease_alone_unless_asked() {
    let site = Site::start(1);
    let put_leased = |id: u64, key: &str| {
        site.write("lease/grant", &json!({ "ID": id, "TTL": 600 }));
        site.write("kv/put", &json!({ "key": key, "value": "1", "lease": id }))
    };
    site.put("b/config", "good");
    put_leased(7, "b/released");
    let good = put_leased(8, "b/revoked");
    site.delete_all();
    site.write("lease/revoke", &json!({ "ID": 8 }));
    put_leased(9, "b/held");

    let revert = format!("revert b/ --prefix --to-revision {good}");
    let last_index = || ask(site.http[0], "", "maintenance/status", "{}")["raftIndex"].clone();
    // The backup writes a few entries of its own.
    wait_until("a plan writes nothing", || {
        let before = last_index();
        assert_eq!(site.json(&format!("{revert} --with-leases --dry-run"), 0)["created"], 3);
        last_index() == before
    });

    let result = site.json(&format!("{revert} --yes"), 3);
    assert_eq!(
        (&result["skipped"], &result["keys"][1]["reason"]),
        (&json!(3), &json!("it has or had a lease"))
    );
    assert_eq!(site.contents(), "b/config good b/held 1");

    let shown = site.run(&format!("{revert} --with-leases --yes")).exits(0).out;
    assert!(shown.contains("b/revoked: without its lease"), "{shown}");
    site.write("lease/revoke", &json!({ "ID": 7 }));
    assert_eq!(site.contents(), "b/config good b/revoked 1");
}

#[test]
fn a_revert_never_overwrites_a_concurrent_write() {
    let site = Site::start(1);
    // The difference does not fit into a pipe, so the command waits for this test between reading
    // and writing.
    site.put("b/a", &"line\n".repeat(100_000));
    let good = site.put("b/b", "old");
    site.delete_all();
    let mut command =
        site.command(&format!("revert b/ --prefix --to-revision {good} --diff --yes"));
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("started");
    let mut out = child.stdout.take().expect("a pipe");
    out.read_exact(&mut [0]).expect("the plan begins");

    site.put("b/a", "concurrent");
    let mut text = String::new();
    out.read_to_string(&mut text).expect("the rest");
    assert_eq!(child.wait().expect("ended").code(), Some(3));
    assert!(text.contains("b/a: it was changed in the meantime"));
    assert_eq!(site.contents(), "b/a concurrent b/b old");
}

#[test]
fn a_revert_reads_a_backup_if_the_history_is_not_kept() {
    let site = Site::with(1, &["--undo", "off"]);
    site.back_up();
    let mut good = 0;
    for batch in 0..3 {
        let put = |n| json!({ "request_put": { "key": format!("b/{batch}/{n}"), "value": "1" } });
        good = site.write("kv/txn", &json!({ "success": Vec::from_iter((0..100).map(put)) }));
    }
    let contents = site.contents();
    site.save();
    site.delete_all();
    site.back_up();

    for source in ["target", "saved"] {
        site.delete_all();
        site.compact();
        let revert = format!("revert b/ --prefix --to-revision {good} --yes");
        site.run(&revert).says(["compacted", "--from"]);
        assert_eq!(site.contents(), "");
        assert_eq!(site.json(&format!("{revert} --from {source}"), 0)["created"], 300, "{source}");
        assert_eq!(site.contents(), contents);
    }

    site.back_up();
    // One replay finds the changes across all compactions, whichever checkpoints the backup has.
    assert_eq!(site.history("--from target", &["change"]).len(), 1500);
    let deletion = format!("--from target --revision {}", good + 1);
    assert_eq!(site.history(&deletion, &["change"]), ["delete"; 300]);

    // A backup of another cluster would delete the wrong keys.
    let other = Site::start(1);
    other.put("b/own", "1");
    let path = site.cluster.test_dir.join("saved");
    other
        .run(&format!("revert b/ --prefix --yes --from {}", path.display()))
        .exits(2)
        .says(["ANOTHER CLUSTER", "--other-cluster"]);
    assert!(
        !site.run("revert b/ --prefix --from target --dry-run").exits(0).err.contains("ANOTHER")
    );

    let mut junk = fs::File::create(site.cluster.test_dir.join("junk")).expect("created");
    junk.write_all(b"not a snapshot").expect("written");
    assert_ne!(site.run("revert b/ --prefix --from junk --yes").code, Some(0));
    assert_eq!(site.contents(), contents);
}

#[test]
fn a_revert_refuses_a_backup_that_ends_before_the_time() {
    let mut site = Site::start(1);
    site.put("b/a", "1");
    site.back_up();
    site.save();
    site.cluster.kill_all();
    fs::rename(site.cluster.test_dir.join("target"), site.cluster.test_dir.join("old"))
        .expect("moved");
    site.cluster.start_all();
    site.cluster.wait_until_all_know_a_leader();
    site.put("b/b", "1");
    let time = site.history("-n 1", &["time"]).remove(0);
    for source in ["old", "saved"] {
        site.run(&format!("revert b/ --prefix --from {source} --to-time {time} --yes"))
            .exits(3)
            .says(["ends too early"]);
    }
    assert_eq!(site.contents(), "b/a 1 b/b 1");
}
