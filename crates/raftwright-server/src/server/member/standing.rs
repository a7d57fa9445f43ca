//! A running member's part in a meeting of related clusters (see `succession.rs`): it tracks how long
//! its cluster has been serving, postpones elections, and stops if it is superseded.
//!
//! To postpone elections, the member holds back its vote requests and responses. The core needs no
//! support for that, because Raft tolerates any delay of a message.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{Message, NodeId, Time};
use raftwright_log::{Boot, NodeState};
use raftwright_protocol::hello::{Hello, HelloReason, PeerIdentity, Service, contains_start};
use raftwright_protocol::report::signals::Dispute;

use super::admission::is_dialled;
use super::{Action, End, Member};
use crate::notice::Notice;
use crate::replica::OutgoingMessage;
use crate::server::LISTENING_TIMEOUTS;
use crate::server::succession::{Verdict, is_predecessor, judge};

const LISTENING: &str = "listening for members of the old cluster before the first election";

/// What a member knows about its cluster's right to serve.
#[derive(Debug, Default)]
pub(super) struct Standing {
    /// The wall-clock time, in milliseconds since the Unix epoch.
    pub(super) date_ms: u64,
    /// The peers at whose addresses no server has answered since startup. A successor may be there.
    pub(super) unanswered: BTreeSet<NodeId>,
    /// The time at which the member stops waiting for those answers.
    answers_due: Time,
    /// Until when elections are postponed because of a related cluster, and why.
    postponed: Option<(Time, String)>,
    /// A predecessor that has been serving beside this member before its first election, and when.
    serving_predecessor: Option<(u128, Time)>,
    /// The last vote request and the last response for each peer, while elections are postponed.
    held: BTreeMap<(NodeId, bool), OutgoingMessage>,
}

impl Member {
    /// Postpones the first election until a related cluster has had the chance to object.
    pub(super) fn begin_standing(&mut self, now: Time) {
        let members = self.members();
        let peers = members.members.keys().copied();
        self.standing.unanswered =
            peers.filter(|id| *id != self.me.id && is_dialled(*id, members)).collect();
        self.standing.answers_due = now + LISTENING_TIMEOUTS * self.settings.election_timeout;
        if self.me.lineage.awaits_service() {
            self.standing.postponed =
                Some((now + self.settings.listening_time(), LISTENING.into()));
        }
    }

    /// Updates the period of service that this member announces, and ends a postponement that is over.
    pub(super) fn update_standing(&mut self, now: Time) {
        let date_ms = self.standing.date_ms;
        let mut service = self.dials.own.service.filter(|service| self.is_recent(service));
        if self.replica.raft().leader().is_some() {
            let new = Service { from_ms: date_ms, until_ms: date_ms, has_quorum: false };
            service.get_or_insert(new).until_ms = date_ms;
            self.enter_service(date_ms);
        }
        if let Some(service) = &mut service {
            let is_linked = |id| id == self.me.id || self.connections.outbound(id).is_some();
            service.has_quorum = self.members().is_quorum(is_linked);
        }
        self.dials.own.service = service;

        if self.standing.answers_due <= now {
            self.standing.unanswered.clear();
        }
        self.standing.postponed.take_if(|(until, _)| *until <= now);
        while !self.are_elections_postponed()
            && let Some((_, message)) = self.standing.held.pop_first()
        {
            self.send_message(&message);
        }
    }

    /// Returns the time at which [`Self::update_standing`] may be able to send held messages.
    pub(super) fn standing_deadline(&self) -> Option<Time> {
        let Standing { postponed, answers_due, held, .. } = &self.standing;
        if held.is_empty() || self.is_rolled_back() {
            return None;
        }
        Some(postponed.as_ref().map_or(*answers_due, |(until, _)| *until))
    }

    /// Returns `true` if no successor can have entered service unnoticed since the end of `service`.
    fn is_recent(&self, service: &Service) -> bool {
        self.standing.date_ms.abs_diff(service.until_ms) <= self.settings.listening_time()
    }

    /// Adopts what a peer knows about the service of this cluster, so that a rolling restart does not
    /// count as an interruption.
    pub(super) fn learn_service(&mut self, peer: &PeerIdentity) {
        if let Some(since_ms) = peer.lineage.since_ms {
            self.enter_service(since_ms);
        }
        if let Some(theirs) = peer.service.filter(|service| self.is_recent(service)) {
            let own = self.dials.own.service.get_or_insert(theirs);
            own.from_ms = own.from_ms.min(theirs.from_ms);
        }
    }

    /// Records when this member's restored cluster first had a leader, unless that is known already.
    fn enter_service(&mut self, date_ms: u64) {
        if self.me.lineage.awaits_service() {
            self.me.lineage.since_ms = Some(date_ms);
            self.dials.own.lineage.since_ms = Some(date_ms);
            self.actions.push(Action::Store(NodeState::Member(self.me.clone())));
        }
    }

    fn are_elections_postponed(&self) -> bool {
        let Standing { unanswered, postponed, .. } = &self.standing;
        // A cluster that is serving never waits for another one, because it would lose availability.
        let waits =
            self.dials.own.service.is_none() && (!unanswered.is_empty() || postponed.is_some());
        waits || self.is_rolled_back()
    }

    /// Returns `true` if a peer has rejected this member as rolled back. Other peers may accept it,
    /// because they were rolled back with it, but must not get its vote.
    fn is_rolled_back(&self) -> bool {
        let mut disputes = self.disputes.iter();
        disputes
            .any(|(id, it)| *it == Dispute::RolledBack && self.members().members.contains_key(id))
    }

