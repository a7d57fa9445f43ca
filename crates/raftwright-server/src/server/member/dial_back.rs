//! Reverse connections to a member that cannot be dialed, for example because its DNS name is not
//! published yet.
//!
//! Suppose that `n1` cannot dial `n2`, but `n2` can dial `n1`:
//!
//! 1. `n1` sends `DialBack` on the connection that `n2` has already opened.
//! 2. `n2` opens a second connection to `n1`, and sends `DialledBack` instead of a hello.
//! 3. The two swap roles on the new connection: `n1` sends the hello, as if it had dialed `n2`.
//!
//! The new connection passes the same checks as any dialed connection, so the rest of the server
//! treats it as one.

use raftwright_core::{NodeId, Time};
use raftwright_protocol::credential::Credential;
use raftwright_protocol::hello::{Hello, Role};
use raftwright_protocol::wire::Frame;

use super::Member;
use crate::server::binding::ConnectionId;

impl Member {
    /// Asks a peer to open a connection for this member. Does nothing unless the peer has an
    /// inbound connection on which to send the request.
    pub(super) fn ask_to_dial_back(&mut self, peer: NodeId) {
        if let Some(id) = self.connections.inbound(peer) {
            self.push(id, &Frame::DialBack);
        }
    }

    /// Offers a newly opened connection to the peer that requested it. From now on, this member
    /// treats the connection as inbound.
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

    /// Returns `true` if the connection was opened for a peer, but the hello comes from someone
    /// else. Any process may be listening at the peer's address, and that process has not passed
    /// the checks for inbound connections.
    pub(super) fn is_impostor(&self, id: ConnectionId, hello: &Hello) -> bool {
        let Some(peer) = self.connections.other_end(id).and_then(|end| end.opened_for) else {
            return false;
        };
        // The handshake verifies keys only for known members, so the incarnation (data directory
        // ID) must be the one in the configuration.
        let is_known = self
            .members()
            .members
            .get(&peer)
            .is_some_and(|it| it.incarnation == hello.from.incarnation);
        !(is_known
            && hello.from.id == Some(peer)
            && matches!(hello.role, Role::Peer | Role::Snapshot))
    }

    /// Adopts a connection that a peer has opened at this member's request, provided that the
    /// connection's credential matches the peer.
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
