//! The audit: periodically checks that the newest state can be restored from each of the two newest
//! checkpoints, and decides when to upload a checkpoint.
//!
//! If an object that one of them needs is missing or corrupt, the audit uploads checkpoints until
//! two are intact again. This one mechanism repairs a flipped bit, a gap in the log and an emptied
//! bucket.
//!
//! While the members' states are in dispute, the audit deletes nothing, and adds no checkpoint except
//! for a repair. The leader's state may be the wrong one.

use raftwright_core::Index;

use super::inventory::{Foreign, Inventory, LogStatus};
use super::{Member, Upload};
use crate::folder::Folder;
use crate::names::{end_of_chain, folder_name};
use crate::objects::{self, Manifest};
use crate::{Error, Target, or_unusable};

/// A checkpoint is due once the log since the last checkpoint reaches 1/2 of that checkpoint's
/// size, and at least `Settings::checkpoint_bytes`.
const LOG_SHARE: u64 = 2;

/// Maximum backoff after a failed audit, in retry pauses. Retries are spaced out because each one
/// may make the member take a snapshot.
const RETRY_PAUSES_MAX: u64 = 30;

/// Maximum pause between two repairs, in audit intervals.
const REPAIR_AUDITS_MAX: u64 = 10;

/// When the parts of the audit are due. Times are on the clock of [`Member::now_ms`].
#[derive(Default)]
struct Schedule {
    expire_at_ms: u64,
    scrub_at_ms: u64,
    scrub_position: usize,
    /// The value of [`Progress::bad_objects`](super::Progress::bad_objects) at the last repair.
    repaired_objects: u64,
    repair_at_ms: u64,
    repair_pause_ms: u64,
}

/// What an audit remembers about the two newest checkpoints.
struct Checkpoints {
    older_index: Index,
    newer_index: Index,
    newer_bytes: u64,
}

