//! One member of the model. It consists of the Raft core, a disk, and a driver that executes the
//! core's outputs and keeps its own copy of the log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use raftwright_core::{
    AppendEntries, Change, Config, Direction, EntryKind, EntryMeta, HardState, Index, Input, LogId,
    Member as InitialMember, Membership, Message, NodeId, Output, Persist, Raft, RequestId,
    RoleKind, Term, Time, VoteResponse, WriteId,
};

use super::disk::{Corruption, DurableState, UnfinishedWrite};
use super::{Bounds, Fault, rules};

/// The member that created a log entry, and its restart count at that time. Two entries are the
/// same if and only if all fields of [`EntryWithCreator`] are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct EntryCreator {
    pub(super) id: NodeId,
    pub(super) start: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct EntryWithCreator {
    pub(super) meta: EntryMeta,
    pub(super) creator: EntryCreator,
}

/// A Raft message with its sender, its receiver, and the creators of its entries.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Envelope {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) message: Message,
    pub(super) creators: Vec<EntryCreator>,
}

#[derive(Clone, Hash)]
pub(super) struct MemberState {
    pub(super) id: NodeId,
    pub(super) raft: Raft,
    /// The driver's copy of the log, built only from the core's outputs.
    pub(super) log: Vec<EntryWithCreator>,
    pub(super) disk: DurableState,
    writes: VecDeque<UnfinishedWrite>,
    /// A leader's pending log reads. Maps each peer to the first and last index that it needs.
    reads: BTreeMap<NodeId, (Index, Index)>,
    /// The number of restarts.
    pub(super) start: u8,
    /// Whether the member is the leader, as of the output that the driver is executing.
    pub(super) leads: bool,
    fault: Option<Fault>,
    /// Whether the search includes membership changes.
    changes: bool,
    slow_reads: bool,
    whole_messages: bool,
}

/// An event at one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberEvent<'a> {
    /// A message arrives. `late` means that the receiver has not heard from its leader for an
    /// election timeout.
    Deliver { envelope: &'a Envelope, late: bool },
    /// The oldest pending write completes.
    Persist,
    /// The election timeout expires on a member that is not the leader.
    Timeout,
    /// The election timeout expires, and the member immediately gets the pre-votes that it needs.
    Campaign,
    /// A leader's heartbeats are due.
    Heartbeat,
    /// A leader has not heard from a quorum for an election timeout.
    QuorumLost,
    /// A leadership transfer times out.
    TransferLate,
    /// A client proposes a command.
    Propose,
    /// A client asks to remove a member.
    Remove(NodeId),
    /// The process crashes and restarts from its disk. The crash may corrupt the last write.
    Crash(Option<Corruption>),
    /// The connections to a peer break and are reestablished.
    Reconnect(NodeId),
    /// A leader's log read for a peer completes.
    Read(NodeId),
}

/// Settings that all members share.
pub(super) struct Setting {
    pub(super) initial_members: Arc<Membership>,
    one_entry_a_message: bool,
    corrupts: bool,
    fault: Option<Fault>,
    changes: bool,
    slow_reads: bool,
    whole_messages: bool,
}

impl Setting {
    /// Returns the settings for the given bounds. The initial members differ only in their IDs.
    pub(super) fn of(bounds: &Bounds) -> Self {
        let initial_member = InitialMember { address: String::new(), incarnation: 0 };
        let ids = (1..=bounds.members as u64).map(NodeId);
        let initial_members =
            Membership::bootstrap(ids.map(|id| (id, initial_member.clone())).collect());
        Self {
            initial_members: Arc::new(initial_members),
            one_entry_a_message: bounds.one_entry_a_message,
            corrupts: bounds.corruptions > 0,
            fault: bounds.fault,
            changes: bounds.removals > 0,
            slow_reads: bounds.slow_reads,
            whole_messages: bounds.whole_messages,
        }
    }
}

/// The size of a client command on disk, in bytes.
const COMMAND_BYTES: u32 = 100;

impl Envelope {
    pub(super) fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        (self.from, self.to) = (names(self.from), names(self.to));
        self.message.rename(names);
        self.creators.iter_mut().for_each(|creator| creator.id = names(creator.id));
    }
}

impl EntryWithCreator {
    pub(super) fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        self.creator.id = names(self.creator.id);
        self.meta.kind.rename(names);
    }
}

impl MemberState {
    /// Creates a member with an empty disk that is connected to all other members.
    pub(super) fn new(id: NodeId, setting: &Setting) -> Self {
        Self::start(id, DurableState::default(), 0, setting)
    }

