//! Tests with copies of a data directory that run at the same time as the original, and with
//! removed members that come back.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use raftwright_protocol::hello::{HelloReason, HelloRefused, PeerIdentity, Role};
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{Index, NodeId};

use raftwright_testkit::e2e::{
    Cluster, Load, Process, Seen, Server, Signal, Wire, address_list, agree, append, free_ports,
    messages_at_the_end, raft, remove, run, shell,
};

/// The reason that the other members give when they reject both processes.
const SAME_IDENTITY: &str = "another running process has the same identity";

/// Copies a directory, like `cp -a`.
fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).expect("a folder");
    fs::set_permissions(to, fs::metadata(from).expect("readable metadata").permissions())
        .expect("ours");
    for entry in fs::read_dir(from).expect("a folder") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        match path.is_dir() {
            true => copy(&path, &target),
            false => drop(fs::copy(&path, &target).expect("copied")),
        }
    }
}

/// Copies a member's data directory, and returns a server for the copy. If `starts_anew` is set,
/// the original is stopped during the copy and then restarted. Otherwise, it is only paused.
fn copied(cluster: &mut Cluster, original: usize, starts_anew: bool) -> Server {
    let [port] = free_ports();
    let dir = cluster.test_dir.join("copy");
    if starts_anew {
        cluster.servers[original].terminate();
        copy(cluster.servers[original].dir(), &dir);
        cluster.servers[original].start(&cluster.test_dir);
    } else {
        cluster.servers[original].process().signal(Signal::STOP);
        copy(cluster.servers[original].dir(), &dir);
        cluster.servers[original].process().signal(Signal::CONT);
    }
    append(&cluster.test_dir, "both", cluster.port(original));
    Server::with_dir(&cluster.list, port, &dir)
}

/// Returns a server that runs on the copy but advertises the original's address, as a cloned
/// machine would.
fn posing_as(cluster: &Cluster, original: usize, copy: &Server) -> Server {
    let mut server = Server::with_dir(&cluster.list, cluster.port(original), copy.dir());
    server.port = copy.port;
    server.add_arguments(&["--bind", &copy.address()]);
    server
}

/// Waits until a server has logged that it rejects both processes.
fn refuses_both(process: &Process, named: &str) {
    let lines = process.wait("that both are refused", |seen: &Seen| {
        let lines = seen.err.iter().filter(|line| line.contains(SAME_IDENTITY));
        let lines: BTreeSet<String> = lines.cloned().collect();
        (lines.len() >= 2).then_some(lines)
    });
    assert!(lines.iter().all(|line| line.contains(named)), "{lines:?}");
    assert!(lines.iter().all(|line| line.contains("stop the process that runs on a copy")));
}

#[test]
fn two_processes_with_one_identity_are_both_refused() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.running(), 2);
    load.wait_for_more(20);
    let original = cluster.follower();
    let address = cluster.servers[original].address();
    let id = cluster.id_of(cluster.port(original)).expect("a member");
    let mut duplicate = copied(&mut cluster, original, false);

    // A copy at a different address only waits, and does not disturb the original.
    duplicate.start(&cluster.test_dir).wait_err("waiting for another member to connect");
    append(&cluster.test_dir, "undisturbed", cluster.port(original));
    duplicate.kill();
    let mut duplicate = posing_as(&cluster, original, &duplicate);
    duplicate.start(&cluster.test_dir).wait_err(&format!("member n{id} of cluster"));
    let others: Vec<usize> = (0..3).filter(|&at| at != original).collect();
    for &other in &others {
        refuses_both(cluster.servers[other].process(), &format!("rejected {address} (n{id})"));
    }
    duplicate.process().wait_err(SAME_IDENTITY);
    cluster.servers[original].process().wait_err(SAME_IDENTITY);
    // `raft why` reports the same problem.
    let args = ["why", "--timeout", "5s", "--endpoints", &cluster.list];
    let why = run(&cluster.test_dir, raft(args)).exits(3);
    let named = format!("{address}: rejected: ");
    let says = |line: &str| line.starts_with(&named) && line.contains(SAME_IDENTITY);
    assert!(why.out.lines().any(says), "{why:?}");
    // The other two members still form a quorum.
    load.wait_for_more(20);
    let ports = others.iter().map(|&at| cluster.port(at)).collect::<Vec<_>>();
    let report = load.finish();

    // Neither process can vote or acknowledge entries.
    let leader = cluster.leader_among(&ports);
    let follower = others.iter().copied().find(|&at| at != leader).expect("the other member");
    cluster.servers[follower].kill();
    let list = address_list(&[cluster.port(leader)]);
    let args = ["log", "append", "unconfirmed", "--endpoints", &list, "--timeout", "4s"];
    let lost = run(&cluster.test_dir, raft(args)).shows_nothing();
    assert!([Some(4), Some(5)].contains(&lost.code), "{lost:?}");

    // Once one process has exited, the other is accepted as a member again.
    duplicate.kill();
    append(&cluster.test_dir, "welcome-back", cluster.port(original));
    cluster.start_all();
    append(&cluster.test_dir, "all-there", cluster.port(follower));
    agree(&cluster, &report);
}

