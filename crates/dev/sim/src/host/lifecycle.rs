//! Starts a simulated server from its data directory, and replaces the server when it joins or
//! leaves a cluster.
//!
//! A `Server` is either a cluster member or waiting to join a cluster. When it switches between the
//! two, the process keeps running but creates a new `Server`. Each such lifetime is called a
//! *start*. For example:
//!
//! 1. A process launches with an empty directory. In start 1, it waits to join a cluster.
//! 2. The leader adds it. The server stores its new identity, and start 2 opens the log and runs as
//!    a member.
//! 3. The member finds corruption in its log. In start 3, it waits to be repaired, which means
//!    rejoining under a new ID.
//!
//! This file also has the smaller background tasks of a member: preallocating WAL segments,
//! uploading backups, measuring free space, and reading old log entries.

use std::collections::VecDeque;
use std::sync::Arc;

use raftwright_core::Index;
use raftwright_log::{
    DataDir, Log, LogReader, MemberIdentity, NodeState, OpenError, ReadError, ShownMark, Space,
    SpareMaker, SpareSegmentError, StateFiles,
};
use raftwright_protocol::member_data::MEMBER_NAME;
use raftwright_replica::notice::Notice;
use raftwright_replica::replica::{
    Halt, Limits, LogRead, Machine, initial_membership, read_shown_mark,
};
use raftwright_replica::server::{
    Dismissal, End, Joining, LogSpace, Member, Next, Server, Settings, Start,
};
use raftwright_replica::storage::database::load_state;
use raftwright_replica::storage::repair::{Corruption, NoRepair, continue_after_state};
use raftwright_replica::storage::snapshots::{SnapshotJob, SnapshotWorker};
use raftwright_replica::{Persistence, StateMachine};
use raftwright_store::{Storage, Undo};

use super::database::is_disk_fault;
use super::file_work::FileThread;
use super::kept_history::draw_undo_period;
use super::local_calls::LocalCalls;
use super::sockets::ServerSockets;
use super::wal::LogThread;
use super::{Host, Incoming, NEWEST_FORMAT, Process};
use crate::backup::Uploader;
use crate::checkers::error_of_start;
use crate::client::workload::CLIENT_LIMITS;
use crate::disk::SimulatedDisk;
use crate::faults::disk::{probe_newest_segment, record_misdirected_write};
use crate::host::observed_store::{ObservedStore, StoreObserver};
use crate::probes::Probe;
use crate::schedule::Schedule;
use crate::world::World;
use crate::world::clock::Work;

/// The background workers of a simulated server. They exist only while it is a cluster member.
#[derive(Debug)]
pub(super) struct MemberWorkers {
    pub(super) wal: LogThread,
    pub(super) reader: LogReader,
    pub(super) snapshots: SnapshotWorker,
    pub(super) snapshot_jobs: VecDeque<SnapshotJob>,
    pub(super) files: FileThread,
    pub(super) state_files: StateFiles,
    pub(super) uploader: Option<Uploader>,
    pub(super) spares: SpareMaker,
    /// `true` if the last attempt to preallocate a spare segment failed.
    rejected: bool,
}

/// The data directory and state machine of a process. They outlive the `Server` when it joins or
/// leaves a cluster.
#[derive(Debug)]
pub(super) struct ProcessResources {
    index: usize,
    settings: Settings,
    pub(super) dir: DataDir,
    /// The state machine, which is kept here while the server is not a member.
    machine: Option<Machine>,
    /// A description of the corruption that the previous start found in its log.
    corruption: Option<String>,
    /// Why the previous run was dismissed.
    dismissal: Option<Dismissal>,
    sim_disk: SimulatedDisk,
    pub(super) store_observer: StoreObserver,
    /// Stores the log index up to which the state machine's output was printed.
    pub(super) mark: Option<ShownMark>,
    /// For how many milliseconds the store keeps compacted history, or `None` if it is unable to.
    pub(super) undo_ms: Option<u64>,
}

impl MemberWorkers {
    /// Returns the space that is still available in the WAL's segments.
    pub(super) fn free_space(&self) -> LogSpace {
        LogSpace::of(&self.spares)
    }
}

