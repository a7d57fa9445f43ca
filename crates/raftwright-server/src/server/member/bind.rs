//! A member's side of the connection handshake, in which the dialing server sends a *hello* and the
//! other server responds with a *welcome* or a rejection.
//!
//! A peer connection passes three steps before it carries Raft messages:
//!
//! 1. The hello or welcome is checked against this member's cluster and configuration.
//! 2. The connection is bound to one *boot* (process startup) of the peer. This detects two
//!    processes that run with the same identity (see [`ConnectionBindings`]).
//! 3. The connection is activated, and the replica is told that the peer is connected.

use raftwright_core::{Direction, NodeId, Time};
use raftwright_log::{MemberIdentity, PEERS_MAX, PeerBoot, Write};
use raftwright_protocol::bootstrap::{AddressUse, Formed, Report, View};
use raftwright_protocol::credential::{Credential, is_restored};
use raftwright_protocol::diagnosis::RefusedItem;
use raftwright_protocol::hello::{
    Boot, HandshakeState, Hello, HelloReason, HelloRefused, PeerIdentity, Role, Welcome,
};
use raftwright_protocol::wire::{FRAME_BYTES_MAX, Frame};
use raftwright_protocol::{ClientId, MembershipState, hello};

use super::moves::is_same_address;
use super::{Action, ConnectionKind, Member};
use crate::server::binding::{ConnectionBindings, ConnectionId, Output};
use crate::server::claims::former_cluster_notice;
use crate::server::dials::Redial;

impl Member {
    /// Returns the bootstrap report for an initial member that starts late. The report says that
    /// the cluster already exists.
    fn bootstrap_report(&self, to: &PeerIdentity) -> Report {
        let (at, membership) = self.replica.final_membership();
        let is_taken = membership.members.values().any(|member| {
            !member.is_invited()
                && is_same_address(&member.address, &to.address)
                && member.incarnation != to.incarnation
        });
        let MemberIdentity { address, incarnation, cluster, initial_members, .. } = self.me.clone();
        let view = View::Formed(Formed { cluster, initial_members }, AddressUse { is_taken, at });
        Report { address, incarnation, view }
    }

