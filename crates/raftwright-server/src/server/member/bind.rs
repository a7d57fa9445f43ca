//! Handshakes of a member: checking hellos and welcomes, binding a peer's connection to one start of that peer, and
//! putting the connection into use.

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
    /// Returns the report for an initial member that starts late: the cluster exists already.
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

    /// Calls `verdict` with the state against which this member checks a hello or a welcome.
    pub(super) fn with_handshake_context<T>(
        &self,
        verdict: impl FnOnce(&HandshakeState<'_>) -> T,
    ) -> T {
        let (at, committed) = self.replica.final_membership();
        verdict(&HandshakeState {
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
        self.note_addresses_in_hello(now, credential, hello);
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
            // The connection is closed, so that the server soon dials again and is then admitted.
            (Role::InitialMember, _) if self.accept_invitation(now, &hello.from) => {
                self.send_welcome(id, ConnectionKind::Closing, welcome);
            }
            (Role::InitialMember, _) => {
                // A new member is admitted on its own connection, so it need not wait until the leader can dial it.
                let is_new_enough = welcome.protocol >= self.dials.formats.min;
                let admit = self.admission_of_dialler(&hello.from).filter(|_| is_new_enough);
                self.send_welcome(id, ConnectionKind::OneShot, welcome);
                let report = || Frame::Bootstrap(self.bootstrap_report(&hello.from));
                self.push(id, &admit.map_or_else(report, Frame::Admit));
            }
            (Role::Admission | Role::Peer | Role::Snapshot, _) => {
                self.send_welcome(id, ConnectionKind::OneShot, welcome)
            }
        }
    }

    /// Stops serving if this member has created a cluster of one without a request, and is still its only member. The
    /// hello of `peer` shows that this address belongs to an older cluster. The fence in the data directory keeps the
    /// member from serving again after a restart.
    fn yield_to_former_cluster(&mut self, now: Time, peer: &PeerIdentity) {
        // A restored directory is exempt: by restoring, the operator has decided against the former cluster.
        let is_own_creation = self.settings.creates_alone()
            && !is_restored(self.me.incarnation)
            && self.me.initial_members.len() == 1;
        if is_own_creation && self.members().members.len() == 1 && !self.replica.is_stopping() {
            self.replica.begin_stop(now);
            let notice = former_cluster_notice("stops serving", &peer.address);
            self.actions.extend([Action::Fence, Action::Log(notice)]);
        }
    }

    /// Accepts a connection: sends the welcome, and records the role of the other end.
    fn send_welcome(&mut self, id: ConnectionId, kind: ConnectionKind, welcome: Welcome) {
        self.connections.set_kind(id, kind);
        self.actions.push(Action::AllowLargeFrames(id));
        self.push(id, &Frame::Welcome(welcome));
    }

    /// Refuses a connection: sends the reason, and waits for the other end to close it.
    fn refuse_connection(&mut self, now: Time, id: ConnectionId, refused: Box<HelloRefused>) {
        if let Some(peer) = refused.refused.id
            && refused.is_normal_handshake_step()
        {
            // The last start of the peer that this member has seen is older than all starts in the hello. This member
            // must dial the peer to ask about that start, and does so at once.
            self.dials.dial_without_pause(now, peer.0, &mut self.actions);
        } else {
            self.note_refused_connection(now, &refused);
            self.actions.push(Action::LogRefusal(refused.clone()));
        }
        self.connections.set_kind(id, ConnectionKind::Closing);
        self.connections.set_idle_deadline(id, now + self.settings.idle_connection_timeout());
        self.push(id, &Frame::Refused(refused));
    }

    /// Records the reason for refusing a server that claims to be a member, for later diagnosis.
    fn note_refused_connection(&mut self, now: Time, refused: &HelloRefused) {
        let is_member = |id: &NodeId| self.members().members.contains_key(id);
        if let Some(peer) = refused.refused.id.filter(is_member) {
            self.replica.note_refusal(now, RefusedItem::Hello { from: peer, why: refused.why() });
        }
    }

    /// Handles the welcome of a peer to which this member has connected.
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
            // Another server answers at the peer's address, so the next dial waits for the usual pause.
            if !refused.is_normal_handshake_step() {
                self.actions.push(Action::LogRefusal(refused));
            }
            self.actions.push(Action::Close(id));
            return self.dials.handle_lost_connection(
                now,
                peer.0,
                Redial::AfterPause,
                &mut self.actions,
            );
        }
        self.replica.set_peer_format(peer, welcome.protocol);
        self.connections.add(id, ConnectionKind::Unbound(peer, Direction::Outbound));
        self.bind_connection(now, id, Direction::Outbound, peer, &welcome.from);
    }

    /// Binds a peer's connection to one start of that peer, unless two processes with the same
    /// identity run.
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

    /// Passes an event to the table of connection bindings, and carries out the resulting outputs.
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
        // A peer whose closed connection was replaced by a new one needs no dial.
        lost.retain(|peer| self.connections.outbound(*peer).is_none());
        for peer in lost {
            self.redial(now, peer);
        }
    }

    /// Puts a bound connection to a peer into use: from now on its messages reach the replica.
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
            // The peer is running again, so it is dialled at once.
            self.dials.dial_without_pause(now, peer.0, &mut self.actions);
        }
        self.replica.handle_link(now, peer, direction, true);
        // Published data is trusted only now that the connection is bound.
        if let Some(data) = self.connections.other_end_mut(id).and_then(|end| end.data.take()) {
            self.note_member_data(peer, data);
        }
    }

    /// Refuses a peer's connection, or ends it if it is in use, because another start of the same
    /// peer has precedence or the peer is no member any more.
    pub(super) fn refuse_peer_connection(
        &mut self,
        now: Time,
        id: ConnectionId,
        reason: HelloReason,
    ) {
        let Some(kind) = self.connections.kind(id) else { return };
        let boot = self.connections.other_end_mut(id).and_then(|end| end.boot);
        let Some(((peer, direction), boot)) = kind.link().zip(boot) else { return };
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

    /// Writes the last start of every peer into the log, so that this member recognises an older copy of a peer's
    /// directory even after a restart. Removed members are left out, because their hellos are refused anyway. If more
    /// than [`PEERS_MAX`] peers remain, current members have precedence.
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
