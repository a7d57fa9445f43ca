//! Tests of `raft member`: demoting a member to a learner, replacing it, and changing its address.

use std::fs;

use serde_json::Value;

use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Ended, Server, address_list, append, free_ports, messages_at_the_end, raft, run,
};

/// Runs `raft member VERB ...` with all running servers as endpoints.
fn member(cluster: &Cluster, args: &[&str]) -> Ended {
    let endpoints = address_list(&cluster.running());
    let args = [&["member"], args, &["--endpoints", &endpoints]].concat();
    run(&cluster.test_dir, raft(args))
}

/// Returns the member with this address from the leader's member list.
fn row(cluster: &Cluster, address: &str) -> Option<Value> {
    let members = cluster.members(&[cluster.port(cluster.leader())]);
    let rows = members["members"].as_array().expect("a list of members").clone();
    rows.into_iter().find(|row| row["address"] == address)
}

/// Returns true if the member with this address is a voter.
fn votes(cluster: &Cluster, address: &str) -> bool {
    row(cluster, address).expect("a member")["voter"] == true
}

/// Stops a server, removes its data, and starts it again.
fn wipe(cluster: &mut Cluster, at: usize) {
    cluster.servers[at].kill();
    fs::remove_dir_all(cluster.servers[at].dir()).expect("removed");
    cluster.servers[at].start(&cluster.test_dir);
}

#[test]
fn a_demoted_member_receives_entries_and_has_no_vote() {
    let mut cluster = Cluster::start(3);
    let demoted = cluster.follower();
    let (id, address) = (cluster.id_of(cluster.port(demoted)), cluster.servers[demoted].address());
    let name = format!("n{}", id.expect("a member"));
    let ended = member(&cluster, &["demote", &name]).exits(0);
    assert_eq!(ended.out, format!("demoted {address}, member {name}, to a learner\n"));
    assert!(!votes(&cluster, &address));
    let again = member(&cluster, &["demote", &address]).exits(0);
    assert!(again.out.contains("already a learner"), "{again:?}");

    // Two voters are left, and a quorum needs both. The learner does not count.
    append(&cluster.test_dir, "count", cluster.port(demoted));
    cluster.servers[demoted].wait_shown("Count 1");
    let rest: Vec<usize> = (0..3).filter(|at| *at != demoted).collect();
    cluster.servers[rest[0]].kill();
    let asked = address_list(&cluster.running());
    let lost = ["-C", "clientcommand", "-m", "lost", "-S", &asked, "--timeout", "3s"];
    run(&cluster.test_dir, raft(lost)).shows_nothing();
    cluster.start_all();

    let added = member(&cluster, &["add", &address]).exits(0);
    assert_eq!(added.out, format!("added {address} as member {name}\n"));
    assert!(votes(&cluster, &address));
    cluster.servers[rest[0]].kill();
    append(&cluster.test_dir, "two-of-three", cluster.port(demoted));
    cluster.start_all();
    messages_at_the_end(&cluster);
}

#[test]
fn a_demoted_leader_transfers_leadership_first() {
    let cluster = Cluster::start(3);
    let leader = cluster.servers[cluster.leader()].address();
    member(&cluster, &["demote", &leader]).exits(0);
    assert!(!votes(&cluster, &leader));
    assert_ne!(cluster.servers[cluster.leader()].address(), leader);
    append(&cluster.test_dir, "on", cluster.port(0));
}

#[test]
fn a_wiped_member_is_replaced_at_its_address() {
    let mut cluster = Cluster::start(3);
    append(&cluster.test_dir, "precious", cluster.port(0));
    let wiped = cluster.follower();
    let (port, address) = (cluster.port(wiped), cluster.servers[wiped].address());
    let old = cluster.id_of(port).expect("a member");
    let running = member(&cluster, &["replace", &address, &address]);
    running.exits(1).shows_nothing().says(["empty data directory"]);

    wipe(&mut cluster, wiped);
    cluster.servers[wiped].process().wait_err("waiting to be ");
    let replaced = member(&cluster, &["replace", &format!("n{old}"), &address, "-o", "json"]);
    let replaced: Value = serde_json::from_str(&replaced.exits(0).out).expect("JSON");
    assert_eq!(replaced["outcome"], "replaced");
    assert_eq!(
        (&replaced["old_id"], &replaced["old_address"]),
        (&old.into(), &address.clone().into())
    );
    let new = cluster.id_of(port).expect("a member");
    assert_eq!((&replaced["id"], &replaced["address"]), (&new.into(), &address.clone().into()));
    assert!(new > 3 && votes(&cluster, &address));

    // The new member is a voter, so the cluster survives the loss of another member.
    let other = (0..3).find(|at| *at != wiped).expect("another");
    cluster.servers[other].kill();
    append(&cluster.test_dir, "two-of-three", port);
    cluster.start_all();
    let all = messages_at_the_end(&cluster);
    assert_eq!(all[..2], ["precious", "two-of-three"], "{all:?}");
}

