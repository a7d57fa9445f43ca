//! Tests users with limited permissions: what they may do, and where the permissions are checked.

use bytes::Bytes;
use raftwright_core::{Index, LogId};
use raftwright_log::Kind;
use raftwright_protocol::users::{AdminCommand, Permission, Scope};
use raftwright_protocol::{
    Answer, Consistency, Denial, Outcome, Reason, Request, Sections, UserId, fill,
};
use raftwright_replica::CommandFacts;
use raftwright_replica::replica::Origin;

use super::fixture::{Fixture, asked_by, read, write};

const ALICE: &str = "alice";

fn set_user(roles: &[&str]) -> AdminCommand {
    let roles = roles.iter().map(|role| (*role).to_owned()).collect();
    AdminCommand::SetUser { name: format!("cert:{ALICE}"), roles }
}

fn set_role(read: bool, write: bool) -> AdminCommand {
    let permission = Permission { scope: Scope::all_keys(), read, write };
    AdminCommand::SetRole { name: "role".into(), permissions: vec![permission] }
}

/// A leader with an open session of the root user.
struct Cluster {
    fixture: Fixture,
    session: u64,
    sequence: u64,
    requests: u64,
}

impl Cluster {
    fn new() -> Self {
        let mut fixture = Fixture::leading();
        let session = fixture.session();
        Self { fixture, session, sequence: 0, requests: 100 }
    }

    fn origin(&mut self, user: UserId) -> Origin {
        self.requests += 1;
        Origin { connection: 9, request: self.requests, user, ..Origin::default() }
    }

    fn commit(&mut self) {
        self.fixture.persisted();
        let last = self.fixture.replica.raft().last_log_id().index.0;
        self.fixture.matched(super::fixture::N2, last);
    }

    fn ask(&mut self, user: UserId, request: Request) -> Origin {
        let origin = self.origin(user);
        self.fixture.step(vec![asked_by(origin, request)]);
        origin
    }

    fn command(&mut self, command: AdminCommand) -> Request {
        self.sequence += 1;
        let (session, sequence, lowest_unacknowledged) = (self.session, self.sequence, 1);
        Request::Administer { session, sequence, lowest_unacknowledged, command }
    }

    /// Changes users or roles as root.
    fn administer(&mut self, command: AdminCommand) {
        let request = self.command(command);
        let origin = self.ask(UserId::ROOT, request);
        self.commit();
        let Some(Answer::Written { response, .. }) = self.fixture.answer(origin) else {
            panic!("no answer");
        };
        assert_eq!(response, "", "the command was carried out");
    }

    fn session_of(&mut self, user: UserId) -> u64 {
        let origin = self.ask(user, Request::Register { one_shot: false });
        self.commit();
        match self.fixture.answer(origin) {
            Some(Answer::Registered { session }) => session,
            other => panic!("no session: {other:?}"),
        }
    }

    fn is_denied(&self, origin: Origin) -> bool {
        match self.fixture.answer(origin) {
            Some(Answer::Rejected(rejection)) => {
                assert!(matches!(rejection.reason, Reason::Denied { .. }), "{rejection:?}");
                assert_eq!(rejection.outcome, Outcome::NotApplied);
                true
            }
            _ => false,
        }
    }
}

