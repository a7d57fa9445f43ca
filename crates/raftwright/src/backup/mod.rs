//! Backups, and new clusters from the data of lost ones.
//!
//! | to | use |
//! |---|---|
//! | lose only the last second | `Builder::backup`, and later [`Builder::restore`] with `Source::backup`; they need the feature `backup` |
//! | make a backup as one file | [`Node::save_snapshot`](crate::Node::save_snapshot); without a node, [`save_newest_snapshot`] |
//! | start again from such a file | [`Builder::restore`] with [`Source::file`], on each new member |
//! | go on with the last member of a cluster | [`Builder::restore`] with [`Source::survivor`] |
//! | move in from another system | [`FrontendBuilder::import`](crate::frontend::FrontendBuilder::import) |
//!
//! The result is always a new cluster with another id, so that members of the old one can never join it. The
//! first step only reads and checks. The second writes a new `member/` in the data directory under another name, and
//! renames it. So any writable directory will do, also a mount point. Both steps block.
//!
//! If root does this in a directory of another user, the process acts as that user meanwhile: see [`AsOwner`].

#[cfg(feature = "backup")]
pub(crate) mod continuous;
mod new_dir;
mod owner;
mod restore;
mod save;
mod source;
mod survivor;

use std::path::PathBuf;

use raftwright_core::{Index, LogId, Membership};
use raftwright_log::layout::{MEMBER_DIR, member_dir};
use raftwright_protocol::format::newest_format;
use raftwright_server::DynStateMachine;
use raftwright_server::replica::{Halt, Machine, Revisions};
use raftwright_server::storage::recovery::{InitialMembers, RecoveryError};

use crate::frontend::scratch_files;
use crate::{Builder, Failure, FailureClass};

#[cfg(feature = "backup")]
pub use continuous::{Backup, BackupKey, BackupTarget};
pub use owner::AsOwner;
#[cfg(feature = "backup")]
pub use raftwright_backup::{BackupSummary, HashComparison, Point, RestoreReport, Until};
pub use raftwright_log::ReadProgress;
pub use restore::{Restore, open_saved};
pub use save::{Saved, save_newest_snapshot};
pub use source::{Progress, Source};
pub use survivor::Survivor;

/// The cluster that a [`Restore`] creates, and one of its members.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
#[display("member n{member_id} {address} of the new cluster {id:032x}")]
pub struct NewCluster {
    /// Id of the cluster. All its members must show the same one.
    pub id: u128,
    /// Addresses of its initial members.
    pub members: Vec<String>,
    /// Last entry that is taken from the old cluster.
    pub at: LogId,
    /// `false` if the cluster begins with [`StateMachine::bump_revision`](crate::StateMachine::bump_revision).
    pub keeps_revisions: bool,
    /// Id of this member.
    pub member_id: u64,
    /// Address of this member.
    pub address: String,
    /// Data directory of this member.
    pub dir: PathBuf,
    /// Where [`Restore::create`] has put the old files of a [survivor](Source::survivor), normally
    /// `DIR/member/before-recovery`. It is `None` before that call, and for other sources.
    pub old_files: Option<PathBuf>,
}

impl NewCluster {
    fn from_members(initial_members: &InitialMembers, at: LogId, dir: PathBuf) -> Self {
        let me = initial_members.me();
        Self {
            id: me.cluster,
            members: me.initial_members.iter().map(|member| member.address.clone()).collect(),
            at,
            keeps_revisions: initial_members.revisions() == Revisions::Keep,
            member_id: me.id.0,
            address: me.address.clone(),
            dir,
            old_files: None,
        }
    }
}

impl Builder {
    /// Lets a restored or recovered cluster go on with the numbers that its state has, without
    /// [`StateMachine::bump_revision`](crate::StateMachine::bump_revision). This is right only if no write is
    /// missing, as in a planned move.
    #[must_use]
    pub const fn keep_revisions(mut self, keep: bool) -> Self {
        self.revisions = if keep { Revisions::Keep } else { Revisions::Bump };
        self
    }

    /// Returns the full path of the data directory, also if the user has named the `member/` in it.
    fn canonical_dir(&self) -> PathBuf {
        let mut dir = self.dir.canonicalize().unwrap_or_else(|_| self.dir.clone());
        if dir.ends_with(MEMBER_DIR) && member_dir(&dir) == dir {
            dir.pop();
        }
        dir
    }

    /// Returns a machine that has applied no entry, and shows no lines.
    fn offline_machine(
        &self,
        state: impl DynStateMachine + 'static,
        initial: Membership,
    ) -> Machine {
        let mut machine = Machine::new(Box::new(state), Index(u64::MAX), initial)
            .with_newest_format(newest_format(self.commands_version));
        if let Ok(scratch) = scratch_files(&self.dir) {
            machine.set_files(scratch);
        }
        machine
    }
}

/// Returns a token for a cluster of one, whose id no other member has to derive.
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
            RecoveryError::Entry(Halt::TooNew(_)) => FailureClass::TooNew,
            RecoveryError::Entry(Halt::StateMachine(..)) | RecoveryError::StateMachine(_) => {
                FailureClass::StateMachine
            }
            RecoveryError::Missing { .. } | RecoveryError::Entry(Halt::Damaged(_)) => {
                FailureClass::Damaged
            }
        };
        Self::from_error(class, error)
    }
}
