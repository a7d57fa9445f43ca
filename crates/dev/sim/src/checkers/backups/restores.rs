//! Restores the points of a backup, and compares them with the committed log.
//!
//! A *restore point* is a log index to which the backup can be restored.
//!
//! - A restore returns the state that the cluster had at the requested point. Otherwise it fails
//!   with an error that identifies a corrupt or missing object, a gap, or a wrong clock.
//! - The newest restore point never moves backward, and no restore point is deleted before its
//!   retention period has passed.
//!
//! The checker restores the newest point after each upload of log entries or of a checkpoint. It
//! restores evenly spaced earlier points after each checkpoint, and again at the end of the run.
//!
//! A backup to which a copy of the cluster has written has a second history that the checkers do not
//! know, so only its verified point is checked.

use std::cell::RefCell;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use raftwright_backup::{
    BackupSummary, Error, RestoreError, RestoreReport, RestoreRequest, Until, choose_backup, list,
    list_all, restore,
};
use raftwright_core::Index;
use raftwright_log::scratch_files;
use raftwright_protocol::payload::{EntryTime, time_of};
use raftwright_store::{Storage, StorageOptions};

use super::Folder;
use crate::backup::{Bucket, SKEW_MS, View, true_date};
use crate::checkers::{CheckResult, Checkers, NamedCheckResult};
use crate::disk::SimulatedDisk;
use crate::host::observed_store::{StoreLimits, StoreObserver};

/// Storage options for a restore. The sizes are tiny, so that a restore has to flush memtables and
/// run LSM compactions.
const STORAGE: StorageOptions =
    StorageOptions { cache_bytes: 0, memtable_bytes: 500, page_bytes: 200, compresses: false };

/// Maximum number of points that are restored from a range of new points. Restores take most of a
/// run's time.
const POINTS_MAX: u64 = 12;

/// One backup as a restore finds it.
struct Listed<'a> {
    bucket: &'a Bucket,
    view: View<'a>,
    target: &'a str,
    summary: BackupSummary,
    /// Whether anything in the backup was ever tampered with.
    was_tampered: bool,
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

impl<'a> Listed<'a> {
    /// Lists a backup. Returns `None` if a copy of the cluster has written to it.
    fn new(bucket: &'a Bucket, folder: &'a Folder) -> CheckResult<Option<Self>> {
        let (name, target) = (folder.name(), &folder.config.target);
        if bucket.has_copy_in(&name) {
            return Ok(None);
        }
        let view = View::new(bucket, target, &folder.config.key);
        let summary = at_once(list(&view, &folder.id)).map_err(|error| error.to_string())?;
        Ok(Some(Self { bucket, view, target, summary, was_tampered: bucket.was_tampered(&name) }))
    }

    /// Returns the oldest and the newest restore point.
    fn ends(&self) -> Option<(Index, Index)> {
        let ends = self.summary.ranges.first().zip(self.summary.ranges.last());
        ends.map(|(first, last)| (first.start().at.index, last.end().at.index))
    }
}

const fn in_restore(what: String) -> (&'static str, String) {
    ("backup restores", what)
}

impl Checkers {
    fn time_of_entry(&self, index: u64) -> Option<EntryTime> {
        let entry = self.committed_entry(Index(index)).ok()?;
        time_of(entry.kind, &entry.payload)
    }

    /// Checks a backup after the upload of log entries or of a manifest.
    pub(super) fn check_upload(
        &mut self,
        bucket: &Bucket,
        folder: &mut Folder,
        is_manifest: bool,
    ) -> NamedCheckResult {
        let before = folder.clone();
        let Some(listed) = Listed::new(bucket, &before).map_err(in_restore)? else { return Ok(()) };
        self.check_kept_points(&listed, folder)?;
        self.check_restore(&listed, Until::Newest).map_err(in_restore)?;
        if is_manifest {
            self.check_new_points(&listed, &mut folder.checked_through).map_err(in_restore)?;
        }
        Ok(())
    }

