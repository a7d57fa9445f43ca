//! Tests how watchers read the history: that every way to read it yields the same changes, and that
//! the cost follows what is delivered.

use bytes::Bytes;
use raftwright_replica::StoreHooks;
use raftwright_store::watcher::{
    Block, ChangeBatch, ChangeLimits, ChangeReader, KeySet, PastChanges, WatchFilter,
};
use raftwright_store::{
    Command, KeyChange, Keys, Query, Range, ReadError, ReadMode, Record, StorageOptions, Store,
    StoreAnswer, Txn, TxnOp,
};

use crate::support::chance::Chance;
use crate::support::changes::changes_of;
use crate::support::member::Member;

/// No cache, so every page that is read counts as a miss.
const UNCACHED: StorageOptions = StorageOptions {
    cache_bytes: 0,
    memtable_bytes: 64 << 10,
    page_bytes: 1024,
    compresses: false,
};

type Event = (Record, Option<Record>);

fn member_with(options: StorageOptions) -> Member {
    let mut member = Member::new(1, options);
    member.use_files();
    member
}

fn run(member: &mut Member, txn: Txn) {
    member.apply(&Command::from(txn).encode());
}

fn put_all(member: &mut Member, keys: impl Iterator<Item = String>, value_bytes: usize) {
    keys.for_each(|key| run(member, Txn::put(key, vec![b'v'; value_bytes])));
}

fn flush(member: &mut Member) {
    member.checkpoint();
    member.settle();
}

fn read(store: &Store, reader: &ChangeReader, limits: ChangeLimits) -> ChangeBatch {
    let view = store.changes_view(reader.after()).expect("not compacted");
    match reader.read(&view, limits, ReadMode::Fast) {
        Err(ReadError::WouldBlock) => reader.read(&view, limits, ReadMode::Blocking),
        batch => batch,
    }
    .expect("no error")
}

/// Reads all changes of `keys` after `after` in small batches. Returns the number of changes, of
/// pages that were read, and of entries that were visited.
fn cost(store: &Store, keys: Keys, after: u64) -> (usize, u64, usize) {
    let limits = ChangeLimits { plan_bytes_max: 16 << 10, ..ChangeLimits::of_bytes(4096) };
    let mut reader = ChangeReader::new(&WatchFilter::of(keys), after);
    let (mut count, mut visited, misses) = (0, 0, store.file_stats().cache_misses);
    while reader.after() < store.revision() {
        let batch = read(store, &reader, limits);
        count += batch.changes.len();
        visited += batch.visited;
        reader = batch.rest;
    }
    (count, store.file_stats().cache_misses - misses, visited)
}

#[test]
fn few_keys_in_a_long_history_cost_few_reads() {
    let mut member = member_with(UNCACHED);
    for round in 0..4 {
        put_all(&mut member, (0..500).map(|number| format!("pods/{}", number % 50)), 1000);
        put_all(&mut member, [format!("config/{}", round % 2)].into_iter(), 10);
    }
    flush(&mut member);
    let ranges = [
        (Keys::One("config/1".into()), 2),
        (Keys::prefix("config/"), 4),
        (Keys::prefix("none/"), 0),
        (Keys::Between("z".into(), "a".into()), 0),
    ];
    for (keys, expected) in ranges {
        let (count, pages, _) = cost(&member.store, keys.clone(), 1);
        assert!(count == expected && pages < 30, "{keys:?}: {count} changes, {pages} pages");
    }

    let misses = member.store.file_stats().cache_misses;
    let answer =
        member.store.ask(&Query::Events { keys: Keys::prefix("config/"), after: 1, skip: 0 });
    assert!(
        matches!(answer, StoreAnswer::Events { events, through: 2005, .. } if events.len() == 4)
    );
    assert!(member.store.file_stats().cache_misses - misses < 30);
}

