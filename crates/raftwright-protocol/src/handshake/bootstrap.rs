//! Messages between the servers that found a cluster.

use std::collections::BTreeMap;

use raftwright_core::Index;
pub use raftwright_log::InitialMember;

/// A cluster that its initial members have created: its id and its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Formed {
    /// Id of the cluster: a hash over the initial members.
    pub cluster: u128,
    /// Initial members, sorted by address; their node ids are 1 to n in this order.
    pub initial_members: Vec<InitialMember>,
}

/// Says if a cluster has a member at the address of the server that receives a [`Report`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AddressUse {
    /// `true` if a member with another data directory has the address.
    pub is_taken: bool,
    /// Index of the committed configuration that says so; zero for the initial one.
    pub at: Index,
}

/// Message between the initial members of a new cluster, with which they agree on its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Address of the sender.
    pub address: String,
    /// Incarnation of the sender.
    pub incarnation: u128,
    /// State of the bootstrap at the sender.
    pub view: View,
}

/// State of one server during the creation of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum View {
    /// The server is an initial member, and its cluster is not formed yet.
    Gathering {
        /// Number of the current revision of its list, from 1 on.
        revision: u64,
        /// Last revision of the receiver's list that arrived on this connection; zero for none.
        seen: u64,
        /// Its list of addresses, with the incarnations that it has met.
        initial_members: BTreeMap<String, Option<u128>>,
    },
    /// The server is a member of this formed cluster.
    Formed(Formed, AddressUse),
    /// The server is not in its own list, and waits to be added.
    Joining,
}
