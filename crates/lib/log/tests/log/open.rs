//! Tests opening a corrupt log. An incomplete last write is truncated, any other corruption makes
//! opening fail, and data is never lost silently.

use raftwright_core::{HardState, Index, NodeId, Term};
use raftwright_log::{LogWriter, OpenError, Write};
use raftwright_testkit::log::format::{
    self, BLOCK_FIELDS, BlockPlace, DATA, PAGE, SEGMENT_FIELDS, flip,
};
use raftwright_testkit::log::model::{entries, vote};
use raftwright_testkit::log::{MemDisk, Random, open, read_all};

const ENTRIES: u16 = 1;
const HARD_STATE: u16 = 2;

/// A log with two full segments and a third, partly filled one. The last commit contains a vote and
/// two entries of 5000 bytes, and is not followed by an ATTEST block.
struct Fixture {
    disk: MemDisk,
    last: u64,
    /// The segments in use, oldest first.
    segments: Vec<String>,
    /// The blocks of the newest segment.
    tail: Vec<BlockPlace>,
}

fn fill(writer: &mut LogWriter, first: u64, count: u64) {
    for index in first..first + count {
        writer.write(&[entries(index, 1, 1, 3000)]).unwrap();
    }
}

impl Fixture {
    fn new() -> Self {
        let disk = MemDisk::default();
        let (_dir, mut log) = open(&disk, 1).unwrap();
        log.writer.write(&[vote(1, Some(1))]).unwrap();
        fill(&mut log.writer, 1, 26);
        log.writer.write(&[vote(2, Some(2)), entries(27, 2, 2, 5000)]).unwrap();
        Self::of(disk, 28)
    }

    fn attested() -> Self {
        let disk = MemDisk::default();
        let (_dir, mut log) = open(&disk, 1).unwrap();
        log.writer.write(&[vote(1, Some(1))]).unwrap();
        fill(&mut log.writer, 1, 26);
        log.writer.write(&[vote(2, Some(2)), entries(27, 2, 2, 5000)]).unwrap();
        log.writer.attest().unwrap();
        Self::of(disk, 28)
    }

    fn of(disk: MemDisk, last: u64) -> Self {
        let disk = disk.crash(raftwright_testkit::log::Crash::PowerNothing, &mut Random(1));
        let segments = format::segments(&disk);
        let tail = format::blocks(&disk.read(segments.last().unwrap()));
        Self { disk, last, segments, tail }
    }

    fn newest(&self) -> &str {
        self.segments.last().unwrap()
    }

    fn with(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) -> MemDisk {
        let disk = self.disk.fork();
        disk.corrupt(name, change);
        disk
    }

    /// Returns the blocks of the last commit: two copies of the vote, and the entries.
    fn last_commit(&self) -> [BlockPlace; 3] {
        let at = self.tail.iter().rposition(|block| block.flags == ENTRIES).unwrap();
        self.tail[at - 2..=at].to_vec().try_into().unwrap()
    }

    fn whole(&self, disk: &MemDisk, case: &str) {
        let (_dir, log) = open(disk, 2).unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_eq!(log.recovered.last_index, Index(self.last), "{case}");
        assert!(!log.recovered.is_tail_cut, "{case}: {:?}", log.recovered.notes);
        assert_eq!(read_all(&log, Index(self.last)).len() as u64, self.last);
    }

    fn cut(&self, disk: &MemDisk, last: u64, ambiguous: bool, case: &str) -> HardState {
        let (_dir, log) = open(disk, 2).unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_eq!(log.recovered.last_index, Index(last), "{case}");
        assert_eq!(log.recovered.is_tail_cut, ambiguous, "{case}: {:?}", log.recovered.notes);
        assert_eq!(log.recovered.notes.is_empty(), !ambiguous, "{case}");
        assert_eq!(read_all(&log, Index(last)).len() as u64, last);
        log.recovered.hard_state
    }
}