#[test]
fn few_changes_among_many_keys_cost_few_reads() {
    let mut member = member_with(UNCACHED);
    put_all(&mut member, (0..5000).map(|number| format!("pods/{number}")), 0);
    let after = member.store.revision();
    for number in 0..3 {
        put_all(&mut member, (0..300).map(|_| "other".into()), 1000);
        put_all(&mut member, [format!("pods/{}", 1500 * number)].into_iter(), 0);
    }
    flush(&mut member);
    let (count, pages, visited) = cost(&member.store, Keys::prefix("pods/"), after);
    assert!(count == 3 && pages < 40 && visited < 200, "{pages} pages, {visited} entries");
}

#[test]
fn the_cost_of_reading_changes_is_proportional_to_the_versions_of_the_key() {
    let in_memory = StorageOptions { memtable_bytes: 1 << 30, ..UNCACHED };
    for (options, is_flushed) in [(UNCACHED, true), (in_memory, false)] {
        let mut member = member_with(options);
        put_all(&mut member, ["rare".into()].into_iter(), 0);
        put_all(&mut member, (0..8000).map(|_| "busy".into()), 0);
        put_all(&mut member, (0..1000).map(|_| "large".into()), 4000);
        if is_flushed {
            flush(&mut member);
        }
        let (count, pages, visited) = cost(&member.store, Keys::One("busy".into()), 1);
        assert!(count == 8000 && visited < 6 * count, "{visited} entries");
        assert!(pages < 3000, "{pages} pages");
        let (count, _, visited) = cost(&member.store, Keys::One("rare".into()), 1);
        assert!(count == 1 && visited < 20, "{visited} entries");
    }
}

#[test]
fn a_large_revision_is_read_within_the_limit() {
    let mut member = member_with(UNCACHED);
    put_all(&mut member, (0..500).map(|number| format!("big/{number:03}")), 4000);
    let after = member.store.revision();
    run(&mut member, Txn::delete(Keys::prefix("big/")));
    flush(&mut member);
    let store = &member.store;
    let selection = WatchFilter { has_previous: true, ..WatchFilter::of(Keys::prefix("big/")) };
    let start = ChangeReader::new(&selection, after);

    let too_small = ChangeLimits { first_bytes_max: 0, ..ChangeLimits::of_bytes(1000) };
    let batch = read(store, &start, too_small);
    assert!(batch.changes.is_empty() && !batch.is_whole() && batch.needed_bytes > 4000);

    for omits_previous_values in [true, false] {
        let limits = ChangeLimits { bytes_max: 20_000, omits_previous_values, ..too_small };
        let (mut reader, mut value_bytes) = (start.clone(), 0);
        let allocated = allocation_counter::measure(|| {
            while reader.after() == after {
                let batch = read(store, &reader, limits);
                let previous = batch.changes.iter().filter_map(|change| change.before.as_ref());
                value_bytes += previous.map(|record| record.value().len()).sum::<usize>();
                value_bytes += batch.omitted_lengths.iter().sum::<usize>();
                reader = batch.rest;
            }
        });
        assert_eq!(value_bytes, 500 * 4000);
        assert!(allocated.bytes_max < 150_000, "{allocated:?}");
    }
}

/// Returns the events of `selection` in `history` after the revision `after`.
fn expected(history: &[KeyChange], selection: &WatchFilter, after: u64) -> Vec<Event> {
    let later = history.iter().filter(|change| change.record.mod_revision() > after);
    events(selection.events(later, 0, usize::MAX).0)
}

fn events(changes: Vec<KeyChange>) -> Vec<Event> {
    changes.into_iter().map(|change| (change.record, change.before)).collect()
}

