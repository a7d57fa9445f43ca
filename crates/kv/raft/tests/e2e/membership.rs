//! Tests of adding and removing servers.

use std::fs;

use raftwright_testkit::e2e::health::assert_healthy_but_for_load;
use raftwright_testkit::e2e::{
    Cluster, Load, Process, TIMEOUT, add, agree, append, messages_at_the_end, raft, remove, run,
};

/// Starts another server and adds it. Returns its position.
fn grow(cluster: &mut Cluster) -> usize {
    let newcomer = cluster.newcomer();
    cluster.servers[newcomer].start(&cluster.test_dir).wait_err(" to be added");
    add(&cluster.test_dir, cluster.port(newcomer), cluster.port(0)).exits(0);
    newcomer
}

#[test]
fn a_stopped_server_cannot_be_added() {
    let mut cluster = Cluster::start(3);
    let newcomer = cluster.newcomer();
    let address = cluster.servers[newcomer].address();
    let start = format!("raft -c '{}' -p '{address}'", cluster.list);
    add(&cluster.test_dir, cluster.port(newcomer), cluster.port(0))
        .exits(1)
        .shows_nothing()
        .says([&address, &start]);
    assert_eq!(cluster.id_of(cluster.port(newcomer)), None);
    append(&cluster.test_dir, "count", cluster.port(0));
    for server in &cluster.servers[..3] {
        server.wait_shown("Count 1");
        assert_eq!(server.shown(), ["Count 1"], "{}", server.address());
    }
}

#[test]
fn a_waiting_server_accepts_no_messages() {
    let mut cluster = Cluster::start(1);
    let newcomer = cluster.newcomer();
    cluster.servers[newcomer].start(&cluster.test_dir).wait_err(" to be added");
    let asked = cluster.servers[newcomer].address();
    let args = ["-C", "clientcommand", "-m", "lost", "-S", &asked, "--timeout", "1s"];
    run(&cluster.test_dir, raft(args)).exits(4).shows_nothing().says([&asked]);
    add(&cluster.test_dir, cluster.port(newcomer), cluster.port(0)).exits(0);
    append(&cluster.test_dir, "count", cluster.port(newcomer));
    cluster.servers.iter().for_each(|server| drop(server.wait_shown("Count 1")));
}

#[test]
fn adding_a_member_twice_is_reported() {
    let cluster = Cluster::start(3);
    let present = add(&cluster.test_dir, cluster.port(2), cluster.port(0)).exits(0);
    assert!(present.out.contains("already"), "{present:?}");
    append(&cluster.test_dir, "count", cluster.port(0));
    cluster.servers[2].wait_shown("Count 1");
    assert_eq!(cluster.servers[2].shown(), ["Count 1"]);
}

#[test]
fn removal_errors_name_the_cause() {
    let mut cluster = Cluster::start(1);
    let newcomer = cluster.newcomer();
    let address = cluster.servers[newcomer].address();
    let absent = remove(&cluster.test_dir, cluster.port(newcomer), cluster.port(0));
    absent.exits(3).shows_nothing().says([&address]);
    remove(&cluster.test_dir, cluster.port(0), cluster.port(0)).exits(1).shows_nothing();
    append(&cluster.test_dir, "still here", cluster.port(0));
}

#[test]
fn a_removed_leader_transfers_leadership_and_can_be_added_again() {
    let mut cluster = Cluster::start(3);
    append(&cluster.test_dir, "first", cluster.port(0));
    let old = cluster.leader();
    let (port, address) = (cluster.port(old), cluster.servers[old].address());
    let id = cluster.id_of(port).expect("an id");
    remove(&cluster.test_dir, port, port).exits(0);
    let rest: Vec<_> = cluster.running().into_iter().filter(|&other| other != port).collect();
    let line = format!("Removed peer {address}");
    for server in cluster.servers.iter().filter(|server| server.port != port) {
        server.wait_shown(&line);
    }
    append(&cluster.test_dir, "count", rest[0]);

    // The removed server keeps running, and clients are told how to add it again. The same is true
    // after a restart.
    let asks = |cluster: &Cluster| {
        let args = ["-C", "clientcommand", "-m", "lost", "-S", &address, "--timeout", "20s"];
        run(&cluster.test_dir, raft(args)).exits(1).shows_nothing().says(["addserver", &address]);
    };
    asks(&cluster);
    let identity = |cluster: &Cluster| fs::read(cluster.servers[old].dir().join("member/NODE"));
    let removed = identity(&cluster).expect("an identity");
    cluster.servers[old].terminate();
    cluster.servers[old].start(&cluster.test_dir);
    asks(&cluster);
    assert_eq!(
        identity(&cluster).expect("an identity"),
        removed,
        "a restart does not change the identity"
    );

    add(&cluster.test_dir, port, rest[0]).exits(0);
    let server = &cluster.servers[old];
    server.wait_shown(&format!("Added new peer {address}"));
    server.wait_shown("Count 2");
    assert!(cluster.id_of(port).expect("an id") > id.max(3), "an id is never used again");
    let all = messages_at_the_end(&cluster);
    assert_eq!(all[..2], ["first", "count"], "{all:?}");
    cluster.servers[old].kill();
    cluster.servers[old].start(&cluster.test_dir);
    append(&cluster.test_dir, "a member again", port);
}

