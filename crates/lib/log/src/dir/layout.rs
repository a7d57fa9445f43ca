//! Locates a member's files within the data directory that the user specifies.
//!
//! The files are in `DIR/member/` rather than in `DIR` itself. `DIR` may therefore be a mount
//! point, be owned by another user, and contain unrelated files.
//!
//! A restore, a recovery, a salvage and an import all replace `member/` as a whole, in these steps:
//!
//! 1. The new files are written to a [`Staging`] directory.
//! 2. [`rename_durably`] makes them `member/` if there is none, and otherwise `member.new/`.
//! 3. [`swap_member_dir`] exchanges the two.
//! 4. [`keep_old_files`] moves the old files into `member/`.
//!
//! After a crash, [`settle`] deletes the files of step 1, and completes step 3.
//!
//! A restore creates [`RESTORE_MARK`] before it does anything else. While that file exists, a directory
//! without data is an [`unfinished_restore`], and must not become an empty cluster.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::io::ErrorKind::{NotADirectory, PermissionDenied};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::node_file::NodeState;
use super::{NODE_NAME, read_node};
use crate::disk::{Disk, RealDisk, write_file};
use crate::error::{OpenError, io_error};
use crate::format::segment::{WAL_DIR, segment_number};
use crate::nonces::NonceGenerator;
use crate::snapshot::SNAPSHOT_DIR;

pub(super) const CORRUPT_PREFIX: &str = "damaged-";

/// Name of the subdirectory that contains the member's files.
pub const MEMBER_DIR: &str = "member";
/// Name of the subdirectory that is prepared to replace [`MEMBER_DIR`]. After [`swap_member_dir`],
/// it contains the old files.
pub const NEW_MEMBER_DIR: &str = "member.new";
/// Temporary name of the new directory on file systems that cannot swap two directories atomically.
const SWAPPING_DIR: &str = "member.swapping";
/// Prefix of the names of [`Staging`] directories.
const STAGING_PREFIX: &str = "member.making-";
/// The staging directory of an import by version 0.5.0.
const FORMER_STAGING_DIR: &str = "member.importing";
/// The subdirectory of `member/` that keeps the old files after a recovery.
pub const BEFORE_RECOVERY: &str = "before-recovery";

/// An empty file next to `member/`. It exists from the first step of a restore until its end.
pub const RESTORE_MARK: &str = "RESTORING";

/// The subdirectories that can contain a `NODE` file. This version never creates `member.moving`,
/// but a directory in an unknown format that has its files there must not be taken for empty.
const NODE_PLACES: [&str; 4] = [".", MEMBER_DIR, SWAPPING_DIR, "member.moving"];

/// Name of a guard file in `snap/`, at the path where etcd keeps its database. If an operator rolls
/// back to etcd, the file keeps etcd from creating an empty store in this directory and serving it.
/// Tools that launch etcd also check whether the file exists.
pub(super) const GUARD_NAME: &str = "db";
const GUARD_TEXT: &str = "This is no database, and no backup. The data is in the other files of this directory, which \
                          raft has written. This file keeps etcd from starting here with an empty store.\n";

/// A directory for unfinished files. They are deleted on drop unless it was renamed, or by a later
/// [`settle`] if the process is killed.
#[derive(Debug)]
pub struct Staging {
    path: PathBuf,
    /// Tells other processes that the directory is in use.
    _lock: File,
}

