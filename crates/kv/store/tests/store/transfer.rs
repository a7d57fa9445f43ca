//! Tests exporting and importing the key-value store as a list of records, which is how data is
//! migrated to and from etcd.

use std::io;

use raftwright_core::Random;
use raftwright_replica::StateMachine;
use raftwright_store::watcher::compacted_revision;
use raftwright_store::{Command, Keys, MapImport, RecordMeta, Store, Txn};

use crate::support::{apply, run, saved};

/// Imports changes of the key `k`. Each change is `[mod_revision, create_revision, version]`.
fn import(compacted: u64, changes: &[[u64; 3]]) -> io::Result<Store> {
    let mut map = MapImport::new(compacted, true, u64::MAX)?;
    for &[mod_revision, create_revision, version] in changes {
        let meta = RecordMeta { create_revision, mod_revision, version, lease: 0 };
        map.add_change(b"k", b"", meta)?;
    }
    let store = map.finish()?;
    Store::default().restore(&mut &*saved(&store)).expect("a valid state");
    Ok(store)
}

fn copy(store: &Store, keeps_history: bool) -> Store {
    let mut map = MapImport::new(compacted_revision(store), keeps_history, u64::MAX).unwrap();
    for record in store.map_view().all_records().map(Result::unwrap) {
        let meta = RecordMeta { lease: 0, ..record.meta() };
        map.add_change(record.key(), record.value(), meta).unwrap();
    }
    map.finish().unwrap()
}

#[test]
fn importing_all_records_of_a_store_reproduces_it() {
    for seed in 0..100 {
        let (mut store, mut random) = (Store::default(), Random::new(seed));
        for step in 0..random.below(100) {
            let key = format!("{:02}", random.below(30));
            match random.below(12) {
                0 => _ = apply(&mut store, &Command::Compact(1 + random.below(step + 2)).encode()),
                1 => _ = run(&mut store, Txn::delete(Keys::prefix(key[..1].to_owned()))),
                2 | 3 => _ = run(&mut store, Txn::delete(Keys::One(key.into()))),
                _ => _ = run(&mut store, Txn::put(key, step.to_string())),
            }
        }
        let (whole, newest) = (copy(&store, true), copy(&store, false));
        assert!(saved(&whole) == saved(&store), "seed {seed}");
        let compact = Command::DiscardHistory(store.revision()).encode();
        apply(&mut store, &compact);
        assert!(saved(&newest) == saved(&store), "seed {seed}");
    }
}

#[test]
fn imported_changes_after_the_compacted_revision_must_be_consecutive() {
    let revisions = |compacted, changes: &[[u64; 3]]| {
        import(compacted, changes).ok().map(|store| (store.oldest_revision(), store.revision()))
    };
    assert_eq!(revisions(0, &[]), Some((1, 1)));
    assert_eq!(revisions(9, &[[5, 2, 3]]), Some((8, 9)));
    assert_eq!(revisions(9, &[[5, 2, 3], [10, 2, 4]]), Some((8, 10)));
    assert_eq!(revisions(9, &[[9, 0, 0], [10, 10, 1]]), Some((8, 10)), "a first deletion");
    assert_eq!(revisions(0, &[[2, 2, 1], [3, 2, 2], [3, 0, 0], [4, 4, 1]]), Some((3, 4)), "twice");
    assert_eq!(revisions(0, &[[2, 2, 1], [3, 0, 0], [3, 3, 1], [4, 3, 2]]), Some((1, 4)), "again");
    for wrong in [[11, 2, 4], [10, 2, 5], [10, 10, 1], [9, 2, 9], [u64::MAX, 2, 4]] {
        assert_eq!(revisions(9, &[[5, 2, 3], wrong]), None, "{wrong:?}");
    }
    assert_eq!(revisions(9, &[[10, 0, 0]]), None, "a deletion of nothing");
    assert_eq!(revisions(u64::MAX, &[]), None);
}

#[test]
fn a_rewind_brings_back_keys_unless_their_lease_has_ended() {
    let mut import = MapImport::new(1, true, u64::MAX).expect("a map");
    import.add_lease(7, 5000, 5000).expect("a lease");
    let changes = [
        ("held", [2, 2, 1, 7]),
        ("lost", [3, 3, 1, 8]),
        ("lost", [0, 4, 0, 0]),
        ("held", [0, 5, 0, 0]),
        ("late", [6, 6, 1, 7]),
    ];
    for (key, [create_revision, mod_revision, version, lease]) in changes {
        let meta = RecordMeta { create_revision, mod_revision, version, lease };
        import.add_change(key.as_bytes(), b"", meta).expect("a change");
    }
    let mut store = import.finish().expect("a store");
    assert!(store.rewind(7).is_err());
    assert_eq!(store.rewind(3), Ok(1));
    let view = store.map_view();
    let records = Vec::from_iter(view.records().map(Result::unwrap));
    let keys = Vec::from_iter(records.iter().map(|record| (record.key(), record.mod_revision())));
    assert_eq!((keys, store.revision()), (vec![(&b"held"[..], 2)], 6));
    assert_eq!(store.leases().get(7).map(|lease| lease.keys.clone()), Some(["held".into()].into()));
    assert!(store.rewind(3).is_err(), "the history is gone");
}
