//! Tests logs that no longer begin at the first entry, because they were compacted or reset to a
//! snapshot.

use raftwright_core::{Index, LogId};
use raftwright_log::{DataDir, Log, OpenError, ReadError, RecoveredLog, Space, Write, WriteError};
use raftwright_testkit::log::model::{entries, vote};
use raftwright_testkit::log::{Crash, MemDisk, Random, format, open, read_all};

fn snapshot(dir: &DataDir, index: u64, term: u64) -> LogId {
    let id = LogId::new(index, term);
    dir.snapshots().unwrap().write(id, b"own", Vec::new(), |to| to.write_all(&[7; 200])).unwrap();
    id
}

/// Writes a log of twenty committed entries, with three or four in each segment.
fn filled(disk: &MemDisk) -> (DataDir, Log) {
    let (dir, mut log) = open(disk, 1).unwrap();
    log.writer.write(&[vote(1, Some(1))]).unwrap();
    for index in 1..=20 {
        let mut write = entries(index, 1, 1, 14_000);
        write.commit_hint = Index(index);
        log.writer.write(&[write]).unwrap();
    }
    (dir, log)
}

fn after_power_cut(disk: &MemDisk, opened: (DataDir, Log)) -> MemDisk {
    drop(opened);
    disk.crash(Crash::PowerNothing, &mut Random(1))
}

fn recovered(disk: &MemDisk) -> RecoveredLog {
    let (_dir, log) = open(&disk.fork(), 9).unwrap();
    let all = read_all(&log, log.recovered.last_index);
    assert_eq!(all.len() as u64, log.recovered.last_index.0 - log.recovered.start.index.0);
    log.recovered
}

