//! Interns member states, messages and chronicles (see `rules.rs`): each distinct value is stored
//! once and identified by a number.
//!
//! A world state, which describes the whole cluster, consists of these numbers and takes only a few
//! dozen bytes. The effect of an event on a member state is cached, so it is computed once no
//! matter how many world states contain that member state. As a result, the Raft core runs only
//! once per several hundred transitions.

use std::collections::BTreeMap;
use std::hash::Hash;

use raftwright_core::{Message, NodeId, RoleKind};

use super::action::EventCode;
use super::fingerprint::fingerprint;
use super::member::{Envelope, MemberEvent, MemberState, Setting};
use super::rules::Chronicle;
use super::table::Pairs;

/// A permutation of the member IDs. Member `id` is renamed to `names[id - 1]`.
pub(super) type Renaming = Vec<NodeId>;

/// The interned values of one type, each with its fingerprints under every renaming of the members.
pub(super) struct InternedValues<T> {
    pub(super) values: Vec<T>,
    prints: Vec<u128>,
    numbers: BTreeMap<u128, u32>,
    renamings: usize,
}

/// The effect of an event on a member.
pub(super) struct EventEffect {
    /// The number of the member's next state.
    pub(super) next: u32,
    /// The numbers of the messages that the member sends, in order.
    pub(super) sent: Vec<u32>,
    /// Whether the event may affect the rules that involve several members, so that
    /// [`Chronicle::check_step`] must run.
    pub(super) notable: bool,
    /// The rule that the member violates on its own, if any.
    pub(super) broken: Option<String>,
}

/// The term and role of a member, which determine which messages can still have an effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct MemberTerm {
    pub(super) durable_term: u64,
    pub(super) term: u64,
    pub(super) role: RoleKind,
}

/// Cached properties of a member state that the search needs often.
#[derive(Clone, Copy)]
pub(super) struct MemberSummary {
    pub(super) role_and_term: MemberTerm,
    pub(super) writes: bool,
    /// Whether the member follows a leader, even if it has not heard from that leader recently.
    pub(super) follows: bool,
    pub(super) hands_over: bool,
    /// A bitmask of the peers for which a log read is pending.
    pub(super) reads: u8,
    /// The write that a crash can corrupt, if any.
    pub(super) last_write: Option<LastWrite>,
}

/// What a member's last completed write contained.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LastWrite {
    Entries,
    NoEntries,
}

/// The properties of a message that determine whether it can still have an effect, and how it is
/// delivered.
#[derive(Clone, Copy)]
pub(super) struct MessageSummary {
    pub(super) from: usize,
    pub(super) to: usize,
    kind: MessageKind,
    term: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MessageKind {
    PreVote,
    PreVoteResponse,
    RequestVote,
    VoteResponse,
    VoteRejected,
    Append,
    AppendResponse,
    TimeoutNow,
    Read,
}

pub(super) struct StateCatalog {
    pub(super) setting: Setting,
    pub(super) members: InternedValues<MemberState>,
    pub(super) envelopes: InternedValues<Envelope>,
    pub(super) chronicles: InternedValues<Chronicle>,
    pub(super) glances: Vec<MemberSummary>,
    pub(super) labels: Vec<MessageSummary>,
    pub(super) outcomes: Vec<EventEffect>,
    known: Pairs,
    renamings: Vec<Renaming>,
    terms: u64,
}

impl<T> InternedValues<T> {
    fn new(renamings: usize) -> Self {
        Self { values: Vec::new(), prints: Vec::new(), numbers: BTreeMap::new(), renamings }
    }

    /// Returns the fingerprints of a stored value, one for each renaming of the members.
    pub(super) fn fingerprints(&self, number: u32) -> &[u128] {
        let at = number as usize * self.renamings;
        &self.prints[at..at + self.renamings]
    }

    pub(super) fn get(&self, number: u32) -> &T {
        &self.values[number as usize]
    }

