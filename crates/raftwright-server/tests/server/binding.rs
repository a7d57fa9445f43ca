//! Tests how `ConnectionBindings` distinguishes a restarted peer from two processes with the same
//! identity.

use std::collections::BTreeMap;

use raftwright_core::{Direction, NodeId, Time};
use raftwright_protocol::hello::Boot;
use raftwright_protocol::refused::HelloReason;
use raftwright_server::server::binding::{ConnectionBindings, ConnectionId, Output};

const PEER: NodeId = NodeId(1);
/// The election timeout, in milliseconds.
const T: u64 = 1000;

fn boot(epoch: u64) -> Boot {
    Boot { incarnation: 1, epoch, nonce: 100 + epoch }
}

fn duplicate(epoch: u64) -> HelloReason {
    HelloReason::DuplicateIdentity { epoch, nonce: 100 + epoch }
}

const fn id(number: u64) -> ConnectionId {
    ConnectionId(number)
}

/// Wraps `ConnectionBindings` with shorthand methods.
struct Fixture(ConnectionBindings);

impl Fixture {
    fn new(table: &[(NodeId, Boot)]) -> Self {
        Self(ConnectionBindings::new(table.iter().copied().collect(), T))
    }

    fn hello(&mut self, now: u64, connection: u64, boot: Boot) -> Vec<Output> {
        self.hello_on(now, (id(connection), Direction::Inbound), boot)
    }

    fn hello_on(&mut self, now: u64, on: (ConnectionId, Direction), boot: Boot) -> Vec<Output> {
        let mut out = Vec::new();
        self.0.handle_hello(Time(now), on.0, on.1, PEER, boot, &mut out);
        out
    }

    fn pong(&mut self, now: u64, connection: u64, nonce: u64) -> Vec<Output> {
        let mut out = Vec::new();
        self.0.handle_pong(Time(now), id(connection), nonce, &mut out);
        out
    }

    fn closed(&mut self, connection: u64) -> Vec<Output> {
        let mut out = Vec::new();
        self.0.handle_closed_connection(id(connection), &mut out);
        out
    }

    fn timer(&mut self, now: u64) -> Vec<Output> {
        let mut out = Vec::new();
        self.0.handle_timeouts(Time(now), &mut out);
        out
    }

    fn epoch(&self) -> u64 {
        self.0.last_starts().get(&PEER).map_or(0, |boot| boot.epoch)
    }
}

#[test]
fn a_first_hello_is_accepted_and_kept() {
    let mut fixture = Fixture::new(&[]);
    assert_eq!(fixture.hello(0, 1, boot(3)), [Output::Accept(id(1)), Output::TableChanged]);
    assert_eq!(fixture.0.last_starts(), BTreeMap::from([(PEER, boot(3))]));
}

#[test]
fn both_connections_of_one_start_are_kept() {
    let mut fixture = Fixture::new(&[(PEER, boot(3))]);
    assert_eq!(fixture.hello(0, 1, boot(3)), [Output::Accept(id(1))]);
    let outbound = (id(2), Direction::Outbound);
    assert_eq!(fixture.hello_on(0, outbound, boot(3)), [Output::Accept(id(2))]);
    // Another connection in the same direction replaces the first one.
    assert_eq!(fixture.hello(0, 3, boot(3)), [Output::Close(id(1)), Output::Accept(id(3))]);
}

#[test]
fn a_restart_after_the_connection_ended_is_accepted_at_once() {
    let mut fixture = Fixture::new(&[(PEER, boot(3))]);
    fixture.hello(0, 1, boot(3));
    fixture.closed(1);
    assert_eq!(fixture.hello(9, 2, boot(4)), [Output::Accept(id(2)), Output::TableChanged]);
    assert_eq!(fixture.epoch(), 4);
}

#[test]
fn a_restart_takes_over_when_the_old_connection_does_not_answer() {
    let mut fixture = Fixture::new(&[(PEER, boot(3))]);
    fixture.hello(0, 1, boot(3));
    assert_eq!(fixture.hello(100, 2, boot(4)), [Output::Ping(id(1), 1)]);
    assert_eq!(fixture.0.next_deadline(), Some(Time(100 + T / 2)));
    assert_eq!(fixture.timer(100 + T / 2 - 1), []);
    assert_eq!(fixture.epoch(), 3);
    assert_eq!(
        fixture.timer(100 + T / 2),
        [Output::Close(id(1)), Output::Accept(id(2)), Output::TableChanged]
    );
    assert_eq!((fixture.epoch(), fixture.0.next_deadline()), (4, None));
}

