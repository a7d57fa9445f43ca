//! The interface between the log and a file system. The log accesses the disk only through it, so
//! that a simulator can record, lose, tear and damage writes.

pub mod budget;
mod system;
mod trash;

use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io::{self, IoSlice};
use std::num::NonZero;
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;

use budget::{Space, Volume};
use trash::{RemovedFile, Trash};

/// File access within one directory, which a simulator can replace. Names are relative: `NODE`,
/// `wal/00.seg`; `.` is the directory itself.
pub trait Disk: fmt::Debug + Send + Sync {
    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file that is only read. It stays readable if it is removed.
    fn open_for_reading(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open(name)
    }
    /// Creates a new, empty file; fails if the name exists.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Creates a directory; does nothing if it exists.
    fn create_dir(&self, name: &str) -> io::Result<()>;
    /// Renames a file atomically; replaces an existing file of the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Like `remove`, but the space may come back a moment later. Only a handle from `open_for_reading` may still be used.
    fn remove_gradually(&self, name: &str) -> io::Result<()> {
        self.remove(name)
    }
    /// Returns the names in a directory, sorted; none if the directory does not exist.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;
    /// Syncs a directory: makes the creation, renaming and removal of its files durable.
    fn sync_dir(&self, dir: &str) -> io::Result<()>;
    /// Returns the size of a file in bytes.
    fn file_bytes(&self, name: &str) -> io::Result<u64> {
        self.open_for_reading(name)?.bytes()
    }
    /// Returns the free space of the file system.
    fn free_space(&self) -> io::Result<Space>;
    /// Returns the full path of a file for messages, given its relative name.
    fn path(&self, name: &str) -> PathBuf;
    /// Takes the access to the directory away from other users, as far as this process may.
    fn make_private(&self) {}
}

/// An open file that is read and written at explicit offsets. A simulator can replace it.
pub trait DiskFile: fmt::Debug + Send + Sync {
    /// Reads until the buffer is full or the file ends; returns the number of bytes read.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Tells the system that these bytes will be read soon.
    fn prefetch(&self, _offset: u64, _bytes: u64) {}
    /// Tells the system that no byte of the file is needed any more, although it stays open.
    fn discard(&self) {}
    /// Writes several byte slices to the file, one after another, starting at `offset`.
    fn write_at(&self, parts: &[&[u8]], offset: u64) -> io::Result<()>;
    /// Like `write_at`, for whole pages of a log: they are rarely read soon, so they need not stay
    /// in the page cache.
    fn write_pages(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        self.write_at(parts, offset)
    }
    /// Writes bytes that are not read soon. Bypasses the page cache if the bytes are aligned in
    /// memory and in the file, because copying them into the cache is most of the work and they
    /// only take up space there. With `pauses`, it leaves the disk to the log most of the time.
    fn write_bypassing_cache(&self, bytes: &[u8], offset: u64, _pauses: bool) -> io::Result<()> {
        self.write_at(&[bytes], offset)
    }
    /// Writes zeros to the first `bytes` bytes of the file.
    fn fill_with_zeros(&self, bytes: u64) -> io::Result<()> {
        let write = |part: &[u8], offset| self.write_at(&[part], offset);
        write_zeros(bytes, ZERO_STEP_BYTES, write, &mut |_| Ok(ControlFlow::Continue(()))).map(drop)
    }
    /// Like `fill_with_zeros`, in steps, between which `pace` is called. If that breaks off, the rest is only allocated
    /// (`fallocate`): it reads as zeros, too, but the first sync of each page there is slower.
    fn fill_with_zeros_slowly(&self, bytes: u64, pace: FillCallback<'_>) -> io::Result<()> {
        self.fill_with_zeros(bytes)?;
        pace(bytes).map(drop)
    }
    /// Makes the file's contents durable, with the metadata needed to read them (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;
    /// Makes the file's contents and all its metadata durable (`fsync`).
    fn sync_all(&self) -> io::Result<()>;
    /// Returns the length of the file in bytes.
    fn bytes(&self) -> io::Result<u64>;
    /// Locks the file against every other opening of it; returns `false` if one of them holds the
    /// lock. The lock ends when the file is closed, however the process ends.
    fn try_lock(&self) -> io::Result<bool>;
}

