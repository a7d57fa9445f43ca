//! A simulated machine and the server process on it.
//!
//! In production, `Node` connects the deterministic `Server` to real sockets, threads and clocks.
//! This module takes the place of `Node`. It runs the same `Server`, and leaves all protocol
//! decisions to it. For example, a follower handles an `AppendEntries` like this:
//!
//! 1. The network delivers [`Incoming::Bytes`] to the inbox of the [`Process`].
//! 2. The process wakes up, passes the decoded frames to the server, and runs one server step.
//! 3. The server requests a log write. The simulated WAL thread schedules its completion after a
//!    random delay. The process may crash in the meantime.
//! 4. The write completes, and [`Incoming::Persisted`] is queued. In the next step, the server
//!    sends its response.
//!
//! A *start* is one lifetime of a `Server`. A new start begins when the process launches, and
//! whenever the server joins or leaves a cluster. Starts are numbered, so that events left over
//! from an earlier start can be ignored.

mod actions;
pub(crate) mod database;
mod file_work;
mod kept_history;
mod lifecycle;
pub(crate) mod local_calls;
pub(crate) mod observed_store;
mod snapshots;
mod sockets;
mod state_machine;
mod wal;

use std::collections::VecDeque;

use bytes::Bytes;
use raftwright_core::{LogId, Raft, Random, Time, WriteId};
use raftwright_log::{
    DataDir, LockHolder, LogReader, NewIdentity, OpenError, Space, SpareSegmentError,
};
use raftwright_protocol::credential::{Credential, has_key};
use raftwright_protocol::format::newest_format;
use raftwright_protocol::previous_release::FORMAT_PREVIOUS;
use raftwright_protocol::{Address, Request};
use raftwright_replica::StateMachine;
use raftwright_replica::replica::{BackupNeeds, Chunk, LogRead, MachineJob, Origin};
use raftwright_replica::server::{Action, ConnectionId, LOCAL, Member, Server};
use raftwright_replica::storage::snapshots::{SnapshotDone, SnapshotJob};

use crate::disk::{FailureMode, FileContents, SimulatedDisk};
use crate::faults::disk::record_misdirected_write;
use crate::host::observed_store::{ObservedStore, StoreContents};
use crate::network::{DialResult, Participant, WireEnd, WireId};
use crate::probes::Probe;
use crate::world::World;
use crate::world::clock::{ScheduledEvent, Work};
use crate::world::random::{new_incarnation, random_stream};
use lifecycle::{MemberWorkers, ProcessResources};
use local_calls::LocalCalls;
use sockets::ServerSockets;

pub(crate) use sockets::connection_id;

/// The newest format version that the current binary supports. In mixed-version runs, some hosts
/// run an older binary that supports only version 0 of the commands.
pub(crate) const NEWEST_FORMAT: u32 = newest_format(observed_store::COMMANDS_VERSION);

/// A simulated machine with a disk, which runs a server most of the time.
#[derive(Debug)]
pub(crate) struct Host {
    /// Index of the host.
    pub index: usize,
    /// Address on which the server listens.
    pub address: String,
    /// The list of initial members that the server is started with. It may be empty for a server
    /// that joins later.
    pub(crate) cluster: Vec<Address>,
    /// `true` if the server listens on all addresses, so that other machines can reach it.
    pub(crate) is_reachable: bool,
    /// `true` if the server was given a new address, which must appear in the cluster configuration
    /// by the end of the run.
    pub(crate) moved: bool,
    /// The machine's disk.
    pub sim_disk: SimulatedDisk,
    /// The server's process, if it is running.
    pub process: Option<Process>,
    /// True time until which the process is suspended.
    pub paused_until: Time,
    /// `true` while the machine has no power. Connection attempts then time out instead of being
    /// refused.
    pub dark: bool,
    /// The true time at which a crash point last stopped the server.
    pub(crate) crashed_at: Time,
    /// Number of starts so far. A new start begins when a process launches, and when its server
    /// joins or leaves a cluster.
    starts: u64,
    /// The newest format version that the server's binary supports.
    pub(crate) newest_format: u32,
    /// `true` once this host has seen the cluster upgrade to the newest format. An older binary can
    /// no longer start here.
    is_upgraded: bool,
    /// A copy of the data directory, taken when a process last exited.
    pub(crate) copy: Option<FileContents>,
}

