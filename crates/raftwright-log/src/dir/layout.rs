//! Locates a member's files within the data directory that the user specifies.
//!
//! The files are in `DIR/member/` rather than in `DIR` itself. `DIR` may therefore be a mount
//! point, be owned by another user, and contain unrelated files.
//!
//! A restore, a recovery or an import replaces `member/` as a whole. If a crash interrupts the
//! replacement, [`settle`] completes it at the next startup.

use std::fs::{self, File};
use std::io;
use std::io::ErrorKind::{NotADirectory, PermissionDenied};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::{NODE_NAME, read_node};
use crate::disk::{Disk, RealDisk, write_file};
use crate::error::{OpenError, io_error};
use crate::format::segment::{WAL_DIR, segment_number};
use crate::snapshot::SNAPSHOT_DIR;

/// Name of the subdirectory that contains the member's files.
pub const MEMBER_DIR: &str = "member";
/// Name of the subdirectory that is prepared to replace [`MEMBER_DIR`]. After [`swap_member_dir`],
/// it contains the old files.
pub const NEW_MEMBER_DIR: &str = "member.new";
/// Temporary name of the new directory on file systems that cannot swap two directories atomically.
const SWAPPING_DIR: &str = "member.swapping";

/// The subdirectories that can contain a `NODE` file. This version never creates `member.moving`,
/// but a directory in an unknown format that has its files there must not be taken for empty.
const NODE_PLACES: [&str; 4] = [".", MEMBER_DIR, SWAPPING_DIR, "member.moving"];

/// Name of a guard file in `snap/`, at the path where etcd keeps its database. If an operator rolls
/// back to etcd, the file keeps etcd from creating an empty store in this directory and serving it.
/// Tools that launch etcd also check whether the file exists.
pub(super) const GUARD_NAME: &str = "db";
const GUARD_TEXT: &str = "This is no database, and no backup. The data is in the other files of this directory, which \
                          raft has written. This file keeps etcd from starting here with an empty store.\n";

/// Returns the directory that contains the member's files, given the data directory `dir`. This is
/// normally `dir/member`, which may not exist yet.
#[must_use]
pub fn member_dir(dir: &Path) -> PathBuf {
    if has_member_files(dir) { dir.to_owned() } else { dir.join(MEMBER_DIR) }
}

impl RealDisk {
    /// Opens the member's files in the data directory `dir` read-only. If there is no member
    /// directory, opens `dir` itself.
    pub fn open_data_dir_read_only(dir: &Path) -> io::Result<Self> {
        let files = member_dir(dir);
        Self::open_read_only(if files.is_dir() { &files } else { dir })
    }
}

/// Returns `true` if a server has used this directory.
#[must_use]
pub fn is_data_dir(dir: &Path) -> bool {
    // A directory that cannot be examined cannot be opened either, and opening it reports why.
    NODE_PLACES.iter().any(|place| dir.join(place).join(NODE_NAME).exists())
}

/// Returns `true` if the member's files are directly in `dir`, which happens if the user passes
/// `member/` or a copy of it. Log segments are enough even if `NODE` is missing, because the server
/// must not start with an empty log next to them.
fn has_member_files(dir: &Path) -> bool {
    let is_segment =
        |file: fs::DirEntry| file.file_name().to_str().and_then(segment_number).is_some();
    // `dir` may contain an unrelated `wal` that this user cannot read. A member's files are
    // recognized by either their log or their `NODE` file, so one failed check does not hide them.
    let has_log =
        fs::read_dir(dir.join(WAL_DIR)).is_ok_and(|files| files.flatten().any(is_segment));
    has_log || dir.join(NODE_NAME).exists()
}

