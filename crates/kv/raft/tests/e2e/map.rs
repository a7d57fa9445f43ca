//! Tests of the key-value commands.

use serde_json::Value;

use raftwright_testkit::e2e::{Cluster, Ended, Process, raft, run};

/// Runs a command with one server as endpoint.
fn asked(cluster: &Cluster, server: usize, words: &[&str]) -> Ended {
    let endpoint = format!(":{}", cluster.port(server));
    run(&cluster.test_dir, raft(words.iter().copied().chain(["--endpoints", &endpoint])))
}

/// Runs a command with all running servers as endpoints. It must succeed.
fn change(cluster: &Cluster, words: &[&str]) {
    let running: Vec<_> = cluster.running().iter().map(|port| format!(":{port}")).collect();
    let endpoints = running.join(",");
    run(&cluster.test_dir, raft(words.iter().copied().chain(["--endpoints", &endpoints]))).exits(0);
}

fn json(ended: &Ended) -> Value {
    serde_json::from_str(&ended.out).unwrap_or_else(|error| panic!("{error}: {ended:?}"))
}

#[test]
fn a_value_is_readable_at_every_server() {
    let cluster = Cluster::start(3);
    for (round, value) in ["cold", "warm", "-1", "two words"].into_iter().enumerate() {
        let put = asked(&cluster, round % 3, &["put", "beer", value]).exits(0);
        assert_eq!(put.out, format!("put at revision {}\n", round + 2));
        for server in 0..3 {
            assert_eq!(
                asked(&cluster, server, &["get", "beer"]).exits(0).out,
                format!("{value}\n")
            );
        }
    }
    let old = asked(&cluster, 0, &["get", "beer", "--rev", "2"]).exits(0);
    assert_eq!(old.out, "cold\n");
    asked(&cluster, 0, &["get", "beer", "--rev", "9"])
        .exits(3)
        .shows_nothing()
        .says(["revision is 5"]);
    asked(&cluster, 1, &["get", "wine"]).exits(3).shows_nothing().says(["key not found: wine"]);
    asked(&cluster, 1, &["get", ""]).exits(2).shows_nothing().says(["KEY is empty"]);
    let found = json(&asked(&cluster, 2, &["get", "beer", "-o", "json"]).exits(0));
    let record = &found["records"][0];
    assert_eq!((&found["stale"], &found["revision"]), (&false.into(), &5.into()));
    assert_eq!((&record["value"], &record["version"]), (&"two words".into(), &4.into()));
    // The JSON output preserves even control characters that a terminal would interpret.
    let odd = "a\u{7f}b\u{1b}[1m";
    asked(&cluster, 0, &["put", "odd", odd]).exits(0);
    for format in ["json", "jsonl"] {
        let found = json(&asked(&cluster, 0, &["get", "odd", "-o", format]).exits(0));
        let record = if format == "json" { &found["records"][0] } else { &found };
        assert_eq!(record["value"], odd, "{format}");
    }
}

