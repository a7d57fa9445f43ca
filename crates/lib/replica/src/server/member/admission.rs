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
//! known. The incarnation is filled in when the server has dialed the cluster, and has answered at
//! the invited address.
//!
//! Until a new member has received the entry that added it, its configuration is that of the initial
//! members, whose addresses may belong to other clusters by now. It therefore dials nobody, and gets the
//! log on the connections that its cluster opens.

use std::sync::Arc;

use raftwright_core::{Index, Input, Member as Peer, Membership, NodeId, Time};
use raftwright_log::PeerBoot;
use raftwright_protocol::hello::{ExpectedIdentity, HelloReason, HelloRejected, Role, Welcome};
use raftwright_protocol::report::signals::Dispute;
use raftwright_protocol::wire::Admit;
use raftwright_protocol::{MembershipState, Reason, hello};

use super::{End, Member};
use crate::server::action::{DialId, DialResult, NoConnection};
use crate::server::dials::{DialOutcome, DialPurpose};
use crate::server::{Dismissal, is_same_address};

impl Member {
    /// Handles the result of an attempt to connect to another server.
    pub fn handle_dial_result(&mut self, now: Time, dial: DialId, result: DialResult) {
        if let Some(outcome) = self.dials.handle_dial_result(now, dial, result, &mut self.actions) {
            self.handle_dial_outcome(now, outcome);
        }
    }

    /// Handles the result of a dial and its handshake.
    pub(super) fn handle_dial_outcome(&mut self, now: Time, outcome: DialOutcome) {
        if let DialOutcome::Rejected { number, .. } | DialOutcome::Failed { number, .. } = outcome {
            self.end_dispute(now, NodeId(number));
        }
        match outcome {
            DialOutcome::Verified { hello, answer } => {
                self.handle_verification(now, &hello, answer)
            }
            DialOutcome::Welcomed { number, connection, hello, welcome, key } => {
                self.disputes.remove(&NodeId(number));
                self.handle_welcome(now, connection, NodeId(number), &hello, &welcome);
                if self.connections.outbound(NodeId(number)) == Some(connection) {
                    self.keys.note_proof(welcome.from.incarnation, key);
                }
            }
            DialOutcome::Failed {
                why: NoConnection::Failed(_) | NoConnection::Untrusted(_),
                ..
            } => {}
            DialOutcome::Failed { number, why: NoConnection::Refused } => {
                self.replica.handle_input(now, Input::ConnectionRefused { peer: NodeId(number) });
            }
            // A joining member has dialed an outdated address, where another cluster means nothing.
            DialOutcome::Failed { why: NoConnection::Denied { .. }, .. } if self.is_joining() => {}
            DialOutcome::Rejected { rejected, .. }
                if self.is_joining() && rejected.rejecter.cluster != Some(self.me.cluster) => {}
            DialOutcome::Failed { number, why: NoConnection::Denied { cluster } } => {
                let other = hello::PeerIdentity { cluster: Some(cluster), ..Default::default() };
                self.claims.note_answer(now, &other, self.address_or_id(NodeId(number)));
            }
            DialOutcome::Rejected { number, rejected } => {
                if rejected.is_between_clusters() {
                    let address = self.address_or_id(NodeId(number));
                    self.claims.note_answer(now, &rejected.rejecter, address);
                }
                self.handle_rejection(now, NodeId(number), rejected);
            }
            DialOutcome::SnapshotConnected { peer, connection, hello, welcome } => {
                self.handle_transfer_welcome(now, peer, connection, &hello, &welcome);
            }
            DialOutcome::SnapshotFailed { peer } => self.abort_transfer(now, peer),
            DialOutcome::Identified { request, address, answer } => {
                let result = answer.and_then(|welcome| self.check_addable(&address, &welcome));
                self.replica.continue_change(now, request, result);
            }
        }
    }

    /// Connects to every other member of the latest configuration, and stops dialing servers that are not
    /// in it.
    pub(super) fn dial_members(&mut self, now: Time) {
        if !self.is_joining() {
            self.joining_dials_at = None;
        }
        if self.joining_dials_at.is_some() {
            return;
        }
        let (own, membership) =
            (self.dials.own.address.clone(), Arc::clone(self.replica.raft().membership()));
        for (id, member) in membership.members.iter() {
            // Also skip a member that has this server's address. That member is this same server
            // under an earlier ID.
            if *id == self.me.id || member.address == own || !is_dialled(*id, &membership) {
                continue;
            }
            let to = self.expected_identity(*id, member);
            self.dials.keep_connected(now, id.0, Role::Peer, to, &mut self.actions);
        }
        self.cancel_dials_to_non_members();
    }

    /// Returns `true` if this member has yet to receive the configuration that added it.
    pub(super) fn is_joining(&self) -> bool {
        let latest = self.replica.raft().membership_at(Index::MAX);
        latest.is_some_and(|(at, membership)| at < membership.added_at(self.me.id))
    }

