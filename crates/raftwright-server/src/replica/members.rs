//! Requests about members: listing them, membership changes, transfers of leadership, and the end
//! of an upgrade.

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
use super::{Machine, Origin, Ready, Replica};

/// Maximum number of servers that are asked for their identity at the same time.
const MEETINGS_MAX: usize = 16;

/// Maximum number of invited servers.
const INVITATIONS_MAX: usize = 16;

/// Membership changes and transfers of leadership that clients wait for at this leader.
#[derive(Debug, Default)]
pub(super) struct MemberRequests {
    /// Changes that wait for the new server to report its identity, by the number of the identity request.
    meetings: BTreeMap<u64, ChangeRequest>,
    /// Proposed changes by request id: the change, and the requests that wait for its result.
    changes: BTreeMap<RequestId, (MemberChange, Vec<Origin>)>,
    /// Requests to transfer leadership, each with the target if the client named one.
    transfers: Vec<(Origin, Option<String>)>,
    /// Time of the last transfer of leadership from or to this member.
    transferred: Option<Time>,
    /// Shortest time between two transfers, in milliseconds. Each stops all writes for a moment.
    transfer_pause: u64,
}

/// Membership change requested by a client.
#[derive(Debug)]
pub(super) struct ChangeRequest {
    pub(super) origin: Origin,
    pub(super) request: RequestId,
    pub(super) change: MemberChange,
}

/// Next step of a membership change that a client requested: propose it, or ask the new server for its
/// identity first.
enum ChangeStep {
    /// Pass this change to the core.
    Core(Change),
    /// Ask the server at this address for its identity first.
    Meet(String),
}

impl MemberRequests {
    pub(super) fn new(election_timeout: u64) -> Self {
        Self { transfer_pause: 2 * election_timeout, ..Self::default() }
    }

    /// Records that a leader is transferring leadership to this member.
    pub(super) const fn note_transfer(&mut self, now: Time) {
        self.transferred = Some(now);
    }

    /// Refuses the changes that are not proposed yet, because this member no longer leads.
    pub(super) fn fail_meetings(&mut self, ready: &mut Ready) {
        for meeting in std::mem::take(&mut self.meetings).into_values() {
            ready.refuse(meeting.origin, Outcome::NotApplied, Reason::NotLeader { leader: None });
        }
    }

    /// Answers a membership change whose outcome is unknown, because this member no longer leads.
    pub(super) fn fail_change(&mut self, request: RequestId, ready: &mut Ready) {
        let Some((_, origins)) = self.changes.remove(&request) else { return };
        ready.reply_all(origins, &Refusal::unknown(Reason::LeaderLost).into());
    }

    /// Answers the clients that asked for a leadership transfer. `to` is the address of the new
    /// leader, or `None` if no member took over in time. `stays` is `true` if this member still
    /// leads; `told` is `true` if a voter was told to take over and may still do it.
    pub(super) fn answer_transfers(
        &mut self,
        to: Option<String>,
        stays: bool,
        told: bool,
        ready: &mut Ready,
    ) {
        for (origin, wanted) in self.transfers.drain(..) {
            match &to {
                // A concurrent transfer chose another target. The client can repeat its request at that leader.
                Some(to) if wanted.is_some_and(|wanted| wanted != *to) => {
                    let leader = Some(to.clone());
                    ready.refuse(origin, Outcome::NotApplied, Reason::NotLeader { leader });
                }
                Some(to) => ready.reply(origin, Answer::Transferred { to: to.clone() }),
                None if !stays => ready.refuse(origin, Outcome::Unknown, Reason::LeaderLost),
                None if told => {
                    let why = "a voter was told to take over, did not do it in time, and may do it \
                               yet";
                    ready.refuse(origin, Outcome::Unknown, Reason::Invalid(why.into()));
                }
                None => {
                    let why = "no other voter took over in time, so the leader stays the same";
                    ready.refuse(origin, Outcome::NotApplied, Reason::Invalid(why.into()));
                }
            }
        }
    }

    /// Forgets the transfers and proposed changes of a closed connection.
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

    /// Finds the member with this name. Two members share an address while one replaces the other;
    /// the address then means the old one, which has the lower id.
    fn member_named(&self, name: &MemberName) -> Result<(NodeId, &Member), Reason> {
        let found = match name {
            MemberName::Id(id) => self.membership().members.get(id).map(|member| (*id, member)),
            MemberName::Address(address) => self.member_at(address),
        };
        found.ok_or_else(|| not_member_reason(name))
    }

