//! Invariant checkers for the simulator, with one module for each group of properties.
//!
//! The simulator reports to [`Checkers`] every event at a server's interfaces (messages, log
//! writes, applied commands, startups and crashes) and every response to a client. The methods of
//! `Checkers` pass each event to the checkers that need it. The first violation ends the run.
//!
//! A violation carries the short name of its checker, such as `election safety`.
//! `docs/internals/mutation-tests.md` lists these names.
//!
//! Throughout this module, a `host` is the index of a simulated machine. A *step* is one round in
//! which a server handles its pending inputs and produces its outputs.

mod accepted_losses;
mod applied;
mod authority;
pub(crate) mod backups;
mod bootstrap;
mod call_records;
mod changes;
mod clients;
mod commits;
mod corruption;
mod databases;
mod disks;
mod durability;
mod elections;
mod etcd_calls;
mod final_checks;
mod history;
mod idempotency;
mod kept_history;
mod leadership;
mod leases;
mod log_matching;
mod map;
mod memberships;
mod message_history;
mod monotone;
mod past;
mod pre_votes;
mod printed_lines;
mod service_time;
mod snapshots;
mod state_files;
mod values;
mod verification;
mod votes;
mod waiting_requests;
mod watches;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftwright_core::{Index, LogId, Message, NodeId, Raft, Snapshot, Term, Time};
use raftwright_log::{Log, MemberIdentity, NodeState, PeerBoot, Write};
use raftwright_protocol::Request;
use raftwright_protocol::wire::{Frame, PeerContent, PeerMessage};
use raftwright_replica::replica::{Origin, Replica, initial_membership};
use raftwright_store::Retention;

use crate::disk::{FileContents, SimulatedDisk};
use crate::faults::RunSettings;
use crate::host::observed_store::MachineActivity;
use crate::network::byzantine::KnownCommit;
use crate::observer::Observer;
use crate::probes::Probe;
use crate::trace::TraceEvent;

pub(crate) use clients::{StartedRead, StartedWrite, WatchProgress};
pub use commits::is_quorum;
pub(crate) use disks::error_of_start;
pub(crate) use etcd_calls::{EtcdRequest, StartedCall};
pub(crate) use idempotency::KeyedCall;
pub(crate) use kept_history::KeptState;
pub(crate) use state_files::{corruption_on_disk, files_of_checkpoint, path_of, unlisted_files};
pub(crate) use watches::WatchHistory;

/// All checkers of a simulated run, and the first violation that they found.
#[derive(Debug, Default)]
pub(crate) struct Checkers {
    violation: Option<Violation>,
    /// If set, only this checker can report violations. It is set after a fault that Raft cannot
    /// tolerate, which would trip the other checkers.
    pub only: Option<&'static str>,
    call_records: call_records::CallRecords,
    disks: disks::DiskModels,
    corruption: corruption::CorruptionChecker,
    /// The last seen state of each server's database: its file, and the last log entry that is
    /// durable in it.
    databases: BTreeMap<usize, (FileContents, LogId)>,
    /// Each leader's log at the time of its election. Followers may acknowledge only these entries
    /// and entries of the leader's own term.
    elected_logs: BTreeMap<Term, Vec<EntryDigest>>,
    log_matching: log_matching::LogMatching,
    elections: elections::ElectionChecker,
    /// Members that granted a pre-vote, by term and candidate.
    pre_votes: BTreeMap<(Term, NodeId), BTreeSet<NodeId>>,
    votes: votes::VoteChecker,
    leadership: leadership::LeadershipChecker,
    bootstrap: bootstrap::BootstrapChecker,
    memberships: memberships::ConfigurationChecker,
    changes: changes::MembershipChangeChecker,
    commits: commits::CommitChecker,
    monotone: monotone::MonotoneChecker,
    applied: applied::AppliedCommandChecker,
    authority: authority::AuthorityChecker,
    pub(crate) backups: backups::BackupChecker,
    leases: leases::LeaseChecker,
    printed_lines: printed_lines::PrintedLineChecker,
    snapshots: snapshots::SnapshotChecker,
    state_files: state_files::StateFileChecker,
    kept_histories: BTreeMap<usize, kept_history::KeptHistory>,
    history: history::AnswerChecker,
    idempotency: idempotency::IdempotencyChecker,
    /// Whether a write was rejected because of a full disk, and no write has been acknowledged
    /// since.
    is_full: bool,
    message_history: message_history::MessageHistory,
    /// Client requests that have arrived but have not been handled yet, as connection and request
    /// ID.
    waiting_requests: BTreeSet<(u64, u64)>,
    /// Hosts that have had to estimate the cost of a command since their last startup. They are
    /// exempt from the fairness check in [`waiting_requests`].
    guessing_hosts: BTreeSet<usize>,
    values: values::KeyHistories,
    verification: verification::VerificationChecker,
    /// For each member that has given up entries and written none since, the end of its log.
    accepted_losses: BTreeMap<NodeId, LogId>,
    /// Sees the same events as the checkers, and records the trace of the run.
    pub observer: Observer,
    /// Time of the step that is being checked.
    now: Time,
    /// The host that sends invalid messages, if any. Those messages do not reflect its real state,
    /// so some checks ignore them and excuse the members that accept them.
    byzantine: Option<usize>,
}