    /// Checks a backup after the cluster has deleted some of its objects.
    pub(super) fn check_removal(
        &mut self,
        bucket: &Bucket,
        folder: &mut Folder,
    ) -> NamedCheckResult {
        let before = folder.clone();
        if let Some(listed) = Listed::new(bucket, &before).map_err(in_restore)? {
            self.check_kept_points(&listed, folder)?;
        }
        if self.backups.current_folder() == Some(folder.name()) {
            self.check_verified_point(bucket);
        }
        Ok(())
    }

    /// Checks that no restore point was deleted too early.
    fn check_kept_points(&self, listed: &Listed<'_>, folder: &mut Folder) -> NamedCheckResult {
        let before = std::mem::replace(&mut folder.restorable, listed.ends());
        // If the simulator has lost or corrupted an object, restore points may disappear.
        let Some((old_first, old_last)) = before.filter(|_| !listed.was_tampered) else {
            return Ok(());
        };
        let (first, last) = listed.ends().unwrap_or_default();
        let first_time = (1..=first.0).rev().find_map(|index| self.time_of_entry(index));
        let first_ms = first_time.map_or(0, |time| time.cluster_ms);
        let what = if last < old_last {
            format!("the newest restore point fell from entry {old_last} to {last}")
        } else if first > old_first && first_ms + folder.config.retention_ms > self.backups.time_ms
        {
            format!("the restore points before entry {first} were deleted too early")
        } else {
            return Ok(());
        };
        Err(("backup keeps", what))
    }

    /// Restores points from all of the current backup, and checks that a restore without an ID does not
    /// choose another backup.
    pub(crate) fn check_whole_backup(&mut self, bucket: &Bucket) {
        let Some(folder) = self.backups.current() else { return };
        let result = Listed::new(bucket, &folder).and_then(|listed| {
            let Some(listed) = listed else { return Ok(()) };
            let all = at_once(list_all(&listed.view)).map_err(|error| error.to_string())?;
            match choose_backup(&all, Until::Newest) {
                Ok(chosen) if chosen.id == folder.id => {}
                Err(_) if all.len() > 1 => self.backups.count("restore needs the backup's ID"),
                other => return Err(format!("a restore chooses {other:?}, not {}", folder.id)),
            }
            self.check_restore(&listed, Until::Newest)?;
            self.check_new_points(&listed, &mut 0)
        });
        self.record_named_result(result.map_err(in_restore));
    }

    /// Restores the listed points after `checked_through`, and advances that index.
    fn check_new_points(&mut self, listed: &Listed<'_>, checked_through: &mut u64) -> CheckResult {
        let committed = self.committed_count() as u64;
        for range in &listed.summary.ranges {
            let first = range.start().at.index.0.max(*checked_through + 1);
            let last = range.end().at.index.0.min(committed);
            let step = (last + 1).saturating_sub(first).div_ceil(POINTS_MAX).max(1);
            for index in (first..=last).step_by(step as usize) {
                let Some(report) = self.check_restore(listed, Until::Index(index))? else {
                    if !listed.was_tampered {
                        return Err(format!("entry {index} is listed, but cannot be restored"));
                    }
                    continue;
                };
                // Restores by revision and by date share most of their code with restores by index,
                // so a sample is enough.
                let until = match index / step % 8 {
                    0 => Until::Revision(report.point.revision),
                    2 => Until::Date(report.point.date_ms),
                    4 | 7 => Until::Date(true_date(report.point.date_ms)),
                    _ => continue,
                };
                self.check_restore(listed, until)?;
            }
            *checked_through = last.max(*checked_through);
        }
        Ok(())
    }

