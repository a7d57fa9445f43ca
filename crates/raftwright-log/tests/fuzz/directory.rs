//! A fuzz target for whole data directories. A read-only inspection and a startup must agree, and a
//! log that opens must be usable.

use std::sync::Arc;

use raftwright_core::{NodeId, Term};
use raftwright_log::{
    DataDir, Disk, InspectError, Inspection, Log, OpenError, RecoveredLog, inspect,
};

use crate::{disk_of, files_of, named, small_log};
use raftwright_testkit::fuzz::image::{Files, SEAL_ALL, pack, unpack};
use raftwright_testkit::fuzz::{Cap, Named, Target, Verdict, fuzz, within};
use raftwright_testkit::log::model::{Model, entries, vote};
use raftwright_testkit::log::{MemDisk, Random, format, open, open_with, read_all, small};

/// The memory limit. It covers the 1 MiB read-ahead buffer and the segment files, which are small
/// but also live in memory.
const DIRECTORY: Cap = Cap { base: 6 << 20, each: 512 };

#[test]
fn data_directory() {
    let target = Target {
        name: "data_directory",
        words: &[
            b"wal/4294967295.seg",
            b"wal/4294967294.seg",
            b"wal/01.seg",
            b"wal/00.tmp",
            b"NODE",
            b"SHOWN",
            b"RBLK",
            b"RAFTSLOT",
            &[0, 0, 1, 0],
            &[1, 0x80, 0, 0],
            &[0xff; 8],
        ],
        bytes_max: 1 << 15,
        runs: 6000,
        check: |input| directory(&unpack(input), input.len()),
    };
    fuzz(&target, || {
        let mut made = Vec::new();
        for seed in [0, 1, 2, 5, 8, 11] {
            let mut random = Random(seed);
            let (disk, mut model) = (MemDisk::default(), Model::default());
            for start in 0..1 + seed % 3 {
                let options = raftwright_log::Options {
                    segment_bytes_start: 32 << 10,
                    ..small(seed * 10 + start)
                };
                let (_dir, mut log) = open_with(&disk, options).expect("a log");
                for _ in 0..random.below(5) {
                    log.writer.write(&[model.random_write(&mut random, 60)]).expect("written");
                }
            }
            disk.take_away("LOCK");
            made.push(named("a log", pack(SEAL_ALL, &files_of(&disk))));
        }
        made.extend(strange_directories());
        made
    });
}

/// Returns directories that no server would create.
fn strange_directories() -> Vec<Named> {
    let mut good = files_of(&small_log());
    good.remove("LOCK");
    let mut made = vec![named("nothing at all", vec![SEAL_ALL])];
    let mut strange = |what: &str, change: &dyn Fn(&mut Files)| {
        let mut files = good.clone();
        change(&mut files);
        made.push(named(what, pack(SEAL_ALL, &files)));
    };
    for number in ["4294967295", "4294967294", "2147483647", "99"] {
        let name = format!("wal/{number}.seg");
        strange("a segment with a high number", &|files| {
            files.insert(name.clone(), vec![0; 32 << 10]);
        });
    }
    for bytes in [0, 1, 4095, 32_767, 32_769, 40_960, 65_535, 65_536] {
        strange("a segment of another size", &|files| {
            files.insert("wal/07.seg".into(), vec![0; bytes]);
        });
        strange("the segment cut or grown", &|files| {
            files.get_mut("wal/00.seg").expect("there").resize(bytes, 0);
        });
    }
    for name in ["NODE", "SHOWN", "LOCK", "wal/00.seg"] {
        strange("a file gone", &|files| drop(files.remove(name)));
        strange("a file empty", &|files| drop(files.insert(name.into(), Vec::new())));
        strange("a file of something else", &|files| {
            drop(files.insert(name.into(), vec![0x41; 300]))
        });
    }
    strange("the segment twice", &|files| {
        let segment = files["wal/00.seg"].clone();
        files.insert("wal/01.seg".into(), segment);
    });
    strange("a block that ends behind the segment", &|files| {
        let segment = files.get_mut("wal/00.seg").expect("there");
        let last = format::blocks(segment).last().expect("a block").offset;
        segment[last + 68..last + 72].copy_from_slice(&30_000_u32.to_le_bytes());
    });
    strange("a mark that carries entries", &|files| {
        let segment = files.get_mut("wal/00.seg").expect("there");
        let block = format::blocks(segment).into_iter().rfind(|block| block.flags == 1);
        // Change the flags from `ENTRIES` to `ENTRIES | ATTEST`.
        segment[block.expect("a block with entries").offset + 4] |= 16;
    });
    strange("a table of more peers than fit a header", &|files| {
        let segment = files.get_mut("wal/00.seg").expect("there");
        let last = format::blocks(segment).last().expect("a block").offset;
        segment[last + 4..last + 6].copy_from_slice(&8_u16.to_le_bytes());
        segment[last + 64..last + 72].copy_from_slice(&(3900_u64 << 32).to_le_bytes());
        segment[last + 128..last + 128 + 3900].fill(3);
    });
    made
}

