//! [`Raft`] itself: its state, [`Raft::step`], and the only functions that change its role.
//!
//! A step takes one input, changes state, and then does everything that follows from the new state.
//! These tasks (votes to ask for, entries to send, a commit, an acknowledgement) are derived from
//! the state rather than remembered as something to do. So nothing is forgotten when a socket was
//! full, a connection broke, or the disk was slow: the next step derives it again.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::interface::config::{Config, Recovered};
use crate::interface::input::Input;
use crate::interface::membership::Membership;
use crate::interface::message::{AppendResult, Message, ReadRefused, VoteRefusal};
use crate::interface::output::Output;
use crate::interface::types::{EntryKind, HardState, Index, LogId, NodeId, Term, Time, WriteId};
use crate::random::Random;
use crate::rules::election::ElectionTimer;
use crate::rules::reads::PendingReads;
use crate::state::history::MembershipHistory;
use crate::state::links::Link;
use crate::state::log::LogMetadata;
use crate::state::pending_writes::PendingWrites;
use crate::state::progress::PeerProgress;
use crate::state::refusals::{Refusals, Refused};
use crate::state::role::{Campaign, Follower, Leader, RoleState};

/// Consensus state of one member: a pure state machine without clock, socket, file or thread. The
/// same inputs and the same seed give the same outputs.
#[derive(Clone, Debug)]
pub struct Raft {
    pub(crate) id: NodeId,
    pub(crate) config: Config,
    pub(crate) now: Time,
    pub(crate) random: Random,
    pub(crate) hard_state: HardState,
    pub(crate) role: RoleState,
    pub(crate) log: LogMetadata,
    pub(crate) commit_index: Index,
    /// Last index that [`Output::Apply`] released (rule R6). It never decreases.
    pub(crate) apply_through: Index,
    /// Last index that the state machine reported as applied.
    pub(crate) applied_index: Index,
    pub(crate) history: MembershipHistory,
    pub(crate) pending_writes: PendingWrites,
    pub(crate) pending_replies: Vec<PendingReply>,
    pub(crate) links: BTreeMap<NodeId, Link>,
    /// Peers that sent an invalid message on their present connection.
    pub(crate) quarantined: BTreeSet<NodeId>,
    pub(crate) election: ElectionTimer,
    /// See [`Self::lost_through`].
    pub(crate) lost_through: Option<LogId>,
    /// Time until which a former leader waits to learn the new leader.
    pub(crate) successor_by: Option<Time>,
    /// Index of the committed configuration that no longer contains this member.
    pub(crate) removed: Option<Index>,
    /// Number of the last read from the log.
    pub(crate) log_reads: u64,
    pub(crate) reads: PendingReads,
    /// Recent refusals, for diagnosis.
    pub(crate) refusals: Refusals<Refused>,
    pub(crate) outputs: Vec<Output>,
}

/// An answer to a peer that must wait until the disk write `until` is durable.
#[derive(Clone, Debug, Hash)]
pub(crate) struct PendingReply {
    pub(crate) to: NodeId,
    pub(crate) message: Message,
    pub(crate) until: WriteId,
}

impl Raft {
    /// Creates the Raft state of a member from the log that was recovered at start.
    #[must_use]
    pub fn restore(config: Config, recovered: Recovered, seed: u64, now: Time) -> Self {
        let last = recovered.last_index;
        let applied = recovered.snapshot_index;
        let mut raft = Self {
            id: config.id,
            now,
            random: Random::new(seed),
            hard_state: recovered.hard_state,
            role: RoleState::Follower(Follower::default()),
            log: LogMetadata::restore(recovered.log_start, last, recovered.term_starts),
            commit_index: recovered.commit_index.min(last).max(applied),
            apply_through: applied,
            applied_index: applied,
            history: MembershipHistory::restore(recovered.memberships),
            pending_writes: PendingWrites::restore(recovered.hard_state.term, last),
            pending_replies: Vec::new(),
            links: BTreeMap::new(),
            quarantined: BTreeSet::new(),
            election: ElectionTimer::default(),
            lost_through: recovered.lost_through,
            successor_by: None,
            removed: None,
            log_reads: 0,
            reads: PendingReads::default(),
            refusals: Refusals::default(),
            outputs: Vec::new(),
            config,
        };
        raft.draw_first_deadline();
        raft.check_state_invariants();
        raft
    }

