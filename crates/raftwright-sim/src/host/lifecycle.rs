//! The start of a simulated server, and its change between membership and waiting for a cluster. A
//! period between two such changes counts as a start of its own.

use std::collections::VecDeque;
use std::sync::Arc;

use raftwright_core::Index;
use raftwright_log::{
    DataDir, Log, LogReader, MemberIdentity, NodeState, OpenError, ReadError, ShownMark, Space,
    SpareMaker, SpareSegmentError,
};
use raftwright_protocol::member_data::MEMBER_NAME;
use raftwright_server::Persistence;
use raftwright_server::StateMachine;
use raftwright_server::notice::Notice;
use raftwright_server::replica::{
    Halt, Limits, LogRead, Machine, initial_membership, read_shown_mark,
};
use raftwright_server::server::{
    End, Joining, LEADER_PRIORITY, LogSpace, Member, Next, Server, Settings, Start,
};
use raftwright_server::storage::database::load_state;
use raftwright_server::storage::repair::{Damage, NoRepair, continue_after_state};
use raftwright_server::storage::snapshots::{SnapshotJob, SnapshotWorker};
use raftwright_store::Storage;

use super::database::is_disk_fault;
use super::file_work::FileThread;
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

/// Log, snapshot and segment workers of a simulated server, which only a cluster member has.
#[derive(Debug)]
pub(super) struct MemberWorkers {
    pub(super) wal: LogThread,
    pub(super) reader: LogReader,
    pub(super) snapshots: SnapshotWorker,
    pub(super) snapshot_jobs: VecDeque<SnapshotJob>,
    pub(super) files: FileThread,
    pub(super) uploader: Option<Uploader>,
    spares: SpareMaker,
    /// `true` if the last attempt to make a spare segment failed.
    refused: bool,
}

/// Data directory and state machine of a simulated server, which remain when it joins or leaves a
/// cluster.
#[derive(Debug)]
pub(super) struct ProcessResources {
    index: usize,
    settings: Settings,
    pub(super) dir: DataDir,
    /// State machine, kept here while the server is not a member.
    machine: Option<Machine>,
    /// Damage that the last member has found in its log.
    damage: Option<String>,
    sim_disk: SimulatedDisk,
    pub(super) store_observer: StoreObserver,
    pub(super) mark: Option<ShownMark>,
}

impl MemberWorkers {
    /// Returns the free space of the log for the server.
    pub(super) fn free_space(&self) -> LogSpace {
        LogSpace::of(&self.spares)
    }
}

impl ProcessResources {
    /// Creates the server that the data directory describes: a member, or a server outside of a
    /// cluster.
    fn create_server(
        &mut self,
        world: &mut World,
    ) -> Result<(Server, Option<MemberWorkers>), OpenError> {
        let (seed, now) = (world.random.next_u64(), world.now());
        let settings = self.settings.clone();
        world.checkers.check_read_identity(self.index, self.dir.identity());
        let NodeState::Member(mut me) = self.dir.identity().clone() else {
            let joining = Joining::new(settings, self.dir.identity(), seed, now);
            return Ok((Server::Joining(Box::new(joining)), None));
        };
        for notice in settings.member_start_notices(&me) {
            world.trace(format_args!("{}: {notice}", me.address));
        }
        if let Some(what) = self.damage.take() {
            return self.await_repair(world, me, what);
        }
        let (log, machine) = match self.load(world, &me, seed) {
            Err(error @ OpenError::Damaged { .. }) if !world.checkers.is_down(self.index) => {
                record_misdirected_write(world, self.index, &self.sim_disk);
                world.checkers.check_found_damage(self.index, &error);
                return self.await_repair(world, me, error.to_string());
            }
            loaded => loaded?,
        };
        let base = machine.restored_snapshot();
        let address = settings.address_to_store(&me, &log.recovered, base).ok().flatten();
        if address.is_none() {
            world.checkers.fail("recovery", format!("{} is not at {}", me.id, settings.address));
        }
        if let Some(address) = address.filter(|address| *address != me.address) {
            me.address = address;
            let path = self.dir.disk().path("NODE");
            let error = |source| OpenError::Io { doing: "write", path, source };
            self.dir.set_identity(NodeState::Member(me.clone())).map_err(error)?;
            world.checkers.check_new_identity(self.index, Some(NodeState::Member(me.clone())));
        }
        world.checkers.check_started_member(self.index, &me, &log, base, &self.sim_disk);
        if world.checkers.check_database(self.index, &self.sim_disk) {
            world.checkers.probe(Probe::StartFills);
        }
        let start = Start {
            settings,
            config: world.settings.core_config(me.id),
            limits: Limits { clients: CLIENT_LIMITS, ..world.settings.replica_limits() },
            me,
            log: &log.recovered,
            earlier_starts: log.earlier_starts,
            machine,
            room: LogSpace::of(&log.spares),
            seed: world.random.next_u64(),
            now,
        };
        // A member can read what it wrote, so this does not fail.
        let member = Member::new(start).unwrap_or_else(|error| panic!("{error}"));
        let upload =
            |backup| Uploader::new(backup, log.reader.clone(), log.snapshots.clone(), seed);
        let workers = MemberWorkers {
            uploader: world.backup.as_ref().map(upload),
            wal: LogThread::new(log.writer),
            reader: log.reader,
            files: FileThread::new(SnapshotWorker::new(log.snapshots.clone())),
            snapshots: SnapshotWorker::new(log.snapshots)
                .with_max_chunk_bytes(world.settings.chunk_bytes),
            snapshot_jobs: VecDeque::new(),
            spares: log.spares,
            refused: false,
        };
        Ok((Server::Member(Box::new(member)), Some(workers)))
    }

