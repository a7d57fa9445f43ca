//! Tests the MVCC history: when a leader compacts it, how it is compacted to make room for writes,
//! and when its memory is freed.

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_replica::{Admission, Entry, NotAdmitted, StateMachine, StoreHooks};
use raftwright_store::watcher::{WatchFilter, compacted_revision};
use raftwright_store::{Command, Keys, Limits, Query, Retention, Storage, Store, StoreAnswer, Txn};

use crate::support::changes::changes_of;
use crate::support::saved;

const MINUTE: u64 = 60_000;

fn store(history: Retention, map_bytes_max: u64) -> Store {
    Store::new(Limits { history, map_bytes_max, ..Limits::default() })
}

fn apply(store: &mut Store, time_ms: u64, command: Bytes) {
    let mut entry = Entry::new(LogId::new(1, 1), command);
    entry.time_ms = time_ms;
    store.apply(entry).expect("no error");
}

/// Returns a put whose record is `bytes` long.
fn put(key: &'static str, bytes: usize) -> Bytes {
    Command::from(Txn::put(key, vec![0; bytes - 36 - key.len()])).encode()
}

/// Applies the compaction that a leader would propose at `time_ms`. Returns `true` if one was due.
fn lead(store: &mut Store, time_ms: u64) -> bool {
    let Some(compaction) = store.leader_proposal(raftwright_replica::Term(1), time_ms) else {
        return false;
    };
    apply(store, time_ms, compaction);
    assert_eq!(store.leader_proposal(raftwright_replica::Term(1), time_ms), None, "one is enough");
    true
}

fn history_bytes(store: &Store) -> u64 {
    store.usage()[2].bytes
}

fn all() -> Keys {
    Keys::prefix("")
}

#[test]
fn default_retention_keeps_one_hour_and_the_latest_revisions() {
    let mut store = Store::default();
    (0..150_000).for_each(|_| apply(&mut store, 5, put("k", 40)));
    assert!(!lead(&mut store, 60 * MINUTE));
    assert!(lead(&mut store, 61 * MINUTE), "also if nobody writes any more");
    assert_eq!(store.oldest_revision(), 49_999);
    assert!(!lead(&mut store, u64::MAX));
}

#[test]
fn retention_by_age_compacts_ten_times_per_period() {
    let mut store = store(Retention::of_age(10 * MINUTE), u64::MAX);
    let mut compactions = 0;
    for second in 0..30 * 60 {
        apply(&mut store, second * 1000, put("k", 40));
        compactions += u32::from(lead(&mut store, second * 1000));
        let kept = store.revision() - store.oldest_revision();
        assert!((second.min(600)..=661).contains(&kept), "{kept} after {second} s");
    }
    assert_eq!(compactions, 20);
    assert!(lead(&mut store, 60 * MINUTE));
    assert_eq!(compacted_revision(&store), store.revision(), "the newest one can still be watched");
}

#[test]
fn retention_by_revisions_also_keeps_ten_seconds() {
    let mut store = store(Retention::of_revisions(100), u64::MAX);
    (0..999).for_each(|_| apply(&mut store, 0, put("k", 40)));
    assert!(!lead(&mut store, 9999) && lead(&mut store, 10_000));
    assert_eq!(store.oldest_revision(), 899);
}

#[test]
fn retention_with_etcds_flags_keeps_what_etcd_keeps_just_before_it_compacts() {
    // At one write per second, a number of revisions is also a number of seconds.
    for (retention, least) in [
        (Retention::of_etcd_revisions(10), 10 + 300),
        (Retention::of_etcd_revisions(1000), 1000 + 300),
        (Retention::of_etcd_period(5 * MINUTE), 300 + 300),
        (Retention::of_etcd_period(120 * MINUTE), 7200 + 3600),
    ] {
        let mut store = store(retention, u64::MAX);
        for second in 0..2 * least {
            apply(&mut store, second * 1000, put("k", 40));
            lead(&mut store, second * 1000);
            let kept = store.revision() - store.oldest_revision();
            let expected = second.min(least)..least + least / 8;
            assert!(expected.contains(&kept), "{retention:?}: {kept} after {second} s");
        }
    }
}

#[test]
fn retention_treats_history_restored_from_a_snapshot_as_new() {
    let new = || store(Retention::of_age(MINUTE), u64::MAX);
    let (mut first, mut restored) = (new(), new());
    apply(&mut first, 0, put("k", 40));
    restored.restore(&mut &*saved(&first)).expect("a snapshot");
    apply(&mut restored, 5 * MINUTE, put("k", 40));
    assert!(!lead(&mut restored, 5 * MINUTE) && lead(&mut restored, 6 * MINUTE));
}

