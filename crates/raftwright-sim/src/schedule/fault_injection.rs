//! Causes and ends the faults that a schedule injects into the simulated cluster.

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
    /// Draws the next fault of the schedule from the seed, causes it, and schedules the one after
    /// it. A fault keeps its number even if it is left out or finds no victim.
    pub(crate) fn cause_next_fault(&mut self, number: u32) {
        if self.world.faults_ended {
            return;
        }
        // Another name for this purpose would change the faults of every seed.
        let random = &mut random_stream(self.world.plan.seed, "trouble", u64::from(number));
        let delay = 1 + random.below(2 * self.world.settings.fault_every);
        self.world.clock.schedule_after(delay, ScheduledEvent::CauseFault(number + 1));
        self.world.injected_faults.due = number + 1;
        let fault = choose(random, &self.world.settings.faults).copied();
        let rarity = self.world.settings.draw_rare_fault(self.world.plan.seed, number);
        let left_out = self.world.plan.without.contains(&number);
        let Some(fault) = rarity.or(fault).filter(|_| !left_out) else { return };
        let Some(victim) = self.choose_victim(random) else { return };
        let Some(text) = self.cause_fault(number, fault, victim, random) else { return };
        let told = || TraceEvent::Fault { number, text: format!("{} {text}", fault.name()) };
        self.world.checkers.observer.record_event(told);
        let time = self.world.time();
        self.world.injected_faults.record(number, time, fault.name(), text);
    }

    /// Injects a fault of this kind into the simulated cluster. Returns a description of its victim
    /// and extent, or `None` if there was nothing to do.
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
            FaultKind::Loose => return Some(self.disturb_messages(number, random)),
            FaultKind::Corrupt => {
                let (wire, end) = self.choose_wire(random)?;
                let done = self.world.network.corrupt_next_frame(wire, end);
                return done.then(|| format!("on {wire:?}"));
            }
            FaultKind::Snap => {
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

    /// Injects a fault that most simulation runs do not have, or damages a disk.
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
            FaultKind::LeaverLeads => FaultTrigger::Removal,
            FaultKind::Overlap => FaultTrigger::Following,
            disk => return self.cause_disk_fault(disk, victim, random),
        };
        Some(self.wait_for_trigger(number, trigger, random))
    }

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

    /// Returns the host of the Raft leader with the newest term, if there is a leader.
    pub(crate) fn current_leader(&self) -> Option<usize> {
        let leaders = self.hosts.iter().filter(|host| host.is_leader());
        // A leader that was cut off may still regard itself as leader: the newest term counts.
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

    /// Suspends the process of a simulated server, which does not notice it.
    pub(crate) fn pause_process(&mut self, host: usize, pause: u64) {
        let until = self.world.clock.now() + pause;
        let paused = &mut self.hosts[host].paused_until;
        *paused = until.max(*paused);
        self.world.mark_wake_time_changed(Participant::Host(host));
    }

    /// Kills a simulated server, or cuts the power of its machine if `dark`. Returns `false` if it
    /// did not run.
    pub(crate) fn stop_server(&mut self, host: usize, dark: bool) -> bool {
        let runs = self.hosts[host].process.is_some();
        if runs {
            self.world.set_current_actor(Participant::Host(host));
            self.hosts[host].stop_server(&mut self.world, dark);
        }
        runs
    }

    /// Cuts the power of all servers at once; returns the number of those that ran.
    pub(crate) fn blackout(&mut self) -> usize {
        (0..self.hosts.len()).map(|host| usize::from(self.stop_server(host, true))).sum()
    }

    /// Stops a simulated server and starts it again at once, with a crash point during the start or
    /// soon after.
    fn start_crash_loop(&mut self, victim: usize, random: &mut Random) {
        let dark = random.below(2) == 0;
        self.stop_server(victim, dark);
        self.hosts[victim].sim_disk.set_crash_point(random.below(40), FailureMode::Stop);
        self.start_soon(victim, random);
    }

    /// Starts a stopped server again, mostly before there is another leader.
    pub(crate) fn start_soon(&mut self, host: usize, random: &mut Random) {
        let delay = 1 + random.below(self.world.settings.t / 5);
        self.world.clock.schedule_after(delay, ScheduledEvent::Start { host });
    }

    /// Makes the disk of the victim hang, or those of a minority of the followers, depending on the
    /// schedule.
    fn hang_disks(&mut self, victim: usize, random: &mut Random) -> Option<String> {
        let mut victims = vec![victim];
        if self.world.settings.victims != Victims::Follower {
            self.replace_hung_disks(random);
        } else {
            // A healthy leader can do without this many followers.
            let many = (self.hosts.len() - 1) / 2;
            let leader = self.current_leader()?;
            let others = (0..self.hosts.len()).map(|step| (victim + step) % self.hosts.len());
            victims = others.filter(|host| *host != leader).collect();
            // Disks that hang already come first, so that no more than this number hang at any
            // time.
            victims.sort_by_key(|host| self.world.disk_hangs_until(*host).is_none());
            victims.truncate(many);
        }
        let t = self.world.settings.t;
        let hang = 2 * t + random.below(6 * t);
        let for_good = random.below(4) == 0;
        for host in &victims {
            match for_good {
                true => self.world.hang_disk_for_good(*host),
                false => self.world.hang_disk(*host, hang),
            }
        }
        let time = if for_good { "good".to_owned() } else { format!("{hang} ms") };
        let names: Vec<String> = victims.into_iter().map(address).collect();
        Some(format!("{} for {time}", names.join(" ")))
    }

    /// Replaces the disk that hangs for good, because only one may do so at a time: its machine is
    /// switched off, and soon starts again with a working disk.
    fn replace_hung_disks(&mut self, random: &mut Random) {
        for host in 0..self.hosts.len() {
            if self.world.disk_hangs_for_good(host) && self.stop_server(host, true) {
                self.hosts[host].sim_disk.clear_crash_point();
                self.start_soon(host, random);
            }
        }
    }

    /// Disturbs the links that a partition of this shape would cut, for a random time: cuts them,
    /// silences them or slows them down.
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
        let text = || format!("{shape:?} {}, {} ways, {time} ms", address(one), pairs.len());
        (!pairs.is_empty()).then(text)
    }

    /// Disturbs the links between a host and all other hosts.
    pub(crate) fn disturb_all_links(&mut self, number: u32, host: usize, fault: LinkFault) {
        for other in 0..self.hosts.len() {
            self.world.network.link_faults.add_between_hosts(number, host, other, fault);
        }
    }

    /// Lets nothing pass from the clients to the servers, except from the client `spared`.
    pub(super) fn silence_clients(&mut self, number: u32, spared: Option<usize>) {
        for client in (0..self.clients.len()).filter(|client| Some(*client) != spared) {
            for host in 0..self.hosts.len() {
                let (from, to) = (Participant::Client(client), Participant::Host(host));
                self.world.network.link_faults.add_fault(number, (from, to), LinkFault::Silence);
            }
        }
    }

    /// Begins a network partition that is cut and restored in quick succession.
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
        let text = format!("{shape:?} {}, {} ways, {time} ms", address(one), pairs.len());
        let flapping = !pairs.is_empty();
        if flapping {
            let random = Random::new(random.next_u64());
            let flap = FlappingLinks { random, pairs, is_cut: false };
            self.world.injected_faults.flaps.insert(number, flap);
            self.world.clock.schedule_after(time, ScheduledEvent::EndFault(number));
            self.toggle_flapping_links(number);
        }
        flapping.then_some(text)
    }

    /// Cuts or restores the links of a flapping network partition, alternately.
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

    /// Begins to lose, duplicate and reorder random consensus messages, for a random time.
    fn disturb_messages(&mut self, number: u32, random: &mut Random) -> String {
        let mut one_in = || pick(random, [0, 3, 20]);
        let loose = MessageFaults { lost: one_in(), duplicated: one_in(), reordered: one_in() };
        let t = self.world.settings.t;
        let time = t / 5 + random.below(3 * t);
        self.world.network.link_faults.add_message_faults(number, loose);
        self.world.clock.schedule_after(time, ScheduledEvent::EndFault(number));
        format!("{loose:?} for {time} ms")
    }

    /// Returns a random open connection of the simulated network, and one of its ends.
    fn choose_wire(&self, random: &mut Random) -> Option<(WireId, WireEnd)> {
        let wire = *choose(random, &self.world.network.wires())?;
        Some((wire, if random.below(4) == 0 { WireEnd::Listener } else { WireEnd::Dialler }))
    }

    /// Blocks a sender for a while, as if the buffer of its socket were full.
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
