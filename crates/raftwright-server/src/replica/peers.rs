//! What a replica knows of its peers from their connections.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::NodeId;

/// The peers that this member reaches, and the format versions of their programs.
#[derive(Debug, Default)]
pub(super) struct Peers {
    /// Peers with an outbound connection.
    pub(super) linked: BTreeSet<NodeId>,
    /// Newest format version that each peer understands, from its last connection.
    pub(super) formats: BTreeMap<NodeId, u32>,
}

impl Peers {
    pub(super) fn is_linked(&self, peer: NodeId) -> bool {
        self.linked.contains(&peer)
    }

    /// Returns `true` if a peer is known to understand this format version.
    pub(super) fn understands(&self, peer: NodeId, format: u32) -> bool {
        self.formats.get(&peer).is_some_and(|newest| *newest >= format)
    }

    /// Returns the reason why a member cannot use a format version yet, or `None` if it can.
    pub(super) fn reason_against_upgrade(&self, id: NodeId, newest: u32) -> Option<String> {
        match self.formats.get(&id).filter(|_| self.is_linked(id)) {
            None => Some("is not connected".into()),
            Some(format) if *format < newest => {
                Some(format!("runs a program that understands only version {format}"))
            }
            Some(_) => None,
        }
    }

    /// Returns the format version that a new cluster starts with: the newest one that all members
    /// are known to understand. `own` is that of this program.
    pub(super) fn first_format(&self, own: u32) -> u32 {
        self.formats.values().copied().fold(own, u32::min)
    }
}
