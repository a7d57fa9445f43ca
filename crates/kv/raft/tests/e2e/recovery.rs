//! Tests of disaster recovery. A new cluster is started from a saved snapshot, or from the last
//! member of a cluster that lost its quorum. Servers of the old and the new cluster must reject
//! each other.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use raftwright_testkit::e2e::{
    Cluster, Ended, Server, TestDir, add, address_list, append, free_ports, raft, run,
};

fn text(path: &Path) -> &str {
    path.to_str().expect("text")
}

fn json(test_dir: &TestDir, args: &[&str]) -> Value {
    let ended = run(test_dir, raft(args.iter().chain(&["-o", "json"]))).exits(0);
    serde_json::from_str(&ended.out).unwrap_or_else(|error| panic!("{error}: {ended:?}"))
}

/// The hint that is logged when servers of the two clusters reject each other.
const REJECTED: &str = "both clusters go on";

/// Returns the cluster ID stored in a data directory.
fn cluster_of(test_dir: &TestDir, dir: &Path) -> Value {
    json(test_dir, &["log", "stat", text(dir)])["cluster"].clone()
}

/// Saves a snapshot that contains three messages and a key, and returns its path. A fourth message
/// is appended too late to be included.
fn saved(cluster: &Cluster) -> PathBuf {
    for message in ["one", "two", "three"] {
        append(&cluster.test_dir, message, cluster.port(0));
    }
    let endpoint = cluster.servers[0].address();
    run(&cluster.test_dir, raft(["put", "beer", "cold", "--endpoints", &endpoint])).exits(0);
    run(&cluster.test_dir, raft(["backup", "snapshot", "--endpoints", &endpoint])).exits(0);
    append(&cluster.test_dir, "too-late", cluster.port(0));
    let file = cluster.test_dir.join("kept.snap");
    let dir = text(cluster.servers[0].dir());
    run(&cluster.test_dir, raft(["backup", "save", dir, text(&file)]))
        .exits(0)
        .says(["writes after index"]);
    file
}

fn restore(test_dir: &TestDir, file: &Path, dir: &Path, more: &[&str]) -> Ended {
    let args = ["backup", "restore", text(file), "--data-dir", text(dir)];
    run(test_dir, raft(args.iter().chain(more)))
}

/// Starts a server in an existing directory.
fn start(test_dir: &TestDir, port: u16, dir: &Path) -> Server {
    let mut server = Server::with_dir(&format!(":{port}"), port, dir);
    server.start(test_dir);
    server
}

#[test]
fn a_saved_snapshot_can_start_a_new_cluster() {
    let mut cluster = Cluster::start(1);
    let file = saved(&cluster);
    let dir = text(cluster.servers[0].dir()).to_owned();
    let listed = json(&cluster.test_dir, &["backup", "ls", &dir]);
    assert_eq!(listed["snapshots"][0]["fault"], Value::Null, "{listed}");
    let seen = json(&cluster.test_dir, &["backup", "inspect", text(&file)]);
    assert_eq!((&seen["messages"], &seen["keys"]), (&3.into(), &1.into()), "{seen}");
    let same = json(&cluster.test_dir, &["backup", "inspect", &dir]);
    assert_eq!((&same["index"], &same["messages"]), (&seen["index"], &seen["messages"]));
    assert_eq!(json(&cluster.test_dir, &["log", "verify", &dir])["snapshots"][0]["serves"], true);
    let verified = run(&cluster.test_dir, raft(["log", "verify", &dir])).exits(0);
    assert!(verified.out.contains("; 1 intact snapshot"), "{verified:?}");

    let [port] = free_ports();
    let listen = format!(":{port}");
    let new = cluster.test_dir.join("new");
    let restored = restore(&cluster.test_dir, &file, &new, &["--listen", &listen]).exits(0);
    restored.says(["next: raft server --listen", "raft member add"]);
    let mut server = start(&cluster.test_dir, port, &new);
    let index = append(&cluster.test_dir, "count", port).index();
    assert!(Some(index) > seen["index"].as_u64(), "indexes continue: {index}");
    // The count includes the three messages from the snapshot and this one.
    server.wait_shown("Count 4");
    let got = run(&cluster.test_dir, raft(["get", "beer", "--endpoints", &listen])).exits(0);
    assert_eq!(got.out, "cold\n");
    assert_ne!(cluster_of(&cluster.test_dir, &new), seen["cluster"]);

    // The new cluster can grow and restart.
    let [new_port] = free_ports();
    cluster.servers.push(Server::new(&cluster.test_dir, &listen, new_port));
    let place = cluster.servers.len() - 1;
    cluster.servers[place].start(&cluster.test_dir).wait_err("listening at");
    add(&cluster.test_dir, new_port, port).exits(0);
    append(&cluster.test_dir, "count", port);
    cluster.servers[place].wait_shown("Count 5");
    server.kill();
    server.start(&cluster.test_dir);
    append(&cluster.test_dir, "count", port);
    cluster.servers[place].wait_shown("Count 6");
}

