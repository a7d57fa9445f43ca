//! Handles client requests about the cluster's members: listing them, changing the membership,
//! transferring leadership, and finishing an upgrade.
//!
//! Clients identify servers by address, but the Raft core also needs a server's *incarnation*, the
//! number that identifies its data directory. Adding a server therefore takes an extra round trip.
//! For example, to add `:9993`:
//!
//! 1. The leader validates the address, and asks the server for its identity through
//!    [`Ready::identity_requests`].
//! 2. The server's incarnation arrives in [`Replica::continue_change`], which passes the change to
//!    the Raft core.
//! 3. The core adds the server as a learner, and promotes it once it has caught up.
//! 4. The core reports the outcome, and [`Replica::answer_change`] replies to the client.

use std::collections::BTreeMap;

use raftwright_core::{
    Change, ChangeKind, ChangeOutcome, ChangeRefused, Input, Member, NodeId, PendingChange,
    RequestId, RoleKind, Time,
};
use raftwright_log::Kind;
use raftwright_protocol::diagnosis::Asked;
use raftwright_protocol::format::FormatChange;
use raftwright_protocol::{
    Address, Answer, Changed, MemberChange, MemberName, MemberRow, MembersView, Outcome, Reason,
    Refusal, fill,
};

use super::proposals::{EntryHeader, QueuedRequest};
use super::{Origin, Ready, Replica};

/// Maximum number of concurrent identity requests to servers that are about to be added.
const IDENTITY_REQUESTS_MAX: usize = 16;

/// Maximum number of invited servers, which are members that were added before their server started
/// and have not connected yet.
const INVITATIONS_MAX: usize = 16;

/// The membership changes and leadership transfers that clients are waiting for at this leader.
#[derive(Debug, Default)]
pub(super) struct MemberRequests {
    /// Changes that wait for the new server to report its identity, keyed by the number of the
    /// identity request.
    awaiting_identity: BTreeMap<u64, ChangeRequest>,
    /// Proposed changes, keyed by request ID, each with the clients that wait for its result.
    changes: BTreeMap<RequestId, (MemberChange, Vec<Origin>)>,
    /// Pending transfer requests, each with the target's address if the client specified one.
    transfers: Vec<(Origin, Option<String>)>,
    /// Time of the last leadership transfer from or to this member.
    transferred: Option<Time>,
    /// Minimum interval between two transfers, in milliseconds. Transfers are rate-limited because
    /// each one briefly blocks all writes.
    transfer_pause: u64,
}

/// Membership change requested by a client.
#[derive(Debug)]
pub(super) struct ChangeRequest {
    pub(super) origin: Origin,
    pub(super) request: RequestId,
    pub(super) change: MemberChange,
}

/// The next step of a requested membership change.
enum ChangeStep {
    /// Propose this change to the Raft core.
    Core(Change),
    /// Ask the server at this address for its identity first.
    RequestIdentity(String),
}

/// Returns the ID of the request with which the leader accepts the server of an invited member.
fn invitation_request(id: NodeId, incarnation: u128) -> RequestId {
    RequestId(incarnation ^ (u128::from(id.0) << 64))
}

impl MemberRequests {
    pub(super) fn new(election_timeout: u64) -> Self {
        Self { transfer_pause: 2 * election_timeout, ..Self::default() }
    }

    /// Records that a leader is transferring leadership to this member.
    pub(super) const fn note_transfer(&mut self, now: Time) {
        self.transferred = Some(now);
    }

    /// Rejects the changes that still wait for a server's identity, because this member is no
    /// longer the leader.
    pub(super) fn fail_unproposed_changes(&mut self, ready: &mut Ready) {
        for pending in std::mem::take(&mut self.awaiting_identity).into_values() {
            ready.refuse(pending.origin, Outcome::NotApplied, Reason::NotLeader { leader: None });
        }
    }

    /// Fails a proposed change with an unknown outcome, because this member is no longer the
    /// leader.
    pub(super) fn fail_change(&mut self, request: RequestId, ready: &mut Ready) {
        let Some((_, origins)) = self.changes.remove(&request) else { return };
        ready.reply_all(origins, &Refusal::unknown(Reason::LeaderLost).into());
    }

