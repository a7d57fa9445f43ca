//! Rare faults, each in place of another one. They are drawn separately from all others: a run
//! without any of them is the same as if they did not exist.

use crate::faults::{FaultKind, RunSettings, SEGMENT_BYTES_MIN};
use crate::network::Delays;
use crate::schedule::{PartitionShape, Schedule};
use crate::world::random::{pick, random_stream};

/// Rare faults to choose from. `LeaverLeads` is there twice, because it seldom has an effect.
const RARITIES: [FaultKind; 3] =
    [FaultKind::NewcomerDies, FaultKind::LeaverLeads, FaultKind::LeaverLeads];

/// In runs with rare faults, one fault in this many is a foreign server.
const UNKNOWN_PEERS_ONE_IN: u64 = 12;

/// Faults that keep all holders from renewing their leases, while there is a leader.
const OUTAGES: [FaultKind; 3] =
    [FaultKind::AllDisksFull, FaultKind::MostDisksHang, FaultKind::Pause];

/// In runs of the schedule `Random` with leases, there is an outage once in this many election timeouts.
const OUTAGE_EVERY: u64 = 4;

/// Events that seldom coincide with another one by chance, and are harmful only together with it.
const PAIRS: [FaultKind; 4] = [
    FaultKind::SnapshotUnread,
    FaultKind::CommitForgotten,
    FaultKind::OldLeaderRead,
    FaultKind::NewerSnapshot,
];

/// One run in this many of the schedule `Random` is about such a pair of events.
const PAIRS_ONE_IN: u64 = 6;

/// In runs with wrong states, a state becomes wrong once in this many election timeouts.
const WRONG_STATE_EVERY: u64 = 4;

/// Faults of a run that is about the files of the store.
const FILE_FAULTS: [FaultKind; 10] = [
    FaultKind::StateRot,
    FaultKind::StateRot,
    FaultKind::StateRot,
    FaultKind::ReadError,
    FaultKind::ReadError,
    FaultKind::AllReadErrors,
    FaultKind::Rot,
    FaultKind::DiskFull,
    FaultKind::PowerCut,
    FaultKind::Partition(PartitionShape::Alone),
];

/// One run in this many with files and the schedule `Random` has only those faults.
const FILE_FAULTS_ONE_IN: u64 = 4;

impl RunSettings {
    /// Draws if states become wrong. That is mostly in runs whose leaders compare them while other faults go on.
    pub(crate) fn draw_wrong_states(&mut self, seed: u64) {
        // These schedules define what must happen to leaders.
        let is_exact = matches!(
            self.schedule,
            Schedule::SlowLeaderDisk | Schedule::FullWindow | Schedule::SlowNotDown
        );
        let one_in = if self.verify_interval.is_some() { 3 } else { 24 };
        self.has_wrong_states =
            !is_exact && random_stream(seed, "wrong states", 0).below(one_in) == 0;
    }

    /// Limits some simulation runs to a single rare combination of events, without other faults
    /// that could interfere.
    pub(crate) fn limit_to_rare_combination(&mut self, seed: u64) {
        let random = &mut random_stream(seed, "pairs", 0);
        if self.schedule != Schedule::Random || random.below(PAIRS_ONE_IN) > 0 {
            return;
        }
        let t = self.t;
        self.faults = vec![pick(random, PAIRS)];
        (self.fault_every, self.fault_phase) = (2 * t, self.fault_phase + 8 * t);
        (self.rare_one_in, self.overlap_one_in, self.shared_rot_one_in) = (0, 0, 0);
        self.initial_members = self.initial_members.max(3);
        // Writes are so frequent that the last one is usually recent.
        (self.clients, self.think_every) = (4, t / 5);
        (self.change_every, self.byzantine) = (0, None);
        (self.sync, self.sync_hangs_one_in) = (self.sync.min(10), 0);
        self.machine_delay_max = self.machine_delay_max.min(20);
        self.delays = Delays { slow_one_in: 0, usual: self.delays.usual.min(15), ..self.delays };
        if let Some(snapshots) = &mut self.snapshots {
            snapshots.entries = snapshots.entries.min(20);
            if self.faults == [FaultKind::NewerSnapshot] {
                // A follower that was cut off soon needs a snapshot.
                (snapshots.keep_bytes, self.segment_bytes_max) = (0, SEGMENT_BYTES_MIN);
            }
        }
    }

