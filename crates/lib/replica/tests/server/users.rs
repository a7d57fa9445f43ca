//! Tests users and roles: how each command affects permissions and audit records.

use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, Member, Membership, NodeId, Term};
use raftwright_log::{Entry, Kind};
use raftwright_protocol::users::{Access, AdminCommand, Permission, Scope};
use raftwright_protocol::wire::{
    decode_users, encode_admin_command, encode_membership, encode_users,
};
use raftwright_protocol::{Answer, UserId};
use raftwright_replica::replica::Machine;
use raftwright_replica::sessions::Sessions;
use raftwright_replica::users::Users;
use raftwright_replica::{Hosted, Output, StateView};

use crate::Echo;

/// The replicated state of a member, to which a test applies entries.
struct History {
    machine: Machine,
    view: StateView<Echo>,
    session: u64,
    sequence: u64,
}

fn members(count: u64) -> Membership {
    let member = |id| (NodeId(id), Member { address: format!(":{id}"), incarnation: 1 });
    Membership::bootstrap((1..=count).map(member).collect())
}

impl History {
    fn new() -> Self {
        let (echo, mut sessions) = (Hosted::new(|| Echo), Sessions::default());
        let (view, session) = (echo.view(), sessions.register(Index(1), false));
        let machine = Machine::new(Box::new(echo), Index(0), members(5)).with_sessions(sessions);
        Self { machine, view, session, sequence: 0 }
    }

    fn now(&self) -> Arc<Users> {
        self.view.users()
    }

    fn apply_entry(&mut self, at: u64, kind: Kind, payload: Bytes) -> Option<Answer> {
        let entry = Entry { index: Index(at), term: Term(1), kind, flags: 0, payload };
        self.machine.apply_entry(&entry, &mut Output::default()).expect("a known entry")
    }

    fn apply(&mut self, at: u64, command: AdminCommand) -> Result<(), String> {
        self.apply_as(UserId::ROOT, at, command)
    }

    fn apply_as(&mut self, user: UserId, at: u64, command: AdminCommand) -> Result<(), String> {
        self.sequence += 1;
        let header = [self.session, self.sequence, self.sequence, 0, 0].map(u64::to_le_bytes);
        let payload =
            [header.as_flattened(), &user.0.to_le_bytes(), &encode_admin_command(&command)]
                .concat();
        match self.apply_entry(at, Kind::ADMIN, payload.into()) {
            Some(Answer::Written { response, .. }) if response.is_empty() => Ok(()),
            Some(Answer::Written { response, .. }) => {
                Err(String::from_utf8_lossy(&response).into())
            }
            other => panic!("{other:?}"),
        }
    }

    fn remove_member(&mut self, at: u64) {
        let left = self.machine.final_membership().1.members.len() as u64 - 1;
        self.apply_entry(at, Kind::MEMBERSHIP, encode_membership(&members(left)));
    }
}

fn reads(users: &Users, user: UserId, key: &str) -> bool {
    users.check(user, |rights| rights.allow(Access::Read, &Scope::key(key.as_bytes()))).is_ok()
}

fn may_do_everything(users: &Users, user: UserId) -> bool {
    users.check(user, |_| false).is_ok()
}

fn is_unknown(users: &Users, user: UserId) -> bool {
    users.check(user, |_| true).is_err()
}

fn set_user(name: &str, roles: &[&str]) -> AdminCommand {
    let roles = roles.iter().map(|role| (*role).to_owned()).collect();
    AdminCommand::SetUser { name: name.into(), roles }
}

fn set_role(name: &str, key: &str) -> AdminCommand {
    let permission = Permission { scope: Scope::key(key.as_bytes()), read: true, write: false };
    AdminCommand::SetRole { name: name.into(), permissions: vec![permission] }
}

