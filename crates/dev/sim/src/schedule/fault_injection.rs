//! Injects the faults of a run into the simulated cluster, and ends them again.
//!
//! Faults form a chain: each fault schedules the next one. A fault draws its kind, its victim and
//! its parameters from a random stream that depends only on the seed and the fault's number.
//! Skipping a fault therefore does not change the random choices of the others.

use raftwright_core::{Raft, Random};

use super::injected_faults::{FaultTrigger, FlappingLinks};
use super::shapes::{PartitionShape, links_to_cut};
use crate::cluster::Cluster;
use crate::disk::FailureMode;
use crate::faults::{FaultKind, Victims};
use crate::host::{Incoming, address, connection_id};
use crate::network::{LinkFault, MessageFaults, Participant, WireEnd, WireId};
use crate::trace::TraceEvent;
use crate::world::clock::ScheduledEvent;
use crate::world::random::{choose, pick, random_stream};

impl Cluster {
    /// Draws and injects the fault with this number, and schedules the next fault. The number is
    /// used up even if the fault is skipped or has no victim.
    pub(crate) fn cause_next_fault(&mut self, number: u32) {
        if self.world.faults_ended {
            return;
        }
        // Do not rename this stream, because that would change the faults of every seed.
        let random = &mut random_stream(self.world.plan.seed, "trouble", u64::from(number));
        let delay = 1 + random.below(2 * self.world.settings.fault_every);
        self.world.clock.schedule_after(delay, ScheduledEvent::CauseFault(number + 1));
        self.world.injected_faults.due = number + 1;

        let regular = choose(random, &self.world.settings.faults).copied();
        let rare = self.world.settings.draw_rare_fault(self.world.plan.seed, number);
        if self.world.plan.without.contains(&number) {
            return;
        }
        let Some(fault) = rare.or(regular) else { return };
        let Some(victim) = self.choose_victim(random) else { return };
        let Some(text) = self.cause_fault(number, fault, victim, random) else { return };

        let event = || TraceEvent::Fault { number, text: format!("{} {text}", fault.name()) };
        self.world.checkers.observer.record_event(event);
        let time = self.world.time();
        self.world.injected_faults.record(number, time, fault.name(), text);
    }

    /// Injects one fault. Returns a description of its victim and parameters for the trace, or
    /// `None` if the fault had no effect.
    fn cause_fault(
        &mut self,
        number: u32,
        fault: FaultKind,
        victim: usize,
        random: &mut Random,
    ) -> Option<String> {
        let (name, t) = (address(victim), self.world.settings.t);
        match fault {
            FaultKind::Kill => return self.stop_server(victim, false).then_some(name),
            FaultKind::PowerCut => return self.stop_server(victim, true).then_some(name),
            FaultKind::Retire => self.deliver_input(victim, Incoming::HandOver),
            FaultKind::Blackout => return Some(format!("{} servers", self.blackout())),
            FaultKind::TornWrite => {
                self.hosts[victim].sim_disk.set_crash_point(random.below(12), FailureMode::Stop)
            }
            FaultKind::CrashLoop => self.start_crash_loop(victim, random),
            FaultKind::DiskError => {
                self.hosts[victim].sim_disk.set_crash_point(random.below(12), FailureMode::Error)
            }
            FaultKind::DiskHang => return self.hang_disks(victim, random),
            FaultKind::Pause => {
                let limit = pick(random, [t / 20, t / 2, 3 * t, 20 * t]);
                let pause = 10 + random.below(limit);
                self.pause_process(victim, pause);
                return Some(format!("{name} for {pause} ms"));
            }
            FaultKind::ClockJump => {
                let limit = pick(random, [t / 20, t, 10 * t]);
                let jump = 1 + random.below(limit);
                self.world.jump_clock_ahead(victim, jump);
                return Some(format!("{name} by {jump} ms"));
            }
            FaultKind::Partition(shape) => {
                return self.add_link_faults(number, shape, victim, LinkFault::Cut, random);
            }
            FaultKind::HalfOpen(shape) => {
                return self.add_link_faults(number, shape, victim, LinkFault::Silence, random);
            }
            FaultKind::SlowLink(shape) => {
                let limit = LinkFault::Slow(pick(random, [1, 8, 64]));
                return self.add_link_faults(number, shape, victim, limit, random);
            }
            FaultKind::Flap(shape) => return self.flap_links(number, shape, victim, random),
            FaultKind::UnreliableMessages => return Some(self.disturb_messages(number, random)),
            FaultKind::Corrupt => {
                let (wire, end) = self.choose_wire(random)?;
                let done = self.world.network.corrupt_next_frame(wire, end);
                return done.then(|| format!("on {wire:?}"));
            }
            FaultKind::BrokenConnection => {
                let (wire, _) = self.choose_wire(random)?;
                self.break_connection(wire);
                return Some(format!("{wire:?}"));
            }
            FaultKind::Stall => {
                let (wire, end) = self.choose_wire(random)?;
                let pause = random.below(2 * t);
                let done = self.block_sender(wire, end, pause);
                return done.then(|| format!("{wire:?} for {pause} ms"));
            }
            FaultKind::ClientEnds => {
                let client = random.below(self.clients.len() as u64) as usize;
                self.replace_client(client);
                return Some(format!("{client}"));
            }
            other => return self.cause_rare_fault(number, other, victim, random),
        }
        Some(name)
    }

