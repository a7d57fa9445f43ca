//! Deletes the objects that are no longer needed to restore any state within the retention period.
//!
//! Ages are measured in cluster time, which only the leader's monotonic clock advances. A wrong
//! wall clock therefore cannot expire a backup. Neither can an outage, because cluster time stands
//! still while the cluster is down.
//!
//! For example, with a retention period of 24 hours and checkpoints that are 26, 25 and 23 hours
//! old, the 25-hour-old checkpoint is kept, because a restore to 24 hours ago starts from it. The
//! 26-hour-old checkpoint is deleted, along with the chunks and log objects that only that
//! checkpoint needs.

use raftwright_core::Index;

use super::audit::Inventory;
use super::{Leader, Upload};
use crate::names::CheckpointNumber;
use crate::objects::Manifest;
use crate::{Error, Target, or_unusable};

impl<L: Leader, T: Target> Upload<'_, L, T> {
    /// Finds the newest complete checkpoint that is older than the retention period, and deletes
    /// everything that precedes it. Because that checkpoint is complete and is kept, this never
    /// removes the newest restorable point.
    pub(super) async fn remove_expired(&self, inventory: &Inventory) -> Result<(), Error> {
        let Some((kept, manifest)) = self.find_first_needed(inventory).await? else {
            return Ok(());
        };
        // Delete the manifests first, so that no listed checkpoint is ever missing its chunks.
        self.folder.remove(inventory.checkpoints.iter().copied().filter(|it| *it < kept)).await?;

        // Later checkpoints use only chunks of the kept checkpoint and chunks with a higher
        // checkpoint number, so all other chunks can be deleted.
        let mut chunks = inventory.chunks.clone();
        for chunk in manifest.chunks() {
            chunks.remove(&chunk.id());
        }
        self.folder.remove(chunks.into_iter().filter(|id| id.checkpoint <= kept)).await?;

        let log = self.folder.log_after(Index(0)).await?;
        self.folder.remove(log.into_iter().filter(|it| it.last <= manifest.last_index())).await
    }

    /// Returns the newest complete checkpoint from before the retention period, if there is one.
    /// This is the oldest checkpoint that must be kept.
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