    /// Starts a member from the contents of its disk. All connections are established immediately,
    /// because a slow connection has the same effect as slow messages.
    fn start(id: NodeId, disk: DurableState, start: u8, setting: &Setting) -> Self {
        let mut config = Config::new(id);
        if setting.one_entry_a_message {
            config.append_bytes_max = 1;
        }
        if setting.slow_reads {
            config.tail_bytes_max = 0;
        }
        let recovered = disk.recover(&setting.initial_members);
        let mut raft = Raft::restore(config, recovered, 0, Time(0));
        raft.normalize();
        let log = disk.log.clone();
        let writes = VecDeque::new();
        let fault = setting.fault;
        let mut member = Self {
            id,
            raft,
            log,
            disk,
            writes,
            reads: BTreeMap::new(),
            start,
            leads: false,
            fault,
            changes: setting.changes,
            slow_reads: setting.slow_reads,
            whole_messages: setting.whole_messages,
        };
        for &peer in setting.initial_members.members.keys().filter(|&&peer| peer != id) {
            member.connect(peer);
        }
        member
    }

    /// Connects a peer. The outputs can be ignored, because right after startup the core sends
    /// nothing and only reports roles.
    fn connect(&mut self, peer: NodeId) {
        let mut outputs = Vec::new();
        self.raft.step(
            Time(0),
            Input::Link { peer, direction: Direction::Outbound, up: true },
            &mut outputs,
        );
        self.raft.normalize();
    }

    pub(super) fn role(&self) -> RoleKind {
        self.raft.status().role
    }

    pub(super) fn term(&self) -> Term {
        self.raft.hard_state().term
    }

    pub(super) fn commit(&self) -> usize {
        self.raft.commit_index().0 as usize
    }

    /// Returns `true` if the member has pending disk writes.
    pub(super) fn has_unfinished_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    pub(super) fn reads(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.reads.keys().copied()
    }

