//! Adapts the random settings of a run to the aim of its schedule.

use raftwright_core::Random;
use raftwright_protocol::fill;
use raftwright_server::replica::SnapshotLimits;

use super::PartitionShape::{Alone, Bridge, Deaf, Halves, MajorityRing, OneWay, Ring};
use super::Schedule;
use crate::faults::{FaultKind, RunSettings, SEGMENT_BYTES_MIN, T, Victims};
use crate::network::Delays;
use crate::world::random::pick;

impl RunSettings {
    /// Adapts the random settings of a simulation run to its fault schedule, such as the kinds of
    /// faults and the number of servers.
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
                // There is nearly always a write to be torn.
                (self.think_every, self.sync) = (30, pick(random, [10, 60]));
                self.fault_every = pick(random, [t, 2 * t, 4 * t]);
            }
            Schedule::ChurnWhileTransferring => {
                (self.joiners, self.admins) = (2, 3);
                self.change_every = pick(random, [50, 150, 400]) * t / T;
                self.rare_one_in = 4;
                self.faults =
                    vec![FaultKind::Snap, FaultKind::Kill, FaultKind::Stall, FaultKind::Retire];
            }
            Schedule::PauseTheLeader => {
                self.victims = Victims::Leader;
                self.faults = vec![FaultKind::Pause];
                self.fault_every = pick(random, [2 * t, 4 * t]);
            }
            Schedule::SlowNotDown => {
                self.hang_disks(Victims::Any);
                // The run brings its own faults.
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

    /// Adapts the settings of a simulation run to a wide-area network: windows are larger, and
    /// followers often receive snapshots that overlap with their logs.
    pub(crate) fn adapt_to_wide_network(&mut self, random: &mut Random) {
        // With a window of one message, only one message would be sent in a third of a second.
        let (append, tail, appends) = self.window;
        self.window = (4 * append, tail, 4 * appends);
        let Some(snapshots) = self.snapshots.filter(|_| self.schedule == Schedule::Random) else {
            return;
        };
        if random.below(4) > 0 {
            self.overlap_one_in = 6;
            return;
        }
        // Much data is in flight, and little stays in the log.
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

    /// Returns the time before the first fault of a simulation run, in milliseconds. If the
    /// schedule makes claims about leaders, there is a leader by then.
    pub(crate) const fn first_fault_time(&self) -> u64 {
        match self.victims {
            Victims::Any => self.t / 4,
            Victims::Leader | Victims::Follower => 4 * self.t,
        }
    }

    /// Limits the faults of a simulation run to hanging disks, because the schedule defines what
    /// must happen then.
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
        // A member with an older program stops when it meets an upgrade. The others may be too few.
        self.mixed_versions = false;
    }
}
