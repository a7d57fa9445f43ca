//! Tests leases, updates, nested transactions and history compaction.

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_replica::{Admission, Entry, LeaseRequest, StateMachine, StoreHooks, Term};
use raftwright_store::{
    Command, Compare, CompareOp, Done, Keys, LARGE_OPS_MAX, Limits, Only, Query, Range, Store,
    StoreAnswer, StoreRejection, Test, Txn, TxnOp,
};

use crate::support;
use crate::support::changes::changes_of;

/// Applies a command at the given cluster time.
fn at(store: &mut Store, time_ms: u64, command: Command) -> StoreAnswer {
    in_term(store, 1, time_ms, command)
}

fn in_term(store: &mut Store, term: u64, time_ms: u64, command: Command) -> StoreAnswer {
    let id = LogId::new(1, term);
    let mut entry = Entry::new(id, command.encode());
    entry.time_ms = time_ms;
    StoreAnswer::decode(&store.apply(entry).expect("no error")).expect("an answer")
}

fn wake(store: &mut Store, time_ms: u64) {
    let mut entry = Entry::new(LogId::new(1, 1), ());
    entry.time_ms = time_ms;
    store.wake(entry).expect("no error");
}

fn ops(success: Vec<TxnOp>) -> Command {
    Command::Txn(Txn { success, ..Txn::default() })
}

fn update(key: &'static str, value: Option<&'static str>, lease: Option<u64>) -> TxnOp {
    TxnOp::Update { key: key.into(), value: value.map(Bytes::from), lease }
}

/// Returns the keys with their values and leases.
fn contents(store: &Store) -> Vec<(String, String, u64)> {
    let all = Query::Range(Range::of(Keys::prefix("")));
    let StoreAnswer::Range { found, .. } = store.ask(&all) else { panic!("no range") };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    found.records.iter().map(|r| (text(r.key()), text(r.value()), r.lease())).collect()
}

fn row(key: &str, value: &str, lease: u64) -> (String, String, u64) {
    (key.into(), value.into(), lease)
}

#[test]
fn the_keys_of_a_lease_are_deleted_when_it_expires() {
    let mut store = Store::default();
    let granted = at(&mut store, 100, Command::GrantLease { id: 7, ttl_ms: 1000 });
    assert_eq!(granted, StoreAnswer::Changed { revision: 1 });
    let leased = ops(vec![update("b", Some("1"), Some(7)), update("a", Some("2"), Some(7))]);
    at(&mut store, 200, leased);
    at(&mut store, 200, Command::from(Txn::put("stays", "3")));
    let renewed = at(&mut store, 900, Command::RenewLeases(vec![7, 8]));
    assert_eq!(renewed, StoreAnswer::Renewed { revision: 3, ttls_ms: vec![1000, 0] });
    // The next leader fixes the expiry time, at a full TTL and the grace period from now.
    in_term(&mut store, 2, 900, Command::ExpireLeases(Vec::new()));
    assert_eq!(store.next_wake(), Some(3900));
    // A put without a lease detaches the key from its lease.
    at(&mut store, 900, Command::from(Txn::put("a", "4")));
    wake(&mut store, 3899);
    assert_eq!(contents(&store).len(), 3);
    // Snapshots contain the leases.
    let saved = support::saved(&store);
    let mut store = Store::default();
    store.restore(&mut &*saved).expect("a snapshot");
    assert!(support::saved(&store) == saved);
    wake(&mut store, 3900);
    assert_eq!(contents(&store), [row("a", "4", 0), row("stays", "3", 0)]);
    assert_eq!((store.revision(), store.next_wake()), (5, None));
    let unknown = ops(vec![update("x", Some("1"), Some(7))]);
    assert_eq!(at(&mut store, 2000, unknown), StoreAnswer::Rejected(StoreRejection::LeaseNotFound));
    let revoked = at(&mut store, 2000, Command::RevokeLease(7));
    assert_eq!(revoked, StoreAnswer::Rejected(StoreRejection::LeaseNotFound));
}

fn proposal(store: &Store, term: u64, time_ms: u64) -> Option<Command> {
    Some(Command::decode(&store.leader_proposal(Term(term), time_ms)?).expect("a command"))
}

/// Returns the remaining time of lease 7, if the leader answers from its memory.
fn from_memory(store: &Store, term: u64, now: u64, ask: fn(Vec<u64>) -> Command) -> Option<u64> {
    let (command, term) = (&ask(vec![7]).encode(), Term(term));
    let request = LeaseRequest { command, permissions: None, term, time_ms: now, revision: 1 };
    let response = store.lease_table()?.respond(request)?.response;
    let Ok(StoreAnswer::Renewed { ttls_ms, .. }) = StoreAnswer::decode(&response) else {
        panic!("no TTL")
    };
    Some(ttls_ms[0])
}

