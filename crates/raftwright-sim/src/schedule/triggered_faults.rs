//! Injected faults that wait for a trigger: a situation that seldom coincides with a fault by
//! chance.

use raftwright_core::{ChangeKind, Random};

use super::injected_faults::{FaultTrigger, TriggeredFault};
use crate::cluster::Cluster;
use crate::host::address;
use crate::network::{LinkFault, Participant, WireEnd};
use crate::world::clock::ScheduledEvent;

/// Time between two checks for a trigger, in milliseconds.
const POLL_INTERVAL: u64 = 10;

/// Result of a triggered fault: a description of what was done, and the next trigger, if the fault
/// has several steps.
pub(super) type TriggerResult = (String, Option<FaultTrigger>);

impl Cluster {
    /// Makes an injected fault wait until its trigger occurs in the simulated cluster. Returns a
    /// description with the time limit.
    pub(super) fn wait_for_trigger(
        &mut self,
        number: u32,
        trigger: FaultTrigger,
        random: &mut Random,
    ) -> String {
        let t = self.world.settings.t;
        let time_limit = 2 * t + random.below(6 * t);
        let until = self.world.time() + time_limit;
        let random = Random::new(random.next_u64());
        let fault = TriggeredFault { trigger, until, random };
        self.world.injected_faults.triggered_faults.insert(number, fault);
        self.world.clock.schedule_after(0, ScheduledEvent::CheckTrigger(number));
        format!("if its trigger occurs within {time_limit} ms")
    }

    /// Checks if the trigger of a waiting fault has occurred, and causes the fault if so.
    pub(crate) fn check_trigger(&mut self, number: u32) {
        let waiting = &mut self.world.injected_faults.triggered_faults;
        let Some(mut fault) = waiting.remove(&number) else { return };
        if self.world.faults_ended || fault.until <= self.world.time() {
            if fault.trigger.has_link_faults() {
                self.end_fault(number);
            }
            return;
        }
        let random = &mut fault.random;
        let last = |text| (text, None);
        let result = match fault.trigger {
            FaultTrigger::Promotion => self.stop_joining_server(random).map(last),
            FaultTrigger::Removal => self
                .let_leaving_member_lead(random)
                .map(|text| (text, Some(FaultTrigger::HandOver))),
            FaultTrigger::HandOver => self.interrupt_leadership_transfer().map(last),
            FaultTrigger::Following => self.block_acknowledgements(number, random),
            FaultTrigger::Lagging(leader, follower) => {
                self.force_unneeded_snapshot(number, leader, follower).map(last)
            }
            FaultTrigger::Behind(follower) => self.reconnect_follower(number, follower),
            FaultTrigger::SnapshotOffered(follower) => self.delay_snapshot_job(follower),
            FaultTrigger::SnapshotArrives(follower) => {
                self.interrupt_snapshot(number, follower).map(last)
            }
            FaultTrigger::Quiet => self.request_leadership_transfer(),
            FaultTrigger::HandsOver(old, client) => {
                self.delay_successor(number, old, client, random)
            }
            FaultTrigger::Campaign(transfer) => self.isolate_old_leader(number, transfer),
            FaultTrigger::Succeeded(transfer) => self.write_through_new_leader(transfer),
            FaultTrigger::Overwritten(transfer, writer) => {
                self.read_old_leader(transfer, writer).map(last)
            }
        };
        if let Some((text, next)) = result {
            self.world.trace(format_args!("fault {number} happens: {text}"));
            let Some(next) = next else { return };
            let time_limit = 8 * self.world.settings.t;
            (fault.trigger, fault.until) = (next, self.world.time() + time_limit);
        }
        let pause = if fault.trigger.is_short() { 1 } else { POLL_INTERVAL };
        self.world.injected_faults.triggered_faults.insert(number, fault);
        self.world.clock.schedule_after(pause, ScheduledEvent::CheckTrigger(number));
    }

    /// Stops a server for good while it is being added to the cluster and does not vote yet.
    fn stop_joining_server(&mut self, random: &mut Random) -> Option<String> {
        let membership = self.hosts[self.current_leader()?].raft()?.membership();
        let pending = membership.pending_change.as_ref().filter(|_| !membership.is_joint())?;
        let ChangeKind::Promote(id) = pending.kind else { return None };
        let host = self.host_at(&membership.members.get(&id)?.address)?;
        if self.dead.insert(host) {
            self.stop_server(host, random.below(2) == 0);
        }
        Some(address(host))
    }

    /// Pauses all servers except the voter that is being removed, so that this voter becomes the
    /// leader.
    fn let_leaving_member_lead(&mut self, random: &mut Random) -> Option<String> {
        let leaving = (0..self.hosts.len()).find(|host| self.is_leaving_member(*host, false))?;
        let t = self.world.settings.t;
        let pause = 2 * t + random.below(t);
        for host in (0..self.hosts.len()).filter(|host| *host != leaving) {
            self.pause_process(host, pause);
        }
        Some(format!("all but {} stand still for {pause} ms", address(leaving)))
    }