#[test]
fn roles_determine_what_a_user_may_do() {
    let mut cluster = Cluster::new();
    let alice = UserId::of_certificate(ALICE);
    let origin = cluster.ask(alice, Request::Register { one_shot: false });
    assert!(cluster.is_denied(origin), "there is no such user");
    cluster.administer(set_role(false, true));
    cluster.administer(set_user(&["role"]));
    let session = cluster.session_of(alice);
    let origin = cluster.ask(alice, write(session, 1, b"x"));
    cluster.commit();
    assert!(matches!(cluster.fixture.answer(origin), Some(Answer::Written { .. })));
    let origin = cluster.ask(alice, read(Consistency::Local));
    assert!(cluster.is_denied(origin), "she may only write");
    let permitted = CommandFacts { is_permitted: true, ..CommandFacts::default() };
    let facts = Some((permitted, cluster.fixture.replica.summary().users().revision()));
    cluster.administer(set_role(true, false));
    let origin = cluster.ask(alice, read(Consistency::Local));
    assert!(matches!(cluster.fixture.answer(origin), Some(Answer::Read(_))));
    let origin = cluster.ask(alice, write(session, 2, b"x"));
    assert!(cluster.is_denied(origin), "she may only read");
    let origin = Origin { facts, ..cluster.origin(alice) };
    cluster.fixture.step(vec![asked_by(origin, write(session, 2, b"x"))]);
    assert!(cluster.is_denied(origin), "the write was inspected before her role changed");
}

#[test]
fn administrative_requests_need_an_administrator() {
    let mut cluster = Cluster::new();
    let alice = UserId::of_certificate(ALICE);
    cluster.administer(set_role(true, true));
    cluster.administer(set_user(&["role"]));
    let session = cluster.session_of(alice);
    let administer = Request::Administer {
        session,
        sequence: 1,
        lowest_unacknowledged: 1,
        command: set_user(&["root"]),
    };
    let users = Request::Users { audit_records: 1 };
    let others = [
        Request::Snapshot,
        Request::Transfer { to: None },
        Request::FinishUpgrade,
        Request::Verify,
        Request::Hash { at: Index(9) },
        Request::Fetch { checkpoint: Index(9), request: Bytes::new() },
        Request::Resync { member: ":2".into() },
        Request::Report(fill!(Sections { tail: 9, ..Sections::STATUS })),
        users.clone(),
    ];
    for request in others.into_iter().chain([administer.clone()]) {
        let origin = cluster.ask(alice, request.clone());
        assert!(cluster.is_denied(origin), "{request:?}");
    }
    assert!(!cluster.fixture.replica.summary().users().view(9).audit_records.is_empty());
    let origin = cluster.ask(alice, Request::STATUS);
    assert!(!cluster.is_denied(origin));
    cluster.administer(set_user(&["root"]));
    let origin = cluster.ask(alice, administer);
    cluster.commit();
    assert!(matches!(cluster.fixture.answer(origin), Some(Answer::Written { .. })));
    let origin = cluster.ask(alice, users);
    let Some(Answer::Users(view)) = cluster.fixture.answer(origin) else { panic!("no users") };
    assert_eq!(view.audit_records[0].user, format!("cert:{ALICE}"));
}

/// The response can contain deleted values, which even root may not read.
#[test]
fn only_a_member_may_fetch_data_for_a_repair() {
    let mut cluster = Cluster::new();
    for is_member in [false, true] {
        let origin = Origin { forwarded: is_member, ..cluster.origin(UserId::ROOT) };
        let fetch = Request::Fetch { checkpoint: Index(1), request: Bytes::new() };
        cluster.fixture.step(vec![asked_by(origin, fetch)]);
        // A member's request gets as far as the files, of which this state machine has none.
        let expected = if is_member { "has no files" } else { "only a member" };
        let reason = cluster.fixture.rejection(origin).reason;
        assert!(matches!(&reason, Reason::Invalid(why) if why.contains(expected)), "{reason:?}");
    }
}

/// The leader accepts the write, because the user keeps the permission until the revocation in the
/// preceding entry is applied. The write must then be denied when it is applied.
#[test]
fn a_revocation_applies_to_all_later_writes_in_the_log() {
    let mut cluster = Cluster::new();
    let alice = UserId::of_certificate(ALICE);
    cluster.administer(set_role(true, true));
    cluster.administer(set_user(&["role"]));
    let session = cluster.session_of(alice);
    let revocation = cluster.command(set_user(&[]));
    let (root, late) = (cluster.origin(UserId::ROOT), cluster.origin(alice));
    let copy = write(session, 1, b"x");
    cluster.fixture.step(vec![asked_by(root, revocation), asked_by(late, copy.clone())]);
    assert!(cluster.fixture.answer(late).is_none(), "both are in the log");
    cluster.commit();
    assert!(cluster.is_denied(late));
    // The client was told that the write was not applied, so a retry must not be applied either,
    // even after the permission is restored.
    cluster.administer(set_user(&["role"]));
    let origin = cluster.ask(alice, copy);
    cluster.commit();
    let reason = cluster.fixture.rejection(origin).reason;
    assert!(matches!(reason, Reason::Withdrawn { .. }), "{reason:?}");
}