/// Returns a store in which the leader of term 1 has renewed lease 7 in memory until 1900.
fn renewed_in_memory() -> Store {
    let mut store = Store::default();
    assert_eq!(proposal(&store, 1, 0), None);
    at(&mut store, 0, Command::GrantLease { id: 7, ttl_ms: 1000 });
    let saved = support::saved(&store);
    assert_eq!(from_memory(&store, 1, 900, Command::RenewLeases), Some(1000));
    assert!(support::saved(&store) == saved);
    store
}

#[test]
fn log_order_decides_between_a_late_renewal_and_an_expiry() {
    for is_renewal_first in [false, true] {
        let mut store = renewed_in_memory();
        wake(&mut store, 1500);
        assert_eq!(from_memory(&store, 1, 1500, Command::TimeToLive), Some(400));
        assert_eq!(proposal(&store, 1, 1899), None);
        let expiry = proposal(&store, 1, 1900).expect("an expiry");
        assert_eq!(from_memory(&store, 1, 1900, Command::RenewLeases), None);
        if is_renewal_first {
            at(&mut store, 1900, Command::RenewLeases(vec![7]));
        }
        at(&mut store, 1900, expiry);
        assert_eq!(store.leases().get(7).is_some(), is_renewal_first);
    }
}

#[test]
fn new_leaders_extend_a_lease_at_most_once_per_renewal() {
    let mut store = renewed_in_memory();
    assert_eq!(from_memory(&store, 2, 950, Command::RenewLeases), None);
    let takeover = proposal(&store, 2, 1500).expect("a takeover");
    in_term(&mut store, 2, 1500, takeover.clone());
    assert_eq!((store.next_wake(), proposal(&store, 3, 2000)), (Some(4500), None));
    in_term(&mut store, 3, 2000, takeover.clone());
    assert_eq!(store.next_wake(), Some(4500));

    assert_eq!(from_memory(&store, 3, 4000, Command::RenewLeases), None);
    in_term(&mut store, 3, 4000, Command::RenewLeases(vec![7]));
    assert_eq!(from_memory(&store, 3, 4900, Command::RenewLeases), Some(1000));
    in_term(&mut store, 4, 5000, takeover);
    assert_eq!(store.next_wake(), Some(8000));
    wake(&mut store, 8000);
    assert_eq!(from_memory(&store, 4, 8000, Command::RenewLeases), Some(0));
}

#[test]
fn a_leader_that_reloads_its_store_assumes_that_it_has_forgotten_renewals() {
    let mut store = Store::default();
    store.restore(&mut &*support::saved(&renewed_in_memory())).expect("a snapshot");
    wake(&mut store, 1200);
    assert_eq!((proposal(&store, 1, 1200), proposal(&store, 1, 2199)), (None, None));
    assert_eq!(proposal(&store, 1, 2200), Some(Command::ExpireLeases(vec![7])));
}

#[test]
fn an_update_keeps_the_value_or_lease_that_it_omits() {
    let mut store = Store::default();
    at(&mut store, 0, Command::GrantLease { id: 7, ttl_ms: 1000 });
    let again = at(&mut store, 0, Command::GrantLease { id: 7, ttl_ms: 1000 });
    assert_eq!(again, StoreAnswer::Rejected(StoreRejection::LeaseExists));
    let missing = at(&mut store, 0, ops(vec![update("a", None, Some(7))]));
    assert_eq!(missing, StoreAnswer::Rejected(StoreRejection::KeyNotFound));
    at(&mut store, 0, ops(vec![update("a", Some("1"), Some(7))]));
    at(&mut store, 0, ops(vec![update("a", Some("2"), None)]));
    assert_eq!(contents(&store), [row("a", "2", 7)]);
    at(&mut store, 0, ops(vec![update("a", None, Some(0))]));
    assert_eq!(contents(&store), [row("a", "2", 0)]);
    at(&mut store, 0, Command::RevokeLease(7));
    assert_eq!(contents(&store), [row("a", "2", 0)]);
}

#[test]
fn events_of_a_full_transaction_are_in_the_order_of_its_operations() {
    let mut store = Store::default();
    at(
        &mut store,
        0,
        ops(vec![update("b", Some("1"), Some(0)), TxnOp::Put("a".into(), "2".into())]),
    );
    let (changes, through) = changes_of(&store, &Keys::prefix(""), 1).expect("changes");
    let keys: Vec<&[u8]> = changes.iter().map(|change| change.record.key()).collect();
    assert_eq!((keys, through), (vec![&b"b"[..], b"a"], 2));
    at(&mut store, 0, Command::from(Txn::put("a", "3")));
    let (changes, _) = changes_of(&store, &Keys::One("a".into()), 2).expect("changes");
    let before = changes[0].before.as_ref().map(|record| record.value().to_vec());
    assert_eq!(before, Some(b"2".to_vec()));
}

