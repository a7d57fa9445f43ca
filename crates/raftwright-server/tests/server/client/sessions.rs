//! Tests of the sessions of a client: registration, numbering, repetition, replacement and end.

use bytes::Bytes;
use raftwright_protocol::client_core::{
    ClientCore, ClientNotice, LEFT_SESSIONS_MAX, Op, OpId, Settings, WINDOW_BYTES_MAX,
};
use raftwright_protocol::{Answer, Outcome, Reason, Request, WINDOW_MAX};

use super::bench::{Bench, TIMEOUT, name_of, settings, written};

#[test]
fn a_session_is_registered_before_the_first_write() {
    let mut bench = Bench::new(1);
    bench.write(1);
    assert_eq!(bench.dials, [0]);
    bench.connect();
    assert_eq!(
        bench.answer(Answer::Registered { session: 7 }),
        Request::Register { one_shot: false }
    );
    assert_eq!(name_of(&bench.sent[0].1), (7, 1, 1));
    bench.answer(written(8));
    let success = bench.done[&1].as_ref().expect("success");
    assert_eq!((&success.answer, success.contacted.as_str()), (&written(8), ":9990"));
    // The next write needs no registration.
    bench.write(2);
    assert_eq!(name_of(&bench.sent[0].1), (7, 2, 2));
}

#[test]
fn a_session_for_one_write_is_registered_as_such() {
    let mut bench = Bench::new(1);
    bench.client = ClientCore::new(Settings { one_shot: true, ..settings(1, 1) });
    bench.write(1);
    bench.connect();
    assert_eq!(bench.sent[0].1, Request::Register { one_shot: true });
}

#[test]
fn a_lost_registration_is_repeated() {
    let mut bench = Bench::new(2);
    bench.write(1);
    bench.connect();
    bench.disconnect();
    bench.connect();
    assert_eq!(bench.sent[0].1, Request::Register { one_shot: false });
    bench.wait(TIMEOUT);
    assert_eq!(bench.outcome(1), Some(Outcome::NotSent));
}

#[test]
fn requests_in_flight_are_repeated_unchanged_at_the_next_endpoint() {
    let mut bench = Bench::writing(3, &[1, 2]);
    let before: Vec<Request> = bench.sent.iter().map(|(_, request)| request.clone()).collect();
    bench.disconnect();
    assert_eq!(bench.dials, [0, 1]);
    bench.connect();
    let after: Vec<Request> = bench.sent.iter().map(|(_, request)| request.clone()).collect();
    assert_eq!(before, after);
    assert!(matches!(bench.notices[..], [ClientNotice::Lost { in_flight: 2, .. }]));
    bench.answer(written(8));
    bench.answer(written(9));
    assert!(bench.done.values().all(Result::is_ok));
}

#[test]
fn the_lowest_unacknowledged_request_moves_up_with_the_answers() {
    let mut bench = Bench::writing(1, &[1, 2, 3]);
    bench.sent.swap(0, 1);
    bench.answer(written(8));
    bench.write(4);
    assert_eq!(name_of(&bench.sent[2].1), (7, 4, 1), "the first request has no answer yet");
    bench.answer(written(9));
    bench.write(5);
    assert_eq!(name_of(&bench.sent[2].1), (7, 5, 3));
}

#[test]
fn an_expired_session_is_replaced_for_refused_writes() {
    let mut bench = Bench::writing(1, &[1, 2]);
    bench.refuse(Outcome::NotApplied, Reason::SessionExpired { session: 7 });
    // Both requests fail, and one new session serves both.
    bench.refuse(Outcome::NotApplied, Reason::SessionExpired { session: 7 });
    bench.answer(Answer::Registered { session: 20 });
    let names: Vec<_> = bench.sent.iter().map(|(_, request)| name_of(request)).collect();
    assert_eq!(names, [(20, 1, 1), (20, 2, 1)]);
    bench.answer(written(21));
    bench.answer(written(22));
    assert!(bench.done.values().all(Result::is_ok));
}

#[test]
fn the_window_bounds_what_is_in_flight() {
    let ids: Vec<u64> = (1..=WINDOW_MAX + 5).collect();
    let mut bench = Bench::writing(1, &ids);
    assert_eq!(bench.sent.len() as u64, WINDOW_MAX);
    bench.answer(written(8));
    assert_eq!(bench.sent.len() as u64, WINDOW_MAX, "one answer allows one more request");

    let mut bench = Bench::new(1);
    for id in 1..=3 {
        bench.submit(id, Op::Write(Bytes::from(vec![0; WINDOW_BYTES_MAX / 2])));
    }
    bench.connect();
    bench.answer(Answer::Registered { session: 7 });
    assert_eq!(bench.sent.len(), 2);
    // A command that is larger than the window is sent alone.
    let mut bench = Bench::new(1);
    bench.submit(1, Op::Write(Bytes::from(vec![0; WINDOW_BYTES_MAX + 1])));
    bench.write(2);
    bench.connect();
    bench.answer(Answer::Registered { session: 7 });
    assert_eq!(bench.sent.len(), 1);
}

