//! The replica: connects one member's Raft core to its log, its client sessions and its state
//! machine.
//!
//! The Raft core only orders entries. It knows nothing about payloads, clients or state. The
//! [`Replica`] adds those, but performs no I/O itself. Its caller, the *driver*, works in *steps*.
//! In each step, the driver passes in any number of events, calls [`Replica::finish_step`], and
//! performs the I/O that the resulting [`Ready`] describes. All writes of one step share one
//! proposal and one disk write.
//!
//! # Example
//!
//! Two writes arrive at the leader of three members:
//!
//! ```text
//! the driver calls                  and receives
//! handle_request(put a)
//! handle_request(put b)
//! finish_step()                     a disk write of entries 8 and 9, and
//!                                   AppendEntries for both followers
//! handle_persisted(write_id)
//! receive_message(acknowledgment)
//! finish_step(), take_job()         a job that applies entries 8 and 9
//! finish_job(job.run())             the replies to both clients
//! ```
//!
//! # The path of a write
//!
//! 1. [`Replica::handle_request`] checks the write and adds it to the batch (`write/clients.rs`).
//! 2. [`Replica::finish_step`] proposes the batch to the core. The core outputs `Proposed`, `Persist`
//!    and `Send`, which `handle_core_output` turns into log entries, a disk write and messages. The
//!    write now waits under the index of its entry (`write/proposals.rs`).
//! 3. [`Replica::handle_persisted`] and [`Replica::receive_message`] tell the core which members have
//!    the entry on disk. With a quorum, the core outputs `Apply`.
//! 4. The next step puts the entry into a job (`apply/jobs.rs`), which applies it (`apply/machine.rs`).
//! 5. [`Replica::finish_job`] replies to the client.
//!
//! A follower forwards the write to the leader (`write/forwards.rs`). A write that arrives during a job waits
//! for it (`write/postponed.rs`). If the leader loses its office after step 2, the outcome is unknown.
//!
//! Reads are in `read/queries.rs`. `condition.rs` says when a member stops serving, and `cluster/leadership.rs`
//! when leadership moves.
//!
//! # The parts
//!
//! Backup, repair, verification, snapshots and membership requests each keep their state in a struct
//! with private fields, whose methods see only their arguments (`context.rs`). The `impl Replica`
//! block in each of these files connects the part to the core and to the other parts.
//!
//! **Invariant:** the replica is deterministic. It uses no clock, socket, file or thread, so the
//! same calls with the same timestamps produce the same results.
//!
//! **Invariant:** each step produces at most one [`Ready::write`], built from the state at the end
//! of the step. The core's outputs are encoded before the core is called again, so a later log
//! truncation cannot change them.

use raftwright_core::{
    Index, Input, Membership, Message, NodeId, Output, ProposeRejected, Raft, ReadRejected,
    Rejections, RoleKind, Time, WriteId,
};
use raftwright_protocol::diagnosis::Asked;
use raftwright_protocol::wire::FitnessReport;
use raftwright_protocol::{Reason, Request};

use apply::bump::AcceptedLoss;
use apply::database_commits::DatabaseCommits;
use apply::jobs::Jobs;
use apply::summary::MachineSlot;
use backup::duty::BackupDuty;
use backup::service::BackupService;
use cluster::leadership::Leadership;
use cluster::members::MemberRequests;
use cluster::peers::Peers;
use log::ReplicaLog;
use read::local::ReplayEnd;
use read::queries::Queries;
use repair::digest::LeaderProgress;
use repair::file_repair::FileRepair;
use repair::resync::{OwnResync, Resyncs};
use repair::verification::Verifier;
use signals::SignalHistory;
use snapshot::lifecycle::ReplicaSnapshots;
use snapshot::presence::SnapshotCheck;
use snapshot::state_files::FileScheduler;
use write::cluster_time::ClusterClock;
use write::disk_space::DiskSpace;
use write::forwards::Forwards;
use write::own_entries::OwnEntries;
use write::postponed::PostponedRequests;
use write::proposals::Proposals;
use write::renewals::Renewals;

