//! The environment that all simulated servers and clients share: time, random numbers, the network,
//! and the checkers that verify invariants.
//!
//! The simulation runs on one thread, so only one participant runs at any moment. That participant
//! is the *current actor*. [`World::set_current_actor`] switches to the actor's own random stream
//! and clock, much like a context switch.

pub(crate) mod clock;
pub(crate) mod random;

use std::collections::BTreeMap;
use std::fmt;

use raftwright_core::{Random, Time};
use raftwright_protocol::client_core::{Op, OpId};
use raftwright_protocol::wire::EncodedFrame;
use raftwright_store::Retention;

use crate::backup::Backup;
use crate::checkers::Checkers;
use crate::disk::CorruptionPlan;
use crate::faults::RunSettings;
use crate::host::address;
use crate::host::local_calls::{LocalCaller, LocalResult};
use crate::host::observed_store::StoreLimits;
use crate::network::{Network, Participant, Received, WireEnd, WireId, byzantine};
use crate::plan::Plan;
use crate::probes::Probe;
use crate::schedule::InjectedFaults;
use crate::story::Sentence;
use crate::trace::TraceEvent;
use crate::world::clock::{EventQueue, HostClock, ScheduledEvent};
use crate::world::random::{pick, random_stream};

/// The environment that all simulated servers and clients share.
#[derive(Debug)]
pub(crate) struct World {
    /// The true time, and the queue of scheduled events.
    pub clock: EventQueue,
    /// The random stream of the current actor. See [`World::set_current_actor`].
    pub random: Random,
    /// The simulated network.
    pub network: Network,
    /// The checkers, which observe the run and report violated invariants.
    pub checkers: Checkers,
    /// The seed and options that define the run.
    pub plan: Plan,
    /// Settings that were drawn for this run.
    pub settings: RunSettings,
    /// The continuous backup, if the plan has one.
    pub(crate) backup: Option<Backup>,
    /// The hosts whose disks the simulator may corrupt.
    pub corruption_plan: CorruptionPlan,
    /// The faults that are injected during the run.
    pub injected_faults: InjectedFaults,
    /// Number of events so far, counting both scheduled events and wake-ups of servers and clients.
    pub events: u64,
    /// `true` once the fault phase is over and the cluster is expected to recover.
    pub faults_ended: bool,
    /// The hosts whose state machines hang.
    pub stuck_machines: std::collections::BTreeSet<usize>,
    /// The host whose disk hangs although the other faults have ended.
    pub hung_disk: Option<usize>,
    /// Size and history limits for the servers' stores.
    pub(crate) store_limits: StoreLimits,
    /// Operations of in-process clients that have not been passed to their server yet.
    pub(crate) local_calls: Vec<(LocalCaller, OpId, Op)>,
    /// Results that have not been passed back to their in-process client yet.
    pub(crate) local_results: Vec<LocalResult>,
    /// The server, client or unknown peer that is currently running.
    actor: Option<Participant>,
    /// Participants whose next wake-up time may have changed.
    pub touched: Vec<Participant>,
    /// The saved random stream of each actor. The entry of the current actor is stale, because its
    /// live stream is in `random`.
    random_streams: BTreeMap<Option<Participant>, Random>,
    /// The clock of each host, by host index.
    clocks: Vec<HostClock>,
    /// The disk activity of each host, by host index.
    disks: BTreeMap<usize, DiskActivity>,
}

/// Tracks whether a host's disk hangs, and how long Raft has been waiting for it.
#[derive(Clone, Copy, Debug, Default)]
struct DiskActivity {
    /// The time at which the current or most recent hang ends.
    hangs_until: Time,
    /// The time at which Raft began to wait for the log write in progress.
    writes_since: Option<Time>,
}

/// The value of `hangs_until` for a hang that lasts until the machine is switched off.
const FOREVER: Time = Time(u64::MAX);

impl World {
    /// Returns `false` if no store of this run ever compresses its records.
    pub(crate) const fn may_compress(&self) -> bool {
        !self.plan.seed.is_multiple_of(4)
    }

