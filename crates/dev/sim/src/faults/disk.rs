//! Injects disk faults into the simulated servers: read errors, slow, hung or full disks, and
//! corruption. The effects of power cuts are implemented by the simulated disk itself.
//!
//! Corruption is limited to the hosts in the run's *corruption plan*. In most runs, the plan
//! contains only hosts that the cluster can do without.

use raftwright_core::{Index, Random};
use raftwright_log::Space;
use raftwright_protocol::Request;
use raftwright_replica::replica::Origin;
use raftwright_replica::server::LOCAL;

use crate::cluster::Cluster;
use crate::disk::{
    CorruptedPart, CorruptionKind, CorruptionRecord, STATE_FILE, SimulatedDisk, read_u64_at,
};
use crate::faults::FaultKind;
use crate::host::{Incoming, address};
use crate::plan::Storage;
use crate::probes::Probe;
use crate::world::World;
use crate::world::clock::ScheduledEvent;
use crate::world::random::pick;

impl Cluster {
    /// Injects a disk fault. Corruption affects a random host from the corruption plan, and other
    /// single-disk faults affect `host`. Returns a description for the trace, or `None` if the
    /// fault could not be injected.
    pub(crate) fn cause_disk_fault(
        &mut self,
        fault: FaultKind,
        host: usize,
        random: &mut Random,
    ) -> Option<String> {
        let (now, name) = (self.world.time(), address(host));
        let t = self.world.settings.t;
        let sim_disk = &self.hosts[host].sim_disk;
        match fault {
            FaultKind::ReadError => {
                let reads = random.below(20);
                sim_disk.fail_read_after(reads);
                self.world.checkers.read_may_fail(host);
                Some(format!("{name} after {reads} reads"))
            }
            FaultKind::AllReadErrors => {
                for host in &self.hosts {
                    host.sim_disk.fail_read_after(0);
                    self.world.checkers.read_may_fail(host.index);
                }
                Some("at the next read".into())
            }
            FaultKind::SlowDisk => {
                let time = random.below(4 * t);
                sim_disk.slow_down(now + time);
                Some(format!("{name} for {time} ms"))
            }
            FaultKind::DiskFull => {
                // Leave either no space at all, or too little for a log segment or the reserved
                // space.
                let left = pick(random, [0, 2048, 40 * 1024, 300 * 1024]);
                let time = random.below(3 * t);
                sim_disk.fill_with_other_data(left);
                self.world.checkers.probe(Probe::DiskFilled);
                self.world.clock.schedule_after(time, ScheduledEvent::RoomAgain { host });
                Some(format!("{name} with {left} bytes free, for {time} ms"))
            }
            FaultKind::AllDisksFull => {
                let time = t + random.below(4 * t);
                for host in 0..self.hosts.len() {
                    self.hosts[host].sim_disk.fill_with_other_data(0);
                    // Report the full disk at once, because a real server checks its free space
                    // whenever a monitor requests its status.
                    self.deliver_input(host, Incoming::DiskSeen(Space::Bytes(0)));
                    self.world.clock.schedule_after(time, ScheduledEvent::RoomAgain { host });
                }
                Some(format!("for {time} ms"))
            }
            FaultKind::MostDisksHang => {
                let time = t + random.below(4 * t);
                for other in (0..self.hosts.len()).filter(|other| *other != host) {
                    self.world.hang_disk(other, time);
                }
                Some(format!("all except {name}, for {time} ms"))
            }
            FaultKind::Rot => self.corrupt_random_disk(CorruptionKind::Rot, random),
            FaultKind::Stale => self.corrupt_random_disk(CorruptionKind::Stale, random),
            FaultKind::Misdirected => self.corrupt_random_disk(CorruptionKind::Misdirected, random),
            FaultKind::SharedRot => self.corrupt_shared_snapshot_file(random),
            FaultKind::StateRot => {
                let host = self.pick_disk_to_corrupt(random)?;
                let record = self.hosts[host].sim_disk.flip_bit_in_snapshots(STATE_FILE, random)?;
                Some(self.world.checkers.disk_corrupted(host, record))
            }
            FaultKind::SnapshotUnread => {
                sim_disk.fail_next_snapshot_read();
                Some(name)
            }
            FaultKind::CommitForgotten | FaultKind::EndLost => {
                self.destroy_end_of_log(fault, host, random)
            }
            FaultKind::SegmentGone => self.corrupt_whole_segment(CorruptionKind::Gone, random),
            FaultKind::SegmentReplaced => {
                self.corrupt_whole_segment(CorruptionKind::Replaced, random)
            }
            _ => None,
        }
    }

