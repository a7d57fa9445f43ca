//! Cluster membership: one typed value, always replaced as a whole.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use crate::interface::types::{Index, NodeId, RequestId};

/// A cluster configuration: its voters and learners, and a pending change (thesis, chapter 4). It
/// takes effect when appended to the log, and a truncation takes it back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Membership {
    /// Number of initial members. The id of a later member is `initial_members` + the index of the
    /// entry that added it.
    pub initial_members: u64,
    /// All members that receive entries: voters, outgoing voters and learners.
    pub members: BTreeMap<NodeId, Member>,
    /// The voters; in a joint configuration, its new half.
    pub voters: BTreeSet<NodeId>,
    /// The outgoing half of a joint configuration.
    pub old_voters: Option<BTreeSet<NodeId>>,
    /// The change under way, if any. A new leader resumes it.
    pub pending_change: Option<PendingChange>,
    /// Outcomes of the last changes, oldest first, at most [`OUTCOMES_MAX`].
    pub outcomes: Vec<(RequestId, ChangeOutcome)>,
}

/// Number of ended changes that a configuration remembers.
pub const OUTCOMES_MAX: usize = 64;

/// Address and incarnation of a member, as all other members know it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Member {
    /// Address as the operator gave it; resolved at every dial.
    pub address: String,
    /// Random number that identifies the member's data directory; made with the directory.
    pub incarnation: u128,
}

/// Incarnations of invited servers, whose data directories are not known yet.
const INVITED_LEARNER: u128 = u128::MAX;
const INVITED_VOTER: u128 = u128::MAX - 1;

impl Member {
    /// Returns an invited server: it has an id before it has started. Nobody connects to it.
    #[must_use]
    pub const fn invited(address: String, is_learner: bool) -> Self {
        Self { address, incarnation: if is_learner { INVITED_LEARNER } else { INVITED_VOTER } }
    }

    /// Returns `true` if the data directory of this member is not known yet.
    #[must_use]
    pub const fn is_invited(&self) -> bool {
        matches!(self.incarnation, INVITED_LEARNER | INVITED_VOTER)
    }
}

/// A membership change in progress, which needs more than one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PendingChange {
    /// Id of the client's request.
    pub request: RequestId,
    /// Purpose of the change.
    pub kind: ChangeKind,
}

/// Purpose of a [`PendingChange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ChangeKind {
    /// Make this learner a voter as soon as it has caught up.
    Promote(NodeId),
    /// Remove this member. The configuration is joint until the final one.
    Remove(NodeId),
    /// Take this member's vote. The configuration is joint until the final one.
    Demote(NodeId),
    /// Make `new` a voter as soon as it has caught up, and remove `old` in the same step.
    Replace {
        /// Voter to remove.
        old: NodeId,
        /// Learner that takes its place.
        new: NodeId,
    },
}

/// Outcome of a membership change.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ChangeOutcome {
    /// The member is now a voter.
    Added {
        /// Its id.
        id: NodeId,
        /// Its address.
        address: String,
    },
    /// The member was removed.
    Removed {
        /// Its id.
        id: NodeId,
        /// Its address.
        address: String,
    },
    /// The member is now a learner.
    Demoted {
        /// Its id.
        id: NodeId,
        /// Its address.
        address: String,
    },
    /// The member has a new address.
    Updated {
        /// Its id.
        id: NodeId,
        /// Its new address.
        address: String,
    },
    /// The member is now a voter in place of another one, which was removed.
    Replaced {
        /// Its id.
        id: NodeId,
        /// Its address.
        address: String,
        /// Id of the removed member.
        old: NodeId,
        /// Address of the removed member.
        old_address: String,
    },
    /// The learner that was to become a voter made no progress in time. If it was added for that,
    /// it was removed again.
    Undone {
        /// Its id.
        id: NodeId,
        /// Its address.
        address: String,
    },
}

