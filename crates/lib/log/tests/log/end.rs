//! Tests the record of where the log ended, which reveals writes that have vanished without a trace.

use raftwright_core::{Index, LogId, NodeId};
use raftwright_log::RecoveredLog;
use raftwright_testkit::log::model::{entries, vote};
use raftwright_testkit::log::{Crash, MemDisk, Random, format, open};

/// Writes entries 1 to 3 in term 1, and then a vote and entries 4 and 5 in term 2. Returns the disk after
/// a crash, on which the segment has reverted to entry 3.
fn reverted(is_closed: bool) -> MemDisk {
    let disk = MemDisk::default();
    let (_dir, mut log) = open(&disk, 1).unwrap();
    log.writer.write(&[vote(1, Some(1)), entries(1, 3, 1, 10)]).unwrap();
    log.writer.end_recorder().record().unwrap();
    let segment = format::segments(&disk).pop().unwrap();
    let before = disk.read(&segment);
    log.writer.write(&[vote(2, Some(3)), entries(4, 2, 2, 10)]).unwrap();
    if is_closed { log.writer.close() } else { log.writer.end_recorder().record() }.unwrap();
    let disk = disk.crash(Crash::PowerNothing, &mut Random(1));
    disk.corrupt(&segment, |bytes| bytes.copy_from_slice(&before));
    disk
}

fn start(disk: &MemDisk) -> RecoveredLog {
    open(disk, 2).unwrap().1.recovered
}

#[test]
fn a_reverted_end_is_known_as_lost_at_every_later_startup_and_its_vote_is_kept() {
    // After a crash, later entries of the term may have been acknowledged too.
    for (is_closed, last) in [(true, Index(5)), (false, Index::MAX)] {
        let disk = reverted(is_closed);
        for _ in 0..2 {
            let log = start(&disk);
            assert_eq!((log.last_index, log.last_lost_id), (Index(3), Some(LogId::new(last.0, 2))));
            assert_eq!((log.hard_state.term.0, log.hard_state.voted_for), (2, Some(NodeId(3))));
        }
    }
}

#[test]
fn a_corrupt_copy_of_the_record_leaves_the_other_one() {
    let knows_loss = [0, 4096].map(|offset| {
        let disk = reverted(true);
        disk.corrupt("END", |bytes| bytes[offset + 64] ^= 1);
        start(&disk).last_lost_id.is_some()
    });
    assert_eq!(knows_loss.iter().filter(|knows| **knows).count(), 1);
}
