//! A simulated cluster, and the discrete-event loop that runs its servers and clients.
//!
//! The loop has two sources of work: the queue of scheduled events, and the wake-up time that each
//! server and client requests. [`Cluster::run_until`] jumps to the earliest of these times and
//! handles one item, so idle time costs nothing. If an event and a wake-up are due at the same
//! time, the event goes first.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftwright_core::Time;
use raftwright_protocol::{Address, IdempotencyKey};
use raftwright_replica::server::NoConnection;

use crate::client::VirtualClient;
use crate::disk::FailureMode;
use crate::etcd::EtcdClients;
use crate::faults::RunSettings;
use crate::host::{Host, Incoming, address, alternative_address, connection_id};
use crate::network::{DialResult, Participant, WireEnd, WireId};
use crate::plan::Plan;
use crate::schedule::LeadershipWatch;
use crate::world::World;
use crate::world::clock::{ScheduledEvent, Work};
use crate::world::random::random_stream;

/// The maximum number of events at a single instant. More than this counts as a livelock.
const STEPS_MAX: u64 = 20_000;

/// A simulated cluster: all servers and clients, with their environment.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// The environment that servers and clients share.
    pub world: World,
    /// The servers, initial members first.
    pub hosts: Vec<Host>,
    /// The clients.
    pub clients: Vec<VirtualClient>,
    /// The clients of etcd's API and its handlers, if the run has them.
    pub(crate) etcd: Option<EtcdClients>,
    /// Hosts that stay down, unless they are needed for a quorum.
    pub dead: BTreeSet<usize>,
    /// Connections from unknown peers that a server is allowed to accept, because the peer only
    /// makes a false claim about a removal or an admission.
    pub(crate) claims: BTreeSet<WireId>,
    /// Hosts that are gone permanently. A replacement machine has taken over each one's address.
    pub(crate) lost: BTreeSet<usize>,
    /// A counter that makes every written message and value unique.
    pub(crate) messages: u64,
    /// The highest lease ID that clients have allocated.
    pub(crate) leases: u64,
    /// The revision of the last history compaction that a client requested.
    pub(crate) compacted: u64,
    /// Earlier writes that clients may repeat. Each tuple holds whether the user with limited
    /// permissions sent the write, its idempotency key, and its command.
    pub(crate) keyed_writes: Vec<(bool, IdempotencyKey, Bytes)>,
    /// The last value that a client tried to write to each of the three shared keys.
    pub(crate) values: [u64; 3],
    /// `true` once clients have stopped submitting new operations.
    pub(crate) resting: bool,
    /// State of the periodic leadership check.
    pub(crate) watch: LeadershipWatch,
    /// The next wake-up time of each server and client, in true time.
    wakes: Vec<(Time, Participant)>,
    /// Number of events since time last moved forward.
    steps: u64,
}

impl Cluster {
    /// Creates hosts with empty disks and schedules their startup. The initial members bootstrap a
    /// cluster, and the other servers wait to be added to it.
    pub(crate) fn new(plan: &Plan, settings: RunSettings, traced: bool) -> Self {
        let mut world = World::new(plan, settings, traced);
        let initial_members = world.settings.initial_members;
        let count = initial_members + world.settings.joiners;
        let list = initial_addresses(initial_members);
        // A server that joins later can be started with or without the list of initial members.
        // Half of the joiners get the list.
        let mut hosts = Vec::new();
        for index in 0..count {
            let has_list = index < initial_members || index.is_multiple_of(2);
            let cluster = if has_list { list.clone() } else { Vec::new() };
            let disk_seed = random_stream(plan.seed, "disk", index as u64).next_u64();
            hosts.push(Host::new(index, cluster, disk_seed));
        }
        hosts[0].is_reachable =
            initial_members == 1 && random_stream(plan.seed, "init", 0).below(2) == 0;

        let random = &mut random_stream(plan.seed, "founding", 0);
        for host in 0..count {
            world.add_clock();
            let delay = random.below(world.settings.starts_within);
            world.clock.schedule_after(delay, ScheduledEvent::Start { host });
        }
        if world.settings.initial_member_dies {
            let initial_member = random.below(initial_members as u64) as usize;
            hosts[initial_member].sim_disk.set_crash_point(random.below(32), FailureMode::Stop);
        }

        let mut cluster = Self {
            etcd: world.settings.has_etcd_clients.then(|| EtcdClients::new(&world)),
            world,
            hosts,
            clients: Vec::new(),
            dead: BTreeSet::new(),
            claims: BTreeSet::new(),
            lost: BTreeSet::new(),
            messages: 0,
            leases: 0,
            compacted: 0,
            keyed_writes: Vec::new(),
            values: [0; 3],
            resting: false,
            watch: LeadershipWatch::default(),
            wakes: Vec::new(),
            steps: 0,
        };
        cluster.create_clients();
        let first = cluster.world.settings.first_fault_time();
        cluster.world.clock.schedule_after(first, ScheduledEvent::CauseFault(0));
        cluster.world.clock.schedule_after(0, ScheduledEvent::Watch);
        let t = cluster.world.settings.t;
        cluster.world.clock.schedule_after(2 * t, ScheduledEvent::Inspect);
        cluster.world.start_backup();
        cluster
    }

