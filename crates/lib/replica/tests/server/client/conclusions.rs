//! Tests the outcomes that a client reports: applied, not applied, not sent, and unknown.

use bytes::Bytes;
use raftwright_core::Index;
use raftwright_protocol::client_core::{ClientNotice, Op};
use raftwright_protocol::health::NoAnswer;
use raftwright_protocol::{
    Answer, Consistency, Outcome, ReadAnswer, Reason, Request, RequestName, RequestToken,
    WaitCondition, fill,
};

use super::fixture::{Fixture, TIMEOUT, name_of, written};

#[test]
fn temporary_rejections_are_retried() {
    let mut fixture = Fixture::writing(1, &[1]);
    let first = fixture.reject(Outcome::NotApplied, Reason::NoLeader);
    assert!(fixture.sent.is_empty() && fixture.done.is_empty());
    assert!(matches!(fixture.notices[..], [ClientNotice::Waiting { .. }]));
    fixture.wait(1000);
    assert_eq!(fixture.sent[0].1, first);
    fixture.answer(written(8));
    assert!(fixture.done[&1].is_ok());
}

#[test]
fn a_definite_rejection_gives_the_outcome_not_applied() {
    let mut fixture = Fixture::writing(1, &[1]);
    fixture.reject(Outcome::NotApplied, Reason::DiskFull);
    let error = fixture.done[&1].as_ref().expect_err("refused");
    assert_eq!((error.outcome, &error.reason), (Outcome::NotApplied, &Some(Reason::DiskFull)));
}

#[test]
fn the_outcome_stays_unknown_after_one_attempt_with_an_unknown_outcome() {
    for reason in [Reason::DiskFull, Reason::SessionExpired { session: 7 }, Reason::LastMember] {
        // The connection broke.
        let mut fixture = Fixture::writing(2, &[1]);
        fixture.disconnect();
        fixture.connect();
        fixture.reject(Outcome::NotApplied, reason.clone());
        assert_eq!(fixture.outcome(1), Some(Outcome::Unknown), "{reason:?}");
        // The server reported an unknown outcome.
        let mut fixture = Fixture::writing(1, &[1]);
        fixture.reject(Outcome::Unknown, Reason::LeaderLost);
        fixture.wait(1000);
        fixture.reject(Outcome::NotApplied, reason.clone());
        assert_eq!(fixture.outcome(1), Some(Outcome::Unknown), "{reason:?}");
    }
}

#[test]
fn a_withdrawn_request_is_reported_as_not_applied() {
    let mut fixture = Fixture::writing(1, &[1]);
    fixture.reject(Outcome::Unknown, Reason::LeaderLost);
    fixture.wait(1000);
    fixture.reject(Outcome::NotApplied, Reason::Withdrawn { at: Index(9) });
    assert_eq!(fixture.outcome(1), Some(Outcome::NotApplied));
}

#[test]
fn an_error_with_an_unknown_outcome_contains_the_request_name() {
    let mut fixture = Fixture::writing(1, &[1]);
    let request = fixture.reject(Outcome::Unknown, Reason::LeaderLost);
    let (session, sequence, _) = name_of(&request);
    while fixture.done.is_empty() {
        fixture.wait(100);
        if !fixture.sent.is_empty() {
            fixture.reject(Outcome::NotApplied, Reason::NoLeader);
        }
    }
    let error = fixture.done[&1].as_ref().expect_err("the cluster has no leader");
    let name = RequestName { session, sequence };
    assert_eq!(error.request.as_deref(), Some(&RequestToken { name, secret: 5 }));
    // If the request was definitely not applied, the error contains no request token.
    let mut fixture = Fixture::writing(1, &[1]);
    fixture.reject(Outcome::NotApplied, Reason::DiskFull);
    assert_eq!(fixture.done[&1].as_ref().expect_err("refused").request, None);
}

