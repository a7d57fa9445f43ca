//! The audit: periodically checks that the backup target contains every object needed to restore
//! the newest state, and decides when to upload a checkpoint.
//!
//! Each audit starts from a fresh listing instead of remembering what was uploaded. If the newest
//! checkpoint is incomplete or the log after it has a gap, the audit uploads a new checkpoint. This
//! also repairs a backup from which someone else has deleted objects.

use std::collections::BTreeSet;
use std::convert::Infallible;

use raftwright_core::Index;

use super::{Leader, Upload};
use crate::names::{CheckpointNumber, ChunkId, end_of_chain};
use crate::objects::Manifest;
use crate::{Error, Target, or_unusable};

/// A checkpoint is due once the log since the last checkpoint reaches 1/4 of that checkpoint's
/// size, and at least `Settings::checkpoint_bytes`.
const LOG_SHARE: u64 = 4;

/// Maximum backoff after a failed audit, as a multiple of the upload interval. Retries are spaced
/// out because each one may make the member take a snapshot.
const RETRY_INTERVALS_MAX: u64 = 30;

/// The checkpoints and chunks that a listing has found in the backup target.
pub(super) struct Inventory {
    pub(super) checkpoints: Vec<CheckpointNumber>,
    /// The manifest of the newest checkpoint, or an error if that manifest is unusable. `None` if
    /// there is no checkpoint.
    pub(super) newest: Option<Result<Manifest, Error>>,
    pub(super) chunks: BTreeSet<ChunkId>,
}

impl Inventory {
    pub(super) fn newest_manifest(&self) -> Option<&Manifest> {
        self.newest.as_ref()?.as_ref().ok()
    }
}

