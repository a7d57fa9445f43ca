//! Creates a new cluster from whatever is readable in the data directory of a stopped member. The
//! directory is only read.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use raftwright_log::{
    Disk, InspectError, OpenError, OtherStateMachine, RealDisk, SnapshotError, inspect,
    inspect_without_node, member_dir, snapshots_without_node,
};
use raftwright_replica::DynStateMachine;
use raftwright_replica::replica::initial_membership;
use raftwright_replica::storage::recovery::Origin;
use raftwright_replica::storage::salvage::{Salvage, apply_readable_log};

use super::save::open_member_dir;
use super::source::Progress;
use super::{Restore, Source};
use crate::runtime::stopping;
use crate::{Builder, Failure, FailureClass};

/// What a [salvage](Source::salvage) found in a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Salvaged {
    /// The ID of the cluster that the directory belongs to.
    pub old_id: u128,
    /// Why log entries after [`NewCluster::at`](super::NewCluster::at) may be missing, or `None` if
    /// the whole log was applied.
    pub missing_entries: Option<String>,
    /// What an operator must know before starting the new cluster.
    pub warnings: Vec<String>,
}

impl Builder {
    /// Applies what is readable in the data directory `dir` to `state`.
    pub(super) fn read_salvage(
        &self,
        dir: &Path,
        source: Source<'_>,
        state: impl DynStateMachine + 'static,
    ) -> Result<Restore, Failure> {
        stopping::wait_for(dir);
        let member = match open_member_dir(dir) {
            Err(failure) if failure.class != FailureClass::Corrupt => return Err(failure),
            member => member,
        };
        let _lock = exclude_server(dir)?;
        reject_target_inside(&self.dir, dir)?;
        let finish = self.begin_restore(source.token)?;

        let disk = RealDisk::open_data_dir_read_only(dir);
        let disk: Arc<dyn Disk> =
            Arc::new(disk.map_err(|error| Failure::of_directory("open", dir, error))?);
        let mut reading = |read| (source.progress)(Progress::Reading(read));
        let (log, (old, snapshots), node_corruption) = match member {
            Ok(member) => (inspect(&disk, &mut reading), member, None),
            Err(corruption) => {
                let member = snapshots_without_node(&disk)?;
                (inspect_without_node(&disk, &mut reading), member, Some(corruption))
            }
        };
        let log = match log {
            Ok(inspection) => Ok(inspection),
            Err(InspectError::Rejected(corruption @ OpenError::Corrupt { .. })) => Err(corruption),
            Err(error) => return Err(error.into()),
        };
        if let Ok(inspection) = &log
            && node_corruption.is_none()
        {
            OtherStateMachine::check(
                dir.into(),
                inspection.state_machine.as_deref(),
                state.machine_type().name(),
            )
            .map_err(SnapshotError::from)?;
        }

        let machine = self.offline_machine(state, initial_membership(&old));
        let mut progress = |entries| (source.progress)(Progress::Applying(entries));
        let Salvage { mut machine, at, missing_entries, mut warnings } =
            apply_readable_log(log.as_ref(), &snapshots, machine, &mut progress)?;
        machine.mark_as_survivor(at);
        let (_, membership) = machine.final_membership();
        if let Some(corruption) = node_corruption {
            warnings.push(format!(
                "{}; if the old cluster has other members, writes that they acknowledged after \
                 index {} are not included. Never run the old and the new cluster at the same time",
                corruption.what, at.index
            ));
        } else if membership.members.keys().any(|id| *id != old.id) {
            warnings.push(format!(
                "the old cluster has other members, and writes that they acknowledged after index \
                 {} are not included. Never run the old and the new cluster at the same time",
                at.index
            ));
        }

        let bump = machine.bump_of_new_cluster(self.bump);
        let origin = Origin { cluster: old.cluster, at, mark: old.incarnation, bump };
        let mut restore = finish(machine, origin)?;
        restore.salvaged = Some(Salvaged { old_id: old.cluster, missing_entries, warnings });
        Ok(restore)
    }
}

/// Fails if a server is using the directory. Otherwise keeps servers out until the result is
/// dropped. Unlike a server's lock, this writes nothing, so it works on a read-only volume.
fn exclude_server(dir: &Path) -> Result<Option<File>, Failure> {
    let failed = |error| Failure::of_directory("lock", dir, error);
    let file = match File::open(member_dir(dir).join("LOCK")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(failed)?,
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => {
            let what =
                format!("{}: in use by a running server; nothing was changed", dir.display());
            Err(Failure::new(FailureClass::Locked, what))
        }
        Err(TryLockError::Error(error)) => Err(failed(error)),
    }
}

/// Fails if `target` is among the member's files in `dir`, which must not be modified.
fn reject_target_inside(target: &Path, dir: &Path) -> Result<(), Failure> {
    let failed = |error| Failure::of_directory("open", dir, error);
    let files = member_dir(dir).canonicalize().map_err(failed)?;
    let target = std::path::absolute(target).map_err(failed)?;
    // The target does not have to exist yet. If it is inaccessible, creating it fails later.
    let existing = target.ancestors().find_map(|path| path.canonicalize().ok());
    if existing.is_some_and(|path| path.starts_with(&files)) {
        return Err(Failure::usage(format!(
            "{} is inside the directory that is being salvaged; nothing was changed",
            target.display()
        )));
    }
    Ok(())
}
