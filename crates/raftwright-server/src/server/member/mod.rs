//! A running member: its replica and its connections.

mod admission;
mod bind;
mod connections;
mod dial_back;
mod events;
mod fair_queue;
mod frames;
mod moves;
mod priority;
mod published;
mod ready;
mod removal;
mod snapshot_transfers;
mod space;

use std::sync::Arc;

use raftwright_core::{Config, Index, Input, LogId, Membership, NodeId, Random, Time, WriteId};
use raftwright_log::{MemberIdentity, RecoveredLog, Space, SpareSegmentError};
use raftwright_protocol::earlier_starts::NAMED_MAX;
use raftwright_protocol::hello::{Boot, Protocols};
use raftwright_protocol::stats::Counters;
use raftwright_protocol::{Request, hello};

use super::action::Action;
use super::claims::Claims;
use super::dials::Dials;
use super::{End, Settings};
use crate::notice::Notice;
use crate::replica::{
    BackupNeeds, Chunk, Divergence, Limits, Machine, MachineJob, MachineResult, Origin, Ready,
    Replica, Unusable, outvoted_at, recovered,
};
use crate::server::binding::ConnectionBindings;
use connections::{ConnectionKind, Connections};
use events::ElectionEvents;
use moves::Moves;
pub use priority::LEADER_PRIORITY;
use priority::Succession;
use published::Published;
use removal::{RemovalEvidence, RemovedPeers};
use snapshot_transfers::SnapshotTransfers;
use space::DiskMonitor;

pub use fair_queue::UNIT_BYTES;
pub use space::LogSpace;

/// A member of a cluster: a [`Replica`] with its connections. It does no I/O itself.
///
/// The runtime repeats these calls, some of them through [`Server`](super::Server):
///
/// 1. The `handle_*` methods, for all that has arrived from the network and the disk.
/// 2. [`Self::step`], at once if [`Self::has_work`], and at [`Self::next_deadline`] at the latest.
/// 3. [`Self::take_job`], and [`Self::finish_job`] when the job has run.
/// 4. [`Server::take_actions`](super::Server::take_actions), whose I/O it carries out.
/// 5. [`Self::take_end`], to learn if the member has ended.
///
/// After [`Self::stop`], the member goes through two phases, each with a deadline. First it drains: it
/// transfers leadership and answers its clients. Then a state machine on disk makes its last commit.
#[derive(Debug)]
pub struct Member {
    /// Settings that do not change while the server runs.
    settings: Settings,
    /// This member's cluster, id and address.
    me: MemberIdentity,
    /// The Raft core, the log buffer and the state machine.
    replica: Replica,
    /// Detects two processes that claim to be the same peer.
    binding: ConnectionBindings,
    /// Earlier starts of the data directory.
    starts: Vec<raftwright_log::Boot>,
    /// Outbound connections that are being opened, and the peers to stay connected to.
    dials: Dials,
    /// Recent claims of other clusters to this server's address, or to a peer's.
    pub(super) claims: Claims,
    /// Open connections, and the client requests that wait on them.
    connections: Connections,
    /// Index of the last [`Action::NoteCommit`].
    noted_commit: Index,
    /// Free disk space and spare log segments.
    space: DiskMonitor,
    /// Snapshots that are being sent or received.
    transfers: SnapshotTransfers,
    /// Removed members that must be told of their removal.
    removed_peers: RemovedPeers,
    /// Changes of addresses that are not in the configuration yet.
    moves: Moves,
    /// The data that each member has published about itself.
    published: Published,
    /// The preferred successor of this leader, by priority.
    succession: Succession,
    /// Refusals by peers which say that this member was removed.
    removal: RemovalEvidence,
    /// Client requests whose turn has come. The next step passes them to the replica.
    requests: Vec<(Origin, Request)>,
    /// Empty [`Ready`], kept to reuse its buffers.
    ready: Ready,
    /// I/O for the runtime to carry out, in order.
    pub(super) actions: Vec<Action>,
    /// Events since the last [`Self::take_counts`].
    counts: Counters,
    /// Arrival times of the answered writes, in microseconds.
    write_arrivals_us: Vec<u64>,
    /// Reports votes and leader changes to the operator.
    elections: ElectionEvents,
    /// Time by which the next step is due. A step that comes much later shows that this process was stalled.
    step_due: Option<Time>,
    /// Deadline of the current phase of stopping; `None` until [`Self::stop`].
    stop_by: Option<Time>,
    /// Reason why this member ends, until [`Self::take_end`] returns it.
    end: Option<End>,
}