/// Returns a single-member cluster in which two keys were written. Revision 4 then deleted one of
/// them, and revision 5 changed the other.
fn after_a_wrong_delete() -> Cluster {
    let cluster = Cluster::start(1);
    for line in ["put beer cold", "put tea hot", "del beer", "put tea cold"] {
        let line = format!("{line} --endpoints {}", cluster.list);
        run(&cluster.test_dir, raft(line.split(' '))).exits(0);
    }
    cluster
}

fn assert_is_at_revision_3(test_dir: &TestDir, port: u16) {
    let ask = |line: &str| run(test_dir, raft(format!("{line} --endpoints :{port}").split(' ')));
    assert_eq!(["get beer", "get tea"].map(|line| ask(line).exits(0).out), ["cold\n", "hot\n"]);
    let put = json(test_dir, &["put", "wine", "red", "--endpoints", &format!(":{port}")]);
    assert!(put["revision"].as_u64() > Some(100_000_000), "{put}");
}

#[test]
fn a_snapshot_is_restored_to_a_revision_before_a_wrong_delete() {
    let cluster = after_a_wrong_delete();
    let (test_dir, file, [port, other]) = (&cluster.test_dir, saved(&cluster), free_ports());
    let seen = run(test_dir, raft(["backup", "inspect", text(&file)])).exits(0);
    assert!(seen.out.contains("restorable  revisions 1 to 6"), "{seen:?}");
    let (new, listen) = (test_dir.join("new"), format!(":{port}"));
    let to = |revision| {
        restore(test_dir, &file, &new, &["--listen", &listen, "--to-revision", revision])
    };
    for revision in ["0", "7"] {
        to(revision).exits(1).says(["only revisions 1 to 6", "nothing was changed"]);
    }
    to("3").exits(0).says(["rewinding the keys to revision 3"]);
    let _server = start(test_dir, port, &new);
    assert_is_at_revision_3(test_dir, port);

    let list = address_list(&[port, other]);
    let ids = ["3", "4"].map(|revision| {
        let more =
            ["--listen", &listen, "--cluster", &list, "--token", "a", "--to-revision", revision];
        restore(test_dir, &file, &test_dir.join(revision), &more).exits(0);
        cluster_of(test_dir, &test_dir.join(revision))
    });
    assert_ne!(ids[0], ids[1], "members with different states are in different clusters");
}

#[test]
fn a_stopped_member_is_recovered_to_a_revision_in_its_log() {
    let mut cluster = after_a_wrong_delete();
    cluster.servers[0].kill();
    let (test_dir, dir) = (&cluster.test_dir, cluster.servers[0].dir());
    let seen = json(test_dir, &["backup", "inspect", text(dir)]);
    assert_eq!(seen["restorable"], serde_json::json!({ "start": 1, "end": 5 }), "{seen}");
    let recover = ["backup", "recover", text(dir), "--force-new-cluster", "--to-revision", "3"];
    run(test_dir, raft(recover)).exits(2).says(["--to-revision 3 --yes"]);
    run(test_dir, raft(recover.iter().chain(&["--yes"]))).exits(0);
    let _server = start(test_dir, cluster.port(0), dir);
    assert_is_at_revision_3(test_dir, cluster.port(0));
}

#[test]
fn a_restore_does_not_stop_the_members_that_keep_serving() {
    let mut cluster = Cluster::start(3);
    let file = saved(&cluster);
    let port = cluster.port(0);
    cluster.servers[0].kill();
    let new = cluster.test_dir.join("new");
    restore(&cluster.test_dir, &file, &new, &["--listen", &format!(":{port}")]).exits(0);
    // The other members of the old cluster keep running, and connect to the lost member's address.
    let server = start(&cluster.test_dir, port, &new);
    server.process().wait_err("two clusters");
    append(&cluster.test_dir, "count", cluster.port(1));
    cluster.servers[1].wait_shown("Count 5");
    append(&cluster.test_dir, "count", port);
}

