//! A disk wrapper that hashes every operation and its result.
//!
//! The hash becomes part of a run's trace hash, so nondeterministic disk access is detected. The
//! operation names in this file are hashed too. Changing one changes every trace hash.

use std::fmt::{self, Debug};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use raftwright_log::{Disk, DiskFile, PageCache, Space};

use crate::lock;
use crate::trace::hash::TraceHash;

type OpenedFile = io::Result<Arc<dyn DiskFile>>;

/// The hash of all operations on one disk and of their results. It accumulates across restarts of
/// the server.
#[derive(Clone, Debug, Default)]
pub struct DiskRecorder(Arc<Mutex<TraceHash>>);

/// A disk that adds all operations and their results to a hash.
#[derive(Debug)]
struct RecordedDisk {
    disk: Arc<dyn Disk>,
    recorder: DiskRecorder,
}

/// A file that adds all operations and their results to its disk's hash.
#[derive(Debug)]
struct RecordedFile {
    file: Arc<dyn DiskFile>,
    name: String,
    recorder: DiskRecorder,
}

impl DiskRecorder {
    /// Wraps `disk`, so that this recorder hashes all operations on it.
    #[must_use]
    pub fn watch(&self, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(RecordedDisk { disk, recorder: self.clone() })
    }

    /// Returns the hash of all operations so far.
    #[must_use]
    pub fn digest(&self) -> u128 {
        lock(&self.0).digest()
    }

    /// Adds a disk operation and its result to the hash.
    fn record<T: Debug>(&self, asked: fmt::Arguments<'_>, result: io::Result<T>) -> io::Result<T> {
        let answer = result.as_ref().map_err(io::Error::kind);
        lock(&self.0).text(format_args!("{asked} {answer:?}"));
        result
    }
}

impl RecordedDisk {
    /// Records the result of opening or creating a file, and wraps the file so that its operations
    /// are recorded too.
    fn file(&self, how: &str, name: &str, file: OpenedFile) -> OpenedFile {
        let answer = file.as_ref().map(drop).map_err(io::Error::kind);
        lock(&self.recorder.0).text(format_args!("{how} {name} {answer:?}"));
        Ok(Arc::new(RecordedFile {
            file: file?,
            name: name.into(),
            recorder: self.recorder.clone(),
        }))
    }
}

#[deny(
    clippy::missing_trait_methods,
    reason = "a default would run in place of the wrapped method"
)]
impl Disk for RecordedDisk {
    fn open(&self, name: &str) -> OpenedFile {
        self.file("open", name, self.disk.open(name))
    }

    fn open_for_reading(&self, name: &str) -> OpenedFile {
        self.file("open", name, self.disk.open_for_reading(name))
    }

    fn create(&self, name: &str) -> OpenedFile {
        self.file("create", name, self.disk.create(name))
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.recorder.record(format_args!("mkdir {name}"), self.disk.create_dir(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.recorder.record(format_args!("move {from} {to}"), self.disk.rename(from, to))
    }

    fn link(&self, source: &std::path::Path, name: &str) -> io::Result<()> {
        self.recorder.record(format_args!("link {name}"), self.disk.link(source, name))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.recorder.record(format_args!("remove {name}"), self.disk.remove(name))
    }

    fn remove_gradually(&self, name: &str) -> io::Result<()> {
        self.recorder.record(format_args!("remove {name}"), self.disk.remove_gradually(name))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.recorder.record(format_args!("list {dir}"), self.disk.list(dir))
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.recorder.record(format_args!("sync {dir}"), self.disk.sync_dir(dir))
    }

    fn rewrite_identity(&self) -> io::Result<bool> {
        self.disk.rewrite_identity()
    }

    fn protect(&self, name: &str) -> Option<Arc<dyn DiskFile>> {
        self.disk.protect(name)
    }

    fn is_protected(&self, name: &str) -> bool {
        self.disk.is_protected(name)
    }

    fn open_files_max(&self) -> usize {
        self.disk.open_files_max()
    }

    fn total_space(&self) -> io::Result<Space> {
        self.disk.total_space()
    }

    fn has_old_read(&self) -> bool {
        self.disk.has_old_read()
    }

    fn find_loss(&self) -> Option<String> {
        self.disk.find_loss()
    }

    fn free_space(&self) -> io::Result<Space> {
        self.recorder.record(format_args!("free"), self.disk.free_space())
    }

    fn file_bytes(&self, name: &str) -> io::Result<u64> {
        self.recorder.record(format_args!("measure {name}"), self.disk.file_bytes(name))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.disk.path(name)
    }

    fn make_private(&self) {
        self.disk.make_private();
    }
}

impl RecordedFile {
    fn record<T: Debug>(&self, asked: fmt::Arguments<'_>, result: io::Result<T>) -> io::Result<T> {
        self.recorder.record(format_args!("{}: {asked}", self.name), result)
    }

    fn record_write(&self, parts: &[&[u8]], offset: u64, result: io::Result<()>) -> io::Result<()> {
        for part in parts {
            lock(&self.recorder.0).bytes(part);
        }
        self.record(format_args!("write {offset}"), result)
    }
}

#[deny(
    clippy::missing_trait_methods,
    reason = "a default would run in place of the wrapped method"
)]
impl DiskFile for RecordedFile {
    fn discard(&self, offset: u64, length: u64) {
        self.file.discard(offset, length);
    }

    fn prefetch(&self, offset: u64, length: u64) {
        self.file.prefetch(offset, length);
    }

    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> PageCache {
        self.file.read_cached(buffer, offset)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let count =
            self.record(format_args!("read {offset}"), self.file.read_at(buffer, offset))?;
        lock(&self.recorder.0).bytes(&buffer[..count]);
        Ok(count)
    }

    fn write_at(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        self.record_write(parts, offset, self.file.write_at(parts, offset))
    }

    fn write_pages(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        self.record_write(parts, offset, self.file.write_pages(parts, offset))
    }

    fn write_bypassing_cache(&self, bytes: &[u8], offset: u64, pauses: bool) -> io::Result<()> {
        self.record_write(&[bytes], offset, self.file.write_bypassing_cache(bytes, offset, pauses))
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.record(format_args!("allocate {bytes}"), self.file.allocate(bytes))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.record(format_args!("sync"), self.file.sync_data())
    }

    fn write_back(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.record(format_args!("sync all"), self.file.sync_all())
    }

    fn bytes(&self) -> io::Result<u64> {
        self.record(format_args!("length"), self.file.bytes())
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.record(format_args!("lock"), self.file.try_lock())
    }
}