impl<M: Member> Upload<'_, M> {
    /// Runs audits, with exponential backoff after failures, until one finds a foreign object.
    pub(super) async fn audit_regularly(&self) -> Foreign {
        let settings = &self.settings;
        let mut schedule = Schedule {
            scrub_at_ms: self.member.now_ms() + settings.audit_ms,
            // Frequent elections must not keep the scrub at the same objects.
            scrub_position: self.member.random() as u32 as usize,
            ..Schedule::default()
        };
        let mut retry_pauses = 1;
        loop {
            let result = self.audit(&mut schedule).await;
            self.report(|progress| progress.audit_error = result.as_ref().err().cloned());
            let checkpoints = match result {
                Ok(Ok(checkpoints)) => checkpoints,
                Ok(Err(foreign)) => return foreign,
                Err(_) => {
                    self.member.sleep(retry_pauses * settings.retry_ms()).await;
                    retry_pauses = RETRY_PAUSES_MAX.min(2 * retry_pauses);
                    continue;
                }
            };
            retry_pauses = 1;
            // Wait for the next regular audit, unless an audit is needed sooner.
            let next_ms = self.member.now_ms() + settings.audit_ms;
            loop {
                self.member.sleep(settings.poll_ms()).await;
                if next_ms <= self.member.now_ms()
                    || self.needs_audit.get()
                    || self.is_checkpoint_urgent(&checkpoints)
                    || self.has_target_come_back()
                {
                    break;
                }
            }
        }
    }

    /// Returns `true` if uploads work again after a failure, and no audit has run since.
    fn has_target_come_back(&self) -> bool {
        let progress = self.progress.borrow();
        !progress.is_audited && progress.entries_error.is_none()
    }

    /// Uploads checkpoints until the newest state can be restored from two of them, and none is
    /// due. Also scrubs and deletes expired objects, if that is due.
    async fn audit(&self, schedule: &mut Schedule) -> Result<Result<Checkpoints, Foreign>, Error> {
        loop {
            self.needs_audit.set(false);
            let inventory = match self.take_inventory().await? {
                Ok(inventory) => inventory,
                Err(foreign) => return Ok(Err(foreign)),
            };
            let disappearance = self.check_disappearance(&inventory).await?;
            self.verify_checkpoints(&inventory).await?;
            if schedule.scrub_at_ms <= self.member.now_ms() {
                self.scrub(&inventory, &mut schedule.scrub_position).await?;
                schedule.scrub_at_ms = self.member.now_ms() + self.settings.audit_ms;
            }
            let warning = disappearance.or(self.describe_foreign_objects(&inventory).await?);
            let warning = warning.or_else(|| self.describe_past_repairs(schedule));
            let intact = self.report_audit(&inventory, warning);

            // Delete first, because a full target needs the space for the checkpoint. Report a
            // failed deletion only afterward, so that the backup still gets its checkpoints.
            let mut removal = Ok(());
            let is_frozen = self.view().is_state_in_dispute;
            if schedule.expire_at_ms <= self.member.now_ms() && !is_frozen {
                if let Some(foreign) = self.find_copy_in_log().await? {
                    return Ok(Err(foreign));
                }
                removal = self.expire(&inventory).await;
                if removal.is_ok() {
                    schedule.expire_at_ms = self.member.now_ms() + self.settings.checkpoint_ms;
                }
            }
            if let [newer, older] = intact[..] {
                let checkpoints = Checkpoints {
                    older_index: older.last_index(),
                    newer_index: newer.last_index(),
                    newer_bytes: newer.bytes(),
                };
                let is_due = self.is_old(newer)
                    || self.needs_fresh_chunks(newer)
                    || self.needs_fresh_chunks(older)
                    || self.is_checkpoint_urgent(&checkpoints);
                if !is_due || is_frozen {
                    return removal.map(|()| Ok(checkpoints));
                }
            }
            if !self.pause_between_repairs(schedule).await {
                self.upload_checkpoint(&inventory).await?;
            }
        }
    }

    /// Spaces out the repairs if objects keep going bad, so that a broken target does not cause
    /// endless uploads. Returns `true` if it has waited, after which a new listing is needed.
    async fn pause_between_repairs(&self, schedule: &mut Schedule) -> bool {
        let (bad_objects, now_ms) = (self.progress.borrow().bad_objects, self.member.now_ms());
        if bad_objects == schedule.repaired_objects {
            return false;
        }
        if now_ms < schedule.repair_at_ms {
            self.member.sleep(schedule.repair_at_ms - now_ms).await;
            return true;
        }
        let longest_ms = REPAIR_AUDITS_MAX * self.settings.audit_ms;
        if schedule.repair_at_ms + longest_ms <= now_ms {
            schedule.repair_pause_ms = 0;
        }
        schedule.repair_pause_ms =
            (2 * schedule.repair_pause_ms).max(self.settings.retry_ms()).min(longest_ms);
        schedule.repair_at_ms = now_ms + schedule.repair_pause_ms;
        schedule.repaired_objects = bad_objects;
        false
    }

    /// Returns a warning if the whole backup has ever disappeared from this folder.
    ///
    /// That is recorded in the folder itself. If the cause is a volume that is not mounted, the
    /// warning thus lasts exactly as long as the backup goes to the bare mount point.
    async fn check_disappearance(&self, inventory: &Inventory) -> Result<Option<String>, Error> {
        let (target, name) = (self.folder.target, format!("{}/disappeared", self.folder.id));
        if inventory.is_emptied() {
            target.create(&name, objects::seal(&name, &[])).await?;
        } else if let Err(Error::Missing(_)) = or_unusable(target.read(&name).await)? {
            return Ok(None);
        }
        Ok(Some(format!(
            "the whole backup had disappeared from its target, and was started again without its \
             earlier restore points; if the target's volume is not mounted, mount it; otherwise, \
             find out what deleted the backup, and then delete the object {name}"
        )))
    }

    /// Returns a warning if several repairs were needed recently. A repair is brief, so such a
    /// target would otherwise look healthy most of the time.
    fn describe_past_repairs(&self, schedule: &Schedule) -> Option<String> {
        let ends_ms = schedule.repair_at_ms + REPAIR_AUDITS_MAX * self.settings.audit_ms;
        let is_repeated = schedule.repair_pause_ms > self.settings.retry_ms();
        (is_repeated && self.member.now_ms() < ends_ms).then(|| {
            "objects have repeatedly gone missing or become corrupt, and were replaced; find out \
             what deletes or changes objects in the backup target"
                .into()
        })
    }

    /// Publishes the result of an audit. Returns the checkpoints from which a restore can reach the
    /// last uploaded entry, newest first.
    fn report_audit<'i>(
        &self,
        inventory: &'i Inventory,
        warning: Option<String>,
    ) -> Vec<&'i Manifest> {
        let (mut intact, mut fault) = (Vec::new(), None);
        for (_, manifest) in &inventory.newest {
            match manifest.as_ref().map_err(Error::clone).and_then(|it| self.check_restorable(it)) {
                Ok(manifest) => intact.push(manifest),
                Err(error) => fault = fault.or(Some(error.to_string())),
            }
        }
        self.report(|progress| {
            progress.is_audited = true;
            progress.warning = warning;
            if let Some((_, newest)) = inventory.manifests().next() {
                progress.checkpoint_date_ms = newest.date_ms;
            }
            if let Some(newest) = intact.first() {
                progress.index = progress.index.max(self.uploaded.get()).max(newest.last_index());
                (progress.awaits_checkpoint, progress.repairing) = (None, fault);
            } else {
                let why = fault.unwrap_or_else(|| "the backup target has no checkpoint".into());
                (progress.awaits_checkpoint, progress.repairing) = (Some(why), None);
            }
        });
        intact
    }

    /// Checks that a restore can get from a checkpoint to the last uploaded entry, as far as the
    /// catalog knows.
    fn check_restorable<'m>(&self, manifest: &'m Manifest) -> Result<&'m Manifest, Error> {
        if let Some(error) = self.find_bad_chunk(manifest) {
            return Err(error);
        }
        let (catalog, uploaded) = (self.catalog.borrow(), self.uploaded.get());
        let log = catalog.log_with(LogStatus::is_stored);
        let end = end_of_chain(manifest.last_index(), &log);
        if end >= uploaded {
            return Ok(manifest);
        }
        for (range, object) in &catalog.log {
            if let LogStatus::Bad(error) = &object.status
                && (range.first..=range.last).contains(&end.next())
            {
                return Err(error.clone());
            }
        }
        Err(self.folder.gap(end, &log, uploaded))
    }

    /// Returns a warning if the backup contains a stray object, or if the cluster has had to leave
    /// its previous backup and that still matters.
    async fn describe_foreign_objects(
        &self,
        inventory: &Inventory,
    ) -> Result<Option<String>, Error> {
        let view = self.view();
        if let Some(left) = view.state.current.as_ref().and_then(|it| it.abandoned.as_ref())
            && (left.has_other_changes
                || view.time_ms < left.time_ms.saturating_add(self.settings.retention_ms))
        {
            let (object, name) = (&left.object, &folder_name(left.id));
            let folder = Folder { target: self.folder.target, id: name };
            if !folder.checkpoints().await?.is_empty() {
                return Ok(Some(if left.has_other_changes {
                    format!(
                        "the object {object} has changes that this cluster lacks: it was written by \
                         a copy of this cluster, or before this cluster was reset or recovered to \
                         an earlier state, so uploads have moved to the folder {}; give any copy its \
                         own backup target, and restore backup {name} if you need its changes; then \
                         move or delete that folder, because until then a restore must be told \
                         which of the two to use",
                        self.folder.id
                    )
                } else {
                    format!(
                        "this cluster did not write the object {object}, so uploads have moved to \
                         the folder {}; find out who else writes to the backup target, and delete \
                         the folder {name} once you no longer need its restore points",
                        self.folder.id
                    )
                }));
            }
        }
        Ok(inventory.stray.as_ref().map(|object| {
            format!(
                "this cluster did not write the object {} as it is now, and ignores it; find out \
                 who else writes to the backup target, and delete the object",
                object.escape_debug()
            )
        }))
    }

    /// Returns `true` if the checkpoint interval has passed, and the state has changed since.
    fn is_old(&self, newest: &Manifest) -> bool {
        let view = self.view();
        view.last_change > newest.last_index()
            && view.time_ms.saturating_sub(newest.time_ms) >= self.settings.checkpoint_ms
    }

    /// Returns `true` if a new checkpoint should not wait for the regular interval, because one of
    /// the two newest may be wrong, or because the log after them is too long. New servers recognize
    /// their backup by the addresses in its newest manifest, so those must be current too.
    fn is_checkpoint_urgent(&self, checkpoints: &Checkpoints) -> bool {
        let view = self.view();
        let limit = self.settings.checkpoint_bytes.max(checkpoints.newer_bytes / LOG_SHARE);
        let is_urgent = checkpoints.older_index < view.hash_mismatch_at
            || checkpoints.newer_index < view.membership_at
            || (self.log_bytes.get() >= limit && view.last_change > checkpoints.newer_index);
        is_urgent && !view.is_state_in_dispute
    }

    /// Returns `true` if a checkpoint may contain a wrong state, because the members' state hashes
    /// have differed since. A new checkpoint must not reuse its files.
    pub(super) fn is_in_doubt(&self, checkpoint: &Manifest) -> bool {
        checkpoint.last_index() < self.view().hash_mismatch_at
    }
}
