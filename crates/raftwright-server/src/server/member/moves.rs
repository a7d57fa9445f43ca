//! Members that start at another address than the one in the configuration.
//!
//! Such a server may be a member that has moved. It may also run on a copy of the data directory, beside the original.
//! It cannot tell which, so there is one rule: **it opens no connection as a member until another member has dialled
//! it.** A copy therefore neither votes nor disturbs its original.
//!
//! Members dial the address in the configuration, so an operator confirms a move by changing that address. That needs
//! a quorum. If too many members have moved for a quorum, the operator gives each member the new addresses as its list
//! of initial members. A member then dials a moved peer that it finds in its *own* list, and the leader writes the new
//! addresses into the configuration. A server's list never confirms the server itself.
//!
//! For example, the members at `:1`, `:2` and `:3` restart at `:11`, `:12` and `:13`, each with these three as its list:
//!
//! 1. All three wait. Each asks who listens at the old and at the new addresses. These questions bind nothing.
//! 2. `n1` learns that `n2` is at `:12`, and that all three old addresses are vacant. If a member still answered at one
//!    of them, the old cluster might be alive, and only that member could confirm the move.
//! 3. `n1` dials `n2`, which ends the wait of `n2`. The other pairs do the same.
//! 4. They elect a leader, which changes the three addresses one at a time.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{Membership, NodeId, RequestId, Time};
use raftwright_log::NodeState;
use raftwright_protocol::credential::Credential;
use raftwright_protocol::hello::{Hello, PeerIdentity, Role, Welcome};
use raftwright_protocol::{
    Address, Answer, Changed, MemberChange, MemberName, Reason, Refusal, Reply, Request,
};

use super::{Action, Member};
use crate::notice::Notice;
use crate::replica::Origin;
use crate::server::LOCAL;
use crate::server::binding::ConnectionId;
use crate::server::dials::{DialPurpose, redial_time_max};

/// Request number of this member's own identity requests and address changes. All other requests are numbered from 1.
pub(super) const OWN: u64 = 0;

/// Election timeouts for which a member searches its list after a peer has stated in a hello that it has moved.
const SEARCH_TIMEOUTS: u64 = 20;

/// What a member knows about its own move and about the moves of its peers.
#[derive(Debug, Default)]
pub(super) struct Moves {
    /// Set until a peer has dialled this member, if its address is in doubt.
    wait: Option<Wait>,
    /// A peer has dialled this member at the address that it was started with.
    is_dialled_here: bool,
    /// Time until which this member looks for moved peers in its list of initial members.
    search_until: Time,
    /// New addresses of peers that are not in the configuration yet.
    found: BTreeMap<NodeId, String>,
    /// Time of the next round of questions, and of the next attempt to update the configuration.
    again: Option<Time>,
}

/// The wait for the first dial of a peer.
#[derive(Debug)]
struct Wait {
    /// The other members at the start. A later one cannot know the original of a copy.
    peers: BTreeSet<NodeId>,
    /// Members, including this one, that were missing at their address in the configuration.
    vacant: BTreeSet<NodeId>,
    /// Members that have answered at their address in the configuration. This is never forgotten, because an original
    /// that is missing later may only be restarting.
    seen: BTreeSet<NodeId>,
    /// Time by which a running peer would have dialled; `None` once the operator is told.
    warn_at: Option<Time>,
}

impl Wait {
    /// Returns `true` if nothing suggests that the cluster still runs at its old addresses.
    fn are_originals_gone(&self, me: NodeId) -> bool {
        self.seen.is_empty() && self.vacant.contains(&me) && self.peers.is_subset(&self.vacant)
    }
}

impl Moves {
    /// Returns the time at which [`Member::handle_moves`] must be called.
    pub(super) const fn next_deadline(&self) -> Option<Time> {
        self.again
    }

    /// Returns the address to dial for a member that has the address `known` in the configuration.
    pub(super) fn address_of(&self, id: NodeId, known: &str) -> String {
        self.found.get(&id).map_or(known, String::as_str).to_owned()
    }

    /// Returns `true` if this peer must not be dialled yet.
    pub(super) fn holds_back(&self, peer: NodeId) -> bool {
        self.wait.as_ref().is_some_and(|wait| wait.peers.contains(&peer))
    }
}

impl Member {
    /// Returns `true` if this server was started at an address that neither its identity nor its log had.
    fn has_moved(&self) -> bool {
        !self.settings.is_own_address(&self.me.address)
    }

    /// Returns `true` if this server could not know at its start whether its peers look for it where it listens.
    pub(super) fn was_address_in_doubt(&self) -> bool {
        self.has_moved() || self.settings.is_address_unconfirmed
    }

    /// Begins the wait if this member's address is in doubt.
    pub(super) fn begin_moves(&mut self, now: Time, membership: &Membership) {
        let others =
            membership.members.iter().filter(|(id, it)| **id != self.me.id && !it.is_invited());
        let peers: BTreeSet<NodeId> = others.map(|(id, _)| *id).collect();
        if self.was_address_in_doubt() && !peers.is_empty() {
            let warn_at = Some(now + redial_time_max(self.settings.election_timeout));
            self.moves.wait =
                Some(Wait { peers, vacant: BTreeSet::new(), seen: BTreeSet::new(), warn_at });
            self.moves.again = Some(now);
        }
    }

