//! A member's side of the connection handshake, in which the dialing server sends a *hello* and the
//! other server responds with a *welcome* or a rejection.
//!
//! **A peer is the process that answers at its recorded address.** A clone of a data directory has the
//! member's ID and keys, so nothing in its hello gives it away. But each startup has its own *boot*, a
//! counter and a random nonce. A member learns a peer's boot only from a welcome on a connection that
//! the member has dialed itself, and accepts hellos only from that boot.
//!
//! # Example
//!
//! This member knows boot 4 of `n2`, and gets a hello from boot 5. It delays its response, and dials
//! the address of `n2`:
//!
//! - If boot 5 answers, `n2` has restarted. The old connections are closed, and the hello is accepted.
//! - If boot 4 answers, or nobody does, the hello is rejected and nothing else changes.
//!
//! That dial only asks for an identity, which a server reveals at once. Two members that verify each
//! other at the same time therefore do not deadlock.

use raftwright_core::{Direction, Index, NodeId, Time};
use raftwright_log::{MemberIdentity, PEERS_MAX, PeerBoot, Write};
use raftwright_protocol::bootstrap::{AddressUse, Formed, Report, View};
use raftwright_protocol::credential::Credential;
use raftwright_protocol::diagnosis::RejectedItem;
use raftwright_protocol::hello::{
    ExpectedIdentity, HandshakeState, Hello, HelloReason, HelloRejected, PeerIdentity, Role,
    Welcome,
};
use raftwright_protocol::report::signals::Dispute;
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{ClientId, MembershipState, hello};

use super::{Action, ConnectionKind, Member};
use crate::server::dials::Redial;
use crate::server::{ConnectionId, is_same_address};

/// A valid hello from a process that has not answered at its member's recorded address yet.
#[derive(Debug)]
pub(super) struct UnverifiedHello {
    credential: Credential,
    hello: Hello,
    /// What this member is asking at that address.
    question: ExpectedIdentity,
}

impl Member {
    /// Returns the bootstrap report for an initial member that starts late. The report says that
    /// the cluster already exists.
    fn bootstrap_report(&self, to: &PeerIdentity) -> Report {
        let (at, membership) = self.replica.summary().final_membership();
        let is_taken = membership.members.values().any(|member| {
            !member.is_invited()
                && is_same_address(&member.address, &to.address)
                && member.incarnation != to.incarnation
        });
        let MemberIdentity { incarnation, cluster, initial_members, .. } = self.me.clone();
        let view = View::Formed(Formed { cluster, initial_members }, AddressUse { is_taken, at });
        Report { address: self.dials.own.address.clone(), incarnation, view }
    }

