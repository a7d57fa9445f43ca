//! Tests that any number of state files can be used with few file descriptors.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use raftwright_core::LogId;
use raftwright_log::{
    Disk, DiskFile, ListedFile, RealDisk, Snapshots, Space, StateFiles, lacks_descriptors,
    scratch_files,
};
use raftwright_testkit::log::state_file;
use rustix::io::Errno;

const CAPACITY: usize = 4;
const FILES: u8 = 20;
const FILE_BYTES: usize = 5000;

/// A real directory with a small descriptor cache, and a limit on the open state files.
#[derive(Debug)]
struct Limited {
    disk: RealDisk,
    open: Mutex<Vec<Weak<dyn DiskFile>>>,
    limit: Mutex<usize>,
}

type Opened = io::Result<Arc<dyn DiskFile>>;

impl Limited {
    fn new(disk: RealDisk) -> Arc<Self> {
        // A new file is opened before another is closed, and its writer has a descriptor too.
        Arc::new(Self { disk, open: Mutex::default(), limit: Mutex::new(CAPACITY + 2) })
    }

    fn counted(&self, open_file: impl FnOnce() -> Opened) -> Opened {
        let mut open = self.open.lock().unwrap();
        open.retain(|file| file.strong_count() > 0);
        if open.len() >= *self.limit.lock().unwrap() {
            return Err(Errno::MFILE.into());
        }
        open_file().inspect(|file| open.push(Arc::downgrade(file)))
    }

    fn open_files(&self) -> usize {
        self.open.lock().unwrap().iter().filter(|file| file.strong_count() > 0).count()
    }
}

impl Disk for Limited {
    fn open(&self, name: &str) -> Opened {
        self.disk.open(name)
    }
    fn open_for_reading(&self, name: &str) -> Opened {
        self.counted(|| self.disk.open_for_reading(name))
    }
    fn create(&self, name: &str) -> Opened {
        self.counted(|| self.disk.create(name))
    }
    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.disk.create_dir(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }
    fn protect(&self, name: &str) -> Option<Arc<dyn DiskFile>> {
        self.disk.protect(name)
    }
    fn is_protected(&self, name: &str) -> bool {
        self.disk.is_protected(name)
    }
    fn open_files_max(&self) -> usize {
        CAPACITY
    }
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }
    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }
    fn file_bytes(&self, name: &str) -> io::Result<u64> {
        self.disk.file_bytes(name)
    }
    fn free_space(&self) -> io::Result<Space> {
        self.disk.free_space()
    }
    fn path(&self, name: &str) -> PathBuf {
        self.disk.path(name)
    }
}

fn write_files(dir: &StateFiles) -> Vec<ListedFile> {
    (0..FILES).map(|byte| state_file(dir, None, &[byte; FILE_BYTES]).unwrap()).collect()
}

fn checkpoint(snapshots: &Snapshots, index: u64, files: &[ListedFile]) {
    let id = LogId::new(index, 1);
    snapshots.write(id, b"own", files.to_vec(), |_| Ok(())).unwrap();
    snapshots.prune(id).unwrap();
}

/// Returns a member's directory with a checkpoint at index 1, and the files of that checkpoint.
fn member(dir: &Path) -> (Arc<Limited>, Snapshots, Vec<ListedFile>) {
    let disk = Limited::new(RealDisk::open(dir).unwrap());
    let snapshots = Snapshots::new(disk.clone(), 7);
    let files = write_files(&snapshots.state_files());
    checkpoint(&snapshots, 1, &files);
    (disk, snapshots, files)
}

fn read_all(files: &[ListedFile]) {
    for (byte, listed) in (0..).zip(files) {
        let mut bytes = Vec::new();
        listed.file.reader().read_to_end(&mut bytes).unwrap();
        assert!(bytes == [byte; FILE_BYTES], "file {byte}");
    }
}

fn files_in(disk: &Limited) -> usize {
    disk.list("snap").unwrap().iter().filter(|name| name.ends_with(".data")).count()
}

#[test]
fn unlisted_files_stay_readable_and_are_kept_if_they_are_listed_again() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, snapshots, files) = member(dir.path());
    checkpoint(&snapshots, 2, &files[..1]);
    read_all(&files);
    assert_eq!(disk.open_files(), CAPACITY);

    checkpoint(&snapshots, 3, &files[..10]);
    drop(files);
    assert_eq!((files_in(&disk), disk.open_files()), (10, 0));
    read_all(&snapshots.open(LogId::new(3, 1)).unwrap().state_files().unwrap());
}

#[test]
fn a_lack_of_descriptors_shrinks_the_cache_and_is_not_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, snapshots, files) = member(dir.path());
    *disk.limit.lock().unwrap() = 1;
    read_all(&files);

    *disk.limit.lock().unwrap() = 0;
    assert!(lacks_descriptors(&files[0].file.read(0, 1).unwrap_err()));
    *disk.limit.lock().unwrap() = 1;
    read_all(&files);
    assert_eq!(snapshots.state_files().corruption(), None);
}

#[test]
fn a_deleted_file_is_corrupt_unless_it_is_open_and_then_it_stays_open() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, snapshots, files) = member(dir.path());
    let remove = |listed: &ListedFile| {
        disk.remove(&format!("snap/{:016x}.data", listed.file.name())).unwrap();
    };
    remove(files.last().unwrap());
    read_all(&files);
    assert_eq!(snapshots.state_files().corruption(), None);

    remove(&files[0]);
    assert!(files[0].file.read(0, 1).is_err());
    assert!(files[0].file.corruption().unwrap().contains("missing"));
    assert!(snapshots.open(LogId::new(1, 1)).unwrap().state_files().is_err());
}

#[test]
fn a_checkpoint_stays_while_another_process_reads_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, snapshots, mut files) = member(dir.path());
    files.truncate(1);
    let other = Snapshots::new(Limited::new(RealDisk::open_read_only(dir.path()).unwrap()), 7);
    let read = other.open(LogId::new(1, 1)).unwrap().state_files().unwrap();
    checkpoint(&snapshots, 2, &files);
    read_all(&read);

    drop(read);
    assert!(snapshots.is_pruning_postponed());
    snapshots.prune(LogId::new(2, 1)).unwrap();
    assert_eq!((files_in(&disk), snapshots.is_pruning_postponed()), (1, false));
}

#[test]
fn scratch_files_share_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Limited::new(RealDisk::open(dir.path()).unwrap());
    let files = write_files(&scratch_files(disk.clone()));
    assert_eq!((disk.open_files(), disk.list(".").unwrap().len()), (CAPACITY / 2, 0));
    read_all(&files);

    // Each file is discarded as soon as it is copied, which must not harm the others.
    let snapshots = Snapshots::new(Arc::new(RealDisk::open(dir.path()).unwrap()), 7);
    checkpoint(&snapshots, 1, &files);
    assert_eq!(disk.open_files(), 0);
    read_all(&snapshots.open(LogId::new(1, 1)).unwrap().state_files().unwrap());
}