    /// Opens the log of a member, and loads its state.
    fn load(
        &mut self,
        world: &mut World,
        me: &MemberIdentity,
        seed: u64,
    ) -> Result<(Log, Machine), OpenError> {
        let is_decidable = self.sim_disk.can_tell_torn_writes();
        world.checkers.log_opens(self.index, is_decidable);
        let mut log = self.dir.open_log(world.settings.log_options(seed))?;
        world.checkers.log_opened(self.index, &log);
        let mut machine = match self.machine.take() {
            Some(machine) => machine,
            None => self.create_state_machine(world, me, log.recovered.last_index)?,
        };
        for note in &log.recovered.notes {
            world.trace(format_args!("{} notes: {note}", me.address));
        }
        let last = log.recovered.last_index;
        continue_after_state(&self.dir, &mut log, &mut machine).map_err(error_of_start)?;
        world.checkers.probe_if(log.recovered.last_index > last, Probe::RepairKeepsState);
        if machine.applied() == Index(0) {
            // A state that was kept is dropped if its files are damaged.
            world.checkers.machine_emptied(self.index);
        }
        record_misdirected_write(world, self.index, &self.sim_disk);
        probe_newest_segment(world, &self.sim_disk);
        world.checkers.inspect_database(self.index, &self.sim_disk);
        match load_state(&log.recovered, &log.snapshots, &mut machine) {
            Ok(damaged) => {
                self.sim_disk.clear_read_errors();
                self.record_recovery(world, &machine, damaged, &log.recovered.notes);
                Ok((log, machine))
            }
            Err(error) => {
                self.machine = Some(machine);
                let is_damage = error.is_damage(&log.recovered);
                let error = error_of_start(error);
                if matches!(error, OpenError::Damaged { .. }) && !is_damage {
                    world.checkers.stays_down(self.index);
                }
                Err(error)
            }
        }
    }

    /// Creates the server in which a damaged member waits for its repair.
    fn await_repair(
        &self,
        world: &mut World,
        me: MemberIdentity,
        what: String,
    ) -> Result<(Server, Option<MemberWorkers>), OpenError> {
        let damage = Damage::assess(&self.dir, me, &what).map_err(|why| {
            if !matches!(why, NoRepair::Io(_)) {
                world.checkers.stays_down(self.index);
            }
            OpenError::Io { doing: "repair", path: what.into(), source: std::io::Error::other(why) }
        })?;
        let joining =
            Joining::damaged(self.settings.clone(), damage, world.random.next_u64(), world.now());
        Ok((Server::Joining(Box::new(joining)), None))
    }

