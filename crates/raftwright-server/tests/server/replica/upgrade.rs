//! Tests of format upgrades, owners of sessions, and digests of the log.

use bytes::Bytes;
use raftwright_core::{Index, LogId, Term};
use raftwright_log::Kind;
use raftwright_protocol::format::{FORMAT_OLDEST, FormatChange, newest_format};
use raftwright_protocol::wire::LogDigest;
use raftwright_protocol::{Answer, ClientId, Outcome, Reason, Request, RequestName, RequestToken};
use raftwright_server::replica::{Limits, Origin};

use super::bench::{Bench, N2, N3, asked_by, call, link, write};

/// Format version of a program with version 1 of the commands.
const NEW: u32 = newest_format(1);

fn new_program() -> Bench {
    Bench::of_program(1, Limits::default(), Index(0))
}

/// A leader of a cluster with the oldest format.
fn old_cluster() -> Bench {
    let mut bench = new_program();
    bench.understands(FORMAT_OLDEST);
    bench.lead();
    assert_eq!(bench.replica.machine().format(), FORMAT_OLDEST);
    bench
}

impl Bench {
    fn understands(&mut self, format: u32) {
        for peer in [N2, N3] {
            self.replica.set_peer_format(peer, format);
        }
    }

    /// Commits the last entry.
    fn commit_last(&mut self) {
        self.persisted();
        let last = self.replica.raft().last_log_id().index.0;
        self.matched(N2, last);
    }

    fn ask_as(&mut self, client: ClientId, request: Request) -> Origin {
        let (_, origin) = self.asked(Request::STATUS);
        let origin = Origin { owner: client, ..origin };
        self.step(vec![asked_by(origin, request)]);
        origin
    }
}

#[test]
fn a_new_cluster_starts_with_the_newest_format() {
    let mut bench = new_program();
    bench.lead();
    assert_eq!(bench.replica.machine().format(), NEW);
}

#[test]
fn an_upgrade_ends_when_every_member_understands_the_new_format() {
    let mut bench = old_cluster();
    let origin = bench.ask(Request::FinishUpgrade);
    let Reason::Invalid(why) = bench.refusal(origin).reason else {
        panic!("the refusal `invalid`")
    };
    assert!(why.contains(":9992 runs a program that understands only version 1"), "{why}");
    bench.replica.set_peer_format(N2, NEW);
    let origin = bench.ask(Request::FinishUpgrade);
    assert_eq!(bench.refusal(origin).outcome, Outcome::NotApplied, "n3 does not support it yet");
    bench.understands(NEW);
    let origin = bench.ask(Request::FinishUpgrade);
    bench.commit_last();
    let finished = Some(Answer::UpgradeFinished { format: NEW });
    assert_eq!(bench.answer(origin), finished);
    assert_eq!(bench.replica.machine().format(), NEW);
    let origin = bench.ask(Request::FinishUpgrade);
    assert_eq!(bench.answer(origin), finished, "no further entry is needed");
}

#[test]
fn a_new_command_is_refused_until_the_upgrade_is_finished() {
    let mut bench = old_cluster();
    bench.understands(NEW);
    let origin = bench.ask(Request::Register { one_shot: false });
    bench.commit_last();
    let Some(Answer::Registered { session }) = bench.answer(origin) else { panic!("no session") };
    let origin = bench.ask(write(session, 1, b"new"));
    assert!(matches!(bench.refusal(origin).reason, Reason::Invalid(_)));
    bench.ask(Request::FinishUpgrade);
    bench.commit_last();
    let origin = bench.ask(write(session, 1, b"new"));
    bench.commit_last();
    assert!(matches!(bench.answer(origin), Some(Answer::Written { .. })));
}

#[test]
fn a_leader_with_the_older_program_is_not_asked_to_finish_the_upgrade() {
    let mut bench = new_program();
    bench.step(vec![link(N2, true)]);
    bench.follow(LogId::default(), &[(Kind::NOOP, b"")], 1);
    bench.understands(FORMAT_OLDEST);
    let origin = bench.ask(Request::FinishUpgrade);
    let older = Reason::Invalid("the leader :9992 runs an older program".into());
    assert_eq!(bench.refusal(origin).reason, older);
    bench.understands(NEW);
    bench.ask(Request::FinishUpgrade);
    assert_eq!(bench.find(|ready| ready.forwards.first().map(|forward| forward.to)), Some(N2));
}