/// Checks that opening the directory fails with an error at this file and offset, and that no file
/// changes.
fn expect_corruption(
    disk: &MemDisk,
    name: &str,
    offset: usize,
    case: &str,
) -> (Option<Index>, Option<Index>) {
    let before: Vec<_> = disk.names().iter().map(|name| disk.read(name)).collect();
    let error = match open(disk, 2) {
        Ok((_dir, log)) => panic!("{case}: opened with {:?}", log.recovered),
        Err(error) => error,
    };
    let OpenError::Corrupt { file, offset: at, first, last, .. } = &error else {
        panic!("{case}: {error}");
    };
    assert!(file.ends_with(name), "{case}: {error}");
    assert_eq!(*at, offset as u64, "{case}: {error}");
    let after: Vec<_> = disk.names().iter().map(|name| disk.read(name)).collect();
    let lock = disk.names().iter().position(|name| name == "LOCK");
    for (at, (before, after)) in before.iter().zip(&after).enumerate() {
        assert!(before == after || Some(at) == lock, "{case}: a file was changed");
    }
    (*first, *last)
}

#[test]
fn the_test_directories_are_as_described() {
    let fixture = Fixture::new();
    assert_eq!(fixture.segments.len(), 3);
    assert_eq!(fixture.last_commit().map(|block| block.flags), [HARD_STATE, HARD_STATE, ENTRIES]);
    assert!(fixture.tail.len() > 5, "{:?}", fixture.tail);
    fixture.whole(&fixture.disk, "undamaged");
    let attested = Fixture::attested();
    attested.whole(&attested.disk, "undamaged and attested");
}

#[test]
fn a_flipped_bit_in_a_block_before_the_last_commit_is_corruption() {
    let fixture = Fixture::new();
    let name = fixture.newest();
    for block in [&fixture.tail[0], &fixture.tail[2]] {
        for (field, at, length) in BLOCK_FIELDS {
            for byte in at..at + length {
                let disk = fixture.with(name, |segment| flip(segment, block.offset + byte));
                let case = format!("{field} byte {byte}");
                let (first, last) = expect_corruption(&disk, name, block.offset, &case);
                assert_eq!(first, Some(Index(block.first)), "{case}");
                assert_eq!(last, Some(Index(block.first + block.count - 1)), "{case}");
            }
        }
        for byte in [128, 128 + 32, 128 + block.body - 1] {
            let disk = fixture.with(name, |segment| flip(segment, block.offset + byte));
            expect_corruption(&disk, name, block.offset, &format!("body byte {byte}"));
        }
    }
}

#[test]
fn a_flipped_bit_in_a_sealed_segment_is_corruption() {
    let fixture = Fixture::new();
    let name = &fixture.segments[1];
    let blocks = format::blocks(&fixture.disk.read(name));
    // Try the first block, one in the middle, the last one with entries, and the SEAL block.
    for block in [&blocks[0], &blocks[4], &blocks[blocks.len() - 2], &blocks[blocks.len() - 1]] {
        for (field, at, length) in BLOCK_FIELDS {
            let disk = fixture.with(name, |segment| flip(segment, block.offset + at + length - 1));
            expect_corruption(&disk, name, block.offset, field);
        }
    }
}

/// Turns a block into a different valid block with the same number and offset.
fn exchange(segment: &mut [u8], block: &BlockPlace) {
    let header = &mut segment[block.offset..block.offset + 128];
    header[80] ^= 1;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header[..8]), &header[12..]);
    let crc = crc32c::crc32c_append(crc, &(block.offset as u64).to_le_bytes());
    header[8..12].copy_from_slice(&crc.to_le_bytes());
}

#[test]
fn a_valid_block_that_does_not_match_the_next_one_is_corruption() {
    let fixture = Fixture::new();
    let (name, block) = (fixture.newest(), &fixture.tail[2]);
    let disk = fixture.with(name, |segment| exchange(segment, block));
    expect_corruption(&disk, name, block.offset + block.length, "in the newest segment");
    let name = &fixture.segments[1];
    let last = format::blocks(&fixture.disk.read(name)).pop().unwrap();
    let disk = fixture.with(name, |segment| exchange(segment, &last));
    expect_corruption(&disk, name, last.offset + last.length, "the last of a segment");
}

