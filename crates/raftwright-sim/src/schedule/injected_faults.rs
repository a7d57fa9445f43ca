//! The faults of a run: those that happened, and those that have to end again.

use std::collections::BTreeMap;

use raftwright_core::{Random, Time};

use crate::network::Participant;

/// Record of a fault that the simulator injected, such as a crash or a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InjectedFault {
    /// Number of the fault, by which it can be left out.
    pub number: u32,
    /// Time in milliseconds.
    pub time: u64,
    /// Kind of fault.
    pub kind: &'static str,
    /// Victim and extent.
    pub text: String,
}

/// All faults that the simulator has injected in a run, and those that still have an effect.
#[derive(Debug, Default)]
pub(crate) struct InjectedFaults {
    /// Number of faults that were due so far.
    pub due: u32,
    /// Faults that happened, in order.
    pub done: Vec<InjectedFault>,
    /// Number of faults of each kind.
    pub kinds: BTreeMap<&'static str, u64>,
    pub(super) flaps: BTreeMap<u32, FlappingLinks>,
    pub(super) triggered_faults: BTreeMap<u32, TriggeredFault>,
    /// Host whose snapshot jobs do not end before this time.
    pub(crate) snapshot_delay: Option<(usize, Time)>,
}

/// Network links that are cut and restored alternately.
#[derive(Debug)]
pub(super) struct FlappingLinks {
    pub(super) random: Random,
    pub(super) pairs: Vec<(Participant, Participant)>,
    pub(super) is_cut: bool,
}

/// An injected fault that waits for its trigger.
#[derive(Debug)]
pub(super) struct TriggeredFault {
    pub(super) trigger: FaultTrigger,
    pub(super) until: Time,
    pub(super) random: Random,
}

/// Situation in the cluster that triggers a waiting fault, such as the removal of a voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultTrigger {
    /// A server is being added, and does not vote yet.
    Promotion,
    /// A voter is being removed, and is not the leader.
    Removal,
    /// After `Removal`: the leaving voter is the leader, and hands over.
    HandOver,
    /// There is a leader with followers.
    Following,
    /// After `Following`: the leader has compacted entries without knowing that the follower has
    /// them. Contains the leader and the follower.
    Lagging(usize, usize),
    /// A follower that was cut off needs a snapshot.
    Behind(usize),
    /// After `Behind`: the follower has been offered a snapshot.
    SnapshotOffered(usize),
    /// After `SnapshotOffered`: the follower has received a piece of the snapshot.
    SnapshotArrives(usize),
    /// There is a leader with followers, and no change of membership.
    Quiet,
    /// After `Quiet`: the leader has begun to hand over. Contains the leader, and the client that
    /// asked for it.
    HandsOver(usize, usize),
    /// After `HandsOver`: the successor campaigns, and the old leader does not know it.
    Campaign(LeadershipTransfer),
    /// After `Campaign`: the successor is the leader.
    Succeeded(LeadershipTransfer),
    /// After `Succeeded`: the client's writes through the successor are complete.
    Overwritten(LeadershipTransfer, usize),
}

/// Servers and client that take part in a leadership transfer which faults disturb.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeadershipTransfer {
    pub(super) old: usize,
    pub(super) target: usize,
    /// Client that sends requests only to the old leader.
    pub(super) client: usize,
}

impl FaultTrigger {
    /// Returns `true` if network links are disturbed while the fault waits for this trigger.
    pub(super) const fn has_link_faults(self) -> bool {
        matches!(
            self,
            Self::Lagging(..)
                | Self::Behind(_)
                | Self::Campaign(_)
                | Self::Succeeded(_)
                | Self::Overwritten(..)
        )
    }

    /// Returns `true` if the trigger lasts only a few milliseconds, so that it must be checked
    /// often.
    pub(super) const fn is_short(self) -> bool {
        matches!(
            self,
            Self::HandOver
                | Self::HandsOver(..)
                | Self::Campaign(_)
                | Self::Succeeded(_)
                | Self::SnapshotOffered(_)
                | Self::SnapshotArrives(_)
        )
    }
}

impl InjectedFaults {
    /// Records that a fault was injected, and counts its kind.
    pub(super) fn record(&mut self, number: u32, time: Time, kind: &'static str, text: String) {
        *self.kinds.entry(kind).or_default() += 1;
        self.done.push(InjectedFault { number, time: time.0, kind, text });
    }
}