/// The running process of a simulated server: the real server code, with simulated sockets and
/// disk.
#[derive(Debug)]
pub(crate) struct Process {
    index: usize,
    /// The number of the current start. See [`Host::starts`].
    start: u64,
    address: String,
    resources: ProcessResources,
    inbox: VecDeque<Incoming>,
    /// The time on the host's clock at which the inbox will be processed.
    ready_at: Time,
    server: Server,
    /// Time at which the server next needs to run, even without input.
    due: Option<Time>,
    /// Background workers. They exist only while the server is a cluster member.
    workers: Option<MemberWorkers>,
    sockets: ServerSockets,
    local: LocalCalls,
    actions: Vec<Action>,
    /// The state machine job that is in progress, if it was given a simulated duration.
    machine_job: Option<Box<MachineJob>>,
    /// `true` if an earlier start of this process used the newest format, or encountered an upgrade
    /// that its binary does not support.
    met_upgrade: bool,
    /// `true` once the server has been asked to shut down.
    is_stopping: bool,
    /// If set, the process is about to exit for this reason, for example after a disk error.
    ends: Option<String>,
    sim_disk: SimulatedDisk,
}

/// An input for the event loop of a simulated server.
#[derive(Debug)]
pub(crate) enum Incoming {
    /// The server accepted a connection.
    Accepted(WireId),
    /// The connection attempt with this ID succeeded or failed.
    Dialled(u64, DialResult),
    /// Bytes arrived on a connection.
    Bytes(ConnectionId, Bytes),
    /// A connection broke or was closed by the other end.
    Ended(ConnectionId),
    /// A paused connection may be read again.
    Readable(ConnectionId),
    /// The send buffer of a connection is full (`true`), or accepts bytes again (`false`).
    Stalled(ConnectionId, bool),
    /// The log read with this request ID finished. The chunk is `None` if the log no longer
    /// contains the entries.
    LogRead(u64, Option<Chunk>),
    /// A read found corruption in the log. The string describes it.
    LogCorrupt(LogRead, String),
    /// All log writes up to and including this ID are durable.
    Persisted(WriteId),
    /// An attempt to preallocate a spare WAL segment finished.
    SegmentMade(Result<(), SpareSegmentError>),
    /// The result of measuring the free disk space.
    DiskSeen(Space),
    /// It is time to check that the files of the newest snapshot are still there.
    SnapshotCheckDue,
    /// The WAL is blocked until disk space becomes available.
    NoSpace(String),
    /// The log was compacted, and now begins after this entry.
    Compacted(LogId),
    /// The erasure of the log's stale files must continue.
    EraseLog,
    /// A snapshot job finished.
    Snapshot(SnapshotDone),
    /// What the backup uploader needs from the replica has changed.
    BackupNeeds(Box<BackupNeeds>),
    /// The result of the member's check that it could write the backup.
    BackupCheck(Result<(), String>),
    /// A request from the application that embeds the server.
    Request(Box<(Origin, Request)>),
    /// The server is asked to shut down gracefully.
    HandOver,
}

impl Host {
    /// Creates a simulated machine with an empty disk, on which no server runs.
    pub(crate) fn new(index: usize, cluster: Vec<Address>, seed: u64) -> Self {
        Self {
            index,
            address: address(index),
            cluster,
            is_reachable: false,
            moved: false,
            sim_disk: SimulatedDisk::new(seed),
            process: None,
            paused_until: Time(0),
            dark: false,
            crashed_at: Time(0),
            starts: 0,
            newest_format: NEWEST_FORMAT,
            is_upgraded: false,
            copy: None,
        }
    }

