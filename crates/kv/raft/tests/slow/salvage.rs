//! Tests of `raft backup salvage` on the only member of a cluster. The store's own tests cover the
//! kinds of corruption in detail.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use raftwright_testkit::e2e::corruption::Block;
use raftwright_testkit::e2e::etcd::ask;
use raftwright_testkit::e2e::leases::{start, wait_until};
use raftwright_testkit::e2e::{Cluster, Ended};

use crate::on_disk::{Pairs, at_member, command, corrupt_value, list, on_disk, pairs, put_all};

/// Returns a stopped member whose log is compacted, its HTTP port and its keys. The last ten keys
/// are only in the log.
fn stopped_member() -> (Cluster, u16, Pairs) {
    let mut cluster = on_disk(1);
    cluster.servers[0].add_arguments(&["--snapshot-bytes", "1MiB"]);
    let port = start(&mut cluster)[0];
    let all = pairs(0..410, "a", 20_000);
    ask(port, "lease/grant", r#"{"ID":7,"TTL":100000}"#);
    let user = r#"{"name":"alice","options":{"no_password":true}}"#;
    assert!(ask(port, "auth/user/add", user)["error"].is_null());
    at_member(&cluster, 0, "log append hello").exits(0);
    put_all(port, &all[..10], 7);
    put_all(port, &all[10..400], 0);
    at_member(&cluster, 0, "backup snapshot").exits(0);
    let tail = Vec::from_iter((400..410).map(|at| (all[at].0.clone(), format!("<tail{at}>"))));
    for pair in tail.chunks(1) {
        put_all(port, pair, 0);
    }
    salvage(&cluster, "").exits(9).says(["stop its server first"]);
    cluster.servers[0].terminate();
    (cluster, port, [&all[..400], &tail].concat())
}

fn salvage(cluster: &Cluster, options: &str) -> Ended {
    let dir = cluster.servers[0].dir().display();
    command(cluster, &format!("backup salvage {dir} --data-dir new{options}"))
}

/// Returns the name and the contents of every file below `dir`.
fn contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut all = Vec::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("a name").path();
        if path.is_dir() {
            all.extend(contents(&path));
        } else {
            all.push((path.clone(), fs::read(path).expect("readable")));
        }
    }
    all.sort();
    all
}

