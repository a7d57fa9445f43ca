//! Tests of members with an unexpected identity: they have lost their data, belong to another
//! cluster, or have a different list of initial members.

use std::fs;

use raftwright_testkit::e2e::{
    Cluster, Server, address_list, append, free_ports, messages_at_the_end, raft, run, shell,
};

#[test]
fn a_member_without_data_cannot_vote_and_prints_the_remedy() {
    let mut cluster = Cluster::start(3);
    append(&cluster.test_dir, "precious", cluster.port(0));
    let wiped = cluster.follower();
    let address = cluster.servers[wiped].address();
    let id = cluster.id_of(cluster.port(wiped)).expect("a member");
    cluster.servers[wiped].kill();
    fs::remove_dir_all(cluster.servers[wiped].dir()).expect("removed");
    let process = cluster.servers[wiped].start(&cluster.test_dir);
    let hint = process.wait_err("waiting to be replaced: raft member replace ");
    assert!(hint.contains(&format!("'{address}'")), "the hint has no exact command: {hint}");
    // The other members print the same command.
    let name = format!("'n{id}' '{address}' --endpoints ");
    for server in cluster.servers.iter().filter(|server| server.address() != address) {
        server.process().wait_err(&format!("raft member replace {name}"));
    }

    // The other two members still form a quorum.
    let rest: Vec<_> =
        cluster.running().into_iter().filter(|&at| at != cluster.port(wiped)).collect();
    append(&cluster.test_dir, "still-here", rest[0]);
    // A single member is not a quorum, and the vote of the wiped server does not count.
    let other = cluster
        .servers
        .iter()
        .position(|server| server.port == rest[1])
        .expect("the position of this server");
    cluster.servers[other].kill();
    let asked = address_list(&rest[..1]);
    let args = ["-C", "clientcommand", "-m", "lost", "-S", &asked, "--timeout", "3s"];
    run(&cluster.test_dir, raft(args)).exits(4).shows_nothing();
    cluster.start_all();
    append(&cluster.test_dir, "all-there", rest[0]);

    // The printed command solves the problem.
    let (_, command) = hint.split_once("raft ").expect("a command");
    run(&cluster.test_dir, shell(&format!("$RAFT {command}"))).exits(0);
    let all = messages_at_the_end(&cluster);
    assert_eq!(all[..3], ["precious", "still-here", "all-there"], "{all:?}");
}

#[test]
fn initial_members_wait_until_a_wrong_list_is_corrected() {
    let mut cluster = Cluster::new(3);
    let [absent] = free_ports();
    let mistyped = address_list(&[cluster.port(0), absent, cluster.port(2)]);
    let dir = cluster.servers[2].dir().to_owned();
    cluster.servers[2] = Server::with_dir(&mistyped, cluster.port(2), &dir);
    cluster.start_all();
    for server in &cluster.servers {
        let line = server.process().wait_err("the lists of initial members differ");
        let mut addresses = mistyped.split(',').chain(cluster.list.split(','));
        assert!(addresses.all(|address| line.contains(address)), "{line}");
    }
    let odd = cluster.servers[2].address();
    let endpoints = address_list(&[2, 1, 0].map(|at| cluster.port(at)));
    let status = run(&cluster.test_dir, raft(["status", "--endpoints", &endpoints])).exits(3);
    let finding = format!("{odd}: different list: it was started with the initial members");
    assert!(status.out.contains(&finding), "{status:?}");
    status.says(["restart the server that has the wrong list"]);
    let first = cluster.servers[0].address();
    let args = ["-C", "clientcommand", "-m", "lost", "-S", &first, "--timeout", "1s"];
    run(&cluster.test_dir, raft(args)).exits(4);

    cluster.servers[2].kill();
    cluster.servers[2] = Server::with_dir(&cluster.list, cluster.port(2), &dir);
    cluster.start_all();
    append(&cluster.test_dir, "formed", cluster.port(0));
}

#[test]
fn another_list_after_the_bootstrap_is_ignored_with_a_warning() {
    let mut cluster = Cluster::start(2);
    append(&cluster.test_dir, "before", cluster.port(0));
    let [absent] = free_ports();
    cluster.servers[1].terminate();
    let list = address_list(&[cluster.port(1), absent]);
    let dir = cluster.servers[1].dir().to_owned();
    cluster.servers[1] = Server::with_dir(&list, cluster.port(1), &dir);
    cluster.servers[1].start(&cluster.test_dir).wait_err("ignored");
    append(&cluster.test_dir, "after", cluster.port(1));
    let all = messages_at_the_end(&cluster);
    assert_eq!(all[..2], ["before", "after"], "{all:?}");
}

#[test]
fn a_member_of_another_cluster_is_rejected() {
    let mut cluster = Cluster::start(3);
    append(&cluster.test_dir, "ours", cluster.port(0));
    let unknown_peer = cluster.follower();
    let port = cluster.port(unknown_peer);
    cluster.servers[unknown_peer].kill();
    // Start a separate single-member cluster at the address of the killed member.
    let dir = cluster.test_dir.join("unknown_peer");
    let mut other = Server::with_dir(&format!(":{port}"), port, &dir);
    other.start(&cluster.test_dir);
    append(&cluster.test_dir, "theirs", port);
    let rest: Vec<_> = cluster.running();
    append(&cluster.test_dir, "ours-again", rest[0]);
    other.kill();
    cluster.start_all();
    let all = messages_at_the_end(&cluster);
    assert_eq!(all[..2], ["ours", "ours-again"], "{all:?}");
}

#[test]
fn a_blocked_reader_does_not_stop_the_server() {
    use std::process::Stdio;
    let cluster = Cluster::new(1);
    let server = &cluster.servers[0];
    for stalled in [true, false] {
        let mut command = server.command();
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().expect("the server starts");
        // Either keep the pipe open without reading it, or close it.
        let pipe = child.stdout.take().filter(|_| stalled);
        append(&cluster.test_dir, "x".repeat(100_000), server.port);
        for _ in 0..3 {
            append(&cluster.test_dir, "print", server.port);
        }
        append(&cluster.test_dir, "on", server.port);
        assert_eq!(child.try_wait().expect("a readable status"), None, "the server has ended");
        drop(pipe);
        append(&cluster.test_dir, "and on", server.port);
        child.kill().expect("killed");
        child.wait().expect("ended");
    }
}