#[test]
fn a_cluster_grows_from_one_to_three_and_shrinks_again() {
    let mut cluster = Cluster::start(1);
    append(&cluster.test_dir, "first", cluster.port(0));
    let second = grow(&mut cluster);
    let third = grow(&mut cluster);
    // Any two of the three voters form a quorum.
    let leader = cluster.leader();
    cluster.servers[leader].kill();
    append(&cluster.test_dir, "second", cluster.running()[0]);
    cluster.start_all();
    remove(&cluster.test_dir, cluster.port(0), cluster.port(second)).exits(0);
    remove(&cluster.test_dir, cluster.port(second), cluster.port(third)).exits(0);
    cluster.servers[0].kill();
    cluster.servers[second].kill();
    let all = messages_at_the_end(&cluster);
    assert_eq!(all[..2], ["first", "second"], "{all:?}");
}

#[test]
fn a_second_change_waits_for_the_first() {
    let mut cluster = Cluster::start(1);
    let newcomers = [cluster.newcomer(), cluster.newcomer()];
    let mut changes = Vec::new();
    for newcomer in newcomers {
        cluster.servers[newcomer].start(&cluster.test_dir).wait_err(" to be added");
    }
    for newcomer in newcomers {
        let address = cluster.servers[newcomer].address();
        let command = raft(["-C", "addserver", "-m", &address, "-S", &cluster.list]);
        changes.push(Process::spawn(command, "addserver", &cluster.test_dir.record("addserver")));
    }
    for change in changes {
        let ended = change.ends_within(TIMEOUT).expect("the change ends");
        assert_eq!(ended.code(), Some(0), "{}", ended.story());
    }
    for newcomer in newcomers {
        let line = format!("Added new peer {}", cluster.servers[newcomer].address());
        cluster.servers.iter().for_each(|server| drop(server.wait_shown(&line)));
    }
}

#[test]
fn status_reports_members_with_problems() {
    let mut cluster = Cluster::start(3);
    let status = |cluster: &Cluster| {
        let list = cluster.list.clone();
        run(&cluster.test_dir, raft(["status", "--timeout", "5s", "--endpoints", &list]))
    };
    // A member that has handled a message knows the leader.
    cluster.running().iter().for_each(|&port| drop(append(&cluster.test_dir, "beer", port)));
    let as_json = raft(["status", "-o", "json", "--timeout", "5s", "--endpoints", &cluster.list]);
    assert_healthy_but_for_load(&run(&cluster.test_dir, as_json));
    let well = status(&cluster);
    assert!(matches!(well.code, Some(0 | 3)), "{well:?}");
    for server in &cluster.servers {
        assert!(well.out.contains(&server.address()), "{well:?}");
    }
    assert!(!well.out.contains("no response"), "{well:?}");
    let follower = cluster.follower();
    cluster.servers[follower].kill();
    let unwell = status(&cluster).exits(3);
    let address = cluster.servers[follower].address();
    let row = unwell.out.lines().find(|line| line.contains(&address)).unwrap_or_default();
    assert!(row.contains("no response"), "{unwell:?}");
}

#[test]
fn leadership_is_transferred_on_request() {
    let cluster = Cluster::start(3);
    for _ in 0..3 {
        let (from, to) = (cluster.leader(), cluster.follower());
        let (from, to) = (cluster.servers[from].address(), cluster.servers[to].address());
        let command = raft(["member", "move-leader", &to, "--endpoints", &from]);
        let transferred = run(&cluster.test_dir, command).exits(0);
        assert_eq!(transferred.out, format!("{to} is now the leader\n"));
        append(&cluster.test_dir, "beer", cluster.port(0));
    }
}

#[test]
fn members_change_under_load_while_leaders_are_killed() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.running(), 3);
    let newcomer = cluster.newcomer();
    let (port, address) = (cluster.port(newcomer), cluster.servers[newcomer].address());
    cluster.servers[newcomer].start(&cluster.test_dir).wait_err(" to be added");
    for verb in ["addserver", "removeserver"] {
        load.wait_for_more(50);
        // The new server can be used as an endpoint, or be the leader, only after it has been
        // added.
        let members = if verb == "addserver" { 3 } else { 4 };
        let leader = cluster.leader_among(&cluster.running()[..members]);
        let command = raft(["-C", verb, "-m", &address, "-S", &cluster.list]);
        let change = Process::spawn(command, verb, &cluster.test_dir.record(verb));
        cluster.servers[leader].kill();
        let ended = change.ends_within(TIMEOUT).expect("the change ends");
        assert_eq!(ended.code(), Some(0), "{verb}: {}", ended.story());
        cluster.start_all();
        assert_eq!(cluster.id_of(port).is_some(), verb == "addserver", "after {verb}");
    }
    load.wait_for_more(50);
    let report = load.finish();
    cluster.servers[newcomer].kill();
    agree(&cluster, &report);
}
