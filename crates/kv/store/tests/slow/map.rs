//! Tests the key-value store by comparing random commands with a simple reference model, and
//! against the rules for revisions in etcd's documentation.

use bytes::Bytes;
use raftwright_replica::{Admission, Index, Queries, StateMachine};
use raftwright_store::{
    COMMAND_OPS_MAX, Command, Compare, CompareOp, Done, KEY_BYTES_MAX, Keys, LARGE_OPS_MAX,
    OPS_MAX, Only, Query, Range, Record, Store, StoreAnswer, StoreRejection, Test, Txn, TxnOp,
    Watch,
};

use crate::support::chance::Chance;
use crate::support::reference_model::{Outcome, ReferenceModel};
use crate::support::{Row, apply, keeping, row, rows, run};

fn seeds(count: u64) -> std::ops::Range<u64> {
    let alone = std::env::var("RAFT_STORE_SEED").ok();
    let alone = alone.map(|seed| seed.parse::<u64>().expect("RAFT_STORE_SEED is a number"));
    alone.map_or(0..raftwright_testkit::sample(count), |seed| seed..seed + 1)
}

fn again(seed: u64, test: &str) -> String {
    format!("RAFT_STORE_SEED={seed} cargo test -p raftwright-store --test slow map::{test}")
}

fn outcome(answer: StoreAnswer) -> Outcome {
    let StoreAnswer::Txn { revision, succeeded, done } = answer else { panic!("{answer:?}") };
    (revision, succeeded, done.iter().flat_map(results).collect())
}

/// Returns the results of an operation. A nested transaction can have several.
fn results(done: &Done) -> Vec<(u64, Vec<Row>)> {
    vec![match done {
        Done::Put => (0, Vec::new()),
        Done::Deleted(count) => (*count, Vec::new()),
        Done::Got(found) => (found.count, rows(found).0),
        Done::Txn { done, .. } => return done.iter().flat_map(results).collect(),
    }]
}

/// Reads all pages of a range. Returns their rows, the first page's count and the last one's `more`.
fn all_rows(store: &Store, range: &Range) -> Result<(Vec<Row>, u64, bool), StoreRejection> {
    let (revision, found) = match store.ask(&Query::Range(range.clone())) {
        StoreAnswer::Range { revision, found } => (revision, found),
        StoreAnswer::Rejected(rejection) => return Err(rejection),
        other => panic!("{other:?}"),
    };
    let (page, count, more) = rows(&found);
    let Some(rest) = range.rest(revision, &found) else { return Ok((page, count, more)) };
    let (later, _, more) = all_rows(store, &rest)?;
    Ok(([page, later].concat(), count, more))
}

/// Reads all pages of the events after a revision.
fn all_events(
    store: &Store,
    keys: &Keys,
    mut after: u64,
    how: &str,
) -> Result<Vec<Row>, StoreRejection> {
    let last = after.max(store.revision());
    let mut rows = Vec::new();
    loop {
        match store.ask(&Query::Events { keys: keys.clone(), after, skip: 0 }) {
            StoreAnswer::Events { events, through, .. } => {
                assert!(through == last || (after + 1..last).contains(&through), "{how}");
                assert!(events.is_sorted_by_key(Record::mod_revision), "{how}");
                assert!(events.iter().all(|event| event.mod_revision() <= through), "{how}");
                rows.extend(events.iter().map(row));
                after = through;
            }
            StoreAnswer::Rejected(rejection) => return Err(rejection),
            other => panic!("{other:?}"),
        }
        if after == last {
            // The events of one revision are in operation order, so sort them by key for the
            // comparison.
            rows.sort_by_key(|row| (row.3, row.0.clone()));
            return Ok(rows);
        }
    }
}