    /// Injects a rare fault or a disk fault. Some rare faults do not happen immediately, but wait
    /// for a trigger.
    fn cause_rare_fault(
        &mut self,
        number: u32,
        fault: FaultKind,
        victim: usize,
        random: &mut Random,
    ) -> Option<String> {
        let trigger = match fault {
            FaultKind::WrongName => return self.restart_with_wrong_name(number, victim, random),
            FaultKind::WrongState => return self.make_state_wrong(number, victim),
            FaultKind::UnknownPeer => return self.connect_unknown_peer(number, victim, random),
            FaultKind::NewerSnapshot | FaultKind::OldLeaderRead
                if !self.world.injected_faults.triggered_faults.is_empty() =>
            {
                return None;
            }
            FaultKind::NewerSnapshot => return self.isolate_until_snapshot_needed(number, random),
            FaultKind::OldLeaderRead => FaultTrigger::Quiet,
            FaultKind::NewcomerDies => FaultTrigger::Promotion,
            FaultKind::NewcomerAhead => FaultTrigger::Addition,
            FaultKind::LeaverLeads => FaultTrigger::Removal,
            FaultKind::Overlap => FaultTrigger::Following,
            disk => return self.cause_disk_fault(disk, victim, random),
        };
        Some(self.wait_for_trigger(number, trigger, random))
    }

    /// Restarts `victim`, and makes the other servers' connection attempts to it fail for a while.
    fn restart_with_wrong_name(
        &mut self,
        number: u32,
        victim: usize,
        random: &mut Random,
    ) -> Option<String> {
        self.stop_server(victim, false);
        self.start_soon(victim, random);
        let fault = LinkFault::NoDial(pick(random, [1, self.world.settings.t]));
        self.add_link_faults(number, PartitionShape::Deaf, victim, fault, random)
    }

    /// Removes the network faults that the injected fault with this number caused.
    pub(crate) fn end_fault(&mut self, number: u32) {
        self.world.injected_faults.flaps.remove(&number);
        let world = &mut self.world;
        world.network.remove_link_faults(&mut world.clock, number);
    }

    /// Returns the host of the leader with the highest term, or `None` if there is no leader.
    pub(crate) fn current_leader(&self) -> Option<usize> {
        let leaders = self.hosts.iter().filter(|host| host.is_leader());
        // There can be several, because a partitioned leader may not know that it was deposed.
        Some(leaders.max_by_key(|host| host.raft().map(Raft::term))?.index)
    }

    /// Chooses a random host for the next fault. Depending on the schedule, this is the leader, a
    /// follower or any host.
    fn choose_victim(&self, random: &mut Random) -> Option<usize> {
        let any = random.below(self.hosts.len() as u64) as usize;
        let chosen = random.below(3) == 0;
        match (self.world.settings.victims, self.current_leader()) {
            (Victims::Leader, leader) => leader,
            (Victims::Any, Some(leader)) if chosen => Some(leader),
            (Victims::Follower, Some(leader)) if any == leader => {
                Some((any + 1) % self.hosts.len())
            }
            _ => Some(any),
        }
    }