#[test]
fn a_session_that_cannot_be_opened_ends_the_writes_that_wait_for_it() {
    let mut bench = Bench::new(1);
    bench.write(1);
    bench.connect();
    bench.refuse(Outcome::NotApplied, Reason::DiskFull);
    assert_eq!(bench.outcome(1), Some(Outcome::NotApplied));
}

#[test]
fn the_end_of_a_session() {
    let mut bench = Bench::new(1);
    bench.submit(1, Op::EndSession);
    assert!(bench.done[&1].is_ok(), "there is no session to end");
    let mut bench = Bench::writing(1, &[1]);
    bench.answer(written(8));
    bench.submit(2, Op::EndSession);
    assert_eq!(bench.answer(Answer::SessionEnded), Request::EndSession { session: 7 });
    assert!(bench.done[&2].is_ok());
    bench.write(3);
    assert_eq!(bench.sent[0].1, Request::Register { one_shot: false });
}

#[test]
fn a_session_is_not_used_in_a_restored_cluster() {
    let mut bench = Bench::writing(1, &[1]);
    let reconnect = |bench: &mut Bench, cluster| {
        bench.disconnect();
        bench.wait(1000);
        bench.step(&|client, _, out| client.set_cluster(cluster, out));
        bench.connect();
    };
    for _ in 0..2 {
        reconnect(&mut bench, 0xa);
        assert_eq!(name_of(&bench.sent[0].1), (7, 1, 1));
    }
    reconnect(&mut bench, 0xb);
    assert_eq!((bench.outcome(1), bench.sent.len()), (Some(Outcome::Unknown), 0));
    // The new cluster may use the same number for another session.
    bench.write(2);
    assert!(matches!(bench.answer(Answer::Registered { session: 7 }), Request::Register { .. }));
    assert_eq!(bench.sent.len(), 1);
}

#[test]
fn no_later_request_acknowledges_a_write_with_an_unknown_outcome() {
    let mut bench = Bench::writing(1, &[1]);
    bench.wait_heard(1000);
    bench.write(2);
    bench.wait_heard(TIMEOUT - 1000);
    assert_eq!(bench.outcome(1), Some(Outcome::Unknown));
    bench.disconnect();
    bench.wait(500);
    bench.connect();
    // The second write may have been applied too, so it stays in its session.
    assert_eq!(name_of(&bench.answer(written(9))), (7, 2, 0));
    bench.write(3);
    bench.answer(Answer::Registered { session: 20 });
    assert_eq!(name_of(&bench.sent[0].1), (20, 1, 1));
}

#[test]
fn an_outage_costs_one_session_however_many_writes_fail() {
    let ids: Vec<u64> = (1..=3 * WINDOW_MAX).collect();
    let mut bench = Bench::writing(1, &ids);
    for id in 1..=20 {
        bench.wait_heard(TIMEOUT / 2);
        bench.write(3 * WINDOW_MAX + id);
    }
    let is_unknown = |id: &&u64| bench.outcome(**id) == Some(Outcome::Unknown);
    assert_eq!(bench.done.keys().filter(is_unknown).count() as u64, WINDOW_MAX);
    assert_eq!(bench.sent.len() as u64, WINDOW_MAX + 1);
    assert_eq!(bench.sent.pop().expect("a request").1, Request::Register { one_shot: false });
}

#[test]
fn a_client_ends_the_oldest_session_that_it_has_left() {
    let mut bench = Bench::writing(1, &[7]);
    for session in 8..=8 + LEFT_SESSIONS_MAX as u64 {
        assert_eq!(bench.sent.len(), 1);
        bench.wait_heard(TIMEOUT);
        bench.sent.clear();
        bench.write(session);
        bench.answer(Answer::Registered { session });
    }
    assert_eq!(bench.answer(Answer::SessionEnded), Request::EndSession { session: 7 });
    assert_eq!(name_of(&bench.answer(written(99))), (8 + LEFT_SESSIONS_MAX as u64, 1, 1));
    assert_eq!(bench.client.pending(), 0);
}

#[test]
fn a_write_without_a_token_costs_no_session() {
    let mut bench = Bench::writing(1, &[1]);
    bench.client.waive_token(OpId(1));
    bench.wait_heard(TIMEOUT);
    let error = bench.done[&1].as_ref().expect_err("no answer");
    assert_eq!((error.outcome, &error.request), (Outcome::Unknown, &None));
    bench.write(2);
    assert_eq!(name_of(&bench.sent[1].1), (7, 2, 2));
}