    pub(super) fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        self.id = names(self.id);
        self.raft.rename(names);
        self.reads = self.reads.iter().map(|(&peer, &read)| (names(peer), read)).collect();
        let voted = |state: &mut HardState| state.voted_for = state.voted_for.map(names);
        voted(&mut self.disk.hard_state);
        let earlier = self.disk.before_last_write.iter_mut().flat_map(|earlier| &mut earlier.log);
        let logs = self.log.iter_mut().chain(&mut self.disk.log).chain(earlier);
        logs.for_each(|entry| entry.rename(names));
        for write in &mut self.writes {
            write.hard_state.iter_mut().for_each(voted);
            write.entries.iter_mut().for_each(|entry| entry.rename(names));
        }
    }

    /// Handles an event. Returns the messages that the member sends, or the rule that it violates.
    pub(super) fn handle_event(
        &mut self,
        event: MemberEvent<'_>,
        setting: &Setting,
    ) -> Result<Vec<Envelope>, String> {
        let timeout = Config::new(self.id).election_timeout;
        let mut sent = Vec::new();
        match event {
            MemberEvent::Deliver { envelope, late } => {
                let now = Time(if late { timeout } else { 0 });
                let (from, message) = (envelope.from, envelope.message.clone());
                self.step(now, Input::Receive { from, message }, Some(envelope), &mut sent)?;
            }
            MemberEvent::Persist => {
                if setting.corrupts {
                    self.disk.remember_log();
                }
                self.finish_write(&mut sent)?;
            }
            MemberEvent::Timeout | MemberEvent::Heartbeat => self.timer(Time(0), &mut sent)?,
            MemberEvent::TransferLate => self.timer(Time(1), &mut sent)?,
            MemberEvent::QuorumLost => self.timer(Time(3 * timeout), &mut sent)?,
            MemberEvent::Campaign => {
                self.timer(Time(0), &mut Vec::new())?;
                self.win_pre_votes(&mut sent)?;
            }
            MemberEvent::Propose => {
                let input = Input::Propose { sizes: vec![COMMAND_BYTES] };
                self.step(Time(0), input, None, &mut sent)?;
            }
            MemberEvent::Remove(id) => {
                let change = Change::Remove(id);
                let input = Input::ChangeMembership { request: RequestId(1), change };
                self.step(Time(0), input, None, &mut sent)?;
            }
            MemberEvent::Crash(corruption) => {
                let mut disk = self.disk.clone();
                if let Some(corruption) = corruption {
                    disk.corrupt_last_write(corruption);
                }
                // Startup records that the remaining log is durable. The log would refuse to open
                // if one of those writes were corrupted later.
                disk.before_last_write = None;
                match self.fault {
                    Some(Fault::ForgetsVote) => disk.hard_state.voted_for = None,
                    Some(Fault::LosesTail) => drop(disk.log.pop()),
                    Some(Fault::IgnoresCorruption) => disk.last_lost_id = None,
                    Some(Fault::ConfirmsEarly | Fault::SkipsWrites) | None => {}
                }
                *self = Self::start(self.id, disk, self.start + 1, setting);
            }
            MemberEvent::Read(peer) => {
                if let Some((first, last)) = self.reads.remove(&peer) {
                    // After `normalize`, the request number of a read is the ID of its peer.
                    let entries = self.disk.read_entries(first, last);
                    let input = Input::LogRead { request: peer.0, entries };
                    self.step(Time(0), input, None, &mut sent)?;
                }
            }
            MemberEvent::Reconnect(peer) => {
                self.reads.remove(&peer);
                for up in [false, true] {
                    for direction in [Direction::Outbound, Direction::Inbound] {
                        self.step(Time(0), Input::Link { peer, direction, up }, None, &mut sent)?;
                    }
                }
            }
        }
        self.raft.normalize();
        if self.role() != RoleKind::Leader {
            self.reads.clear();
        }
        rules::check_core_log(self)?;
        Ok(sent)
    }

    fn timer(&mut self, now: Time, sent: &mut Vec<Envelope>) -> Result<(), String> {
        self.step(now, Input::Timer, None, sent)
    }

    /// Grants the pre-votes that the member needs. This is used in searches that do not model
    /// pre-vote messages.
    fn win_pre_votes(&mut self, sent: &mut Vec<Envelope>) -> Result<(), String> {
        let voters: Vec<NodeId> = self.raft.membership().members.keys().copied().collect();
        for from in voters {
            if self.role() != RoleKind::PreCandidate {
                break;
            }
            let response = VoteResponse { term: self.term().next(), rejection: None };
            let message = Message::PreVoteResponse(response);
            self.step(Time(0), Input::Receive { from, message }, None, sent)?;
        }
        Ok(())
    }

    /// Completes the oldest pending write, and reports it to the Raft core.
    fn finish_write(&mut self, sent: &mut Vec<Envelope>) -> Result<(), String> {
        let pending_writes = match self.fault {
            Some(Fault::SkipsWrites) => {
                let count = self.writes.len();
                self.writes.drain(..count.saturating_sub(1));
                count as u64
            }
            _ => 1,
        };
        if let Some(write) = self.writes.pop_front() {
            self.disk.apply_write(write)?;
        }
        match self.fault {
            Some(Fault::ConfirmsEarly) => Ok(()),
            _ => self.step(Time(0), Input::Persisted(WriteId(pending_writes)), None, sent),
        }
    }

    /// Passes one input to the core and executes the outputs. Some outputs produce further inputs,
    /// which are processed in the same way.
    fn step(
        &mut self,
        now: Time,
        input: Input,
        received: Option<&Envelope>,
        sent: &mut Vec<Envelope>,
    ) -> Result<(), String> {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let outputs = step_core(&mut self.raft, now, input)?;
            for output in outputs {
                if let Output::ReadLog { request, peer, first, last, .. } = output {
                    if self.slow_reads {
                        self.reads.insert(peer, (first, last));
                    } else {
                        let entries = self.disk.read_entries(first, last);
                        inputs.push_back(Input::LogRead { request, entries });
                    }
                    continue;
                }
                if let (Output::Apply { through }, true) = (&output, self.slow_reads) {
                    inputs.push_back(Input::Applied(*through));
                }
                if let (Output::Persist(persist), Some(Fault::ConfirmsEarly)) =
                    (&output, self.fault)
                {
                    inputs.push_back(Input::Persisted(persist.write_id));
                }
                self.carry_out(output, received, sent)?;
            }
        }
        Ok(())
    }

    fn carry_out(
        &mut self,
        output: Output,
        received: Option<&Envelope>,
        sent: &mut Vec<Envelope>,
    ) -> Result<(), String> {
        match output {
            Output::Send { to, message } => {
                rules::check_sent_message(self, to, &message)?;
                let creators = self.creators_of_entries(&message)?;
                sent.push(self.envelope(to, message, creators));
            }
            Output::Received { first, last } => self.append_received(first, last, received)?,
            Output::Persist(persist) => self.submit_write(persist),
            Output::Proposed { first, count } => {
                let meta =
                    EntryMeta { term: first.term, size: COMMAND_BYTES, kind: EntryKind::Command };
                (0..count).for_each(|_| self.append_own(meta.clone()));
            }
            Output::Appended { at: _, entry } => self.append_own(entry),
            Output::Apply { through } => rules::check_apply(self, through)?,
            Output::RoleChanged { role, .. } => {
                self.leads = role == RoleKind::Leader;
                if self.leads {
                    rules::check_new_leader(self)?;
                }
            }
            Output::Contradicted { at } => {
                return Err(format!(
                    "a leader contradicts entry {at}, which {} has committed",
                    self.id
                ));
            }
            Output::Alarm { peer, what } => {
                return Err(format!("false alarm: {} says that {peer} {what}", self.id));
            }
            // The model has no client reads and no snapshots.
            Output::ReadReady { .. }
            | Output::ReadRejected { .. }
            | Output::SendSnapshot { .. }
            | Output::SnapshotInstalled { .. }
            | Output::SnapshotRejected { .. } => {
                return Err(format!("{}: {output:?} out of nothing", self.id));
            }
            Output::ProposeRejected(_)
            | Output::ReadLog { .. }
            | Output::MembershipChanged { .. }
            | Output::ChangeEnded { .. }
            | Output::ChangeUnknown { .. }
            | Output::TransferEnded { .. }
            | Output::Removed { .. } => {}
        }
        Ok(())
    }

    /// Creates an envelope, and strips the message fields that the receiver ignores. This includes
    /// a follower's commit index, which matters only to a leader that is removing that follower.
    fn envelope(&self, to: NodeId, mut message: Message, creators: Vec<EntryCreator>) -> Envelope {
        if !self.whole_messages {
            message.normalize();
        }
        if let Message::AppendEntriesResponse(response) = &mut message
            && !(self.changes || self.whole_messages)
        {
            response.commit_index = Index(0);
        }
        Envelope { from: self.id, to, message, creators }
    }

    /// Appends an entry that this member created as the leader.
    fn append_own(&mut self, meta: EntryMeta) {
        let creator = EntryCreator { id: self.id, start: self.start };
        self.log.push(EntryWithCreator { meta, creator });
    }

    /// Appends entries from the received message.
    fn append_received(
        &mut self,
        first: Index,
        last: Index,
        received: Option<&Envelope>,
    ) -> Result<(), String> {
        let Some(Envelope { message: Message::AppendEntries(append), creators, .. }) = received
        else {
            return Err(format!("{} takes entries that nobody sent", self.id));
        };
        self.log.truncate(first.0 as usize - 1);
        let start = (first.0 - append.prev_log_id.index.0) as usize - 1;
        let count = (last.0 + 1 - first.0) as usize;
        let taken = append.entries.iter().zip(creators).skip(start).take(count);
        self.log
            .extend(taken.map(|(meta, &creator)| EntryWithCreator { meta: meta.clone(), creator }));
        Ok(())
    }

    /// Queues a write for the member's disk.
    fn submit_write(&mut self, persist: Persist) {
        let (first, last) = (persist.first.0 as usize, persist.last.0 as usize);
        self.writes.push_back(UnfinishedWrite {
            hard_state: persist.hard_state,
            truncate_from: persist.truncate_from.map(|from| from.0 as usize),
            first,
            entries: self.log.get(first - 1..last).unwrap_or_default().to_vec(),
            commit_hint: self.commit().min(last),
            is_log_complete: self.raft.last_lost_id().is_none(),
        });
    }

    /// Returns the creators of the entries in a message that is about to be sent.
    fn creators_of_entries(&self, message: &Message) -> Result<Vec<EntryCreator>, String> {
        let Message::AppendEntries(AppendEntries { prev_log_id: prev, entries, .. }) = message
        else {
            return Ok(Vec::new());
        };
        let at = prev.index.0 as usize;
        let held = self.log.get(at..at + entries.len()).unwrap_or_default();
        let same = held.len() == entries.len() && held.iter().map(|e| &e.meta).eq(entries);
        if !same || last_log_id(self.log.get(..at).unwrap_or_default()) != *prev {
            return Err(format!("{} sends entries that its log does not hold", self.id));
        }
        Ok(held.iter().map(|entry| entry.creator).collect())
    }
}

/// Runs one step of the core. A failed assertion in the core counts as a rule violation.
fn step_core(raft: &mut Raft, now: Time, input: Input) -> Result<Vec<Output>, String> {
    let mut outputs = Vec::new();
    let step = || {
        raft.step(now, input, &mut outputs);
    };
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(step)).map_err(|why| {
        let text = why.downcast_ref::<String>().cloned();
        let text = text.or_else(|| why.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        format!("the core's own assertion: {}", text.unwrap_or_default())
    })?;
    Ok(outputs)
}

/// Returns the ID of the last entry in `log`.
pub(super) fn last_log_id(log: &[EntryWithCreator]) -> LogId {
    let term = log.last().map_or(Term(0), |entry| entry.meta.term);
    LogId { term, index: Index(log.len() as u64) }
}
