//! Backup, restore and disaster recovery.
//!
//! | Task | API |
//! |---|---|
//! | Back up continuously, losing only about the last second | `Builder::backup` (feature `backup`) |
//! | Restore from a continuous backup | [`Builder::restore`] with `Source::backup` (feature `backup`) |
//! | Save a backup as a single file | [`Node::save_snapshot`](crate::Node::save_snapshot) |
//! | Restore from such a file | [`Builder::restore`] with [`Source::file`], on each new member |
//! | Recover from quorum loss with one surviving member | [`Builder::restore`] with [`Source::survivor`] |
//! | Rescue the data of a member with corrupt files | [`Builder::restore`] with [`Source::salvage`] |
//!
//! A restore always creates a new cluster with a new ID, so that members of the old cluster can
//! never join it. It has two steps, both of which block:
//!
//! 1. [`Builder::restore`] reads and validates the source. It does not write the data directory.
//! 2. [`Restore::create`] writes the member's files under a temporary name inside the data
//!    directory, and then renames them to `member/`. Any writable directory therefore works as the
//!    data directory, including a mount point.
//!
//! If root restores into a directory that another user owns, the process temporarily acts as that
//! user, in all of its threads.

#[cfg(feature = "backup")]
pub(crate) mod continuous;
mod mark;
mod new_dir;
pub(crate) mod owner;
pub(crate) mod restore;
mod salvage;
pub(crate) mod save;
pub(crate) mod source;
mod survivor;

use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use raftwright_core::{Index, LogId, Membership};
use raftwright_log::layout::{MEMBER_DIR, member_dir};
use raftwright_replica::DynStateMachine;
use raftwright_replica::replica::{Halt, Machine};
use raftwright_replica::storage::recovery::{InitialMembers, RecoveryError};

use crate::internal::scratch_files;
use crate::{Builder, Failure, FailureClass};

#[cfg(feature = "backup")]
pub use continuous::{Backup, BackupKey, BackupTarget};
#[doc(hidden)]
pub use mark::mark_restore;
#[cfg(feature = "backup")]
pub use raftwright_backup::{
    BackupSummary, ChoiceError, Error as BackupError, Fork, HashComparison, IfBackupExists,
    LostEntries, Point, RestoreError, RestoreReport, Standing, Until, choose_backup,
};
pub use restore::Restore;
pub use salvage::Salvaged;
pub(crate) use save::rescue;
pub use source::Source;
pub use survivor::Survivor;

/// The fixed part of the default for [`Builder::bump_revision`]. It covers a day of lost writes at 1,000
/// writes/s.
pub const DEFAULT_REVISION_BUMP: u64 = raftwright_replica::replica::DEFAULT_BUMP;

/// Describes the cluster that a [`Restore`] creates, and this node's place in it.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
#[display("member n{member_id} {address} of the new cluster {id:032x}")]
pub struct NewCluster {
    /// The cluster ID. It must be the same on all members of the new cluster.
    pub id: u128,
    /// The addresses of the initial members.
    pub members: Vec<String>,
    /// The last log entry that is carried over from the old cluster.
    pub at: LogId,
    /// The amount that the cluster adds to its revision. This is [`Builder::bump_revision`], plus
    /// the amount of an earlier restore if the source was saved before that amount was added.
    pub revision_bump: u64,
    /// What the cluster would add on top of that if it elected its first leader now. By default, the
    /// amount [grows with the age of the data](Builder::bump_revision).
    pub revision_bump_for_age: u64,
    /// The ID of this member.
    pub member_id: u64,
    /// The address of this member.
    pub address: String,
    /// The data directory of this member.
    pub dir: PathBuf,
    /// The directory to which [`Restore::create`] moved the old files of a
    /// [survivor](Source::survivor), normally `DIR/member/before-recovery`. This is `None` before
    /// that call, and for all other sources.
    pub old_files: Option<PathBuf>,
    /// The IDs of the clusters that the new one [replaces](Builder::replace_old_cluster).
    pub replaced: Vec<u128>,
}

/// Returns a time in milliseconds since the Unix epoch, or 0 if it is earlier.
fn date_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

