//! Detects unintended changes to the disk format, using the data directories that are checked in
//! under `tests/fixtures`.
//!
//! Set `RAFT_LOG_WRITE_FIXTURE=1` to write missing directories. Existing ones are never changed.

use std::fs::{self, DirBuilder, Permissions};
use std::io::Read;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftwright_core::{HardState, Index, LogId, NodeId, Term};
use raftwright_log::{
    DataDir, Kind, Log, NodeState, OpenError, Options, PeerBoot, RealDisk, Shown, Write,
    encode_entry, inspect,
};
use raftwright_testkit::log::format::{self, PAGE};
use raftwright_testkit::log::model::{entries, vote};
use raftwright_testkit::log::{MemDisk, holder, identity};

/// A function that writes one of the fixture directories.
type History = fn(&MemDisk);

const KEPT: [(&str, History); 7] = [
    ("two-starts", two_starts),
    ("new", never_a_member),
    ("removed", removed),
    ("torn", torn),
    ("recycled", recycled),
    ("compacted", compacted),
    ("installed", installed),
];

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)
}

fn options(seed: u64) -> Options {
    Options {
        segment_bytes_start: 32 << 10,
        segment_bytes_max: 32 << 10,
        spares: 0,
        seed: Some(seed),
    }
}

fn peer(id: u64) -> PeerBoot {
    PeerBoot { id: NodeId(id), incarnation: 7 << 100, epoch: 3, nonce: 8 }
}

fn new_dir(disk: &MemDisk) -> DataDir {
    DataDir::open_seeded(Arc::new(disk.clone()), holder(), Some(1)).unwrap()
}

fn member_dir(disk: &MemDisk) -> DataDir {
    let mut dir = new_dir(disk);
    let incarnation = dir.identity().incarnation();
    dir.set_identity(NodeState::Member(identity(incarnation))).unwrap();
    dir
}

fn never_a_member(disk: &MemDisk) {
    drop(new_dir(disk));
}

/// Writes a member with four entries that was removed at index 3. Its output was printed up to
/// index 2.
fn removed(disk: &MemDisk) {
    let mut dir = member_dir(disk);
    let Log { mut writer, .. } = dir.open_log(options(1)).unwrap();
    writer.write(&[vote(4, Some(1)), entries(1, 4, 4, 20)]).unwrap();
    writer.attest().unwrap();
    let mut mark = dir.open_shown_mark().unwrap().0;
    mark.advance(Index(1)).unwrap();
    mark.advance(Index(2)).unwrap();
    let incarnation = dir.identity().incarnation();
    dir.set_identity(NodeState::Removed(identity(incarnation), Index(3))).unwrap();
}

/// Writes a log whose last commit is torn. The commit contains a vote and a two-page entry, and the
/// entry's second page did not reach the disk.
fn torn(disk: &MemDisk) {
    let mut dir = member_dir(disk);
    let Log { mut writer, .. } = dir.open_log(options(1)).unwrap();
    writer.write(&[entries(1, 2, 1, 100)]).unwrap();
    writer.write(&[vote(2, Some(3)), entries(3, 1, 2, 5000)]).unwrap();
    let name = format::segments(disk).pop().unwrap();
    disk.corrupt(&name, |segment| {
        let last = format::blocks(segment).pop().unwrap();
        segment[last.offset + PAGE..last.offset + last.length].fill(0);
    });
}

/// Restarts a short log several times, so that a segment is recycled. Then writes an entry that is
/// larger than a segment, a sealed segment, and a last commit that no later block proves durable.
fn recycled(disk: &MemDisk) {
    let mut dir = member_dir(disk);
    for start in 1..=3 {
        let Log { mut writer, .. } = dir.open_log(options(start)).unwrap();
        writer.write(&[entries(start, 1, 1, 50)]).unwrap();
    }
    let Log { mut writer, .. } = dir.open_log(options(4)).unwrap();
    let segment = disk.read(&format::segments(disk).pop().unwrap());
    assert_eq!(segment[92], 1, "the segment was reused");
    writer.write(&[vote(3, Some(3)), entries(4, 1, 3, 30_000)]).unwrap();
    let mut cut = entries(4, 3, 3, 5900);
    cut.truncate_from = Some(Index(4));
    cut.commit_hint = Index(3);
    writer.write(&[cut, Write { peers: Some(vec![peer(2)]), ..Write::default() }]).unwrap();
    writer.write(&[entries(7, 1, 3, 60)]).unwrap();
}

/// Writes a snapshot at entry `id`.
fn snapshot(dir: &DataDir, id: LogId) {
    let state = [format!("state as of {id}").as_bytes(), &[5; 3000]].concat();
    let snapshots = dir.snapshots().unwrap();
    snapshots.write(id, b"sessions and members", Vec::new(), |to| to.write_all(&state)).unwrap();
}

