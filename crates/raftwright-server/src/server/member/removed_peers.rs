//! Removed members that may not have learnt of their removal.

use std::collections::BTreeMap;

use raftwright_core::{Index, NodeId, Time};
use raftwright_protocol::hello::HelloReason;

use super::{ConnectionKind, Member};

/// Election timeouts for which a leader still sends entries to a removed member.
const REPLICATION_TIMEOUTS: u64 = 10;

/// Removed members, and the time at which to tell each of its removal.
#[derive(Debug, Default)]
pub(super) struct RemovedPeers {
    /// Index of the last configuration that was checked for removed members.
    checked_index: Index,
    deadlines: BTreeMap<NodeId, Time>,
}

impl RemovedPeers {
    /// Returns the time at which the next removed member must be told of its removal.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.deadlines.values().min().copied()
    }

    /// Handles a pre-vote request. If its sender was removed from the cluster, it is told at once,
    /// because no leader sends to it.
    pub(super) fn handle_removed_candidate(&mut self, now: Time, peer: NodeId) {
        if let Some(deadline) = self.deadlines.get_mut(&peer) {
            *deadline = now;
        }
    }
}

impl Member {
    /// Tells removed members of their removal. A leader sends entries to a removed member until it
    /// has that entry. But the leader may fail first, or its messages may be lost, and the member
    /// sends no new hello that could be refused while its connections last. So every member that
    /// applied the removal tells it, once no leader sends to it any more.
    pub(super) fn tell_removed_peers(&mut self, now: Time) {
        let (at, membership) = self.replica.final_membership();
        if at > self.removed_peers.checked_index {
            self.removed_peers.checked_index = at;
            let deadline = now + REPLICATION_TIMEOUTS * self.settings.election_timeout;
            let peers = self
                .connections
                .values()
                .filter_map(|connection_state| connection_state.kind.peer_id());
            for peer in peers.filter(|peer| membership.has_removed(*peer, at)) {
                self.removed_peers.deadlines.entry(peer).or_insert(deadline);
            }
        }
        while let Some((&peer, _)) =
            self.removed_peers.deadlines.iter().find(|(_, deadline)| **deadline <= now)
        {
            self.removed_peers.deadlines.remove(&peer);
            if let Some(id) = self.inbound.get(&peer).copied() {
                self.refuse_peer_connection(now, id, HelloReason::Removed { at });
            }
            if let Some(id) = self.outbound.get(&peer).copied() {
                self.drop_connection(now, id);
            }
        }
    }
}

impl ConnectionKind {
    /// Returns the member that sends messages on this connection, or soon will.
    const fn peer_id(self) -> Option<NodeId> {
        match self {
            Self::Unbound(peer, _) | Self::Inbound(peer) | Self::Outbound(peer) => Some(peer),
            _ => None,
        }
    }
}