    /// Runs the simulation until the time `end`, or until a checker finds a violation.
    pub(crate) fn run_until(&mut self, end: Time) {
        while self.world.checkers.violation().is_none() {
            self.carry_local_calls();
            self.update_wake_times();
            let first = self.wakes.iter().min().copied();
            let times = [first.map(|(at, _)| at), self.world.clock.next_event_time()];
            let Some(next) = times.into_iter().flatten().min().filter(|next| *next <= end) else {
                // Nothing else is due before `end`, so only the clock moves.
                self.world.clock.advance_to(end);
                self.world.checkers.observer.now = self.world.time();
                return;
            };
            // If a server's pause ended early, its deadlines may be in the past.
            let next = next.max(self.world.time());
            self.check_time_advances(next, first);
            if let Some(event) = self.world.clock.take_due_event(next) {
                self.world.record_event_time(next, event.trace_number());
                self.handle_event(event);
            } else if let Some((_, participant)) = first {
                self.world.set_current_actor(participant);
                match participant {
                    Participant::Host(host) => {
                        self.world.record_event_time(next, 100 + host as u64);
                        self.hosts[host].handle_inputs(&mut self.world);
                    }
                    Participant::Client(client) => {
                        self.world.record_event_time(next, 200 + client as u64);
                        self.clients[client].wake(&mut self.world);
                    }
                    Participant::UnknownPeer(_) => {}
                }
            }
            self.run_etcd_clients();
        }
    }

    /// Runs the simulation for 10 ms. Returns `false` if a violation was found before this call.
    pub(crate) fn run_briefly(&mut self) -> bool {
        self.accept_harmless_losses();
        let runs = self.world.checkers.violation().is_none();
        self.run_until(self.world.time() + 10);
        runs
    }

    /// Recomputes the next wake-up time of every server and client whose state may have changed.
    fn update_wake_times(&mut self) {
        while let Some(participant) = self.world.touched.pop() {
            let wake = match participant {
                Participant::Host(host) => {
                    self.hosts.get(host).and_then(|host| self.next_wake_of_host(host))
                }
                Participant::Client(client) => {
                    self.clients.get(client).and_then(VirtualClient::next_wake)
                }
                Participant::UnknownPeer(_) => None,
            };
            self.wakes.retain(|(_, of)| *of != participant);
            if let Some(at) = wake {
                self.wakes.push((at, participant));
            }
        }
    }

    /// Returns the true time at which a server next needs to run. A paused server does not run
    /// until its pause ends.
    fn next_wake_of_host(&self, host: &Host) -> Option<Time> {
        let clock = self.world.clock_of(host.index);
        Some(clock.true_time_when(host.next_wake()?).max(host.paused_until))
    }

    /// Reports a violation if too many events occur at the same instant. That happens when some
    /// code keeps setting a deadline that is already due.
    fn check_time_advances(&mut self, next: Time, first: Option<(Time, Participant)>) {
        self.steps = if next > self.world.time() { 0 } else { self.steps + 1 };
        if self.steps > STEPS_MAX {
            let what = format!(
                "livelock: more than {STEPS_MAX} events at {next:?}; the next wake-up is {first:?}"
            );
            self.world.checkers.fail("timers", what);
        }
    }

