//! Membership changes that a client can request, and their results.

use raftwright_core::NodeId;

/// A membership change, as requested by a client.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum MemberChange {
    /// Makes the server at this address a voter. It may be a learner already.
    #[display("add member {_0}")]
    Add(String),
    /// Adds the running server at this address without a vote. The result is [`Changed::Demoted`].
    #[display("add learner {_0}")]
    AddLearner(String),
    /// Gives an id to a server that need not run yet. It joins when it connects to the leader.
    #[display("invite {address}{}", if *is_learner { " as a learner" } else { "" })]
    Invite {
        /// Address of the server.
        address: String,
        /// It gets no vote when it has joined.
        is_learner: bool,
    },
    /// Removes a member.
    #[display("remove member {_0}")]
    Remove(MemberName),
    /// Makes a voter a learner: it still receives entries, but does not vote.
    #[display("demote member {_0}")]
    Demote(MemberName),
    /// Replaces a voter by another server, in one step.
    #[display("replace member {old} by {new}")]
    Replace {
        /// Voter to be removed.
        old: MemberName,
        /// Address of the new server. May be that of the old one, if it was restarted with an empty
        /// data directory.
        new: String,
    },
    /// Changes the address of a member.
    #[display("update member {member} to {address}")]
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

/// Id or address by which a client's request names a member.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum MemberName {
    /// Id of the member, which never belongs to another one.
    #[display("{_0}")]
    Id(NodeId),
    /// Address; means the member that has it when the leader receives the request.
    #[display("{_0}")]
    Address(String),
}

/// Result of a membership change.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
pub enum Changed {
    /// The server was added as a voter.
    #[display("added {address} as {id}")]
    Added {
        /// Its id.
        id: NodeId,
        /// Its address.
        address: String,
    },
    /// No change was needed: the server was a voter already, or had that address already.
    #[display("{address} is a member already: {id}")]
    AlreadyMember {
        /// Its id.
        id: NodeId,
        /// Its address.
        address: String,
    },
    /// The member was removed.
    #[display("removed {address}, which was {id}")]
    Removed {
        /// Its id.
        id: NodeId,
        /// Its address.
        address: String,
    },
    /// The member is now a learner.
    #[display("{address} is a learner now: {id}")]
    Demoted {
        /// Its id.
        id: NodeId,
        /// Its address.
        address: String,
    },
    /// No change was needed: the member was a learner already.
    #[display("{address} is a learner already: {id}")]
    AlreadyLearner {
        /// Its id.
        id: NodeId,
        /// Its address.
        address: String,
    },
    /// The server replaced a voter, which was removed.
    #[display("replaced {old_address}, which was {old}, by {address} as {id}")]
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
    #[display("{id} is at {address} now")]
    Updated {
        /// Its id.
        id: NodeId,
        /// Its new address.
        address: String,
    },
    /// The change was reverted, because the new server made no progress in time.
    #[display("{address} made no progress as {id}, so the members are as they were before")]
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