#[test]
fn members_restored_with_the_same_token_form_one_cluster() {
    let cluster = Cluster::start(1);
    let file = saved(&cluster);
    let ports: [u16; 3] = free_ports();
    let list = address_list(&ports);
    let dir = |port: u16| cluster.test_dir.join(format!("new-{port}"));
    for port in ports {
        let listen = format!(":{port}");
        let more = ["--listen", &listen, "--cluster", &list, "--token", "summer"];
        restore(&cluster.test_dir, &file, &dir(port), &more).exits(0);
    }
    let mut servers: Vec<Server> =
        ports[..2].iter().map(|&port| start(&cluster.test_dir, port, &dir(port))).collect();
    append(&cluster.test_dir, "count", ports[0]);
    servers.iter().for_each(|server| drop(server.wait_shown("Count 4")));
    // The third member starts later, with the same state.
    servers.push(start(&cluster.test_dir, ports[2], &dir(ports[2])));
    append(&cluster.test_dir, "count", ports[2]);
    servers.iter().for_each(|server| drop(server.wait_shown("Count 5")));

    // A different token produces a different cluster ID, so this server is rejected.
    servers.remove(2).kill();
    let (listen, other) = (format!(":{}", ports[2]), cluster.test_dir.join("other"));
    let more = ["--listen", &listen, "--cluster", &list, "--token", "winter"];
    restore(&cluster.test_dir, &file, &other, &more).exits(0);
    let unknown_peer = start(&cluster.test_dir, ports[2], &other);
    unknown_peer.process().wait_err(REJECTED);
    append(&cluster.test_dir, "count", ports[0]);
    servers.iter().for_each(|server| drop(server.wait_shown("Count 6")));
}

#[test]
fn errors_of_save_and_restore_name_the_cause() {
    let cluster = Cluster::start(1);
    let (test_dir, dir) = (&cluster.test_dir, text(cluster.servers[0].dir()));
    let file = test_dir.join("kept.snap");
    for verb in [&["ls", dir][..], &["save", dir, text(&file)]] {
        let ended = run(test_dir, raft(["backup"].iter().chain(verb))).exits(3).shows_nothing();
        ended.says(["there is no snapshot yet", "raft backup snapshot"]);
    }
    let file = saved(&cluster);
    let before = fs::read(&file).expect("saved");
    run(test_dir, raft(["backup", "save", dir, text(&file)])).exits(1).says(["--force"]);
    run(test_dir, raft(["backup", "save", dir, text(&file), "--force"])).exits(0);
    assert_eq!(fs::read(&file).expect("saved"), before, "equal states have equal bytes");
    let nowhere = test_dir.join("absent/kept.snap");
    run(test_dir, raft(["backup", "save", dir, text(&nowhere)])).exits(3).says(["create it first"]);

    let new = test_dir.join("new");
    let alone = ["--listen", ":7000"];
    let absent = test_dir.join("absent.snap");
    restore(test_dir, &absent, &new, &alone).exits(3).says(["no snapshot there"]);
    let foreign = test_dir.join("foreign");
    fs::create_dir_all(foreign.join("member")).expect("made");
    fs::write(foreign.join("member/raft.log"), "of another program").expect("written");
    restore(test_dir, &file, &foreign, &alone).exits(10).says(["not empty", "--data-dir"]);
    let several = ["--listen", ":7000", "--cluster", ":7000,:7001,:7002"];
    restore(test_dir, &file, &new, &several).exits(2).says(["--token"]);
    let other = ["--listen", ":7003", "--cluster", ":7000,:7001,:7002", "--token", "x"];
    restore(test_dir, &file, &new, &other).exits(2).says(["is not one of --cluster"]);
    let mut corrupt = before;
    corrupt[200] ^= 1;
    fs::write(&file, corrupt).expect("written");
    restore(test_dir, &file, &new, &alone).exits(7).says(["corrupt at byte", "another copy"]);
    run(test_dir, raft(["backup", "inspect", text(&file)])).exits(7).shows_nothing();
    fs::write(&file, "I like beer.").expect("written");
    restore(test_dir, &file, &new, &alone).exits(7).says(["corrupt"]);
    let left = fs::read_dir(&new).expect("a directory").flatten();
    assert_eq!(Vec::from_iter(left.map(|it| it.file_name())), ["RESTORING"]);
}

/// Runs `raft backup recover`, which must succeed. Returns its output and the path where the old
/// data was kept.
fn recover(test_dir: &TestDir, dir: &Path) -> (Ended, PathBuf) {
    let args = ["backup", "recover", text(dir), "--force-new-cluster", "--yes", "-o", "json"];
    let ended = run(test_dir, raft(args)).exits(0);
    let object: Value = serde_json::from_str(&ended.out).expect("JSON");
    (ended, PathBuf::from(object["kept"].as_str().expect("a path")))
}

