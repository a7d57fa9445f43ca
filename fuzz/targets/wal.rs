//! Fuzzes the files of a data directory: the write-ahead log, snapshots, `NODE`, `SHOWN` and `LOCK`.
//!
//! A read-only inspection and a startup must agree, and a log that opens must be usable.

use std::io::Read;
use std::sync::Arc;

use raftwright_core::{Index, NodeId, Term};
use raftwright_log::{
    DataDir, Disk, InspectError, Inspection, Log, MemberIdentity, NewIdentity, NodeState,
    OpenError, Options, RecoveredLog, Shown, SnapshotReader, Snapshots, inspect,
};
use raftwright_testkit::log::model::{entries, vote};
use raftwright_testkit::log::{
    MemDisk, format, holder, identity, open, open_with, read_all, small,
};
use raftwright_testkit::memory::{Cap, within};

use crate::image::{Files, SEAL_ALL, SEAL_SMALL, reseal, seal_node, seal_sections, unpack};
use crate::{Part, Verdict, first_byte, text};

pub const PARTS: &[Part] =
    &[whole_directory, segment_header, last_block, saved_snapshot, node, shown, lock];

/// The memory limit. It covers the 1 MiB read-ahead buffer and the segment files, which are small
/// but also live in memory.
const DIRECTORY: Cap = Cap { base: 6 << 20, each: 512 };

/// The memory limit for a snapshot. It allows for reading a whole section at once, and a file list row by row.
const FILE: Cap = Cap { base: 64 << 10, each: 24 };

/// The length of a segment header's fixed fields, plus the beginning of its peer table.
const HEADER_BYTES: usize = 264;

/// Opens a directory in the encoding of [`crate::image`].
fn whole_directory(input: &[u8]) -> Verdict {
    directory(&unpack(input), input.len())
}

/// Replaces the segment header of a short log. In the first byte, bit 0 recomputes the checksums,
/// and bit 1 makes both copies of the header equal.
fn segment_header(input: &[u8]) -> Verdict {
    let (flags, pages) = first_byte(input);
    let twice = flags & 2 != 0;
    let mut files = files_of(&small_log());
    let segment = files.get_mut("wal/00.seg").expect("the first segment");
    segment[..8192].fill(0);
    let copies = if twice { pages.len() } else { HEADER_BYTES };
    let pages = pages.chunks(copies.max(1)).cycle().take(2);
    for (place, page) in pages.enumerate() {
        let page = &page[..page.len().min(4096)];
        segment[place * 4096..place * 4096 + page.len()].copy_from_slice(page);
    }
    reseal((flags % 2) * SEAL_ALL, &mut files);
    directory(&files, input.len())
}

/// Replaces the last block of a short log. If the first byte is odd, checksums are recomputed.
fn last_block(input: &[u8]) -> Verdict {
    let (sealed, page) = first_byte(input);
    let mut files = files_of(&small_log());
    let segment = files.get_mut("wal/00.seg").expect("the first segment");
    let last = format::blocks(segment).last().expect("a block").offset;
    segment[last..last + 4096].fill(0);
    let page = &page[..page.len().min(4096)];
    segment[last..last + page.len()].copy_from_slice(page);
    reseal((sealed % 2) * SEAL_ALL, &mut files);
    directory(&files, input.len())
}

/// Returns all files on `disk`.
fn files_of(disk: &MemDisk) -> Files {
    disk.names().into_iter().map(|name| (name.clone(), disk.read(&name))).collect()
}

fn disk_of(files: &Files) -> MemDisk {
    let disk = MemDisk::default();
    files.iter().for_each(|(name, bytes)| disk.put(name, bytes.clone()));
    disk
}

/// Returns a disk with a single-segment log, which contains a vote and two blocks of entries.
fn small_log() -> MemDisk {
    let disk = MemDisk::default();
    let options = Options { spares: 0, ..small(1) };
    let (_dir, mut log) = open_with(&disk, options).expect("a new log");
    log.writer.write(&[vote(2, Some(1)), entries(1, 3, 2, 20)]).expect("written");
    log.writer.write(&[entries(4, 1, 2, 5)]).expect("written");
    disk
}