    /// Calls `check` with the state that is needed to validate a hello or a welcome.
    pub(super) fn with_handshake_context<T>(
        &self,
        check: impl FnOnce(&HandshakeState<'_>) -> T,
    ) -> T {
        let (at, committed) = self.replica.final_membership();
        check(&HandshakeState {
            own: self.dials.own(),
            membership_state: MembershipState::Member,
            membership: Some(self.members()),
            committed: Some((at, committed)),
            peers: &self.binding.last_starts(),
            starts: &self.starts,
            frame_bytes_max: u32::try_from(FRAME_BYTES_MAX).unwrap_or(u32::MAX),
            formats: self.dials.formats,
        })
    }

    /// Handles the hello on an inbound connection.
    pub(super) fn handle_hello(
        &mut self,
        now: Time,
        id: ConnectionId,
        credential: Credential,
        hello: &Hello,
    ) {
        if self.is_impostor(id, hello) {
            return self.drop_connection(now, id);
        }
        self.note_addresses_in_hello(now, id, credential, hello);
        let checked =
            self.with_handshake_context(|known| hello::check_hello(known, credential, hello));
        let welcome = match checked {
            Ok(welcome) => welcome,
            Err(refused) => {
                if self.claims.note_hello(now, credential, hello) {
                    self.yield_to_former_cluster(now, &hello.from);
                }
                return self.refuse_connection(now, id, refused);
            }
        };

        match (hello.role, hello.from.id) {
            (Role::Client, _) => {
                if let Some(end) = self.connections.other_end_mut(id) {
                    end.owner = ClientId::of_secret(hello.from.incarnation);
                    end.user = credential.user;
                }
                self.send_welcome(id, ConnectionKind::Client, welcome);
            }
            (Role::Peer, Some(peer)) => {
                if let Some(end) = self.connections.other_end_mut(id) {
                    end.welcome = Some(Box::new(welcome));
                }
                self.bind_connection(now, id, Direction::Inbound, peer, &hello.from);
            }
            (Role::Snapshot, Some(peer)) => {
                self.send_welcome(id, ConnectionKind::SnapshotFrom(peer), welcome);
                self.actions.push(Action::SetUserTimeout(id));
            }
            // The server was invited (added to the configuration before it started), and its
            // invitation is now being accepted. Close the connection, so that the server redials
            // soon and can then be admitted.
            (Role::InitialMember, _) if self.accept_invitation(now, &hello.from) => {
                self.send_welcome(id, ConnectionKind::Closing, welcome);
            }
            (Role::InitialMember, _) => {
                // Admit a new member on the connection that it opened, so that it does not have to
                // wait until the leader can dial it.
                let is_new_enough = welcome.protocol >= self.dials.formats.min;
                let admit = self.admission_of_dialler(&hello.from);
                self.send_welcome(id, ConnectionKind::OneShot, welcome);
                let frame = match admit {
                    Some(admit) if is_new_enough => Frame::Admit(admit),
                    _ => Frame::Bootstrap(self.bootstrap_report(&hello.from)),
                };
                self.push(id, &frame);
            }
            (Role::Admission | Role::Peer | Role::Snapshot, _) => {
                self.send_welcome(id, ConnectionKind::OneShot, welcome)
            }
        }
    }

    /// Handles a hello from `peer` which shows that this address belongs to an older cluster.
    ///
    /// If this member automatically created a single-member cluster and is still its only member,
    /// it stops serving to avoid split brain. It also writes a marker to the data directory, so
    /// that it does not serve again after a restart.
    fn yield_to_former_cluster(&mut self, now: Time, peer: &PeerIdentity) {
        // A restored data directory is exempt, because the operator has deliberately abandoned the
        // former cluster.
        let is_own_creation = self.settings.creates_alone()
            && !is_restored(self.me.incarnation)
            && self.me.initial_members.len() == 1;
        if is_own_creation && self.members().members.len() == 1 && !self.replica.is_stopping() {
            self.replica.begin_stop(now);
            let notice = former_cluster_notice("stops serving", &peer.address);
            self.actions.extend([Action::Fence, Action::Log(notice)]);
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
    fn refuse_connection(&mut self, now: Time, id: ConnectionId, refused: Box<HelloRefused>) {
        if let Some(peer) = refused.refused.id
            && refused.is_normal_handshake_step()
        {
            // The hello lists the peer's recent boots, but the last boot that this member knows is
            // older than all of them. This member has to dial the peer to ask about that boot, so
            // skip the backoff.
            self.dials.dial_without_backoff(now, peer.0, &mut self.actions);
        } else {
            self.note_refused_connection(now, &refused);
            self.actions.push(Action::LogRefusal(refused.clone()));
        }
        self.connections.set_kind(id, ConnectionKind::Closing);
        self.connections.set_idle_deadline(id, now + self.settings.idle_connection_timeout());
        self.push(id, &Frame::Refused(refused));
    }

    /// Records why a server that claims to be a member was rejected, for later diagnosis.
    fn note_refused_connection(&mut self, now: Time, refused: &HelloRefused) {
        // The peer may be looking for a member that used to have this address. That member is
        // reported as missing, and nothing is wrong with the peer.
        let wants_another = matches!(&refused.reason, HelloReason::WrongNode { believed }
            if believed.id.is_some() && believed.id != refused.refuser.id);
        if let Some(peer) = refused.refused.id
            && !wants_another
            && self.members().members.contains_key(&peer)
        {
            self.replica.note_refusal(now, RefusedItem::Hello { from: peer, why: refused.why() });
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
        if let Err(refused) =
            self.with_handshake_context(|known| hello::check_welcome(known, hello, welcome))
        {
            // A different server is listening at the peer's address, so redial only after the usual
            // backoff.
            if !refused.is_normal_handshake_step() {
                self.actions.push(Action::LogRefusal(refused));
            }
            self.actions.push(Action::Close(id));
            return self.dials.handle_lost_connection(
                now,
                peer.0,
                Redial::AfterBackoff,
                &mut self.actions,
            );
        }
        self.replica.set_peer_format(peer, welcome.protocol);
        self.connections.add(id, ConnectionKind::Unbound(peer, Direction::Outbound));
        self.bind_connection(now, id, Direction::Outbound, peer, &welcome.from);
    }

    /// Binds a peer's connection to the peer's current boot, unless another process is running with
    /// the same identity.
    fn bind_connection(
        &mut self,
        now: Time,
        id: ConnectionId,
        direction: Direction,
        peer: NodeId,
        from: &PeerIdentity,
    ) {
        let boot = from.boot();
        self.connections.set_kind(id, ConnectionKind::Unbound(peer, direction));
        if let Some(end) = self.connections.other_end_mut(id) {
            end.boot = Some(boot);
            end.data = Some(from.data.clone());
        }
        self.update_bindings(now, |binding, out| {
            binding.handle_hello(now, id, direction, peer, boot, out)
        });
    }

    /// Passes an event to the connection bindings and executes the resulting outputs.
    pub(super) fn update_bindings(
        &mut self,
        now: Time,
        act: impl FnOnce(&mut ConnectionBindings, &mut Vec<Output>),
    ) {
        let mut outputs = Vec::new();
        let mut lost = Vec::new();
        act(&mut self.binding, &mut outputs);
        for output in outputs {
            match output {
                Output::Accept(id) => self.activate_connection(now, id),
                Output::Refuse(id, reason) => self.refuse_peer_connection(now, id, reason),
                Output::Ping(id, nonce) => self.push(id, &Frame::Ping { nonce }),
                Output::Close(id) => lost.extend(self.end_connection(now, id)),
                Output::TableChanged => self.store_peer_starts(),
            }
        }
        // Do not redial a peer whose closed connection has already been replaced.
        lost.retain(|peer| self.connections.outbound(*peer).is_none());
        for peer in lost {
            self.redial(now, peer);
        }
    }

    /// Activates a bound peer connection, so that its messages reach the replica.
    fn activate_connection(&mut self, now: Time, id: ConnectionId) {
        let Some((peer, direction)) = self.connections.link(id) else { return };
        self.actions.push(Action::SetUserTimeout(id));
        if let Some(welcome) = self.connections.other_end_mut(id).and_then(|end| end.welcome.take())
        {
            self.send_welcome(id, ConnectionKind::Inbound(peer), *welcome);
        }
        if direction == Direction::Outbound {
            self.removal.discard_removal_answer(peer);
            let text = format!("connected to {}", self.address_or_id(peer));
            self.actions.push(Action::RecordEvent("link", text));
        } else {
            // The peer is evidently running, so dial it without waiting for the backoff.
            self.dials.dial_without_backoff(now, peer.0, &mut self.actions);
        }
        self.replica.handle_link(now, peer, direction, true);
        // The data that the peer published in its handshake can be trusted only now that the
        // connection is bound.
        if let Some(data) = self.connections.other_end_mut(id).and_then(|end| end.data.take()) {
            self.note_member_data(peer, data);
        }
    }

    /// Rejects a peer's connection, even if it is already active. This happens if another boot of
    /// the same peer takes precedence, or if the peer is no longer a member.
    pub(super) fn refuse_peer_connection(
        &mut self,
        now: Time,
        id: ConnectionId,
        reason: HelloReason,
    ) {
        let Some(kind) = self.connections.kind(id) else { return };
        let Some((peer, direction)) = kind.link() else { return };
        let Some(boot) = self.connections.other_end(id).and_then(|end| end.boot) else { return };
        let refused = PeerIdentity {
            cluster: Some(self.me.cluster),
            id: Some(peer),
            incarnation: boot.incarnation,
            epoch: boot.epoch,
            nonce: boot.nonce,
            address: self.address_or_id(peer),
            state_machine: self.settings.state_machine.into(),
            ..PeerIdentity::default()
        };
        let refuser = self.dials.own().clone();
        let refused = Box::new(HelloRefused { reason, refuser, refused });
        match direction {
            Direction::Inbound => {
                self.deactivate_connection(now, id, kind);
                self.refuse_connection(now, id, refused);
            }
            Direction::Outbound => {
                self.note_refused_connection(now, &refused);
                self.actions.push(Action::LogRefusal(refused));
                self.drop_connection(now, id);
            }
        }
    }

    /// Persists the last known boot of every peer in the log, so that this member recognizes an
    /// older copy of a peer's data directory even after a restart.
    ///
    /// Removed members are omitted, because their hellos are rejected anyway. If more than
    /// [`PEERS_MAX`] peers remain, current members take precedence.
    fn store_peer_starts(&mut self) {
        let (at, membership) = self.replica.final_membership();
        // `TableChanged` is ignored here, because the table is written below in any case.
        self.binding.retain_peers(|id| !membership.has_removed(id, at), &mut Vec::new());
        let boot =
            |(id, Boot { incarnation, epoch, nonce })| PeerBoot { id, incarnation, epoch, nonce };
        let table = self.binding.last_starts();
        for (id, boot) in &table {
            self.dials.note_peer_start(id.0, boot.start());
        }
        let mut peers: Vec<PeerBoot> = table.into_iter().map(boot).collect();
        let members = &self.members().members;
        peers.sort_by_key(|peer| !members.contains_key(&peer.id));
        peers.truncate(PEERS_MAX);
        let write = Write { peers: Some(peers), ..Write::default() };
        self.actions.push(Action::Write { write_id: None, write });
    }
}
