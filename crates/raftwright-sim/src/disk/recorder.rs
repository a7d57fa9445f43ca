//! A disk that keeps a hash of all requests to it, and of all its answers.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use raftwright_log::{Disk, DiskFile};

use crate::trace::hash::TraceHash;

/// Hash of all requests to one simulated disk and of their results, through all starts of its
/// server.
#[derive(Clone, Debug, Default)]
pub struct DiskRecorder(Arc<Mutex<TraceHash>>);

/// Disk that adds all requests and their results to a hash.
#[derive(Debug)]
struct RecordedDisk {
    disk: Arc<dyn Disk>,
    recorder: DiskRecorder,
}

/// File that adds all requests and their results to its disk's hash.
#[derive(Debug)]
struct RecordedFile {
    file: Arc<dyn DiskFile>,
    name: String,
    recorder: DiskRecorder,
}

impl DiskRecorder {
    /// Returns the same disk with a recorder.
    #[must_use]
    pub fn watch(&self, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(RecordedDisk { disk, recorder: self.clone() })
    }

    /// Returns the hash of everything so far.
    #[must_use]
    pub fn digest(&self) -> u128 {
        self.with(|hash| hash.digest())
    }

    fn with<T>(&self, act: impl FnOnce(&mut TraceHash) -> T) -> T {
        act(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Adds a disk operation and its result to the hash.
    fn record_operation<T>(
        &self,
        asked: fmt::Arguments<'_>,
        result: io::Result<T>,
        answer: impl FnOnce(&mut TraceHash, &T),
    ) -> io::Result<T> {
        self.with(|hash| {
            hash.text(asked);
            match &result {
                Ok(answered) => answer(hash, answered),
                Err(error) => hash.text(format_args!("{:?}", error.kind())),
            }
        });
        result
    }
}

/// Adds nothing to the hash, for operations without a result.
fn add_nothing<T>(_: &mut TraceHash, _: &T) {}

/// Adds a number that an operation returned to the hash.
fn add_number(hash: &mut TraceHash, number: &u64) {
    hash.number(*number);
}

impl RecordedDisk {
    fn file(&self, name: &str, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(RecordedFile { file, name: name.into(), recorder: self.recorder.clone() })
    }
}

impl Disk for RecordedDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let opened = self.recorder.record_operation(
            format_args!("open {name}"),
            self.disk.open(name),
            add_nothing,
        );
        Ok(self.file(name, opened?))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let made = self.recorder.record_operation(
            format_args!("create {name}"),
            self.disk.create(name),
            add_nothing,
        );
        Ok(self.file(name, made?))
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.recorder.record_operation(
            format_args!("mkdir {name}"),
            self.disk.create_dir(name),
            add_nothing,
        )
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.recorder.record_operation(
            format_args!("move {from} {to}"),
            self.disk.rename(from, to),
            add_nothing,
        )
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.recorder.record_operation(
            format_args!("remove {name}"),
            self.disk.remove(name),
            add_nothing,
        )
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.recorder.record_operation(
            format_args!("list {dir}"),
            self.disk.list(dir),
            |hash, names| {
                names.iter().for_each(|name| hash.bytes(name.as_bytes()));
            },
        )
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.recorder.record_operation(
            format_args!("sync {dir}"),
            self.disk.sync_dir(dir),
            add_nothing,
        )
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.recorder.record_operation(format_args!("free"), self.disk.free_bytes(), add_number)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.disk.path(name)
    }
}

impl DiskFile for RecordedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let read = self.file.read_at(buffer, offset);
        self.recorder.record_operation(
            format_args!("read {} {offset}", self.name),
            read,
            |hash, count| {
                hash.bytes(buffer.get(..*count).unwrap_or_default());
            },
        )
    }

    fn write_at(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        self.recorder.with(|hash| parts.iter().for_each(|part| hash.bytes(part)));
        let written = self.file.write_at(parts, offset);
        self.recorder.record_operation(
            format_args!("write {} {offset}", self.name),
            written,
            add_nothing,
        )
    }

    fn fill_with_zeros(&self, bytes: u64) -> io::Result<()> {
        let filled = self.file.fill_with_zeros(bytes);
        self.recorder.record_operation(
            format_args!("fill {} {bytes}", self.name),
            filled,
            add_nothing,
        )
    }

    fn sync_data(&self) -> io::Result<()> {
        let synced = self.file.sync_data();
        self.recorder.record_operation(format_args!("sync {}", self.name), synced, add_nothing)
    }

    fn sync_all(&self) -> io::Result<()> {
        let synced = self.file.sync_all();
        self.recorder.record_operation(format_args!("sync all {}", self.name), synced, add_nothing)
    }

    fn bytes(&self) -> io::Result<u64> {
        self.recorder.record_operation(
            format_args!("length {}", self.name),
            self.file.bytes(),
            add_number,
        )
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.recorder.record_operation(
            format_args!("lock {}", self.name),
            self.file.try_lock(),
            |hash, held| {
                hash.number(u64::from(*held));
            },
        )
    }
}