impl NewCluster {
    fn from_members(initial_members: &InitialMembers, at: LogId, dir: PathBuf) -> Self {
        let (me, bump) = (initial_members.me(), initial_members.bump());
        Self {
            id: me.cluster,
            members: me.initial_members.iter().map(|member| member.address.clone()).collect(),
            at,
            revision_bump: bump.amount,
            revision_bump_for_age: bump.amount_at(date_ms(SystemTime::now())) - bump.amount,
            member_id: me.id.0,
            address: me.address.clone(),
            dir,
            old_files: None,
            replaced: me.lineage.replaced.clone(),
        }
    }
}

impl Builder {
    /// Sets the amount that a restored or recovered cluster passes to
    /// [`StateMachine::bump_counters`](crate::StateMachine::bump_counters). Members with different amounts
    /// reject each other. A leader also uses its amount after
    /// [`Admin::accept_loss`](crate::Admin::accept_loss).
    ///
    /// The default is [`DEFAULT_REVISION_BUMP`]. After a restore, it also grows with the age of the data,
    /// so that a second restore of the same data gets past the numbers that the first has issued.
    ///
    /// The new revision must exceed every revision that clients remember, including those from an
    /// earlier restore of the same state. Zero leaves the state as it is, which suits a planned
    /// migration that loses no write.
    #[must_use]
    pub const fn bump_revision(mut self, amount: u64) -> Self {
        self.bump = Some(amount);
        self
    }

    /// Like [`Self::bump_revision`], but `None` selects the default.
    #[doc(hidden)]
    #[must_use]
    pub const fn optional_bump(mut self, amount: Option<u64>) -> Self {
        self.bump = amount;
        self
    }

    /// Makes the node record whether its server has `--force-new-cluster`, before it serves any client.
    #[doc(hidden)]
    #[must_use]
    pub const fn has_force_flag(mut self, has_flag: bool) -> Self {
        self.has_force_flag = Some(has_flag);
        self
    }

    /// Returns the canonical path of the data directory, even if the user passed the path of its
    /// `member/` subdirectory.
    fn canonical_dir(&self) -> PathBuf {
        // Messages keep the operator's name for a plain directory that has no member's files yet.
        let is_plain =
            self.dir.file_name().is_some_and(|name| name != "member") && !self.dir.is_symlink();
        let is_new = is_plain && !self.dir.join("member").exists();
        let found = self.dir.canonicalize().ok().filter(|_| !is_new);
        let mut dir = found.unwrap_or_else(|| self.dir.clone());
        if dir.ends_with(MEMBER_DIR) && member_dir(&dir) == dir {
            dir.pop();
        }
        dir
    }

    /// Wraps `state` in a `Machine` for use without a running node. The machine has applied no
    /// entries, and does not print output lines.
    fn offline_machine(
        &self,
        state: impl DynStateMachine + 'static,
        initial: Membership,
    ) -> Machine {
        let mut machine = Machine::new(Box::new(state), Index(u64::MAX), initial);
        // If the location is unusable, creating the data directory there reports why.
        if let Ok(scratch) = scratch_files(&self.dir) {
            machine.set_files(scratch);
        }
        machine
    }
}

/// Returns a random restore token for a single-member cluster. No other member has to derive the
/// same cluster ID, so any token works.
fn random_token() -> String {
    rand::random::<u128>().to_string()
}

impl From<RecoveryError> for Failure {
    fn from(error: RecoveryError) -> Self {
        let class = match error {
            RecoveryError::Snapshot(error) => return error.into(),
            RecoveryError::Directory(error) => return error.into(),
            RecoveryError::Database(error) => return error.into(),
            RecoveryError::Log(_) | RecoveryError::Node(_) => FailureClass::Disk,
            RecoveryError::Entry(Halt::UnknownFormat(_)) => FailureClass::UnknownFormat,
            RecoveryError::Entry(Halt::StateMachine(..)) | RecoveryError::StateMachine(_) => {
                FailureClass::StateMachine
            }
            RecoveryError::Missing { .. } => FailureClass::Corrupt,
        };
        Self::from_error(class, error)
    }
}
