//! Keeps track of a run's faults: those that were injected, and those that are still active or
//! waiting for a trigger.

use std::collections::BTreeMap;

use raftwright_core::{Random, Time};

use crate::network::Participant;

/// Record of a fault that the simulator injected, such as a crash or a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InjectedFault {
    /// Number of the fault. Add it to [`Plan::without`](crate::Plan::without) to skip the fault.
    pub number: u32,
    /// When the fault was injected, in virtual milliseconds.
    pub time: u64,
    /// Kind of fault.
    pub kind: &'static str,
    /// Description of the fault's victim and parameters.
    pub text: String,
}

/// All faults that the simulator has injected in a run, and the state of those that are still
/// active.
#[derive(Debug, Default)]
pub(crate) struct InjectedFaults {
    /// Number of faults that have been due so far, including skipped ones.
    pub due: u32,
    /// The injected faults, in chronological order.
    pub done: Vec<InjectedFault>,
    /// Number of faults of each kind.
    pub kinds: BTreeMap<&'static str, u64>,
    /// The active flapping partitions, by fault number.
    pub(super) flaps: BTreeMap<u32, FlappingLinks>,
    /// The faults that are waiting for a trigger, by fault number.
    pub(super) triggered_faults: BTreeMap<u32, TriggeredFault>,
    /// A host whose snapshot jobs are delayed, and the time before which they do not complete.
    pub(crate) snapshot_delay: Option<(usize, Time)>,
}

/// Network links that are cut and restored alternately.
#[derive(Debug)]
pub(super) struct FlappingLinks {
    pub(super) random: Random,
    pub(super) pairs: Vec<(Participant, Participant)>,
    pub(super) is_cut: bool,
}

/// A fault that is waiting for its trigger.
#[derive(Debug)]
pub(super) struct TriggeredFault {
    pub(super) trigger: FaultTrigger,
    /// The fault is abandoned if its trigger has not occurred by this time.
    pub(super) until: Time,
    pub(super) random: Random,
}

/// A situation in the cluster that triggers a waiting fault, such as the removal of a voter.
///
/// A fault with several steps waits for a sequence of triggers. "After `X`" marks the trigger that
/// follows `X` in such a sequence. Unless stated otherwise, a field is the index of the host that
/// the trigger is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultTrigger {
    /// A server is being added and is not a voter yet.
    Promotion,
    /// The entry that adds a server has reached a majority, but is not committed yet.
    Addition,
    /// A voter other than the leader is being removed.
    Removal,
    /// After `Removal`: the voter that is being removed has become the leader, and is transferring
    /// leadership.
    HandOver,
    /// There is a leader with followers.
    Following,
    /// After `Following`: the leader has compacted entries without knowing that the follower has
    /// them. The fields are the leader and the follower.
    Lagging(usize, usize),
    /// A partitioned follower has fallen so far behind that it needs a snapshot.
    Behind(usize),
    /// After `Behind`: the follower has been offered a snapshot.
    SnapshotOffered(usize),
    /// After `SnapshotOffered`: the follower has received a chunk of the snapshot.
    SnapshotArrives(usize),
    /// There is a leader with followers, and no membership change is in progress.
    Quiet,
    /// After `Quiet`: the leader has started a leadership transfer. The fields are the leader and
    /// the client that requested the transfer.
    HandsOver(usize, usize),
    /// After `HandsOver`: the successor has started an election, and the old leader does not know
    /// it.
    Campaign(LeadershipTransfer),
    /// After `Campaign`: the successor is the leader.
    Succeeded(LeadershipTransfer),
    /// After `Succeeded`: the writes through the successor have finished. The second field is the
    /// client that sent them.
    Overwritten(LeadershipTransfer, usize),
}

/// The hosts and the client that take part in a leadership transfer that the simulator disrupts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeadershipTransfer {
    /// Host of the old leader.
    pub(super) old: usize,
    /// Host of the successor.
    pub(super) target: usize,
    /// Client that sends requests only to the old leader.
    pub(super) client: usize,
}

impl FaultTrigger {
    /// Returns `true` if link faults are active while the fault waits for this trigger. They must
    /// be removed if the fault is abandoned.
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

    /// Returns `true` if the situation lasts only a few milliseconds, so that it must be polled
    /// more often.
    pub(super) const fn is_short(self) -> bool {
        matches!(
            self,
            Self::Addition
                | Self::HandOver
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
