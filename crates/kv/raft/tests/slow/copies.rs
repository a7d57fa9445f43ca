//! Tests with copies of a data directory that run at the same time as the original, and with
//! removed members that come back.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use raftwright_protocol::hello::{HelloReason, HelloRejected, PeerIdentity, Role};
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{Index, NodeId};

use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Load, Server, Signal, Wire, address_list, agree, append, free_ports,
    messages_at_the_end, raft, remove, run, shell,
};

const ELSEWHERE: &str = "it does not answer at its recorded address";
const ROLLED_BACK: &str = "was rolled back to a copy made before startup 2";

/// Copies a directory, like `cp -a`.
pub(crate) fn copy(from: &Path, to: &Path) {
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
    let dir = cluster.test_dir.join(format!("copy-{original}"));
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

#[test]
fn clones_neither_vote_nor_disturb_the_originals() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.running(), 2);
    load.wait_for_more(20);
    // The first clone has been started as often as its original, and the others once more.
    let mut clones = [0, 1, 2].map(|original| {
        let copy = copied(&mut cluster, original, original == 0);
        posing_as(&cluster, original, &copy)
    });
    for clone in &mut clones {
        clone.start(&cluster.test_dir).wait_err(ELSEWHERE);
    }
    load.wait_for_more(20);
    for original in 0..3 {
        append(&cluster.test_dir, "undisturbed", cluster.port(original));
    }
    let report = load.finish();

    // The clones do not stand in for originals that are down.
    let leader = cluster.leader();
    for follower in (0..3).filter(|at| *at != leader) {
        cluster.servers[follower].kill();
    }
    clones[(leader + 1) % 3].process().wait_err("connection refused");
    let list = address_list(&[cluster.port(leader)]);
    let args = ["log", "append", "unconfirmed", "--endpoints", &list, "--timeout", "3s"];
    let lost = run(&cluster.test_dir, raft(args)).shows_nothing();
    assert!([Some(4), Some(5)].contains(&lost.code), "{lost:?}");

    cluster.start_all();
    append(&cluster.test_dir, "all-there", cluster.port(leader));
    agree(&cluster, &report);
}

#[test]
fn copies_at_other_addresses_accept_no_writes_while_the_originals_are_down() {
    let mut cluster = Cluster::start(3);
    let copies = [0, 1, 2].map(|original| copied(&mut cluster, original, false));
    cluster.kill_all();
    let list = address_list(&copies.each_ref().map(|copy| copy.port));
    let mut copies = copies.map(|copy| Server::with_dir(&list, copy.port, copy.dir()));
    for copy in &mut copies {
        copy.start(&cluster.test_dir).wait_err("the cluster expects this member at");
    }
    let args = ["log", "append", "forked", "--endpoints", &list, "--timeout", "5s"];
    run(&cluster.test_dir, raft(args)).exits(4).shows_nothing();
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
fn an_old_copy_is_rejected_after_any_number_of_starts() {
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
        process.wait_err(ROLLED_BACK);
        let lost = raft(["log", "append", "lost", "--timeout", "1s", "--endpoints", &cluster.list]);
        run(&cluster.test_dir, lost).exits(4).shows_nothing();
        cluster.servers[original].terminate();
    }
    // The cluster has a quorum again. The copy is still rejected, and the printed command solves
    // the problem.
    cluster.servers[second].start(&cluster.test_dir);
    append(&cluster.test_dir, "together", cluster.port(second));
    let process = cluster.servers[original].start(&cluster.test_dir);
    process.wait_err(ROLLED_BACK);
    wait_until("the diagnosis advises a replacement", || {
        let why = run(&cluster.test_dir, raft(["why", "--endpoints", &cluster.list]));
        format!("{}{}", why.out, why.err).contains("raft member replace")
    });
    cluster.servers[original].terminate();
    fs::remove_dir_all(cluster.servers[original].dir()).expect("removed");
    let hint =
        cluster.servers[original].start(&cluster.test_dir).wait_err("waiting to be replaced");
    let (_, command) = hint.rsplit_once("raft ").expect("a command");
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
            let rejecter = PeerIdentity { id: Some(NodeId(9)), ..welcome.from.clone() };
            let reason = HelloReason::Removed { at: Index(1 << 40) };
            let rejected = HelloRejected { reason, rejecter, rejected: welcome.from.clone() };
            wire.say([Frame::Rejected(Box::new(rejected))]).expect("an open connection");
            // The pong shows that the server has handled the claim.
            wire.say([Frame::Ping { nonce: 1 }]).expect("an open connection");
            let deadline = Instant::now() + Duration::from_secs(30);
            while !matches!(wire.hear(deadline).expect("a pong"), Frame::Pong { .. }) {}
        }
    }
    append(&cluster.test_dir, "after", cluster.port(1));
    cluster.kill_all();
    cluster.start_all();
    let all = messages_at_the_end(&cluster);
    assert_eq!(all[..2], ["before", "after"], "{all:?}");
}