    /// Suspends a server's process for `pause` milliseconds, without notifying it.
    pub(crate) fn pause_process(&mut self, host: usize, pause: u64) {
        let until = self.world.clock.now() + pause;
        let paused = &mut self.hosts[host].paused_until;
        *paused = until.max(*paused);
        self.world.mark_wake_time_changed(Participant::Host(host));
    }

    /// Kills a server's process, and also cuts its machine's power if `is_power_cut` is set.
    /// Returns `false` if the server was not running.
    pub(crate) fn stop_server(&mut self, host: usize, is_power_cut: bool) -> bool {
        let runs = self.hosts[host].process.is_some();
        if runs {
            self.world.set_current_actor(Participant::Host(host));
            self.hosts[host].stop_server(&mut self.world, is_power_cut);
        }
        runs
    }

    /// Cuts the power of all servers at once. Returns how many of them were running.
    pub(crate) fn blackout(&mut self) -> usize {
        let mut stopped = 0;
        for host in 0..self.hosts.len() {
            if self.stop_server(host, true) {
                stopped += 1;
            }
        }
        stopped
    }

    /// Stops a server and restarts it soon, with a crash point that makes it crash again during
    /// startup or shortly after.
    fn start_crash_loop(&mut self, victim: usize, random: &mut Random) {
        let is_power_cut = random.below(2) == 0;
        self.stop_server(victim, is_power_cut);
        self.hosts[victim].sim_disk.set_crash_point(random.below(40), FailureMode::Stop);
        self.start_soon(victim, random);
    }

    /// Schedules the restart of a stopped server, usually before a new leader has been elected.
    pub(crate) fn start_soon(&mut self, host: usize, random: &mut Random) {
        let delay = 1 + random.below(self.world.settings.t / 5);
        self.world.clock.schedule_after(delay, ScheduledEvent::Start { host });
    }

    /// Makes the victim's disk hang or, if the schedule targets followers, the disks of a minority
    /// of the followers.
    fn hang_disks(&mut self, victim: usize, random: &mut Random) -> Option<String> {
        let mut victims = vec![victim];
        if self.world.settings.victims != Victims::Follower {
            self.replace_hung_disks(random);
        } else {
            // The leader still has a quorum without this many followers.
            let many = (self.hosts.len() - 1) / 2;
            let leader = self.current_leader()?;
            let others = (0..self.hosts.len()).map(|step| (victim + step) % self.hosts.len());
            victims = others.filter(|host| *host != leader).collect();
            // Prefer disks that are already hanging, so that the total never exceeds that number.
            victims.sort_by_key(|host| self.world.disk_hangs_until(*host).is_none());
            victims.truncate(many);
        }
        let t = self.world.settings.t;
        let hang = 2 * t + random.below(6 * t);
        let for_good = random.below(4) == 0;
        for host in &victims {
            if for_good {
                self.world.hang_disk_for_good(*host);
            } else {
                self.world.hang_disk(*host, hang);
            }
        }
        let time = if for_good { "permanently".to_owned() } else { format!("for {hang} ms") };
        let names: Vec<String> = victims.into_iter().map(address).collect();
        Some(format!("{} {time}", names.join(" ")))
    }

    /// Replaces a disk that hangs permanently, because only one such disk may exist at a time. Its
    /// machine is powered off, and soon restarts with a working disk.
    fn replace_hung_disks(&mut self, random: &mut Random) {
        for host in 0..self.hosts.len() {
            if self.world.disk_hangs_for_good(host) && self.stop_server(host, true) {
                self.hosts[host].sim_disk.clear_crash_point();
                self.start_soon(host, random);
            }
        }
    }

    /// Applies `link_fault` for a random time to all links that a partition of this shape would
    /// cut. Returns `None` if there are no such links.
    fn add_link_faults(
        &mut self,
        number: u32,
        shape: PartitionShape,
        one: usize,
        link_fault: LinkFault,
        random: &mut Random,
    ) -> Option<String> {
        let pairs = links_to_cut(shape, (self.hosts.len(), self.clients.len()), one, random);
        for link in &pairs {
            self.world.network.link_faults.add_fault(number, *link, link_fault);
        }
        let t = self.world.settings.t;
        let limit = pick(random, [t / 2, 2 * t, 6 * t]);
        let time = 20 + random.below(limit);
        self.world.clock.schedule_after(time, ScheduledEvent::EndFault(number));
        if pairs.is_empty() {
            return None;
        }
        Some(format!("{shape:?} {}, {} links, for {time} ms", address(one), pairs.len()))
    }

