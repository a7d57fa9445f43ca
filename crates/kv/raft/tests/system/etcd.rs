//! Tests of etcd's API with real etcd clients. In addition, `compat/go/cmd/matrix` compares the
//! responses with those of a real etcd.

use std::time::Instant;

use raftwright_testkit::e2e::etcd::{etcdctl, start_raft};
use raftwright_testkit::e2e::{
    Cluster, Process, TIMEOUT, TestDir, clean, may_poll_again, require, run,
};

/// Version 3.4 of `etcdctl`, in Debian 12.
const OLD_ETCDCTL: &str = "/usr/bin/etcdctl";

/// The directory of the Python client library for etcd.
const PYTHON_LIBRARY: &str = "/usr/lib/python3/dist-packages/etcd3";

/// Python program that uses a watch, a lease, a lock and a transaction.
const PYTHON_PROGRAM: &str = "
import sys, etcd3
client = etcd3.client(port=int(sys.argv[1]), timeout=60)
events, cancel = client.watch('beer')
lease = client.lease(60)
client.put('beer', 'cold', lease)
print(next(events).value.decode())
cancel()
with client.lock('work'):
    is_cold = client.transactions.value('beer') == 'cold'
    print(client.transaction([is_cold], [client.transactions.put('beer', 'warm', lease)], [])[0])
print(client.get('beer')[0].decode())
lease.revoke()
print(client.get('beer')[0])
";

#[test]
fn etcdctl_works_with_every_member() {
    require(&["etcdctl"]);
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    cluster.leader();
    let test_dir = &cluster.test_dir;
    let etcdctl = |member: usize, args: &str| etcdctl(&ports[member..=member], args);
    let done = |member, args| run(test_dir, etcdctl(member, args)).exits(0).out;
    assert_eq!(done(0, "put beer cold"), "OK\n");
    assert_eq!(done(1, "get beer --print-value-only"), "cold\n");
    // The `raft` commands use the same store.
    let mut get = raftwright_testkit::e2e::raft(["get", "beer", "--endpoints"]);
    get.arg(cluster.servers[2].address());
    assert_eq!(run(test_dir, get).exits(0).out, "cold\n");
    let watcher = Process::spawn(etcdctl(2, "watch beer"), "etcdctl", &test_dir.record("watch"));
    let until = Instant::now() + TIMEOUT;
    while watcher.seen().out.len() < 3 {
        // Keep writing, because the watch may start after the first put.
        assert!(may_poll_again(until), "the watch shows no change");
        done(1, "put beer warm");
    }
    watcher.kill();
    assert_eq!(done(0, "member list").lines().count(), 3);
    assert!(done(1, "endpoint health").contains("is healthy"));
    assert!(done(0, "endpoint status").contains(", 3.7.0, "));
    assert!(done(1, "defrag").starts_with("Finished"));
    assert_eq!(done(2, "lock work echo done"), "done\n");
}

/// When `etcdctl` 3.4 queries a single member, it sends an invalid server name in the `:authority`
/// header.
#[test]
fn the_old_etcdctl_of_debian_works() {
    require(&[OLD_ETCDCTL]);
    let test_dir = TestDir::new();
    let (_raft, port) = start_raft(&test_dir);
    for args in ["put beer cold", "endpoint status", "defrag"] {
        let mut command = clean(OLD_ETCDCTL);
        command.args(etcdctl(&[port], args).get_args());
        run(&test_dir, command).exits(0);
    }
}

#[test]
fn a_python_program_works() {
    require(&[PYTHON_LIBRARY]);
    let test_dir = TestDir::new();
    let (_raft, port) = start_raft(&test_dir);
    let mut python = clean("/usr/bin/python3");
    python.args(["-c", PYTHON_PROGRAM, &port.to_string()]);
    assert_eq!(run(&test_dir, python).exits(0).out, "cold\nTrue\nwarm\nNone\n");
}
