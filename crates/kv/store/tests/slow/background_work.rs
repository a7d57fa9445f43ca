//! Tests that the cost of the store's files stays bounded: disk space, rewritten bytes and visited
//! keys. The tests count work, and never measure time.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftwright_replica::disk_budget::Space;
use raftwright_replica::{Admission, NotAdmitted, StoreHooks};
use raftwright_store::{
    Command, Keys, Only, Range, ReadMode, SMALL_READS_BYTES_MAX, StorageOptions, Txn, TxnOp,
};

use crate::support::chance::Chance;
use crate::support::member::Member;

const OPTIONS: StorageOptions = StorageOptions {
    cache_bytes: 1 << 20,
    memtable_bytes: 64 << 10,
    page_bytes: 2048,
    compresses: false,
};

fn new_member(seed: u64, options: StorageOptions) -> Member {
    let mut member = Member::new(seed, options);
    member.use_files();
    member
}

fn txn(ops: impl IntoIterator<Item = TxnOp>) -> Bytes {
    Command::Txn(Txn { success: ops.into_iter().collect(), ..Txn::default() }).encode()
}

fn job(number: u64) -> Bytes {
    format!("/queue/{number:09}").into()
}

fn put_jobs(numbers: impl IntoIterator<Item = u64>, value_bytes: usize) -> Bytes {
    let unique = BTreeSet::from_iter(numbers);
    txn(unique.into_iter().map(|number| TxnOp::Put(job(number), vec![7; value_bytes].into())))
}

fn compact(member: &mut Member) {
    member.apply(&Command::DiscardHistory(member.store.revision()).encode());
}

/// Returns the first `limit` keys of a range, and the number of keys that the read has visited.
fn first_keys(member: &Member, keys: Keys, limit: usize) -> (Vec<Bytes>, usize) {
    let view = member.store.newest_view();
    let (mut found, mut visited, mut rest) = (Vec::new(), 0, Some(keys));
    while let Some(keys) = rest.filter(|_| found.len() < limit) {
        let range = Range { limit: (limit - found.len()) as u64, ..Range::of(keys.clone()) };
        let batch = view.read(&range, ReadMode::Blocking).unwrap();
        found.extend(batch.records.iter().map(|record| Bytes::copy_from_slice(record.key())));
        visited += batch.visited;
        rest = batch.next.map(|next| keys.starting_at(next));
    }
    (found, visited)
}

#[test]
fn reading_the_head_of_a_drained_queue_is_cheap_and_compaction_drops_its_tombstones() {
    const JOBS: u64 = 20_000;
    let mut member = new_member(1, OPTIONS);
    // Large values elsewhere keep the value-log GC from ever being due.
    member.apply(&txn(
        (0..12).map(|it| TxnOp::Put(format!("/blob/{it}").into(), vec![1; 1 << 19].into()))
    ));
    for first in (0..JOBS).step_by(100) {
        member.apply(&put_jobs(first..first + 100, 3));
        member.settle();
    }
    member.apply(&txn([TxnOp::Delete(Keys::Between(job(0), job(JOBS - 10)))]));
    let (head, visited) = first_keys(&member, Keys::prefix("/queue/"), 1);
    assert_eq!(head, [job(JOBS - 10)]);
    assert!(visited < 700, "the read visited {visited} keys");

    let before = member.store.file_stats().index_bytes;
    compact(&mut member);
    member.store.finish_compaction();
    assert!(member.store.is_defragmenting());
    member.settle();
    assert!(!member.store.is_defragmenting());
    let after = member.store.file_stats().index_bytes;
    assert!(after < before / 20, "the index shrank from {before} to {after} bytes");
}

