//! Tests of access control against other machines and other local users.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use raftwright_testkit::e2e::etcd::etcdctl;
use raftwright_testkit::e2e::{
    Machines, Process, Server, TestDir, append, binary, clean, etcd_folder, free_ports, raft,
    require, require_root, run,
};

use crate::package::done;

/// The cluster secret.
const SECRET: &str = "the secret of this cluster";

/// Returns a `raft` command that runs on this machine, optionally with a cluster secret.
fn raft_on(machines: &Machines, machine: usize, secret: Option<&str>, args: &[&str]) -> Command {
    let mut command = machines.command(machine, binary());
    command.args(args).env("RAFT_TIMEOUT", "40s");
    command.envs(secret.map(|secret| ("RAFT_SECRET", secret)));
    command
}

#[test]
fn machines_with_the_secret_form_a_cluster_and_others_stay_out() {
    require_root();
    let test_dir = TestDir::new();
    let machines = Machines::new(4);
    let address = |machine| format!("{}:9990", Machines::address(machine));
    let list = [1, 2, 3].map(address).join(",");
    let start = |machine: usize, secret| {
        let dir = test_dir.join(format!("data-{machine}"));
        let dir = dir.to_str().expect("text");
        let own = address(machine);
        let args = ["-c", &list, "-p", &own, "--data-dir", dir];
        let command = raft_on(&machines, machine, Some(secret), &args);
        Process::spawn(command, "the server", &test_dir.record("server"))
    };
    let mut servers = vec![start(1, SECRET), start(2, SECRET)];
    let wrong = start(3, "another secret than theirs");
    servers[0]
        .wait_err("refused a connection from 10.99.0.3: it did not prove that it knows the secret");
    wrong.kill();
    servers.push(start(3, SECRET));

    let put = |machine, secret, text: &str| {
        run(
            &test_dir,
            raft_on(&machines, machine, secret, &["log", "append", text, "--endpoints", &list]),
        )
    };
    put(4, Some(SECRET), "from another machine").exits(0);
    let own = ["log", "append", "at home", "--endpoints", "10.99.0.1:9990"];
    run(&test_dir, raft_on(&machines, 1, None, &own)).exits(0);
    put(4, Some("another secret than theirs"), "x")
        .exits(6)
        .says(["did not accept the secret: it uses a different", "--secret-file"]);
    put(4, None, "x").exits(6).says([
        "requires credentials, but no secret is set",
        "raft member join-token",
        "raft auth login",
    ]);
    let mut plain = raft_on(&machines, 4, None, &["log", "append", "x", "--endpoints", &list]);
    plain.env("RAFT_INSECURE", "true");
    run(&test_dir, plain).exits(6).says(["must encrypt their connections"]);

    // Rotate the secret without downtime. First, every server accepts both the old and the new
    // secret.
    let both = format!("{SECRET}\nthe new secret of this cluster");
    for machine in 1..=3 {
        servers[machine - 1].kill();
        servers[machine - 1] = start(machine, &both);
        put(4, Some(SECRET), "during the change").exits(0);
    }
    put(4, Some("the new secret of this cluster"), "after the change").exits(0);
}

#[test]
fn three_machines_need_one_command_each() {
    require_root();
    let test_dir = TestDir::new();
    let machines = Machines::new(4);
    let on = |machine: usize, args: &[&str]| {
        let mut command = raft_on(&machines, machine, None, args);
        let home = test_dir.join(format!("home-{machine}"));
        fs::create_dir_all(&home).expect("a folder");
        command.env("HOME", home);
        command
    };
    let address = |machine| format!("{}:9990", Machines::address(machine));
    let serve = |machine: usize, more: &[&str]| {
        let own = address(machine);
        let args = [&["server", "--listen", &own], more].concat();
        Process::spawn(on(machine, &args), &own, &test_dir.record("server"))
    };
    let first = serve(1, &[]);
    let line = run(&test_dir, on(1, &["member", "init", "--endpoints", &address(1)])).exits(0).out;
    let join_token = line.split('\'').nth(1).expect("a join token in quotes");
    let second = serve(2, &["--join", join_token]);
    let third = serve(3, &["--join", join_token]);
    for server in [&second, &third] {
        server.wait_err(" is the leader in term ");
    }
    // The join token allowed two uses, so a third is rejected. A server that has joined can still
    // restart with the token.
    run(&test_dir, on(4, &["auth", "login", join_token])).exits(6).says(["raft member join-token"]);
    second.kill();
    let _second = serve(2, &["--join", join_token]);

    let own = address(3);
    let shown = run(&test_dir, on(3, &["member", "join-token", "--endpoints", &own])).exits(0).out;
    run(&test_dir, on(4, &["auth", "login", shown.trim()])).exits(0);
    run(&test_dir, on(4, &["auth", "login", shown.trim()])).exits(10).says(["already exists"]);
    // `raft auth login` also stored the members' addresses, so no endpoints are needed.
    run(&test_dir, on(4, &["log", "append", "I like beer."])).exits(0);
    first.kill();
    run(&test_dir, on(4, &["log", "append", "Me too."])).exits(0);
    let file = test_dir.join("another-secret");
    let file = file.to_str().expect("text");
    run(&test_dir, on(4, &["auth", "login", "nonsense", "--secret-file", file])).exits(2);
}

