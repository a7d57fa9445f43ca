//! Tests with clusters of one to seven servers.

use raftwright_testkit::e2e::{Cluster, append, messages_at_the_end, raft, run};

/// Appends a message at every running server in three situations: with all servers up, with a
/// minority down, and after the minority has returned.
fn serves(size: usize) {
    let mut cluster = Cluster::start(size);
    let mut expected = Vec::new();
    let mut append_everywhere = |cluster: &Cluster, what: &str| {
        for port in cluster.running() {
            expected.push(format!("{what}-{port}"));
            append(&cluster.test_dir, &expected[expected.len() - 1], port);
        }
    };
    append_everywhere(&cluster, "all");
    for _ in 0..(size - 1) / 2 {
        let leader = cluster.leader();
        cluster.servers[leader].kill();
    }
    append_everywhere(&cluster, "most");
    cluster.kill_all();
    cluster.start_all();
    append_everywhere(&cluster, "again");
    let all = messages_at_the_end(&cluster);
    assert_eq!(all[..expected.len()], expected);
}

#[test]
fn a_cluster_of_one_server_works() {
    serves(1);
}

#[test]
fn a_cluster_of_two_servers_works() {
    serves(2);
}

#[test]
fn a_cluster_of_three_servers_works() {
    serves(3);
}

#[test]
fn a_cluster_of_five_servers_works() {
    serves(5);
}

#[test]
fn a_cluster_of_seven_servers_works() {
    serves(7);
}

#[test]
fn without_a_majority_no_message_is_appended() {
    let mut cluster = Cluster::start(2);
    append(&cluster.test_dir, "before", cluster.port(0));
    cluster.servers[1].kill();
    let asked = cluster.servers[0].address();
    let args = ["-C", "clientcommand", "-m", "lost", "-S", &asked, "--timeout", "3s"];
    let ended = run(&cluster.test_dir, raft(args)).exits(4).shows_nothing();
    assert!(ended.err.contains("error: "), "{ended:?}");
    cluster.start_all();
    append(&cluster.test_dir, "after", cluster.port(0));
    let all = messages_at_the_end(&cluster);
    assert_eq!(all[..2], ["before", "after"], "a message was appended without a majority: {all:?}");
}