#[test]
fn permissions_follow_role_changes() {
    let mut users = History::new();
    let mut apply = |at, command| (users.apply(at, command), users.now());
    let alice = UserId::of_number(UserId::new_number(5, 0, "alice"));
    assert_eq!(apply(4, set_user("alice", &["r"])).0.unwrap_err(), "there is no role r");
    apply(4, set_role("r", "beer")).0.unwrap();
    let (_, now) = apply(5, set_user("alice", &["r"]));
    assert!(reads(&now, alice, "beer") && !reads(&now, alice, "wine"));
    assert!(is_unknown(&now, UserId::of_certificate("alice")));
    let (_, later) = apply(5, set_user("cert:alice", &["r"]));
    assert!(reads(&later, UserId::of_certificate("alice"), "beer"));
    let (_, now) = apply(6, set_role("r", "wine"));
    assert!(!reads(&now, alice, "beer") && reads(&now, alice, "wine"));
    let (_, now) = apply(7, AdminCommand::RemoveRole { name: "r".into() });
    assert!(!reads(&now, alice, "wine") && now.view(0).users["alice"].roles.is_empty());
    let (_, now) = apply(8, set_user("alice", &["root"]));
    assert!(may_do_everything(&now, alice));
    assert_eq!(
        Users::checked(now.whole_view().clone()).as_ref(),
        Ok(&*now),
        "the view has everything"
    );
    let (_, now) = apply(9, AdminCommand::RemoveUser { name: "alice".into() });
    assert!(is_unknown(&now, alice));
    let (_, now) = apply(10, set_user("alice", &[]));
    assert!(is_unknown(&now, alice), "her old login stays invalid");
    assert_eq!(now.view(2).audit_records.len(), 2);
    assert_eq!(now.view(100).audit_records.len(), 8, "refused commands are not recorded");
}

#[test]
fn a_login_is_required_only_while_authentication_is_enabled() {
    let mut users = History::new();
    let mut apply = |at, command| (users.apply(at, command), users.now());
    apply(3, set_user("alice", &["root"])).0.unwrap();
    let set_password = AdminCommand::SetPassword { name: "alice".into(), hash: "$hash".into() };
    apply(4, set_password.clone()).0.unwrap();
    let (_, before) = apply(5, AdminCommand::Note("x".into()));
    assert!(may_do_everything(&before, UserId::ANONYMOUS));
    let (_, now) = apply(6, AdminCommand::SetAuthEnabled(true));
    assert!(is_unknown(&now, UserId::ANONYMOUS));
    assert!(may_do_everything(&now, UserId::ROOT));
    assert_eq!(
        Users::checked(now.whole_view().clone()).as_ref(),
        Ok(&*now),
        "the view has everything"
    );

    let whole = now.whole_view();
    assert_eq!(whole.users["alice"].password_hash, "$hash");
    let shown = format!("{:?} {:?}", now.view(9), whole.audit_records);
    assert!(!shown.contains("$hash"), "{shown}");

    let (_, now) = apply(7, AdminCommand::SetAuthEnabled(false));
    assert!(may_do_everything(&now, UserId::ANONYMOUS));
    apply(8, AdminCommand::RemoveUser { name: "alice".into() }).0.unwrap();
    assert!(apply(9, set_password).0.is_err(), "there is no alice");
}

#[test]
fn tokens_outlast_a_removal_and_are_neither_audited_nor_listed() {
    let mut users = History::new();
    users.apply_as(UserId::ANONYMOUS, 1, AdminCommand::SetAuthEnabled(true)).unwrap();
    assert_eq!(users.now().whole_view().audit_records[0].user, "(no login)");
    for (at, tokens) in [(2, [([1; 16], 0), ([2; 16], 700)]), (3, [([2; 16], 600), ([3; 16], 5)])] {
        users.apply(at, AdminCommand::AddTokens(tokens.into())).unwrap();
    }
    users.remove_member(4);
    let now = users.now();
    assert_eq!(now.whole_view().tokens, [([2; 16], 700), ([3; 16], 5)].into());
    assert_eq!((now.last_change(), now.view(9).tokens.len()), (Index(1), 0));
    users.apply(5, AdminCommand::SetAuthEnabled(false)).unwrap();
    assert!(users.now().whole_view().tokens.is_empty());
}

#[test]
fn the_tokens_that_expire_first_make_room_for_new_ones() {
    let mut users = History::new();
    for batch in 0..11 {
        let token = |number: u64| (u128::from(number).to_be_bytes(), u64::MAX / 2 + number);
        let tokens = (batch * 10_000..).take(10_000).map(token).collect();
        users.apply(batch + 1, AdminCommand::AddTokens(tokens)).unwrap();
    }
    let now = users.now();
    let tokens = &now.whole_view().tokens;
    assert_eq!((tokens.len(), tokens.values().min()), (100_000, Some(&(u64::MAX / 2 + 10_000))));
}