    /// Handles a scheduled event of the simulation.
    fn handle_event(&mut self, event: ScheduledEvent) {
        match event {
            ScheduledEvent::Bytes { wire, end, bytes } => self.deliver_bytes(wire, end, bytes),
            ScheduledEvent::Hangup { wire, end } => {
                if let Some(place) = self.world.network.participant_at(wire, end) {
                    self.notify_end_of_connection(place, wire, end);
                }
            }
            ScheduledEvent::Snap(wire) => self.break_connection(wire),
            ScheduledEvent::Drained { wire, end } => {
                let World { network, clock, .. } = &mut self.world;
                network.unblock_sender(clock, wire, end);
                if let Some(Participant::Host(host)) = network.participant_at(wire, end) {
                    self.deliver_input(host, Incoming::Stalled(connection_id(wire, end), false));
                }
            }
            ScheduledEvent::Filled { wire, end, until } => {
                let pause = until - self.world.time();
                self.block_sender(wire, end, pause);
            }
            ScheduledEvent::DialArrives { from, address, dial } => {
                self.handle_dial(from, &address, dial)
            }
            ScheduledEvent::Dialled { to, dial, result } => {
                self.deliver_dial_result(to, dial, result)
            }
            ScheduledEvent::Start { host } => self.start_server(host),
            ScheduledEvent::NextOperation { client } => self.submit_next_operation(client),
            ScheduledEvent::RoomAgain { host } => self.hosts[host].sim_disk.remove_other_data(),
            ScheduledEvent::CauseFault(number) => self.cause_next_fault(number),
            ScheduledEvent::EndFault(number) => self.end_fault(number),
            ScheduledEvent::Flap(number) => self.toggle_flapping_links(number),
            ScheduledEvent::CheckTrigger(number) => self.check_trigger(number),
            ScheduledEvent::Watch => self.check_leadership(),
            ScheduledEvent::OperateBackup => self.operate_backup(),
            ScheduledEvent::Inspect => {
                self.inspect_disks();
                self.check_corruption_is_reported();
                self.check_dropped_writes();
                self.accept_harmless_losses();
                // Check again later in the run.
                let pause = 5 * self.world.settings.t;
                self.world.clock.schedule_after(pause, ScheduledEvent::Inspect);
            }
            ScheduledEvent::Work { host, start, work } => self.finish_work(host, start, work),
        }
    }

    /// Passes an input to a server, if the server is running.
    pub(crate) fn deliver_input(&mut self, host: usize, incoming: Incoming) {
        self.world.set_current_actor(Participant::Host(host));
        self.hosts[host].deliver_input(&mut self.world, incoming);
    }

    /// Starts a server, unless its host is supposed to stay down.
    pub(crate) fn start_server(&mut self, host: usize) {
        if !self.dead.contains(&host) && !self.lost.contains(&host) {
            self.world.set_current_actor(Participant::Host(host));
            self.hosts[host].start_server(&mut self.world);
        }
    }

    /// Passes the result of a connection attempt to the server or client that made it.
    fn deliver_dial_result(&mut self, to: Participant, dial: u64, result: DialResult) {
        match to {
            Participant::Host(host) if self.hosts[host].process.is_some() => {
                self.deliver_input(host, Incoming::Dialled(dial, result));
            }
            Participant::Host(_) => {
                if let Ok(wire) = result {
                    self.world.close(wire, WireEnd::Dialler);
                }
            }
            Participant::Client(client) => {
                self.world.set_current_actor(to);
                self.clients[client].dialled(&mut self.world, dial, result);
            }
            Participant::UnknownPeer(_) => {}
        }
    }

    /// Completes a server's background work, unless the server instance that scheduled it (`start`)
    /// no longer runs.
    fn finish_work(&mut self, host: usize, start: u64, work: Work) {
        let needs_disk = matches!(work, Work::LogWrite | Work::Snapshot | Work::Files);
        let mut until = self.hosts[host].paused_until;
        if needs_disk && let Some(hang_end) = self.world.disk_hangs_until(host) {
            until = until.max(hang_end);
        }
        if until > self.world.time() && self.hosts[host].process_of_start(start).is_some() {
            // The threads of a paused process do not run, and a hung disk completes nothing. A
            // pause or a hang may end early, so retry the event soon.
            let delay = (until - self.world.time()).min(self.world.settings.t / 10);
            self.world.clock.schedule_after(delay, ScheduledEvent::Work { host, start, work });
            return;
        }
        let world = &mut self.world;
        world.set_current_actor(Participant::Host(host));
        let Some(process) = self.hosts[host].process_of_start(start) else { return };
        match work {
            Work::LogWrite => process.complete_log_write(world),
            Work::LogTimer => process.run_log_thread(world),
            Work::LogRead(read) => process.read_log(world, read),
            Work::Snapshot => process.complete_snapshot_job(world),
            Work::Files => process.complete_file_work(world),
            Work::Spare => process.make_spare_segment(world),
            // After the fault phase this does nothing, because pending state machine jobs were
            // completed when the faults ended.
            Work::Machine => process.complete_machine_job(world),
            Work::Backup => process.run_uploader(world),
            Work::EraseLog(steps) => process.continue_erasing_log(world, steps),
            Work::LogEnd => process.record_log_end(world),
            Work::FreeSpace => process.report_free_space(world),
        }
        self.hosts[host].handle_process_end(world);
    }

