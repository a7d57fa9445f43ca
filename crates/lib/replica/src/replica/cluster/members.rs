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
//! 4. The core reports the outcome, and [`MemberRequests::answer_change`] replies to the client.

use std::collections::BTreeMap;

use raftwright_core::{
    Change, ChangeKind, ChangeOutcome, ChangeRejected, Input, Member, Membership, NodeId,
    PendingChange, Raft, RequestId, RoleKind, Time,
};
use raftwright_log::Kind;
use raftwright_protocol::diagnosis::Asked;
use raftwright_protocol::format::{FormatChange, describe, has_format_5};
use raftwright_protocol::{
    Address, Answer, Changed, MemberChange, MemberName, MemberRow, MembersView, Outcome, Reason,
    Rejection, fill,
};

use crate::replica::cluster::peers::Peers;
use crate::replica::context::{Context, context};
use crate::replica::repair::rejoin::{check_not_being_repaired, obsolete_repair};
use crate::replica::write::proposals::QueuedRequest;
use crate::replica::{Origin, Ready, Replica};

/// Maximum number of concurrent identity requests to servers that are about to be added.
const IDENTITY_REQUESTS_MAX: usize = 16;

/// Maximum number of invited servers, which are members that were added before their server started
/// and have not connected yet.
const INVITATIONS_MAX: usize = 16;

/// The membership changes and leadership transfers that clients are waiting for at this leader.
#[derive(Debug, Default)]
pub(crate) struct MemberRequests {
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
struct ChangeRequest {
    origin: Origin,
    request: RequestId,
    change: MemberChange,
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
    pub(crate) fn new(election_timeout: u64) -> Self {
        Self { transfer_pause: 2 * election_timeout, ..Self::default() }
    }

    /// Records that a leader is transferring leadership to this member.
    pub(crate) const fn note_transfer(&mut self, now: Time) {
        self.transferred = Some(now);
    }

    /// Rejects the changes that still wait for a server's identity, because this member is no
    /// longer the leader.
    pub(crate) fn fail_unproposed_changes(&mut self, ready: &mut Ready) {
        for pending in std::mem::take(&mut self.awaiting_identity).into_values() {
            ready.reject(pending.origin, Outcome::NotApplied, Reason::NotLeader { leader: None });
        }
    }

    /// Fails a proposed change with an unknown outcome, because this member is no longer the
    /// leader.
    pub(crate) fn fail_change(&mut self, request: RequestId, ready: &mut Ready) {
        let Some((_, origins)) = self.changes.remove(&request) else { return };
        ready.reply_all(origins, &Rejection::unknown(Reason::LeaderLost).into());
    }

