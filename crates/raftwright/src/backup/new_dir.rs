//! A new `member/` under a temporary name, so that no node ever starts with an incomplete one.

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

/// Place of the old files after a recovery. It is below `member/`, so that whoever deletes that has an empty directory.
const BEFORE_RECOVERY: &str = "before-recovery";

/// The complete files of a member, beside their final path. They are removed on drop, unless they were put there.
pub(super) struct NewDataDir<'a> {
    temporary: PathBuf,
    /// The data directory.
    dir: &'a Path,
}

impl<'a> NewDataDir<'a> {
    /// Creates the files, with the state of `machine`. If root does this, they belong to the owner of the old files,
    /// or else of the data directory, or else of its parent.
    pub(super) fn create(
        new: &'a NewCluster,
        members: &InitialMembers,
        machine: &Machine,
        term: Term,
        state: FirstState<'_>,
    ) -> Result<Self, Failure> {
        let failed = |error| Failure::of_directory("create", &new.dir, error);
        if !new.dir.exists() {
            RealDisk::open(&new.dir).map_err(failed)?;
            AsOwner::of(parent_of(&new.dir), Some(&new.dir)).map_err(failed)?;
        }
        let temporary = new.dir.join(format!("{MEMBER_DIR}.making-{}", rand::random::<u32>()));
        let new_dir = Self { temporary, dir: &new.dir };
        let disk = Arc::new(RealDisk::open(&new_dir.temporary).map_err(failed)?);
        let _as_owner =
            AsOwner::of(&member_dir(&new.dir), Some(&new_dir.temporary)).map_err(failed)?;

        let holder = LockHolder { pid: process::id(), address: new.address.clone() };
        create_member_directory(disk.clone(), holder, members, machine, new.at, term, state)?;
        layout::write_guard(&*disk)?;
        Ok(new_dir)
    }

    /// Gives the files their final path, where there must be nothing but an empty directory.
    pub(super) fn put_in_place(self) -> Result<(), Failure> {
        let put = fs::rename(&self.temporary, self.dir.join(MEMBER_DIR));
        let put = put.and_then(|()| File::open(self.dir)?.sync_all());
        put.map_err(|error| Failure::of_directory("create", self.dir, error))
    }

    /// Replaces the old files, whose lock the caller holds. Returns the path where they are kept.
    pub(super) fn replace_old(self) -> Result<PathBuf, Failure> {
        self.swap().map_err(|error| Failure::of_directory("replace", self.dir, error))?;
        let old = self.dir.join(NEW_MEMBER_DIR);
        let kept = self.dir.join(MEMBER_DIR).join(BEFORE_RECOVERY);
        Ok(if fs::rename(&old, &kept).is_ok() { kept } else { old })
    }

    fn swap(&self) -> io::Result<()> {
        let new = self.dir.join(NEW_MEMBER_DIR);
        if new.exists() {
            // An interrupted recovery or import has left it. It is kept with the old files.
            let kept = format!("interrupted-{}", rand::random::<u32>());
            fs::rename(&new, self.dir.join(MEMBER_DIR).join(kept))?;
        }
        fs::rename(&self.temporary, new)?;
        layout::swap_member_dir(self.dir)
    }
}

impl Drop for NewDataDir<'_> {
    fn drop(&mut self) {
        // Nothing needs the directory, and it is gone already if it was put in place.
        drop(fs::remove_dir_all(&self.temporary));
    }
}

/// Returns the directory that contains `path`.
pub(super) fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