#[test]
fn the_last_member_of_a_lost_cluster_can_start_a_new_one() {
    let mut cluster = Cluster::start(3);
    for message in ["one", "two", "three"] {
        append(&cluster.test_dir, message, cluster.port(0));
    }
    let index = append(&cluster.test_dir, "count", cluster.port(0)).index();
    cluster.servers[0].wait_shown("Count 4");
    cluster.kill_all();
    let dir = cluster.servers[0].dir().to_owned();
    let (ended, kept) = recover(&cluster.test_dir, &dir);
    let last = format!("after index {index}");
    ended.says(["continue only if a majority", "known to be committed", &last]);
    // The old directory is unchanged.
    assert!(kept.ends_with("member/before-recovery"), "{}", kept.display());
    let verified = run(&cluster.test_dir, raft(["log", "verify", text(&kept)])).exits(0);
    assert!(verified.out.starts_with("intact"), "{verified:?}");

    // The server starts with the same command line, because the list of initial members is ignored
    // now.
    cluster.servers[0].start(&cluster.test_dir);
    let next = append(&cluster.test_dir, "count", cluster.port(0)).index();
    assert!(next > index, "indexes continue");
    cluster.servers[0].wait_shown("Count 5");
    assert_ne!(cluster_of(&cluster.test_dir, &dir), cluster_of(&cluster.test_dir, &kept));

    // A member of the old cluster is rejected when it comes back.
    cluster.servers[1].start(&cluster.test_dir).wait_err("its cluster was replaced");
    let why = run(&cluster.test_dir, raft(["why", "--endpoints", &cluster.servers[1].address()]));
    why.exits(3).says(["point clients and --endpoints at the new cluster"]);
    cluster.servers[1].kill();

    // The server can be added once its data directory is empty.
    fs::remove_dir_all(cluster.servers[1].dir()).expect("removed");
    cluster.servers[1].start(&cluster.test_dir).wait_err("listening at");
    add(&cluster.test_dir, cluster.port(1), cluster.port(0)).exits(0);
    append(&cluster.test_dir, "count", cluster.port(1));
    cluster.servers[1].wait_shown("Count 6");
    cluster.kill_all();
    cluster.servers[0].start(&cluster.test_dir);
    cluster.servers[1].start(&cluster.test_dir);
    append(&cluster.test_dir, "count", cluster.port(0));
    cluster.servers[0].wait_shown("Count 7");
}

#[test]
fn recovery_includes_the_entries_after_the_snapshot() {
    let mut cluster = Cluster::start(3);
    saved(&cluster);
    cluster.kill_all();
    let dir = cluster.servers[0].dir().to_owned();
    let old = cluster_of(&cluster.test_dir, &dir);
    recover(&cluster.test_dir, &dir);
    // A second recovery before the next startup keeps the copy that the first recovery made.
    let (_, second) = recover(&cluster.test_dir, &dir);
    assert_eq!(cluster_of(&cluster.test_dir, &second.join("before-recovery")), old);
    cluster.servers[0].start(&cluster.test_dir);
    append(&cluster.test_dir, "count", cluster.port(0));
    cluster.servers[0].wait_shown("Count 5");
}

#[test]
fn a_working_cluster_cannot_be_recovered() {
    let mut cluster = Cluster::start(1);
    append(&cluster.test_dir, "precious", cluster.port(0));
    let dir = cluster.servers[0].dir().to_owned();
    let recover =
        |more: &[&str]| run(&cluster.test_dir, raft(["backup", "recover"].iter().chain(more)));
    recover(&[text(&dir)]).exits(2).says(["--force-new-cluster"]);
    let force = ["--force-new-cluster", "--yes"];
    recover(&[text(&dir), force[0], force[1]]).exits(9).says(["in use by", "stop its server"]);
    recover(&[text(&cluster.test_dir.join("absent")), force[0], force[1]]).exits(3);
    let empty = cluster.test_dir.join("empty");
    fs::create_dir(&empty).expect("made");
    recover(&[text(&empty), force[0], force[1]]).exits(3).says(["no NODE file"]);
    assert_eq!(fs::read_dir(&empty).expect("listed").count(), 0, "no file was created");

    cluster.servers[0].kill();
    let recover =
        |more: &[&str]| run(&cluster.test_dir, raft(["backup", "recover"].iter().chain(more)));
    let before = fs::read(dir.join("member/NODE")).expect("read");
    // Standard input is not a terminal, so the command cannot ask for confirmation.
    recover(&[text(&dir), force[0]])
        .exits(2)
        .says(["cannot ask for confirmation in non-interactive mode", "--yes"]);
    assert_eq!(fs::read(dir.join("member/NODE")).expect("read"), before, "no file was changed");
    cluster.start_all();
    append(&cluster.test_dir, "count", cluster.port(0));
    cluster.servers[0].wait_shown("Count 2");
}
