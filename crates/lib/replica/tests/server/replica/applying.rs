//! Tests that committed entries are applied once and in order, and that each step applies only a
//! limited amount.

use raftwright_core::{Index, LogId};
use raftwright_log::Kind;
use raftwright_protocol::Consistency;
use raftwright_replica::replica::Limits;

use super::fixture::{Fixture, N2, read, told, write};

#[test]
fn lines_at_or_below_the_shown_mark_are_not_shown_again() {
    let command = |text: &[u8]| [&[0; 40][..], text].concat();
    let payload = command(b"a");
    let register: (Kind, &[u8]) = (Kind::SESSION, &[0]);
    let mut commands = vec![register];
    let mut one = payload.clone();
    one[..8].copy_from_slice(&1u64.to_le_bytes());
    one[8..16].copy_from_slice(&1u64.to_le_bytes());
    let mut two = one.clone();
    two[8..16].copy_from_slice(&2u64.to_le_bytes());
    commands.extend([(Kind::COMMAND, &one[..]), (Kind::COMMAND, &two[..])]);
    for (shown, expected) in [(0, 2), (2, 1), (3, 0)] {
        let mut fixture = Fixture::with(Limits::default(), Index(shown));
        fixture.follow(LogId::default(), &commands, 3);
        fixture.persisted();
        assert_eq!(fixture.replica.applied_index(), Index(3));
        assert_eq!(fixture.shown(), expected, "mark {shown}");
    }
}

#[test]
fn an_entry_of_an_unknown_kind_stops_the_replica_and_is_not_skipped() {
    let mut fixture = Fixture::new();
    fixture.follow(LogId::default(), &[(Kind::NOOP, b""), (Kind(200), b"?"), (Kind::NOOP, b"")], 3);
    fixture.persisted();
    assert_eq!(fixture.replica.applied_index(), Index(1));
    assert!(fixture.find(|ready| ready.halt.clone()).is_some(), "{:?}", fixture.results);
}

#[test]
fn entries_beyond_the_budget_are_applied_in_the_next_calls() {
    let mut fixture = Fixture::with(Limits { apply_bytes_max: 1, ..Limits::default() }, Index(0));
    fixture.follow(LogId::default(), &[(Kind::NOOP, b""), (Kind::NOOP, b""), (Kind::NOOP, b"")], 3);
    fixture.persisted();
    for applied in 1..=3 {
        assert_eq!(fixture.replica.applied_index(), Index(applied));
        assert_eq!(fixture.replica.is_behind(), applied < 3);
        fixture.step(vec![]);
    }
}

#[test]
fn a_job_stops_after_large_responses_and_a_read_waits_for_the_rest() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let start = fixture.replica.applied_index().0;
    for sequence in 1..=5 {
        fixture.ask(write(session, sequence, b"verbose"));
    }
    fixture.persisted();

    // The read arrives after the commit, and is confirmed while the first job is still running.
    fixture.is_slow = true;
    fixture.matched(N2, start + 5);
    let reader = fixture.ask(read(Consistency::Linearizable));
    fixture.confirmed(N2, start + 5, 1);
    for applied in [2, 4, 5] {
        fixture.finish_job();
        assert_eq!(fixture.replica.applied_index(), Index(start + applied));
        let expected = told(5, start + 5, false).filter(|_| applied == 5);
        assert_eq!(fixture.answer(reader), expected);
        fixture.step(vec![]);
    }
}
