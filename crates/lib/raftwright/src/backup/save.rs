//! Saves a snapshot as a single backup file, either through a running node or directly from a data
//! directory.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fs, thread};

use raftwright_core::LogId;
use raftwright_log::{
    Disk, InspectError, MemberIdentity, ReadProgress, RealDisk, SnapshotInfo, Snapshots,
    snapshots_of,
};
use raftwright_protocol::status::RESCUE_FILE;
use raftwright_replica::replica::FrozenState;
use raftwright_replica::storage::snapshots::write;
use tokio::sync::oneshot;

use super::new_dir::parent_of;
use crate::threads::lock;
use crate::{ClientError, Failure, FailureClass, Node, StateMachine};

/// Describes the snapshot that [`save_newest_snapshot`] saved.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Saved {
    /// The last log entry that the snapshot includes.
    pub at: LogId,
    /// The reasons why any newer snapshots were skipped as unusable.
    pub skipped: Vec<String>,
}

/// Copies the newest intact snapshot in the data directory `dir` to `file`. Returns `None` if the
/// directory has no snapshot.
///
/// This works while a node is using the directory. The copy is written under a temporary name, and
/// is renamed to `file` only when it is complete and durable.
///
/// # Errors
/// Fails with [`FailureClass::Rejected`] if `file` exists and `overwrite` is not set. No file is
/// changed in that case.
pub fn save_newest_snapshot(
    dir: &Path,
    file: &Path,
    overwrite: bool,
    progress: &mut dyn FnMut(ReadProgress),
) -> Result<Option<Saved>, Failure> {
    let (_, snapshots) = open_member_dir(dir)?;
    save(&snapshots, file, overwrite, progress)
}

fn save(
    snapshots: &Snapshots,
    file: &Path,
    overwrite: bool,
    progress: &mut dyn FnMut(ReadProgress),
) -> Result<Option<Saved>, Failure> {
    // Run one save at a time, because two saves to the same file would use the same temporary name.
    static SAVING: Mutex<()> = Mutex::new(());
    let _guard = lock(&SAVING);
    let (disk, name) = open_target(file, overwrite)?;
    let saved = snapshots.save(&disk, name, progress)?;
    Ok(saved.map(|(at, faults)| Saved {
        at,
        skipped: faults.iter().map(ToString::to_string).collect(),
    }))
}

impl<M: StateMachine> Node<M> {
    /// Saves a backup to `file`, for use with [`Builder::restore`](crate::Builder::restore).
    /// Returns the last log entry that the backup includes.
    ///
    /// The backup contains every write that any member acknowledged before the call. It is written
    /// under a temporary name, and is renamed to `file` only when it is complete and durable. The
    /// node keeps applying commands in the meantime. The time spent on writing does not count
    /// against the handle's timeout.
    ///
    /// # Errors
    /// Fails with [`FailureClass::Rejected`] if the file exists, there is no quorum, the node's
    /// disk is full, or the state cannot be encoded.
    /// No backup is made in these cases, and the node keeps running.
    pub async fn save_snapshot(&self, file: impl Into<PathBuf>) -> Result<LogId, Failure> {
        let file = file.into();
        let rejected =
            |why: &str| Failure::new(FailureClass::Rejected, format!("no backup was made: {why}"));
        // Catch up first, so that the snapshot includes the writes that other members have
        // acknowledged.
        let failed = |error: ClientError| rejected(&error.what).with_source(error);
        self.ready().await.map_err(failed)?;
        let (at, ..) = self.snapshot().await.map_err(failed)?;
        let snapshots =
            self.snapshot_files().await.ok_or_else(|| rejected("the node has stopped"))?;

        let (done, result) = oneshot::channel();
        let save = move || done.send(save_at_least(at, &snapshots, &file));
        let started = thread::Builder::new().name("raft-save".into()).spawn(save);
        started.map_err(Failure::cannot("start a thread"))?;
        result.await.unwrap_or_else(|_| Err(Failure::for_panicked_thread()))
    }
}