    /// Answers the clients that requested a leadership transfer.
    ///
    /// - `to` is the address of the new leader, or `None` if no member took over in time.
    /// - `stays` is `true` if this member is still the leader.
    /// - `told` is `true` if a voter was sent `TimeoutNow` and may still take over.
    pub(super) fn answer_transfers(
        &mut self,
        to: Option<String>,
        stays: bool,
        told: bool,
        ready: &mut Ready,
    ) {
        for (origin, wanted) in self.transfers.drain(..) {
            match &to {
                // A concurrent transfer chose a different target. The client can retry at the new
                // leader.
                Some(to) if wanted.is_some_and(|wanted| wanted != *to) => {
                    let leader = Some(to.clone());
                    ready.refuse(origin, Outcome::NotApplied, Reason::NotLeader { leader });
                }
                Some(to) => ready.reply(origin, Answer::Transferred { to: to.clone() }),
                None if !stays => ready.refuse(origin, Outcome::Unknown, Reason::LeaderLost),
                None if told => {
                    let why = "the leadership transfer timed out, but the target may still become \
                               the leader";
                    ready.refuse(origin, Outcome::Unknown, Reason::Invalid(why.into()));
                }
                None => {
                    let why = "no other voter took over in time; the leader is unchanged";
                    ready.refuse(origin, Outcome::NotApplied, Reason::Invalid(why.into()));
                }
            }
        }
    }

    /// Drops a closed connection's requests for transfers and proposed changes. The operations
    /// themselves continue.
    pub(super) fn drop_requests_of_connection(&mut self, connection: u64) {
        self.transfers.retain(|(origin, _)| origin.connection != connection);
        for (_, origins) in self.changes.values_mut() {
            origins.retain(|origin| origin.connection != connection);
        }
    }
}

impl Replica {
    /// Finds the member with this address in the current configuration.
    pub(super) fn member_at(&self, address: &str) -> Option<(NodeId, &Member)> {
        let mut members = self.membership().members.iter();
        members.find(|(_, member)| member.address == address).map(|(id, member)| (*id, member))
    }

    /// Finds a member by ID or by address.
    ///
    /// Two members can share an address while one replaces the other. The address then refers to
    /// the old member, which has the lower ID.
    fn member_named(&self, name: &MemberName) -> Result<(NodeId, &Member), Reason> {
        let found = match name {
            MemberName::Id(id) => self.membership().members.get(id).map(|member| (*id, member)),
            MemberName::Address(address) => self.member_at(address),
        };
        found.ok_or_else(|| not_member_reason(name))
    }

    /// Handles a client's request for a membership change.
    pub(super) fn change_members(&mut self, now: Time, requested: ChangeRequest) {
        match self.next_step(&requested) {
            Ok(ChangeStep::Core(core)) => self.propose_change(now, requested, core),
            Ok(ChangeStep::RequestIdentity(_))
                if self.members.awaiting_identity.len() >= IDENTITY_REQUESTS_MAX =>
            {
                let what = "too many servers are being added at once".into();
                self.ready.refuse(requested.origin, Outcome::NotApplied, Reason::Busy { what });
            }
            Ok(ChangeStep::RequestIdentity(address)) => {
                let number = self.next_number();
                self.members.awaiting_identity.insert(number, requested);
                self.ready.identity_requests.push((number, address));
            }
            Err(reason) => self.ready.refuse(requested.origin, Outcome::NotApplied, reason),
        }
    }

    /// Returns the next step of a membership change, or the reason for rejecting it.
    fn next_step(&self, requested: &ChangeRequest) -> Result<ChangeStep, Reason> {
        use ChangeStep::{Core, RequestIdentity};
        Ok(match &requested.change {
            // This is a retry. The core looks it up by request ID and ignores the change, so any
            // placeholder will do.
            _ if self.is_known_change(requested.request) => Core(Change::Remove(NodeId(0))),
            MemberChange::Add(address) => match self.member_at(address) {
                // The identity of a connected member is known. A disconnected member may have a new
                // data directory by now, so ask for its identity first.
                Some((id, member)) if id == self.raft.id() || self.peers.is_linked(id) => {
                    Core(Change::Add(member.clone()))
                }
                Some(_) => RequestIdentity(address.clone()),
                None => RequestIdentity(self.checked_address(address)?),
            },
            MemberChange::AddLearner(address) if self.member_at(address).is_some() => {
                return Err(Reason::AddressTaken { address: address.clone() });
            }
            MemberChange::AddLearner(address) => RequestIdentity(self.checked_address(address)?),
            MemberChange::Invite { address, is_learner } => {
                let invited =
                    self.membership().members.values().filter(|member| member.is_invited());
                if invited.count() >= INVITATIONS_MAX {
                    return Err(Reason::Invalid(format!(
                        "the limit of {INVITATIONS_MAX} invited servers is reached; start or \
                         remove one of them first"
                    )));
                }
                Core(Change::Invite(Member::invited(self.checked_address(address)?, *is_learner)))
            }
            MemberChange::Remove(name) => {
                Core(Change::Remove(self.check_not_being_repaired(self.member_named(name)?.0)?))
            }
            MemberChange::Demote(name) => Core(Change::Demote(self.member_named(name)?.0)),
            MemberChange::Replace { old, new } => self.step_to_replace(old, new)?,
            MemberChange::Update { member, address } => {
                let (id, member) = self.member_named(member)?;
                let member = Member { address: self.checked_address(address)?, ..*member };
                Core(Change::Update { id, member })
            }
        })
    }

