//! The promises of the continuous backup:
//!
//! - A restore gives the state that the cluster had at that point, or an error that names a harmed object or a gap.
//! - The newest point that can be restored never goes back, and no point goes before its retention period is over.
//! - One cluster writes one backup.
//!
//! The newest point is restored after each upload. Each point is restored when a later checkpoint appears, and at the end.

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

/// Sizes at which a restore flushes and merges.
const STORAGE: StorageOptions = StorageOptions {
    cache_bytes: 0,
    in_memory_bytes: 0,
    memtable_bytes: 500,
    page_bytes: 200,
    compresses: false,
};

#[derive(Debug, Default)]
pub(crate) struct BackupChecker {
    /// The first and the last entry that could be restored after the last removal.
    restorable: Option<(Index, Index)>,
    /// The points up to this entry have been restored.
    checked_through: u64,
    /// The highest cluster time that an uploader has seen.
    time_ms: u64,
    /// The situations that the run has reached. They are no [probes](crate::Probe), which runs without a backup must reach.
    pub(crate) reached: BTreeMap<&'static str, u64>,
}

impl BackupChecker {
    pub(crate) fn count(&mut self, situation: &'static str) {
        *self.reached.entry(situation).or_default() += 1;
    }
}

/// Runs a future that never waits.
fn at_once<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return result;
        }
    }
}

/// Describes the only backup in the target.
fn summarize(bucket: &Bucket) -> CheckResult<BackupSummary> {
    match &at_once(backup_ids(bucket)).map_err(|error| error.to_string())?[..] {
        [] => Ok(BackupSummary::default()),
        [id] => at_once(list(bucket, id)).map_err(|error| error.to_string()),
        ids => Err(format!("one cluster has written the backups {ids:?}")),
    }
}

impl Checkers {
    pub(crate) fn note_backup_view(&mut self, view: Option<BackupView>) {
        self.backups.time_ms = self.backups.time_ms.max(view.map_or(0, |view| view.time_ms));
    }

    /// Returns the last committed entry that may change the state.
    pub(crate) fn last_change(&self) -> Index {
        self.changes_up_to(Index(self.committed_count() as u64)).next().unwrap_or_default().0
    }

    /// Returns the committed entries up to an index that may change the state, the last one first.
    fn changes_up_to(&self, last: Index) -> impl Iterator<Item = (Index, EntryTime)> {
        let entries =
            (1..=last.0).rev().filter_map(|index| self.committed_entry(Index(index)).ok());
        entries.filter_map(|entry| Some((entry.index, time_of(entry.kind, &entry.payload)?)))
    }

    /// Checks the target after a change.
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
                    let mut result = self.check_restore(bucket, &summary, Until::Newest).map(drop);
                    if name.contains("/checkpoints/") {
                        result = result.and_then(|()| self.check_new_points(bucket, &summary));
                    }
                    result.map_err(|what| ("backup restores", what))
                })
            }
            Effect::Remove(_) => {
                self.backups.count("objects of the backup expire");
                self.check_kept_points(bucket, retention_ms).map(drop)
            }
        };
        self.fail_if_broken(result);
    }

    /// Checks that no point has gone which had to stay.
    fn check_kept_points(
        &mut self,
        bucket: &Bucket,
        retention_ms: u64,
    ) -> Result<BackupSummary, (&'static str, String)> {
        let summary = summarize(bucket).map_err(|what| ("backup restores", what))?;
        let ends = summary.ranges.first().zip(summary.ranges.last());
        let now = ends.map(|(first, last)| (first.start().at.index, last.end().at.index));
        let before = std::mem::replace(&mut self.backups.restorable, now);
        let Some((old_first, old_last)) = before.filter(|_| bucket.harmed.is_empty()) else {
            return Ok(summary);
        };
        let (first, last) = now.unwrap_or_default();
        let first_ms = self.changes_up_to(first).next().map_or(0, |(_, time)| time.cluster_ms);
        if last < old_last {
            return Err(("backup keeps", format!("it reached entry {old_last}, and now {last}")));
        }
        if first > old_first && first_ms + retention_ms > self.backups.time_ms {
            return Err((
                "backup keeps",
                format!("the points before entry {first} went too early"),
            ));
        }
        Ok(summary)
    }

    /// Restores each point of the backup, which must have this entry.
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
            return Err(format!("a leader reports entry {last_change}, which a restore lacks"));
        }
        self.backups.checked_through = 0;
        self.check_new_points(bucket, summary)
    }

    fn check_new_points(&mut self, bucket: &Bucket, summary: &BackupSummary) -> CheckResult {
        let is_unharmed = bucket.harmed.is_empty();
        for range in &summary.ranges {
            let first = range.start().at.index.0.max(self.backups.checked_through + 1);
            for index in first..=range.end().at.index.0 {
                self.backups.checked_through = index;
                let report = self.check_restore(bucket, summary, Until::Index(index))?;
                let Some(RestoreReport { point, .. }) = report else {
                    if is_unharmed {
                        return Err(format!("entry {index} is listed, and cannot be restored"));
                    }
                    continue;
                };
                // These take the same way, so some of them suffice.
                if index.is_multiple_of(8) {
                    self.check_restore(bucket, summary, Until::Revision(point.revision))?;
                    self.check_restore(bucket, summary, Until::Date(point.date_ms))?;
                }
            }
        }
        Ok(())
    }

    /// Restores a point, and checks the state or the error. Returns the report if there is a state.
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
            return Err(format!("the state at {at} has another hash than its leader recorded"));
        }
        self.backups.count(if report.hash.is_some() { "restore with a hash" } else { "restore" });
        self.check_point(summary, until, &report).map(|()| Some(report))
    }

    /// Checks that a restore has stopped where it was asked to.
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
        if is_right { Ok(()) } else { Err(format!("a restore to {until:?} ends at {point:?}")) }
    }

    /// Checks that a restore has had a reason to fail, and that the point which it offers can be restored.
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
            _ => return Err(format!("a restore fails: {error:?}")),
        };
        // A deposed leader may create a checkpoint whose number has expired, and whose chunks have gone with that.
        let has_cause = |fault: &Error| match fault {
            Error::Damaged { name, .. } => bucket.harmed.contains(name),
            Error::Missing(_) | Error::Gap { .. } => true,
            _ => false,
        };
        if let Some(fault) = faults.iter().find(|fault| !has_cause(fault)) {
            return Err(format!("a restore fails without a cause: {fault}"));
        }
        let Some(point) = last_good else { return Ok(()) };
        self.backups.count("restore offers the last good point");
        let offered = self.check_restore(bucket, summary, Until::Index(point.at.index.0))?;
        offered.map(drop).ok_or_else(|| format!("a restore offers {point:?}, and cannot give it"))
    }

    fn fail_if_broken(&mut self, result: NamedCheckResult) {
        if let Err((checker, what)) = result {
            self.fail(checker, what);
        }
    }
}