#[test]
fn skipping_deleted_keys_misses_no_existing_key() {
    for seed in 0..raftwright_testkit::sample(6) {
        let chance = &mut Chance::new(seed, 0);
        // Half of the stores keep their tombstones in a memtable.
        let memtable_bytes = [OPTIONS.memtable_bytes, 1 << 30][seed as usize % 2];
        let mut member = new_member(seed, StorageOptions { memtable_bytes, ..OPTIONS });
        // These keys are prefixes of each other, and have the lowest and the highest byte.
        let mut key = || -> Bytes {
            (0..=chance.below(9)).map(|_| [0, 1, 0xfe, 0xff][chance.below(4) as usize]).collect()
        };
        let keys = Vec::from_iter(BTreeSet::from_iter((0..8000).map(|_| key())));
        for part in keys.chunks(100) {
            member.apply(&txn(part.iter().map(|key| TxnOp::Put(key.clone(), Bytes::new()))));
            member.settle();
        }

        let mut kept = Vec::new();
        let mut rest = &keys[..];
        while let Some((deleted, [next, later @ ..])) =
            rest.split_at_checked(chance.below(1500) as usize)
        {
            if let Some(first) = deleted.first() {
                member.apply(&txn([TxnOp::Delete(Keys::Between(first.clone(), next.clone()))]));
            }
            kept.push(next.clone());
            rest = later;
        }
        if let Some(first) = rest.first() {
            member.apply(&txn([TxnOp::Delete(Keys::From(first.clone()))]));
        }
        assert_eq!(first_keys(&member, Keys::ALL, 1000).0, kept, "seed {seed}");
        let end = kept.pop().unwrap();
        assert_eq!(first_keys(&member, Keys::Between(keys[0].clone(), end), 1000).0, kept);
    }
}

#[test]
fn each_task_rewrites_little_however_large_the_index_is() {
    let options = StorageOptions { memtable_bytes: 16 << 10, ..OPTIONS };
    let (mut member, chance) = (new_member(1, options), &mut Chance::new(1, 0));
    let mut largest_task = 0;
    for _ in 0..300 {
        member.apply(&put_jobs((0..100).map(|_| chance.below(1 << 29)), 0));
        member.checkpoint();
        loop {
            let before = member.store.file_stats().rewritten_bytes;
            if !member.work() {
                break;
            }
            largest_task = largest_task.max(member.store.file_stats().rewritten_bytes - before);
        }
    }
    let stats = member.store.file_stats();
    assert!(stats.index_bytes < 30 * member.store.key_count(), "{stats:?}");
    assert!(largest_task < stats.index_bytes / 10, "{largest_task} bytes at once: {stats:?}");
    assert!(stats.rewritten_bytes < 25 * stats.index_bytes, "{stats:?}");
    assert_eq!((stats.debt_bytes, stats.backpressure_steps), (0, 0));
}

#[test]
fn writes_do_the_background_work_if_nothing_else_does() {
    let (mut member, chance) = (new_member(1, OPTIONS), &mut Chance::new(1, 0));
    let live_bytes = 2000 * 152;
    for _ in 0..300 {
        member.apply(&put_jobs((0..100).map(|_| chance.below(2000)), 100));
        compact(&mut member);
        member.store.reclaim();
        if member.store.file_needs().wants_checkpoint {
            member.checkpoint();
        }
        assert!(member.file_bytes() < 4 * live_bytes, "{:?}", member.store.file_stats());
    }
    assert!(member.store.file_stats().backpressure_steps > 0);

    member.settle();
    assert_eq!(member.store.file_stats().backpressure_percent, 0);
}

/// Writes 2000 keys, overwrites a tenth of them, and compacts the history.
fn make_some_garbage(member: &mut Member) {
    for first in (0..2000).step_by(100) {
        member.apply(&put_jobs(first..first + 100, 200));
        member.settle();
    }
    for first in [0, 1000] {
        member.apply(&put_jobs((first..first + 1000).step_by(10), 200));
    }
    compact(member);
}

fn defragment(member: &mut Member) {
    member.store.defragment();
    assert!(member.store.is_defragmenting());
    member.settle();
    assert!(!member.store.is_defragmenting());
}

#[test]
fn a_defragmentation_removes_the_garbage_that_is_otherwise_tolerated() {
    let mut member = new_member(1, OPTIONS);
    make_some_garbage(&mut member);
    member.store.finish_compaction();
    member.settle();
    assert!(!member.store.is_defragmenting() && member.store.file_stats().dead_bytes > 0);

    // A weaker request does not cut a defragmentation short.
    member.store.defragment();
    member.store.finish_compaction();
    member.settle();
    let stats = member.store.file_stats();
    assert_eq!(stats.dead_bytes, 0);
    assert!(stats.value_log_bytes < 2000 * 270, "{stats:?}");
    assert_eq!(member.file_bytes() as u64, stats.value_log_bytes + stats.index_bytes);

    member.store.defragment();
    member.settle();
    assert_eq!(member.store.file_stats().rewritten_bytes, stats.rewritten_bytes);
}