impl ProcessResources {
    /// Creates the server that matches the identity in the data directory: either a member with its
    /// workers, or a server that waits to join a cluster.
    fn create_server(
        &mut self,
        world: &mut World,
    ) -> Result<(Server, Option<MemberWorkers>), OpenError> {
        let (seed, now) = (world.random.next_u64(), world.now());
        let settings = self.settings.clone();
        world.checkers.check_read_identity(self.index, self.dir.identity());
        let NodeState::Member(me) = self.dir.identity().clone() else {
            let joining = Joining::new(settings, self.dir.identity(), seed, now);
            return Ok((Server::Joining(Box::new(joining)), None));
        };
        if let Some(why) = self.dismissal.take() {
            return Ok((
                Server::Joining(Box::new(Joining::dismissed(settings, me, why, now))),
                None,
            ));
        }
        for notice in settings.member_start_notices(&me) {
            world.trace(format_args!("{}: {notice}", me.address));
        }
        if let Some(what) = self.corruption.take() {
            return self.await_repair(world, me, what);
        }

        let (log, machine) = match self.load(world, &me, seed) {
            Err(error @ OpenError::Corrupt { .. }) if !world.checkers.is_down(self.index) => {
                record_misdirected_write(world, self.index, &self.sim_disk);
                world.checkers.check_found_corruption(self.index, &error);
                return self.await_repair(world, me, error.to_string());
            }
            loaded => loaded?,
        };
        let base = machine.restored_snapshot();
        world.checkers.check_started_member(self.index, &me, &log, base, &self.sim_disk);
        if world.checkers.check_database(self.index, &self.sim_disk) {
            world.checkers.probe(Probe::StartFills);
        }

        let uploader =
            world.backup.as_ref().and_then(|it| Uploader::new(it, self.index, &log, seed));
        let start = Start {
            settings,
            config: world.settings.core_config(me.id),
            limits: Limits { clients: CLIENT_LIMITS, ..world.settings.replica_limits() },
            me,
            log: &log.recovered,
            earlier_starts: log.earlier_starts.clone(),
            machine,
            room: LogSpace::of(&log.spares),
            seed: world.random.next_u64(),
            now,
        };
        // This cannot fail, because a member can always read what it wrote itself.
        let mut member = Member::new(start).unwrap_or_else(|error| panic!("{error}"));
        member.report_calls();
        world.checkers.calls_restarted(self.index);
        let workers = MemberWorkers {
            uploader,
            wal: LogThread::new(log.writer),
            reader: log.reader,
            state_files: log.snapshots.state_files(),
            files: FileThread::new(SnapshotWorker::new(log.snapshots.clone())),
            snapshots: SnapshotWorker::new(log.snapshots)
                .with_max_chunk_bytes(world.settings.chunk_bytes),
            snapshot_jobs: VecDeque::new(),
            spares: log.spares,
            rejected: false,
        };
        Ok((Server::Member(Box::new(member)), Some(workers)))
    }