    /// Returns `true` if the change with this request ID is already in progress or finished.
    fn is_known_change(&self, request: RequestId) -> bool {
        let membership = self.membership();
        membership.outcomes.iter().any(|(id, _)| *id == request)
            || membership.pending_change.as_ref().is_some_and(|change| change.request == request)
    }

    /// Records the incarnation of the invited member `id`, whose server has just connected. An
    /// invited member was added before its server started, so its incarnation was unknown until
    /// now. Has no effect unless this member is the leader.
    ///
    /// The result is not reported, because the server keeps reconnecting until it is a member.
    pub(crate) fn accept_invitation(&mut self, now: Time, id: NodeId, incarnation: u128) {
        self.begin_call(now);
        let membership = self.membership();
        let Some(invited) = membership.members.get(&id) else { return };
        let member = Member { address: invited.address.clone(), incarnation };
        let change = if membership.stays_learner(id) {
            Change::Update { id, member }
        } else {
            Change::Add(member)
        };
        let request = invitation_request(id, incarnation);
        self.step_core(now, Input::ChangeMembership { request, change });
    }

    /// Returns `true` if the learner `id` was invited as a voter, and every attempt to promote it has
    /// timed out. No client waits for that promotion, so the leader has to try again by itself.
    pub(super) fn is_owed_a_vote(&self, id: NodeId, member: &Member) -> bool {
        let first = invitation_request(id, member.incarnation);
        let outcomes = &self.membership().outcomes;
        let Some(position) = outcomes.iter().position(|(request, _)| *request == first) else {
            return false;
        };
        let has_voted = outcomes[position..].iter().any(|(_, outcome)| {
            matches!(
                outcome,
                ChangeOutcome::Added { id: voter, .. } | ChangeOutcome::Replaced { id: voter, .. }
                    if *voter == id
            )
        });
        matches!(outcomes[position].1, ChangeOutcome::Undone { .. }) && !has_voted
    }

    /// Returns the next step in replacing the member `old` with the server at the address `new`.
    fn step_to_replace(&self, old: &MemberName, new: &str) -> Result<ChangeStep, Reason> {
        let (old, _) = self.member_named(old)?;
        let membership = self.membership();
        // A retried request joins the change that is already in progress.
        if let Some(PendingChange { kind: ChangeKind::Replace { old: leaving, new: id }, .. }) =
            membership.pending_change
            && let Some(member) = membership.members.get(&id)
            && leaving == old
            && member.address == new
        {
            return Ok(ChangeStep::Core(Change::Replace { old, new: member.clone() }));
        }
        match self.member_at(new) {
            Some((id, learner)) if id != old && !learner.is_invited() => {
                Ok(ChangeStep::Core(Change::Replace { old, new: learner.clone() }))
            }
            _ => self.checked_address(new).map(ChangeStep::RequestIdentity),
        }
    }

    /// Checks that an address is in canonical form and usable in this cluster.
    ///
    /// If a member's address has no host, such as `:9990`, the cluster runs on one machine. A
    /// server on another machine could not reach that member, so only loopback addresses are
    /// accepted.
    fn checked_address(&self, address: &str) -> Result<String, Reason> {
        let hostless = |text: &str| text.parse::<Address>().is_ok_and(|a| a.is_hostless());
        let is_hostless_cluster =
            self.membership().members.values().any(|member| hostless(&member.address));
        let joiner = address.parse::<Address>().map_err(|why| Reason::Invalid(why.to_string()))?;
        // Two spellings of one address would count as two members.
        if joiner.to_string() != address {
            return Err(Reason::Invalid(format!(
                "address '{address}' is not in canonical form; write it as {joiner}"
            )));
        }
        if is_hostless_cluster && !joiner.is_loopback() {
            return Err(Reason::HostlessCluster { address: address.to_owned() });
        }
        Ok(address.to_owned())
    }

