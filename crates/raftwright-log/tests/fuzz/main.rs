//! Fuzz tests for the decoders of on-disk data. A decoder must not panic or exceed its memory
//! limit. If it accepts an input, writing the result and reading it again must give the same value.
#![allow(missing_docs)]

mod directory;
mod files;
mod log;
mod snapshot;

use raftwright_testkit::fuzz::image::Files;
use raftwright_testkit::fuzz::named;
use raftwright_testkit::log::model::{entries, vote};
use raftwright_testkit::log::{MemDisk, open_with, small};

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
    let options = raftwright_log::Options { spares: 0, ..small(1) };
    let (_dir, mut log) = open_with(&disk, options).expect("a new log");
    log.writer.write(&[vote(2, Some(1)), entries(1, 3, 2, 20)]).expect("written");
    log.writer.write(&[entries(4, 1, 2, 5)]).expect("written");
    disk
}
