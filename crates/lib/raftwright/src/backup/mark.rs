//! Marks a data directory for the whole time of a restore, so that no failure leads to an empty cluster.
//!
//! A supervisor starts the servers whether or not the restore has worked. The mark is an empty file,
//! because creating that needs no free space.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use raftwright_log::layout::{self, RESTORE_MARK};

use super::new_dir::create_data_dir;
use crate::Failure;

/// A mark that this process has created.
#[derive(Debug)]
pub struct NewMark {
    dir: PathBuf,
    has_created_dir: bool,
}

/// Takes a mark back when it is dropped. A caller that reads a source and then drops the
/// [`Restore`](super::Restore) has only looked at the data.
#[derive(Debug)]
pub(super) struct Preview(pub(super) Option<NewMark>);

/// Durably marks `dir` as the target of a restore. Returns `None` if it is marked already, or if it has
/// data and can therefore not be restored into.
///
/// # Errors
/// Fails if the directory or the mark cannot be created.
pub fn mark_restore(dir: &Path) -> Result<Option<NewMark>, Failure> {
    if layout::has_data(dir) {
        return Ok(None);
    }
    let failed = |error| Failure::of_directory("create", dir, error);
    let has_created_dir = create_data_dir(dir).map_err(failed)?;
    match File::create_new(dir.join(RESTORE_MARK)) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(None),
        created => created.and_then(|_| layout::sync(dir)).map_err(failed)?,
    }
    Ok(Some(NewMark { dir: dir.into(), has_created_dir }))
}

impl Drop for Preview {
    fn drop(&mut self) {
        let Some(NewMark { dir, has_created_dir }) = &self.0 else { return };
        // A mark that stays keeps a server from starting, and its error names the remedy.
        if fs::remove_file(dir.join(RESTORE_MARK)).is_ok() && *has_created_dir {
            let _removed = fs::remove_dir(dir);
        }
    }
}
