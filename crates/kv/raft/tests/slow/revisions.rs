//! Tests of what clients see after `raft backup restore` and `raft backup recover`. Revisions must
//! never go backward.

use std::fs;
use std::io::{BufRead, Read};

use raftwright::client::{Client, ClientOptions};
use raftwright_protocol::{Consistency, fill};
use raftwright_store::{Command, Query, Txn};
use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::{ask, open};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Ended, Process, TIMEOUT, address_list, raft, rejected, run,
};

/// A cluster with a backup that lacks its last writes.
struct Disaster {
    cluster: Cluster,
    http: Vec<u16>,
    /// The revision of the backup.
    saved: u64,
    /// The last revision that a client has seen.
    seen: u64,
}

impl Disaster {
    fn new(members: usize) -> Self {
        let mut cluster = Cluster::new(members);
        let http = cluster.add_http_addresses();
        cluster.start_all();
        cluster.leader();
        let mut disaster = Self { cluster, http, saved: 0, seen: 0 };
        disaster.saved = disaster.put("saved");
        // A linearizable read ensures that this member has applied the write.
        disaster.ask("get config").exits(0);
        disaster.ask("backup snapshot").exits(0);
        disaster.run(&format!("backup save {} backup", disaster.dir(0))).exits(0);
        for _ in 0..3 {
            disaster.seen = disaster.put("lost");
        }
        disaster
    }

    fn dir(&self, member: usize) -> String {
        format!("data-{}", self.cluster.port(member))
    }

    /// Runs a command line whose arguments contain no spaces.
    fn run(&self, line: &str) -> Ended {
        let mut command = raft(line.split_whitespace());
        command.current_dir(self.cluster.test_dir.path());
        run(&self.cluster.test_dir, command)
    }

    /// Sends a command to the first member.
    fn ask(&self, line: &str) -> Ended {
        self.run(&format!("{line} --endpoints :{} --timeout 60s", self.cluster.port(0)))
    }

    /// Writes the key `config`, and returns the revision.
    fn put(&self, value: &str) -> u64 {
        let out = self.ask(&format!("put config {value} -o json")).exits(0).out;
        serde_json::from_str::<Value>(&out).expect("JSON")["revision"].as_u64().expect("a revision")
    }

    /// Replaces the data directory of a stopped member with the backup.
    fn restore(&self, member: usize, options: &str) -> Ended {
        fs::remove_dir_all(self.cluster.servers[member].dir()).expect("removed");
        let (dir, port) = (self.dir(member), self.cluster.port(member));
        self.run(&format!("backup restore backup --data-dir {dir} --listen :{port} {options}"))
            .exits(0)
    }

    fn restart_from_backup(&mut self, options: &str) -> Ended {
        self.cluster.kill_all();
        let ended = self.restore(0, options);
        self.cluster.start_all();
        self.cluster.leader();
        ended
    }

    /// Returns the restore options for a cluster that uses all of the old addresses.
    fn all_members(&self) -> String {
        let ports: Vec<u16> =
            (0..self.http.len()).map(|member| self.cluster.port(member)).collect();
        format!("--cluster {} --token new", address_list(&ports))
    }

    fn start(&mut self, member: usize) -> &Process {
        let server = &mut self.cluster.servers[member];
        server.start(&self.cluster.test_dir).wait_err("listening at");
        server.process()
    }

