//! Tests of a standby whose source is a real etcd that loses its history, or compacts it too early.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::{Value, json};

use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::logins::ask;
use raftwright_testkit::e2e::{
    Ended, Process, TIMEOUT, TestDir, clean, free_ports, raft, require, run,
};

use crate::etcd_snapshot::etcdctl;

/// The ports and files of one etcd and its standby. The etcd always gets the same cluster ID.
struct Fixture {
    test_dir: TestDir,
    etcd: u16,
    etcd_peer: u16,
    standby: u16,
    standby_peer: u16,
}

impl Fixture {
    fn new() -> Self {
        require(&["etcd", "etcdctl", "etcdutl"]);
        let [etcd, etcd_peer, standby, standby_peer] = free_ports();
        let test_dir = TestDir::new();
        fs::write(test_dir.join("password"), "pw").expect("written");
        Self { test_dir, etcd, etcd_peer, standby, standby_peer }
    }

    fn member_flags(&self, dir: &str) -> String {
        let peer = format!("http://127.0.0.1:{}", self.etcd_peer);
        format!(
            "--name a --data-dir {dir} --initial-cluster a={peer} --initial-advertise-peer-urls {peer}"
        )
    }

    fn start_etcd(&self, dir: &str) -> Process {
        let [client, peer] =
            [self.etcd, self.etcd_peer].map(|port| format!("http://127.0.0.1:{port}"));
        let mut command = clean("etcd");
        command.args(self.member_flags(dir).split(' ')).current_dir(self.test_dir.path());
        command.args([
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
            "--listen-peer-urls",
            &peer,
        ]);
        let etcd = Process::spawn(command, "etcd", &self.test_dir.record("etcd"));
        etcd.wait_err("serving client traffic insecurely");
        etcd
    }

    fn back_up(&self) {
        self.etcdctl(&format!("snapshot save {}", self.test_dir.join("backup").display()));
    }

    fn start_restored(&self, options: &str) -> Process {
        let line = format!("snapshot restore backup {} {options}", self.member_flags("restored"));
        let mut command = clean("etcdutl");
        command.args(line.split_whitespace()).current_dir(self.test_dir.path());
        run(&self.test_dir, command).exits(0);
        self.start_etcd("restored")
    }

    fn start_standby(&self, source: u16) -> Process {
        let Self { standby, standby_peer, .. } = self;
        let line = format!(
            "server --data-dir standby --listen :{standby_peer} --http :{standby} --source 127.0.0.1:{source} \
             --source-user root --source-password-file password"
        );
        let mut command = raft(line.split(' '));
        command.current_dir(self.test_dir.path());
        Process::spawn(command, "standby", &self.test_dir.record("standby"))
    }

    fn etcdctl(&self, line: &str) {
        etcdctl(&self.test_dir, self.etcd, &Vec::from_iter(line.split(' ')));
    }

    fn put(&self, keys: &[&str]) {
        keys.iter().for_each(|key| self.etcdctl(&format!("put {key} beer")));
    }

    fn raft(&self, line: &str) -> Ended {
        let line = format!("{line} --endpoints :{}", self.standby_peer);
        run(&self.test_dir, raft(line.split(' ')))
    }

    fn wait_status(&self, field: &str, text: &str) {
        wait_until(&format!("the {field} of the standby has `{text}`"), || {
            let status: Value = self.raft("status -o json").out.parse().unwrap_or_default();
            status["standby"][field].to_string().contains(text)
        });
    }

    /// Returns the keys and leases that an unauthenticated client can read from the standby.
    fn read(&self) -> [Value; 2] {
        let all = json!({ "key": "a", "range_end": "z", "serializable": true });
        [
            ask(self.standby, "", "kv/range", &all.to_string()),
            ask(self.standby, "", "lease/leases", "{}"),
        ]
    }
}

/// Checks that a standby keeps its data when its source is replaced, until the operator runs
/// `raft standby reimport`.
///
/// `replace` starts the new etcd while the standby is down. At that point, the standby is at
/// revision 4.
fn keeps_its_copy_until_the_command(replace: impl Fn(&Fixture) -> Process, problem: &str) {
    let fixture = Fixture::new();
    let etcd = fixture.start_etcd("old");
    fixture.put(&["early"]);
    fixture.back_up();
    fixture.put(&["precious", "heartbeat"]);
    fixture.etcdctl("lease grant 1000");
    let standby = fixture.start_standby(fixture.etcd);
    fixture.wait_status("revision", "4");
    wait_until("the lease is copied", || fixture.read()[1]["leases"].is_array());
    let kept = fixture.read();
    standby.kill();
    etcd.kill();

    let _etcd = replace(&fixture);
    let _standby = fixture.start_standby(fixture.etcd);
    fixture.wait_status("problem", problem);
    assert!(fixture.raft("why").exits(3).out.contains("may be the only copy"));
    let dry_run = format!("standby cutover --dry-run --source 127.0.0.1:{}", fixture.etcd);
    fixture.raft(&dry_run).exits(7).says(["may be the only copy"]);
    assert_eq!(fixture.read(), kept);

    fixture.raft("standby reimport --yes").exits(0);
    fixture.put(&["next"]);
    fixture.raft(&dry_run).exits(0);
}