/// Callback after each step of filling a file, with the number of bytes written so far. It may block, or fail the filling.
pub type FillCallback<'a> = &'a mut dyn FnMut(u64) -> io::Result<ControlFlow<()>>;

/// A directory of the file system as a [`Disk`]. New files are accessible only to their owner.
/// Symbolic links to files are not followed.
#[derive(Debug)]
pub struct RealDisk {
    root: PathBuf,
    directory: OwnedFd,
    read_only: bool,
    /// User and group that get the new files, instead of root.
    owner: Option<(Uid, Gid)>,
    staging: Arc<Mutex<AlignedBuffer>>,
    trash: OnceLock<Trash>,
}

#[derive(Debug)]
struct RealFile {
    file: File,
    /// Second handle, which bypasses the page cache; `None` if the file system has no such mode.
    direct: Option<File>,
    staging: Arc<Mutex<AlignedBuffer>>,
    read_only: bool,
}

/// Aligned buffer for writes that bypass the page cache: the system requires them to begin at a
/// page of memory. It replaces the cache's own copy, and needs no new pages.
#[derive(Debug, Default)]
struct AlignedBuffer(Vec<u8>);

/// Step in which zeros are written, in bytes.
const ZERO_STEP_BYTES: usize = 1024 * 1024;

/// Smaller step for filling while others may wait for the disk, in bytes: a sync also waits for
/// earlier writes, and steps of `ZERO_STEP_BYTES` make it three times as long.
const SMALL_STEP_BYTES: usize = 128 * 1024;

/// Longest pause after a step of background work, which must finish on a slow disk, too.
const PAUSE_MAX: Duration = Duration::from_millis(2);

/// Alignment of writes that bypass the page cache, in bytes; no disk needs more.
pub(crate) const ALIGNMENT: usize = 4096;

/// Size limit of a staging buffer that is kept for the next write, in bytes.
const STAGING_BYTES_MAX: usize = 4 * 1024 * 1024;

#[repr(align(4096))]
struct Zeros([u8; ZERO_STEP_BYTES]);

static ZEROS: Zeros = Zeros([0; ZERO_STEP_BYTES]);

/// Highest number of parts that the kernel takes in one call.
const PARTS_MAX: usize = 1024;

/// Does a step of background work, and leaves the disk to the log for twice as long: a sync also flushes what was
/// written since the last one. So the busier the disk is, the less the background takes of it.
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

    /// Opens an existing directory for reading only: later writes and locks fail.
    pub fn open_read_only(root: impl Into<PathBuf>) -> io::Result<Self> {
        Self::open_existing(root.into(), true)
    }

    fn open_existing(root: PathBuf, read_only: bool) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::open(&root, flags, Mode::empty())?;
        let (staging, trash) = (Arc::default(), OnceLock::new());
        Ok(Self { root, directory, read_only, owner: None, staging, trash })
    }

    /// Makes root give new files to the owner of the directory. Otherwise one start by root would lock that user out.
    pub fn keeping_owner(self) -> io::Result<Self> {
        let stat = rustix::fs::fstat(&self.directory)?;
        let is_for_another = rustix::process::geteuid().is_root() && stat.st_uid != 0;
        let owner =
            is_for_another.then(|| (Uid::from_raw(stat.st_uid), Gid::from_raw(stat.st_gid)));
        Ok(Self { owner, ..self })
    }

    /// Gives a file that this process has just created to its owner.
    fn hand_over(&self, file: &OwnedFd) {
        if let Some((user, group)) = self.owner {
            // Root may lack this right in a container, and can use the file anyway.
            let _changed = rustix::fs::fchown(file, Some(user), Some(group));
        }
    }

    /// Returns an error if the disk was opened for reading only.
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
            self.hand_over(&fd);
        } else if !self.read_only {
            make_private(&fd);
        }
        let (file, staging) = (File::from(fd), Arc::clone(&self.staging));
        let direct = if read_only { None } else { system::open_direct(&self.directory, name).ok() };
        Ok(RealFile { file, direct, staging, read_only })
    }

    fn remove_and_keep_open(&self, name: &str) -> io::Result<RemovedFile> {
        let file = self.open_file(name, OFlags::empty(), false)?.file;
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

    /// Replaces the error that a symbolic link causes by one that explains it: links are not
    /// followed, and the system's own message does not say so.
    fn explain_symlink_error(&self, name: &str, error: Errno) -> io::Error {
        let is_link = || {
            rustix::fs::statat(&self.directory, name, AtFlags::SYMLINK_NOFOLLOW)
                .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Symlink)
        };
        if [Errno::LOOP, Errno::NOTDIR].contains(&error) && is_link() {
            let what = "it is a symbolic link, and data is not read or written through one; put \
                        what it points to in its place";
            return io::Error::new(io::ErrorKind::InvalidInput, what);
        }
        error.into()
    }
}