    /// Processes one input of the Raft core. Appends instructions to `outputs`, in the order in
    /// which the caller must carry them out.
    pub fn step(&mut self, now: Time, input: Input, outputs: &mut Vec<Output>) {
        let before = self.state_before_step();
        self.now = self.now.max(now);
        // Use the caller's vector during the step, so that no output is moved again.
        core::mem::swap(&mut self.outputs, outputs);
        self.dispatch_input(input);
        self.advance_all();
        core::mem::swap(&mut self.outputs, outputs);
        self.check_state_invariants();
        self.check_step_transition(&before);
    }

    fn dispatch_input(&mut self, input: Input) {
        match input {
            Input::Timer => self.on_timer(),
            Input::Resumed => self.on_resumed(),
            Input::Receive { from, message } => self.on_message(from, message),
            Input::Arriving { from } => self.on_partial_message(from),
            Input::Persisted(write_id) => self.pending_writes.confirm_writes(write_id),
            Input::Applied(index) => {
                // What was known to be committed at the start is applied before anything else.
                self.advance_apply();
                self.applied_index = self.applied_index.max(index.min(self.apply_through));
            }
            Input::Propose { sizes } => self.on_propose(&sizes),
            Input::Read { requests } => self.on_read(requests),
            Input::Committed { from, at } => self.on_committed(from, at),
            Input::ChangeMembership { request, change } => self.on_change(request, &change),
            Input::TransferLeadership { to } => self.on_transfer(to),
            Input::AcceptLoss => self.end_loss(),
            Input::Link { peer, direction, up } => self.on_link(peer, direction, up),
            Input::Refused { peer } => self.on_refused(peer),
            Input::Writable { peer, writable } => {
                self.links.entry(peer).or_default().writable = writable;
            }
            Input::Sent { peer, through, bytes } => self.on_sent(peer, through, bytes),
            Input::LogRead { request, entries } => self.on_log_read(request, entries),
            Input::Compacted { through } => self.on_compacted(through),
            Input::SnapshotProgress { peer } => self.on_snapshot_progress(peer),
            Input::SnapshotSent { peer, through } => self.on_snapshot_sent(peer, through),
            Input::SnapshotFailed { peer } => self.on_snapshot_failed(peer),
            Input::InstallSnapshot { from, term, snapshot } => {
                self.on_install_snapshot(from, term, snapshot);
            }
        }
    }

    /// Does everything that has become possible after an input: writes, commits, answers and
    /// messages.
    fn advance_all(&mut self) {
        self.end_loss_if_caught_up();
        self.advance_campaign();
        self.advance_commit();
        self.advance_apply();
        self.step_down_if_not_voter();
        self.advance_change();
        self.advance_transfer();
        self.advance_reads();
        self.replicate();
        self.request_persist();
        self.send_replies();
        self.acknowledge();
        let evictable = self.pending_writes.durable_index().min(self.applied_index);
        self.log.evict_oldest_entries(evictable, self.config.tail_bytes_max);
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        if from == self.id || self.quarantined.contains(&from) {
            return;
        }
        if let Err(what) = message.validate(self.term()) {
            return self.quarantine_peer(from, what);
        }
        if !self.observe_term(from, &message) {
            return;
        }
        match message {
            Message::PreVote(request) => self.on_pre_vote(from, request),
            Message::PreVoteResponse(response) => self.on_pre_vote_response(from, response),
            Message::RequestVote(request) => self.on_request_vote(from, request),
            Message::RequestVoteResponse(response) => self.on_vote_response(from, response),
            Message::AppendEntries(append) => self.on_append_entries(from, append),
            Message::AppendEntriesResponse(response) => self.on_append_response(from, response),
            Message::TimeoutNow { .. } => self.on_timeout_now(from),
            Message::ReadIndex(asked) => self.on_read_index(from, asked),
            Message::ReadIndexResponse(response) => self.on_read_response(from, response),
        }
    }

