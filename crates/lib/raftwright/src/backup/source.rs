//! The sources that a restore can read from: a snapshot file, a continuous backup, a surviving
//! member, or a corrupt data directory.

use std::path::Path;

use raftwright_log::ReadProgress;

#[cfg(feature = "backup")]
use super::{Backup, Until};

/// The data from which [`Builder::restore`](crate::Builder::restore) creates a new cluster.
#[derive(Clone, Copy, derive_more::Debug)]
#[must_use]
pub struct Source<'a> {
    pub(super) kind: SourceKind<'a>,
    pub(super) token: &'a str,
    /// Whether the missing parts of a continuous backup are skipped.
    #[cfg(feature = "backup")]
    pub(super) skips_losses: bool,
    #[cfg(feature = "backup")]
    pub(super) replays_from: Option<Until>,
    #[debug(skip)]
    pub(super) progress: &'a dyn Fn(Progress),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum SourceKind<'a> {
    File(&'a Path),
    #[cfg(feature = "backup")]
    Backup(&'a Backup, Until),
    Survivor,
    Salvage(&'a Path),
}

/// The progress of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The restore is reading the checkpoint of a continuous backup, or the log of a member. The
    /// counts are in bytes.
    Reading(ReadProgress),
    /// The restore is applying the log entries of a continuous backup or a salvage. The counts are
    /// in entries. The restore may finish before it reaches the total.
    Applying(ReadProgress),
}

impl<'a> Source<'a> {
    /// Restores from a file that [`Node::save_snapshot`](crate::Node::save_snapshot) wrote. The
    /// data directory must not contain a member's files.
    ///
    /// For a [`DiskStateMachine`](crate::DiskStateMachine), the database must be new. The restore
    /// copies the snapshot into the data directory without loading it into memory, and the node
    /// fills the database from that copy when it first starts.
    pub fn file(file: &'a (impl AsRef<Path> + ?Sized)) -> Self {
        Self::new(SourceKind::File(file.as_ref()))
    }

    /// Restores a [continuous backup](crate::Builder::backup) to the point given by `until`. The
    /// data directory must not contain a member's files.
    ///
    /// The restore downloads a checkpoint to the volume of the data directory, and applies the log
    /// entries that follow it. It never falls back to an earlier state than the one that you
    /// requested.
    ///
    /// [`choose_backup`](super::choose_backup) finds the right backup in a target.
    ///
    /// Members that restore different points reject each other. If the old cluster is still running
    /// and extending the backup, specify an exact point.
    ///
    /// To verify a backup without restoring it, inspect
    /// [`Restore::report`](super::Restore::report), and then drop the `Restore`.
    ///
    /// For a [`DiskStateMachine`](crate::DiskStateMachine), the database must be new, and is filled
    /// while the backup is read. Delete the database if the restore fails.
    #[cfg(feature = "backup")]
    pub fn backup(backup: &'a Backup, until: Until) -> Self {
        Self::new(SourceKind::Backup(backup, until))
    }

    /// Like [`Self::backup`], but continues where objects are missing or corrupt. The new cluster
    /// must have a single member.
    ///
    /// Missing log entries are skipped, so the result can be a state that the old cluster never had.
    /// If no checkpoint is intact, a state machine with
    /// [file storage](raftwright_replica::StoreHooks::HAS_FILES) receives corrupt files, as it does from
    /// [`Self::salvage`]. [`Restore::report`](super::Restore::report) says what is lost.
    #[cfg(feature = "backup")]
    pub fn salvage_backup(backup: &'a Backup, until: Until) -> Self {
        Self { skips_losses: true, ..Self::backup(backup, until) }
    }

    /// Recovers from permanent quorum loss, using the data directory of this member, which must be
    /// stopped.
    ///
    /// The member becomes the only voter of a new cluster, at the same address. The other members
    /// then join that cluster with empty data directories. Recover only one member, and choose the
    /// one with the longest log. Writes that only the other members had are lost.
    ///
    /// You must [confirm](super::Restore::confirm) the restore before it can replace the data
    /// directory.
    ///
    /// For a [`DiskStateMachine`](crate::DiskStateMachine), the restore applies the remaining log
    /// entries to the existing database. Copy the database first if you want to be able to return
    /// to the old cluster.
    pub fn survivor() -> Self {
        Self::new(SourceKind::Survivor)
    }

    /// Salvages the data directory `dir` of a stopped member, which is only read. The builder's
    /// data directory must not contain a member's files.
    ///
    /// The restore loads the newest readable snapshot and applies the log up to the first corrupt
    /// entry. [`Restore::salvaged`](super::Restore::salvaged) says whether entries are missing. A
    /// state machine with [file storage](raftwright_replica::StoreHooks::HAS_FILES) receives the snapshot's
    /// files even if they are corrupt or missing, and decides what to make of them.
    ///
    /// A [`DiskStateMachine`](crate::DiskStateMachine) cannot be salvaged, because its state is not
    /// in the data directory.
    pub fn salvage(dir: &'a (impl AsRef<Path> + ?Sized)) -> Self {
        Self::new(SourceKind::Salvage(dir.as_ref()))
    }

    /// Sets the restore token, which is required if the new cluster has several members.
    ///
    /// Use the same token on all members. It can be any word that no other restore has used, such
    /// as the current date. The token is ignored if this node is the only member.
    pub const fn token(self, token: &'a str) -> Self {
        Self { token, ..self }
    }

    /// Sets a callback that receives progress updates while a continuous backup or a member's log
    /// is read.
    #[doc(hidden)]
    pub const fn progress(self, progress: &'a dyn Fn(Progress)) -> Self {
        Self { progress, ..self }
    }

    /// Replays a continuous backup from this point or an earlier one, so that the state machine sees all
    /// changes since then.
    #[cfg(feature = "backup")]
    #[doc(hidden)]
    pub const fn replaying_from(self, start: Until) -> Self {
        Self { replays_from: Some(start), ..self }
    }

    fn new(kind: SourceKind<'a>) -> Self {
        Self {
            kind,
            token: "",
            #[cfg(feature = "backup")]
            skips_losses: false,
            #[cfg(feature = "backup")]
            replays_from: None,
            progress: &|_| {},
        }
    }
}
