//! Tests of reads: complete results for long lists, values with arbitrary bytes, and helpful
//! errors.

use std::fs;

use serde_json::Value;

use raftwright_testkit::e2e::{Cluster, Ended, raft, run, shell};

/// Runs a command with these endpoints.
fn asked(cluster: &Cluster, endpoints: &str, words: &[&str]) -> Ended {
    run(&cluster.test_dir, raft(words.iter().copied().chain(["--endpoints", endpoints])))
}

/// Runs a shell command in which `raft` uses this cluster by default.
fn typed(cluster: &Cluster, line: &str) -> Ended {
    let mut command = shell(line);
    command.current_dir(cluster.test_dir.path()).env("RAFT_ENDPOINTS", &cluster.list);
    run(&cluster.test_dir, command)
}

#[test]
fn long_lists_are_complete() {
    let cluster = Cluster::start(1);
    // Only two values of this size fit in one response.
    fs::write(cluster.test_dir.join("large"), vec![b'x'; 6 << 20]).expect("written");
    for key in ["a", "b", "c"] {
        typed(&cluster, &format!("$RAFT put {key} --file large")).exits(0);
    }
    let lines = typed(&cluster, "$RAFT get '' --prefix -o plain | cut -c1").exits(0);
    assert_eq!(lines.out, "a\nb\nc\n");
    let some = typed(&cluster, "$RAFT get '' --prefix --limit 2 -o plain | cut -c1").exits(0);
    assert_eq!(some.says(["2 of 3 keys"]).out, "a\nb\n");
    typed(&cluster, "$RAFT get '' --prefix -o json >document").exits(0);
    let document = fs::read(cluster.test_dir.join("document")).expect("read");
    let document: Value = serde_json::from_slice(&document).expect("JSON");
    let records = document["records"].as_array().expect("records").len();
    assert_eq!((records, &document["count"], &document["more"]), (3, &3.into(), &false.into()));
}

#[test]
fn values_can_contain_any_bytes() {
    let cluster = Cluster::start(1);
    let value: Vec<u8> = (0..300_000_u32).map(|number| (number * 7 / 3) as u8).collect();
    fs::write(cluster.test_dir.join("key.der"), &value).expect("written");
    for put in
        ["put tls/key - <key.der", "put tls/key --file key.der", "put tls/key --file - <key.der"]
    {
        typed(&cluster, &format!("$RAFT {put}")).exits(0);
        for get in ["--file back", "--file - >back"] {
            typed(&cluster, &format!("$RAFT get tls/key {get}")).exits(0).shows_nothing();
            let back = fs::read(cluster.test_dir.join("back")).expect("read");
            assert!(back == value, "{put}, {get}: {} bytes", back.len());
        }
        typed(&cluster, "$RAFT del tls/key").exits(0);
    }
    typed(&cluster, "$RAFT put empty ''").exits(0);
    typed(&cluster, "$RAFT get empty --file -").exits(0).shows_nothing();
    typed(&cluster, "printf 1 | $RAFT put empty - --if-value ''").exits(0);
    assert_eq!(typed(&cluster, "$RAFT get empty").exits(0).out, "1\n");
    assert!(typed(&cluster, "printf count | $RAFT log append -").exits(0).index() > 0);
    cluster.servers[0].wait_shown("Count 1");
    typed(&cluster, "$RAFT put k --file absent").exits(2).shows_nothing().says(["absent"]);
    typed(&cluster, "$RAFT get absent --file back").exits(3);
}

#[test]
fn without_a_majority_the_error_names_the_reachable_servers() {
    let mut cluster = Cluster::start(3);
    cluster.servers[1].kill();
    cluster.servers[2].kill();
    let names = [0, 1, 2].map(|at| cluster.servers[at].address());
    for words in [&["put", "k", "1", "--timeout", "4s"][..], &["get", "k", "--timeout", "4s"]] {
        let told = asked(&cluster, &cluster.list, words).exits(4).shows_nothing();
        told.says([format!(
            "the cluster has no leader: {} responded, but {} and {} did not",
            names[0], names[1], names[2]
        )]);
    }
    let alone = asked(&cluster, &names[0], &["put", "k", "1", "--timeout", "4s"]).exits(4);
    alone.says([format!("no leader is known to {}", names[0])]);
}
