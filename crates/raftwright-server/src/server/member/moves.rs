//! Handles members that start at a different address than the one in the configuration.
//!
//! Such a server may be a member that has moved. It may also be running on a copy of the data
//! directory while the original is still running. The server cannot tell these cases apart, so it
//! follows one rule: **it opens no connection as a member until another member has dialed it.** A
//! copy therefore never votes and never disturbs the original.
//!
//! Members dial the address in the configuration, so an operator confirms a move by changing that
//! address. This requires a quorum. If so many members have moved that there is no quorum, the
//! operator passes the new addresses to each member as its list of initial members. A member then
//! dials any moved peer that it finds in its *own* list, and the leader writes the new addresses
//! into the configuration. A server's list confirms only the moves of its peers, never its own
//! move.
//!
//! # Example
//!
//! The members `n1`, `n2` and `n3` at `:1`, `:2` and `:3` restart at `:11`, `:12` and `:13`. Each
//! has the three new addresses as its list.
//!
//! 1. All three members wait. Each *probes* the old and the new addresses, which means that it asks
//!    the server there for its identity. A probe does not create a member connection.
//! 2. `n1` learns that `n2` is at `:12` and that all three old addresses are vacant. If a member
//!    still responded at an old address, the old cluster might be alive, and only that member could
//!    confirm the move.
//! 3. `n1` dials `n2`, so `n2` stops waiting. The other pairs do the same.
//! 4. The members elect a leader, which updates the three addresses one at a time.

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

/// Request number for the probes and address changes that this member initiates itself. All other
/// requests are numbered from 1.
pub(super) const INTERNAL_REQUEST: u64 = 0;

/// How long a member searches its list of initial members after a peer has announced a move in its
/// hello, in election timeouts.
const SEARCH_TIMEOUTS: u64 = 20;

/// What a member knows about its own move and about the moves of its peers.
#[derive(Debug, Default)]
pub(super) struct Moves {
    /// Set while this member's address is unconfirmed and no peer has dialed it yet.
    wait: Option<Wait>,
    /// `true` once a peer has dialed this member at the address that it was started with.
    is_dialled_here: bool,
    /// The address at which a peer last reached this member.
    reached_at: Option<String>,
    /// Time until which this member looks for moved peers in its list of initial members.
    search_until: Time,
    /// New addresses of peers that are not in the configuration yet.
    found: BTreeMap<NodeId, String>,
    /// Time of the next round of probes, and of the next attempt to update the configuration.
    next_round_at: Option<Time>,
}

/// The state of a member that is waiting to be dialed by a peer.
#[derive(Debug)]
struct Wait {
    /// The other members at the time of startup. Members that are added later do not count, because
    /// they cannot know the original of a copied data directory.
    peers: BTreeSet<NodeId>,
    /// Members, possibly including this one, that a probe did not find at their configured address.
    vacant: BTreeSet<NodeId>,
    /// Members that responded at their configured address. Entries are never removed, because a
    /// member that is missing later may only be restarting.
    seen: BTreeSet<NodeId>,
    /// Time by which a running peer would have dialed. `None` once the warning has been logged.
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
        self.next_round_at
    }

    /// Returns the address at which to dial a member: its new address if one was found, or else
    /// `known`, its address in the configuration.
    pub(super) fn address_of(&self, id: NodeId, known: &str) -> String {
        self.found.get(&id).map_or(known, String::as_str).to_owned()
    }

    /// Returns `true` if this peer must not be dialed yet, because this member is still waiting to
    /// be dialed.
    pub(super) fn must_not_dial(&self, peer: NodeId) -> bool {
        self.wait.as_ref().is_some_and(|wait| wait.peers.contains(&peer))
    }
}

impl Member {
    /// Returns `true` if this server was started at an address that is in neither its identity nor
    /// its log.
    fn has_moved(&self) -> bool {
        !self.settings.is_own_address(&self.me.address)
    }

    /// Returns `true` if, at startup, this server could not know whether its peers expect it at its
    /// current address.
    pub(super) fn was_address_in_doubt(&self) -> bool {
        self.has_moved() || self.settings.is_address_unconfirmed
    }