/// A membership change that a client may request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Add a learner, replicate the log to it, then make it a voter.
    Add(Member),
    /// Add a learner. If it is a [`Member::invited`], `Add` or `Update` later give it its incarnation, once.
    Invite(Member),
    /// Add the server of this member once more, as a learner with a new id, because its log is damaged. `Replace`
    /// or `Remove` then ends the old id.
    Readmit(NodeId),
    /// Remove a member from the cluster.
    Remove(NodeId),
    /// Take a member's vote. It remains as a learner, which `Add` makes a voter again.
    Demote(NodeId),
    /// Replicate the log to `new`, then swap the two in one step. The new member may have the old
    /// one's address, for example after a lost disk was replaced by an empty one.
    Replace {
        /// Voter to remove.
        old: NodeId,
        /// Member that takes its place. It gets an id of its own.
        new: Member,
    },
    /// Change the address of a member that keeps its data directory, because a node id is bound to
    /// one incarnation for ever. With another directory it is another member.
    Update {
        /// Id of the member.
        id: NodeId,
        /// Its new address, and its incarnation, which changes only if it is invited.
        member: Member,
    },
}

/// Reason for refusing a membership change. In every case the change was certainly not applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeRefused {
    /// This member does not lead, or hears no majority and may have been replaced; ask `leader`.
    NotLeader {
        /// Current leader, as far as this member knows.
        leader: Option<NodeId>,
    },
    /// Another change is under way.
    ChangeInProgress {
        /// Id of the request for the running change.
        request: RequestId,
    },
    /// The leader has not committed an entry of its own term yet, or it has led for less than an
    /// election timeout and not enough of the new voters have answered. Ask again shortly.
    LeaderNotReady,
    /// Leadership is being transferred: ask again shortly.
    HandingOver {
        /// Target of the transfer.
        to: NodeId,
    },
    /// These voters of the new configuration did not answer within an election timeout, and without
    /// them it would have no majority.
    NoNewQuorum {
        /// Voters that did not answer.
        silent: Vec<NodeId>,
    },
    /// The requested state exists already: a voter with this incarnation, or a member at this
    /// address.
    AlreadyMember {
        /// Its id.
        id: NodeId,
    },
    /// Another member is at this address.
    AddressTaken {
        /// Id of the member at this address.
        id: NodeId,
    },
    /// No member has this id.
    NotMember,
    /// The member has no vote.
    NotVoter,
    /// The member with this id has another data directory. Request a replacement instead.
    OtherIncarnation {
        /// Id of that member.
        id: NodeId,
    },
    /// The last voter can neither be removed nor lose its vote.
    LastMember,
}

impl Membership {
    /// Returns the first configuration of a new cluster, at index 0, in which all initial members
    /// vote.
    #[must_use]
    pub fn bootstrap(members: BTreeMap<NodeId, Member>) -> Self {
        let voters: BTreeSet<NodeId> = members.keys().copied().collect();
        Self { initial_members: voters.len() as u64, members, voters, ..Self::default() }
    }

    /// Returns the index of the log entry that added this member to the cluster; zero for initial
    /// members.
    #[must_use]
    pub const fn added_at(&self, id: NodeId) -> Index {
        Index(id.0.saturating_sub(self.initial_members))
    }

    /// Returns `true` if this committed configuration, whose entry is at index `at`, proves that
    /// the member was removed. A joint configuration proves nothing, nor does one that is older
    /// than the member.
    #[must_use]
    pub fn has_removed(&self, id: NodeId, at: Index) -> bool {
        self.initial_members > 0
            && !self.is_joint()
            && !self.members.contains_key(&id)
            && at >= self.added_at(id)
    }

    /// Returns `true` if this member has no vote, and gets none without a further request.
    #[must_use]
    pub fn stays_learner(&self, id: NodeId) -> bool {
        let gets_vote = self.pending_change.as_ref().is_some_and(|change| {
            matches!(change.kind, ChangeKind::Promote(new) | ChangeKind::Replace { new, .. } if new == id)
        });
        let may_stay = self.members.get(&id).is_some_and(|it| it.incarnation != INVITED_VOTER);
        let inherits_vote = self.voters.iter().any(|old| self.readmitted_as(*old) == Some(id));
        may_stay && !gets_vote && !inherits_vote && !self.is_voter(id)
    }

    /// Returns the newest id that [`Change::Readmit`] has given to the server of this member.
    #[must_use]
    pub fn readmitted_as(&self, id: NodeId) -> Option<NodeId> {
        let old = self.members.get(&id).filter(|member| !member.is_invited())?;
        let (newest, _) = self.members.iter().rfind(|(_, it)| it.incarnation == old.incarnation)?;
        (*newest != id).then_some(*newest)
    }

    /// Returns the id that a new member gets if the log entry at `index` adds it.
    #[must_use]
    pub const fn id_added_at(&self, index: Index) -> NodeId {
        NodeId(self.initial_members + index.0)
    }
}
