//! Tests how a client registers, replaces and closes its sessions, and how it numbers and retries
//! writes.

use bytes::Bytes;
use raftwright_protocol::client_core::{
    ClientCore, ClientNotice, LEFT_SESSIONS_MAX, Op, OpId, Settings, WINDOW_BYTES_MAX,
};
use raftwright_protocol::{Answer, Outcome, Reason, Request, WINDOW_MAX};

use super::fixture::{Fixture, TIMEOUT, name_of, settings, written};

#[test]
fn a_session_is_registered_before_the_first_write() {
    let mut fixture = Fixture::new(1);
    fixture.write(1);
    assert_eq!(fixture.dials, [0]);
    fixture.connect();
    assert_eq!(
        fixture.answer(Answer::Registered { session: 7 }),
        Request::Register { one_shot: false }
    );
    assert_eq!(name_of(&fixture.sent[0].1), (7, 1, 1));
    fixture.answer(written(8));
    let success = fixture.done[&1].as_ref().expect("success");
    assert_eq!((&success.answer, success.contacted.as_str()), (&written(8), ":9990"));
    // The next write needs no registration.
    fixture.write(2);
    assert_eq!(name_of(&fixture.sent[0].1), (7, 2, 2));
}

#[test]
fn a_session_for_one_write_is_registered_as_such() {
    let mut fixture = Fixture::new(1);
    fixture.client = ClientCore::new(Settings { one_shot: true, ..settings(1, 1) });
    fixture.write(1);
    fixture.connect();
    assert_eq!(fixture.sent[0].1, Request::Register { one_shot: true });
}

#[test]
fn a_lost_registration_is_repeated() {
    let mut fixture = Fixture::new(2);
    fixture.write(1);
    fixture.connect();
    fixture.disconnect();
    fixture.connect();
    assert_eq!(fixture.sent[0].1, Request::Register { one_shot: false });
    fixture.wait(TIMEOUT);
    assert_eq!(fixture.outcome(1), Some(Outcome::NotSent));
}

#[test]
fn requests_in_flight_are_repeated_unchanged_at_the_next_endpoint() {
    let mut fixture = Fixture::writing(3, &[1, 2]);
    let before: Vec<Request> = fixture.sent.iter().map(|(_, request)| request.clone()).collect();
    fixture.disconnect();
    assert_eq!(fixture.dials, [0, 1]);
    fixture.connect();
    let after: Vec<Request> = fixture.sent.iter().map(|(_, request)| request.clone()).collect();
    assert_eq!(before, after);
    assert!(matches!(fixture.notices[..], [ClientNotice::Lost { in_flight: 2, .. }]));
    fixture.answer(written(8));
    fixture.answer(written(9));
    assert!(fixture.done.values().all(Result::is_ok));
}

#[test]
fn the_lowest_unacknowledged_request_moves_up_with_the_answers() {
    let mut fixture = Fixture::writing(1, &[1, 2, 3]);
    fixture.sent.swap(0, 1);
    fixture.answer(written(8));
    fixture.write(4);
    assert_eq!(name_of(&fixture.sent[2].1), (7, 4, 1), "the first request has no answer yet");
    fixture.answer(written(9));
    fixture.write(5);
    assert_eq!(name_of(&fixture.sent[2].1), (7, 5, 3));
}

#[test]
fn an_expired_session_is_replaced_for_rejected_writes() {
    let mut fixture = Fixture::writing(1, &[1, 2]);
    fixture.reject(Outcome::NotApplied, Reason::SessionExpired { session: 7 });
    // Both writes are rejected, and are then retried in a single new session.
    fixture.reject(Outcome::NotApplied, Reason::SessionExpired { session: 7 });
    fixture.answer(Answer::Registered { session: 20 });
    let names: Vec<_> = fixture.sent.iter().map(|(_, request)| name_of(request)).collect();
    assert_eq!(names, [(20, 1, 1), (20, 2, 1)]);
    fixture.answer(written(21));
    fixture.answer(written(22));
    assert!(fixture.done.values().all(Result::is_ok));
}

#[test]
fn the_window_bounds_what_is_in_flight() {
    let ids: Vec<u64> = (1..=WINDOW_MAX + 5).collect();
    let mut fixture = Fixture::writing(1, &ids);
    assert_eq!(fixture.sent.len() as u64, WINDOW_MAX);
    fixture.answer(written(8));
    assert_eq!(fixture.sent.len() as u64, WINDOW_MAX, "one answer allows one more request");

    let mut fixture = Fixture::new(1);
    for id in 1..=3 {
        fixture.submit(id, Op::Write(Bytes::from(vec![0; WINDOW_BYTES_MAX / 2])));
    }
    fixture.connect();
    fixture.answer(Answer::Registered { session: 7 });
    assert_eq!(fixture.sent.len(), 2);
    // A command that is larger than the window is sent alone.
    let mut fixture = Fixture::new(1);
    fixture.submit(1, Op::Write(Bytes::from(vec![0; WINDOW_BYTES_MAX + 1])));
    fixture.write(2);
    fixture.connect();
    fixture.answer(Answer::Registered { session: 7 });
    assert_eq!(fixture.sent.len(), 1);
}

