//! Tests of hints. Each test runs the commands that `raft status`, `raft why` or
//! `raft backup recover` prints, exactly as printed, and checks that they solve the problem.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Instant;

use raftwright_testkit::e2e::{
    Cluster, Ended, Server, TIMEOUT, add, append, free_ports, may_poll_again, messages_at_the_end,
    raft, remove, run, shell,
};

/// Stops a server, removes its data, and starts it again.
fn empty(cluster: &mut Cluster, at: usize) {
    if cluster.servers[at].is_running() {
        cluster.servers[at].kill();
    }
    fs::remove_dir_all(cluster.servers[at].dir()).expect("removed");
    cluster.servers[at].start(&cluster.test_dir);
}

/// Repeats a command until its output contains `wanted`, because servers need a moment to notice
/// changes.
fn ask(cluster: &Cluster, verb: &str, endpoints: &str, wanted: &str) -> Ended {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let asked = run(&cluster.test_dir, raft([verb, "--endpoints", endpoints]));
        if asked.out.contains(wanted) || asked.err.contains(wanted) {
            return asked.exits(3);
        }
        assert!(may_poll_again(deadline), "`{wanted}` was never printed: {asked:?}");
    }
}

/// Finds the first line that contains `begins`, and returns the rest of the line from there.
fn last_command(text: &str, begins: &str) -> String {
    let line = text.lines().find(|line| line.contains(begins)).expect("a line with the command");
    line[line.find(begins).expect("the command is in this line")..].to_owned()
}

/// Returns the `raft` commands that appear in backticks, in order.
fn commands(text: &str) -> Vec<String> {
    let quoted = text.split('`').skip(1).step_by(2);
    quoted.filter(|part| part.starts_with("raft ")).map(str::to_owned).collect()
}

/// Runs a printed command.
fn follow(cluster: &Cluster, command: &str) -> Ended {
    let rest = command.strip_prefix("raft ").expect("a command of this program");
    run(&cluster.test_dir, shell(&format!("$RAFT {rest}")))
}

/// Waits until `raft status` reports no problem.
fn wait_until_well(cluster: &Cluster) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let status = run(&cluster.test_dir, raft(["status", "--endpoints", &cluster.list]));
        if status.code == Some(0) {
            return;
        }
        assert!(may_poll_again(deadline), "the problems did not end: {status:?}");
    }
}

#[test]
fn the_hint_for_a_member_without_data_replaces_it() {
    let mut cluster = Cluster::start(3);
    append(&cluster.test_dir, "precious", cluster.port(0));
    let emptied = cluster.follower();
    empty(&mut cluster, emptied);
    let status = ask(&cluster, "status", &cluster.list, "raft member replace ");
    let command = last_command(&status.out, "raft member replace ");
    follow(&cluster, &command).exits(0);
    wait_until_well(&cluster);
    assert_eq!(messages_at_the_end(&cluster)[0], "precious");
}

#[test]
fn the_hint_of_a_waiting_server_adds_it() {
    let mut cluster = Cluster::start(3);
    let new = cluster.newcomer();
    cluster.servers[new].start(&cluster.test_dir).wait_err("waiting to be added");
    let all = format!("{},{}", cluster.list, cluster.servers[new].address());
    let status = ask(&cluster, "status", &all, "raft -C addserver ");
    follow(&cluster, &last_command(&status.err, "raft -C addserver ")).exits(0);
    wait_until_well(&cluster);
    append(&cluster.test_dir, "count", cluster.port(new));
    cluster.servers[new].wait_shown("Count 1");
}

#[test]
fn the_hint_of_a_removed_initial_member_without_data_adds_it() {
    let mut cluster = Cluster::start(3);
    let (removed, leader) = (cluster.follower(), cluster.leader());
    remove(&cluster.test_dir, cluster.port(removed), cluster.port(leader)).exits(0);
    empty(&mut cluster, removed);
    let hint = cluster.servers[removed].process().wait_err("; waiting to be added: ");
    follow(&cluster, &last_command(&hint, "raft ")).exits(0);
    wait_until_well(&cluster);
}

#[test]
fn the_hint_for_a_new_server_that_joined_already_removes_the_old_one() {
    let mut cluster = Cluster::start(3);
    let (old, new) = (cluster.follower(), cluster.newcomer());
    cluster.servers[new].start(&cluster.test_dir).wait_err("waiting to be added");
    let [old_address, new_address] = [old, new].map(|at| cluster.servers[at].address());
    let ask =
        |verb: &str| follow(&cluster, &format!("raft member {verb} --endpoints {}", cluster.list));
    ask(&format!("add {new_address}")).exits(0);
    let rejected = ask(&format!("replace {old_address} {new_address}")).exits(1);
    follow(&cluster, &last_command(&rejected.err, "raft member remove ")).exits(0);
}