    /// Stores a value if it is new. Returns its number, and `true` if it is new.
    fn intern(&mut self, value: T, renamings: &[Renaming]) -> (u32, bool)
    where
        T: Clone + Hash + RenameMembers,
    {
        let own = fingerprint(T::KIND, &value);
        if let Some(&number) = self.numbers.get(&own) {
            return (number, false);
        }
        let number = self.values.len() as u32;
        self.numbers.insert(own, number);
        for names in renamings {
            let mut other = value.clone();
            other.rename(&|id| names.get(id.0 as usize - 1).copied().unwrap_or(id));
            self.prints.push(fingerprint(T::KIND, &other));
        }
        self.values.push(value);
        (number, true)
    }
}

/// A value that contains member IDs.
trait RenameMembers {
    /// Distinguishes the fingerprints of different types.
    const KIND: u64;
    /// Replaces all member IDs in the value.
    fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId);
}

impl RenameMembers for MemberState {
    const KIND: u64 = 1;
    fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        self.rename(names);
    }
}

impl RenameMembers for Envelope {
    const KIND: u64 = 2;
    fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        self.rename(names);
    }
}

impl RenameMembers for Chronicle {
    const KIND: u64 = 3;
    fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        self.rename(names);
    }
}

impl StateCatalog {
    pub(super) fn new(setting: Setting, renamings: Vec<Renaming>, terms: u64) -> Self {
        let count = renamings.len();
        Self {
            setting,
            members: InternedValues::new(count),
            envelopes: InternedValues::new(count),
            chronicles: InternedValues::new(count),
            glances: Vec::new(),
            labels: Vec::new(),
            outcomes: Vec::new(),
            known: Pairs::default(),
            renamings,
            terms,
        }
    }

    /// Stores a member's state, and returns its number.
    pub(super) fn intern_member(&mut self, member: MemberState) -> u32 {
        let glance = MemberSummary::of(&member);
        let (number, new) = self.members.intern(member, &self.renamings);
        if new {
            self.glances.push(glance);
        }
        number
    }

    /// Stores a message, and returns its number.
    fn intern_message(&mut self, envelope: Envelope) -> u32 {
        let label = MessageSummary::of(&envelope);
        let (number, new) = self.envelopes.intern(envelope, &self.renamings);
        if new {
            self.labels.push(label);
        }
        number
    }

    /// Stores the record of past leaders and committed entries, and returns its number.
    pub(super) fn intern_chronicle(&mut self, chronicle: Chronicle) -> u32 {
        self.chronicles.intern(chronicle, &self.renamings).0
    }

    /// Returns the number of the [`EventEffect`] of an event at a member. Runs the Raft core only
    /// if the effect is not cached yet.
    pub(super) fn effect_of(&mut self, member: u32, action: EventCode) -> u32 {
        if let Some(known) = self.known.get(member, action.0) {
            return known;
        }
        let mut next = self.members.get(member).clone();
        let event = match action.delivered_message() {
            Some((envelope, late)) => {
                Some(MemberEvent::Deliver { envelope: self.envelopes.get(envelope), late })
            }
            None => action.member_event(),
        };
        let result = event.map_or(Ok(Vec::new()), |event| next.handle_event(event, &self.setting));
        let (sent, broken) = match result {
            Ok(sent) => (sent, None),
            Err(broken) => (Vec::new(), Some(broken)),
        };
        let sent: Vec<u32> = sent.into_iter().map(|sent| self.intern_message(sent)).collect();
        let before = self.members.get(member);
        let acknowledges =
            |&sent: &u32| self.labels[sent as usize].kind == MessageKind::AppendResponse;
        let notable = next.log != before.log
            || next.disk.log != before.disk.log
            || next.commit() != before.commit()
            || (next.leads, next.term()) != (before.leads, before.term()) && next.leads
            || sent.iter().any(acknowledges);
        let next = if broken.is_some() { member } else { self.intern_member(next) };
        let number = self.outcomes.len() as u32;
        self.outcomes.push(EventEffect { next, sent, notable, broken });
        self.known.insert(member, action.0, number);
        number
    }

