//! Handles members that missed their own removal because they were down or partitioned. This module
//! lets a member detect that it was removed, and notifies removed peers.
//!
//! Any server that can reach a member's port can claim that the member was removed. The member
//! therefore trusts only the voters in its own configuration, only on connections that it dialed
//! itself, and only if a majority of the other voters agree. A voter that has itself left the
//! cluster cannot know about the removal, but still counts toward that majority. At least one voter
//! must report the configuration that removed the member.
//!
//! For example, `n5` is one of five voters and is removed at index 40 while it is down. After a
//! restart, it dials the other four. `n1` and `n2` report the removal at index 40, and `n3` reports
//! that it has left the cluster itself. That makes three of four, so `n5` accepts that it was
//! removed at index 40.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{Index, Membership, NodeId, Time};
use raftwright_protocol::hello::{HelloReason, HelloRefused};

use super::{Action, End, Member};

/// How long a leader may keep sending entries to a removed member, in election timeouts.
const REPLICATION_TIMEOUTS: u64 = 10;

/// Reports from voters that this member was removed. Reports from a majority of the other voters
/// prove the removal.
#[derive(Debug, Default)]
pub(super) struct RemovalEvidence {
    /// For each voter that reported: the index of the configuration that removed this member, or
    /// `None` if the voter has left the cluster itself.
    reports: BTreeMap<NodeId, Option<Index>>,
}

impl RemovalEvidence {
    /// Discards a peer's report that this member was removed, because the peer now accepts this
    /// member.
    pub(super) fn discard_removal_answer(&mut self, peer: NodeId) {
        self.reports.remove(&peer);
    }

    /// Returns the lowest reported index of a configuration without this member, if a majority of
    /// the other voters have reported.
    fn removed_at(&self, me: NodeId, membership: &Membership) -> Option<Index> {
        let voters = membership.voters.iter().chain(membership.old_voters.iter().flatten());
        let others: BTreeSet<NodeId> = voters.copied().filter(|id| *id != me).collect();
        let reports: Vec<Option<Index>> =
            others.iter().filter_map(|id| self.reports.get(id).copied()).collect();
        let at = reports.iter().flatten().min().copied()?;
        (2 * reports.len() > others.len()).then_some(at)
    }
}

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
    pub(super) fn handle_peer_refusal(&mut self, peer: NodeId, refused: Box<HelloRefused>) {
        let at = refused.removal_index_of(&self.dials.own);
        if at.is_some() || has_left(peer, &refused, self.me.cluster) {
            self.removal.reports.insert(peer, at);
        }
        if let Some(at) = self.removal.removed_at(self.me.id, self.members()) {
            self.end_with(End::Removed(at));
        } else if !refused.waits_for_a_cluster() {
            self.actions.push(Action::LogRefusal(refused));
        }
    }

    /// Notifies removed members of their removal.
    ///
    /// Normally, the leader keeps replicating to a removed member until that member has the entry
    /// that removes it. However, the leader may fail first, or its messages may be lost. The
    /// removed member would then never find out, because it sends no new hello that could be
    /// rejected while its connections stay open. So every member that has applied the removal
    /// notifies the removed member, once no leader is replicating to it any more.
    pub(super) fn notify_removed_peers(&mut self, now: Time) {
        let (at, membership) = self.replica.final_membership();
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
            if let Some(id) = self.connections.inbound(peer) {
                self.refuse_removed_peer(now, id, peer, at);
            }
            if let Some(id) = self.connections.outbound(peer) {
                self.drop_connection(now, id);
            }
        }
    }
}

/// Returns `true` if a rejection shows that the dialed member has left the cluster: either it says
/// so, or a different member is now at its address.
fn has_left(peer: NodeId, refused: &HelloRefused, cluster: u128) -> bool {
    let HelloRefused { reason, refuser, .. } = refused;
    let is_gone = match reason {
        HelloReason::AcceptorRemoved { .. } => true,
        HelloReason::WrongNode { .. } => refuser.id.is_some_and(|id| id != peer),
        _ => false,
    };
    is_gone && refuser.cluster == Some(cluster)
}
