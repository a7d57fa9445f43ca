//! Rare faults, and settings that focus a run on a rare situation.
//!
//! A rare fault replaces one of the schedule's regular faults. Rare faults are drawn from their own
//! random streams, so they have no effect on a run in which none of them is drawn.

use crate::faults::{FaultKind, RunSettings, SEGMENT_BYTES_MIN};
use crate::network::Delays;
use crate::schedule::{PartitionShape, Schedule};
use crate::world::random::{pick, random_stream};

/// The rare faults to choose from. `LeaverLeads` is listed twice, because it seldom has an effect.
const RARE_FAULTS: [FaultKind; 4] = [
    FaultKind::NewcomerDies,
    FaultKind::NewcomerAhead,
    FaultKind::LeaverLeads,
    FaultKind::LeaverLeads,
];

/// In runs with rare faults, one fault in this many is a connection from a server outside the
/// cluster.
const UNKNOWN_PEERS_ONE_IN: u64 = 12;

/// Faults that prevent all clients from renewing their leases, although there is a leader.
const OUTAGES: [FaultKind; 3] =
    [FaultKind::AllDisksFull, FaultKind::MostDisksHang, FaultKind::Pause];

/// Average time between two [`OUTAGES`], in election timeouts. Only runs with leases and
/// [`Schedule::Random`] have outages.
const OUTAGE_EVERY: u64 = 4;

/// Faults that are harmful only in combination with a second event, and that seldom coincide with
/// that event by chance.
const PAIRS: [FaultKind; 5] = [
    FaultKind::SnapshotUnread,
    FaultKind::EndLost,
    FaultKind::CommitForgotten,
    FaultKind::OldLeaderRead,
    FaultKind::NewerSnapshot,
];

/// With [`Schedule::Random`], one run in this many picks a single fault kind from [`PAIRS`] and
/// injects it repeatedly, instead of the usual mix of faults.
const PAIRS_ONE_IN: u64 = 5;

/// Average time between two [`FaultKind::WrongState`] faults in the runs that have them, in
/// election timeouts.
const WRONG_STATE_EVERY: u64 = 4;

/// The faults of a run that focuses on the files of the key-value store.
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

/// Among the runs with [`Schedule::Random`] whose stores use files, one in this many injects only
/// the [`FILE_FAULTS`].
const FILE_FAULTS_ONE_IN: u64 = 4;

impl RunSettings {
    /// Decides whether the run injects [`FaultKind::WrongState`]. This is much more likely if the
    /// leader compares the members' state hashes periodically, so that a mismatch is detected while
    /// other faults are still active.
    pub(crate) fn draw_wrong_states(&mut self, seed: u64) {
        // These schedules check exactly what happens to the leader, and a wrong state would
        // interfere with that.
        let is_exact = matches!(
            self.schedule,
            Schedule::SlowLeaderDisk | Schedule::FullWindow | Schedule::SlowNotDown
        );
        let one_in = if self.verify_interval.is_some() { 3 } else { 24 };
        self.has_wrong_states =
            !is_exact && random_stream(seed, "wrong states", 0).below(one_in) == 0;
    }

    /// Limits some runs to one of the [`PAIRS`], and disables other faults that could interfere
    /// with it.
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
        // Keep the clients busy, so that a fault usually strikes soon after a write.
        (self.clients, self.think_every) = (4, t / 5);
        (self.change_every, self.byzantine) = (0, None);
        (self.sync, self.sync_hangs_one_in) = (self.sync.min(10), 0);
        self.machine_delay_max = self.machine_delay_max.min(20);
        self.delays = Delays { slow_one_in: 0, usual: self.delays.usual.min(15), ..self.delays };
        if let Some(snapshots) = &mut self.snapshots {
            snapshots.entries = snapshots.entries.min(20);
            if self.faults == [FaultKind::NewerSnapshot] {
                // Retain little log, so that a partitioned follower soon needs a snapshot.
                (snapshots.keep_bytes, self.segment_bytes_max) = (0, SEGMENT_BYTES_MIN);
            }
        }
    }

    /// Limits some runs whose stores use files to the [`FILE_FAULTS`]. With fewer other faults, the
    /// cluster makes enough progress to write files, which can then be corrupted and read.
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

    /// Draws the maximum duration of a state machine job. In most runs, jobs take no time.
    pub(crate) fn draw_machine_delay(&mut self, seed: u64) {
        let random = &mut random_stream(seed, "state machine", 0);
        if self.schedule == Schedule::Random {
            self.machine_delay_max = pick(random, [0, 0, 0, 20, self.t / 2, 3 * self.t]);
        }
    }

    /// Returns `true` if the run uses leases and injects [`OUTAGES`].
    fn has_outages(&self) -> bool {
        self.has_leases && self.schedule == Schedule::Random && self.rare_one_in > 0
    }

    /// Gives half of the runs with outages a slow state machine, so that lease renewals have to
    /// wait. These runs also get fewer other faults, so that leases are granted in the first place.
    pub(crate) fn slow_down_machine_for_leases(&mut self, seed: u64) {
        let random = &mut random_stream(seed, "slow leases", 0);
        if self.has_outages() && random.below(2) == 0 {
            self.machine_delay_max = pick(random, [self.t / 2, 2 * self.t]);
            self.fault_every = self.fault_every.max(2 * self.t);
            self.fault_phase += 6 * self.t;
        }
    }

    /// Returns the rare fault that replaces the fault with this number, if any. Each decision uses
    /// its own random stream, so it does not affect any other fault.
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
        if self.rare_one_in > 0 && random.below(self.rare_one_in) == 0 {
            return Some(pick(random, RARE_FAULTS));
        }
        None
    }
}