    /// Corrupts data on the disk of a random host from the corruption plan.
    fn corrupt_random_disk(&mut self, kind: CorruptionKind, random: &mut Random) -> Option<String> {
        let host = self.pick_disk_to_corrupt(random)?;
        let (hosts, checkers) = (self.world.corruption_plan.hosts(), &self.world.checkers);
        let stable = !self.is_changing();
        let without = match self.world.settings.storage {
            Storage::Tolerated => hosts.clone(),
            Storage::Exceeded => [host].into(),
        };
        let elsewhere =
            |first, last| stable && checkers.are_on_quorum_without(first, last, &without);
        // Do not corrupt the newest group commit twice. A second fault could destroy a vote stored
        // in it, or corrupt the preceding commit, which becomes the newest once the server has
        // discarded the corrupt one.
        let gap = (!checkers.may_forget_newest_commit(host)).then_some(&elsewhere as _);
        let record = self.hosts[host].sim_disk.corrupt_random_place(kind, gap, random);
        if kind == CorruptionKind::Misdirected {
            return Some(format!("{}, at the next eligible write", address(host)));
        }
        let record = record?;
        let newest = record.part == CorruptedPart::NewestCommit;
        let text = self.world.checkers.disk_corrupted(host, record);
        self.check_whole_log(host);
        if newest && random.below(2) == 0 {
            // Cut the power now, because corruption of the newest commit can go undetected only
            // until the next write.
            self.stop_server(host, true);
        }
        Some(text)
    }

    /// Destroys the end of a member's log and cuts its power. The member restarts soon afterwards.
    ///
    /// If all other servers are running, the member returns to the same leader. If some are down,
    /// the whole cluster loses power, and the member restarts first, together with the servers that
    /// were down and therefore lack the lost entries. To set up the second case, the fault often
    /// just kills the server `other` when no server is down.
    fn destroy_end_of_log(
        &mut self,
        fault: FaultKind,
        other: usize,
        random: &mut Random,
    ) -> Option<String> {
        let host = self.pick_disk_to_corrupt(random)?;
        let mut first: Vec<usize> =
            self.hosts.iter().filter(|it| it.process.is_none()).map(|it| it.index).collect();
        if first.is_empty() && other != host && random.below(3) > 0 {
            self.stop_server(other, false);
            return Some(format!("{} is killed first, so that it falls behind", address(other)));
        }

        if self.world.checkers.may_forget_newest_commit(host) {
            return None;
        }
        let record = match fault {
            FaultKind::EndLost => self.erase_recorded_writes(host, random)?,
            _ => self.hosts[host].sim_disk.flip_bit_in_newest_commit(random)?,
        };
        let text = self.world.checkers.disk_corrupted(host, record);
        self.stop_server(host, true);
        if !first.is_empty() {
            self.blackout();
        }
        first.push(host);
        for host in first {
            self.hosts[host].sim_disk.clear_crash_point();
            self.start_soon(host, random);
        }
        Some(text)
    }

    /// Cuts a host's power, and erases the end of its log. Nothing can reveal the loss of writes that are
    /// newer than the file `END`, so the erased part always includes an entry that the file records.
    fn erase_recorded_writes(
        &mut self,
        host: usize,
        random: &mut Random,
    ) -> Option<CorruptionRecord> {
        if self.world.checkers.may_hide_corruption(host) {
            return None;
        }
        self.hosts[host].sim_disk.stop_misdirecting_writes();
        if random.below(2) == 0
            && let Some(process) = &mut self.hosts[host].process
        {
            process.record_log_end(&mut self.world);
        }
        self.stop_server(host, true);
        let recorded = self.world.checkers.recorded_log_end(host)?;
        self.hosts[host].sim_disk.erase_end_of_log(recorded, random)
    }