mod apply;
mod backup;
mod cluster;
mod condition;
mod context;
mod limits;
mod log;
mod read;
mod ready;
mod repair;
mod report;
mod signals;
mod snapshot;
mod start;
mod write;

pub use apply::bump::{Bump, DEFAULT_BUMP};
pub use apply::commit_record::CommitRecord;
pub(crate) use apply::commit_record::Database;
pub use apply::jobs::{Halt, MachineJob, MachineResult};
pub use apply::machine::Machine;
pub use apply::replay::Replay;
pub use apply::summary::Summary;
pub use backup::service::{BackupNeeds, BackupView};
pub use condition::Condition;
pub use limits::{ClientLimits, Limits};
pub use log::entry_metadata;
pub use raftwright_log::Chunk;
pub use read::slow_query::{SlowAnswer, SlowQuery};
pub use ready::{
    DIRECT, Forward, InstalledSnapshot, LOCAL, LogRead, Origin, OutgoingMessage, Ready, RoleChange,
    URGENT,
};
pub use repair::digest::Divergence;
pub(crate) use report::known_members;
pub use snapshot::frozen_state::{
    FrozenState, Hashes, decode_configuration, predates_format_4, replicated_part,
};
pub(crate) use snapshot::frozen_state::{
    decode_state_machine_name, decode_superseded, mark_as_copy,
};
pub use snapshot::lifecycle::{Compaction, SnapshotLimits};
pub(crate) use start::find_verdict;
pub use start::{Unusable, initial_membership, read_shown_mark, recovered};

/// One member's replica, which connects the Raft core to the log, the client sessions and the state
/// machine.
///
/// The caller passes in any number of events, calls [`Self::finish_step`], and performs the I/O
/// described by the [`Ready`]. It then runs the job from [`Self::take_job`], if there is one, and
/// passes the result to [`Self::finish_job`].
#[derive(Debug)]
pub struct Replica {
    raft: Raft,
    /// What this member may do.
    condition: Condition,
    /// Entries in memory, and pending writes and reads of the log.
    log: ReplicaLog,
    /// The state machine, or only its summary while a job owns it.
    machine: MachineSlot,
    /// Lends the state machine to one job at a time.
    jobs: Jobs,
    clock: ClusterClock,
    /// Admitted writes, until their entries are applied.
    proposals: Proposals,
    /// Entries that the leader proposes without a client.
    own_entries: OwnEntries,
    /// Requests that wait for the running job to finish.
    postponed: PostponedRequests,
    /// Forwarded requests that wait for the leader's reply.
    forwards: Forwards,
    /// Reads in progress.
    queries: Queries,
    /// Keeps local reads from seeing an older state than before the start.
    replay_end: ReplayEnd,
    renewals: Renewals,
    /// Membership changes and leadership transfers that clients wait for.
    members: MemberRequests,
    peers: Peers,
    /// Decides when another member should lead.
    leadership: Leadership,
    space: DiskSpace,
    snapshots: ReplicaSnapshots,
    /// Schedules checkpoints, background work and checksum scans of the state machine's files.
    file_scheduler: FileScheduler,
    /// Repairs corrupt files of the state machine.
    file_repair: FileRepair,
    /// Tracks the work done for the uploader of the continuous backup.
    backup: BackupService,
    /// Decides on the configuration of the backup, and on the member that uploads it.
    backup_duty: BackupDuty,
    /// Compares the hashes of the members' states.
    verifier: Verifier,
    /// Replaces wrong states with snapshots.
    resyncs: Resyncs,
    own_resync: OwnResync,
    accepted_loss: AcceptedLoss,
    /// Whether the data directory records that the cluster has format version 5. The state may not have
    /// reached that entry yet.
    pub(crate) is_upgraded: bool,
    /// Commit schedule of the state machine's database. `None` if it has no database.
    database_commits: Option<DatabaseCommits>,
    limits: Limits,
    /// Set once this member is shutting down and admits no new requests. Holds the last index that
    /// its log had at that time.
    stopping: Option<Index>,
    /// The last index of the log at startup, until a replay under another version has been reported.
    unreported_replay: Option<Index>,
    /// Recently rejected client requests, and messages that were rejected before they reached the
    /// core. Kept for diagnostics.
    rejections: Rejections<report::ReplicaRejection>,
    /// Tells how long peers have been silent or behind. Kept for diagnostics.
    signals: SignalHistory,
    /// How far the leader has come, compared with this member.
    leader_progress: LeaderProgress,
    step: Step,
    /// Output collected since the last step.
    ready: Ready,
    snapshot_check: SnapshotCheck,
}