    /// Records how the state machine was recovered: from a snapshot, or from the first log entry. A
    /// damaged snapshot is noticed when the log is opened, or when its contents are read.
    fn record_recovery(
        &self,
        world: &mut World,
        machine: &Machine,
        damaged: Vec<Notice>,
        at_open: &[String],
    ) {
        if !damaged.is_empty() || at_open.iter().any(|note| note.ends_with("; not used")) {
            world.checkers.probe(Probe::SnapshotUnused);
        }
        for notice in damaged {
            world.trace(format_args!("{notice}"));
        }
        if let Some(base) = machine.restored_snapshot() {
            world.checkers.probe(match machine.persistence() == Persistence::Database {
                true => Probe::FromDatabase,
                false => Probe::FromSnapshot,
            });
            world.trace(format_args!("{} goes on from {}", self.settings.address, base.at));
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
        let options = world.settings.draw_storage(&mut world.random);
        options.iter().for_each(|options| world.trace(format_args!("{}: {options:?}", me.address)));
        limits.storage = options.map(Storage::new);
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
        // Here the transfers that priorities cause meet requested ones, and changes of members.
        let has_priority = world.settings.schedule == Schedule::ChurnWhileTransferring;
        let priority = has_priority.then(|| (LEADER_PRIORITY.into(), (host.index % 3).to_string()));
        // These members have names too, so leaders record their data during those changes.
        let name = has_priority.then(|| (MEMBER_NAME.into(), host.address.clone()));
        let settings = Settings {
            address: host.address.parse().expect("an address"),
            bind: host.is_reachable.then(|| "0.0.0.0:1".parse().expect("an address")),
            cluster: host.cluster.clone(),
            cluster_state: None,
            election_timeout: world.settings.t,
            newest_format: host.newest_format,
            is_address_unconfirmed: false,
            member_data: priority.into_iter().chain(name).collect(),
            state_machine: ObservedStore::NAME,
        };
        let (store_observer, index) = (StoreObserver::default(), host.index);
        let mut resources = ProcessResources {
            index,
            settings,
            dir,
            machine: None,
            damage: None,
            sim_disk: host.sim_disk.clone(),
            store_observer,
            mark: None,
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
        process.end_if_damaged_at_start(world);
        process.carry_out_actions(world);
        process.run_uploader(world);
        Ok(process)
    }

    /// Ends the process if the data that its start wrote is damaged already, as a check of the
    /// whole log would show.
    fn end_if_damaged_at_start(&mut self, world: &mut World) {
        if world.checkers.take_damaged_start(self.index) {
            self.ends = Some("what its start wrote is damaged".into());
        }
    }

    /// Replaces the server inside the same process after it joined or left a cluster.
    pub(super) fn start_again(
        &mut self,
        world: &mut World,
        end: End,
        start: u64,
    ) -> Result<(), OpenError> {
        world.trace(format_args!("{} ends: {end:?}", self.address));
        // Stored now, because the member no longer exists when the process ends.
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
                state.into_iter().for_each(|state| self.record_removal(world, *state));
                self.ends.get_or_insert("it was asked to".into());
            }
            Next::Live(_) if self.is_stopping => {
                world.checkers.fail("starts", "it was asked to stop, and runs on".into());
            }
            Next::Live(Some(left)) => {
                let (state, machine) = *left;
                self.resources.machine = Some(machine);
                self.record_removal(world, state);
            }
            Next::Live(None) => {}
            Next::Repair(what, machine) => {
                self.resources.machine = Some(*machine);
                self.resources.damage = Some(what);
            }
            // A supervisor starts it again. Its peers may have been down.
            Next::Damaged(what) => self.ends = Some(what),
            // The next process runs the newest program.
            Next::Halted(why @ Halt::TooNew(_))
                if self.resources.settings.newest_format < NEWEST_FORMAT =>
            {
                world.checkers.probe(Probe::OlderProgramStops);
                self.met_upgrade = true;
                self.ends.get_or_insert(why.to_string());
            }
            Next::Halted(why) if is_disk_fault(&why) => {
                self.ends.get_or_insert(why.to_string());
            }
            Next::Mismatch(why) => world.checkers.fail("starts", why),
            Next::Halted(why) => world.checkers.fail("starts", why.to_string()),
        }
        if self.ends.is_none() {
            (self.server, self.workers) = self.resources.create_server(world)?;
            self.local.clients.handle_new_server(world.now());
            self.end_if_damaged_at_start(world);
            self.carry_out_actions(world);
            self.run_uploader(world);
        }
        Ok(())
    }

