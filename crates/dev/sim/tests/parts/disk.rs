//! Tests the simulated disk: its possible contents after a power failure, failed fsyncs, a full
//! disk and a slow disk. The simulations rely on this disk losing as much data as a real disk can.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use raftwright_core::Time;
use raftwright_log::{Disk, DiskFile};
use raftwright_sim::disk::{FailureMode, PAGE_BYTES, SECTOR_BYTES, SimulatedDisk};

const OLD: u8 = b'o';
const NEW: u8 = b'n';
/// Stands for a sector that contains garbage.
const GARBAGE: u8 = b'!';

/// Creates a file that is filled with `OLD`, and makes its name and contents durable.
fn file(sim_disk: &SimulatedDisk, name: &str, bytes: usize) -> (Arc<dyn Disk>, Arc<dyn DiskFile>) {
    let disk = sim_disk.mount();
    let file = disk.create(name).unwrap();
    file.write_at(&[&vec![OLD; bytes]], 0).unwrap();
    file.sync_all().unwrap();
    disk.sync_dir(".").unwrap();
    (disk, file)
}

fn contents(file: &dyn DiskFile) -> Vec<u8> {
    let mut bytes = vec![0; file.bytes().unwrap() as usize];
    assert_eq!(file.read_at(&mut bytes, 0).unwrap(), bytes.len());
    bytes
}

fn open(sim_disk: &SimulatedDisk, name: &str) -> io::Result<Vec<u8>> {
    Ok(contents(&*sim_disk.mount().open(name)?))
}

/// Summarizes each sector as one byte: [`OLD`], [`NEW`], zero, or [`GARBAGE`].
fn sectors(bytes: &[u8]) -> Vec<u8> {
    let of = |sector: &[u8]| {
        let whole = sector.iter().all(|byte| *byte == sector[0]);
        if whole { sector[0] } else { GARBAGE }
    };
    bytes.chunks(SECTOR_BYTES).map(of).collect()
}

/// Runs `writes` on a two-page file, followed by a power failure, with many seeds. Returns all
/// distinct contents that result.
fn left(writes: impl Fn(&dyn DiskFile)) -> BTreeSet<Vec<u8>> {
    let mut seen = BTreeSet::new();
    for seed in 0..3000 {
        let sim_disk = SimulatedDisk::new(seed);
        let (_disk, file) = file(&sim_disk, "a", 2 * PAGE_BYTES);
        writes(&*file);
        sim_disk.cut_power();
        seen.insert(sectors(&open(&sim_disk, "a").unwrap()));
    }
    seen
}

#[test]
fn a_power_cut_keeps_any_subset_of_the_unsynced_sectors() {
    let seen = left(|file| file.write_at(&[&[NEW; 3 * SECTOR_BYTES]], 0).unwrap());
    let written: BTreeSet<&[u8]> = seen.iter().map(|all| &all[..3]).collect();
    let garbage = |sectors: &[u8]| sectors.iter().filter(|held| **held == GARBAGE).count();
    let (ruined, whole): (Vec<&[u8]>, Vec<&[u8]>) =
        written.into_iter().partition(|sectors| garbage(sectors) > 0);
    assert_eq!(whole.len(), 8, "every subset of the three sectors: {whole:?}");
    assert_eq!(
        ruined.len(),
        3 * 4,
        "one sector is garbage, with every subset of the other two: {ruined:?}"
    );
    assert!(
        ruined.iter().all(|sectors| garbage(sectors) == 1),
        "at most one sector is garbage: {ruined:?}"
    );
    let old = |all: &Vec<u8>| all[3..].iter().all(|held| *held == OLD);
    assert!(seen.iter().all(old), "sectors that were not written are old");
}

#[test]
fn a_later_write_may_survive_an_earlier_one() {
    let seen = left(|file| {
        for page in [0, 1] {
            file.write_at(&[&[NEW; PAGE_BYTES]], (page * PAGE_BYTES) as u64).unwrap();
        }
    });
    let (old, new) = ([OLD; 8], [NEW; 8]);
    let any = [[new, old], [old, new]].map(|pages| seen.contains(&pages.concat()));
    assert_eq!(any, [true, true], "whole pages, in any order");
}

#[test]
fn a_power_cut_affects_each_file_separately() {
    let mut seen = BTreeSet::new();
    for seed in 0..500 {
        let sim_disk = SimulatedDisk::new(seed);
        for name in ["a", "b"] {
            let (_disk, file) = file(&sim_disk, name, SECTOR_BYTES);
            file.write_at(&[&[NEW; SECTOR_BYTES]], 0).unwrap();
        }
        sim_disk.cut_power();
        seen.insert(["a", "b"].map(|name| open(&sim_disk, name).unwrap() == [NEW; SECTOR_BYTES]));
    }
    assert_eq!(seen.len(), 4, "{seen:?}");
}

#[test]
fn synced_data_survives_a_power_cut_and_written_data_a_kill() {
    for seed in 0..100 {
        let sim_disk = SimulatedDisk::new(seed);
        let (_disk, file) = file(&sim_disk, "a", SECTOR_BYTES);
        file.write_at(&[&[NEW; SECTOR_BYTES]], 0).unwrap();
        sim_disk.end_process();
        assert!(file.sync_data().is_err(), "the process has ended");
        assert_eq!(open(&sim_disk, "a").unwrap(), [NEW; SECTOR_BYTES]);
        let disk = sim_disk.mount();
        disk.open("a").unwrap().sync_data().unwrap();
        sim_disk.cut_power();
        assert_eq!(open(&sim_disk, "a").unwrap(), [NEW; SECTOR_BYTES]);
    }
}