    /// Returns the state that is needed to validate a hello or a welcome.
    pub(super) fn handshake_state(&self) -> HandshakeState<'_> {
        let (at, committed) = self.replica.summary().final_membership();
        let mut formats = self.dials.formats;
        if self.replica.raft().last_log_id().index == Index(0) {
            // An empty log says nothing about the cluster's format.
            formats = formats.versions_for_role(Role::Peer);
        }
        HandshakeState {
            own: &self.dials.own,
            membership_state: MembershipState::Member,
            membership: Some(self.members()),
            committed: Some((at, committed)),
            peers: &self.peers,
            keyring: &self.dials.keyring,
            starts: &self.starts,
            formats,
        }
    }

    /// Handles the hello on an inbound connection.
    pub(super) fn handle_hello(
        &mut self,
        now: Time,
        id: ConnectionId,
        credential: Credential,
        hello: &Hello,
    ) {
        if self.unverified.contains_key(&id) {
            // A second hello on one connection violates the protocol.
            return self.drop_connection(now, id);
        }
        let checked = hello::check_hello(&self.handshake_state(), credential, hello);
        let welcome = match checked {
            Ok(welcome) => welcome,
            Err(rejected) => {
                self.claims.note_hello(now, credential, hello);
                // An older copy that has changed its members since takes the forgotten ones for removed.
                if let (HelloReason::Removed { .. }, Some(peer)) = (&rejected.reason, hello.from.id)
                    && hello.to.matches(&self.dials.own)
                    && self.handshake_state().recognizes(credential, &hello.from)
                    && self.is_outgrown(peer, hello)
                {
                    self.end_as_outgrown(hello);
                }
                return self.reject(now, id, hello.from.clone(), rejected.reason);
            }
        };

        match (hello.role, hello.from.id) {
            (Role::Client, _) => {
                let owner = ClientId::of_secret(hello.from.incarnation);
                let kind = ConnectionKind::Client(owner, credential.user, credential.address);
                self.send_welcome(id, kind, welcome);
            }
            (Role::Peer | Role::Snapshot, Some(peer)) if !self.is_verified(&hello.from) => {
                let question = self.question_about(peer, &hello.from);
                self.dials.verify(now, question.clone(), &mut self.actions);
                self.unverified
                    .insert(id, UnverifiedHello { credential, hello: hello.clone(), question });
            }
            (Role::Peer, Some(peer)) if self.is_outgrown(peer, hello) => {
                self.end_as_outgrown(hello);
            }
            (Role::Peer, Some(peer)) => {
                if let Some(old) = self.connections.inbound(peer) {
                    self.drop_connection(now, old);
                }
                // A peer that has seen a forgotten startup is going to reject the welcome. It may be
                // reverted too, and would then not remember its present startup.
                if !self.has_forgotten(hello) {
                    self.remember_process(peer, &hello.from);
                }
                self.reached_at = Some(hello.to.address.clone());
                self.send_welcome(id, ConnectionKind::Inbound(peer), welcome);
                // The peer is evidently running, so dial it without waiting for the backoff.
                self.dials.dial_without_backoff(now, peer.0, &mut self.actions);
                self.activate_connection(now, id, Direction::Inbound, peer, &hello.from);
            }
            (Role::Snapshot, Some(peer)) => {
                self.send_welcome(id, ConnectionKind::SnapshotFrom(peer), welcome);
                self.actions.push(Action::SetUserTimeout(id));
            }
            // Close the connection, so that the server tries again until it is admitted.
            (Role::InitialMember, _) if self.verify_invitation(now, &hello.from) => {
                self.report_if_too_old(now, hello);
                self.send_welcome(id, ConnectionKind::Closing, welcome);
            }
            (Role::InitialMember, _) => {
                let may_be_invited = self.members().members.values().any(|it| it.is_invited());
                let kind =
                    if may_be_invited { ConnectionKind::Closing } else { ConnectionKind::OneShot };
                self.send_welcome(id, kind, welcome);
                self.push(id, &Frame::Bootstrap(self.bootstrap_report(&hello.from)));
            }
            (Role::Admission | Role::Peer | Role::Snapshot, _) => {
                self.send_welcome(id, ConnectionKind::OneShot, welcome)
            }
        }
    }

    /// Logs a warning if an added server cannot join, because its binary is too old for this cluster. The
    /// connection is still accepted, so that the server learns that the cluster exists.
    fn report_if_too_old(&mut self, now: Time, hello: &Hello) {
        let (ours, theirs) = (self.dials.formats.versions_for_role(Role::Peer), hello.protocol);
        if ours.newest_common(theirs).is_none() {
            let reason = HelloReason::Unsupported { ours, theirs };
            let (rejecter, rejected) = (self.dials.own.clone(), hello.from.clone());
            let rejected = Box::new(HelloRejected { reason, rejecter, rejected });
            self.note_rejected_connection(now, &rejected);
            self.actions.push(Action::LogRejection(rejected));
        }
    }

    /// Returns `true` if `server` is the process that last answered at its member's recorded address.
    pub(super) fn is_verified(&self, server: &PeerIdentity) -> bool {
        server.id.is_some_and(|id| self.verified.get(&id) == Some(&server.boot(id)))
    }

    /// Returns where to look for `server`, which claims to be the member `peer`, and what to ask there.
    fn question_about(&self, peer: NodeId, server: &PeerIdentity) -> ExpectedIdentity {
        let raft = self.replica.raft();
        let committed_at = raft.membership_at(raft.commit_index()).map_or(Index(0), |(at, _)| at);
        // If this member lags, only the peer's log may have the peer's address. An old copy of that log
        // must not bring back an address that the peer has left.
        let address = match self.members().members.get(&peer) {
            Some(member) if server.recorded_at < committed_at => &member.address,
            Some(member) if self.dials.keyring.awaits_key(member.incarnation) => &member.address,
            _ => &server.address,
        };
        ExpectedIdentity {
            id: Some(peer),
            incarnation: Some(server.incarnation),
            address: address.clone(),
            start: self.peers.get(&peer).map(PeerBoot::start),
        }
    }

    /// Handles the answer from a peer's address, and responds to the hellos that have waited for it.
    pub(super) fn handle_verification(
        &mut self,
        now: Time,
        hello: &Hello,
        answer: Result<Welcome, String>,
    ) {
        let Some(peer) = hello.to.id else { return };
        let is_current = self.is_current_question(peer, hello);
        let mut rejected = None;
        let found = match answer {
            Ok(Welcome { from, .. }) if from.cluster.is_none() => {
                let is_invited =
                    self.members().members.get(&peer).is_some_and(|it| it.is_invited());
                if is_invited && hello.to.matches(&from) {
                    self.replica.accept_invitation(now, peer, from.incarnation);
                }
                "the server there is not a member".into()
            }
            Ok(welcome) => {
                match hello::check_welcome(&self.handshake_state(), hello, &welcome) {
                    Ok(()) if is_current => self.adopt_process(now, peer, &welcome.from),
                    checked => rejected = checked.err(),
                }
                "another process is running there as that member".into()
            }
            Err(error) => error,
        };

        let waiting = self.unverified.extract_if(.., |_, it| it.question == hello.to);
        for (id, UnverifiedHello { credential, hello, question }) in waiting.collect::<Vec<_>>() {
            if !is_current || self.is_verified(&hello.from) {
                self.handle_hello(now, id, credential, &hello);
                continue;
            }
            let reason = match &rejected {
                Some(it) if it.rejected.boot(peer) == hello.from.boot(peer) => it.reason.clone(),
                _ => HelloReason::NotAtAddress(format!("{}: {found}", question.address)),
            };
            self.reject(now, id, hello.from, reason);
        }
    }

    /// Returns `false` if this member has learned of another boot of `peer` since it sent `hello`. The
    /// answer then does not show whether the peer remembers that boot.
    fn is_current_question(&self, peer: NodeId, hello: &Hello) -> bool {
        self.peers.get(&peer).is_none_or(|boot| hello.to.start == Some(boot.start()))
    }

    /// Makes `server`, which has sent a valid welcome from the address of `peer`, that peer's process.
    fn adopt_process(&mut self, now: Time, peer: NodeId, server: &PeerIdentity) {
        if self.verified.insert(peer, server.boot(peer)) != Some(server.boot(peer)) {
            self.drop_peer(now, peer);
        }
    }

    /// Requires that all later processes of `peer` remember `server`, because this member is about to
    /// count its votes and acknowledgments.
    fn remember_process(&mut self, peer: NodeId, server: &PeerIdentity) {
        if self.peers.insert(peer, server.boot(peer)) != Some(server.boot(peer)) {
            self.store_peer_starts();
        }
    }

    /// Accepts a connection by sending the welcome and recording the role of the remote end.
    fn send_welcome(&mut self, id: ConnectionId, kind: ConnectionKind, welcome: Welcome) {
        self.connections.set_kind(id, kind);
        self.actions.push(Action::AllowLargeFrames(id));
        self.push(id, &Frame::Welcome(welcome));
    }

    /// Rejects a connection by sending the reason. The connection is closed once the reason has
    /// been written, or at its idle deadline.
    fn reject(&mut self, now: Time, id: ConnectionId, rejected: PeerIdentity, reason: HelloReason) {
        let rejected =
            Box::new(HelloRejected { reason, rejecter: self.dials.own.clone(), rejected });
        self.note_rejected_connection(now, &rejected);
        self.actions.push(Action::LogRejection(rejected.clone()));
        self.connections.set_kind(id, ConnectionKind::Closing);
        self.connections.set_idle_deadline(id, now + self.settings.idle_connection_timeout());
        self.push(id, &Frame::Rejected(rejected));
    }

    /// Records why a server that claims to be a member was rejected, for later diagnosis.
    fn note_rejected_connection(&mut self, now: Time, rejected: &HelloRejected) {
        // The peer may be looking for a member that used to have this address. That member is
        // reported as missing, and nothing is wrong with the peer.
        let wants_another = matches!(&rejected.reason, HelloReason::WrongNode { believed }
            if believed.id.is_some() && believed.id != rejected.rejecter.id);
        // A clone, or a member of another cluster, says nothing about the peer with the same ID.
        if let Some(peer) = rejected.rejected.id
            && !wants_another
            && !rejected.is_between_clusters()
            && self.connections.inbound(peer).is_none()
            && self.members().members.contains_key(&peer)
        {
            self.replica
                .record_rejected_item(now, RejectedItem::Hello { from: peer, why: rejected.why() });
        }
    }

    /// Handles the welcome from a peer that this member dialed.
    pub(super) fn handle_welcome(
        &mut self,
        now: Time,
        id: ConnectionId,
        peer: NodeId,
        hello: &Hello,
        welcome: &Welcome,
    ) {
        if self.is_verified(&welcome.from) || self.is_current_question(peer, hello) {
            match hello::check_welcome(&self.handshake_state(), hello, welcome) {
                Ok(()) => return self.accept_outbound(now, id, peer, welcome),
                Err(rejected) => {
                    if let HelloReason::RolledBack { .. } = rejected.reason {
                        self.disputes.insert(peer, Dispute::PeerRolledBack);
                    }
                    self.note_rejected_connection(now, &rejected);
                    self.actions.push(Action::LogRejection(rejected));
                }
            }
        }
        self.actions.push(Action::Close(id));
        self.dials.handle_lost_connection(now, peer.0, Redial::AfterBackoff, &mut self.actions);
    }

    fn accept_outbound(&mut self, now: Time, id: ConnectionId, peer: NodeId, welcome: &Welcome) {
        // After an address change, the connection to the old address may still be open.
        if let Some(old) = self.connections.outbound(peer) {
            self.end_connection(now, old);
        }
        self.adopt_process(now, peer, &welcome.from);
        self.remember_process(peer, &welcome.from);
        self.replica.set_peer_format(peer, welcome.protocol);
        let text = format!("connected to {}", self.address_or_id(peer));
        self.actions.push(Action::RecordEvent("link", text));
        self.connections.add(id, ConnectionKind::Outbound(peer));
        self.activate_connection(now, id, Direction::Outbound, peer, &welcome.from);
    }

    /// Activates a connection with the verified process of `peer`, so that the replica can use it.
    fn activate_connection(
        &mut self,
        now: Time,
        id: ConnectionId,
        direction: Direction,
        peer: NodeId,
        from: &PeerIdentity,
    ) {
        self.connections.link(id, peer, direction);
        self.actions.push(Action::SetUserTimeout(id));
        self.replica.handle_link(now, peer, direction, true);
        self.note_member_data(peer, from.data.clone());
    }

    /// Persists the last known boot of every peer in the log, so that this member recognizes an
    /// older copy of a peer's data directory even after a restart.
    ///
    /// Removed members are omitted, because their hellos are rejected anyway. If more than
    /// [`PEERS_MAX`] peers remain, current members take precedence.
    fn store_peer_starts(&mut self) {
        let (at, membership) = self.replica.summary().final_membership();
        let is_needed = |id: &NodeId, _: &mut PeerBoot| {
            !membership.has_removed(*id, at) || self.connections.is_connected(*id)
        };
        self.peers.retain(is_needed);
        self.verified.retain(is_needed);
        let mut peers: Vec<PeerBoot> = self.peers.values().copied().collect();
        for peer in &peers {
            self.dials.note_peer_start(peer.id.0, peer.start());
        }
        let members = &self.members().members;
        peers.sort_by_key(|peer| !members.contains_key(&peer.id));
        peers.truncate(PEERS_MAX);
        let write = Write { peers: Some(peers), ..Write::default() };
        self.actions.push(Action::Write { write_id: None, write });
    }
}
