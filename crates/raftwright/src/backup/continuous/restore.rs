//! A new cluster from a continuous backup.

use raftwright_backup::{
    Error, Point, RestoreError, RestoreReport, RestoreRequest, RestoreStep, Restored, Until,
};
use raftwright_core::Membership;
use raftwright_server::storage::recovery::Origin;
use raftwright_server::{DynStateMachine, Hosted};

use super::Backup;
use super::objects::Objects;
use crate::backup::Restore;
use crate::backup::restore::check_new_database;
use crate::{Builder, DiskStateMachine, Failure, FailureClass, StateMachine};

/// Reason why a point of a backup was not restored. No data directory was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{failure}")]
pub struct BackupError {
    /// [`FailureClass::Damaged`] names objects that are missing or damaged, and [`FailureClass::OtherSecret`] one that
    /// needs another key. [`FailureClass::Refused`] says that the point is not in the backup.
    pub failure: Failure,
    /// The last point before the wanted one that can be restored, with [`Until::Index`].
    pub last_good: Option<Point>,
}

impl Builder {
    /// Like [`Self::restore`], for a point of a [continuous backup](Self::backup). It downloads a checkpoint to the volume
    /// of the data directory, and applies the entries after it. To verify a backup, look at the report, and drop the
    /// [`Restore`].
    ///
    /// Members that restore different points refuse each other. So if the old cluster still runs, name the point.
    ///
    /// # Errors
    /// The same as for [`Self::restore`]; the point cannot be restored. The result is never an earlier state than the
    /// backup shows to have had.
    pub fn restore_backup<M: StateMachine>(
        &self,
        backup: &Backup,
        until: Until,
        token: &str,
        create: impl Fn() -> M + Send + Sync + 'static,
        progress: &dyn Fn(RestoreStep),
    ) -> Result<(Restore, RestoreReport), BackupError> {
        self.replay_backup(backup, until, token, Hosted::new(create), progress)
    }

    /// Like [`Self::restore_backup`], for [`Self::start_on_disk`]. It fills the database, which must be new. Open that anew
    /// for the first start. After an error, remove it.
    ///
    /// # Errors
    /// The same as for [`Self::restore_backup`]; [`FailureClass::OtherDatabase`] if the database is not new.
    pub fn restore_backup_on_disk<M: DiskStateMachine>(
        &self,
        backup: &Backup,
        until: Until,
        token: &str,
        machine: M,
        progress: &dyn Fn(RestoreStep),
    ) -> Result<(Restore, RestoreReport), BackupError> {
        check_new_database(&machine)?;
        self.replay_backup(backup, until, token, Hosted::on_disk(machine), progress)
    }

    fn replay_backup(
        &self,
        backup: &Backup,
        until: Until,
        token: &str,
        state: impl DynStateMachine + 'static,
        progress: &dyn Fn(RestoreStep),
    ) -> Result<(Restore, RestoreReport), BackupError> {
        let finish = self.begin_restore(token)?;
        let place = self.scratch_files();
        let place = &place.map_err(|error| Failure::of_directory("create", &self.dir, error))?;
        let empty = self.offline_machine(state, Membership::default());
        let new_machine = &|| empty.fresh();
        let request = RestoreRequest { id: &backup.id, until, new_machine, place, progress };
        let restore = async |objects: &Objects| raftwright_backup::restore(objects, &request).await;
        let restored = Objects::use_blocking(&backup.target, restore)?;
        let Restored { machine, cluster, report } = restored.map_err(|error| match error {
            RestoreError::Failed(Error::Local(why)) => {
                Error::Local(format!("{}: {why}", self.dir.display())).into()
            }
            other => other,
        })?;

        let revisions = machine.revisions_of_new_cluster(self.revisions);
        let mark = machine.digest().value.into();
        let origin = Origin { cluster, at: report.point.at, mark, revisions };
        Ok((finish(machine, origin)?, report))
    }
}

impl From<Failure> for BackupError {
    fn from(failure: Failure) -> Self {
        Self { failure, last_good: None }
    }
}

impl From<RestoreError> for BackupError {
    fn from(error: RestoreError) -> Self {
        let is_of_key = |fault: &Error| matches!(fault, Error::OtherKey { .. });
        let (class, last_good) = match &error {
            RestoreError::Failed(cause) => return Failure::from(cause.clone()).into(),
            // All objects of a backup have the same key, so the first one says it all.
            RestoreError::Incomplete { faults, last_good: None }
                if faults.iter().all(is_of_key) =>
            {
                let first = faults.first().map(ToString::to_string).unwrap_or_default();
                return Failure::new(FailureClass::OtherSecret, first).into();
            }
            RestoreError::Incomplete { last_good, .. } => (FailureClass::Damaged, *last_good),
            RestoreError::TooEarly => (FailureClass::Refused, None),
            RestoreError::TooLate(last) => (FailureClass::Refused, Some(*last)),
        };
        Self { failure: Failure::new(class, error.to_string()), last_good }
    }
}
