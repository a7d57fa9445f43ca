//! Tests of the classic command line, following the example session of the original program.

use jiff::ZonedDateTime;
use jiff::tz::{TimeZone, offset};

use raftwright_testkit::e2e::{
    Cluster, Server, add, append, appended_at, is_stamp, raft, remove, run,
};

/// The lines that every server has printed after [`walk`].
const SHOWN: [&str; 3] = ["Count 2", "Logs [I like beer. count print]", "Count 4"];

/// Appends messages at all servers, including `count` and `print`.
fn walk(cluster: &Cluster) {
    append(&cluster.test_dir, "I like beer.", cluster.port(0));
    append(&cluster.test_dir, "count", cluster.port(1));
    append(&cluster.test_dir, "print", cluster.port(2)).says(["to its own standard output"]);
    append(&cluster.test_dir, "count", cluster.port(0));
    for server in &cluster.servers {
        server.wait_shown(SHOWN[2]);
        assert_eq!(server.shown(), SHOWN, "{}", server.address());
    }
}

#[test]
fn a_message_appended_anywhere_is_processed_by_every_server() {
    walk(&Cluster::start(3));
}

#[test]
fn adding_and_removing_a_server_causes_no_warning() {
    let mut cluster = Cluster::start(3);
    let new = cluster.newcomer();
    cluster.servers[new].start(&cluster.test_dir).wait_err("info: waiting to be added: raft -C");
    add(&cluster.test_dir, cluster.port(new), cluster.port(0)).exits(0);
    cluster.servers[new].process().wait_err(" is the leader in term ");
    let log = cluster.servers[new].process().seen().err;
    assert_eq!(log.iter().filter(|line| line.contains("to be added")).count(), 1, "{log:?}");

    let removed = remove(&cluster.test_dir, cluster.port(new), cluster.port(0)).exits(0);
    assert!(!removed.err.contains("secret"), "{removed:?}");
}

#[test]
fn removing_a_server_from_a_cluster_with_a_secret_advises_a_new_secret() {
    let mut cluster = Cluster::new(2);
    let with_secret = |mut command: std::process::Command| {
        command.env("RAFT_SECRET", "the secret of this cluster");
        command
    };
    for server in &mut cluster.servers {
        server.start_as(with_secret(server.command()), &cluster.test_dir);
    }
    cluster.wait_until_all_know_a_leader();
    let [stays, leaves] = [0, 1].map(|server| cluster.servers[server].address());
    let remove = with_secret(raft(["-C", "removeserver", "-m", &leaves, "-S", &stays]));
    run(&cluster.test_dir, remove).exits(0).says(["put a new secret into the file"]);
}

#[test]
fn an_initial_member_that_lists_only_itself_warns_that_the_list_is_ignored() {
    let mut cluster = Cluster::start(3);
    cluster.kill_all();
    let old = &cluster.servers[0];
    let mut alone = Server::with_dir(&old.address(), cluster.port(0), old.dir());
    alone.start(&cluster.test_dir).wait_err("warning: the list of initial members is ignored");
}

#[test]
fn each_output_line_begins_with_a_timestamp() {
    let cluster = Cluster::start(1);
    append(&cluster.test_dir, "count", cluster.port(0));
    cluster.servers[0].wait_shown("Count 1");
    let out = cluster.servers[0].process().seen().out;
    let line = String::from_utf8(out[0].clone()).expect("text");
    assert!(is_stamp(&line[..19]), "{line}");
    assert_eq!(&line[19..], " Count 1");
}

#[test]
fn timestamps_use_the_local_time_zone() {
    let cluster = Cluster::new(1);
    let server = &cluster.servers[0];
    let mut command = server.command();
    // POSIX reverses the sign, so this means UTC+13.
    command.env("TZ", "EAST-13");
    let record = cluster.test_dir.record("server");
    let process = raftwright_testkit::e2e::Process::spawn(command, "the server", &record);
    let east = TimeZone::fixed(offset(13));
    let now = || {
        ZonedDateTime::now().with_time_zone(east.clone()).strftime("%Y/%m/%d %H:%M:%S").to_string()
    };
    let before = now();
    append(&cluster.test_dir, "count", server.port);
    let line = process.wait("a line", |seen| seen.out.first().cloned());
    let after = now();
    let stamp = String::from_utf8(line[..19].to_vec()).expect("text");
    assert!((before..=after).contains(&stamp), "{stamp}");
}

#[test]
fn the_client_names_the_leader_and_the_index() {
    let cluster = Cluster::start(3);
    // Retry if the leader changes between the two requests.
    loop {
        let (leader, follower) = (cluster.leader(), cluster.follower());
        let forwarded = append(&cluster.test_dir, "I like beer.", cluster.port(follower));
        let direct = append(&cluster.test_dir, "I like wine.", cluster.port(leader));
        let (first, second) = (place(&forwarded.out), place(&direct.out));
        assert!(second.0 > first.0, "{forwarded:?} {direct:?}");
        if cluster.leader() != leader || first.1 != second.1 {
            continue;
        }
        let (leader, follower) = (&cluster.servers[leader], &cluster.servers[follower]);
        let expected =
            format!("{} is not the leader, forwarded to {}", follower.address(), leader.address());
        assert_eq!(forwarded.err, expected);
        assert_eq!(direct.err, "");
        break;
    }
}

