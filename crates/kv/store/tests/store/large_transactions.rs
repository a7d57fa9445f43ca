//! Tests transactions that exceed etcd's default limits.

use bytes::Bytes;
use raftwright_replica::{Admission, Entry, LogId, StateMachine};
use raftwright_store::{
    ANSWER_BYTES_MAX, CHANGE_BYTES_MAX, COMMAND_OPS_MAX, Command, Keys, LARGE_OPS_MAX,
    NESTED_OPS_MAX, RECORD_BYTES, Range, Store, StoreAnswer, Txn, TxnOp, outline,
};

fn apply(store: &mut Store, command: Bytes) -> Bytes {
    store.apply(Entry::new(LogId::new(1, 1), command)).expect("known")
}

fn encode(success: Vec<TxnOp>) -> Bytes {
    Command::Txn(Txn { success, ..Txn::default() }).encode()
}

fn puts(prefix: usize, count: usize) -> Vec<TxnOp> {
    (0..count).map(|key| TxnOp::Put(format!("{prefix} {key}").into(), Bytes::new())).collect()
}

fn nested(count: usize) -> Vec<TxnOp> {
    let inner = |prefix| Txn { success: puts(prefix, 127), ..Txn::default() };
    (0..count).map(|prefix| TxnOp::Txn(inner(prefix).into())).collect()
}

#[test]
fn a_large_transaction_is_admitted_and_applied() {
    for (usual, large) in [
        (puts(0, COMMAND_OPS_MAX), puts(0, COMMAND_OPS_MAX + 1)),
        (nested(NESTED_OPS_MAX / 128), nested(NESTED_OPS_MAX / 128 + 1)),
    ] {
        let (usual, large, mut store) = (encode(usual), encode(large), Store::default());
        assert!(store.admits(&large, 0).is_ok());
        assert_eq!(outline(&large), outline(&usual));
        let answer = StoreAnswer::decode(&apply(&mut store, large));
        assert!(matches!(answer, Ok(StoreAnswer::Txn { revision: 2, succeeded: true, .. })));
    }
}

#[test]
fn the_answer_to_a_large_transaction_fits_into_a_frame() {
    for bytes in [CHANGE_BYTES_MAX - RECORD_BYTES - 1, 1 << 20] {
        let mut store = Store::default();
        apply(&mut store, Command::Txn(Txn::put("k", vec![0; bytes])).encode());
        let reads = vec![TxnOp::Get(Range::of(Keys::One("k".into()))); LARGE_OPS_MAX];
        let answer = apply(&mut store, encode(reads));
        assert!(answer.len() as u64 <= ANSWER_BYTES_MAX, "{}", answer.len());
        assert!(matches!(StoreAnswer::decode(&answer), Ok(StoreAnswer::Txn { revision: 2, .. })));
    }
}

#[test]
fn many_deletes_before_many_puts_are_applied() {
    let delete = |key| TxnOp::Delete(Keys::prefix(format!("other {key}")));
    let ops = (0..LARGE_OPS_MAX / 2).map(delete).chain(puts(0, LARGE_OPS_MAX / 2));
    let answer = StoreAnswer::decode(&apply(&mut Store::default(), encode(ops.collect())));
    assert!(matches!(answer, Ok(StoreAnswer::Txn { revision: 2, .. })));
}
