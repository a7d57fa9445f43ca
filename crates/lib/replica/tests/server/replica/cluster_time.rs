//! Tests the cluster time, the replicated clock that drives lease expiry: when it advances, when it
//! pauses, and which timestamp an entry gets.

use raftwright_core::LogId;
use raftwright_log::decode_entries;
use raftwright_protocol::payload::Payload;
use raftwright_protocol::{Answer, Reason, Request};
use raftwright_replica::replica::{Origin, URGENT};

use super::fixture::{Fixture, N2, asked_by, link, timer, write};

/// A leader with one client.
struct Leader {
    fixture: Fixture,
    session: u64,
    sequence: u64,
    /// The last index that a follower has acknowledged.
    matched: u64,
}

impl Leader {
    fn new() -> Self {
        let mut fixture = Fixture::leading();
        Self { session: fixture.session(), fixture, sequence: 0, matched: 2 }
    }

    /// Advances the time while a follower responds to heartbeats but acknowledges no new entries.
    fn wait(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds / 100 {
            self.fixture.now += 100;
            self.fixture.matched(N2, self.matched);
            self.fixture.step(vec![timer()]);
        }
    }

    fn write(&mut self) {
        self.sequence += 1;
        self.fixture.ask(write(self.session, self.sequence, b"a"));
        self.fixture.persisted();
    }

    /// Commits the next entry.
    fn commit(&mut self) {
        self.matched += 1;
        self.fixture.matched(N2, self.matched);
    }

    /// Returns the cluster times of all commands in the log.
    fn times(&self) -> Vec<u64> {
        let bytes = self.fixture.writes.iter().flat_map(|(_, write)| &write.entries);
        let entries = bytes.flat_map(|bytes| decode_entries(bytes).expect("entries"));
        let time = |entry: raftwright_log::Entry| match Payload::decode(entry.kind, &entry.payload)
        {
            Ok(Payload::Command { time, .. }) => Some(time.cluster_ms),
            _ => None,
        };
        entries.filter_map(time).collect()
    }

    /// Writes a new command, and returns its cluster time.
    fn time(&mut self) -> u64 {
        self.write();
        *self.times().last().expect("a command")
    }
}

#[test]
fn the_time_runs_in_an_idle_cluster() {
    let mut leader = Leader::new();
    leader.wait(5000);
    assert_eq!(leader.time(), 5000);
}

#[test]
fn the_time_advances_while_commits_are_slow_but_continuous() {
    let mut leader = Leader::new();
    leader.write();
    for _ in 0..10 {
        leader.write();
        leader.wait(900);
        leader.commit();
    }
    assert_eq!(leader.time(), 9000);
}

#[test]
fn the_time_pauses_after_a_second_without_a_commit() {
    let mut leader = Leader::new();
    leader.wait(300);
    leader.write();
    leader.wait(2500);
    let for_followers = leader.fixture.replica.digest().expect("a digest").time;
    assert_eq!(for_followers, 300, "the next leader may lack the entry");
    leader.commit();
    leader.wait(200);
    assert_eq!(leader.time(), 300 + 1000 + 200);
}

#[test]
fn a_request_that_waits_for_the_state_machine_keeps_the_time_of_its_arrival() {
    let mut leader = Leader::new();
    leader.write();
    leader.fixture.is_slow = true;
    leader.commit();
    leader.wait(200);
    leader.write();
    // After five election timeouts, the leader would hand over to a follower.
    leader.wait(3000);
    leader.write();
    leader.fixture.is_slow = false;
    leader.fixture.finish_job();
    leader.wait(100);
    assert_eq!(leader.times(), [0, 200, 1000]);
}

#[test]
fn the_time_stands_still_while_the_disks_of_a_quorum_are_full() {
    let mut leader = Leader::new();
    leader.fixture.peers_have(10, 10);
    for _ in 0..50 {
        leader.fixture.now += 100;
        leader.fixture.peers_have(10, 10);
    }
    leader.fixture.peers_have(u64::MAX, 10);
    leader.wait(100);
    assert_eq!(leader.time(), 100);
}