/// Arguments for creating a [`Member`] from its recovered log.
#[derive(Debug)]
pub struct Start<'a> {
    /// Settings that do not change while the server runs.
    pub settings: Settings,
    /// Settings of the Raft core.
    pub config: Config,
    /// Memory limits.
    pub limits: Limits,
    /// Identity of the member.
    pub me: MemberIdentity,
    /// State recovered from the log.
    pub log: &'a RecoveredLog,
    /// Earlier starts of the data directory.
    pub earlier_starts: Vec<raftwright_log::Boot>,
    /// State machine; its state may be older than the end of the log.
    pub machine: Machine,
    /// Space that is available to the log.
    pub room: LogSpace,
    /// Seed for random timeouts and pauses.
    pub seed: u64,
    /// Current time.
    pub now: Time,
}

/// Functions that are called for a replica's client requests and steps, so that the simulator can
/// check them.
pub trait ReplicaHooks {
    /// Called before the replica handles a client's request.
    fn request(&mut self, _replica: &Replica, _origin: &Origin, _request: &Request) {}
    /// Called after each step of the replica, and after each job of its state machine, before the
    /// results are carried out.
    fn stepped(&mut self, _replica: &Replica, _ready: &Ready) {}
}

/// Hooks that do nothing.
#[derive(Clone, Copy, Debug)]
pub struct NoHooks;

impl ReplicaHooks for NoHooks {}

impl Member {
    /// Creates a member that continues from its recovered log.
    ///
    /// # Errors
    /// A configuration in the log cannot be read.
    pub fn new(start: Start<'_>) -> Result<Self, Unusable> {
        let Start { settings, config, limits, me, log, mut machine, room, seed, now, .. } = start;
        let recovered = recovered(&me, log, machine.restored_snapshot())?;
        let outvoted = outvoted_at(me.id, log, machine.applied()).map(Divergence::State);
        machine.divergence = log.diverged_at.map(Divergence::Log).or(outvoted);

        let boot_of = |peer: &raftwright_log::PeerBoot| {
            let boot = Boot { incarnation: peer.incarnation, epoch: peer.epoch, nonce: peer.nonce };
            (peer.id, boot)
        };
        let table = log.peers.iter().map(boot_of).collect();
        let own = hello::PeerIdentity {
            cluster: Some(me.cluster),
            id: Some(me.id),
            former_id: None,
            incarnation: me.incarnation,
            epoch: log.boot.epoch,
            nonce: log.boot.nonce,
            address: me.address.clone(),
            moved: !settings.is_own_address(&me.address),
            data: settings.member_data.clone(),
            state_machine: settings.state_machine.into(),
        };

        let mut random = Random::new(seed);
        let formats = Protocols { min: machine.format(), max: settings.newest_format };
        let connections = Connections::new(limits.clients);
        let replica = Replica::new(config, recovered, machine, limits, random.next_u64(), now);
        let starts = start.earlier_starts;
        let latest = starts[starts.len().saturating_sub(NAMED_MAX)..].to_vec();
        let mut member = Self {
            binding: ConnectionBindings::new(table, settings.election_timeout),
            starts,
            claims: Claims::new(own.clone(), settings.election_timeout),
            dials: Dials::new(own, latest, formats, settings.election_timeout, random.next_u64()),
            moves: Moves::default(),
            succession: Succession::default(),
            published: Published::new(me.id, settings.member_data.clone()),
            elections: ElectionEvents::new(me.id),
            settings,
            me,
            replica,
            connections,
            space: DiskMonitor::new(room),
            transfers: SnapshotTransfers::default(),
            removed_peers: RemovedPeers::default(),
            removal: RemovalEvidence::default(),
            requests: Vec::new(),
            ready: Ready::default(),
            actions: Vec::new(),
            counts: Counters::default(),
            noted_commit: Index(0),
            write_arrivals_us: Vec::new(),
            step_due: None,
            stop_by: None,
            end: None,
        };

        member.begin(now);
        Ok(member)
    }

