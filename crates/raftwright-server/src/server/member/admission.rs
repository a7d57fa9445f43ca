//! Dials the other members, and admits new servers to the cluster.
//!
//! A new server does not know its cluster or its node ID until the leader *admits* it. For example,
//! when an operator adds the server at `:9993`:
//!
//! 1. The leader dials `:9993` and asks for the server's *incarnation*, which identifies its data
//!    directory.
//! 2. The leader appends a configuration that contains the server as the learner `n4`.
//! 3. The members dial `n4`. The server rejects them, because it does not belong to a cluster yet.
//! 4. Once the configuration is committed, the leader responds to such a rejection by sending an
//!    [`Admit`] frame. The server persists its identity, and accepts the following dials as `n4`.
//!
//! A server can also be *invited*, which adds it to the configuration before its incarnation is
//! known. The incarnation is filled in when the server first dials the cluster.

use raftwright_core::{Index, Input, Member as Peer, Membership, NodeId, Time};
use raftwright_protocol::hello::{Boot, ExpectedIdentity, HelloRefused, Role, Welcome};
use raftwright_protocol::wire::{Admit, Frame};
use raftwright_protocol::{MembershipState, Reason, hello};

use super::moves::{INTERNAL_REQUEST, is_same_address};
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

    /// Handles the result of a dial and its handshake.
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
            DialOutcome::Rejected { number, refused } => {
                if let Some(cluster) = refused.refuser.cluster
                    && refused.is_between_clusters()
                {
                    self.note_cluster_at_peer(now, NodeId(number), cluster);
                }
                self.handle_refusal(now, NodeId(number), refused);
            }
            DialOutcome::SnapshotConnected { peer, connection, hello, welcome } => {
                self.handle_transfer_welcome(now, peer, connection, &hello, &welcome);
            }
            DialOutcome::SnapshotFailed { peer } => self.abort_transfer(now, peer),
            DialOutcome::Identified { request: INTERNAL_REQUEST, address, answered, answer } => {
                self.handle_identity_at_address(now, address, answered, answer)
            }
            DialOutcome::Identified { request, address, answer, .. } => {
                let result = match answer {
                    Ok((connection, welcome)) => {
                        self.close_identity_connection(connection, &welcome);
                        self.check_addable(&address, &welcome)
                    }
                    Err(reason) => Err(reason),
                };
                self.replica.continue_change(now, request, result);
            }
        }
    }

    /// Closes the connection on which a server was asked for its identity. If that server has been
    /// removed from the cluster, it is notified first.
    fn close_identity_connection(&mut self, connection: ConnectionId, welcome: &Welcome) {
        // The server may have missed its removal, and may not know any of the remaining members.
        // This frame is then its only way to learn of the removal.
        let removal =
            self.with_handshake_context(|known| hello::create_removal_notice(known, welcome));
        if let Some(removal) = removal {
            self.actions.push(Action::push(connection, &Frame::Refused(removal)));
        }
        self.actions.push(Action::Close(connection));
    }

    /// Records that a member of `cluster` responded at the address of `peer`.
    fn note_cluster_at_peer(&mut self, now: Time, peer: NodeId, cluster: u128) {
        let address = self.moves.address_of(peer, &self.address_or_id(peer));
        self.claims.note_answer(now, cluster, address);
    }

    /// Connects to every other member of the configuration, and stops dialing servers that are not
    /// in it.
    pub(super) fn dial_members(&mut self, now: Time, membership: &Membership) {
        let me = &self.me;
        // A member that may have moved takes its own address from the configuration. It may be
        // learning its new address only now, and another member may have taken over its old
        // address.
        let own = match membership.members.get(&me.id) {
            Some(member) if self.was_address_in_doubt() => &member.address,
            _ => &me.address,
        };
        for (id, member) in membership.members.iter() {
            // Also skip a member that has this server's address. That member is this same server
            // under an earlier ID.
            let address = self.moves.address_of(*id, &member.address);
            if *id == me.id || address == *own || !is_dialled(*id, membership) {
                continue;
            }
            if self.moves.must_not_dial(*id) {
                continue;
            }
            let to = self.expected_identity(*id, member);
            self.dials.keep_connected(now, id.0, Role::Peer, to, &mut self.actions);
        }
        self.cancel_dials_to_non_members();
    }

    /// Returns the identity that this member expects to find when it dials the member `id`.
    pub(super) fn expected_identity(&self, id: NodeId, member: &Peer) -> ExpectedIdentity {
        ExpectedIdentity {
            id: Some(id),
            incarnation: Some(member.incarnation),
            address: self.moves.address_of(id, &member.address),
            start: self.binding.last_starts().get(&id).map(Boot::start),
        }
    }

    /// Stops dialing servers that are not members. A removed member keeps its current connection,
    /// because it still receives entries for a while, but it is not redialed once that connection
    /// closes.
    pub(super) fn cancel_dials_to_non_members(&mut self) {
        let membership = self.replica.raft().membership();
        let wanted = |number| {
            let id = NodeId(number);
            self.connections.outbound(id).is_some() || is_dialled(id, membership)
        };
        self.dials.retain_peers(wanted, &mut self.actions);
    }

    /// Checks that a server can be added to this cluster, and returns its incarnation.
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
                    "the server at {address} is already a member under the address {name}"
                )))
            }
            (MembershipState::Member, None) if is_ours => Err(Reason::Busy {
                what: format!("{address} has not yet learned that it was removed"),
            }),
            (MembershipState::Removed { .. } | MembershipState::Member, _) => {
                Err(Reason::HasData { address: address.to_owned() })
            }
        }
    }

    /// Accepts the invitation of a new server that has dialed this member. Returns `false` if the
    /// server was not invited.
    ///
    /// Members never dial an invited address first, because any process on that machine could be
    /// listening there.
    pub(super) fn accept_invitation(&mut self, now: Time, server: &hello::PeerIdentity) -> bool {
        let is_invitation = |(_, member): &(&NodeId, &Peer)| {
            member.is_invited() && is_same_address(&member.address, &server.address)
        };
        let members = &self.members().members;
        // A known incarnation belongs to an initial member that is starting late. It must get the
        // bootstrap report, even if its former address has since been invited.
        let is_known = members.values().any(|member| member.incarnation == server.incarnation);
        let found = members.iter().find(is_invitation).map(|(id, _)| *id);
        let Some(id) = found else { return false };
        if server.cluster.is_some() || is_known {
            return false;
        }
        self.replica.accept_invitation(now, id, server.incarnation);
        true
    }

    /// Handles a peer's rejection of this member's hello. Depending on the reason, this member may
    /// open a connection for the peer, start a repair of the peer, or admit the peer to the
    /// cluster.
    fn handle_refusal(&mut self, now: Time, peer: NodeId, refused: Box<HelloRefused>) {
        if refused.is_normal_handshake_step() {
            // The peer has to dial this member to ask about one of its earlier boots. The peer may
            // be unable to dial, and has no connection on which to report that, so this member
            // opens one for it.
            self.dials.dial_back(now, peer, &mut self.actions);
        }

        let server = &refused.refuser;
        if self.members().members.get(&peer).is_some_and(|it| it.incarnation == server.incarnation)
        {
            // The server reports a former ID, so it is not running as `peer` now. It has run as
            // `peer` before if `peer` is a voter, or if the former ID is not lower than `peer`. In
            // that case it has lost the votes that it cast as `peer`, and needs a repair.
            let is_lost = |former| peer <= former || self.members().is_voter(peer);
            if server.former_id.is_some_and(is_lost) {
                self.replica.begin_repair(now, peer);
                return self.handle_peer_refusal(peer, refused);
            }
            if let Some(old) = server.id {
                self.replica.cancel_repair(now, old, peer);
            }
        }

        // An initial member that starts late learns about the cluster by dialing the initial
        // addresses. It needs an admission only if this member is not at one of those addresses.
        let learns_from_bootstrap = self.members().added_at(peer) == Index(0)
            && self.me.initial_members.iter().any(|member| member.address == self.me.address);
        if let Some(admit) = self.admission(peer, server)
            && refused.waits_for_a_cluster()
            && !learns_from_bootstrap
        {
            self.dials.dial(now, DialPurpose::Admit(peer, Box::new(admit)), &mut self.actions);
        } else {
            self.handle_peer_refusal(peer, refused);
        }
    }

    /// Returns the admission for a server that has dialed this member, if the server has no cluster
    /// yet and was added as a learner.
    pub(super) fn admission_of_dialler(&self, server: &hello::PeerIdentity) -> Option<Admit> {
        if server.cluster.is_some() {
            return None;
        }
        let mut learners =
            self.members().members.keys().filter(|id| !self.members().is_voter(**id));
        learners.find_map(|id| self.admission(*id, server))
    }

    /// Returns the message that admits `server` as the member `id`. Returns `None` unless this
    /// member is the leader and the configuration that added the server is committed.
    fn admission(&self, id: NodeId, server: &hello::PeerIdentity) -> Option<Admit> {
        let raft = self.replica.raft();
        let member = self.members().members.get(&id)?;
        // Compare the incarnation too, because an invited member gets its incarnation in a later
        // entry than its ID.
        let (at, committed) = raft.membership_at(raft.commit_index())?;
        let is_committed = committed.members.get(&id)?.incarnation == member.incarnation;
        let is_same_server = !member.is_invited() && member.incarnation == server.incarnation;
        (raft.is_leader() && is_same_server && is_committed && at > Index(0)).then(|| Admit {
            cluster: self.me.cluster,
            id,
            incarnation: member.incarnation,
            address: self.moves.address_of(id, &member.address),
            initial_members: self.me.initial_members.clone(),
            at,
        })
    }
}

/// Returns `true` if the member `id` should be dialed. A member is not dialed if it is only
/// invited, or if a member with a higher ID has taken over its address.
fn is_dialled(id: NodeId, membership: &Membership) -> bool {
    let Some(member) = membership.members.get(&id) else { return false };
    let mut later = membership.members.range(id..).filter(|(other, _)| **other != id);
    !member.is_invited() && !later.any(|(_, other)| other.address == member.address)
}
