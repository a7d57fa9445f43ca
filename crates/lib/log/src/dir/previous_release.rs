//! The marker files that version 0.7.0 has instead of a line in `NODE` and a field of the snapshot.
//!
//! That version cannot read the new `NODE`, so a directory keeps its marker files until the cluster's
//! upgrade is finished.

use std::io;

use raftwright_core::Index;

use super::node_file::ForceMark;
use super::read_marker;
use crate::disk::{Disk, remove_file_if_exists};

/// An empty file for each mark. If both exist, the first one counts.
const FORCE_FILES: [(ForceMark, &str); 2] =
    [(ForceMark::Used, "FORCED"), (ForceMark::Refused, "FORCE-REFUSED")];
/// Holds the index at which the state hash last differed from another member's.
const DIFFERS_NAME: &str = "DIFFERS";

pub(super) fn read_force_mark(disk: &dyn Disk) -> io::Result<Option<ForceMark>> {
    let names = disk.list(".")?;
    let found = FORCE_FILES.into_iter().find(|(_, file)| names.iter().any(|name| name == file));
    Ok(found.map(|(mark, _)| mark))
}

pub(super) fn write_force_mark(disk: &dyn Disk, wanted: Option<ForceMark>) -> io::Result<()> {
    let present = read_force_mark(disk)?;
    for (mark, file) in FORCE_FILES {
        if Some(mark) != wanted {
            remove_file_if_exists(disk, file)?;
        } else if present != wanted {
            disk.create(file)?;
        }
    }
    // Sync even without a change, because the process that made it may have been killed before it did.
    disk.sync_dir(".")
}

pub(super) fn read_difference(disk: &dyn Disk) -> io::Result<Option<Index>> {
    read_marker(disk, DIFFERS_NAME)
}

/// Removes the marker files, which no longer have an effect.
pub(super) fn remove_markers(disk: &dyn Disk) -> io::Result<()> {
    let mut files = FORCE_FILES.iter().map(|(_, file)| *file).chain([DIFFERS_NAME]);
    files.try_for_each(|file| remove_file_if_exists(disk, file))
}
