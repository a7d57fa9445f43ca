//! Tests the data directory on a real file system: its identity, the lock, the `SHOWN` file, and
//! file permissions.

use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::Path;
use std::sync::Arc;

use raftwright_core::Index;
use raftwright_log::{
    DataDir, Disk, LockHolder, LogReader, NewIdentity, NodeState, OpenError, RealDisk, Shown,
};
use raftwright_testkit::log::model::entries;
use raftwright_testkit::log::{MemDisk, holder, identity, open, open_with, small};

fn real(path: &Path) -> Arc<dyn Disk> {
    Arc::new(RealDisk::open(path).unwrap())
}

struct Real<'a>(&'a Path);

impl raftwright_testkit::log::CloneDisk for Real<'_> {
    fn shared(&self) -> Arc<dyn Disk> {
        real(self.0)
    }
}

#[test]
fn a_new_directory_keeps_its_incarnation_and_is_private() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("a/b");
    let first = DataDir::open(real(&path), holder()).unwrap();
    let NodeState::New { incarnation } = *first.identity() else { panic!("not new") };
    drop(first);
    let again = DataDir::open(real(&path), holder()).unwrap();
    assert_eq!(*again.identity(), NodeState::New { incarnation });
    let other = DataDir::open(real(&temp.path().join("c")), holder()).unwrap();
    assert_ne!(other.identity().incarnation(), incarnation);

    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&path), 0o700);
    for name in ["NODE", "LOCK", "SHOWN"] {
        assert_eq!(mode(&path.join(name)), 0o600, "{name}");
    }
    drop(again);
    drop(open_with(&Real(&path), small(1)).unwrap());
    assert_eq!(mode(&path.join("wal")), 0o700);
    assert_eq!(mode(&path.join("wal/00.seg")), 0o600);
}

#[test]
fn a_private_key_is_written_once_and_only_its_owner_can_read_it() {
    let temp = tempfile::tempdir().unwrap();
    let new = |incarnation, key: &[u8]| NewIdentity {
        incarnation,
        private_key: Some(key.into()),
        state_machine: None,
    };
    // Simulate a startup that wrote its key, but was interrupted before it wrote `NODE`.
    fs::write(temp.path().join("KEY"), "an earlier key, which is longer").unwrap();
    let first = DataDir::open_with(real(temp.path()), holder(), new(1, b"key")).unwrap();
    assert_eq!(first.private_key().unwrap().unwrap(), b"key");
    drop(first);
    let again = DataDir::open_with(real(temp.path()), holder(), new(2, b"other")).unwrap();
    assert_eq!(again.identity().incarnation(), 1);
    assert_eq!(again.private_key().unwrap().unwrap(), b"key");
    let mode = fs::metadata(temp.path().join("KEY")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    fs::remove_file(temp.path().join("KEY")).unwrap();
    assert_eq!(again.private_key().unwrap(), None);
}

#[test]
fn a_log_on_a_real_disk_is_read_again() {
    let temp = tempfile::tempdir().unwrap();
    for start in 0..4_u64 {
        let (_dir, mut log) = open_with(&Real(temp.path()), small(start)).unwrap();
        assert_eq!(log.recovered.last_index, Index(start * 8));
        log.spares.make(log.spares.needed_spare_bytes().unwrap()).unwrap();
        for index in start * 8..start * 8 + 8 {
            log.writer.write(&[entries(index + 1, 1, 1, 7000)]).unwrap();
        }
        assert_eq!(
            raftwright_testkit::log::read_all(&log, Index(start * 8 + 8)).len() as u64,
            start * 8 + 8
        );
        assert!(log.writer.counters().syncs >= 8);
    }
}

#[test]
fn every_identity_is_stored() {
    let disk = MemDisk::default();
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let mut dir = DataDir::open(Arc::clone(&shared), holder()).unwrap();
    assert!(matches!(dir.open_log(small(1)), Err(OpenError::NotMember { .. })));
    let member = identity(dir.identity().incarnation());
    for state in [
        NodeState::Member(member.clone()),
        NodeState::Removed(member.clone(), Index(40)),
        NodeState::Member(member),
    ] {
        dir.set_identity(state.clone()).unwrap();
        drop(dir);
        dir = DataDir::open(Arc::clone(&shared), holder()).unwrap();
        assert_eq!(*dir.identity(), state);
    }
    assert!(dir.set_identity(NodeState::New { incarnation: 1 }).is_err());
    let text = String::from_utf8(disk.read("NODE")).unwrap();
    assert!(text.starts_with("raft data directory\nformat 3\nstate member\n"), "{text}");
}

#[test]
fn the_error_for_a_second_process_names_the_first() {
    let temp = tempfile::tempdir().unwrap();
    let holder = LockHolder { pid: 4711, address: ":9991".into() };
    let first = DataDir::open(real(temp.path()), holder.clone()).unwrap();
    let error = DataDir::open(real(temp.path()), holder.clone()).unwrap_err();
    let OpenError::Locked { pid, address, .. } = &error else { panic!("{error}") };
    assert_eq!((*pid, address.as_deref()), (Some(4711), Some(":9991")));
    assert!(error.to_string().contains("process 4711, which serves :9991"), "{error}");
    // Another program may have written `LOCK`, so its contents cannot be trusted.
    for (address, told) in [("a\u{1b}[2Jb", None), ("", None), ("a b", None), ("ü:1", Some("ü:1"))]
    {
        fs::write(temp.path().join("LOCK"), format!("pid 4711\naddress {address}\n")).unwrap();
        let error = DataDir::open(real(temp.path()), holder.clone()).unwrap_err();
        let OpenError::Locked { pid, address, .. } = &error else { panic!("{error}") };
        assert_eq!((*pid, address.as_deref()), (Some(4711), told));
    }
    drop(first);
    drop(DataDir::open(real(temp.path()), holder).unwrap());
}

#[test]
fn control_characters_in_file_names_are_escaped() {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("a\u{1b}[2Jb"), "mine").unwrap();
    let error = DataDir::open(real(temp.path()), holder()).unwrap_err();
    assert!(error.to_string().contains("unrecognized files (a\\u{1b}[2Jb)"), "{error}");
}

