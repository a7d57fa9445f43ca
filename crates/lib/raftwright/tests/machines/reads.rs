//! Tests that reads run concurrently on the node's threads, and what a local read sees.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, mpsc};
use std::task::{Context, Waker};
use std::thread;
use std::time::{Duration, Instant};

use raftwright::client::Reason;
use raftwright::testing::{Cluster, FreePort};
use raftwright::{ClientError, Consistency, IdempotencyKey, MembershipState, Node, block_on};
use tokio::task::JoinSet;

use crate::TIMEOUT;
use crate::feed::List;
use crate::leases::{Command, Leases};

/// A barrier that fails the test instead of blocking forever.
#[derive(Clone, Default)]
struct Meeting(Arc<(Mutex<usize>, Condvar)>);

impl Meeting {
    fn meet(&self, count: usize) {
        let (arrived, changed) = &*self.0;
        let mut arrived = arrived.lock().expect("no panic");
        *arrived += 1;
        changed.notify_all();
        let waited = changed.wait_timeout_while(arrived, TIMEOUT, |arrived| *arrived < count);
        assert!(!waited.expect("no panic").1.timed_out(), "the others do not come");
    }
}

fn lone_member() -> Cluster<Leases> {
    Cluster::start_with(1, |builder, _| builder.start_with(Leases::correct))
}

const fn take(key: u64) -> Command {
    Command::Take { key, for_ms: 3_600_000 }
}

/// Starts a read that blocks until the returned sender is dropped.
fn begin_long_read(node: &Node<Leases>) -> mpsc::Sender<()> {
    let ((end, ended), (begin, begun)) = (mpsc::channel(), mpsc::channel());
    let read = move |_: &Leases| _ = begin.send(()).map(|()| ended.recv());
    let node = node.clone();
    thread::spawn(move || block_on(node.read(Consistency::Local, read)));
    begun.recv().expect("a read");
    end
}

#[tokio::test(flavor = "current_thread")]
async fn reads_from_one_thread_run_concurrently() {
    let cluster = lone_member();
    for consistency in [Consistency::Local, Consistency::Linearizable] {
        let (meeting, mut reads) = (Meeting::default(), JoinSet::new());
        for _ in 0..4 {
            let (node, meeting) = (cluster.node(0).clone(), meeting.clone());
            reads.spawn(async move { node.read(consistency, move |_| meeting.meet(4)).await });
        }
        assert!(reads.join_all().await.iter().all(Result::is_ok));
    }
}

#[test]
fn a_linearizable_read_does_not_wait_for_a_running_read() {
    let cluster = lone_member();
    let _long = begin_long_read(cluster.node(0));
    for _ in 0..3 {
        assert!(block_on(cluster.node(0).read(Consistency::Linearizable, |_| ())).is_ok());
    }
}

#[tokio::test]
async fn the_number_of_reader_threads_is_bounded() {
    let (cluster, meeting, mut reads) = (lone_member(), Meeting::default(), JoinSet::new());
    for _ in 0..200 {
        let (node, meeting) = (cluster.node(0).clone(), meeting.clone());
        let read = move |_: &Leases| {
            meeting.meet(32);
            thread::current().id()
        };
        reads.spawn(async move { node.read(Consistency::Local, read).await.expect("a read") });
    }
    let threads = HashSet::<_>::from_iter(reads.join_all().await);
    assert_eq!(threads.len(), 32);
}

#[test]
fn an_inline_read_stays_on_the_thread_of_its_caller() {
    let cluster = lone_member();
    let read = |_: &Leases| thread::current().id();
    let inline = cluster.node(0).read_inline_for_any_user(Consistency::Linearizable, read);
    assert_eq!(block_on(inline).ok(), Some(thread::current().id()));
}

#[test]
fn a_panic_in_a_read_reaches_its_caller_and_the_node_goes_on() {
    let cluster = lone_member();
    let node = cluster.node(0);
    let read = node.read::<()>(Consistency::Local, |_| panic!("in a read"));
    let panic = catch_unwind(AssertUnwindSafe(|| block_on(read))).expect_err("a panic");
    assert_eq!(panic.downcast_ref::<&str>(), Some(&"in a read"));
    assert_eq!(node.write(take(1)).wait().ok(), Some(1));
    assert_eq!(block_on(node.read(Consistency::Local, |it| it.state.token)).ok(), Some(1));
}