    /// Opens a member's log, and loads its state machine.
    fn load(
        &mut self,
        world: &mut World,
        me: &MemberIdentity,
        seed: u64,
    ) -> Result<(Log, Machine), OpenError> {
        world.checkers.log_opens(self.index, &self.sim_disk);
        let mut log = self.dir.open_log(world.settings.log_options(seed))?;
        world.checkers.log_opened(self.index, &log);
        let mut machine = match self.machine.take() {
            Some(machine) => machine,
            None => self.create_state_machine(world, me, log.recovered.last_index)?,
        };
        for note in &log.recovered.notes {
            world.trace(format_args!("{}: recovery: {note}", me.address));
        }
        let last = log.recovered.last_index;
        continue_after_state(&self.dir, &mut log, &mut machine).map_err(error_of_start)?;
        world.checkers.probe_if(log.recovered.last_index > last, Probe::RepairKeepsState);
        if machine.applied() == Index(0) {
            // A state machine from the previous start is discarded if its files are corrupt.
            world.checkers.machine_emptied(self.index);
        }
        record_misdirected_write(world, self.index, &self.sim_disk);
        probe_newest_segment(world, &self.sim_disk);
        world.checkers.inspect_database(self.index, &self.sim_disk);
        if let Some(at) = log.recovered.newer_snapshots.first() {
            world.checkers.log_may_be_reset(self.index, *at);
        }
        let (notes, start) = (log.recovered.notes.clone(), log.recovered.start);
        let loaded = load_state(&mut log, &mut machine);
        record_misdirected_write(world, self.index, &self.sim_disk);
        match loaded {
            Ok(corrupt) => {
                world.checkers.probe_if(log.recovered.start != start, Probe::SnapshotAhead);
                let has_reason = !corrupt.is_empty() || log.recovered.diverged_at.is_some();
                if let Some(at) = log.recovered.newer_snapshots.first().filter(|_| !has_reason) {
                    let what = format!("host {} ignores its snapshot at {at}", self.index);
                    world.checkers.fail("kept on disk", what);
                }
                self.sim_disk.clear_read_errors();
                self.record_recovery(world, &machine, corrupt, &notes);
                Ok((log, machine))
            }
            Err(error) => {
                self.machine = Some(machine);
                let is_corruption = error.is_corruption(&log.recovered);
                let error = error_of_start(error);
                if matches!(error, OpenError::Corrupt { .. }) && !is_corruption {
                    world.checkers.stays_down(self.index);
                }
                Err(error)
            }
        }
    }

    /// Creates the server for a corrupt member, which waits to be repaired. `what` describes the
    /// corruption.
    fn await_repair(
        &self,
        world: &mut World,
        me: MemberIdentity,
        what: String,
    ) -> Result<(Server, Option<MemberWorkers>), OpenError> {
        let corruption = Corruption::assess(&self.dir, me, &what).map_err(|why| {
            if !matches!(why, NoRepair::Io(_)) {
                world.checkers.stays_down(self.index);
            }
            OpenError::Io { doing: "repair", path: what.into(), source: std::io::Error::other(why) }
        })?;
        let joining = Joining::corrupt(
            self.settings.clone(),
            corruption,
            world.random.next_u64(),
            world.now(),
        );
        Ok((Server::Joining(Box::new(joining)), None))
    }

    /// Records whether the state machine was recovered from a snapshot or will replay the log from
    /// the first entry.
    ///
    /// A corrupt snapshot can be detected at two points: when the log is opened (`at_open`), or
    /// when the snapshot's contents are read (`corrupt`).
    fn record_recovery(
        &self,
        world: &mut World,
        machine: &Machine,
        corrupt: Vec<Notice>,
        at_open: &[String],
    ) {
        let is_warning = |notice: &Notice| matches!(notice, Notice::Warning(_));
        if corrupt.iter().any(is_warning) || at_open.iter().any(|note| note.ends_with("; not used"))
        {
            world.checkers.probe(Probe::SnapshotUnused);
        }
        for notice in corrupt {
            world.trace(format_args!("{notice}"));
        }
        if let Some(base) = machine.restored_snapshot() {
            let has_database = machine.persistence() == Persistence::Database;
            let probe = if has_database { Probe::FromDatabase } else { Probe::FromSnapshot };
            world.checkers.probe(probe);
            world
                .trace(format_args!("{} restored its state at {}", self.settings.address, base.at));
            world.checkers.check_restored_machine(self.index, machine);
        }
    }