    /// Answers the clients that requested a leadership transfer.
    ///
    /// - `to` is the address of the new leader, or `None` if no member took over in time.
    /// - `stays` is `true` if this member is still the leader.
    /// - `told` is `true` if a voter was sent `TimeoutNow` and may still take over.
    pub(crate) fn answer_transfers(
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
                    ready.reject(origin, Outcome::NotApplied, Reason::NotLeader { leader });
                }
                Some(to) => ready.reply(origin, Answer::Transferred { to: to.clone() }),
                None if !stays => ready.reject(origin, Outcome::Unknown, Reason::LeaderLost),
                None if told => {
                    let why = "the leadership transfer timed out, but the target may still become \
                               the leader";
                    ready.reject(origin, Outcome::Unknown, Reason::Invalid(why.into()));
                }
                None => {
                    let why = "no other voter took over in time; the leader is unchanged";
                    ready.reject(origin, Outcome::NotApplied, Reason::Invalid(why.into()));
                }
            }
        }
    }

    /// Drops a closed connection's requests for transfers and proposed changes. The operations
    /// themselves continue.
    pub(crate) fn drop_requests_of_connection(&mut self, connection: u64) {
        self.transfers.retain(|(origin, _)| origin.connection != connection);
        for (_, origins) in self.changes.values_mut() {
            origins.retain(|origin| origin.connection != connection);
        }
    }

    /// Asks the server at `address` for its identity, and keeps the change until it responds.
    fn request_identity(
        &mut self,
        requested: ChangeRequest,
        address: String,
        cx: &mut Context<'_>,
    ) -> Result<(), Reason> {
        if self.awaiting_identity.len() >= IDENTITY_REQUESTS_MAX {
            return Err(Reason::Busy { what: "too many servers are being added at once".into() });
        }
        let number = cx.peers.next_number();
        self.awaiting_identity.insert(number, requested);
        cx.ready.identity_requests.push((number, address));
        Ok(())
    }

    /// Lets a client wait for the result of a change that is about to be proposed.
    fn await_result(&mut self, ChangeRequest { origin, request, change }: ChangeRequest) {
        self.changes.entry(request).or_insert_with(|| (change, Vec::new())).1.push(origin);
    }

    /// Answers the clients of a membership change that has finished or was rejected.
    pub(crate) fn answer_change(
        &mut self,
        request: RequestId,
        result: Result<ChangeOutcome, ChangeRejected>,
        membership: &Membership,
        ready: &mut Ready,
    ) {
        let Some((requested, origins)) = self.changes.remove(&request) else { return };
        let answer = match result {
            Ok(outcome) => Answer::Changed(answer_of_outcome(outcome)),
            Err(rejected) => answer_of_rejection(membership, rejected, &requested),
        };
        ready.reply_all(origins, &answer);
    }

    /// Rate-limits transfers. A request that arrives during a transfer joins that transfer, and is exempt.
    fn check_transfer_rate(&mut self, now: Time, raft: &Raft) -> Result<(), Reason> {
        let pause = self.transfer_pause;
        self.transferred.take_if(|last| *last + pause <= now);
        if self.transferred.is_some() && raft.handing_over().is_none() {
            let what = format!("the last leadership transfer was less than {pause} ms ago");
            return Err(Reason::Busy { what });
        }
        Ok(())
    }
}