    /// Simulates an operator who runs `raft member accept-loss` when the cluster has no leader.
    ///
    /// The operator does this only on members that mistook a torn write for corruption. After real
    /// corruption, the cluster must recover without an operator.
    pub(crate) fn accept_harmless_losses(&mut self) {
        for host in 0..self.hosts.len() {
            let waits = self.hosts[host]
                .raft()
                .is_some_and(|it| it.last_lost_id().is_some() && it.leader().is_none());
            if waits && !self.world.checkers.is_corrupt(host) && self.current_leader().is_none() {
                let origin = Origin { connection: LOCAL, request: u64::MAX, ..Origin::default() };
                self.deliver_input(
                    host,
                    Incoming::Request(Box::new((origin, Request::AcceptLoss))),
                );
                self.world.checkers.probe(Probe::LossAccepted);
                if let Some(member) = self.hosts[host].member() {
                    self.world.checkers.loss_accepted(member.replica());
                }
            }
        }
    }

    /// Picks a random host from the corruption plan. Returns `None` if its disk must not be
    /// corrupted at this point.
    fn pick_disk_to_corrupt(&self, random: &mut Random) -> Option<usize> {
        let hosts = self.world.corruption_plan.hosts();
        let at = random.below(hosts.len() as u64) as usize;
        let host = hosts.iter().nth(at).copied()?;
        // The bootstrap needs the disks of all initial members. Until an entry is committed, a
        // single server may hold the only record of the bootstrap.
        let checkers = &self.world.checkers;
        let bootstrapped = checkers.was_member(host) && checkers.committed_count() > 0;
        let is_lost = checkers.is_down(host) || checkers.has_corrupt_segment(host);
        (bootstrapped && !is_lost).then_some(host)
    }

    /// Corrupts a state machine file that several of a host's snapshots share, and cuts the host's
    /// power.
    fn corrupt_shared_snapshot_file(&mut self, random: &mut Random) -> Option<String> {
        let host = self.pick_disk_to_corrupt(random)?;
        let record = self.hosts[host].sim_disk.flip_bit_in_snapshots(STATE_FILE, random)?;
        let text = self.world.checkers.disk_corrupted(host, record);
        self.stop_server(host, true);
        Some(text)
    }

    /// Cuts a host's power, then deletes one of its log segments or replaces it with another
    /// segment file.
    fn corrupt_whole_segment(
        &mut self,
        kind: CorruptionKind,
        random: &mut Random,
    ) -> Option<String> {
        let host = self.pick_disk_to_corrupt(random)?;
        if self.world.checkers.may_hide_corruption(host) {
            return None;
        }
        let other = random.below(self.hosts.len() as u64) as usize;
        self.hosts[host].sim_disk.stop_misdirecting_writes();
        self.stop_server(host, true);
        let sim_disk = &self.hosts[host].sim_disk;
        let record = match kind {
            CorruptionKind::Replaced => {
                sim_disk.replace_random_segment(&self.hosts[other].sim_disk, random)
            }
            _ => sim_disk.remove_random_segment(random),
        }?;
        Some(self.world.checkers.disk_corrupted(host, record))
    }

    /// Reads a server's whole log. Each entry must either be read correctly or fail to be read.
    fn check_whole_log(&mut self, host: usize) {
        let Some(raft) = self.hosts[host].raft() else { return };
        let (first, last) = (raft.log_start().index.next(), raft.last_log_id().index);
        let Some(reader) = self.hosts[host].log_reader() else { return };
        let mut next = first;
        while next <= last {
            next = match reader.read(next, last, 1) {
                Ok(range) => {
                    self.world.checkers.check_read_entries(host, &range);
                    Index(next.0 + range.entries.len() as u64)
                }
                Err(_) => next.next(),
            };
        }
    }
}

/// Reports a misdirected write on this disk to the checkers, if one has happened since the last
/// call. Returns `true` if so.
pub(crate) fn record_misdirected_write(
    world: &mut World,
    host: usize,
    sim_disk: &SimulatedDisk,
) -> bool {
    let Some(record) = sim_disk.take_misdirected_write() else { return false };
    let text = world.checkers.disk_corrupted(host, record);
    world.trace(format_args!("{text}"));
    true
}

/// Counts the probes that can be detected from the header of the newest log segment, such as a
/// recycled segment. The byte offsets come from the description of the segment format.
pub(crate) fn probe_newest_segment(world: &mut World, sim_disk: &SimulatedDisk) {
    let Some(header) = sim_disk.newest_segment_header() else { return };
    let [order, base, synced, previous] = [64, 96, 112, 120].map(|at| read_u64_at(&header, at));
    world.checkers.probe_if(synced >= base, Probe::TailRewritten);
    world.checkers.probe_if(previous + 1 < order, Probe::SegmentSuperseded);
    world.checkers.probe_if(header[92] == 1, Probe::SegmentRecycled);
}
