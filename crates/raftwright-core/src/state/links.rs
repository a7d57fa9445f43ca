//! Connections to peers. The caller dials; it reports here which connections are up.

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
    /// `true` if the connection broke and has not come up again.
    pub(crate) broken: bool,
}

impl Raft {
    /// Handles a connection to a peer that came up or went down. Requests and pending replies are
    /// lost with their connection (rule R13).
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
                    self.forget_lost_leader();
                    self.draw_election_deadline();
                }
            }
        }
    }

    /// Marks the requests to a peer as not sent, because they may be lost with its connection. They
    /// are sent again once the peer is connected.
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

    /// Handles a refused connection attempt to a peer. If the leader's connection broke before, the
    /// leader is gone, and this member campaigns soon instead of waiting for the election timeout.
    pub(crate) fn on_refused(&mut self, peer: NodeId) {
        let broken = self.links.get(&peer).is_some_and(|link| link.broken);
        let leads = matches!(&self.role, RoleState::Follower(f) if f.leader == Some(peer));
        if broken && leads {
            self.campaign_soon(peer);
        }
    }

    /// Reports a peer that sent an invalid message, and ignores it until it connects again.
    pub(crate) fn quarantine_peer(&mut self, peer: NodeId, what: &'static str) {
        self.quarantined.insert(peer);
        self.outputs.push(Output::Alarm { peer, what });
    }

    /// Returns `true` if a request may be sent to this peer now.
    pub(crate) fn can_send_to(&self, peer: NodeId) -> bool {
        can_send_to(&self.links, peer)
    }
}

/// Implements [`Raft::can_send_to`] for callers that already borrow a part of [`Raft`].
pub(crate) fn can_send_to(links: &BTreeMap<NodeId, Link>, peer: NodeId) -> bool {
    links.get(&peer).is_some_and(|link| link.up && link.writable)
}
