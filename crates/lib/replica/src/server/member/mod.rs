//! A running cluster member, which connects a [`Replica`] to the network.
//!
//! This file contains [`Member`], its main loop ([`Member::step`]) and its shutdown. The submodules
//! add the rest:
//!
//! - `frames`, `connections` and `fair_queue` receive frames and schedule client requests.
//! - `ready` turns the replica's results into actions for the runtime, and `events` describes them
//!   for the operator.
//! - `bind` establishes connections between members.
//! - `admission`, `removal` and `address` handle servers that join, leave or change their address.
//! - `rollback` keeps a member that runs on an older copy of its directory from doing harm.
//! - `snapshot_transfers` sends and receives snapshots.
//! - `published` tracks the data that members publish.
//! - `space` monitors the disk space for the log.

mod address;
mod admission;
mod bind;
mod calls;
mod connections;
mod erase;
mod events;
mod fair_queue;
mod frames;
mod keys;
mod published;
mod ready;
mod removal;
mod rollback;
mod snapshot_transfers;
mod space;

use std::collections::BTreeMap;

use raftwright_core::{Config, Index, Input, Membership, NodeId, Random, Time, WriteId};
use raftwright_log::{MemberIdentity, NodeState, PeerBoot, RecoveredLog, Space, SpareSegmentError};
use raftwright_protocol::hello::Protocols;
use raftwright_protocol::report::signals::Dispute;
use raftwright_protocol::stats::Counters;
use raftwright_protocol::{LOST_FILES_ADVICE, Request, hello};

use super::action::Action;
use super::claims::Claims;
use super::dials::Dials;
use super::{ConnectionId, End, Next, Settings};
use crate::notice::Notice;
use crate::replica::{
    Divergence, Limits, LogRead, Machine, MachineJob, MachineResult, Origin, Ready, Replica,
    Unusable, find_verdict, recovered,
};
use bind::UnverifiedHello;
use connections::{ConnectionKind, Connections};
use events::ElectionEvents;
use published::Published;
use removal::RemovedPeers;
use snapshot_transfers::SnapshotTransfers;
use space::DiskMonitor;

pub use calls::EndedCall;
pub use erase::EraseObstacle;
pub use fair_queue::UNIT_BYTES;
pub use space::LogSpace;