#[test]
fn an_unknown_request_is_applied_if_a_later_attempt_succeeds() {
    let mut fixture = Fixture::writing(1, &[1]);
    fixture.reject(Outcome::Unknown, Reason::LeaderLost);
    fixture.wait(1000);
    fixture.answer(written(8));
    assert!(fixture.done[&1].is_ok());
}

#[test]
fn temporary_rejections_after_an_unknown_outcome_time_out_as_unknown() {
    let mut fixture = Fixture::writing(1, &[1]);
    fixture.reject(Outcome::Unknown, Reason::LeaderLost);
    while fixture.done.is_empty() {
        fixture.wait(100);
        if !fixture.sent.is_empty() {
            let busy = Reason::Busy { what: "all".into() };
            fixture.reject(Outcome::NotApplied, busy);
        }
    }
    assert_eq!(fixture.outcome(1), Some(Outcome::Unknown));
}

#[test]
fn a_request_rejected_in_every_attempt_times_out_as_not_applied() {
    let mut fixture = Fixture::writing(1, &[1]);
    while fixture.done.is_empty() {
        fixture.wait(10);
        if !fixture.sent.is_empty() {
            fixture.reject(Outcome::NotApplied, Reason::NoLeader);
        }
    }
    assert_eq!(fixture.now / 100, TIMEOUT / 100);
    assert_eq!(fixture.outcome(1), Some(Outcome::NotApplied));
}

#[test]
fn a_timeout_distinguishes_nothing_sent_from_unknown() {
    let mut fixture = Fixture::new(1);
    fixture.write(1);
    fixture.wait(TIMEOUT);
    assert_eq!(fixture.outcome(1), Some(Outcome::NotSent));

    let mut fixture = Fixture::writing(1, &[1]);
    fixture.wait_heard(TIMEOUT);
    assert_eq!(fixture.outcome(1), Some(Outcome::Unknown));
    assert_eq!(
        fixture.done[&1].as_ref().expect_err("an error").to_string(),
        "outcome unknown: no answer within 5 s"
    );
}

#[test]
fn the_error_explains_why_nothing_was_sent() {
    let mut fixture = Fixture::new(1);
    fixture.write(1);
    fixture.step(&|client, now, out| {
        client.connect_failed(now, NoAnswer::silence("connection refused"), out)
    });
    fixture.wait(TIMEOUT);
    assert_eq!(
        fixture.done[&1].as_ref().expect_err("an error").what,
        "no server could be reached within 5 s: :9990: the connection attempt timed out"
    );
    let mut fixture = Fixture::new(1);
    fixture.write(1);
    fixture.connect();
    while fixture.done.is_empty() {
        fixture.wait(10);
        if !fixture.sent.is_empty() {
            fixture.reject(Outcome::NotApplied, Reason::NoLeader);
        }
    }
    let error = fixture.done[&1].as_ref().expect_err("an error");
    assert_eq!((error.outcome, &error.reason), (Outcome::NotSent, &Some(Reason::NoLeader)));
}

/// Returns the error message of a write that fails at every endpoint. Each endpoint rejects the
/// write with the given reason, or is unreachable if the reason is `None`.
fn told(endpoints: &[Option<Reason>]) -> String {
    let mut fixture = Fixture::new(endpoints.len());
    fixture.write(1);
    while fixture.done.is_empty() {
        let (at, dials) =
            (*fixture.dials.last().expect("a dial at the start"), fixture.dials.len());
        match &endpoints[at] {
            None => fixture.step(&|client, now, out| {
                client.connect_failed(now, NoAnswer::silence("connection refused"), out)
            }),
            Some(reason) => {
                fixture.connect();
                let closes = fixture.closes;
                while fixture.done.is_empty() && fixture.closes == closes {
                    if fixture.sent.is_empty() {
                        fixture.wait(10);
                    } else {
                        fixture.reject(Outcome::NotApplied, reason.clone());
                    }
                }
            }
        }
        while fixture.done.is_empty() && fixture.dials.len() == dials {
            fixture.wait(10);
        }
    }
    fixture.done[&1].as_ref().expect_err("no endpoint accepts the write").what.clone()
}