#[test]
fn the_history_is_compacted_early_only_for_a_write_that_needs_its_space() {
    for history in [Retention::DEFAULT, Retention::MANUAL] {
        let mut store = store(history, 100_000);
        apply(&mut store, 0, put("fixed", 19_900));
        while store.admits(&put("k", 100), 0).is_ok() {
            apply(&mut store, 0, put("k", 100));
            assert!(!lead(&mut store, 0));
        }
        assert_eq!(history_bytes(&store), 80_000);
        assert!(store.usage()[2].is_high(), "which `raft why` reports");

        let compaction = store.leader_proposal(raftwright_replica::Term(1), 0).unwrap();
        let warning = store.proposal_warning(&compaction).unwrap();
        assert!(warning.contains("the quota is used up"), "{warning}");
        apply(&mut store, 0, compaction);
        assert!((75_000..77_000).contains(&history_bytes(&store)));

        // A deletion moves the keys to the history, and its tombstones may even exceed the quota.
        apply(&mut store, 0, Command::from(Txn::delete(all())).encode());
        assert!(!lead(&mut store, 0));
    }
}

#[test]
fn the_oldest_history_is_compacted_before_a_write_is_rejected() {
    let mut store = store(Retention::MANUAL, 10_000);
    (0..8).for_each(|_| apply(&mut store, 0, put("k", 1000)));
    assert!(!lead(&mut store, u64::MAX / 2));
    assert!(matches!(store.admits(&put("large", 9001), 0), Err(NotAdmitted::Full(_))));
    assert!(store.is_full() && !lead(&mut store, 0), "a compaction would not help");
    for (bytes, kept) in [(5000, 3000), (9000, 0)] {
        assert!(matches!(store.admits(&put("large", bytes), 0), Err(NotAdmitted::Undecided(_))));
        assert!(!store.is_full() && lead(&mut store, 0));
        assert_eq!(store.admits(&put("large", bytes), 0), Ok(()));
        assert_eq!(history_bytes(&store), kept);
    }
}

#[test]
fn a_compaction_takes_effect_at_once_and_its_memory_is_freed_in_slices() {
    let mut store = Store::default();
    for _ in 0..10_000 {
        apply(&mut store, 0, put("k", 100));
        apply(&mut store, 0, Command::from(Txn::delete(all())).encode());
        assert!(!store.reclaim());
    }
    let (compaction, mut slices) = (Command::DiscardHistory(store.revision()).encode(), Vec::new());
    let freed = |work: &mut dyn FnMut()| -allocation_counter::measure(work).bytes_current;
    assert!(freed(&mut || apply(&mut store, 0, compaction.clone())) < 1000);
    assert_eq!(history_bytes(&store), 0);
    let (before, mut is_left) = (saved(&store), true);
    while is_left {
        slices.push(freed(&mut || is_left = store.reclaim()));
    }
    let total: i64 = slices.iter().sum();
    assert!(total > 2_000_000 && slices.iter().all(|slice| *slice < total / 4), "{slices:?}");
    assert!(saved(&store) == before, "the state is the same");
}

#[test]
fn held_changes_stay_readable_after_compaction_only_for_watchers() {
    let mut store = Store::default();
    store.hold_changes(1);
    (0..1000).for_each(|_| apply(&mut store, 0, put("k", 100)));
    apply(&mut store, 0, Command::DiscardHistory(1001).encode());
    let count = |store: &Store, after| Some(changes_of(store, &all(), after).ok()?.0.len());
    assert!(store.reclaim());
    assert_eq!(count(&store, 1), Some(1000));
    let query = Query::Events { keys: all(), after: 1, skip: 0 };
    assert!(matches!(store.ask(&query), StoreAnswer::Rejected(_)), "as on all other members");
    store.release_changes(600);
    assert!(store.reclaim());
    assert_eq!((count(&store, 599), count(&store, 600)), (None, Some(401)));
    store.release_changes(1001);
    assert!(!store.reclaim());
}

#[test]
fn a_store_that_replaces_another_keeps_the_held_changes() {
    let storage = std::sync::Arc::<Storage>::default();
    let [old, mut new] = [(); 2].map(|()| Store::default().with_storage(&storage));
    old.hold_changes(4);
    (0..10).for_each(|_| apply(&mut new, 0, put("k", 100)));
    apply(&mut new, 0, Command::DiscardHistory(11).encode());
    new.reclaim();
    assert_eq!(changes_of(&new, &all(), 4).expect("held").0.len(), 7);
    assert!(changes_of(&new, &all(), 3).is_err());
}

#[test]
fn an_event_of_the_compacted_revision_has_no_previous_record() {
    let mut store = Store::default();
    (0..3).for_each(|_| apply(&mut store, 0, put("k", 40)));
    apply(&mut store, 0, Command::DiscardHistory(2).encode());
    let (has_puts, has_deletions, has_previous) = (true, true, true);
    let compacted = compacted_revision(&store);
    let selection = WatchFilter { keys: all(), has_puts, has_deletions, has_previous, compacted };
    let (changes, through) = changes_of(&store, &all(), 2).expect("changes");
    let (events, _) = selection.events(&changes, through, usize::MAX);
    let previous = events.iter().map(|event| (event.record.mod_revision(), event.before.is_some()));
    assert_eq!(previous.collect::<Vec<_>>(), [(3, false), (4, true)]);
}