#[test]
fn the_hint_for_a_lost_majority_recovers_the_cluster() {
    let mut cluster = Cluster::start(3);
    append(&cluster.test_dir, "precious", cluster.port(0));
    // Keep the leader, because its log contains all acknowledged entries.
    let left = cluster.leader();
    let lost: Vec<usize> = (0..3).filter(|at| *at != left).collect();
    lost.iter().for_each(|at| cluster.servers[*at].kill());
    // The other members might merely be stopped, so the first hint is to start them.
    let down = ask(&cluster, "status", &cluster.list, "raft backup recover ");
    down.says(["hint: start :", "Only if their disks are permanently lost"]);

    lost.iter().for_each(|at| empty(&mut cluster, *at));
    let wanted = "2 of 3 members have lost their data";
    let status = ask(&cluster, "status", &cluster.list, wanted);
    let why = ask(&cluster, "why", &cluster.list, wanted);
    for asked in [&status, &why] {
        assert!(!asked.out.contains("member replace"), "this command needs a majority: {asked:?}");
    }
    assert_eq!(commands(&status.err), commands(&why.err));
    // `raft member replace` cannot work without a quorum, and also suggests recovery.
    let (address, others) = (cluster.servers[lost[0]].address(), cluster.servers[left].address());
    let args = ["member", "replace", &address, &address, "--endpoints", &others];
    let replace = run(&cluster.test_dir, raft(args.iter().chain(&["--timeout", "2s"])));
    replace.exits(4).says(["raft backup recover "]);

    let advice = commands(&status.err);
    let [recover, additions @ ..] = advice.as_slice() else { panic!("no commands: {status:?}") };
    assert_eq!(additions.len(), 2, "{advice:?}");
    cluster.servers[left].terminate();
    // Standard input is not a terminal, so the command cannot ask for confirmation. Its hint
    // contains the option that skips the prompt.
    let unasked = follow(&cluster, recover).exits(2);
    follow(&cluster, &last_command(&unasked.err, "raft backup recover ")).exits(0);
    cluster.servers[left].start(&cluster.test_dir);
    for command in additions {
        follow(&cluster, command).exits(0);
    }
    wait_until_well(&cluster);
    assert_eq!(messages_at_the_end(&cluster)[0], "precious");
}

#[test]
fn the_hint_for_a_stopped_server_is_to_try_another_member() {
    let mut cluster = Cluster::start(3);
    cluster.servers[0].kill();
    let stopped = cluster.servers[0].address();
    let command = format!("raft -C clientcommand -m hello -S {stopped} --timeout 1s");
    follow(&cluster, &command).exits(4).says(["or try another member"]);
    append(&cluster.test_dir, "hello", cluster.port(1));
}

#[test]
fn the_hint_for_adding_a_server_with_other_data_is_to_empty_its_directory() {
    let cluster = Cluster::start(1);
    let [port] = free_ports();
    let mut other = Server::new(&cluster.test_dir, &format!(":{port}"), port);
    other.start(&cluster.test_dir);
    append(&cluster.test_dir, "hello", port);
    add(&cluster.test_dir, port, cluster.port(0))
        .exits(1)
        .says(["hint: restart that server with an empty"]);
}

#[test]
fn a_removed_server_is_no_fault_unless_the_user_names_it() {
    let mut cluster = Cluster::new(3);
    // The addresses next to the secret file are the default endpoints, as after `raft auth login`.
    let secret = cluster.test_dir.join("secret");
    fs::write(&secret, "the secret of this cluster").expect("written");
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).expect("private");
    fs::write(secret.with_extension("endpoints"), &cluster.list).expect("written");
    let with_secret = |mut command: Command| {
        // No `raft dev` of another test has its socket in this directory.
        command.env("XDG_RUNTIME_DIR", cluster.test_dir.path()).env("RAFT_SECRET_FILE", &secret);
        command
    };
    for server in &mut cluster.servers {
        server.start_as(with_secret(server.command()), &cluster.test_dir);
    }
    let ask = |line: &str| run(&cluster.test_dir, with_secret(raft(line.split(' '))));
    let [stays, leaves] = [0, 2].map(|at| cluster.servers[at].address());
    ask(&format!("-C removeserver -m {leaves} -S {stays}")).exits(0);

    let deadline = Instant::now() + TIMEOUT;
    let named = format!("status --endpoints {}", cluster.list);
    while !ask(&named).out.contains("removed from its cluster") || ask("status").code != Some(0) {
        assert!(may_poll_again(deadline), "{:?} {:?}", ask(&named), ask("status"));
    }
}