#[test]
fn a_flipped_bit_in_the_last_block_truncates_it_and_is_reported() {
    let fixture = Fixture::new();
    let [_, _, last] = fixture.last_commit();
    let vote = HardState { term: Term(2), voted_for: Some(NodeId(2)) };
    for (field, at, length) in BLOCK_FIELDS {
        for byte in at..at + length {
            let disk = fixture.with(fixture.newest(), |segment| flip(segment, last.offset + byte));
            assert_eq!(fixture.cut(&disk, last.first - 1, true, field), vote);
        }
    }
    for byte in [128, PAGE + 5, 128 + last.body - 1] {
        let disk = fixture.with(fixture.newest(), |segment| flip(segment, last.offset + byte));
        assert_eq!(fixture.cut(&disk, last.first - 1, true, "body"), vote);
    }
}

#[test]
fn corruption_of_an_attested_last_block_is_detected() {
    let fixture = Fixture::attested();
    for block in fixture.last_commit() {
        for (field, at, length) in BLOCK_FIELDS {
            let disk = fixture
                .with(fixture.newest(), |segment| flip(segment, block.offset + at + length - 1));
            expect_corruption(&disk, fixture.newest(), block.offset, field);
        }
    }
    let attest = fixture.tail.last().unwrap();
    let disk = fixture.with(fixture.newest(), |segment| flip(segment, attest.offset + 9));
    fixture.cut(&disk, fixture.last, true, "the ATTEST block contains no data");
}

#[test]
fn one_corrupt_page_never_loses_a_vote() {
    let fixture = Fixture::new();
    let vote = HardState { term: Term(2), voted_for: Some(NodeId(2)) };
    let [one, two, _] = fixture.last_commit();
    for copy in [&one, &two] {
        for (field, at, length) in BLOCK_FIELDS {
            let disk = fixture
                .with(fixture.newest(), |segment| flip(segment, copy.offset + at + length - 1));
            assert_eq!(fixture.cut(&disk, one.first - 1, true, field), vote, "{field}");
        }
        let disk = fixture.with(fixture.newest(), |s| s[copy.offset..copy.offset + PAGE].fill(0));
        assert_eq!(fixture.cut(&disk, one.first - 1, true, "zeroed"), vote);
    }
}

/// After an interrupted startup, the next startup may create a segment with the same sequence
/// number.
#[test]
fn a_header_page_of_an_interrupted_start_is_ignored() {
    let (earlier, disk) = (MemDisk::default(), MemDisk::default());
    drop(open(&earlier, 1).unwrap());
    let (dir, mut log) = open(&disk, 2).unwrap();
    log.writer.write(&[entries(1, 3, 1, 100)]).unwrap();
    drop((dir, log));
    let kept = earlier.read("wal/00.seg");
    for page in [0, 4096] {
        let disk = disk.fork();
        disk.corrupt("wal/00.seg", |segment| {
            segment[page..page + 4096].copy_from_slice(&kept[page..page + 4096])
        });
        let (_dir, log) = open(&disk, 3).unwrap();
        assert_eq!(log.recovered.last_index, Index(3), "page at {page}");
    }
}

#[test]
fn one_valid_copy_of_a_header_is_sufficient() {
    let fixture = Fixture::new();
    for name in &fixture.segments {
        for (field, at, length) in SEGMENT_FIELDS {
            for copy in [0, PAGE] {
                let disk = fixture.with(name, |segment| flip(segment, copy + at + length - 1));
                fixture.whole(&disk, field);
            }
            let disk = fixture.with(name, |segment| {
                flip(segment, at);
                flip(segment, PAGE + at);
            });
            expect_corruption(&disk, name, 0, field);
        }
        let disk = fixture.with(name, |segment| segment[..PAGE].fill(0));
        fixture.whole(&disk, "first copy zeroed");
        let disk = fixture.with(name, |segment| segment.copy_within(PAGE..DATA, 0));
        fixture.whole(&disk, "a copy written over the other");
    }
}

