//! Tests of snapshots: they are written under load, used after every kind of restart, and sent to
//! members that lack compacted entries.

use serde_json::Value;

use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{Cluster, Load, agree, append, raft, run};

/// Starts a cluster that compacts its log every few hundred messages.
fn cluster(size: usize) -> Cluster {
    let mut cluster = Cluster::new(size);
    for server in &mut cluster.servers {
        server.add_arguments(&["--snapshot-entries", "100", "--snapshot-bytes", "1MiB"]);
    }
    cluster.start_all();
    cluster.leader();
    cluster
}

/// Starts a load of large messages, which quickly fill the log's segments.
fn load(cluster: &Cluster) -> Load {
    let large = |client, count| format!("m{client}-{count}-{}", "x".repeat(16 * 1024));
    Load::of(&cluster.running(), 4, large)
}

/// Returns one server's row from `raft status`.
fn status(cluster: &Cluster, server: usize) -> Value {
    let address = cluster.servers[server].address();
    let ended = run(&cluster.test_dir, raft(["status", "-o", "json", "--endpoints", &address]));
    let status: Value =
        serde_json::from_str(&ended.out).unwrap_or_else(|error| panic!("{error}: {ended:?}"));
    let rows = status["members"].as_array().expect("a list of members");
    rows.iter().find(|row| row["address"] == *address).expect("the row of this server").clone()
}

fn snapshot_now(cluster: &Cluster, server: usize) -> Value {
    let endpoint = cluster.servers[server].address();
    let args = ["backup", "snapshot", "-o", "json", "--endpoints", &endpoint];
    let ended = run(&cluster.test_dir, raft(args)).exits(0);
    serde_json::from_str(&ended.out).unwrap_or_else(|error| panic!("{error}: {ended:?}"))
}

#[test]
fn servers_restart_from_their_snapshots() {
    let mut cluster = cluster(3);
    let load = load(&cluster);
    for round in 0..6 {
        load.wait_for_more(150);
        match round % 3 {
            0 => cluster.kill_all(),
            1 => {
                let leader = cluster.leader();
                cluster.servers[leader].kill();
            }
            _ => {
                let follower = cluster.follower();
                cluster.servers[follower].terminate();
            }
        }
        cluster.start_all();
    }
    load.wait_for_more(50);
    agree(&cluster, &load.finish());
    for server in &cluster.servers {
        let names = server.dir().join("member/snap");
        let names = std::fs::read_dir(names).expect("snapshots").count();
        assert!(names >= 3, "two snapshots are kept, beside the file `db`");
    }
}

#[test]
fn a_member_that_lacks_compacted_entries_receives_a_snapshot() {
    let mut cluster = cluster(3);
    let away = cluster.follower();
    cluster.servers[away].kill();
    let load = load(&cluster);
    // Segments double in size, starting at 1 MiB. After 700 messages, log compaction has removed
    // the first segments.
    load.wait_for_more(700);
    cluster.servers[away].start(&cluster.test_dir);
    cluster.servers[away]
        .process()
        .wait_err("as a snapshot; this member will not print their output");
    load.wait_for_more(50);
    agree(&cluster, &load.finish());
    cluster.servers[away].kill();
    cluster.servers[away].start(&cluster.test_dir);
    append(&cluster.test_dir, "after-all", cluster.port(away));
    let seen = status(&cluster, away);
    let (start, snapshot) = (seen["log_start"].as_u64(), seen["snapshot_index"].as_u64());
    assert!(start > Some(0) && snapshot >= start, "{seen}");
}

#[test]
fn a_new_member_receives_a_snapshot() {
    let mut cluster = cluster(1);
    let load = load(&cluster);
    load.wait_for_more(700);
    let new = cluster.newcomer();
    cluster.servers[new].start(&cluster.test_dir).wait_err("listening at");
    let args = ["member", "add", &cluster.servers[new].address(), "--endpoints"].map(str::to_owned);
    let endpoint = cluster.servers[0].address();
    run(&cluster.test_dir, raft(args.iter().chain([&endpoint]))).exits(0);
    cluster.servers[new].process().wait_err("as a snapshot; this member");
    agree(&cluster, &load.finish());
}

#[test]
fn a_snapshot_is_written_on_request() {
    let cluster = cluster(1);
    let index = append(&cluster.test_dir, "I like beer.", cluster.port(0)).index();
    let first = snapshot_now(&cluster, 0);
    assert!(first["index"].as_u64() >= Some(index) && first["bytes"].as_u64() > Some(0), "{first}");
    let again = snapshot_now(&cluster, 0);
    assert_eq!((&again["index"], again["bytes"].as_u64()), (&first["index"], Some(0)));
}

#[test]
fn a_snapshot_that_is_due_at_a_start_waits_for_the_replay() {
    let mut cluster = Cluster::new(1);
    cluster.start_all();
    let load = load(&cluster);
    load.wait_for_more(300);
    load.finish();
    cluster.servers[0].terminate();
    cluster.servers[0].add_arguments(&["--snapshot-bytes", "4MiB"]);
    cluster.start_all();
    cluster.leader();
    let snapshot = || status(&cluster, 0)["snapshot_index"].as_u64();
    wait_until("a snapshot is written", || snapshot() > Some(0));
    assert!(snapshot() >= Some(300));
}

#[test]
fn a_member_without_an_intact_snapshot_is_repaired() {
    let mut cluster = cluster(3);
    let load = load(&cluster);
    let dir = cluster.servers[1].dir().to_owned();
    wait_until("the log on disk is compacted", || {
        let stat =
            run(&cluster.test_dir, raft(["log", "stat", "-o", "json", &dir.to_string_lossy()]));
        serde_json::from_str::<Value>(&stat.out).is_ok_and(|it| it["log_start"].as_u64() > Some(0))
    });
    cluster.servers[1].kill();
    for file in std::fs::read_dir(dir.join("member/snap")).expect("snapshots") {
        let path = file.expect("a file").path();
        let mut bytes = std::fs::read(&path).expect("read");
        let middle = bytes.len() / 2;
        bytes.iter_mut().skip(middle).take(1).for_each(|byte| *byte ^= 1);
        std::fs::write(path, bytes).expect("written");
    }
    cluster.servers[1].start(&cluster.test_dir).wait_err("the leader is repairing this member");
    let report = load.finish();
    wait_until("it has replaced its old id", || status(&cluster, 1)["role"] == "follower");
    agree(&cluster, &report);
}
