//! The place of a member's files within the directory that the user names.
//!
//! They are in `DIR/member/`, so `DIR` may be a mount point, belong to another user, and hold other files.
//!
//! A restore, a recovery or an import replaces `member/` as a whole. If a crash interrupts the replacement, [`settle`]
//! completes it at the next start.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::{NODE_NAME, read_node};
use crate::disk::{Disk, RealDisk, write_file};
use crate::error::{OpenError, io_error};
use crate::format::segment::{WAL_DIR, segment_number};
use crate::snapshot::SNAPSHOT_DIR;

/// Name of the directory with the member's files.
pub const MEMBER_DIR: &str = "member";
/// Name of a directory that is to replace [`MEMBER_DIR`], or that [`swap_member_dir`] has replaced.
pub const NEW_MEMBER_DIR: &str = "member.new";
/// Name of the new directory during a swap that needs several steps.
const SWAPPING_DIR: &str = "member.swapping";

/// Where a data directory can have a file NODE. Version 0.4.0 could leave one in `member.moving`.
const NODE_PLACES: [&str; 4] = [".", MEMBER_DIR, SWAPPING_DIR, "member.moving"];

/// A file in `snap/`, where etcd has its database. Without it, etcd would create an empty store among our files after
/// a rollback, and serve that. Programs that start etcd also look for it.
pub(super) const GUARD_NAME: &str = "db";
const GUARD_TEXT: &str = "This is no database, and no backup. The data is in the other files of this directory, which \
                          raft has written. This file keeps etcd from starting here with an empty store.\n";

/// Returns the directory with the files of the member whose data directory is `dir`. It may not exist yet.
#[must_use]
pub fn member_dir(dir: &Path) -> PathBuf {
    if has_member_files(dir) { dir.to_owned() } else { dir.join(MEMBER_DIR) }
}

impl RealDisk {
    /// Opens the files of the member whose data directory is `dir`, for reading only. Without any, opens `dir` itself.
    pub fn open_data_dir_read_only(dir: &Path) -> io::Result<Self> {
        let files = member_dir(dir);
        Self::open_read_only(if files.is_dir() { &files } else { dir })
    }
}

/// Returns `true` if a server has used this directory.
#[must_use]
pub fn is_data_dir(dir: &Path) -> bool {
    NODE_PLACES.iter().any(|place| dir.join(place).join(NODE_NAME).exists())
}

/// Returns `true` if the member's files are in `dir` itself, because the user has named `member/` or a copy of it. A log
/// counts even if NODE is lost: the server must not start empty beside it.
fn has_member_files(dir: &Path) -> bool {
    let mut log = fs::read_dir(dir.join(WAL_DIR)).into_iter().flatten().flatten();
    let has_log = log.any(|file| file.file_name().to_str().and_then(segment_number).is_some());
    has_log || dir.join(NODE_NAME).exists()
}

/// Checks that no older version has written this data directory. It only reads, so call it before anything is changed.
///
/// # Errors
/// [`OpenError::TooOld`]. Any other fault of the directory is reported when the directory is opened.
pub fn refuse_older_format(dir: &Path) -> Result<(), OpenError> {
    // An interrupted import would continue with the files that it has prepared in `member.new`.
    for place in NODE_PLACES.into_iter().chain([NEW_MEMBER_DIR]) {
        if let Ok(disk) = RealDisk::open_read_only(dir.join(place).components().as_path())
            && let Err(error @ OpenError::TooOld { .. }) = read_node(&disk)
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Completes an interrupted [`swap_member_dir`]. Call it before the directory is opened.
///
/// # Errors
/// The directory has an older format, or its files cannot be renamed.
pub fn settle(dir: &Path) -> Result<(), OpenError> {
    refuse_older_format(dir)?;
    if dir.join(SWAPPING_DIR).exists() {
        let failed = |source| OpenError::Io { doing: "rearrange", path: dir.to_owned(), source };
        finish_swap(dir).map_err(failed)?;
    }
    Ok(())
}

/// Durably exchanges [`MEMBER_DIR`] and [`NEW_MEMBER_DIR`].
pub fn swap_member_dir(dir: &Path) -> io::Result<()> {
    let new = dir.join(NEW_MEMBER_DIR);
    // A single step is best: a server that found no `member/` would start as a new one.
    match renameat_with(CWD, &new, CWD, dir.join(MEMBER_DIR), RenameFlags::EXCHANGE) {
        // NFS and the shared folders of virtual machines cannot do that.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            fs::rename(new, dir.join(SWAPPING_DIR))?;
            sync(dir)?;
            finish_swap(dir)
        }
        exchanged => exchanged.map_err(io::Error::from).and_then(|()| sync(dir)),
    }
}

fn finish_swap(dir: &Path) -> io::Result<()> {
    let member = dir.join(MEMBER_DIR);
    if member.exists() {
        fs::rename(&member, dir.join(NEW_MEMBER_DIR))?;
        sync(dir)?;
    }
    fs::rename(dir.join(SWAPPING_DIR), member)?;
    sync(dir)
}

/// Creates the file `snap/db` in a member's directory, unless it exists.
///
/// # Errors
/// The file cannot be written.
pub fn write_guard(disk: &dyn Disk) -> Result<(), OpenError> {
    let name = format!("{SNAPSHOT_DIR}/{GUARD_NAME}");
    let write = || {
        if disk.list(SNAPSHOT_DIR)?.iter().any(|found| found == GUARD_NAME) {
            return Ok(());
        }
        // An empty file would pass for a new database, so it gets its name only with its text.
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
}
