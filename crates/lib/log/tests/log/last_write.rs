//! Tests recovery of the last write, which no later block can prove durable. If the write is torn,
//! it was never acknowledged and nothing is lost. If it is corrupt, the log must remember that it
//! may have lost entries.

use std::ops::Range;

use raftwright_core::{Index, LogId, NodeId};
use raftwright_log::{OpenError, RecoveredLog, Write};
use raftwright_testkit::log::format::{self, PAGE};
use raftwright_testkit::log::model::{entries, vote};
use raftwright_testkit::log::{Crash, MemDisk, Random, open};

const SECTOR: usize = 512;
/// The last entry. Its payload consists of zeros, so it looks like an unwritten sector.
const LAST: LogId = LogId::new(251, 1);

/// A disk right after its last write.
struct Fixture {
    disk: MemDisk,
    segment: String,
    /// The contents of the segment before the last write.
    before: Vec<u8>,
    written: Range<usize>,
}

impl Fixture {
    fn new(is_reused: bool, last: Write) -> Self {
        let disk = MemDisk::default();
        let (_dir, mut log) = open(&disk, 1).unwrap();
        log.writer.write(&[vote(1, Some(1))]).unwrap();
        for index in 1..LAST.index.0 {
            let size = if is_reused { 9000 } else { 10 };
            let commit_hint = Index(index);
            log.writer.write(&[Write { commit_hint, ..entries(index, 1, 1, size) }]).unwrap();
            if is_reused && index % 10 == 0 {
                let id = LogId::new(index, 1);
                log.snapshots.write(id, b"", Vec::new(), |_| Ok(())).unwrap();
                log.writer.compact(id, 0);
            }
        }
        let segment = format::segments(&disk).pop().unwrap();
        let before = disk.read(&segment);
        assert_eq!(before[92] == 1, is_reused);
        log.writer.write(&[last]).unwrap();
        assert_eq!(format::segments(&disk).last(), Some(&segment));
        let end =
            |bytes: &[u8]| format::blocks(bytes).pop().map(|it| it.offset + it.length).unwrap();
        let written = end(&before)..end(&disk.read(&segment));
        Self { disk: disk.crash(Crash::PowerNothing, &mut Random(1)), segment, before, written }
    }

    fn with_entry(is_reused: bool) -> Self {
        Self::new(is_reused, entries(LAST.index.0, 1, 1, 3800))
    }

    fn changed(&self, change: impl FnOnce(&mut [u8])) -> MemDisk {
        let disk = self.disk.fork();
        disk.corrupt(&self.segment, |bytes| change(&mut bytes[self.written.clone()]));
        disk
    }
}

fn start(disk: &MemDisk) -> RecoveredLog {
    open(disk, 2).unwrap().1.recovered
}

fn has_or_misses_last_entry(log: &RecoveredLog) -> bool {
    log.last_index == LAST.index || log.last_lost_id >= Some(LAST)
}

#[test]
fn no_torn_write_counts_as_a_loss() {
    for is_reused in [false, true] {
        let fixture = Fixture::with_entry(is_reused);
        for missing in 1..=u8::MAX {
            let disk = fixture.changed(|page| {
                let old = fixture.before[fixture.written.clone()].chunks(SECTOR);
                for (number, (sector, old)) in page.chunks_mut(SECTOR).zip(old).enumerate() {
                    if missing >> number & 1 == 1 {
                        sector.copy_from_slice(old);
                    }
                }
            });
            assert_eq!(start(&disk).last_lost_id, None, "{is_reused} {missing:08b}");
        }
    }
}

#[test]
fn a_flipped_bit_is_never_mistaken_for_a_torn_write() {
    for is_reused in [false, true] {
        let fixture = Fixture::with_entry(is_reused);
        for at in (0..160).chain((160..PAGE).step_by(23)) {
            let log = start(&fixture.changed(|page| page[at] ^= 1 << (at % 8)));
            assert!(has_or_misses_last_entry(&log), "{is_reused} {at}");
        }
    }
}

#[test]
fn overwritten_sectors_are_never_mistaken_for_a_torn_write() {
    for is_reused in [false, true] {
        let fixture = Fixture::with_entry(is_reused);
        for first in 0..8 {
            for end in first + 1..=8 {
                let log =
                    start(&fixture.changed(|page| page[first * SECTOR..end * SECTOR].fill(0x5a)));
                assert!(has_or_misses_last_entry(&log), "{is_reused} {first}..{end}");
            }
        }
    }
}

#[test]
fn lost_entries_are_remembered_across_restarts_until_the_log_is_complete() {
    let disk = Fixture::with_entry(false).changed(|page| page[300] ^= 1);
    for (seed, writes) in [(2, 0), (3, 1), (4, 20), (5, 0)] {
        let (_dir, mut log) = open(&disk, seed).unwrap();
        assert_eq!(log.recovered.last_lost_id, Some(LAST));
        for _ in 0..writes {
            log.writer.write(&[vote(seed, None)]).unwrap();
        }
    }
    let (dir, mut log) = open(&disk, 6).unwrap();
    log.writer.write(&[Write { is_log_complete: true, ..vote(6, None) }]).unwrap();
    drop((dir, log));
    assert_eq!(start(&disk).last_lost_id, None);
}

#[test]
fn old_corruption_in_a_reused_segment_is_not_reported_as_lost_entries() {
    let disk = MemDisk::default();
    let (dir, mut log) = open(&disk, 1).unwrap();
    log.writer.write(&[vote(1, Some(1))]).unwrap();
    drop((dir, log));
    for seed in 2..8 {
        let old = format::segments(&disk).pop().unwrap();
        assert_eq!(open(&disk, seed).unwrap().1.recovered.last_lost_id, None);
        let end = format::blocks(&disk.read(&old)).pop().map(|it| it.offset + it.length).unwrap();
        disk.corrupt(&old, |bytes| bytes[end..].fill(0x5a));
    }
}

#[test]
fn a_vote_survives_one_corrupt_copy_and_is_never_forgotten() {
    let fixture = Fixture::new(false, vote(2, Some(3)));
    for copy in [0, PAGE] {
        let log = start(&fixture.changed(|pages| pages[copy + 90] ^= 1));
        assert_eq!(log.hard_state.voted_for, Some(NodeId(3)));
    }
    let both = fixture.changed(|pages| pages.chunks_mut(PAGE).for_each(|page| page[90] ^= 1));
    assert!(matches!(open(&both, 2), Err(OpenError::Corrupt { .. })));
}
