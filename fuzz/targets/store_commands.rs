//! Fuzzes the store's decoders of commands, queries, responses and snapshots.
//!
//! A decoder must not panic or exceed its memory limit. If it accepts an input, encoding the result
//! must give the same bytes.

use std::sync::LazyLock;

use bytes::Bytes;
use raftwright_replica::{Index, Queries, StateMachine};
use raftwright_store::{Command, Query, Store, StoreAnswer, StoreRejection, message};
use raftwright_testkit::memory::{Cap, within};

use crate::store_support::chance::Chance;
use crate::store_support::{apply, keeping, saved, try_apply};
use crate::{Part, Verdict};

pub const PARTS: &[Part] = &[command, query, answer, snapshot];

/// The snapshot of a store after 30 random transactions.
static OLD: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let (mut store, mut chance) = (keeping(6), Chance::new(2, 8));
    apply(&mut store, &message(b"count"));
    for _ in 0..30 {
        let txn = chance.txn(store.revision());
        apply(&mut store, &Command::from(txn).encode());
    }
    saved(&store)
});

/// Returns a store that was restored from `OLD`.
fn old() -> Store {
    let mut store = keeping(6);
    store.restore(&mut &OLD[..]).expect("a snapshot");
    store
}

fn command(input: &[u8]) -> Verdict {
    let bytes = Bytes::copy_from_slice(input);
    let cap = Cap { base: 4096, each: 40 };
    let command = within(cap, input.len(), || Command::decode(&bytes));
    // Applying any input must produce a response, unless the input has a newer format. A
    // rejected input must change nothing.
    let mut store = old();
    let (before, said) = (store.version(Index(0)), store.messages().count());
    let response = try_apply(&mut store, &bytes);
    if let Err(rejection @ StoreRejection::UnknownFormat { .. }) = command {
        assert!(response.is_err());
        assert_eq!((store.version(Index(0)), store.messages().count()), (before, said));
        return Err(rejection.to_string());
    }
    let response = response.expect("a known format");
    let command = match command {
        Ok(command) => command,
        Err(rejection) => {
            assert_eq!(StoreAnswer::decode(&response), Ok(StoreAnswer::Rejected(rejection)));
            assert_eq!((store.version(Index(0)), store.messages().count()), (before, said));
            return Err(rejection.to_string());
        }
    };
    assert_eq!(command.encode(), bytes);
    match &command {
        Command::Message(_) => assert_eq!(store.messages().count(), said + 1),
        _ => drop(StoreAnswer::decode(&response).expect("an answer")),
    }
    Ok(())
}

fn query(input: &[u8]) -> Verdict {
    let bytes = Bytes::copy_from_slice(input);
    let cap = Cap { base: 4096, each: 4 };
    let query = within(cap, input.len(), || Query::decode(&bytes));
    let store = old();
    let answer = StoreAnswer::decode(&store.query(&input.to_vec().into())).expect("an answer");
    assert!(saved(&store) == *OLD, "a query changed the store");
    match query {
        Ok(query) => {
            assert_eq!(query.encode(), bytes);
            assert_eq!(answer, store.ask(&query));
            Ok(())
        }
        Err(rejection) => {
            assert_eq!(answer, StoreAnswer::Rejected(rejection));
            Err(rejection.to_string())
        }
    }
}

fn answer(input: &[u8]) -> Verdict {
    let bytes = Bytes::copy_from_slice(input);
    let cap = Cap { base: 4096, each: 40 };
    let answer = within(cap, input.len(), || StoreAnswer::decode(&bytes));
    let answer = answer.map_err(|rejection| rejection.to_string())?;
    assert_eq!(answer.encode(), bytes);
    Ok(())
}

fn snapshot(input: &[u8]) -> Verdict {
    let mut store = keeping(6);
    // The limit allows for two buffers, the records and the tree.
    let cap = Cap { base: 1 << 18, each: 60 };
    let before = saved(&store);
    let restored = within(cap, input.len(), || store.restore(&mut &input[..]));
    if let Err(error) = restored {
        assert!(saved(&store) == before, "a failed restore changed something");
        return Err(error.to_string());
    }
    assert!(saved(&store) == input, "the restored store has another snapshot");
    // The restored store must be able to serve queries and apply changes.
    let mut chance = Chance::new(9, 8);
    for revision in store.revision().saturating_sub(8)..=store.revision() {
        let range = Query::Range(chance.range(revision));
        drop(store.ask(&range));
        drop(store.ask(&Query::Events { keys: chance.some_keys(), after: revision, skip: 0 }));
    }
    if store.revision() < u64::MAX - 20 {
        for _ in 0..8 {
            apply(&mut store, &Command::from(chance.txn(8)).encode());
        }
        let mut again = keeping(6);
        again.restore(&mut &saved(&store)[..]).expect("a valid snapshot");
    }
    Ok(())
}