    /// Delivers bytes that arrive at one end of a simulated connection.
    fn deliver_bytes(&mut self, wire: WireId, end: WireEnd, bytes: Bytes) {
        let network = &self.world.network;
        let is_closed = !network.is_open(wire, end);
        match network.participant_at(wire, end) {
            // A machine responds to data for a closed socket with a TCP reset, unless it has no
            // power.
            Some(Participant::Host(host)) if is_closed && self.hosts[host].dark => {}
            _ if is_closed => self.break_connection(wire),
            Some(Participant::Host(host)) => {
                self.deliver_input(host, Incoming::Bytes(connection_id(wire, end), bytes));
            }
            Some(Participant::Client(client)) => {
                self.world.set_current_actor(Participant::Client(client));
                self.clients[client].bytes(&mut self.world, wire, &bytes);
            }
            Some(Participant::UnknownPeer(_)) => self.check_answer_to_unknown_peer(wire, &bytes),
            None => {}
        }
    }

    /// Breaks a simulated connection, and notifies both ends.
    pub(crate) fn break_connection(&mut self, wire: WireId) {
        for (place, end) in self.world.network.break_wire(wire) {
            self.notify_end_of_connection(place, wire, end);
        }
    }

    /// Notifies a server or client that its connection was closed.
    fn notify_end_of_connection(&mut self, place: Participant, wire: WireId, end: WireEnd) {
        match place {
            Participant::Host(host) => {
                self.deliver_input(host, Incoming::Ended(connection_id(wire, end)))
            }
            Participant::Client(client) => {
                self.world.set_current_actor(place);
                self.clients[client].ended(&mut self.world, wire);
            }
            Participant::UnknownPeer(_) => self.world.close(wire, WireEnd::Dialler),
        }
    }

    /// Handles a connection attempt that arrives at the address `wanted`, and schedules the result.
    /// The attempt times out if the machine is missing, has no power, or is partitioned.
    fn handle_dial(&mut self, from: Participant, wanted: &str, dial: u64) {
        self.world.set_current_actor(from);
        let delay = self.world.network.delays.draw(&mut self.world.random);
        let link_faults = &self.world.network.link_faults;
        let is_cut = |to| link_faults.is_cut((from, to)) || link_faults.is_cut((to, from));
        let answers = |host: &usize| !self.hosts[*host].dark && !is_cut(Participant::Host(*host));
        let (delay, result) = match self.host_at(wanted).filter(answers) {
            Some(host) => {
                let to = Participant::Host(host);
                // The TCP handshake and the protocol handshakes take three round trips, so an
                // injected link delay counts six times.
                let delay = delay
                    + 2 * self.world.network.latency(from, to)
                    + 6 * link_faults.delay((from, to));
                if let Some(time) = link_faults.dial_fails_after((from, to)) {
                    (time, Err(NoConnection::Failed("a wrong name".into())))
                } else if self.hosts[host].process.is_some() {
                    let wire = self.world.network.connect(from, Participant::Host(host));
                    self.deliver_input(host, Incoming::Accepted(wire));
                    (delay, Ok(wire))
                } else {
                    (delay, Err(NoConnection::Refused))
                }
            }
            None => {
                (self.world.settings.dial_timeout, Err(NoConnection::Failed("no answer".into())))
            }
        };
        self.world.clock.schedule_after(delay, ScheduledEvent::Dialled { to: from, dial, result });
    }

    /// Returns the index of the host at an address, which may be its usual or its alternative
    /// address. If a lost machine was replaced, returns the replacement.
    pub(crate) fn host_at(&self, wanted: &str) -> Option<usize> {
        let known = self.world.settings.initial_members + self.world.settings.joiners;
        let other = (0..known).find(|host| alternative_address(*host) == wanted).map(address);
        let wanted = other.as_deref().unwrap_or(wanted);
        self.hosts.iter().rposition(|host| host.address == wanted)
    }

    /// Checks the disks of all servers in the state in which a power cut would leave them.
    pub(crate) fn inspect_disks(&mut self) {
        self.world.checkers.check_disks(&self.hosts);
    }

    /// Returns the trace hash of the run so far, including all disk operations.
    pub(crate) fn trace_hash(&mut self) -> u128 {
        for host in &self.hosts {
            let disk = host.sim_disk.recorder().digest();
            self.world.checkers.observer.hash.bytes(&disk.to_le_bytes());
        }
        self.world.trace_hash()
    }
}

/// Returns the addresses of the initial members.
pub(crate) fn initial_addresses(count: usize) -> Vec<Address> {
    (0..count).map(|index| address(index).parse().expect("an address")).collect()
}