#[test]
fn a_format_of_a_newer_program_stops_a_member_and_names_the_program() {
    let mut bench = new_program();
    let newer = FormatChange { version: NEW + 1, program: "9.9.9".into() }.encode();
    bench.follow(LogId::default(), &[(Kind::NOOP, b""), (Kind::FORMAT, &newer)], 2);
    bench.persisted();
    let halt = bench.find(|ready| ready.halt.clone()).expect("a reason to stop").to_string();
    assert!(halt.contains("by raft 9.9.9"), "{halt}");
    assert_eq!(bench.replica.applied_index(), Index(1));
}

fn first_result(session: u64, secret: u128) -> Request {
    Request::Result(RequestToken { name: RequestName { session, sequence: 1 }, secret })
}

#[test]
fn only_its_owner_uses_a_session() {
    let mut bench = Bench::leading();
    let (owner, other) = (ClientId::of_secret(1), ClientId::of_secret(2));
    let origin = bench.ask_as(owner, Request::Register { one_shot: false });
    bench.commit_last();
    let Some(Answer::Registered { session }) = bench.answer(origin) else { panic!("no session") };
    for client in [other, ClientId::default()] {
        for request in [
            write(session, 1, b"x"),
            Request::EndSession { session },
            first_result(session, 0),
            first_result(session, 2),
        ] {
            let origin = bench.ask_as(client, request);
            let refusal = bench.refusal(origin);
            assert_eq!(refusal.reason, Reason::OtherClient { session });
            assert_eq!(refusal.outcome, Outcome::NotApplied);
        }
    }
    let origin = bench.ask_as(owner, write(session, 1, b"x"));
    bench.commit_last();
    assert!(matches!(bench.answer(origin), Some(Answer::Written { .. })));
    let origin = bench.ask_as(other, write(session, 1, b"x"));
    assert_eq!(
        bench.refusal(origin).reason,
        Reason::OtherClient { session },
        "another client does not receive its answers"
    );
    let origin = bench.ask_as(other, first_result(session, 1));
    assert!(matches!(bench.answer(origin), Some(Answer::WriteResult(_))), "it knows the secret");
}

#[test]
fn a_write_to_a_session_that_is_not_open_is_refused() {
    let mut bench = Bench::leading();
    let next = bench.replica.raft().last_log_id().index.0 + 1;
    let origin = bench.ask(write(next, 1, b"x"));
    assert_eq!(bench.refusal(origin).reason, Reason::LeaderNotReady);
    let origin = bench.ask(first_result(next, 0));
    assert!(matches!(bench.refusal(origin).reason, Reason::Invalid(_)));
    assert_eq!(bench.replica.raft().last_log_id().index.0 + 1, next, "nothing was appended");
}

#[test]
fn a_member_with_a_different_log_stops_serving() {
    let mut bench = new_program();
    let first = FormatChange::to(NEW).encode();
    bench.follow(LogId::default(), &[(Kind::NOOP, &first)], 1);
    bench.persisted();
    let own = bench.replica.digest().expect("a digest");
    assert_eq!(own.through, Index(1));
    bench.step(vec![call(move |replica, now| replica.receive_digest(now, Term(2), own))]);
    assert_eq!(bench.replica.status().diverged_at, None);

    // The digest of the leader covers more entries. It is compared once they are applied here.
    let ahead = LogDigest { through: Index(2), value: 7, time: 0 };
    bench.step(vec![call(move |replica, now| replica.receive_digest(now, Term(2), ahead))]);
    assert_eq!(bench.replica.status().diverged_at, None);
    bench.follow(LogId::new(1, 2), &[(Kind::NOOP, b"")], 2);
    bench.persisted();
    assert_eq!(bench.replica.status().diverged_at, Some(Index(2)));
    assert_eq!(bench.replica.digest(), None);
    let query = Bytes::new();
    let origin = bench.ask(Request::Read { query, consistency: Default::default(), wait: None });
    assert_eq!(bench.refusal(origin).reason, Reason::Diverged { at: Index(2) });
    bench.follow(LogId::new(2, 2), &[(Kind::NOOP, b"")], 3);
    assert_eq!(bench.replica.applied_index(), Index(2));
}