#[test]
fn the_time_stands_still_while_the_leader_hands_over() {
    let mut leader = Leader::new();
    leader.fixture.ask(Request::Transfer { to: None });
    // The transfer appends an audit record to the log, so commit that entry first.
    leader.fixture.persisted();
    leader.commit();
    leader.wait(1200);
    assert_eq!(leader.time(), 200, "the transfer failed after an election timeout");
}

#[test]
fn the_time_does_not_include_a_suspension_of_the_leader() {
    let mut leader = Leader::new();
    leader.fixture.now += 60_000;
    leader.fixture.matched(N2, 2);
    assert_eq!(leader.time(), 400);
}

fn renewal() -> Request {
    Request::without_session("renew".into())
}

#[test]
fn a_response_from_memory_and_the_time_both_wait_for_a_quorum() {
    let mut leader = Leader::new();
    let client = leader.fixture.ask(renewal());
    leader.wait(2500);
    leader.fixture.confirmed(N2, 2, 1);
    let answer = Answer::Written { at: LogId::new(2, 1), response: "0".into() };
    assert_eq!((leader.fixture.answer(client), leader.times()), (Some(answer), vec![]));
    assert_eq!(leader.time(), 1000);
}

#[test]
fn a_response_from_memory_reflects_all_committed_entries() {
    let mut leader = Leader::new();
    leader.write();
    leader.write();
    leader.fixture.is_slow = true;
    leader.commit();
    leader.commit();
    let client = leader.fixture.ask(renewal());
    leader.fixture.is_slow = false;
    leader.fixture.finish_job();
    leader.wait(200);
    leader.fixture.confirmed(N2, 4, 1);
    let answer = Answer::Written { at: LogId::new(4, 1), response: "2".into() };
    assert_eq!(leader.fixture.answer(client), Some(answer));
}

#[test]
fn a_renewal_waits_for_a_slow_command_only_if_its_lease_is_being_revoked() {
    for (command, waits) in [(&b"a"[..], false), (b"revoke 7", true)] {
        let mut leader = Leader::new();
        leader.fixture.ask(write(leader.session, 1, command));
        leader.fixture.persisted();
        leader.fixture.is_slow = true;
        leader.commit();
        let client = leader.fixture.ask(Request::without_session("renew 7".into()));
        leader.wait(200);
        leader.fixture.confirmed(N2, 3, 1);
        assert_eq!(leader.fixture.answer(client).is_none(), waits);
    }
}

#[test]
fn no_expiry_overtakes_a_renewal_that_waits_for_committed_entries() {
    for (is_renewed, commands) in [(true, 2), (false, 3)] {
        let mut leader = Leader::new();
        for (sequence, command) in [(1, &b"grant"[..]), (2, b"a")] {
            leader.fixture.ask(write(leader.session, sequence, command));
            leader.fixture.persisted();
        }
        leader.fixture.is_slow = true;
        leader.commit();
        leader.commit();
        if is_renewed {
            leader.fixture.ask(renewal());
        }
        leader.wait(600);
        leader.fixture.finish_job();
        leader.wait(100);
        assert_eq!(leader.times().len(), commands);
    }
}

#[test]
fn the_next_leader_does_not_confirm_a_response_from_memory() {
    let mut fixture = Fixture::leading();
    let (ask, client) = fixture.asked(renewal());
    fixture.step(vec![ask, fixture.append(LogId::new(1, 1), &[], 1)]);
    assert_eq!(fixture.rejection(client).reason, Reason::LeaderLost);
}

#[test]
fn a_follower_tells_the_leader_that_a_request_is_urgent() {
    let mut fixture = Fixture::new();
    fixture.step(vec![link(N2, true)]);
    fixture.follow(LogId::default(), &[], 0);
    let urgent = Origin { client: URGENT, ..Origin::default() };
    fixture.step(vec![asked_by(urgent, write(1, 1, b"a"))]);
    assert_eq!(fixture.forwarded(), Some((N2, URGENT)));
}
