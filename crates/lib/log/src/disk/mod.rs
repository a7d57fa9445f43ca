//! The file system interface of the log: the traits [`Disk`] and [`DiskFile`], and their real
//! implementation. The log performs all I/O through these traits, so that a simulator can record,
//! drop, tear and corrupt writes.

pub mod budget;
mod inventory;
mod reads;
mod system;
mod trash;

use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io::{self, IoSlice};
use std::num::NonZero;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use crate::format::segment::WAL_DIR;
use budget::{Space, Volume};
use inventory::Inventory;
use reads::Reads;
use trash::{RemovedFile, Trash};

/// Access to the files below one directory. A simulator can provide its own implementation.
///
/// Names are relative to the directory, for example `NODE` or `wal/00.seg`. The name `.` is the
/// directory itself.
pub trait Disk: fmt::Debug + Send + Sync {
    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file read-only. The handle stays readable even if the file is removed.
    fn open_for_reading(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open(name)
    }
    /// Creates a new, empty file; fails if the name exists.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Creates a directory; does nothing if it exists.
    fn create_dir(&self, name: &str) -> io::Result<()>;
    /// Renames a file atomically; replaces an existing file of the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Creates `name` as a hard link to the immutable file at `source`. If this fails, copy the file.
    fn link(&self, _source: &Path, _name: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Removes a file like [`Self::remove`], but may free its space gradually in the background.
    /// Only handles from [`Self::open_for_reading`] may still be used afterwards.
    fn remove_gradually(&self, name: &str) -> io::Result<()> {
        self.remove(name)
    }
    /// Asks the server of this directory, which runs in another process, not to remove a snapshot
    /// while the result exists. Returns `None` if this process is the server, or if it is too late.
    fn protect(&self, _name: &str) -> Option<Arc<dyn DiskFile>> {
        None
    }
    /// Returns `true` if another process [protects](Self::protect) this snapshot.
    fn is_protected(&self, _name: &str) -> bool {
        false
    }
    /// Returns how many state files may be kept open.
    fn open_files_max(&self) -> usize {
        usize::MAX
    }
    /// Returns the sorted names in a directory, or an empty list if the directory does not exist.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;
    /// Syncs a directory: makes the creation, renaming and removal of its files durable.
    fn sync_dir(&self, dir: &str) -> io::Result<()>;
    /// Returns the size of a file in bytes.
    fn file_bytes(&self, name: &str) -> io::Result<u64> {
        self.open_for_reading(name)?.bytes()
    }
    /// Returns the free space of the file system.
    fn free_space(&self) -> io::Result<Space>;
    /// Returns the size of the file system. It is only used in reports.
    fn total_space(&self) -> io::Result<Space> {
        Ok(Space::Unknown)
    }
    /// Returns `true` if a read from before the previous call is still in progress.
    fn has_old_read(&self) -> bool {
        false
    }
    /// Returns the full path for a relative name, for use in messages.
    fn path(&self, name: &str) -> PathBuf;
    /// Revokes other users' access to the directory, as far as this process is permitted to.
    fn make_private(&self) {}
    /// Checks that a restart would find the directory, its log and its identity. Returns a
    /// description if one of them was deleted, renamed, truncated, replaced or mounted over.
    fn find_loss(&self) -> Option<String> {
        None
    }
    /// Writes `NODE` and `KEY` again from memory if they are lost, and the log is not. Returns `true`
    /// if it has written one of them.
    fn rewrite_identity(&self) -> io::Result<bool> {
        Ok(false)
    }
}

/// An open file that is read and written at explicit offsets. A simulator can replace it.
pub trait DiskFile: fmt::Debug + Send + Sync {
    /// Reads until the buffer is full or the file ends; returns the number of bytes read.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Fills the buffer if the operating system has these bytes in its page cache, and otherwise returns
    /// [`PageCache::Miss`]. It never waits for the disk.
    fn read_cached(&self, _buffer: &mut [u8], _offset: u64) -> PageCache {
        PageCache::Unavailable
    }
    /// Hints to the operating system that this byte range will be read soon.
    fn prefetch(&self, _offset: u64, _bytes: u64) {}
    /// Frees the space of a byte range, which must not be read afterwards.
    fn discard(&self, _offset: u64, _bytes: u64) {}
    /// Writes several byte slices to the file, one after another, starting at `offset`.
    fn write_at(&self, parts: &[&[u8]], offset: u64) -> io::Result<()>;
    /// Writes whole pages of the log, like [`Self::write_at`]. The pages are rarely read back soon,
    /// so the write may bypass the page cache.
    fn write_pages(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        self.write_at(parts, offset)
    }
    /// Writes bytes that will not be read soon.
    ///
    /// The write bypasses the page cache if the bytes are aligned in memory and in the file.
    /// Copying them into the cache would be most of the work, and would only waste cache space. If
    /// `pauses` is `true`, the write is throttled so that the disk is free for the log most of the
    /// time.
    fn write_bypassing_cache(&self, bytes: &[u8], offset: u64, _pauses: bool) -> io::Result<()> {
        self.write_at(&[bytes], offset)
    }
    /// Extends an empty file to `bytes` bytes that read as zeros, and reserves the disk space for
    /// them (`fallocate`).
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        write_zeros(self, bytes)
    }
    /// Makes the file's contents durable, with the metadata needed to read them (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;
    /// May sync the part of a large file that was written so far, but promises no durability. Call it
    /// after each part, because one large sync at the end would delay the syncs of the log.
    fn write_back(&self) -> io::Result<()> {
        self.sync_data()
    }
    /// Makes the file's contents and all its metadata durable (`fsync`).
    fn sync_all(&self) -> io::Result<()>;
    /// Returns the length of the file in bytes.
    fn bytes(&self) -> io::Result<u64>;
    /// Tries to lock the file exclusively, and returns `false` if another handle holds the lock.
    /// The lock is released when the file is closed, even if the process is killed.
    fn try_lock(&self) -> io::Result<bool>;
}