#[test]
fn new_reads_do_not_starve_a_waiting_command() {
    let cluster = lone_member();
    let (node, long) = (cluster.node(0), begin_long_read(cluster.node(0)));
    let write = node.write(take(1));
    // Reads succeed until the command starts waiting for the lock.
    let short_timeout = node.with_timeout(Duration::from_millis(50));
    let until = Instant::now() + TIMEOUT;
    while block_on(short_timeout.read(Consistency::Local, |_| ())).is_ok() {
        assert!(Instant::now() < until, "reads starve the command");
    }
    drop(long);
    assert_eq!(write.wait().ok(), Some(1));
}

#[test]
fn commands_are_committed_while_all_members_are_read() {
    let cluster = Cluster::start_with(3, |builder, _| builder.start_with(Leases::correct));
    assert_eq!(cluster.node(0).write(take(1)).wait().ok(), Some(1));
    let commit_index = |node: &Node<Leases>| node.status().wait().expect("a status").commit_index;
    let before = cluster.nodes().map(commit_index).max().expect("three members");
    let long = Vec::from_iter(cluster.nodes().map(begin_long_read));
    let write = cluster.node(0).write(take(2));
    let until = Instant::now() + TIMEOUT;
    while cluster.nodes().any(|node| commit_index(node) <= before) {
        assert!(Instant::now() < until, "consensus waits for the reads");
    }
    drop(long);
    assert_eq!(write.wait().ok(), Some(2));
}

#[test]
fn a_read_that_blocks_the_leader_does_not_stop_the_writes() {
    let cluster = Cluster::start_with(3, |builder, _| builder.start_with(Leases::correct));
    let leader = cluster.leader();
    let long = begin_long_read(cluster.node(leader));
    assert_eq!(cluster.node((leader + 1) % 3).write(take(1)).wait().ok(), Some(1));
    drop(long);
}

#[test]
fn a_handle_may_be_shared_by_threads() {
    const fn is_shared<T: Send + Sync + Clone>() {}
    const fn is_sent<T: Send>(_: &T) {}
    is_shared::<Node<Leases>>();
    let _compiles: fn(Node<Leases>) =
        |node| is_sent(&async move { node.read(Consistency::Local, |_| ()).await });
}

type Read<'a> = Pin<Box<dyn Future<Output = Result<(), ClientError>> + 'a>>;

/// Starts a read on a batched handle. The read reaches the server the next time the test's task
/// yields.
fn begin_read(node: &Node<Leases>, consistency: Consistency) -> Read<'_> {
    let mut read = Box::pin(node.read_inline_for_any_user(consistency, |_| ()));
    assert!(read.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    read
}

#[tokio::test]
async fn reads_that_share_a_barrier_are_counted_and_outlive_the_first() {
    let cluster = lone_member();
    let (node, batches) = cluster.node(0).for_new_client().batched();
    tokio::spawn(batches);
    node.ready().await.expect("a leader");
    let requests = async || node.status().await.expect("a status").stats.counters.requests;
    let before = requests().await;
    let reads = Vec::from_iter((0..40).map(|_| begin_read(&node, Consistency::Linearizable)));
    for read in reads.into_iter().skip(1) {
        assert_eq!(read.await, Ok(()));
    }
    assert!(requests().await - before >= 40);
}

#[tokio::test]
async fn a_linearizable_read_does_not_share_the_barrier_of_a_local_one() {
    let mut cluster = Cluster::start_with(3, |builder, _| builder.start_with(Leases::correct));
    let follower = (cluster.leader() + 1) % 3;
    cluster.partition(follower);
    let node = cluster.node(follower).for_new_client().with_timeout(Duration::from_millis(300));
    let (node, batches) = node.batched();
    tokio::spawn(batches);
    let _local = begin_read(&node, Consistency::Local);
    assert!(begin_read(&node, Consistency::Linearizable).await.is_err());
}

#[test]
fn waiting_for_a_change_ends_with_a_write_or_with_the_node() {
    let cluster = lone_member();
    let node = cluster.node(0);
    block_on(node.ready()).expect("a leader");
    let mut version = block_on(node.changed(u64::MAX)).expect("a version");
    for key in 0..3 {
        node.write(take(key)).wait().expect("applied");
        let newer = block_on(node.changed(version)).expect("a version");
        assert!(newer > version, "{newer} after {version}");
        version = newer;
    }
    block_on(node.shutdown()).expect("stopped");
    let last = block_on(node.changed(u64::MAX)).expect("a version");
    assert!(block_on(node.changed(last)).is_err());
}

