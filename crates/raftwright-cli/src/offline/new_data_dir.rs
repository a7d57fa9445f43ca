//! New data directory under a temporary name, next to its final path, so that no server ever starts
//! with an incomplete one.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, mem, process};

use clap::Args;
use jiff::Timestamp;
use raftwright_log::{LockHolder, RealDisk};
use raftwright_protocol::{LogId, Term};
use raftwright_server::replica::{Halt, Machine};
use raftwright_server::storage::recovery;
use raftwright_server::storage::recovery::{InitialMembers, RecoveryError, Revisions};

use super::open::{ItemCounts, snapshot_problem};
use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::owner::AsOwner;

#[derive(Clone, Copy, Debug, PartialEq, Args)]
pub(crate) struct RevisionArgs {
    /// Continue at the same revision, with the history; only if no write is missing, as in a planned move
    /// [default: continue at a much higher revision, and compact all older ones]
    #[arg(long)]
    keep_revisions: bool,
}

impl From<RevisionArgs> for Revisions {
    fn from(args: RevisionArgs) -> Self {
        if args.keep_revisions { Self::Keep } else { Self::Bump }
    }
}

/// Temporary directory in which a new data directory is prepared. It is removed when dropped unless
/// it was released.
#[derive(Debug)]
pub(crate) struct NewDataDir {
    path: PathBuf,
}

impl NewDataDir {
    /// Creates the data directory of a member of a new cluster, under a temporary name next to
    /// `dir`. If root does this, it belongs to the owner of `dir`, or else of its parent.
    pub(crate) fn make(
        dir: &Path,
        initial_members: &InitialMembers,
        machine: &Machine,
        at: LogId,
        term: Term,
    ) -> Result<Self, Problem> {
        let making = Self { path: path_beside(dir, &format!("making-{}", process::id())) };
        let opened = RealDisk::open(&making.path)
            .and_then(|disk| Ok((disk, AsOwner::of(dir, Some(&making.path))?)));
        let (disk, _as_owner) = opened.map_err(|error| {
            let what = format!("cannot create {}: {error}", making.path.display());
            Problem::new(Exit::Io, what).hint("check the permissions of the parent directory")
        })?;
        let holder =
            LockHolder { pid: process::id(), address: initial_members.me().address.clone() };
        let begun = recovery::create_member_directory(
            Arc::new(disk),
            holder,
            initial_members,
            machine,
            at,
            term,
        );
        begun.map_err(|error| creation_failed_problem(&error))?;
        Ok(making)
    }

    /// Returns the temporary path of the new data directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the prepared data directory, which is no longer removed when this value
    /// is dropped.
    pub(crate) fn release(mut self) -> PathBuf {
        mem::take(&mut self.path)
    }
}

impl Drop for NewDataDir {
    fn drop(&mut self) {
        if !self.path.as_os_str().is_empty() {
            // Errors are ignored, because the directory is not needed.
            drop(fs::remove_dir_all(&self.path));
        }
    }
}

/// Returns a path next to `dir`: `data` and `making-7` become `data.making-7`.
pub(crate) fn path_beside(dir: &Path, what: &str) -> PathBuf {
    let mut name = dir.file_name().unwrap_or(dir.as_os_str()).to_owned();
    name.push(format!(".{what}"));
    dir.with_file_name(name)
}

/// Syncs the parent of a directory, so that the directory's name is durable.
pub(crate) fn sync_parent(dir: &Path) -> io::Result<()> {
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

/// Returns a text that is used once, to derive the id of a new cluster.
pub(crate) fn new_unique_token() -> String {
    format!("{} {}", Timestamp::now().as_nanosecond(), process::id())
}

/// Tells the user with which revisions a new cluster continues, and what that means for clients.
pub(crate) fn describe_revisions(machine: &Machine, revisions: Revisions) -> String {
    let revision = ItemCounts::of(machine).revision;
    match machine.revisions_of_new_cluster(revisions) {
        Revisions::Bump => format!(
            "revision {revision} is raised by at least a billion, and all older ones are compacted: \
             watches end with an error, and clients read again"
        ),
        Revisions::Keep => format!(
            "the revision stays {revision}. Restart all clients that have seen a higher one: their \
             watches would miss changes without an error"
        ),
    }
}

/// Describes why the data directory of a new cluster was not created.
pub(crate) fn creation_failed_problem(error: &RecoveryError) -> Problem {
    let (exit, hint) = match error {
        RecoveryError::Snapshot(error) => return snapshot_problem(error),
        RecoveryError::Directory(error) => {
            (Exit::of_log(error), "nothing was changed; for details: raft log verify DIR")
        }
        RecoveryError::Log(_) | RecoveryError::Node(_) => {
            (Exit::Io, "nothing was changed; check the disk and its free space, then try again")
        }
        RecoveryError::Entry(Halt::TooNew(_)) => {
            (Exit::TooNew, "nothing was changed; use the program version that wrote the data")
        }
        RecoveryError::Entry(Halt::StateMachine(_))
        | RecoveryError::StateMachine(_)
        | RecoveryError::Database(_) => (
            Exit::Damaged,
            "nothing was changed; the state machine of this program cannot use the data",
        ),
        RecoveryError::Missing { .. } => {
            (Exit::Damaged, "nothing was changed; for details: raft log verify DIR")
        }
    };
    Problem::new(exit, error.to_string()).hint(hint)
}
