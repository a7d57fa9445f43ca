//! Tests commands that are slow or fail.
//!
//! A slow command must not disturb the cluster: the leader keeps its leadership, and the node's
//! other functions still respond. A failed command stops the member, and a fixed version of the
//! application can then apply the command.

use std::error::Error;
use std::io::{self, Read};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use raftwright::client::{Client, ClientOptions, Reason, RequestToken, WriteResult};
use raftwright::testing::{Cluster, FreePort};
use raftwright::{
    Address, Admin, Codec, Consistency, Entry, FailureClass, Leadership, Outcome, Raw, ServerRole,
    Snapshot, StateMachine, block_on, node,
};
use raftwright_protocol::fill;

use crate::TIMEOUT;

/// The election timeout that `Cluster` uses.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// A gate that stays closed until the test opens it.
#[derive(Clone, Default)]
struct Gate(Arc<(Mutex<GateState>, Condvar)>);

#[derive(Default)]
struct GateState {
    is_open: bool,
    waiting: usize,
}

/// A state machine that counts commands. Three commands are special:
///
/// - `wait` blocks until the gate is open.
/// - `half` panics unless `is_repaired` is set, which stands for a fixed application.
/// - `fail` always returns an error.
struct Counter {
    count: u64,
    gate: Gate,
    is_repaired: bool,
}

impl Gate {
    fn open(&self) {
        self.0.0.lock().expect("no panic").is_open = true;
        self.0.1.notify_all();
    }

    /// Waits until the gate is open. Called by state machines.
    fn pass(&self) {
        let (state, changed) = &*self.0;
        let mut state = state.lock().expect("no panic");
        state.waiting += 1;
        changed.notify_all();
        drop(changed.wait_while(state, |state| !state.is_open).expect("no panic"));
    }

    /// Waits until `count` state machines are blocked at the gate.
    fn wait_for(&self, count: usize) {
        let (state, changed) = &*self.0;
        let waits = |state: &mut GateState| state.waiting < count;
        let waited = changed.wait_timeout_while(state.lock().expect("no panic"), TIMEOUT, waits);
        assert!(!waited.expect("no panic").1.timed_out(), "the command is not applied");
    }
}

impl StateMachine for Counter {
    const NAME: &str = "counter";
    type Codec = Raw;
    type Command = Bytes;
    type Response = u64;

