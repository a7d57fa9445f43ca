//! Reports each request of a client on this member's own port when it ends, exactly once.
//!
//! The table needs no limit of its own. The fair queue limits the requests in progress, and the member
//! either responds to each request or closes its connection.

use std::collections::BTreeMap;
use std::net::IpAddr;

use raftwright_protocol::wire::EncodedFrame;
use raftwright_protocol::{Answer, Request, UserId};

use crate::replica::Origin;
use crate::server::{Action, ConnectionId};

/// A request of a remote client that has been answered, or whose connection has closed.
#[derive(Debug)]
pub struct EndedCall {
    /// The connection on which it arrived.
    pub connection: ConnectionId,
    /// Counts the calls of this member, from 1.
    pub number: u64,
    /// The authenticated user.
    pub user: UserId,
    /// The client's IP address.
    pub address: Option<IpAddr>,
    /// When it arrived, on the clock of [`Origin::since_us`].
    pub since_us: u64,
    /// What the client has asked for.
    pub request: Request,
    /// `None` if the connection has closed first. The request may still take effect then.
    pub answer: Option<Answer>,
    /// The reply, which the runtime sends once it has recorded the call. A report is sent separately.
    pub reply: Option<EncodedFrame>,
}

/// The calls in progress, by connection and number. A client's own IDs need not be unique.
#[derive(Debug, Default)]
pub(super) struct OpenCalls {
    pub(super) is_enabled: bool,
    last_number: u64,
    open: BTreeMap<(u64, u64), Box<EndedCall>>,
}

impl OpenCalls {
    /// Starts tracking a request, and gives `origin` its number.
    pub(super) fn begin(&mut self, origin: &mut Origin, request: &Request) {
        if !self.is_enabled {
            return;
        }
        self.last_number += 1;
        origin.call = self.last_number;
        let Origin { connection, call: number, user, address, since_us, .. } = *origin;
        let (connection, request) = (ConnectionId(connection), request.clone());
        let call = EndedCall {
            connection,
            number,
            user,
            address,
            since_us,
            request,
            answer: None,
            reply: None,
        };
        self.open.insert((connection.0, number), Box::new(call));
    }

    /// Adds `reply` to `out`, together with its call if that is tracked.
    pub(super) fn end(
        &mut self,
        origin: Origin,
        answer: Option<Answer>,
        reply: Action,
        out: &mut Vec<Action>,
    ) {
        let Some(mut call) = self.open.remove(&(origin.connection, origin.call)) else {
            return out.push(reply);
        };
        call.answer = answer;
        match reply {
            Action::Push { frame, .. } => call.reply = Some(frame),
            report => out.push(report),
        }
        out.push(Action::CallEnded(call));
    }

    /// Ends the calls of a connection that has closed.
    pub(super) fn end_all(&mut self, id: ConnectionId, out: &mut Vec<Action>) {
        let unanswered = self.open.extract_if((id.0, 0)..=(id.0, u64::MAX), |_, _| true);
        out.extend(unanswered.map(|(_, call)| Action::CallEnded(call)));
    }
}
