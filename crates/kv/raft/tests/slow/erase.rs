//! Tests that a defragmentation erases old values from the write-ahead log.

use std::fs;
use std::path::Path;

use raftwright_testkit::e2e::backup::{status, wait_for_index};
use raftwright_testkit::e2e::etcd::ask;
use raftwright_testkit::e2e::{Cluster, Load, append};
use serde_json::json;

const SECRET: &str = "the old password ";

fn has_secret(dir: &Path) -> bool {
    fs::read_dir(dir.join("member/wal")).expect("a log").any(|file| {
        // The server may have removed the file meanwhile.
        let bytes = fs::read(file.expect("a file").path()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).contains(SECRET)
    })
}

/// Writes secrets that fill more than one segment, and deletes them with their history.
fn put_and_delete_secrets(port: u16) {
    let put = json!({ "key": "k", "value": SECRET.repeat(20_000) }).to_string();
    for _ in 0..4 {
        assert!(ask(port, "kv/put", &put)["error"].is_null());
    }
    let deleted = ask(port, "kv/deleterange", r#"{"key": "k"}"#);
    let compaction = json!({ "revision": deleted["header"]["revision"] });
    assert!(ask(port, "kv/compaction", &compaction.to_string())["error"].is_null());
}

fn defragment(port: u16) {
    // A follower must have applied the compaction.
    ask(port, "kv/range", r#"{"key": "k"}"#);
    assert_eq!(ask(port, "maintenance/defragment", "{}"), json!({}));
}

#[test]
fn a_defragmentation_erases_the_log_of_an_idle_or_busy_member_and_costs_no_snapshot() {
    let mut cluster = Cluster::new(3);
    let http = cluster.add_http_addresses();
    cluster.start_all();
    cluster.wait_until_all_know_a_leader();
    for is_busy in [false, true] {
        put_and_delete_secrets(http[0]);
        let load = is_busy.then(|| Load::start(&cluster.running(), 2));
        for (server, port) in cluster.servers.iter().zip(&http) {
            ask(*port, "kv/range", r#"{"key": "k"}"#);
            assert!(has_secret(server.dir()));
            defragment(*port);
            assert!(!has_secret(server.dir()), "{}", server.process().seen().story());
        }
        if let Some(load) = load {
            load.wait_for_more(10);
            load.finish();
        }
    }
    for server in &cluster.servers {
        let log = server.process().seen().err.join("\n");
        assert!(!log.contains("as a snapshot"), "{log}");
    }

    cluster.kill_all();
    cluster.start_all();
    cluster.wait_until_all_know_a_leader();
    // The second call finds a log without entries.
    defragment(http[0]);
    defragment(http[0]);
}

#[test]
fn a_defragmentation_keeps_the_entries_that_the_backup_lacks() {
    let mut cluster = Cluster::new(1);
    let http = cluster.add_http_addresses();
    let target = cluster.test_dir.join("target");
    cluster.servers[0].add_arguments(&["--backup", target.to_str().expect("text")]);
    cluster.servers[0].add_arguments(&["--backup-interval", "4s"]);
    cluster.start_all();
    let write = || append(&cluster.test_dir, "beer", cluster.port(0)).index();
    wait_for_index(&cluster, write());

    put_and_delete_secrets(http[0]);
    defragment(http[0]);
    wait_for_index(&cluster, write());
    assert_eq!(status(&cluster)["gaps"], 0);
}