    fn apply(&mut self, entry: Entry) -> io::Result<u64> {
        if entry.command == "wait" {
            self.gate.pass();
        }
        if entry.command == "fail" {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if entry.command == "half" {
            assert!(self.is_repaired, "half a command");
        }
        self.count += 1;
        Ok(self.count)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_slow_command_costs_no_election() {
    let gate = Gate::default();
    let theirs = gate.clone();
    let cluster = Cluster::start_with(3, move |builder, _| {
        let gate = theirs.clone();
        builder.start_with(move || Counter { count: 0, gate: gate.clone(), is_repaired: true })
    });
    let leader = cluster.node(cluster.leader());
    let mut changes = leader.leadership();
    let first = block_on(changes.next());
    assert!(matches!(first, Some(Leadership::Leader { .. })), "{first:?}");

    let slow = leader.write("wait".into());
    gate.wait_for(3);
    let other = leader.write("other".into());
    // Keep all state machines blocked for several election timeouts.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let changed = runtime
        .block_on(async { tokio::time::timeout(3 * ELECTION_TIMEOUT, changes.next()).await });
    assert!(changed.is_err(), "the leader changed: {changed:?}");
    assert_eq!(leader.status().wait().expect("an answer").role, ServerRole::Leader);

    gate.open();
    assert_eq!((slow.wait().ok(), other.wait().ok()), (Some(1), Some(2)));
    for node in cluster.nodes() {
        let count = block_on(node.read(Consistency::Linearizable, |counter| counter.count));
        assert_eq!(count.ok(), Some(2));
    }
    for node in cluster.nodes() {
        assert_eq!(block_on(node.shutdown()), Ok(()));
    }
}

#[test]
fn changes_of_leadership_are_a_stream_that_ends_with_the_node() {
    let cluster = Cluster::start_with(3, |builder, _| {
        builder.start_with(|| Counter { count: 0, gate: Gate::default(), is_repaired: true })
    });
    let follower = cluster.node((cluster.leader() + 1) % 3);
    let changes = follower.leadership();
    let status = follower.status().wait().expect("a status");
    block_on(follower.shutdown()).expect("stopped");

    let changes: Vec<_> = block_on(changes.collect());
    // On a busy machine, there may have been an election in the meantime.
    let term = status.term;
    let expected = match status.leader {
        None => Leadership::Unknown,
        Some(_) if status.role == ServerRole::Leader => Leadership::Leader { term },
        Some((_, address)) => Leadership::Follower { leader: Some(address.parse().unwrap()), term },
    };
    assert!(changes.contains(&expected), "{changes:?}");
}

#[test]
fn a_failure_has_the_error_of_the_state_machine_as_its_source() {
    let create = || Counter { count: 0, gate: Gate::default(), is_repaired: true };
    let cluster = Cluster::start_with(1, move |builder, _| builder.start_with(create));
    cluster.node(0).write("fail".into()).wait().expect_err("no response");
    let failure = block_on(cluster.node(0).ended()).expect_err("a failure");
    let source = failure.source().and_then(|source| source.downcast_ref::<io::Error>());
    assert_eq!(source.map(io::Error::kind), Some(io::ErrorKind::StorageFull), "{failure:?}");
}

#[test]
fn a_lone_node_with_a_host_name_waits_for_init() {
    let reserved = FreePort::new().expect("a port");
    let port = reserved.address().port();
    let parse = |host: &str| -> Address { format!("{host}:{port}").parse().expect("an address") };
    let directory = tempfile::tempdir().expect("a directory");
    let start = || {
        let started = node(directory.path())
            .listen(parse("a.invalid"))
            .bind(parse("127.0.0.1"))
            .cluster([parse("a.invalid")])
            .start_with(|| Counter { count: 0, gate: Gate::default(), is_repaired: true });
        started.expect("a node").with_timeout(TIMEOUT)
    };
    let first = start();
    assert!(first.status().wait().expect("a status").awaits_init);
    let cluster = first.init().wait().expect("a cluster");
    assert_eq!(first.write("one".into()).wait().ok(), Some(1));
    assert_eq!(block_on(first.shutdown()), Ok(()));

    let again = start();
    assert_eq!(again.status().wait().expect("a status").cluster, Some(cluster));
    assert_eq!(again.init().wait().expect_err("only once").outcome, Outcome::NotApplied);
    assert_eq!(block_on(again.shutdown()), Ok(()));
}

#[test]
fn a_fixed_state_machine_applies_the_command_that_panicked() {
    let port = FreePort::new().expect("a port");
    let address = port.address();
    let directory = tempfile::tempdir().expect("a directory");
    let start = |is_repaired| {
        let started = node(directory.path())
            .listen(address.clone())
            .cluster([address.clone()])
            .start_with(move || Counter { count: 0, gate: Gate::default(), is_repaired });
        started.expect("a node").with_timeout(TIMEOUT)
    };
    let broken = start(false);
    assert_eq!(broken.write("one".into()).wait().ok(), Some(1));
    let error = broken.write("half".into()).wait().expect_err("no answer");
    assert_eq!(error.outcome, Outcome::Unknown);
    let failure = block_on(broken.ended()).expect_err("the member stops");
    assert_eq!(failure.class, FailureClass::StateMachine);
    let expected = "applying entry 4 of term 1 failed: the state machine panicked: half a command";
    assert_eq!(failure.what, expected);
    let error = broken.write("two".into()).wait().expect_err("the node has ended");
    assert_eq!(error.outcome, Outcome::NotSent);

    let repaired = start(true);
    let count = block_on(repaired.read(Consistency::Linearizable, |counter| counter.count));
    assert_eq!(count.ok(), Some(2));
    assert_eq!(block_on(repaired.shutdown()), Ok(()));
}

#[test]
fn any_holder_of_the_token_can_query_the_result_of_a_timed_out_write() {
    let port = FreePort::new().expect("a port");
    let (address, gate) = (port.address(), Gate::default());
    let directory = tempfile::tempdir().expect("a directory");
    let start = || {
        let gate = gate.clone();
        let started = node(directory.path())
            .listen(address.clone())
            .cluster([address.clone()])
            .start_with(move || Counter { count: 0, gate: gate.clone(), is_repaired: true });
        started.expect("a node").with_timeout(TIMEOUT)
    };
    let first = start();
    assert_eq!(first.write("one".into()).wait().ok(), Some(1));
    let slow = first.with_timeout(Duration::from_secs(2)).write("wait".into());
    let token = *slow.wait().expect_err("the gate is closed").request.expect("a token");
    gate.wait_for(1);
    gate.open();
    for count in 3..6 {
        assert_eq!(first.write("later".into()).wait().ok(), Some(count));
    }
    let check = |admin: &Admin| {
        let result = admin.result(&token).wait().expect("an answer");
        let WriteResult::Applied { response, .. } = result else { panic!("{result:?}") };
        assert_eq!(Raw::decode(&response), Ok(2_u64));
    };
    check(&first);
    assert_eq!(block_on(first.shutdown()), Ok(()));

    let again = start();
    check(&again);
    let options = fill!(ClientOptions { timeout: TIMEOUT });
    check(&Client::new([address.clone()], options).expect("a client"));
    let guess = RequestToken { secret: !token.secret, ..token };
    let error = again.result(&guess).wait().expect_err("another secret");
    assert!(matches!(error.reason, Some(Reason::OtherClient { .. })), "{error:?}");
    assert_eq!(block_on(again.shutdown()), Ok(()));
}

#[test]
fn a_client_gets_the_result_of_a_write_after_later_ones() {
    let gate = Gate::default();
    let theirs = gate.clone();
    let cluster = Cluster::start_with(1, move |builder, _| {
        let gate = theirs.clone();
        builder.start_with(move || Counter { count: 0, gate: gate.clone(), is_repaired: true })
    });
    // The first write must hit this timeout, but the others must finish within it even on a busy
    // machine.
    let options = fill!(ClientOptions { timeout: Duration::from_secs(15) });
    let client = Client::new([cluster.address(0).clone()], options).expect("a client");
    let token = *client.write("wait").wait().expect_err("a closed gate").request.expect("a token");
    gate.wait_for(1);
    gate.open();
    for _ in 0..3 {
        client.write("later").wait().expect("written");
    }
    let result = client.result(&token).wait().expect("an answer");
    let WriteResult::Applied { response, .. } = result else { panic!("{result:?}") };
    assert_eq!(Raw::decode(&response), Ok(1_u64));
}

/// A state machine that doubles numbers in an async task. The embedding guide recommends this
/// pattern for async databases.
struct Doubler(tokio::runtime::Handle);

impl StateMachine for Doubler {
    const NAME: &str = "doubler";
    type Codec = Raw;
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, Entry { command, .. }: Entry<u64>) -> io::Result<u64> {
        let query = async move {
            // The task resumes only if its runtime keeps running while `apply` blocks.
            tokio::task::yield_now().await;
            command * 2
        };
        Ok(block_on(self.0.spawn(query))?)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_command_may_wait_for_a_task_of_the_program() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let handle = runtime.handle().clone();
    let cluster = Cluster::start_with(3, move |builder, _| {
        let handle = handle.clone();
        builder.start_with(move || Doubler(handle.clone()))
    });
    // Every member's `apply` waits for the runtime, so keep the runtime running until all members
    // have applied the command.
    runtime.block_on(async {
        assert_eq!(cluster.node(0).write(21).await, Ok(42));
        for node in cluster.nodes() {
            node.ready().await.expect("applied");
        }
    });
}
