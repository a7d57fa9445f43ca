//! Dials to other members, and admission of new servers: asking for their identity, and telling
//! them their identity as members.

use raftwright_core::{Index, Input, Member as Peer, Membership, NodeId, Time};
use raftwright_protocol::hello::{Boot, ExpectedIdentity, HelloRefused, Role, Welcome};
use raftwright_protocol::wire::{Admit, Frame};
use raftwright_protocol::{MembershipState, Reason, hello};

use super::moves::{OWN, is_same_address};
use super::{Action, Member};
use crate::server::action::{DialId, DialResult, NoConnection};
use crate::server::binding::ConnectionId;
use crate::server::dials::{DialOutcome, DialPurpose};

impl Member {
    /// Handles the result of an attempt to connect to another server.
    pub fn handle_dial_result(&mut self, now: Time, dial: DialId, result: DialResult) {
        if let Some(outcome) = self.dials.handle_dial_result(now, dial, result, &mut self.actions) {
            self.handle_dial_outcome(now, outcome);
        }
    }

    /// Handles the outcome of connecting to another server, with the handshake.
    pub(super) fn handle_dial_outcome(&mut self, now: Time, outcome: DialOutcome) {
        if let Some(peer) = outcome.unreached_peer() {
            self.ask_to_dial_back(peer);
        }
        match outcome {
            DialOutcome::DialledBack { peer, connection, credential } => {
                self.hand_connection_over(now, connection, credential, peer)
            }
            DialOutcome::Welcomed { number, connection, hello, welcome } => {
                self.handle_welcome(now, connection, NodeId(number), &hello, &welcome);
            }
            DialOutcome::Failed { why: NoConnection::Failed(_), .. } | DialOutcome::Slow { .. } => {
            }
            DialOutcome::Failed { number, why: NoConnection::Refused } => {
                self.replica.handle_input(now, Input::Refused { peer: NodeId(number) });
            }
            DialOutcome::Failed { number, why: NoConnection::Denied { cluster } } => {
                self.note_cluster_at_peer(now, NodeId(number), cluster);
            }
            DialOutcome::Unwelcome { number, refused } => {
                if let Some(cluster) =
                    refused.refuser.cluster.filter(|_| refused.is_between_clusters())
                {
                    self.note_cluster_at_peer(now, NodeId(number), cluster);
                }
                self.handle_refusal(now, NodeId(number), refused);
            }
            DialOutcome::SnapshotPath { peer, connection, hello, welcome } => {
                self.handle_transfer_welcome(now, peer, connection, &hello, &welcome);
            }
            DialOutcome::NoSnapshotPath { peer } => self.give_up_transfer(now, peer),
            DialOutcome::Met { request: OWN, address, answered, answer } => {
                self.handle_identity_at_address(now, address, answered, answer)
            }
            DialOutcome::Met { request, address, answer, .. } => {
                let result = match answer {
                    Ok((connection, welcome)) => {
                        self.end_meeting(connection, &welcome);
                        self.check_addable(&address, &welcome)
                    }
                    Err(reason) => Err(reason),
                };
                self.replica.continue_change(now, request, result);
            }
        }
    }

    /// Closes the connection on which a server was asked for its identity, after telling it if it was removed.
    fn end_meeting(&mut self, connection: ConnectionId, welcome: &Welcome) {
        // A removed server may have missed its removal, and may know no remaining member. This frame is then its only
        // way to learn of the removal.
        let removal =
            self.with_handshake_context(|known| hello::create_removal_notice(known, welcome));
        if let Some(removal) = removal {
            self.actions.push(Action::push(connection, &Frame::Refused(removal)));
        }
        self.actions.push(Action::Close(connection));
    }

    /// Records the cluster of the member that answers at the address of a peer.
    fn note_cluster_at_peer(&mut self, now: Time, peer: NodeId, cluster: u128) {
        let address = self.moves.address_of(peer, &self.address_or_id(peer));
        self.claims.note_answer(now, cluster, address);
    }

    /// Connects to every other member of the configuration, and stops connecting to other servers.
    pub(super) fn dial_members(&mut self, now: Time, membership: &Membership) {
        let me = &self.me;
        // Such a member may learn of its new address only now, and another one may have got its old address.
        let listed = membership.members.get(&me.id).filter(|_| self.was_address_in_doubt());
        let own = listed.map_or(&me.address, |member| &member.address);
        for (id, member) in membership.members.iter() {
            // A member with this server's address is this server under an earlier id, and is skipped too.
            let address = self.moves.address_of(*id, &member.address);
            if *id == me.id || address == *own || !is_dialled(*id, membership) {
                continue;
            }
            if self.moves.holds_back(*id) {
                continue;
            }
            let to = self.expected_identity(*id, member);
            self.dials.keep_connected(now, id.0, Role::Peer, to, &mut self.actions);
        }
        self.cancel_dials_to_non_members();
    }

    /// Returns the identity that this member expects when it dials another one.
    pub(super) fn expected_identity(&self, id: NodeId, member: &Peer) -> ExpectedIdentity {
        ExpectedIdentity {
            id: Some(id),
            incarnation: Some(member.incarnation),
            address: self.moves.address_of(id, &member.address),
            start: self.binding.last_starts().get(&id).map(Boot::start),
        }
    }

    /// Stops dialling servers that are not members. A removed member keeps its connection, because it still receives
    /// entries for a while. It is not dialled again when that connection ends.
    pub(super) fn cancel_dials_to_non_members(&mut self) {
        let membership = self.replica.raft().membership();
        let wanted = |number| {
            let id = NodeId(number);
            self.connections.outbound(id).is_some() || is_dialled(id, membership)
        };
        self.dials.retain_peers(wanted, &mut self.actions);
    }

