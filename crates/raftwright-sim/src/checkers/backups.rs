//! Checks the guarantees of the continuous backup by restoring from the simulated backup target.
//!
//! A *restore point* is a log index to which the backup can be restored.
//!
//! - A restore returns the state that the cluster had at the requested point. Otherwise it fails
//!   with an error that identifies a corrupt or missing object, or a gap in the backup.
//! - The newest restore point never moves backward, and no restore point is deleted before its
//!   retention period has passed.
//! - A cluster writes only one backup.
//!
//! The checker restores the newest point after each upload of log entries or of a checkpoint. It
//! restores every point when a later checkpoint is uploaded, and again at the end of the run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use raftwright_backup::{
    BackupSummary, Error, RestoreError, RestoreReport, RestoreRequest, Until, backup_ids, list,
    restore,
};
use raftwright_core::Index;
use raftwright_log::scratch_files;
use raftwright_protocol::payload::{EntryTime, time_of};
use raftwright_server::replica::BackupView;
use raftwright_store::{Storage, StorageOptions};

use super::{CheckResult, Checkers, NamedCheckResult};
use crate::backup::{Bucket, Effect};
use crate::disk::SimulatedDisk;
use crate::host::observed_store::{StoreLimits, StoreObserver};

/// Storage options for a restore. The sizes are tiny, so that a restore has to flush memtables and
/// run LSM compactions.
const STORAGE: StorageOptions =
    StorageOptions { cache_bytes: 0, memtable_bytes: 500, page_bytes: 200, compresses: false };

#[derive(Debug, Default)]
pub(crate) struct BackupChecker {
    /// The oldest and the newest restore point after the last checked change to the target.
    restorable: Option<(Index, Index)>,
    /// The restore points up to this index have been checked.
    checked_through: u64,
    /// The highest cluster time that an uploader has seen.
    time_ms: u64,
    /// How often the run reached each backup-related situation. These are not
    /// [probes](crate::Probe), because runs without a backup must be able to reach every probe.
    pub(crate) reached: BTreeMap<&'static str, u64>,
}

impl BackupChecker {
    pub(crate) fn count(&mut self, situation: &'static str) {
        *self.reached.entry(situation).or_default() += 1;
    }
}

/// Runs a future to completion without a runtime. The future must not wait for external events.
fn at_once<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return result;
        }
    }
}

/// Summarizes the backup in the target. Fails if the target contains more than one backup.
fn summarize(bucket: &Bucket) -> CheckResult<BackupSummary> {
    match &at_once(backup_ids(bucket)).map_err(|error| error.to_string())?[..] {
        [] => Ok(BackupSummary::default()),
        [id] => at_once(list(bucket, id)).map_err(|error| error.to_string()),
        ids => Err(format!("one cluster wrote several backups: {ids:?}")),
    }
}

impl Checkers {
    pub(crate) fn note_backup_view(&mut self, view: Option<BackupView>) {
        self.backups.time_ms = self.backups.time_ms.max(view.map_or(0, |view| view.time_ms));
    }

    /// Returns the index of the last committed entry that may change the state.
    pub(crate) fn last_change(&self) -> Index {
        self.changes_up_to(Index(self.committed_count() as u64)).next().unwrap_or_default().0
    }

    /// Returns the committed entries up to `last` that may change the state, newest first.
    fn changes_up_to(&self, last: Index) -> impl Iterator<Item = (Index, EntryTime)> {
        let entries =
            (1..=last.0).rev().filter_map(|index| self.committed_entry(Index(index)).ok());
        entries.filter_map(|entry| Some((entry.index, time_of(entry.kind, &entry.payload)?)))
    }

