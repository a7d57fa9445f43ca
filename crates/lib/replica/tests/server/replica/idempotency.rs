//! Tests how a leader handles writes with idempotency keys: retries from other sessions, admission,
//! users and expiry.

use std::time::Duration;

use bytes::Bytes;
use raftwright_core::{Index, LogId};
use raftwright_protocol::session::SessionPosition;
use raftwright_protocol::{Answer, IdempotencyKey, Reason, Rejection, Request, UserId};
use raftwright_replica::replica::{Limits, Origin};

use super::fixture::{Fixture, N2, asked_by, call, counter_machine, space};

const RETENTION_MS: u64 = 60_000;

/// A leader that receives each request in a new session.
struct Leader(Fixture);

impl Leader {
    fn new() -> Self {
        Self(Fixture::leading())
    }

    fn request(&mut self, key: &str, command: &'static [u8]) -> Request {
        let key = IdempotencyKey::new(key, Duration::from_millis(RETENTION_MS)).ok();
        let (session, command) = (self.0.session(), Bytes::from_static(command));
        Request::Write {
            position: SessionPosition::from_numbers([session, 1, 1]),
            follows: None,
            key,
            command,
        }
    }

    fn commit(&mut self) {
        self.0.persisted();
        self.0.matched(N2, self.0.replica.raft().last_log_id().index.0);
    }

    fn write_as(&mut self, user: UserId, key: &str, command: &'static [u8]) -> Answer {
        let (origin, request) = (Origin { user, ..Origin::default() }, self.request(key, command));
        self.0.step(vec![asked_by(origin, request)]);
        self.commit();
        self.0.answer(origin).expect("an answer after the commit")
    }

    fn write(&mut self, key: &str, command: &'static [u8]) -> Answer {
        self.write_as(UserId::ROOT, key, command)
    }

    fn skip_time_to(&mut self, time: u64) {
        self.0.step(vec![call(move |replica, now| _ = replica.skip_time_to(now, time))]);
        self.commit();
    }
}

/// Returns the response to a write that was applied at `index` and raised the counter to `count`.
fn written(index: u64, count: &'static str) -> Answer {
    Answer::Written { at: LogId::new(index, 1), response: count.into() }
}

#[test]
fn a_repeat_gets_the_first_response_and_another_command_an_error() {
    let mut leader = Leader::new();
    assert_eq!(leader.write("k", b"a"), written(3, "1"));
    assert_eq!(leader.write("k", b"a"), written(3, "1"));
    let reused = Rejection::not_applied(Reason::IdempotencyKeyReused { at: Index(3) });
    assert_eq!(leader.write("k", b"b"), reused.into());
    assert_eq!(leader.write("other", b"a"), written(9, "2"));
}

#[test]
fn users_do_not_share_keys() {
    let mut leader = Leader::new();
    assert_eq!(leader.write("k", b"a"), written(3, "1"));
    assert_eq!(leader.write_as(UserId::ANONYMOUS, "k", b"a"), written(5, "2"));
    assert_eq!(leader.write("k", b"a"), written(3, "1"));
}

/// The state machine does not admit the command `last` while another entry is pending. The retry
/// therefore fails admission before the original write has been applied, and must still get the
/// original response.
#[test]
fn a_concurrent_repeat_gets_the_first_response_although_it_is_not_admitted() {
    for command in [&b"a"[..], b"last"] {
        let mut leader = Leader::new();
        let requests = [leader.request("k", command), leader.request("k", command)];
        let [(one, first), (two, second)] = requests.map(|request| leader.0.asked(request));
        leader.0.step(vec![one, two]);
        leader.commit();
        assert_eq!(leader.0.answer(first), Some(written(4, "1")));
        assert_eq!(leader.0.answer(second), Some(written(4, "1")));
    }
}

#[test]
fn a_write_that_is_not_admitted_is_not_applied_and_leaves_its_key_unused() {
    let mut leader = Leader::new();
    let full = Reason::Full { what: "the counter is full".into() };
    assert_eq!(leader.write("k", b"too much"), Rejection::not_applied(full).into());
    assert_eq!(leader.write("k", b"a"), written(5, "1"));
}

#[test]
fn a_repeat_gets_the_first_response_while_the_disk_is_full() {
    let mut leader = Leader::new();
    assert_eq!(leader.write("k", b"a"), written(3, "1"));
    let (repeat, new) = (leader.request("k", b"a"), leader.request("new", b"a"));
    leader.0.peers_have(0, 0);
    leader.0.step(vec![space(0)]);
    let origin = leader.0.ask(new);
    assert_eq!(leader.0.rejection(origin), Rejection::not_applied(Reason::DiskFull));
    let origin = leader.0.ask(repeat);
    assert_eq!(leader.0.answer(origin), Some(written(3, "1")));
}

#[test]
fn a_full_table_rejects_new_keys_until_old_ones_expire() {
    let limits = Limits { key_table_bytes_max: 1, ..Limits::default() };
    let mut leader = Leader(Fixture::of(counter_machine(Index(0)), limits));
    leader.0.lead();
    leader.skip_time_to(1000);
    assert_eq!(leader.write("old", b"a"), written(4, "1"));

    leader.skip_time_to(1000 + RETENTION_MS);
    let full = Rejection::not_applied(Reason::IdempotencyKeysFull { limit: 1 });
    assert_eq!(leader.write("new", b"a"), full.into());
    assert_eq!(leader.write("old", b"a"), written(4, "1"));

    leader.skip_time_to(1000 + RETENTION_MS + 1);
    assert_eq!(leader.write("new", b"a"), written(12, "2"));
}
