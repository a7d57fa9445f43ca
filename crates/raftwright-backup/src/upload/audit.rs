//! Checks that the target has all objects that the newest state needs, and decides when it gets a checkpoint.
//!
//! Each audit begins with a listing, and remembers nothing of the target. So it also mends what others have removed.

use std::collections::BTreeSet;
use std::convert::Infallible;

use raftwright_core::Index;

use super::{Leader, Upload};
use crate::names::{CheckpointNumber, ChunkId, end_of_chain};
use crate::objects::Manifest;
use crate::{Error, Target, or_unusable};

/// A checkpoint is due when the entries since the last one have this share of its size, as a divisor.
const LOG_SHARE: u64 = 4;

/// Longest pause after a failure, in intervals of the uploads of entries. Each attempt may cost the member a snapshot.
const RETRY_INTERVALS_MAX: u64 = 30;

/// The checkpoints in the target.
pub(super) struct Inventory {
    pub(super) checkpoints: Vec<CheckpointNumber>,
    /// The last of them; an error if it cannot be read.
    pub(super) newest: Option<Result<Manifest, Error>>,
    pub(super) chunks: BTreeSet<ChunkId>,
}

impl Inventory {
    pub(super) fn newest_manifest(&self) -> Option<&Manifest> {
        self.newest.as_ref()?.as_ref().ok()
    }
}

impl<L: Leader, T: Target> Upload<'_, L, T> {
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
            let next_ms = self.leader.now_ms() + settings.audit_ms;
            while self.leader.now_ms() < next_ms
                && !self.is_checkpoint_urgent(newest)
                && !self.has_target_come_back()
            {
                self.leader.sleep(settings.poll_ms()).await;
            }
        }
    }

    fn has_target_come_back(&self) -> bool {
        let progress = self.progress.borrow();
        !progress.is_audited && progress.entries_error.is_none()
    }

    /// Makes sure that the newest state can be restored, and removes old objects if it is time. Returns the index and the
    /// bytes of the newest checkpoint.
    async fn audit(&self, expire_at_ms: &mut u64) -> Result<(Index, u64), Error> {
        loop {
            let uploaded = self.uploaded.get();
            let inventory = self.take_inventory().await?;
            let restorable = self.check_restorable(&inventory, uploaded).await?;
            self.report_audit(&inventory, uploaded, restorable.as_ref().err());

            // A full target needs the removal before it takes a checkpoint. One that refuses removals still gets that.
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

    /// Publishes the result of an audit. `fault` says why a restore does not get to the entry `uploaded`.
    fn report_audit(&self, inventory: &Inventory, uploaded: Index, fault: Option<&String>) {
        self.report(|progress| {
            progress.is_audited = true;
            progress.awaits_checkpoint = fault.cloned();
            let Some(newest) = inventory.newest_manifest() else { return };
            progress.checkpoint_date_ms = newest.date_ms;
            if fault.is_none() {
                progress.index = progress.index.max(uploaded).max(newest.last_index());
            } else if progress.index == Index(0) {
                // The backup was behind before this leadership began.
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

    /// Returns the newest checkpoint if a restore gets from it to the entry `uploaded`, or else the reason why not.
    async fn check_restorable<'i>(
        &self,
        inventory: &'i Inventory,
        uploaded: Index,
    ) -> Result<Result<&'i Manifest, String>, Error> {
        let newest = match &inventory.newest {
            None => return Ok(Err("the target has no checkpoint".into())),
            Some(Err(error)) => return Ok(Err(error.to_string())),
            Some(Ok(newest)) => newest,
        };
        if let Err(error) = self.folder.check_complete(newest, &inventory.chunks) {
            return Ok(Err(error.to_string()));
        }
        let log = self.folder.log_after(newest.last_index()).await?;
        let end = end_of_chain(newest.last_index(), &log);
        // The other task may have skipped entries during the listings.
        let unusable = self.unusable_through.get();
        Ok(if end < uploaded.max(unusable) {
            Err(self.folder.gap(end, &log, uploaded.max(unusable)).to_string())
        } else if newest.last_index() < unusable {
            Err(format!("the entries up to {unusable} cannot be read from the target"))
        } else {
            Ok(newest)
        })
    }

    fn is_checkpoint_due(&self, newest: &Manifest) -> bool {
        let view = self.view();
        let has_changed = view.last_change > newest.last_index();
        let is_old = view.time_ms.saturating_sub(newest.time_ms) >= self.settings.checkpoint_ms;
        has_changed && is_old || self.is_checkpoint_urgent((newest.last_index(), newest.bytes()))
    }

    /// Returns `true` if a checkpoint with this index and these bytes is in doubt, or the log after it is unusable or long.
    fn is_checkpoint_urgent(&self, (index, bytes): (Index, u64)) -> bool {
        let is_long = self.log_bytes.get() >= self.settings.checkpoint_bytes.max(bytes / LOG_SHARE);
        self.is_in_doubt(index)
            || self.unusable_through.get() > index
            || is_long && self.view().last_change > index
    }
}