    /// Breaks the connections on which a leader that is being removed orders its successor to take
    /// over. The leader then has to complete its own removal.
    fn interrupt_leadership_transfer(&mut self) -> Option<String> {
        let leaving = (0..self.hosts.len()).find(|host| self.is_leaving_member(*host, true))?;
        let target = self.transfer_target(leaving)?;
        self.break_connections_between(leaving, target);
        Some(format!("{} is not told to take over from {}", address(target), address(leaving)))
    }

    /// Breaks all connections that the host `dialler` opened to the host `listener`.
    pub(super) fn break_connections_between(&mut self, dialler: usize, listener: usize) {
        for wire in self.world.network.wires() {
            let place = |end| self.world.network.participant_at(wire, end);
            if [place(WireEnd::Dialler), place(WireEnd::Listener)]
                == [dialler, listener].map(|host| Some(Participant::Host(host)))
            {
                self.break_connection(wire);
            }
        }
    }

    /// Drops the acknowledgements of one follower, which continues to receive entries from its
    /// leader.
    fn block_acknowledgements(
        &mut self,
        number: u32,
        random: &mut Random,
    ) -> Option<TriggerResult> {
        let leader = self.current_leader()?;
        let others: Vec<usize> =
            self.voting_hosts(leader)?.filter(|host| *host != leader).collect();
        // A leader with a single follower that is silent loses its leadership.
        if others.len() < 2 {
            return None;
        }
        let follower = others[random.below(others.len() as u64) as usize];
        let (from, to) = (Participant::Host(follower), Participant::Host(leader));
        self.world.network.link_faults.add_fault(number, (from, to), LinkFault::DropMessages);
        let text = format!("{} does not hear {}", address(leader), address(follower));
        Some((text, Some(FaultTrigger::Lagging(leader, follower))))
    }

    /// Makes a leader send a snapshot to a follower that has the entries already. The leader has
    /// compacted entries without knowing that this follower has them. The snapshot ends within the
    /// follower's log, above its commit index. Connections between the two break, and clients are
    /// silenced, so that nothing else happens until the snapshot has arrived.
    fn force_unneeded_snapshot(
        &mut self,
        number: u32,
        leader: usize,
        follower: usize,
    ) -> Option<String> {
        let leads = self.hosts[leader].raft()?;
        let member = self.hosts[follower].member()?;
        let (id, follows) = (member.identity().id, member.replica().raft());
        let at = self.world.checkers.newest_snapshot(leader);
        let peer = leads.status().peers.into_iter().find(|peer| peer.id == id)?;
        let is_needed = leads.is_leader() && peer.match_index < leads.log_start().index;
        let is_new = follows.commit_index() < at.index;
        let is_within =
            follows.durable_index() >= at.index && follows.last_log_id().index > at.index;
        if !is_needed || !is_new || !is_within || follows.term_at(at.index) != Ok(at.term) {
            return None;
        }
        let (one, other) = (Participant::Host(leader), Participant::Host(follower));
        self.world.network.link_faults.add_fault(number, (one, other), LinkFault::DropMessages);
        self.silence_clients(number, None);
        self.break_connections_between(leader, follower);
        self.break_connections_between(follower, leader);
        let time = 4 * self.world.settings.t;
        self.world.clock.schedule_after(time, ScheduledEvent::EndFault(number));
        Some(format!("{} needs no snapshot of {at} from {}", address(follower), address(leader)))
    }

    /// Returns `true` if a host's member votes in the old half of its joint configuration but not
    /// in the new one, and its leadership matches `leads`.
    fn is_leaving_member(&self, host: usize, leads: bool) -> bool {
        self.hosts[host].raft().is_some_and(|raft| {
            let (id, membership) = (raft.id(), raft.membership());
            let voted = membership.old_voters.as_ref().is_some_and(|old| old.contains(&id));
            voted && !membership.voters.contains(&id) && raft.is_leader() == leads
        })
    }

    /// Returns the hosts of the voters in the configuration that a host's member uses.
    pub(super) fn voting_hosts(&self, host: usize) -> Option<impl Iterator<Item = usize>> {
        let membership = self.hosts[host].raft()?.membership();
        let voters = membership.voters.iter().filter_map(|id| membership.members.get(id));
        Some(voters.filter_map(|member| self.host_at(&member.address)))
    }

    /// Returns the host to which a leader is handing over.
    pub(super) fn transfer_target(&self, leader: usize) -> Option<usize> {
        let raft = self.hosts[leader].raft()?;
        self.host_at(&raft.membership().members.get(&raft.handing_over()?)?.address)
    }
}
