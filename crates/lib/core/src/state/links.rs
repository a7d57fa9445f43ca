//! Tracks the connections to peers.
//!
//! The caller opens and closes the connections, and reports each change to the core. The core needs
//! to know because requests and responses are lost with their connection, and because a refused
//! connection reveals that a leader has exited.

use alloc::collections::BTreeMap;

use crate::interface::input::Direction;
use crate::interface::output::Output;
use crate::interface::types::NodeId;
use crate::raft::Raft;
use crate::state::role::RoleState;

/// State of this member's outbound connection to a peer.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(crate) struct Link {
    pub(crate) up: bool,
    pub(crate) writable: bool,
    /// `true` if the connection was up, broke, and has not been reestablished.
    pub(crate) broken: bool,
}

impl Raft {
    /// Handles a connection with a peer that was established or closed. Requests and unsent
    /// responses belong to the old connection and are discarded (rule R13).
    pub(crate) fn on_link(&mut self, peer: NodeId, direction: Direction, up: bool) {
        self.quarantined.remove(&peer);
        self.drop_disconnected_reads(peer, direction == Direction::Inbound);
        match direction {
            Direction::Inbound => {
                self.pending_replies.retain(|reply| reply.to != peer);
                if let RoleState::Follower(follower) = &mut self.role
                    && follower.leader == Some(peer)
                {
                    follower.owed = None;
                    follower.heartbeat_owed = false;
                    follower.round = 0;
                }
            }
            Direction::Outbound => {
                let link = self.links.entry(peer).or_default();
                link.broken = (link.up || link.broken) && !up;
                (link.up, link.writable) = (up, up);
                self.mark_requests_unsent(peer);
                if up && self.election.has_lost_leader(peer) {
                    // The old leader is reachable again, so return to the normal timeout.
                    self.forget_lost_leader();
                    self.draw_election_deadline();
                }
            }
        }
    }

    /// Marks the requests to a peer as unsent, because they may have been lost with the connection.
    /// They are sent again when the peer is connected.
    fn mark_requests_unsent(&mut self, peer: NodeId) {
        match &mut self.role {
            RoleState::PreCandidate(campaign) | RoleState::Candidate(campaign) => {
                campaign.asked.remove(&peer);
            }
            RoleState::Leader(leader) => {
                let term_start = leader.term_start;
                if let Some(progress) = leader.progress.get_mut(&peer) {
                    progress.reconnect(term_start);
                }
            }
            RoleState::Follower(_) => {}
        }
    }

    /// Handles "connection refused" from a peer.
    ///
    /// If the peer is the leader and the previous connection to it broke, its process has exited.
    /// This member then starts an election soon instead of waiting for the election timeout.
    pub(crate) fn on_connection_refused(&mut self, peer: NodeId) {
        let broken = self.links.get(&peer).is_some_and(|link| link.broken);
        let is_our_leader = matches!(&self.role, RoleState::Follower(f) if f.leader == Some(peer));
        if broken && is_our_leader {
            self.campaign_soon(peer);
        }
    }

    /// Reports a peer that violated the protocol, and ignores its messages until it reconnects.
    pub(crate) fn quarantine_peer(&mut self, peer: NodeId, what: &'static str) {
        self.quarantined.insert(peer);
        self.outputs.push(Output::Alarm { peer, what });
    }

    /// Returns `true` if the outbound connection to `peer` is up and writable.
    pub(crate) fn can_send_to(&self, peer: NodeId) -> bool {
        can_send_to(&self.links, peer)
    }
}

/// Implements [`Raft::can_send_to`] for callers that have mutably borrowed another field of
/// [`Raft`].
pub(crate) fn can_send_to(links: &BTreeMap<NodeId, Link>, peer: NodeId) -> bool {
    links.get(&peer).is_some_and(|link| link.up && link.writable)
}
