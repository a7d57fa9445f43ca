//! Tests the feed of applied commands.

use raftwright::testing::Cluster;
use raftwright::{Consistency, Entry, Feed, Index, MessagePack, State, block_on};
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

#[test]
fn a_graceful_restart_is_a_gap_only_for_a_subscriber_that_was_behind() {
    let mut cluster = Cluster::start_with(1, |builder, _| builder.start::<List>());
    let mut feed = cluster.node(0).feed(Index(0));
    for number in [1.0, 2.0] {
        cluster.node(0).write(number).wait().expect("written");
    }
    // This entry is not a command.
    cluster.node(0).verify().wait().expect("a comparison");
    block_on(cluster.node(0).shutdown()).expect("a clean stop");
    let [first, second] = [next(&mut feed).0, next(&mut feed).0];

    cluster.restart(0);
    cluster.node(0).write(3.0).wait().expect("written");
    assert_eq!(next(&mut cluster.node(0).feed(second)).1, 3.0);
    let mut behind = cluster.node(0).feed(first);
    let gap = block_on(behind.next()).expect("an item").expect_err("a gap");
    assert_eq!((gap.after, gap.through), (first, second));
    assert_eq!(next(&mut behind).1, 3.0);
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
