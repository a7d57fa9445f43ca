//! Deletes the objects that are no longer needed to restore any state within the retention period.
//!
//! Ages are measured in cluster time, which only the leader's monotonic clock advances. A wrong
//! wall clock therefore cannot expire a backup. Neither can an outage, because cluster time stands
//! still while the cluster is down.
//!
//! For example, with a retention period of 24 hours and checkpoints that are 27, 26, 25 and 23
//! hours old, a restore to 24 hours ago starts from the 25-hour-old checkpoint. That one is kept,
//! and so is the 26-hour-old one as its spare. The 27-hour-old checkpoint is deleted, along with the
//! chunks and log objects that only it needs.
//!
//! If the target forbids deletions, its own lifecycle rules have to remove old objects. Those go by
//! age, so the uploader then replaces all chunks once per retention period.

use raftwright_core::Index;

use super::inventory::Inventory;
use super::{Member, Upload};
use crate::names::CheckpointNumber;
use crate::objects::Manifest;
use crate::{Error, Target, or_unusable};

/// Chunks are replaced at most once per this many checkpoint intervals, however short the retention
/// period is.
const FRESH_CHECKPOINTS_MIN: u64 = 4;

impl<M: Member> Upload<'_, M> {
    /// Deletes the expired objects, or notes that the target does not permit it.
    pub(super) async fn expire(&self, inventory: &Inventory) -> Result<(), Error> {
        let is_append_only = match self.remove_expired(inventory).await {
            Ok(()) => false,
            Err(Error::Forbidden(_)) => true,
            Err(error) => return Err(error),
        };
        self.report(|progress| progress.is_append_only = is_append_only);
        Ok(())
    }

    /// Returns `true` if the target's lifecycle rules may soon remove chunks of this checkpoint.
    pub(super) fn needs_fresh_chunks(&self, checkpoint: &Manifest) -> bool {
        self.progress.borrow().is_append_only && self.has_old_chunks(checkpoint)
    }

    fn has_old_chunks(&self, checkpoint: &Manifest) -> bool {
        let settings = &self.settings;
        let limit_ms = settings.retention_ms.max(FRESH_CHECKPOINTS_MIN * settings.checkpoint_ms);
        self.view().time_ms.saturating_sub(checkpoint.base_time_ms) >= limit_ms
    }

    /// Deletes everything that precedes the two oldest checkpoints that must be kept.
    async fn remove_expired(&self, inventory: &Inventory) -> Result<(), Error> {
        // An idle cluster has nothing to delete, but must still find out whether it could.
        if self.progress.borrow().is_append_only
            || inventory.manifests().any(|(_, manifest)| self.has_old_chunks(manifest))
        {
            self.folder.target.remove(vec![format!("{}/absent", self.folder.id)]).await?;
        }
        let Some((first, kept)) = self.find_first_needed(inventory).await? else { return Ok(()) };

        // Delete the manifests first, so that no listed checkpoint is ever missing its chunks.
        let expired: Vec<CheckpointNumber> = {
            let catalog = self.catalog.borrow();
            let older = catalog.checkpoints.range(..first).map(|(number, _)| *number);
            older.filter(|number| !catalog.is_stray(*number)).collect()
        };
        self.folder.remove(expired.into_iter()).await?;

        // Later checkpoints use only chunks of the two kept checkpoints and chunks with a higher
        // checkpoint number, so all other chunks can be deleted.
        let mut chunks = inventory.chunks.clone();
        for chunk in kept.iter().flat_map(Manifest::chunks) {
            chunks.remove(&chunk.id());
        }
        self.folder.remove(chunks.into_iter().filter(|id| id.checkpoint.0 <= first.0 + 1)).await?;

        let end = kept[0].last_index().min(kept[1].last_index());
        let mut log = self.folder.log_after(Index(0)).await?;
        let state = self.view().state;
        log.retain(|range| range.last <= end && state.is_own(range.writer, range.last));
        self.folder.remove(log.into_iter()).await
    }

    /// Returns the two newest consecutive checkpoints that are complete and older than the retention
    /// period, and the number of the first. Neither is newer than the verified point's checkpoint.
    async fn find_first_needed(
        &self,
        inventory: &Inventory,
    ) -> Result<Option<(CheckpointNumber, [Manifest; 2])>, Error> {
        let view = self.view();
        let begin_ms = view.time_ms.checked_sub(self.settings.retention_ms);
        let (Some(begin_ms), Some(verified)) = (begin_ms, view.state.verified) else {
            return Ok(None);
        };
        let mut old = self.catalog.borrow().checkpoints.clone();
        old.retain(|number, time_ms| {
            number.0 <= verified.checkpoint && time_ms.is_some_and(|it| it <= begin_ms)
        });

        let mut later: Option<(CheckpointNumber, Manifest)> = None;
        for number in old.into_keys().rev() {
            let Ok(manifest) = or_unusable(self.folder.manifest(number).await)? else {
                // The verified point must not rest on this checkpoint until the next audit.
                if let Some(bases) = &mut self.catalog.borrow_mut().bases {
                    bases.retain(|base| base.checkpoint != number.0);
                }
                continue;
            };
            if self.folder.check_complete(&manifest, &inventory.chunks).is_err() {
                continue;
            }
            match later.take() {
                Some((next, second)) if next.0 == number.0 + 1 => {
                    return Ok(Some((number, [manifest, second])));
                }
                _ => later = Some((number, manifest)),
            }
        }
        Ok(None)
    }
}
