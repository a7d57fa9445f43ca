//! Tests the feed of applied commands.

use std::fmt::Debug;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

use raftwright::testing::Cluster;
use raftwright::{
    Bytes, Consistency, Entry, Feed, Index, MessagePack, Node, State, StateMachine, block_on,
};
use serde::{Deserialize, Serialize};

/// A list of numbers. The response is its new length.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct List(pub(crate) Vec<f64>);

impl State for List {
    const NAME: &str = "list";
    type Codec = MessagePack;
    type Command = f64;
    type Response = usize;

    fn apply(&mut self, entry: Entry<f64>) -> usize {
        self.0.push(entry.command);
        self.0.len()
    }
}

/// Returns the index, the command and the response of the next item.
fn next(feed: &mut Feed<List>) -> (Index, f64, Option<usize>) {
    let applied = block_on(feed.next()).expect("the node runs").expect("no gap");
    (applied.entry.id.index, applied.entry.command, applied.response)
}

#[test]
fn a_feed_resumes_on_another_member_and_after_a_crash() {
    let mut cluster = Cluster::<List>::start();
    let mut feed = cluster.node(0).feed(Index(0));
    cluster.node(1).write(1.0).wait().expect("written");
    let (first, command, response) = next(&mut feed);
    assert_eq!((command, response), (1.0, Some(1)));

    cluster.crash(0);
    assert!(block_on(feed.next()).is_none());
    cluster.node(1).write(2.0).wait().expect("written");
    cluster.restart(0);
    let second = next(&mut cluster.node(2).feed(first));
    assert_eq!(next(&mut cluster.node(0).feed(first)), second);
    assert_eq!((second.1, second.2), (2.0, Some(2)));
}

fn restart_gracefully<M: StateMachine>(cluster: &mut Cluster<M>, member: usize) {
    block_on(cluster.node(member).shutdown()).expect("a clean stop");
    cluster.restart(member);
}

/// Writes a command before each of two rolling restarts. All members must then deliver both commands as
/// they did before, and continue with the next one.
fn survive_rolling_restarts<M>(mut cluster: Cluster<M>, command: &M::Command)
where
    M: StateMachine<Command: Clone + Debug + PartialEq, Response: Debug + PartialEq>,
{
    let take = |node: &Node<M>, count: usize| {
        let mut feed = node.feed(Index(0));
        Vec::from_iter((0..count).map(|_| block_on(feed.next()).expect("an item").expect("no gap")))
    };
    for count in 1..=2 {
        cluster.node(0).write(command.clone()).wait().expect("written");
        // This entry is not a command.
        cluster.node(0).verify().wait().expect("a comparison");
        let before = take(cluster.node(0), count);
        for member in 0..3 {
            block_on(cluster.node(member).ready()).expect("ready");
            restart_gracefully(&mut cluster, member);
            assert_eq!(take(cluster.node(member), count), before);
            block_on(cluster.node(member).ready()).expect("ready");
        }
    }
    cluster.node(0).write(command.clone()).wait().expect("written");
    assert_eq!(take(cluster.node(1), 3), take(cluster.node(2), 3));
}

#[test]
fn rolling_restarts_leave_no_gap_for_a_state_in_memory() {
    survive_rolling_restarts(Cluster::<List>::start(), &1.0);
}

#[test]
fn rolling_restarts_leave_no_gap_for_a_state_on_disk() {
    survive_rolling_restarts(crate::on_disk::cluster(3).0, &Bytes::from_static(b"beer"));
}

/// Starts a lone member whose buffer has the next of these sizes at each start, and finally the last
/// one. Also returns the path of its file `FEED`.
fn lone_member(feed_bytes: &'static [usize]) -> (Cluster<List>, PathBuf) {
    let (starts, (found, file)) = (AtomicUsize::new(0), mpsc::channel());
    let cluster = Cluster::start_with(1, move |builder, dir| {
        let _sent = found.send(dir.with_file_name("raft").join("member/FEED"));
        let start = starts.fetch_add(1, Ordering::Relaxed).min(feed_bytes.len() - 1);
        builder.feed_bytes(feed_bytes[start]).start::<List>()
    });
    (cluster, file.recv().expect("a start"))
}

/// Writes `number`, and returns the index of that command.
fn write(cluster: &Cluster<List>, number: f64) -> Index {
    cluster.node(0).write(number).wait().expect("written");
    cluster.node(0).read_with_index(Consistency::Local, |_| ()).wait().expect("a read").1
}