#[test]
fn two_processes_with_equal_numbers_of_starts_are_both_refused() {
    let mut cluster = Cluster::start(3);
    let original = cluster.follower();
    let address = cluster.servers[original].address();
    let id = cluster.id_of(cluster.port(original)).expect("a member");
    let duplicate = copied(&mut cluster, original, true);
    let mut duplicate = posing_as(&cluster, original, &duplicate);
    duplicate.start(&cluster.test_dir).wait_err(&format!("member n{id} of cluster"));
    for other in (0..3).filter(|&at| at != original) {
        refuses_both(cluster.servers[other].process(), &format!("rejected {address} (n{id})"));
    }
    cluster.servers[original].process().wait_err(SAME_IDENTITY);
    duplicate.process().wait_err(SAME_IDENTITY);
    // Once the copy has exited, the original is accepted again without a restart.
    duplicate.kill();
    append(&cluster.test_dir, "welcome-back", cluster.port(original));
}

#[test]
fn a_removed_member_does_not_return_by_itself() {
    let mut cluster = Cluster::start(3);
    append(&cluster.test_dir, "first", cluster.port(0));
    let gone = cluster.follower();
    let (port, address) = (cluster.port(gone), cluster.servers[gone].address());
    let id = cluster.id_of(port).expect("a member");
    let others: Vec<u16> = (0..3).filter(|&at| at != gone).map(|at| cluster.port(at)).collect();
    // The member is removed while it is stopped, so it does not know about its removal.
    cluster.servers[gone].kill();
    remove(&cluster.test_dir, port, others[0]).exits(0);
    append(&cluster.test_dir, "without-it", others[0]);
    for _ in 0..2 {
        let process = cluster.servers[gone].start(&cluster.test_dir);
        process.wait_err("removed from its cluster at index ");
        cluster.servers[gone].terminate();
    }
    cluster.servers[gone].start(&cluster.test_dir);
    let args = ["log", "append", "lost", "--endpoints", &address, "--timeout", "20s"];
    run(&cluster.test_dir, raft(args)).exits(1).shows_nothing().says(["addserver", &address]);
    let members = cluster.members(&others);
    let rows = members["members"].as_array().expect("a list");
    assert!(rows.iter().all(|row| row["id"] != id), "{members}");
    assert_eq!(rows.len(), 2, "{members}");
    append(&cluster.test_dir, "still-without-it", others[1]);
}

/// A member loses its disk and is started from an old copy of its data directory. The copy lacks
/// entries that the member acknowledged, so it must be rejected no matter how often it is
/// restarted.
#[test]
fn an_old_copy_is_refused_after_any_number_of_starts() {
    let mut cluster = Cluster::start(3);
    let original = cluster.follower();
    let [first, second] = [1, 2].map(|step| (original + step) % 3);
    let backup = cluster.test_dir.join("backup");
    cluster.servers[original].terminate();
    copy(cluster.servers[original].dir(), &backup);
    cluster.servers[original].start(&cluster.test_dir);
    append(&cluster.test_dir, "kept", cluster.port(original));
    // Stop one of the other members, so that it misses the next message.
    cluster.servers[first].terminate();
    append(&cluster.test_dir, "ACKNOWLEDGED", cluster.port(second));
    cluster.servers[second].kill();
    cluster.servers[original].kill();
    fs::remove_dir_all(cluster.servers[original].dir()).expect("removed");
    copy(&backup, cluster.servers[original].dir());

    cluster.servers[first].start(&cluster.test_dir);
    for _ in 0..4 {
        let process = cluster.servers[original].start(&cluster.test_dir);
        process.wait_err("its data directory is a copy made before startup 2");
        let lost = raft(["log", "append", "lost", "--timeout", "1s", "--endpoints", &cluster.list]);
        run(&cluster.test_dir, lost).exits(4).shows_nothing();
        cluster.servers[original].terminate();
    }
    // The cluster has a quorum again. The copy is still rejected, and the printed command solves
    // the problem.
    cluster.servers[second].start(&cluster.test_dir);
    append(&cluster.test_dir, "together", cluster.port(second));
    let process = cluster.servers[original].start(&cluster.test_dir);
    let hint = process.wait_err("its data directory is a copy made before startup 2");
    let (_, command) = hint.split_once("replace the member: raft ").expect("a command");
    cluster.servers[original].terminate();
    fs::remove_dir_all(cluster.servers[original].dir()).expect("removed");
    cluster.servers[original].start(&cluster.test_dir).wait_err("waiting to be replaced");
    run(&cluster.test_dir, shell(&format!("$RAFT {command}"))).exits(0);
    append(&cluster.test_dir, "again", cluster.port(original));
    let all = messages_at_the_end(&cluster);
    assert_eq!(all[..4], ["kept", "ACKNOWLEDGED", "together", "again"], "{all:?}");
}

#[test]
fn an_unknown_server_cannot_remove_members() {
    let mut cluster = Cluster::start(3);
    append(&cluster.test_dir, "before", cluster.port(0));
    for server in &cluster.servers {
        let (_, welcome) = Wire::dial_as(server.port, Role::Client, PeerIdentity::default())
            .expect("a running server");
        let unknown_peer = PeerIdentity { incarnation: 7, ..PeerIdentity::default() };
        for role in [Role::Admission, Role::InitialMember] {
            let (mut wire, _) = Wire::dial_as(server.port, role, unknown_peer.clone())
                .expect("an answer to the hello");
            let refuser = PeerIdentity { id: Some(NodeId(9)), ..welcome.from.clone() };
            let reason = HelloReason::Removed { at: Index(1 << 40) };
            let refused = HelloRefused { reason, refuser, refused: welcome.from.clone() };
            wire.say([Frame::Refused(Box::new(refused))]).expect("an open connection");
        }
        server.process().wait_err("says that this member was removed from its cluster");
    }
    append(&cluster.test_dir, "after", cluster.port(1));
    cluster.kill_all();
    cluster.start_all();
    let all = messages_at_the_end(&cluster);
    assert_eq!(all[..2], ["before", "after"], "{all:?}");
}