/// Writes two snapshots, a log that begins before the older one, and a third, unfinished snapshot.
fn compacted(disk: &MemDisk) {
    let mut dir = member_dir(disk);
    let Log { mut writer, .. } = dir.open_log(options(1)).unwrap();
    writer.write(&[vote(2, Some(1))]).unwrap();
    for index in 1..=5 {
        writer.write(&[entries(index, 1, 2, 6000)]).unwrap();
    }
    snapshot(&dir, LogId::new(4, 2));
    snapshot(&dir, LogId::new(5, 2));
    assert_eq!(writer.compact(LogId::new(4, 2), 0).index, Index(4));
    writer.write(&[entries(6, 3, 2, 6000)]).unwrap();
    disk.put("snap/6-2.tmp", b"RAFTSNAP".to_vec());
}

/// Writes a log that was reset to a leader's snapshot and then continued.
fn installed(disk: &MemDisk) {
    let mut dir = member_dir(disk);
    let Log { mut writer, .. } = dir.open_log(options(1)).unwrap();
    writer.write(&[vote(2, Some(1)), entries(1, 3, 2, 50)]).unwrap();
    let id = LogId::new(40, 3);
    snapshot(&dir, id);
    let reset = Write { reset: Some(id), ..entries(41, 2, 4, 70) };
    writer.write(&[vote(4, None), reset]).unwrap();
    writer.attest().unwrap();
}

/// Writes a log with two startups, three segments, and every kind of block.
fn two_starts(disk: &MemDisk) {
    let mut dir = member_dir(disk);
    let Log { mut writer, .. } = dir.open_log(options(1)).unwrap();
    writer.write(&[vote(1, Some(1))]).unwrap();
    let member = encode_entry(Index(1), Term(1), Kind::MEMBERSHIP, &[b"founders"]);
    let first = Write { first: Index(1), entries: vec![member], count: 1, ..Write::default() };
    writer
        .write(&[first, Write { peers: Some(vec![peer(2), peer(3)]), ..Write::default() }])
        .unwrap();
    writer.write(&[entries(2, 6, 1, 1000)]).unwrap();
    let mut cut = entries(6, 2, 2, 500);
    cut.truncate_from = Some(Index(6));
    cut.commit_hint = Index(5);
    writer.write(&[vote(2, None), cut]).unwrap();
    drop(writer);
    let Log { mut writer, .. } = dir.open_log(options(2)).unwrap();
    writer.write(&[entries(8, 3, 2, 800)]).unwrap();
    writer.attest().unwrap();
    dir.open_shown_mark().unwrap().0.advance(Index(4)).unwrap();
}

/// Opens a copy of a fixture directory.
fn opened(name: &str) -> (tempfile::TempDir, Result<DataDir, OpenError>) {
    let temp = tempfile::tempdir().unwrap();
    fs::set_permissions(temp.path(), Permissions::from_mode(0o700)).unwrap();
    for from in ["", "wal", "snap"] {
        let Ok(files) = fs::read_dir(fixture(name).join(from)) else { continue };
        DirBuilder::new().recursive(true).mode(0o700).create(temp.path().join(from)).unwrap();
        for file in files.map(Result::unwrap) {
            if file.file_type().unwrap().is_file() {
                let name = temp.path().join(from).join(file.file_name());
                fs::copy(file.path(), &name).unwrap();
                // Git does not store these permissions.
                fs::set_permissions(name, Permissions::from_mode(0o600)).unwrap();
            }
        }
    }
    let disk = Arc::new(RealDisk::open(temp.path()).unwrap());
    (temp, DataDir::open(disk, holder()))
}

fn sizes(log: &Log) -> Vec<usize> {
    let entries = raftwright_testkit::log::read_all(log, log.recovered.last_index);
    entries.iter().map(|entry| entry.payload.len()).collect()
}

#[test]
fn a_member_opens() {
    let (_temp, dir) = opened("two-starts");
    let mut dir = dir.unwrap();
    let NodeState::Member(member) = dir.identity().clone() else { panic!("not a member") };
    assert_eq!(member, identity(member.incarnation));
    assert_eq!(dir.open_shown_mark().unwrap().1, Shown::At(Index(4)));
    let log = dir.open_log(options(3)).unwrap();
    let recovered = &log.recovered;
    assert_eq!(recovered.boot.epoch, 3);
    assert_eq!(recovered.hard_state, HardState { term: Term(2), voted_for: None });
    assert_eq!(recovered.last_index, Index(10));
    assert_eq!(recovered.term_starts, [(Index(1), Term(1)), (Index(6), Term(2))]);
    assert_eq!(recovered.commit_hint, Index(5));
    assert_eq!(recovered.memberships, [(Index(1), "founders".into())]);
    assert_eq!(recovered.peers, [peer(2), peer(3)]);
    assert!(!recovered.is_tail_cut);
    assert_eq!(sizes(&log), [8, 1000, 1000, 1000, 1000, 500, 500, 800, 800, 800]);
}