/// The bookkeeping between two steps.
#[derive(Debug, Default)]
struct Step {
    /// Whether any event was passed in since the last step.
    is_needed: bool,
    /// Deadline of the core's timer, as of the last step or job.
    core_due: Option<Time>,
    /// Buffer for the outputs of the core, empty between calls.
    outputs: Vec<Output>,
    /// Number of replies in `ready` that `note_rejections` has already checked.
    replies_checked: usize,
}

impl Replica {
    // ---- the path of a write --------------------------------------------------------------------

    /// Handles a request from a client, or one that another member forwarded. The reply appears in
    /// the [`Ready`] of this step or a later one.
    pub fn handle_request(&mut self, now: Time, origin: Origin, request: Request) {
        self.begin_call(now);
        // Postponed requests go first, so that requests are handled in order of arrival.
        self.continue_postponed_requests(now);
        let request_kind = request.rules().asked;
        self.dispatch_request(now, origin, request);
        self.note_rejections(now, request_kind);
    }

    /// Finishes a step, and moves all output since the last step into `ready`, which must be empty.
    ///
    /// This proposes all queued writes as one batch, starts one confirmation round for all new
    /// linearizable reads, and prepares the next job for the state machine (see
    /// [`Self::take_job`]).
    pub fn finish_step(&mut self, now: Time, ready: &mut Ready) {
        self.begin_call(now);
        self.step.is_needed = false;
        self.update_own_room(now);

        // These calls may queue entries, so they run before the batch is proposed.
        self.continue_postponed_requests(now);
        self.continue_renewals();
        self.wake_state_machine();
        self.continue_verification(now);
        self.continue_log_repair(now);
        self.continue_backup_duty(now);
        self.serve_backup(now);
        self.release_log_for_space();
        self.forget_first_entry(now);
        self.propose_queued_requests(now);
        self.propose_own_command(now);
        self.note_rejections(now, Asked::Write);

        let requests = self.queries.take_batch();
        if !requests.is_empty() {
            self.step_core(now, Input::Read { requests });
        }
        self.note_rejections(now, Asked::Read);

        self.expire_files(now);
        self.sample_signals(now);
        self.continue_file_repair(now);
        self.yield_to_fitter_member(now);
        self.schedule_file_work(now);
        self.prepare_job(now);
        self.take_ready(now, ready);
    }

    /// Proposes all requests that were admitted in this step as one batch.
    fn propose_queued_requests(&mut self, now: Time) {
        let sizes: Vec<u32> = self.proposals.batch_sizes().collect();
        if !sizes.is_empty() {
            self.note_revocations();
            self.step_core(now, Input::Propose { sizes });
        }
    }