    /// Runs a restore. The outer error means that it has returned a state that the cluster never had.
    pub(super) fn restore_and_compare(
        &mut self,
        view: &View<'_>,
        id: &str,
        until: Until,
    ) -> CheckResult<Result<RestoreReport, RestoreError>> {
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
            RestoreRequest { id, until, replays_from: None, new_machine, place, progress: &|_| {} };
        let restored = match at_once(restore(view, &request)) {
            Ok(restored) => restored,
            Err(error) => return Ok(Err(error)),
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
        Ok(Ok(report))
    }

    /// Restores one point and checks the resulting state or error. Returns the report if the
    /// restore succeeded, and `None` if it failed for a valid reason.
    fn check_restore(
        &mut self,
        listed: &Listed<'_>,
        until: Until,
    ) -> CheckResult<Option<RestoreReport>> {
        let report = match self.restore_and_compare(&listed.view, &listed.summary.id, until)? {
            Ok(report) => report,
            Err(error) => return self.check_rejection(listed, &error).map(|()| None),
        };
        let point = report.point;
        let is_right = match until {
            Until::Newest => {
                Some(point.at.index) >= listed.ends().map(|(_, last)| last) && report.is_newest
            }
            Until::Index(index) => point.at.index.0 == index,
            Until::Revision(revision) => point.revision >= revision,
            Until::Date(_) if !report.warnings.is_empty() && !self.backups.has_right_clocks => {
                self.backups.count("restore warns about a clock");
                true
            }
            // If all clocks that the backup shows are wrong alike, nobody can know the true dates.
            Until::Date(date_ms) => [true_date, |recorded| recorded]
                .into_iter()
                .any(|date_of| self.splits_at(listed, point.at.index, date_ms, date_of)),
        };
        if !is_right {
            return Err(format!("a restore to {until:?} stopped at {point:?}"));
        }
        Ok(Some(report))
    }

    /// Returns `true` if the entries of the backup up to `last` precede the date `date_ms`, and the
    /// others follow it. `date_of` translates the recorded dates.
    fn splits_at(
        &self,
        listed: &Listed<'_>,
        last: Index,
        date_ms: u64,
        date_of: fn(u64) -> u64,
    ) -> bool {
        let ranges = &listed.summary.ranges;
        // A range starts with a checkpoint, so the backup may not show the date of its first entry.
        // If the clock has jumped since that entry, a restore cannot know.
        let is_hidden = |index| {
            !self.backups.has_right_clocks && ranges.iter().any(|it| it.start().at.index.0 == index)
        };
        let date_at = |index| {
            self.time_of_entry(index).filter(|_| !is_hidden(index)).map(|it| date_of(it.date_ms))
        };
        let indexes = ranges.iter().flat_map(|it| it.start().at.index.0..=it.end().at.index.0);
        let mut dates = indexes.filter_map(|index| Some((index, date_at(index)?)));
        dates.all(|(index, date)| match index.cmp(&(last.0 + 1)) {
            std::cmp::Ordering::Less => date <= date_ms + SKEW_MS,
            std::cmp::Ordering::Equal => date > date_ms,
            std::cmp::Ordering::Greater => date + SKEW_MS > date_ms,
        }) && date_at(last.0).is_none_or(|date| date <= date_ms)
    }

    /// Checks that a restore failed for a valid reason, and that the last good point suggested by
    /// its error can be restored.
    fn check_rejection(&mut self, listed: &Listed<'_>, error: &RestoreError) -> CheckResult {
        let (faults, last_good) = match error {
            RestoreError::TooEarly => return Ok(()),
            RestoreError::TooLate(_) if listed.was_tampered => return Ok(()),
            RestoreError::UncertainDate { .. } if !self.backups.has_right_clocks => {
                self.backups.count("restore refuses a date");
                return Ok(());
            }
            RestoreError::Incomplete { faults, last_good } if !faults.is_empty() => {
                (faults, last_good)
            }
            _ => return Err(format!("a restore failed unexpectedly: {error:?}")),
        };
        // An object can be missing even without an injected fault: a deposed leader may create a
        // checkpoint whose number has already expired, and whose chunks were deleted with it.
        let has_cause = |fault: &Error| match fault {
            Error::Corrupt { name, .. } | Error::OtherKey { name, .. } => {
                listed.bucket.tampered.contains_key(&format!("{}/{name}", listed.target))
            }
            Error::Missing(_) | Error::Gap { .. } => true,
            _ => false,
        };
        if let Some(fault) = faults.iter().find(|fault| !has_cause(fault)) {
            return Err(format!("a restore failed without a matching injected fault: {fault}"));
        }
        let Some(point) = last_good else { return Ok(()) };
        self.backups.count("restore offers the last good point");
        if self.check_restore(listed, Until::Index(point.at.index.0))?.is_none() {
            return Err(format!("a failed restore suggested {point:?}, which cannot be restored"));
        }
        Ok(())
    }
}