    /// Applies the term rule: "If RPC request or response contains term T > currentTerm: set
    /// currentTerm = T, convert to follower"; requests of an older term are refused (paper, figure
    /// 2 and section 5.1). Returns `true` if the message must be processed further.
    fn observe_term(&mut self, from: NodeId, message: &Message) -> bool {
        let term = message.term();
        match message {
            // The term of a pre-vote is hypothetical, and so is the term of a granted one: neither
            // is adopted (thesis 9.6). The handlers of pre-votes check them.
            Message::PreVote(_) => true,
            Message::PreVoteResponse(response) => {
                if response.refusal.is_some() && term > self.term() {
                    self.become_follower(term, None);
                }
                true
            }
            // "If a server receives a RequestVote request within the minimum election timeout of
            // hearing from a current leader, it does not update its term or grant its vote"
            // (thesis 4.2.3).
            Message::RequestVote(request) if self.must_refuse_for_live_leader(request) => {
                self.refuse_vote_for_live_leader(from, *request);
                false
            }
            _ if term > self.term() => {
                let leader = matches!(message, Message::AppendEntries(_)).then_some(from);
                self.become_follower(term, leader);
                true
            }
            _ if term < self.term() => {
                self.refuse_stale(from, message);
                false
            }
            _ => true,
        }
    }

    /// Refuses a peer's request of an old term, and tells it the current one. Ignores answers of an
    /// old term.
    fn refuse_stale(&mut self, from: NodeId, message: &Message) {
        match message {
            Message::RequestVote(request) => {
                self.refuse_vote(from, *request, VoteRefusal::StaleTerm);
            }
            Message::AppendEntries(append) => {
                // Round 0, because the round of the message belongs to an old leadership.
                self.refuse_append(from, append, AppendResult::StaleTerm, 0);
            }
            Message::ReadIndex(asked) => {
                let refused = ReadRefused::NotLeader { leader: self.leader() };
                self.answer_read(from, asked.request, Err(refused));
            }
            Message::PreVote(_)
            | Message::PreVoteResponse(_)
            | Message::RequestVoteResponse(_)
            | Message::AppendEntriesResponse(_)
            | Message::ReadIndexResponse(_)
            | Message::TimeoutNow { .. } => {}
        }
    }

    fn on_timer(&mut self) {
        if self.successor_by.is_some_and(|by| by <= self.now) {
            self.successor_by = None;
            self.outputs.push(Output::TransferEnded { to: None, told: true });
        }
        if self.is_leader() {
            self.on_leader_timer();
        } else {
            self.on_election_timeout();
        }
    }

