//! Members whose address differs from the configuration, because they were started with `--moved`.
//!
//! Such a server asks at each address of its list of initial members which member listens there, and says in its
//! hello that it has moved. Its peers then dial its new address. The leader writes the new addresses into the
//! configuration, one at a time.

use std::collections::BTreeMap;

use raftwright_core::{NodeId, RequestId, Time};
use raftwright_protocol::hello::{Role, Welcome};
use raftwright_protocol::{
    Address, Answer, Changed, MemberChange, MemberName, Reason, Refusal, Reply, Request,
};

use super::{Action, Member};
use crate::notice::Notice;
use crate::replica::Origin;
use crate::server::LOCAL;
use crate::server::binding::ConnectionId;
use crate::server::dials::DialPurpose;

/// Request number of this member's own identity requests and address changes. All other requests are numbered from 1.
pub(super) const OWN: u64 = 0;

/// New addresses of members that have moved, and the time of the next search for them.
#[derive(Debug)]
pub(super) struct MovedMembers {
    /// Addresses that are not in the configuration yet.
    found: BTreeMap<NodeId, String>,
    /// Time of the next search for moved members, and of the next attempt to update the configuration.
    again: Option<Time>,
}

impl MovedMembers {
    /// Creates the state with the time of the first search, if this server was started with `--moved`.
    pub(super) const fn new(first_search: Option<Time>) -> Self {
        Self { found: BTreeMap::new(), again: first_search }
    }

    /// Returns the time of the next search for members that have moved.
    pub(super) const fn next_deadline(&self) -> Option<Time> {
        self.again
    }

    /// Returns the address to dial for a member that has the address `known` in the configuration.
    pub(super) fn address_of(&self, id: NodeId, known: &str) -> String {
        self.found.get(&id).map_or(known, String::as_str).to_owned()
    }
}

impl Member {
    /// Looks for disconnected members at the addresses in the list of initial members. A leader also proposes one new
    /// address for the configuration.
    pub(super) fn search_moved_members(&mut self, now: Time) {
        if self.moves.again.is_none_or(|again| now < again) {
            return;
        }
        let members = self.members().members.clone();
        let differs = |id: &NodeId, address: &String| {
            members.get(id).is_some_and(|member| !is_same_address(&member.address, address))
        };
        self.moves.found.retain(|id, address| differs(id, address));
        let goes_on = self.settings.moved || !self.moves.found.is_empty();
        self.moves.again = goes_on.then_some(now + self.settings.election_timeout);
        let is_linked = |id| self.connections.outbound(id).is_some();
        let is_lost = |id: &NodeId| *id != self.me.id && !is_linked(*id);
        if self.settings.moved && members.keys().any(is_lost) {
            for address in self.settings.cluster.clone() {
                if !address.is_same_address(&self.settings.address) {
                    let meet = DialPurpose::Meet { request: OWN, address: address.to_string() };
                    self.dials.dial(now, meet, &mut self.actions);
                }
            }
        }
        if self.replica.raft().is_leader() {
            let own = (self.me.id, self.settings.address.to_string());
            let own = Some(own).filter(|(id, address)| self.settings.moved && differs(id, address));
            let others = self.moves.found.iter().filter(|(id, _)| is_linked(**id));
            let mut moved = own.into_iter().chain(others.map(|(id, at)| (*id, at.clone())));
            if let Some((id, address)) = moved.next() {
                self.propose_new_address(now, id, address);
            }
        }
    }

    /// Proposes to enter the new address of a moved member into the configuration.
    fn propose_new_address(&mut self, now: Time, id: NodeId, address: String) {
        // This id is never used twice, because each start has its own nonce.
        let request = RequestId(u128::from(self.dials.own().nonce) << 64 | u128::from(now.0));
        let change = MemberChange::Update { member: MemberName::Id(id), address };
        let origin = Origin { connection: LOCAL, request: OWN, ..Origin::default() };
        self.requests.push((origin, Request::Change { request, change }));
    }

    /// Handles the reply to the change of a moved member's address. A change that failed is tried
    /// again later.
    pub(super) fn handle_address_change_reply(&mut self, reply: &Reply) {
        match &reply.answer {
            Answer::Changed(changed @ Changed::Updated { .. }) => {
                self.actions.push(Action::Log(Notice::Fact(changed.to_string())));
            }
            Answer::Refused(Refusal { reason, .. })
                if matches!(
                    reason,
                    Reason::HostlessCluster { .. } | Reason::AddressTaken { .. }
                ) =>
            {
                let text = format!("the new address of a member cannot be entered: {reason}");
                self.actions.push(Action::WarnProtocolError(text));
            }
            _ => {}
        }
    }

    /// Handles the identity of the server at an address in the list of initial members, where a moved member may
    /// listen.
    pub(super) fn handle_identity_at_address(
        &mut self,
        now: Time,
        address: String,
        answer: Result<(ConnectionId, Welcome), Reason>,
    ) {
        let Ok((connection, Welcome { from, .. })) = answer else { return };
        self.actions.push(Action::Close(connection));
        // A damaged server states no id, but must be found for its repair. So it is recognised by its incarnation.
        let newest =
            self.members().members.iter().rfind(|(_, it)| it.incarnation == from.incarnation);
        let awaited = from.former_id.and(newest).map(|(id, _)| *id);
        let Some(id) = from.id.or(awaited) else { return };
        let is_it = from.cluster == Some(self.me.cluster)
            && self.members().members.get(&id).is_some_and(|m| m.incarnation == from.incarnation);
        // A connected member has been found already.
        if is_it && self.connections.outbound(id).is_none() {
            self.note_move(now, id, address);
        }
    }

    /// Records that a member listens at `address`, although the configuration has another address
    /// for it.
    pub(super) fn note_move(&mut self, now: Time, id: NodeId, address: String) {
        let Some(member) = self.members().members.get(&id).cloned() else { return };
        let known = self.moves.address_of(id, &member.address);
        if id == self.me.id || is_same_address(&known, &address) {
            return;
        }
        self.moves.found.insert(id, address);
        self.moves.again.get_or_insert(now);
        let to = self.expected_identity(id, &member);
        self.dials.keep_connected(now, id.0, Role::Peer, to, &mut self.actions);
    }
}

/// Returns `true` if both texts are certainly the same address, such as `:9990` and
/// `localhost:9990`. No name is resolved.
pub(super) fn is_same_address(one: &str, other: &str) -> bool {
    let parsed = |text: &str| text.parse::<Address>().ok();
    one == other || parsed(one).zip(parsed(other)).is_some_and(|(a, b)| a.is_same_address(&b))
}