    /// Moves all collected output into `ready`, including a single write for all changes to the
    /// log. Also evicts log entries that are no longer needed in memory.
    fn take_ready(&mut self, now: Time, ready: &mut Ready) {
        self.note_rejections(now, Asked::Request);
        assert!(
            !self.condition.may_apply() || !self.machine.is_blocked(),
            "an incomplete state is in use"
        );
        if !self.condition.may_vote() {
            // The core keeps running, but nobody may hear from it.
            self.ready.messages.clear();
        }
        if self.condition.may_serve().is_err() {
            self.ready.snapshot_receivers.clear();
        }

        if let Some((write_id, mut write)) = self.log.take_write(&self.raft) {
            // A crash before the next leader's first entry undoes the acceptance of a loss, or else that
            // leader would not bump the revision.
            write.is_log_complete = self.raft.last_lost_id().is_none() && !self.has_accepted_loss();
            self.space.add_submitted_write(write_id, &write.entries);
            self.ready.write = Some((write_id, write));
        }
        if self.raft.is_leader() {
            let serves = self.is_current() && self.accepts_writes();
            let (applied, unconfirmed) = (self.machine.applied(), self.queries.oldest_reply());
            self.clock.pace(&self.raft, applied, serves, !self.postponed.is_empty(), unconfirmed);
        }

        // Cache the deadline. It is read several times between steps, and a leader has to count
        // quorums to compute it.
        self.step.core_due = self.raft.next_deadline();
        std::mem::swap(&mut self.ready, ready);
        self.step.replies_checked = 0;
    }

    /// Records that all log writes up to `write_id` are durable.
    pub fn handle_persisted(&mut self, now: Time, write_id: WriteId) {
        self.begin_call(now);
        self.space.remove_durable_writes(write_id);
        self.step_core(now, Input::Persisted(write_id));
        self.handle_reset_persisted(write_id);
    }

    /// Handles a Raft message from the member `from`, whose identity was authenticated when the
    /// connection was opened.
    ///
    /// For an `AppendEntries`, `chunk` must contain exactly the entries that the message describes.
    pub fn receive_message(
        &mut self,
        now: Time,
        from: NodeId,
        message: Message,
        chunk: Chunk,
        fitness: FitnessReport,
    ) {
        self.begin_call(now);
        self.leadership.note_report(from, fitness);
        self.verifier.doubts.note_report(from, fitness.needs_comparison);
        self.verifier.suspicion.note_report(from, fitness.is_suspicious);
        self.accepted_loss.note_message(&message, fitness);
        self.space.free.insert(from, fitness.free_log_bytes);
        self.update_room(now, from, fitness.free_log_bytes, fitness.is_full);
        if let Message::AppendEntries(append) = &message {
            self.leader_progress.note_commit(now, append.commit_index, self.machine.applied());
        }
        if !self.condition.may_vote() || !self.admit_entries(now, from, &chunk) {
            return;
        }
        if matches!(message, Message::TimeoutNow { .. }) {
            self.members.note_transfer(now);
        }
        self.note_dropped_entries(now, from, &message, fitness.has_lost_entries);
        self.step_core_with(now, Input::Receive { from, message }, &chunk);
    }

    /// Passes one input to the Raft core and collects the results.
    fn step_core(&mut self, now: Time, input: Input) {
        self.step_core_with(now, input, &Chunk::default());
    }

    /// Passes one input to the Raft core and collects the results. The outputs may refer to the
    /// entries in `chunk`, which were just received from the leader or read from disk.
    fn step_core_with(&mut self, now: Time, input: Input, chunk: &Chunk) {
        let mut outputs = std::mem::take(&mut self.step.outputs);
        self.raft.step(now, input, &mut outputs);
        for output in outputs.drain(..) {
            self.handle_core_output(output, chunk);
        }
        self.step.outputs = outputs;
        self.clock.follow_log(self.raft.last_log_id().term, self.machine.time);
    }

