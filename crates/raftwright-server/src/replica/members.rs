//! Requests about members: listing them, membership changes, and transfers of leadership.

use raftwright_core::{
    Change, ChangeKind, ChangeOutcome, ChangeRefused, Input, Member, NodeId, PendingChange,
    RequestId, RoleKind, Time,
};
use raftwright_protocol::diagnosis::Asked;
use raftwright_protocol::{
    Address, Answer, Changed, MemberChange, MemberName, MemberRow, MembersView, Outcome, Reason,
    Refusal,
};

use super::clients::PendingIdentityRequest;
use super::{Origin, Replica};

/// Maximum number of servers that are asked for their identity at the same time.
const MEETINGS_MAX: usize = 16;

/// Membership change requested by a client.
pub(super) type ChangeRequest = (Origin, RequestId, MemberChange);

/// Next step of a membership change that a client requested: propose it, ask the new server for its
/// identity first, or refuse it.
enum ChangeStep {
    /// Pass this change to the core.
    Core(Change),
    /// Ask the server at this address for its identity first.
    Meet(String),
    Refuse(Reason),
}

impl Replica {
    /// Finds the member with this address in the current configuration.
    fn member_at(&self, address: &str) -> Option<(NodeId, &Member)> {
        let mut members = self.membership().members.iter();
        members.find(|(_, member)| member.address == address).map(|(id, member)| (*id, member))
    }

    /// Finds the member with this name. Two members share an address while one replaces the other;
    /// the address then means the old one, which has the lower id.
    fn member_named(&self, name: &MemberName) -> Option<(NodeId, &Member)> {
        match name {
            MemberName::Id(id) => self.membership().members.get(id).map(|member| (*id, member)),
            MemberName::Address(address) => self.member_at(address),
        }
    }

    /// Handles a client's request for a membership change.
    pub(super) fn change_members(&mut self, now: Time, asked: ChangeRequest) {
        let (origin, request, change) = asked;
        let known = self.is_known_change(request);
        let step = match &change {
            // The core finds the request by its id and ignores the other fields.
            _ if known => ChangeStep::Core(Change::Remove(NodeId(0))),
            MemberChange::Add(address) => self.step_to_add(address),
            MemberChange::Remove(name) => self.step_for_existing_member(name, Change::Remove),
            MemberChange::Demote(name) => self.step_for_existing_member(name, Change::Demote),
            MemberChange::Replace { old, new } => self.step_to_replace(old, new),
            MemberChange::Update { member, address } => self.step_to_update(member, address),
        };
        match step {
            ChangeStep::Core(core) => self.propose_change(now, (origin, request, change), core),
            ChangeStep::Meet(address) => self.ask_identity((origin, request, change), address),
            ChangeStep::Refuse(reason) => self.ready.refuse(origin, Outcome::NotApplied, reason),
        }
    }

    /// Returns `true` if the change with this request id has begun already, or has ended.
    fn is_known_change(&self, request: RequestId) -> bool {
        let membership = self.membership();
        membership.outcomes.iter().any(|(id, _)| *id == request)
            || membership.pending_change.as_ref().is_some_and(|change| change.request == request)
    }

    /// Returns the next step of a change that concerns an existing member, such as its removal.
    fn step_for_existing_member(
        &self,
        name: &MemberName,
        change: fn(NodeId) -> Change,
    ) -> ChangeStep {
        match self.member_named(name) {
            Some((id, _)) => ChangeStep::Core(change(id)),
            None => ChangeStep::Refuse(not_member_reason(name)),
        }
    }

    /// Returns the next step to add the server at this address.
    fn step_to_add(&self, address: &str) -> ChangeStep {
        match self.member_at(address) {
            // The identity of a connected member is certain. At the address of any other one, there
            // may be a server with a new data directory by now.
            Some((id, member)) if id == self.clients.id || self.clients.linked.contains(&id) => {
                ChangeStep::Core(Change::Add(member.clone()))
            }
            Some(_) => ChangeStep::Meet(address.to_owned()),
            None => self.step_to_ask_identity(address),
        }
    }

    /// Returns the next step to replace a member by the server at the address `new`.
    fn step_to_replace(&self, old: &MemberName, new: &str) -> ChangeStep {
        let Some((old, _)) = self.member_named(old) else {
            return ChangeStep::Refuse(not_member_reason(old));
        };
        let membership = self.membership();
        // A repeated request joins the change in progress.
        if let Some(PendingChange { kind: ChangeKind::Replace { old: leaving, new: id }, .. }) =
            membership.pending_change
            && let Some(member) = membership.members.get(&id)
            && leaving == old
            && member.address == new
        {
            return ChangeStep::Core(Change::Replace { old, new: member.clone() });
        }
        match self.member_at(new) {
            Some((id, learner)) if id != old => {
                ChangeStep::Core(Change::Replace { old, new: learner.clone() })
            }
            _ => self.step_to_ask_identity(new),
        }
    }

