//! Tests of members whose files disappear while they run.

use std::fs;

use raftwright_testkit::e2e::health::get;
use raftwright_testkit::e2e::http2::Http2;
use raftwright_testkit::e2e::{Cluster, Load, Server, append, free_ports, raft, run};

#[test]
fn a_majority_that_lost_its_directories_stops_serving_but_can_save_a_snapshot() {
    let mut cluster = Cluster::new(3);
    let http = cluster.add_http_addresses();
    cluster.start_all();
    append(&cluster.test_dir, "precious", cluster.port(0));
    append(&cluster.test_dir, "count", cluster.port(0));
    for server in &cluster.servers {
        server.wait_shown("Count 2");
    }

    for (server, http) in cluster.servers.iter().zip(http.iter().copied()).take(2) {
        fs::remove_dir_all(server.dir()).expect("removed");
        server.process().wait_err("files lost: ");
        let (code, why) = get(http, "/readyz?verbose");
        assert!(code == 503 && why.contains("files lost"), "{why}");
        let (code, why) = get(http, "/readyz/data_corruption");
        assert!(code == 503 && why.contains("data_corruption failed: files lost"), "{why}");

        let mut client = Http2::open(http, 1 << 24);
        client.call("Maintenance/Snapshot", &[]);
        let saved = client.finish(1).concat();
        assert!(saved.len() > 4096, "{}", String::from_utf8_lossy(&saved));
    }
    let args = ["log", "append", "lost", "--timeout", "1s", "--endpoints", &cluster.list];
    assert_ne!(run(&cluster.test_dir, raft(args)).code, Some(0));

    let lost = &cluster.servers[0];
    run(&cluster.test_dir, raft(["backup", "snapshot", "--endpoints", &lost.address()])).exits(0);
    let url = format!("http://127.0.0.1:{}", http[1]);
    run(&cluster.test_dir, raft(["backup", "snapshot", "--endpoints", &url])).exits(0);
    assert!(cluster.servers[1].dir().join("rescued.snap").is_file());
    let [port] = free_ports();
    let mut restored = Server::new(&cluster.test_dir, &format!(":{port}"), port);
    let mut restore = raft(["backup", "restore", "--listen", &restored.address()]);
    restore.arg(lost.dir().join("rescued.snap")).arg("--data-dir").arg(restored.dir());
    run(&cluster.test_dir, restore).exits(0);
    restored.start(&cluster.test_dir);
    append(&cluster.test_dir, "count", port);
    restored.wait_shown("Count 3");
    assert_eq!(cluster.servers[0].terminate().code(), Some(0));
}

#[test]
fn a_leader_whose_directory_was_renamed_recovers_when_it_is_renamed_back() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.running(), 2);
    load.wait_for_more(10);
    let leader = cluster.leader();
    let dir = cluster.servers[leader].dir().to_owned();
    fs::rename(&dir, dir.with_extension("away")).expect("renamed");
    cluster.servers[leader].process().wait_err("files lost: ");
    load.wait_for_more(10);

    cluster.servers[leader].terminate();
    fs::rename(dir.with_extension("away"), &dir).expect("renamed");
    cluster.start_all();
    raftwright_testkit::e2e::agree(&cluster, &load.finish());
}

#[test]
fn a_single_member_recreates_its_deleted_snapshot_directory() {
    let mut cluster = Cluster::start(1);
    let ask = |cluster: &Cluster, line: &str| {
        let line = format!("{line} --endpoints {}", cluster.list);
        run(&cluster.test_dir, raft(line.split(' '))).exits(0)
    };
    ask(&cluster, "put key precious");
    ask(&cluster, "backup snapshot");
    let snap = cluster.servers[0].dir().join("member/snap");
    fs::rename(&snap, cluster.test_dir.join("away")).expect("renamed");
    cluster.servers[0].process().wait_err("writing a new snapshot");
    ask(&cluster, "backup snapshot");

    cluster.servers[0].kill();
    run(&cluster.test_dir, raft(["log", "verify", &cluster.servers[0].dir().to_string_lossy()]))
        .exits(0);
    assert!(fs::read_dir(snap).expect("a directory").count() > 1);
    cluster.start_all();
    assert_eq!(ask(&cluster, "get key").out, "precious\n");
}