#[test]
fn a_session_that_cannot_be_opened_ends_the_writes_that_wait_for_it() {
    let mut fixture = Fixture::new(1);
    fixture.write(1);
    fixture.connect();
    fixture.reject(Outcome::NotApplied, Reason::DiskFull);
    assert_eq!(fixture.outcome(1), Some(Outcome::NotApplied));
}

#[test]
fn ending_a_session_makes_the_next_write_register_a_new_one() {
    let mut fixture = Fixture::new(1);
    fixture.submit(1, Op::EndSession);
    assert!(fixture.done[&1].is_ok(), "there is no session to end");
    let mut fixture = Fixture::writing(1, &[1]);
    fixture.answer(written(8));
    fixture.submit(2, Op::EndSession);
    assert_eq!(fixture.answer(Answer::SessionEnded), Request::EndSession { session: 7 });
    assert!(fixture.done[&2].is_ok());
    fixture.write(3);
    assert_eq!(fixture.sent[0].1, Request::Register { one_shot: false });
}

#[test]
fn a_session_is_not_used_in_a_restored_cluster() {
    let mut fixture = Fixture::writing(1, &[1]);
    let reconnect = |fixture: &mut Fixture, cluster| {
        fixture.disconnect();
        fixture.wait(1000);
        fixture.step(&|client, _, out| client.set_cluster(cluster, out));
        fixture.connect();
    };
    for _ in 0..2 {
        reconnect(&mut fixture, 0xa);
        assert_eq!(name_of(&fixture.sent[0].1), (7, 1, 1));
    }
    reconnect(&mut fixture, 0xb);
    assert_eq!((fixture.outcome(1), fixture.sent.len()), (Some(Outcome::Unknown), 0));
    // The restored cluster may assign the same session ID to a different session.
    fixture.write(2);
    assert!(matches!(fixture.answer(Answer::Registered { session: 7 }), Request::Register { .. }));
    assert_eq!(fixture.sent.len(), 1);
}

#[test]
fn no_later_request_acknowledges_a_write_with_an_unknown_outcome() {
    let mut fixture = Fixture::writing(1, &[1]);
    fixture.wait_heard(1000);
    fixture.write(2);
    fixture.wait_heard(TIMEOUT - 1000);
    assert_eq!(fixture.outcome(1), Some(Outcome::Unknown));
    fixture.disconnect();
    fixture.wait(500);
    fixture.connect();
    // The second write may also have been applied, so it must be retried in its original session.
    assert_eq!(name_of(&fixture.answer(written(9))), (7, 2, 0));
    fixture.write(3);
    fixture.answer(Answer::Registered { session: 20 });
    assert_eq!(name_of(&fixture.sent[0].1), (20, 1, 1));
}

#[test]
fn an_outage_costs_one_session_however_many_writes_fail() {
    let ids: Vec<u64> = (1..=3 * WINDOW_MAX).collect();
    let mut fixture = Fixture::writing(1, &ids);
    for id in 1..=20 {
        fixture.wait_heard(TIMEOUT / 2);
        fixture.write(3 * WINDOW_MAX + id);
    }
    let is_unknown = |id: &&u64| fixture.outcome(**id) == Some(Outcome::Unknown);
    assert_eq!(fixture.done.keys().filter(is_unknown).count() as u64, WINDOW_MAX);
    assert_eq!(fixture.sent.len() as u64, WINDOW_MAX + 1);
    assert_eq!(fixture.sent.pop().expect("a request").1, Request::Register { one_shot: false });
}

#[test]
fn a_client_with_too_many_abandoned_sessions_ends_the_oldest() {
    let mut fixture = Fixture::writing(1, &[7]);
    for session in 8..=8 + LEFT_SESSIONS_MAX as u64 {
        assert_eq!(fixture.sent.len(), 1);
        fixture.wait_heard(TIMEOUT);
        fixture.sent.clear();
        fixture.write(session);
        fixture.answer(Answer::Registered { session });
    }
    assert_eq!(fixture.answer(Answer::SessionEnded), Request::EndSession { session: 7 });
    assert_eq!(name_of(&fixture.answer(written(99))), (8 + LEFT_SESSIONS_MAX as u64, 1, 1));
    assert_eq!(fixture.client.pending(), 0);
}

#[test]
fn a_write_without_a_token_costs_no_session() {
    let mut fixture = Fixture::writing(1, &[1]);
    fixture.client.waive_token(OpId(1));
    fixture.wait_heard(TIMEOUT);
    let error = fixture.done[&1].as_ref().expect_err("no answer");
    assert_eq!((error.outcome, &error.request), (Outcome::Unknown, &None));
    fixture.write(2);
    assert_eq!(name_of(&fixture.sent[1].1), (7, 2, 2));
}