    /// Starts waiting to be dialed, if this member's address is unconfirmed and it has peers.
    pub(super) fn begin_moves(&mut self, now: Time, membership: &Membership) {
        let others =
            membership.members.iter().filter(|(id, it)| **id != self.me.id && !it.is_invited());
        let peers: BTreeSet<NodeId> = others.map(|(id, _)| *id).collect();
        if self.was_address_in_doubt() && !peers.is_empty() {
            let warn_at = Some(now + redial_time_max(self.settings.election_timeout));
            self.moves.wait =
                Some(Wait { peers, vacant: BTreeSet::new(), seen: BTreeSet::new(), warn_at });
            self.moves.next_round_at = Some(now);
        }
    }

    /// Probes the old and new addresses and, on the leader, proposes one address change. Runs once
    /// per election timeout while a move is in progress.
    pub(super) fn handle_moves(&mut self, now: Time) {
        if self.moves.next_round_at.is_none_or(|next_round_at| now < next_round_at) {
            return;
        }
        self.forget_finished_moves();
        for address in self.addresses_to_probe(now) {
            self.dials.dial(
                now,
                DialPurpose::Identify { request: INTERNAL_REQUEST, address },
                &mut self.actions,
            );
        }
        if let Some(wait) = &mut self.moves.wait
            && wait.warn_at.take_if(|at| *at <= now).is_some()
        {
            let text = format!(
                "waiting for another member to connect, because this server may be running on a \
                 copy of the data directory of the member at {}; start the other members or, if \
                 this member has moved, change its address",
                self.me.address
            );
            self.suggest_new_address(text);
        }
        if self.replica.raft().is_leader() {
            self.propose_new_address(now);
        }

        let Moves { wait, found, .. } = &self.moves;
        let is_in_progress = wait.is_some() || !found.is_empty() || self.is_searching(now);
        self.moves.next_round_at = is_in_progress.then_some(now + self.settings.election_timeout);
    }

    /// Clears the state of the moves that the configuration now reflects.
    fn forget_finished_moves(&mut self) {
        let members = &self.replica.raft().membership().members;
        self.moves.found.retain(|id, address| {
            members.get(id).is_some_and(|member| !is_same_address(&member.address, address))
        });

        // Once this member's own move is applied, stop announcing it. Peers then no longer accept
        // this address from their lists, so they cannot undo a later address change.
        let has_own_address = |membership: &Membership| {
            let own = membership.members.get(&self.me.id);
            own.is_some_and(|own| self.settings.is_own_address(&own.address))
        };
        if has_own_address(self.members()) && has_own_address(self.replica.final_membership().1) {
            self.dials.clear_moved();
            // Persist the new address. Otherwise, a later move back to the old address would not be
            // recognized as a move.
            if self.has_moved() {
                self.me.address = self.settings.address.to_string();
                self.actions.push(Action::Store(NodeState::Member(self.me.clone())));
            }
        }
    }

    /// Returns `true` if this member is searching its list for moved peers. It always searches
    /// until its own move is complete, because those peers may not know where to reach it.
    fn is_searching(&self, now: Time) -> bool {
        self.dials.own().moved || now < self.moves.search_until
    }

    /// Returns `true` if a member has this address in the configuration.
    fn is_configured(&self, address: &str) -> bool {
        self.members().members.values().any(|member| is_same_address(&member.address, address))
    }

    /// Returns the addresses from the list of initial members at which a moved peer may be
    /// listening.
    fn addresses_to_search(&self) -> Vec<String> {
        let others = self.settings.cluster.iter().map(ToString::to_string);
        let others: Vec<String> = others.filter(|it| !self.settings.is_own_address(it)).collect();
        let is_new = |address: &String| !self.is_configured(address);
        if self.has_moved() {
            // When members move together, one may take the old address of another.
            return if others.iter().any(is_new) { others } else { Vec::new() };
        }
        // Addresses from the original bootstrap list may simply be outdated, so they never confirm
        // a move. Otherwise, a stale copy at a member's former address could vote.
        let is_initial = |address: &String| {
            self.me.initial_members.iter().any(|it| is_same_address(&it.address, address))
        };
        others.into_iter().filter(|address| is_new(address) && !is_initial(address)).collect()
    }

