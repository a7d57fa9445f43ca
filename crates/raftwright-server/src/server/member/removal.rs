//! Removals that a member missed while it was down or disconnected: its own, and those of peers.
//!
//! Any server that can reach this member's port can claim that the member was removed. So the member believes only
//! the voters of its configuration that it has dialled itself, and only a majority of the other voters. A voter that
//! has left the cluster cannot know of the removal. It counts towards the majority, but at least one voter must name
//! the configuration that removed this member.

use std::collections::BTreeMap;

use raftwright_core::{Index, Membership, NodeId, Time};
use raftwright_protocol::hello::{HelloReason, HelloRefused};

use super::{Action, End, Member};
use crate::notice::Notice;

/// Election timeouts for which a leader still sends entries to a removed member.
const REPLICATION_TIMEOUTS: u64 = 10;

/// Refusals from voters which say that this member was removed. A majority of them proves the removal.
#[derive(Debug, Default)]
pub(super) struct RemovalEvidence {
    /// Index of the configuration that removed this member, by voter. `None` if that voter has left
    /// the cluster itself.
    said: BTreeMap<NodeId, Option<Index>>,
    /// A claim of this member's removal was logged. It is logged only once.
    is_told: bool,
}

impl RemovalEvidence {
    /// Drops a peer's answer that this member was removed, because the peer now accepts it as a
    /// member.
    pub(super) fn discard_removal_answer(&mut self, peer: NodeId) {
        self.said.remove(&peer);
    }

    /// Returns the index of the first known configuration without this member, if enough voters
    /// answered that it was removed.
    fn removed_at(&self, me: NodeId, membership: &Membership) -> Option<Index> {
        let voters = membership.voters.iter().chain(membership.old_voters.iter().flatten());
        let others: BTreeMap<NodeId, _> =
            voters.filter(|id| **id != me).map(|id| (*id, self.said.get(id))).collect();
        let said: Vec<Option<Index>> = others.values().flatten().map(|at| **at).collect();
        let at = said.iter().flatten().min().copied()?;
        (2 * said.len() > others.len()).then_some(at)
    }
}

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

    /// Handles a pre-vote request. If its sender was removed, the request shows that no leader sends to it any more,
    /// so it is told of its removal at once.
    pub(super) fn handle_removed_candidate(&mut self, now: Time, peer: NodeId) {
        if let Some(deadline) = self.deadlines.get_mut(&peer) {
            *deadline = now;
        }
    }
}

impl Member {
    /// Handles a refusal from a peer that this member has dialled. The refusal may say that this member was removed.
    pub(super) fn handle_peer_refusal(&mut self, peer: NodeId, refused: Box<HelloRefused>) {
        let at = refused.removal_index_of(self.dials.own());
        if at.is_some() || has_left(peer, &refused, self.me.cluster) {
            self.removal.said.insert(peer, at);
        }
        if let Some(at) = self.removal.removed_at(self.me.id, self.members()) {
            self.end_with(End::Removed(at));
        } else if !refused.is_normal_handshake_step() && !refused.waits_for_a_cluster() {
            self.actions.push(Action::LogRefusal(refused));
        }
    }

    /// Logs the claim of an inbound connection that this member was removed. Such a claim has no other effect.
    pub(super) fn on_removal_claim(&mut self, refused: &HelloRefused) {
        if let Some(at) = refused.removal_index_of(self.dials.own())
            && !std::mem::replace(&mut self.removal.is_told, true)
        {
            let what = format!(
                "{} says that this member was removed from its cluster at index {at}; that counts \
                 only when a majority of the members that it knows say so",
                refused.refuser
            );
            self.actions.push(Action::Log(Notice::Warning(what)));
        }
    }

    /// Tells removed members of their removal. A leader sends entries to a removed member until that member has the
    /// entry of its removal. But the leader may fail first, or its messages may be lost. While the removed member's
    /// connections last, it also sends no new hello that could be refused. So every member that has applied the
    /// removal tells it, once no leader sends to it any more.
    pub(super) fn tell_removed_peers(&mut self, now: Time) {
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
                self.refuse_peer_connection(now, id, HelloReason::Removed { at });
            }
            if let Some(id) = self.connections.outbound(peer) {
                self.drop_connection(now, id);
            }
        }
    }
}

/// Returns `true` if the dialled member has left the cluster: it says so, or another member has its
/// address.
fn has_left(peer: NodeId, refused: &HelloRefused, cluster: u128) -> bool {
    let HelloRefused { reason, refuser, .. } = refused;
    let is_gone = match reason {
        HelloReason::AcceptorRemoved { .. } => true,
        HelloReason::WrongNode { .. } => refuser.id.is_some_and(|id| id != peer),
        _ => false,
    };
    is_gone && refuser.cluster == Some(cluster)
}