    /// Checks the backup after an object was created in the target or deleted from it.
    pub(crate) fn check_backup_change(
        &mut self,
        bucket: &Bucket,
        effect: &Effect,
        retention_ms: u64,
    ) {
        let result = match effect {
            Effect::Create(name, _) if name.contains("/chunks/") => Ok(()),
            Effect::Create(name, _) => {
                self.check_kept_points(bucket, retention_ms).and_then(|summary| {
                    let violation = |what: String| ("backup restores", what);
                    self.check_restore(bucket, &summary, Until::Newest).map_err(violation)?;
                    if name.contains("/checkpoints/") {
                        self.check_new_points(bucket, &summary).map_err(violation)?;
                    }
                    Ok(())
                })
            }
            Effect::Remove(_) => {
                self.backups.count("objects of the backup expire");
                self.check_kept_points(bucket, retention_ms).map(drop)
            }
        };
        self.fail_if_broken(result);
    }

    /// Checks that no restore point was deleted too early, and returns the backup's summary.
    fn check_kept_points(
        &mut self,
        bucket: &Bucket,
        retention_ms: u64,
    ) -> Result<BackupSummary, (&'static str, String)> {
        let summary = summarize(bucket).map_err(|what| ("backup restores", what))?;
        let ends = summary.ranges.first().zip(summary.ranges.last());
        let now = ends.map(|(first, last)| (first.start().at.index, last.end().at.index));
        let before = std::mem::replace(&mut self.backups.restorable, now);
        // If the simulator has lost or corrupted an object, restore points may disappear.
        let Some((old_first, old_last)) = before.filter(|_| bucket.harmed.is_empty()) else {
            return Ok(summary);
        };
        let (first, last) = now.unwrap_or_default();
        let first_ms = self.changes_up_to(first).next().map_or(0, |(_, time)| time.cluster_ms);
        if last < old_last {
            let what = format!("the newest restore point fell from entry {old_last} to {last}");
            return Err(("backup keeps", what));
        }
        if first > old_first && first_ms + retention_ms > self.backups.time_ms {
            return Err((
                "backup keeps",
                format!("the restore points before entry {first} were deleted too early"),
            ));
        }
        Ok(summary)
    }

    /// Restores every point of the backup. The backup must extend at least to `last_change`.
    pub(crate) fn check_whole_backup(&mut self, bucket: &Bucket, last_change: Index) {
        let result = summarize(bucket).and_then(|it| self.check_points(bucket, &it, last_change));
        self.fail_if_broken(result.map_err(|what| ("backup restores", what)));
    }

    fn check_points(
        &mut self,
        bucket: &Bucket,
        summary: &BackupSummary,
        last_change: Index,
    ) -> CheckResult {
        let is_unharmed = bucket.harmed.is_empty();
        let newest = self.check_restore(bucket, summary, Until::Newest)?;
        if is_unharmed && newest.is_none_or(|report| report.point.at.index < last_change) {
            return Err(format!(
                "a leader reported entry {last_change} as backed up, but a restore lacks it"
            ));
        }
        self.backups.checked_through = 0;
        self.check_new_points(bucket, summary)
    }

    /// Restores every listed point after `checked_through`.
    fn check_new_points(&mut self, bucket: &Bucket, summary: &BackupSummary) -> CheckResult {
        let is_unharmed = bucket.harmed.is_empty();
        for range in &summary.ranges {
            let first = range.start().at.index.0.max(self.backups.checked_through + 1);
            for index in first..=range.end().at.index.0 {
                self.backups.checked_through = index;
                let report = self.check_restore(bucket, summary, Until::Index(index))?;
                let Some(RestoreReport { point, .. }) = report else {
                    if is_unharmed {
                        return Err(format!("entry {index} is listed, but cannot be restored"));
                    }
                    continue;
                };
                // Restores by revision and by date share most of their code with restores by index,
                // so a sample is enough.
                if index.is_multiple_of(8) {
                    self.check_restore(bucket, summary, Until::Revision(point.revision))?;
                    self.check_restore(bucket, summary, Until::Date(point.date_ms))?;
                }
            }
        }
        Ok(())
    }