impl Staging {
    /// Creates an empty staging directory in the data directory `dir`.
    pub fn create(dir: &Path) -> io::Result<Self> {
        let path = new_staging_path(dir);
        DirBuilder::new().mode(0o700).create(&path)?;
        let lock = File::open(&path)?;
        match lock.try_lock() {
            Err(taken @ TryLockError::WouldBlock) => Err(taken.into()),
            // If the file system cannot lock directories, `settle` does not delete them either.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(Self { path, _lock: lock }),
        }
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // The directory may have been renamed. Otherwise, a later `settle` tries again.
        let _removed = fs::remove_dir_all(&self.path);
    }
}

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
/// Only [`OpenError::UnknownFormat`] and [`OpenError::OldMarker`]. Other problems are reported when the
/// directory is opened.
pub fn reject_unknown_format(dir: &Path) -> Result<(), OpenError> {
    // Ignoring these files would return a stopped member to service, or create an empty cluster.
    let markers = [
        (
            member_dir(dir).join("FENCED"),
            "version 0.5.0 has stopped this member, because another cluster had a member at its address",
            "if that cluster is obsolete or unrelated, remove the file",
        ),
        (
            dir.join("member.etcd/JOIN"),
            "version 0.5.0 has set etcd's files aside to join a cluster that had imported without \
             this member, and later versions cannot resume that",
            "move member.etcd out of the data directory, and start this server with \
             --initial-cluster-state existing and an --initial-cluster that lists all members",
        ),
    ];
    for (file, what, remedy) in markers {
        // If the directory cannot be examined, opening it reports why.
        if file.exists() {
            return Err(OpenError::OldMarker { file, what, remedy });
        }
    }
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

/// Deletes abandoned [`Staging`] directories, and completes an interrupted [`swap_member_dir`]. Call
/// it before the directory is opened.
///
/// # Errors
/// If the directory has an unknown format, or if the replacement cannot be examined or renamed.
pub fn settle(dir: &Path) -> Result<(), OpenError> {
    reject_unknown_format(dir)?;
    if has_data(dir) {
        discard_abandoned_files(dir);
        remove_restore_mark(dir);
    }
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
            rename_durably(&new, dir, SWAPPING_DIR)?;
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
        rename_durably(&member, dir, NEW_MEMBER_DIR)?;
    }
    rename_durably(&dir.join(SWAPPING_DIR), dir, MEMBER_DIR)
}

/// Renames `from` to `dir/name`, and syncs `dir`.
pub fn rename_durably(from: &Path, dir: &Path, name: &str) -> io::Result<()> {
    fs::rename(from, dir.join(name))?;
    sync(dir)
}

/// Durably moves [`NEW_MEMBER_DIR`], if it exists, to `member/<name>`. Deleting `member/` then
/// leaves the data directory empty.
pub fn keep_old_files(dir: &Path, name: &str) -> io::Result<()> {
    let (old, member) = (dir.join(NEW_MEMBER_DIR), dir.join(MEMBER_DIR));
    if old.try_exists()? {
        fs::rename(old, member.join(name))?;
    }
    sync(&member)?;
    sync(dir)
}

/// Deletes the directory `dir/name`. It is renamed first, so that a part of its files can never be
/// taken for all of them.
pub fn discard(dir: &Path, name: &str) -> io::Result<()> {
    let path = new_staging_path(dir);
    fs::rename(dir.join(name), &path)?;
    sync(dir)?;
    fs::remove_dir_all(path)
}

/// Returns the logs and snapshot directories that finished recoveries and repairs have kept in the
/// directory `member` of a running member. The cluster has all their data.
pub fn superseded_files(member: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(member)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_kept = name == BEFORE_RECOVERY || name.starts_with(CORRUPT_PREFIX);
        if !is_kept || !entry.file_type()?.is_dir() {
            continue;
        }
        found.extend(superseded_files(&entry.path())?);
        for part in [SNAPSHOT_DIR, WAL_DIR] {
            let path = entry.path().join(part);
            if path.try_exists()? {
                found.push(path);
            }
        }
    }
    Ok(found)
}

/// Returns `true` if `dir` has the data of a current or former member, or files that may be data. It has
/// none if it is empty, or if its server has never joined a cluster.
#[must_use]
pub fn has_data(dir: &Path) -> bool {
    let files = member_dir(dir);
    match RealDisk::open_read_only(&files).map(|disk| read_node(&disk)) {
        Ok(Ok(node)) => !matches!(node.state, NodeState::New { .. }),
        // An interrupted first startup leaves files, but no log.
        _ => files.join(NODE_NAME).exists() || files.join(WAL_DIR).exists(),
    }
}

