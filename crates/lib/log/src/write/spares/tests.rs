//! Checks that a segment's header stays readable when its file is recycled repeatedly, under every
//! sequence of failed fsyncs and power failures.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::disk::{DiskFile, RealDisk};
use crate::format::segment::{PAGE_BYTES, SegmentFile, SegmentHeader, tests::header};
use crate::recover::{LogOwner, load_and_check_segment};
use crate::write::{WriteCounters, write_header};

/// How often the file is recycled in a row. This is enough for one copy to be torn, for its repair
/// to fail, and for the other copy to be torn.
const USES: u64 = 4;

type HeaderPage = [u8; PAGE_BYTES];

/// The two header pages, both in the page cache and on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Copies {
    cache: [HeaderPage; 2],
    disk: [HeaderPage; 2],
    /// Pages written since the last sync.
    dirty: [bool; 2],
    /// The number of fsyncs that succeed before one fails, and what the failing fsync leaves on
    /// disk.
    fails: Option<(u32, Kept)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kept {
    Nothing,
    Garbage,
    All,
}

/// A fake segment file that consists only of the two header pages.
#[derive(Debug)]
struct FakeSegmentFile(Mutex<Copies>);

impl FakeSegmentFile {
    fn copies(&self) -> MutexGuard<'_, Copies> {
        self.0.lock().unwrap()
    }
}

fn page_number(offset: u64) -> usize {
    usize::try_from(offset).unwrap() / PAGE_BYTES
}

impl DiskFile for FakeSegmentFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        buffer.copy_from_slice(&self.copies().cache[page_number(offset)]);
        Ok(buffer.len())
    }

    fn write_at(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        let mut copies = self.copies();
        copies.cache[page_number(offset)].copy_from_slice(&parts.concat());
        copies.dirty[page_number(offset)] = true;
        Ok(())
    }

    /// Models a kernel that marks pages as clean after a failed fsync, so that no later fsync
    /// writes them.
    fn sync_data(&self) -> io::Result<()> {
        let mut copies = self.copies();
        let kept = match &mut copies.fails {
            Some((0, kept)) => Some(*kept),
            Some((syncs, _)) => {
                *syncs -= 1;
                None
            }
            None => None,
        };
        for page in 0..2 {
            if std::mem::take(&mut copies.dirty[page]) {
                match kept {
                    Some(Kept::Nothing) => {}
                    Some(Kept::Garbage) => copies.disk[page].fill(0xaa),
                    Some(Kept::All) | None => copies.disk[page] = copies.cache[page],
                }
            }
        }
        if kept.is_some() { Err(io::Error::other("input/output error")) } else { Ok(()) }
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(header().segment_bytes)
    }

    fn try_lock(&self) -> io::Result<bool> {
        Ok(true)
    }
}

/// Recycles the file once with every possible fsync failure, and recurses on each result. Returns
/// the number of sequences checked. `known` has that number for the states that were reached before.
fn use_again(
    disk: &RealDisk,
    before: Copies,
    so_far: u64,
    known: &mut BTreeMap<(u64, Copies), u64>,
) -> u64 {
    if let Some(checked) = known.get(&(so_far, before)) {
        return *checked;
    }
    let fails = (0..3).flat_map(|syncs| {
        [Kept::Nothing, Kept::Garbage, Kept::All].map(|kept| Some((syncs, kept)))
    });
    let mut checked = 0;
    for fails in fails.chain([None]) {
        let file = Arc::new(FakeSegmentFile(Mutex::new(Copies { fails, ..before })));
        let SegmentHeader { cluster, incarnation, number, .. } = header();
        let owner = LogOwner {
            cluster,
            id: raftwright_core::NodeId(1),
            incarnation,
            epoch: 0,
            has_database: false,
        };
        let found =
            load_and_check_segment(disk, number, "wal/05.seg", Arc::clone(&file) as _, &owner);
        let found = found.unwrap_or_else(|error| panic!("after {so_far} uses: {error}"));
        checked += 1;
        if so_far == USES {
            return checked;
        }
        let next = SegmentHeader { segment_seq: so_far + 3, ..header() };
        let segment =
            SegmentFile { number, file: Arc::clone(&file) as _, bytes: next.segment_bytes };
        let used = found.spare().repair_header();
        let used = used.and_then(|()| write_header(&segment, &next, &mut WriteCounters::default()));
        assert_eq!(used.is_ok(), file.copies().fails.is_none_or(|(syncs, _)| syncs > 0));
        let killed = *file.copies();
        checked += use_again(disk, killed, so_far + 1, known);
        if used.is_err() {
            checked += use_again(disk, Copies { cache: killed.disk, ..killed }, so_far + 1, known);
        }
    }
    known.insert((so_far, before), checked);
    checked
}

#[test]
fn one_header_copy_stays_valid_after_any_sequence_of_failures() {
    let directory = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(directory.path()).unwrap();
    let (zeros, dirty) = ([[0; PAGE_BYTES]; 2], [false; 2]);
    let new = Copies { cache: zeros, disk: zeros, dirty, fails: None };
    assert!(use_again(&disk, new, 0, &mut BTreeMap::new()) > 100_000);
}
