//! A new data directory under a temporary name, so that no node ever starts with an incomplete one.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, mem, process};

use raftwright_core::Term;
use raftwright_log::{LockHolder, RealDisk};
use raftwright_server::replica::Machine;
use raftwright_server::storage::recovery::{FirstState, InitialMembers, create_member_directory};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{AsOwner, NewCluster};
use crate::Failure;

/// A complete data directory beside its final path. It is removed on drop, unless it was put there.
pub(super) struct NewDataDir<'a> {
    temporary: PathBuf,
    path: &'a Path,
}

impl<'a> NewDataDir<'a> {
    /// Creates the directory, with the state of `machine`. If root does this, it belongs to the owner of the final
    /// path, or else of its parent.
    pub(super) fn create(
        new: &'a NewCluster,
        members: &InitialMembers,
        machine: &Machine,
        term: Term,
        state: FirstState<'_>,
    ) -> Result<Self, Failure> {
        let temporary = path_beside(&new.dir, &format!("making-{}", rand::random::<u32>()));
        let new_dir = Self { temporary, path: &new.dir };
        let failed = |error| Failure::of_directory("create", &new.dir, &error);
        let disk = RealDisk::open(&new_dir.temporary).map_err(failed)?;
        let _as_owner = AsOwner::of(new_dir.path, Some(&new_dir.temporary)).map_err(failed)?;

        // A mount point cannot be renamed. Fail now, before a recovery changes the database.
        let device = |path: &Path| Some(path.metadata().ok()?.dev());
        if device(new_dir.path).is_some_and(|own| Some(own) != device(&new_dir.temporary)) {
            let why = io::Error::other("it is a mount point; use a directory below it");
            return Err(Failure::of_directory("replace", new_dir.path, &why));
        }

        let holder = LockHolder { pid: process::id(), address: new.address.clone() };
        create_member_directory(Arc::new(disk), holder, members, machine, new.at, term, state)?;
        Ok(new_dir)
    }

    /// Gives the directory its final path, where there must be nothing but an empty one.
    pub(super) fn put_in_place(self) -> Result<(), Failure> {
        let put = fs::rename(&self.temporary, self.path).and_then(|()| sync_parent(self.path));
        put.map_err(|error| Failure::of_directory("create", self.path, &error))
    }

    /// Replaces the old directory in a single step, because a node that found none would start as a new one.
    /// Returns the path where the old one is kept.
    pub(super) fn replace_old(mut self) -> Result<PathBuf, Failure> {
        let path = self.path;
        let failed = |error| Failure::of_directory("replace", path, &error);
        exchange(&self.temporary, path).map_err(failed)?;
        // From here on this is the only copy of the old data, and must never be removed.
        let old = mem::take(&mut self.temporary);
        let old_data_path = free_path_for_old_dir(path);
        let old_data_path =
            if fs::rename(&old, &old_data_path).is_ok() { old_data_path } else { old };
        sync_parent(path).map_err(failed)?;
        Ok(old_data_path)
    }
}

impl Drop for NewDataDir<'_> {
    fn drop(&mut self) {
        // Nothing needs the directory, and it is gone already if it was put in place.
        drop(fs::remove_dir_all(&self.temporary));
    }
}

fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    Ok(renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
}

/// Returns a path next to `dir`: `data` and `making-7` become `data.making-7`.
fn path_beside(dir: &Path, what: &str) -> PathBuf {
    let mut name = dir.file_name().unwrap_or(dir.as_os_str()).to_owned();
    name.push(format!(".{what}"));
    dir.with_file_name(name)
}

fn free_path_for_old_dir(dir: &Path) -> PathBuf {
    let mut path = path_beside(dir, "before-recovery");
    let mut number = 1;
    while path.symlink_metadata().is_ok() {
        number += 1;
        path = path_beside(dir, &format!("before-recovery-{number}"));
    }
    path
}

/// Returns the directory that contains `path`.
pub(super) fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Makes the name of a directory durable.
fn sync_parent(dir: &Path) -> io::Result<()> {
    File::open(parent_of(dir))?.sync_all()
}