impl Replica {
    /// Handles a client's request for a membership change.
    pub(crate) fn change_members(
        &mut self,
        now: Time,
        origin: Origin,
        request: RequestId,
        change: MemberChange,
    ) -> Result<(), Reason> {
        let requested = ChangeRequest { origin, request, change };
        match next_step(&requested, &self.raft, &self.peers)? {
            ChangeStep::Core(core) => self.propose_change(now, requested, core),
            ChangeStep::RequestIdentity(address) => {
                self.members.request_identity(requested, address, context!(self, now))?
            }
        }
        Ok(())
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

    /// Continues a membership change after the new server was asked for its identity.
    ///
    /// `number` is the number from [`crate::replica::Ready::identity_requests`]. `result` is the server's
    /// incarnation, or the reason why the server cannot be added.
    pub fn continue_change(&mut self, now: Time, number: u64, result: Result<u128, Reason>) {
        self.begin_call(now);
        let Some(requested) = self.members.awaiting_identity.remove(&number) else { return };
        let origin = requested.origin;
        let core = if self.raft.is_leader() {
            // Check the permission again. The server may have taken seconds to respond, and the
            // user may have lost the permission since.
            let checked = self.machine.check_administrator(origin.user);
            checked
                .and_then(|()| change_with_identity(self.membership(), &requested.change, result))
        } else {
            Err(Reason::NotLeader { leader: None })
        };
        match core {
            Ok(core) => self.propose_change(now, requested, core),
            Err(reason) => self.ready.reject(origin, Outcome::NotApplied, reason),
        }
        self.note_rejections(now, Asked::Change);
    }

    /// Proposes a membership change to the Raft core.
    fn propose_change(&mut self, now: Time, requested: ChangeRequest, change: Change) {
        if let Some(learner) = obsolete_repair(self.membership(), &change) {
            self.propose_repair_step(now, Change::Remove(learner));
        }
        let ChangeRequest { origin, request, .. } = requested;
        let record =
            (!is_known_change(self.membership(), request)).then(|| requested.change.to_string());
        self.members.await_result(requested);
        self.step_core(now, Input::ChangeMembership { request, change });
        // Audit only changes that are now in progress. If the core answered immediately, the change
        // has already been removed from `changes`.
        if let Some(record) = record
            && self.members.changes.contains_key(&request)
        {
            self.audit(origin, record);
        }
    }

    /// Handles a client's request for a leadership transfer.
    pub(crate) fn transfer_leadership(
        &mut self,
        now: Time,
        origin: Origin,
        to: Option<String>,
    ) -> Result<(), Reason> {
        let mut target = None;
        if let Some(address) = to.clone() {
            let Some((id, _)) = member_at(self.membership(), &address) else {
                return Err(Reason::NotMember { address });
            };
            if id == self.raft.id() {
                self.ready.reply(origin, Answer::Transferred { to: address });
                return Ok(());
            }
            target = Some(id);
        }
        self.members.check_transfer_rate(now, &self.raft)?;

        if self.raft.handing_over().is_none() {
            let to = to.as_deref().unwrap_or("another member");
            self.audit(origin, format!("transfer leadership to {to}"));
            // Propose the audit record first, because the core appends no entries during a
            // transfer.
            self.propose_queued_requests(now);
        }
        self.members.transfers.push((origin, to));
        self.request_transfer(now, target, "a client has asked for a transfer".into());
        if self.raft.handing_over().is_some() {
            self.members.transferred.get_or_insert(now);
        }
        Ok(())
    }

    /// Returns the member list as this member sees it, for clients.
    pub(crate) fn members_view(&self) -> MembersView {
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
            answered_by: self.address_or_empty(me),
            is_leader: leads,
            out_of_space: self.members_out_of_space(),
        })
    }

    /// Handles a client's request to switch the cluster to the newest format version. Every member,
    /// including learners, must be connected and support that version.
    pub(crate) fn finish_upgrade(&mut self, origin: Origin) -> Result<(), Reason> {
        let newest = self.machine.newest_format;
        if self.machine.format() >= newest {
            // The operator means the newer version, so a success would mislead.
            let mut members = self.membership().members.iter();
            let is_newer = |id| {
                self.peers.is_linked(id) && self.peers.understands(id, newest.saturating_add(1))
            };
            if let Some((_, Member { address, .. })) = members.find(|(id, _)| is_newer(**id)) {
                let why =
                    format!("the leader runs an older version than {address}; upgrade it first");
                return Err(Reason::Invalid(why));
            }
            self.ready.reply(origin, Answer::UpgradeFinished { format: newest });
            return Ok(());
        }
        if self.membership().pending_change.is_some() {
            return Err(Reason::ChangeInProgress);
        }
        // There would be no way back to the release that may be right. An older format cannot choose a state.
        if let Some(at) = self.machine.disputed_at.filter(|_| has_format_5(self.machine.format())) {
            return Err(Reason::StatesDiffer { at });
        }
        self.peers.check_upgrade(&self.raft, newest)?;
        self.audit(origin, format!("finish the upgrade to {}", describe(newest)));
        let change = FormatChange::to(newest).encode();
        self.queue_request(QueuedRequest::without_header(origin, Kind::FORMAT, change));
        self.verify_after_upgrade();
        Ok(())
    }
}

/// Returns the address of a member.
pub(crate) fn address_of(membership: &Membership, id: NodeId) -> Option<&str> {
    membership.members.get(&id).map(|member| member.address.as_str())
}

/// Finds the member with this address in the current configuration.
pub(crate) fn member_at<'a>(
    membership: &'a Membership,
    address: &str,
) -> Option<(NodeId, &'a Member)> {
    let mut members = membership.members.iter();
    members.find(|(_, member)| member.address == address).map(|(id, member)| (*id, member))
}

