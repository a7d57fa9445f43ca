//! Tests that reads run concurrently on the node's threads.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, mpsc};
use std::task::{Context, Waker};
use std::thread;
use std::time::{Duration, Instant};

use raftwright::testing::Cluster;
use raftwright::{ClientError, Consistency, Node, block_on};
use tokio::task::JoinSet;

use crate::TIMEOUT;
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