/// Takes the access to a file away from all but its owner. Kubernetes grants it to a group at each mount.
fn make_private(file: &OwnedFd) {
    let Ok(stat) = rustix::fs::fstat(file) else { return };
    let mode = Mode::from_raw_mode(stat.st_mode);
    let of_others = Mode::RWXG | Mode::RWXO;
    // If the file is another user's, this process may need the access of its group, and the owner has chosen the mode.
    if mode.intersects(of_others) && stat.st_uid == rustix::process::geteuid().as_raw() {
        // Some file systems have no modes.
        let _changed = rustix::fs::fchmod(file, mode - of_others);
    }
}

impl RealFile {
    /// Fills the beginning of a file with zeros, if possible without the page cache, because nobody
    /// reads the zeros. Returns the bytes written before `pace` broke off.
    fn write_zeros_to_file(
        &self,
        bytes: u64,
        step: usize,
        pace: FillCallback<'_>,
    ) -> io::Result<u64> {
        if let Some(direct) =
            self.direct.as_ref().filter(|_| bytes.is_multiple_of(ALIGNMENT as u64))
        {
            let write = |part: &[u8], offset| direct.write_all_at(part, offset);
            match write_zeros(bytes, step, write, pace) {
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                filled => return filled,
            }
        }
        write_zeros(bytes, step, |part, offset| self.write_at(&[part], offset), pace)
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
            let (place, after) = rest.split_at_mut(part.len());
            place.copy_from_slice(part);
            rest = after;
        }
        &self.0[begin..begin + length]
    }
}

fn write_zeros(
    bytes: u64,
    step_max: usize,
    write: impl Fn(&[u8], u64) -> io::Result<()>,
    pace: FillCallback<'_>,
) -> io::Result<u64> {
    let mut offset = 0;
    while offset < bytes {
        let step = usize::try_from(bytes - offset).unwrap_or(usize::MAX).min(step_max);
        write(&ZEROS.0[..step], offset)?;
        offset += step as u64;
        if pace(offset)?.is_break() {
            break;
        }
    }
    Ok(offset)
}

impl Volume {
    /// Measures the file system that has this directory, or that will have it once it is created. Both figures are unknown if
    /// that fails.
    #[must_use]
    pub fn of(dir: &Path) -> Self {
        let Ok(dir) = std::path::absolute(dir) else { return Self::default() };
        match dir.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok()) {
            Some(stat) => Self::from_blocks(stat.f_frsize, stat.f_blocks, stat.f_bavail),
            None => Self::default(),
        }
    }
}

