//! Selects the hosts whose disks may be damaged so that the cluster must survive it: all
//! acknowledged data stays intact on a quorum of the other hosts, in every configuration that the
//! cluster may have. Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage",
//! FAST'18, describe the problem. TigerBeetle's simulator has a similar plan.
//!
//! Initial members outside the damage plan are never removed, and outnumber it: even if all of its
//! hosts vote, also in one half of a joint configuration, these initial members are still a
//! majority.

use std::collections::BTreeSet;

use raftwright_core::Random;

use crate::plan::Storage;

/// Selection of the hosts whose disks the simulator may damage, so that enough intact copies of all
/// data remain.
#[derive(Clone, Debug, Default)]
pub struct DamagePlan {
    hosts: BTreeSet<usize>,
    initial_members: usize,
    storage: Storage,
}

impl DamagePlan {
    /// Draws the hosts whose disks may be damaged. Half of the runs with tolerable damage have
    /// none.
    #[must_use]
    pub fn draw(
        storage: Storage,
        initial_members: usize,
        joiners: usize,
        random: &mut Random,
    ) -> Self {
        let count = initial_members + joiners;
        let mut damage_plan = Self { hosts: BTreeSet::new(), initial_members, storage };
        if storage == Storage::Exceeded {
            damage_plan.hosts.extend(0..count);
        } else if random.below(2) == 0 {
            for _ in 0..count {
                let host = random.below(count as u64) as usize;
                damage_plan.hosts.insert(host);
                if !damage_plan.leaves_intact_majority() {
                    damage_plan.hosts.remove(&host);
                }
            }
        }
        damage_plan
    }

    /// Returns the hosts whose disks may be damaged.
    #[must_use]
    pub const fn hosts(&self) -> &BTreeSet<usize> {
        &self.hosts
    }

    /// Returns `true` if the member on this host may be removed from the cluster without leaving
    /// too few members with intact disks.
    #[must_use]
    pub fn may_remove_host(&self, host: usize) -> bool {
        let any = self.hosts.is_empty() || self.storage == Storage::Exceeded;
        any || host >= self.initial_members || self.hosts.contains(&host)
    }

    /// Returns `true` if the initial members with intact disks outnumber the hosts whose disks may
    /// be damaged.
    fn leaves_intact_majority(&self) -> bool {
        let damaged = self.hosts.iter().filter(|host| **host < self.initial_members).count();
        self.initial_members - damaged > self.hosts.len()
    }
}