#[test]
fn keys_are_listed_and_deleted_by_prefix() {
    let cluster = Cluster::start(1);
    for (key, value) in [("a/1", "one"), ("a/2", "two\tthree"), ("b", "four")] {
        asked(&cluster, 0, &["put", key, value]).exits(0);
    }
    let plain = asked(&cluster, 0, &["get", "a/", "--prefix", "-o", "plain"]).exits(0);
    assert_eq!(plain.out, "a/1\tone\t2\t1\na/2\ttwo\\tthree\t3\t1\n");
    let keys = ["get", "", "--prefix", "--keys-only", "--limit", "2", "-o", "plain"];
    let keys = asked(&cluster, 0, &keys).exits(0).says(["2 of 3 keys"]);
    assert_eq!(keys.out, "a/1\t2\t1\na/2\t3\t1\n");
    let lines = ["get", "", "--prefix", "--limit", "2", "-o", "jsonl"];
    let lines =
        asked(&cluster, 0, &lines).exits(0).says([r#"{"notice":"showing 2 of 3 keys","v":1}"#]);
    assert_eq!(lines.out.lines().count(), 2, "{lines:?}");
    let deleted = asked(&cluster, 0, &["del", "a/", "--prefix"]).exits(0);
    assert_eq!(deleted.out, "deleted 2 keys at revision 5\n");
    asked(&cluster, 0, &["del", "a/1"]).exits(3).shows_nothing();
    let left = asked(&cluster, 0, &["get", "", "--prefix", "-o", "plain"]).exits(0);
    assert_eq!(left.out, "b\tfour\t4\t1\n");
}

#[test]
fn a_conditional_put_changes_a_value_only_if_it_is_the_expected_one() {
    let cluster = Cluster::start(1);
    asked(&cluster, 0, &["put", "beer", "warm", "--if-value", "cold"]).exits(3).shows_nothing();
    asked(&cluster, 0, &["put", "beer", "cold"]).exits(0);
    let swapped = asked(&cluster, 0, &["put", "beer", "warm", "--if-value", "cold"]).exits(0);
    assert_eq!(swapped.out, "put at revision 3\n");
    let rejected =
        asked(&cluster, 0, &["put", "beer", "hot", "--if-value", "cold"]).exits(1).shows_nothing();
    rejected.says(["beer has a different value", "the current value is warm, set at revision 3"]);
    assert_eq!(asked(&cluster, 0, &["get", "beer"]).exits(0).out, "warm\n");
}

#[test]
fn a_watch_shows_each_change_once_although_servers_are_killed() {
    let mut cluster = Cluster::start(3);
    asked(&cluster, 0, &["put", "beer/1", "before"]).exits(0);
    let words = ["watch", "beer/", "--prefix", "--from", "2", "-o", "plain", "--endpoints"];
    let command = raft(words.into_iter().chain([cluster.list.as_str()]));
    let watch = Process::spawn(command, "watch", &cluster.test_dir.record("watch"));
    watch.wait("what was before", |seen| (seen.out.len() == 1).then_some(()));
    for revision in 3..9_u64 {
        if revision == 5 {
            let leader = cluster.leader();
            cluster.servers[leader].kill();
        }
        change(&cluster, &["put", "beer/2", &revision.to_string()]);
    }
    change(&cluster, &["put", "wine", "unseen"]);
    change(&cluster, &["del", "beer/2"]);
    let end = |lines: &[Vec<u8>]| lines.last().is_some_and(|line| line.ends_with(b"del\tbeer/2"));
    let seen = watch.wait("the deletion", |seen| end(&seen.out).then(|| seen.out.clone()));
    let puts = (3..9).map(|revision| format!("{revision}\tput\tbeer/2\t{revision}"));
    let mut wanted = vec!["2\tput\tbeer/1\tbefore".to_owned()];
    wanted.extend(puts.chain(["10\tdel\tbeer/2".into()]));
    let seen: Vec<_> = seen.iter().map(|line| String::from_utf8_lossy(line)).collect();
    assert_eq!(seen, wanted);
}

#[test]
fn without_a_majority_only_local_reads_work() {
    let mut cluster = Cluster::start(3);
    asked(&cluster, 0, &["put", "beer", "cold"]).exits(0);
    assert_eq!(asked(&cluster, 2, &["get", "beer"]).exits(0).out, "cold\n");
    cluster.servers[0].kill();
    cluster.servers[1].kill();
    asked(&cluster, 2, &["get", "beer", "--timeout", "1s"]).exits(4).shows_nothing();
    let local = asked(&cluster, 2, &["get", "beer", "--consistency", "local"]).exits(0);
    assert_eq!(local.says(["other members may have newer data"]).out, "cold\n");
    let lines = ["get", "beer", "--consistency", "local", "-o", "jsonl"];
    asked(&cluster, 2, &lines).exits(0).says(["other members may have newer data"]);
    let local = ["get", "beer", "--consistency", "local", "-o", "json"];
    assert_eq!(json(&asked(&cluster, 2, &local).exits(0))["stale"], true);
}
