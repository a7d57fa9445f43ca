//! Tests the scrub that reads the log back while it is in use.

use raftwright_core::{Index, LogId};
use raftwright_log::{DataDir, Log, LogFault, LogScrub};
use raftwright_testkit::log::model::{entries, vote};
use raftwright_testkit::log::{MemDisk, open};

const PAGE: u64 = 4096;

fn append(log: &mut Log, indexes: impl Iterator<Item = u64>) {
    for index in indexes {
        let mut write = entries(index, 1, 1, 14_000);
        write.commit_hint = Index(index);
        log.writer.write(&[write]).unwrap();
    }
}

/// Returns a log of several segments. The first starts with a vote.
fn filled() -> (DataDir, Log, LogScrub) {
    let (dir, mut log) = open(&MemDisk::default(), 1).unwrap();
    log.writer.write(&[vote(1, Some(1))]).unwrap();
    append(&mut log, 1..=20);
    let mut scrub = LogScrub::new(log.reader.clone());
    assert_eq!(scrub.step(u64::MAX), Ok(()));
    (dir, log, scrub)
}

fn overwrite(dir: &DataDir, name: &str, offset: u64, bytes: &[u8]) {
    dir.disk().open(&format!("wal/{name}")).unwrap().write_at(&[bytes], offset).unwrap();
}

#[test]
fn overwritten_headers_and_newest_entries_are_detected_without_a_full_scrub() {
    let (dir, _log, mut scrub) = filled();
    overwrite(&dir, "00.seg", 0, &[7; PAGE as usize]);
    assert_eq!(scrub.step(0), Ok(()), "one copy of the header is enough");
    overwrite(&dir, "00.seg", PAGE, &[0; PAGE as usize]);
    assert!(matches!(scrub.step(0), Err(LogFault::Overwritten(it)) if it.contains("00.seg")));

    let (dir, mut log, mut scrub) = filled();
    for name in dir.disk().list("wal").unwrap() {
        let bytes = dir.disk().file_bytes(&format!("wal/{name}")).unwrap() - 2 * PAGE;
        overwrite(&dir, &name, 2 * PAGE, &vec![0; bytes as usize]);
    }
    assert!(matches!(scrub.step(0), Err(LogFault::Overwritten(_))));
    append(&mut log, 21..=21);
    assert!(matches!(scrub.step(1), Err(LogFault::Overwritten(_))), "new entries hide nothing");
}

#[test]
fn a_corrupt_block_is_reported_until_it_is_compacted() {
    for offset in [2 * PAGE + 60, 6 * PAGE + 1000] {
        let (dir, mut log, mut scrub) = filled();
        overwrite(&dir, "00.seg", offset, b"garbage");
        let fault = (0..100).find_map(|_| scrub.step(1).err());
        assert!(matches!(fault, Some(LogFault::Corrupt(_))), "{fault:?}");
        assert_eq!(scrub.step(1).err(), fault);

        log.writer.compact(LogId::new(15, 1), 0);
        for index in 21..=40 {
            append(&mut log, index..=index);
            assert_eq!(scrub.step(5 * PAGE), Ok(()));
        }
    }
}

#[test]
fn old_blocks_are_read_again_although_the_log_grows_faster_than_the_scrub() {
    let (dir, mut log, mut scrub) = filled();
    for _ in 0..5 {
        assert_eq!(scrub.step(1), Ok(()));
    }
    overwrite(&dir, "00.seg", 6 * PAGE + 1000, b"garbage");
    let fault = (0..30).find_map(|step| {
        append(&mut log, 21 + 2 * step..=22 + 2 * step);
        scrub.step(1).err()
    });
    assert!(matches!(fault, Some(LogFault::Corrupt(_))), "{fault:?}");
}