    /// Returns the ID of this host in the simulated network.
    pub(crate) const fn participant(&self) -> Participant {
        Participant::Host(self.index)
    }

    /// Returns the current member, if the server runs as one.
    pub(crate) fn member(&self) -> Option<&Member> {
        self.process.as_ref()?.server.member()
    }

    /// Returns the consensus core, if the server runs as a member.
    pub(crate) fn raft(&self) -> Option<&Raft> {
        Some(self.member()?.replica().raft())
    }

    /// Returns `true` if the server regards itself as the leader.
    pub(crate) fn is_leader(&self) -> bool {
        self.raft().is_some_and(Raft::is_leader)
    }

    /// Returns the incarnation (data directory ID) of the server, if it is not a member and refuses
    /// to join the cluster with the ID `cluster`.
    pub(crate) fn incarnation_refusing_to_join(&self, cluster: u128) -> Option<u128> {
        let process = self.process.as_ref()?;
        let Server::Joining(joining) = &process.server else { return None };
        (!joining.may_join(cluster)).then(|| process.resources.dir.identity().incarnation())
    }

    /// Returns the snapshot job that the server is working on, if there is one.
    pub(crate) fn current_snapshot_job(&self) -> Option<&SnapshotJob> {
        self.process.as_ref()?.snapshot_job()
    }

    /// Returns the reader of the server's log, if the server runs as a member.
    pub(crate) fn log_reader(&self) -> Option<&LogReader> {
        Some(&self.process.as_ref()?.workers.as_ref()?.reader)
    }

    /// Returns the state of the backup, if the server writes one.
    pub(crate) fn backup_progress(&self) -> Option<raftwright_backup::Progress> {
        self.process.as_ref()?.workers.as_ref()?.uploader.as_ref()?.progress()
    }

    /// Returns the contents of the state machine, if the server runs.
    pub(crate) fn store_contents(&self) -> Option<StoreContents> {
        Some(self.process.as_ref()?.resources.store_observer.contents())
    }

    /// Returns the server's process, if `start` is still its current start.
    pub(crate) fn process_of_start(&mut self, start: u64) -> Option<&mut Process> {
        self.process.as_mut().filter(|process| process.start == start)
    }

    /// Returns the time on the host's clock at which the process next needs to run.
    pub(crate) fn next_wake(&self) -> Option<Time> {
        let process = self.process.as_ref()?;
        let arrived = (!process.inbox.is_empty()).then_some(process.ready_at);
        [arrived, process.due].into_iter().flatten().min()
    }

    /// Queues an input for the process of the simulated server, if it runs.
    pub(crate) fn deliver_input(&mut self, world: &mut World, incoming: Incoming) {
        if let Some(process) = &mut self.process {
            if process.inbox.is_empty() {
                process.ready_at =
                    world.now() + world.random.below(world.settings.input_delay_max + 1);
            }
            process.inbox.push_back(incoming);
        }
    }

    /// Starts the server process. Does nothing if it is already running, or if it must stay down
    /// because it rejected its data directory.
    pub(crate) fn start_server(&mut self, world: &mut World) {
        if self.process.is_some() || world.checkers.is_down(self.index) {
            return;
        }
        self.dark = false;
        self.paused_until = Time(0);
        self.starts += 1;
        let may_be_older =
            world.settings.mixed_versions && !self.is_upgraded && !world.faults_ended;
        let is_older = may_be_older && world.random.below(2) == 0;
        self.newest_format = if is_older { FORMAT_PREVIOUS } else { NEWEST_FORMAT };
        world.trace(format_args!("{} starts", self.address));

        let holder = LockHolder { pid: self.starts as u32, address: self.address.clone() };
        let seed = world.random.next_u64();
        // In some runs, the data directories of the initial members have no keys, as after a
        // restore from backup.
        let is_initial_member = self.index < world.settings.initial_members && self.starts == 1;
        let is_keyless =
            is_initial_member && random_stream(world.plan.seed, "keys", 0).below(4) == 0;
        let restored = u128::from(world.settings.has_open_ports) << 64 | u128::from(seed);
        let incarnation =
            if is_keyless { restored } else { new_incarnation(&mut Random::new(seed)) };
        let new = NewIdentity {
            incarnation,
            private_key: None,
            state_machine: Some(ObservedStore::NAME),
        };
        self.sim_disk.set_open_files_max(world.settings.open_files_max.unwrap_or(usize::MAX));
        self.sim_disk.set_hard_links(random_stream(world.plan.seed, "links", 0).below(3) > 0);
        let opened = DataDir::open_with(self.sim_disk.mount(), holder, new);
        if let Ok(dir) = &opened {
            let credential = credential_of(dir.identity().incarnation());
            world.network.credentials.insert(self.participant(), credential);
        }

        let process = opened.and_then(|dir| Process::start_process(world, self, dir));
        match process {
            Ok(process) => {
                self.process = Some(process);
                self.request_first_cluster(world);
                self.handle_process_end(world);
            }
            Err(error) => self.handle_failed_start(world, &error),
        }
    }