    /// Returns the next step to change the address of a member.
    fn step_to_update(&self, name: &MemberName, address: &str) -> ChangeStep {
        let Some((id, member)) = self.member_named(name) else {
            return ChangeStep::Refuse(not_member_reason(name));
        };
        match self.unreachable_from_here(address) {
            Some(reason) => ChangeStep::Refuse(reason),
            None => {
                let member = Member { address: address.to_owned(), ..*member };
                ChangeStep::Core(Change::Update { id, member })
            }
        }
    }

    /// Returns the step that asks the server at this address for its identity, or a refusal if the
    /// address cannot be used.
    fn step_to_ask_identity(&self, address: &str) -> ChangeStep {
        match self.unreachable_from_here(address) {
            Some(reason) => ChangeStep::Refuse(reason),
            None => ChangeStep::Meet(address.to_owned()),
        }
    }

    /// Asks the server at an address for its identity, before it is added or replaces a member.
    fn ask_identity(&mut self, (origin, request, change): ChangeRequest, address: String) {
        if self.clients.meetings.len() >= MEETINGS_MAX {
            let what = "many servers are being asked whether they can be added".into();
            self.ready.refuse(origin, Outcome::NotApplied, Reason::Busy { what });
            return;
        }
        let number = self.clients.number();
        self.clients.meetings.insert(number, PendingIdentityRequest { origin, request, change });
        self.ready.identity_requests.push((number, address));
    }

    /// Returns the reason why an address cannot be used in this cluster. Members with addresses
    /// without a host run on one machine, so a member on another machine could not reach them.
    fn unreachable_from_here(&self, address: &str) -> Option<Reason> {
        let hostless = |text: &str| text.parse::<Address>().is_ok_and(|a| a.is_hostless());
        let cluster = self.membership().members.values().any(|member| hostless(&member.address));
        let joiner: Address = match address.parse() {
            Ok(address) => address,
            Err(error) => return Some(Reason::Invalid(format!("{error}"))),
        };
        // Two spellings of one address would count as two members.
        if joiner.to_string() != address {
            return Some(Reason::Invalid(format!("'{address}' is written {joiner}")));
        }
        (cluster && !joiner.is_loopback())
            .then(|| Reason::HostlessCluster { address: address.to_owned() })
    }

    /// Continues a membership change after a server was asked for its identity: see
    /// [`super::Ready::identity_requests`]. `result` is the incarnation of the server, or the reason
    /// why it cannot be added.
    pub fn continue_change(&mut self, now: Time, number: u64, result: Result<u128, Reason>) {
        if !self.begin_call(now) {
            return;
        }
        let Some(PendingIdentityRequest { origin, request, change }) =
            self.clients.meetings.remove(&number)
        else {
            return;
        };
        let core = if self.raft.is_leader() {
            // The server may have taken seconds to answer, and the user may be gone by now.
            let checked = self.machine.check_administrator(origin.user);
            checked.and_then(|()| self.change_after_meeting(&change, result))
        } else {
            Err(Reason::NotLeader { leader: None })
        };
        match core {
            Ok(core) => self.propose_change(now, (origin, request, change), core),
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
        match change {
            MemberChange::Add(address) => match (self.member_at(address), met) {
                (Some((_, member)), Ok(incarnation)) if incarnation != member.incarnation => {
                    Err(Reason::AddressTaken { address: address.clone() })
                }
                // A member can be added again even if it does not answer now.
                (Some((_, member)), _) => Ok(Change::Add(member.clone())),
                (None, met) => Ok(Change::Add(at(address, met?))),
            },
            MemberChange::Replace { old, new } => {
                let (id, _) = self.member_named(old).ok_or_else(|| not_member_reason(old))?;
                Ok(Change::Replace { old: id, new: at(new, met?) })
            }
            // These changes do not add a server.
            MemberChange::Remove(name)
            | MemberChange::Demote(name)
            | MemberChange::Update { member: name, .. } => Err(not_member_reason(name)),
        }
    }

    /// Proposes a membership change to the Raft core.
    fn propose_change(&mut self, now: Time, asked: ChangeRequest, change: Change) {
        let (origin, request, asked) = asked;
        let record = (!self.is_known_change(request)).then(|| asked.to_string());
        let waiting = self.clients.changes.entry(request).or_insert_with(|| (asked, Vec::new()));
        waiting.1.push(origin);
        self.step_core(now, Input::ChangeMembership { request, change });
        if let Some(record) = record
            && self.clients.changes.contains_key(&request)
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
        let Some((asked, origins)) = self.clients.changes.remove(&request) else { return };
        let answer = match result {
            Ok(outcome) => Answer::Changed(answer_of_outcome(outcome)),
            Err(refused) => match self.success_if_already_done(&asked, &refused) {
                Some(changed) => Answer::Changed(changed),
                None => {
                    let reason = self.change_refusal_reason(refused, &asked);
                    Answer::Refused(Refusal { outcome: Outcome::NotApplied, reason })
                }
            },
        };
        for origin in origins {
            self.ready.reply(origin, answer.clone());
        }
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
                let (id, member) = self.member_named(name)?;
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
            ChangeRefused::NotMember => {
                Reason::NotMember { address: name_of_changed_member(asked) }
            }
            ChangeRefused::NotVoter => Reason::NotVoter { address: name_of_changed_member(asked) },
            ChangeRefused::LastMember => Reason::LastMember,
        }
    }

