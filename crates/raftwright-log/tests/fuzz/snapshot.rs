//! Fuzz targets for snapshots: a saved snapshot, and a directory with several snapshots.

use std::io::Read;
use std::sync::Arc;

use raftwright_core::LogId;
use raftwright_log::{
    DataDir, MemberIdentity, NewIdentity, NodeState, SnapshotReader, Snapshots, Span, Write,
};

use crate::directory::directory;
use crate::{files_of, named};
use raftwright_testkit::fuzz::image::{Files, SEAL_ALL, pack, seal_sections, unpack};
use raftwright_testkit::fuzz::{Cap, Named, Target, Verdict, fuzz, within};
use raftwright_testkit::log::model::{entries, vote};
use raftwright_testkit::log::{MemDisk, holder, identity, open_with, small, state_file};

const WORDS: &[&[u8]] = &[
    b"RAFTSNAP",
    b"RSEC",
    b"snap/5-3",
    b"snap/7-4",
    b"snap/0000000000000007.data",
    b"snap/3-1.tmp",
    &[1, 0, 0, 0],
    &[2, 0, 0, 0],
    &[3, 0, 0, 0],
    &[4, 0, 0, 0],
    &[5, 0, 0, 0],
    &[32, 0, 0, 0, 0, 0, 0, 0],
    &[0, 0, 0x10, 0, 0, 0, 0, 0],
    &[0xff; 8],
];

const STATE_FILE: &[u8] = b"the bytes of a state file";

/// The memory limit. It allows for reading a whole section at once, and a file list row by row.
const FILE: Cap = Cap { base: 64 << 10, each: 24 };

#[test]
fn saved_snapshot() {
    let target = Target {
        name: "saved_snapshot",
        words: WORDS,
        bytes_max: 1 << 14,
        runs: 20_000,
        check: |input| {
            let (seal, file) = input.split_first().unwrap_or((&0, &[]));
            let mut file = file.to_vec();
            seal_sections(*seal, &mut file);
            saved(&file)
        },
    };
    fuzz(&target, || {
        let mut made = vec![named("nothing", vec![SEAL_ALL])];
        for length in [0, 1, 300, 700] {
            let (_, file) = written(LogId::new(5, 1), length);
            made.push(named("a snapshot", [vec![0], file.clone()].concat()));
            for (what, at, value) in [
                ("an older version", 8, 2),
                ("a newer version", 8, 4),
                ("a feature", 16, 1),
                ("an optional feature", 24, 1),
                ("of entry 0", 48, 0),
                ("another index", 48, 6),
                ("an index beyond all counting", 55, 0x40),
                ("another term", 56, 9),
                ("a section of another kind", 128 + 8, 2),
                ("a section of no kind", 128 + 8, 9),
                ("a section with a reserved field", 128 + 12, 1),
                ("a longer section", 128 + 17, 1),
            ] {
                let mut file = file.clone();
                file[at] = value;
                made.push(named(what, [vec![SEAL_ALL], file].concat()));
            }
            let end = file.len() - 32;
            for (what, at) in
                [("own bytes", 8), ("state bytes", 16), ("state bytes beyond memory", 22)]
            {
                let mut file = file.clone();
                file[end + at] = file[end + at].wrapping_add(1);
                made.push(named(what, [vec![SEAL_ALL], file].concat()));
            }
        }
        made.extend(with_state_files());
        made
    });
}

/// Returns a saved snapshot with two state files, and variants with a modified file list.
fn with_state_files() -> Vec<Named> {
    let to = MemDisk::default();
    checkpoint(&MemDisk::default()).save(&to, "kept.snap", &mut |_| {}).expect("saved");
    let file = to.read("kept.snap");
    let row = 128 + 2 * STATE_FILE.len() + 32;
    let mut made = vec![named("state files", [vec![SEAL_ALL], file.clone()].concat())];
    for (what, at) in [
        ("more embedded bytes", 64),
        ("embedded bytes beyond the file", 71),
        ("another byte in a state file", 128),
        ("a longer state file", row + 8),
        ("a state file beyond memory", row + 15),
        ("another checksum of a state file", row + 16),
        ("a span that ends before it begins", row + 47),
        ("a longer label", row + 64),
        ("a label beyond memory", row + 67),
    ] {
        let mut file = file.clone();
        file[at] ^= 0x80;
        made.push(named(what, [vec![SEAL_ALL], file].concat()));
    }
    made
}

/// Writes a log, and a snapshot of it that lists two state files.
fn checkpoint(disk: &MemDisk) -> Snapshots {
    let options = raftwright_log::Options { spares: 0, ..small(1) };
    let (_dir, mut log) = open_with(disk, options).expect("a log");
    log.writer.write(&[vote(2, Some(1)), entries(1, 3, 2, 20)]).expect("written");
    let place = log.snapshots.state_files();
    let files = [Some(Span { sequence: 1, start: 0, end: 9 }), None]
        .map(|span| state_file(&place, span, STATE_FILE).expect("written"));
    log.snapshots.write(LogId::new(3, 2), b"own", files.into(), |_| Ok(())).expect("written");
    log.snapshots
}