#[test]
fn garbage_in_reused_files_is_found_without_counters() {
    let (mut leader, mut member) = (new_member(1, OPTIONS), new_member(2, OPTIONS));
    for first in (0..2000).step_by(100) {
        for each in [&mut leader, &mut member] {
            each.apply(&put_jobs(first..first + 100, 200));
            each.settle();
        }
    }
    // The leader drops the old versions from its index, so the member's compactions never see them.
    for first in (0..2000).step_by(200) {
        leader.apply(&put_jobs((first..first + 200).step_by(2), 0));
    }
    compact(&mut leader);
    defragment(&mut leader);

    member.catch_up(&mut leader);
    assert!(member.store.file_stats().dead_bytes > 200_000);
    member.settle();
    let stats = member.store.file_stats();
    assert!(stats.dead_bytes < stats.value_log_bytes * 2 / 5, "{stats:?}");
}

#[test]
fn a_transaction_loads_no_large_records_for_reads_that_omit_them() {
    let mut member = new_member(1, StorageOptions { cache_bytes: 0, ..OPTIONS });
    member.apply(&put_jobs(0..10, 100_000));
    member.apply(&put_jobs(10..20, 20_000));
    member.checkpoint();
    let mut run = |only: Only, reads: Vec<Keys>| {
        let get = |keys| TxnOp::Get(Range { only, omits_large: true, ..Range::of(keys) });
        let before = member.store.file_stats().cache_misses;
        let bytes = member.apply(&txn(reads.into_iter().map(get))).len() as u64;
        (bytes, member.store.file_stats().cache_misses - before)
    };
    let each = |numbers: std::ops::Range<u64>| numbers.map(job).map(Keys::One).collect();

    let (bytes, pages) = run(Only::All, each(0..10));
    assert!(
        bytes < 200 && pages == run(Only::Count, each(0..10)).1,
        "{bytes} bytes, {pages} pages"
    );
    for reads in [each(10..20), vec![Keys::From(job(10)); 5]] {
        assert!((60_000..SMALL_READS_BYTES_MAX).contains(&run(Only::All, reads).0));
    }
}

#[test]
fn a_count_at_an_old_revision_does_not_visit_all_later_versions() {
    let mut member = new_member(1, StorageOptions { memtable_bytes: 1 << 30, ..OPTIONS });
    let mut counts = Vec::new();
    for round in 0..300 {
        member.apply(&put_jobs(0..20, 1));
        counts.push((member.store.revision(), 20));
        member.apply(&txn([TxnOp::Delete(Keys::From(job(15 + round % 5)))]));
        counts.push((member.store.revision(), 15 + round % 5));
        if round == 280 {
            member.checkpoint();
        }
    }
    let view = member.store.changes_view(1).unwrap();
    for (revision, count) in counts.into_iter().step_by(7) {
        // The first count fills the cache. A fast one fails if it visits 4,096 index entries.
        for mode in [ReadMode::Blocking, ReadMode::Fast] {
            assert_eq!(view.count(&Keys::ALL, revision, mode).unwrap(), count, "at {revision}");
        }
    }
}

#[test]
fn updates_of_a_few_keys_do_not_search_the_files_after_a_flush() {
    let searches = |keys| {
        let mut member = new_member(1, OPTIONS);
        member.apply(&put_jobs(0..keys, 100));
        member.checkpoint();
        member.store.reclaim();
        let before = member.store.file_stats();
        member.apply(&put_jobs(0..10, 100));
        let after = member.store.file_stats();
        after.cache_hits + after.cache_misses - before.cache_hits - before.cache_misses
    };
    assert_eq!(searches(200), 0);
    assert!(searches(400) >= 10, "more than a memtable's size has stayed in memory");
}

#[test]
fn a_command_flushes_one_memtable_at_most_if_a_checkpoint_is_slow() {
    let mut member = new_member(1, OPTIONS);
    member.apply(&put_jobs([0], 1000));
    member.capture();
    let mut flushed_max = 0;
    for number in 1..400 {
        let before = member.file_bytes();
        member.apply(&put_jobs([number], 1000));
        flushed_max = flushed_max.max(member.file_bytes().saturating_sub(before) as u64);
    }
    assert!((1..OPTIONS.memtable_bytes * 5 / 4).contains(&flushed_max), "{flushed_max} bytes");
}

