//! Builds a new `member/` directory under a temporary name, and renames it when it is complete. A
//! node can therefore never start from a partially restored directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, process};

use raftwright_core::Term;
use raftwright_log::layout::{
    self, BEFORE_RECOVERY, MEMBER_DIR, NEW_MEMBER_DIR, Staging, member_dir,
};
use raftwright_log::{ForceMark, LockHolder, RealDisk};
use raftwright_replica::Persistence;
use raftwright_replica::replica::Machine;
use raftwright_replica::storage::recovery::{FirstState, InitialMembers, create_member_directory};

use super::NewCluster;
use super::owner::AsOwner;
use crate::Failure;

/// Creates the member's files under a temporary name, with the state of `machine`. They are deleted
/// when the result is dropped, unless they were moved into place.
///
/// If the process runs as root, the files get the owner of the first of these directories that
/// exists: the old `member/`, the data directory, or its parent.
pub(super) fn stage_member(
    new: &NewCluster,
    members: &InitialMembers,
    machine: &Machine,
    term: Term,
    state: FirstState<'_>,
    is_forced: bool,
) -> Result<Staging, Failure> {
    let failed = |error| Failure::of_directory("create", &new.dir, error);
    create_data_dir(&new.dir).map_err(failed)?;
    let staging = Staging::create(&new.dir).map_err(failed)?;
    let disk = Arc::new(RealDisk::open(staging.path()).map_err(failed)?);
    let _as_owner = AsOwner::of(&member_dir(&new.dir), Some(staging.path())).map_err(failed)?;

    let holder = LockHolder { pid: process::id(), address: new.address.clone() };
    let mut dir =
        create_member_directory(disk.clone(), holder, members, machine, new.at, term, state)?;
    if machine.persistence() == Persistence::Files {
        layout::write_guard(&*disk)?;
    }
    dir.set_force_mark(is_forced.then_some(ForceMark::Used)).map_err(failed)?;
    Ok(staging)
}

/// Replaces the existing `member/`, and returns the path where the old files are kept. The
/// caller must hold the lock on the old directory.
pub(super) fn replace_member_dir(staging: &Staging, dir: &Path) -> Result<PathBuf, Failure> {
    let failed = |error| Failure::of_directory("replace", dir, error);
    // What an interrupted recovery or import has left behind is kept with the old files.
    let interrupted = format!("interrupted-{}", rand::random::<u32>());
    layout::keep_old_files(dir, &interrupted).map_err(failed)?;
    layout::rename_durably(staging.path(), dir, NEW_MEMBER_DIR).map_err(failed)?;
    layout::swap_member_dir(dir).map_err(failed)?;
    // The recovery is complete even if this fails. The returned path says where the files are.
    if layout::keep_old_files(dir, BEFORE_RECOVERY).is_err() {
        return Ok(dir.join(NEW_MEMBER_DIR));
    }
    Ok(dir.join(MEMBER_DIR).join(BEFORE_RECOVERY))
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
