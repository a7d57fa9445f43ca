//! Tests of systems that cannot identify the user of a local connection, such as macOS. The tests
//! simulate this on Linux by disabling netlink.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use raftwright_testkit::e2e::etcd::etcdctl;
use raftwright_testkit::e2e::{
    Ended, Process, TestDir, WITHOUT_NETLINK, address_list, binary, clean, free_ports, require,
    require_root, run, share_dev_ports,
};
use tempfile::TempDir;

use crate::security::copy_for_all_users;

/// The IDs of two unprivileged users.
const STUDENT: u32 = 61_001;
const OTHER_USER: u32 = 61_002;

struct Machine {
    test_dir: TestDir,
    homes: TempDir,
    program: PathBuf,
}

impl Machine {
    fn new() -> Self {
        require_root();
        require(&["etcdctl", "python3", "setpriv"]);
        let (homes, program) = copy_for_all_users(Path::new(binary()));
        let machine = Self { test_dir: TestDir::new(), homes, program };
        for user in [STUDENT, OTHER_USER] {
            fs::create_dir(machine.home(user)).expect("a home");
            chown(machine.home(user), Some(user), Some(user)).expect("handed over");
        }
        machine
    }

    fn home(&self, user: u32) -> PathBuf {
        self.homes.path().join(user.to_string())
    }

    fn command(&self, user: u32, line: &str) -> Command {
        let mut command = clean(WITHOUT_NETLINK);
        command.args(format!("setpriv --reuid {user} --regid {user} --clear-groups").split(' '));
        command.arg(&self.program).args(line.split(' ')).current_dir(self.home(user));
        command.env("HOME", self.home(user)).env("TMPDIR", self.home(user));
        command
    }

    fn run(&self, user: u32, line: &str) -> Ended {
        run(&self.test_dir, self.command(user, line))
    }

    fn start(&self, user: u32, line: &str) -> Process {
        Process::spawn(self.command(user, line), line, &self.test_dir.record("server"))
    }

    fn put_with_etcdctl(&self, port: u16) -> Ended {
        run(&self.test_dir, etcdctl(&[port], "put beer cold"))
    }
}

#[test]
fn the_classic_cluster_admits_only_its_own_user() {
    let machine = Machine::new();
    let [first, second, third, other] = free_ports();
    let list = address_list(&[first, second, third]);
    let start = |port| machine.start(STUDENT, &format!("-c {list} -p {port}"));
    let servers = [first, second, third].map(start);
    servers.iter().for_each(|server| drop(server.wait_err("member n")));
    let append = format!("-C clientcommand -m beer -S :{first}");
    machine.run(STUDENT, &append).exits(0);

    // The other user is rejected, first without a local secret, and then with their own.
    let why = "this system cannot identify the connecting user";
    machine.run(OTHER_USER, &append).exits(6).says([why, "~/.goraft/local-secret"]);
    let own = machine.start(OTHER_USER, &format!("-c :{other} -p {other}"));
    own.wait_err("this server is the leader");
    machine.run(OTHER_USER, &append).exits(6).says([why]);
    machine.run(OTHER_USER, &format!("log count --endpoints :{other}")).exits(0);
}

#[test]
fn a_local_secret_that_others_can_read_grants_no_access() {
    let machine = Machine::new();
    let [port] = free_ports();
    let line = format!("-c :{port} -p {port}");
    let server = machine.start(STUDENT, &line);
    server.wait_err("this server is the leader");
    let file = machine.home(STUDENT).join(".goraft/local-secret");
    let secret = fs::read_to_string(&file).expect("a secret");
    let count = || {
        let mut command = machine.command(OTHER_USER, &format!("log count --endpoints :{port}"));
        command.env("RAFT_SECRET", &secret);
        run(&machine.test_dir, command)
    };
    count().exits(0);
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).expect("changed");
    count().exits(6);
    server.kill();
    machine.run(STUDENT, &line).exits(2).says(["other users can access it"]);
}

#[test]
fn unidentified_local_clients_need_local_users_all() {
    let machine = Machine::new();
    let [port, http] = free_ports();
    let line = format!("server --cluster :{port} --listen :{port} --http :{http}");
    let server = machine.start(STUDENT, &line);
    server.wait_err("this server is the leader");
    machine.put_with_etcdctl(http).exits(1).says(["cannot identify", "--local-users all"]);
    server.kill();
    let server = machine.start(STUDENT, &format!("{line} --local-users all"));
    server.wait_err("this server is the leader");
    machine.put_with_etcdctl(http).exits(0);
}

#[test]
fn raft_dev_admits_all_local_users_only_to_a_temporary_cluster_and_warns() {
    let (machine, _ports) = (Machine::new(), share_dev_ports());
    for (line, warning, code) in
        [("dev", "can use this cluster", 0), ("dev --dir kept", "RAFT_LOCAL_USERS=all", 1)]
    {
        let dev = machine.start(STUDENT, line);
        dev.wait_err(warning);
        let port = dev.wait("an example", |seen| {
            let lines = seen.out.iter().map(|line| String::from_utf8_lossy(line));
            lines
                .filter(|line| line.contains("etcdctl"))
                .find_map(|it| it.rsplit(':').next()?.parse().ok())
        });
        machine.put_with_etcdctl(port).exits(code);
        machine.run(STUDENT, "put beer cold").exits(0);
        dev.signal(raftwright_testkit::e2e::Signal::TERM);
        dev.wait_end();
    }
}
