//! Types for cluster membership: the configuration, the changes that clients may request, and their
//! outcomes.
//!
//! A configuration entry in the log always contains a complete [`Membership`], never a difference
//! from the previous one. `rules/change.rs` implements the changes.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use crate::interface::types::{Index, NodeId, RequestId};

/// A cluster configuration: the voters, the learners and the change in progress (thesis, chapter
/// 4).
///
/// A configuration takes effect as soon as it is appended to the log. If its entry is truncated,
/// the previous configuration takes effect again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Membership {
    /// Number of members with which the cluster was bootstrapped.
    ///
    /// A member that joins later gets this number plus the index of the entry that adds it as its
    /// ID. For example, if entry 5 adds a member to a cluster bootstrapped with 3 members, the new
    /// member has ID 8.
    pub initial_members: u64,
    /// All members that receive entries: voters, outgoing voters and learners.
    pub members: BTreeMap<NodeId, Member>,
    /// The voters. In a joint configuration, these are the new voters.
    pub voters: BTreeSet<NodeId>,
    /// The old voters of a joint configuration, or `None` if the configuration is not joint.
    pub old_voters: Option<BTreeSet<NodeId>>,
    /// The change in progress, if any. A new leader resumes this change.
    pub pending_change: Option<PendingChange>,
    /// Outcomes of the last [`OUTCOMES_MAX`] changes, oldest first. A retried request gets its
    /// original outcome from this list.
    pub outcomes: Vec<(RequestId, ChangeOutcome)>,
}

/// Number of finished changes whose outcomes a configuration stores.
pub const OUTCOMES_MAX: usize = 64;

/// What a configuration records about one member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Member {
    /// The address as the operator specified it. It is resolved again for every connection attempt.
    pub address: String,
    /// A random number that identifies the member's data directory. It is generated when the
    /// directory is created, so a server that lost its disk has a new incarnation.
    pub incarnation: u128,
}

/// Placeholder incarnations for invited servers, whose data directories are not known yet. The
/// value records whether the server is meant to remain a learner or to become a voter.
const INVITED_LEARNER: u128 = u128::MAX;
const INVITED_VOTER: u128 = u128::MAX - 1;

impl Member {
    /// Returns an invited member: a placeholder that reserves an ID for a server that has not
    /// started yet. Other members do not connect to an invited member.
    #[must_use]
    pub const fn invited(address: String, is_learner: bool) -> Self {
        Self { address, incarnation: if is_learner { INVITED_LEARNER } else { INVITED_VOTER } }
    }

    /// Returns `true` if this member was invited and its incarnation is not known yet.
    #[must_use]
    pub const fn is_invited(&self) -> bool {
        matches!(self.incarnation, INVITED_LEARNER | INVITED_VOTER)
    }
}

/// A membership change that takes more than one log entry and is still in progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PendingChange {
    /// ID of the client's request.
    pub request: RequestId,
    /// The goal of the change.
    pub kind: ChangeKind,
}

/// The goal of a [`PendingChange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ChangeKind {
    /// Promote this learner to voter as soon as it has caught up.
    Promote(NodeId),
    /// Remove this voter from the cluster, by way of a joint configuration.
    Remove(NodeId),
    /// Turn this voter into a learner, by way of a joint configuration.
    Demote(NodeId),
    /// Promote `new` as soon as it has caught up, and remove `old` in the same joint configuration.
    Replace {
        /// The voter to remove.
        old: NodeId,
        /// The learner that replaces it.
        new: NodeId,
    },
}

/// Outcome of a membership change.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ChangeOutcome {
    /// The member is now a voter.
    Added {
        /// ID of the member.
        id: NodeId,
        /// Address of the member.
        address: String,
    },
    /// The member was removed.
    Removed {
        /// ID of the member.
        id: NodeId,
        /// Address of the member.
        address: String,
    },
    /// The member is now a learner, because it was demoted, invited or readmitted.
    Demoted {
        /// ID of the member.
        id: NodeId,
        /// Address of the member.
        address: String,
    },
    /// The member has a new address.
    Updated {
        /// ID of the member.
        id: NodeId,
        /// The new address.
        address: String,
    },
    /// A new member is now a voter, and the member that it replaces was removed.
    Replaced {
        /// ID of the new member.
        id: NodeId,
        /// Address of the new member.
        address: String,
        /// ID of the removed member.
        old: NodeId,
        /// Address of the removed member.
        old_address: String,
    },
    /// The promotion was abandoned because the learner made no progress within
    /// [`crate::Config::join_timeout`]. If this change had added the learner, the learner was
    /// removed again.
    Undone {
        /// ID of the learner.
        id: NodeId,
        /// Address of the learner.
        address: String,
    },
}

