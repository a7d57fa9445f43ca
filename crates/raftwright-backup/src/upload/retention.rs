//! Removes the objects that no state of the retention period needs.
//!
//! Ages are in cluster time, which no wrong clock can make jump. It stands still while the cluster is down, so a backup
//! does not expire during an outage.

use raftwright_core::Index;

use super::audit::Inventory;
use super::{Leader, Upload};
use crate::names::CheckpointNumber;
use crate::objects::Manifest;
use crate::{Error, Target, or_unusable};

impl<L: Leader, T: Target> Upload<'_, L, T> {
    /// Removes all that precedes the last checkpoint before the retention period. That one is complete, so the newest point
    /// that can be restored stays.
    pub(super) async fn remove_expired(&self, inventory: &Inventory) -> Result<(), Error> {
        let Some((kept, manifest)) = self.find_first_needed(inventory).await? else {
            return Ok(());
        };
        // The manifests go first, so that no checkpoint is offered that lacks its chunks.
        self.folder.remove(inventory.checkpoints.iter().copied().filter(|it| *it < kept)).await?;

        // Later checkpoints have only chunks of this one, and chunks with a higher number.
        let mut chunks = inventory.chunks.clone();
        manifest.chunks().for_each(|chunk| _ = chunks.remove(&chunk.id()));
        self.folder.remove(chunks.into_iter().filter(|id| id.checkpoint <= kept)).await?;

        let log = self.folder.log_after(Index(0)).await?;
        self.folder.remove(log.into_iter().filter(|it| it.last <= manifest.last_index())).await
    }

    /// Returns the newest complete checkpoint from before the retention period, if there is one.
    async fn find_first_needed(
        &self,
        inventory: &Inventory,
    ) -> Result<Option<(CheckpointNumber, Manifest)>, Error> {
        let Some(begin_ms) = self.view().time_ms.checked_sub(self.settings.retention_ms) else {
            return Ok(None);
        };
        let mut needed = None;
        for &number in &inventory.checkpoints {
            let Ok(manifest) = or_unusable(self.folder.manifest(number).await)? else { continue };
            if manifest.time_ms > begin_ms {
                break;
            }
            if self.folder.check_complete(&manifest, &inventory.chunks).is_ok() {
                needed = Some((number, manifest));
            }
        }
        Ok(needed)
    }
}