/// The result of [`DiskFile::read_cached`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageCache {
    /// All bytes were read.
    Hit,
    /// Only a read that may wait can get the bytes, or tell what is wrong with them.
    Miss,
    /// The file system offers no such reads.
    Unavailable,
}

/// A directory of the file system as a [`Disk`]. New files are accessible only to their owner.
/// Symbolic links to files are not followed.
#[derive(Debug)]
pub struct RealDisk {
    root: PathBuf,
    /// `root` as it was resolved at first, because the working directory can change.
    absolute_root: PathBuf,
    /// `absolute_root` without `..` and symbolic links, which can break while the data is intact.
    canonical_root: PathBuf,
    directory: OwnedFd,
    read_only: bool,
    /// The user and group that own new files, if this process runs as root in another user's
    /// directory.
    owner: Option<(Uid, Gid)>,
    staging: Arc<Mutex<AlignedBuffer>>,
    reads: Arc<Reads>,
    trash: OnceLock<Trash>,
    inventory: Inventory,
}

#[derive(Debug)]
struct RealFile {
    file: File,
    /// A second handle that bypasses the page cache (direct I/O). `None` if the file is read-only
    /// or the file system does not support direct I/O.
    direct: Option<File>,
    staging: Arc<Mutex<AlignedBuffer>>,
    reads: Arc<Reads>,
    read_only: bool,
    is_locked: AtomicBool,
    write_back: Mutex<WriteBack>,
}

/// Decides after which parts of a large file [`DiskFile::write_back`] syncs.
///
/// With a sync after each MiB, a disk that needs 30 ms for any sync could write only 33 MB/s. The slower
/// the fastest sync of the file was, the more parts therefore share one.
#[derive(Debug, Default)]
struct WriteBack {
    fastest_sync: Option<Duration>,
    unsynced_parts: u32,
}

impl WriteBack {
    /// The time that each part of 1 MiB may spend on syncs, which allows 250 MB/s.
    const TIME_PER_PART: Duration = Duration::from_millis(4);
    const PARTS_MAX: u32 = 16;