    /// Handles one output of the Raft core.
    fn handle_core_output(&mut self, output: Output, chunk: &Chunk) {
        match output {
            Output::Send { to, message } => {
                let entries = self.log.encoded_entries_of_message(&message, chunk);
                self.ready.messages.push(OutgoingMessage { to, message, entries });
            }
            Output::Persist(persist) => {
                if persist.reset.is_some() {
                    self.snapshots.note_log_reset(persist.write_id);
                }
                self.log.merged.add(persist);
            }
            Output::Proposed { first, count } => {
                self.proposals.record_proposal(first, count, &mut self.log)
            }
            Output::ProposeRejected(why) => {
                let reason = match why {
                    ProposeRejected::NotLeader { leader } => self.not_leader(leader),
                    ProposeRejected::HandingOver { to } => self.handing_over(to),
                };
                self.proposals.reject_batch(&reason, &mut self.ready);
            }
            Output::ReadReady { request, index } => {
                self.queries.mark_confirmed(request, index, &mut self.ready);
            }
            Output::ReadRejected { request, why } => {
                let reason = match why {
                    ReadRejected::NotLeader { leader: None } => Reason::NoLeader,
                    ReadRejected::NotLeader { leader } => self.not_leader(leader),
                    ReadRejected::HandingOver { to } => self.handing_over(to),
                };
                self.queries.handle_rejection(request, reason, &mut self.ready);
            }
            Output::SendSnapshot { peer, at_least: _, term } => {
                self.snapshots.begin_transfer(peer, term, self.snapshot_to_send(), &mut self.ready);
            }
            Output::SnapshotInstalled { at, kept } => self.install_snapshot(at, kept),
            Output::SnapshotRejected { at: _, why } => self.handle_snapshot_rejection(why),
            Output::Appended { at, entry } => self.append_core_entry(at, &entry),
            Output::Received { first, last } => {
                self.log.buffer_received_entries(first, last, chunk)
            }
            Output::Apply { through } => self.log.allow_apply(through),
            Output::ReadLog { request, peer: _, first, last, bytes_max } => {
                let request = self.log.begin_read_for_peer(request);
                self.ready.log_reads.push(LogRead { request, first, last, bytes_max });
            }
            Output::RoleChanged { role, term, leader, cause } => {
                self.handle_role_change(RoleChange { role, term, leader, cause })
            }
            Output::MembershipChanged { membership, .. } => self.ready.memberships.push(membership),
            Output::ChangeEnded { request, result } => {
                self.members.answer_change(
                    request,
                    result,
                    self.raft.membership(),
                    &mut self.ready,
                );
            }
            Output::ChangeUnknown { request, .. } => {
                self.members.fail_change(request, &mut self.ready)
            }
            Output::TransferEnded { to, told } => {
                let address = to.and_then(|id| self.address_of(id)).map(str::to_owned);
                let stays = self.raft.is_leader();
                self.members.answer_transfers(address, stays, told, &mut self.ready);
            }
            Output::Removed { at } => self.ready.removed = Some(at),
            Output::Contradicted { at } => self.stop_serving(Divergence::Log(at)),
            Output::Alarm { peer, what } => self.ready.alarms.push((peer, what)),
        }
    }

    /// Handles a change of this member's role, term or leader.
    fn handle_role_change(&mut self, change: RoleChange) {
        self.clock.set_leading(change.role == RoleKind::Leader);
        if change.role != RoleKind::Leader {
            self.fail_pending_requests();
        }
        let leader = change.leader.map(|id| (id, self.address_or_empty(id)));
        self.forwards.handle_leader_change(leader, &mut self.ready);
        self.ready.role_changes.push(change);
    }

    // ---- the other events, and what the driver asks ---------------------------------------------

