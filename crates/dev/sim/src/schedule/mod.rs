//! Fault schedules, which decide which faults a simulation run injects, and when.
//!
//! A schedule draws its faults one after another. Each fault has its own number and its own random
//! stream, so that it can be skipped without changing the others. This is what allows a failed run
//! to be shrunk.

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
        /// One server at a time is partitioned from all others.
        IsolateOne = "isolate-one",
        /// The servers are split into two halves, and only one server can reach both.
        Bridge = "bridge",
        /// Each server can reach only its neighbors in a ring, or each server can reach a different
        /// majority.
        Ring = "ring",
        /// Connections are cut and restored in quick succession.
        Flap = "flap",
        /// The leader is repeatedly killed, stopped, paused or partitioned.
        ChaseTheLeader = "chase-the-leader",
        /// All servers repeatedly lose power at the same time, during writes.
        CrashAll = "crash-all",
        /// Members are added and removed while leadership is transferred.
        ChurnWhileTransferring = "churn-while-transferring",
        /// The leader is paused for a while, and then resumes as if it were still the leader.
        PauseTheLeader = "pause-the-leader",
        /// The leader's disk hangs. Another server must become the leader in time.
        SlowLeaderDisk = "slow-leader-disk",
        /// The disks of a minority of the followers hang until their replication windows are full.
        /// The leader must keep its leadership.
        FullWindow = "full-window",
        /// All disks, links or DNS lookups are slow, or connection attempts to or from one member
        /// fail. The cluster must bootstrap, keep its leader, and let a restarted member catch up.
        SlowNotDown = "slow-not-down",
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