    /// Counts a part, and returns `true` if a sync is due.
    fn add_part(&mut self) -> bool {
        self.unsynced_parts += 1;
        self.unsynced_parts >= Self::PARTS_MAX
            || self
                .fastest_sync
                .is_none_or(|took| took < (self.unsynced_parts + 1) * Self::TIME_PER_PART)
    }

    fn note_sync(&mut self, took: Duration) {
        self.unsynced_parts = 0;
        self.fastest_sync = Some(self.fastest_sync.map_or(took, |fastest| fastest.min(took)));
    }
}

impl Drop for RealFile {
    fn drop(&mut self) {
        // Closing the file is not enough. A child process that another thread is starting shares
        // the descriptor, and with it the lock, until it executes its program.
        if *self.is_locked.get_mut() {
            // If this fails, the lock is still released when the last descriptor is closed.
            let _unlocked = self.file.unlock();
        }
    }
}

/// A staging buffer for direct I/O, which requires page-aligned memory. Copying into this buffer
/// replaces the copy into the page cache, and the buffer is reused between writes.
#[derive(Debug, Default)]
struct AlignedBuffer(Vec<u8>);

/// Number of zeros written per system call, in bytes.
const ZERO_STEP_BYTES: usize = 1024 * 1024;

/// Smaller step for writes that compete with the log for the disk, in bytes. An fsync of the log
/// also waits for earlier writes to other files, and takes three times as long with steps of 1 MiB.
const SMALL_STEP_BYTES: usize = 128 * 1024;

/// Maximum pause after a step of background work. The cap ensures that the work finishes even on a
/// slow disk.
const PAUSE_MAX: Duration = Duration::from_millis(2);

/// Alignment for direct I/O, in bytes. No disk requires a larger one.
pub(crate) const ALIGNMENT: usize = 4096;

/// A staging buffer larger than this many bytes is freed after the write instead of being reused.
const STAGING_BYTES_MAX: usize = 4 * 1024 * 1024;

static ZEROS: [u8; ZERO_STEP_BYTES] = [0; ZERO_STEP_BYTES];

/// Maximum number of buffers that the kernel accepts in one vectored write.
const PARTS_MAX: usize = 1024;

/// File descriptors reserved for the log, snapshots and outbound connections. The log needs two per
/// segment.
const DESCRIPTORS_FOR_SERVER: usize = 64;

/// Returns how many descriptors a server needs for itself and for its state files, if its process
/// may have `limit` open files. Inbound connections must not use them.
#[must_use]
pub fn reserved_descriptors(limit: usize) -> usize {
    (limit / 8).max(2 * DESCRIPTORS_FOR_SERVER)
}

/// Runs one step of background I/O, then sleeps for twice as long as the step took, up to
/// [`PAUSE_MAX`].
///
/// An fsync of the log also flushes everything else that was written since the previous fsync. The
/// pause keeps that amount small: the busier the disk is, the longer a step takes, and the more the
/// background work slows down.
#[expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "only the real disk waits")]
fn with_pause(step: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let begun = std::time::Instant::now();
    step()?;
    std::thread::sleep(PAUSE_MAX.min(2 * begun.elapsed()));
    Ok(())
}

