//! Executes the actions that a `Server` requests, such as sending a frame or writing to the log,
//! using the simulated network and disk. Also passes each step of the replica to the checkers.

use raftwright_core::{Index, RoleKind, Time};
use raftwright_log::{NodeState, Space};
use raftwright_protocol::Request;
use raftwright_protocol::wire::SnapshotAnswer;
use raftwright_replica::notice::Notice;
use raftwright_replica::replica::{
    Halt, InstalledSnapshot, Origin, OutgoingMessage, Ready, Replica,
};
use raftwright_replica::server::{Action, ReplicaHooks, Server};
use raftwright_replica::storage::snapshots::SnapshotJob;
use raftwright_replica::{Persistence, Show};

use super::database::is_disk_fault;
use super::{Incoming, Process};
use crate::disk::SimulatedDisk;
use crate::host::observed_store::StoreObserver;
use crate::probes::Probe;
use crate::world::World;
use crate::world::clock::Work;

/// Passes the client requests and steps of a replica to the checkers of the simulation.
pub(super) struct ReplicaObserver<'a> {
    world: &'a mut World,
    index: usize,
    address: &'a str,
    store_observer: &'a StoreObserver,
    sim_disk: &'a SimulatedDisk,
}

impl ReplicaHooks for ReplicaObserver<'_> {
    fn request(&mut self, replica: &Replica, origin: &Origin, request: &Request) {
        self.world.checkers.request_handled(self.index, replica, origin, request);
    }

    fn stepped(&mut self, replica: &Replica, ready: &Ready) {
        let Self { world, index, address, store_observer, sim_disk } = self;
        let (index, raft) = (*index, replica.raft());
        let now = world.now();
        world.checkers.measure_service(index, now, replica, ready);
        let activity = store_observer.take_activity();
        if !activity.is_known && replica.summary().persistence() == Persistence::Files {
            // A repair without a checkpoint replays the log on an empty state machine.
            world.checkers.machine_emptied(index);
        }
        world.checkers.check_machine_activity(index, activity, replica);
        if world.checkers.observer.trace.is_some() {
            for line in crate::trace::describe_ready(ready) {
                world.trace(format_args!("{address} -> {line}"));
            }
            world.checkers.observer.narrate_step(index, replica, ready);
        }
        for change in ready.role_changes.iter().filter(|change| change.role == RoleKind::Leader) {
            world.checkers.check_new_leader(index, change.term, raft);
        }
        if let Some(InstalledSnapshot { at, skipped }) = ready.installed {
            world.checkers.probe_if(raft.last_log_id().index > at.index, Probe::LogKept);
            world.checkers.snapshot_installed(index, at, skipped);
        }
        for OutgoingMessage { to, message, entries } in &ready.messages {
            world.checkers.check_sent_message(index, *to, message, entries, raft);
        }
        if let Some((_, write)) = &ready.write {
            world.checkers.check_submitted_write(index, write, raft);
        }
        if let Some(frozen) = &ready.frozen {
            world.checkers.check_snapshot_index(index, frozen.at(), replica);
        }
        if let Some(SnapshotAnswer::Installed) = ready.snapshot_answer {
            world.checkers.check_reported_snapshot(index);
        }
        for (peer, what) in &ready.alarms {
            world.checkers.probe(Probe::Alarm);
            if world.settings.byzantine.is_none() {
                let what = format!("false alarm: {address} reports that {peer} {what}");
                world.checkers.fail("alarm", what);
            }
        }
        world.checkers.check_verification(index, replica, ready, store_observer);
        // After a crash point, all reads fail until the process is removed at the end of this turn.
        if !sim_disk.has_stopped() {
            world.checkers.check_file_corruption(index, replica, ready);
        }
        match &ready.halt {
            // An older binary is expected to halt at a format upgrade. See `Process::start_again`.
            Some(Halt::UnknownFormat(_)) if world.settings.mixed_versions => {}
            Some(why) if is_disk_fault(why) => {
                let has_files = world.settings.has_files;
                let probe = if has_files { Probe::ApplyFails } else { Probe::DatabaseFails };
                world.checkers.probe(probe);
            }
            Some(why) => world.checkers.fail("halt", why.to_string()),
            None => {}
        }
    }
}

