//! Adjusts a run's random settings to the situation that its fault schedule is meant to test.

use raftwright_core::Random;
use raftwright_protocol::fill;
use raftwright_replica::replica::SnapshotLimits;

use super::PartitionShape::{Alone, Bridge, Deaf, Halves, MajorityRing, OneWay, Ring};
use super::Schedule;
use crate::faults::{FaultKind, RunSettings, SEGMENT_BYTES_MIN, T, Victims};
use crate::network::Delays;
use crate::world::random::pick;

impl RunSettings {
    /// Adjusts the settings that the run's fault schedule depends on, such as the kinds of faults
    /// and the number of servers.
    pub(crate) fn adapt_to_schedule(&mut self, random: &mut Random) {
        let t = self.t;
        let several = pick(random, [3, 3, 4, 5, 5, 7]);
        if self.schedule != Schedule::Random {
            self.initial_members = several;
            self.fault_every = pick(random, [t / 2, t, 3 * t]);
        }
        match self.schedule {
            Schedule::Random => (self.rare_one_in, self.admins) = (80, pick(random, [1, 1, 2])),
            Schedule::IsolateOne => {
                self.faults = vec![
                    FaultKind::Partition(Alone),
                    FaultKind::Partition(Deaf),
                    FaultKind::HalfOpen(Alone),
                ];
            }
            Schedule::Bridge => self.faults = vec![FaultKind::Partition(Bridge)],
            Schedule::Ring => self.faults = [Ring, MajorityRing].map(FaultKind::Partition).to_vec(),
            Schedule::Flap => {
                self.faults = [Halves, Alone, OneWay, Bridge].map(FaultKind::Flap).to_vec();
            }
            Schedule::ChaseTheLeader => {
                self.victims = Victims::Leader;
                self.faults = vec![
                    FaultKind::Kill,
                    FaultKind::Retire,
                    FaultKind::PowerCut,
                    FaultKind::TornWrite,
                    FaultKind::Pause,
                    FaultKind::Partition(Alone),
                    FaultKind::Partition(Deaf),
                ];
            }
            Schedule::CrashAll => {
                self.initial_members = pick(random, [1, 2, 3, 3, 5]);
                self.faults = vec![FaultKind::Blackout];
                self.fault_phase += 6 * t;
                // Write often and fsync slowly, so that a power cut nearly always tears a write.
                (self.think_every, self.sync) = (30, pick(random, [10, 60]));
                self.fault_every = pick(random, [t, 2 * t, 4 * t]);
            }
            Schedule::ChurnWhileTransferring => {
                (self.joiners, self.admins) = (2, 3);
                self.change_every = pick(random, [50, 150, 400]) * t / T;
                self.rare_one_in = 4;
                self.faults = vec![
                    FaultKind::BrokenConnection,
                    FaultKind::Kill,
                    FaultKind::Stall,
                    FaultKind::Retire,
                ];
            }
            Schedule::PauseTheLeader => {
                self.victims = Victims::Leader;
                self.faults = vec![FaultKind::Pause];
                self.fault_every = pick(random, [2 * t, 4 * t]);
            }
            Schedule::SlowNotDown => {
                self.hang_disks(Victims::Any);
                // This schedule injects its faults in `run_slowly` instead.
                self.faults.clear();
                self.initial_members = pick(random, [1, 2, 3, 3, 3, 5]);
                self.tight = false;
                self.think_every = t;
                self.sync_min = pick(random, [0, 0, t / 2, t, 2 * t]);
                self.lookup_time = pick(random, [0, 0, 5000]);
            }
            Schedule::SlowLeaderDisk => self.hang_disks(Victims::Leader),
            Schedule::FullWindow => {
                self.hang_disks(Victims::Follower);
                self.tight = true;
            }
        }
    }

    /// Adjusts the settings to a wide-area network. Replication windows are larger, and followers
    /// often receive snapshots that overlap their logs.
    pub(crate) fn adapt_to_wide_network(&mut self, random: &mut Random) {
        // With a window of one message, the leader could send only about three messages per second.
        let (append, tail, appends) = self.window;
        self.window = (4 * append, tail, 4 * appends);
        if self.schedule != Schedule::Random {
            return;
        }
        let Some(snapshots) = self.snapshots else { return };
        if random.below(4) > 0 {
            self.overlap_one_in = 6;
            return;
        }
        // Focus the run on overlapping snapshots: keep many entries in flight, and retain few in
        // the log.
        self.overlap_one_in = 1;
        self.initial_members = self.initial_members.max(3);
        (self.tight, self.byzantine, self.sync_hangs_one_in) = (false, None, 0);
        (self.clients, self.think_every, self.sync) = (4, 100, 3);
        self.segment_bytes_max = SEGMENT_BYTES_MIN;
        self.snapshots = Some(fill!(SnapshotLimits {
            bytes: u64::MAX,
            entries: pick(random, [20, 60]),
            keep_bytes: 0,
            ..snapshots
        }));
        (self.fault_phase, self.fault_every) = (self.fault_phase + 4 * self.t, 2 * self.t);
    }

    /// Returns the time of the run's first fault, in milliseconds. Schedules that target the leader
    /// or its followers start later, so that a leader has been elected by then.
    pub(crate) const fn first_fault_time(&self) -> u64 {
        match self.victims {
            Victims::Any => self.t / 4,
            Victims::Leader | Victims::Follower => 4 * self.t,
        }
    }

    /// Makes hung disks the run's only fault, and disables other disturbances. The schedules that
    /// use this check exactly how the cluster reacts.
    fn hang_disks(&mut self, victims: Victims) {
        self.initial_members = self.initial_members.max(3);
        (self.joiners, self.starts_within, self.initial_member_dies) = (0, self.t / 10, false);
        self.victims = victims;
        self.faults = vec![FaultKind::DiskHang];
        self.fault_every = 4 * self.t;
        self.change_every = 0;
        self.delays = Delays { slow_one_in: 0, ..self.delays };
        self.sync_hangs_one_in = 0;
        self.input_delay_max = self.input_delay_max.min(5);
        self.skew = 0;
        self.byzantine = None;
        // A member with an older version stops when it applies the upgrade, which could leave too
        // few members for a quorum.
        self.mixed_versions = false;
    }
}
