//! Membership changes that a client can request, and their results.

use raftwright_core::NodeId;

/// A membership change, as requested by a client.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum MemberChange {
    /// Adds the server at this address as a voter, or promotes it if it is already a learner.
    #[display("add member {_0}")]
    Add(String),
    /// Adds the running server at this address as a learner. The result is [`Changed::Demoted`].
    #[display("add learner {_0}")]
    AddLearner(String),
    /// Reserves a node ID for a server that does not have to be running yet. The server joins when
    /// it connects to the leader.
    #[display("invite {address}{}", if *is_learner { " as a learner" } else { "" })]
    Invite {
        /// Address of the server.
        address: String,
        /// Whether the server remains a learner after it has joined.
        is_learner: bool,
    },
    /// Removes a member.
    #[display("remove member {_0}")]
    Remove(MemberName),
    /// Demotes a voter to a learner, which still receives entries but does not vote.
    #[display("demote member {_0}")]
    Demote(MemberName),
    /// Replaces a voter with another server in a single step.
    #[display("replace member {old} by {new}")]
    Replace {
        /// The voter to remove.
        old: MemberName,
        /// Address of the new server. This can be the old member's address, if that server was
        /// restarted with an empty data directory.
        new: String,
    },
    /// Changes the address of a member.
    #[display("update member {member} to {address}")]
    Update {
        /// The member whose address changes.
        member: MemberName,
        /// The new address.
        address: String,
    },
}

impl MemberChange {
    /// Returns the server that is being added. For other changes, returns the existing member that
    /// the change applies to.
    #[must_use]
    pub fn subject(&self) -> MemberName {
        match self {
            Self::Add(address) | Self::AddLearner(address) | Self::Invite { address, .. } => {
                MemberName::Address(address.clone())
            }
            Self::Remove(name)
            | Self::Demote(name)
            | Self::Replace { old: name, .. }
            | Self::Update { member: name, .. } => name.clone(),
        }
    }
}

/// Identifies a member in a client's request, by ID or by address.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum MemberName {
    /// A node ID. IDs are never reused, so this always refers to the same member.
    #[display("{_0}")]
    Id(NodeId),
    /// An address. It refers to whichever member has this address when the leader receives the
    /// request.
    #[display("{_0}")]
    Address(String),
}

/// The result of a membership change.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display, serde::Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Changed {
    /// The server was added as a voter.
    #[display("added {address} as member {id}")]
    Added {
        /// The member's ID.
        id: NodeId,
        /// The member's address.
        address: String,
    },
    /// No change was needed, because the server was already a voter or already had the requested
    /// address.
    #[display("{address} is already member {id}")]
    AlreadyMember {
        /// The member's ID.
        id: NodeId,
        /// The member's address.
        address: String,
    },
    /// The member was removed.
    #[display("removed {address}, which was member {id}")]
    Removed {
        /// The member's ID.
        id: NodeId,
        /// The member's address.
        address: String,
    },
    /// The member is now a learner.
    #[display("demoted {address}, member {id}, to a learner")]
    Demoted {
        /// The member's ID.
        id: NodeId,
        /// The member's address.
        address: String,
    },
    /// No change was needed, because the member was already a learner.
    #[display("{address}, member {id}, is already a learner")]
    AlreadyLearner {
        /// The member's ID.
        id: NodeId,
        /// The member's address.
        address: String,
    },
    /// The server replaced a voter, which was removed.
    #[display("replaced {old_address}, which was member {old}, with {address} as member {id}")]
    Replaced {
        /// ID of the new voter.
        id: NodeId,
        /// Address of the new voter.
        address: String,
        /// ID of the removed member.
        #[serde(rename = "old_id")]
        old: NodeId,
        /// Address of the removed member.
        old_address: String,
    },
    /// The member's address was changed.
    #[display("member {id} is now at {address}")]
    Updated {
        /// The member's ID.
        id: NodeId,
        /// The new address.
        address: String,
    },
    /// The change was rolled back, because the new server made no progress in time.
    #[display("{address} ({id}) made no progress, so the membership change was rolled back")]
    Undone {
        /// The ID that had been assigned to the new server.
        id: NodeId,
        /// Address of the new server.
        address: String,
    },
}
