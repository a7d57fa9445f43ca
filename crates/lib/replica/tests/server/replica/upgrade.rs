//! Tests format upgrades, session ownership, and log digests.

use bytes::Bytes;
use raftwright_core::{Index, LogId, Term};
use raftwright_log::Kind;
use raftwright_protocol::format::{COMMANDS_STEP, FormatChange, newest_format};
use raftwright_protocol::previous_release::FORMAT_PREVIOUS;
use raftwright_protocol::wire::LogDigest;
use raftwright_protocol::{
    Answer, CertificateName, ClientId, Outcome, Reason, Request, RequestName, RequestToken,
};
use raftwright_replica::replica::{Limits, Origin};

use super::fixture::{Fixture, N2, N3, asked_by, call, link, write};

/// The format version of an upgraded application, which supports command version 1.
const NEW: u32 = newest_format(1);

fn new_program() -> Fixture {
    Fixture::of_program(1, Limits::default(), Index(0))
}

/// Returns the leader of a cluster that uses the format of the previous release.
fn old_cluster() -> Fixture {
    let mut fixture = new_program();
    fixture.understands(FORMAT_PREVIOUS);
    fixture.lead();
    assert_eq!(fixture.replica.summary().format(), FORMAT_PREVIOUS);
    fixture
}

impl Fixture {
    pub(crate) fn understands(&mut self, format: u32) {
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
    let mut fixture = new_program();
    fixture.lead();
    assert_eq!(fixture.replica.summary().format(), NEW);
}

#[test]
fn a_cluster_that_has_skipped_a_release_leaves_its_format_but_keeps_its_commands_version() {
    for commands in [0, COMMANDS_STEP] {
        let mut fixture = Fixture::of_program(2, Limits::default(), Index(0));
        let first = FormatChange::to(commands + 3).encode();
        fixture.follow(LogId::default(), &[(Kind::NOOP, &first)], 1);
        fixture.persisted();
        assert_eq!(fixture.replica.summary().format(), commands + 3);
        fixture.win_election(Term(3));
        fixture.commit_last();
        assert_eq!(fixture.replica.summary().format(), commands + FORMAT_PREVIOUS);
    }
}

#[test]
fn an_upgrade_ends_when_every_member_understands_the_new_format() {
    let mut fixture = old_cluster();
    let origin = fixture.ask(Request::FinishUpgrade);
    let Reason::Invalid(why) = fixture.rejection(origin).reason else {
        panic!("the refusal `invalid`")
    };
    assert!(
        why.contains(":9992 supports at most format version 4 with commands version 0"),
        "{why}"
    );
    fixture.replica.set_peer_format(N2, NEW);
    let origin = fixture.ask(Request::FinishUpgrade);
    assert_eq!(
        fixture.rejection(origin).outcome,
        Outcome::NotApplied,
        "n3 does not support it yet"
    );
    fixture.understands(NEW);
    let origin = fixture.ask(Request::FinishUpgrade);
    fixture.commit_last();
    let finished = Some(Answer::UpgradeFinished { format: NEW });
    assert_eq!(fixture.answer(origin), finished);
    assert_eq!(fixture.replica.summary().format(), NEW);
    let origin = fixture.ask(Request::FinishUpgrade);
    assert_eq!(fixture.answer(origin), finished, "no further entry is needed");
}

#[test]
fn the_name_of_a_certificate_enters_the_log_only_after_the_upgrade() {
    let mut fixture = old_cluster();
    let session = fixture.session();
    let logs_name = |fixture: &mut Fixture, sequence| {
        let (_, origin) = fixture.asked(Request::STATUS);
        let (address, certificate) = (Some([10, 0, 0, 9].into()), CertificateName::new("kubelet"));
        let origin = Origin { address, certificate, ..origin };
        fixture.step(vec![asked_by(origin, write(session, sequence, b"beer"))]);
        let entry = fixture.writes.last().expect("a write").1.entries.concat();
        fixture.commit_last();
        assert!(matches!(fixture.answer(origin), Some(Answer::Written { .. })));
        String::from_utf8_lossy(&entry).contains("kubelet")
    };
    assert!(!logs_name(&mut fixture, 1));
    fixture.understands(NEW);
    assert!(!logs_name(&mut fixture, 2), "a member can still be rolled back");
    fixture.ask(Request::FinishUpgrade);
    fixture.commit_last();
    assert!(logs_name(&mut fixture, 3));
}

#[test]
fn a_leader_with_an_older_version_does_not_report_a_finished_upgrade() {
    let mut fixture = new_program();
    fixture.lead();
    fixture.replica.set_peer_format(N2, newest_format(2));
    let origin = fixture.ask(Request::FinishUpgrade);
    let why = "the leader runs an older version than :9992; upgrade it first";
    assert_eq!(fixture.rejection(origin).reason, Reason::Invalid(why.into()));
}

#[test]
fn a_new_command_is_rejected_until_the_upgrade_is_finished() {
    let mut fixture = old_cluster();
    fixture.understands(NEW);
    let origin = fixture.ask(Request::Register { one_shot: false });
    fixture.commit_last();
    let Some(Answer::Registered { session }) = fixture.answer(origin) else { panic!("no session") };
    let origin = fixture.ask(write(session, 1, b"new"));
    assert!(matches!(fixture.rejection(origin).reason, Reason::Invalid(_)));
    fixture.ask(Request::FinishUpgrade);
    fixture.commit_last();
    let origin = fixture.ask(write(session, 1, b"new"));
    fixture.commit_last();
    assert!(matches!(fixture.answer(origin), Some(Answer::Written { .. })));
}

#[test]
fn finish_upgrade_is_not_forwarded_to_a_leader_with_an_older_version() {
    let mut fixture = new_program();
    fixture.step(vec![link(N2, true)]);
    fixture.follow(LogId::default(), &[(Kind::NOOP, b"")], 1);
    fixture.understands(FORMAT_PREVIOUS);
    let origin = fixture.ask(Request::FinishUpgrade);
    let older = Reason::Invalid("the leader :9992 runs an older version; upgrade it first".into());
    assert_eq!(fixture.rejection(origin).reason, older);
    fixture.understands(NEW);
    fixture.ask(Request::FinishUpgrade);
    assert_eq!(fixture.find(|ready| ready.forwards.first().map(|forward| forward.to)), Some(N2));
}

#[test]
fn an_unknown_format_stops_a_member_and_the_error_names_the_required_version() {
    let mut fixture = new_program();
    let newer = FormatChange { version: NEW + 1, program: "9.9.9".into() }.encode();
    fixture.follow(LogId::default(), &[(Kind::NOOP, b""), (Kind::FORMAT, &newer)], 2);
    fixture.persisted();
    let halt = fixture.find(|ready| ready.halt.clone()).expect("a reason to stop").to_string();
    assert!(halt.contains("by raft 9.9.9"), "{halt}");
    assert_eq!(fixture.replica.applied_index(), Index(1));
}

fn first_result(session: u64, secret: u128) -> Request {
    Request::Result(RequestToken { name: RequestName { session, sequence: 1 }, secret })
}

#[test]
fn only_its_owner_uses_a_session() {
    let mut fixture = Fixture::leading();
    let (owner, other) = (ClientId::of_secret(1), ClientId::of_secret(2));
    let origin = fixture.ask_as(owner, Request::Register { one_shot: false });
    fixture.commit_last();
    let Some(Answer::Registered { session }) = fixture.answer(origin) else { panic!("no session") };
    for client in [other, ClientId::default()] {
        for request in [
            write(session, 1, b"x"),
            Request::EndSession { session },
            first_result(session, 0),
            first_result(session, 2),
        ] {
            let origin = fixture.ask_as(client, request);
            let rejection = fixture.rejection(origin);
            assert_eq!(rejection.reason, Reason::OtherClient { session });
            assert_eq!(rejection.outcome, Outcome::NotApplied);
        }
    }
    let origin = fixture.ask_as(owner, write(session, 1, b"x"));
    fixture.commit_last();
    assert!(matches!(fixture.answer(origin), Some(Answer::Written { .. })));
    let origin = fixture.ask_as(other, write(session, 1, b"x"));
    assert_eq!(
        fixture.rejection(origin).reason,
        Reason::OtherClient { session },
        "another client does not receive its answers"
    );
    let origin = fixture.ask_as(other, first_result(session, 1));
    assert!(matches!(fixture.answer(origin), Some(Answer::WriteResult(_))), "it knows the secret");
}

#[test]
fn a_write_to_a_session_that_is_not_open_is_rejected() {
    let mut fixture = Fixture::leading();
    let next = fixture.replica.raft().last_log_id().index.0 + 1;
    let origin = fixture.ask(write(next, 1, b"x"));
    assert_eq!(fixture.rejection(origin).reason, Reason::LeaderNotReady);
    let origin = fixture.ask(first_result(next, 0));
    assert!(matches!(fixture.rejection(origin).reason, Reason::Invalid(_)));
    assert_eq!(fixture.replica.raft().last_log_id().index.0 + 1, next, "nothing was appended");
}

#[test]
fn a_member_with_a_different_log_stops_serving() {
    let mut fixture = new_program();
    let first = FormatChange::to(NEW).encode();
    fixture.follow(LogId::default(), &[(Kind::NOOP, &first)], 1);
    fixture.persisted();
    let own = fixture.replica.digest().expect("a digest");
    assert_eq!(own.through, Index(1));
    fixture.step(vec![call(move |replica, now| replica.receive_digest(now, Term(2), own))]);
    assert_eq!(fixture.replica.status().diverged_at, None);

    // The leader's digest covers more entries than this member has, so it is compared after they
    // are applied.
    let ahead = LogDigest { through: Index(2), value: 7, responses: 0, time: 0 };
    fixture.step(vec![call(move |replica, now| replica.receive_digest(now, Term(2), ahead))]);
    assert_eq!(fixture.replica.status().diverged_at, None);
    fixture.follow(LogId::new(1, 2), &[(Kind::NOOP, b"")], 2);
    fixture.persisted();
    assert_eq!(fixture.replica.status().diverged_at, Some(Index(2)));
    assert_eq!(fixture.replica.digest(), None);
    let query = Bytes::new();
    let origin = fixture.ask(Request::Read { query, consistency: Default::default(), wait: None });
    assert_eq!(fixture.rejection(origin).reason, Reason::Diverged { at: Index(2) });
    fixture.follow(LogId::new(2, 2), &[(Kind::NOOP, b"")], 3);
    assert_eq!(fixture.replica.applied_index(), Index(2));
}