    /// Creates the environment of a simulation run, at time zero.
    pub(crate) fn new(plan: &Plan, settings: RunSettings, traced: bool) -> Self {
        // A run with a Byzantine member has no disk corruption. Together, the two faults could
        // affect more than a minority of the members.
        let corruption_plan = match settings.byzantine {
            Some(_) => CorruptionPlan::default(),
            None => {
                let random = &mut random_stream(plan.seed, "atlas", 0);
                let RunSettings { storage, initial_members, joiners, .. } = settings;
                CorruptionPlan::draw(storage, initial_members, joiners, random)
            }
        };
        let short = |revisions, age_ms| Retention { revisions, age_ms, ..Retention::DEFAULT };
        let policies = [short(3, 0), short(20, settings.t), Retention::DEFAULT];
        let history = pick(&mut random_stream(plan.seed, "history", 0), policies);
        // The checkers identify a command by its bytes, and a client and the leader could propose
        // identical history compactions. Only one of the two may compact.
        let history = if settings.has_compactions { Retention::MANUAL } else { history };
        let mut checkers = Checkers::new(&settings, history);
        checkers.observer.trace = traced.then(Vec::new);
        let store_limits = StoreLimits::new(&settings, history);
        if let Some(host) = settings.byzantine {
            let text = format!(
                "In this run, the server at {} forges some of its messages.",
                address(host)
            );
            checkers
                .observer
                .record_event(|| TraceEvent::Story(Sentence { host: None, rule: None, text }));
        }
        Self {
            clock: EventQueue::default(),
            network: Network::new(plan.seed, &settings),
            random: random_stream(plan.seed, "world", 0),
            checkers,
            backup: plan.backup.then(|| Backup::draw(plan.seed, &settings)),
            settings,
            corruption_plan,
            injected_faults: InjectedFaults::default(),
            events: 0,
            faults_ended: false,
            stuck_machines: Default::default(),
            hung_disk: None,
            store_limits,
            local_calls: Vec::new(),
            local_results: Vec::new(),
            actor: None,
            touched: Vec::new(),
            random_streams: BTreeMap::new(),
            clocks: Vec::new(),
            disks: BTreeMap::new(),
            plan: plan.clone(),
        }
    }

    /// Returns the limits for the store on `host`. Every third host keeps the default size limits.
    /// Servers may have different size limits, because only the leader's limits apply.
    pub(crate) fn store_limits(&self, host: usize) -> StoreLimits {
        let mut limits = self.store_limits.clone();
        if host % 3 == 2 {
            limits.size_limits = Default::default();
        }
        limits
    }

    /// Returns `true` if `client` authenticates as the user with limited permissions. In runs that
    /// have such a user, this is client 0.
    pub(crate) const fn is_limited(&self, client: usize) -> bool {
        self.settings.has_users && client == 0
    }

    /// Returns the index of the greedy client, which floods the servers with reads. It comes after
    /// all other clients, and not every run has one.
    pub(crate) const fn first_greedy(&self) -> usize {
        self.settings.clients + self.settings.admins
    }

    /// Makes `actor` the current actor. Afterward, [`World::random`] is the actor's own random
    /// stream, and [`World::now`] reads the actor's clock.
    pub(crate) fn set_current_actor(&mut self, actor: Participant) {
        self.mark_wake_time_changed(actor);
        if self.actor == Some(actor) {
            return;
        }
        let (purpose, index) = match actor {
            Participant::Host(host) => ("host", host),
            Participant::Client(client) => ("client", client),
            Participant::UnknownPeer(number) => ("unknown peer", number as usize),
        };
        let stream = match self.random_streams.get(&Some(actor)) {
            Some(saved) => saved.clone(),
            None => random_stream(self.plan.seed, purpose, index as u64),
        };
        let previous_stream = std::mem::replace(&mut self.random, stream);
        let previous_actor = self.actor.replace(actor);
        self.random_streams.insert(previous_actor, previous_stream);
    }

    /// Records that the next wake-up time of a server or client may have changed.
    pub(crate) fn mark_wake_time_changed(&mut self, participant: Participant) {
        if !self.touched.contains(&participant) {
            self.touched.push(participant);
        }
    }

    /// Returns the true time, which no server can read.
    pub(crate) const fn time(&self) -> Time {
        self.clock.now()
    }