    /// Lets a joining member dial the members that it knows if none has connected for a while. It may
    /// have been removed again, and has no other way to find out.
    pub(super) fn dial_if_forsaken(&mut self, now: Time) {
        let Some(due) = self.joining_dials_at else { return };
        if self.connections.peers().next().is_some() {
            self.joining_dials_at = Some(now + self.settings.listening_time());
        } else if due <= now {
            self.joining_dials_at = None;
            self.dial_members(now);
        }
    }

    /// Returns the identity that this member expects to find when it dials the member `id`.
    pub(super) fn expected_identity(&self, id: NodeId, member: &Peer) -> ExpectedIdentity {
        ExpectedIdentity {
            id: Some(id),
            incarnation: Some(member.incarnation),
            address: member.address.clone(),
            start: self.peers.get(&id).map(PeerBoot::start),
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
                what: format!(
                    "{address} has not yet learned that it was removed; if this lasts, restart it \
                     with an empty data directory"
                ),
            }),
            (MembershipState::Removed { .. } | MembershipState::Member, _) => {
                Err(Reason::HasData { address: address.to_owned() })
            }
        }
    }

    /// Looks for a new server that has dialed this member at the invited addresses. Returns `true` if
    /// the server is certainly invited or added, and only has to wait for its admission.
    ///
    /// Members never dial an invited address first, because any process on that machine could be
    /// listening there. They try all invited addresses, because the server may know its address by
    /// another name.
    pub(super) fn verify_invitation(&mut self, now: Time, server: &hello::PeerIdentity) -> bool {
        // An initial member that is starting late must get the bootstrap report, even if its former
        // address has since been invited.
        let initial = &self.me.initial_members;
        if server.cluster.is_some() || initial.iter().any(|it| it.incarnation == server.incarnation)
        {
            return false;
        }
        let membership = Arc::clone(self.replica.raft().membership());
        if membership.members.values().any(|member| member.incarnation == server.incarnation) {
            return true;
        }
        let mut is_named = false;
        for (id, invited) in membership.members.iter().filter(|(_, it)| it.is_invited()) {
            let incarnation = Some(server.incarnation);
            let to = ExpectedIdentity { incarnation, ..self.expected_identity(*id, invited) };
            self.dials.verify(now, to, &mut self.actions);
            is_named |= is_same_address(&invited.address, &server.address);
        }
        is_named
    }

    /// Handles a peer's rejection of this member's hello. Depending on the reason, this member may
    /// stop serving, start a repair of the peer, or admit the peer to the
    /// cluster.
    fn handle_rejection(&mut self, now: Time, peer: NodeId, rejected: Box<HelloRejected>) {
        if let HelloReason::Replaced { by: cluster } = rejected.reason {
            let by = self.address_or_id(peer);
            return self.end_with(End::Dismissed(Dismissal::Replaced { cluster, by }));
        }

        if let HelloReason::RolledBack { .. } = rejected.reason {
            // The word of a copy does not count, so a new process is verified before the next dial.
            if self.is_verified(&rejected.rejecter) {
                self.note_own_rollback(now, peer);
            } else if let Some(member) = self.members().members.get(&peer) {
                self.dials.verify(now, self.expected_identity(peer, member), &mut self.actions);
            }
        } else if let HelloReason::NotAtAddress(found) = &rejected.reason {
            self.disputes.insert(peer, Dispute::NotAtAddress(found.clone()));
        }

        let server = &rejected.rejecter;
        if self.members().members.get(&peer).is_some_and(|it| it.incarnation == server.incarnation)
        {
            // The server reports a former ID, so it is not running as `peer` now. It has run as
            // `peer` before if `peer` is a voter, or if the former ID is not lower than `peer`. In
            // that case it has lost the votes that it cast as `peer`, and needs a repair.
            let is_lost = |former| peer <= former || self.members().is_voter(peer);
            if server.former_id.is_some_and(is_lost) {
                self.replica.begin_repair(now, peer);
                return self.handle_peer_rejection(now, peer, rejected);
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
            && rejected.waits_for_a_cluster()
            && !learns_from_bootstrap
        {
            self.dials.dial(now, DialPurpose::Admit(peer, Box::new(admit)), &mut self.actions);
        } else {
            self.handle_peer_rejection(now, peer, rejected);
        }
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
            address: member.address.clone(),
            initial_members: self.me.initial_members.clone(),
            lineage: self.me.lineage.clone(),
            at,
        })
    }
}

/// Returns `true` if the member `id` should be dialed. A member is not dialed if it is only
/// invited, or if a member with a higher ID has taken over its address.
pub(super) fn is_dialled(id: NodeId, membership: &Membership) -> bool {
    let Some(member) = membership.members.get(&id) else { return false };
    let mut later = membership.members.range(id..).filter(|(other, _)| **other != id);
    !member.is_invited() && !later.any(|(_, other)| other.address == member.address)
}
