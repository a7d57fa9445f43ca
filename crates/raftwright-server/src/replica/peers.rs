//! Tracks which peers are connected, and which format versions they support.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::NodeId;

/// The connection state and supported format versions of this member's peers.
#[derive(Debug, Default)]
pub(super) struct Peers {
    /// Peers to which this member has an outbound connection.
    pub(super) linked: BTreeSet<NodeId>,
    /// Newest format version that each peer supports, as of its last connection.
    pub(super) formats: BTreeMap<NodeId, u32>,
}

impl Peers {
    pub(super) fn is_linked(&self, peer: NodeId) -> bool {
        self.linked.contains(&peer)
    }

    /// Returns `true` if `peer` is known to support this format version.
    pub(super) fn understands(&self, peer: NodeId, format: u32) -> bool {
        self.formats.get(&peer).is_some_and(|newest| *newest >= format)
    }

    /// Returns why member `id` blocks an upgrade to the format version `newest`, or `None` if it
    /// does not. The text is meant to follow the member's address.
    pub(super) fn reason_against_upgrade(&self, id: NodeId, newest: u32) -> Option<String> {
        match self.formats.get(&id).filter(|_| self.is_linked(id)) {
            None => Some("is not connected".into()),
            Some(format) if *format < newest => {
                Some(format!("supports only format versions up to {format}"))
            }
            Some(_) => None,
        }
    }

    /// Returns the initial format version of a new cluster: the newest version that this member and
    /// all peers seen so far support. `own` is the newest version that this binary supports.
    pub(super) fn first_format(&self, own: u32) -> u32 {
        self.formats.values().copied().fold(own, u32::min)
    }
}