impl Disk for RealDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(self.open_file(name, OFlags::empty(), self.read_only)?))
    }

    fn open_for_reading(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let opened = self.open_file(name, OFlags::empty(), true)?;
        // The lock keeps the trash from cutting the file. If the trash was first, the file has just been removed.
        // Where locks fail, the trash cuts nothing.
        let is_being_cut = matches!(opened.file.try_lock_shared(), Err(TryLockError::WouldBlock));
        let was_cut = opened.file.metadata().is_ok_and(|file| file.nlink() == 0 && file.len() == 0);
        if is_being_cut || was_cut {
            Err(io::ErrorKind::NotFound.into())
        } else {
            Ok(Arc::new(opened))
        }
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.check_writable()?;
        Ok(Arc::new(self.open_file(name, OFlags::CREATE | OFlags::EXCL, false)?))
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.check_writable()?;
        match rustix::fs::mkdirat(&self.directory, name, Mode::RWXU) {
            Ok(()) => self.open_dir(name).map(|created| self.hand_over(&created)),
            Err(Errno::EXIST) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_writable()?;
        Ok(rustix::fs::renameat(&self.directory, from, &self.directory, to)?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.check_writable()?;
        Ok(rustix::fs::unlinkat(&self.directory, name, AtFlags::empty())?)
    }

    fn remove_gradually(&self, name: &str) -> io::Result<()> {
        self.check_writable()?;
        let free = self.free_space().unwrap_or(Space::Unknown);
        if Trash::suits(self.file_bytes(name)?, free.as_limit())
            && let Ok(file) = self.remove_and_keep_open(name)
        {
            self.trash.get_or_init(Trash::start).add(file);
            return Ok(());
        }
        self.remove(name)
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

    fn path(&self, name: &str) -> PathBuf {
        if name == "." { self.root.clone() } else { self.root.join(name) }
    }

    fn make_private(&self) {
        if !self.read_only {
            make_private(&self.directory);
        }
    }
}

impl DiskFile for RealFile {
    fn discard(&self) {
        // Best effort: the space also comes back when the file is closed.
        drop(self.file.set_len(0));
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while let Some(rest) = buffer.get_mut(done..).filter(|rest| !rest.is_empty()) {
            match self.file.read_at(rest, offset + done as u64) {
                Ok(0) => break,
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn prefetch(&self, offset: u64, bytes: u64) {
        // It is only a hint.
        let _given = NonZero::new(bytes).map(|bytes| system::read_ahead(&self.file, offset, bytes));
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
            // The file system does not support this write: the disk is not at fault.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.write_at(parts, offset)
            }
            written => written,
        }
    }

    fn write_bypassing_cache(&self, bytes: &[u8], offset: u64, pauses: bool) -> io::Result<()> {
        if let Some(direct) = &self.direct {
            let places = (offset..).step_by(SMALL_STEP_BYTES);
            let mut steps = bytes.chunks(SMALL_STEP_BYTES).zip(places);
            let written = match pauses {
                true => {
                    steps.try_for_each(|(step, at)| with_pause(|| direct.write_all_at(step, at)))
                }
                false => direct.write_all_at(bytes, offset),
            };
            match written {
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                written => return written,
            }
        }
        // Bytes left in the page cache would delay a later sync of the log.
        self.write_at(&[bytes], offset)?;
        self.sync_data()
    }

    fn fill_with_zeros(&self, bytes: u64) -> io::Result<()> {
        self.write_zeros_to_file(bytes, ZERO_STEP_BYTES, &mut |_| Ok(ControlFlow::Continue(())))
            .map(drop)
    }

    fn fill_with_zeros_slowly(&self, bytes: u64, pace: FillCallback<'_>) -> io::Result<()> {
        let filled = self.write_zeros_to_file(bytes, SMALL_STEP_BYTES, pace)?;
        if filled == bytes {
            return Ok(());
        }
        match system::allocate(&self.file, filled, bytes - filled) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) => self.fill_with_zeros(bytes),
            allocated => Ok(allocated?),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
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
            Ok(()) => Ok(true),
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

/// Writes a new file in place of any old one. Its contents are durable then, but not its name.
pub(crate) fn write_file(disk: &dyn Disk, name: &str, bytes: &[u8]) -> io::Result<()> {
    remove_file_if_exists(disk, name)?;
    let file = disk.create(name)?;
    file.write_at(&[bytes], 0)?;
    file.sync_all()
}