/// Terms, indexes and other counters slightly above this value are treated as corruption. The
/// margin is needed because a startup increases some of them.
const COUNTED_MAX: u64 = (1 << 62) - 100;

/// Inspects a directory, opens it, reads all entries, writes to it, and opens it again.
fn directory(files: &Files, length: usize) -> Verdict {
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
    let (dir, mut log) = opened.map_err(text)?;
    let last = log.recovered.last_index;
    let before = within(DIRECTORY, length, || read_all(&log, last));
    let newest = log.recovered.term_starts.last().map_or(Term(0), |(_, term)| *term);
    let next = log.recovered.hard_state.term.max(newest).next();
    let boot = log.recovered.boot;
    let segments = looked.as_ref().map(|looked| &*looked.segments).unwrap_or_default();
    let counted = segments.iter().map(|segment| segment.order.max(segment.base)).max().unwrap_or(0);
    if counted.max(next.0).max(boot.epoch).max(last.0) >= COUNTED_MAX {
        // A counter is near its maximum, so appending another entry could make the log invalid.
        return Ok(());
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
    Ok(())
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
            assert!(looked.corruptions.is_empty(), "{:?}", looked.corruptions);
            // An inspection does not read `STARTS`, whereas a startup recreates it if it is
            // corrupt.
            let mut started = RecoveredLog { boot: looked.log.boot, ..log.recovered.clone() };
            started.notes.retain(|note| !note.contains("STARTS"));
            assert_eq!(looked.log, started);
        }
        (Ok(looked), Err(rejected)) if looked.removed_at.is_none() => {
            let first = looked.corruptions.first().map(ToString::to_string);
            assert_eq!(first, Some(rejected.to_string()));
        }
        // If `NODE` is missing, a startup reports unknown files, whereas an inspection reports the
        // missing `NODE`.
        (Err(_), Err(OpenError::ForeignFiles { .. })) => {}
        (Err(InspectError::Rejected(looked)), Err(rejected)) => {
            assert_eq!(looked.to_string(), rejected.to_string());
        }
        // The directory does not belong to a member, so a startup may either use or reject it.
        _ => {}
    }
}

/// Reads a saved snapshot. Its contents must stay the same when they are written, saved and read
/// again.
fn saved_snapshot(input: &[u8]) -> Verdict {
    let (seal, file) = first_byte(input);
    let mut file = file.to_vec();
    seal_sections(seal, &mut file);
    let disk = MemDisk::default();
    disk.put("kept.snap", file.clone());
    let opened =
        within(FILE, file.len(), || Snapshots::open_saved(Arc::new(disk.clone()), "kept.snap"));
    let reader = opened.map_err(text)?;
    let read = within(FILE, file.len(), || read(&reader));
    assert_eq!(
        read.is_ok(),
        reader.verify().is_ok(),
        "reading and verifying give different results"
    );
    let (own, state) = read?;
    let (cluster, id) = (reader.cluster(), reader.info().id);
    let (snapshots, _dir, _disk) = directory_of(cluster);
    let files = reader.state_files().expect("they were read");
    snapshots.write(id, &own, files, |to| to.write_all(&state)).expect("written");
    let to = MemDisk::default();
    let (saved, faults) =
        snapshots.save(&to, "kept.snap", &mut |_| {}).expect("saved").expect("there is one");
    assert!(saved == id && faults.is_empty());
    let again = Snapshots::open_saved(Arc::new(to), "kept.snap").expect("opened");
    assert_eq!((again.cluster(), again.info().id), (cluster, id));
    assert!(self::read(&again).expect("read") == (own, state), "the contents changed");
    Ok(())
}

fn read(snapshot: &SnapshotReader) -> Result<(Vec<u8>, Vec<u8>), String> {
    let mut contents = snapshot.contents().map_err(text)?;
    let mut state = Vec::new();
    contents.read_to_end(&mut state).map_err(text)?;
    if snapshot.lists_files() {
        // Only `verify` checks the checksums of the state files.
        snapshot.verify().map_err(text)?;
    }
    Ok((contents.take_server_bytes(), state))
}