impl<L: Leader, T: Target> Upload<'_, L, T> {
    /// Runs audits forever, with exponential backoff after failures.
    pub(super) async fn audit_regularly(&self) -> Infallible {
        let settings = self.settings;
        let mut expire_at_ms = 0;
        let mut retry_intervals = 1;
        loop {
            let result = self.audit(&mut expire_at_ms).await;
            self.report(|progress| progress.audit_error = result.clone().err());
            let Ok(newest) = result else {
                self.leader.sleep(retry_intervals * settings.interval_ms).await;
                retry_intervals = RETRY_INTERVALS_MAX.min(2 * retry_intervals);
                continue;
            };
            retry_intervals = 1;
            // Wait for the next regular audit, unless an audit is needed sooner.
            let next_ms = self.leader.now_ms() + settings.audit_ms;
            while self.leader.now_ms() < next_ms
                && !self.is_checkpoint_urgent(newest)
                && !self.has_target_come_back()
            {
                self.leader.sleep(settings.poll_ms()).await;
            }
        }
    }

    /// Returns `true` if uploads work again after a failure, and no audit has run since.
    fn has_target_come_back(&self) -> bool {
        let progress = self.progress.borrow();
        !progress.is_audited && progress.entries_error.is_none()
    }

    /// Ensures that the newest state can be restored, uploading checkpoints as needed. Also deletes
    /// expired objects if `expire_at_ms` has passed.
    ///
    /// Returns the log index and the size in bytes of the newest checkpoint.
    async fn audit(&self, expire_at_ms: &mut u64) -> Result<(Index, u64), Error> {
        loop {
            let uploaded = self.uploaded.get();
            let inventory = self.take_inventory().await?;
            let restorable = self.check_restorable(&inventory, uploaded).await?;
            self.report_audit(&inventory, uploaded, restorable.as_ref().err());

            // Delete first, because a full target needs the space for the checkpoint. Report a
            // failed deletion only afterward, so that a target that forbids deletions still gets
            // its checkpoints.
            let mut removal = Ok(());
            if *expire_at_ms <= self.leader.now_ms() {
                removal = self.remove_expired(&inventory).await;
                if removal.is_ok() {
                    *expire_at_ms = self.leader.now_ms() + self.settings.checkpoint_ms;
                }
            }
            match restorable {
                Ok(newest) if !self.is_checkpoint_due(newest) => {
                    return removal.map(|()| (newest.last_index(), newest.bytes()));
                }
                _ => self.upload_checkpoint(&inventory).await?,
            }
        }
    }

    /// Publishes the result of an audit. `fault` is the reason why a restore cannot reach the index
    /// `uploaded`, if there is one.
    fn report_audit(&self, inventory: &Inventory, uploaded: Index, fault: Option<&String>) {
        self.report(|progress| {
            progress.is_audited = true;
            progress.awaits_checkpoint = fault.cloned();
            let Some(newest) = inventory.newest_manifest() else { return };
            progress.checkpoint_date_ms = newest.date_ms;
            if fault.is_none() {
                progress.index = progress.index.max(uploaded).max(newest.last_index());
            } else if progress.index == Index(0) {
                // The backup was already behind when this member became the leader, so estimate the
                // recovery point from the date of the newest checkpoint.
                let age_ms = self.view().date_ms.saturating_sub(newest.date_ms);
                progress.complete_at_ms = i128::from(self.leader.now_ms()) - i128::from(age_ms);
            }
        });
    }

    async fn take_inventory(&self) -> Result<Inventory, Error> {
        let checkpoints = self.folder.checkpoints().await?;
        let newest = match checkpoints.last() {
            Some(number) => Some(or_unusable(self.folder.manifest(*number).await)?),
            None => None,
        };
        Ok(Inventory { checkpoints, newest, chunks: self.folder.chunks().await? })
    }

    /// Checks that a restore can get from the newest checkpoint to the index `uploaded`. The inner
    /// result is that checkpoint's manifest, or the reason why the restore would fail.
    async fn check_restorable<'i>(
        &self,
        inventory: &'i Inventory,
        uploaded: Index,
    ) -> Result<Result<&'i Manifest, String>, Error> {
        let newest = match &inventory.newest {
            None => return Ok(Err("the backup target has no checkpoint".into())),
            Some(Err(error)) => return Ok(Err(error.to_string())),
            Some(Ok(newest)) => newest,
        };
        if let Err(error) = self.folder.check_complete(newest, &inventory.chunks) {
            return Ok(Err(error.to_string()));
        }
        let log = self.folder.log_after(newest.last_index()).await?;
        let end = end_of_chain(newest.last_index(), &log);
        // Read `unusable_through` only now, because the task that uploads entries may have skipped
        // some entries during the listings.
        let unusable = self.unusable_through.get();
        let required = uploaded.max(unusable);
        if end < required {
            return Ok(Err(self.folder.gap(end, &log, required).to_string()));
        }
        if newest.last_index() < unusable {
            let why = format!("entries up to {unusable} cannot be read from the backup target");
            return Ok(Err(why));
        }
        Ok(Ok(newest))
    }

    /// Returns `true` if the newest checkpoint is old and the state has changed since, or if a
    /// checkpoint is urgent.
    fn is_checkpoint_due(&self, newest: &Manifest) -> bool {
        let view = self.view();
        let has_changed = view.last_change > newest.last_index();
        let is_old = view.time_ms.saturating_sub(newest.time_ms) >= self.settings.checkpoint_ms;
        (has_changed && is_old) || self.is_checkpoint_urgent((newest.last_index(), newest.bytes()))
    }

    /// Returns `true` if a new checkpoint should not wait for the regular interval. The argument is
    /// the log index and the size of the newest checkpoint.
    ///
    /// That is the case if the newest checkpoint may be wrong, or if the log after it is unusable
    /// or too long.
    fn is_checkpoint_urgent(&self, (index, bytes): (Index, u64)) -> bool {
        let is_long = self.log_bytes.get() >= self.settings.checkpoint_bytes.max(bytes / LOG_SHARE);
        self.is_in_doubt(index)
            || self.unusable_through.get() > index
            || (is_long && self.view().last_change > index)
    }
}