#[test]
fn a_new_directory_opens() {
    let (_temp, dir) = opened("new");
    let mut dir = dir.unwrap();
    assert!(matches!(dir.identity(), NodeState::New { .. }));
    assert_eq!(dir.open_shown_mark().unwrap().1, Shown::At(Index(0)));
    assert!(matches!(dir.open_log(options(3)), Err(OpenError::NotMember { .. })));
}

#[test]
fn the_directory_of_a_removed_member_opens_without_a_log() {
    let (_temp, dir) = opened("removed");
    let mut dir = dir.unwrap();
    let incarnation = dir.identity().incarnation();
    assert_eq!(*dir.identity(), NodeState::Removed(identity(incarnation), Index(3)));
    assert_eq!(dir.open_shown_mark().unwrap().1, Shown::At(Index(2)));
    assert!(matches!(dir.open_log(options(3)), Err(OpenError::NotMember { .. })));
    let found = inspect(dir.disk(), &mut |_| {}).unwrap();
    assert_eq!((found.removed_at, found.last().index), (Some(Index(3)), Index(4)));
}

#[test]
fn an_incomplete_last_commit_keeps_its_vote() {
    let (_temp, dir) = opened("torn");
    let log = dir.unwrap().open_log(options(3)).unwrap();
    let recovered = &log.recovered;
    assert!(recovered.is_tail_cut);
    assert_eq!(recovered.last_index, Index(2));
    assert_eq!(recovered.hard_state, HardState { term: Term(2), voted_for: Some(NodeId(3)) });
}

#[test]
fn a_directory_with_reused_segments_opens() {
    let (_temp, dir) = opened("recycled");
    let log = dir.unwrap().open_log(options(9)).unwrap();
    let recovered = &log.recovered;
    assert_eq!(recovered.boot.epoch, 5);
    assert_eq!(recovered.hard_state, HardState { term: Term(3), voted_for: Some(NodeId(3)) });
    assert_eq!(sizes(&log), [50, 50, 50, 5900, 5900, 5900, 60]);
    assert_eq!((recovered.commit_hint, &*recovered.peers), (Index(3), &[peer(2)][..]));
    assert!(!recovered.is_tail_cut);
}

#[test]
fn a_compacted_directory_opens() {
    let (_temp, dir) = opened("compacted");
    let mut dir = dir.unwrap();
    let log = dir.open_log(options(9)).unwrap();
    let recovered = &log.recovered;
    assert_eq!((recovered.start, recovered.snapshot), (LogId::new(4, 2), Some(LogId::new(5, 2))));
    assert_eq!(recovered.last_index, Index(8));
    assert_eq!(sizes(&log), [6000; 4]);
    let snapshots = dir.snapshots().unwrap();
    assert_eq!(snapshots.list().unwrap(), [LogId::new(5, 2), LogId::new(4, 2)]);
    for id in snapshots.list().unwrap() {
        let snapshot = snapshots.open(id).unwrap();
        let mut contents = snapshot.contents().unwrap();
        let mut state = Vec::new();
        contents.read_to_end(&mut state).unwrap();
        assert_eq!(contents.take_server_bytes(), b"sessions and members");
        assert_eq!(state, [format!("state as of {id}").as_bytes(), &[5; 3000]].concat());
    }
}

#[test]
fn a_directory_after_a_reset_opens() {
    let (_temp, dir) = opened("installed");
    let log = dir.unwrap().open_log(options(9)).unwrap();
    let recovered = &log.recovered;
    let id = LogId::new(40, 3);
    assert_eq!((recovered.start, recovered.snapshot), (id, Some(id)));
    assert_eq!(recovered.term_starts, [(Index(40), Term(3)), (Index(41), Term(4))]);
    assert_eq!((recovered.hard_state.term, recovered.commit_hint), (Term(4), Index(40)));
    assert_eq!(sizes(&log), [70; 2]);
}

/// After a release, an intentional format change needs a new format number, and the existing
/// fixtures must remain readable.
#[test]
fn the_same_operations_write_the_same_bytes() {
    let write = std::env::var_os("RAFT_LOG_WRITE_FIXTURE").is_some();
    for (kept, history) in KEPT {
        let disk = MemDisk::default();
        history(&disk);
        let dir = fixture(kept);
        if write && !dir.exists() {
            for name in disk.names() {
                fs::create_dir_all(dir.join(&name).parent().unwrap()).unwrap();
                fs::write(dir.join(&name), disk.read(&name)).unwrap();
            }
        }
        let names = disk.names();
        for name in &names {
            let was = fs::read(dir.join(name)).unwrap();
            assert!(disk.read(name) == was, "{kept}/{name} differs from the stored file");
        }
        assert_eq!(names.len(), files_in(&dir), "files of {kept}");
    }
}

fn files_in(dir: &Path) -> usize {
    let count = |entry: fs::DirEntry| {
        if entry.file_type().unwrap().is_dir() { files_in(&entry.path()) } else { 1 }
    };
    fs::read_dir(dir).unwrap().map(Result::unwrap).map(count).sum()
}
