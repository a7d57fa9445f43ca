//! Tests that a store takes little memory while the page cache holds its files.

use raftwright_replica::StoreHooks;
use raftwright_store::{
    BATCH_BYTES, Batch, Command, Keys, Range, ReadError, ReadMode, StorageOptions, Txn,
};

use crate::support::member::Member;

const MIB: u64 = 1 << 20;

fn member_with_cache(cache_bytes: u64) -> Member {
    let mut member = Member::new(1, StorageOptions::for_cache(cache_bytes));
    member.use_files();
    member
}

/// Puts this many MiB, in values of 64 KiB.
fn fill(member: &mut Member, mib: u64) {
    for _ in 0..16 * mib {
        let put = Txn::put(format!("key{:05}", member.applied), vec![7; 64 << 10]);
        member.apply(&Command::from(put).encode());
    }
}

/// Returns a member that has this many MiB, all of them only in files.
fn flushed(cache_bytes: u64, mib: u64) -> Member {
    let mut member = member_with_cache(cache_bytes);
    fill(&mut member, mib);
    member.checkpoint();
    // The next memtable has inherited the records.
    fill(&mut member, 1);
    member.checkpoint();
    member
}

fn read_from(member: &Member, keys: Keys, mode: ReadMode) -> Result<Batch, ReadError> {
    member.store.read_view(u64::MAX).read_within(&Range::of(keys), u64::MAX, mode)
}

/// Reads all keys, and returns the size of the cache afterward.
fn cached_after_reading(member: &Member, mode: ReadMode) -> u64 {
    let mut rest = Some(Keys::ALL);
    while let Some(keys) = rest {
        let batch = read_from(member, keys, mode).expect("no error");
        assert!(batch.records.iter().all(|record| record.value() == [7; 64 << 10]));
        assert!(batch.read_bytes < 2 * BATCH_BYTES, "a batch must be quick");
        rest = batch.next.map(Keys::From);
    }
    member.store.file_stats().cache_bytes
}

#[test]
fn a_store_that_fits_the_page_cache_reads_it_in_place_and_keeps_a_small_cache() {
    let mut member = flushed(256 * MIB, 40);
    member.disk.enable_page_cache();
    assert!(member.store.file_stats().cache_bytes < MIB, "a flush caches nothing");
    assert!((MIB..17 * MIB).contains(&cached_after_reading(&member, ReadMode::Fast)));

    member.storage = raftwright_store::Storage::new(StorageOptions::for_cache(256 * MIB));
    member.restart().expect("no error");
    assert!(cached_after_reading(&member, ReadMode::Blocking) < 17 * MIB);
}

#[test]
fn a_store_that_outgrows_the_memory_uses_the_whole_cache() {
    let member = flushed(24 * MIB, 50);
    member.disk.enable_page_cache();
    assert!(cached_after_reading(&member, ReadMode::Blocking) > 20 * MIB);
}

#[test]
fn a_store_without_a_page_cache_caches_all_its_records() {
    let mut member = flushed(256 * MIB, 24);
    let error = read_from(&member, Keys::ALL, ReadMode::Fast).expect_err("nothing is cached");
    assert_eq!(error, ReadError::WouldBlock);
    cached_after_reading(&member, ReadMode::Blocking);
    member.checkpoint();
    assert!(member.store.file_stats().cache_bytes > 24 * MIB);
}

#[test]
fn only_a_burst_of_writes_fills_a_whole_memtable() {
    let mut member = member_with_cache(256 * MIB);
    let files = member.snapshots.state_files();
    let wants_checkpoint = |member: &Member| member.store.file_needs().wants_checkpoint;
    fill(&mut member, 5);
    assert!(!wants_checkpoint(&member));
    files.set_running_ms(1000);
    assert!(wants_checkpoint(&member));

    member.checkpoint();
    fill(&mut member, 31);
    assert!(!wants_checkpoint(&member));
    fill(&mut member, 1);
    assert!(wants_checkpoint(&member));

    member.checkpoint();
    files.set_running_ms(60_000);
    fill(&mut member, 3);
    assert!(!wants_checkpoint(&member));
}

#[test]
fn the_files_of_early_flushes_are_not_merged() {
    let mut member = member_with_cache(256 * MIB);
    for _ in 0..18 {
        fill(&mut member, 1);
        member.checkpoint();
        member.settle();
    }
    assert_eq!(member.store.file_stats().value_log_files, 18);
}

#[test]
fn a_get_from_a_small_store_needs_no_file() {
    let member = flushed(256 * MIB, 12);
    let batch = read_from(&member, Keys::One("key00000".into()), ReadMode::Fast);
    assert_eq!(batch.expect("it is in memory").records.len(), 1);
}