    // ---- roles: nothing else in the crate assigns `self.role` ------------------------------

    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        let was = core::mem::replace(
            &mut self.role,
            RoleState::Follower(Follower { leader, answered: self.now, ..Follower::default() }),
        );
        if term > self.term() {
            self.enter_term(term, None);
        }
        if !matches!(was, RoleState::Follower(_)) {
            self.draw_retry_deadline();
        }
        if let RoleState::Leader(was) = was {
            self.end_leadership(*was);
        }
        self.report_role();
    }

    pub(crate) fn become_pre_candidate(&mut self) {
        assert!(!matches!(self.role, RoleState::Leader(_)), "a leader does not campaign");
        let mut campaign = Campaign::default();
        campaign.votes.insert(self.id, true);
        self.role = RoleState::PreCandidate(campaign);
        self.draw_round_deadline();
        self.report_role();
    }

    /// Starts an election: "To begin an election, a follower increments its current term and
    /// transitions to candidate state" (paper, section 5.2).
    pub(crate) fn become_candidate(&mut self, transfer: bool) {
        assert!(!matches!(self.role, RoleState::Leader(_)), "a leader does not campaign");
        self.enter_term(self.term().next(), Some(self.id));
        let ready = self.pending_writes.newest_write_id();
        self.role = RoleState::Candidate(Campaign { transfer, ready, ..Campaign::default() });
        self.draw_round_deadline();
        self.report_role();
    }

    /// Makes this member the leader. It first appends an entry of its own term, because only such
    /// an entry can commit entries of earlier terms (paper, sections 5.4.2 and 8).
    pub(crate) fn become_leader(&mut self) {
        assert!(matches!(self.role, RoleState::Candidate(_)), "only a candidate wins");
        assert!(
            self.pending_writes.durable_term() >= self.term(),
            "R4: a leader's term is durable"
        );
        assert_eq!(self.hard_state.voted_for, Some(self.id), "a leader voted for itself");
        let term_start = self.log.last_index().next();
        let peers = self.membership().members.keys().filter(|&&id| id != self.id);
        self.role = RoleState::Leader(Box::new(Leader {
            progress: peers.map(|&id| (id, PeerProgress::new(term_start))).collect(),
            term_start,
            since: self.now,
            progressed: self.now,
            excused: self.now,
            announce: None,
            transfer: None,
            slow_write: None,
            next_disk_check: self.now,
            tried_transfer: false,
            catch_up: None,
            waiting: Vec::new(),
        }));
        self.election.end_rounds();
        self.report_role();
        self.append_core_entry(EntryKind::Noop);
    }

    /// Sets term and vote; only granting a vote changes them elsewhere. Drops the pending replies
    /// of the older term, because they are no longer true.
    fn enter_term(&mut self, term: Term, voted_for: Option<NodeId>) {
        assert!(term > self.term(), "terms only rise");
        self.hard_state = HardState { term, voted_for };
        self.pending_writes.record_hard_state_change();
        self.pending_replies.clear();
        self.election.count_term();
    }

    pub(crate) fn report_role(&mut self) {
        self.outputs.push(Output::RoleChanged {
            role: self.role.kind(),
            term: self.term(),
            leader: self.leader(),
        });
        self.report_successor();
    }

    // ---- durability --------------------------------------------------------------------------

    fn request_persist(&mut self) {
        let last = self.log.last_index();
        if let Some(persist) = self.pending_writes.issue_write(self.hard_state, last, self.now) {
            self.outputs.push(Output::Persist(persist));
        }
    }

    /// Sends an answer to a peer as soon as the disk write `until` is durable.
    pub(crate) fn answer_when_durable(&mut self, to: NodeId, message: Message, until: WriteId) {
        if self.pending_writes.is_durable(until) {
            self.outputs.push(Output::Send { to, message });
        } else {
            // Only the latest answer to a peer's appends matters.
            if matches!(message, Message::AppendEntriesResponse(_)) {
                let stale = |m: &Message| matches!(m, Message::AppendEntriesResponse(_));
                self.pending_replies.retain(|reply| reply.to != to || !stale(&reply.message));
            }
            self.pending_replies.push(PendingReply { to, message, until });
        }
    }

    /// Sends the pending answers whose disk writes are durable by now.
    fn send_replies(&mut self) {
        let (pending_writes, outputs) = (&self.pending_writes, &mut self.outputs);
        self.pending_replies.retain(|reply| {
            let durable = pending_writes.is_durable(reply.until);
            if durable {
                outputs.push(Output::Send { to: reply.to, message: reply.message.clone() });
            }
            !durable
        });
    }

    // ---- accessors ---------------------------------------------------------------------------

    /// Returns the cluster configuration in force: the newest in the log, committed or not (thesis
    /// 4.1).
    #[must_use]
    pub fn membership(&self) -> &Arc<Membership> {
        self.history.current()
    }

    /// Returns the index of the first log entry whose payload must still be in memory.
    #[must_use]
    pub fn tail_start(&self) -> Index {
        self.log.tail_start()
    }

    /// Returns the index of the last log entry that this member knows to be committed.
    #[must_use]
    pub const fn commit_index(&self) -> Index {
        self.commit_index
    }

    /// Returns the index and term of the last entry in this member's log.
    #[must_use]
    pub fn last_log_id(&self) -> LogId {
        self.log.last_log_id()
    }

    /// Returns the index of the last log entry that is durable on this member's disk.
    #[must_use]
    pub const fn durable_index(&self) -> Index {
        self.pending_writes.durable_index()
    }

    /// Returns the current term and vote, which may not be durable yet.
    #[must_use]
    pub const fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Returns the id of this member.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.id
    }

    /// Returns `true` if this member leads.
    #[must_use]
    pub const fn is_leader(&self) -> bool {
        matches!(self.role, RoleState::Leader(_))
    }

    /// Returns the leader of the current term, if known.
    #[must_use]
    pub const fn leader(&self) -> Option<NodeId> {
        match &self.role {
            RoleState::Leader(_) => Some(self.id),
            RoleState::Follower(follower) => follower.leader,
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
        }
    }

    /// Returns the target of a leadership transfer under way.
    #[must_use]
    pub fn handing_over(&self) -> Option<NodeId> {
        match &self.role {
            RoleState::Leader(leader) => leader.transfer.map(|transfer| transfer.to),
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
        }
    }

    /// Returns the time at which [`Input::Timer`] is due.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let role = match &self.role {
            RoleState::Leader(leader) => self.leader_deadline(leader),
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                self.removed.is_none().then_some(self.election.deadline)
            }
        };
        role.into_iter().chain(self.successor_by).min()
    }

    /// Returns the latest term that this member has seen.
    #[must_use]
    pub const fn term(&self) -> Term {
        self.hard_state.term
    }
}
