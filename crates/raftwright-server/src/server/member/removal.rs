//! Detection that this member was removed while it was down or disconnected.
//!
//! Any server that can reach this member's port can claim that. The claim counts only if this
//! member itself dialled the other voters of its configuration, and a majority of them answered so.
//! A voter that left the cluster itself cannot know; it counts towards the majority, but at least
//! one other voter must name the configuration.

use std::collections::BTreeMap;

use raftwright_core::{Index, NodeId};
use raftwright_protocol::hello::{HelloReason, HelloRefused};

use super::{Action, End, Member};
use crate::notice::Notice;

/// Answers of members that refused this one because it was removed. Enough of them prove the
/// removal.
#[derive(Debug, Default)]
pub(super) struct RemovalEvidence {
    /// Index of the configuration that removed this member, by voter. `None` if that voter has left
    /// the cluster itself.
    said: BTreeMap<NodeId, Option<Index>>,
    /// The operator was told that another server claims the removal. Once is enough.
    is_told: bool,
}

impl RemovalEvidence {
    /// Drops a peer's answer that this member was removed, because the peer now accepts it as a
    /// member.
    pub(super) fn discard_removal_answer(&mut self, peer: NodeId) {
        self.said.remove(&peer);
    }
}

impl Member {
    /// Handles the refusal of a member to which this one has connected, which may say that this
    /// member was removed.
    pub(super) fn handle_peer_refusal(&mut self, peer: NodeId, refused: Box<HelloRefused>) {
        let at = refused.removal_index_of(self.dials.own());
        if at.is_some() || has_left(peer, &refused, self.me.cluster) {
            self.removal.said.insert(peer, at);
        }
        if let Some(at) = self.removed_at() {
            self.end_with(End::Removed(at));
        } else if !refused.is_normal_handshake_step() && !refused.waits_for_a_cluster() {
            self.actions.push(Action::TellRefused(refused));
        }
    }

    /// Handles the claim of a server that connected to this member: it says that this member was
    /// removed.
    pub(super) fn on_removal_claim(&mut self, refused: &HelloRefused) {
        if let Some(at) = refused.removal_index_of(self.dials.own())
            && !std::mem::replace(&mut self.removal.is_told, true)
        {
            let what = format!(
                "{} says that this member was removed from its cluster at index {at}; that counts \
                 only when a majority of the members that it knows say so",
                refused.refuser
            );
            self.actions.push(Action::Tell(Notice::Warning(what)));
        }
    }

    /// Returns the index of the first known configuration without this member, if enough voters
    /// answered that it was removed.
    fn removed_at(&self) -> Option<Index> {
        let membership = self.members();
        let voters = membership.voters.iter().chain(membership.old_voters.iter().flatten());
        let others: BTreeMap<NodeId, _> = voters
            .filter(|id| **id != self.me.id)
            .map(|id| (*id, self.removal.said.get(id)))
            .collect();
        let said: Vec<Option<Index>> = others.values().flatten().map(|at| **at).collect();
        let at = said.iter().flatten().min().copied()?;
        (2 * said.len() > others.len()).then_some(at)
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
