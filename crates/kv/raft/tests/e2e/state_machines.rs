//! Tests of the `raft` binary with the data and the servers of an application's own state machine.
//! Each command must either work without interpreting the data, or fail with the state machine's
//! name and change nothing.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use raftwright::{
    Address, Codec, Consistency, Entry, FailureClass, Node, Raw, Snapshot, StateMachine, block_on,
};
use raftwright_store::Store;
use serde_json::Value;

use raftwright_testkit::e2e::{
    Cluster, Ended, Server, TIMEOUT, TestDir, add, free_ports, raft, run,
};

/// A state machine that sums its commands. The encoding of its command `1` is also a valid command
/// of the built-in store.
#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    const NAME: &str = "counter";
    type Codec = Raw;
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, entry: Entry<u64>) -> io::Result<u64> {
        self.0 = self.0.wrapping_add(entry.command);
        Ok(self.0)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Raw::encode(&self.0)?))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.0 = Raw::read_from(from)?;
        Ok(())
    }
}

const BOTH_NAMES: [&str; 2] = ["\"counter\"", "\"raft-store\""];

fn address(port: u16) -> Address {
    format!(":{port}").parse().expect("an address")
}

/// Starts a single-member cluster with a counter, and adds 1. Returns the node and the new sum.
fn count(dir: &Path, port: u16) -> (Node<Counter>, u64) {
    let builder = raftwright::node(dir).listen(address(port)).cluster([address(port)]);
    let node = builder.start_with(Counter::default).expect("a node").with_timeout(TIMEOUT);
    let sum = node.write(1).wait().expect("written");
    (node, sum)
}

/// Runs a command line whose arguments contain no spaces.
fn run_line(test_dir: &TestDir, line: &str) -> Ended {
    let mut command = raft(line.split(' '));
    command.current_dir(test_dir.path());
    run(test_dir, command)
}

/// Returns all files below a directory, with their contents.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).expect("listed").map(|entry| entry.expect("listed").path());
    let read = |path: PathBuf| match path.is_dir() {
        true => files(&path),
        false => [(path.clone(), fs::read(path).expect("read"))].into(),
    };
    paths.flat_map(read).collect()
}

#[test]
fn tools_do_not_change_the_data_of_another_state_machine() {
    let (test_dir, [port]) = (TestDir::new(), free_ports());
    let dir = test_dir.join("all/counter");
    let (node, _) = count(&dir, port);
    run_line(&test_dir, &format!("backup snapshot --endpoints :{port}")).exits(0);
    node.write(1).wait().expect("written");
    block_on(node.shutdown()).expect("a clean stop");
    run_line(&test_dir, "backup save all/counter counter.snap").exits(0);

    let before = files(&test_dir.join("all"));
    for line in [
        "backup recover all/counter --force-new-cluster --yes",
        "backup inspect all/counter",
        "backup inspect counter.snap",
        "backup restore counter.snap --data-dir new --listen :7000",
        &format!("server --listen :{port} --data-dir all/counter"),
    ] {
        run_line(&test_dir, line).exits(10).says(BOTH_NAMES).says(["nothing was changed"]);
    }
    run_line(&test_dir, "log verify all/counter").exits(0);
    run_line(&test_dir, "backup ls all/counter").exits(0);
    let stat = run_line(&test_dir, "log stat all/counter -o json").exits(0).out;
    assert_eq!(serde_json::from_str::<Value>(&stat).expect("JSON")["state_machine"], "counter");
    let dump = run_line(&test_dir, "log dump all/counter -o jsonl").exits(0).out;
    assert!(dump.contains("\"command_base64\"") && !dump.contains("\"text"), "{dump}");
    assert!(files(&test_dir.join("all")) == before, "a file was changed");
    assert_eq!(count(&dir, port).1, 3);
}

#[test]
fn a_node_rejects_the_directory_of_another_state_machine() {
    let (test_dir, [port]) = (TestDir::new(), free_ports());
    let dir = test_dir.join("counter");
    block_on(count(&dir, port).0.shutdown()).expect("a clean stop");
    let started = raftwright::node(&dir).listen(address(port)).start_with(Store::default);
    assert_eq!(started.expect_err("refused").class, FailureClass::OtherStateMachine);
}

#[test]
fn commands_of_the_store_are_not_sent_to_another_state_machine() {
    let (test_dir, [port]) = (TestDir::new(), free_ports());
    let (node, _) = count(&test_dir.join("counter"), port);
    // This message is encoded with the same length as a counter command.
    for line in ["log append 1234567", "log count", "put a b", "del a", "get a", "watch a"] {
        let ended = run_line(&test_dir, &format!("{line} --endpoints :{port}"));
        ended.exits(1).says(["\"counter\"", "only with the built-in store"]);
    }
    for line in ["status", "member list"] {
        run_line(&test_dir, &format!("{line} --endpoints :{port}")).exits(0);
    }
    assert_eq!(block_on(node.read(Consistency::Linearizable, |counter| counter.0)), Ok(1));
}

#[test]
fn servers_of_different_state_machines_form_no_cluster() {
    let (cluster, [port, first, second]) = (Cluster::start(1), free_ports());
    let test_dir = &cluster.test_dir;
    let waiting = raftwright::node(test_dir.join("waiting")).listen(address(port));
    let _waiting = waiting.start_with(Counter::default).expect("a node");
    add(test_dir, port, cluster.port(0)).exits(1).says(BOTH_NAMES);

    let initial = raftwright::node(test_dir.join("initial")).listen(address(first));
    let initial = initial.cluster([first, second].map(address)).start_with(Counter::default);
    let initial = initial.expect("a node").with_timeout(TIMEOUT);
    let mut store = Server::new(test_dir, &format!(":{first},:{second}"), second);
    store.start(test_dir).wait_err("runs \"counter\"");
    assert_eq!(initial.status().wait().expect("a status").cluster, None);
}