#[test]
fn a_deletion_of_long_keys_is_flushed_in_parts() {
    let mut member = new_member(1, OPTIONS);
    for number in 0..200 {
        let key = [&job(number)[..], &[b'x'; 10_000]].concat();
        member.apply(&txn([TxnOp::Put(key.into(), Bytes::new())]));
    }
    member.checkpoint();

    // A single flush of all tombstones would fail, and would leave all of them in memory.
    member.disk.set_free(Some(3_000_000));
    member.apply(&txn([TxnOp::Delete(Keys::ALL)]));
    assert!(member.store.newest_view().memtable_bytes() < 1_800_000);
}

#[test]
fn a_put_that_keeps_its_value_needs_space_for_that_value() {
    let keep = |number| TxnOp::Update { key: job(number), value: None, lease: Some(0) };
    for (cache_bytes, expected) in [(1 << 20, 200_000..201_000), (0, 200_000..2_000_000)] {
        let mut member = new_member(1, StorageOptions { cache_bytes, ..OPTIONS });
        member.apply(&put_jobs(0..10, 100_000));
        member.apply(&put_jobs(10..1000, 1));
        member.checkpoint();
        first_keys(&member, Keys::ALL, 2);
        assert!(expected.contains(&member.store.admit(&txn([keep(0), keep(1)]), 0).unwrap()));
        assert_eq!(member.store.admit(&put_jobs(0..2, 1), 0), Ok(0));
    }
}

/// A member on a volume that holds only the store's files.
struct OnVolume(Member);

impl OnVolume {
    const BYTES: u64 = 4 << 20;

    fn free(&self) -> u64 {
        Self::BYTES.checked_sub(self.0.file_bytes() as u64).expect("the files fit on the volume")
    }

    fn measure(&mut self) {
        let free = self.free();
        self.0.disk.set_free(Some(free));
        self.0.snapshots.state_files().set_free_space(Space::Bytes(free));
        self.0.store.reclaim();
    }

    /// Does what the server and the leader do between commands. Background work may run out of
    /// space a few times, but a checkpoint must always fit.
    fn settle(&mut self) {
        let mut failures = 0;
        loop {
            self.measure();
            let needs = self.0.store.file_needs();
            if let Some(compaction) = self.0.store.leader_proposal(raftwright_replica::Term(1), 0) {
                self.0.apply(&compaction);
            } else if needs.wants_checkpoint {
                self.0.capture();
                let result = self.0.try_write_captured();
                assert!(result.is_ok(), "{result:?}: {needs:?}, {:?}", self.0.store.file_stats());
            } else if let Some(work) = needs.work {
                failures += u32::from(work.step().is_err());
                assert!(failures < 10, "{:?}", self.0.store.file_stats());
            } else {
                return;
            }
        }
    }

    /// Applies a command that adds data. Returns `false` if the leader would reject it.
    fn add(&mut self, command: &Bytes) -> bool {
        self.settle();
        let needs = |volume: &Self| volume.0.store.file_needs();
        while needs(self).expendable_bytes > 0 && self.free() <= needs(self).reserved_bytes {
            self.0.snapshots.state_files().set_space_wanted(true);
            self.settle();
        }
        let fits = self.free() > needs(self).reserved_bytes;
        if fits {
            self.0.apply(command);
        }
        fits
    }

    /// Offers a command to the leader until it has decided.
    fn admit(&mut self, command: &Bytes) -> Result<(), NotAdmitted> {
        for _ in 0..20 {
            match self.0.store.admits(command, 0) {
                Err(NotAdmitted::Undecided(_)) => self.settle(),
                decided => return decided,
            }
        }
        panic!("the command waits forever");
    }

    fn delete(&mut self, keys: Keys) -> Result<(), NotAdmitted> {
        let command = txn([TxnOp::Delete(keys)]);
        self.admit(&command)?;
        self.0.apply(&command);
        self.settle();
        Ok(())
    }
}

/// Returns a command that puts 100 keys that do not compress, with tiny values.
fn put_random_keys(chance: &mut Chance) -> Bytes {
    let mut key =
        || -> Bytes { (0..48).map(|_| b"0123456789abcdef"[chance.below(16) as usize]).collect() };
    txn((0..100).map(|_| TxnOp::Put(key(), "job".into())))
}