#[test]
fn a_file_may_have_grown_without_its_bytes() {
    let mut seen = BTreeSet::new();
    for seed in 0..500 {
        let sim_disk = SimulatedDisk::new(seed);
        let (_disk, file) = file(&sim_disk, "a", SECTOR_BYTES);
        file.write_at(&[&[NEW; SECTOR_BYTES]], SECTOR_BYTES as u64).unwrap();
        sim_disk.cut_power();
        let left = open(&sim_disk, "a").unwrap();
        assert_eq!(left[..SECTOR_BYTES], [OLD; SECTOR_BYTES]);
        seen.insert(sectors(&left).get(1).copied());
    }
    let any = [None, Some(0), Some(NEW), Some(GARBAGE)];
    assert_eq!(seen, any.into(), "old contents, zeros, new contents, or garbage");
}

#[test]
fn names_are_durable_once_their_directory_is_synced() {
    let mut seen = BTreeSet::new();
    for seed in 0..300 {
        let sim_disk = SimulatedDisk::new(seed);
        let (disk, _) = file(&sim_disk, "a", SECTOR_BYTES);
        disk.rename("a", "b").unwrap();
        drop(disk.create("c").unwrap());
        sim_disk.cut_power();
        seen.insert(sim_disk.mount().list(".").unwrap());
    }
    let any: Vec<&[&str]> = vec![&["a"], &["a", "c"], &["b"], &["b", "c"]];
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), any);

    let sim_disk = SimulatedDisk::new(1);
    let (disk, _) = file(&sim_disk, "a", SECTOR_BYTES);
    disk.rename("a", "b").unwrap();
    disk.sync_dir(".").unwrap();
    sim_disk.cut_power();
    assert_eq!(sim_disk.mount().list(".").unwrap(), ["b"]);
}

#[test]
fn data_of_a_failed_sync_stays_in_the_cache_but_is_never_written() {
    let mut lost = 0;
    for seed in 0..200 {
        let sim_disk = SimulatedDisk::new(seed);
        let (_disk, file) = file(&sim_disk, "a", PAGE_BYTES);
        file.write_at(&[&[NEW; PAGE_BYTES]], 0).unwrap();
        sim_disk.set_crash_point(0, FailureMode::Error);
        assert!(file.sync_data().is_err());
        assert_eq!(contents(&*file), [NEW; PAGE_BYTES], "the cache has the new bytes");
        file.sync_data().unwrap();
        assert_eq!(contents(&*file), [NEW; PAGE_BYTES], "the cache still has the new bytes");
        sim_disk.cut_power();
        let left = sectors(&open(&sim_disk, "a").unwrap());
        assert!(!left.contains(&GARBAGE), "no write is in progress any more");
        lost += usize::from(left.contains(&OLD));
    }
    assert!((50..200).contains(&lost), "{lost} of 200 writes were lost, in part or completely");
}

#[test]
fn an_injected_fault_stops_the_process_or_fails_one_operation() {
    let sim_disk = SimulatedDisk::new(3);
    let (_disk, file) = file(&sim_disk, "a", PAGE_BYTES);
    sim_disk.set_crash_point(1, FailureMode::Error);
    file.write_at(&[b"x"], 0).unwrap();
    assert!(file.write_at(&[b"x"], 0).is_err());
    file.write_at(&[b"x"], 0).unwrap();
    assert!(!sim_disk.has_stopped());
    sim_disk.set_crash_point(0, FailureMode::Stop);
    assert!(file.sync_data().is_err() && sim_disk.has_stopped());
    assert!(file.read_at(&mut [0], 0).is_err(), "the process has ended");
}

#[test]
fn a_read_fails_once() {
    let sim_disk = SimulatedDisk::new(3);
    let (_disk, file) = file(&sim_disk, "a", PAGE_BYTES);
    sim_disk.fail_read_after(1);
    let read = || file.read_at(&mut [0], 0).is_ok();
    assert_eq!([read(), read(), read()], [true, false, true]);
}

#[test]
fn a_full_disk_still_allows_overwriting_allocated_space() {
    let sim_disk = SimulatedDisk::new(3);
    let (disk, file) = file(&sim_disk, "a", PAGE_BYTES);
    sim_disk.fill_with_other_data(1000);
    assert_eq!(disk.free_space().unwrap().as_limit(), 1000);
    let error = file.write_at(&[&[NEW; 3000]], PAGE_BYTES as u64).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    assert_eq!(
        (file.bytes().unwrap(), disk.free_space().unwrap().as_limit()),
        (PAGE_BYTES as u64 + 1000, 0)
    );
    file.write_at(&[&[NEW; PAGE_BYTES]], 0).unwrap();
    drop(disk.create("b").unwrap());
    disk.remove("a").unwrap();
    assert_eq!(disk.free_space().unwrap().as_limit(), PAGE_BYTES as u64 + 1000);
    sim_disk.remove_other_data();
    assert!(disk.free_space().unwrap().as_limit() > 1 << 29);
}

#[test]
fn a_slow_disk_answers_late() {
    let sim_disk = SimulatedDisk::new(3);
    assert_eq!(sim_disk.operation_time(Time(10), 3), 3);
    sim_disk.slow_down(Time(200));
    assert_eq!(sim_disk.operation_time(Time(150), 3), 60);
    sim_disk.end_temporary_faults();
    assert_eq!(sim_disk.operation_time(Time(50), 3), 3);
}