    /// Handles a client's request for a membership change.
    pub(super) fn change_members(&mut self, now: Time, asked: ChangeRequest) {
        match self.next_step(&asked) {
            Ok(ChangeStep::Core(core)) => self.propose_change(now, asked, core),
            Ok(ChangeStep::Meet(_)) if self.members.meetings.len() >= MEETINGS_MAX => {
                let what = "many servers are being asked whether they can be added".into();
                self.ready.refuse(asked.origin, Outcome::NotApplied, Reason::Busy { what });
            }
            Ok(ChangeStep::Meet(address)) => {
                let number = self.next_number();
                self.members.meetings.insert(number, asked);
                self.ready.identity_requests.push((number, address));
            }
            Err(reason) => self.ready.refuse(asked.origin, Outcome::NotApplied, reason),
        }
    }

    /// Returns the next step of a membership change, or the reason to refuse it.
    fn next_step(&self, asked: &ChangeRequest) -> Result<ChangeStep, Reason> {
        use ChangeStep::{Core, Meet};
        Ok(match &asked.change {
            // The core finds the request by its id and ignores the other fields.
            _ if self.is_known_change(asked.request) => Core(Change::Remove(NodeId(0))),
            MemberChange::Add(address) => match self.member_at(address) {
                // The identity of a connected member is certain. A disconnected member may have a new data directory
                // by now, so its address is asked first.
                Some((id, member)) if id == self.raft.id() || self.peers.is_linked(id) => {
                    Core(Change::Add(member.clone()))
                }
                Some(_) => Meet(address.clone()),
                None => Meet(self.checked_address(address)?),
            },
            MemberChange::AddLearner(address) if self.member_at(address).is_some() => {
                return Err(Reason::AddressTaken { address: address.clone() });
            }
            MemberChange::AddLearner(address) => Meet(self.checked_address(address)?),
            MemberChange::Invite { address, is_learner } => {
                let invited = self.membership().members.values().filter(|it| it.is_invited());
                if invited.count() >= INVITATIONS_MAX {
                    return Err(Reason::Invalid(format!(
                        "{INVITATIONS_MAX} servers are invited already; start or remove one"
                    )));
                }
                Core(Change::Invite(Member::invited(self.checked_address(address)?, *is_learner)))
            }
            MemberChange::Remove(name) => Core(Change::Remove(self.member_named(name)?.0)),
            MemberChange::Demote(name) => Core(Change::Demote(self.member_named(name)?.0)),
            MemberChange::Replace { old, new } => self.step_to_replace(old, new)?,
            MemberChange::Update { member, address } => {
                let (id, member) = self.member_named(member)?;
                let member = Member { address: self.checked_address(address)?, ..*member };
                Core(Change::Update { id, member })
            }
        })
    }

    /// Returns `true` if the change with this request id has begun already, or has ended.
    fn is_known_change(&self, request: RequestId) -> bool {
        let membership = self.membership();
        membership.outcomes.iter().any(|(id, _)| *id == request)
            || membership.pending_change.as_ref().is_some_and(|change| change.request == request)
    }

    /// Gives the invited member `id` the incarnation of the server that has connected, if this member leads. The
    /// result is not reported: the server keeps connecting until it is a member.
    pub(crate) fn accept_invitation(&mut self, now: Time, id: NodeId, incarnation: u128) {
        self.begin_call(now);
        let membership = self.membership();
        let Some(invited) = membership.members.get(&id) else { return };
        let member = Member { address: invited.address.clone(), incarnation };
        let change = match membership.stays_learner(id) {
            true => Change::Update { id, member },
            false => Change::Add(member),
        };
        let request = RequestId(incarnation ^ (u128::from(id.0) << 64));
        self.step_core(now, Input::ChangeMembership { request, change });
    }