    /// Returns the addresses to probe in this round.
    fn addresses_to_probe(&self, now: Time) -> BTreeSet<String> {
        let members = &self.members().members;
        let mut addresses = BTreeSet::new();
        if self.is_searching(now) {
            addresses.extend(self.addresses_to_search());
        }
        if let Some(wait) = &self.moves.wait {
            // Probe this member's own configured address only during a search. If this server is a
            // copy, the original logs each probe as a rejected connection.
            let own = (!addresses.is_empty()).then_some(&self.me.id);
            // Probe the peers too. All members may be waiting at once, so a probe counts as a dial
            // for a peer that is still at its configured address.
            let probed = wait.peers.iter().chain(own).filter_map(|id| members.get(id));
            addresses.extend(probed.map(|member| member.address.clone()));
        }
        addresses
    }

    /// Handles the result of a probe that [`Self::handle_moves`] sent to `address`. `answered` is
    /// the incarnation (data directory ID) of the server that responded, if any.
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
                // If this server runs on a copy of a data directory, its probe is rejected by the
                // original member as well as by an unrelated server. Only the incarnation shows
                // which of the two responded.
                if answered == Some(member.incarnation) {
                    wait.seen.insert(*id);
                } else {
                    wait.vacant.insert(*id);
                }
            }
            // If the original of this member responded, this server is a copy. It stops announcing
            // a move, so that no peer confirms the move from its list.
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
        // The peer may already be connected, through a connection that it opened for this member.
        // If that connection belongs to a different process, the probed server is a copy.
        let is_copy = self.connections.outbound(id).is_some()
            && self.binding.last_starts().get(&id) != Some(&from.boot());
        if are_originals_gone && !is_copy {
            self.dial_moved_peer(now, id, address);
        }
    }

    /// Returns the node ID of `server` if it is a member of this cluster that may have moved.
    fn moved_peer(&self, server: &PeerIdentity) -> Option<NodeId> {
        if server.cluster != Some(self.me.cluster) {
            return None;
        }
        let mut members = self.members().members.iter();
        let (id, _) = match server.id {
            Some(id) if server.moved => {
                members.find(|(known, it)| **known == id && it.incarnation == server.incarnation)?
            }
            // A server that is waiting for a repair reports no ID. It also cannot tell whether it
            // has moved, because it has no configuration to compare its address with.
            None if server.former_id.is_some() => {
                members.rfind(|(_, it)| it.incarnation == server.incarnation)?
            }
            _ => return None,
        };
        Some(*id)
    }

    /// Connects to a peer at `address` instead of its configured address.
    fn dial_moved_peer(&mut self, now: Time, id: NodeId, address: String) {
        let Some(member) = self.members().members.get(&id).cloned() else { return };
        let known = self.moves.address_of(id, &member.address);
        if id == self.me.id || is_same_address(&known, &address) {
            return;
        }
        self.moves.found.insert(id, address);
        self.moves.next_round_at.get_or_insert(now);
        let to = self.expected_identity(id, &member);
        self.dials.keep_connected(now, id.0, Role::Peer, to, &mut self.actions);
    }

    /// Updates the state of moves from the hello of another member. If the sender has moved, this
    /// member starts searching its list. If the sender meant to dial this member, this member stops
    /// waiting.
    pub(super) fn note_addresses_in_hello(
        &mut self,
        now: Time,
        id: ConnectionId,
        credential: Credential,
        hello: &Hello,
    ) {
        let Hello { from, to, .. } = hello;
        let is_peer = from.cluster == Some(self.me.cluster)
            && from.incarnation != self.me.incarnation
            && credential.allows(from.incarnation);
        if !is_peer {
            return;
        }
        if from.moved {
            self.moves.search_until = now + SEARCH_TIMEOUTS * self.settings.election_timeout;
            self.moves.next_round_at.get_or_insert(now);
        }

        let is_for_me = match to.incarnation {
            Some(incarnation) => incarnation == self.me.incarnation,
            None => is_same_address(&to.address, &self.me.address),
        };
        if !is_for_me {
            return;
        }
        self.moves.is_dialled_here |= self.settings.is_own_address(&to.address);
        // A connection that this member has opened for the peer says nothing about the address.
        if self.connections.other_end(id).is_some_and(|end| end.opened_for.is_none()) {
            self.moves.reached_at = Some(to.address.clone());
        }
        if self.moves.wait.take().is_some() {
            let membership = self.members().clone();
            self.dial_members(now, &membership);
        }
    }

    /// Returns `true` if a peer has confirmed this member's new address, but `membership` still has
    /// the old address.
    fn awaits_own_change(&self, membership: &Membership) -> bool {
        let own = membership.members.get(&self.me.id);
        self.dials.own().moved
            && self.moves.is_dialled_here
            && own.is_some_and(|own| own.address == self.me.address)
    }

    /// Proposes one configuration change with the new address of this member or of a connected
    /// peer.
    fn propose_new_address(&mut self, now: Time) {
        let mut moves = self.moves.found.clone();
        moves.retain(|id, _| self.connections.outbound(*id).is_some());
        if self.awaits_own_change(self.members()) {
            moves.insert(self.me.id, self.settings.address.to_string());
        }
        // Prefer an address that is free. A member that takes over another member's old address
        // must wait until the other member's address has been changed.
        let next = moves.into_iter().min_by_key(|(_, address)| self.is_configured(address));
        let Some((id, address)) = next else { return };
        // The request ID is unique, because each boot has its own nonce.
        let request = RequestId(u128::from(self.dials.own().nonce) << 64 | u128::from(now.0));
        let change = MemberChange::Update { member: MemberName::Id(id), address };
        let origin = Origin { connection: LOCAL, request: INTERNAL_REQUEST, ..Origin::default() };
        self.requests.push((origin, Request::Change { request, change }));
    }

    /// Handles the reply to a proposed address change. A failed change is retried in a later round.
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
                let text = format!("cannot update the address of a moved member: {reason}");
                self.actions.push(Action::WarnProtocolError(text));
            }
            _ => {}
        }
    }

    /// Warns the operator if this member's address in the configuration differs from its actual
    /// address.
    ///
    /// The warning is skipped while the member is waiting to be dialed, because that state has its
    /// own warning. It is also skipped after a confirmed move, because the configuration is about
    /// to change.
    pub(super) fn warn_of_other_address(&mut self, membership: &Membership) {
        if self.moves.wait.is_some() || self.awaits_own_change(membership) {
            return;
        }
        let Some(own) = membership.members.get(&self.me.id) else { return };
        if !self.settings.is_own_address(&own.address) {
            let what = format!(
                "the other members expect this member at {}; start it there with this data \
                 directory",
                own.address
            );
            if self.was_address_in_doubt() {
                self.suggest_new_address(format!("{what}, or change its address"));
            } else {
                self.actions.push(Action::Log(Notice::Warning(what)));
            }
        }
    }

    /// Returns the address of this server if the configuration lists another one for it. Existing
    /// connections hide such a mistake until they break. An address at which a peer has reached this
    /// server is only another name for it.
    pub(super) fn unexpected_address(&self) -> Option<String> {
        let expected = &self.members().members.get(&self.me.id)?.address;
        let is_right = self.settings.is_own_address(expected)
            || self.moves.reached_at.as_ref().is_some_and(|it| is_same_address(it, expected));
        (!is_right).then(|| self.settings.address.to_string())
    }

    /// Logs a problem that can be fixed by changing this member's configured address to the address
    /// of this server.
    fn suggest_new_address(&mut self, text: String) {
        let address = self.has_moved().then(|| self.settings.address.to_string());
        self.actions.push(Action::Log(Notice::OtherAddress { text, member: self.me.id, address }));
    }
}

/// Returns `true` if both strings are certainly the same address, for example `:9990` and
/// `localhost:9990`. Host names are not resolved.
pub(super) fn is_same_address(one: &str, other: &str) -> bool {
    if one == other {
        return true;
    }
    match (one.parse::<Address>(), other.parse::<Address>()) {
        (Ok(one), Ok(other)) => one.is_same_address(&other),
        _ => false,
    }
}