#[test]
fn snapshot_directory() {
    let target = Target {
        name: "snapshot_directory",
        words: WORDS,
        bytes_max: 1 << 14,
        runs: 3000,
        check: |input| directory(&unpack(input), input.len()),
    };
    fuzz(&target, || {
        let disk = MemDisk::default();
        drop(checkpoint(&disk));
        disk.take_away("LOCK");
        [variations("two snapshots", &installed()), variations("state files", &files_of(&disk))]
            .concat()
    });
}

/// Returns the directory `good`, and variants in which one of its snapshot files is modified.
fn variations(what: &str, good: &Files) -> Vec<Named> {
    let mut made = vec![named(what, pack(SEAL_ALL, good))];
    let mut strange = |what: &str, change: &dyn Fn(&mut Files)| {
        let mut files = good.clone();
        change(&mut files);
        made.push(named(what, pack(SEAL_ALL, &files)));
    };
    for name in good.keys().filter(|name| name.starts_with("snap/")) {
        strange("a file gone", &|files| drop(files.remove(name)));
        strange("a file empty", &|files| drop(files.insert(name.clone(), Vec::new())));
        strange("a file cut", &|files| {
            let file = files.get_mut(name).expect("there");
            file.truncate(file.len() / 2);
        });
        strange("under another name", &|files| {
            let file = files[name].clone();
            files.insert("snap/7-3".into(), file.clone());
            files.insert("snap/18446744073709551615-1".into(), file.clone());
            files.insert("snap/00000000000000ff.data".into(), file);
        });
        strange("with another body", &|files| {
            let file = files.get_mut(name).expect("there");
            let at = 165 % file.len();
            file[at] ^= 1;
        });
    }
    made
}

/// Reads a saved snapshot. Its contents must stay the same when they are written, saved and read
/// again.
fn saved(file: &[u8]) -> Verdict {
    let disk = MemDisk::default();
    disk.put("kept.snap", file.to_vec());
    let opened =
        within(FILE, file.len(), || Snapshots::open_saved(Arc::new(disk.clone()), "kept.snap"));
    let reader = opened.map_err(|error| error.to_string())?;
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
    Ok(if reader.lists_files() { "a checkpoint" } else { "a snapshot" }.into())
}

fn read(snapshot: &SnapshotReader) -> Result<(Vec<u8>, Vec<u8>), String> {
    let mut contents = snapshot.contents().map_err(|error| error.to_string())?;
    let mut state = Vec::new();
    contents.read_to_end(&mut state).map_err(|error| error.to_string())?;
    if snapshot.lists_files() {
        // Only `verify` checks the checksums of the state files.
        snapshot.verify().map_err(|error| error.to_string())?;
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

/// Writes a snapshot with `length` bytes of state. Returns its data directory and the saved file.
fn written(id: LogId, length: usize) -> (Files, Vec<u8>) {
    let (snapshots, _dir, disk) = directory_of(99);
    write(&snapshots, id, length);
    let to = MemDisk::default();
    snapshots.save(&to, "kept.snap", &mut |_| {}).expect("saved");
    (files_of(&disk), to.read("kept.snap"))
}

fn write(snapshots: &Snapshots, id: LogId, length: usize) {
    snapshots.write(id, b"own", Vec::new(), |to| to.write_all(&vec![7; length])).expect("written");
}

/// Returns a directory whose log was reset to a snapshot and then continued. It also contains a
/// second, later snapshot.
fn installed() -> Files {
    let disk = MemDisk::default();
    let options = raftwright_log::Options { spares: 0, ..small(1) };
    let (dir, mut log) = open_with(&disk, options).expect("a log");
    log.writer.write(&[vote(2, Some(1)), entries(1, 3, 2, 20)]).expect("written");
    let snapshots = dir.snapshots().expect("a member's");
    let id = LogId::new(5, 3);
    write(&snapshots, id, 30);
    let reset = Write { reset: Some(id), ..entries(6, 3, 4, 20) };
    log.writer.write(&[vote(4, None), reset]).expect("written");
    write(&snapshots, LogId::new(7, 4), 40);
    drop((dir, log));
    disk.take_away("LOCK");
    files_of(&disk)
}

/// Recomputing the checksums of a valid snapshot must not change it.
#[test]
fn correcting_checksums_does_not_change_a_valid_snapshot() {
    let (_, file) = written(LogId::new(5, 1), 300);
    let mut sealed = file.clone();
    seal_sections(SEAL_ALL, &mut sealed);
    assert!(sealed == file, "the checksums were valid before");
}