/// Finds a member by ID or by address.
///
/// Two members can share an address while one replaces the other. The address then refers to
/// the old member, which has the lower ID.
fn member_named<'a>(
    membership: &'a Membership,
    name: &MemberName,
) -> Result<(NodeId, &'a Member), Reason> {
    let found = match name {
        MemberName::Id(id) => membership.members.get(id).map(|member| (*id, member)),
        MemberName::Address(address) => member_at(membership, address),
    };
    found.ok_or_else(|| not_member_reason(name))
}

/// Returns the next step of a membership change, or the reason for rejecting it.
fn next_step(requested: &ChangeRequest, raft: &Raft, peers: &Peers) -> Result<ChangeStep, Reason> {
    use ChangeStep::{Core, RequestIdentity};
    let membership = raft.membership();
    Ok(match &requested.change {
        // This is a retry. The core looks it up by request ID and ignores the change, so any
        // placeholder will do.
        _ if is_known_change(membership, requested.request) => Core(Change::Remove(NodeId(0))),
        MemberChange::Add(address) => match member_at(membership, address) {
            // The identity of a connected member is known. A disconnected member may have a new
            // data directory by now, so ask for its identity first.
            Some((id, member)) if id == raft.id() || peers.is_linked(id) => {
                Core(Change::Add(member.clone()))
            }
            Some(_) => RequestIdentity(address.clone()),
            None => RequestIdentity(checked_address(membership, address)?),
        },
        MemberChange::AddLearner(address) if member_at(membership, address).is_some() => {
            return Err(Reason::AddressTaken { address: address.clone() });
        }
        MemberChange::AddLearner(address) => RequestIdentity(checked_address(membership, address)?),
        MemberChange::Invite { address, is_learner } => {
            let invited = membership.members.values().filter(|member| member.is_invited());
            if invited.count() >= INVITATIONS_MAX {
                return Err(Reason::Invalid(format!(
                    "the limit of {INVITATIONS_MAX} invited servers is reached; start or \
                     remove one of them first"
                )));
            }
            let address = checked_address(membership, address)?;
            Core(Change::Invite(Member::invited(address, *is_learner)))
        }
        MemberChange::Remove(name) => {
            let (id, _) = member_named(membership, name)?;
            check_not_being_repaired(membership, id)?;
            Core(Change::Remove(id))
        }
        MemberChange::Demote(name) => Core(Change::Demote(member_named(membership, name)?.0)),
        MemberChange::Replace { old, new } => step_to_replace(membership, old, new)?,
        MemberChange::Update { member, address } => {
            let (id, member) = member_named(membership, member)?;
            let member = Member { address: checked_address(membership, address)?, ..*member };
            Core(Change::Update { id, member })
        }
    })
}

/// Returns `true` if the change with this request ID is already in progress or finished.
fn is_known_change(membership: &Membership, request: RequestId) -> bool {
    membership.outcome_of(request).is_some()
        || membership.pending_change.as_ref().is_some_and(|change| change.request == request)
}