#[test]
fn a_wiped_and_compacted_etcd_does_not_erase_its_standby() {
    let wipe = |fixture: &Fixture| {
        let etcd = fixture.start_etcd("wiped");
        fixture.put(&["heartbeat"; 6]);
        fixture.etcdctl("compact 7");
        etcd
    };
    keeps_its_copy_until_the_command(wipe, "the source has compacted revision 4");
}

#[test]
fn the_history_of_a_restored_etcd_is_not_appended_even_if_the_last_copied_change_is_equal() {
    let restore = |fixture: &Fixture| {
        let etcd = fixture.start_restored("");
        fixture.put(&["other", "heartbeat", "more"]);
        etcd
    };
    keeps_its_copy_until_the_command(restore, "the key 'other' differs");
}

#[test]
fn a_backup_from_before_auth_enable_does_not_open_the_standby() {
    for (options, problem) in [
        ("--bump-revision 1000000000 --mark-compacted", "has compacted revision 2"),
        ("", "the users and roles of the source went back"),
    ] {
        let fixture = Fixture::new();
        let etcd = fixture.start_etcd("old");
        fixture.put(&["secret"]);
        fixture.etcdctl("user add root:pw");
        fixture.etcdctl("role add root");
        fixture.etcdctl("user grant-role root root");
        fixture.back_up();
        fixture.etcdctl("auth enable");
        let _standby = fixture.start_standby(fixture.etcd);
        fixture.wait_status("revision", "2");
        etcd.kill();
        let _etcd = fixture.start_restored(options);
        fixture.wait_status("problem", problem);
        assert_eq!(fixture.read()[0]["error"], "etcdserver: user name is empty");
    }
}

/// Starts a proxy to the port `target`, and returns the proxy's port. After 1 MB of response data
/// on a connection, the proxy calls `goes_on`, and closes the connection if it returns `false`.
fn link(target: u16, mut goes_on: impl FnMut() -> bool + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let mut forward = move |mut near: TcpStream| -> io::Result<()> {
        let mut far = TcpStream::connect(("127.0.0.1", target))?;
        let mut from = near.try_clone()?;
        let mut to = far.try_clone()?;
        thread::spawn(move || {
            _ = io::copy(&mut from, &mut to);
            to.shutdown(Shutdown::Both)
        });
        let mut buffer = [0; 4096];
        let mut bytes = 0;
        while let count @ 1.. = far.read(&mut buffer)? {
            near.write_all(&buffer[..count])?;
            if (bytes..bytes + count).contains(&1_000_000) && !goes_on() {
                break;
            }
            bytes += count;
        }
        near.shutdown(Shutdown::Both)
    };
    thread::spawn(move || listener.incoming().flatten().for_each(|near| _ = forward(near)));
    port
}

/// Starts an etcd with 2 MB of data, at revision 21.
fn start_large_etcd(fixture: &Fixture) -> Process {
    let etcd = fixture.start_etcd("old");
    (0..20).for_each(|key| fixture.etcdctl(&format!("put {key} {}", "x".repeat(100_000))));
    etcd
}

#[test]
fn a_compaction_during_the_import_needs_no_second_one() {
    let fixture = Fixture::new();
    let _etcd = start_large_etcd(&fixture);
    // The proxy pauses the download until the test has received both of its messages.
    let (sender, download) = mpsc::sync_channel(0);
    let standby =
        fixture.start_standby(link(fixture.etcd, move || (0..2).all(|_| sender.send(()).is_ok())));
    download.recv_timeout(TIMEOUT).expect("the download has begun");
    fixture.put(&["hot"; 3]);
    fixture.etcdctl("compact 24");
    download.recv_timeout(TIMEOUT).expect("the download goes on");
    fixture.wait_status("revision", "24");
    assert_eq!(standby.seen().story().matches("downloading a snapshot").count(), 1);
}

#[test]
fn an_import_that_always_breaks_backs_off_and_is_a_problem() {
    let fixture = Fixture::new();
    let _etcd = start_large_etcd(&fixture);
    let (sender, cuts) = mpsc::channel();
    let _standby =
        fixture.start_standby(link(fixture.etcd, move || sender.send(Instant::now()).is_err()));
    let times = [(); 6].map(|()| cuts.recv_timeout(TIMEOUT).expect("another download"));
    assert!(times[5] - times[4] >= Duration::from_secs(4), "{times:?}");
    assert!(fixture.raft("why").exits(3).out.contains("cannot use the source"));
}
