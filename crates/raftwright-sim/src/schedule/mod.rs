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

named_enum! {
    /// Fault schedule of a simulation run: the strategy that selects faults, victims and times.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Schedule {
        /// Any fault, at any time, on any server.
        #[default]
        Random = "random",
        /// One server after another is cut off from all others.
        IsolateOne = "isolate-one",
        /// The servers are split into two halves that share one member.
        Bridge = "bridge",
        /// Each server reaches only its neighbours, or a majority that differs from all others.
        Ring = "ring",
        /// Connections are cut and restored in quick succession.
        Flap = "flap",
        /// The leader is killed, stopped, or cut off.
        ChaseTheLeader = "chase-the-leader",
        /// All power is cut at once, again and again, during writes.
        CrashAll = "crash-all",
        /// Members are added and removed while leadership is transferred.
        ChurnWhileTransferring = "churn-while-transferring",
        /// The leader is paused for a while, and continues as if it were still the leader.
        PauseTheLeader = "pause-the-leader",
        /// The leader's disk hangs: another server must become leader in time.
        SlowLeaderDisk = "slow-leader-disk",
        /// The disks of a few followers hang until nothing more can be sent to them: a healthy
        /// leader must stay.
        FullWindow = "full-window",
        /// All disks, links or name lookups are slow, or a member cannot be dialled: the cluster must form, keep its
        /// leader, and take a member back.
        SlowNotDown = "slow-not-down",
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