#[test]
fn the_most_helpful_error_is_reported() {
    let no_leader = || Some(Reason::NoLeader);
    let busy = || Some(Reason::Busy { what: "everything".into() });
    let cases = [
        (vec![no_leader()], "no leader is known to :9990"),
        (
            vec![no_leader(), None, None],
            "the cluster has no leader: :9990 responded, but :9991 and :9992 did not",
        ),
        (
            vec![no_leader(), Some(Reason::NotLeader { leader: None }), None],
            "the cluster has no leader: :9990 and :9991 responded, but :9992 did not",
        ),
        (
            vec![no_leader(), no_leader()],
            "the cluster has no leader: :9990 and :9991 responded, but none of them is the leader",
        ),
        (
            vec![None, None],
            "no server could be reached within 5 s: :9990 and :9991: connection refused",
        ),
        (
            vec![None, busy()],
            "the request did not succeed within 5 s: :9991: the server is busy: everything",
        ),
    ];
    for (endpoints, expected) in cases {
        assert_eq!(told(&endpoints), expected, "{endpoints:?}");
    }
}

#[test]
fn reads_never_have_an_unknown_outcome() {
    let mut fixture = Fixture::new(2);
    fixture.submit(1, Op::Send(Request::Members));
    fixture.connect();
    assert_eq!(fixture.sent[0].1, Request::Members, "reads need no session");
    fixture.disconnect();
    fixture.connect();
    assert_eq!(fixture.sent[0].1, Request::Members);
    fixture.submit(2, Op::Send(Request::STATUS));
    fixture.answer(Answer::Members(Box::default()));
    assert!(fixture.done[&1].is_ok());
    fixture.wait_heard(TIMEOUT);
    assert_eq!(fixture.outcome(2), Some(Outcome::NotApplied));
}

#[test]
fn a_query_is_repeated_elsewhere_and_may_wait_for_changes() {
    let mut fixture = Fixture::new(2);
    let (query, consistency) = (Bytes::from_static(b"?"), Consistency::Linearizable);
    fixture.submit(1, Op::Send(Request::Read { query: query.clone(), consistency, wait: None }));
    fixture.connect();
    let asked = Request::Read { query: query.clone(), consistency, wait: None };
    assert_eq!(fixture.sent[0].1, asked, "reads need no session");
    fixture.disconnect();
    fixture.connect();
    assert_eq!(fixture.sent[0].1, asked);
    let answer =
        fill!(ReadAnswer { response: query.clone(), applied: Index(3), version: 1, stale: false });
    fixture.answer(Answer::Read(answer.clone()));
    assert_eq!(fixture.done[&1].as_ref().map(|done| &done.answer), Ok(&Answer::Read(answer)));
    let wait = Some(WaitCondition { after: 1, within: 30_000 });
    fixture.submit(2, Op::Send(Request::Read { query, consistency, wait }));
    fixture.wait_heard(TIMEOUT + 29_900);
    assert!(!fixture.done.contains_key(&2));
    fixture.wait_heard(100);
    assert_eq!(fixture.outcome(2), Some(Outcome::NotApplied));
}

#[test]
fn a_command_that_is_too_large_is_not_sent() {
    let mut fixture = Fixture::new(1);
    fixture.submit(1, Op::Write(Bytes::from(vec![0; 16 * 1024 * 1024 + 1])));
    assert_eq!(fixture.outcome(1), Some(Outcome::NotApplied));
    assert!(fixture.dials.is_empty());
}

#[test]
fn an_answer_of_the_wrong_type_is_not_a_success() {
    let mut fixture = Fixture::writing(1, &[1]);
    fixture.answer(Answer::SessionEnded);
    assert_eq!(fixture.outcome(1), Some(Outcome::Unknown));
}