    /// Produces the first actions of a new member.
    fn begin(&mut self, now: Time) {
        let membership = Arc::clone(self.replica.raft().membership());
        if let Some(lost) = self.replica.lost_entries() {
            self.actions.push(Action::Log(Notice::LostEntries(lost)));
        }
        self.begin_moves(now, &membership);
        self.warn_of_other_address(&membership);
        self.dial_members(now, &membership);
        self.space.request_segment(&mut self.actions);
        self.space.request_check(&mut self.actions);
    }

    /// Returns the identity of this member.
    #[must_use]
    pub const fn identity(&self) -> &MemberIdentity {
        &self.me
    }

    /// Returns the replica.
    #[must_use]
    pub const fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns the member's identity, and the state machine that its log built.
    pub(super) fn into_parts(self) -> (MemberIdentity, Machine) {
        (self.me, self.replica.into_machine())
    }

    /// Returns the numbers of events at this member since the last call, for monitoring.
    pub fn take_counts(&mut self) -> Counters {
        std::mem::take(&mut self.counts)
    }

    /// Returns the arrival times of the writes that were answered since the last call.
    pub fn take_answered(&mut self) -> impl Iterator<Item = u64> {
        self.write_arrivals_us.drain(..)
    }

    /// Returns `true` if [`Self::step`] should be called at once.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.requests.is_empty() || self.connections.has_turn() || self.replica.has_work()
    }

    /// Returns the latest time at which [`Self::step`] must be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let deadlines = [
            self.replica.next_deadline(),
            self.binding.next_deadline(),
            self.dials.next_deadline(),
            self.connections.next_deadline(),
            self.space.next_deadline(),
            self.transfers.next_deadline(),
            self.removed_peers.next_deadline(),
            self.moves.next_deadline(),
            self.step_due,
            self.stop_by,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Ends a step of the replica, which contains everything that arrived since the last one.
    /// Carries out its results, and handles timeouts.
    pub fn step(&mut self, now: Time, hooks: &mut impl ReplicaHooks) {
        // After a stall of this process, the core must learn of it before it sees the expired timer.
        if self.step_due.is_some_and(|due| now > due + self.settings.election_timeout / 5) {
            self.replica.handle_input(now, Input::Resumed);
        }
        self.space.handle_timer(now, &mut self.actions);
        self.claims.expire(now);
        self.continue_snapshot_transfers(now);
        self.follow_priorities(now);
        // Timeouts of bindings and dials may change the replica, so they precede `finish_step`.
        if self.binding.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.update_bindings(now, |binding, out| binding.handle_timeouts(now, out));
        }
        if self.dials.next_deadline().is_some_and(|deadline| deadline <= now) {
            for outcome in self.dials.handle_timeouts(now, &mut self.actions) {
                self.handle_dial_outcome(now, outcome);
            }
        }

        for (origin, request) in self.requests.drain(..) {
            hooks.request(&self.replica, &origin, &request);
            self.replica.handle_request(now, origin, request);
        }
        if self.replica.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.replica.handle_timer(now);
        }
        self.record_member_data(now);
        let mut ready = std::mem::take(&mut self.ready);
        self.replica.finish_step(now, &mut ready);
        self.end_step(now, ready, hooks);

        while let Some(idle) = self.connections.pop_idle(now) {
            self.drop_connection(now, idle);
        }
        self.tell_removed_peers(now);
        self.handle_moves(now);
        self.connections.set_disk_backlog(self.replica.has_disk_backlog());
        self.step_due = self.next_step_time(now);
        self.continue_stop(now);
    }

    /// Returns the time by which the next step is due. A follower steps at least three times per election timeout.
    /// Otherwise it could not detect a stall of its own that ends close to the timeout, and would blame the leader.
    fn next_step_time(&self, now: Time) -> Option<Time> {
        let raft = self.replica.raft();
        let due = raft.next_deadline()?.max(now);
        let is_follower = raft.leader().is_some_and(|leader| leader != self.me.id);
        Some(if is_follower { due.min(now + self.settings.election_timeout / 3) } else { due })
    }

    /// Carries out the results of a step of the replica, and gives waiting clients their turns.
    fn end_step(&mut self, now: Time, mut ready: Ready, hooks: &mut impl ReplicaHooks) {
        self.dials.formats.min = self.replica.machine().format();
        hooks.stepped(&self.replica, &ready);
        self.execute_ready(now, &mut ready);
        self.ready = ready;
        self.connections.take_turns(&mut self.requests, &mut self.actions);
    }

    /// Returns work for the state machine, if there is any. The runtime must run it, on any thread,
    /// and pass the result to [`Self::finish_job`].
    pub const fn take_job(&mut self) -> Option<Box<MachineJob>> {
        self.replica.take_job()
    }

    /// Handles the result of work of the state machine.
    pub fn finish_job(&mut self, now: Time, result: MachineResult, hooks: &mut impl ReplicaHooks) {
        let mut ready = std::mem::take(&mut self.ready);
        self.replica.finish_job(now, result, &mut ready);
        self.end_step(now, ready, hooks);
        self.continue_stop(now);
    }

    /// Sets the date in milliseconds since 1970, which is written into log entries for display.
    pub const fn set_date(&mut self, date: u64) {
        self.replica.set_date(date);
    }

    /// Passes on what the uploader of the continuous backup needs.
    pub fn set_backup_needs(&mut self, now: Time, needs: BackupNeeds) {
        self.replica.set_backup_needs(now, needs);
    }

    /// For tests: see [`Replica::skip_time_to`].
    pub fn skip_time_to(&mut self, now: Time, time: u64) -> u64 {
        self.replica.skip_time_to(now, time)
    }

    /// Handles entries that were read back from the log.
    pub fn handle_log_read(&mut self, now: Time, request: u64, chunk: Option<Chunk>) {
        self.replica.handle_log_read(now, request, chunk);
    }

    /// Handles damage that a read has found in the log. This run ends, so that the member can be repaired.
    pub fn handle_log_damaged(&mut self, what: String) {
        // A diverged member is not repaired, because that would discard the log that records the divergence.
        if self.replica.status().diverged_at.is_none() {
            self.end_with(End::Damaged(what));
        }
    }

    /// Notes that the log on disk now begins after the entry `start`.
    pub fn handle_compacted(&mut self, now: Time, start: LogId) {
        self.replica.handle_compacted(now, start);
    }

    /// Records that all log writes up to this write id are durable, and how much space the log has
    /// now.
    pub fn handle_persisted(&mut self, now: Time, write_id: WriteId, room: LogSpace) {
        self.replica.handle_persisted(now, write_id);
        self.space.handle_log_written(room, &mut self.actions);
        self.space.report(now, &mut self.replica);
    }

    /// Handles the result of creating a log segment.
    pub fn handle_segment_made(
        &mut self,
        now: Time,
        result: Result<(), SpareSegmentError>,
        room: LogSpace,
    ) {
        self.space.handle_segment_made(result, room, &mut self.actions);
        self.space.report(now, &mut self.replica);
    }

    /// Records the space that the log has now, for the next report. A check of the disk may have removed spares.
    pub const fn note_log_space(&mut self, room: LogSpace) {
        self.space.set_room(room);
    }

    /// Handles the result of a check of the free disk space.
    pub fn handle_free_space(&mut self, now: Time, free: Space) {
        self.space.handle_free_space(free);
        self.space.report(now, &mut self.replica);
    }

    /// Handles a log write that waits for disk space.
    pub fn handle_no_space(&mut self, what: String) {
        self.actions.push(Action::Log(Notice::NoSpace { what }));
        self.space.request_check(&mut self.actions);
    }

    /// Starts to hand leadership over, if this member leads.
    pub fn hand_over(&mut self, now: Time) {
        self.replica.give_up_leadership(now);
    }

    /// Brings the next commit of a database forward, because a scan waits for it.
    pub fn hurry_database_commit(&mut self, now: Time) {
        self.replica.hurry_database_commit(now);
    }

    /// Starts to stop the member. It first hands leadership over and sends outstanding answers, for
    /// at most one election timeout.
    pub fn stop(&mut self, now: Time) {
        self.replica.begin_stop(now);
        self.stop_by.get_or_insert(now + self.settings.election_timeout);
    }

    /// Returns `true` if the server is to end after this run.
    pub(super) const fn is_stopping(&self) -> bool {
        self.stop_by.is_some()
    }

    /// Ends a member that was asked to stop, once it has handed leadership over and answered its
    /// clients, or the time for that is over. A state machine on disk then gets time for its last commit.
    fn continue_stop(&mut self, now: Time) {
        let Some(mut deadline) = self.stop_by else { return };
        if now >= deadline || self.is_drained() {
            deadline = self.replica.begin_last_database_commit(now).unwrap_or(deadline);
            self.stop_by = Some(deadline);
        } else if !self.replica.is_last_database_commit_begun() {
            return;
        }
        if now >= deadline || !self.replica.has_database_changes() {
            self.end.get_or_insert(End::Stopped);
        }
    }

    /// Returns `true` if no transfer of leadership is in progress, and all clients are answered.
    fn is_drained(&self) -> bool {
        let raft = self.replica.raft();
        let is_transferring = raft.is_leader() && raft.handing_over().is_some();
        !is_transferring && self.requests.is_empty() && !self.replica.has_unanswered_requests()
    }

    /// Sets the reason why this member ends. [`End::Halted`] is never replaced, because no other run can follow it.
    /// [`End::Removed`] does not replace [`End::Damaged`], because a removed member must first apply the rest of its
    /// log.
    fn end_with(&mut self, end: End) {
        if !matches!(
            (&self.end, &end),
            (Some(End::Halted(_)), _) | (Some(End::Damaged(_)), End::Removed(_))
        ) {
            self.end = Some(end);
        }
    }

    /// Returns the reason why this member ended, once it has ended and its last actions are taken.
    /// A removed member first applies all committed entries, unless it is asked to stop.
    pub fn take_end(&mut self) -> Option<End> {
        let catches_up = matches!(self.end, Some(End::Removed(_)))
            && !self.is_stopping()
            && (self.replica.is_behind() || self.replica.is_machine_busy());
        let awaits_machine = matches!(self.end, Some(End::Damaged(_)))
            && !self.is_stopping()
            && self.replica.is_machine_busy();
        let stays = catches_up || awaits_machine || !self.actions.is_empty();
        if stays { None } else { self.end.take() }
    }

    /// Returns the address of a member, or its id if it is not in the configuration.
    fn address_or_id(&self, id: NodeId) -> String {
        events::address_or_id(id, self.members())
    }

    /// Returns the cluster configuration in force.
    fn members(&self) -> &Membership {
        self.replica.raft().membership()
    }
}
