//! Tests a replica's diagnostic reports, and queries for the result of an earlier write.

use bytes::Bytes;
use raftwright_core::{Index, LogId};
use raftwright_log::Kind;
use raftwright_protocol::diagnosis::{Asked, RejectedItem};
use raftwright_protocol::{
    Answer, Reason, Rejection, Request, RequestName, RequestToken, Sections, ServerReport,
    WriteResult,
};
use raftwright_replica::replica::Origin;

use super::fixture::{Fixture, N2, N3, read, space, write};

fn diagnosis(fixture: &mut Fixture) -> ServerReport {
    let origin = fixture.ask(Request::Report(Sections::DIAGNOSIS));
    match fixture.answer(origin) {
        Some(Answer::Report(diagnosis)) => *diagnosis,
        other => panic!("no diagnosis: {other:?}"),
    }
}

#[test]
fn rejections_are_recorded_and_equal_ones_are_counted() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    assert_eq!(diagnosis(&mut fixture).rejected, []);
    fixture.step(vec![space(10)]);
    for sequence in [1, 2, 3] {
        fixture.now += 100;
        fixture.ask(write(session, sequence, b"a"));
    }
    fixture.step(vec![space(u64::MAX)]);
    fixture.now += 50;
    fixture.ask(write(session, 4, b"too much"));
    fixture.now += 7;
    let rejected = diagnosis(&mut fixture).rejected;
    let words: Vec<_> =
        rejected.iter().map(|past| (&past.what, past.count, past.first_ms, past.last_ms)).collect();
    let client = |reason| {
        let rejection = Rejection::not_applied(reason);
        RejectedItem::Client { asked: Asked::Write, rejection }
    };
    let full = client(Reason::Full { what: "the counter is full".into() });
    assert_eq!(words, [(&client(Reason::DiskFull), 3, 257, 57), (&full, 1, 7, 7)]);
    assert_eq!(rejected[0].knew.leader, fixture.replica.raft().leader());
}

#[test]
fn a_follower_reports_rejected_entries_and_unconfirmed_reads() {
    let mut fixture = Fixture::new();
    fixture.follow(LogId::default(), &[(Kind::NOOP, b"")], 0);
    fixture.step(vec![space(64 * 1024)]);
    fixture.follow(LogId::new(1, 2), &[(Kind::NOOP, &[0; 100])], 0);
    fixture.ask(read(raftwright_protocol::Consistency::Linearizable));
    let rejected = diagnosis(&mut fixture).rejected;
    assert!(
        matches!(rejected[0].what, RejectedItem::Entries { from: N2, bytes, .. } if bytes > 100),
        "{rejected:?}"
    );
    assert!(
        matches!(rejected[1].what, RejectedItem::Client { asked: Asked::Read, .. }),
        "{rejected:?}"
    );
}

#[test]
fn a_leader_reports_the_connection_and_log_of_each_peer() {
    let mut fixture = Fixture::leading();
    fixture.now += 30;
    let said = diagnosis(&mut fixture);
    assert_eq!(said.reaches, [N2, N3]);
    let n2 = said.peers.iter().find(|peer| peer.id == N2).expect("a peer");
    assert_eq!((n2.match_index, n2.connected, n2.answered_ms), (Index(1), true, Some(30)));
    let n3 = said.peers.iter().find(|peer| peer.id == N3).expect("a peer");
    assert_eq!((n3.match_index, n3.answered_ms), (Index(0), None));
    assert_eq!((said.change, said.write_out_ms), (None, None));
}

fn result(session: u64, sequence: u64) -> Request {
    Request::Result(RequestToken { name: RequestName { session, sequence }, secret: 0 })
}

/// Commits the whole log, and returns the response to the request from `origin`.
fn committed(fixture: &mut Fixture, origin: Origin) -> Option<Answer> {
    assert_eq!(fixture.answer(origin), None, "no answer before the commit");
    fixture.persisted();
    let last = fixture.replica.raft().last_log_id().index.0;
    fixture.matched(N2, last);
    fixture.answer(origin)
}

#[test]
fn a_write_is_reported_as_never_applied_only_after_its_withdrawal_commits() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let asked = fixture.ask(result(session, 1));
    let at = LogId::new(3, 1);
    assert_eq!(
        committed(&mut fixture, asked),
        Some(Answer::WriteResult(WriteResult::Withdrawn { at }))
    );
    // Two delayed copies of the withdrawn write arrive.
    for _ in 0..2 {
        let late = fixture.ask(write(session, 1, b"a"));
        let rejection = Rejection::not_applied(Reason::Withdrawn { at: at.index });
        assert_eq!(committed(&mut fixture, late), Some(rejection.into()));
    }
    // The session's next write is not affected.
    let next = fixture.ask(write(session, 2, b"b"));
    let response = Bytes::from_static(b"1");
    let at = LogId::new(6, 1);
    let written = Answer::Written { at, response: response.clone() };
    assert_eq!(committed(&mut fixture, next), Some(written));
    // The result of an applied write is returned immediately.
    let asked = fixture.ask(result(session, 2));
    assert_eq!(
        fixture.answer(asked),
        Some(Answer::WriteResult(WriteResult::Applied { at, response }))
    );
}

#[test]
fn a_write_that_precedes_its_result_query_in_the_log_is_reported_as_applied() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    // The write is not committed yet.
    fixture.ask(write(session, 1, b"a"));
    let asked = fixture.ask(result(session, 1));
    let (at, response) = (LogId::new(3, 1), Bytes::from_static(b"1"));
    assert_eq!(
        committed(&mut fixture, asked),
        Some(Answer::WriteResult(WriteResult::Applied { at, response }))
    );
    // Session 1 never existed, because the entry at index 1 is a no-op.
    let asked = fixture.ask(result(1, 1));
    assert_eq!(committed(&mut fixture, asked), Some(Answer::WriteResult(WriteResult::Expired)));
    // Session 77 may still be opened by a future entry.
    let asked = fixture.ask(result(77, 1));
    let answer = fixture.answer(asked);
    assert!(matches!(answer, Some(Answer::Rejected(_))), "{answer:?}");
}

#[test]
fn a_series_of_rejections_is_measured_until_it_ends() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    for sequence in 1..=5 {
        fixture.now += 60_000;
        fixture.ask(write(session, sequence, b"too much"));
    }
    assert_eq!(diagnosis(&mut fixture).status.signals.rejecting_ms, 240_000);
    fixture.now += 100_000;
    assert_eq!(diagnosis(&mut fixture).status.signals.rejecting_ms, 0);
}

#[test]
fn the_wait_for_a_commit_is_measured_only_while_entries_are_pending() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let wait_after = |fixture: &mut Fixture, ms| {
        fixture.now += ms;
        diagnosis(fixture).status.signals.commit_wait_ms
    };
    assert_eq!(wait_after(&mut fixture, 40_000), 0);
    fixture.now += 1_000;
    fixture.ask(write(session, 1, b"a"));
    fixture.persisted();
    assert_eq!(wait_after(&mut fixture, 40_000), 40_000);
    fixture.matched(N2, 3);
    assert_eq!(wait_after(&mut fixture, 0), 0);
}

#[test]
fn sizes_are_reported_while_the_state_machine_is_busy() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let idle = fixture.replica.status().stats.usage;
    fixture.is_slow = true;
    fixture.ask(write(session, 1, b"a"));
    fixture.persisted();
    fixture.matched(N2, 3);
    assert!(fixture.replica.is_machine_busy() && !idle.is_empty());
    assert_eq!(fixture.replica.status().stats.usage, idle);
}