    /// Returns the time on the clock of the current actor.
    pub(crate) fn now(&self) -> Time {
        match self.actor {
            Some(Participant::Host(host)) => self.clock_of(host).local_time_at(self.time()),
            _ => self.time(),
        }
    }

    /// Returns the clock of a simulated machine.
    pub(crate) fn clock_of(&self, host: usize) -> HostClock {
        self.clocks.get(host).copied().unwrap_or(HostClock::new(0))
    }

    /// Adds a clock for the next simulated machine, which runs fast or slow by a random amount.
    pub(crate) fn add_clock(&mut self) {
        let (host, skew) = (self.clocks.len() as u64, self.settings.skew);
        let drawn = random_stream(self.plan.seed, "clock", host).below(2 * skew + 1);
        self.clocks.push(HostClock::new(drawn.cast_signed() - skew.cast_signed()));
    }

    /// Moves the clock of a simulated machine ahead by `by` milliseconds.
    pub(crate) fn jump_clock_ahead(&mut self, host: usize, by: u64) {
        let now = self.time();
        self.mark_wake_time_changed(Participant::Host(host));
        if let Some(clock) = self.clocks.get_mut(host) {
            clock.jump_ahead(now, by);
            self.checkers.clock_jumped(by);
        }
    }

    /// Makes the disk of a simulated machine hang for `pause` milliseconds.
    pub(crate) fn hang_disk(&mut self, host: usize, pause: u64) {
        let until = self.time() + pause;
        let disk = self.disks.entry(host).or_default();
        disk.hangs_until = disk.hangs_until.max(until);
    }

    /// Makes a host's disk hang until the machine is switched off. Writes to it never complete.
    pub(crate) fn hang_disk_for_good(&mut self, host: usize) {
        self.disks.entry(host).or_default().hangs_until = FOREVER;
    }

    /// Returns `true` if a disk hangs until its machine is switched off.
    pub(crate) fn disk_hangs_for_good(&self, host: usize) -> bool {
        self.disks.get(&host).is_some_and(|disk| disk.hangs_until == FOREVER)
    }

    /// Records that a machine was switched off, which ends a permanent hang of its disk.
    pub(crate) fn switch_off(&mut self, host: usize) {
        if self.disk_hangs_for_good(host) {
            self.checkers.probe_if(self.log_write_start(host).is_some(), Probe::WriteWithoutEnd);
            self.disks.entry(host).or_default().hangs_until = Time(0);
        }
    }

    /// Returns the time at which the current hang of a host's disk ends, or `None` if the disk is
    /// not hanging.
    pub(crate) fn disk_hangs_until(&self, host: usize) -> Option<Time> {
        if self.hung_disk == Some(host) {
            return Some(FOREVER);
        }
        let until = self.disks.get(&host)?.hangs_until;
        (until > self.time() && !self.faults_ended).then_some(until)
    }

    /// Records that Raft is waiting for the log write in progress. If Raft was already waiting, the
    /// earlier start time is kept.
    pub(crate) fn wait_for_sync(&mut self, host: usize) {
        let now = self.time();
        self.disks.entry(host).or_default().writes_since.get_or_insert(now);
    }

    /// Draws the duration of a log write, including its fsync, in milliseconds. In some runs, an
    /// occasional write takes up to three election timeouts. Hangs from [`World::hang_disk`] are
    /// not included.
    pub(crate) fn sync_time(&mut self) -> u64 {
        let hangs = self.settings.sync_hangs_one_in;
        if !self.faults_ended && hangs > 0 && self.random.below(hangs) == 0 {
            return self.random.below(3 * self.settings.t);
        }
        if self.faults_ended {
            return 1 + self.random.below(3);
        }
        1 + self.settings.sync_min + self.random.below(self.settings.sync)
    }

    /// Records that the log write on `host` has completed or was abandoned.
    pub(crate) fn end_sync(&mut self, host: usize) {
        self.disks.entry(host).or_default().writes_since = None;
    }

    /// Returns the time at which Raft began to wait for the log write in progress on `host`.
    pub(crate) fn log_write_start(&self, host: usize) -> Option<Time> {
        self.disks.get(&host)?.writes_since
    }

