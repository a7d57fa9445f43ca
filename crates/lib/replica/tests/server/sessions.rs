//! Tests the session table, both one rule at a time and by comparing random operations with a
//! simple reference model.

use bytes::Bytes;
use raftwright_core::{Index, LogId, Random};
use raftwright_protocol::{ClientId, RequestName, WINDOW_MAX, WriteResult};
use raftwright_replica::sessions::{Admission, Limits, Sessions};

const SMALL: Limits = Limits { sessions_max: 3, answer_bytes_max: 1000 };

fn response(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Begins a write at log index `at`, and records a response if the write is not a retry.
fn write(sessions: &mut Sessions, at: u64, session: u64, sequence: u64, lowest: u64) -> Admission {
    let admission = sessions.begin_write(Index(at), session, sequence, lowest);
    if admission == Admission::Fresh {
        sessions.record_answer(
            session,
            sequence,
            LogId::new(at, 1),
            response(&format!("answer {at}")),
        );
    }
    admission
}

fn duplicate(at: u64) -> Admission {
    Admission::Duplicate { at: LogId::new(at, 1), response: response(&format!("answer {at}")) }
}

#[test]
fn a_repetition_gets_the_first_answer() {
    let mut sessions = Sessions::default();
    let session = sessions.register(Index(5), false);
    assert_eq!(session, 5);
    assert_eq!(write(&mut sessions, 6, session, 1, 1), Admission::Fresh);
    assert_eq!(write(&mut sessions, 7, session, 1, 1), duplicate(6));
    assert_eq!(sessions.stored_answer(session, 1), Some((LogId::new(6, 1), response("answer 6"))));
    assert_eq!(sessions.stored_answer(session, 2), None);
}

#[test]
fn requests_in_flight_together_are_applied_in_any_order() {
    let mut sessions = Sessions::default();
    let session = sessions.register(Index(1), false);
    assert_eq!(write(&mut sessions, 2, session, 3, 1), Admission::Fresh);
    assert_eq!(write(&mut sessions, 3, session, 1, 1), Admission::Fresh);
    assert_eq!(write(&mut sessions, 4, session, 2, 1), Admission::Fresh);
    assert_eq!(write(&mut sessions, 5, session, 3, 1), duplicate(2));
}

#[test]
fn an_acknowledged_request_is_never_applied_again() {
    let mut sessions = Sessions::default();
    let session = sessions.register(Index(1), false);
    assert_eq!(write(&mut sessions, 2, session, 1, 1), Admission::Fresh);
    assert_eq!(write(&mut sessions, 3, session, 2, 2), Admission::Fresh);
    assert_eq!(write(&mut sessions, 4, session, 1, 1), Admission::Forgotten);
    assert_eq!(
        write(&mut sessions, 5, session, 2, 1),
        duplicate(3),
        "the lowest number never decreases"
    );
}

#[test]
fn unknown_and_ended_sessions_are_expired() {
    let mut sessions = Sessions::default();
    assert_eq!(write(&mut sessions, 1, 9, 1, 1), Admission::Expired);
    let session = sessions.register(Index(2), false);
    assert!(sessions.end(session));
    assert!(!sessions.end(session));
    assert_eq!(write(&mut sessions, 3, session, 1, 1), Admission::Expired);
}

#[test]
fn the_window_is_bounded() {
    let mut sessions = Sessions::default();
    let session = sessions.register(Index(1), false);
    assert_eq!(write(&mut sessions, 2, session, WINDOW_MAX, 1), Admission::Fresh);
    let invalid = |admission| matches!(admission, Admission::Invalid(_));
    assert!(invalid(write(&mut sessions, 3, session, WINDOW_MAX + 1, 1)));
    assert!(invalid(write(&mut sessions, 4, session, 0, 0)));
    assert!(invalid(write(&mut sessions, 5, session, 1, 2)));
    assert!(invalid(write(&mut sessions, 6, session, u64::MAX, 1)));
    assert_eq!(write(&mut sessions, 7, session, u64::MAX, u64::MAX), Admission::Fresh);
}

#[test]
fn the_least_recently_used_session_expires_first() {
    let mut sessions = Sessions::with_limits(SMALL, SMALL);
    for at in 1..=3 {
        sessions.register(Index(at), false);
    }
    assert_eq!(write(&mut sessions, 4, 1, 1, 1), Admission::Fresh);
    sessions.register(Index(5), false);
    assert_eq!(write(&mut sessions, 6, 2, 1, 1), Admission::Expired);
    assert_eq!(write(&mut sessions, 7, 1, 1, 1), duplicate(4));
}

#[test]
fn one_shot_sessions_never_expire_sessions_of_clients() {
    let mut sessions = Sessions::with_limits(SMALL, SMALL);
    let client = sessions.register(Index(1), false);
    for at in 2..100 {
        sessions.register(Index(at), true);
    }
    assert_eq!(write(&mut sessions, 100, client, 1, 1), Admission::Fresh);
    assert_eq!(sessions.count(), 4);
}

#[test]
fn the_byte_limit_for_responses_evicts_whole_sessions() {
    let mut sessions = Sessions::with_limits(SMALL, SMALL);
    let (first, second) = (sessions.register(Index(1), false), sessions.register(Index(2), false));
    let large = Bytes::from(vec![0; 600]);
    assert_eq!(sessions.begin_write(Index(3), first, 1, 1), Admission::Fresh);
    sessions.record_answer(first, 1, LogId::new(3, 1), large.clone());
    assert_eq!(sessions.begin_write(Index(4), second, 1, 1), Admission::Fresh);
    sessions.record_answer(second, 1, LogId::new(4, 1), large.clone());
    assert_eq!(sessions.begin_write(Index(5), first, 1, 1), Admission::Expired);
    assert!(sessions.stored_answer(second, 1).is_some());
    // A session that exceeds the limit on its own is evicted entirely.
    assert_eq!(sessions.begin_write(Index(6), second, 2, 1), Admission::Fresh);
    sessions.record_answer(second, 2, LogId::new(6, 1), large);
    assert_eq!(sessions.begin_write(Index(7), second, 2, 1), Admission::Expired);
    assert_eq!(sessions.count(), 0);
}

#[test]
fn large_answers_do_not_end_a_small_session() {
    let mut sessions = Sessions::with_limits(SMALL, SMALL);
    let (small, large) = (sessions.register(Index(1), false), sessions.register(Index(2), false));
    write(&mut sessions, 3, small, 1, 1);
    assert_eq!(sessions.begin_write(Index(4), large, 1, 1), Admission::Fresh);
    sessions.record_answer(large, 1, LogId::new(4, 1), vec![0; 900].into());
    assert_eq!(write(&mut sessions, 5, small, 1, 1), duplicate(3));
    assert_eq!(write(&mut sessions, 6, large, 1, 1), Admission::Expired);
}

/// Implements the same rules with a plain list, without an index or running totals.
struct ReferenceModel {
    sessions: Vec<ReferenceSession>,
}

/// The fields are the session ID, the one-shot flag, the last use, the lowest unacknowledged
/// request, the stored responses, and the withdrawn requests.
struct ReferenceSession(u64, bool, u64, u64, Vec<(u64, LogId, Bytes)>, Vec<(u64, LogId)>);

impl ReferenceModel {
    fn expire_while(&mut self, one_shot: bool, over: impl Fn(usize, usize) -> bool) {
        loop {
            let class = self.sessions.iter().filter(|s| s.1 == one_shot);
            let bytes = |s: &ReferenceSession| {
                s.4.iter().map(|a| a.2.len() + 64).sum::<usize>() + s.5.len() * 64
            };
            let (count, all) = (class.clone().count(), class.clone().map(bytes).sum());
            if !over(count, all) {
                return;
            }
            let is_over_in_bytes = all as u64 > SMALL.answer_bytes_max;
            let class = class.filter(|s| !is_over_in_bytes || bytes(s) * count >= all);
            let oldest = class.min_by_key(|s| s.2).map(|s| s.0);
            self.sessions.retain(|s| Some(s.0) != oldest);
        }
    }

    fn register(&mut self, at: u64, one_shot: bool) {
        self.expire_while(one_shot, |count, _| count >= SMALL.sessions_max);
        self.sessions.push(ReferenceSession(at, one_shot, at, 0, Vec::new(), Vec::new()));
    }

    fn begin_write(&mut self, at: u64, session: u64, sequence: u64, lowest: u64) -> Admission {
        let Some(s) = self.sessions.iter_mut().find(|s| s.0 == session) else {
            return Admission::Expired;
        };
        let after = lowest.max(s.3);
        if sequence == 0 || lowest > sequence || sequence >= after + WINDOW_MAX {
            return Admission::Invalid("");
        }
        (s.2, s.3) = (at, after);
        s.4.retain(|answer| answer.0 >= after);
        s.5.retain(|withdrawn| withdrawn.0 >= after);
        if sequence < after {
            return Admission::Forgotten;
        }
        if let Some((_, at)) = s.5.iter().find(|withdrawn| withdrawn.0 == sequence) {
            return Admission::Withdrawn { at: *at };
        }
        match s.4.iter().find(|answer| answer.0 == sequence) {
            Some((_, at, response)) => Admission::Duplicate { at: *at, response: response.clone() },
            None => Admission::Fresh,
        }
    }

    fn withdraw(&mut self, at: LogId, session: u64, sequence: u64) -> Option<WriteResult> {
        let Some(s) = self.sessions.iter_mut().find(|s| s.0 == session) else {
            return Some(WriteResult::Expired);
        };
        if sequence == 0 {
            return None;
        }
        if sequence < s.3 {
            return Some(WriteResult::Forgotten);
        }
        if let Some((_, at, response)) = s.4.iter().find(|answer| answer.0 == sequence) {
            return Some(WriteResult::Applied { at: *at, response: response.clone() });
        }
        if let Some((_, at)) = s.5.iter().find(|withdrawn| withdrawn.0 == sequence) {
            return Some(WriteResult::Withdrawn { at: *at });
        }
        s.5.push((sequence, at));
        let one_shot = s.1;
        self.expire_while(one_shot, |_, bytes| bytes as u64 > SMALL.answer_bytes_max);
        Some(WriteResult::Withdrawn { at })
    }

    fn record_answer(&mut self, session: u64, sequence: u64, at: LogId, response: Bytes) {
        let Some(s) = self.sessions.iter_mut().find(|s| s.0 == session) else { return };
        s.4.push((sequence, at, response));
        let one_shot = s.1;
        self.expire_while(one_shot, |_, bytes| bytes as u64 > SMALL.answer_bytes_max);
    }
}

#[test]
fn the_table_agrees_with_a_simple_implementation() {
    for seed in 0..200 {
        let mut random = Random::new(seed);
        let mut sessions = Sessions::with_limits(SMALL, SMALL);
        let mut reference_model = ReferenceModel { sessions: Vec::new() };
        for at in 1..300 {
            let session = random.below(at);
            match random.below(8) {
                0 => {
                    let one_shot = random.below(2) == 0;
                    sessions.register(Index(at), one_shot);
                    reference_model.register(at, one_shot);
                }
                1 if random.below(4) == 0 => {
                    let before = reference_model.sessions.len();
                    reference_model.sessions.retain(|s| s.0 != session);
                    assert_eq!(
                        sessions.end(session),
                        reference_model.sessions.len() < before,
                        "seed {seed}"
                    );
                }
                2 => {
                    let pick = random.below(reference_model.sessions.len() as u64) as usize;
                    let session = reference_model.sessions.get(pick).map_or(session, |s| s.0);
                    let (place, sequence) = (LogId::new(at, 1), random.below(8));
                    let write_result =
                        sessions.withdraw(place, RequestName { session, sequence }).ok();
                    assert_eq!(
                        write_result,
                        reference_model.withdraw(place, session, sequence),
                        "seed {seed}"
                    );
                }
                _ => {
                    // Prefer existing sessions, so that most operations have an effect.
                    let known = reference_model.sessions.len() as u64;
                    let pick = random.below(known) as usize;
                    let session = reference_model.sessions.get(pick).map_or(session, |s| s.0);
                    let (sequence, lowest) = (random.below(8), random.below(5));
                    let ours = sessions.begin_write(Index(at), session, sequence, lowest);
                    let theirs = reference_model.begin_write(at, session, sequence, lowest);
                    match (&ours, &theirs) {
                        (Admission::Invalid(_), Admission::Invalid(_)) => {}
                        _ => assert_eq!(ours, theirs, "seed {seed} index {at}"),
                    }
                    if ours == Admission::Fresh {
                        let answer = Bytes::from(vec![0; random.below(300) as usize]);
                        sessions.record_answer(
                            session,
                            sequence,
                            LogId::new(at, 1),
                            answer.clone(),
                        );
                        reference_model.record_answer(session, sequence, LogId::new(at, 1), answer);
                    }
                }
            }
            assert_eq!(sessions.count(), reference_model.sessions.len(), "seed {seed} index {at}");
        }
    }
}

#[test]
fn a_session_belongs_to_the_client_with_its_secret() {
    let mut sessions = Sessions::default();
    let owner = ClientId::of_secret(7);
    sessions.register(Index(3), false);
    assert_eq!(sessions.owner(3), Some(ClientId::default()));
    sessions.set_owner(3, owner);
    assert_eq!((sessions.owner(3), sessions.owner(4)), (Some(owner), None));
    assert!(owner.is_known() && owner != ClientId::of_secret(8));
    assert!(!ClientId::of_secret(0).is_known());
}