impl RealDisk {
    /// Opens the directory; creates it and its parents if they do not exist.
    pub fn open(root: impl Into<PathBuf>) -> io::Result<Self> {
        let root = root.into();
        // A directory that cannot be examined counts as missing, and creating it reports the error.
        let missing: Vec<&Path> = root.ancestors().take_while(|dir| !dir.exists()).collect();
        if !missing.is_empty() {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&root)?;
        }
        for made in missing {
            // The name of a new directory is durable once its parent is synced.
            let above = made.parent().filter(|dir| !dir.as_os_str().is_empty());
            File::open(above.unwrap_or(Path::new(".")))?.sync_all()?;
        }
        Self::open_existing(root, false)
    }

    /// Opens an existing directory read-only. Writes and locks on it fail.
    pub fn open_read_only(root: impl Into<PathBuf>) -> io::Result<Self> {
        Self::open_existing(root.into(), true)
    }

    fn open_existing(root: PathBuf, read_only: bool) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::open(&root, flags, Mode::empty())?;
        let absolute_root = std::path::absolute(&root)?;
        // This fails if an ancestor is not searchable, which does not make the directory unusable.
        let canonical_root = fs::canonicalize(&root).unwrap_or_else(|_| absolute_root.clone());
        Ok(Self {
            absolute_root,
            canonical_root,
            root,
            directory,
            read_only,
            owner: None,
            staging: Arc::default(),
            reads: Arc::default(),
            trash: OnceLock::new(),
            inventory: Inventory::default(),
        })
    }

    /// Makes [`Disk::find_loss`] also check the files that already exist, and not only those that
    /// this process creates. Lock the directory first, because its previous user may still remove
    /// files.
    pub fn expect_present_files(&self) -> io::Result<()> {
        for name in
            self.list(".")?.iter().filter(|name| inventory::IDENTITY.contains(&name.as_str()))
        {
            self.inventory.add(&self.canonical_root, name, Vec::new());
        }
        // Recovery lists the directory too, and reports an error with more context.
        for name in self.list(WAL_DIR).unwrap_or_default() {
            self.inventory.add(&self.canonical_root, &format!("{WAL_DIR}/{name}"), Vec::new());
        }
        Ok(())
    }

    /// Opens an existing file, and records the handle in the inventory.
    fn open_existing_file(&self, name: &str, read_only: bool) -> io::Result<Arc<RealFile>> {
        let number = self.inventory.entry_number(name);
        let file = Arc::new(self.open_file(name, OFlags::empty(), read_only)?);
        self.inventory.add_handle(name, number, &file);
        Ok(file)
    }

    /// Runs `change`, which removes or renames `name`, and keeps the inventory up to date.
    fn unlink(
        &self,
        name: &str,
        new_name: Option<&str>,
        change: impl FnOnce() -> rustix::io::Result<()>,
    ) -> io::Result<()> {
        self.check_writable()?;
        let handles = self.inventory.remove(name);
        let replaced = new_name.and_then(|target| Some((target, self.inventory.remove(target)?)));
        let result = change();
        if result.is_err()
            && let Some((target, target_handles)) = replaced
        {
            self.inventory.add(&self.canonical_root, target, target_handles);
        }
        match (result, new_name, handles) {
            (Ok(()), Some(new_name), handles) => {
                self.inventory.add(&self.canonical_root, new_name, handles.unwrap_or_default());
            }
            // If a rename fails because the file is missing, the next check must report that.
            (Err(_), Some(_), Some(handles)) => {
                self.inventory.add(&self.canonical_root, name, handles)
            }
            _ => {}
        }
        Ok(result?)
    }

    /// If this process runs as root, makes the directory's owner the owner of all new files.
    /// Otherwise, running the server as root once would lock the regular user out.
    pub fn keeping_owner(self) -> io::Result<Self> {
        let stat = rustix::fs::fstat(&self.directory)?;
        let is_for_another = rustix::process::geteuid().is_root() && stat.st_uid != 0;
        let owner =
            is_for_another.then(|| (Uid::from_raw(stat.st_uid), Gid::from_raw(stat.st_gid)));
        Ok(Self { owner, ..self })
    }

    /// Changes the owner of a newly created file. See [`Self::keeping_owner`].
    fn chown_to_owner(&self, file: &OwnedFd) {
        if let Some((user, group)) = self.owner {
            // Ignore errors. In a container, root may lack the permission, but can still use the
            // file.
            let _changed = rustix::fs::fchown(file, Some(user), Some(group));
        }
    }

    /// Returns an error if the disk was opened read-only.
    fn check_writable(&self) -> io::Result<()> {
        if self.read_only { Err(io::ErrorKind::ReadOnlyFilesystem.into()) } else { Ok(()) }
    }

    fn open_file(&self, name: &str, extra: OFlags, read_only: bool) -> io::Result<RealFile> {
        let access = if read_only { OFlags::RDONLY } else { OFlags::RDWR };
        let flags = access | OFlags::CLOEXEC | OFlags::NOFOLLOW | extra;
        let mode = Mode::RUSR | Mode::WUSR;
        let fd =
            rustix::io::retry_on_intr(|| rustix::fs::openat(&self.directory, name, flags, mode))
                .map_err(|error| self.explain_symlink_error(name, error))?;
        if extra.contains(OFlags::EXCL) {
            self.chown_to_owner(&fd);
        } else if !self.read_only {
            make_private(&fd);
        }
        let (file, staging) = (File::from(fd), Arc::clone(&self.staging));
        // Not all file systems support direct I/O. Writes then go through the page cache.
        let direct = if read_only { None } else { system::open_direct(&self.directory, name).ok() };
        let reads = Arc::clone(&self.reads);
        Ok(RealFile {
            file,
            direct,
            staging,
            reads,
            read_only,
            is_locked: AtomicBool::new(false),
            write_back: Mutex::default(),
        })
    }

    fn remove_and_keep_open(&self, name: &str) -> io::Result<RemovedFile> {
        let file = self.open_file(name, OFlags::empty(), false)?.file.try_clone()?;
        let directory = self.open_dir(name.rsplit_once('/').map_or(".", |(dir, _)| dir))?.into();
        self.remove(name)?;
        Ok(RemovedFile { file, directory })
    }

    fn open_dir(&self, name: &str) -> io::Result<OwnedFd> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let fd = rustix::io::retry_on_intr(|| {
            rustix::fs::openat(&self.directory, name, flags, Mode::empty())
        })
        .map_err(|error| self.explain_symlink_error(name, error))?;
        if !self.read_only && name != "." {
            make_private(&fd);
        }
        Ok(fd)
    }

    /// Converts an error from opening `name`. If the cause is a symbolic link, explains that links
    /// are not followed, because the operating system's message does not say so.
    fn explain_symlink_error(&self, name: &str, error: Errno) -> io::Error {
        let is_link = || {
            // If this fails too, the original error is returned.
            rustix::fs::statat(&self.directory, name, AtFlags::SYMLINK_NOFOLLOW)
                .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Symlink)
        };
        if [Errno::LOOP, Errno::NOTDIR].contains(&error) && is_link() {
            let what = "it is a symbolic link, and links are not followed; replace the link with \
                        the file or directory that it points to";
            return io::Error::new(io::ErrorKind::InvalidInput, what);
        }
        error.into()
    }
}