    /// Restores one point and checks the resulting state or error. Returns the report if the
    /// restore succeeded, and `None` if it failed for a valid reason.
    fn check_restore(
        &mut self,
        bucket: &Bucket,
        summary: &BackupSummary,
        until: Until,
    ) -> CheckResult<Option<RestoreReport>> {
        let place = &scratch_files(SimulatedDisk::new(0).mount());
        let observer: RefCell<StoreObserver> = RefCell::default();
        let new_machine = &|| {
            let storage = self.state_files.are_used.then(|| Storage::new(STORAGE));
            let (mut machine, new) =
                self.snapshots.empty_machine(StoreLimits { storage, ..StoreLimits::default() });
            machine.set_files(place.clone());
            observer.replace(new);
            machine
        };
        let request =
            RestoreRequest { id: &summary.id, until, new_machine, place, progress: &|_| {} };
        let restored = match at_once(restore(bucket, &request)) {
            Ok(restored) => restored,
            Err(error) => return self.check_refusal(bucket, summary, &error).map(|()| None),
        };

        let (report, observer) = (restored.report, observer.into_inner());
        let at = report.point.at;
        self.compare_restored_store(&observer.contents(), at)?;
        self.compare_restored_sessions(&restored.machine, at)?;
        let hashes_differ = report.hash.is_some_and(|hash| hash.recorded != hash.restored);
        if hashes_differ && !self.verification.had_wrong_state() {
            return Err(format!(
                "the hash of the restored state at {at} differs from the one the leader recorded"
            ));
        }
        self.backups.count(if report.hash.is_some() { "restore with a hash" } else { "restore" });
        self.check_point(summary, until, &report)?;
        Ok(Some(report))
    }

    /// Checks that a restore stopped at the requested point.
    fn check_point(
        &self,
        summary: &BackupSummary,
        until: Until,
        report: &RestoreReport,
    ) -> CheckResult {
        let point = report.point;
        let listed_end = summary.ranges.last().map(|range| range.end().at.index);
        let is_last = Some(point.at.index) >= listed_end;
        let is_right = match until {
            Until::Newest => is_last && report.is_newest,
            Until::Index(index) => point.at.index.0 == index,
            Until::Revision(revision) => point.revision >= revision,
            Until::Date(date_ms) => {
                let next = self.committed_entry(point.at.index.next()).ok();
                let next = next.and_then(|entry| time_of(entry.kind, &entry.payload));
                point.date_ms <= date_ms && (is_last || next.is_some_and(|it| it.date_ms > date_ms))
            }
        };
        if is_right { Ok(()) } else { Err(format!("a restore to {until:?} stopped at {point:?}")) }
    }

    /// Checks that a restore failed for a valid reason, and that the last good point suggested by
    /// its error can be restored.
    fn check_refusal(
        &mut self,
        bucket: &Bucket,
        summary: &BackupSummary,
        error: &RestoreError,
    ) -> CheckResult {
        let (faults, last_good) = match error {
            RestoreError::TooEarly => return Ok(()),
            RestoreError::TooLate(_) if !bucket.harmed.is_empty() => return Ok(()),
            RestoreError::Incomplete { faults, last_good } if !faults.is_empty() => {
                (faults, last_good)
            }
            _ => return Err(format!("a restore failed unexpectedly: {error:?}")),
        };
        // An object can be missing even without an injected fault: a deposed leader may create a
        // checkpoint whose number has already expired, and whose chunks were deleted with it.
        let has_cause = |fault: &Error| match fault {
            Error::Damaged { name, .. } => bucket.harmed.contains(name),
            Error::Missing(_) | Error::Gap { .. } => true,
            _ => false,
        };
        if let Some(fault) = faults.iter().find(|fault| !has_cause(fault)) {
            return Err(format!("a restore failed without a matching injected fault: {fault}"));
        }
        let Some(point) = last_good else { return Ok(()) };
        self.backups.count("restore offers the last good point");
        let offered = self.check_restore(bucket, summary, Until::Index(point.at.index.0))?;
        if offered.is_none() {
            return Err(format!("a failed restore suggested {point:?}, which cannot be restored"));
        }
        Ok(())
    }

    fn fail_if_broken(&mut self, result: NamedCheckResult) {
        if let Err((checker, what)) = result {
            self.fail(checker, what);
        }
    }
}