#[test]
fn a_restart_takes_over_when_the_old_connection_ends_meanwhile() {
    let mut fixture = Fixture::new(&[(PEER, boot(3))]);
    fixture.hello(0, 1, boot(3));
    fixture.hello(100, 2, boot(4));
    assert_eq!(fixture.closed(1), [Output::Accept(id(2)), Output::TableChanged]);
}

#[test]
fn a_waiting_restart_that_disconnects_changes_nothing() {
    let mut fixture = Fixture::new(&[(PEER, boot(3))]);
    fixture.hello(0, 1, boot(3));
    fixture.hello(100, 2, boot(4));
    assert_eq!(fixture.closed(2), []);
    assert_eq!((fixture.timer(9999), fixture.epoch()), (vec![], 3));
}

#[test]
fn two_processes_with_one_identity_are_both_refused() {
    let mut fixture = Fixture::new(&[(PEER, boot(3))]);
    fixture.hello(0, 1, boot(3));
    fixture.hello(100, 2, boot(4));
    assert_eq!(
        fixture.pong(200, 1, 1),
        [Output::Refuse(id(2), duplicate(3)), Output::Refuse(id(1), duplicate(4))]
    );
    // Both processes are rejected every time they reconnect.
    for round in 0..20 {
        let now = 300 + 1000 * round;
        let refused = |connection, epoch| [Output::Refuse(id(connection), duplicate(epoch))];
        assert_eq!(fixture.hello(now, 3, boot(3)), refused(3, 4));
        assert_eq!(fixture.hello(now + 500, 4, boot(4)), refused(4, 3));
    }
    assert_eq!(fixture.epoch(), 3);
}

#[test]
fn the_process_that_remains_is_accepted() {
    for stays in [3, 4] {
        let mut fixture = Fixture::new(&[(PEER, boot(3))]);
        fixture.hello(0, 1, boot(3));
        fixture.hello(100, 2, boot(4));
        fixture.pong(200, 1, 1);
        let refused = fixture.hello(3000, 3, boot(stays));
        assert_eq!(refused, [Output::Refuse(id(3), duplicate(7 - stays))]);
        let accepted = fixture.hello(3300, 4, boot(stays));
        assert!(accepted.contains(&Output::Accept(id(4))), "{accepted:?}");
        assert_eq!(fixture.epoch(), stays);
    }
}

/// A second process that runs on a copy of the data directory. It has the same boot epoch (startup
/// counter) as the known process, but a different nonce.
const COPY: Boot = Boot { incarnation: 1, epoch: 3, nonce: 7 };
const COPIED: HelloReason = HelloReason::DuplicateIdentity { epoch: 3, nonce: 7 };

#[test]
fn two_processes_with_equal_starts_are_refused_until_one_ends() {
    for stays in [boot(3), COPY] {
        let mut fixture = Fixture::new(&[]);
        fixture.hello(0, 1, boot(3));
        assert_eq!(fixture.hello(100, 2, COPY), [Output::Ping(id(1), 1)]);
        assert_eq!(
            fixture.pong(200, 1, 1),
            [Output::Refuse(id(2), duplicate(3)), Output::Refuse(id(1), COPIED)]
        );
        assert_eq!(fixture.hello(1000, 3, boot(3)), [Output::Refuse(id(3), COPIED)]);
        assert_eq!(fixture.hello(1000, 4, COPY), [Output::Refuse(id(4), duplicate(3))]);
        assert!(!fixture.hello(3900, 5, stays).contains(&Output::Accept(id(5))));
        assert!(fixture.hello(4000, 6, stays).contains(&Output::Accept(id(6))));
        assert_eq!(fixture.0.last_starts(), BTreeMap::from([(PEER, stays)]));
        // From now on, the remaining process may reconnect at any time.
        assert_eq!(fixture.closed(6), []);
        assert_eq!(fixture.hello(4100, 7, stays), [Output::Accept(id(7))]);
    }
}