    /// Returns `true` if the hello of `peer` proves that this member leads on an older copy of
    /// its directory. Rejections cannot stop such a member, because its old configuration needs no votes
    /// from the peers that know better.
    pub(super) fn is_outgrown(&self, peer: NodeId, hello: &Hello) -> bool {
        // A server is admitted only after its addition is committed, so the only voter must know of it.
        // But a server that has yet to receive the log dials the initial address, even if a clone added it.
        if self.members().is_quorum(|id| id == self.me.id)
            && self.members().added_at(peer) > self.dials.own.recorded_at
            && hello.from.recorded_at > self.dials.own.recorded_at
        {
            return true;
        }
        let own = &self.dials.own;
        let is_forgotten = |seen: Boot| {
            if seen.epoch < own.epoch {
                contains_start(&self.starts, seen) == Some(false)
            } else {
                (seen.epoch, seen.nonce) != (own.epoch, own.nonce)
            }
        };
        // The peer is dialing, so its quorum does not include this member.
        self.replica.raft().is_leader()
            && hello.from.service.is_some_and(|service| service.has_quorum)
            && hello.to.start.is_some_and(is_forgotten)
    }

    /// Says why elections are postponed, if a related cluster is the reason.
    pub(super) fn describe_postponement(&self) -> Option<String> {
        let (_, why) = self.standing.postponed.as_ref()?;
        self.are_elections_postponed().then(|| why.clone())
    }

    /// Sends a Raft message, or holds it back if it belongs to a postponed election.
    pub(super) fn send_or_hold(&mut self, outgoing: OutgoingMessage) {
        use Message::{PreVote, PreVoteResponse, RequestVote, RequestVoteResponse};
        let is_for_election = matches!(
            outgoing.message,
            PreVote(_) | PreVoteResponse(_) | RequestVote(_) | RequestVoteResponse(_)
        );
        if is_for_election && self.are_elections_postponed() {
            self.standing.held.insert((outgoing.to, outgoing.message.is_response()), outgoing);
        } else {
            self.send_message(&outgoing);
        }
    }

    /// Postpones elections for long enough that the other cluster's next dial extends the time.
    pub(super) fn postpone_elections(&mut self, now: Time, why: String) {
        let old = self.standing.postponed.take();
        if old.is_none_or(|(_, old)| old == LISTENING) && self.dials.own.service.is_none() {
            self.actions.push(Action::Log(Notice::Warning(why.clone())));
        }
        self.standing.postponed = Some((now + self.settings.listening_time(), why));
    }

    /// Handles the hello of another cluster's member that expects its peer at this address. Returns the
    /// reason for the rejection if that member must yield.
    pub(super) fn meet_other_cluster(&mut self, now: Time, hello: &Hello) -> Option<HelloReason> {
        let from = &hello.from;
        let lineage = &self.me.lineage;
        let old = from.cluster?;
        // A member that is about to be superseded must not supersede others.
        if !is_predecessor(lineage, from)
            || from.lineage.predecessors.contains(&self.me.cluster)
            || self.end.is_some()
        {
            return None;
        }
        let is_final = match judge(&self.me, hello, self.settings.listening_time()) {
            Verdict::NewServes => true,
            // The operator may be restoring one machine after another.
            Verdict::OldServes if lineage.awaits_service() => {
                self.wait_for_predecessor(now, old);
                return None;
            }
            Verdict::OldServes => {
                self.end_with(End::Superseded(old));
                return None;
            }
            Verdict::Undecided if self.standing.serving_predecessor.is_some() => return None,
            Verdict::Undecided => false,
        };
        Some(HelloReason::Superseded { by: self.me.cluster, is_final })
    }

    /// Handles a member of another cluster that has answered at the address of a peer.
    pub(super) fn find_other_cluster(&mut self, now: Time, other: &PeerIdentity) {
        if let Some(old) = other.cluster
            && self.me.lineage.awaits_service()
            && is_predecessor(&self.me.lineage, other)
            && other.service.is_some_and(|service| service.has_quorum)
        {
            self.wait_for_predecessor(now, old);
        }
    }

    /// Postpones the first election of this restored cluster, because the cluster `old` is serving.
    fn wait_for_predecessor(&mut self, now: Time, old: u128) {
        self.standing.serving_predecessor = Some((old, now));
        let why = format!(
            "this restored member elects no leader while the old cluster {old:032x} is serving; \
             stop the old members or, if the restore was a mistake, this server"
        );
        self.postpone_elections(now, why);
        // Peers at new addresses never meet the old cluster, and may be a quorum. Make them dial again.
        let inbound = self.connections.peers().filter_map(|peer| self.connections.inbound(peer));
        for id in inbound.collect::<BTreeSet<_>>() {
            self.drop_connection(now, id);
        }
    }

    /// Returns the rejection that makes a peer wait too, while this member waits for its predecessor.
    pub(super) fn reason_to_wait(&self, now: Time) -> Option<HelloReason> {
        let (by, met) = self.standing.serving_predecessor?;
        let waits = self.me.lineage.awaits_service() && now - met < self.settings.listening_time();
        waits.then_some(HelloReason::Superseded { by, is_final: false })
    }

    /// Obeys the server at the address of `peer`, which says that the cluster `by` takes precedence.
    pub(super) fn yield_to(&mut self, now: Time, peer: NodeId, by: u128, is_final: bool) {
        if is_final {
            return self.end_with(End::Superseded(by));
        }
        let why = format!(
            "this member elects no leader, because the server at {} reports that cluster {by:032x} \
             has precedence after a restore or recovery; stop the members of the cluster that must \
             not serve, or that server if it is superseded",
            self.address_or_id(peer)
        );
        self.postpone_elections(now, why);
    }
}
