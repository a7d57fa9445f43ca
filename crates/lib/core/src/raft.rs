//! The [`Raft`] struct, its [`Raft::step`] function, the term rule and the role changes.
//!
//! A step has two phases. `dispatch_input` updates the state according to the input. Then
//! `advance_all` looks at the new state and does whatever has become possible, such as requesting
//! votes, sending entries, committing or acknowledging.
//!
//! The core derives this work from its state in every step, instead of keeping a list of things to
//! do. No work is lost when a socket is full, a connection breaks or the disk is slow, because a
//! later step derives it again. For example, if the leader appends entries 7 and 8 while the socket
//! to a follower is full, it queues no message. The follower's `next_index` stays at 7, and the
//! step in which the socket becomes writable sends both entries.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::interface::config::{Config, Recovered};
use crate::interface::input::{Input, Room};
use crate::interface::membership::Membership;
use crate::interface::message::{AppendResult, Message, ReadRejected, VoteRejection};
use crate::interface::output::{LeaderChange, Output};
use crate::interface::types::{EntryKind, HardState, Index, LogId, NodeId, Term, Time, WriteId};
use crate::random::Random;
use crate::rules::election::ElectionTimer;
use crate::rules::reads::PendingReads;
use crate::state::history::MembershipHistory;
use crate::state::links::Link;
use crate::state::log::LogMetadata;
use crate::state::pending_writes::PendingWrites;
use crate::state::progress::PeerProgress;
use crate::state::rejections::{Rejected, Rejections};
use crate::state::role::{Campaign, Follower, Leader, RoleState};

/// The consensus state of one member.
///
/// This is a deterministic state machine without clock, socket, file or thread: the same seed and
/// the same inputs produce the same outputs.
#[derive(Clone, Debug)]
pub struct Raft {
    pub(crate) id: NodeId,
    pub(crate) config: Config,
    /// The latest time that the caller passed in. It never decreases.
    pub(crate) now: Time,
    pub(crate) random: Random,
    /// `currentTerm` and `votedFor` in figure 2 of the paper.
    pub(crate) hard_state: HardState,
    pub(crate) role: RoleState,
    pub(crate) log: LogMetadata,
    /// Highest index known to be committed (`commitIndex`).
    pub(crate) commit_index: Index,
    /// Highest index that the caller was allowed to apply by [`Output::Apply`] (rule R6). It never
    /// decreases.
    pub(crate) apply_through: Index,
    /// Highest index that the state machine has reported as applied (`lastApplied`).
    pub(crate) applied_index: Index,
    /// The cluster configurations in the log.
    pub(crate) history: MembershipHistory,
    pub(crate) pending_writes: PendingWrites,
    pub(crate) pending_replies: Vec<PendingReply>,
    /// State of the outbound connection to each peer.
    pub(crate) links: BTreeMap<NodeId, Link>,
    /// See [`Self::room_of`].
    pub(crate) rooms: BTreeMap<NodeId, Room>,
    /// Peers that violated the protocol. Their messages are ignored until they reconnect.
    pub(crate) quarantined: BTreeSet<NodeId>,
    pub(crate) election: ElectionTimer,
    /// See [`Self::last_lost_id`].
    pub(crate) last_lost_id: Option<LogId>,
    /// Set after this member stepped down during a leadership transfer. If it has not learned who
    /// the new leader is by this time, it reports the transfer as ended without a known successor.
    pub(crate) successor_by: Option<Time>,
    /// If this member was removed, the index of the committed configuration without it.
    pub(crate) removed: Option<Index>,
    /// Number of the latest [`Output::ReadLog`] request.
    pub(crate) log_reads: u64,
    pub(crate) reads: PendingReads,
    /// Recently rejected requests, for diagnostics.
    pub(crate) rejections: Rejections<Rejected>,
    /// Why the last leader is being replaced, until the next one is known. No rule reads this.
    pub(crate) leader_change: Option<LeaderChange>,
    pub(crate) outputs: Vec<Output>,
}

/// A response to a peer that must not be sent before the disk write `until` is durable.
#[derive(Clone, Debug, Hash)]
pub(crate) struct PendingReply {
    pub(crate) to: NodeId,
    pub(crate) message: Message,
    pub(crate) until: WriteId,
}