#[test]
fn a_copy_with_equal_starts_replaces_nothing() {
    let mut fixture = Fixture::new(&[]);
    fixture.hello(0, 1, boot(3));
    fixture.hello(100, 2, COPY);
    let copied = HelloReason::Copied { start: 3 };
    assert_eq!(fixture.timer(100 + T / 2), [Output::Refuse(id(2), copied.clone())]);
    fixture.hello(1000, 3, COPY);
    assert_eq!(fixture.closed(1), [Output::Refuse(id(3), copied.clone())]);
    assert_eq!(fixture.hello(2000, 4, COPY), [Output::Refuse(id(4), copied)]);
    assert_eq!(fixture.hello(2000, 5, boot(3)), [Output::Accept(id(5))]);
}

#[test]
fn a_new_connection_of_the_old_start_counts_as_a_pong() {
    let mut fixture = Fixture::new(&[(PEER, boot(3))]);
    fixture.hello(0, 1, boot(3));
    fixture.hello(100, 2, boot(4));
    let out = fixture.hello(150, 3, boot(3));
    assert_eq!(
        out,
        [
            Output::Refuse(id(3), duplicate(4)),
            Output::Refuse(id(2), duplicate(3)),
            Output::Refuse(id(1), duplicate(4)),
        ]
    );
}

#[test]
fn only_the_pong_to_the_own_ping_counts() {
    let mut fixture = Fixture::new(&[(PEER, boot(3))]);
    fixture.hello(0, 1, boot(3));
    fixture.hello(100, 2, boot(4));
    assert_eq!(fixture.pong(200, 1, 77), []);
    assert_eq!(fixture.pong(200, 2, 1), [], "a pong on the old connection does not count");
    assert_eq!(fixture.pong(200, 9, 1), []);
    assert_eq!(fixture.epoch(), 3);
}

#[test]
fn copies_and_old_backups_are_refused() {
    let mut fixture = Fixture::new(&[(PEER, boot(3))]);
    let older = HelloReason::EpochRegressed { known: 3 };
    assert_eq!(fixture.hello(0, 1, boot(2)), [Output::Refuse(id(1), older)]);
    let copy = Boot { nonce: 7, ..boot(3) };
    let copied = HelloReason::Copied { start: 3 };
    assert_eq!(fixture.hello(0, 2, copy), [Output::Refuse(id(2), copied)]);
    let other = Boot { incarnation: 9, ..boot(4) };
    let mismatch = HelloReason::IncarnationMismatch { known: 1 };
    assert_eq!(fixture.hello(0, 3, other), [Output::Refuse(id(3), mismatch)]);
}

#[test]
fn both_directions_of_a_restart_wait_together() {
    let mut fixture = Fixture::new(&[(PEER, boot(3))]);
    fixture.hello(0, 1, boot(3));
    fixture.hello(100, 2, boot(4));
    assert_eq!(fixture.hello_on(110, (id(3), Direction::Outbound), boot(4)), []);
    let out = fixture.timer(600);
    let expected =
        [Output::Close(id(1)), Output::Accept(id(2)), Output::Accept(id(3)), Output::TableChanged];
    assert_eq!(out, expected);
}

#[test]
fn a_second_restart_replaces_a_waiting_one() {
    let mut fixture = Fixture::new(&[(PEER, boot(3))]);
    fixture.hello(0, 1, boot(3));
    fixture.hello(100, 2, boot(4));
    let older = HelloReason::EpochRegressed { known: 5 };
    assert_eq!(
        fixture.hello(200, 3, boot(5)),
        [Output::Refuse(id(2), older), Output::Ping(id(1), 2)]
    );
    fixture.timer(700);
    assert_eq!(fixture.epoch(), 5);
}

#[test]
fn peers_that_are_not_members_are_forgotten_after_they_disconnect() {
    let mut fixture = Fixture::new(&[(PEER, boot(3)), (NodeId(2), boot(1))]);
    fixture.hello(0, 1, boot(3));
    let mut out = Vec::new();
    fixture.0.retain_peers(|_| false, &mut out);
    assert_eq!((out.as_slice(), fixture.0.last_starts().len()), (&[Output::TableChanged][..], 1));
    fixture.closed(1);
    fixture.0.retain_peers(|_| false, &mut out);
    assert!(fixture.0.last_starts().is_empty());
}