    /// Continues a membership change after the new server was asked for its identity.
    ///
    /// `number` is the number from [`super::Ready::identity_requests`]. `result` is the server's
    /// incarnation, or the reason why the server cannot be added.
    pub fn continue_change(&mut self, now: Time, number: u64, result: Result<u128, Reason>) {
        self.begin_call(now);
        let Some(requested) = self.members.awaiting_identity.remove(&number) else { return };
        let origin = requested.origin;
        let core = if self.raft.is_leader() {
            // Check the permission again. The server may have taken seconds to respond, and the
            // user may have lost the permission since.
            let checked = self.machine.check_administrator(origin.user);
            checked.and_then(|()| self.change_with_identity(&requested.change, result))
        } else {
            Err(Reason::NotLeader { leader: None })
        };
        match core {
            Ok(core) => self.propose_change(now, requested, core),
            Err(reason) => self.ready.refuse(origin, Outcome::NotApplied, reason),
        }
        self.note_refusals(now, Asked::Change);
    }

    /// Builds the change for the Raft core from the result of the identity request.
    fn change_with_identity(
        &self,
        change: &MemberChange,
        identity: Result<u128, Reason>,
    ) -> Result<Change, Reason> {
        let new_member =
            |address: &String, incarnation| Member { address: address.clone(), incarnation };
        let started = |address| self.member_at(address).filter(|(_, member)| !member.is_invited());
        match change {
            MemberChange::Add(address) => match (started(address), identity) {
                (Some((_, member)), Ok(incarnation)) if incarnation != member.incarnation => {
                    Err(Reason::AddressTaken { address: address.clone() })
                }
                // Adding an existing member again is allowed even if it does not respond now.
                (Some((_, member)), _) => Ok(Change::Add(member.clone())),
                (None, identity) => Ok(Change::Add(new_member(address, identity?))),
            },
            MemberChange::AddLearner(address) => Ok(Change::Invite(new_member(address, identity?))),
            MemberChange::Replace { old, new } => {
                let (id, _) = self.member_named(old)?;
                Ok(Change::Replace { old: id, new: new_member(new, identity?) })
            }
            // Never reached, because these changes make no identity request.
            MemberChange::Invite { .. }
            | MemberChange::Remove(_)
            | MemberChange::Demote(_)
            | MemberChange::Update { .. } => Err(not_member_reason(&change.subject())),
        }
    }

    /// Proposes a membership change to the Raft core.
    fn propose_change(&mut self, now: Time, requested: ChangeRequest, change: Change) {
        self.cancel_obsolete_repair(now, &change);
        let ChangeRequest { origin, request, change: requested } = requested;
        let record = (!self.is_known_change(request)).then(|| requested.to_string());
        let (_, origins) =
            self.members.changes.entry(request).or_insert_with(|| (requested, Vec::new()));
        origins.push(origin);
        self.step_core(now, Input::ChangeMembership { request, change });
        // Audit only changes that are now in progress. If the core answered immediately, the change
        // has already been removed from `changes`.
        if let Some(record) = record
            && self.members.changes.contains_key(&request)
        {
            self.audit(origin, record);
        }
    }

    /// Answers the clients of a membership change that has finished or was rejected.
    pub(super) fn answer_change(
        &mut self,
        request: RequestId,
        result: Result<ChangeOutcome, ChangeRefused>,
    ) {
        let Some((requested, origins)) = self.members.changes.remove(&request) else { return };
        let answer = match result {
            Ok(outcome) => Answer::Changed(answer_of_outcome(outcome)),
            Err(refused) => match self.success_if_already_done(&requested, &refused) {
                Some(changed) => Answer::Changed(changed),
                None => {
                    Refusal::not_applied(self.change_refusal_reason(refused, &requested)).into()
                }
            },
        };
        self.ready.reply_all(origins, &answer);
    }

