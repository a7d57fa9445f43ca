//! Status of a server that is no member of a cluster, and its replies to clients.

use raftwright_protocol::{
    Address, Answer, KnownMember, MembershipState, NodeStatus, Reason, Refusal, Reply, Request,
    ServerReport, ServerRole,
};

use super::super::Settings;
use super::super::action::Action;
use super::Joining;
use crate::replica::Origin;

impl Joining {
    /// Answers a client's request for the status or for a new cluster, and refuses any other,
    /// because this server is no member.
    pub fn handle_request(&mut self, origin: Origin, request: &Request) {
        let answer = match (request, self.membership_state) {
            (Request::Init, _) => return self.handle_init(origin),
            (Request::Report(sections), _) => {
                Answer::Report(Box::new(ServerReport::of(self.status(), *sections)))
            }
            (_, MembershipState::Removed { at }) => {
                Refusal::not_applied(Reason::Removed { at }).into()
            }
            _ => Refusal::not_applied(Reason::NotReady).into(),
        };
        self.answer(origin, answer);
    }

    /// Sends the answer to a request.
    pub(super) fn answer(&mut self, origin: Origin, answer: Answer) {
        let is_report = matches!(answer, Answer::Report(_));
        let reply = Reply { answer, forwarded_to: None };
        if is_report {
            self.actions.push(Action::Report { origin, reply: Box::new(reply) });
            return;
        }
        self.send(Action::reply(origin, reply));
    }

    /// Returns the status of this server, which is no member of a cluster.
    fn status(&self) -> NodeStatus {
        NodeStatus {
            address: self.own.address.clone(),
            cluster: self.own.cluster,
            membership_state: self.membership_state,
            role: match self.membership_state {
                MembershipState::Removed { .. } => ServerRole::Removed,
                _ => ServerRole::Waiting,
            },
            version: env!("CARGO_PKG_VERSION").into(),
            members: self.initial_members(),
            newest_format: self.settings.newest_format,
            awaits_init: self.awaits_init(),
            claims: self.claims.iter().cloned().collect(),
            ..NodeStatus::default()
        }
    }

    /// Returns the initial members that this server was started with, if it is one of them.
    fn initial_members(&self) -> Vec<KnownMember> {
        let Settings { cluster, address: own, .. } = &self.settings;
        let is_listed = cluster.iter().any(|other| other.is_same_address(own));
        if self.bootstrap.is_none() || !is_listed || self.settings.needs_init() {
            return Vec::new();
        }
        let known = |address: &Address| KnownMember {
            id: None,
            address: address.to_string(),
            voter: true,
            old_voter: false,
        };
        cluster.iter().map(known).collect()
    }
}
