//! A fault in several steps that makes a leader offer a follower a newer snapshot while the
//! follower is still writing the previous one to disk.
//!
//! 1. Partition a follower until the leader has compacted the entries that it needs.
//! 2. Reconnect the follower, so that the leader offers it a snapshot.
//! 3. Slow down the follower's snapshot jobs.
//! 4. Partition the follower again during the transfer. By the time it is reconnected, the leader
//!    may have a newer snapshot.

use raftwright_core::Random;
use raftwright_replica::storage::snapshots::SnapshotJob;

use super::injected_faults::FaultTrigger;
use super::triggered_faults::TriggerResult;
use crate::cluster::Cluster;
use crate::host::address;
use crate::network::LinkFault;
use crate::probes::Probe;
use crate::world::clock::ScheduledEvent;

impl Cluster {
    /// Partitions a random follower from the other servers, and starts to wait until it needs a
    /// snapshot.
    pub(super) fn isolate_until_snapshot_needed(
        &mut self,
        number: u32,
        random: &mut Random,
    ) -> Option<String> {
        let leader = self.current_leader()?;
        let others = self.hosts.len() as u64 - 1;
        let follower = (leader + 1 + random.below(others.max(1)) as usize) % self.hosts.len();
        if self.hosts[follower].member().is_none() || follower == leader {
            return None;
        }
        self.isolate_host(number, follower);
        let text = self.wait_for_trigger(number, FaultTrigger::Behind(follower), random);
        Some(format!("for {}, which is partitioned, {text}", address(follower)))
    }

    /// Reconnects the partitioned follower once the leader has compacted entries that the follower
    /// lacks.
    pub(super) fn reconnect_follower(
        &mut self,
        number: u32,
        follower: usize,
    ) -> Option<TriggerResult> {
        let leader = self.hosts[self.current_leader()?].raft()?;
        let last = self.hosts[follower].raft()?.last_log_id();
        if leader.log_start().index <= last.index {
            return None;
        }
        self.world.network.remove_link_faults(&mut self.world.clock, number);
        let text = format!("{} needs a snapshot", address(follower));
        Some((text, Some(FaultTrigger::SnapshotOffered(follower))))
    }

    /// Delays the follower's snapshot jobs once the leader has offered it a snapshot.
    pub(super) fn delay_snapshot_job(&mut self, follower: usize) -> Option<TriggerResult> {
        let SnapshotJob::Begin { .. } = self.hosts[follower].current_snapshot_job()? else {
            return None;
        };
        let until = self.world.time() + 5 * self.world.settings.t;
        self.world.injected_faults.snapshot_delay = Some((follower, until));
        let text = format!("{} is offered a snapshot", address(follower));
        Some((text, Some(FaultTrigger::SnapshotArrives(follower))))
    }

    /// Partitions the follower while it is receiving a snapshot, so that the leader has a newer
    /// snapshot when the follower returns.
    pub(super) fn interrupt_snapshot(&mut self, number: u32, follower: usize) -> Option<String> {
        let SnapshotJob::Add { .. } = self.hosts[follower].current_snapshot_job()? else {
            return None;
        };
        self.isolate_host(number, follower);
        let time = 2 * self.world.settings.t;
        self.world.clock.schedule_after(time, ScheduledEvent::EndFault(number));
        self.world.checkers.probe(Probe::SnapshotInterrupted);
        Some(format!("{} is partitioned for {time} ms during the transfer", address(follower)))
    }

    /// Cuts all network links between a host and the other hosts, and breaks their connections.
    fn isolate_host(&mut self, number: u32, host: usize) {
        self.disturb_all_links(number, host, LinkFault::Cut);
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            self.break_connections_between(host, other);
            self.break_connections_between(other, host);
        }
    }
}