    /// Returns the next step to replace a member by the server at the address `new`.
    fn step_to_replace(&self, old: &MemberName, new: &str) -> Result<ChangeStep, Reason> {
        let (old, _) = self.member_named(old)?;
        let membership = self.membership();
        // A repeated request joins the change in progress.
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
            _ => self.checked_address(new).map(ChangeStep::Meet),
        }
    }

    /// Checks that an address is in canonical form, and usable in this cluster. Members whose addresses have no host
    /// run on one machine, so a member on another machine could not reach them.
    fn checked_address(&self, address: &str) -> Result<String, Reason> {
        let hostless = |text: &str| text.parse::<Address>().is_ok_and(|a| a.is_hostless());
        let cluster = self.membership().members.values().any(|member| hostless(&member.address));
        let joiner = address.parse::<Address>().map_err(|why| Reason::Invalid(why.to_string()))?;
        // Two spellings of one address would count as two members.
        if joiner.to_string() != address {
            return Err(Reason::Invalid(format!("'{address}' is written {joiner}")));
        }
        if cluster && !joiner.is_loopback() {
            return Err(Reason::HostlessCluster { address: address.to_owned() });
        }
        Ok(address.to_owned())
    }

    /// Continues a membership change after a server was asked for its identity: see
    /// [`super::Ready::identity_requests`]. `result` is the incarnation of the server, or the reason
    /// why it cannot be added.
    pub fn continue_change(&mut self, now: Time, number: u64, result: Result<u128, Reason>) {
        self.begin_call(now);
        let Some(asked) = self.members.meetings.remove(&number) else { return };
        let origin = asked.origin;
        let core = if self.raft.is_leader() {
            // The server may have taken seconds to answer, and the user may have lost the permission by now.
            let checked = self.machine.check_administrator(origin.user);
            checked.and_then(|()| self.change_after_meeting(&asked.change, result))
        } else {
            Err(Reason::NotLeader { leader: None })
        };
        match core {
            Ok(core) => self.propose_change(now, asked, core),
            Err(reason) => self.ready.refuse(origin, Outcome::NotApplied, reason),
        }
        self.note_refusals(now, Asked::Change);
    }

    /// Returns the change for the core, after the server at the address was asked for its identity.
    fn change_after_meeting(
        &self,
        change: &MemberChange,
        met: Result<u128, Reason>,
    ) -> Result<Change, Reason> {
        let at = |address: &String, incarnation| Member { address: address.clone(), incarnation };
        let started = |address| self.member_at(address).filter(|(_, member)| !member.is_invited());
        match change {
            MemberChange::Add(address) => match (started(address), met) {
                (Some((_, member)), Ok(incarnation)) if incarnation != member.incarnation => {
                    Err(Reason::AddressTaken { address: address.clone() })
                }
                // A member can be added again even if it does not answer now.
                (Some((_, member)), _) => Ok(Change::Add(member.clone())),
                (None, met) => Ok(Change::Add(at(address, met?))),
            },
            MemberChange::AddLearner(address) => Ok(Change::Invite(at(address, met?))),
            MemberChange::Replace { old, new } => {
                let (id, _) = self.member_named(old)?;
                Ok(Change::Replace { old: id, new: at(new, met?) })
            }
            // These changes make no identity request, so they never get here.
            MemberChange::Invite { .. }
            | MemberChange::Remove(_)
            | MemberChange::Demote(_)
            | MemberChange::Update { .. } => Err(not_member_reason(&change.subject())),
        }
    }

    /// Proposes a membership change to the Raft core.
    fn propose_change(&mut self, now: Time, asked: ChangeRequest, change: Change) {
        let ChangeRequest { origin, request, change: asked } = asked;
        let record = (!self.is_known_change(request)).then(|| asked.to_string());
        let (_, origins) =
            self.members.changes.entry(request).or_insert_with(|| (asked, Vec::new()));
        origins.push(origin);
        self.step_core(now, Input::ChangeMembership { request, change });
        // A change that the core has answered at once is no longer in `changes`, and gets no audit record.
        if let Some(record) = record
            && self.members.changes.contains_key(&request)
        {
            self.audit(origin, record);
        }
    }

    /// Answers the client when its membership change has ended.
    pub(super) fn answer_change(
        &mut self,
        request: RequestId,
        result: Result<ChangeOutcome, ChangeRefused>,
    ) {
        let Some((asked, origins)) = self.members.changes.remove(&request) else { return };
        let answer = match result {
            Ok(outcome) => Answer::Changed(answer_of_outcome(outcome)),
            Err(refused) => match self.success_if_already_done(&asked, &refused) {
                Some(changed) => Answer::Changed(changed),
                None => Refusal::not_applied(self.change_refusal_reason(refused, &asked)).into(),
            },
        };
        self.ready.reply_all(origins, &answer);
    }

    /// Returns success if the requested membership change is already in effect, so that a repeated
    /// request succeeds.
    fn success_if_already_done(
        &self,
        asked: &MemberChange,
        refused: &ChangeRefused,
    ) -> Option<Changed> {
        match (asked, refused) {
            (MemberChange::Add(address), ChangeRefused::AlreadyMember { id })
            | (MemberChange::Update { address, .. }, ChangeRefused::AlreadyMember { id }) => {
                Some(Changed::AlreadyMember { id: *id, address: address.clone() })
            }
            (MemberChange::Demote(name), ChangeRefused::NotVoter) => {
                let (id, member) = self.member_named(name).ok()?;
                Some(Changed::AlreadyLearner { id, address: member.address.clone() })
            }
            _ => None,
        }
    }

    /// Returns the reason for the client why the Raft core refused a membership change.
    fn change_refusal_reason(&self, refused: ChangeRefused, asked: &MemberChange) -> Reason {
        let named = |id| self.address_of(id).map_or_else(|| format!("{id}"), str::to_owned);
        match refused {
            ChangeRefused::NotLeader { leader } => Reason::NotLeader { leader: leader.map(named) },
            ChangeRefused::ChangeInProgress { .. } => Reason::ChangeInProgress,
            ChangeRefused::LeaderNotReady => Reason::LeaderNotReady,
            ChangeRefused::HandingOver { to } => Reason::HandingOver { to: named(to) },
            ChangeRefused::NoNewQuorum { silent } => {
                Reason::NoNewQuorum { silent: silent.into_iter().map(named).collect() }
            }
            ChangeRefused::AlreadyMember { id }
            | ChangeRefused::AddressTaken { id }
            | ChangeRefused::OtherIncarnation { id } => Reason::AddressTaken { address: named(id) },
            ChangeRefused::NotMember => not_member_reason(&asked.subject()),
            ChangeRefused::NotVoter => Reason::NotVoter { address: asked.subject().to_string() },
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

        // A request during a transfer joins that transfer, so the pause between transfers does not apply.
        let pause = self.members.transfer_pause;
        self.members.transferred.take_if(|last| *last + pause <= now);
        if self.members.transferred.is_some() && self.raft.handing_over().is_none() {
            let what = format!("leadership was handed over less than {pause} ms ago");
            return self.ready.refuse(origin, Outcome::NotApplied, Reason::Busy { what });
        }

        if self.raft.handing_over().is_none() {
            let to = wanted.as_deref().unwrap_or("another member");
            self.audit(origin, format!("transfer leadership to {to}"));
            // The core appends nothing during a transfer, so the audit record is proposed first.
            self.propose_queued_requests(now);
        }
        self.members.transfers.push((origin, wanted));
        self.step_core(now, Input::TransferLeadership { to: target });
        if self.raft.handing_over().is_some() {
            self.members.transferred.get_or_insert(now);
        }
    }

    /// Returns the members of the cluster as this member knows them, for clients.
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
    /// including learners, must understand it.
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
            "the upgrade to format version {newest} needs every member: {}",
            behind.join(", ")
        );
        self.ready.refuse(origin, Outcome::NotApplied, Reason::Invalid(what));
    }

    /// Returns the members because of which this leader refuses writes for lack of space: those with a
    /// full disk, or itself if its state machine is full.
    fn members_out_of_space(&self) -> Vec<NodeId> {
        let raft = &self.raft;
        let bytes = self.log_bytes_to_admit(0) + self.bytes_reserved_for_files();
        let are_disks_full = !self.space.has_room(bytes, raft)
            && self.space.voter_with_most_room(bytes, raft, &self.peers).is_none();
        let is_state_full = self.idle_machine().map_or(self.machine.was_full, Machine::is_full);
        let is_full = |id: &NodeId| {
            *id == raft.id() && is_state_full
                || are_disks_full && self.space.lacks(*id, bytes, raft)
        };
        self.membership().members.keys().copied().filter(is_full).collect()
    }
}

/// Converts the outcome of a membership change to the answer for the client.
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

/// Returns the reason to refuse a change of a server that is not a member.
fn not_member_reason(name: &MemberName) -> Reason {
    Reason::NotMember { address: name.to_string() }
}

/// Describes a change in progress, and returns the member that it is about.
pub(super) fn describe_change(kind: ChangeKind) -> (String, NodeId) {
    match kind {
        ChangeKind::Promote(id) => (format!("adding {id}"), id),
        ChangeKind::Remove(id) => (format!("removing {id}"), id),
        ChangeKind::Demote(id) => (format!("demoting {id}"), id),
        ChangeKind::Replace { old, new } => (format!("replacing {old} by {new}"), new),
    }
}
