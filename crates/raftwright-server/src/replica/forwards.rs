//! Client requests that this member has forwarded to the leader.

use std::collections::BTreeMap;

use raftwright_core::NodeId;
use raftwright_protocol::{Answer, Outcome, Reason, Reply, Request};

use super::{Forward, LOCAL, Origin, Ready};

/// Bit in a forwarded client number that marks a client inside this process, so that its number cannot collide with a
/// connection id. [`URGENT`](super::URGENT) has this bit set.
const INSIDE: u64 = 1 << 63;

/// Forwarded requests without a reply, by number. Each is answered once: with the leader's reply,
/// or with an unknown outcome when that can no longer arrive.
#[derive(Debug, Default)]
pub(super) struct Forwards(BTreeMap<u64, ForwardedRequest>);

/// A client's request that was forwarded to the leader and not answered yet.
#[derive(Debug)]
struct ForwardedRequest {
    origin: Origin,
    to: NodeId,
    /// Target of the transfer if the request is one; `Some(None)` if the client named no target.
    transfer: Option<Option<String>>,
}

impl Forwards {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records a request until the leader `to` replies. Returns the [`Forward`] that the driver must send.
    pub(super) fn add(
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
        self.0.insert(number, ForwardedRequest { origin, to, transfer });
        let Origin { connection, client, owner, user, .. } = origin;
        let client = if connection == LOCAL { INSIDE | client } else { connection };
        Forward { to, number, client, owner, user, request }
    }

    /// Forgets the requests of a closed connection.
    pub(super) fn drop_requests_of_connection(&mut self, connection: u64) {
        self.0.retain(|_, forwarded| forwarded.origin.connection != connection);
    }

    /// Passes the leader's reply to a forwarded request on to the client.
    pub(super) fn answer_forwarded(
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

    /// Gives up client requests that were forwarded over a lost connection: they may or may not
    /// have arrived.
    pub(super) fn fail_forwards_to(&mut self, peer: NodeId, ready: &mut Ready) {
        self.give_up_forwards(|forwarded| forwarded.to == peer, ready);
    }

    /// Handles a new leader, or the loss of one. Requests forwarded to a former leader are given
    /// up, because a leader that hangs may never answer.
    ///
    /// A forwarded transfer succeeds if the new leader is the requested target, or if none was
    /// named.
    pub(super) fn handle_leader_change(
        &mut self,
        leader: Option<(NodeId, String)>,
        ready: &mut Ready,
    ) {
        let Some((leader, address)) = leader else {
            // A transfer stays pending while there is no leader, because the next leader decides its result.
            return self.give_up_forwards(|forwarded| forwarded.transfer.is_none(), ready);
        };
        let meant = |wanted: &Option<String>| wanted.as_ref().is_none_or(|to| *to == address);
        let done = self.0.extract_if(.., |_, forwarded| {
            forwarded.to != leader && forwarded.transfer.as_ref().is_some_and(meant)
        });
        for (_, forwarded) in done {
            ready.reply(forwarded.origin, Answer::Transferred { to: address.clone() });
        }
        self.give_up_forwards(|forwarded| forwarded.to != leader, ready);
    }

    fn give_up_forwards(&mut self, lost: impl Fn(&ForwardedRequest) -> bool, ready: &mut Ready) {
        for (_, forwarded) in self.0.extract_if(.., |_, forwarded| lost(forwarded)) {
            ready.refuse(forwarded.origin, Outcome::Unknown, Reason::LeaderLost);
        }
    }
}