    /// Creates an empty state machine, which the checkers observe.
    fn create_state_machine(
        &mut self,
        world: &mut World,
        me: &MemberIdentity,
        last: Index,
    ) -> Result<Machine, OpenError> {
        let path = self.dir.disk().path("SHOWN");
        let error = |source| OpenError::Io { doing: "open", path: path.clone(), source };
        let (mark, lost) = read_shown_mark(&self.dir, last).map_err(error)?;
        if let Some(notice) = &lost {
            world.trace(format_args!("{}: {notice}", me.address));
        }
        let mut limits = world.store_limits(self.index);
        limits.is_older_program = self.settings.newest_format < NEWEST_FORMAT;
        let options = world.settings.draw_storage(world.may_compress(), &mut world.random);
        if let Some(options) = &options {
            world.trace(format_args!("{}: {options:?}", me.address));
        }
        limits.storage = options.map(Storage::new);
        if let Some(storage) = limits.storage.as_ref().filter(|_| !limits.is_older_program) {
            let undo_ms = draw_undo_period(world, self.index);
            world.trace(format_args!("{}: keeps history for {undo_ms} ms", me.address));
            storage.set_undo(Undo::Period(undo_ms));
            self.undo_ms = Some(undo_ms);
        }
        let (store, store_observer) = match world.settings.commit_interval {
            Some(_) => {
                ObservedStore::on_disk(limits, Arc::clone(self.dir.disk())).map_err(error)?
            }
            None => ObservedStore::hosted(limits),
        };
        world.checkers.machine_started(self.index, mark.index(), lost.is_some());
        let machine = Machine::new(Box::new(store), mark.index(), initial_membership(me))
            .with_sessions(world.settings.empty_session_table())
            .with_newest_format(self.settings.newest_format);
        (self.store_observer, self.mark) = (store_observer, Some(mark));
        Ok(machine)
    }
}

impl Process {
    /// Starts the process of a simulated server on its data directory.
    pub(super) fn start_process(
        world: &mut World,
        host: &Host,
        mut dir: DataDir,
    ) -> Result<Self, OpenError> {
        dir.set_has_database(world.settings.commit_interval.is_some());
        let incarnation = dir.identity().incarnation();
        // In this schedule, members get names, so that leaders record member data during leadership
        // transfers and membership changes.
        let has_name = world.settings.schedule == Schedule::ChurnWhileTransferring;
        let name = has_name.then(|| (MEMBER_NAME.into(), host.address.clone()));
        let settings = Settings {
            address: host.address.parse().expect("an address"),
            bind: host.is_reachable.then(|| "0.0.0.0:1".parse().expect("an address")),
            cluster: host.cluster.clone(),
            cluster_state: None,
            exits_if_left_out: false,
            election_timeout: world.settings.t,
            newest_format: host.newest_format,
            member_data: name.into_iter().collect(),
            key: super::credential_of(incarnation).key,
            pass: world
                .settings
                .has_open_ports
                .then_some(raftwright_replica::server::Pass(!incarnation)),
            state_machine: ObservedStore::NAME,
            backup: world.start_with_backup(host.index),
        };
        let (store_observer, index) = (StoreObserver::default(), host.index);
        let mut resources = ProcessResources {
            index,
            settings,
            dir,
            machine: None,
            corruption: None,
            dismissal: None,
            sim_disk: host.sim_disk.clone(),
            store_observer,
            mark: None,
            undo_ms: None,
        };
        let (server, workers) = resources.create_server(world)?;
        let mut process = Self {
            index,
            start: host.starts,
            address: host.address.clone(),
            resources,
            inbox: VecDeque::new(),
            ready_at: world.now(),
            server,
            due: None,
            workers,
            sockets: ServerSockets::default(),
            local: LocalCalls::new(world, host.address.clone(), index, host.starts),
            actions: Vec::new(),
            machine_job: None,
            met_upgrade: false,
            is_stopping: false,
            ends: None,
            sim_disk: host.sim_disk.clone(),
        };
        process.end_if_corrupt_at_start(world);
        process.carry_out_actions(world);
        process.run_uploader(world);
        Ok(process)
    }

    /// Makes the process exit if data that it wrote during startup is already corrupt, as a check
    /// of the whole log would reveal.
    fn end_if_corrupt_at_start(&mut self, world: &mut World) {
        if world.checkers.take_corrupt_start(self.index) {
            self.ends = Some("data written during startup is corrupt".into());
        }
    }