    /// Moves the damaged files aside, and stores the new identity.
    pub(super) fn begin_again_as(&mut self, world: &mut World, me: MemberIdentity) {
        world.checkers.check_repair(self.index, me.id);
        let names = |dir: &DataDir, of: &str| dir.disk().list(of).unwrap_or_default();
        let dir = &mut self.resources.dir;
        let segments = names(dir, "wal");
        let NodeState::Member(old) = dir.identity().clone() else { unreachable!("it is damaged") };
        let result = match !world.faults_ended && world.random.below(3) == 0 {
            true => {
                self.sim_disk.with_crash_point(world.random.below(30), || dir.begin_again_as(me))
            }
            false => dir.begin_again_as(me),
        };
        world
            .checkers
            .check_new_identity(self.index, result.is_ok().then(|| dir.identity().clone()));
        if let Err(error) = result {
            world.checkers.probe(Probe::RepairInterrupted);
            return self.ends = Some(error.to_string());
        }
        let kept = names(dir, &format!("damaged-{}/wal", old.id));
        if !segments.iter().all(|name| kept.contains(name)) {
            world
                .checkers
                .fail("repair", format!("{} had {segments:?}, and keeps {kept:?}", old.id));
        }
    }

    /// Stores that a leader has contradicted a committed entry. If that leader lies, the operator overrules it at once.
    pub(super) fn record_divergence(&mut self, world: &mut World, at: Index) {
        world.checkers.probe(Probe::Contradicted);
        if world.settings.byzantine.is_some() {
            self.ends = Some("its operator restarts it after a lie".into());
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

    /// Prepares a spare log segment, if one is needed.
    pub(crate) fn make_spare_segment(&mut self, world: &mut World) {
        let Some(workers) = &mut self.workers else { return };
        let result = workers.spares.needed_spare_bytes().map_or(Ok(()), |bytes| {
            let result = workers.spares.make(bytes);
            let refused = std::mem::replace(&mut workers.refused, result.is_err());
            world.checkers.probe(match result {
                Ok(()) if refused => Probe::SpareAgain,
                Ok(()) => Probe::SpareMade,
                Err(SpareSegmentError::NoSpace { .. }) => Probe::SpareRefused,
                Err(SpareSegmentError::Io { .. }) => Probe::SpareFailed,
            });
            result
        });
        self.queue_own_input(world, Incoming::SegmentMade(result));
    }

    /// Lets the uploader of the backup go on, if there is one.
    pub(crate) fn run_uploader(&mut self, world: &mut World) {
        let Some(uploader) = self.workers.as_mut().and_then(|it| it.uploader.as_mut()) else {
            return;
        };
        let view = self.server.member().and_then(|member| member.replica().backup_view());
        let (needs, pause_ms) = uploader.run(world, view);
        needs.into_iter().for_each(|it| self.queue_own_input(world, Incoming::BackupNeeds(it)));
        self.schedule(world, pause_ms, Work::Backup);
    }

    /// Reports the free space of the disk to the server.
    pub(crate) fn report_free_space(&mut self, world: &World) {
        let free = match world.settings.hides_disk_size {
            true => Space::Unknown,
            false => self.resources.dir.disk().free_space().unwrap_or(Space::Unknown),
        };
        self.queue_own_input(world, Incoming::DiskSeen(free));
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
            Err(ReadError::Io { source, .. }) => return self.ends = Some(source.to_string()),
            Err(error) => {
                world.checkers.check_read_error(self.index, &error);
                return self.queue_own_input(world, Incoming::LogDamaged(error.to_string()));
            }
        };
        self.queue_own_input(world, Incoming::LogRead(read.request, chunk));
    }
}
