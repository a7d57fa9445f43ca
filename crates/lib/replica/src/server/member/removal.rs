//! Handles members that missed their own removal because they were down or partitioned. This module
//! lets a member detect that it was removed, and notifies removed peers.
//!
//! Any server that can reach a member's port can claim that the member was removed. The member
//! therefore trusts only a server that answers at a peer's address, and records the removal only if it
//! knows that server. As in etcd, one answer is enough, because it reports a committed configuration.
//! Waiting for a majority would let old copies of two removed members elect a leader.

use std::collections::BTreeMap;

use raftwright_core::{Index, NodeId, Time};
use raftwright_protocol::hello::HelloRejected;

use super::{Action, End, Member};
use crate::server::Dismissal;

/// How long a leader may keep sending entries to a removed member, in election timeouts.
const REPLICATION_TIMEOUTS: u64 = 10;

/// Removed members that still have to be notified of their removal, and when to notify each of
/// them.
#[derive(Debug, Default)]
pub(super) struct RemovedPeers {
    /// Index of the last configuration that was checked for removed members.
    checked_index: Index,
    deadlines: BTreeMap<NodeId, Time>,
}

impl RemovedPeers {
    /// Returns the time at which the next removed member must be notified.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.deadlines.values().min().copied()
    }

    /// Handles a pre-vote request. If the sender is a removed member, the request shows that no
    /// leader is replicating to it any more, so it is notified of its removal immediately.
    pub(super) fn handle_removed_candidate(&mut self, now: Time, peer: NodeId) {
        if let Some(deadline) = self.deadlines.get_mut(&peer) {
            *deadline = now;
        }
    }
}

impl Member {
    /// Handles a rejection from a peer that this member dialed. The rejection may report that this
    /// member was removed.
    pub(super) fn handle_peer_rejection(
        &mut self,
        now: Time,
        peer: NodeId,
        rejected: Box<HelloRejected>,
    ) {
        if let Some(at) = rejected.removal_index_of(&self.dials.own) {
            if let Some(known) = self.members().members.get(&peer)
                && known.incarnation == rejected.rejecter.incarnation
            {
                if self.is_verified(&rejected.rejecter) || !self.peers.contains_key(&peer) {
                    return self.end_with(End::Removed(at));
                }
                // A rolled-back peer may never have known this member. Check that before the next dial.
                let to = self.expected_identity(peer, known);
                return self.dials.verify(now, to, &mut self.actions);
            }
            // The peer was replaced, or a copy of this cluster has reused its address.
            self.end_with(End::Dismissed(Dismissal::Removed { at }));
        } else if !rejected.waits_for_a_cluster() {
            self.actions.push(Action::LogRejection(rejected));
        }
    }

    /// Notifies removed members of their removal.
    ///
    /// Normally, the leader keeps replicating to a removed member until that member has the entry
    /// that removes it. However, the leader may fail first, or its messages may be lost. The
    /// removed member would then never find out, because it sends no new hello that could be
    /// rejected while its connections stay open. So every member that has applied the removal
    /// disconnects the removed member, once no leader is replicating to it any more.
    pub(super) fn notify_removed_peers(&mut self, now: Time) {
        let (at, membership) = self.replica.summary().final_membership();
        if at > self.removed_peers.checked_index {
            self.removed_peers.checked_index = at;
            let deadline = now + REPLICATION_TIMEOUTS * self.settings.election_timeout;
            let peers = self.connections.peers();
            for peer in peers.filter(|peer| membership.has_removed(*peer, at)) {
                self.removed_peers.deadlines.entry(peer).or_insert(deadline);
            }
        }

        while let Some((&peer, _)) =
            self.removed_peers.deadlines.iter().find(|(_, deadline)| **deadline <= now)
        {
            self.removed_peers.deadlines.remove(&peer);
            self.drop_peer(now, peer);
        }
    }
}
