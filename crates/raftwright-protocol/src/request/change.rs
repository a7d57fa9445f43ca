//! Membership changes that a client can request, and their results.

use std::fmt;

use raftwright_core::NodeId;

/// A membership change, as requested by a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Makes the server at this address a voter. It may be a learner already.
    Add(String),
    /// Adds the running server at this address without a vote. The result is [`Changed::Demoted`].
    AddLearner(String),
    /// Gives an id to a server that need not run yet. It joins when it connects to the leader.
    Invite {
        /// Address of the server.
        address: String,
        /// It gets no vote when it has joined.
        is_learner: bool,
    },
    /// Removes a member.
    Remove(MemberName),
    /// Makes a voter a learner: it still receives entries, but does not vote.
    Demote(MemberName),
    /// Replaces a voter by another server, in one step.
    Replace {
        /// Voter to be removed.
        old: MemberName,
        /// Address of the new server. May be that of the old one, if it was restarted with an empty
        /// data directory.
        new: String,
    },
    /// Changes the address of a member.
    Update {
        /// Member whose address changes.
        member: MemberName,
        /// Its new address.
        address: String,
    },
}

impl MemberChange {
    /// Returns the server that is added, or else the member that changes.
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

impl fmt::Display for MemberChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add(address) => write!(f, "add member {address}"),
            Self::AddLearner(address) => write!(f, "add learner {address}"),
            Self::Invite { address, is_learner: false } => write!(f, "invite {address}"),
            Self::Invite { address, .. } => write!(f, "invite {address} as a learner"),
            Self::Remove(name) => write!(f, "remove member {name}"),
            Self::Demote(name) => write!(f, "demote member {name}"),
            Self::Replace { old, new } => write!(f, "replace member {old} by {new}"),
            Self::Update { member, address } => write!(f, "update member {member} to {address}"),
        }
    }
}

/// Id or address by which a client's request names a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberName {
    /// Id of the member, which never belongs to another one.
    Id(NodeId),
    /// Address; means the member that has it when the leader receives the request.
    Address(String),
}

/// Result of a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Changed {
    /// The server was added as a voter.
    Added {
        /// Its id.
        id: NodeId,
        /// Its address.
        address: String,
    },
    /// No change was needed: the server was a voter already, or had that address already.
    AlreadyMember {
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
    /// No change was needed: the member was a learner already.
    AlreadyLearner {
        /// Its id.
        id: NodeId,
        /// Its address.
        address: String,
    },
    /// The server replaced a voter, which was removed.
    Replaced {
        /// Id of the new voter.
        id: NodeId,
        /// Address of the new voter.
        address: String,
        /// Id of the removed member.
        old: NodeId,
        /// Address of the removed member.
        old_address: String,
    },
    /// The address of the member was changed.
    Updated {
        /// Its id.
        id: NodeId,
        /// Its new address.
        address: String,
    },
    /// The change was reverted, because the new server made no progress in time.
    Undone {
        /// Id that the new server had.
        id: NodeId,
        /// Address of the new server.
        address: String,
    },
}

impl Changed {
    /// Returns the id and the address of the server concerned; after a replacement, of the new one.
    #[must_use]
    pub fn member(&self) -> (NodeId, &str) {
        let (Self::Added { id, address }
        | Self::AlreadyMember { id, address }
        | Self::Removed { id, address }
        | Self::Demoted { id, address }
        | Self::AlreadyLearner { id, address }
        | Self::Replaced { id, address, .. }
        | Self::Updated { id, address }
        | Self::Undone { id, address }) = self;
        (*id, address)
    }
}

impl fmt::Display for MemberName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => write!(f, "{id}"),
            Self::Address(address) => f.write_str(address),
        }
    }
}

impl fmt::Display for Changed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Added { id, address } => write!(f, "added {address} as {id}"),
            Self::AlreadyMember { id, address } => write!(f, "{address} is a member already: {id}"),
            Self::Removed { id, address } => write!(f, "removed {address}, which was {id}"),
            Self::Demoted { id, address } => write!(f, "{address} is a learner now: {id}"),
            Self::AlreadyLearner { id, address } => {
                write!(f, "{address} is a learner already: {id}")
            }
            Self::Replaced { id, address, old, old_address } => {
                write!(f, "replaced {old_address}, which was {old}, by {address} as {id}")
            }
            Self::Updated { id, address } => write!(f, "{id} is at {address} now"),
            Self::Undone { id, address } => write!(
                f,
                "{address} made no progress as {id}, so the members are as they were before"
            ),
        }
    }
}