    /// Returns the incarnation of a server if it can be added to this cluster, or else the reason.
    fn check_addable(&self, address: &str, welcome: &Welcome) -> Result<u128, Reason> {
        let is_ours = welcome.from.cluster == Some(self.me.cluster);
        let known = welcome.from.id.and_then(|id| self.members().members.get(&id));
        match (welcome.membership_state, known) {
            (MembershipState::New, _) => Ok(welcome.from.incarnation),
            (MembershipState::Removed { .. }, _) if is_ours => Ok(welcome.from.incarnation),
            (MembershipState::Member, Some(Peer { address: name, .. }))
                if is_ours && name != address =>
            {
                Err(Reason::Invalid(format!(
                    "the server at {address} is a member already, and is known to the others as \
                     {name}"
                )))
            }
            (MembershipState::Member, None) if is_ours => Err(Reason::Busy {
                what: format!("{address} does not know yet that it was removed"),
            }),
            (MembershipState::Removed { .. } | MembershipState::Member, _) => {
                Err(Reason::HasData { address: address.to_owned() })
            }
        }
    }

    /// Lets a new server that has connected accept its invitation. Returns `false` if it has none. Members never dial
    /// an invited address first, because any process on that machine could listen there.
    pub(super) fn accept_invitation(&mut self, now: Time, server: &hello::PeerIdentity) -> bool {
        let is_for_it = |(_, member): &(&NodeId, &Peer)| {
            member.is_invited() && is_same_address(&member.address, &server.address)
        };
        let members = &self.members().members;
        // An initial member that starts late must get the bootstrap report, even if its former address is invited.
        let is_known = members.values().any(|member| member.incarnation == server.incarnation);
        let found = members.iter().find(is_for_it).map(|(id, _)| *id);
        let Some(id) = found.filter(|_| server.cluster.is_none() && !is_known) else {
            return false;
        };
        self.replica.accept_invitation(now, id, server.incarnation);
        true
    }

    /// Handles a peer's refusal of this member's hello. If the peer is new and a committed entry has added it, the
    /// leader admits it. An initial member that starts late learns of the cluster at the initial addresses, so only a
    /// leader at another address admits it.
    fn handle_refusal(&mut self, now: Time, peer: NodeId, refused: Box<HelloRefused>) {
        if refused.is_normal_handshake_step() {
            // The peer must dial this member to ask about its earlier starts. It may be unable to dial, and has no
            // connection on which to say so. So this member opens one for it.
            self.dials.dial_back(now, peer, &mut self.actions);
        }
        let server = &refused.refuser;
        if self.members().members.get(&peer).is_some_and(|it| it.incarnation == server.incarnation)
        {
            // The server has used this id or a later one, or the id is a voter's, which has run before. The server no
            // longer runs under the id, so it has lost that id's votes and needs a repair.
            let is_lost = |former| peer <= former || self.members().is_voter(peer);
            if server.former_id.is_some_and(is_lost) {
                self.replica.begin_repair(now, peer);
                return self.handle_peer_refusal(peer, refused);
            }
            if let Some(old) = server.id {
                self.replica.cancel_repair(now, old, peer);
            }
        }
        let asks_here = self.members().added_at(peer) == Index(0)
            && self.me.initial_members.iter().any(|member| member.address == self.me.address);
        match self.admission(peer, server).filter(|_| refused.waits_for_a_cluster() && !asks_here) {
            Some(admit) => {
                self.dials.dial(now, DialPurpose::Admit(peer, Box::new(admit)), &mut self.actions)
            }
            None => self.handle_peer_refusal(peer, refused),
        }
    }

    /// Returns the admission for a server that has dialled this member, if it has no cluster and was added as a
    /// learner.
    pub(super) fn admission_of_dialler(&self, server: &hello::PeerIdentity) -> Option<Admit> {
        if server.cluster.is_some() {
            return None;
        }
        let mut learners =
            self.members().members.keys().filter(|id| !self.members().is_voter(**id));
        learners.find_map(|id| self.admission(*id, server))
    }

    /// Returns the message that makes a server the member `id`, if that is committed and this member leads.
    fn admission(&self, id: NodeId, server: &hello::PeerIdentity) -> Option<Admit> {
        let raft = self.replica.raft();
        let member = self.members().members.get(&id)?;
        // An invited member gets its incarnation in a later entry than its id.
        let (at, committed) = raft.membership_at(raft.commit_index())?;
        let is_committed = committed.members.get(&id)?.incarnation == member.incarnation;
        let is_its = !member.is_invited() && member.incarnation == server.incarnation;
        (raft.is_leader() && is_its && is_committed && at > Index(0)).then(|| Admit {
            cluster: self.me.cluster,
            id,
            incarnation: member.incarnation,
            address: self.moves.address_of(id, &member.address),
            initial_members: self.me.initial_members.clone(),
            at,
        })
    }
}

/// Returns `true` if the member `id` is to be dialled: it is not merely invited, and no member with a higher id has
/// taken over its address.
fn is_dialled(id: NodeId, membership: &Membership) -> bool {
    let later = |own: &Peer| {
        let mut others = membership.members.range(id..).filter(|(other, _)| **other != id);
        others.any(|(_, other)| other.address == own.address)
    };
    membership.members.get(&id).is_some_and(|member| !member.is_invited() && !later(member))
}