#[test]
fn a_directory_with_unknown_files_is_rejected() {
    for name in ["conf", "log/00001.log", "wal/notes.txt", "snap/1-1", "wal"] {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, "mine").unwrap();
        let error = DataDir::open(real(temp.path()), holder()).unwrap_err();
        assert!(matches!(error, OpenError::ForeignFiles { .. }), "{name}: {error}");
        assert_eq!(fs::read_to_string(&path).unwrap(), "mine");
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 1, "{name}: a file was added");
    }
}

#[test]
fn files_of_an_interrupted_first_start_are_replaced() {
    let temp = tempfile::tempdir().unwrap();
    for name in ["wal", "snap", "lost+found"] {
        DirBuilder::new().mode(0o700).create(temp.path().join(name)).unwrap();
    }
    for name in ["LOCK", "SHOWN", "SHOWN.tmp", "NODE.tmp", "wal/01.tmp"] {
        fs::write(temp.path().join(name), "half of somethi").unwrap();
        chmod(&temp.path().join(name), 0o600);
    }
    fs::write(temp.path().join("wal/00.seg"), vec![0; 64 << 10]).unwrap();
    chmod(&temp.path().join("wal/00.seg"), 0o600);
    let (dir, log) = open_with(&Real(temp.path()), small(1)).unwrap();
    assert_eq!(log.recovered.boot.epoch, 1);
    assert_eq!(dir.open_shown_mark().unwrap().1, Shown::At(Index(0)));
    assert!(!temp.path().join("wal/01.seg").exists(), "the existing spare segment is used");
}

/// The names that a server opens in its data directory.
const NAMES: [&str; 5] = ["NODE", "LOCK", "SHOWN", "wal", "wal/00.seg"];

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Opens the log and the `SHOWN` file.
fn use_all(path: &Path) -> Result<(), String> {
    let opened = open_with(&Real(path), small(2));
    let (dir, _log) = opened.map_err(|error| error.to_string())?;
    dir.open_shown_mark().map(drop).map_err(|error| error.to_string())
}

#[test]
fn a_symbolic_link_is_not_followed() {
    for name in NAMES {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("data");
        drop(open_with(&Real(&path), small(1)).unwrap());
        let elsewhere = temp.path().join("elsewhere");
        fs::rename(path.join(name), &elsewhere).unwrap();
        symlink(&elsewhere, path.join(name)).unwrap();
        let error = use_all(&path).expect_err(name);
        assert!(error.contains("symbolic link"), "{name}: {error}");
        assert!(elsewhere.exists(), "{name}");
    }
    // If a symlink has the name of a new file, the link is replaced rather than followed.
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("data");
    drop(open_with(&Real(&path), small(1)).unwrap());
    let elsewhere = temp.path().join("elsewhere");
    fs::write(&elsewhere, "precious").unwrap();
    for name in ["NODE.tmp", "SHOWN.tmp", "wal/01.tmp", "wal/02.tmp"] {
        symlink(&elsewhere, path.join(name)).unwrap();
    }
    use_all(&path).unwrap();
    assert_eq!(fs::read(&elsewhere).unwrap(), b"precious");
}

#[test]
fn files_that_other_users_can_access_are_made_private() {
    for name in ["."].into_iter().chain(NAMES) {
        for loose in [0o040, 0o020, 0o004, 0o002] {
            let temp = tempfile::tempdir().unwrap();
            let path = temp.path().join("data");
            drop(open_with(&Real(&path), small(1)).unwrap());
            let loosened = path.join(name);
            let mode = fs::metadata(&loosened).unwrap().permissions().mode() & 0o777;
            chmod(&loosened, mode | loose);
            use_all(&path).unwrap();
            let now = fs::metadata(&loosened).unwrap().permissions().mode() & 0o777;
            assert_eq!(now, mode, "{name} {loose:o}");
        }
    }
}