/// Returns the end of the gap with which the feed after `after` begins.
fn gap_end(cluster: &Cluster<List>, after: Index) -> Index {
    block_on(cluster.node(0).feed(after).next()).expect("an item").expect_err("a gap").through
}

#[test]
fn restarts_before_the_first_command_leave_no_gap() {
    let (mut cluster, _) = lone_member(&[1000]);
    restart_gracefully(&mut cluster, 0);
    block_on(cluster.node(0).ready()).expect("ready");
    restart_gracefully(&mut cluster, 0);
    let index = write(&cluster, 1.0);
    assert_eq!(next(&mut cluster.node(0).feed(Index(0))), (index, 1.0, Some(1)));
}

#[test]
fn a_crash_after_a_graceful_restart_keeps_the_saved_commands() {
    let (mut cluster, _) = lone_member(&[1000]);
    write(&cluster, 1.0);
    restart_gracefully(&mut cluster, 0);
    write(&cluster, 2.0);
    cluster.restart(0);
    let mut feed = cluster.node(0).feed(Index(0));
    assert_eq!([next(&mut feed).1, next(&mut feed).1], [1.0, 2.0]);
}

#[test]
fn a_restart_with_a_smaller_buffer_keeps_the_newest_commands() {
    let (mut cluster, _) = lone_member(&[1000, 200]);
    let [_, second, third] = [1.0, 2.0, 3.0].map(|number| write(&cluster, number));
    restart_gracefully(&mut cluster, 0);
    assert_eq!(gap_end(&cluster, Index(0)), second);
    assert_eq!(next(&mut cluster.node(0).feed(second)), (third, 3.0, Some(3)));
}

#[test]
fn a_file_that_a_run_has_ignored_gives_a_gap() {
    // The second run neither reads nor writes the file, like a release that does not know it.
    let (mut cluster, file) = lone_member(&[1000, 0, 1000]);
    let first = write(&cluster, 1.0);
    restart_gracefully(&mut cluster, 0);
    let saved = fs::read(&file).expect("the file");
    let second = write(&cluster, 2.0);
    restart_gracefully(&mut cluster, 0);
    assert_eq!(fs::read(&file).expect("the file"), saved);
    assert_eq!([gap_end(&cluster, Index(0)), gap_end(&cluster, first)], [second; 2]);
}

#[test]
fn a_missing_corrupt_or_foreign_file_gives_a_gap() {
    // The other cluster has another command at the same index.
    let (other, other_file) = lone_member(&[1000]);
    write(&other, 7.0);
    block_on(other.node(0).shutdown()).expect("a clean stop");

    let changes: [&dyn Fn(Vec<u8>) -> Option<Vec<u8>>; 5] = [
        &|_| fs::read(&other_file).ok(),
        &|_| None,
        &|_| Some(Vec::new()),
        &|bytes| Some(bytes[..bytes.len() - 1].to_vec()),
        &|mut bytes| {
            *bytes.last_mut()? ^= 1;
            Some(bytes)
        },
    ];
    let (mut cluster, file) = lone_member(&[1000]);
    for change in changes {
        let index = write(&cluster, 1.0);
        block_on(cluster.node(0).shutdown()).expect("a clean stop");
        match change(fs::read(&file).expect("the file")) {
            Some(bytes) => fs::write(&file, bytes).expect("changed"),
            None => fs::remove_file(&file).expect("removed"),
        }
        cluster.restart(0);
        assert_eq!(gap_end(&cluster, Index(index.0 - 1)), index);
    }
}

#[test]
fn a_shutdown_succeeds_even_if_the_file_cannot_be_written() {
    let (mut cluster, file) = lone_member(&[1000]);
    let index = write(&cluster, 1.0);
    fs::create_dir(file).expect("a directory in its place");
    restart_gracefully(&mut cluster, 0);
    assert_eq!(gap_end(&cluster, Index(0)), index);
}

#[test]
fn a_slow_subscriber_gets_a_gap_and_continues_from_a_read() {
    let cluster = Cluster::start_with(1, |builder, _| builder.feed_bytes(1000).start::<List>());
    let node = cluster.node(0);
    let mut feed = node.feed(Index(0));
    for number in 0..20 {
        node.write(f64::from(number)).wait().expect("written");
    }
    assert!(matches!(block_on(feed.next()), Some(Err(_))));

    let read = node.read_with_index(Consistency::Local, |list| list.0.len());
    let (length, index) = read.wait().expect("a read");
    node.write(20.0).wait().expect("written");
    assert_eq!(next(&mut node.feed(index)).2, Some(length + 1));
}