/// All conditions, including nested ones, are evaluated before any operation runs. A read at an
/// older revision does not see the transaction's changes.
#[test]
fn reads_in_a_nested_transaction_see_earlier_changes_but_its_conditions_do_not() {
    let mut store = Store::default();
    at(&mut store, 0, Command::from(Txn::put("a", "old")));
    let get = |revision| {
        TxnOp::Get(Range { revision, only: Only::All, ..Range::of(Keys::One("a".into())) })
    };
    let inner = Txn {
        compares: vec![Compare {
            key: "a".into(),
            test: Test::Value(CompareOp::Equal, "old".into()),
        }],
        success: vec![get(0), get(2)],
        failure: Vec::new(),
    };
    let outer = vec![TxnOp::Put("a".into(), "new".into()), TxnOp::Txn(Box::new(inner))];
    let StoreAnswer::Txn { done, .. } = at(&mut store, 0, ops(outer)) else { panic!("refused") };
    let [Done::Put, Done::Txn { succeeded: true, done }] = &*done else { panic!("{done:?}") };
    let value = |done: &Done| match done {
        Done::Got(found) => found.records[0].value().to_vec(),
        _ => panic!("{done:?}"),
    };
    assert_eq!(done.iter().map(value).collect::<Vec<_>>(), [b"new".to_vec(), b"old".to_vec()]);
}

#[test]
fn compaction_removes_older_revisions() {
    let mut store = Store::default();
    for value in ["1", "2", "3", "4"] {
        at(&mut store, 0, Command::from(Txn::put("a", value)));
    }
    assert_eq!(at(&mut store, 0, Command::DiscardHistory(4)), StoreAnswer::Changed { revision: 5 });
    let compacted = StoreRejection::Compacted { oldest: 4 };
    assert_eq!(at(&mut store, 0, Command::DiscardHistory(4)), StoreAnswer::Rejected(compacted));
    let future = StoreRejection::Future { revision: 5 };
    assert_eq!(at(&mut store, 0, Command::DiscardHistory(6)), StoreAnswer::Rejected(future));
    let read =
        |revision| store.ask(&Query::Range(Range { revision, ..Range::of(Keys::One("a".into())) }));
    assert_eq!(
        [read(3), read(4)],
        [StoreAnswer::Rejected(compacted), StoreAnswer::Rejected(compacted)]
    );
    assert!(
        matches!(read(5), StoreAnswer::Range { found, .. } if found.records[0].value() == b"4")
    );
}

#[test]
fn inner_transactions_have_a_common_limit() {
    let nested = |inner: usize| {
        let puts = |outer| {
            (0..127).map(|key| TxnOp::Put(format!("{outer} {key}").into(), Bytes::new())).collect()
        };
        let txn = |outer| TxnOp::Txn(Box::new(Txn { success: puts(outer), ..Txn::default() }));
        at(&mut Store::default(), 0, ops((0..inner).map(txn).collect()))
    };
    assert!(matches!(nested(LARGE_OPS_MAX / 128), StoreAnswer::Txn { succeeded: true, .. }));
    assert_eq!(nested(LARGE_OPS_MAX / 128 + 1), StoreAnswer::Rejected(StoreRejection::TooManyOps));
}

#[test]
fn leases_count_toward_the_quota() {
    let mut store = Store::default();
    store.set_limits(Limits { map_bytes_max: 1000, ..Limits::default() });
    let grant = |id| Command::GrantLease { id, ttl_ms: 1000 };
    let admits = |store: &Store, command: Command| store.admits(&command.encode(), 0).is_ok();
    for id in 1..=11 {
        assert!(admits(&store, grant(id)), "{id}");
        at(&mut store, 0, grant(id));
    }
    assert!(!admits(&store, grant(12)));
    assert!(
        admits(&store, Command::RenewLeases(vec![1])) && admits(&store, Command::RevokeLease(1))
    );
    at(&mut store, 0, Command::RevokeLease(1));
    assert!(admits(&store, grant(12)));
}

#[test]
fn the_lease_commands_of_version_0_5_0_are_applied_but_not_admitted() {
    let mut store = Store::default();
    let grant = Command::GrantFixedLease { id: 7, ttl_ms: 1000 };
    let renewal = Command::RenewFixedLeases(vec![7, 8]);
    for command in [&grant, &renewal] {
        assert!(store.admits(&command.encode(), 0).is_err());
    }
    assert_eq!(at(&mut store, 100, grant), StoreAnswer::Changed { revision: 1 });
    assert_eq!(store.next_wake(), Some(1100));
    at(&mut store, 200, ops(vec![update("a", Some("1"), Some(7))]));
    let renewed = StoreAnswer::Renewed { revision: 2, ttls_ms: vec![1000, 0] };
    assert_eq!(at(&mut store, 900, renewal), renewed);
    wake(&mut store, 1899);
    assert_eq!(contents(&store), [row("a", "1", 7)]);
    wake(&mut store, 1900);
    assert_eq!((contents(&store), store.next_wake()), (Vec::new(), None));
}