impl Process {
    /// Runs one step of the server, and executes the resulting actions.
    pub(super) fn run_server_step(&mut self, world: &mut World) {
        let was_due = self.is_replica_due(world);
        if was_due {
            world.trace(format_args!("{}: timer", self.address));
        }
        self.observe_server(world, |server, now, observer| server.step(now, observer));
        if was_due && self.is_replica_due(world) {
            let what = format!("the timer of {} is still due after it fired", self.address);
            world.checkers.fail("timers", what);
        }
        self.start_machine_job(world);
        if let Some(member) = self.server.member() {
            world.checkers.check_replica(self.index, member.replica());
        }
        self.observe_kept_history(world);
    }

    /// Runs `call` on the server while the checkers observe its replica, then executes the
    /// resulting actions.
    pub(super) fn observe_server(
        &mut self,
        world: &mut World,
        call: impl FnOnce(&mut Server, Time, &mut ReplicaObserver<'_>),
    ) {
        let now = world.now();
        let (index, address, store_observer) =
            (self.index, self.address.as_str(), &self.resources.store_observer);
        let sim_disk = &self.sim_disk;
        let mut observer = ReplicaObserver { world, index, address, store_observer, sim_disk };
        let was_handing_over = self.is_handing_over();
        call(&mut self.server, now, &mut observer);
        if !was_handing_over && self.is_handing_over() && self.is_disk_nearly_full(world) {
            world.checkers.probe(Probe::FullLeaderYields);
        }
        self.carry_out_actions(world);
    }

    /// Returns `true` if the replica's timer is due.
    fn is_replica_due(&self, world: &World) -> bool {
        let deadline = self.server.member().and_then(|member| member.replica().next_deadline());
        deadline.is_some_and(|deadline| deadline <= world.now())
    }

    /// Returns `true` if this server is the leader and is transferring its leadership.
    fn is_handing_over(&self) -> bool {
        let member = self.server.member();
        member.is_some_and(|member| member.replica().raft().handing_over().is_some())
    }

    /// Returns `true` if the server has too little disk space to accept writes.
    fn is_disk_nearly_full(&self, world: &World) -> bool {
        let spare = self.workers.as_ref().map_or(0, |workers| workers.free_space().spare_bytes);
        let on_disk = self.resources.dir.disk().free_space().map_or(0, Space::as_limit);
        spare.saturating_add(on_disk) < world.settings.replica_limits().reserved_log_bytes
    }

    /// Executes the server's pending actions. If one of them makes the process exit, the rest are
    /// dropped.
    pub(super) fn carry_out_actions(&mut self, world: &mut World) {
        let mut actions = std::mem::take(&mut self.actions);
        self.server.take_actions(&mut actions);
        for action in actions.drain(..) {
            if self.ends.is_some() {
                break;
            }
            self.execute_action(world, action);
        }
        self.actions = actions;
        self.finish_local_calls(world);
    }

    /// Executes one action of the server.
    fn execute_action(&mut self, world: &mut World, action: Action) {
        match action {
            Action::Push { to, frame, entries } => {
                self.sockets.send_frame(world, to, frame, entries);
            }
            Action::Resume(connection) => {
                if self.sockets.resume_reading(connection) {
                    self.queue_own_input(world, Incoming::Readable(connection));
                }
            }
            Action::Close(connection) => self.sockets.close_socket(world, connection),
            Action::Dial { dial, address, .. } => self.start_dial(world, dial, address),
            Action::Write { write_id, write } => self.queue_log_write(world, write_id, write),
            Action::NoteCommit(index) => self.note_commit(world, index),
            Action::ReadLog(read) => {
                let delay = world.random.below(10);
                self.schedule(world, delay, Work::LogRead(read));
            }
            Action::MakeSegment => {
                let delay = world.random.below(200);
                self.schedule(world, delay, Work::Spare);
            }
            Action::PollDisk => {
                let delay = world.random.below(10);
                self.schedule(world, delay, Work::FreeSpace);
            }
            Action::BeginAgainAs(me) => self.begin_again_as(world, me),
            Action::RecordDivergence(at) => self.record_divergence(world, at),
            Action::UpgradeDirectory => {
                if let Err(error) = self.resources.dir.finish_upgrade() {
                    world.trace(format_args!("cannot upgrade the directory: {error}"));
                }
            }
            Action::Store(state) => self.write_identity(world, state),
            Action::Show { index, lines } => self.show_lines(world, index, &lines),
            Action::Report { origin, reply } => {
                self.execute_action(world, Action::reply(origin, *reply));
            }
            Action::Answer { request, reply } => {
                self.local.clients.handle_reply(world.now(), request, *reply);
            }
            Action::CallEnded(call) => {
                world.checkers.call_ended(self.index, &call);
                if let Some(reply) = call.reply {
                    self.sockets.send_frame(world, call.connection, reply, None);
                }
            }
            Action::Log(notice) => self.log_notice(world, &notice),
            Action::LogRejection(rejected) => {
                world.trace(format_args!("{}: {rejected}", self.address));
                world.checkers.probe(Probe::HelloRejected);
            }
            Action::WarnProtocolError(what) => self.handle_protocol_error(world, &what),
            Action::RecordEvent(kind, text) => {
                world.trace(format_args!("{}: {kind}: {text}", self.address));
            }
            Action::RecordVote { text, .. } => {
                world.trace(format_args!("{}: vote: {text}", self.address));
            }
            Action::Snapshot(SnapshotJob::Maintain(work)) => self.begin_file_work(world, work),
            Action::Snapshot(job) => self.queue_snapshot(world, job),
            Action::Compact(compaction) => self.queue_compaction(world, compaction),
            // These actions need no simulation. Simulated connections have no socket options, and
            // the result of a canceled connection attempt is ignored.
            Action::AllowLargeFrames(_) | Action::SetUserTimeout(_) | Action::CancelDial(_) => {}
        }
    }

    /// Adds a notice to the trace. If the notice announces a new leader, also informs the
    /// in-process clients.
    fn log_notice(&mut self, world: &mut World, notice: &Notice) {
        if matches!(notice, Notice::Leads { .. }) {
            self.local.clients.handle_new_leader(world.now());
        }
        world.trace(format_args!("{}: {notice}", self.address));
    }

    /// Handles a message that no correct server would send. This is a violation, unless the run has
    /// a Byzantine member, a frame was corrupted in transit, or an unknown peer is connected.
    fn handle_protocol_error(&self, world: &mut World, what: &str) {
        let what = format!("{}: {what}", self.address);
        if world.settings.byzantine.is_none() && !self.sockets.may_deliver_invalid_frames(world) {
            return world.checkers.fail("conversation", what);
        }
        world.checkers.probe(Probe::ProtocolErrorRejected);
        world.trace(format_args!("{what}"));
    }

    /// Queues an input that originates in the server's own process, such as the result of a log
    /// write.
    pub(super) fn queue_own_input(&mut self, world: &World, incoming: Incoming) {
        if self.inbox.is_empty() {
            self.ready_at = world.now();
        }
        self.inbox.push_back(incoming);
    }

    /// Writes the new identity of the server to its data directory.
    pub(super) fn write_identity(&mut self, world: &mut World, state: NodeState) {
        match self.resources.dir.set_identity(state.clone()) {
            Ok(()) => world.checkers.check_new_identity(self.index, Some(state)),
            Err(error) => {
                world.checkers.check_new_identity(self.index, None);
                self.ends = Some(error.to_string());
            }
        }
    }

    /// Prints the state machine's output up to `index`. The index is stored before the lines are
    /// printed, so a crash may lose these lines but never prints a line twice.
    fn show_lines(&mut self, world: &mut World, index: Index, lines: &[Show]) {
        if let Some(mark) = &mut self.resources.mark
            && mark.advance(index).is_err()
        {
            self.ends = Some("cannot write the file SHOWN".into());
            return;
        }
        if lines.is_empty() {
            // The entries up to this index arrived in a snapshot, so there is nothing to print.
            return;
        }
        let mut text = Vec::new();
        for line in lines {
            match line {
                Show::Text(line) => text.extend_from_slice(line),
                Show::View(view) => {
                    let _written = view.render(&mut text);
                }
            }
            text.push(b'\n');
        }
        world.checkers.check_printed_line(self.index, index, text);
    }
}
