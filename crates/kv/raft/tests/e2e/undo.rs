//! Tests that changes can be undone with default settings, and that a revert does no harm.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::Stdio;

use serde_json::{Value, json};

use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::logins::{add_root_and_alice, ask, log_in};
use raftwright_testkit::e2e::run;

use crate::history::Site;

impl Site {
    /// Puts the contents of a file with `raft put`, and returns the revision.
    fn put_bytes(&self, key: &str, value: &[u8]) -> u64 {
        fs::write(self.cluster.test_dir.join("value"), value).expect("written");
        self.json(&format!("put {key} --file value"), 0)["revision"].as_u64().expect("a revision")
    }

    /// Writes so much garbage that the members collect the files with all earlier changes.
    fn collect_garbage(&self) {
        for _ in 0..6 {
            self.put_bytes("garbage", &[7; 1 << 20]);
        }
        self.compact();
    }

    fn undo_status(&self) -> Value {
        let status = self.run("status -o json").out;
        serde_json::from_str::<Value>(&status).expect("JSON")["undo"].clone()
    }
}

#[test]
fn a_compacted_mistake_is_undone_after_a_restart_until_a_defragmentation() {
    let mut site = Site::start(1);
    let good = site.put("b/a", "good");
    let mistake = site.delete_all();
    site.collect_garbage();
    wait_until("a kept file", || site.undo_status()["bytes"].as_u64() > Some(0));
    site.cluster.kill_all();
    site.cluster.start_all();
    site.cluster.wait_until_all_know_a_leader();

    let old =
        ask(site.http[0], "", "kv/range", &json!({ "key": "b/a", "revision": good }).to_string());
    assert!(old.to_string().contains("compacted"), "{old}");
    assert_eq!(
        site.history("--diff", &["change", "old_value", "address"])[0],
        "delete good 127.0.0.1"
    );
    assert!(site.run("status").out.contains("Undo reaches back to the first change"));
    site.run(&format!("revert --revision {mistake} --yes")).exits(0);
    assert_eq!(site.contents(), "b/a good");

    let compacted = site.compact();
    assert_eq!(ask(site.http[0], "", "maintenance/defragment", "{}")["error"], Value::Null);
    let undo = site.undo_status();
    assert_eq!((&undo["revision"], &undo["bytes"]), (&json!(compacted), &json!(0)));
    site.run(&format!("revert b/a --to-revision {mistake} --yes"))
        .exits(3)
        .says(["compacted", "--from"]);
}

