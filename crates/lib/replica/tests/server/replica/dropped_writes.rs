//! Tests that a leader reports a follower that has lost entries which it had acknowledged.

use raftwright_core::{AppendEntriesResponse, AppendResult, Index, LogId, Message, Term, Time};
use raftwright_protocol::report::signals::DroppedEntries;
use raftwright_protocol::wire::FitnessReport;
use raftwright_replica::replica::Chunk;

use super::fixture::{Fixture, N2, call, link};

/// Returns a leader whose log ends at index 4. n2 has acknowledged the entries up to 3.
fn leader() -> Fixture {
    let mut fixture = Fixture::leading();
    fixture.session();
    fixture.session();
    fixture.ask(raftwright_protocol::Request::Register { one_shot: false });
    assert_eq!(fixture.replica.raft().last_log_id().index, Index(4));
    fixture
}

fn reconnect(fixture: &mut Fixture) {
    fixture.step(vec![link(N2, false), link(N2, true)]);
}

/// Lets n2, whose log ends at `last`, reject the entries after `prev`. Returns the leader's warning.
fn reject(fixture: &mut Fixture, prev: u64, last: u64, has_lost_entries: bool) -> Option<String> {
    let hint = LogId { term: Term(1), index: Index(last) };
    let message = Message::AppendEntriesResponse(AppendEntriesResponse {
        term: Term(1),
        result: AppendResult::Conflict { prev_index: Index(prev), hint },
        last_index: Index(last),
        commit_index: Index(0),
        round: 0,
    });
    let fitness =
        FitnessReport { free_log_bytes: u64::MAX, has_lost_entries, ..FitnessReport::default() };
    fixture.step(vec![call(move |replica, now| {
        replica.receive_message(now, N2, message, Chunk::default(), fitness);
    })]);
    fixture.find(|ready| ready.warning.clone())
}

fn reported_after(fixture: &Fixture, minutes: u64) -> Option<DroppedEntries> {
    let signals = fixture.replica.signals(Time(fixture.now + minutes * 60_000));
    signals.contacts.iter().find(|contact| contact.id == N2).expect("a contact").dropped
}

#[test]
fn a_loss_is_logged_once_and_reported_for_some_minutes() {
    let mut fixture = leader();
    reconnect(&mut fixture);
    let warning = reject(&mut fixture, 3, 1, false).expect("a warning");
    assert!(warning.starts_with(":9992 lost entries 2 to 3, which it had ack"), "{warning}");
    reconnect(&mut fixture);
    assert_eq!(reject(&mut fixture, 3, 1, false), None);

    fixture.matched(N2, 4);
    let entries = DroppedEntries { first: Index(2), last: Index(3) };
    assert_eq!([14, 15].map(|minutes| reported_after(&fixture, minutes)), [Some(entries), None]);
}

#[test]
fn late_rejections_and_unacknowledged_entries_are_no_loss() {
    let mut fixture = leader();
    assert_eq!(reject(&mut fixture, 3, 1, false), None, "an acknowledgment has overtaken it");
    assert_eq!(reject(&mut fixture, 4, 1, false), None, "an acknowledgment has overtaken it");
    reconnect(&mut fixture);
    assert_eq!(reject(&mut fixture, 4, 3, false), None, "entry 4 was never acknowledged");
    assert_eq!(reported_after(&fixture, 0), None);
}

#[test]
fn a_loss_that_the_follower_knows_of_is_left_to_the_follower() {
    let mut fixture = leader();
    reconnect(&mut fixture);
    assert_eq!(reject(&mut fixture, 3, 1, true), None);
    // The follower stops reporting the loss once it has the committed entries.
    reconnect(&mut fixture);
    assert_eq!(reject(&mut fixture, 3, 2, false), None);
    assert_eq!(reported_after(&fixture, 0), None);
}
