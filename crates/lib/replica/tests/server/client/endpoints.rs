//! Tests client failover: when the client stays with an endpoint, and when it tries the next one.

use bytes::Bytes;
use raftwright_core::Index;
use raftwright_protocol::client_core::{ClientNotice, Op};
use raftwright_protocol::health::NoAnswer;
use raftwright_protocol::{
    Answer, Consistency, MemberChange, Outcome, ReadAnswer, Reason, Request, WaitCondition, fill,
};

use super::fixture::{Fixture, TIMEOUT, name_of, written};

#[test]
fn after_a_follower_the_next_endpoint_is_tried() {
    let mut fixture = Fixture::writing(2, &[1, 2]);
    fixture.reject(Outcome::NotApplied, Reason::NotLeader { leader: None });
    assert_eq!(fixture.closes, 0, "another answer is still expected");
    fixture.answer(written(8));
    assert_eq!((fixture.closes, fixture.dials.as_slice()), (1, &[0, 1][..]));
    fixture.connect();
    fixture.wait(1000);
    assert_eq!(name_of(&fixture.sent[0].1), (7, 1, 1));
}

#[test]
fn a_silent_server_is_disconnected() {
    let mut fixture = Fixture::writing(2, &[1]);
    fixture.wait(TIMEOUT / 3 + 1);
    assert!(!fixture.pings.is_empty());
    assert_eq!((fixture.closes, fixture.dials.as_slice()), (1, &[0, 1][..]));
    fixture.connect();
    fixture.answer(written(8));
    assert!(fixture.done[&1].is_ok());
    // A server may be silent while no request is pending.
    fixture.wait(60_000);
    fixture.write(2);
    fixture.answer(written(9));
    assert!(fixture.done[&2].is_ok());
    assert_eq!(fixture.closes, 1);
}

#[test]
fn all_endpoints_are_dialled_in_turn_with_growing_pauses() {
    let mut fixture = Fixture::new(2);
    fixture.submit(1, Op::Send(Request::Members));
    for _ in 0..200 {
        if fixture.done.is_empty() && fixture.dials.len() < 100 {
            let dialled = fixture.dials.len();
            fixture.step(&|client, now, out| {
                client.connect_failed(now, NoAnswer::silence("refused"), out)
            });
            while fixture.dials.len() == dialled && fixture.done.is_empty() {
                fixture.wait(1);
            }
        }
    }
    assert_eq!(fixture.dials[..4], [0, 1, 0, 1]);
    assert!(fixture.dials.len() < 30, "{} dials in 5 s", fixture.dials.len());
    assert_eq!(fixture.notices.len(), 2, "each endpoint is reported once");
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
    let mut fixture = Fixture::new(3);
    fixture.submit(1, read(None));
    fixture.connect();
    let asked = fixture.sent[0].1.clone();
    // The server responds to pings but not to the read, as if its disk or its state machine were
    // slow.
    fixture.wait_heard(TIMEOUT / 9);
    assert_eq!((fixture.closes, fixture.dials.as_slice()), (0, &[0][..]));
    fixture.wait_heard(100);
    assert_eq!((fixture.closes, fixture.dials.as_slice()), (1, &[0, 1][..]));
    assert!(
        matches!(&fixture.notices[..], [ClientNotice::Slow { endpoint }] if endpoint == ":9990")
    );
    fixture.connect();
    assert_eq!(fixture.sent[0].1, asked);
    fixture.answer(answer());
    assert!(fixture.done[&1].is_ok());
    fixture.wait(60_000);
    assert_eq!(fixture.closes, 1, "the client stays with a server that answers");
}

#[test]
fn the_timeout_per_endpoint_grows_in_later_rounds() {
    let mut fixture = Fixture::new(2);
    fixture.submit(1, read(None));
    let mut left = Vec::new();
    while fixture.done.is_empty() {
        fixture.connect();
        let (from, closes) = (fixture.now, fixture.closes);
        while fixture.closes == closes && fixture.done.is_empty() {
            fixture.wait_heard(100);
        }
        left.push(fixture.now - from);
    }
    // The first round over the endpoints gets a third of the timeout, and the second round gets the
    // rest.
    assert_eq!(left, [900, 900, 1700, 1500]);
    let error = fixture.done[&1].as_ref().expect_err("no endpoint answers");
    assert_eq!(error.what, "no answer within 5 s: :9990 and :9991: no answer in time");
}

#[test]
fn a_read_that_waits_for_changes_has_more_time() {
    let mut fixture = Fixture::new(2);
    fixture.submit(1, read(Some(2000)));
    fixture.connect();
    fixture.wait_heard(2000 + TIMEOUT / 6);
    assert_eq!(fixture.closes, 0);
    fixture.wait_heard(100);
    assert_eq!((fixture.closes, fixture.dials.as_slice()), (1, &[0, 1][..]));
}

#[test]
fn a_single_endpoint_has_the_whole_timeout() {
    let mut fixture = Fixture::new(1);
    fixture.submit(1, read(None));
    fixture.connect();
    fixture.wait_heard(TIMEOUT - 100);
    assert_eq!(fixture.closes, 0);
    fixture.answer(answer());
    assert!(fixture.done[&1].is_ok());
}

#[test]
fn writes_in_flight_are_answered_before_a_slow_server_is_left() {
    let mut fixture = Fixture::writing(2, &[1]);
    fixture.submit(2, read(None));
    fixture.wait_heard(TIMEOUT / 5);
    assert_eq!(fixture.closes, 0);
    fixture.answer(written(8));
    assert!(fixture.done[&1].is_ok());
    assert_eq!((fixture.closes, fixture.dials.as_slice()), (1, &[0, 1][..]));
    fixture.connect();
    assert!(matches!(fixture.sent[..], [(_, Request::Read { .. })]));
}

#[test]
fn the_client_does_not_switch_endpoints_during_a_membership_change_or_a_long_response() {
    let mut fixture = Fixture::new(2);
    fixture.submit(1, Op::Change(MemberChange::Add(":9993".into())));
    fixture.submit(2, read(None));
    fixture.connect();
    fixture.wait_heard(TIMEOUT - 100);
    assert_eq!(fixture.closes, 0);

    let mut fixture = Fixture::new(2);
    fixture.submit(1, read(None));
    fixture.connect();
    while fixture.now < TIMEOUT - 100 {
        fixture.wait_heard(100);
        fixture.step(&|client, now, out| client.arriving(now, out));
    }
    assert_eq!(fixture.closes, 0);
    fixture.answer(answer());
    assert!(fixture.done[&1].is_ok());
}
