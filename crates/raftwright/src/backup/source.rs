//! Where a restore gets its state.

use std::path::Path;

use super::ReadProgress;
#[cfg(feature = "backup")]
use super::{Backup, Until};

/// The data from which [`Builder::restore`](crate::Builder::restore) creates a new cluster.
#[derive(Clone, Copy, derive_more::Debug)]
#[must_use]
pub struct Source<'a> {
    pub(super) kind: SourceKind<'a>,
    pub(super) token: &'a str,
    #[debug(skip)]
    pub(super) progress: &'a dyn Fn(Progress),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum SourceKind<'a> {
    File(&'a Path),
    #[cfg(feature = "backup")]
    Backup(&'a Backup, Until),
    Survivor,
}

/// How far a restore has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// It reads the checkpoint of a continuous backup, or the log of a survivor. The numbers are bytes.
    Reading(ReadProgress),
    /// It applies the entries of a continuous backup. The numbers are entries, and it may need fewer than all.
    Applying(ReadProgress),
}

impl<'a> Source<'a> {
    /// A file from [`Node::save_snapshot`](crate::Node::save_snapshot). The data directory must have no member's files.
    ///
    /// A database must be new. The state is then copied without being held in memory, and the first start fills the
    /// database from that copy.
    pub fn file(file: &'a (impl AsRef<Path> + ?Sized)) -> Self {
        Self::new(SourceKind::File(file.as_ref()))
    }

    /// A point of a [continuous backup](crate::Builder::backup). The data directory must have no member's files.
    ///
    /// The restore downloads a checkpoint to the volume of the data directory, and applies the entries after it. It
    /// never gives an earlier state than the one asked for. To verify a backup, look at
    /// [`Restore::report`](super::Restore::report), and drop the restore. Members that restore different points refuse
    /// each other, so name the point if the old cluster still runs.
    ///
    /// A database must be new, and is filled at once. Remove it after an error.
    #[cfg(feature = "backup")]
    pub fn backup(backup: &'a Backup, until: Until) -> Self {
        Self::new(SourceKind::Backup(backup, until))
    }

    /// The data directory of this stopped member, whose cluster has lost its quorum for good. The member becomes the only
    /// voter of a new cluster, at the same address, and the others join it without their data. Use only one member, the
    /// one with the longest log. Writes that only the others had are lost.
    ///
    /// The restore must be [confirmed](super::Restore::confirm), and then replaces the directory. A database gets the
    /// end of the log applied to it, so copy it first if you want a way back to the old cluster.
    pub fn survivor() -> Self {
        Self::new(SourceKind::Survivor)
    }

    /// Sets the token that the members of a new cluster with several members need: any word that no other restore has
    /// used, such as the date. It is ignored if this node is the only member.
    pub const fn token(self, token: &'a str) -> Self {
        Self { token, ..self }
    }

    /// Sets a function that is told the progress while a continuous backup or a survivor is read.
    pub const fn progress(self, progress: &'a dyn Fn(Progress)) -> Self {
        Self { progress, ..self }
    }

    fn new(kind: SourceKind<'a>) -> Self {
        Self { kind, token: "", progress: &|_| {} }
    }
}