    /// Handles a client's request for a leadership transfer.
    pub(super) fn transfer_leadership(&mut self, now: Time, origin: Origin, to: Option<String>) {
        let wanted = to.clone();
        let to = match to {
            None => None,
            Some(address) => match self.member_at(&address) {
                Some((id, _)) if id == self.clients.id => {
                    self.ready.reply(origin, Answer::Transferred { to: address });
                    return;
                }
                Some((id, _)) => Some(id),
                None => {
                    self.ready.refuse(origin, Outcome::NotApplied, Reason::NotMember { address });
                    return;
                }
            },
        };
        // Each transfer stops all writes for a moment. A request during a transfer joins it.
        let pause = 2 * self.election_timeout;
        self.transferred.take_if(|last| *last + pause <= now);
        if self.transferred.is_some() && self.raft.handing_over().is_none() {
            let what = format!("leadership was handed over less than {pause} ms ago");
            self.ready.refuse(origin, Outcome::NotApplied, Reason::Busy { what });
            return;
        }
        if self.raft.handing_over().is_none() {
            let to = wanted.as_deref().unwrap_or("another member");
            self.audit(origin, format!("transfer leadership to {to}"));
            // During the transfer, nothing can be appended.
            self.propose_queued_requests(now);
        }
        self.clients.transfers.push((origin, wanted));
        self.step_core(now, Input::TransferLeadership { to });
        if self.raft.handing_over().is_some() {
            self.transferred.get_or_insert(now);
        }
    }

    /// Returns the members of the cluster as this member knows them, for clients.
    pub(super) fn members_view(&self) -> MembersView {
        let membership = self.membership();
        let status = self.raft.status();
        let me = self.clients.id;
        let leads = status.role == RoleKind::Leader;
        let row = |(id, member): (&NodeId, &Member)| {
            let peer = status.peers.iter().find(|peer| peer.id == *id);
            let own = leads && *id == me;
            // The match index of a peer is only valid while it is connected.
            let match_index = peer.filter(|peer| peer.connected).map(|peer| peer.match_index);
            MemberRow {
                id: *id,
                address: member.address.clone(),
                voter: membership.voters.contains(id),
                outgoing: membership.old_voters.as_ref().is_some_and(|old| old.contains(id))
                    && !membership.voters.contains(id),
                leader: status.leader == Some(*id),
                match_index: match_index.or(own.then_some(status.durable_index)),
                connected: own || peer.is_some_and(|peer| peer.connected),
            }
        };
        MembersView {
            leader: status.leader,
            joint: membership.old_voters.is_some(),
            job: membership.pending_change.as_ref().map(|change| match change.kind {
                ChangeKind::Promote(id) => format!("adding {id}"),
                ChangeKind::Remove(id) => format!("removing {id}"),
                ChangeKind::Demote(id) => format!("demoting {id}"),
                ChangeKind::Replace { old, new } => format!("replacing {old} by {new}"),
            }),
            members: membership.members.iter().map(row).collect(),
            index: status.commit_index,
            answered_by: self.address_of(me).unwrap_or_default().to_owned(),
            is_leader: leads,
            out_of_space: self.members_out_of_space(),
        }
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

/// Returns the reason to refuse a change of a server that is no member.
fn not_member_reason(name: &MemberName) -> Reason {
    Reason::NotMember { address: name.to_string() }
}

/// Returns the name of the member that a change concerns.
fn name_of_changed_member(change: &MemberChange) -> String {
    match change {
        MemberChange::Add(address) => address.clone(),
        MemberChange::Remove(name)
        | MemberChange::Demote(name)
        | MemberChange::Replace { old: name, .. }
        | MemberChange::Update { member: name, .. } => name.to_string(),
    }
}
