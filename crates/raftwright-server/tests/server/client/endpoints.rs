//! Tests of the choice of the server: when the client stays with an endpoint, and when it tries the
//! next one.

use bytes::Bytes;
use raftwright_core::Index;
use raftwright_protocol::client_core::{ClientNotice, Op};
use raftwright_protocol::{
    Answer, Consistency, MemberChange, Outcome, ReadAnswer, Reason, Request, WaitCondition, fill,
};

use super::bench::{Bench, TIMEOUT, name_of, written};

#[test]
fn after_a_follower_the_next_endpoint_is_tried() {
    let mut bench = Bench::writing(2, &[1, 2]);
    bench.refuse(Outcome::NotApplied, Reason::NotLeader { leader: None });
    assert_eq!(bench.closes, 0, "another answer is still expected");
    bench.answer(written(8));
    assert_eq!((bench.closes, bench.dials.as_slice()), (1, &[0, 1][..]));
    bench.connect();
    bench.wait(1000);
    assert_eq!(name_of(&bench.sent[0].1), (7, 1, 1));
}

#[test]
fn a_silent_server_is_disconnected() {
    let mut bench = Bench::writing(2, &[1]);
    bench.wait(TIMEOUT / 3 + 1);
    assert!(!bench.pings.is_empty());
    assert_eq!((bench.closes, bench.dials.as_slice()), (1, &[0, 1][..]));
    bench.connect();
    bench.answer(written(8));
    assert!(bench.done[&1].is_ok());
    // A server that has no request may be silent.
    bench.wait(60_000);
    bench.write(2);
    bench.answer(written(9));
    assert!(bench.done[&2].is_ok());
    assert_eq!(bench.closes, 1);
}

#[test]
fn all_endpoints_are_dialled_in_turn_with_growing_pauses() {
    let mut bench = Bench::new(2);
    bench.submit(1, Op::Send(Request::Members));
    for _ in 0..200 {
        if bench.done.is_empty() && bench.dials.len() < 100 {
            let dialled = bench.dials.len();
            bench.step(&|client, now, out| client.refused(now, "refused", out));
            while bench.dials.len() == dialled && bench.done.is_empty() {
                bench.wait(1);
            }
        }
    }
    assert_eq!(bench.dials[..4], [0, 1, 0, 1]);
    assert!(bench.dials.len() < 30, "{} dials in 5 s", bench.dials.len());
    assert_eq!(bench.notices.len(), 2, "each endpoint is reported once");
}

fn read(within: Option<u32>) -> Op {
    let wait = within.map(|within| WaitCondition { after: 1, within });
    Op::Send(Request::Read {
        query: Bytes::from_static(b"?"),
        consistency: Consistency::Linearizable,
        wait,
    })
}

fn answer() -> Answer {
    let response = Bytes::from_static(b"!");
    Answer::Read(fill!(ReadAnswer { response, applied: Index(3), version: 1, stale: false }))
}

#[test]
fn a_read_goes_to_the_next_endpoint_if_one_is_slow() {
    let mut bench = Bench::new(3);
    bench.submit(1, read(None));
    bench.connect();
    let asked = bench.sent[0].1.clone();
    // The server answers pings, but not the read. Its disk or its state machine may be slow.
    bench.wait_heard(TIMEOUT / 9);
    assert_eq!((bench.closes, bench.dials.as_slice()), (0, &[0][..]));
    bench.wait_heard(100);
    assert_eq!((bench.closes, bench.dials.as_slice()), (1, &[0, 1][..]));
    assert!(matches!(&bench.notices[..], [ClientNotice::Slow { endpoint }] if endpoint == ":9990"));
    bench.connect();
    assert_eq!(bench.sent[0].1, asked);
    bench.answer(answer());
    assert!(bench.done[&1].is_ok());
    bench.wait(60_000);
    assert_eq!(bench.closes, 1, "the client stays with a server that answers");
}

#[test]
fn servers_have_more_time_in_later_rounds() {
    let mut bench = Bench::new(2);
    bench.submit(1, read(None));
    let mut left = Vec::new();
    while bench.done.is_empty() {
        bench.connect();
        let (from, closes) = (bench.now, bench.closes);
        while bench.closes == closes && bench.done.is_empty() {
            bench.wait_heard(100);
        }
        left.push(bench.now - from);
    }
    // A third of the timeout for the first round, and the rest for the second.
    assert_eq!(left, [900, 900, 1700, 1500]);
    let error = bench.done[&1].as_ref().expect_err("no endpoint answers");
    assert_eq!(error.what, "no answer within 5 s: :9990 and :9991: no answer in time");
}

#[test]
fn a_read_that_waits_for_changes_has_more_time() {
    let mut bench = Bench::new(2);
    bench.submit(1, read(Some(2000)));
    bench.connect();
    bench.wait_heard(2000 + TIMEOUT / 6);
    assert_eq!(bench.closes, 0);
    bench.wait_heard(100);
    assert_eq!((bench.closes, bench.dials.as_slice()), (1, &[0, 1][..]));
}

#[test]
fn a_single_endpoint_has_the_whole_timeout() {
    let mut bench = Bench::new(1);
    bench.submit(1, read(None));
    bench.connect();
    bench.wait_heard(TIMEOUT - 100);
    assert_eq!(bench.closes, 0);
    bench.answer(answer());
    assert!(bench.done[&1].is_ok());
}

#[test]
fn writes_in_flight_are_answered_before_a_slow_server_is_left() {
    let mut bench = Bench::writing(2, &[1]);
    bench.submit(2, read(None));
    bench.wait_heard(TIMEOUT / 5);
    assert_eq!(bench.closes, 0);
    bench.answer(written(8));
    assert!(bench.done[&1].is_ok());
    assert_eq!((bench.closes, bench.dials.as_slice()), (1, &[0, 1][..]));
    bench.connect();
    assert!(matches!(bench.sent[..], [(_, Request::Read { .. })]));
}

#[test]
fn a_change_of_members_and_a_long_answer_are_not_interrupted() {
    let mut bench = Bench::new(2);
    bench.submit(1, Op::Change(MemberChange::Add(":9993".into())));
    bench.submit(2, read(None));
    bench.connect();
    bench.wait_heard(TIMEOUT - 100);
    assert_eq!(bench.closes, 0);

    let mut bench = Bench::new(2);
    bench.submit(1, read(None));
    bench.connect();
    while bench.now < TIMEOUT - 100 {
        bench.wait_heard(100);
        bench.step(&|client, now, out| client.arriving(now, out));
    }
    assert_eq!(bench.closes, 0);
    bench.answer(answer());
    assert!(bench.done[&1].is_ok());
}
