//! Tracks the client requests that this member has forwarded to the leader, so that the leader's
//! replies can be routed back to the clients.

use std::collections::BTreeMap;

use raftwright_core::{Direction, NodeId};
use raftwright_protocol::{Answer, Outcome, Reason, Reply, Request};

use crate::replica::{Forward, LOCAL, Origin, Ready};

/// Bit that marks an in-process client in [`Forward::client`], so that its number cannot collide
/// with a connection ID. [`URGENT`](crate::replica::URGENT) has this bit set.
const IN_PROCESS_BIT: u64 = 1 << 63;

/// Forwarded requests that await a reply, keyed by request number.
///
/// Each request is answered once: with the leader's reply, or with "outcome unknown" when no reply
/// can be expected any more.
#[derive(Debug, Default)]
pub(crate) struct Forwards(BTreeMap<u64, ForwardedRequest>);

/// A client's request that was forwarded to the leader and not answered yet.
#[derive(Debug)]
struct ForwardedRequest {
    origin: Origin,
    to: NodeId,
    /// Such a write may have been sent on either connection.
    is_without_session: bool,
    /// `Some` if the request is a leadership transfer. The inner value is the address of the
    /// target, if the client specified one.
    transfer: Option<Option<String>>,
}

impl Forwards {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records a request that is forwarded to the leader `to`. Returns the [`Forward`] that must be
    /// sent.
    pub(crate) fn add(
        &mut self,
        number: u64,
        to: NodeId,
        origin: Origin,
        request: Request,
    ) -> Forward {
        let transfer = match &request {
            Request::Transfer { to } => Some(to.clone()),
            _ => None,
        };
        let is_without_session = request.is_without_session();
        let forwarded = ForwardedRequest { origin, to, is_without_session, transfer };
        assert!(self.0.insert(number, forwarded).is_none(), "request {number} is forwarded twice");
        let Origin { connection, client, owner, user, address, certificate, .. } = origin;
        let client = if connection == LOCAL { IN_PROCESS_BIT | client } else { connection };
        Forward { to, number, client, owner, user, address, certificate, request }
    }

    /// Forgets the requests of a closed connection.
    pub(crate) fn drop_requests_of_connection(&mut self, connection: u64) {
        self.0.retain(|_, forwarded| forwarded.origin.connection != connection);
    }

    /// Relays the leader's reply to the client that sent the request.
    pub(crate) fn answer_forwarded(
        &mut self,
        number: u64,
        mut reply: Reply,
        leader: Option<String>,
        ready: &mut Ready,
    ) {
        if let Some(ForwardedRequest { origin, .. }) = self.0.remove(&number) {
            reply.forwarded_to = leader;
            ready.replies.push((origin, reply));
        }
    }

    /// Fails the requests that were forwarded to `peer`, because the connection was lost. Their
    /// outcome is unknown, since they may or may not have arrived.
    pub(crate) fn fail_forwards_to(&mut self, peer: NodeId, lost: Direction, ready: &mut Ready) {
        let is_outbound = lost == Direction::Outbound;
        self.give_up_forwards(|it| it.to == peer && (is_outbound || it.is_without_session), ready);
    }

    /// Handles a change of leader. `leader` is the ID and address of the new leader, or `None` if
    /// there is no leader.
    ///
    /// Requests that were forwarded to a former leader fail with an unknown outcome, because a hung
    /// leader may never reply. The exception is a leadership transfer, which succeeds if the new
    /// leader is the requested target or the client specified no target.
    pub(crate) fn handle_leader_change(
        &mut self,
        leader: Option<(NodeId, String)>,
        ready: &mut Ready,
    ) {
        let Some((leader, address)) = leader else {
            // Keep transfers pending, because their result depends on who becomes the next leader.
            return self.give_up_forwards(|forwarded| forwarded.transfer.is_none(), ready);
        };
        let is_target = |wanted: &Option<String>| wanted.as_ref().is_none_or(|to| *to == address);
        let done = self.0.extract_if(.., |_, forwarded| {
            forwarded.to != leader && forwarded.transfer.as_ref().is_some_and(is_target)
        });
        for (_, forwarded) in done {
            ready.reply(forwarded.origin, Answer::Transferred { to: address.clone() });
        }
        self.give_up_forwards(|forwarded| forwarded.to != leader, ready);
    }

    fn give_up_forwards(&mut self, lost: impl Fn(&ForwardedRequest) -> bool, ready: &mut Ready) {
        for (_, forwarded) in self.0.extract_if(.., |_, forwarded| lost(forwarded)) {
            ready.reject(forwarded.origin, Outcome::Unknown, Reason::LeaderLost);
        }
    }
}