#[test]
fn a_torn_last_commit_is_cut() {
    let fixture = Fixture::new();
    let [one, _, last] = fixture.last_commit();
    let end = last.offset + last.length;
    for sector in [512, PAGE] {
        for from in (one.offset..end).step_by(sector) {
            let disk = fixture.with(fixture.newest(), |segment| segment[from..end].fill(0));
            let case = format!("nothing from byte {from} on");
            // The last sectors of the block are padding, so zeroing them loses nothing.
            if from >= last.offset + format::stored_at(128 + last.body) {
                fixture.whole(&disk, &case);
                continue;
            }
            // A vote block consists only of its header, so it is still complete.
            let empty = from <= last.offset;
            fixture.cut(&disk, one.first - 1, !empty, &case);
        }
    }
    // The device wrote later pages before earlier ones.
    let disk = fixture.with(fixture.newest(), |s| s[one.offset..last.offset + PAGE].fill(0));
    fixture.cut(&disk, one.first - 1, false, "only a body is left");
    let disk = fixture.with(fixture.newest(), |segment| segment[one.offset..last.offset].fill(0));
    fixture.cut(&disk, one.first - 1, true, "only the last block is left");
}

#[test]
fn blocks_in_wrong_places_are_ignored_or_rejected() {
    let fixture = Fixture::new();
    let name = fixture.newest();
    let end = fixture.last_commit()[2].offset + fixture.last_commit()[2].length;
    let older = fixture.disk.read(&fixture.segments[1]);
    let stale = format::blocks(&older)[1].offset;
    let disk = fixture.with(name, |segment| {
        segment[end..end + PAGE].copy_from_slice(&older[stale..stale + PAGE]);
    });
    fixture.cut(&disk, fixture.last, true, "a block of another segment behind the end");
    let own = fixture.tail[2].offset;
    let disk = fixture.with(name, |segment| segment.copy_within(own..own + PAGE, end));
    fixture.cut(&disk, fixture.last, true, "an own block behind the end");
    let other = fixture.tail[1].offset;
    let disk = fixture.with(name, |segment| segment.copy_within(own..own + PAGE, other));
    expect_corruption(&disk, name, other, "an own block over another");
    let disk = fixture.with(name, |segment| {
        let page = segment[own..own + PAGE].to_vec();
        segment.copy_within(other..other + PAGE, own);
        segment[other..other + PAGE].copy_from_slice(&page);
    });
    expect_corruption(&disk, name, other, "two blocks swapped");
    let [_, _, last] = fixture.last_commit();
    let disk = fixture.with(name, |segment| {
        let page = segment[last.offset + PAGE..last.offset + 2 * PAGE].to_vec();
        segment.copy_within(last.offset + 2 * PAGE..last.offset + 3 * PAGE, last.offset + PAGE);
        segment[last.offset + 2 * PAGE..last.offset + 3 * PAGE].copy_from_slice(&page);
    });
    fixture.cut(&disk, last.first - 1, true, "two body pages of the last block swapped");
}

#[test]
fn a_zeroed_page_is_reported_as_corruption_with_its_index_range() {
    let fixture = Fixture::new();
    for block in &fixture.tail[..4] {
        let disk = fixture.with(fixture.newest(), |s| s[block.offset..block.offset + PAGE].fill(0));
        let (first, last) = expect_corruption(&disk, fixture.newest(), block.offset, "zeroed");
        assert_eq!(first, Some(Index(block.first)));
        assert_eq!(
            last,
            Some(Index(block.first + block.count - 1)),
            "the next block shows the last index"
        );
    }
}

#[test]
fn missing_and_truncated_files_are_detected() {
    let fixture = Fixture::new();
    for name in &fixture.segments {
        for length in [0, 100, PAGE, 32 << 10, (64 << 10) - 1, (64 << 10) - PAGE] {
            let disk = fixture.with(name, |segment| segment.truncate(length));
            expect_corruption(&disk, name, 0, &format!("{name} cut to {length}"));
        }
    }
    for (at, name) in fixture.segments.iter().enumerate() {
        let disk = fixture.disk.fork();
        disk.take_away(name);
        let newest = at + 1 == fixture.segments.len();
        expect_corruption(&disk, if newest { name } else { "wal" }, 0, name);
    }
    let disk = fixture.disk.fork();
    fixture.segments.iter().for_each(|name| disk.take_away(name));
    expect_corruption(&disk, "wal", 0, "all segments");
    let disk = fixture.disk.fork();
    disk.take_away("NODE");
    expect_corruption(&disk, "NODE", 0, "NODE");
}