#[test]
fn an_empty_directory_becomes_private() {
    let temp = tempfile::tempdir().unwrap();
    chmod(temp.path(), 0o777);
    drop(open_with(&Real(temp.path()), small(1)).unwrap());
    assert_eq!(fs::metadata(temp.path()).unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn a_corrupt_or_newer_node_file_is_rejected() {
    let disk = MemDisk::default();
    drop(open(&disk, 1).unwrap());
    let good = disk.read("NODE");
    for at in [0, 30, good.len() - 3] {
        disk.corrupt("NODE", |text| text[at] ^= 1);
        assert!(matches!(open(&disk, 2), Err(OpenError::Corrupt { .. })));
        disk.put("NODE", good.clone());
    }
    disk.put("NODE", Vec::new());
    assert!(matches!(open(&disk, 2), Err(OpenError::Corrupt { .. })));
    let body = "raft data directory\nformat 7\n";
    let newer = format!("{body}checksum {:08x}\n", crc32c::crc32c(body.as_bytes()));
    disk.put("NODE", newer.into_bytes());
    let error = open(&disk, 2).unwrap_err();
    assert!(
        matches!(&error, OpenError::UnknownFormat { version, .. } if version == "7"),
        "{error}"
    );
}

#[test]
fn the_shown_mark_only_increases_and_survives_a_restart() {
    let disk = MemDisk::default();
    let (dir, _log) = open(&disk, 1).unwrap();
    let (mut mark, shown) = dir.open_shown_mark().unwrap();
    assert_eq!(shown, Shown::At(Index(0)));
    for index in [1, 2, 3, 2, 1] {
        mark.advance(Index(index)).unwrap();
    }
    assert_eq!(mark.index(), Index(3));
    let (mut mark, shown) = dir.open_shown_mark().unwrap();
    assert_eq!(shown, Shown::At(Index(3)));
    mark.advance(Index(4)).unwrap();
    assert_eq!(dir.open_shown_mark().unwrap().1, Shown::At(Index(4)));

    // If one copy is corrupt, at most the last update is lost. If both are corrupt, the corruption
    // is reported.
    for copy in [0, 4096] {
        let good = disk.read("SHOWN");
        disk.corrupt("SHOWN", |bytes| bytes[copy + 35] ^= 1);
        let Shown::At(index) = dir.open_shown_mark().unwrap().1 else {
            panic!("one copy is sufficient")
        };
        assert!([Index(3), Index(4)].contains(&index));
        disk.put("SHOWN", good);
    }
    disk.corrupt("SHOWN", |bytes| bytes.fill(7));
    let (mut mark, shown) = dir.open_shown_mark().unwrap();
    assert_eq!(shown, Shown::Lost("SHOWN is corrupt".into()));
    mark.advance(Index(9)).unwrap();
    assert_eq!(dir.open_shown_mark().unwrap().1, Shown::At(Index(9)));
    disk.take_away("SHOWN");
    assert_eq!(dir.open_shown_mark().unwrap().1, Shown::Lost("SHOWN is missing".into()));
}

#[test]
fn the_shown_mark_of_another_cluster_is_ignored() {
    let disk = MemDisk::default();
    let (mut dir, _log) = open(&disk, 1).unwrap();
    dir.open_shown_mark().unwrap().0.advance(Index(5)).unwrap();
    let mut other = identity(dir.identity().incarnation());
    other.cluster += 1;
    dir.set_identity(NodeState::Member(other)).unwrap();
    let (mark, shown) = dir.open_shown_mark().unwrap();
    assert_eq!(shown, Shown::Lost("SHOWN is from another cluster".into()));
    assert_eq!(mark.index(), Index(0));
}

#[test]
fn a_corrupt_block_is_never_returned() {
    let disk = MemDisk::default();
    let (_dir, mut log) = open(&disk, 1).unwrap();
    log.writer.write(&[entries(1, 3, 1, 100)]).unwrap();
    let reader: LogReader = log.reader.clone();
    assert_eq!(reader.read(Index(2), Index(9), 1).unwrap().entries.len(), 1);
    assert!(reader.read(Index(4), Index(9), 1).is_err());
    for byte in [0, 40, 72, 128, 200] {
        let corrupted = disk.fork();
        let (_dir, log) = open(&corrupted, 2).unwrap();
        let name = raftwright_testkit::log::format::segments(&corrupted).pop().unwrap();
        let blocks = raftwright_testkit::log::format::blocks(&corrupted.read(&name));
        let at = blocks.iter().find(|block| block.flags == 1).unwrap().offset;
        corrupted.corrupt(&name, |segment| segment[at + byte] ^= 4);
        assert!(log.reader.read(Index(1), Index(3), 1000).is_err(), "byte {byte}");
    }
}