    /// Returns `true` if [`Self::finish_step`] should be called immediately, because events were
    /// passed in since the last step or that step left work unfinished. [`Input::Sent`] alone does
    /// not require a step.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.step.is_needed || self.has_backlog()
    }

    /// Returns the time at which [`Self::handle_timer`] and [`Self::finish_step`] must next be
    /// called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let repair = self.file_repair.next_deadline();
        if !self.condition.may_apply() {
            return self.step.core_due.into_iter().chain(repair).min();
        }
        // Answering a read that timed out needs the state machine, so ignore read deadlines during
        // a job.
        let reads = self.queries.next_deadline().filter(|_| !self.is_machine_busy());
        let clock = self.clock.next_deadline(self.idle_machine());
        let checkpoint = self.file_scheduler.next_deadline();
        let verification = self.verifier.next_deadline(&self.raft);
        let snapshot = self.next_snapshot_deadline();
        let own = [self.next_database_deadline(), snapshot, verification, repair, checkpoint];
        [self.step.core_due, reads, clock].into_iter().chain(own).flatten().min()
    }

    /// Returns `true` if any client is still waiting for a write to be applied, for the leader's
    /// reply, or for a read.
    #[must_use]
    pub fn has_unanswered_requests(&self) -> bool {
        self.proposals.has_pending()
            || !self.forwards.is_empty()
            || !self.postponed.is_empty()
            || self.queries.has_unanswered_requests()
            || self.renewals.awaited().is_some()
            || !self.ready.replies.is_empty()
    }

    /// Returns the limits of this replica.
    #[must_use]
    pub const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the Raft core for inspection.
    #[must_use]
    pub const fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns the index of the last applied entry.
    #[must_use]
    pub fn applied_index(&self) -> Index {
        self.machine.applied()
    }

    /// Returns what is known about the state machine even while a job owns it. For the rest, see
    /// [`Self::idle_machine`].
    #[must_use]
    pub fn summary(&self) -> &Summary {
        &self.machine
    }

    /// Returns the address of a member in the current configuration.
    #[must_use]
    pub fn address_of(&self, id: NodeId) -> Option<&str> {
        cluster::members::address_of(self.membership(), id)
    }

    /// Passes an input directly to the Raft core. Use this only for inputs that affect nothing else
    /// in the replica, such as [`Input::Writable`].
    pub fn handle_input(&mut self, now: Time, input: Input) {
        let needs_step = self.step.is_needed || !matches!(input, Input::Sent { .. });
        self.begin_call(now);
        self.step_core(now, input);
        self.step.is_needed = needs_step;
    }

    /// Handles the expiry of the deadline returned by [`Self::next_deadline`].
    pub fn handle_timer(&mut self, now: Time) {
        // Only the core's timer is handled here. `finish_step` handles the other deadlines.
        if self.raft.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.handle_input(now, Input::Timer);
        }
    }

    /// Handles log entries that were read back from disk, for replication or for the state machine.
    ///
    /// `request` is [`LogRead::request`]. `chunk` is `None` if the entries could not be read.
    pub fn handle_log_read(&mut self, now: Time, request: u64, chunk: Option<Chunk>) {
        self.begin_call(now);
        let Some((request, chunk)) = self.log.end_read(request, chunk.unwrap_or_default()) else {
            return;
        };
        // Entries that cannot be decoded are reported to the core as missing.
        let entries = entry_metadata(&chunk.entries).unwrap_or_default();
        self.step_core_with(now, Input::LogRead { request, entries }, &chunk);
    }

    /// Begins a graceful shutdown: transfers leadership and rejects new requests.
    pub fn begin_stop(&mut self, now: Time) {
        self.begin_call(now);
        self.stopping.get_or_insert(self.raft.last_log_id().index);
        self.queries.stop(&mut self.ready);
        self.give_up_leadership(now);
    }

    /// Does the bookkeeping at the start of each call that may change the replica: advances the
    /// clock, marks a step as needed, and records earlier rejections.
    fn begin_call(&mut self, now: Time) {
        self.clock.advance(now);
        self.step.is_needed = true;
        self.note_rejections(now, Asked::Request);
    }

    /// Returns the address of a member, or an empty string if it has been removed.
    fn address_or_empty(&self, id: NodeId) -> String {
        self.address_of(id).unwrap_or_default().to_owned()
    }

    fn not_leader(&self, leader: Option<NodeId>) -> Reason {
        Reason::NotLeader { leader: leader.and_then(|id| self.address_of(id)).map(str::to_owned) }
    }

    fn handing_over(&self, to: NodeId) -> Reason {
        Reason::HandingOver { to: self.address_or_empty(to) }
    }

    /// Returns the current cluster configuration, which may not be committed yet.
    pub(crate) fn membership(&self) -> &Membership {
        self.raft.membership()
    }
}
