//! Tests that a compaction keeps and frees what etcd's does, at and around the compacted revision.

use raftwright_replica::StateMachine;
use raftwright_store::watcher::compacted_revision;
use raftwright_store::{
    Command, Keys, Limits, MapImport, Query, Range, RecordMeta, Retention, Store, StoreAnswer, Txn,
    TxnOp,
};

use crate::support::changes::changes_of;
use crate::support::member::{Member, TINY};
use crate::support::{saved, try_apply};

const SECRET: &[u8] = b"<secret>";

/// Writes `a`, `b` and `c` at revisions 2 to 4. Revision 5 replaces `a`, deletes `b`, and deletes `c` and
/// puts it again. Then compacts at revision 5, and frees all that it can.
fn compacted_member() -> Member {
    let mut member = Member::new(1, TINY);
    member.use_files();
    for key in ["a", "b", "c"] {
        member.apply(&Command::from(Txn::put(key, SECRET.repeat(1000))).encode());
    }
    let put = |key: &'static str| TxnOp::Put(key.into(), "new".into());
    let success = vec![put("a"), TxnOp::Delete(Keys::From("b".into())), put("c")];
    member.apply(&Command::Txn(Txn { success, ..Txn::default() }).encode());
    member.apply(&Command::Compact(5).encode());
    member.store.defragment();
    member.settle();
    assert!(!member.store.is_defragmenting());
    member
}

/// Returns the key and the version of each event of `keys` from revision 5 on.
fn events(store: &Store, keys: &Keys) -> Vec<(String, u64)> {
    let (changes, _) = changes_of(store, keys, 4).expect("revision 5 can be watched");
    assert!(changes.iter().all(|change| change.before.is_none()), "a compacted previous record");
    changes
        .iter()
        .map(|it| (it.record.key().escape_ascii().to_string(), it.record.version()))
        .collect()
}

#[test]
fn a_compaction_frees_what_its_revision_replaced_and_keeps_its_events() {
    let mut member = compacted_member();
    let snapshot = saved(&member.store);
    assert!(member.file_bytes() < 4000, "{} bytes in files", member.file_bytes());
    assert!(!snapshot.windows(SECRET.len()).any(|part| part == SECRET));

    let mut restored = Store::default();
    restored.restore(&mut &snapshot[..]).expect("a valid snapshot");
    member.restart().expect("no error");
    for store in [&member.store, &restored] {
        let all = [("a", 2), ("b", 0), ("c", 0), ("c", 1)]
            .map(|(key, version)| (key.to_owned(), version));
        assert_eq!(events(store, &Keys::prefix("")), all);
        assert_eq!(events(store, &Keys::One("b".into())), all[1..2]);
        assert_eq!(events(store, &Keys::One("c".into())), all[2..]);
        assert_eq!((compacted_revision(store), store.key_count()), (5, 2));
        assert!(changes_of(store, &Keys::ALL, 3).is_err());
        let read = |revision| store.ask(&Query::Range(Range { revision, ..Range::of(Keys::ALL) }));
        assert!(matches!(
            (read(4), read(5)),
            (StoreAnswer::Rejected(_), StoreAnswer::Range { .. })
        ));
        assert_eq!(store.changes_view(4).expect("a view").oldest(), 5, "revision 4 is incomplete");
    }
}

#[test]
fn the_next_compaction_frees_the_tombstones() {
    let mut member = Member::new(1, TINY);
    member.use_files();
    member.apply(&Command::from(Txn::put(SECRET.repeat(1000), "")).encode());
    let delete = Txn { success: vec![TxnOp::Delete(Keys::prefix(""))], ..Txn::default() };
    for (txn, is_freed) in [(delete, false), (Txn::put("a", ""), true)] {
        member.apply(&Command::Txn(txn).encode());
        member.apply(&Command::Compact(member.store.revision()).encode());
        member.store.defragment();
        member.settle();
        assert_eq!(member.file_bytes() < 4000, is_freed, "{} bytes", member.file_bytes());
    }
}

#[test]
fn an_import_keeps_the_events_of_the_compacted_revision() {
    let mut import = MapImport::new(5, true, u64::MAX).expect("a valid revision");
    let replaced = RecordMeta { mod_revision: 5, version: 2, ..RecordMeta::created_at(2) };
    import.add_change(b"a", b"new", replaced).expect("a valid change");
    import.add_change(b"b", b"", RecordMeta::deleted_at(5)).expect("a valid change");
    let store = import.finish().expect("no error");
    assert_eq!((store.revision(), compacted_revision(&store)), (5, 5));
    assert_eq!(events(&store, &Keys::ALL), [("a".to_owned(), 2), ("b".to_owned(), 0)]);
}

#[test]
fn the_leader_leaves_the_newest_revision_to_the_runbook_of_a_full_store() {
    let limits = Limits { history: Retention::MANUAL, map_bytes_max: 10_000, ..Limits::default() };
    let mut store = Store::new(limits);
    let delete = Txn { success: vec![TxnOp::Delete(Keys::prefix(""))], ..Txn::default() };
    for txn in [Txn::put("a", vec![0; 5000]), Txn::put("b", vec![0; 4500]), delete] {
        crate::support::run(&mut store, txn);
    }
    let response = try_apply(&mut store, &Command::Compact(4).encode()).expect("no error");
    assert_eq!(StoreAnswer::decode(&response), Ok(StoreAnswer::Changed { revision: 4 }));
}
