//! Tests of the commands of a revert.

use raftwright_replica::StateMachine;
use raftwright_store::{
    Command, Done, Keys, PastAnswer, PastQuery, Query, Revert, Store, StoreAnswer, StoreRejection,
    Txn, TxnOp,
};

use crate::support::{apply, run, saved};

fn put_back(
    store: &mut Store,
    unchanged_since: u64,
    keys: &[&'static str],
) -> Result<Vec<bool>, StoreRejection> {
    let success = keys.iter().map(|key| TxnOp::Put((*key).into(), "old".into())).collect();
    let command = Command::PutBack { unchanged_since, txn: Txn { success, ..Txn::default() } };
    match StoreAnswer::decode(&apply(store, &command.encode()))? {
        StoreAnswer::Txn { done, .. } => {
            Ok(done.iter().map(|it| matches!(it, Done::Txn { succeeded: true, .. })).collect())
        }
        StoreAnswer::Rejected(rejection) => Err(rejection),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_key_that_has_changed_is_left_alone_even_if_it_is_gone_again() {
    let mut store = Store::default();
    run(&mut store, Txn::put("same", "1"));
    run(&mut store, Txn::put("changed", "1"));
    run(&mut store, Txn::put("job", "1"));
    run(&mut store, Txn::delete(Keys::One("job".into())));
    let taken = put_back(&mut store, 2, &["same", "changed", "job", "missing"]);
    assert_eq!(taken, Ok(vec![true, false, false, true]));

    apply(&mut store, &Command::Compact(6).encode());
    assert_eq!(put_back(&mut store, 4, &["job"]), Err(StoreRejection::Compacted { oldest: 5 }));
    assert_eq!(put_back(&mut store, 7, &["job"]), Err(StoreRejection::Future { revision: 6 }));
    assert_eq!(put_back(&mut store, 5, &["job", "job"]), Err(StoreRejection::DuplicateKey));
    assert_eq!(put_back(&mut store, 5, &["job"]), Ok(vec![true]));
}

#[test]
fn the_newest_reverts_are_remembered_in_snapshots() {
    let mut store = Store::default();
    let revert = |id| Revert {
        id,
        selection: 1,
        to_revision: 2,
        through: 3,
        planned_at: 4,
        is_finished: false,
    };
    let moved = Revert { planned_at: 5, is_finished: true, ..revert(2000) };
    let anew = Revert { to_revision: 5, ..revert(2000) };
    for noted in (1..=2000).map(revert).chain([moved, anew]) {
        let command = Command::NoteRevert(noted).encode();
        assert_eq!(Store::needed_version(&command), 2);
        apply(&mut store, &command);
    }
    let mut restored = Store::default();
    restored.restore(&mut &saved(&store)[..]).unwrap();
    let query = Query::Past { query: PastQuery::Reverts, with_compacted: false };
    let StoreAnswer::Past(_, PastAnswer::Reverts(all)) = restored.ask(&query) else { panic!() };
    assert_eq!((all.len(), all[0]), (1024, revert(978)));
    assert_eq!(all[1022..], [Revert { planned_at: 4, ..moved }, anew]);
}