#[test]
fn a_dead_member_is_replaced_with_another_server() {
    let mut cluster = Cluster::start(3);
    append(&cluster.test_dir, "precious", cluster.port(0));
    // The member may even be the leader.
    let dead = cluster.leader();
    let old = cluster.servers[dead].address();
    let newcomer = cluster.newcomer();
    let new = cluster.servers[newcomer].address();
    let absent = member(&cluster, &["replace", &old, &new]).exits(1).shows_nothing();
    absent.says([new.clone(), format!("-p '{new}'")]);

    cluster.servers[newcomer].start(&cluster.test_dir).wait_err(" to be added");
    cluster.servers[dead].kill();
    let rest: Vec<u16> = (0..3).filter(|at| *at != dead).map(|at| cluster.port(at)).collect();
    let asked = ["member", "replace", &old, &new, "--endpoints", &address_list(&rest)];
    let replaced = run(&cluster.test_dir, raft(asked)).exits(0);
    assert!(
        replaced.out.starts_with(&format!("replaced {old}, which was member ")),
        "{replaced:?}"
    );
    assert!(replaced.out.contains(&format!(", with {new} as member ")), "{replaced:?}");
    let members = cluster.members(&rest);
    let all = members["members"].as_array().expect("members");
    let addresses: Vec<&str> = all.iter().filter_map(|row| row["address"].as_str()).collect();
    assert!(addresses.len() == 3 && !addresses.contains(&old.as_str()), "{addresses:?}");
    for server in cluster.servers.iter().filter(|server| server.is_running()) {
        server.wait_shown(&format!("Added new peer {new}"));
    }

    // When the replaced member returns, it learns that it was removed and does not participate.
    cluster.servers[dead].start(&cluster.test_dir).wait_err("removed");
    append(&cluster.test_dir, "on", rest[0]);
    cluster.servers[dead].kill();
    let all = messages_at_the_end(&cluster);
    assert_eq!(all[..2], ["precious", "on"], "{all:?}");
}

#[test]
fn a_member_can_move_to_another_address() {
    let mut cluster = Cluster::start(3);
    append(&cluster.test_dir, "precious", cluster.port(0));
    let moved = cluster.follower();
    let (old, dir) = (cluster.servers[moved].address(), cluster.servers[moved].dir().to_owned());
    let id = cluster.id_of(cluster.port(moved)).expect("a member");
    let [port] = free_ports();
    let (list, place) = (cluster.list.clone(), dir.clone());
    let there = || Server::with_dir(&list, port, &place);
    let new = format!(":{port}");
    // The other members do not know the new address yet.
    cluster.servers[moved].terminate();
    let mut early = there();
    let waits = early.start(&cluster.test_dir).wait_err("the cluster expects this member");
    assert!([&*old, &*new, "raft member update"].iter().all(|it| waits.contains(it)), "{waits}");
    early.terminate();

    cluster.start_all();
    append(&cluster.test_dir, "connected", cluster.port(moved));
    let updated =
        member(&cluster, &["update", &old, &new]).exits(0).says([format!("start it at {new}")]);
    assert_eq!(updated.out, format!("member n{id} is now at {new}\n"));
    cluster.servers[moved].process().wait_err(&new);
    cluster.servers[moved].terminate();
    cluster.servers[moved] = there();
    cluster.start_all();
    append(&cluster.test_dir, "count", port);
    cluster.servers[moved].wait_shown("Count 3");
    assert_eq!(cluster.id_of(port), Some(id));
    // The data directory now stores the new address.
    let node = fs::read_to_string(dir.join("member/NODE")).expect("a text");
    assert!(node.contains(&format!("address {new}\n")), "{node}");
    cluster.servers[moved].kill();
    let other = (0..3).find(|at| *at != moved).expect("another");
    cluster.servers[other].kill();
    cluster.servers[moved].start(&cluster.test_dir);
    append(&cluster.test_dir, "two-of-three", port);
    cluster.start_all();
    let all = messages_at_the_end(&cluster);
    assert_eq!(all[..4], ["precious", "connected", "count", "two-of-three"], "{all:?}");
}

