//! Tests the limit on the number of keys that a transaction may scan.

use bytes::Bytes;
use raftwright_replica::{Admission, Entry, LogId, NotAdmitted, StateMachine, StoreHooks};
use raftwright_store::{Command, Compare, CompareOp, Keys, Range, Store, Test, Txn, TxnOp};

fn encoded(txn: Txn) -> Bytes {
    Command::from(txn).encode()
}

fn apply(store: &mut Store, txn: Txn) {
    store.apply(Entry::new(LogId::new(1, 1), encoded(txn))).expect("applied");
}

/// Returns a store with 10,000 keys that begin with `data/`.
fn filled() -> Store {
    let mut store = Store::default();
    (0..10_000).for_each(|key| apply(&mut store, Txn::put(format!("data/{key}"), "")));
    store
}

fn compares(count: usize, test: Test) -> Txn {
    let test = Test::Range { end: None, test: Box::new(test) };
    Txn { compares: vec![Compare { key: "data/".into(), test }; count], ..Txn::default() }
}

fn ops(count: usize, op: TxnOp) -> Txn {
    Txn { success: vec![op; count], ..Txn::default() }
}

fn read(prefix: &'static str, revision: u64, limit: u64) -> TxnOp {
    TxnOp::Get(Range { revision, limit, ..Range::of(Keys::prefix(prefix)) })
}

#[test]
fn a_transaction_that_scans_too_many_keys_is_rejected() {
    let mut store = filled();
    let is_rejected =
        |store: &Store, txn| matches!(store.admits(&encoded(txn), 0), Err(NotAdmitted::Invalid(_)));
    let exist = |count| compares(count, Test::Exists(true));
    assert!(!is_rejected(&store, exist(51)) && is_rejected(&store, exist(52)));
    assert!(is_rejected(&store, ops(8, TxnOp::Txn(Box::new(exist(8))))));
    assert!(is_rejected(&store, ops(100, read("data/", 0, 0))));
    assert!(!is_rejected(&store, ops(100, read("data/", 0, 1))));
    assert!(!is_rejected(&store, ops(100, TxnOp::Delete(Keys::prefix("data/")))));

    let equal = |count| compares(count, Test::Value(CompareOp::Equal, vec![0; 100_000].into()));
    assert!(!is_rejected(&store, equal(1)), "one range may have any size");
    assert!(is_rejected(&store, equal(2)));

    let before = store.revision();
    apply(&mut store, Txn::delete(Keys::prefix("data/")));
    assert!(!is_rejected(&store, exist(100)));
    assert!(is_rejected(&store, ops(100, read("data/", before, 1))));
}

#[test]
fn admission_of_many_ranges_waits_for_pending_writes_that_could_enlarge_them() {
    let (store, many) = (Store::default(), encoded(compares(128, Test::Exists(true))));
    assert_eq!(store.admits(&many, 100_000), Ok(()));
    assert!(matches!(store.admits(&many, 4 << 20), Err(NotAdmitted::Undecided(_))));
}

#[test]
fn only_large_scans_cost_more_than_their_bytes() {
    let store = filled();
    for txn in [Txn::put("a", "b"), Txn::cas("a", None, "b"), Txn::delete(Keys::prefix(""))] {
        assert!(!Store::inspect(&encoded(txn), None).may_be_costly);
    }
    assert_eq!(store.cost(&encoded(ops(2, read("lock/", 0, 0)))), 0);
    let costly = encoded(compares(50, Test::Exists(true)));
    assert!(Store::inspect(&costly, None).may_be_costly && store.cost(&costly) > 900);
}

#[test]
fn few_large_records_count_by_their_bytes() {
    let is_rejected =
        |store: &Store, txn| matches!(store.admits(&encoded(txn), 0), Err(NotAdmitted::Invalid(_)));
    let differs = |count| compares(count, Test::Value(CompareOp::NotEqual, "x".into()));
    let exist = |count| compares(count, Test::Exists(true));
    let (mut large_values, mut large_keys) = (Store::default(), Store::default());
    for key in 0..10 {
        apply(&mut large_values, Txn::put(format!("data/{key}"), vec![0; 1 << 20]));
        apply(&mut large_keys, Txn::put(format!("data/{key}{}", "k".repeat(1 << 20)), ""));
    }
    assert!(!is_rejected(&large_values, differs(20)) && is_rejected(&large_values, differs(30)));
    assert!(!is_rejected(&large_values, exist(30)) && is_rejected(&large_keys, exist(30)));
    assert!(is_rejected(&large_keys, ops(6, TxnOp::Txn(Box::new(exist(5))))));

    let keeps_value = TxnOp::Update { key: "data/0".into(), value: None, lease: None };
    assert!(large_values.cost(&encoded(ops(1, keeps_value))) > 0);
}