fn place(out: &str) -> (u64, u64) {
    appended_at(out.strip_suffix('\n').expect("a whole line")).expect("a single line")
}

#[test]
fn a_server_is_added_and_removed() {
    let mut cluster = Cluster::start(3);
    walk(&cluster);
    let newcomer = cluster.newcomer();
    let (port, address) = (cluster.port(newcomer), cluster.servers[newcomer].address());
    let server = &mut cluster.servers[newcomer];
    server.start(&cluster.test_dir).wait_err(" to be added");

    let added = add(&cluster.test_dir, port, cluster.port(0)).exits(0).says(["IDs have gaps"]);
    assert!(added.out.starts_with(&format!("added {address}")), "{added:?}");
    let line = format!("Added new peer {address}");
    let expected = [SHOWN.as_slice(), &[&line]].concat();
    for server in &cluster.servers {
        server.wait_shown(&line);
        assert_eq!(server.shown(), expected, "{}", server.address());
    }
    append(&cluster.test_dir, "count", port);
    cluster.servers.iter().for_each(|server| drop(server.wait_shown("Count 5")));

    let removed = remove(&cluster.test_dir, port, cluster.port(1)).exits(0);
    assert!(removed.out.starts_with(&format!("removed {address}")), "{removed:?}");
    let gone = format!("Removed peer {address}");
    let expected = [expected.as_slice(), &["Count 5", &gone]].concat();
    for server in &cluster.servers[..3] {
        server.wait_shown(&gone);
        assert_eq!(server.shown(), expected, "{}", server.address());
    }
}

#[test]
fn a_restart_does_not_print_earlier_lines_again() {
    let mut cluster = Cluster::start(3);
    walk(&cluster);
    let newcomer = cluster.newcomer();
    cluster.servers[newcomer].start(&cluster.test_dir).wait_err(" to be added");
    add(&cluster.test_dir, cluster.port(newcomer), cluster.port(0)).exits(0);
    let line = format!("Added new peer {}", cluster.servers[newcomer].address());
    cluster.servers.iter().for_each(|server| drop(server.wait_shown(&line)));

    for server in &mut cluster.servers {
        let seen = server.terminate();
        assert_eq!(seen.code(), Some(0), "{}", seen.story());
    }
    cluster.start_all();
    append(&cluster.test_dir, "count", cluster.port(newcomer));
    cluster.servers.iter().for_each(|server| drop(server.wait_shown("Count 5")));
    let expected = [SHOWN.as_slice(), &[&line, "Count 5"]].concat();
    for server in &cluster.servers {
        assert_eq!(server.shown(), expected, "{}", server.address());
    }
}

#[test]
fn subcommands_give_the_same_output_as_the_classic_flags() {
    let mut cluster = Cluster::start(1);
    let endpoints = cluster.servers[0].address();
    let newcomer = cluster.newcomer();
    cluster.servers[newcomer].start(&cluster.test_dir).wait_err(" to be added");
    let address = cluster.servers[newcomer].address();
    let verb = |words: &[&str]| {
        let command = raft(words.iter().copied().chain(["--endpoints", &endpoints]));
        run(&cluster.test_dir, command).exits(0)
    };
    for words in [&["log", "append", "I like beer."][..], &["log", "count"], &["log", "print"]] {
        let out = verb(words).out;
        assert!(appended_at(out.trim_end()).is_some(), "{words:?}: {out}");
    }
    verb(&["member", "add", &address]);
    verb(&["member", "remove", &address]);
    let lines = [
        "Count 2".to_owned(),
        "Logs [I like beer. count print]".to_owned(),
        format!("Added new peer {address}"),
        format!("Removed peer {address}"),
    ];
    let server = &cluster.servers[0];
    server.wait_shown(&lines[3]);
    assert_eq!(server.shown(), lines);
}

#[test]
fn a_server_without_a_member_list_creates_a_single_member_cluster() {
    let cluster = Cluster::new(1);
    let Server { port, .. } = cluster.servers[0];
    let data = cluster.test_dir.join("alone");
    let mut command = raft(["-p", &port.to_string(), "--data-dir"]);
    command.arg(&data);
    let record = cluster.test_dir.record("server");
    let process = raftwright_testkit::e2e::Process::spawn(command, "the server", &record);
    append(&cluster.test_dir, "count", port);
    process.wait("the line", |seen| seen.out.first()?.ends_with(b" Count 1").then_some(()));
    process.wait_err("creating a single-member cluster");
    process.wait_err("this machine only");
}

#[test]
fn a_server_that_loses_its_quorum_says_what_it_needs() {
    let mut cluster = Cluster::start(2);
    cluster.wait_until_all_know_a_leader();
    cluster.servers[1].kill();
    cluster.servers[0].process().wait_err("writes wait until a majority of the voters");
}