    /// Returns `true` if a message can no longer have any effect, so that the search may drop it.
    ///
    /// The rules rely on durable terms. These never decrease, even in a crash, so a dead message
    /// stays dead. In the code, `passed` means that the receiver's durable term has reached the
    /// term of the message.
    ///
    /// - A response to an append or to a vote request matters only to the leader or candidate of
    ///   its term. If the receiver has that term on disk and has neither role, it never will,
    ///   because it would campaign in a higher term. The response could only tell it a term that it
    ///   already knows.
    /// - A rejected vote or pre-vote tells the receiver its term. It can also cancel a grant that
    ///   was already counted, but that is equivalent to a world in which the grant has not arrived
    ///   yet.
    /// - A granted pre-vote counts only while the receiver is in the preceding term.
    /// - `TimeoutNow` and other requests are not obeyed if their term is below the receiver's. A
    ///   request is still rejected, which tells the sender the receiver's term, so it stays alive
    ///   unless the sender already knows the last term. The rejection may also replace a response
    ///   that is waiting for the disk, but that is equivalent to a world in which that response is
    ///   never delivered.
    pub(super) fn is_dead(&self, envelope: u32, roles_and_terms: &[MemberTerm]) -> bool {
        let label = self.labels[envelope as usize];
        let (to, from) = (roles_and_terms[label.to], roles_and_terms[label.from]);
        let leads_now = to.role == RoleKind::Leader && to.term == label.term;
        let asks_now = to.role == RoleKind::Candidate && to.term == label.term;
        let passed = to.durable_term >= label.term;
        match label.kind {
            MessageKind::AppendResponse => passed && !leads_now && !asks_now,
            MessageKind::VoteResponse => passed && !asks_now,
            MessageKind::VoteRejected => passed,
            MessageKind::PreVoteResponse => passed,
            MessageKind::TimeoutNow => to.durable_term > label.term,
            MessageKind::Read => false,
            MessageKind::PreVote | MessageKind::RequestVote | MessageKind::Append => {
                to.durable_term > label.term
                    && from.durable_term >= self.terms
                    && from.role != RoleKind::Candidate
            }
        }
    }

    /// Returns `true` for a `TimeoutNow` message, which makes its receiver campaign in a new term.
    pub(super) fn is_order_to_campaign(&self, envelope: u32) -> bool {
        self.labels[envelope as usize].kind == MessageKind::TimeoutNow
    }

    pub(super) fn is_append_response(&self, envelope: u32) -> bool {
        self.labels[envelope as usize].kind == MessageKind::AppendResponse
    }

    pub(super) fn is_vote_request(&self, envelope: u32) -> bool {
        matches!(
            self.labels[envelope as usize].kind,
            MessageKind::RequestVote | MessageKind::PreVote
        )
    }

    /// Returns the approximate memory use of the catalog in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let sent: usize = self.outcomes.iter().map(|o| o.sent.capacity() * 4).sum();
        self.known.bytes()
            + self.outcomes.capacity() * size_of::<EventEffect>()
            + sent
            + self.members.values.len() * (MEMBER_BYTES + 24 * self.renamings.len())
    }
}

/// The approximate size of a member state in bytes, including its heap allocations.
const MEMBER_BYTES: usize = 2048;

impl MemberSummary {
    fn of(member: &MemberState) -> Self {
        let role = member.role();
        Self {
            role_and_term: MemberTerm {
                durable_term: member.disk.hard_state.term.0,
                term: member.term().0,
                role,
            },
            writes: member.has_unfinished_writes(),
            follows: role == RoleKind::Follower && member.raft.leader().is_some(),
            hands_over: member.raft.handing_over().is_some(),
            reads: member.reads().fold(0, |reads, id| reads | 1 << (id.0 - 1)),
            last_write: member.disk.before_last_write.as_ref().map(|earlier| {
                if earlier.log == member.disk.log {
                    LastWrite::NoEntries
                } else {
                    LastWrite::Entries
                }
            }),
        }
    }
}

impl MessageSummary {
    fn of(envelope: &Envelope) -> Self {
        let kind = match &envelope.message {
            Message::PreVote(_) => MessageKind::PreVote,
            Message::PreVoteResponse(_) => MessageKind::PreVoteResponse,
            Message::RequestVote(_) => MessageKind::RequestVote,
            Message::RequestVoteResponse(answer) if answer.rejection.is_some() => {
                MessageKind::VoteRejected
            }
            Message::RequestVoteResponse(_) => MessageKind::VoteResponse,
            Message::AppendEntries(_) => MessageKind::Append,
            Message::AppendEntriesResponse(_) => MessageKind::AppendResponse,
            Message::TimeoutNow { .. } => MessageKind::TimeoutNow,
            Message::ReadIndex(_) | Message::ReadIndexResponse(_) => MessageKind::Read,
        };
        let place = |id: NodeId| id.0 as usize - 1;
        let (from, to) = (place(envelope.from), place(envelope.to));
        Self { from, to, kind, term: envelope.message.term().0 }
    }
}