/// Copies a binary to a directory that other users can access.
pub(crate) fn copy_for_all_users(program: &Path) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().expect("a folder");
    let copy = dir.path().join(program.file_name().expect("a name"));
    // Let another process write the file. Otherwise, a child of a parallel test could inherit the
    // open file, and executing the copy would fail with ETXTBSY.
    done(clean("install").arg("--mode=755").arg(program).arg(&copy));
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).expect("allowed");
    (dir, copy)
}

#[test]
fn other_users_of_this_machine_need_permission() {
    require_root();
    let test_dir = TestDir::new();
    let [port] = free_ports();
    let (_dir, program) = copy_for_all_users(Path::new(binary()));
    let ask = |user: u32| {
        let mut command = clean(&program);
        command.args(["log", "count", "--endpoints", &format!(":{port}")]).uid(user).gid(user);
        command.current_dir("/");
        run(&test_dir, command)
    };
    let start = |more: &[&str]| {
        let (own, data) = (format!(":{port}"), test_dir.join("data"));
        let data = data.to_str().expect("text");
        let args = ["-c", &own, "-p", &own, "--data-dir", data];
        let server = raft(args.iter().chain(more));
        Process::spawn(server, "the server", &test_dir.record("server"))
    };
    const NOBODY: u32 = 65534;
    let server = start(&[]);
    append(&test_dir, "from root", port);
    ask(NOBODY).exits(6).shows_nothing().says(["user nobody may not use this server"]);
    server.wait_err("refused a connection from 127.0.0.1: user nobody may not use this server");
    server.kill();
    let _server = start(&["--local-users", "nobody"]);
    ask(NOBODY).exits(0);
    ask(1).exits(6).says(["user daemon may not use this server"]);
}

#[test]
fn other_users_of_this_machine_need_permission_for_http() {
    require_root();
    require(&["curl", "etcdctl"]);
    let test_dir = TestDir::new();
    let [port, http] = free_ports();
    let mut server = Server::new(&test_dir, &format!(":{port}"), port);
    server.add_arguments(&["--http", &format!(":{http}"), "--local-users", "nobody"]);
    server.start(&test_dir).wait_err("this server is the leader");
    let as_user = |user: u32, mut command: Command| {
        command.uid(user).gid(user).current_dir("/");
        run(&test_dir, command)
    };
    let get = |user, path: &str| {
        let mut curl = clean("curl");
        curl.args(["-s", "-w", "%{http_code}", &format!("http://127.0.0.1:{http}{path}")]);
        as_user(user, curl).out.trim_end().to_owned()
    };
    let (_dir, program) = copy_for_all_users(&etcd_folder().join("etcdctl"));
    let call = |user, args| {
        let mut command = clean(&program);
        command.args(etcdctl(&[http], args).get_args());
        as_user(user, command)
    };
    let (allowed, other, why) = (65534, 1, "user daemon may not use this server");
    call(allowed, "put beer cold").exits(0);
    call(other, "get beer").exits(1).shows_nothing().says([why]);
    assert!(get(allowed, "/v1/status").ends_with("200"));
    assert!(get(other, "/v1/status").starts_with(why));
    assert!(get(other, "/metrics").ends_with("200"));

    for args in ["user add root:pw", "user grant-role root root", "auth enable"] {
        call(0, args).exits(0);
    }
    call(other, "--user root:pw --dial-timeout 60s get beer").exits(0);
}