    /// Acts as an operator who runs `raft member init` on the first server. The request is repeated
    /// after each crash until the cluster exists.
    fn request_first_cluster(&mut self, world: &mut World) {
        if self.index == 0
            && self.is_reachable
            && self.member().is_none()
            && !world.checkers.was_member(0)
        {
            let origin = Origin { connection: LOCAL, request: 1, ..Origin::default() };
            self.deliver_input(world, Incoming::Request(Box::new((origin, Request::Init))));
            world.checkers.probe(Probe::InitRequested);
        }
    }

    /// Handles a failed startup. After an I/O error or a full disk, the server is restarted later.
    /// If it rejected a corrupt data directory, it stays down.
    fn handle_failed_start(&mut self, world: &mut World, error: &OpenError) {
        world.trace(format_args!("{} cannot start: {error}", self.address));
        record_misdirected_write(world, self.index, &self.sim_disk);
        match error {
            OpenError::Io { .. } => world.checkers.probe(Probe::StartFailed),
            OpenError::NoSpace { .. } => world.checkers.probe(Probe::StartWaits),
            _ => {
                world.checkers.check_found_corruption(self.index, error);
                world.checkers.stays_down(self.index);
            }
        }
        // If a crash point stopped the process during startup, the machine may have lost power too.
        let dark = self.sim_disk.has_stopped() && world.random.below(2) == 0;
        self.stop_server(world, dark);
    }

    /// Kills the server process and schedules a restart. If `dark` is set, the machine also loses
    /// power.
    pub(crate) fn stop_server(&mut self, world: &mut World, dark: bool) {
        let how = if dark { "loses power" } else { "is killed" };
        world.trace(format_args!("{} {how}", self.address));
        if self.sim_disk.has_stopped() {
            self.crashed_at = world.time();
        }
        if let Some(mut process) = self.process.take() {
            self.is_upgraded |= process.is_upgraded();
            process.abandon_local_calls(world);
            process.interrupt_snapshot_job(world);
            process.interrupt_file_work(world);
            process.interrupt_log_write(world);
            record_misdirected_write(world, self.index, &self.sim_disk);
            world.checkers.process_stopped(self.index, dark);
        } else if dark {
            // No process is running, but the power cut still affects the disk.
            world.checkers.process_stopped(self.index, dark);
        }

        if dark {
            world.switch_off(self.index);
            self.sim_disk.cut_power();
        } else {
            self.sim_disk.end_process();
        }
        world.end_sync(self.index);
        world.network.close_all_ends(&mut world.clock, self.participant(), dark);
        self.copy = Some(self.sim_disk.cached_files(|_| true));
        self.dark = dark;
        self.paused_until = Time(0);

        if !world.faults_ended && world.random.below(3) == 0 {
            // Make the next process crash during startup or soon after.
            self.sim_disk.set_crash_point(world.random.below(24), FailureMode::Stop);
        }
        let delay =
            if world.faults_ended { 10 } else { 1 + world.random.below(4 * world.settings.t) };
        world.schedule_after(delay, ScheduledEvent::Start { host: self.index });
    }