fn compare_reads(store: &Store, reference_model: &ReferenceModel, chance: &mut Chance, how: &str) {
    assert_eq!(store.revision(), reference_model.revision, "{how}");
    assert_eq!(store.usage()[2].bytes, reference_model.kept_bytes(), "the history\n{how}");
    for revision in (reference_model.oldest - 1..=reference_model.revision + 1).chain([0]) {
        let range = chance.range(revision);
        let expected = reference_model.range(&range);
        assert_eq!(all_rows(store, &range), expected, "{range:?}\n{how}");
        let keys = chance.some_keys();
        let expected = reference_model.events(&keys, revision);
        let events = all_events(store, &keys, revision, how);
        assert_eq!(events, expected, "{keys:?} after {revision}\n{how}");
    }
}

fn agree_with_the_reference_model(
    seed: u64,
    keys: u64,
    kept: u64,
    steps: u64,
    every: u64,
    how: &str,
) {
    let mut chance = Chance::new(seed, keys);
    let mut store = keeping(kept);
    let mut reference_model = ReferenceModel::new(kept);
    for step in 0..steps {
        let txn = chance.txn(reference_model.revision);
        let expected = reference_model.apply(&txn);
        assert_eq!(outcome(run(&mut store, txn.clone())), expected, "{txn}\n{how}");
        if step % every == 0 || step + 1 == steps {
            compare_reads(&store, &reference_model, &mut chance, how);
        }
    }
}

#[test]
fn a_small_store_matches_the_reference_model() {
    for seed in seeds(60) {
        let kept = [1, 5, 30][seed as usize % 3];
        let how = again(seed, "a_small_store_matches_the_reference_model");
        agree_with_the_reference_model(seed, 20, kept, 150, 5, &how);
    }
}

#[test]
fn complex_transactions_match_the_reference_model() {
    for seed in seeds(60) {
        let kept = [3, 30, 200][seed as usize % 3];
        let how = again(seed, "complex_transactions_match_the_reference_model");
        let mut chance = Chance::new(seed, 20);
        let (mut store, mut reference_model) = (keeping(kept), ReferenceModel::new(kept));
        for step in 0..150 {
            let txn = chance.full_txn(reference_model.oldest_readable(), reference_model.revision);
            let expected = reference_model.apply(&txn);
            let answer = apply(&mut store, &Command::Txn(txn.clone()).encode());
            let answer = StoreAnswer::decode(&answer).expect("an answer");
            assert_eq!(outcome(answer), expected, "{txn}\n{how}");
            if step % 5 == 0 {
                compare_reads(&store, &reference_model, &mut chance, &how);
            }
        }
        let mut restored = keeping(kept);
        let saved = crate::support::saved(&store);
        restored.restore(&mut &*saved).expect("a snapshot");
        assert!(crate::support::saved(&restored) == saved, "{how}");
        compare_reads(&restored, &reference_model, &mut chance, &how);
    }
}

/// The history is stored in chunks, which it shares with snapshots. Each chunk is limited both in
/// its number of changes and in bytes.
#[test]
fn a_history_of_several_chunks_matches_the_reference_model() {
    for seed in seeds(3) {
        let kept = [600, 700, 40][seed as usize % 3];
        let how = again(seed, "a_history_of_several_chunks_matches_the_reference_model");
        let mut chance = Chance::new(seed, 40);
        let mut store = keeping(kept);
        let mut reference_model = ReferenceModel::new(kept);
        let mut held = None;
        for step in 0..1500 {
            let txn = if chance.below(20) == 0 {
                Txn::put(chance.key(), vec![b'v'; 40_000])
            } else {
                chance.txn(reference_model.revision)
            };
            let expected = reference_model.apply(&txn);
            assert_eq!(outcome(run(&mut store, txn)), expected, "{how}");
            if step % 300 == 299 {
                compare_reads(&store, &reference_model, &mut chance, &how);
                held = Some(store.snapshot().expect("no error"));
            }
        }
        drop(held);
    }
}

#[test]
fn a_tree_of_several_levels_grows_and_shrinks_correctly() {
    std::thread::scope(|scope| {
        for seed in seeds(2) {
            scope.spawn(move || grow_and_shrink_a_tree(seed));
        }
    });
}