#[test]
fn a_member_that_runs_at_an_unexpected_address_is_reported() {
    let cluster = Cluster::start(3);
    let server = &cluster.servers[cluster.follower()];
    append(&cluster.test_dir, "connected", server.port);
    let [port] = free_ports();
    let (old, new) = (server.address(), format!(":{port}"));
    let status = || run(&cluster.test_dir, raft(["status", "--endpoints", &cluster.list])).out;

    member(&cluster, &["update", &old, &new]).exits(0);
    let finding = format!(
        "{new}: wrong address: the cluster expects it at this address, but it runs at {old}"
    );
    wait_until("the address is reported", || status().contains(&finding));
    member(&cluster, &["update", &new, &old]).exits(0);
    wait_until("the finding has cleared", || !status().contains("wrong address"));
}

#[test]
fn the_address_of_a_stopped_member_can_change() {
    let mut cluster = Cluster::start(3);
    let moved = cluster.follower();
    let (old, dir) = (cluster.servers[moved].address(), cluster.servers[moved].dir().to_owned());
    cluster.servers[moved].terminate();
    let [port] = free_ports();
    let new = format!(":{port}");
    member(&cluster, &["update", &old, &new]).exits(0);
    cluster.servers[moved] = Server::with_dir(&cluster.list, port, &dir);
    cluster.start_all();
    append(&cluster.test_dir, "count", port);
    cluster.servers[moved].wait_shown("Count 1");
    messages_at_the_end(&cluster);
}

#[test]
fn the_only_voter_serves_at_any_address() {
    let mut cluster = Cluster::start(1);
    append(&cluster.test_dir, "precious", cluster.port(0));
    cluster.servers[0].terminate();
    let (old, dir) = (cluster.servers[0].address(), cluster.servers[0].dir().to_owned());
    let [port] = free_ports();
    let new = format!(":{port}");
    let mut moved = Server::with_dir(&new, port, &dir);
    moved.start(&cluster.test_dir).wait_err("the cluster expects this member at");
    append(&cluster.test_dir, "count", port);
    moved.wait_shown("Count 2");
    let update = raft(["member", "update", &old, &new, "--endpoints", &new]);
    assert!(run(&cluster.test_dir, update).exits(0).out.contains(&format!("is now at {new}")));
}

#[test]
fn a_dry_run_changes_nothing_and_shows_the_majorities() {
    let mut cluster = Cluster::start(3);
    let before = cluster.members(&cluster.running());
    let follower = cluster.servers[cluster.follower()].address();
    let removed = member(&cluster, &["remove", &follower, "--dry-run"]).exits(0);
    let words: Vec<Vec<&str>> =
        removed.out.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(words[0][..3], ["phase", "voters", "majority"], "{removed:?}");
    assert!(words[1].starts_with(&["before"]) && words[1].ends_with(&["3", "none"]), "{removed:?}");
    assert!(words[2].starts_with(&["during", "both", "2", "of", "3", "and", "2", "of", "2"]));
    let rest: Vec<u16> = cluster.running();
    let rest = rest.iter().map(|port| format!(":{port}")).filter(|other| *other != follower);
    let mut rest: Vec<String> = rest.collect();
    rest.sort();
    assert!(words[3].ends_with(&[&rest[0], "or", &rest[1]]), "{removed:?}");

    let newcomer = cluster.newcomer();
    let new = cluster.servers[newcomer].address();
    let absent = member(&cluster, &["replace", &follower, &new, "--dry-run"]);
    absent.exits(1).shows_nothing().says([&new]);
    cluster.servers[newcomer].start(&cluster.test_dir).wait_err(" to be added");
    let rehearsed = member(&cluster, &["replace", &follower, &new, "--dry-run", "-o", "json"]);
    let rehearsed: Value = serde_json::from_str(&rehearsed.exits(0).out).expect("JSON");
    assert_eq!(rehearsed["dry_run"], true);
    let phases: Vec<&str> = rehearsed["phases"]
        .as_array()
        .expect("phases")
        .iter()
        .filter_map(|phase| phase["phase"].as_str())
        .collect();
    assert_eq!(phases, ["before", "during", "after"], "{rehearsed}");
    assert_eq!(cluster.members(&[cluster.port(0)])["members"], before["members"]);
}
