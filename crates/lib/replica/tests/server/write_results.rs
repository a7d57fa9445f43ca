//! Tests queries for the result of a write. If the write has not been applied, the query withdraws
//! it by storing a *fence*, which prevents later copies from being applied.

use bytes::Bytes;
use raftwright_core::{Index, LogId};
use raftwright_protocol::{RequestName, WINDOW_MAX, WriteResult};
use raftwright_replica::sessions::{Admission, Limits, Sessions};

const NAME: RequestName = RequestName { session: 3, sequence: 1 };

/// Returns a session table in which request 2 of session 3 has been applied.
fn table() -> Sessions {
    let mut sessions = Sessions::default();
    sessions.register(Index(3), false);
    assert_eq!(sessions.begin_write(Index(4), 3, 2, 1), Admission::Fresh);
    sessions.record_answer(3, 2, LogId::new(4, 1), Bytes::from_static(b"two"));
    sessions
}

fn write_result(
    sessions: &mut Sessions,
    at: u64,
    sequence: u64,
) -> Result<WriteResult, &'static str> {
    sessions.withdraw(LogId::new(at, 1), RequestName { sequence, ..NAME })
}

#[test]
fn later_copies_of_a_withdrawn_request_are_rejected() {
    let mut sessions = table();
    let at = LogId::new(5, 1);
    assert_eq!(write_result(&mut sessions, 5, 1), Ok(WriteResult::Withdrawn { at }));
    assert_eq!(sessions.begin_write(Index(6), 3, 1, 1), Admission::Withdrawn { at });
    // A second query reports the original fence.
    assert_eq!(write_result(&mut sessions, 7, 1), Ok(WriteResult::Withdrawn { at }));
    // Other requests are not affected. When the client acknowledges the withdrawn request, its
    // fence is removed.
    assert_eq!(sessions.begin_write(Index(8), 3, 3, 3), Admission::Fresh);
    assert_eq!(sessions.begin_write(Index(9), 3, 1, 1), Admission::Forgotten);
    assert_eq!(write_result(&mut sessions, 10, 1), Ok(WriteResult::Forgotten));
}

#[test]
fn an_applied_request_cannot_be_withdrawn() {
    let mut sessions = table();
    let (at, response) = (LogId::new(4, 1), Bytes::from_static(b"two"));
    assert_eq!(write_result(&mut sessions, 5, 2), Ok(WriteResult::Applied { at, response }));
    assert!(matches!(sessions.begin_write(Index(6), 3, 2, 1), Admission::Duplicate { .. }));
}

#[test]
fn an_expired_session_applies_no_requests() {
    let mut sessions = table();
    sessions.end(3);
    assert_eq!(write_result(&mut sessions, 5, 1), Ok(WriteResult::Expired));
    assert_eq!(sessions.begin_write(Index(6), 3, 1, 1), Admission::Expired);
}

#[test]
fn a_session_that_may_still_be_opened_has_no_result() {
    let mut sessions = table();
    let request = RequestName { session: 7, sequence: 1 };
    assert!(sessions.withdraw(LogId::new(5, 1), request).is_err());
    assert!(sessions.withdraw(LogId::new(7, 1), request).is_err());
    assert_eq!(sessions.withdraw(LogId::new(8, 1), request), Ok(WriteResult::Expired));
}

#[test]
fn a_write_just_beyond_the_session_window_can_be_withdrawn() {
    let mut sessions = table();
    assert!(write_result(&mut sessions, 5, 0).is_err());
    let (next, at) = (1 + WINDOW_MAX, LogId::new(5, 1));
    assert_eq!(write_result(&mut sessions, 5, next), Ok(WriteResult::Withdrawn { at }));
    assert_eq!(sessions.begin_write(Index(6), 3, next, next), Admission::Withdrawn { at });
}

#[test]
fn fences_count_toward_the_byte_limit() {
    // Each fence takes as much space as an empty response.
    let bytes = 3 * 64;
    let limits = Limits { sessions_max: 2, answer_bytes_max: bytes };
    let mut small = Sessions::with_limits(limits, Limits::ONE_SHOTS);
    small.register(Index(3), false);
    for sequence in 1..=3 {
        assert!(write_result(&mut small, 3 + sequence, sequence).is_ok());
    }
    assert_eq!(small.count(), 1);
    assert!(write_result(&mut small, 7, 4).is_ok());
    assert_eq!(small.count(), 0, "sessions are removed as a whole");
}

#[test]
fn a_fence_is_removed_with_the_acknowledged_answers() {
    let mut sessions = Sessions::default();
    sessions.register(Index(3), false);
    assert!(write_result(&mut sessions, 5, 1).is_ok());
    assert_eq!(sessions.begin_write(Index(6), 3, 2, 2), Admission::Fresh);
    let mut fresh = Sessions::default();
    fresh.register(Index(3), false);
    assert_eq!(fresh.begin_write(Index(6), 3, 2, 2), Admission::Fresh);
    assert_eq!(sessions, fresh, "no answer was removed");
}