    /// Replaces the server inside the running process, after it joined or left a cluster. `start`
    /// is the number of the new start. Depending on `end`, the process may exit instead.
    pub(super) fn start_again(
        &mut self,
        world: &mut World,
        end: End,
        start: u64,
    ) -> Result<(), OpenError> {
        world.trace(format_args!("{} shuts down its server: {end:?}", self.address));
        // Remember this now, because the member will be gone by the time the process exits.
        self.met_upgrade = self.is_upgraded();
        self.sockets.close_all(world);
        self.inbox.clear();
        self.machine_job = None;
        self.finish_log_writes(world);
        self.finish_snapshot_jobs(world);
        self.complete_file_work(world);
        self.start = start;
        self.workers = None;

        let (settings, state) = (self.resources.settings.clone(), self.resources.dir.identity());
        let empty = Server::Joining(Box::new(Joining::new(settings, state, start, world.now())));
        match std::mem::replace(&mut self.server, empty).into_next(end) {
            Next::Stop(state) => {
                if let Some(state) = state {
                    self.record_removal(world, *state);
                }
                self.ends.get_or_insert("shutdown was requested".into());
            }
            Next::Unsaved => {
                self.ends = Some("shutdown was requested; the state is unsaved".into())
            }
            Next::Live(_) if self.is_stopping => {
                let what = format!("{} kept running after a shutdown request", self.address);
                world.checkers.fail("starts", what);
            }
            Next::Live(Some(left)) => {
                let (state, machine) = *left;
                self.resources.machine = Some(machine);
                self.record_removal(world, state);
            }
            Next::Live(None) => {}
            Next::Dismissed(why @ Dismissal::Removed { .. }, machine) => {
                self.resources.machine = Some(*machine);
                self.resources.dismissal = Some(why);
            }
            // There is only one cluster, and its servers wait to be added.
            Next::Dismissed(why, _) => world.checkers.fail("starts", format!("{why:?}")),
            Next::LeftOut(why) => world.checkers.fail("starts", why),
            Next::Repair(what, machine) => {
                self.resources.machine = Some(*machine);
                self.resources.corruption = Some(what);
            }
            // No peer could repair the corrupt member. Exit and let the supervisor restart the
            // process, because the peers may only have been down temporarily.
            Next::Corrupt(what) => self.ends = Some(what),
            // An older binary halted at a format upgrade. The next process runs the current binary.
            Next::Halted(why @ Halt::UnknownFormat(_))
                if self.resources.settings.newest_format < NEWEST_FORMAT =>
            {
                world.checkers.probe(Probe::OlderProgramStops);
                self.met_upgrade = true;
                self.ends.get_or_insert(why.to_string());
            }
            Next::Halted(why) if is_disk_fault(&why) => {
                self.ends.get_or_insert(why.to_string());
            }
            Next::Halted(why) => world.checkers.fail("starts", why.to_string()),
        }

        if self.ends.is_none() {
            (self.server, self.workers) = self.resources.create_server(world)?;
            self.local.clients.handle_new_server(world.now());
            self.end_if_corrupt_at_start(world);
            self.carry_out_actions(world);
            self.run_uploader(world);
        }
        Ok(())
    }

    /// Completes a repair: moves the corrupt files aside, and stores the new identity `me`. The
    /// process sometimes crashes partway through.
    pub(super) fn begin_again_as(&mut self, world: &mut World, me: MemberIdentity) {
        world.checkers.check_repair(self.index, me.id);
        let names = |dir: &DataDir, of: &str| dir.disk().list(of).unwrap_or_default();
        let dir = &mut self.resources.dir;
        let segments = names(dir, "wal");
        let NodeState::Member(old) = dir.identity().clone() else {
            unreachable!("only a member can be repaired")
        };

        let result = if !world.faults_ended && world.random.below(3) == 0 {
            self.sim_disk.with_crash_point(world.random.below(30), || dir.begin_again_as(me))
        } else {
            dir.begin_again_as(me)
        };
        let identity = result.is_ok().then(|| dir.identity().clone());
        world.checkers.check_new_identity(self.index, identity);
        if let Err(error) = result {
            world.checkers.probe(Probe::RepairInterrupted);
            self.ends = Some(error.to_string());
            return;
        }

        // A repair must not delete any WAL segment.
        let kept = names(dir, &format!("damaged-{}/wal", old.id));
        if !segments.iter().all(|name| kept.contains(name)) {
            let what = format!("the repair of {} kept only {kept:?} of {segments:?}", old.id);
            world.checkers.fail("repair", what);
        }
    }

