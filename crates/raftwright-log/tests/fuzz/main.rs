//! Fuzz tests of the decoders for data on disk. They must not panic, and must not use more memory
//! than allowed. An accepted input keeps its meaning when it is written and read again.
#![allow(missing_docs)]

mod directory;
mod files;
mod log;
mod snapshot;

use raftwright_testkit::fuzz::image::Files;
use raftwright_testkit::fuzz::named;
use raftwright_testkit::log::model::{entries, vote};
use raftwright_testkit::log::{MemDisk, open_with, small};

/// The files of a disk.
fn files_of(disk: &MemDisk) -> Files {
    disk.names().into_iter().map(|name| (name.clone(), disk.read(&name))).collect()
}

fn disk_of(files: &Files) -> MemDisk {
    let disk = MemDisk::default();
    files.iter().for_each(|(name, bytes)| disk.put(name, bytes.clone()));
    disk
}

/// A log in one segment, with a vote and entries in two blocks.
fn small_log() -> MemDisk {
    let disk = MemDisk::default();
    let options = raftwright_log::Options { spares: 0, ..small(1) };
    let (_dir, mut log) = open_with(&disk, options).expect("a new log");
    log.writer.write(&[vote(2, Some(1)), entries(1, 3, 2, 20)]).expect("written");
    log.writer.write(&[entries(4, 1, 2, 5)]).expect("written");
    disk
}