#[test]
fn a_queue_never_fills_its_volume() {
    let (mut volume, chance) = (OnVolume(new_member(1, OPTIONS)), &mut Chance::new(1, 0));
    for round in 0..40 {
        for _ in 0..6 {
            assert!(volume.add(&put_random_keys(chance)), "round {round}");
        }
        volume.delete(Keys::ALL).unwrap();
    }
    assert!(volume.0.store.oldest_revision() > 1);
}

fn full_of_small_keys() -> OnVolume {
    let mut volume = OnVolume(new_member(1, OPTIONS));
    let mut first = 0;
    while volume.add(&put_jobs(first..first + 100, 100)) {
        first += 100;
    }
    volume
}

#[test]
fn small_keys_fill_most_of_the_volume_and_can_be_deleted_at_once() {
    let mut volume = full_of_small_keys();
    assert!(volume.free() < OnVolume::BYTES / 4, "{} bytes are free", volume.free());
    volume.delete(Keys::ALL).unwrap();
    assert!(volume.add(&put_jobs(0..100, 100)));
}

#[test]
fn an_outdated_estimate_of_the_free_space_rejects_no_deletion() {
    let mut volume = full_of_small_keys();
    // Background work has written files and deleted them again since the last measurement.
    volume.0.snapshots.state_files().set_free_space(Space::Bytes(0));
    volume.0.store.reclaim();
    volume.0.settle();
    volume.delete(Keys::ALL).unwrap();
}

#[test]
fn a_deletion_that_does_not_fit_waits_for_an_unfinished_checkpoint() {
    let (mut volume, chance) = (OnVolume(new_member(1, OPTIONS)), &mut Chance::new(1, 0));
    while volume.add(&put_random_keys(chance)) {}
    volume.0.capture();
    let admitted = volume.0.store.admits(&txn([TxnOp::Delete(Keys::ALL)]), 0);
    assert!(matches!(admitted, Err(NotAdmitted::Undecided(_))));
}

#[test]
fn a_deletion_whose_tombstones_do_not_fit_succeeds_in_parts() {
    let (mut volume, chance) = (OnVolume(new_member(1, OPTIONS)), &mut Chance::new(1, 0));
    while volume.add(&put_random_keys(chance)) {}
    assert!(volume.free() < OnVolume::BYTES / 4, "{} bytes are free", volume.free());

    let Err(NotAdmitted::Invalid(why)) = volume.delete(Keys::ALL) else {
        panic!("it was admitted")
    };
    assert!(why.contains("or more parts"), "{why}");
    for end in ["3", "6", "9", "c", "g"] {
        volume.delete(Keys::Between("0".into(), end.into())).unwrap();
    }
    assert_eq!(volume.0.store.key_count(), 0);
    assert!(volume.add(&put_random_keys(chance)));
}

#[test]
fn the_reserve_covers_long_keys_with_a_lease_among_short_keys() {
    let (mut volume, chance) = (OnVolume(new_member(1, OPTIONS)), &mut Chance::new(1, 0));
    for first in (0..2000).step_by(100) {
        assert!(volume.add(&put_jobs(first..first + 100, 0)));
    }
    volume.0.apply(&Command::GrantLease { id: 1, ttl_ms: 1 << 30 }.encode());
    let mut put_leased = || {
        let key = (0..1000).map(|_| chance.below(256) as u8).collect();
        txn([TxnOp::Update { key, value: Some(Bytes::new()), lease: Some(1) }])
    };
    while volume.add(&put_leased()) {}
    volume.0.apply(&Command::RevokeLease(1).encode());
    assert!(volume.add(&put_leased()));
}

#[test]
fn deletions_on_a_full_volume_wait_until_earlier_ones_are_reclaimed() {
    let (mut volume, chance) = (OnVolume(new_member(1, OPTIONS)), &mut Chance::new(1, 0));
    let mut keys = Vec::new();
    loop {
        let key: Bytes = (0..1000).map(|_| chance.below(256) as u8).collect();
        if !volume.add(&txn([TxnOp::Put(key.clone(), Bytes::new())])) {
            break;
        }
        keys.push(key);
    }

    // The background work runs only while a deletion is waiting.
    let mut waits = 0;
    for key in keys {
        let command = txn([TxnOp::Delete(Keys::One(key))]);
        if let Err(why) = volume.0.store.admits(&command, 0) {
            assert!(matches!(why, NotAdmitted::Undecided(_)), "{why:?}");
            waits += 1;
            assert_eq!(volume.admit(&command), Ok(()));
        }
        volume.0.apply(&command);
        volume.measure();
    }
    assert!(waits > 0 && volume.add(&put_jobs(0..100, 100)));
}

