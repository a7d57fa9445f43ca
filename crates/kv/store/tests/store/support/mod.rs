//! Helpers for the store's tests, including random commands and a simple reference model of the
//! key-value store.
#![allow(dead_code, unreachable_pub, missing_docs)]

pub mod chance;
pub mod changes;
pub mod member;
pub mod reference_model;

use std::io;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_replica::{Entry, Snapshot, StateMachine, StoreHooks};
use raftwright_store::{Command, Found, Limits, Record, Retention, Store, StoreAnswer, Txn};

/// The fields of a record: key, value, `create_revision`, `mod_revision`, version.
pub type Row = (Bytes, Bytes, u64, u64, u64);

pub fn row(record: &Record) -> Row {
    assert_eq!(record.lease(), 0);
    let of = Bytes::copy_from_slice;
    let (created, modified) = (record.create_revision(), record.mod_revision());
    (of(record.key()), of(record.value()), created, modified, record.version())
}

pub fn rows(found: &Found) -> (Vec<Row>, u64, bool) {
    (found.records.iter().map(row).collect(), found.count, found.more)
}

pub fn try_apply(store: &mut Store, command: &Bytes) -> io::Result<Bytes> {
    let (id, command) = (LogId::new(1, 1), command.clone());
    store.apply(Entry::new(id, command))
}

/// Applies a command, and then the compaction that a leader would propose.
pub fn apply(store: &mut Store, command: &Bytes) -> Bytes {
    let answer = try_apply(store, command).expect("no error");
    if let Some(compaction) = store.leader_proposal(raftwright_replica::Term(1), 0) {
        try_apply(store, &compaction).expect("no error");
        store.reclaim();
    }
    answer
}

/// Returns a store that retains approximately the given number of revisions.
pub fn keeping(revisions: u64) -> Store {
    let history = Retention { revisions, ..Retention::of_age(0) };
    Store::new(Limits { history, ..Limits::default() })
}

/// Encodes and applies a transaction, and decodes the response.
pub fn run(store: &mut Store, txn: Txn) -> StoreAnswer {
    let answer = apply(store, &Command::from(txn).encode());
    StoreAnswer::decode(&answer).expect("an answer")
}

pub fn written(snapshot: &dyn Snapshot) -> Vec<u8> {
    let mut bytes = Vec::new();
    snapshot.write(&mut bytes).expect("a Vec takes everything");
    bytes
}

pub fn saved(store: &Store) -> Vec<u8> {
    written(&*store.snapshot().expect("no error"))
}