/// Checks that the data directory is not in an unknown format. It only reads, so call it before
/// changing anything.
///
/// # Errors
/// Only [`OpenError::UnknownFormat`]. Other problems are reported when the directory is opened.
pub fn refuse_unknown_format(dir: &Path) -> Result<(), OpenError> {
    // Check `member.new` too, because an interrupted import would resume with the files there.
    for place in NODE_PLACES.into_iter().chain([NEW_MEMBER_DIR]) {
        if let Ok(disk) = RealDisk::open_read_only(dir.join(place).components().as_path())
            && let Err(error @ OpenError::UnknownFormat { .. }) = read_node(&disk)
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Completes an interrupted [`swap_member_dir`]. Call it before the directory is opened.
///
/// # Errors
/// If the directory has an unknown format, or if the replacement cannot be examined or renamed.
pub fn settle(dir: &Path) -> Result<(), OpenError> {
    refuse_unknown_format(dir)?;
    let failed = |source| OpenError::Io {
        doing: "finish replacing the member directory",
        path: dir.to_owned(),
        source,
    };
    match dir.join(SWAPPING_DIR).try_exists() {
        Ok(true) => finish_swap(dir).map_err(failed),
        Ok(false) => Ok(()),
        // These errors concern `dir` itself, and opening it explains them better.
        Err(error) if matches!(error.kind(), NotADirectory | PermissionDenied) => Ok(()),
        // `member/` may be absent during a swap, so the server must not start as a new one.
        Err(error) => Err(failed(error)),
    }
}

/// Durably exchanges [`MEMBER_DIR`] and [`NEW_MEMBER_DIR`].
pub fn swap_member_dir(dir: &Path) -> io::Result<()> {
    let new = dir.join(NEW_MEMBER_DIR);
    // Prefer an atomic exchange, because a server that finds no `member/` starts as a new server.
    match renameat_with(CWD, &new, CWD, dir.join(MEMBER_DIR), RenameFlags::EXCHANGE) {
        // NFS and the shared folders of virtual machines do not support the atomic exchange.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            fs::rename(new, dir.join(SWAPPING_DIR))?;
            sync(dir)?;
            finish_swap(dir)
        }
        Err(error) => Err(error.into()),
        Ok(()) => sync(dir),
    }
}

/// Completes a swap in several steps. The new files are in [`SWAPPING_DIR`] at this point.
fn finish_swap(dir: &Path) -> io::Result<()> {
    let member = dir.join(MEMBER_DIR);
    if member.try_exists()? {
        fs::rename(&member, dir.join(NEW_MEMBER_DIR))?;
        sync(dir)?;
    }
    fs::rename(dir.join(SWAPPING_DIR), member)?;
    sync(dir)
}

/// Creates the guard file `snap/db` in a member's directory, unless it exists. The file keeps etcd
/// from starting in this directory with an empty store.
///
/// # Errors
/// If the file cannot be written.
pub fn write_guard(disk: &dyn Disk) -> Result<(), OpenError> {
    let name = format!("{SNAPSHOT_DIR}/{GUARD_NAME}");
    let write = || {
        if disk.list(SNAPSHOT_DIR)?.iter().any(|found| found == GUARD_NAME) {
            return Ok(());
        }
        // etcd would treat an empty file as a new database, so write the text under a temporary
        // name first.
        let temporary = format!("{name}.tmp");
        disk.create_dir(SNAPSHOT_DIR)?;
        disk.sync_dir(".")?;
        write_file(disk, &temporary, GUARD_TEXT.as_bytes())?;
        disk.rename(&temporary, &name)?;
        disk.sync_dir(SNAPSHOT_DIR)
    };
    write().map_err(io_error(disk, &name, "write"))
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create(dir: &Path, name: &str, text: &str) {
        fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
        fs::write(dir.join(name), text).unwrap();
    }

    #[test]
    fn a_swap_in_several_steps_is_completed() {
        for old in [MEMBER_DIR, NEW_MEMBER_DIR] {
            let temp = tempfile::tempdir().unwrap();
            let dir = temp.path();
            create(&dir.join(old), NODE_NAME, "old");
            create(&dir.join(SWAPPING_DIR), NODE_NAME, "new");
            assert!(is_data_dir(dir));
            settle(dir).unwrap();
            let text = |place| fs::read_to_string(dir.join(place).join(NODE_NAME)).unwrap();
            assert_eq!([MEMBER_DIR, NEW_MEMBER_DIR].map(text), ["new", "old"]);
        }
    }

    #[test]
    fn a_log_without_its_identity_is_not_overlooked() {
        let temp = tempfile::tempdir().unwrap();
        create(temp.path(), "wal/0000000000000000-0000000000000000.wal", "");
        assert_eq!(member_dir(temp.path()), temp.path().join(MEMBER_DIR));
        create(temp.path(), "wal/00.seg", "");
        assert_eq!(member_dir(temp.path()), temp.path());
    }

    #[test]
    fn a_swap_that_cannot_be_examined_is_not_skipped() {
        let temp = tempfile::tempdir().unwrap();
        // A link to itself makes `stat` fail, even for root.
        std::os::unix::fs::symlink(SWAPPING_DIR, temp.path().join(SWAPPING_DIR)).unwrap();
        assert!(matches!(settle(temp.path()), Err(OpenError::Io { .. })));
    }
}