    /// Limits some runs with files to faults that concern those. The cluster then makes enough progress to have files
    /// that can be damaged, and that are read.
    pub(crate) fn limit_to_file_faults(&mut self, seed: u64) {
        let random = &mut random_stream(seed, "file faults", 0);
        let is_free = self.schedule == Schedule::Random && self.rare_one_in > 0;
        if !self.has_files || !is_free || random.below(FILE_FAULTS_ONE_IN) > 0 {
            return;
        }
        let t = self.t;
        self.faults = FILE_FAULTS.to_vec();
        (self.fault_every, self.fault_phase) = (pick(random, [t / 4, t]), self.fault_phase + 5 * t);
        (self.overlap_one_in, self.shared_rot_one_in, self.byzantine) = (0, 0, None);
        (self.clients, self.think_every) = (4, t / 5);
    }

    /// Draws the time that the state machine takes for its work. In most runs it takes none.
    pub(crate) fn draw_machine_delay(&mut self, seed: u64) {
        let random = &mut random_stream(seed, "state machine", 0);
        if self.schedule == Schedule::Random {
            self.machine_delay_max = pick(random, [0, 0, 0, 20, self.t / 2, 3 * self.t]);
        }
    }

    /// Returns `true` if the run has leases, and faults that keep their holders from renewing them.
    fn has_outages(&self) -> bool {
        self.has_leases && self.schedule == Schedule::Random && self.rare_one_in > 0
    }

    /// Gives half of the runs with outages a slow state machine and few other faults, so that leases are
    /// granted at all and their renewals wait.
    pub(crate) fn slow_down_machine_for_leases(&mut self, seed: u64) {
        let random = &mut random_stream(seed, "slow leases", 0);
        if self.has_outages() && random.below(2) == 0 {
            self.machine_delay_max = pick(random, [self.t / 2, 2 * self.t]);
            self.fault_every = self.fault_every.max(2 * self.t);
            self.fault_phase += 6 * self.t;
        }
    }

    /// Returns the rare fault that replaces the fault with this number, if any. It has its own
    /// random numbers, so that all other faults stay the same.
    pub(crate) fn draw_rare_fault(&self, seed: u64, number: u32) -> Option<FaultKind> {
        let random = &mut random_stream(seed, "wrong state", u64::from(number));
        if self.has_wrong_states && random.below(WRONG_STATE_EVERY * self.t) < self.fault_every {
            return Some(FaultKind::WrongState);
        }
        let random = &mut random_stream(seed, "overlap", u64::from(number));
        if self.overlap_one_in > 0 && random.below(self.overlap_one_in) == 0 {
            return Some(FaultKind::Overlap);
        }
        let random = &mut random_stream(seed, "shared rot", u64::from(number));
        if self.shared_rot_one_in > 0 && random.below(self.shared_rot_one_in) == 0 {
            return Some(FaultKind::SharedRot);
        }
        let random = &mut random_stream(seed, "outages", u64::from(number));
        if self.has_outages() && random.below(OUTAGE_EVERY * self.t) < self.fault_every {
            return Some(pick(random, OUTAGES));
        }
        let random = &mut random_stream(seed, "unknown peers", u64::from(number));
        if self.rare_one_in > 0 && random.below(UNKNOWN_PEERS_ONE_IN) == 0 {
            return Some(FaultKind::UnknownPeer);
        }
        let random = &mut random_stream(seed, "rarity", u64::from(number));
        let comes = self.rare_one_in > 0 && random.below(self.rare_one_in) == 0;
        comes.then(|| pick(random, RARITIES))
    }
}