/// The leader accepts the write, because the token is valid until the preceding entry is applied.
#[test]
fn a_password_change_rejects_later_writes_in_the_log_that_used_the_old_token() {
    let set_password =
        |hash: &str| AdminCommand::SetPassword { name: format!("cert:{ALICE}"), hash: hash.into() };
    let log_in = |cluster: &Cluster| {
        cluster.fixture.replica.summary().users().stamp(UserId::of_certificate(ALICE))
    };
    let mut cluster = Cluster::new();
    cluster.administer(set_role(true, true));
    cluster.administer(set_user(&["role"]));
    cluster.administer(set_password("old"));
    cluster.administer(AdminCommand::SetAuthEnabled(true));
    let old = log_in(&cluster);
    let session = cluster.session_of(old);

    let revocation = cluster.command(set_password("new"));
    let (root, late) = (cluster.origin(UserId::ROOT), cluster.origin(old));
    cluster.fixture.step(vec![asked_by(root, revocation), asked_by(late, write(session, 1, b"x"))]);
    assert!(cluster.fixture.answer(late).is_none(), "both are in the log");
    cluster.commit();
    let reason = cluster.fixture.rejection(late).reason;
    assert!(matches!(reason, Reason::Denied { cause: Denial::TokenRevoked, .. }), "{reason:?}");

    let new = log_in(&cluster);
    let origin = cluster.ask(new, write(session, 2, b"x"));
    cluster.commit();
    assert!(matches!(cluster.fixture.answer(origin), Some(Answer::Written { .. })));
}

#[test]
fn anonymous_writes_are_allowed_until_authentication_is_enabled() {
    let mut cluster = Cluster::new();
    let session = cluster.session_of(UserId::ANONYMOUS);
    let origin = cluster.ask(UserId::ANONYMOUS, write(session, 1, b"x"));
    cluster.commit();
    assert!(matches!(cluster.fixture.answer(origin), Some(Answer::Written { .. })));
    // The leader also accepts the second write, because the preceding command, which enables
    // authentication, has not been applied yet.
    let end = cluster.command(AdminCommand::SetAuthEnabled(true));
    let (root, late) = (cluster.origin(UserId::ROOT), cluster.origin(UserId::ANONYMOUS));
    cluster.fixture.step(vec![asked_by(root, end), asked_by(late, write(session, 2, b"x"))]);
    cluster.commit();
    assert!(cluster.is_denied(late));
    let origin = cluster.ask(UserId::ANONYMOUS, read(Consistency::Local));
    assert!(cluster.is_denied(origin));
}

#[test]
fn a_follower_names_the_user_to_the_leader() {
    let mut fixture = Fixture::new();
    fixture.step(vec![super::fixture::link(super::fixture::N2, true)]);
    fixture.follow(LogId::default(), &[(Kind::NOOP, b"")], 1);
    fixture.persisted();
    assert_eq!(fixture.replica.applied_index(), Index(1));
    let (user, command) = (UserId::of_certificate(ALICE), Bytes::from_static(b"x"));
    let request = Request::write(1, 1, 1, command);
    let origin = Origin { connection: 9, request: 1, user, ..Origin::default() };
    fixture.step(vec![asked_by(origin, request)]);
    let named = fixture.find(|ready| ready.forwards.first().map(|forward| forward.user));
    assert_eq!(named, Some(user));
}