fn directory_of(cluster: u128) -> (Snapshots, DataDir, MemDisk) {
    let disk = MemDisk::default();
    let new = NewIdentity { incarnation: 5, private_key: None, state_machine: None };
    let dir = DataDir::open_with(Arc::new(disk.clone()), holder(), new);
    let mut dir = dir.expect("a directory");
    let me = MemberIdentity { cluster, ..identity(5) };
    dir.set_identity(NodeState::Member(me)).expect("a member's");
    (dir.snapshots().expect("a member's"), dir, disk)
}

/// Reads a `NODE` file. If the first byte is odd, its checksum is recomputed.
fn node(input: &[u8]) -> Verdict {
    let (sealed, file) = first_byte(input);
    let mut file = file.to_vec();
    if sealed % 2 == 1 {
        seal_node(&mut file);
    }
    let disk = MemDisk::default();
    disk.put("NODE", file);
    let open = || DataDir::open(Arc::new(disk.clone()), holder());
    let mut dir = within(Cap { base: 64 << 10, each: 64 }, input.len(), open).map_err(text)?;
    let state = dir.identity().clone();
    dir.set_identity(state.clone()).expect("the file can be written again");
    drop(dir);
    assert_eq!(*open().expect("it can be read again").identity(), state);
    Ok(())
}

/// Reads the two copies in a `SHOWN` file. If the first byte is odd, checksums are recomputed.
fn shown(input: &[u8]) -> Verdict {
    let (sealed, copies) = first_byte(input);
    let mut bytes = copies[..copies.len().min(64)].to_vec();
    if copies.len() > 64 {
        bytes.resize(4096, 0);
        bytes.extend_from_slice(&copies[64..]);
    }
    let mut files = Files::from([("SHOWN".into(), bytes)]);
    reseal(sealed % 2 * SEAL_SMALL, &mut files);
    let disk = disk_of(&files);
    let mut dir = DataDir::open_seeded(Arc::new(disk.clone()), holder(), Some(5)).expect("new");
    // Opening the new directory has recreated `SHOWN`, so put the input back.
    disk.put("SHOWN", files["SHOWN"].clone());
    let NodeState::New { incarnation } = *dir.identity() else { panic!("not new") };
    dir.set_identity(NodeState::Member(identity(incarnation))).expect("a member");
    let (mut mark, shown) =
        within(Cap { base: 32 << 10, each: 8 }, 0, || dir.open_shown_mark()).expect("opened");
    let at = mark.index();
    match &shown {
        Shown::At(index) => assert_eq!(*index, at),
        Shown::Lost(_) => assert_eq!(at, Index(0)),
    }
    let next = Index(at.0.saturating_add(1));
    mark.advance(next).expect("advanced");
    assert_eq!(dir.open_shown_mark().expect("opened").1, Shown::At(next));
    match shown {
        Shown::At(_) => Ok(()),
        Shown::Lost(what) => Err(what),
    }
}

/// Reads the `LOCK` file of a directory that is in use, to name its holder.
fn lock(input: &[u8]) -> Verdict {
    let disk = MemDisk::default();
    disk.put("LOCK", input.to_vec());
    let file = disk.open("LOCK").expect("there");
    assert!(file.try_lock().expect("a lock"), "the file is not locked");
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let cap = Cap { base: 32 << 10, each: 16 };
    let opened = within(cap, input.len(), || DataDir::open(Arc::clone(&shared), holder()));
    let Err(OpenError::Locked { pid, address, path }) = opened else {
        panic!("the directory is not locked: {opened:?}")
    };
    let text = OpenError::Locked { pid, address: address.clone(), path }.to_string();
    assert!(text.len() < 5000 && !text.contains(char::is_control), "{text:?}");
    drop(file);
    drop(DataDir::open(shared, holder()).expect("the lock is free again"));
    assert!(disk.read("LOCK").starts_with(b"pid 7\naddress :9990\n"));
    pid.map(drop).ok_or(text)
}