/// Returns the file that marks a running or failed restore into `dir`, unless `dir` has data. A server
/// must not start with an empty state then.
#[must_use]
pub fn unfinished_restore(dir: &Path) -> Option<PathBuf> {
    // Version 0.7.0 has left only its staging directory.
    let is_mark = |name: &str| name == RESTORE_MARK || name.starts_with(STAGING_PREFIX);
    // If the directory cannot be examined, opening it reports why.
    let entries = fs::read_dir(dir).ok()?.flatten();
    let marks = entries.filter(|it| is_mark(&it.file_name().to_string_lossy()));
    marks.map(|it| it.path()).min().filter(|_| !has_data(dir))
}

/// Removes [`RESTORE_MARK`] from a directory that has data now.
pub fn remove_restore_mark(dir: &Path) {
    // The mark has no effect beside data, and the next startup tries again.
    let _removed = fs::remove_file(dir.join(RESTORE_MARK));
}

/// Deletes the [`Staging`] directories whose process is gone, as far as possible.
pub fn discard_abandoned_files(dir: &Path) {
    // Leftovers only take space, so they must not prevent a startup, for example if root owns them.
    let _discarded = try_discard_abandoned_files(dir);
}

fn try_discard_abandoned_files(dir: &Path) -> io::Result<()> {
    for name in RealDisk::open_read_only(dir)?.list(".")? {
        if name.starts_with(STAGING_PREFIX) || name == FORMER_STAGING_DIR {
            let lock = File::open(dir.join(&name))?;
            // Only the lock proves that the directory's process is gone.
            if lock.try_lock().is_ok() {
                discard(dir, &name)?;
            }
        }
    }
    Ok(())
}

fn new_staging_path(dir: &Path) -> PathBuf {
    dir.join(format!("{STAGING_PREFIX}{}", NonceGenerator::new(None).next_u64()))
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

/// Makes the names in `dir` durable.
pub fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dir::node_file::NodeFile;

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
    fn unfinished_files_are_deleted_unless_their_process_is_alive() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        for name in ["member.making-7/NODE", "member.importing/db", "member.new/NODE"] {
            create(dir, name, "");
        }
        settle(dir).unwrap();
        assert_eq!(unfinished_restore(dir), Some(dir.join("member.making-7")));

        fs::rename(dir.join(NEW_MEMBER_DIR), dir.join(MEMBER_DIR)).unwrap();
        assert_eq!(unfinished_restore(dir), None);
        let in_use = Staging::create(dir).unwrap();
        settle(dir).unwrap();
        assert!(in_use.path().exists());
        drop(in_use);
        assert_eq!(RealDisk::open(dir).unwrap().list(".").unwrap(), [MEMBER_DIR]);
    }

    #[test]
    fn a_restore_is_unfinished_until_the_directory_has_data() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, mark) = (temp.path(), temp.path().join(RESTORE_MARK));
        create(dir, RESTORE_MARK, "");
        let unused = NodeFile::new(None, NodeState::New { incarnation: 7 }).encode().unwrap();
        for (name, text) in [("member/LOCK", ""), ("member/NODE", &*unused)] {
            create(dir, name, text);
            settle(dir).unwrap();
            assert_eq!(unfinished_restore(dir), Some(mark.clone()), "{name}");
        }

        create(dir, "member/NODE", "of a member");
        assert_eq!(unfinished_restore(dir), None);
        settle(dir).unwrap();
        assert!(!mark.exists());
    }

    #[test]
    fn only_the_files_of_recoveries_and_repairs_are_superseded() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let superseded = ["before-recovery/damaged-n1/wal", "before-recovery/snap"];
        for name in superseded.iter().chain(&["wal", "copy/wal", "before-recovery/etcd/snap"]) {
            fs::create_dir_all(dir.join(name)).unwrap();
        }
        std::os::unix::fs::symlink("copy", dir.join("damaged-n2")).unwrap();
        assert_eq!(superseded_files(dir).unwrap(), superseded.map(|name| dir.join(name)));
    }

    #[test]
    fn a_directory_with_log_segments_but_no_node_file_is_the_member_directory() {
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
