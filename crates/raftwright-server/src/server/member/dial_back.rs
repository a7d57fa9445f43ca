//! Connections to a member that cannot be dialled, for example because its DNS name is not published yet.
//!
//! If that member can dial this member, it is asked to open one more connection. On that connection the two swap
//! roles: the member that asked sends the hello. So the connection passes all checks of a dialled one, and the rest
//! of the server treats it as one.

use raftwright_core::{NodeId, Time};
use raftwright_protocol::credential::Credential;
use raftwright_protocol::hello::{Hello, Role};
use raftwright_protocol::wire::Frame;

use super::Member;
use crate::server::binding::ConnectionId;

impl Member {
    /// Asks a peer to open a connection, if the peer has dialled this member.
    pub(super) fn ask_to_dial_back(&mut self, peer: NodeId) {
        if let Some(id) = self.connections.inbound(peer) {
            self.push(id, &Frame::DialBack);
        }
    }

    /// Offers a connection that this member has opened to the peer that asked for it. From now on it counts as
    /// inbound.
    pub(super) fn hand_connection_over(
        &mut self,
        now: Time,
        id: ConnectionId,
        credential: Credential,
        peer: NodeId,
    ) {
        self.handle_inbound_connection(now, id, credential);
        if let Some(end) = self.connections.other_end_mut(id) {
            end.opened_for = Some(peer);
        }
        self.push(id, &Frame::DialledBack { from: self.me.id });
    }

    /// Returns `true` if the connection was opened for a peer, and the hello is not from that peer. Any process may
    /// listen at the peer's address, and it has not passed the checks for inbound connections.
    pub(super) fn is_impostor(&self, id: ConnectionId, hello: &Hello) -> bool {
        let Some(peer) = self.connections.other_end(id).and_then(|end| end.opened_for) else {
            return false;
        };
        // The handshake checks the key only of a known member, so the incarnation must be in the configuration.
        let is_known = self
            .members()
            .members
            .get(&peer)
            .is_some_and(|it| it.incarnation == hello.from.incarnation);
        !(is_known
            && hello.from.id == Some(peer)
            && matches!(hello.role, Role::Peer | Role::Snapshot))
    }

    /// Takes a connection that a peer has opened for this member.
    pub(super) fn take_connection_over(
        &mut self,
        now: Time,
        id: ConnectionId,
        credential: Credential,
        peer: NodeId,
    ) {
        let member = self.members().members.get(&peer).filter(|member| !member.is_invited());
        if !member.is_some_and(|member| credential.allows(member.incarnation)) {
            return self.drop_connection(now, id);
        }
        self.connections.remove(id);
        self.dials.add_spare(now, peer, id, credential, &mut self.actions);
    }
}