    /// Runs the server's process once, so that it handles its queued inputs.
    pub(crate) fn handle_inputs(&mut self, world: &mut World) {
        if let Some(process) = &mut self.process {
            process.handle_inputs(world);
        }
        self.handle_process_end(world);
    }

    /// Handles whatever the last step ended. If the process crashed or exited, schedules a restart.
    /// If the server joined or left a cluster, begins the next start in the same process.
    /// Otherwise, updates the time at which the process next runs.
    pub(crate) fn handle_process_end(&mut self, world: &mut World) {
        record_misdirected_write(world, self.index, &self.sim_disk);
        if self.sim_disk.has_stopped() {
            let dark = world.random.below(2) == 0;
            return self.stop_server(world, dark);
        }
        let Some(process) = &mut self.process else { return };
        if let Some(why) = process.ends.take() {
            world.trace(format_args!("{} exits: {why}", self.address));
            return self.stop_server(world, false);
        }
        if let Some(end) = process.server.take_end() {
            self.starts += 1;
            if let Err(error) = process.start_again(world, end, self.starts) {
                return self.handle_failed_start(world, &error);
            }
            return self.handle_process_end(world);
        }
        process.due = process.next_run_time(world.now());
    }
}

impl Process {
    /// Returns `true` if this process has seen the cluster upgrade to the newest format.
    fn is_upgraded(&self) -> bool {
        let format = self.server.member().map(|member| member.replica().summary().format());
        self.met_upgrade || format == Some(NEWEST_FORMAT)
    }

    /// Schedules background work of the current start, `delay` milliseconds from now on the host's
    /// clock.
    fn schedule(&self, world: &mut World, delay: u64, work: Work) {
        let event = ScheduledEvent::Work { host: self.index, start: self.start, work };
        world.schedule_after(delay, event);
    }

    /// Returns the time at which the server next needs to run, even without input.
    fn next_run_time(&self, now: Time) -> Option<Time> {
        let clients = &self.local.clients;
        if self.server.has_work() || self.sockets.has_changed_sockets() || clients.has_requests() {
            return Some(now);
        }
        let deadline = self.server.next_deadline().into_iter().chain(clients.next_deadline()).min();
        // A deadline may already have passed, but simulated time must not go backward.
        deadline.map(|deadline| deadline.max(now))
    }

    /// Runs one iteration of the event loop: handles all queued inputs, runs one server step,
    /// flushes each socket once, and executes the resulting actions.
    fn handle_inputs(&mut self, world: &mut World) {
        let now = world.now();
        world.checkers.step_begins(self.index, now);
        let mut read = Vec::new();
        for incoming in std::mem::take(&mut self.inbox) {
            self.handle_input(world, incoming, &mut read);
        }
        for connection in read {
            self.read_received_frames(world, connection);
        }
        self.server.set_date(date_of(world, self.index));
        self.send_local_requests(world);
        self.run_server_step(world);
        for (connection, flushed) in self.sockets.take_send_progress() {
            self.server.handle_write_status(now, connection, flushed);
        }
        self.carry_out_actions(world);
    }