fn grow_and_shrink_a_tree(seed: u64) {
    let kept = 8;
    let how = again(seed, "a_tree_of_several_levels_grows_and_shrinks_correctly");
    let mut chance = Chance::new(seed, 12_000);
    let mut store = keeping(kept);
    let mut reference_model = ReferenceModel::new(kept);
    // The tree grows at both ends and in the middle, and then shrinks until it is empty.
    for step in 0..260 {
        let ops = |chance: &mut Chance| match step {
            0..180 => TxnOp::Put(chance.key(), chance.value()),
            180..255 => TxnOp::Delete(Keys::One(chance.key())),
            _ => {
                TxnOp::Delete(Keys::prefix([&b"k"[..], &[[0, b'a', b'b', 255][step % 4]]].concat()))
            }
        };
        let count = if step < 255 { OPS_MAX } else { 1 };
        let mut success: Vec<TxnOp> = (0..count).map(|_| ops(&mut chance)).collect();
        success.sort_by_key(TxnOp::to_string);
        success.dedup_by(|one, other| match (one, other) {
            (TxnOp::Put(one, _), TxnOp::Put(other, _)) => one == other,
            _ => false,
        });
        let txn = Txn { success, ..Txn::default() };
        let expected = reference_model.apply(&txn);
        assert_eq!(outcome(run(&mut store, txn)), expected, "{how}");
        if step % 60 == 0 || step > 257 {
            compare_reads(&store, &reference_model, &mut chance, &how);
        }
    }
}

/// Puts have a specialized decoder, which must accept and reject the same inputs as the general
/// decoder.
#[test]
fn a_corrupt_put_is_rejected_or_applied_as_encoded() {
    let bytes = Command::from(Txn::put("key", "value")).encode();
    // The first byte is the format version.
    let flip = |at: usize| {
        let mut changed = bytes.to_vec();
        changed[at / 8] ^= 1 << (at % 8);
        Bytes::from(changed)
    };
    let lengths = (1..bytes.len()).map(|length| bytes.slice(..length));
    let longer = [&bytes[..], &[0]].concat().into();
    for bytes in (8..bytes.len() * 8).map(flip).chain(lengths).chain([longer]) {
        let mut store = Store::default();
        let response = apply(&mut store, &bytes);
        match Command::decode(&bytes) {
            Ok(Command::Message(text)) => panic!("one changed bit made a message: {text:?}"),
            Ok(Command::Txn(txn)) => {
                let answer = StoreAnswer::decode(&response).expect("an answer");
                let mut reference_model = ReferenceModel::new(u64::MAX);
                assert_eq!(outcome(answer), reference_model.apply(&txn), "{txn}");
                compare_reads(&store, &reference_model, &mut Chance::new(1, 1), &txn.to_string());
            }
            Ok(other) => panic!("{other:?}"),
            Err(rejection) => {
                assert_eq!(response, StoreAnswer::Rejected(rejection).encode(), "{bytes:?}");
                assert_eq!(
                    store.version(Index(0)),
                    Store::default().version(Index(0)),
                    "{bytes:?}"
                );
            }
        }
    }
}

fn put(store: &mut Store, key: &'static str, value: &'static str) -> u64 {
    outcome(run(store, Txn::put(key, value))).0
}

fn one(key: &'static str) -> Keys {
    Keys::One(Bytes::from(key))
}

fn get(store: &Store, key: &'static str) -> Option<(Bytes, [u64; 3])> {
    let StoreAnswer::Range { found, .. } = store.ask(&Query::Range(Range::of(one(key)))) else {
        panic!("no range");
    };
    found.records.first().map(row).map(|row| (row.1, [row.2, row.3, row.4]))
}

/// The initial revision is 1, and each change creates a new revision. Each record must have the
/// right `create_revision`, `mod_revision` and version.
#[test]
fn each_change_updates_the_revisions_and_version_of_a_key() {
    let mut store = Store::default();
    assert_eq!(store.revision(), 1);
    assert_eq!((put(&mut store, "a", "x"), put(&mut store, "a", "y")), (2, 3));
    assert_eq!(get(&store, "a"), Some(("y".into(), [2, 3, 2])));
    // A put of the same value is also a change.
    assert_eq!(put(&mut store, "a", "y"), 4);
    assert_eq!(outcome(run(&mut store, Txn::delete(one("a")))), (5, true, vec![(1, vec![])]));
    assert_eq!(get(&store, "a"), None);
    // Deleting a missing key is not a change. A recreated key starts at version 1 again.
    assert_eq!(outcome(run(&mut store, Txn::delete(one("a")))), (5, true, vec![(0, vec![])]));
    assert_eq!(put(&mut store, "a", "z"), 6);
    assert_eq!(get(&store, "a"), Some(("z".into(), [6, 6, 1])));
}