/// Revokes all access to a file except its owner's. This is needed for existing files too, because
/// Kubernetes grants a group access every time it mounts the volume.
fn make_private(file: &OwnedFd) {
    // The next operation on the file reports the error.
    let Ok(stat) = rustix::fs::fstat(file) else { return };
    let mode = Mode::from_raw_mode(stat.st_mode);
    let of_others = Mode::RWXG | Mode::RWXO;
    // Leave another user's file alone: its owner chose the mode, and this process may depend on the
    // group's access.
    if mode.intersects(of_others) && stat.st_uid == rustix::process::geteuid().as_raw() {
        // Ignore errors, because some file systems do not support modes.
        let _changed = rustix::fs::fchmod(file, mode - of_others);
    }
}

impl AlignedBuffer {
    /// Copies all byte slices into the aligned buffer, one after another, and returns it.
    fn copy_parts(&mut self, parts: &[&[u8]]) -> &[u8] {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let needed = length + ALIGNMENT;
        if self.0.len() < needed {
            self.0 = vec![0; needed.next_power_of_two()];
        }
        let begin = self.0.as_ptr().align_offset(ALIGNMENT).min(ALIGNMENT);
        let mut rest = &mut self.0[begin..];
        for part in parts {
            let (target, after) = rest.split_at_mut(part.len());
            target.copy_from_slice(part);
            rest = after;
        }
        &self.0[begin..begin + length]
    }
}