/// Starts the server on the new directory, and checks that it has these keys and everything else.
fn serves(cluster: &mut Cluster, port: u16, expected: &[(String, String)]) {
    let dir = cluster.servers[0].dir().to_owned();
    fs::rename(dir.join("member"), cluster.test_dir.join("old")).expect("moved");
    fs::rename(cluster.test_dir.join("new/member"), dir.join("member")).expect("moved");
    cluster.servers[0].start(&cluster.test_dir).wait_err("listening at");
    wait_until("it serves", || ask(port, "kv/range", r#"{"key":"a"}"#)["error"].is_null());

    let mut found = Pairs::new();
    while found.len() < expected.len() {
        let next = found.last().map_or("key/".into(), |(key, _)| format!("{key}!"));
        let page = list(port, json!({ "key": next, "limit": 50 }));
        assert!(!page.is_empty(), "only {} keys", found.len());
        found.extend(page);
    }
    assert!(found == expected);
    let lease = ask(port, "lease/timetolive", r#"{"ID":7,"keys":true}"#);
    assert_eq!(lease["keys"].as_array().map(Vec::len), Some(10), "{lease}");
    // `ask` has encoded the name in base64.
    assert_eq!(ask(port, "auth/user/list", "{}")["users"], json!(["YWxpY2U="]));
    at_member(cluster, 0, "log append count").exits(0);
    cluster.servers[0].wait_shown("Count 2");
    let revision = put_all(port, &pairs(0..1, "b", 1), 0);
    assert!(revision.parse::<u64>().expect("a number") > 100_000_000);
}

#[test]
fn a_corrupt_value_costs_one_key_and_the_original_is_untouched() {
    let (mut cluster, port, mut all) = stopped_member();
    corrupt_value(&cluster, 0, "<a90>");
    let dir = cluster.servers[0].dir().display().to_string();
    command(&cluster, &format!("backup save {dir} saved")).exits(7).says(["raft backup salvage"]);

    let before = contents(Path::new(&dir));
    command(&cluster, &format!("backup salvage {dir} --data-dir {dir}")).exits(10);
    command(&cluster, &format!("backup salvage {dir} --data-dir {dir}/member/new")).exits(2);
    let result: Value = salvage(&cluster, " -o json").exits(12).out.parse().expect("one object");
    assert!(contents(Path::new(&dir)) == before);
    let lost = json!({ "kind": "lost", "key": "key/00090", "key_base64": "a2V5LzAwMDkw" });
    assert_eq!((&result["losses"], &result["keys"]), (&json!([lost]), &json!(409)), "{result}");
    all.remove(90);
    serves(&mut cluster, port, &all);
}

#[test]
fn a_corrupt_identity_is_rewritten_while_running_and_does_not_prevent_a_salvage() {
    let (mut cluster, port, all) = stopped_member();
    let [node, key] = ["member/NODE", "member/KEY"].map(|it| cluster.servers[0].dir().join(it));
    cluster.servers[0].start(&cluster.test_dir).wait_err("listening at");
    wait_until("it serves", || ask(port, "kv/range", r#"{"key":"a"}"#)["error"].is_null());
    let read = || [&node, &key].map(|file| fs::read(file).unwrap_or_default());
    let before = read();
    fs::write(&node, "corrupt").expect("written");
    fs::remove_file(&key).expect("removed");
    wait_until("both files are back", || read() == before);
    cluster.servers[0].terminate();

    fs::write(&node, "corrupt").expect("written");
    salvage(&cluster, "").exits(2).says(["--listen ADDRESS"]);
    let text = String::from_utf8_lossy(&before[0]);
    let address = text.lines().find_map(|line| line.strip_prefix("address ")).expect("a line");
    salvage(&cluster, &format!(" --listen {address}")).exits(0).says(["NODE: corrupt"]);
    serves(&mut cluster, port, &all);
}

#[test]
fn a_missing_index_is_rebuilt_without_loss() {
    let (mut cluster, port, all) = stopped_member();
    for (file, bytes) in contents(&cluster.servers[0].dir().join("member/snap")) {
        // A value-log file starts with the two lengths of an empty key.
        if file.extension().is_some_and(|it| it == "data") && bytes[..2] != [0; 2] {
            fs::remove_file(file).expect("removed");
        }
    }
    salvage(&cluster, "").exits(0);
    serves(&mut cluster, port, &all);
}

#[test]
fn a_corrupt_log_is_replayed_up_to_the_corruption() {
    let (mut cluster, port, all) = stopped_member();
    Block::with("<tail405>", cluster.servers[0].dir()).flip();
    let dir = cluster.servers[0].dir().display();
    let recover = format!("backup recover {dir} --force-new-cluster --yes");
    command(&cluster, &recover).exits(7).says(["raft backup salvage"]);
    let out = salvage(&cluster, " -o plain").exits(12).out;
    assert!(out.starts_with("any-key\twrites after index "), "{out}");
    serves(&mut cluster, port, &all[..405]);
}

#[test]
fn a_corrupt_block_before_the_snapshot_does_not_cost_the_writes_after_it() {
    let (mut cluster, port, mut all) = stopped_member();
    cluster.servers[0].start(&cluster.test_dir).wait_err("listening at");
    wait_until("it serves", || ask(port, "kv/range", r#"{"key":"a"}"#)["error"].is_null());
    for (at, value) in [(20, "<covered>"), (21, "<next>"), (400, "<first>"), (401, "<last>")] {
        if value == "<first>" {
            at_member(&cluster, 0, "backup snapshot").exits(0);
        }
        all[at].1 = value.into();
        put_all(port, &all[at..][..1], 0);
    }
    cluster.servers[0].kill();
    Block::with("<covered>", cluster.servers[0].dir()).flip();
    salvage(&cluster, "").exits(12);
    serves(&mut cluster, port, &all);
}

#[test]
fn the_loss_of_the_newest_segment_is_reported() {
    for is_deleted in [false, true] {
        // Without a snapshot or a restart, only the previous segment shows that the log went on.
        let mut cluster = Cluster::new(1);
        let port = start(&mut cluster)[0];
        put_all(port, &pairs(0..75, "a", 20_000), 0);
        for value in ["<newest>", "<proof>"] {
            put_all(port, &[("key/last".into(), value.into())], 0);
        }
        cluster.servers[0].kill();

        let files = contents(&cluster.servers[0].dir().join("member/wal"));
        let is_newest = |bytes: &[u8]| bytes.windows(8).any(|it| it == b"<newest>");
        let (file, mut bytes) = files.into_iter().find(|(_, it)| is_newest(it)).expect("a segment");
        bytes[..8192].fill(0);
        if is_deleted { fs::remove_file(file) } else { fs::write(file, bytes) }.expect("changed");
        let out = salvage(&cluster, " -o plain").exits(12).out;
        assert!(out.starts_with("any-key") && out.contains("as its successor"), "{out}");
    }
}