impl Raft {
    /// Creates a member from the term, vote and log that the caller recovered from disk. The member
    /// starts as a follower. `seed` determines its random election timeouts.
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
            rooms: BTreeMap::new(),
            quarantined: BTreeSet::new(),
            election: ElectionTimer::default(),
            last_lost_id: recovered.last_lost_id,
            successor_by: None,
            removed: None,
            log_reads: 0,
            reads: PendingReads::default(),
            rejections: Rejections::default(),
            leader_change: None,
            outputs: Vec::new(),
            config,
        };
        raft.draw_first_deadline();
        raft.check_state_invariants();
        raft
    }

    /// Processes one input at the time `now`. Appends the resulting instructions to `outputs`, in
    /// the order in which the caller must carry them out.
    pub fn step(&mut self, now: Time, input: Input, outputs: &mut Vec<Output>) {
        let before = self.state_before_step();
        self.now = self.now.max(now);
        // Swap in the caller's vector, so that outputs are pushed directly into it.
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
                // Right after a restart, no step has released the recovered committed entries yet.
                // Release them first, because `apply_through` caps the reported index.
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
            Input::ConnectionRefused { peer } => self.on_connection_refused(peer),
            Input::Writable { peer, writable } => {
                self.links.entry(peer).or_default().writable = writable;
            }
            Input::Room { member, room } => {
                self.rooms.insert(member, room);
            }
            Input::Sent { peer, through, bytes } => self.on_sent(peer, through, bytes),
            Input::LogRead { request, entries } => self.on_log_read(request, entries),
            Input::Compacted { through } => self.on_compacted(through),
            Input::SnapshotProgress { peer } => self.on_snapshot_progress(peer),
            Input::SnapshotSent { peer, through } => self.on_snapshot_sent(peer, through),
            Input::SnapshotFailed { peer, term } => self.on_snapshot_failed(peer, term),
            Input::InstallSnapshot { from, term, snapshot } => {
                self.on_install_snapshot(from, term, snapshot);
            }
        }
    }

    /// Does everything that the last input made possible: winning an election, committing, sending
    /// messages and requesting a disk write.
    fn advance_all(&mut self) {
        self.end_loss_if_caught_up();
        self.advance_campaign();
        self.advance_commit();
        self.advance_apply();
        self.step_down_if_not_voter();
        self.advance_due_index();
        self.advance_change();
        self.advance_transfer();
        self.advance_reads();

        // The leader's messages come before its disk write, so that replication and the write run
        // in parallel (thesis 10.2.1).
        self.replicate();
        self.request_persist();
        self.send_replies();
        self.acknowledge();

        self.evict_entries();
    }

    /// Evicts old entries from memory. Only those that a follower lacks may take the whole limit.
    fn evict_entries(&mut self) {
        let evictable = self.pending_writes.durable_index().min(self.applied_index);
        let mut unneeded = evictable;
        if let RoleState::Leader(leader) = &self.role {
            unneeded = leader.peers().values().fold(unneeded, |at, it| at.min(it.match_index));
        }
        self.log.evict_oldest_entries(unneeded, self.config.tail_bytes_max / 8);
        self.log.evict_oldest_entries(evictable, self.config.tail_bytes_max);
    }

    /// Validates a message from a peer, applies the term rule and passes the message to its
    /// handler.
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

    /// Applies the term rule to a message, and returns `true` if the message must be processed
    /// further.
    ///
    /// "If RPC request or response contains term T > currentTerm: set currentTerm = T, convert to
    /// follower" (paper, figure 2 and section 5.1). A request with an older term is rejected.
    fn observe_term(&mut self, from: NodeId, message: &Message) -> bool {
        let term = message.term();
        match message {
            // A pre-vote and its grant carry the term of an election that has not started, so that
            // term is not adopted (thesis 9.6). A rejection carries the voter's real term. The
            // pre-vote handlers deal with stale terms.
            Message::PreVote(_) => true,
            Message::PreVoteResponse(response) => {
                if response.rejection.is_some() && term > self.term() {
                    self.become_follower(term, None);
                }
                true
            }
            // "If a server receives a RequestVote request within the minimum election timeout of
            // hearing from a current leader, it does not update its term or grant its vote"
            // (thesis 4.2.3).
            Message::RequestVote(request) if self.must_reject_for_live_leader(request) => {
                self.reject_vote_for_live_leader(from, *request);
                false
            }
            _ if term > self.term() => {
                let leader = matches!(message, Message::AppendEntries(_)).then_some(from);
                self.become_follower(term, leader);
                true
            }
            _ if term < self.term() => {
                self.reject_stale(from, message);
                false
            }
            _ => true,
        }
    }

    /// Rejects a request from an older term with a response that contains the current term.
    /// Responses and `TimeoutNow` from an older term are ignored.
    fn reject_stale(&mut self, from: NodeId, message: &Message) {
        match message {
            Message::RequestVote(request) => {
                self.reject_vote(from, *request, VoteRejection::StaleTerm);
            }
            Message::AppendEntries(append) => {
                // Do not echo the read round, because it belongs to a leader of an earlier term.
                self.reject_append(from, append, AppendResult::StaleTerm, 0);
            }
            Message::ReadIndex(asked) => {
                let rejected = ReadRejected::NotLeader { leader: self.leader() };
                self.answer_read(from, asked.request, Err(rejected));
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

    // ---- role changes: no other code assigns `self.role` ---------------------------------------

    /// Makes this member a follower, and enters `term` if it is newer than the current term.
    /// `leader` is the leader of that term, if known.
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
            self.leader_change.get_or_insert(LeaderChange::LaterTerm);
            self.end_leadership(*was);
        }
        self.report_role();
    }

    /// Starts a pre-vote, in which this member asks whether it could win an election. Its term does
    /// not change (thesis 9.6).
    pub(crate) fn become_pre_candidate(&mut self) {
        assert!(!self.is_leader(), "a leader must not start a pre-vote");
        let mut campaign = Campaign::default();
        campaign.votes.insert(self.id, true);
        self.role = RoleState::PreCandidate(campaign);
        self.draw_round_deadline();
        self.report_role();
    }

    /// Starts an election: "To begin an election, a follower increments its current term and
    /// transitions to candidate state" (paper, section 5.2).
    ///
    /// The candidate votes for itself, and requests the other votes once its own is durable.
    /// `transfer` is `true` if the leader asked this member to take over.
    pub(crate) fn become_candidate(&mut self, transfer: bool) {
        assert!(!self.is_leader(), "a leader must not start an election");
        self.enter_term(self.term().next(), Some(self.id));
        let ready = self.pending_writes.newest_write_id();
        self.role = RoleState::Candidate(Campaign { transfer, ready, ..Campaign::default() });
        self.draw_round_deadline();
        self.report_role();
    }

    /// Makes this member the leader, and appends a no-op entry.
    ///
    /// A leader may commit entries of earlier terms only by committing an entry of its own term.
    /// The no-op provides such an entry without waiting for a client (paper, sections 5.4.2 and 8).
    pub(crate) fn become_leader(&mut self) {
        assert!(matches!(self.role, RoleState::Candidate(_)), "only a candidate may become leader");
        assert!(
            self.pending_writes.durable_term() >= self.term(),
            "a leader's term must be durable (rule R4)"
        );
        assert_eq!(self.hard_state.voted_for, Some(self.id), "a leader must have voted for itself");
        let term_start = self.log.last_index().next();
        let peers = self.membership().members.keys().filter(|&&id| id != self.id);
        self.role = RoleState::Leader(Box::new(Leader {
            progress: peers.map(|&id| (id, PeerProgress::new(term_start))).collect(),
            term_start,
            since: self.now,
            progressed: self.now,
            excused: self.now,
            due_index: term_start,
            commit_sample: (self.now, term_start),
            announce: None,
            transfer: None,
            slow_write: None,
            next_disk_check: self.now,
            tried_transfer: false,
            catch_up: None,
            waiting: Vec::new(),
        }));
        self.election.record_known_leader();
        self.report_role();
        self.append_core_entry(EntryKind::Noop);
    }

    /// Moves to a newer term and schedules the disk write for it. Responses that are still waiting
    /// for the disk are dropped, because they describe the old term.
    ///
    /// The only other place that changes the hard state is `on_request_vote`, when it grants a
    /// vote.
    fn enter_term(&mut self, term: Term, voted_for: Option<NodeId>) {
        assert!(
            term > self.term(),
            "the term must increase, but {term} is not above {}",
            self.term()
        );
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
            cause: self.leader_change,
        });
        self.leader_change = self.leader_change.filter(|_| self.leader().is_none());
        self.report_successor();
    }

    // ---- durability --------------------------------------------------------------------------

    /// Asks the caller to write the changes that this step made to the term, the vote or the log.
    fn request_persist(&mut self) {
        let last = self.log.last_index();
        if let Some(persist) = self.pending_writes.issue_write(self.hard_state, last, self.now) {
            self.outputs.push(Output::Persist(persist));
        }
    }

    /// Sends a response to a peer as soon as the disk write `until` is durable.
    pub(crate) fn answer_when_durable(&mut self, to: NodeId, message: Message, until: WriteId) {
        if self.pending_writes.is_durable(until) {
            self.outputs.push(Output::Send { to, message });
        } else {
            // A newer `AppendEntries` response supersedes any older one that is still waiting.
            if matches!(message, Message::AppendEntriesResponse(_)) {
                let stale = |m: &Message| matches!(m, Message::AppendEntriesResponse(_));
                self.pending_replies.retain(|reply| reply.to != to || !stale(&reply.message));
            }
            self.pending_replies.push(PendingReply { to, message, until });
        }
    }

    /// Sends the waiting responses whose disk writes have become durable.
    fn send_replies(&mut self) {
        self.pending_replies.retain(|reply| {
            let durable = self.pending_writes.is_durable(reply.until);
            if durable {
                self.outputs.push(Output::Send { to: reply.to, message: reply.message.clone() });
            }
            !durable
        });
    }

    // ---- accessors ---------------------------------------------------------------------------

    /// Returns the current cluster configuration, which is the latest one in the log, whether or
    /// not it is committed (thesis 4.1).
    #[must_use]
    pub fn membership(&self) -> &Arc<Membership> {
        self.history.current()
    }

    /// Returns the index of the first log entry whose payload the caller must keep in memory.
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

    /// Returns the ID of this member.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.id
    }

    /// Returns `true` if this member is the leader.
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

    /// Returns the target of the leadership transfer in progress, if any.
    #[must_use]
    pub fn handing_over(&self) -> Option<NodeId> {
        match &self.role {
            RoleState::Leader(leader) => leader.transfer.map(|transfer| transfer.to),
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
        }
    }

    /// Returns the time at which the caller must pass the next [`Input::Timer`], or `None` if no
    /// timer is needed.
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