fn local_length(node: &Node<List>) -> Result<usize, ClientError> {
    node.read(Consistency::Local, |list| list.0.len()).wait()
}

#[test]
fn a_follower_reads_its_own_writes() {
    let cluster = Cluster::<List>::start();
    let node = cluster.node((cluster.leader() + 1) % 3);
    let mut pipeline = node.pipeline();
    for number in 0..300 {
        let write = match number % 3 {
            0 => node.write(1.0),
            1 => {
                let key = IdempotencyKey::new(number.to_string(), TIMEOUT).expect("a key");
                node.write_idempotent(key, 1.0)
            }
            _ => pipeline.write(1.0),
        };
        let length = write.wait().expect("written");
        assert_eq!(local_length(node), Ok(length), "write {number}");
    }
}

#[test]
fn a_write_waits_until_its_own_node_has_applied_it() {
    let cluster = Cluster::start_with(3, |builder, _| builder.start_with(Leases::correct));
    let follower = cluster.node((cluster.leader() + 1) % 3);
    assert_eq!(follower.write(take(1)).wait().ok(), Some(1));
    let _long = begin_long_read(follower);
    let node = follower.with_timeout(Duration::from_millis(500));
    let key = IdempotencyKey::new("key", TIMEOUT).expect("a key");
    let mut pipeline = node.pipeline();
    for write in [node.write(take(2)), node.write_idempotent(key, take(3)), pipeline.write(take(4))]
    {
        assert!(write.wait().is_err(), "the read keeps the node from applying the write");
    }
}

#[test]
fn only_a_member_serves_local_reads() {
    let cluster = Cluster::start_with(1, |builder, _| builder.start::<List>());
    cluster.node(0).write(1.0).wait().expect("written");
    let (port, dir) = (FreePort::new().expect("a port"), tempfile::tempdir().expect("a directory"));
    let start = || {
        let builder = raftwright::node(dir.path()).listen(port.address().clone());
        builder.start::<List>().expect("a node").with_timeout(TIMEOUT)
    };
    let refusal = |node: &Node<List>| local_length(node).expect_err("a refusal").reason;

    let node = start();
    node.status().wait().expect("it runs");
    assert_eq!(refusal(&node.with_timeout(Duration::from_secs(1))), Some(Reason::NotReady));

    // The first read that succeeds includes what was written before the node was added.
    let added = cluster.node(0).add_member(port.address());
    assert_eq!(local_length(&node), Ok(1));
    added.wait().expect("added");

    let mut membership = node.membership();
    cluster.node(0).remove_member(port.address()).wait().expect("removed");
    let mut state = || block_on(membership.next()).expect("the node runs").state;
    while !matches!(state(), MembershipState::Removed { .. }) {}
    assert!(matches!(refusal(&node), Some(Reason::Removed { .. })));

    block_on(node.shutdown()).expect("a clean stop");
    assert!(matches!(refusal(&start()), Some(Reason::Removed { .. })));
}

#[test]
fn a_local_read_after_a_crash_waits_for_the_replay() {
    let mut cluster = Cluster::start_with(1, |builder, _| builder.start::<List>());
    for round in 1..=3 {
        let writes = Vec::from_iter((0..400).map(|_| cluster.node(0).write(1.0)));
        assert!(writes.into_iter().all(|write| write.wait().is_ok()));
        cluster.restart(0);
        assert_eq!(local_length(cluster.node(0)), Ok(round * 400));
    }
}

#[test]
fn a_local_read_after_a_restart_needs_no_quorum() {
    let mut cluster = Cluster::<List>::start();
    let leader = cluster.leader();
    cluster.node(leader).write(1.0).wait().expect("written");
    cluster.crash((leader + 1) % 3);
    cluster.crash((leader + 2) % 3);
    // The log ends with an entry that cannot be committed.
    let short_timeout = cluster.node(leader).with_timeout(Duration::from_millis(100));
    assert!(short_timeout.write(2.0).wait().is_err());
    block_on(cluster.node(leader).shutdown()).expect("a clean stop");
    cluster.restart(leader);
    assert_eq!(local_length(cluster.node(leader)), Ok(1));
}
