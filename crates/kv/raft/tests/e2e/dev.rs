//! Tests of `raft dev`: it starts a local cluster, and leaves no process behind.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use raftwright_testkit::e2e::etcd::ask;
use raftwright_testkit::e2e::{
    Pidfd, Process, Signal, TIMEOUT, TestDir, append, own_dev_ports, raft, run, share_dev_ports,
};

/// A row of the server table that `raft dev` prints.
#[derive(Debug)]
struct Row {
    port: u16,
    pid: u32,
    role: String,
    data: PathBuf,
}

/// A local cluster that may still be starting.
struct Begun {
    process: Process,
    ports: File,
}

/// A local cluster that has printed its server table.
struct Dev {
    process: Process,
    _ports: File,
    rows: Vec<Row>,
    children: Vec<Pidfd>,
}

/// Starts a local cluster. Other tests may run theirs at the same time.
fn begin(test_dir: &TestDir, args: &[&str]) -> Begun {
    begin_with(share_dev_ports(), test_dir, args)
}

fn begin_with(ports: File, test_dir: &TestDir, args: &[&str]) -> Begun {
    let process = Process::spawn(command(test_dir, args), "raft dev", &test_dir.record("dev"));
    Begun { process, ports }
}

fn command(test_dir: &TestDir, args: &[&str]) -> Command {
    let mut command = raft(["dev"].iter().chain(args));
    command.env("TMPDIR", test_dir.path());
    command
}

/// Waits until the whole server table has been printed.
fn shown(begun: Begun, servers: usize) -> Dev {
    let Begun { process, ports } = begun;
    let rows = process.wait("the table", |seen| {
        let lines = seen.out.iter().map(|line| String::from_utf8_lossy(line));
        let mut rows: Vec<Row> = Vec::new();
        let mut complete = false;
        for line in lines {
            rows.extend(row(&line));
            complete |= line.starts_with("Ctrl-C");
        }
        complete.then_some(rows)
    });
    assert_eq!(rows.len(), servers, "{rows:?}");
    assert_eq!(rows.iter().filter(|row| row.role == "leader").count(), 1, "{rows:?}");
    assert!(rows.iter().all(|row| row.data.join("member/NODE").exists()), "{rows:?}");
    let child = |row: &Row| Pidfd::of(row.pid).unwrap_or_else(|| panic!("{row:?} has ended"));
    let children = rows.iter().map(child).collect();
    Dev { process, _ports: ports, rows, children }
}

/// Parses a row such as `:9990  12345  leader  /var/lib/raft/9990`.
fn row(line: &str) -> Option<Row> {
    let mut cells = line.split_whitespace();
    let port = cells.next()?.strip_prefix(':')?.parse().ok()?;
    let (pid, role) = (cells.next()?.parse().ok()?, cells.next()?.to_owned());
    Some(Row { port, pid, role, data: cells.next()?.into() })
}

impl Dev {
    fn start(test_dir: &TestDir, args: &[&str]) -> Self {
        shown(begin(test_dir, args), 3)
    }

    fn assert_children_end(&self) {
        for (row, child) in self.rows.iter().zip(&self.children) {
            assert!(child.ended(TIMEOUT), "{row:?} is still running");
        }
    }

    /// Returns the ports from the suggested `etcdctl` command.
    fn etcd_ports(&self) -> Vec<u16> {
        let line = self.process.wait("the command for etcdctl", |seen| {
            seen.out.iter().find(|line| line.starts_with(b"  etcdctl ")).cloned()
        });
        let port = |text: &str| text.trim_end_matches(',').parse().expect("a port");
        String::from_utf8_lossy(&line).split("127.0.0.1:").skip(1).map(port).collect()
    }

    fn append_everywhere(&self, test_dir: &TestDir) {
        self.rows.iter().for_each(|row| drop(append(test_dir, "beer", row.port)));
    }
}

#[test]
fn ctrl_c_stops_all_servers_and_removes_their_data() {
    let test_dir = TestDir::new();
    let dev = Dev::start(&test_dir, &[]);
    dev.append_everywhere(&test_dir);
    append(&test_dir, "print", dev.rows[0].port);
    for row in &dev.rows {
        // Each line of a server's output is prefixed with its address.
        let line = |line: &&Vec<u8>| {
            let line = String::from_utf8_lossy(line);
            line.starts_with(&format!(":{} ", row.port))
                && line.ends_with(" Logs [beer beer beer print]")
        };
        dev.process.wait("the line of a server", |seen| seen.out.iter().find(line).cloned());
    }
    dev.process.signal(Signal::INT);
    let seen = dev.process.wait_end();
    assert!([Some(0), Some(130)].contains(&seen.code()), "{}", seen.story());
    dev.assert_children_end();
    assert!(dev.rows.iter().all(|row| !row.data.exists()), "data was left behind");
}

#[test]
fn all_servers_end_when_the_parent_is_killed() {
    let test_dir = TestDir::new();
    let dev = Dev::start(&test_dir, &[]);
    dev.process.signal(Signal::KILL);
    dev.assert_children_end();
}