#[test]
fn relative_changes_add_up_and_check_their_own_preconditions() {
    let mut users = History::new();
    let read =
        |key: &str| Permission { scope: Scope::key(key.as_bytes()), read: true, write: false };
    let write = |key| Permission { write: true, ..read(key) };
    let add_role = |name: &str| AdminCommand::AddRole { name: name.into() };
    let add_user = || AdminCommand::AddUser { name: "alice".into(), hash: "$hash".into() };
    let role = |granted, revoked| AdminCommand::ChangeRole { name: "r".into(), granted, revoked };
    let user = |granted: &[&str], revoked: &[&str]| {
        let [granted, revoked] =
            [granted, revoked].map(|names| names.iter().map(ToString::to_string).collect());
        AdminCommand::ChangeUser { name: "alice".into(), granted, revoked }
    };
    let steps = [
        (role(vec![read("a")], vec![]), false),
        (add_role("r"), true),
        (add_role("s"), true),
        (role(vec![read("a"), read("b")], vec![]), true),
        (add_role("r"), false),
        (role(vec![write("a")], vec![]), true),
        (role(vec![], vec![write("b")]), true),
        (role(vec![], vec![read("b")]), false),
        (user(&["r"], &[]), false),
        (add_user(), true),
        (user(&["r"], &[]), true),
        (user(&["s"], &[]), true),
        (add_user(), false),
        (user(&["missing"], &[]), false),
        (user(&[], &["s"]), true),
        (user(&[], &["s"]), false),
    ];
    for (at, (command, succeeds)) in (1..).zip(steps) {
        assert_eq!(users.apply(at, command).is_ok(), succeeds, "step {at}");
    }
    let now = users.now();
    let view = now.whole_view();
    assert_eq!(view.roles["r"], [write("a")]);
    assert_eq!(view.users["alice"].roles, ["r".into()].into());
    assert_eq!(view.users["alice"].password_hash, "$hash");
    assert!(!format!("{:?}", view.audit_records).contains("$hash"));
}

#[test]
fn a_conditional_change_is_rejected_after_an_intervening_change() {
    let mut users = History::new();
    let mut apply = |at, command| users.apply(at, command);
    let if_unchanged =
        |since, commands| AdminCommand::IfUnchanged { since: Index(since), commands };
    let create_root = vec![set_role("root", "x"), set_user("root", &["root"])];
    apply(4, if_unchanged(0, create_root.clone())).unwrap();
    apply(5, AdminCommand::Note("x".into())).unwrap();
    assert!(apply(6, if_unchanged(0, create_root.clone())).is_err());
    apply(6, if_unchanged(4, create_root)).unwrap();
    assert!(apply(7, if_unchanged(6, vec![if_unchanged(6, Vec::new())])).is_err());
    assert!(apply(7, AdminCommand::RemoveRole { name: "root".into() }).is_err());
    assert_eq!(users.now().last_change(), Index(6));
}

#[test]
fn the_audit_record_of_a_role_has_only_the_change() {
    let mut users = History::new();
    for (at, keys) in [(1, ["a", "b", "c"]), (2, ["a", "b", "d"])] {
        let read = |key: &str| Scope::key(key.as_bytes());
        let read = |key| Permission { scope: read(key), read: true, write: false };
        let set = AdminCommand::SetRole { name: "r".into(), permissions: keys.map(read).into() };
        users.apply(at, set).unwrap();
    }
    let text = users.now().view(1).audit_records[0].command.to_string();
    assert_eq!(text, "change role r, granted: read d; revoked: read c");
    assert_eq!(users.now().last_change(), Index(2));
    let view = users.now().whole_view().clone();
    assert_eq!(decode_users(&encode_users(&view)), Some(view));
}

#[test]
fn the_newest_audit_records_that_fit_are_listed() {
    let mut users = History::new();
    for at in 1..=40 {
        let note = AdminCommand::Note("x".repeat(500_000));
        users.apply(at, note).unwrap();
    }
    let listed = users.now().view(1000).audit_records;
    assert!(listed.iter().map(|record| record.at.0).eq(25..=40));
}

#[test]
fn invalid_names_are_rejected() {
    let mut users = History::new();
    for name in ["", "root", "a\n", &"a".repeat(257)] {
        assert!(users.apply(1, set_user(name, &[])).is_err(), "{name}");
        assert!(users.apply(1, set_role(name, "a")).is_err(), "{name}");
    }
}
