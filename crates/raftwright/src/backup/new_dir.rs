//! Builds a new `member/` directory under a temporary name, and renames it when it is complete. A
//! node can therefore never start from a partially restored directory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, process};

use raftwright_core::Term;
use raftwright_log::layout::{self, MEMBER_DIR, NEW_MEMBER_DIR, member_dir};
use raftwright_log::{LockHolder, RealDisk};
use raftwright_server::replica::Machine;
use raftwright_server::storage::recovery::{FirstState, InitialMembers, create_member_directory};

use super::{AsOwner, NewCluster};
use crate::Failure;

/// The subdirectory that keeps the old files after a recovery. It is inside `member/`, so that
/// deleting `member/` leaves the data directory empty.
const BEFORE_RECOVERY: &str = "before-recovery";

/// A complete member directory that still has its temporary name. It is deleted on drop unless it
/// was moved into place.
#[derive(Debug)]
pub(super) struct NewDataDir {
    temporary: PathBuf,
    /// The data directory.
    dir: PathBuf,
}

impl NewDataDir {
    /// Creates the member's files, with the state of `machine`.
    ///
    /// If the process runs as root, the files get the owner of the first of these directories that
    /// exists: the old `member/`, the data directory, or its parent.
    pub(super) fn create(
        new: &NewCluster,
        members: &InitialMembers,
        machine: &Machine,
        term: Term,
        state: FirstState<'_>,
    ) -> Result<Self, Failure> {
        let failed = |error| Failure::of_directory("create", &new.dir, error);
        create_data_dir(&new.dir).map_err(failed)?;
        let temporary = new.dir.join(format!("member.making-{}", rand::random::<u32>()));
        let new_dir = Self { temporary, dir: new.dir.clone() };
        let disk = Arc::new(RealDisk::open(&new_dir.temporary).map_err(failed)?);
        let _as_owner =
            AsOwner::of(&member_dir(&new.dir), Some(&new_dir.temporary)).map_err(failed)?;

        let holder = LockHolder { pid: process::id(), address: new.address.clone() };
        create_member_directory(disk.clone(), holder, members, machine, new.at, term, state)?;
        layout::write_guard(&*disk)?;
        Ok(new_dir)
    }

    /// Renames the directory to `member/`, which must be absent or empty.
    pub(super) fn put_in_place(self) -> Result<(), Failure> {
        let failed = |error| Failure::of_directory("create", &self.dir, error);
        fs::rename(&self.temporary, self.dir.join(MEMBER_DIR)).map_err(failed)?;
        File::open(&self.dir).and_then(|dir| dir.sync_all()).map_err(failed)
    }

    /// Replaces the existing `member/`, and returns the path where the old files are kept. The
    /// caller must hold the lock on the old directory.
    pub(super) fn replace_old(self) -> Result<PathBuf, Failure> {
        self.swap().map_err(|error| Failure::of_directory("replace", &self.dir, error))?;
        let old = self.dir.join(NEW_MEMBER_DIR);
        let kept = self.dir.join(MEMBER_DIR).join(BEFORE_RECOVERY);
        // The recovery is complete even if this fails. The returned path says where the files are.
        Ok(if fs::rename(&old, &kept).is_ok() { kept } else { old })
    }

    fn swap(&self) -> io::Result<()> {
        let new = self.dir.join(NEW_MEMBER_DIR);
        if new.try_exists()? {
            // This is left over from an interrupted recovery or import. Keep it with the old files.
            let kept = format!("interrupted-{}", rand::random::<u32>());
            fs::rename(&new, self.dir.join(MEMBER_DIR).join(kept))?;
        }
        fs::rename(&self.temporary, new)?;
        layout::swap_member_dir(&self.dir)
    }
}

impl Drop for NewDataDir {
    fn drop(&mut self) {
        // Ignore errors. Nothing depends on the temporary directory, and it no longer exists if it
        // was moved into place.
        let _removed = fs::remove_dir_all(&self.temporary);
    }
}

/// Creates a data directory with the owner of its parent. Returns `false` if it already exists.
pub(super) fn create_data_dir(dir: &Path) -> io::Result<bool> {
    if dir.try_exists()? {
        return Ok(false);
    }
    RealDisk::open(dir)?;
    AsOwner::of(parent_of(dir), Some(dir))?;
    Ok(true)
}

/// Returns the directory that contains `path`.
pub(super) fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