/// A membership change that a client may request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Add a server as a learner, replicate the log to it, and then promote it to voter.
    Add(Member),
    /// Add a learner without promoting it.
    ///
    /// The member may be a placeholder from [`Member::invited`]. A later `Add` or `Update` then
    /// sets its real incarnation, which cannot be changed again.
    Invite(Member),
    /// Add the server of an existing member a second time, as a learner with a new ID, because its
    /// log is corrupt. A later `Replace` or `Remove` retires the old ID.
    Readmit(NodeId),
    /// Remove a member from the cluster.
    Remove(NodeId),
    /// Turn a voter into a learner. `Add` promotes it again.
    Demote(NodeId),
    /// Replicate the log to `new`, and then swap it for `old` in one joint configuration.
    ///
    /// The new member may have the same address as the old member, for example after a failed disk
    /// was replaced by an empty one.
    Replace {
        /// The voter to remove.
        old: NodeId,
        /// The replacement. It gets its own ID.
        new: Member,
    },
    /// Change the address of a member.
    ///
    /// The member must keep its data directory, because a member ID is permanently bound to one
    /// incarnation. A server with a different data directory is a different member.
    Update {
        /// ID of the member.
        id: NodeId,
        /// The new address. The incarnation must be unchanged, unless the member is invited.
        member: Member,
    },
}

/// Reason for rejecting a membership change. In every case, the change was not applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeRejected {
    /// This member is not the leader, or it has lost contact with a quorum and may have been
    /// deposed. Retry at `leader`.
    NotLeader {
        /// Current leader, as far as this member knows.
        leader: Option<NodeId>,
    },
    /// Another change is in progress.
    ChangeInProgress {
        /// Request ID of the change in progress.
        request: RequestId,
    },
    /// The leader was elected only recently. Retry shortly.
    ///
    /// Either the leader has not committed an entry of its own term yet, or it was elected less
    /// than an election timeout ago and too few voters of the new configuration have responded so
    /// far.
    LeaderNotReady,
    /// Leadership is being transferred. Retry shortly.
    HandingOver {
        /// Target of the transfer.
        to: NodeId,
    },
    /// The new configuration would have no quorum, because too many of its voters are not
    /// [up](crate::Raft::is_up).
    NoNewQuorum {
        /// The voters that are not up.
        down: Vec<NodeId>,
    },
    /// The change would have no effect: the server is already a voter, already has the requested
    /// address, or was already readmitted.
    AlreadyMember {
        /// ID of the existing member.
        id: NodeId,
    },
    /// Another member uses this address.
    AddressTaken {
        /// ID of the member that uses the address.
        id: NodeId,
    },
    /// No member has this ID.
    NotMember,
    /// The member is not a voter.
    NotVoter,
    /// The member with this ID has a different data directory. Request a replacement instead.
    OtherIncarnation {
        /// ID of the member.
        id: NodeId,
    },
    /// The last voter cannot be removed or demoted.
    LastMember,
}

impl Membership {
    /// Returns the first configuration of a new cluster, in which all members are voters. Its log
    /// index is 0.
    #[must_use]
    pub fn bootstrap(members: BTreeMap<NodeId, Member>) -> Self {
        let voters: BTreeSet<NodeId> = members.keys().copied().collect();
        Self { initial_members: voters.len() as u64, members, voters, ..Self::default() }
    }

    /// Returns the index of the log entry that added the member `id`, or zero for an initial
    /// member.
    #[must_use]
    pub const fn added_at(&self, id: NodeId) -> Index {
        Index(id.0.saturating_sub(self.initial_members))
    }

    /// Returns `true` if this configuration proves that the member `id` was removed. The
    /// configuration must be committed, and `at` is the index of its entry.
    ///
    /// A joint configuration does not prove a removal. Neither does a configuration from before the
    /// member was added, which a new member sees while it catches up.
    #[must_use]
    pub fn has_removed(&self, id: NodeId, at: Index) -> bool {
        self.initial_members > 0
            && !self.is_joint()
            && !self.members.contains_key(&id)
            && at >= self.added_at(id)
    }

    /// Returns `true` if the member `id` is a learner and is not on its way to becoming a voter.
    ///
    /// A learner is on its way if the pending change promotes it, if it was invited as a voter, or
    /// if it is the readmitted ID of a voter.
    #[must_use]
    pub fn stays_learner(&self, id: NodeId) -> bool {
        let gets_vote = self.pending_change.as_ref().is_some_and(|change| {
            matches!(change.kind, ChangeKind::Promote(new) | ChangeKind::Replace { new, .. } if new == id)
        });
        let may_stay =
            self.members.get(&id).is_some_and(|member| member.incarnation != INVITED_VOTER);
        let inherits_vote = self.voters.iter().any(|old| self.readmitted_as(*old) == Some(id));
        may_stay && !gets_vote && !inherits_vote && !self.is_voter(id)
    }

    /// Returns the newest ID that [`Change::Readmit`] gave to the server of the member `id`, or
    /// `None` if the server has no newer ID.
    #[must_use]
    pub fn readmitted_as(&self, id: NodeId) -> Option<NodeId> {
        let old = self.members.get(&id).filter(|member| !member.is_invited())?;
        let (newest, _) =
            self.members.iter().rfind(|(_, member)| member.incarnation == old.incarnation)?;
        (*newest != id).then_some(*newest)
    }

    /// Returns the ID that a new member gets if the log entry at `index` adds it.
    #[must_use]
    pub(crate) const fn id_added_at(&self, index: Index) -> NodeId {
        NodeId(self.initial_members + index.0)
    }
}