    /// Returns the revision from the header of an etcd API response.
    fn revision(&self, member: usize) -> u64 {
        let response = ask(self.http[member], "kv/range", r#"{"key":"config"}"#);
        number(&response["header"]["revision"])
    }

    /// Starts a watch through etcd's API, and returns the first response after the `created`
    /// response.
    fn watch(&self, start: u64) -> Value {
        let request = json!({ "create_request": { "key": "config", "start_revision": start } });
        let lines = open(self.http[0], "watch", &request.to_string()).lines();
        let mut responses =
            lines.map(|line| line.expect("a line")).filter(|line| line.starts_with('{'));
        let response: Value =
            serde_json::from_str(&responses.nth(1).expect("a response")).expect("JSON");
        response["result"].clone()
    }
}

/// Parses an integer from etcd's JSON API, which encodes it as a string.
fn number(value: &Value) -> u64 {
    value
        .as_str()
        .and_then(|text| text.parse().ok())
        .unwrap_or_else(|| panic!("no number: {value}"))
}

#[test]
fn a_restore_cancels_watchers_and_bumps_the_revision() {
    let mut disaster = Disaster::new(1);
    let endpoint = disaster.cluster.servers[0].address();
    let from = disaster.seen.to_string();
    let watch = raft(["watch", "config", "--from", &from, "--endpoints", &endpoint]);
    let watch = Process::spawn(watch, "watch", &disaster.cluster.test_dir.record("watch"));
    watch.wait("the last change", |seen| (!seen.out.is_empty()).then_some(()));
    disaster.restart_from_backup("").says(["revision 2 is increased to 1", "compacted"]);
    watch.wait_err("the cluster was restored");
    assert_eq!(watch.wait_end().code(), Some(3));

    let bumped = disaster.revision(0);
    assert!((100_000_000..172_000_000).contains(&(bumped - disaster.saved)), "{bumped}");
    for start in [disaster.saved, disaster.seen, disaster.seen + 1, bumped - 1] {
        assert_eq!(number(&disaster.watch(start)["compact_revision"]), bumped, "from {start}");
    }
    disaster.ask(&format!("get config --rev {}", disaster.seen)).exits(3);
    assert_eq!(disaster.ask(&format!("get config --rev {bumped}")).exits(0).out, "saved\n");
    assert_eq!(disaster.put("new"), bumped + 1);
    for start in [bumped, bumped + 1] {
        assert_eq!(number(&disaster.watch(start)["events"][0]["kv"]["mod_revision"]), bumped + 1);
    }

    // A restart keeps the revision. A second restore of the same file continues above the first.
    disaster.ask("backup snapshot").exits(0);
    disaster.cluster.kill_all();
    disaster.cluster.start_all();
    assert_eq!(disaster.put("newer"), bumped + 2);
    disaster.restart_from_backup("");
    assert!(disaster.revision(0) > bumped + 2);
    disaster.restart_from_backup("--bump-revision 10");
    assert_eq!(disaster.revision(0), disaster.saved + 10);
}

#[test]
fn no_server_starts_after_a_failed_restore_until_it_is_repeated_or_abandoned() {
    let mut disaster = Disaster::new(1);
    disaster.cluster.kill_all();
    let backup = fs::read(disaster.cluster.test_dir.join("backup")).expect("a file");
    fs::write(disaster.cluster.test_dir.join("cut"), &backup[..backup.len() / 2]).expect("written");
    let (dir, port) = (disaster.dir(0), disaster.cluster.port(0));
    let restore = |source| format!("backup restore {source} --data-dir {dir} --listen :{port}");
    let mark = disaster.cluster.servers[0].dir().join("RESTORING");
    for (source, is_repeated) in [("cut", true), ("missing", false), ("backup --to-index x", true)]
    {
        fs::remove_dir_all(disaster.cluster.servers[0].dir()).expect("removed");
        let failed =
            disaster.run(&restore(source)).says(["to abandon the restore, delete", "RESTORING"]);
        assert_ne!(failed.code, Some(0));
        rejected(&disaster.cluster.test_dir, &mut disaster.cluster.servers[0]).says(["RESTORING"]);
        if is_repeated {
            disaster.run(&restore("backup")).exits(0);
        } else {
            fs::remove_file(&mark).expect("removed");
        }
        disaster.cluster.start_all();
        assert_eq!(disaster.put("new") > disaster.saved, is_repeated);
        assert!(!mark.exists());
        disaster.cluster.kill_all();
    }
}

#[test]
fn a_server_that_was_waiting_during_a_restore_creates_no_empty_cluster() {
    let mut cluster = Cluster::new(2);
    cluster.servers[0].start(&cluster.test_dir).wait_err("listening at");
    let mut restore = raft(["backup", "restore", "missing", "--listen", ":1", "--data-dir"]);
    restore.arg(cluster.servers[0].dir());
    run(&cluster.test_dir, restore).says(["RESTORING"]);
    cluster.servers[1].start(&cluster.test_dir);
    cluster.servers[0].process().wait_err("has not finished");
    assert_eq!(cluster.servers[0].process().wait_end().code(), Some(10));
}

#[test]
fn a_restored_member_serves_nothing_before_the_first_leader() {
    let mut disaster = Disaster::new(3);
    disaster.cluster.kill_all();
    (0..3).for_each(|member| drop(disaster.restore(member, &disaster.all_members())));
    disaster.start(0);
    let endpoint = disaster.cluster.servers[0].address();
    let local = format!("get config --consistency local --timeout 1s --endpoints {endpoint}");
    disaster.run(&local).exits(4).shows_nothing();
    let early =
        [("kv/range", r#"{"key":"config","serializable":true}"#), ("maintenance/status", "{}")];
    for mut call in early.map(|(path, request)| open(disaster.http[0], path, request)) {
        let mut response = String::new();
        call.read_to_string(&mut response).expect("a response");
        assert!(
            response.starts_with("HTTP/1.1 503") && !response.contains("revision"),
            "{response}"
        );
    }

    disaster.start(1);
    let revision = disaster.put("new");
    assert!(revision > disaster.saved + 100_000_000);
    disaster.start(2);
    disaster
        .run(&format!("get config --endpoints :{} --timeout 60s", disaster.cluster.port(2)))
        .exits(0);
    assert_eq!([0, 1, 2].map(|member| disaster.revision(member)), [revision; 3]);
}

#[test]
fn members_that_differ_in_their_bump_reject_each_other() {
    let mut disaster = Disaster::new(2);
    disaster.cluster.kill_all();
    disaster.restore(0, &disaster.all_members());
    disaster.restore(1, &format!("{} --bump-revision 1000", disaster.all_members()));
    disaster.start(0);
    disaster.start(1).wait_err("two clusters (");
    // The log recommends `raft why`, so that must work at a client URL too.
    let why = format!("why --endpoints http://127.0.0.1:{}", disaster.http[1]);
    wait_until("raft why names the cause", || {
        disaster.run(&why).out.contains("both have a member at")
    });
}

#[test]
fn a_restore_with_keep_revisions_preserves_revisions_and_history() {
    let mut disaster = Disaster::new(1);
    let saved = disaster.saved;
    disaster.restart_from_backup("--keep-revisions").says([format!("revision stays {saved}")]);
    assert_eq!(number(&disaster.watch(saved)["events"][0]["kv"]["mod_revision"]), saved);
    assert_eq!(disaster.put("new"), saved + 1);
}

#[test]
fn recovery_bumps_the_revision_unless_it_is_kept() {
    let mut disaster = Disaster::new(1);
    let recover = |disaster: &mut Disaster, all_options: &[&str]| {
        disaster.cluster.kill_all();
        for options in all_options {
            let line =
                format!("backup recover {} --force-new-cluster --yes {options}", disaster.dir(0));
            disaster.run(&line).exits(0);
        }
        disaster.cluster.start_all();
        disaster.put("new")
    };
    assert_eq!(recover(&mut disaster, &["--keep-revisions"]), disaster.seen + 1);
    // The revision bump from the first recovery still applies, although the second recovery keeps
    // revisions.
    let bumped = recover(&mut disaster, &["", "--keep-revisions"]);
    assert!(bumped >= disaster.seen + 100_000_002);
    let amounts = ["--bump-revision 10", "--bump-revision 20"];
    assert_eq!(recover(&mut disaster, &amounts), bumped + 31);
}

#[test]
fn a_rewind_and_a_salvage_work_without_a_bump() {
    let mut disaster = Disaster::new(1);
    let (dir, saved) = (disaster.dir(0), disaster.saved);
    let rewind = format!("recover {dir} --force-new-cluster --yes --to-revision {saved}");
    let salvage = format!("salvage old --data-dir {dir}");
    for (line, value) in [(&rewind, "saved\n"), (&salvage, "new\n")] {
        disaster.ask("backup snapshot").exits(0);
        disaster.cluster.kill_all();
        if *line == salvage {
            let old = disaster.cluster.test_dir.join("old");
            fs::rename(disaster.cluster.servers[0].dir(), old).expect("renamed");
        }
        disaster.run(&format!("backup {line} --bump-revision 0")).exits(0);
        disaster.cluster.start_all();
        assert_eq!(disaster.ask("get config").exits(0).out, value);
        disaster.seen += 1;
        assert_eq!(disaster.put("new"), disaster.seen);
        let watched = disaster.watch(disaster.seen);
        assert_eq!(number(&watched["events"][0]["kv"]["mod_revision"]), disaster.seen);
    }
}

#[test]
fn a_client_whose_session_was_lost_continues() {
    let mut disaster = Disaster::new(1);
    let endpoint = disaster.cluster.servers[0].address().parse().expect("an address");
    let options = fill!(ClientOptions { timeout: TIMEOUT });
    let client = Client::new([endpoint], options).expect("a client");
    let put = || client.write(Command::from(Txn::put("config", "mine")).encode()).wait();
    put().expect("written");
    disaster.restart_from_backup("");
    // Read first, because a write that is sent before the client notices the restart has an unknown
    // outcome.
    client.read(Query::Count.encode(), Consistency::Linearizable).wait().expect("read");
    put().expect("written in a new session");
}
