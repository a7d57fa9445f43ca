//! Restores the initial state of a new cluster from a continuous backup.

use std::error::Error as _;

use raftwright_backup::{
    BackupSummary, ChoiceError, Error, Point, RestoreError, RestoreRequest, RestoreStep, Restored,
    Until, list_all,
};
use raftwright_core::Membership;
use raftwright_replica::DynStateMachine;
use raftwright_replica::storage::recovery::Origin;

use super::downloads::Downloads;
use super::objects::Objects;
use super::{Backup, BackupTarget};
use crate::backup::source::Progress;
use crate::backup::{Restore, Source};
use crate::{Builder, Failure, FailureClass};

impl BackupTarget {
    /// Returns a summary of every backup in the target, ordered by ID. This call blocks. It lists
    /// all objects, but downloads only a few. Pass the result to
    /// [`choose_backup`](crate::backup::choose_backup).
    ///
    /// # Errors
    /// Fails if the target does not exist or cannot be read, or if a backup has an unknown
    /// format.
    pub fn summaries(&self) -> Result<Vec<BackupSummary>, Failure> {
        self.check_exists()?;
        Ok(Objects::use_blocking(self, async |objects| list_all(objects).await)??)
    }

    /// Returns the backup that `summary` describes.
    #[must_use]
    pub fn backup(&self, summary: &BackupSummary) -> Backup {
        Backup { target: self.clone(), id: summary.id.clone() }
    }
}

impl From<ChoiceError> for Failure {
    fn from(error: ChoiceError) -> Self {
        let class = match error {
            ChoiceError::NoBackup => FailureClass::NotFound,
            ChoiceError::Ambiguous(_) => FailureClass::Usage,
        };
        Self::from_error(class, error)
    }
}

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
        if source.skips_losses && self.cluster.len() > 1 {
            return Err(Failure::usage(
                "a salvage creates a single member, because several members could lose different \
                 data; add the other members afterward",
            ));
        }
        let finish = self.begin_restore(source.token)?;
        let place = &crate::internal::scratch_files(&self.dir)
            .map_err(|error| Failure::of_directory("create", &self.dir, error))?;
        let empty = self.offline_machine(state, Membership::default());
        let new_machine = &|| empty.fresh();
        let progress = &|step| match step {
            RestoreStep::Checkpoint(bytes) => (source.progress)(Progress::Reading(bytes)),
            RestoreStep::Entries(entries) => (source.progress)(Progress::Applying(entries)),
        };
        let (id, replays_from) = (&backup.id, source.replays_from);
        let request = RestoreRequest { id, until, replays_from, new_machine, place, progress };
        let downloads = Downloads::of(&backup.target, &backup.id, &self.canonical_dir());
        let restore = async |objects: &Objects| {
            let objects = &objects.with_downloads(downloads.clone());
            if source.skips_losses {
                raftwright_backup::salvage(objects, &request).await
            } else {
                raftwright_backup::restore(objects, &request).await
            }
        };
        let restored = Objects::use_blocking(&backup.target, restore)?;
        let Restored { mut machine, cluster, report } = restored.map_err(|error| {
            let mut failure = match error {
                RestoreError::Failed(Error::Local(why)) => {
                    Failure::from(Error::Local(format!("{}: {why}", self.dir.display())))
                }
                other => other.into(),
            };
            if let Some(downloads) = &downloads {
                downloads.mention_in(&mut failure);
            }
            failure
        })?;
        if let Some(downloads) = &downloads {
            downloads.note_success();
        }

        machine.assume_date(report.point.date_ms);
        let bump = machine.bump_of_new_cluster(self.bump);
        let mark = machine.digest().value.into();
        let origin = Origin { cluster, at: report.point.at, mark, bump };
        let mut restore = finish(machine, origin)?;
        restore.report = Some(report);
        restore.downloads = downloads;
        Ok(restore)
    }
}

impl Failure {
    /// If a [continuous backup](Source::backup) could not be restored to the requested point,
    /// returns the latest earlier point that can be restored. Pass its index to [`Until::Index`] to
    /// try again.
    #[must_use]
    pub fn last_good_point(&self) -> Option<Point> {
        match self.restore_error()? {
            RestoreError::Incomplete { last_good, .. } => *last_good,
            RestoreError::Forked { last_common, .. } => *last_common,
            RestoreError::TooLate(last) => Some(*last),
            RestoreError::UncertainDate { .. }
            | RestoreError::TooEarly
            | RestoreError::Failed(_) => None,
        }
    }

    /// If a [continuous backup](Source::backup) could not be restored to the requested point,
    /// returns the details.
    #[must_use]
    pub fn restore_error(&self) -> Option<&RestoreError> {
        self.source()?.downcast_ref()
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
            RestoreError::Incomplete { .. } | RestoreError::Forked { .. } => FailureClass::Corrupt,
            RestoreError::UncertainDate { .. }
            | RestoreError::TooEarly
            | RestoreError::TooLate(_) => FailureClass::Rejected,
        };
        Self::from_error(class, error)
    }
}
