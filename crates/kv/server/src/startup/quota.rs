//! Computes the storage quota from the configuration and the size of the voters' volumes.

use std::path::Path;

use raftwright::{Membership, Node};
use raftwright_log::disk_budget::{DiskBudget, DiskUsage, Space, Volume};
use raftwright_store::{Storage, Store};
use tracing::warn;

use crate::Config;

/// The member data key under which a member publishes the size of its volume, in bytes.
pub(super) const MEMBER_DISK_BYTES: &str = "disk_bytes";

/// Returns the size of the volume that contains `dir`, or that will contain it once it is created.
pub(super) fn volume_bytes(dir: &Path) -> Option<u64> {
    Volume::of(dir).size.known()
}

/// Returns the default quota for a volume of `bytes` bytes.
fn quota_for_volume(bytes: u64) -> u64 {
    DiskBudget::of(DiskUsage { size: Space::Bytes(bytes), ..DiskUsage::default() }).default_quota
}

/// Returns this server's quota, without considering the other members. Warns if a configured quota
/// leaves no room for a recovery.
pub(super) fn own_quota(config: &Config) -> u64 {
    let fitting = volume_bytes(&config.data_dir).map_or(u64::MAX, quota_for_volume);
    let quota = config.quota.or(config.default_quota).unwrap_or(fitting);
    if quota > fitting {
        warn!(
            target: "raft",
            "the quota of {quota} bytes is more than a fifth of the volume of {}, so a full store may \
             leave no room for a recovery or for catching up from a snapshot; enlarge the volume, or \
             set --quota (--quota-backend-bytes) to at most {fitting}",
            config.data_dir.display()
        );
    }
    quota
}

/// Keeps the default quota in line with the smallest volume among the voters, because every voter
/// must be able to store all keys. Does nothing if a quota is configured.
pub(super) async fn follow_smallest_disk(config: &Config, node: &Node<Store>, storage: &Storage) {
    if config.quota.or(config.default_quota).is_some() {
        return;
    }
    let mut changes = node.membership();
    while let Some(Membership { members, .. }) = changes.next().await {
        let voters = members.iter().filter(|member| member.voter);
        let sizes = voters.filter_map(|member| member.data.get(MEMBER_DISK_BYTES)?.parse().ok());
        if let Some(smallest) = sizes.min() {
            storage.set_quota(quota_for_volume(smallest));
        }
    }
}