    /// Returns a successful result if the core rejected a change only because it is already in
    /// effect. This makes such requests idempotent.
    fn success_if_already_done(
        &self,
        requested: &MemberChange,
        refused: &ChangeRefused,
    ) -> Option<Changed> {
        match (requested, refused) {
            (MemberChange::Add(address), ChangeRefused::AlreadyMember { id })
            | (MemberChange::Update { address, .. }, ChangeRefused::AlreadyMember { id }) => {
                Some(Changed::AlreadyMember { id: *id, address: address.clone() })
            }
            (MemberChange::Demote(name), ChangeRefused::NotVoter) => {
                // If there is no such member, the caller returns the original rejection.
                let (id, member) = self.member_named(name).ok()?;
                Some(Changed::AlreadyLearner { id, address: member.address.clone() })
            }
            _ => None,
        }
    }

    /// Translates the Raft core's rejection of a membership change into a reason for the client.
    fn change_refusal_reason(&self, refused: ChangeRefused, requested: &MemberChange) -> Reason {
        let named = |id| self.address_of(id).map_or_else(|| format!("{id}"), str::to_owned);
        match refused {
            ChangeRefused::NotLeader { leader } => Reason::NotLeader { leader: leader.map(named) },
            ChangeRefused::ChangeInProgress { .. } => Reason::ChangeInProgress,
            ChangeRefused::LeaderNotReady => Reason::LeaderNotReady,
            ChangeRefused::HandingOver { to } => Reason::HandingOver { to: named(to) },
            ChangeRefused::NoNewQuorum { down } => {
                Reason::NoNewQuorum { down: down.into_iter().map(named).collect() }
            }
            ChangeRefused::AlreadyMember { id }
            | ChangeRefused::AddressTaken { id }
            | ChangeRefused::OtherIncarnation { id } => Reason::AddressTaken { address: named(id) },
            ChangeRefused::NotMember => not_member_reason(&requested.subject()),
            ChangeRefused::NotVoter => {
                Reason::NotVoter { address: requested.subject().to_string() }
            }
            ChangeRefused::LastMember => Reason::LastMember,
        }
    }

    /// Handles a client's request for a leadership transfer.
    pub(super) fn transfer_leadership(&mut self, now: Time, origin: Origin, to: Option<String>) {
        let wanted = to.clone();
        let mut target = None;
        if let Some(address) = to {
            let Some((id, _)) = self.member_at(&address) else {
                let reason = Reason::NotMember { address };
                return self.ready.refuse(origin, Outcome::NotApplied, reason);
            };
            if id == self.raft.id() {
                return self.ready.reply(origin, Answer::Transferred { to: address });
            }
            target = Some(id);
        }

        // Rate-limit transfers. A request that arrives during a transfer joins that transfer, and
        // is exempt.
        let pause = self.members.transfer_pause;
        self.members.transferred.take_if(|last| *last + pause <= now);
        if self.members.transferred.is_some() && self.raft.handing_over().is_none() {
            let what = format!("the last leadership transfer was less than {pause} ms ago");
            return self.ready.refuse(origin, Outcome::NotApplied, Reason::Busy { what });
        }

        if self.raft.handing_over().is_none() {
            let to = wanted.as_deref().unwrap_or("another member");
            self.audit(origin, format!("transfer leadership to {to}"));
            // Propose the audit record first, because the core appends no entries during a
            // transfer.
            self.propose_queued_requests(now);
        }
        self.members.transfers.push((origin, wanted));
        self.step_core(now, Input::TransferLeadership { to: target });
        if self.raft.handing_over().is_some() {
            self.members.transferred.get_or_insert(now);
        }
    }

    /// Returns the member list as this member sees it, for clients.
    pub(super) fn members_view(&self) -> MembersView {
        let membership = self.membership();
        let status = self.raft.status();
        let me = self.raft.id();
        let leads = status.role == RoleKind::Leader;
        let row = |(id, member): (&NodeId, &Member)| {
            let peer = status.peers.iter().find(|peer| peer.id == *id);
            let own = leads && *id == me;
            // The match index of a peer is only valid while it is connected.
            let match_index = peer.filter(|peer| peer.connected).map(|peer| peer.match_index);
            fill!(MemberRow {
                id: *id,
                address: member.address.clone(),
                voter: membership.voters.contains(id),
                outgoing: membership.old_voters.as_ref().is_some_and(|old| old.contains(id))
                    && !membership.voters.contains(id),
                leader: status.leader == Some(*id),
                match_index: match_index.or(own.then_some(status.durable_index)),
                connected: own || peer.is_some_and(|peer| peer.connected),
                up: self.raft.is_up(*id),
            })
        };
        fill!(MembersView {
            leader: status.leader,
            joint: membership.old_voters.is_some(),
            job: membership.pending_change.as_ref().map(|change| describe_change(change.kind).0),
            members: membership.members.iter().map(row).collect(),
            index: status.commit_index,
            answered_by: self.address_of(me).unwrap_or_default().to_owned(),
            is_leader: leads,
            out_of_space: self.members_out_of_space(),
        })
    }