/// Applies a random transaction, and returns its changes as range reads show them.
fn change(member: &mut Member, chance: &mut Chance) -> Vec<KeyChange> {
    let records = |member: &Member, keys: &Keys| match member
        .store
        .ask(&Query::Range(Range::of(keys.clone())))
    {
        StoreAnswer::Range { found, .. } => found.records,
        other => panic!("{other:?}"),
    };
    let mut keys: Vec<Bytes> = (0..=chance.below(4)).map(|_| chance.key()).collect();
    keys.sort();
    keys.dedup();
    keys.reverse();
    let mut ops: Vec<TxnOp> =
        keys.iter().map(|key| TxnOp::Put(key.clone(), chance.value())).collect();
    let old = records(member, &Keys::ALL);
    if chance.below(6) == 0 {
        let deleted = chance.some_keys();
        keys = records(member, &deleted).iter().map(|it| it.key().to_vec().into()).collect();
        ops = vec![TxnOp::Delete(deleted)];
    }
    run(member, Txn { success: ops, ..Txn::default() });

    let tombstone = raftwright_store::RecordMeta::deleted_at(member.store.revision());
    let change_of = |key: &Bytes| KeyChange {
        record: records(member, &Keys::One(key.clone()))
            .pop()
            .unwrap_or_else(|| Record::checked(key, b"", tombstone).expect("a tombstone")),
        before: old.iter().find(|record| record.key() == key).cloned(),
    };
    keys.iter().map(change_of).collect()
}

/// Readers with random limits advance while the changes move from memtables to files.
#[test]
fn every_way_to_read_yields_the_same_changes() {
    for seed in 0..40 {
        let chance = &mut Chance::new(seed, 12);
        let mut one_of = |choices: &[usize]| choices[chance.below(choices.len() as u64) as usize];
        let mut member = member_with(StorageOptions {
            cache_bytes: one_of(&[0, 1 << 20]) as u64,
            memtable_bytes: one_of(&[100, 2000, 1 << 20]) as u64,
            page_bytes: one_of(&[1, 200]),
            compresses: false,
        });
        let limits = ChangeLimits {
            plan_bytes_max: one_of(&[0, 200, 1 << 20]),
            sharers: one_of(&[0, 0, 1, 5]),
            ..ChangeLimits::of_bytes(one_of(&[1, 300, 3000]))
        };
        let mut history: Vec<_> = (0..60).flat_map(|_| change(&mut member, chance)).collect();

        for _ in 0..4 {
            let selection = WatchFilter {
                has_puts: chance.below(4) > 0,
                has_previous: chance.below(2) > 0,
                ..WatchFilter::of(chance.some_keys())
            };
            let after = 1 + chance.below(member.store.revision());
            let (mut reader, mut delivered) = (ChangeReader::new(&selection, after), Vec::new());
            while reader.after() < member.store.revision() {
                let batch = read(&member.store, &reader, limits);
                delivered.extend(events(batch.changes));
                reader = batch.rest;
                match chance.below(16) {
                    0 => history.extend(change(&mut member, chance)),
                    1 => member.capture(),
                    2 => member.write_captured(),
                    3 => _ = member.store.reclaim(),
                    4 => _ = member.work(),
                    _ => {}
                }
            }
            let wanted = expected(&history, &selection, after);
            assert_eq!(delivered, wanted, "seed {seed}: {selection:?} after {after}");
        }
    }
}

#[test]
fn a_block_serves_only_the_watchers_that_it_covers() {
    let mut member = member_with(UNCACHED);
    put_all(&mut member, (0..60).map(|number| format!("{}/{}", number % 3, number % 30)), 10);
    flush(&mut member);
    let (history, _) = changes_of(&member.store, &Keys::ALL, 1).expect("changes");
    let (first, second) = (Keys::prefix("0/"), Keys::prefix("1/"));
    let reader = ChangeReader::scanning(KeySet::of([&first, &second]), KeySet::of([&first]), 10);
    let batch = read(&member.store, &reader, ChangeLimits::of_bytes(usize::MAX));
    let mut past = PastChanges::new(1 << 20);
    past.push(Block::new(reader, batch).expect("whole revisions"));

    let cases = [
        (first.clone(), true, 10, true),
        (Keys::prefix("0/27"), true, 30, true),
        (second.clone(), false, 40, true),
        (second, true, 10, false),
        (Keys::prefix("2/"), false, 10, false),
        (first.clone(), false, 9, false),
        (first, false, 61, false),
    ];
    for (keys, has_previous, after, is_served) in cases {
        let selection = WatchFilter { has_previous, ..WatchFilter::of(keys) };
        let served = past.read(&selection, after, usize::MAX).map(|batch| events(batch.0));
        assert_eq!(served, is_served.then(|| expected(&history, &selection, after)));
    }
}
