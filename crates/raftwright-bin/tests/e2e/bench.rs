//! Tests of `raft bench` on a running cluster.

use serde_json::Value;

use raftwright_testkit::e2e::{Cluster, raft, run};

/// For each request, the leader makes about two socket reads: the request and one acknowledgment.
/// If the measurement included the time spent waiting for the stopped member, it would show twelve
/// reads per request.
#[test]
fn a_stopped_member_does_not_distort_the_load_of_the_others() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    cluster.servers[(leader + 1) % 3].kill();
    let load = ["bench", "get", "--keys", "10", "--clients", "1", "--duration", "1s"];
    let args = load.into_iter().chain(["-o", "json", "--endpoints", &cluster.list]);
    let ended = run(&cluster.test_dir, raft(args)).exits(0);
    let report: Value = serde_json::from_str(&ended.out).expect("JSON");
    let servers = report["servers"].as_array().expect("a list");
    assert_eq!(servers.len(), 2, "{report}");
    for server in servers {
        let reads = server["counts"]["socket_reads"].as_u64();
        let most = server["operations"].as_u64().map(|answers| 6 * answers);
        assert!(reads > Some(0) && reads < most, "{report}");
    }
}