/// Returns `true` if the learner `id` was invited as a voter, and every attempt to promote it has
/// timed out. No client waits for that promotion, so the leader has to try again by itself.
pub(crate) fn is_owed_a_vote(membership: &Membership, id: NodeId, member: &Member) -> bool {
    let first = invitation_request(id, member.incarnation);
    let outcomes = &membership.outcomes;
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
fn step_to_replace(
    membership: &Membership,
    old: &MemberName,
    new: &str,
) -> Result<ChangeStep, Reason> {
    let (old, _) = member_named(membership, old)?;
    // A retried request joins the change that is already in progress.
    if let Some(PendingChange { kind: ChangeKind::Replace { old: leaving, new: id }, .. }) =
        membership.pending_change
        && let Some(member) = membership.members.get(&id)
        && leaving == old
        && member.address == new
    {
        return Ok(ChangeStep::Core(Change::Replace { old, new: member.clone() }));
    }
    match member_at(membership, new) {
        Some((id, learner)) if id != old && !learner.is_invited() => {
            Ok(ChangeStep::Core(Change::Replace { old, new: learner.clone() }))
        }
        _ => checked_address(membership, new).map(ChangeStep::RequestIdentity),
    }
}

/// Checks that an address is in canonical form and usable in this cluster.
///
/// If a member's address has no host, such as `:9990`, the cluster runs on one machine. A
/// server on another machine could not reach that member, so only loopback addresses are
/// accepted.
fn checked_address(membership: &Membership, address: &str) -> Result<String, Reason> {
    let hostless = |text: &str| text.parse::<Address>().is_ok_and(|a| a.is_hostless());
    let is_hostless_cluster = membership.members.values().any(|member| hostless(&member.address));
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

/// Builds the change for the Raft core from the result of the identity request.
fn change_with_identity(
    membership: &Membership,
    change: &MemberChange,
    identity: Result<u128, Reason>,
) -> Result<Change, Reason> {
    let new_member =
        |address: &String, incarnation| Member { address: address.clone(), incarnation };
    let started =
        |address: &str| member_at(membership, address).filter(|(_, member)| !member.is_invited());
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
            let (id, _) = member_named(membership, old)?;
            Ok(Change::Replace { old: id, new: new_member(new, identity?) })
        }
        // Never reached, because these changes make no identity request.
        MemberChange::Invite { .. }
        | MemberChange::Remove(_)
        | MemberChange::Demote(_)
        | MemberChange::Update { .. } => Err(not_member_reason(&change.subject())),
    }
}

/// Translates the Raft core's rejection of a membership change into the response for the client. A
/// change that is already in effect succeeds, which makes such requests idempotent.
fn answer_of_rejection(
    membership: &Membership,
    rejected: ChangeRejected,
    requested: &MemberChange,
) -> Answer {
    if let (
        MemberChange::Add(address) | MemberChange::Update { address, .. },
        ChangeRejected::AlreadyMember { id },
    ) = (requested, &rejected)
    {
        return Answer::Changed(Changed::AlreadyMember { id: *id, address: address.clone() });
    }
    // If there is no such member, the client gets the original rejection.
    if let (MemberChange::Demote(name), ChangeRejected::NotVoter) = (requested, &rejected)
        && let Ok((id, member)) = member_named(membership, name)
    {
        return Answer::Changed(Changed::AlreadyLearner { id, address: member.address.clone() });
    }
    let named = |id| address_of(membership, id).map_or_else(|| format!("{id}"), str::to_owned);
    let reason = match rejected {
        ChangeRejected::NotLeader { leader } => Reason::NotLeader { leader: leader.map(named) },
        ChangeRejected::ChangeInProgress { .. } => Reason::ChangeInProgress,
        ChangeRejected::LeaderNotReady => Reason::LeaderNotReady,
        ChangeRejected::HandingOver { to } => Reason::HandingOver { to: named(to) },
        ChangeRejected::NoNewQuorum { down } => {
            Reason::NoNewQuorum { down: down.into_iter().map(named).collect() }
        }
        ChangeRejected::AlreadyMember { id }
        | ChangeRejected::AddressTaken { id }
        | ChangeRejected::OtherIncarnation { id } => Reason::AddressTaken { address: named(id) },
        ChangeRejected::NotMember => not_member_reason(&requested.subject()),
        ChangeRejected::NotVoter => Reason::NotVoter { address: requested.subject().to_string() },
        ChangeRejected::LastMember => Reason::LastMember,
    };
    Rejection::not_applied(reason).into()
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
pub(crate) fn describe_change(kind: ChangeKind) -> (String, NodeId) {
    match kind {
        ChangeKind::Promote(id) => (format!("adding {id}"), id),
        ChangeKind::Remove(id) => (format!("removing {id}"), id),
        ChangeKind::Demote(id) => (format!("demoting {id}"), id),
        ChangeKind::Replace { old, new } => (format!("replacing {old} with {new}"), new),
    }
}
