//! Tests the fence, which makes a store read-only.

use raftwright_replica::{Admission, StateMachine, StoreHooks, Term};
use raftwright_store::{Command, Keys, Store, StoreAnswer, StoreRejection, Txn, message};

use crate::support::{apply, saved};

fn run(store: &mut Store, command: &Command) -> StoreAnswer {
    StoreAnswer::decode(&apply(store, &command.encode())).expect("an answer")
}

const fn fence(id: u64, is_on: bool) -> Command {
    Command::SetFence { id, is_on }
}

#[test]
fn a_fenced_store_rejects_all_changes() {
    let store = &mut Store::default();
    let grant = |id| Command::GrantLease { id, ttl_ms: 10 };
    for command in [grant(5), fence(1, true), fence(2, true), fence(1, false)] {
        run(store, &command);
    }
    let (put, delete) = (Txn::put("a", "").into(), Txn::delete(Keys::prefix("")).into());
    for command in [put, delete, grant(6), Command::RevokeLease(5), Command::DiscardHistory(2)] {
        assert_eq!(run(store, &command), StoreAnswer::Rejected(StoreRejection::Fenced));
    }
    assert_eq!((store.next_wake(), store.leader_proposal(Term(9), 99)), (None, None));
    assert!(store.admits(&message(b"beer"), 0).is_err());
    let renewed = run(store, &Command::RenewLeases(vec![5]));
    assert_eq!(renewed, StoreAnswer::Renewed { revision: 1, ttls_ms: vec![10] });
    run(store, &fence(2, false));
    assert!(store.next_wake().is_some() && store.leader_proposal(Term(9), 99).is_some());
}

#[test]
fn a_fence_survives_a_snapshot_but_not_a_revision_bump() {
    let (mut old, mut new) = (Store::default(), Store::default());
    run(&mut old, &fence(1, true));
    new.restore(&mut &*saved(&old)).expect("restored");
    assert_eq!(new.fences().count(), 1);
    new.bump_counters(1);
    assert_eq!(new.fences().count(), 0);
}
