//! Tests of `raft why`, which explains why a cluster does not work.

use std::time::Instant;

use serde_json::Value;

use raftwright_testkit::e2e::health::assert_healthy_but_for_load;
use raftwright_testkit::e2e::{
    Cluster, Ended, Signal, TIMEOUT, address_list, append, may_poll_again, raft, remove, run,
};

fn why(cluster: &Cluster) -> Ended {
    let list = cluster.list.clone();
    run(&cluster.test_dir, raft(["why", "--timeout", "5s", "--endpoints", &list]))
}

/// Repeats `raft why` until its output satisfies `is_wanted`, because servers need a moment to
/// notice changes.
fn why_until(cluster: &Cluster, is_wanted: impl Fn(&Ended) -> bool) -> Ended {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let asked = why(cluster);
        if is_wanted(&asked) {
            return asked;
        }
        assert!(may_poll_again(deadline), "{asked:?}");
    }
}

fn first_line(ended: &Ended) -> &str {
    ended.out.lines().next().unwrap_or_default()
}

#[test]
fn why_names_the_leader_of_a_working_cluster() {
    let cluster = Cluster::start(3);
    // A member that has handled a message knows the leader.
    cluster.running().iter().for_each(|&port| drop(append(&cluster.test_dir, "beer", port)));
    let well = why(&cluster);
    let leader = cluster.servers[cluster.leader()].address();
    let as_json = raft(["why", "-o", "json", "--timeout", "5s", "--endpoints", &cluster.list]);
    assert_healthy_but_for_load(&run(&cluster.test_dir, as_json));
    // A warning that depends on load replaces the first line.
    let names_leader =
        first_line(&well).contains(&format!("no problems found: {leader} is the leader"));
    assert_eq!(well.code, Some(if names_leader { 0 } else { 3 }), "{well:?}");
}

#[test]
fn why_names_the_silent_members_without_a_majority() {
    let mut cluster = Cluster::start(3);
    let left = cluster.follower();
    for server in (0..3).filter(|&server| server != left) {
        cluster.servers[server].kill();
    }
    let told = "no leader: 2 of 3 voters are needed, but only ";
    // For a moment, the remaining server still considers the dead leader alive.
    let asked = why_until(&cluster, |asked| first_line(asked).starts_with(told)).exits(3);
    let line = first_line(&asked);
    for server in (0..3).filter(|&server| server != left) {
        let address = cluster.servers[server].address();
        assert!(line.contains(&address), "{asked:?}");
        let told = |line: &str| line.contains(&address) && line.contains("no response");
        assert!(asked.out.lines().skip(1).any(told), "{asked:?}");
    }
}

#[test]
fn why_describes_a_member_that_is_behind() {
    let cluster = Cluster::start(3);
    let stopped = cluster.follower();
    cluster.servers[stopped].process().signal(Signal::STOP);
    let others: Vec<u16> =
        (0..3).filter(|&server| server != stopped).map(|server| cluster.port(server)).collect();
    append(&cluster.test_dir, "beer", others[0]);
    let list = address_list(&others);
    let asked = run(&cluster.test_dir, raft(["why", "-o", "json", "--endpoints", &list])).exits(3);
    let verdict: Value = serde_json::from_str(&asked.out).expect("one document");
    assert_eq!(verdict["healthy"], false, "{asked:?}");
    let address = cluster.servers[stopped].address();
    let findings = verdict["findings"].as_array().expect("a list");
    let about = |finding: &&Value| {
        finding["about"] == "member"
            && finding["says"].as_str().is_some_and(|says| says.starts_with(&address))
    };
    let finding = findings
        .iter()
        .find(about)
        .unwrap_or_else(|| panic!("the member is not reported: {asked:?}"));
    let leader = cluster.servers[cluster.leader_among(&others)].address();
    assert_eq!(finding["evidence"][0]["who"], *leader, "{asked:?}");
    cluster.servers[stopped].process().signal(Signal::CONT);
}

#[test]
fn why_reports_the_reason_of_a_rejected_change() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let (gone, removed) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.servers[gone].kill();
    // The removal would leave two members, one of which is down. Wait until the leader has noticed
    // that it is down.
    let silent = format!("has no connection to {}", cluster.servers[gone].address());
    why_until(&cluster, |asked| asked.out.contains(&silent) && has_been_silent(&cluster, leader));
    let (port, via) = (cluster.port(removed), cluster.port(leader));
    let rejected = remove(&cluster.test_dir, port, via);
    assert_eq!(rejected.code, Some(1), "{rejected:?}");
    let asked = why(&cluster).exits(3);
    let address = cluster.servers[gone].address();
    let says = format!(
        "a membership change was rejected: the cluster would have no quorum after this change, because {address} cannot append to the log"
    );
    assert!(asked.out.lines().any(|line| line == says), "{asked:?}");
}

/// Returns true if the leader has not heard from a member for more than an election timeout.
fn has_been_silent(cluster: &Cluster, leader: usize) -> bool {
    let list = cluster.servers[leader].address();
    let asked = run(&cluster.test_dir, raft(["why", "-o", "json", "--endpoints", &list]));
    let verdict: Value = serde_json::from_str(&asked.out).expect("one document");
    let peers = verdict["servers"][0]["peers"].as_array().expect("a list").clone();
    peers.iter().any(|peer| peer["answered_ms"].as_u64().is_none_or(|ms| ms > 1_000))
}
