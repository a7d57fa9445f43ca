//! The messages that the initial members exchange to bootstrap a cluster.
//!
//! Each initial member sends a [`Report`] with its list of members to all the others, and the
//! cluster is formed once all lists agree. A server is identified by its address and its
//! *incarnation*, which is the ID of its data directory. The protocol itself is implemented in
//! `raftwright_replica::server::bootstrap`.

use std::collections::BTreeMap;

use raftwright_core::Index;
pub use raftwright_log::InitialMember;

/// The ID and initial members of a cluster that has completed bootstrap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Formed {
    /// The cluster ID, which is a hash of the initial members.
    pub cluster: u128,
    /// The initial members, sorted by address. Their node IDs are 1 to n, in this order.
    pub initial_members: Vec<InitialMember>,
}

/// Tells the receiver of a [`Report`] whether its address already belongs to another member of the
/// cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AddressUse {
    /// Whether a member with a different data directory uses the receiver's address.
    pub is_taken: bool,
    /// Index of the committed configuration that `is_taken` is based on. Zero for the initial
    /// configuration.
    pub at: Index,
}

/// The message with which the initial members of a new cluster agree on its membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Address of the sender.
    pub address: String,
    /// ID of the sender's data directory.
    pub incarnation: u128,
    /// The sender's bootstrap state.
    pub view: View,
}

/// The state of one server during bootstrap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum View {
    /// The server is an initial member, and has not formed the cluster yet.
    Gathering {
        /// Revision of the sender's list. It starts at 1 and increases with each change.
        revision: u64,
        /// The last revision of the receiver's list that the sender has received on this
        /// connection, or zero if it has received none.
        seen: u64,
        /// The sender's list: the address of each initial member, and its incarnation if the sender
        /// has contacted that member.
        initial_members: BTreeMap<String, Option<u128>>,
        /// Whether the sender's backup target keeps it from forming the cluster. A change also
        /// increases `revision`.
        awaits_backup: bool,
    },
    /// The server is a member of this cluster, which has already been formed.
    Formed(Formed, AddressUse),
    /// The server does not take part in the bootstrap, and is waiting to be added.
    Joining,
}
