//! Selects the hosts whose disks the simulator may corrupt.
//!
//! A cluster is only required to survive corruption if all acknowledged data stays intact on a
//! quorum of the other hosts, in every configuration that the cluster may have. Alagappan et al.,
//! "Protocol-Aware Recovery for Consensus-Based Storage", FAST'18, describe the problem.
//! TigerBeetle's simulator has a similar plan.
//!
//! To guarantee this, the initial members outside the plan are never removed from the cluster, and
//! they outnumber the hosts in the plan. They remain a majority even if every host in the plan is a
//! voter, including in either half of a joint configuration.
//!
//! For example, with five initial members the plan may contain two of them, because the other three
//! outnumber those two. It may not contain a joining server as well, because that would make three
//! against three.

use std::collections::BTreeSet;

use raftwright_core::Random;

use crate::plan::Storage;

/// The set of hosts whose disks the simulator may corrupt, chosen so that enough intact copies of
/// all data remain.
#[derive(Clone, Debug, Default)]
pub struct CorruptionPlan {
    hosts: BTreeSet<usize>,
    initial_members: usize,
    storage: Storage,
}

impl CorruptionPlan {
    /// Draws the hosts whose disks may be corrupted. With [`Storage::Exceeded`], that is every
    /// host. Otherwise, half of the runs have no such hosts.
    #[must_use]
    pub fn draw(
        storage: Storage,
        initial_members: usize,
        joiners: usize,
        random: &mut Random,
    ) -> Self {
        let count = initial_members + joiners;
        let mut corruption_plan = Self { hosts: BTreeSet::new(), initial_members, storage };
        if storage == Storage::Exceeded {
            corruption_plan.hosts.extend(0..count);
        } else if random.below(2) == 0 {
            for _ in 0..count {
                let host = random.below(count as u64) as usize;
                corruption_plan.hosts.insert(host);
                if !corruption_plan.leaves_intact_majority() {
                    corruption_plan.hosts.remove(&host);
                }
            }
        }
        corruption_plan
    }

    /// Returns the hosts whose disks may be corrupted.
    #[must_use]
    pub const fn hosts(&self) -> &BTreeSet<usize> {
        &self.hosts
    }

    /// Returns `true` if the member on this host may be removed from the cluster without leaving
    /// too few members with intact disks.
    #[must_use]
    pub fn may_remove_host(&self, host: usize) -> bool {
        let is_unrestricted = self.hosts.is_empty() || self.storage == Storage::Exceeded;
        is_unrestricted || host >= self.initial_members || self.hosts.contains(&host)
    }

    /// Returns `true` if the initial members outside the plan outnumber the hosts in the plan.
    fn leaves_intact_majority(&self) -> bool {
        let corrupt = self.hosts.iter().filter(|host| **host < self.initial_members).count();
        self.initial_members - corrupt > self.hosts.len()
    }
}
