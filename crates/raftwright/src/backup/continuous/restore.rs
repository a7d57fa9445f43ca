//! Restores the initial state of a new cluster from a continuous backup.

use std::error::Error as _;

use raftwright_backup::{Error, Point, RestoreError, RestoreRequest, RestoreStep, Restored, Until};
use raftwright_core::Membership;
use raftwright_server::DynStateMachine;
use raftwright_server::storage::recovery::Origin;

use super::Backup;
use super::objects::Objects;
use crate::backup::{Progress, Restore, Source};
use crate::{Builder, Failure, FailureClass};

impl Builder {
    /// Downloads a checkpoint into `state`, and applies the log entries that follow it, up to
    /// `until`.
    pub(in crate::backup) fn read_backup(
        &self,
        backup: &Backup,
        until: Until,
        source: Source<'_>,
        state: impl DynStateMachine + 'static,
    ) -> Result<Restore, Failure> {
        let finish = self.begin_restore(source.token)?;
        let place = &crate::frontend::scratch_files(&self.dir)
            .map_err(|error| Failure::of_directory("create", &self.dir, error))?;
        let empty = self.offline_machine(state, Membership::default());
        let new_machine = &|| empty.fresh();
        let progress = &|step| match step {
            RestoreStep::Checkpoint(bytes) => (source.progress)(Progress::Reading(bytes)),
            RestoreStep::Entries(entries) => (source.progress)(Progress::Applying(entries)),
        };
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
        let mut restore = finish(machine, origin)?;
        restore.report = Some(report);
        Ok(restore)
    }
}

impl Failure {
    /// If a [continuous backup](Source::backup) could not be restored to the requested point,
    /// returns the latest earlier point that can be restored. Pass its index to [`Until::Index`] to
    /// try again.
    #[must_use]
    pub fn last_good_point(&self) -> Option<Point> {
        match self.source()?.downcast_ref()? {
            RestoreError::Incomplete { last_good, .. } => *last_good,
            RestoreError::TooLate(last) => Some(*last),
            RestoreError::TooEarly | RestoreError::Failed(_) => None,
        }
    }
}

impl From<RestoreError> for Failure {
    fn from(error: RestoreError) -> Self {
        let is_wrong_key = |fault: &Error| matches!(fault, Error::OtherKey { .. });
        let class = match &error {
            RestoreError::Failed(cause) => return cause.clone().into(),
            // All objects of a backup use the same key, so it is enough to report the first error.
            RestoreError::Incomplete { faults, last_good: None }
                if faults.iter().all(is_wrong_key) =>
            {
                let first = faults.first().map(ToString::to_string).unwrap_or_default();
                return Self::new(FailureClass::OtherSecret, first).with_source(error);
            }
            RestoreError::Incomplete { .. } => FailureClass::Damaged,
            RestoreError::TooEarly | RestoreError::TooLate(_) => FailureClass::Refused,
        };
        Self::from_error(class, error)
    }
}