#[test]
fn a_transaction_has_one_revision_and_sees_its_own_changes() {
    let mut store = Store::default();
    put(&mut store, "b", "old");
    let get = |keys| TxnOp::Get(Range::of(keys));
    let success = vec![
        get(one("a")),
        TxnOp::Put("a".into(), "1".into()),
        get(one("a")),
        TxnOp::Delete(one("b")),
        get(Keys::prefix("")),
    ];
    let (revision, succeeded, done) = outcome(run(&mut store, Txn { success, ..Txn::default() }));
    assert_eq!((revision, succeeded, store.revision()), (3, true, 3));
    let a = vec![("a".into(), "1".into(), 3, 3, 1)];
    assert_eq!(done, [(0, vec![]), (0, vec![]), (1, a.clone()), (1, vec![]), (1, a)]);
    let StoreAnswer::Events { events, .. } =
        store.ask(&Query::Events { keys: Keys::prefix(""), after: 2, skip: 0 })
    else {
        panic!("no events")
    };
    let told: Vec<_> =
        events.iter().map(|event| (event.is_deleted(), event.mod_revision())).collect();
    assert_eq!(told, [(false, 3), (true, 3)]);
}

#[test]
fn a_missing_key_has_zero_revisions_and_no_value() {
    let mut store = Store::default();
    let cases = [
        (Test::Exists(false), true),
        (Test::Version(CompareOp::Equal, 0), true),
        (Test::Created(CompareOp::Less, 1), true),
        (Test::Modified(CompareOp::Greater, 0), false),
        (Test::Value(CompareOp::Equal, Bytes::new()), false),
        (Test::Value(CompareOp::NotEqual, "x".into()), false),
    ];
    for (test, holds) in cases {
        let compares = vec![Compare { key: "a".into(), test }];
        let txn = Txn { compares, ..Txn::default() };
        assert_eq!(outcome(run(&mut store, txn.clone())), (1, holds, vec![]), "{txn}");
    }
}

#[test]
fn compare_and_swap() {
    let mut store = Store::default();
    let mut cas = |old: Option<&'static str>, new: &'static str| {
        outcome(run(&mut store, Txn::cas("a", old.map(Bytes::from), new)))
    };
    assert_eq!(cas(None, "1"), (2, true, vec![(0, vec![])]));
    let there = ("a".into(), "1".into(), 2, 2, 1);
    assert_eq!(cas(None, "2"), (2, false, vec![(1, vec![there])]));
    assert_eq!(cas(Some("1"), "2"), (3, true, vec![(0, vec![])]));
    assert!(!cas(Some("1"), "3").1);
}

#[test]
fn transactions_that_exceed_a_limit_change_nothing() {
    let mut store = Store::default();
    put(&mut store, "a", "1");
    let long = Bytes::from(vec![b'k'; KEY_BYTES_MAX + 1]);
    let twice = |keys| vec![TxnOp::Put("a".into(), "2".into()), TxnOp::Delete(keys)];
    let many = |count| (0..count).map(|n: usize| TxnOp::Put(n.to_string().into(), Bytes::new()));
    let cases = [
        (many(LARGE_OPS_MAX + 1).collect(), StoreRejection::TooManyOps),
        (vec![TxnOp::Put(Bytes::new(), Bytes::new())], StoreRejection::EmptyKey),
        (vec![TxnOp::Delete(Keys::One(long.clone()))], StoreRejection::KeyTooLong),
        (vec![TxnOp::Put(long, Bytes::new())], StoreRejection::KeyTooLong),
        (twice(one("a")), StoreRejection::DuplicateKey),
        (twice(Keys::prefix("a")).into_iter().rev().collect(), StoreRejection::DuplicateKey),
        ([many(1), many(1)].into_iter().flatten().collect(), StoreRejection::DuplicateKey),
    ];
    for (ops, rejection) in cases {
        for failure in [false, true] {
            let mut txn =
                Txn { success: vec![TxnOp::Put("b".into(), "2".into())], ..Txn::default() };
            *(if failure { &mut txn.failure } else { &mut txn.success }) = ops.clone();
            assert_eq!(run(&mut store, txn), StoreAnswer::Rejected(rejection));
        }
    }
    assert_eq!((store.revision(), get(&store, "b")), (2, None));
    let full = Txn { success: many(COMMAND_OPS_MAX).collect(), ..Txn::default() };
    assert_eq!(outcome(run(&mut store, full)).0, 3);
}