    /// Passes one input to the server. Adds connections that have become readable to `read`.
    fn handle_input(
        &mut self,
        world: &mut World,
        incoming: Incoming,
        read: &mut Vec<ConnectionId>,
    ) {
        let now = world.now();
        match incoming {
            Incoming::Accepted(wire) => {
                let connection = self.sockets.add_socket(wire, WireEnd::Listener);
                let credential = world.network.credential_at(wire, WireEnd::Dialler);
                self.server.handle_inbound_connection(now, connection, credential);
            }
            Incoming::Dialled(dial, result) => self.handle_dial_result(world, dial, result),
            Incoming::Bytes(connection, bytes) => {
                self.sockets.hold_received_bytes(connection, bytes);
                read.push(connection);
            }
            Incoming::Ended(connection) => {
                self.sockets.mark_ended(connection);
                read.push(connection);
            }
            Incoming::Readable(connection) => read.push(connection),
            Incoming::Stalled(connection, stalled) => self.sockets.set_stalled(connection, stalled),
            Incoming::Request(request) => self.server.handle_request(request.0, request.1),
            Incoming::HandOver => {
                self.is_stopping = true;
                self.server.stop(now);
            }
            Incoming::LogRead(..)
            | Incoming::LogCorrupt(..)
            | Incoming::Persisted(_)
            | Incoming::SegmentMade(_)
            | Incoming::DiskSeen(_)
            | Incoming::SnapshotCheckDue
            | Incoming::NoSpace(_)
            | Incoming::Compacted(_)
            | Incoming::EraseLog
            | Incoming::BackupNeeds(_)
            | Incoming::BackupCheck(_)
            | Incoming::Snapshot(_) => self.pass_worker_result(world, incoming),
        }
    }

    /// Passes the result of a background worker to the member.
    fn pass_worker_result(&mut self, world: &mut World, incoming: Incoming) {
        let now = world.now();
        let (Some(member), Some(workers)) = (self.server.member_mut(), &self.workers) else {
            return;
        };
        match incoming {
            Incoming::LogRead(request, chunk) => {
                member.replica_mut().handle_log_read(now, request, chunk)
            }
            Incoming::Persisted(write_id) => {
                world.trace(format_args!("{}: durable up to {write_id}", self.address));
                member.handle_persisted(now, write_id, workers.free_space());
            }
            Incoming::SegmentMade(result) => {
                member.handle_segment_made(now, result, workers.free_space())
            }
            Incoming::LogCorrupt(read, what) => member.handle_log_corruption(now, read, what),
            Incoming::DiskSeen(free) => member.handle_free_space(now, free),
            Incoming::SnapshotCheckDue => member.replica_mut().check_snapshot(now),
            Incoming::NoSpace(what) => member.handle_no_space(what),
            Incoming::Compacted(start) => member.replica_mut().handle_compacted(now, start),
            Incoming::EraseLog => drop(member.erase_stale_log(now, &workers.spares)),
            Incoming::BackupNeeds(needs) => member.replica_mut().set_backup_needs(now, *needs),
            Incoming::BackupCheck(result) => member.replica_mut().set_backup_check(now, result),
            Incoming::Snapshot(done) => member.handle_snapshot_done(now, done),
            _ => {}
        }
    }
}

/// Returns the wall-clock time of the current host, in milliseconds since the Unix epoch. In most runs,
/// the times of different hosts are up to 20 years apart. That may delay the first election of a
/// restarted member, but must otherwise affect nothing but displayed timestamps.
fn date_of(world: &World, index: usize) -> u64 {
    const TEN_YEARS: u64 = 10 * 365 * 86_400_000;
    match &world.backup {
        Some(backup) => backup.clocks.date(index, world.time()),
        None if world.settings.has_true_dates => 5 * TEN_YEARS + world.time().0,
        None => (index as u64 % 3 + 4) * TEN_YEARS + world.now().0,
    }
}

/// Returns the credential of a server whose data directory has this incarnation (unique ID).
pub(crate) fn credential_of(incarnation: u128) -> Credential {
    // In runs with open ports, restored directories have this bit, and get a key of their own.
    let later_key =
        (incarnation >> 64 == 1).then(|| new_incarnation(&mut Random::new(incarnation as u64)));
    Credential {
        key: has_key(incarnation).then_some(incarnation).or(later_key),
        ..Credential::default()
    }
}

/// Returns the address on which the server of a host listens.
pub(crate) fn address(index: usize) -> String {
    format!(":{}", 7001 + index)
}

/// Returns the address that a host listens on after it has been moved to a new address.
pub(crate) fn new_address(index: usize) -> String {
    format!(":{}", 8001 + index)
}

/// Returns an alias for a host's address. The workload moves members between the two addresses.
pub(crate) fn alternative_address(index: usize) -> String {
    format!("127.0.0.1{}", address(index))
}
