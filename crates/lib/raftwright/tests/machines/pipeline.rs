//! Tests that pipelined writes keep their order.

use raftwright::testing::Cluster;
use raftwright::{Consistency, Outcome};

use crate::feed::List;

#[test]
fn pipelined_writes_keep_their_order_when_the_leader_crashes() {
    let mut cluster = Cluster::<List>::start();
    let leader = cluster.leader();
    let mut pipeline = cluster.node((leader + 1) % 3).pipeline();
    let mut writes: Vec<_> = (1..=3000).map(|number| pipeline.write(f64::from(number))).collect();
    cluster.crash(leader);
    writes.extend((3001..=4000).map(|number| pipeline.write(f64::from(number))));
    for (length, write) in (1..).zip(writes) {
        assert_eq!(write.wait(), Ok(length));
    }
}

#[test]
fn no_write_is_applied_after_a_failed_one() {
    let cluster = Cluster::<List>::start();
    let mut pipeline = cluster.node(0).pipeline();
    let writes = [1.0, f64::NAN, 3.0].map(|number| pipeline.write(number));
    let outcomes = writes.map(|write| write.wait().map_err(|error| error.outcome));
    assert_eq!(outcomes, [Ok(1), Err(Outcome::NotApplied), Err(Outcome::NotSent)]);
    assert!(pipeline.write(4.0).wait().is_err());

    assert_eq!(cluster.node(0).pipeline().write(5.0).wait(), Ok(2));
    let list = cluster.node(0).read(Consistency::Linearizable, |list| list.0.clone());
    assert_eq!(list.wait(), Ok(vec![1.0, 5.0]));
}

#[test]
fn a_write_that_a_stop_interrupts_is_unsent_or_has_a_token() {
    let mut cluster = Cluster::<List>::start();
    let leader = cluster.leader();
    let node = cluster.node(leader).clone();
    let mut pipeline = node.pipeline();
    assert_eq!(pipeline.write(1.0).wait(), Ok(1));
    cluster.partition(leader);
    let writes: Vec<_> = (2..=3000).map(|number| pipeline.write(f64::from(number))).collect();
    cluster.crash(leader);

    let mut unsent = 0;
    for error in writes.into_iter().filter_map(|write| write.wait().err()) {
        assert_eq!(error.outcome == Outcome::Unknown, error.request.is_some(), "{error}");
        unsent += usize::from(error.outcome == Outcome::NotSent);
    }
    assert!(unsent > 0, "the window has only 1,024 writes");
}