/// Saves a snapshot that includes at least the entry `at`.
fn save_at_least(at: LogId, snapshots: &Snapshots, file: &Path) -> Result<LogId, Failure> {
    // Keep the snapshot open, because the node does not delete open snapshots.
    let _open_snapshot = snapshots.open(at);
    let why = match save(snapshots, file, false, &mut |_| {})? {
        Some(saved) if saved.at.index >= at.index => return Ok(saved.at),
        Some(older) => {
            // Delete the file. It looks like a valid backup, but lacks acknowledged writes.
            remove_outdated(file, older.skipped.join("; "))
        }
        None => "it no longer exists".into(),
    };
    Err(Failure::new(FailureClass::Corrupt, format!("the snapshot at {at} was not saved: {why}")))
}

/// Removes a saved snapshot that is too old. Returns `why`, with a warning if the file remains.
fn remove_outdated(file: &Path, why: String) -> String {
    match fs::remove_file(file) {
        Ok(()) => why,
        Err(error) => format!(
            "{why}; do not use {}, which contains an older snapshot and cannot be removed: {error}",
            file.display()
        ),
    }
}

/// Saves the state of a member that has lost files as [`RESCUE_FILE`] in its data directory `dir`,
/// which is created again if necessary.
pub(crate) fn rescue(
    frozen: &FrozenState,
    cluster: u128,
    dir: &Path,
) -> Result<SnapshotInfo, Failure> {
    // A backup file is made from a stored snapshot, so store the snapshot in a temporary directory.
    let temporary = dir.join(format!("{RESCUE_FILE}.making-{}", rand::random::<u32>()));
    let failed = |error| Failure::of_directory("write", dir, error);
    let snapshots = Snapshots::new(Arc::new(RealDisk::open(&temporary).map_err(failed)?), cluster);
    let saved = write(&snapshots, frozen).map_err(Failure::from).and_then(|info| {
        save(&snapshots, &dir.join(RESCUE_FILE), true, &mut |_| {})?;
        Ok(info)
    });
    let removed = fs::remove_dir_all(&temporary).map_err(failed);
    let info = saved?;
    removed.map(|()| info)
}

/// Opens the data directory of a current or former member in read-only mode.
pub(super) fn open_member_dir(dir: &Path) -> Result<(MemberIdentity, Snapshots), Failure> {
    raftwright_log::layout::reject_unknown_format(dir)?;
    let disk: Arc<dyn Disk> =
        Arc::new(RealDisk::open_data_dir_read_only(dir).map_err(|error| {
            let class = match error.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory => FailureClass::NotFound,
                _ => FailureClass::Directory,
            };
            Failure::new(class, format!("{}: no log there: {error}", dir.display()))
                .with_source(error)
        })?);
    Ok(snapshots_of(&disk)?)
}

/// Opens the directory in which `file` will be saved. Also returns the file name.
fn open_target(file: &Path, overwrite: bool) -> Result<(RealDisk, &str), Failure> {
    let parent = parent_of(file);
    let name = file_name(file)?;
    if !parent.is_dir() {
        let what = format!("{}: no such directory; create it first", parent.display());
        return Err(Failure::new(FailureClass::NotFound, what));
    }
    // If the directory cannot be examined, opening it fails below.
    if !overwrite && file.symlink_metadata().is_ok() {
        return Err(Failure::new(
            FailureClass::Rejected,
            format!("{} already exists", file.display()),
        ));
    }
    let disk = RealDisk::open(parent).map_err(|error| {
        Failure::new(FailureClass::Directory, format!("{}: cannot open: {error}", parent.display()))
            .with_source(error)
    })?;
    Ok((disk, name))
}

/// Returns the last component of `file`. Fails if the path is a directory or the name is not valid
/// UTF-8.
pub(super) fn file_name(file: &Path) -> Result<&str, Failure> {
    let name = file.file_name().and_then(|name| name.to_str()).filter(|_| !file.is_dir());
    name.ok_or_else(|| Failure::usage(format!("'{}' is not a file name", file.display())))
}

impl From<InspectError> for Failure {
    fn from(error: InspectError) -> Self {
        match error {
            InspectError::Rejected(rejection) => rejection.into(),
            absent => Self::from_error(FailureClass::NotFound, absent),
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_outdated_backup_that_remains_is_reported() {
        // A directory cannot be removed like a file, even by root.
        let temp = tempfile::tempdir().unwrap();
        assert!(super::remove_outdated(temp.path(), "why".into()).contains("do not use"));
    }
}