    /// Once in each election timeout: asks who listens at the old and new addresses, and lets a leader propose one new
    /// address for the configuration.
    pub(super) fn handle_moves(&mut self, now: Time) {
        if self.moves.again.is_none_or(|again| now < again) {
            return;
        }
        self.forget_finished_moves();
        for address in self.addresses_to_ask(now) {
            self.dials.dial(now, DialPurpose::Meet { request: OWN, address }, &mut self.actions);
        }
        if let Some(wait) = &mut self.moves.wait
            && wait.warn_at.take_if(|at| *at <= now).is_some()
        {
            let text = format!(
                "waiting for another member to dial this one, because this server may run on a copy of the data \
                 directory of the member at {}. Start the other members; if this member has moved, change its address",
                self.me.address
            );
            self.suggest_new_address(text);
        }
        if self.replica.raft().is_leader() {
            self.propose_new_address(now);
        }

        let Moves { wait, found, .. } = &self.moves;
        let goes_on = wait.is_some() || !found.is_empty() || self.is_searching(now);
        self.moves.again = goes_on.then_some(now + self.settings.election_timeout);
    }

    /// Forgets the new addresses that the configuration has by now.
    fn forget_finished_moves(&mut self) {
        let members = &self.replica.raft().membership().members;
        self.moves.found.retain(|id, address| {
            members.get(id).is_some_and(|member| !is_same_address(&member.address, address))
        });

        // From now on no peer accepts this address from its list. So a later change of the address is not undone.
        let has_own_address = |membership: &Membership| {
            let own = membership.members.get(&self.me.id);
            own.is_some_and(|own| self.settings.is_own_address(&own.address))
        };
        if has_own_address(self.members()) && has_own_address(self.replica.final_membership().1) {
            self.dials.clear_moved();
            // Without this, a later move back to the old address would not be recognised as a move.
            if self.has_moved() {
                self.me.address = self.settings.address.to_string();
                self.actions.push(Action::Store(NodeState::Member(self.me.clone())));
            }
        }
    }

    /// Returns `true` if this member looks for moved peers in its list. Until its own move is complete, they may not know
    /// where to reach it.
    fn is_searching(&self, now: Time) -> bool {
        self.dials.own().moved || now < self.moves.search_until
    }

    /// Returns `true` if a member has this address in the configuration.
    fn is_configured(&self, address: &str) -> bool {
        self.members().members.values().any(|member| is_same_address(&member.address, address))
    }

    /// Returns the addresses in the list of initial members at which a moved peer may listen.
    fn addresses_to_search(&self) -> Vec<String> {
        let others = self.settings.cluster.iter().map(ToString::to_string);
        let others: Vec<String> = others.filter(|it| !self.settings.is_own_address(it)).collect();
        let is_new = |address: &String| !self.is_configured(address);
        if self.has_moved() {
            // When members move together, one may take the old address of another.
            return if others.iter().any(is_new) { others } else { Vec::new() };
        }
        // The list that created the cluster may just be outdated, so it confirms no move. Otherwise a stale copy at a
        // member's former address could vote.
        let is_initial = |address: &String| {
            self.me.initial_members.iter().any(|it| is_same_address(&it.address, address))
        };
        others.into_iter().filter(|address| is_new(address) && !is_initial(address)).collect()
    }

    /// Returns the addresses at which this member asks for the server's identity in this round.
    fn addresses_to_ask(&self, now: Time) -> BTreeSet<String> {
        let members = &self.members().members;
        let mut addresses = BTreeSet::new();
        if self.is_searching(now) {
            addresses.extend(self.addresses_to_search());
        }
        if let Some(wait) = &self.moves.wait {
            // The original of a copy logs the question as a refused connection, so it is asked only for a search.
            let own = (!addresses.is_empty()).then_some(&self.me.id);
            // All members may wait at once. So the question also counts as a dial for a peer that is at its address.
            let asked = wait.peers.iter().chain(own).filter_map(|id| members.get(id));
            addresses.extend(asked.map(|member| member.address.clone()));
        }
        addresses
    }