#[test]
fn a_missing_segment_of_the_last_start_is_detected() {
    let fixture = Fixture::attested();
    drop(open(&fixture.disk, 2).unwrap());
    let newest = format::segments(&fixture.disk).pop().unwrap();
    assert!(!fixture.segments.contains(&newest));
    fixture.disk.take_away(&newest);
    expect_corruption(&fixture.disk, "wal", 0, "the newest segment");
}

#[test]
fn a_copied_or_foreign_segment_is_rejected() {
    let fixture = Fixture::new();
    let disk = fixture.disk.fork();
    disk.put("wal/07.seg", disk.read(&fixture.segments[0]));
    expect_corruption(&disk, "wal/07.seg", 0, "a copy");
    let other = MemDisk::default();
    let mut dir = raftwright_log::DataDir::open_seeded(
        std::sync::Arc::new(other.clone()),
        raftwright_testkit::log::holder(),
        Some(6),
    )
    .unwrap();
    let incarnation = dir.identity().incarnation();
    dir.set_identity(raftwright_log::NodeState::Member(raftwright_testkit::log::identity(
        incarnation,
    )))
    .unwrap();
    drop(dir.open_log(raftwright_testkit::log::small(1)).unwrap());
    let disk = fixture.disk.fork();
    disk.put("wal/00.seg", other.read("wal/00.seg"));
    assert!(matches!(open(&disk, 2), Err(OpenError::OtherIdentity { .. })));
}

#[test]
fn the_error_for_an_unknown_format_names_it() {
    let fixture = Fixture::new();
    for (at, value, version) in [(8, 2, "2.0"), (8, 4, "4.0"), (16, 4, "3.0 with features 0x4")] {
        let disk = fixture.with(fixture.newest(), |segment| {
            for copy in [0, PAGE] {
                segment[copy + at] = value;
                let page = &segment[copy..copy + PAGE];
                let crc = crc32c::crc32c_append(crc32c::crc32c(&page[..12]), &page[16..]);
                let crc = crc32c::crc32c_append(crc, &(copy as u64).to_le_bytes());
                segment[copy + 12..copy + 16].copy_from_slice(&crc.to_le_bytes());
            }
        });
        let error = open(&disk, 2).unwrap_err();
        assert!(
            matches!(&error, OpenError::UnknownFormat { version: v, .. } if v == version),
            "{error}"
        );
    }
}

#[test]
fn old_bytes_in_a_reused_segment_are_ignored() {
    let disk = MemDisk::default();
    for start in 0..8 {
        let (_dir, mut log) = open(&disk, start + 1).unwrap();
        assert_eq!(log.recovered.last_index, Index(start));
        assert!(!log.recovered.is_tail_cut, "start {start}: {:?}", log.recovered.notes);
        // Each run writes so little that the next startup copies its blocks and recycles the
        // previous segment.
        log.writer.write(&[entries(start + 1, 1, 1, 200)]).unwrap();
    }
    let segments = disk.names().iter().filter(|name| name.ends_with(".seg")).count();
    assert!(segments <= 4, "{segments} segments");
}

#[test]
fn opening_twice_changes_nothing_but_the_epoch() {
    let fixture = Fixture::new();
    let mut before = open(&fixture.disk, 2).unwrap().1.recovered;
    for start in 3..7 {
        let (_dir, log) = open(&fixture.disk, start).unwrap();
        let mut now = log.recovered.clone();
        assert_eq!(now.boot.epoch, before.boot.epoch + 1);
        assert_ne!(now.boot.nonce, before.boot.nonce);
        before.boot = now.boot;
        assert_eq!(now, before);
        now.notes.clear();
        before = now;
    }
}

#[test]
fn hard_state_of_an_empty_log_survives() {
    let disk = MemDisk::default();
    let (dir, mut log) = open(&disk, 1).unwrap();
    assert_eq!(log.recovered.hard_state, HardState::default());
    log.writer.write(&[vote(3, Some(1)), Write::default()]).unwrap();
    drop((dir, log));
    let (_dir, log) = open(&disk, 2).unwrap();
    assert_eq!(log.recovered.hard_state, HardState { term: Term(3), voted_for: Some(NodeId(1)) });
    assert_eq!(log.recovered.last_index, Index(0));
}