    /// Schedules an event that happens after `delay` milliseconds on the clock of the current
    /// server or client.
    pub(crate) fn schedule_after(&mut self, delay: u64, what: ScheduledEvent) {
        let delay = match self.actor {
            Some(Participant::Host(host)) => {
                let clock = self.clock_of(host);
                clock.true_time_when(clock.local_time_at(self.time()) + delay) - self.time()
            }
            _ => delay,
        };
        self.clock.schedule_after(delay, what);
    }

    /// Adds a line to the human-readable trace of the run. The line is not part of the trace hash.
    pub(crate) fn trace(&mut self, line: fmt::Arguments<'_>) {
        self.checkers.observer.record_event(|| TraceEvent::Note(line.to_string()));
    }

    /// Counts an event, and adds its time and number to the trace hash.
    pub(crate) fn record_event_time(&mut self, now: Time, number: u64) {
        self.events += 1;
        let observer = &mut self.checkers.observer;
        observer.now = now;
        observer.hash.number(now.0);
        observer.hash.number(number);
    }

    /// Returns the trace hash, which covers all events so far and the state of all random streams.
    /// Two runs with the same plan must produce the same hash.
    pub(crate) fn trace_hash(&mut self) -> u128 {
        let hash = &mut self.checkers.observer.hash;
        let others = self.random_streams.iter().filter(|(of, _)| **of != self.actor);
        let others = others.map(|(_, random)| random);
        for random in others.chain([&self.random]).chain(self.network.random_streams()) {
            hash.number(random.clone().next_u64());
        }
        hash.digest()
    }

    /// Closes one end of a simulated connection.
    pub(crate) fn close(&mut self, wire: WireId, end: WireEnd) {
        self.network.close_end(&mut self.clock, wire, end, false);
    }

    /// Sends a frame from one end of a connection. A Byzantine member may send a forged message
    /// instead.
    pub(crate) fn send(&mut self, from: (WireId, WireEnd), frame: EncodedFrame) {
        let frame = self.false_message(from, &frame).unwrap_or(frame);
        let hash = &mut self.checkers.observer.hash;
        hash.number(from.0.0);
        for part in frame.slices() {
            hash.bytes(part);
        }
        self.network.send(&mut self.clock, from, frame);
    }

    /// Decides whether the sender forges this frame, and if so returns the forged message. During
    /// the fault phase, the Byzantine member forges about one in six of its Raft messages.
    fn false_message(
        &mut self,
        (wire, end): (WireId, WireEnd),
        frame: &EncodedFrame,
    ) -> Option<EncodedFrame> {
        let byzantine = self.settings.byzantine.filter(|_| !self.faults_ended)?;
        if self.network.participant_at(wire, end)? != Participant::Host(byzantine)
            || self.random.below(6) > 0
        {
            return None;
        }
        let Participant::Host(receiver) = self.network.participant_at(wire, end.other())? else {
            return None;
        };
        let known = self.checkers.last_commit_known_to(receiver);
        let forged = byzantine::false_message_for(frame, known, &mut self.random)?;
        self.checkers.probe(Probe::ProtocolErrorSent);
        Some(forged)
    }

    /// Passes received bytes to one end of a connection, and returns the frames that they complete.
    /// Returns no frames if that end is closed.
    pub(crate) fn receive(&mut self, wire: WireId, end: WireEnd, bytes: &[u8]) -> Received {
        self.checkers.observer.hash.bytes(bytes);
        let received = self.network.receive(wire, end, bytes);
        let from = self.network.participant_at(wire, end.other());
        let to = self.network.participant_at(wire, end);
        if let (Ok(frames), Some(from), Some(to)) = (&received, from, to) {
            for frame in frames {
                self.checkers.observer.record_frame(from, to, frame);
            }
        }
        received
    }

    /// Starts a connection attempt, which reaches `address` after a random delay.
    pub(crate) fn start_dial(&mut self, from: Participant, address: String, dial: u64) {
        let mut delay = self.network.delays.draw(&mut self.random);
        if matches!(from, Participant::Host(_)) && !self.faults_ended {
            // Servers first have to resolve the host name.
            delay += self.settings.lookup_time;
        }
        self.schedule_after(delay, ScheduledEvent::DialArrives { from, address, dial });
    }
}