/// A violation of a Raft invariant or of a guarantee to clients. It fails the run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{checker}: {what}")]
pub struct Violation {
    /// Name of the checker that found the violation.
    pub checker: &'static str,
    /// Description of the violation.
    pub what: String,
}

/// The term and checksum of a log entry, which the checkers store instead of the entry's bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EntryDigest {
    /// Term of the entry.
    pub term: Term,
    /// Checksum of its kind and payload.
    pub checksum: u32,
}

/// Result of a check. The error describes the violation.
type CheckResult<T = ()> = Result<T, String>;

/// Result of a check that covers several properties. The error contains the checker's name and a
/// description of the violation.
type NamedCheckResult = Result<(), (&'static str, String)>;

impl Checkers {
    /// Creates the checkers for a run. `history` is the retention policy that leaders must follow
    /// when they compact the key-value history.
    pub(crate) fn new(settings: &RunSettings, history: Retention) -> Self {
        let mut checkers = Self { byzantine: settings.byzantine, ..Self::default() };
        checkers.snapshots.sessions = settings.empty_session_table();
        checkers.state_files.are_used = settings.has_files;
        checkers.corruption.keeps_one_snapshot = settings.has_files;
        checkers.leadership.t = settings.t;
        checkers.leases.skew = settings.skew;
        checkers.applied.map.retention = Some(history).filter(|kept| kept.age_ms < u64::MAX);
        checkers
    }

    /// Records a violation, which fails the run. Only the first violation is kept.
    pub(crate) fn fail(&mut self, checker: &'static str, what: String) {
        if self.violation.is_none() && self.only.is_none_or(|only| only == checker) {
            self.observer.record_event(|| TraceEvent::Violation(format!("{checker}: {what}")));
            self.violation = Some(Violation { checker, what });
        }
    }

    /// Counts that the run reached a probe, which is a situation that the simulation should cover.
    pub(crate) fn probe(&mut self, probe: Probe) {
        self.observer.probe(probe);
    }

    /// Counts a probe if its condition holds.
    pub(crate) fn probe_if(&mut self, is_reached: bool, probe: Probe) {
        self.observer.probe_if(is_reached, probe);
    }

    /// Returns the first violation that a checker found.
    pub(crate) const fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// Returns the number of log entries that are known to be committed.
    pub(crate) fn committed_count(&self) -> usize {
        self.commits.committed.len()
    }

    /// Returns the last entry that a member knows to be committed, and its predecessor. The
    /// simulator uses them to construct invalid messages for that member.
    pub(crate) fn last_commit_known_to(&self, host: usize) -> KnownCommit {
        let index = self.monotone.commit_index(host);
        let at = |index: Index| LogId { term: self.commits.term_at(index), index };
        KnownCommit { committed: at(index), before: at(index.previous()) }
    }

    /// Returns the latest boot of each peer that a member has stored durably.
    pub(crate) fn peer_starts_known_to(&self, host: usize) -> Vec<PeerBoot> {
        let model = self.disks.model_of(host);
        model.map(|model| model.seen.values().copied().collect()).unwrap_or_default()
    }

    /// Returns the number of acknowledged writes.
    pub(crate) fn acknowledged_count(&self) -> usize {
        self.history.places.len()
    }

    /// Records a violation if a check failed.
    fn record_result(&mut self, checker: &'static str, checked: CheckResult) {
        if let Err(what) = checked {
            self.fail(checker, what);
        }
    }

    /// Records a violation if a check that covers several properties failed.
    fn record_named_result(&mut self, checked: NamedCheckResult) {
        if let Err((checker, what)) = checked {
            self.fail(checker, what);
        }
    }

    /// Checks a member at startup. `log` is its recovered log, and `base` is the snapshot that it
    /// starts from, if any.
    pub(crate) fn check_started_member(
        &mut self,
        host: usize,
        me: &MemberIdentity,
        log: &Log,
        base: Option<&Snapshot>,
        sim_disk: &SimulatedDisk,
    ) {
        self.probe(Probe::MemberStarted);
        self.observer.record_start(host, me.id, log);
        let is_counted = !log.recovered.is_start_uncounted;
        self.probe_if(!is_counted, Probe::StartUncounted);
        self.corruption.member_started(host, is_counted);
        self.snapshots.set_initial_members(initial_membership(me));
        self.check_snapshots_on_disk(host, sim_disk);
        self.leadership.member_started(host);
        self.guessing_hosts.remove(&host);
        self.state_files.member_started(host);
        self.monotone.member_started(host, log.recovered.hard_state);
        self.commits.member_started(host);
        self.set_log_start(host, log.recovered.start);

        // Compare the recovered log with what the member had reported as durable.
        let id = me.id;
        let snapshot_index = base.map_or(Index(0), |base| base.at.index);
        let state = NodeState::Member(me.clone());
        let held = match disks::read_opened_log(log, state, snapshot_index, &self.commits.committed)
        {
            Ok(held) => held,
            // This startup copied the entries to a new segment, and the copy was corrupted.
            Err(disks::LogError::Corrupt(error)) => {
                self.check_read_error(host, &error);
                return self.corruption.start_corrupted(host);
            }
            Err(error) => return self.fail("recovery", format!("host {host}: {error:?}")),
        };
        self.disks.forget_log_if_repaired(host, id);
        self.record_result(
            "corruption",
            self.votes.check_loss_kept(id, log.recovered.last_lost_id),
        );
        let promised = self.disks.last_durable_id(host);
        let forgets = self.corruption.first_forgettable_entry(host);
        let checked = self.disks.check_recovered_log(host, id, held, forgets);
        self.record_result("kept on disk", checked);
        if log.recovered.last_index < promised.index {
            self.probe(Probe::NewestForgotten);
            self.record_result(
                "corruption",
                self.corruption.check_forgotten_commit(host, promised, log),
            );
        }
        self.corruption.newest_commit_proven(host);

        self.accepted_losses.remove(&id);
        self.restart_verification(host, id, snapshot_index);
        let below = self.committed_configurations(snapshot_index);
        match below.and_then(|below| disks::configurations_in(below, log)) {
            Ok(found) => self.memberships.member_started(host, found),
            Err(what) => self.fail("recovery", what),
        }
    }

    /// Records that a server's process has stopped, and whether its machine lost power.
    pub(crate) fn process_stopped(&mut self, host: usize, lost_power: bool) {
        self.probe(if lost_power { Probe::PowerLost } else { Probe::ProcessEnded });
        self.observer.record_stop(host, lost_power);
        self.kept_history_of(host).stopped = Some(lost_power);
        self.printed_lines.process_stopped(host, lost_power);
    }

    /// Records that a server starts with an empty state machine. `shown` is the index up to which
    /// the server believes it has printed output, and `lost` is `true` if it has lost that index.
    pub(crate) fn machine_started(&mut self, host: usize, shown: Index, lost: bool) {
        self.probe_if(lost, Probe::MarkLost);
        self.corruption.process_started(host);
        self.applied.machine_started(host);
        self.printed_lines.machine_started(host, shown, lost);
    }

    /// Records that a server continues with a state machine that has applied nothing.
    pub(crate) fn machine_emptied(&mut self, host: usize) {
        self.applied.machine_started(host);
    }

    /// Returns `true` if this member is the one that sends invalid messages.
    fn sends_false_messages(&self, member: NodeId) -> bool {
        self.byzantine.is_some() && self.disks.host_of(member) == self.byzantine
    }

    /// Records that a server is about to take a step.
    pub(crate) fn step_begins(&mut self, host: usize, now: Time) {
        self.now = now;
        self.votes.step_begins(host, self.disks.last_log_id(host));
    }

    /// Records a client's request that a server handles in this step.
    pub(crate) fn request_handled(
        &mut self,
        host: usize,
        replica: &Replica,
        origin: &Origin,
        request: &Request,
    ) {
        self.request_began(host, replica, origin, request);
        self.write_arrived(host, replica, origin, request);
    }

    /// Records the messages in these frames, which a member handles in this step.
    pub(crate) fn messages_received(&mut self, host: usize, from: NodeId, frames: &[Frame]) {
        for frame in frames {
            let Frame::Message(PeerMessage { content: PeerContent::Whole(message), .. }) = frame
            else {
                continue;
            };
            if !self.sends_false_messages(from) {
                self.votes.message_received(host, from, message);
            }
        }
    }

    /// Records the responses in these frames, which keep a leader in office.
    pub(crate) fn responses_received(&mut self, host: usize, from: NodeId, frames: &[Frame]) {
        for frame in frames {
            if let Frame::Message(PeerMessage { content: PeerContent::Whole(message), .. }) = frame
            {
                self.leadership.answer_received(host, from, message, self.now);
            }
        }
    }

    /// Checks a write that a replica submitted to its log.
    pub(crate) fn check_submitted_write(&mut self, host: usize, write: &Write, raft: &Raft) {
        self.leadership.write_submitted(host, self.now);
        if let Some(at) = write.reset {
            self.log_replaced(host, at);
        }
        let checked = self.memberships.check_submitted_write(host, write, raft);
        self.record_result("one change at a time", checked);
        self.probe_if(write.truncate_from.is_some(), Probe::EntriesReplaced);
        self.observer.record_log_write(host, write);
        match self.disks.write_submitted(host, write, &self.commits.committed) {
            Ok(entries) => {
                for (before, entry) in entries {
                    let checked = self.log_matching.check_entry(&entry, before);
                    self.record_result("log matching", checked);
                    self.check_verdicts(&entry, raft);
                    let id = LogId { term: entry.term, index: entry.index };
                    self.snapshots.entries.insert(id, entry);
                }
            }
            Err(what) => self.fail("log continuity", what),
        }
    }

    /// Handles a write that resets the log to start after `at`. A durable snapshot must cover all
    /// entries up to `at`.
    fn log_replaced(&mut self, host: usize, at: LogId) {
        self.probe(Probe::LogAnew);
        self.check_compaction(host, at);
        match self.committed_configurations(at.index) {
            Ok(below) => self.memberships.member_started(host, below),
            Err(what) => self.fail("snapshots agree", what),
        }
    }

    /// Checks writes that a server's log reported as durable.
    pub(crate) fn writes_persisted(&mut self, host: usize, writes: &[Write]) {
        self.leadership.writes_persisted(host, writes);
        self.observer.record_durable_writes(writes);
        let checked = self.disks.writes_persisted(host, writes, &self.commits.committed);
        self.record_result("log continuity", checked);
        self.corruption.newest_commit_proven(host);
    }

    /// Records log writes that a server started but that never completed.
    pub(crate) fn writes_interrupted(&mut self, host: usize, writes: &[Write]) {
        self.probe_if(!writes.is_empty(), Probe::WriteUnconfirmed);
        self.disks.writes_interrupted(host, writes, &self.commits.committed);
    }

    /// Records that a startup may reset the log to the snapshot `at`, which is ahead of it.
    pub(crate) fn log_may_be_reset(&mut self, host: usize, at: LogId) {
        self.disks.allow_reset(host, at, &self.commits.committed);
        self.printed_lines.may_skip_lines(host, at.index);
    }

    /// Checks the identity that a server reads from its data directory.
    pub(crate) fn check_read_identity(&mut self, host: usize, state: &NodeState) {
        let checked = self.disks.check_identity(host, state);
        self.record_result("recovery", checked);
        self.check_bootstrap(host, state);
    }

    /// Checks that a member belongs to the same cluster as all other members.
    fn check_bootstrap(&mut self, host: usize, state: &NodeState) {
        if self.bootstrap.joins_late(state, self.committed_count()) {
            self.probe(Probe::LateInitialMember);
        }
        let checked = self.bootstrap.check_identity(host, state);
        self.record_result("bootstrap", checked);
    }

    /// Checks the identity that a server has written to its data directory. `None` means that the
    /// write did not complete, so the identity is uncertain.
    pub(crate) fn check_new_identity(&mut self, host: usize, state: Option<NodeState>) {
        if let Some(state) = &state {
            self.check_bootstrap(host, state);
        }
        self.disks.set_identity(host, state);
    }

    /// Checks a message that a member sends to a peer.
    pub(crate) fn check_sent_message(
        &mut self,
        host: usize,
        to: NodeId,
        message: &Message,
        entries: &[Bytes],
        raft: &Raft,
    ) {
        let state = self.disks.model_of(host).and_then(|model| model.state.as_ref());
        // A server may send messages only under the member ID that is stored in its data directory.
        if !matches!(state, Some(NodeState::Member(me)) if me.id == raft.id()) {
            let what =
                format!("host {host} sent a message as {}, but its disk has {state:?}", raft.id());
            self.fail("bootstrap", what);
        }
        self.observer.record_message(message);
        let checked = durability::check_durable_before_sent(self, host, to, message);
        self.record_result("durable before sent", checked);
        let checked = durability::check_new_member_committed(to, message, raft);
        self.record_result("new member committed", checked);
        let from = self.disks.id_of(host);
        let checked = self.votes.check_granted_pre_vote(host, to, message, raft);
        self.record_result("votes look at logs", checked);
        let checked = self.check_pre_votes(host, to, message, raft);
        self.record_result("pre-vote", checked);
        let checked = self.elections.check_vote(from, to, message);
        self.record_result("election safety", checked);
        let checked = self.log_matching.check_sent_entries(message, entries);
        self.record_result("log matching", checked);
    }

    /// Checks a member that becomes leader.
    pub(crate) fn check_new_leader(&mut self, host: usize, term: Term, raft: &Raft) {
        self.probe(Probe::LeaderElected);
        let log = self.disks.model_of(host).map(|model| model.submitted.clone());
        self.elected_logs.insert(term, log.unwrap_or_default());
        self.leadership.leader_elected(host, term, self.now);
        let checked = self.elections.check_new_leader(self.disks.id_of(host), term, raft);
        self.record_result("election safety", checked);
        let checked = self.commits.check_leader_completeness(host, term, raft, &self.disks);
        self.record_result("leader completeness", checked);
    }

    /// Checks the state of a replica after each step.
    pub(crate) fn check_replica(&mut self, host: usize, replica: &Replica) {
        self.observer.record_step(host, replica);
        self.check_none_waiting(host);
        let checked = self.monotone.check_step(host, replica);
        self.record_result("monotone", checked);
        let raft = replica.raft();
        if !raft.leader().is_some_and(|leader| self.sends_false_messages(leader)) {
            let checked = self.elections.check_followed_leader(host, raft);
            self.record_result("one leader obeyed", checked);
        }
        let id = self.disks.id_of(host);
        let checked = self.votes.check_vote(host, id, raft);
        self.record_named_result(checked);
        let checked = self.commits.check_new_commits(host, raft, &self.disks);
        self.record_named_result(checked);
        let checked = self.memberships.check_used_configuration(host, raft);
        self.record_result("configuration in force", checked);
        let left_out = self.memberships.is_left_out(host, id, raft.commit_index());
        let checked = self.leadership.check_leader(host, id, raft, left_out, self.now);
        self.record_result("leadership ends", checked);
        self.check_log_start(host, replica);
    }

    /// Checks a state machine that was restored from a snapshot, applied commands, or both.
    pub(crate) fn check_machine_activity(
        &mut self,
        host: usize,
        activity: MachineActivity,
        replica: &Replica,
    ) {
        if let Some(restored) = &activity.restored {
            self.check_restored_store(host, restored, replica);
            if let Some(base) = replica.summary().restored_snapshot() {
                self.kept_history_of(host).store_restored(base.at);
            }
        }
        self.authority.learn_audit_records(replica);
        for seen in activity.seen {
            if self.applied.commands.last().is_none_or(|last| last.at.index < seen.at.index) {
                let checked = self.authority.check_applied_command(&seen, &self.applied.map);
                self.record_result("authority", checked);
            }
            self.record_result("certainly not applied", self.history.check_applied_command(&seen));
            let known = self.applied.commands.len();
            let checked = self.applied.check_applied_command(host, &seen);
            self.record_named_result(checked);
            if self.applied.commands.len() > known {
                self.check_key_is_unused(&seen);
                self.check_leases(&seen);
                for probe in std::mem::take(&mut self.applied.map.reached) {
                    self.probe(probe);
                }
            }
        }
    }

    /// Checks the line that a server printed for a log entry.
    pub(crate) fn check_printed_line(&mut self, host: usize, index: Index, text: Vec<u8>) {
        self.observer.record_output(host, index, &text);
        let may_repeat = self.corruption.may_repeat_lines(host);
        let checked = self.printed_lines.check_line(host, index, text, may_repeat);
        self.record_result("shown once", checked);
    }
}