/// A member of a cluster: a [`Replica`] with its connections. It does no I/O itself.
///
/// The runtime calls these methods in a loop, some of them through [`Server`](super::Server):
///
/// 1. The `handle_*` methods, for each event from the network or the disk.
/// 2. [`Self::step`]: immediately if [`Self::has_work`] is `true`, and otherwise no later than
///    [`Self::next_deadline`].
/// 3. [`Self::take_job`], and [`Self::finish_job`] once the job has run.
/// 4. [`Server::take_actions`](super::Server::take_actions), to get the I/O to perform.
/// 5. [`Self::take_end`], to find out whether the member has stopped.
///
/// After [`Self::stop`], the member shuts down in two phases, each with a deadline. First it
/// drains, which means that it transfers leadership and answers outstanding requests. Then a
/// disk-based state machine makes its final commit.
#[derive(Debug)]
pub struct Member {
    /// Settings that do not change while the server runs.
    settings: Settings,
    /// This member's cluster, ID and address.
    me: MemberIdentity,
    /// The Raft core, the log buffer and the state machine.
    replica: Replica,
    /// The last boot (process startup) of each peer that has worked with this member. It is stored in
    /// the log, and later boots must remember it.
    peers: BTreeMap<NodeId, PeerBoot>,
    /// The last acceptable boot that has answered at each peer's recorded address. It differs from the
    /// one in `peers` if it rejects this member.
    verified: BTreeMap<NodeId, PeerBoot>,
    /// Hellos from other boots, which wait until this member has dialed the peer's address.
    unverified: BTreeMap<ConnectionId, UnverifiedHello>,
    /// Earlier boots (process startups) of this data directory, which peers ask about to detect a
    /// copy.
    starts: Vec<raftwright_log::Boot>,
    /// Outbound connections that are being opened, and the peers to stay connected to.
    dials: Dials,
    /// Recent evidence that another cluster uses this server's address or a peer's address.
    pub(super) claims: Claims,
    /// Open connections, and the client requests that wait on them.
    connections: Connections,
    /// Index of the last [`Action::NoteCommit`].
    noted_commit: Index,
    /// Free disk space and spare log segments.
    space: DiskMonitor,
    /// Snapshots that are being sent or received.
    transfers: SnapshotTransfers,
    /// Removed members that still have to be notified of their removal.
    removed_peers: RemovedPeers,
    /// The peers that the last dial has reached in vain, for the status.
    disputes: BTreeMap<NodeId, Dispute>,
    /// When the last report that this member was rolled back expires.
    rollback_expires: Time,
    /// The address at which a peer last reached this member.
    reached_at: Option<String>,
    /// When a member that [is joining](Self::is_joining) starts to dial, unless a peer connects.
    joining_dials_at: Option<Time>,
    /// The data that each member has published about itself.
    published: Published,
    keys: keys::Keys,
    /// Client requests that the fair queue has released. The next step passes them to the replica.
    requests: Vec<(Origin, Request)>,
    /// Empty [`Ready`], kept to reuse its buffers.
    ready: Ready,
    /// I/O for the runtime to perform, in order.
    pub(super) actions: Vec<Action>,
    /// Event counts since the last call of [`Self::take_counts`].
    counts: Counters,
    /// Arrival times of the answered writes, in microseconds.
    write_arrivals_us: Vec<u64>,
    /// The requests of remote clients that have no record yet.
    calls: calls::OpenCalls,
    /// Reports votes and leader changes to the operator.
    elections: ElectionEvents,
    /// Time by which the next step is due. If the step comes much later, this process was stalled.
    step_due: Option<Time>,
    /// Deadline of the current shutdown phase. `None` until [`Self::stop`] is called.
    stop_by: Option<Time>,
    /// The reason why this member is stopping, held until [`Self::take_end`] returns it.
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
    /// Earlier boots (process startups) of the data directory.
    pub earlier_starts: Vec<raftwright_log::Boot>,
    /// The state machine. Its state may be behind the end of the log.
    pub machine: Machine,
    /// Space that is available to the log.
    pub room: LogSpace,
    /// Seed for randomized timeouts and backoff.
    pub seed: u64,
    /// Current time.
    pub now: Time,
}