#[test]
fn overlaps_that_etcd_accepts_are_rejected_only_if_they_run() {
    let when = |exists, success| {
        let compares = vec![Compare { key: "a".into(), test: Test::Exists(exists) }];
        TxnOp::Txn(Box::new(Txn { compares, success, failure: Vec::new() }))
    };
    let (taken, skipped) = (|op| when(true, vec![op]), |op| when(false, vec![op]));
    let (set, delete) = (|| TxnOp::Put("a".into(), "2".into()), || TxnOp::Delete(one("a")));
    let keep_value = || TxnOp::Update { key: "a".into(), value: None, lease: Some(0) };
    let clear = || TxnOp::Delete(Keys::ALL);
    for (success, is_applied) in [
        (vec![taken(set()), skipped(delete())], true),
        (vec![skipped(set()), taken(taken(delete()))], true),
        (vec![set(), skipped(clear())], true),
        (vec![skipped(clear()), keep_value()], true),
        // etcd rejects these.
        (vec![skipped(delete()), taken(set())], false),
        (vec![set(), skipped(delete())], false),
        (vec![skipped(set()), delete()], false),
        (vec![skipped(set()), taken(set())], false),
        // The history cannot hold these.
        (vec![taken(set()), taken(taken(delete()))], false),
        (vec![set(), clear()], false),
        (vec![clear(), keep_value()], false),
    ] {
        let mut store = Store::default();
        put(&mut store, "a", "1");
        let txn = Txn { success, ..Txn::default() };
        let duplicate = StoreAnswer::Rejected(StoreRejection::DuplicateKey);
        // With format 2, all of these are rejected.
        let logged = [&[2][..], &Command::Txn(txn.clone()).encode()[1..]].concat();
        assert_eq!(apply(&mut store, &logged.into()), duplicate.encode());
        assert_eq!(run(&mut store, txn.clone()) != duplicate, is_applied, "{txn:?}");
        assert_eq!(store.revision(), 2 + u64::from(is_applied));
    }
}

#[test]
fn the_changes_of_a_transaction_are_limited() {
    let mut store = Store::default();
    let large = Bytes::from(vec![0; 8 << 20]);
    let puts = |keys: &[&'static str]| Txn {
        success: keys.iter().map(|key| TxnOp::Put((*key).into(), large.clone())).collect(),
        ..Txn::default()
    };
    let before = store.revision();
    assert_eq!(run(&mut store, puts(&["a", "b"])), StoreAnswer::Rejected(StoreRejection::TooLarge));
    assert_eq!(outcome(run(&mut store, puts(&["a"]))).0, before + 1);
}

#[test]
fn a_transaction_deletes_any_number_of_keys() {
    let mut store = Store::default();
    // The deletion events are large enough to need three responses.
    let keys: Vec<Bytes> = (0..=10_000).map(|n| format!("{n:04000}").into()).collect();
    for key in &keys {
        run(&mut store, Txn::put(key.clone(), ""));
    }
    let mut watch = Watch::new(Keys::prefix(""), store.revision(), 0);
    let all = Command::Txn(Txn::delete(Keys::prefix("")));
    apply(&mut store, &all.encode());
    run(&mut store, Txn::put("later", ""));
    let mut next = |store: &Store| {
        let answer = store.query(&watch.query());
        assert!(answer.len() < 17 << 20);
        watch.handle_answer(StoreAnswer::decode(&answer).expect("an answer"), 0).expect("events")
    };
    assert_eq!(next(&store), []);
    // A lagging server has none of the events.
    assert_eq!(next(&Store::default()), []);
    assert_eq!([next(&store), next(&store)], [[], []]);
    let deletions = next(&store);
    assert!(deletions.iter().all(Record::is_deleted));
    assert!(deletions.iter().map(Record::key).eq(&keys));
    assert_eq!(next(&store)[0].key(), b"later");
}