#[test]
fn a_member_that_lacks_the_past_leaves_it_to_the_others() {
    let site = Site::start(3);
    let good = site.put("b/a", "good");
    site.delete_all();
    site.compact();
    let leader = site.cluster.leader();
    let defragmented = || ask(site.http[leader], "", "maintenance/defragment", "{}");
    ask(site.http[leader], "", "kv/range", r#"{"key":"b/a"}"#);
    assert_eq!(defragmented()["error"], Value::Null);

    let only_leader = format!("--endpoints :{}", site.cluster.port(leader));
    assert_eq!(site.history(&only_leader, &["change"]), ["delete", "create"]);
    site.run(&format!("revert b/a --to-revision {good} --yes {only_leader}")).exits(0);
    assert_eq!(site.contents(), "b/a good");
}

#[test]
fn a_mistake_that_fills_the_quota_can_still_be_undone() {
    let site = Site::with(1, &["--quota", "8MiB"]);
    let write_all =
        |byte| (0..12).map(|n| site.put_bytes(&format!("b/{n}"), &[byte; 400_000])).max();
    let good = write_all(b'g').expect("a revision");
    write_all(b'x');
    site.cluster.servers[0].process().wait_err("a write needs its space: the quota is used up");
    assert_eq!(
        site.json(&format!("revert b/ --prefix --to-revision {good} --yes"), 0)["updated"],
        12
    );
    assert!(!site.contents().contains('x'));
}

#[test]
fn one_revision_or_one_author_is_undone_without_the_changes_of_others() {
    let site = Site::start(1);
    let port = site.http[0];
    add_root_and_alice(port);
    let [root, alice] = ["root", "alice"].map(|name| log_in(port, name));
    let put = |token: &str, key: &str, value: &str| {
        let response =
            ask(port, token, "kv/put", &json!({ "key": key, "value": value }).to_string());
        response["header"]["revision"].as_str().expect("a revision").to_owned()
    };
    for key in ["b/a", "b/b", "b/c"] {
        put(&root, key, "good");
    }
    let start = site.history("-n 1", &["time"]).remove(0);
    wait_until("a later millisecond", || {
        put(&root, "b/c", "fine");
        site.history("-n 1", &["time"])[0] != start
    });
    for key in ["b/a", "b/b", "b/mine"] {
        put(&alice, key, "bad");
    }
    put(&root, "b/b", "fixed");
    let typo = put(&root, "b/typo", "1");
    put(&root, "b/new", "1");

    assert_eq!(
        site.history(&format!("--author alice --since {start}"), &["key"]),
        ["b/mine", "b/b", "b/a"]
    );
    site.run(&format!("revert --revision {typo} --yes")).exits(0);
    let result = site.json(&format!("revert --author alice --since {start} --yes"), 3);
    assert_eq!(result["keys"][1]["reason"], "it was changed in the meantime", "{result}");
    assert_eq!(site.contents(), "b/a good b/b fixed b/c fine b/new 1");
}

#[test]
fn a_repeated_revert_leaves_alone_what_was_written_after_its_first_plan() {
    let site = Site::start(1);
    site.put("b/a", &"line\n".repeat(100_000));
    site.put("b/b", "old");
    let good = site.put("b/job", "old");
    site.delete_all();
    let revert = format!("revert b/ --prefix --to-revision {good} --yes");

    // The difference does not fit into a pipe, so the command waits between its plan and its first write.
    let mut command = site.command(&format!("{revert} --diff"));
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("started");
    let mut out = child.stdout.take().expect("a pipe");
    out.read_exact(&mut [0]).expect("the plan begins");
    site.put("b/job", "new");
    site.write("kv/deleterange", &json!({ "key": "b/job" }));
    site.put("b/a", "new");
    site.compact();
    out.read_to_end(&mut Vec::new()).expect("the rest");
    assert_eq!(child.wait().expect("ended").code(), Some(3));
    assert_eq!(site.contents(), "b/a new b/b old");

    site.put("b/b", "new");
    let last = site.put("b/later", "new");
    let including_last = format!("--until-revision {last}");
    site.run(&revert).exits(3).says(["first planned at revision", &including_last]);
    assert_eq!(site.contents(), "b/a new b/b new b/later new");
    let anew = format!("{revert} {including_last}");
    assert_eq!(site.json(&anew, 0)["updated"], 2);

    site.put("b/b", "newer");
    for command in [revert, anew] {
        assert_eq!(site.json(&command, 3)["updated"], 0);
    }
}

#[test]
fn an_interrupted_revert_also_limits_one_in_other_words() {
    let site = Site::with(1, &["--quota", "8MiB"]);
    let good = (0..20).map(|n| site.put_bytes(&format!("b/{n}"), &[b'g'; 300_000])).max();
    let revert = |revision: u64| format!("revert b/ --prefix --to-revision {revision} --yes");
    let also_good = site.put("other", "1");
    site.delete_all();
    site.compact();
    site.put_bytes("ballast", &vec![1; (8 << 20) - 200_000]);
    site.run(&revert(good.expect("a revision"))).says(["To continue"]);

    site.run("del ballast").exits(0);
    site.put("b/0", "new");
    assert_eq!(site.json(&revert(also_good), 3)["created"], 19);
    assert_eq!(site.run("get b/0").out.trim(), "new");
}

#[test]
fn a_plan_is_remembered_without_steps_and_despite_other_reverts() {
    let site = Site::start(1);
    let good = site.put("b/a", "old");
    let revert = format!("revert b/ --prefix --to-revision {good} --yes");
    assert!(site.run(&revert).exits(0).out.contains("nothing to change"));
    site.put("b/a", "new");
    site.put("b/b", "new");
    site.run(&format!("revert b/b --to-revision {good} --yes")).exits(0);
    site.run(&revert).exits(0).says(["first planned at revision"]);
    assert_eq!(site.contents(), "b/a new");
}

#[test]
fn a_repeated_revert_is_refused_if_its_age_means_other_changes() {
    let site = Site::start(1);
    let first = site.put("b/a", "old");
    let run_with_age = |line: &str| {
        let mut command = site.command(line);
        command.args(["--to-time", "1s ago"]);
        run(&site.cluster.test_dir, command)
    };
    let is_past = |revision| {
        let newest = run_with_age("history b/ --prefix -n 1 -o jsonl").out;
        newest.contains(&format!(r#""revision":{revision}"#))
    };
    let revert = || run_with_age("revert b/ --prefix --yes");
    wait_until("an old write", || is_past(first));
    revert().exits(0);
    let later = site.put("b/b", "new");
    wait_until("an old write", || is_past(later));
    site.put("b/c", "new");
    revert().exits(2).says([&*format!("--to-revision {first} --until-revision {first}")]);
    assert_eq!(site.contents(), "b/a old b/b new b/c new");
}

#[test]
fn the_largest_keys_and_values_come_back_and_a_rejected_key_stops_no_other() {
    let site = Site::with(1, &["--quota", "40MiB"]);
    let long_key = format!("b/{}", "k".repeat(100_000));
    site.put_bytes(&long_key, b"1");
    site.put_bytes("b/large", &vec![1; (16 << 20) - 36 - "b/large".len()]);
    let good = site.put("b/small", "1");
    site.delete_all();
    site.compact();
    let revert = format!("revert b/ --prefix --to-revision {good} --yes");
    assert_eq!(site.json(&revert, 0)["created"], 3);
    site.run(&format!("history {long_key} --diff")).exits(0);

    site.put(&format!("c{}", "k".repeat(1_100_000)), "1");
    let deleted = site.write("kv/deleterange", &json!({ "key": "c", "range_end": "d" }));
    site.compact();
    let url = format!("--endpoints http://127.0.0.1:{}", site.http[0]);
    assert_eq!(site.json(&format!("revert --revision {deleted} --yes {url}"), 0)["created"], 1);

    let last = site.delete_all();
    for key in ["ballast/1", "ballast/2"] {
        site.put_bytes(key, &vec![1; 15 << 20]);
    }
    let result = site.json(&format!("{revert} --until-revision {last}"), 3);
    assert_eq!((&result["created"], &result["keys"][1]["change"]), (&json!(2), &json!("skip")));
    assert!(result["keys"][1]["reason"].to_string().contains("full"));
}

#[test]
fn a_namespace_comes_back_with_exactly_its_objects() {
    let site = Site::start(1);
    let fixture = |name: &str| {
        fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("../values/tests/fixtures").join(name))
            .expect("a fixture")
    };
    let namespace = |metadata: &str| {
        format!(
            r#"{{"apiVersion":"v1","kind":"Namespace","metadata":{{"name":"jobs"{metadata}}}}}"#
        )
    };
    let delete = |key: &str| site.write("kv/deleterange", &json!({ "key": key }));
    let objects = [
        ("/registry/configmaps/jobs/app", "configmap-before.pb"),
        ("/registry/deployments/jobs/web", "deployment-before.pb"),
        ("/registry/services/specs/jobs/web", "service.pb"),
        ("/registry/jobs/other/nightly", "configmap-before.pb"),
    ];
    site.put("/registry/namespaces/jobs", &namespace(""));
    for (key, file) in objects {
        site.put_bytes(key, &fixture(file));
    }
    site.put_bytes(objects[1].0, &fixture("deployment-after.pb"));
    let shown = site.run(&format!("history {} --diff -n 1", objects[1].0)).exits(0).out;
    assert!(shown.contains("+ spec.replicas: ") && !shown.contains("managedFields"), "{shown}");

    site.put(
        "/registry/namespaces/jobs",
        &namespace(r#","deletionTimestamp":"2027-01-01T00:00:00Z""#),
    );
    for (key, _) in objects {
        delete(key);
    }
    site.run("revert --namespace jobs --yes").exits(1).says(["still terminating"]);
    delete("/registry/namespaces/jobs");
    site.put_bytes("/registry/services/specs/other/web", &fixture("service.pb"));
    site.compact();

    let result = site.json("revert --namespace jobs --yes", 3);
    let describe = |it: &Value| format!("{} {}", it["change"], it["key"]).replace('"', "");
    assert_eq!(
        Vec::from_iter(result["keys"].as_array().expect("keys").iter().map(describe)),
        [
            "skip /registry/services/specs/jobs/web",
            "create /registry/configmaps/jobs/app",
            "create /registry/deployments/jobs/web",
            "create /registry/namespaces/jobs",
        ]
    );
    assert_eq!(site.run("get /registry/namespaces/jobs").exits(0).out.trim(), namespace(""));
}

#[test]
fn a_long_history_streams_in_every_format() {
    let site = Site::start(1);
    for batch in 0..50 {
        let put =
            |n| json!({ "request_put": { "key": format!("b/{batch:02}/{n:03}"), "value": "1" } });
        site.write("kv/txn", &json!({ "success": Vec::from_iter((0..100).map(put)) }));
    }
    site.delete_all();
    site.collect_garbage();
    for (format, lines) in [("table", 10_001), ("plain", 10_000), ("jsonl", 10_000)] {
        assert_eq!(
            site.run(&format!("history b/ --prefix -o {format}")).exits(0).out.lines().count(),
            lines
        );
    }
    let rows = site.history("--diff", &["key", "old_value"]);
    assert_eq!((&*rows[0], &*rows[5000], &*rows[9999]), ("b/49/099 1", "b/49/000 -", "b/00/099 -"));
}
