//! Tests the validation of a transaction's keys: its result, and the work that it takes.

use bytes::Bytes;
use raftwright_replica::{Admission, Permissions, StoreHooks};
use raftwright_store::{Command, Keys, NESTING_MAX, Store, StoreRejection, TXN_FORMAT, Txn, TxnOp};

use crate::support::chance::Chance;

fn random_txn(chance: &mut Chance, depth: u64) -> Txn {
    let [success, failure] = [(); 2].map(|()| {
        let count = chance.below(4);
        let op = |_| match chance.below(60) {
            0 => TxnOp::Put(Bytes::new(), Bytes::new()),
            1..12 => TxnOp::Delete(chance.some_keys()),
            12..18 => TxnOp::Update { key: chance.key(), value: None, lease: Some(0) },
            18..42 if depth > 0 => TxnOp::Txn(random_txn(chance, depth - 1).into()),
            _ => TxnOp::Put(chance.key(), Bytes::new()),
        };
        (0..count).map(op).collect()
    });
    Txn { compares: Vec::new(), success, failure }
}

fn changes_of(op: &TxnOp) -> Vec<&TxnOp> {
    let TxnOp::Txn(txn) = op else { return vec![op] };
    txn.success.iter().chain(&txn.failure).flat_map(changes_of).collect()
}

/// The rules, applied to every pair of changes.
fn check_pairs(txn: &Txn, as_in_etcd: bool) -> Result<(), StoreRejection> {
    let conflict = |first: &TxnOp, second: &TxnOp, are_nested: bool| match (first, second) {
        (TxnOp::Delete(Keys::From(_)), TxnOp::Put(..)) => false,
        (TxnOp::Delete(Keys::From(_)), _) | (_, TxnOp::Delete(Keys::From(_))) if as_in_etcd => {
            false
        }
        (_, TxnOp::Delete(_)) if as_in_etcd && are_nested => false,
        (TxnOp::Put(key, _) | TxnOp::Update { key, .. }, TxnOp::Delete(keys))
        | (TxnOp::Delete(keys), TxnOp::Put(key, _) | TxnOp::Update { key, .. }) => {
            keys.contains(key)
        }
        (
            TxnOp::Put(key, _) | TxnOp::Update { key, .. },
            TxnOp::Put(other, _) | TxnOp::Update { key: other, .. },
        ) => key == other,
        _ => false,
    };
    for ops in [&txn.success, &txn.failure] {
        for op in ops {
            match op {
                TxnOp::Put(key, _) if key.is_empty() => return Err(StoreRejection::EmptyKey),
                TxnOp::Txn(nested) => check_pairs(nested, as_in_etcd)?,
                _ => {}
            }
        }
        for (at, second) in ops.iter().enumerate() {
            for first in &ops[..at] {
                let are_nested = matches!((first, second), (TxnOp::Txn(_), TxnOp::Txn(_)));
                let (earlier, later) = (changes_of(first), changes_of(second));
                if earlier.iter().any(|a| later.iter().any(|b| conflict(a, b, are_nested))) {
                    return Err(StoreRejection::DuplicateKey);
                }
            }
        }
    }
    Ok(())
}

#[test]
fn the_result_equals_that_of_comparing_all_pairs() {
    for seed in 0..20_000 {
        let txn = random_txn(&mut Chance::new(seed, 4 << (seed % 5)), seed % 4);
        let expected = match check_pairs(&txn, false) {
            Err(StoreRejection::DuplicateKey) => check_pairs(&txn, true).map(|()| false),
            checked => checked.map(|()| true),
        };
        assert_eq!(txn.check_keys().map(|format| format == TXN_FORMAT), expected, "{txn:?}");
    }
}

/// Returns a transaction with 10,000 puts inside `depth` others, each of which also deletes a key.
fn deeply_nested(depth: usize) -> Txn {
    let puts = (0..10_000).map(|key| TxnOp::Put(format!("{key}").into(), Bytes::new()));
    let mut txn = Txn { success: puts.collect(), ..Txn::default() };
    for _ in 0..depth {
        let success = vec![TxnOp::Txn(txn.into()), TxnOp::Delete(Keys::One("z".into()))];
        txn = Txn { success, ..Txn::default() };
    }
    txn
}

fn allocated_bytes(work: impl FnOnce()) -> u64 {
    allocation_counter::measure(work).bytes_total
}

#[test]
fn nesting_does_not_multiply_the_work() {
    let [flat, nested] = [0, NESTING_MAX].map(|depth| {
        let txn = deeply_nested(depth);
        allocated_bytes(|| assert_eq!(txn.check_keys(), Ok(TXN_FORMAT)))
    });
    assert!(nested < flat + flat / 10, "{nested} bytes, and {flat} without nesting");
}

#[test]
fn the_leader_does_not_validate_a_transaction_before_it_is_applied() {
    let txn = deeply_nested(NESTING_MAX);
    let command = Command::Txn(txn.clone()).encode();
    let validation = allocated_bytes(|| assert!(txn.check_keys().is_ok()));
    let parsing = allocated_bytes(|| assert!(Command::decode(&command).is_ok())) - validation;
    let (store, nothing) = (Store::default(), Permissions::from_iter([]));
    for bytes in [
        allocated_bytes(|| assert!(!Store::inspect(&command, Some(&nothing)).is_permitted)),
        allocated_bytes(|| assert_eq!(store.cost(&command), 0)),
        allocated_bytes(|| assert!(store.admits(&command, 0).is_ok())),
    ] {
        assert!(bytes < parsing + validation / 2, "{bytes} bytes, of which {parsing} for parsing");
    }
}