    /// Handles the answer to a question of [`Self::handle_moves`].
    pub(super) fn handle_identity_at_address(
        &mut self,
        now: Time,
        address: String,
        answered: Option<u128>,
        answer: Result<(ConnectionId, Welcome), Reason>,
    ) {
        if let Some(wait) = &mut self.moves.wait {
            let members = self.replica.raft().membership().members.iter();
            for (id, member) in members.filter(|(_, it)| is_same_address(&it.address, &address)) {
                // An original refuses its own copy, and so does an unrelated server. Only the incarnation tells them apart.
                if answered == Some(member.incarnation) {
                    wait.seen.insert(*id);
                } else {
                    wait.vacant.insert(*id);
                }
            }
            // A server that has met its own original is a copy. It stops claiming a move, so no list confirms it.
            if wait.seen.contains(&self.me.id) {
                self.dials.clear_moved();
            }
        }

        let Ok((connection, Welcome { from, .. })) = answer else { return };
        self.actions.push(Action::Close(connection));
        let Some(id) = self.moved_peer(&from) else { return };
        let are_originals_gone = match &self.moves.wait {
            Some(wait) => wait.are_originals_gone(self.me.id),
            None => true,
        };
        // The peer may be connected already, on a connection that it has opened for this member. If another process is
        // connected under its id, this one is a copy.
        let is_copy = self.connections.outbound(id).is_some()
            && self.binding.last_starts().get(&id) != Some(&from.boot());
        if are_originals_gone && !is_copy {
            self.dial_moved_peer(now, id, address);
        }
    }

    /// Returns the id of the server with this identity, if it is a member of this cluster that may have moved.
    fn moved_peer(&self, server: &PeerIdentity) -> Option<NodeId> {
        if server.cluster != Some(self.me.cluster) {
            return None;
        }
        let mut members = self.members().members.iter();
        let (id, _) = match server.id {
            Some(id) if server.moved => {
                members.find(|(known, it)| **known == id && it.incarnation == server.incarnation)?
            }
            // A server that waits for a repair states no id, and has no configuration to compare its address with.
            None if server.former_id.is_some() => {
                members.rfind(|(_, it)| it.incarnation == server.incarnation)?
            }
            _ => return None,
        };
        Some(*id)
    }

    /// Connects to a peer at `address`, although the configuration has another address for it.
    fn dial_moved_peer(&mut self, now: Time, id: NodeId, address: String) {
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

    /// Handles a hello of another member of this cluster: ends the wait if it has dialled this member, and begins a
    /// search if it has moved.
    pub(super) fn note_addresses_in_hello(
        &mut self,
        now: Time,
        credential: Credential,
        hello: &Hello,
    ) {
        let Hello { from, to, .. } = hello;
        let is_peer = from.cluster == Some(self.me.cluster)
            && from.incarnation != self.me.incarnation
            && credential.allows(from.incarnation);
        let is_for_me = || match to.incarnation {
            Some(incarnation) => incarnation == self.me.incarnation,
            None => is_same_address(&to.address, &self.me.address),
        };
        if is_peer && from.moved {
            self.moves.search_until = now + SEARCH_TIMEOUTS * self.settings.election_timeout;
            self.moves.again.get_or_insert(now);
        }
        if !is_peer || !is_for_me() {
            return;
        }
        self.moves.is_dialled_here |= self.settings.is_own_address(&to.address);
        if self.moves.wait.take().is_some() {
            let membership = self.members().clone();
            self.dial_members(now, &membership);
        }
    }

    /// Returns `true` if a peer has confirmed the new address of this member, and `membership` still has the old one.
    fn awaits_own_change(&self, membership: &Membership) -> bool {
        let own = membership.members.get(&self.me.id);
        self.dials.own().moved
            && self.moves.is_dialled_here
            && own.is_some_and(|own| own.address == self.me.address)
    }

    /// Proposes to enter the new address of this member, or of a connected peer, into the configuration.
    fn propose_new_address(&mut self, now: Time) {
        let mut moves = self.moves.found.clone();
        moves.retain(|id, _| self.connections.outbound(*id).is_some());
        if self.awaits_own_change(self.members()) {
            moves.insert(self.me.id, self.settings.address.to_string());
        }
        // A member that takes the old address of another one must wait until that one's address has changed.
        let next = moves.into_iter().min_by_key(|(_, address)| self.is_configured(address));
        let Some((id, address)) = next else { return };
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

    /// Warns the operator if the configuration has another address for this member than its own. A member that still
    /// waits has a warning of its own, and after a confirmed move the configuration is about to change.
    pub(super) fn warn_of_other_address(&mut self, membership: &Membership) {
        if self.moves.wait.is_some() || self.awaits_own_change(membership) {
            return;
        }
        let Some(own) = membership.members.get(&self.me.id) else { return };
        if !self.settings.is_own_address(&own.address) {
            let what = format!(
                "the other members look for this one at {}: start it there, with this data \
                 directory",
                own.address
            );
            match self.was_address_in_doubt() {
                true => self.suggest_new_address(format!("{what}, or change its address")),
                false => self.actions.push(Action::Log(Notice::Warning(what))),
            }
        }
    }

    /// Logs a problem that goes away if the configuration gets the address of this server.
    fn suggest_new_address(&mut self, text: String) {
        let address = self.has_moved().then(|| self.settings.address.to_string());
        self.actions.push(Action::Log(Notice::OtherAddress { text, member: self.me.id, address }));
    }
}

/// Returns `true` if both texts are certainly the same address, such as `:9990` and
/// `localhost:9990`. No name is resolved.
pub(super) fn is_same_address(one: &str, other: &str) -> bool {
    let parsed = |text: &str| text.parse::<Address>().ok();
    one == other || parsed(one).zip(parsed(other)).is_some_and(|(a, b)| a.is_same_address(&b))
}