    /// Handles a client's request to switch the cluster to the newest format version. Every member,
    /// including learners, must be connected and support that version.
    pub(super) fn finish_upgrade(&mut self, origin: Origin) {
        let newest = self.machine.newest_format;
        if self.machine.format() >= newest {
            return self.ready.reply(origin, Answer::UpgradeFinished { format: newest });
        }
        if self.membership().pending_change.is_some() {
            return self.ready.refuse(origin, Outcome::NotApplied, Reason::ChangeInProgress);
        }

        let obstacle = |(id, member): (&NodeId, &Member)| {
            Some(format!("{} {}", member.address, self.peers.reason_against_upgrade(*id, newest)?))
        };
        let others = self.membership().members.iter().filter(|(id, _)| **id != self.raft.id());
        let behind: Vec<String> = others.filter_map(obstacle).collect();
        if behind.is_empty() {
            self.audit(origin, format!("finish the upgrade to format version {newest}"));
            let header = EntryHeader::new(None, &[]);
            let command = FormatChange::to(newest).encode().into();
            return self.queue_request(QueuedRequest {
                origin,
                kind: Kind::FORMAT,
                header,
                command,
            });
        }
        let what = format!(
            "cannot upgrade to format version {newest} until every member supports it: {}",
            behind.join(", ")
        );
        self.ready.refuse(origin, Outcome::NotApplied, Reason::Invalid(what));
    }

    /// Returns the members whose lack of space makes this leader reject writes. These are the
    /// members with a full disk, and the leader itself if its state machine is full.
    fn members_out_of_space(&self) -> Vec<NodeId> {
        let raft = &self.raft;
        let for_log = self.log_bytes_to_admit(0) + self.bytes_reserved_for_files();
        // The files cannot use the log's spare segments, so they may lack space for a single byte
        // beyond their reserve while the log still has room.
        let for_files =
            (self.machine.file_needs.reserved_bytes + 1).saturating_sub(self.freed_soon());
        let bytes = for_log.max(self.free_bytes_needed(for_files));
        let are_disks_full =
            !self.space.has_room(bytes, raft) && self.successor_with_room(bytes).is_none();
        let is_state_full = match self.idle_machine() {
            Some(machine) => machine.is_full(),
            None => self.machine.was_full,
        };
        let is_full = |id: &NodeId| {
            *id == raft.id() && is_state_full
                || are_disks_full && self.space.lacks(*id, bytes, raft)
        };
        self.membership().members.keys().copied().filter(is_full).collect()
    }
}

/// Converts the outcome of a membership change into the response for the client.
fn answer_of_outcome(outcome: ChangeOutcome) -> Changed {
    match outcome {
        ChangeOutcome::Added { id, address } => Changed::Added { id, address },
        ChangeOutcome::Removed { id, address } => Changed::Removed { id, address },
        ChangeOutcome::Demoted { id, address } => Changed::Demoted { id, address },
        ChangeOutcome::Updated { id, address } => Changed::Updated { id, address },
        ChangeOutcome::Replaced { id, address, old, old_address } => {
            Changed::Replaced { id, address, old, old_address }
        }
        ChangeOutcome::Undone { id, address } => Changed::Undone { id, address },
    }
}

/// Returns the rejection for a change that refers to a server that is not a member.
fn not_member_reason(name: &MemberName) -> Reason {
    Reason::NotMember { address: name.to_string() }
}

/// Returns a description of a change in progress, and the ID of the member that it affects.
pub(super) fn describe_change(kind: ChangeKind) -> (String, NodeId) {
    match kind {
        ChangeKind::Promote(id) => (format!("adding {id}"), id),
        ChangeKind::Remove(id) => (format!("removing {id}"), id),
        ChangeKind::Demote(id) => (format!("demoting {id}"), id),
        ChangeKind::Replace { old, new } => (format!("replacing {old} with {new}"), new),
    }
}