/// Callbacks that let the simulator check a replica's client requests and steps.
pub trait ReplicaHooks {
    /// Called before the replica handles a client's request.
    fn request(&mut self, _replica: &Replica, _origin: &Origin, _request: &Request) {}
    /// Called after each step of the replica and after each job of its state machine, before the
    /// results are executed.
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
    /// Returns an error if a configuration in the log cannot be decoded.
    pub fn new(start: Start<'_>) -> Result<Self, Unusable> {
        let Start { settings, config, limits, me, log, mut machine, room, seed, now, .. } = start;
        let recovered = recovered(&me, log, machine.restored_snapshot())?;
        let verdict = find_verdict(me.id, log, machine.applied(), Some(limits.release));
        machine.divergence = log.diverged_at.map(Divergence::Log).or(verdict);
        // The snapshots of version 0.7.0 lack the alarm.
        if machine.computed_by.is_none() && verdict.is_none() {
            machine.summary.disputed_at = machine.disputed_at.or(log.former_difference);
        }

        let peers: BTreeMap<_, _> = log.peers.iter().map(|peer| (peer.id, *peer)).collect();
        let own = hello::PeerIdentity {
            cluster: Some(me.cluster),
            id: Some(me.id),
            former_id: None,
            incarnation: me.incarnation,
            epoch: log.boot.epoch,
            nonce: log.boot.nonce,
            address: me.address.clone(),
            recorded_at: Index(0),
            lineage: me.lineage.clone(),
            has_quorum: false,
            badge: None,
            data: settings.member_data.clone(),
            state_machine: settings.state_machine.into(),
        };

        let mut random = Random::new(seed);
        let formats = Protocols { min: machine.format(), max: settings.newest_format };
        let connections = Connections::new(limits.clients);
        let mut replica = Replica::new(config, recovered, machine, limits, random.next_u64(), now);
        replica.set_local_backup(settings.backup.clone());
        replica.is_upgraded = log.is_upgraded;
        let mut member = Self {
            verified: peers.clone(),
            peers,
            unverified: BTreeMap::new(),
            starts: start.earlier_starts,
            claims: Claims::new(own.clone(), settings.election_timeout),
            dials: Dials::new(own, formats, settings.election_timeout, random.next_u64())
                .with_key(settings.key),
            keys: keys::Keys::default(),
            disputes: BTreeMap::new(),
            reached_at: None,
            rollback_expires: now,
            joining_dials_at: None,
            published: Published::new(me.id, settings.member_data.clone()),
            calls: calls::OpenCalls::default(),
            elections: ElectionEvents::new(me.id),
            settings,
            me,
            replica,
            connections,
            space: DiskMonitor::new(room),
            transfers: SnapshotTransfers::default(),
            removed_peers: RemovedPeers::default(),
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

        member.follow_keyring();
        member.begin(now);
        Ok(member)
    }

    /// Produces the first actions of a new member.
    fn begin(&mut self, now: Time) {
        if let Some(lost) = self.replica.lost_entries() {
            self.actions.push(Action::Log(Notice::LostEntries(lost)));
        }
        self.joining_dials_at = Some(now + self.settings.listening_time());
        self.follow_recorded_address();
        self.dial_members(now);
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

    /// Returns the replica, for the events that concern nothing else. If `Member` has a method for an
    /// event, call that method instead.
    pub const fn replica_mut(&mut self) -> &mut Replica {
        &mut self.replica
    }

    /// Returns the member's state machine.
    pub(super) fn into_machine(self) -> Machine {
        self.replica.into_machine()
    }

    /// Ends the run of a member that was removed. The runtime must store `state`.
    pub(super) fn retire(self, state: NodeState) -> Next {
        if self.is_stopping() {
            return Next::Stop(Some(Box::new(state)));
        }
        Next::Live(Some(Box::new((state, self.into_machine()))))
    }

    /// Returns the event counts since the last call, for monitoring.
    pub fn take_counts(&mut self) -> Counters {
        std::mem::take(&mut self.counts)
    }

    /// Returns the arrival times, in microseconds, of the writes that were answered since the last
    /// call.
    pub fn take_answered(&mut self) -> impl Iterator<Item = u64> {
        self.write_arrivals_us.drain(..)
    }

    /// Returns `true` if [`Self::step`] should be called immediately.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.requests.is_empty() || self.connections.has_turn() || self.replica.has_work()
    }

    /// Returns the latest time at which [`Self::step`] must be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let deadlines = [
            self.replica.next_deadline(),
            self.dials.next_deadline(),
            self.connections.next_deadline(),
            self.space.next_deadline(),
            self.transfers.next_deadline(),
            self.removed_peers.next_deadline(),
            self.joining_dials_at,
            self.step_due,
            self.stop_by,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Runs one step: handles timeouts, lets the replica process everything that arrived since the
    /// last step as one batch, and turns the results into actions.
    pub fn step(&mut self, now: Time, hooks: &mut impl ReplicaHooks) {
        // If this process was stalled, the core must learn that before it sees the expired timer.
        if self.step_due.is_some_and(|due| now > due + self.settings.election_timeout / 5) {
            self.replica.handle_input(now, Input::Resumed);
        }
        self.space.handle_timer(now, &mut self.actions);
        self.claims.expire(now);
        self.continue_snapshot_transfers(now);
        // Timeouts of dials may produce input for the replica, so they must be handled
        // before `finish_step`.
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
        self.follow_keyring();

        while let Some(idle) = self.connections.pop_idle(now) {
            self.drop_connection(now, idle);
        }
        self.send_backup_reports(now);
        self.notify_removed_peers(now);
        self.dial_if_forsaken(now);
        let is_linked = |id| id == self.me.id || self.connections.outbound(id).is_some();
        self.dials.own.has_quorum = self.members().is_quorum(is_linked);
        self.connections.set_disk_backlog(self.replica.has_disk_backlog());
        self.step_due = self.next_step_time(now);
        self.continue_stop(now);
    }

    /// Returns the time by which the next step is due.
    ///
    /// A follower steps at least three times per election timeout. Otherwise, it could miss a stall
    /// of its own process that ends close to the election timeout, and would wrongly conclude that
    /// the leader has failed.
    fn next_step_time(&self, now: Time) -> Option<Time> {
        let raft = self.replica.raft();
        let due = raft.next_deadline()?.max(now);
        let is_follower = raft.leader().is_some_and(|leader| leader != self.me.id);
        Some(if is_follower { due.min(now + self.settings.election_timeout / 3) } else { due })
    }

    /// Executes the results of a replica step, then lets the fair queue release more requests.
    fn end_step(&mut self, now: Time, mut ready: Ready, hooks: &mut impl ReplicaHooks) {
        self.dials.formats.min = self.replica.summary().format();
        hooks.stepped(&self.replica, &ready);
        self.execute_ready(now, &mut ready);
        self.ready = ready;
        self.connections.take_turns(&mut self.requests, &mut self.actions);
    }

    /// Returns the next job for the state machine, if there is one. The runtime must run the job,
    /// on any thread, and pass the result to [`Self::finish_job`].
    pub const fn take_job(&mut self) -> Option<Box<MachineJob>> {
        self.replica.take_job()
    }

    /// Handles the result of a state machine job.
    pub fn finish_job(&mut self, now: Time, result: MachineResult, hooks: &mut impl ReplicaHooks) {
        let mut ready = std::mem::take(&mut self.ready);
        self.replica.finish_job(now, result, &mut ready);
        self.end_step(now, ready, hooks);
        self.continue_stop(now);
    }

    /// Handles corruption that was found while reading the log. If the member has not applied the
    /// entries yet, it stops with [`End::Corrupt`] and waits for a repair.
    pub fn handle_log_corruption(&mut self, now: Time, read: LogRead, what: String) {
        if self.replica.bypass_corrupt_entries(now, read) {
            return;
        }
        // A member whose log has diverged is not repaired, because a repair would discard the log
        // that records the divergence.
        if self.replica.condition().diverged_at().is_none() {
            self.end_with(End::Corrupt(what));
        }
    }

    /// Handles the loss of files of the data directory. See [`Replica::lose_files`].
    pub fn handle_lost_files(&mut self, now: Time, what: String) {
        let text =
            format!("files lost: {what}; this member has stopped serving; {LOST_FILES_ADVICE}");
        self.actions.push(Action::RecordEvent("corruption", text.clone()));
        self.actions.push(Action::Log(Notice::Warning(text)));
        self.replica.lose_files(now, what);
    }

    /// Records that all log writes up to `write_id` are durable. `room` is the space that the log
    /// has after these writes.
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

    /// Updates the log's available space, which the replica receives with the next report. A disk
    /// check may have changed the space by deleting spare segments.
    pub const fn note_log_space(&mut self, room: LogSpace) {
        self.space.set_room(room);
    }

    /// Handles the result of a check of the free disk space.
    pub fn handle_free_space(&mut self, now: Time, free: Space) {
        self.space.handle_free_space(free);
        self.space.report(now, &mut self.replica);
    }

    /// Handles a log write that is blocked because the disk is full.
    pub fn handle_no_space(&mut self, what: String) {
        self.actions.push(Action::Log(Notice::NoSpace { what }));
        self.space.request_check(&mut self.actions);
    }

    /// Begins a graceful shutdown. The member first transfers leadership and sends outstanding
    /// responses, for at most one election timeout.
    pub fn stop(&mut self, now: Time) {
        self.replica.begin_stop(now);
        self.stop_by.get_or_insert(now + self.settings.election_timeout);
    }

    /// Returns `true` if [`Self::stop`] has been called.
    pub(super) const fn is_stopping(&self) -> bool {
        self.stop_by.is_some()
    }

    /// Returns `true` if this member has shut down or was removed, and so serves no more requests.
    #[must_use]
    pub fn has_left(&self) -> bool {
        match self.end {
            Some(End::Stopped) => true,
            Some(End::Removed(_)) => !self.replica.is_behind(),
            _ => false,
        }
    }

    /// Advances a graceful shutdown. Once the member has drained or the deadline has passed, the
    /// state machine gets a new deadline for saving its state. The member stops after that save or at
    /// the new deadline.
    fn continue_stop(&mut self, now: Time) {
        let Some(mut deadline) = self.stop_by else { return };
        if now >= deadline || self.is_drained() {
            deadline = self.replica.begin_last_save(now).unwrap_or(deadline);
        } else if !self.replica.is_last_save_begun() {
            return;
        }
        if now >= deadline {
            deadline = self.replica.extend_last_save(now).unwrap_or(deadline);
        }
        self.stop_by = Some(deadline);
        if now >= deadline || !self.replica.is_last_save_pending() {
            self.end.get_or_insert(End::Stopped);
        }
    }

    /// Returns `true` if no leadership transfer is in progress and all requests have been answered.
    fn is_drained(&self) -> bool {
        let raft = self.replica.raft();
        let is_transferring = raft.is_leader() && raft.handing_over().is_some();
        !is_transferring
            && self.requests.is_empty()
            && !self.replica.has_unanswered_requests()
            && !self.replica.awaits_entries_before_stop()
    }

    /// Sets the reason why this member stops, replacing an earlier reason except in these cases:
    ///
    /// - [`End::Halted`] is never replaced, because the server cannot continue in any role.
    /// - [`End::Removed`] does not replace [`End::Corrupt`], because a removed member must first
    ///   apply the rest of its log, which is corrupt.
    /// - [`End::Dismissed`] replaces nothing.
    ///
    /// A member that has lost files stops only on request, because its state would be lost with it.
    fn end_with(&mut self, end: End) {
        if self.replica.condition().lost_files().is_some() {
            return;
        }
        if !matches!(
            (&self.end, &end),
            (Some(End::Halted(_)), _)
                | (Some(End::Corrupt(_)), End::Removed(_))
                | (Some(_), End::Dismissed(_))
        ) {
            self.end = Some(end);
        }
    }

    /// Returns the reason why this member stopped. Returns `None` while it is running, or while it
    /// has actions that were not taken yet.
    ///
    /// A removed member first applies all committed entries, unless [`Self::stop`] was called.
    pub fn take_end(&mut self) -> Option<End> {
        let catches_up = matches!(self.end, Some(End::Removed(_)))
            && !self.is_stopping()
            && (self.replica.is_behind() || self.replica.is_machine_busy());
        let awaits_machine = matches!(self.end, Some(End::Corrupt(_) | End::Dismissed(_)))
            && !self.is_stopping()
            && self.replica.is_machine_busy();
        // A blocked state machine would never finish.
        let waits = (catches_up || awaits_machine) && !self.replica.summary().is_blocked();
        let stays = waits || !self.actions.is_empty();
        if stays { None } else { self.end.take() }
    }

    /// Returns the address of a member, or its ID if it is not in the configuration.
    fn address_or_id(&self, id: NodeId) -> String {
        events::address_or_id(id, self.members())
    }

    /// Returns the current cluster configuration, which may not be committed yet.
    fn members(&self) -> &Membership {
        self.replica.raft().membership()
    }
}