#[test]
fn large_answers_are_shortened() {
    let mut store = Store::default();
    for key in ["a", "b", "c"] {
        run(&mut store, Txn::put(key, vec![0; 400 << 10]));
    }
    let ask = |range: Range| match store.ask(&Query::Range(range)) {
        StoreAnswer::Range { found, .. } => (found.records.len(), found.count, found.more),
        other => panic!("{other:?}"),
    };
    let all = || Range::of(Keys::prefix(""));
    assert_eq!(ask(all()), (2, 3, true));
    assert_eq!(ask(Range { revision: 3, ..all() }), (2, 2, false));
    assert_eq!(ask(Range { only: Only::Keys, ..all() }), (3, 3, false));
    assert_eq!(ask(Range { only: Only::Count, ..all() }), (0, 3, false));
    let events = |after| match store.ask(&Query::Events { keys: Keys::prefix(""), after, skip: 0 })
    {
        StoreAnswer::Events { events, through, revision } => (events.len(), through, revision),
        other => panic!("{other:?}"),
    };
    assert_eq!((events(1), events(3), events(9)), ((2, 3, 4), (1, 4, 4), (0, 9, 4)));
    // A transaction cannot be continued, so its limit is higher. It applies to all operations together.
    for key in ["a", "b", "c"] {
        run(&mut store, Txn::put(key, vec![0; 7 << 20]));
    }
    let gets = ["a", "b", "c"].map(|key| TxnOp::Get(Range::of(one(key))));
    let txn = Txn { success: gets.into(), ..Txn::default() };
    let StoreAnswer::Txn { done, .. } = run(&mut store, txn) else { panic!("refused") };
    let told: Vec<_> = done
        .iter()
        .map(|done| match done {
            Done::Got(found) => (found.records.len(), found.count, found.more),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(told, [(1, 1, false), (1, 1, false), (0, 1, true)]);
}

#[test]
fn an_events_response_ends_at_a_revision_boundary() {
    let mut store = Store::default();
    run(&mut store, Txn::put("a", vec![0; 9 << 20]));
    let puts = ["b", "c"].map(|key| TxnOp::Put(key.into(), vec![0; 4 << 20].into()));
    run(&mut store, Txn { success: puts.into(), ..Txn::default() });
    let events = |after| match store.ask(&Query::Events { keys: Keys::prefix(""), after, skip: 0 })
    {
        StoreAnswer::Events { events, through, .. } => (events.len(), through),
        other => panic!("{other:?}"),
    };
    assert_eq!((events(1), events(2)), ((1, 2), (2, 3)));
}

/// A response contains whole revisions. After a revision of the maximum size, there is no room for
/// another one.
#[test]
fn a_revision_of_the_maximum_size_fills_an_events_response() {
    let mut store = Store::default();
    let puts = |last: usize| {
        let sizes = [("a", 0), ("b", last)].map(|(key, size)| (key, vec![0; size]));
        Txn {
            success: sizes.map(|(key, value)| TxnOp::Put(key.into(), value.into())).into(),
            ..Txn::default()
        }
    };
    let fits = |size: &usize| matches!(run(&mut store, puts(*size)), StoreAnswer::Txn { .. });
    (0..1000).map(|less| (16 << 20) - less).find(fits).expect("one of these sizes fits");
    run(&mut store, Txn::put("c", vec![0; 1 << 20]));
    let StoreAnswer::Events { events, through, .. } =
        store.ask(&Query::Events { keys: Keys::prefix(""), after: 1, skip: 0 })
    else {
        panic!("refused")
    };
    assert_eq!((events.len(), through), (2, 2));
}

#[test]
fn a_prefix_ends_before_the_next_one() {
    let end = |prefix: &'static [u8]| Keys::prefix(prefix);
    assert_eq!(end(b"ab"), Keys::Between("ab".into(), "ac".into()));
    assert_eq!(end(b"a\xff"), Keys::Between((&b"a\xff"[..]).into(), "b".into()));
    assert_eq!(end(b"\xff\xff"), Keys::From((&b"\xff\xff"[..]).into()));
    assert_eq!(end(b""), Keys::From(Bytes::new()));
}

#[test]
fn commands_are_formatted_as_text() {
    let txn = Txn::cas("beer", Some("warm".into()), "cold");
    let text = Command::from(txn).to_string();
    assert_eq!(text, r#"if "beer" = "warm": put "beer" = "cold"; else: get "beer""#);
}

/// Reads a range page by page, and calls `between` between the pages. Returns all keys and the
/// number of pages.
fn all_of(
    store: &mut Store,
    range: Range,
    between: &mut dyn FnMut(&mut Store),
) -> Result<(Vec<Bytes>, u32), StoreRejection> {
    let (mut keys, mut answers, mut next) = (Vec::new(), 0, Some(range));
    while let Some(range) = next {
        let (revision, found) = match store.ask(&Query::Range(range.clone())) {
            StoreAnswer::Range { revision, found } => (revision, found),
            StoreAnswer::Rejected(rejection) => return Err(rejection),
            other => panic!("{other:?}"),
        };
        // The query for each page must be one that a server accepts.
        assert_eq!(
            Query::decode(&Query::Range(range.clone()).encode()),
            Ok(Query::Range(range.clone()))
        );
        keys.extend(found.records.iter().map(|record| Bytes::copy_from_slice(record.key())));
        next = range.rest(revision, &found);
        answers += 1;
        between(store);
    }
    Ok((keys, answers))
}

#[test]
fn a_long_range_is_continued_at_the_same_revision() {
    let mut store = keeping(9);
    let value = Bytes::from(vec![7; 6 << 20]);
    // Include two edge cases: a key of the maximum length, and the greatest possible key.
    let longest = [vec![b'a'; KEY_BYTES_MAX], vec![0xff; KEY_BYTES_MAX]].map(Bytes::from);
    let mut keys: Vec<Bytes> = ["a", "a\0", "b", "b1", "b2", "c"].map(Bytes::from).into();
    keys.extend(longest);
    keys.sort();
    for key in &keys {
        run(&mut store, Txn::put(key.clone(), value.slice(key.len()..)));
    }
    let everything = Range::of(Keys::prefix(""));
    // Other clients write between the pages.
    let mut number = 0;
    let mut write = |store: &mut Store| {
        number += 1;
        run(store, Txn::put(format!("b{number}"), "new"));
        run(store, Txn::delete(Keys::One("c".into())));
    };
    let (found, answers) =
        all_of(&mut store, everything.clone(), &mut write).expect("the complete range");
    assert_eq!((&found, answers), (&keys, 8));
    for (range, expected) in [
        (Range { limit: 3, ..everything.clone() }, 3),
        (Range { limit: 4, ..everything.clone() }, 4),
        // The other clients have added `b3` to `b8`.
        (Range::of(Keys::prefix("b")), 9),
        (Range::of(Keys::One("b".into())), 1),
        (Range::of(Keys::prefix("x")), 0),
    ] {
        let (found, _) =
            all_of(&mut store, range.clone(), &mut |_| ()).expect("the complete range");
        assert_eq!(found.len(), expected, "{range:?}");
    }
    // Other clients write so much that the revision being read is compacted.
    let mut write =
        |store: &mut Store| (0..20).for_each(|_| drop(run(store, Txn::put("d", "new"))));
    let rejected =
        all_of(&mut store, everything, &mut write).expect_err("the revision is compacted");
    assert!(matches!(rejected, StoreRejection::Compacted { .. }), "{rejected:?}");
}
