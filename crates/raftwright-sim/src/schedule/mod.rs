//! Schedules: they select the faults of a run and their times. A schedule draws its faults one
//! after another. Each has its own number and its own random numbers, so that it can be left out
//! without changing the others.

mod fault_injection;
mod injected_faults;
mod leadership;
mod newer_snapshot;
mod old_leader;
mod rare_faults;
mod schedule_settings;
mod shapes;
mod triggered_faults;

use std::fmt;

pub use injected_faults::InjectedFault;
pub(crate) use injected_faults::InjectedFaults;
pub(crate) use leadership::LeadershipWatch;
pub(crate) use shapes::PartitionShape;

/// Fault schedule of a simulation run: the strategy that selects faults, victims and times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Schedule {
    /// Any fault, at any time, on any server.
    Random,
    /// One server after another is cut off from all others.
    IsolateOne,
    /// The servers are split into two halves that share one member.
    Bridge,
    /// Each server reaches only its neighbours, or a majority that differs from all others.
    Ring,
    /// Connections are cut and restored in quick succession.
    Flap,
    /// The leader is killed, stopped, or cut off.
    ChaseTheLeader,
    /// All power is cut at once, again and again, during writes.
    CrashAll,
    /// Members are added and removed while leadership is transferred.
    ChurnWhileTransferring,
    /// The leader is paused for a while, and continues as if it were still the leader.
    PauseTheLeader,
    /// The leader's disk hangs: another server must become leader in time.
    SlowLeaderDisk,
    /// The disks of a few followers hang until nothing more can be sent to them: a healthy leader
    /// must stay.
    FullWindow,
}

impl Schedule {
    /// All schedules.
    pub const ALL: [Self; 11] = [
        Self::Random,
        Self::IsolateOne,
        Self::Bridge,
        Self::Ring,
        Self::Flap,
        Self::ChaseTheLeader,
        Self::CrashAll,
        Self::ChurnWhileTransferring,
        Self::PauseTheLeader,
        Self::SlowLeaderDisk,
        Self::FullWindow,
    ];

    /// Returns the name of the fault schedule, as on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Random => "random",
            Self::IsolateOne => "isolate-one",
            Self::Bridge => "bridge",
            Self::Ring => "ring",
            Self::Flap => "flap",
            Self::ChaseTheLeader => "chase-the-leader",
            Self::CrashAll => "crash-all",
            Self::ChurnWhileTransferring => "churn-while-transferring",
            Self::PauseTheLeader => "pause-the-leader",
            Self::SlowLeaderDisk => "slow-leader-disk",
            Self::FullWindow => "full-window",
        }
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