fn corruption(disk: &MemDisk) -> String {
    match open(&disk.fork(), 9).map(drop) {
        Err(error @ OpenError::Corrupt { .. }) => error.to_string(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn compaction_frees_segments_for_reuse() {
    let disk = MemDisk::default();
    let (dir, mut log) = filled(&disk);
    let id = snapshot(&dir, 15, 1);
    let (segments, free) = (format::segments(&disk).len(), log.spares.free_bytes());
    let before = disk.operations();
    let start = log.writer.compact(id, 0);
    assert_eq!(disk.operations(), before, "compaction writes nothing");
    assert!((10..=15).contains(&start.index.0), "{start}");
    assert!(log.spares.free_bytes() > free + 3 * 40_000, "the removed segments can be reused");
    assert_eq!(log.writer.compact(id, 0), start);
    let missing = log.reader.read(start.index, Index(20), 1).unwrap_err();
    assert!(matches!(missing, ReadError::Missing { .. }), "{missing}");
    assert!(log.reader.read(start.index.next(), Index(20), 1).is_ok());
    log.writer.write(&[entries(21, 12, 1, 14_000)]).unwrap();
    assert_eq!(format::segments(&disk).len(), segments, "no segment was created");
    let disk = after_power_cut(&disk, (dir, log));
    let found = recovered(&disk);
    assert_eq!((found.start, found.snapshot), (start, Some(id)));
    assert_eq!(
        (found.last_index, &*found.term_starts),
        (Index(32), &[(start.index, start.term)][..])
    );
    assert_eq!(found.commit_hint, Index(20));
}

/// Each process run writes too much for the next startup to copy, but too little to fill a segment
/// after its compaction. The compaction must still be recorded and free segments.
#[test]
fn frequent_restarts_do_not_grow_the_log() {
    for steps in [
        "compact write write",
        "write write compact attest",
        "write write write write compact write",
    ] {
        let mut disk = MemDisk::default();
        disk = after_power_cut(&disk, filled(&disk));
        let (mut files, mut last) = (Vec::new(), 20);
        for start in 2..22 {
            let (dir, mut log) = open(&disk, start).unwrap();
            for step in steps.split(' ') {
                match step {
                    "write" => {
                        last = log.writer.write(&[entries(last + 1, 1, 1, 14_000)]).unwrap().0
                    }
                    "compact" => drop(log.writer.compact(snapshot(&dir, last, 1), 0)),
                    _ => drop(log.writer.attest().unwrap()),
                }
            }
            disk = after_power_cut(&disk, (dir, log));
            files.push(format::segments(&disk).len());
        }
        assert_eq!(files.first(), files.last(), "{steps}: {files:?}");
        assert_eq!(recovered(&disk).last_index, Index(last));
    }
}

#[test]
fn a_compaction_after_a_restart_does_not_reduce_the_free_space() {
    let mut disk = MemDisk::default();
    disk = after_power_cut(&disk, filled(&disk));
    let (dir, mut log) = open(&disk, 2).unwrap();
    // The oldest segment is smaller than the free space in the newest segment.
    for through in 1..=20 {
        let free = log.spares.free_bytes();
        log.writer.compact(snapshot(&dir, through, 1), 0);
        assert!(log.spares.free_bytes() >= free, "through {through}");
    }
}

#[test]
fn a_compaction_retains_entries_for_lagging_members() {
    let disk = MemDisk::default();
    let (dir, mut log) = filled(&disk);
    let id = snapshot(&dir, 20, 1);
    let more = log.writer.compact(id, 3 * 65_536).index;
    let less = log.writer.compact(id, 65_536).index;
    let none = log.writer.compact(id, 0).index;
    assert!(Index(0) < more && more < less && less < none, "{more} {less} {none}");
}

/// Truncated entries must not affect the choice of where the compacted log begins.
#[test]
fn the_log_does_not_begin_with_a_segment_that_truncates_older_entries() {
    let disk = MemDisk::default();
    let (dir, mut log) = open(&disk, 1).unwrap();
    log.writer.write(&[vote(1, Some(1)), entries(1, 2, 1, 14_000)]).unwrap();
    log.writer.write(&[entries(3, 4, 1, 14_000)]).unwrap();
    let mut cut = entries(2, 1, 2, 100);
    (cut.truncate_from, cut.hard_state) = (Some(Index(2)), vote(2, None).hard_state);
    log.writer.write(&[cut, entries(3, 9, 2, 14_000)]).unwrap();
    for through in 1..=11 {
        let term = if through == 1 { 1 } else { 2 };
        let id = snapshot(&dir, through, term);
        let start = log.writer.compact(id, 0);
        assert!(start.index <= id.index && start.index != Index(1), "{start}");
        log.writer.write(&[vote(2 + through, None)]).unwrap();
        let found = recovered(&disk.crash(Crash::PowerNothing, &mut Random(1)));
        assert!(found.start.index <= start.index);
        assert_eq!(found.last_index, Index(11));
    }
    let start = log.writer.compact(LogId::new(11, 2), 0);
    assert!(start.index > Index(3), "{start}");
}

/// If the disk is full and there is no spare segment, the segments that compaction frees must be
/// enough to continue writing.
#[test]
fn a_compaction_allows_writes_on_a_full_disk() {
    let disk = MemDisk::default();
    let (dir, mut log) = filled(&disk);
    disk.set_free(Some(2000));
    let more = [entries(21, 9, 1, 14_000)];
    assert!(matches!(log.writer.write(&more), Err(WriteError::NoSpace { .. })));
    let id = snapshot(&dir, 20, 1);
    let start = log.writer.compact(id, 0);
    log.writer.write(&more).unwrap();
    let disk = after_power_cut(&disk, (dir, log));
    disk.set_free(None);
    let found = recovered(&disk);
    assert_eq!((found.start, found.last_index), (start, Index(29)));
}

#[test]
fn surplus_spares_are_removed_once_a_header_records_their_compaction() {
    let disk = MemDisk::default();
    let (dir, mut log) = filled(&disk);
    let segments = format::segments(&disk).len();
    let start = log.writer.compact(snapshot(&dir, 20, 1), 0);
    log.spares.fit_to_disk(Space::Unknown);
    assert_eq!(format::segments(&disk).len(), segments, "a start would still read them");

    log.writer.attest().unwrap();
    log.writer.expect_growth(1 << 20);
    log.spares.fit_to_disk(Space::Unknown);
    assert_eq!(format::segments(&disk).len(), segments, "the log needs them soon");
    log.writer.expect_growth(0);
    log.spares.fit_to_disk(Space::Unknown);
    assert_eq!(format::segments(&disk).len(), 4, "two segments of the log, and two spares");
    assert_eq!(log.spares.needed_spare_bytes(), None);

    drop((dir, log));
    disk.set_free(Some(0));
    let found = recovered(&disk);
    assert_eq!((found.start, found.last_index), (start, Index(20)));
}

#[test]
fn a_log_continues_after_a_reset_to_a_snapshot() {
    let disk = MemDisk::default();
    let (dir, mut log) = filled(&disk);
    let id = snapshot(&dir, 100, 3);
    let before = recovered(&disk.crash(Crash::PowerNothing, &mut Random(1)));
    assert_eq!((before.start, before.snapshot), (LogId::default(), None));
    assert_eq!(before.last_index, Index(20));
    assert_eq!(before.newer_snapshots, [id]);

    let mut write = entries(101, 2, 4, 50);
    write.reset = Some(id);
    let synced = log.writer.write(&[vote(4, Some(2)), write]).unwrap();
    assert_eq!(synced, Index(102));
    assert!(matches!(log.reader.read(Index(20), Index(99), 1), Err(ReadError::Missing { .. })));
    assert_eq!(log.reader.read(Index(101), Index(200), 9999).unwrap().entries.len(), 2);
    let disk = after_power_cut(&disk, (dir, log));
    let after = recovered(&disk);
    assert_eq!((after.start, after.snapshot, after.last_index), (id, Some(id), Index(102)));
    assert_eq!(Some(after.hard_state), vote(4, Some(2)).hard_state);
    assert_eq!(after.commit_hint, Index(100));
    // The log must keep its start across restarts.
    let mut disk = disk;
    for seed in 10..14 {
        let (dir, mut log) = open(&disk, seed).unwrap();
        assert_eq!(log.recovered.start, id);
        log.writer.write(&[entries(93 + seed, 1, 4, 14_000)]).unwrap();
        disk = after_power_cut(&disk, (dir, log));
    }
}

#[test]
fn an_empty_log_is_reset() {
    let disk = MemDisk::default();
    let (dir, mut log) = open(&disk, 1).unwrap();
    let id = snapshot(&dir, 7, 3);
    let write = Write { reset: Some(id), first: Index(8), ..Write::default() };
    log.writer.write(&[write]).unwrap();
    let found = recovered(&after_power_cut(&disk, (dir, log)));
    assert_eq!((found.start, found.last_index, found.snapshot), (id, Index(7), Some(id)));
    assert_eq!(found.term_starts, [(Index(7), id.term)]);
}

#[test]
fn a_gap_between_snapshot_and_log_is_corruption() {
    let disk = MemDisk::default();
    let (dir, mut log) = filled(&disk);
    let (older, id) = (snapshot(&dir, 14, 1), snapshot(&dir, 18, 1));
    let start = log.writer.compact(older, 0);
    log.writer.write(&[entries(21, 12, 1, 14_000)]).unwrap();
    let disk = after_power_cut(&disk, (dir, log));
    assert_eq!(recovered(&disk).snapshot, Some(id));

    // The newest snapshot is corrupt, but the log reaches back to the older snapshot.
    let whole = disk.read("snap/18-1");
    disk.corrupt("snap/18-1", |bytes| bytes.truncate(300));
    let found = recovered(&disk);
    assert_eq!(found.snapshot, Some(older));
    assert!(found.notes.iter().any(|note| note.contains("snap/18-1: corrupt")), "{found:?}");

    disk.take_away("snap/14-1");
    let what = corruption(&disk);
    let gap = format!("/disk/snap: corrupt at byte 0: the log begins after entry {start}");
    assert!(what.starts_with(&gap), "{what}");
    assert!(what.contains("snap/18-1: corrupt at byte"), "{what}");
    disk.take_away("snap/18-1");
    assert!(corruption(&disk).contains("no usable snapshot covers it: no snapshot was found"));
    disk.put("snap/18-1", whole);
    assert_eq!(recovered(&disk).snapshot, Some(id));
}

/// Opening the log does not read whole snapshots. Finding out which of them is valid is left to the
/// code that reads them.
#[test]
fn a_log_opens_although_a_snapshot_is_unreadable() {
    let disk = MemDisk::default();
    let opened = filled(&disk);
    let (older, id) = (snapshot(&opened.0, 14, 1), snapshot(&opened.0, 18, 1));
    let disk = after_power_cut(&disk, opened);
    disk.lose_sector("snap/18-1", 0);
    let found = recovered(&disk);
    assert_eq!((found.snapshot, found.older_snapshots), (Some(id), vec![older]));
}

#[test]
fn a_missing_first_segment_of_a_compacted_log_is_detected() {
    let disk = MemDisk::default();
    let (dir, mut log) = filled(&disk);
    let id = snapshot(&dir, 10, 1);
    log.writer.compact(id, 0);
    log.writer.write(&[entries(21, 8, 1, 14_000)]).unwrap();
    let start = log.writer.compact(id, 0);
    let disk = after_power_cut(&disk, (dir, log));
    for name in format::segments(&disk) {
        let used = recovered(&disk);
        assert_eq!(used.start, start);
        let lost = disk.fork();
        lost.take_away(&name);
        let spare = match open(&lost, 9) {
            Ok((_, log)) => log.recovered.start == start && log.recovered.last_index == Index(28),
            Err(error) => {
                assert!(error.to_string().contains("missing"), "{error}");
                true
            }
        };
        assert!(spare, "{name} contains entries, but its loss is not reported");
    }
}

/// A new segment header records the compaction, but may be only in the page cache. The segments
/// that it frees must not be overwritten until another header is durable.
#[test]
fn a_compaction_frees_no_segments_before_it_is_durable() {
    for lost_syncs in 0..6 {
        let disk = MemDisk::default();
        let (dir, mut log) = filled(&disk);
        let id = snapshot(&dir, 20, 1);
        log.writer.compact(id, 0);
        disk.fail_sync_after(lost_syncs);
        let failed = log.writer.write(&[entries(21, 9, 1, 14_000)]).is_err();
        drop((dir, log));
        let disk = disk.crash(Crash::Process, &mut Random(1));
        for cut in 0..40 {
            let disk = disk.fork();
            disk.cut_after(cut);
            drop(open(&disk, 5));
            for crash in [Crash::PowerNothing, Crash::PowerTorn(512), Crash::PowerTorn(4096)] {
                let found = recovered(&disk.crash(crash, &mut Random(cut)));
                assert!(found.last_index >= Index(20), "cut at {cut}: {found:?}");
            }
        }
        assert!(failed || lost_syncs > 3, "no sync failed");
    }
}