    /// Applies `fault` to the links between `host` and all other hosts.
    pub(crate) fn disturb_all_links(&mut self, number: u32, host: usize, fault: LinkFault) {
        for other in 0..self.hosts.len() {
            self.world.network.link_faults.add_between_hosts(number, host, other, fault);
        }
    }

    /// Blocks all traffic from the clients to the servers, except from the client `spared`.
    pub(super) fn silence_clients(&mut self, number: u32, spared: Option<usize>) {
        for client in (0..self.clients.len()).filter(|client| Some(*client) != spared) {
            for host in 0..self.hosts.len() {
                let (from, to) = (Participant::Client(client), Participant::Host(host));
                self.world.network.link_faults.add_fault(number, (from, to), LinkFault::Silence);
            }
        }
    }

    /// Starts a flapping partition, which repeatedly appears and heals in quick succession.
    fn flap_links(
        &mut self,
        number: u32,
        shape: PartitionShape,
        one: usize,
        random: &mut Random,
    ) -> Option<String> {
        let pairs = links_to_cut(shape, (self.hosts.len(), self.clients.len()), one, random);
        let t = self.world.settings.t;
        let limit = pick(random, [t / 2, 2 * t, 6 * t]);
        let time = t / 2 + random.below(limit);
        if pairs.is_empty() {
            return None;
        }

        let text = format!("{shape:?} {}, {} links, for {time} ms", address(one), pairs.len());
        let random = Random::new(random.next_u64());
        let flap = FlappingLinks { random, pairs, is_cut: false };
        self.world.injected_faults.flaps.insert(number, flap);
        self.world.clock.schedule_after(time, ScheduledEvent::EndFault(number));
        self.toggle_flapping_links(number);
        Some(text)
    }

    /// Cuts the links of a flapping partition if they are up, or restores them if they are cut.
    /// Then schedules the next toggle.
    pub(crate) fn toggle_flapping_links(&mut self, number: u32) {
        let world = &mut self.world;
        let Some(flap) = world.injected_faults.flaps.get_mut(&number) else { return };
        if world.faults_ended {
            return;
        }
        flap.is_cut = !flap.is_cut;
        let delay = 10 + flap.random.below(world.settings.t / 3);
        if flap.is_cut {
            for link in &flap.pairs {
                world.network.link_faults.add_fault(number, *link, LinkFault::Cut);
            }
        } else {
            world.network.remove_link_faults(&mut world.clock, number);
        }
        world.clock.schedule_after(delay, ScheduledEvent::Flap(number));
    }

    /// Starts to lose, duplicate and reorder random consensus messages, for a random time.
    fn disturb_messages(&mut self, number: u32, random: &mut Random) -> String {
        let mut one_in = || pick(random, [0, 3, 20]);
        let faults = MessageFaults { lost: one_in(), duplicated: one_in(), reordered: one_in() };
        let t = self.world.settings.t;
        let time = t / 5 + random.below(3 * t);
        self.world.network.link_faults.add_message_faults(number, faults);
        self.world.clock.schedule_after(time, ScheduledEvent::EndFault(number));
        format!("{faults:?} for {time} ms")
    }

    /// Returns a random open connection of the simulated network, and one of its ends.
    fn choose_wire(&self, random: &mut Random) -> Option<(WireId, WireEnd)> {
        let wire = *choose(random, &self.world.network.wires())?;
        Some((wire, if random.below(4) == 0 { WireEnd::Listener } else { WireEnd::Dialler }))
    }

    /// Blocks a sender for `pause` milliseconds, as if its socket's send buffer were full. Returns
    /// `true` if the sender was blocked.
    pub(crate) fn block_sender(&mut self, wire: WireId, end: WireEnd, pause: u64) -> bool {
        let stalled = self.world.network.block_sender(wire, end);
        if stalled {
            if let Some(Participant::Host(host)) = self.world.network.participant_at(wire, end) {
                self.deliver_input(host, Incoming::Stalled(connection_id(wire, end), true));
            }
            self.world.clock.schedule_after(pause, ScheduledEvent::Drained { wire, end });
        }
        stalled
    }
}