/// Writes zeros to the first `bytes` bytes of a file.
fn write_zeros(file: &(impl DiskFile + ?Sized), bytes: u64) -> io::Result<()> {
    for offset in (0..bytes).step_by(ZERO_STEP_BYTES) {
        let step = (bytes - offset).min(ZERO_STEP_BYTES as u64);
        file.write_at(&[&ZEROS[..step as usize]], offset)?;
    }
    Ok(())
}

impl Volume {
    /// Measures the file system that contains `dir`, or that will contain it once it is created. If
    /// that fails, both the size and the free space are unknown.
    #[must_use]
    pub fn of(dir: &Path) -> Self {
        let Ok(dir) = std::path::absolute(dir) else { return Self::default() };
        // `dir` may not exist yet, so use the closest ancestor that can be measured.
        match dir.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok()) {
            Some(stat) => Self::from_blocks(stat.f_frsize, stat.f_blocks, stat.f_bavail),
            None => Self::default(),
        }
    }
}

impl Disk for RealDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.open_existing_file(name, self.read_only)?)
    }

    fn open_for_reading(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let opened = self.open_existing_file(name, true)?;
        // The `Trash` thread truncates removed files, unless a reader holds a shared lock. If the
        // thread got to this file first, the file has just been removed. On a file system without
        // locks, the thread truncates nothing.
        let is_being_truncated =
            matches!(opened.file.try_lock_shared(), Err(TryLockError::WouldBlock));
        // If the file cannot be examined, reading it reports the error.
        let was_truncated =
            opened.file.metadata().is_ok_and(|file| file.nlink() == 0 && file.len() == 0);
        if is_being_truncated || was_truncated {
            Err(io::ErrorKind::NotFound.into())
        } else {
            Ok(opened)
        }
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.check_writable()?;
        let file = Arc::new(self.open_file(name, OFlags::CREATE | OFlags::EXCL, false)?);
        self.inventory.add(&self.canonical_root, name, vec![Arc::downgrade(&file)]);
        Ok(file)
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.check_writable()?;
        match rustix::fs::mkdirat(&self.directory, name, Mode::RWXU) {
            Ok(()) => self.open_dir(name).map(|created| self.chown_to_owner(&created)),
            Err(Errno::EXIST) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let directory = &self.directory;
        self.unlink(from, Some(to), || rustix::fs::renameat(directory, from, directory, to))
    }

    fn link(&self, source: &Path, name: &str) -> io::Result<()> {
        self.check_writable()?;
        // A link keeps the file's owner, who must not gain access to another user's data.
        if fs::symlink_metadata(source)?.uid() != rustix::fs::fstat(&self.directory)?.st_uid {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(rustix::fs::linkat(rustix::fs::CWD, source, &self.directory, name, AtFlags::empty())?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.unlink(name, None, || rustix::fs::unlinkat(&self.directory, name, AtFlags::empty()))
    }

    fn remove_gradually(&self, name: &str) -> io::Result<()> {
        self.check_writable()?;
        // The free space only decides how quickly the file is freed.
        let free = self.free_space().unwrap_or(Space::Unknown);
        if Trash::should_free_gradually(self.file_bytes(name)?, free.as_limit())
            && let Ok(file) = self.remove_and_keep_open(name)
        {
            self.trash.get_or_init(Trash::start).add(file);
            return Ok(());
        }
        self.remove(name)
    }

    fn protect(&self, name: &str) -> Option<Arc<dyn DiskFile>> {
        // Without the protection, a read fails only if the server does remove the snapshot.
        if self.read_only { self.open_for_reading(name).ok() } else { None }
    }

    fn is_protected(&self, name: &str) -> bool {
        // If the file cannot be opened, removing it reports the error.
        let Ok(opened) = self.open_file(name, OFlags::empty(), true) else { return false };
        matches!(opened.file.try_lock(), Err(TryLockError::WouldBlock))
    }

    fn open_files_max(&self) -> usize {
        let limit = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize);
        // A low limit must leave something for the rest of the process.
        (reserved_descriptors(limit) - DESCRIPTORS_FOR_SERVER).min(limit / 4)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let fd = match self.open_dir(dir) {
            Ok(fd) => fd,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let mut names = Vec::new();
        for entry in rustix::fs::Dir::read_from(&fd)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name != "." && name != ".." {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        File::from(self.open_dir(dir)?).sync_all()
    }

    fn file_bytes(&self, name: &str) -> io::Result<u64> {
        let stat = rustix::fs::statat(&self.directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
        Ok(if is_file { stat.st_size.cast_unsigned() } else { 0 })
    }

    fn free_space(&self) -> io::Result<Space> {
        let stat = rustix::fs::fstatvfs(&self.directory)?;
        Ok(Volume::from_blocks(stat.f_frsize, stat.f_blocks, stat.f_bavail).free)
    }

    fn total_space(&self) -> io::Result<Space> {
        let stat = rustix::fs::fstatvfs(&self.directory)?;
        Ok(Volume::from_blocks(stat.f_frsize, stat.f_blocks, stat.f_bavail).size)
    }

    fn has_old_read(&self) -> bool {
        self.reads.has_old_read()
    }

    fn path(&self, name: &str) -> PathBuf {
        if name == "." { self.root.clone() } else { self.root.join(name) }
    }

    fn make_private(&self) {
        if !self.read_only {
            make_private(&self.directory);
        }
    }

    fn rewrite_identity(&self) -> io::Result<bool> {
        // Another thread may be using `NODE.tmp`.
        const TEMPORARY: &str = "IDENTITY.tmp";
        let (dir, mut is_written) = (&self.directory, false);
        for (name, number, contents) in self.inventory.lost_identity(&self.canonical_root, dir) {
            write_file(self, TEMPORARY, &contents)?;
            let rename = || rustix::fs::renameat(dir, TEMPORARY, dir, name);
            is_written |= self.inventory.replace_if_current(name, number, rename)?;
            self.sync_dir(".")?;
        }
        Ok(is_written)
    }

    fn find_loss(&self) -> Option<String> {
        let loss = self.inventory.find_loss(&self.canonical_root, &self.directory);
        loss.or_else(|| inventory::find_redirection(&self.absolute_root, &self.directory))
    }
}

impl DiskFile for RealFile {
    fn discard(&self, offset: u64, bytes: u64) {
        // Best effort: the space is also freed when the file is closed.
        let _best_effort = system::punch_hole(&self.file, offset, bytes);
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while let Some(rest) = buffer.get_mut(done..).filter(|rest| !rest.is_empty()) {
            match self.reads.count(|| self.file.read_at(rest, offset + done as u64)) {
                Ok(0) => break,
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> PageCache {
        match self.reads.count(|| system::read_without_waiting(&self.file, buffer, offset)) {
            Ok(count) if count == buffer.len() => PageCache::Hit,
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => PageCache::Unavailable,
            _ => PageCache::Miss,
        }
    }

    fn prefetch(&self, offset: u64, bytes: u64) {
        // Errors are ignored, because this is only a hint.
        if let Some(bytes) = NonZero::new(bytes) {
            let _best_effort = system::read_ahead(&self.file, offset, bytes);
        }
    }

    fn write_at(&self, parts: &[&[u8]], mut offset: u64) -> io::Result<()> {
        for group in parts.chunks(PARTS_MAX) {
            let mut slices: Vec<IoSlice<'_>> =
                group.iter().map(|part| IoSlice::new(part)).collect();
            let mut rest = slices.as_mut_slice();
            IoSlice::advance_slices(&mut rest, 0);
            while !rest.is_empty() {
                let written =
                    rustix::io::retry_on_intr(|| rustix::io::pwritev(&self.file, rest, offset))?;
                if written == 0 {
                    return Err(io::ErrorKind::WriteZero.into());
                }
                offset += written as u64;
                IoSlice::advance_slices(&mut rest, written);
            }
        }
        Ok(())
    }

    fn write_pages(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        let Some(direct) = &self.direct else { return self.write_at(parts, offset) };
        let mut staging = self.staging.lock().unwrap_or_else(PoisonError::into_inner);
        let written = direct.write_all_at(staging.copy_parts(parts), offset);
        if staging.0.len() > STAGING_BYTES_MAX {
            *staging = AlignedBuffer::default();
        }
        match written {
            // The file system does not support direct I/O for this write, which is not a disk
            // failure.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.write_at(parts, offset)
            }
            written => written,
        }
    }

    fn write_bypassing_cache(&self, bytes: &[u8], offset: u64, pauses: bool) -> io::Result<()> {
        if let Some(direct) = &self.direct {
            let written = if pauses {
                let offsets = (offset..).step_by(SMALL_STEP_BYTES);
                let mut steps = bytes.chunks(SMALL_STEP_BYTES).zip(offsets);
                steps.try_for_each(|(step, at)| with_pause(|| direct.write_all_at(step, at)))
            } else {
                direct.write_all_at(bytes, offset)
            };
            match written {
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                written => return written,
            }
        }
        // Fall back to a buffered write. Sync right away, because dirty pages would delay a later
        // fsync of the log.
        self.write_at(&[bytes], offset)?;
        self.sync_data()
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        match system::allocate(&self.file, bytes) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) => write_zeros(self, bytes),
            allocated => Ok(allocated?),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    #[expect(clippy::disallowed_types, reason = "only the real disk is timed")]
    fn write_back(&self) -> io::Result<()> {
        let state = &mut *self.write_back.lock().unwrap_or_else(PoisonError::into_inner);
        if state.add_part() {
            let begun = std::time::Instant::now();
            self.sync_data()?;
            state.note_sync(begun.elapsed());
        }
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn try_lock(&self) -> io::Result<bool> {
        if self.read_only {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        match self.file.try_lock() {
            Ok(()) => {
                self.is_locked.store(true, Ordering::Relaxed);
                Ok(true)
            }
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

pub(crate) fn remove_file_if_exists(disk: &dyn Disk, name: &str) -> io::Result<()> {
    match disk.remove(name) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Reads a small file, or its first `bytes_max` bytes.
pub(crate) fn read_file(disk: &dyn Disk, name: &str, bytes_max: u64) -> io::Result<Vec<u8>> {
    let file = disk.open(name)?;
    let mut bytes = vec![0; usize::try_from(file.bytes()?.min(bytes_max)).unwrap_or(0)];
    let length = file.read_at(&mut bytes, 0)?;
    bytes.truncate(length);
    Ok(bytes)
}

/// Creates a file with these contents, replacing any existing file. The contents are durable when
/// this returns, but the directory entry is not.
pub(crate) fn write_file(disk: &dyn Disk, name: &str, bytes: &[u8]) -> io::Result<()> {
    remove_file_if_exists(disk, name)?;
    let file = disk.create(name)?;
    file.write_at(&[bytes], 0)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_with_slow_syncs_gets_fewer_of_them() {
        let syncs_of_64_parts = |ms| {
            let (mut state, mut syncs) = (WriteBack::default(), 0);
            for _ in 0..64 {
                if state.add_part() {
                    state.note_sync(Duration::from_millis(ms));
                    syncs += 1;
                }
            }
            syncs
        };
        assert_eq!([1, 7, 30, 1000].map(syncs_of_64_parts), [64, 64, 10, 4]);
    }

    #[test]
    fn a_lock_is_released_while_a_child_process_still_has_its_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path()).unwrap();
        let first = disk.open_file("LOCK", OFlags::CREATE, false).unwrap();
        let second = disk.open("LOCK").unwrap();
        assert!(first.try_lock().unwrap() && !second.try_lock().unwrap());

        let _inherited = first.file.try_clone().unwrap();
        drop(first);
        assert!(second.try_lock().unwrap());
    }
}
