//! Tests of etcd's API for members, locks and elections.

use std::time::Instant;

use raftwright_testkit::e2e::etcd::etcdctl;
use raftwright_testkit::e2e::{Cluster, TIMEOUT, clean, may_poll_again, raft, require, run};

#[test]
fn etcdctl_changes_members_and_the_leader() {
    require(&["etcdctl"]);
    let mut cluster = Cluster::new(3);
    let newcomer = cluster.newcomer();
    let http = cluster.add_http_addresses();
    for at in 0..3 {
        cluster.servers[at].start(&cluster.test_dir);
    }
    cluster.leader();
    let done = |cluster: &Cluster, args: &str| {
        run(&cluster.test_dir, etcdctl(&http[..3], args)).exits(0).out
    };
    let fails = |cluster: &Cluster, args: &str, text: &str| {
        let failed = run(&cluster.test_dir, etcdctl(&http[..3], args)).exits(1);
        assert!(failed.err.contains(text), "{failed:?}");
    };

    // Add a server that is already running.
    let url = format!("--peer-urls=http://127.0.0.1:{}", cluster.port(newcomer));
    let add = format!("member add n4 {url}");
    cluster.servers[newcomer].start(&cluster.test_dir).wait_err(" to be added");
    assert!(done(&cluster, &add).contains("added to cluster"));
    fails(&cluster, &add, "Peer URLs already exists");
    let id = format!("{:x}", cluster.id_of(cluster.port(newcomer)).expect("a member"));
    fails(&cluster, &format!("member promote {id}"), "can only promote a learner member");

    // Demote the member and promote it again. List the members at the leader, because followers may
    // not have applied the change yet.
    let list = |cluster: &Cluster| {
        let leader = cluster.leader();
        run(&cluster.test_dir, etcdctl(&http[leader..=leader], "member list")).exits(0).out
    };
    let address = cluster.servers[newcomer].address();
    let demote = ["member", "demote", &address, "--endpoints", &cluster.list];
    run(&cluster.test_dir, raft(demote)).exits(0);
    assert!(list(&cluster).contains(", true"));
    assert!(done(&cluster, &format!("member promote {id}")).contains("promoted in cluster"));
    assert!(!list(&cluster).contains(", true"));

    // Change a member's address, and then remove the member.
    fails(&cluster, &format!("member update 99 {url}"), "member not found");
    let taken = format!("member update {id} --peer-urls=http://localhost:{}", cluster.port(0));
    fails(&cluster, &taken, "Peer URLs already exists");
    cluster.servers[newcomer].kill();
    let moved = "--peer-urls=http://localhost:9";
    assert!(done(&cluster, &format!("member update {id} {moved}")).contains("updated in cluster"));
    assert!(list(&cluster).contains("http://127.0.0.1:9,"));
    assert!(done(&cluster, &format!("member remove {id}")).contains("removed from cluster"));
    fails(&cluster, &format!("member remove {id}"), "member not found");
    assert_eq!(list(&cluster).lines().count(), 3);

    // Transfer leadership.
    let follower = cluster.follower();
    let id = format!("{:x}", cluster.id_of(cluster.port(follower)).expect("a member"));
    assert!(done(&cluster, &format!("move-leader {id}")).contains("Leadership transferred"));
    assert_eq!(cluster.leader(), follower);
    fails(&cluster, "move-leader 99", "bad leader transferee");

    // All members have the same hash, and the hash changes after a write.
    let hash = |cluster: &Cluster| {
        let hashes = done(cluster, "endpoint hashkv");
        let mut hashes = hashes.lines().map(|line| line.split_once(", ").expect("a hash").1);
        let first = hashes.next().expect("a line").to_owned();
        assert!(hashes.all(|hash| hash == first), "the hashes differ");
        first
    };
    done(&cluster, "put beer cold");
    let before = hash(&cluster);
    done(&cluster, "put beer warm");
    assert_ne!(hash(&cluster), before);
}

#[test]
fn a_call_can_require_a_leader_and_has_a_time_limit() {
    require(&["curl"]);
    let mut cluster = Cluster::new(2);
    let http = cluster.add_http_addresses();
    cluster.start_all();
    let leader = cluster.leader();
    // The request is an empty gRPC message. The status is in the response's headers and trailers.
    std::fs::write(cluster.test_dir.join("empty"), [0; 5]).expect("written");
    let call = |method: &str, header: &str| {
        let mut command = clean("curl");
        command.args(["-sS", "--http2-prior-knowledge", "-D", "headers", "-o", "body"]);
        command.args(["-H", "content-type: application/grpc", "-H", header]);
        command.args(["--data-binary", "@empty", "--max-time", "60"]);
        command.arg(format!("http://localhost:{}/{method}", http[1 - leader]));
        command.current_dir(cluster.test_dir.path());
        run(&cluster.test_dir, command).exits(0);
        let body = std::fs::read(cluster.test_dir.join("body")).unwrap_or_default();
        (std::fs::read_to_string(cluster.test_dir.join("headers")).expect("headers"), body)
    };
    let health = "grpc.health.v1.Health/Check";
    assert_eq!(call(health, "hasleader: true").1, [0, 0, 0, 0, 2, 8, 1]);
    // A server responds to this call only after it has seen a leader.
    let leases = "etcdserverpb.Lease/LeaseLeases";
    assert!(call(leases, "x: y").0.contains("grpc-status: 0"));
    cluster.servers[leader].process().kill();
    let until = Instant::now() + TIMEOUT;
    while call(health, "x: y").1 != [0, 0, 0, 0, 2, 8, 2] {
        assert!(may_poll_again(until), "the server still knows a leader");
    }
    let (headers, _) = call(leases, "hasleader: true");
    assert!(headers.contains("grpc-message: etcdserver: no leader"), "{headers}");
    let (headers, _) = call(leases, "grpc-timeout: 100m");
    assert!(headers.contains("grpc-message: etcdserver: request timed out"), "{headers}");
    let (headers, _) = call(leases, "x: y");
    assert!(headers.contains("raft-reason: "), "{headers}");

    // Before the first leader, no call may get the `no leader` error, because that error permanently
    // cancels a watch in the Go client. etcd would not accept the call yet.
    cluster.servers[1 - leader].kill();
    cluster.servers[1 - leader].start(&cluster.test_dir).wait_err("listening at");
    for header in ["x: y", "hasleader: true"] {
        let (headers, _) = call("etcdserverpb.Watch/Watch", header);
        assert!(headers.contains("grpc-message: etcdserver: request timed out"), "{headers}");
    }
}