#[test]
fn updates_of_small_keys_need_an_early_checkpoint_only_if_the_index_is_not_cached() {
    for (cache_bytes, is_wanted) in [(1 << 20, true), (1 << 30, false)] {
        let options = StorageOptions { cache_bytes, memtable_bytes: 32 << 20, ..OPTIONS };
        let mut member = new_member(1, options);
        let put_all = |member: &mut Member| {
            for first in (0..25_000).step_by(100) {
                assert!(!member.store.file_needs().wants_checkpoint);
                member.apply(&put_jobs(first..first + 100, 1));
            }
            member.store.file_needs().wants_checkpoint
        };
        // The replay of a new key reads no leaf of the index.
        assert!(!put_all(&mut member));
        member.checkpoint();
        assert_eq!(put_all(&mut member), is_wanted);
    }
}

#[test]
fn frequent_lists_make_the_store_drop_the_compacted_tombstones_in_their_way() {
    for is_flushed in [false, true] {
        let mut member = new_member(1, StorageOptions { memtable_bytes: 32 << 20, ..OPTIONS });
        // The tombstones are a small part of the index, and free little space.
        for first in (100_000..120_000).step_by(100) {
            member.apply(&put_jobs(first..first + 100, 100));
        }
        member.checkpoint();
        for first in (0..2000).step_by(100) {
            member.apply(&put_jobs(first..first + 100, 3));
            member.apply(&txn([TxnOp::Delete(Keys::Between(job(first + 1), job(first + 100)))]));
        }
        if is_flushed {
            member.checkpoint();
        }
        let list = |member: &mut Member, times: usize| {
            for _ in 1..times {
                first_keys(member, Keys::Between(job(0), job(2000)), 100);
                member.settle();
            }
            let (keys, visited) = first_keys(member, Keys::Between(job(0), job(2000)), 100);
            assert_eq!(keys, Vec::from_iter((0..2000).step_by(100).map(job)));
            visited
        };

        compact(&mut member);
        assert_eq!(list(&mut member, 10), 2000, "a few lists are cheaper than a purge");
        assert_eq!(list(&mut member, 200), 20);
    }
}

#[test]
fn lists_cause_at_most_one_purge_for_each_history_compaction() {
    let mut member = new_member(1, StorageOptions { memtable_bytes: 32 << 20, ..OPTIONS });
    member.apply(&put_jobs([0], 3));
    member.checkpoint();
    compact(&mut member);
    for first in (0..2000).step_by(100) {
        member.apply(&put_jobs(first..first + 100, 3));
        member.apply(&txn([TxnOp::Delete(Keys::Between(job(first + 1), job(first + 100)))]));
    }
    let mut checkpoints = 0;
    for _ in 0..300 {
        assert_eq!(first_keys(&member, Keys::prefix("/queue/"), 100).1, 2000);
        member.store.reclaim();
        checkpoints += u32::from(member.store.file_needs().wants_checkpoint);
        member.settle();
    }
    assert_eq!(checkpoints, 1);
}

#[test]
fn counting_at_a_recent_revision_does_not_visit_all_changed_keys() {
    let mut member = new_member(1, StorageOptions { memtable_bytes: 32 << 20, ..OPTIONS });
    for first in (0..10_000).step_by(100) {
        member.apply(&put_jobs(first..first + 100, 3));
    }
    let revision = member.store.revision();
    member.apply(&put_jobs([5, 20_000, 20_001], 3));
    member.apply(&txn([
        TxnOp::Delete(Keys::Between(job(0), job(7))),
        TxnOp::Put("/x".into(), "".into()),
    ]));
    // A fast read refuses to visit so many keys.
    let count =
        member.store.read_view(revision).count(&Keys::prefix("/queue/"), revision, ReadMode::Fast);
    assert_eq!(count.unwrap(), 10_000);
}
