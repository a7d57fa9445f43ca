//! Tests which permissions commands and queries require.

use raftwright_replica::{Entry, LogId, Permission, Permissions, Scope, StateMachine, StoreHooks};
use raftwright_store::{Command, Compare, Keys, Query, Range, Store, Test, Txn, TxnOp};

fn may(read: &str, write: &str, command: impl Into<Command>) -> bool {
    let permission = |text: &str, read, write| {
        let scope = match text.strip_suffix('*') {
            Some(prefix) => Scope::prefix(prefix.as_bytes()),
            None if text == "log" => Scope::Log,
            None => Scope::key(text.as_bytes()),
        };
        Permission { scope, read, write }
    };
    let granted = [permission(read, true, false), permission(write, false, true)];
    let (granted, command) = (Permissions::from_iter(granted), command.into().encode());
    assert_eq!(
        Store::inspect(&command, Some(&granted)).is_permitted,
        Store::default().permits(&granted, &command)
    );
    Store::default().permits(&granted, &command)
}

#[test]
fn compactions_and_alarms_need_an_administrator_unless_they_are_already_logged() {
    let all = Permission { scope: Scope::all_keys(), read: true, write: true };
    let all = Permissions::from_iter([all]);
    let alarm = Command::SetAlarm { member: 1, is_on: true };
    for command in [Command::DiscardHistory(2), Command::Compact(2), alarm] {
        assert!(!Store::inspect(&command.encode(), Some(&all)).is_permitted, "{command:?}");
        assert!(Store::default().permits(&all, &command.encode()), "{command:?}");
    }
}

#[test]
fn a_transaction_needs_permission_for_all_its_keys() {
    assert!(may("a", "b", Txn::put("b", "1")) && !may("b", "a", Txn::put("b", "1")));
    assert!(may("a", "b*", Txn::delete(Keys::prefix("b"))));
    assert!(!may("a", "b", Txn::delete(Keys::prefix("b"))));
    let compare = Compare { key: "c".into(), test: Test::Exists(true) };
    let txn = |get: &'static str| Txn {
        compares: vec![compare.clone()],
        success: vec![TxnOp::Put("b".into(), "1".into())],
        failure: vec![TxnOp::Get(Range::of(Keys::One(get.into())))],
    };
    assert!(may("c*", "b", txn("c")));
    assert!(!may("c", "b", txn("d")) && !may("d*", "b", txn("d")) && !may("c*", "a", txn("c")));
}

#[test]
fn a_logged_transaction_needs_no_permission_for_an_empty_range() {
    assert!(may("a", "b", Txn::delete(Keys::Between("z".into(), "y".into()))));
}

#[test]
fn a_lease_needs_permission_for_all_its_keys() {
    let attach = |key: &'static str, lease| {
        let put = TxnOp::Update { key: key.into(), value: Some("".into()), lease: Some(lease) };
        Command::Txn(Txn { success: vec![put], ..Txn::default() })
    };
    let grant = |id| Command::GrantLease { id, ttl_ms: 1000 };
    let mut store = Store::default();
    for command in [grant(1), grant(2), attach("own", 1), attach("other", 2)] {
        let id = LogId::new(1, 1);
        store.apply(Entry::new(id, command.encode())).unwrap();
    }
    let own =
        Permissions::from_iter([Permission { scope: Scope::key(b"own"), read: true, write: true }]);
    for (lease, is_allowed) in [(1, true), (2, false), (3, true)] {
        let renew = Command::RenewLeases(vec![1, lease]);
        for command in [renew, Command::RevokeLease(lease), attach("own", lease)] {
            assert_eq!(store.permits(&own, &command.encode()), is_allowed, "{command:?}");
        }
    }
}

#[test]
fn the_message_log_has_its_own_permission_scope() {
    let message = |text: &'static str| Command::Message(text.into());
    assert!(may("a", "log", message("beer")) && !may("log", "*", message("beer")));
    assert!(!may("a", "log", message("count")) && !may("a", "log", message("print")));
    assert!(may("log", "log", message("count")));
    let log = Permission { scope: Scope::Log, read: true, write: false };
    let log = Permissions::from_iter([log]);
    assert!(Store::permits_query(&log, &Query::Count.encode()));
    let events = Query::Events { keys: Keys::One("log".into()), after: 0, skip: 0 };
    assert!(!Store::permits_query(&log, &events.encode()));
}