    /// Records on disk that a leader contradicted the committed entry `at`.
    ///
    /// In a run with a Byzantine member, the contradiction may be forged. The simulated operator
    /// then overrules it and restarts the process immediately.
    pub(super) fn record_divergence(&mut self, world: &mut World, at: Index) {
        world.checkers.probe(Probe::Contradicted);
        if world.settings.byzantine.is_some() {
            self.ends = Some("restarted by the operator after a forged message".into());
        } else if let Err(error) = self.resources.dir.record_divergence(at) {
            self.ends = Some(error.to_string());
        }
    }

    /// Records that the server was removed from its cluster.
    fn record_removal(&mut self, world: &mut World, state: NodeState) {
        if let NodeState::Removed(me, _) = &state {
            world.checkers.check_removed_member(self.index, me.id);
        }
        world.checkers.probe(Probe::ServerRemoved);
        self.write_identity(world, state);
    }

    /// Preallocates a spare WAL segment if one is needed, and queues the result for the server.
    pub(crate) fn make_spare_segment(&mut self, world: &mut World) {
        self.fit_kept_files(world);
        let Some(workers) = &mut self.workers else { return };
        let Some(bytes) = workers.spares.needed_spare_bytes() else {
            return self.queue_own_input(world, Incoming::SegmentMade(Ok(())));
        };
        let result = workers.spares.make(bytes);
        let failed_before = std::mem::replace(&mut workers.rejected, result.is_err());
        world.checkers.probe(match result {
            Ok(()) if failed_before => Probe::SpareAgain,
            Ok(()) => Probe::SpareMade,
            Err(SpareSegmentError::NoSpace { .. }) => Probe::SpareRejected,
            Err(SpareSegmentError::Io { .. }) => Probe::SpareFailed,
        });
        self.queue_own_input(world, Incoming::SegmentMade(result));
    }

    /// Runs one step of the backup uploader, if there is one, and schedules the next step.
    pub(crate) fn run_uploader(&mut self, world: &mut World) {
        let Some(uploader) = self.workers.as_mut().and_then(|it| it.uploader.as_mut()) else {
            return;
        };
        let (inputs, pause_ms) = uploader.run(world, self.server.member().map(Member::replica));
        for input in inputs {
            self.queue_own_input(world, input);
        }
        self.schedule(world, pause_ms, Work::Backup);
    }

    /// Reports the free space of the disk to the server.
    pub(crate) fn report_free_space(&mut self, world: &mut World) {
        if let Some(workers) = &self.workers {
            // As in a real server, a file that survives only keeps an erasure from ending.
            let _removed = workers.spares.remove_stale();
        }
        self.fit_kept_files(world);
        self.queue_own_input(world, Incoming::DiskSeen(self.free_disk_space(world)));
    }

    /// Measures the free space of the disk.
    pub(super) fn free_disk_space(&self, world: &World) -> Space {
        if world.settings.hides_disk_size {
            return Space::Unknown;
        }
        self.resources.dir.disk().free_space().unwrap_or(Space::Unknown)
    }

    /// Reads old log entries for the server.
    pub(crate) fn read_log(&mut self, world: &mut World, read: LogRead) {
        let Some(workers) = &self.workers else { return };
        let chunk = match workers.reader.read(read.first, read.last, read.bytes_max) {
            Ok(range) => {
                world.checkers.check_read_entries(self.index, &range);
                Some(range)
            }
            Err(ReadError::Missing { .. }) => None,
            Err(ReadError::Io { source, .. }) => {
                self.ends = Some(source.to_string());
                return;
            }
            Err(error) => {
                world.checkers.check_read_error(self.index, &error);
                return self.queue_own_input(world, Incoming::LogCorrupt(read, error.to_string()));
            }
        };
        self.queue_own_input(world, Incoming::LogRead(read.request, chunk));
    }
}