/// Terms, indexes and other counters slightly above this value are treated as corruption. The
/// margin is needed because a startup increases some of them.
const COUNTED_MAX: u64 = (1 << 62) - 100;

/// Inspects a directory, opens it, reads all entries, writes to it, and opens it again.
pub(crate) fn directory(files: &Files, length: usize) -> Verdict {
    let disk = disk_of(files);
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let mut looked = within(DIRECTORY, length, || look(&shared));
    assert_eq!(files_of(&disk), *files, "the inspection changed a file");
    let opened = within(DIRECTORY, length, || open(&disk, 9));
    agree(&looked, &opened);
    if let (Ok(looked), Ok((_, log))) = (&mut looked, &opened) {
        within(DIRECTORY, length, || looked.read_snapshots(&mut |_| {})).expect("listed");
        for row in &looked.snapshots {
            let read = log.snapshots.open(row.id).and_then(|reader| reader.verify());
            assert_eq!(read.is_ok(), row.fault.is_none(), "{row:?}: {read:?}");
        }
    }
    let (dir, mut log) = opened.map_err(|error| error.to_string())?;
    let last = log.recovered.last_index;
    let before = within(DIRECTORY, length, || read_all(&log, last));
    let newest = log.recovered.term_starts.last().map_or(Term(0), |(_, term)| *term);
    let next = log.recovered.hard_state.term.max(newest).next();
    let boot = log.recovered.boot;
    let segments = looked.as_ref().map(|looked| &*looked.segments).unwrap_or_default();
    let counted = segments.iter().map(|segment| segment.order.max(segment.base)).max().unwrap_or(0);
    if counted.max(next.0).max(boot.epoch).max(last.0) >= COUNTED_MAX {
        // A counter is near its maximum, so appending another entry could make the log invalid.
        return Ok("a log at the end of all counting".into());
    }
    let entry = entries(last.0 + 1, 1, next.0, 30);
    log.writer.write(&[vote(next.0, Some(1)), entry]).expect("the log can be written");
    drop((dir, log));
    let (_dir, log) = open(&disk, 10).expect("the log can be opened again");
    assert_eq!(log.recovered.hard_state.term, next);
    assert_eq!(log.recovered.last_index, last.next());
    assert_eq!(log.recovered.boot.epoch, boot.epoch + 1);
    assert_eq!(log.recovered.hard_state.voted_for, Some(NodeId(1)));
    let after = read_all(&log, last.next());
    assert_eq!(after[..before.len()], before);
    let torn = if looked.is_ok_and(|l| l.cut.is_some()) { ", torn" } else { "" };
    Ok(format!("a log{torn}"))
}

/// Reads everything that is reachable through the read-only inspection API.
fn look(disk: &Arc<dyn Disk>) -> Result<Inspection, InspectError> {
    let inspection = inspect(disk, &mut |progress| assert!(progress.done <= progress.total))?;
    for segment in &inspection.segments {
        let mut contents = inspection.contents(segment).expect("a segment that was found");
        for block in &segment.blocks {
            let entries = contents.entries(block).expect("a block that was read can be read");
            assert_eq!(entries.len(), block.count as usize);
        }
    }
    Ok(inspection)
}

/// Checks that an inspection and a startup give the same result.
fn agree(looked: &Result<Inspection, InspectError>, opened: &Result<(DataDir, Log), OpenError>) {
    match (looked, opened) {
        (Ok(looked), Ok((_, log))) => {
            assert!(looked.damages.is_empty(), "{:?}", looked.damages);
            // An inspection does not read `STARTS`, whereas a startup recreates it if it is
            // corrupt.
            let mut started = RecoveredLog { boot: looked.log.boot, ..log.recovered.clone() };
            started.notes.retain(|note| !note.contains("STARTS"));
            assert_eq!(looked.log, started);
        }
        (Ok(looked), Err(refused)) if looked.removed_at.is_none() => {
            let first = looked.damages.first().map(ToString::to_string);
            assert_eq!(first, Some(refused.to_string()));
        }
        // If `NODE` is missing, a startup reports unknown files, whereas an inspection reports the
        // missing `NODE`.
        (Err(_), Err(OpenError::ForeignFiles { .. })) => {}
        (Err(InspectError::Refused(looked)), Err(refused)) => {
            assert_eq!(looked.to_string(), refused.to_string());
        }
        // The directory does not belong to a member, so a startup may either use or reject it.
        _ => {}
    }
}

/// Packing a directory and recomputing its checksums must not change valid files.
#[test]
fn packing_a_directory_keeps_its_files() {
    let files = files_of(&small_log());
    assert_eq!(unpack(&pack(0, &files)), files);
    assert_eq!(unpack(&pack(SEAL_ALL, &files)), files, "the checksums were valid before");
}