#[test]
fn a_server_may_be_killed_and_started_again() {
    let test_dir = TestDir::new();
    let dev = Dev::start(&test_dir, &[]);
    dev.append_everywhere(&test_dir);
    let first = &dev.rows[0];
    dev.children[0].signal(Signal::KILL);
    // The message about the killed server is followed by the command that starts it again.
    let line = dev.process.wait("the command", |seen| {
        let again = |line: &&String| line.trim_start().contains(" server --cluster ");
        seen.err.iter().find(again).cloned()
    });
    append(&test_dir, "the others go on", dev.rows[1].port);
    let mut shell = raftwright_testkit::e2e::shell(&format!("exec {}", line.trim()));
    shell.env("HOME", test_dir.path());
    let again = Process::spawn(shell, "the server", &test_dir.record("again"));
    append(&test_dir, "back", first.port);
    append(&test_dir, "count", first.port);
    again.wait("its line", |seen| {
        seen.out.iter().any(|line| line.ends_with(b" Count 6")).then_some(())
    });
}

#[test]
fn etcd_clients_are_still_served_after_a_server_is_killed() {
    let test_dir = TestDir::new();
    // Use a long election timeout, so that a busy machine causes no election between the requests.
    let dev = Dev::start(&test_dir, &["--election-timeout", "2s"]);
    let ports = dev.etcd_ports();
    assert_eq!(ports.len(), 3);
    dev.append_everywhere(&test_dir);
    let put = ask(ports[0], "kv/put", r#"{"key":"beer","value":"cold"}"#);
    assert!(put["header"].is_object(), "{put}");
    dev.children[0].signal(Signal::KILL);
    assert!(dev.children[0].ended(TIMEOUT));
    for (row, port) in dev.rows.iter().zip(ports).skip(1) {
        // This waits until the server has a leader again.
        append(&test_dir, "the others go on", row.port);
        let found = ask(port, "kv/range", r#"{"key":"beer"}"#);
        assert_eq!(found["kvs"][0]["value"], "Y29sZA==", "{found}");
    }
}

#[test]
fn ports_in_use_are_skipped() {
    let test_dir = TestDir::new();
    let alone = own_dev_ports();
    // A server of another test may still hold a port, and release it at any time.
    let take = |port| Some((port, TcpListener::bind(("127.0.0.1", port)).ok()?));
    let taken: Vec<_> = (9990..).step_by(2).filter_map(take).take(2).collect();
    let dev = shown(begin_with(alone, &test_dir, &[]), 3);
    let is_taken = |row: &Row| taken.iter().any(|(port, _)| *port == row.port);
    assert!(!dev.rows.iter().any(is_taken), "{:?}", dev.rows);
    dev.append_everywhere(&test_dir);
}

#[test]
fn the_variables_of_another_server_are_ignored() {
    let (test_dir, ports) = (TestDir::new(), share_dev_ports());
    let mut command = command(&test_dir, &[]);
    command.envs([("RAFT_JOIN", "no token"), ("RAFT_PEER_CERT", "missing.pem")]);
    let process = Process::spawn(command, "raft dev", &test_dir.record("dev"));
    shown(Begun { process, ports }, 3).append_everywhere(&test_dir);
}

#[test]
fn two_local_clusters_can_start_at_the_same_time() {
    let test_dir = TestDir::new();
    let both = [begin(&test_dir, &[]), begin(&test_dir, &[])].map(|begun| shown(begun, 3));
    let [first, second] = &both;
    let ports =
        |dev: &Dev| dev.rows.iter().map(|row| row.port).chain(dev.etcd_ports()).collect::<Vec<_>>();
    assert!(ports(first).iter().all(|port| !ports(second).contains(port)));
    both.iter().for_each(|dev| dev.append_everywhere(&test_dir));
}

#[test]
fn a_named_folder_keeps_the_data() {
    let test_dir = TestDir::new();
    let dir = test_dir.join("kept");
    let args = ["--dir", dir.to_str().expect("text"), "-n", "2"];
    // Lock the ports exclusively, because another test could take them between the two runs.
    let alone = own_dev_ports();
    let again = alone.try_clone().expect("the same lock");
    let dev = shown(begin_with(alone, &test_dir, &args), 2);
    let kept: Vec<_> = dev.rows.iter().map(|row| row.port).collect();
    append(&test_dir, "beer", kept[0]);
    dev.process.signal(Signal::TERM);
    dev.process.wait_end();
    dev.assert_children_end();
    assert!(fs::read_dir(&dir).expect("the folder").next().is_some());

    let dev = shown(begin_with(again, &test_dir, &args), 2);
    assert_eq!(dev.rows.iter().map(|row| row.port).collect::<Vec<_>>(), kept);
    append(&test_dir, "count", kept[1]);
    dev.process.wait("the line", |seen| {
        seen.out.iter().any(|line| line.ends_with(b" Count 2")).then_some(())
    });
}

#[test]
fn a_wrong_number_of_servers_is_rejected() {
    let test_dir = TestDir::new();
    for number in ["0", "10", "many"] {
        run(&test_dir, command(&test_dir, &["-n", number])).exits(2).shows_nothing().says([number]);
    }
    let rejected = begin(&test_dir, &["-o", "json"]).process.ends_within(Duration::from_secs(20));
    assert_eq!(rejected.expect("an immediate end").code(), Some(2));
}
