//! Faults that wait for a *trigger*: a situation in the cluster that a randomly timed fault would
//! seldom hit.
//!
//! The simulator polls the cluster until the trigger occurs or a time limit expires. A fault can
//! have several steps, each with its own trigger. For example, this fault makes a leader complete
//! its own removal:
//!
//! 1. Wait for [`FaultTrigger::Removal`]: the follower n3 is being removed. Pause all other
//!    servers, so that n3 becomes the leader.
//! 2. Wait for [`FaultTrigger::HandOver`]: n3 starts to transfer leadership to n1. Break the
//!    connection from n3 to n1, so that n1 is not told to take over.
//!
//! The function for each step returns `None` if its trigger has not occurred yet.

use raftwright_core::{ChangeKind, Random};

use super::injected_faults::{FaultTrigger, TriggeredFault};
use crate::cluster::Cluster;
use crate::host::address;
use crate::network::{LinkFault, Participant, WireEnd};
use crate::world::clock::ScheduledEvent;

/// Time between two checks for a trigger, in milliseconds.
const POLL_INTERVAL: u64 = 10;

/// The result of one step of a triggered fault: a description for the trace, and the trigger of the
/// next step, if there is one.
pub(super) type TriggerResult = (String, Option<FaultTrigger>);

impl Cluster {
    /// Registers a fault that waits for `trigger`, with a random time limit. Returns a description
    /// for the trace.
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

    /// Runs the next step of a waiting fault if its trigger has occurred, and schedules the next
    /// check. Abandons the fault if its time limit has expired.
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
            FaultTrigger::Addition => self.withhold_commit_of_addition(number).map(last),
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
            self.world.trace(format_args!("fault {number} is triggered: {text}"));
            let Some(next) = next else { return };
            let time_limit = 8 * self.world.settings.t;
            (fault.trigger, fault.until) = (next, self.world.time() + time_limit);
        }
        let pause = if fault.trigger.is_short() { 1 } else { POLL_INTERVAL };
        self.world.injected_faults.triggered_faults.insert(number, fault);
        self.world.clock.schedule_after(pause, ScheduledEvent::CheckTrigger(number));
    }

    /// Permanently stops a server that is being added to the cluster and is not a voter yet.
    fn stop_joining_server(&mut self, random: &mut Random) -> Option<String> {
        let membership = self.hosts[self.current_leader()?].raft()?.membership();
        if membership.is_joint() {
            return None;
        }
        let pending = membership.pending_change.as_ref()?;
        let ChangeKind::Promote(id) = pending.kind else { return None };
        let host = self.host_at(&membership.members.get(&id)?.address)?;
        if self.dead.insert(host) {
            self.stop_server(host, random.below(2) == 0);
        }
        Some(address(host))
    }

    /// Drops the leader's messages to the other voters just before it commits the addition of a
    /// server. The next leader is then connected to a member whose addition it must still commit.
    fn withhold_commit_of_addition(&mut self, number: u32) -> Option<String> {
        let leader = self.current_leader()?;
        let raft = self.hosts[leader].raft()?;
        let membership = raft.membership();
        let added_at = membership.members.keys().map(|id| membership.added_at(*id)).max()?;
        if added_at <= raft.commit_index() {
            return None;
        }
        let others: Vec<usize> =
            self.voting_hosts(leader)?.filter(|host| *host != leader).collect();
        let has_entry = |host: &&usize| {
            self.hosts[**host].raft().is_some_and(|it| it.term_at(added_at) == Ok(raft.term()))
        };
        // Without the leader, the others must still be a majority.
        if others.len() < 2 || 2 * others.iter().filter(has_entry).count() < others.len() {
            return None;
        }

        for other in others {
            let link = (Participant::Host(leader), Participant::Host(other));
            self.world.network.link_faults.add_fault(number, link, LinkFault::DropMessages);
        }
        let time = 4 * self.world.settings.t;
        self.world.clock.schedule_after(time, ScheduledEvent::EndFault(number));
        Some(format!("no voter hears from {} that entry {added_at} is committed", address(leader)))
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
        Some(format!("all servers except {} are paused for {pause} ms", address(leaving)))
    }

    /// Breaks the connections on which a leader that is being removed tells its successor to take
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
            let participant = |end| self.world.network.participant_at(wire, end);
            if [participant(WireEnd::Dialler), participant(WireEnd::Listener)]
                == [dialler, listener].map(|host| Some(Participant::Host(host)))
            {
                self.break_connection(wire);
            }
        }
    }

    /// Drops the acknowledgments of one follower, which continues to receive entries from its
    /// leader.
    fn block_acknowledgements(
        &mut self,
        number: u32,
        random: &mut Random,
    ) -> Option<TriggerResult> {
        let leader = self.current_leader()?;
        let others: Vec<usize> =
            self.voting_hosts(leader)?.filter(|host| *host != leader).collect();
        // If its only follower were silent, the leader would step down.
        if others.len() < 2 {
            return None;
        }
        let follower = others[random.below(others.len() as u64) as usize];
        let (from, to) = (Participant::Host(follower), Participant::Host(leader));
        self.world.network.link_faults.add_fault(number, (from, to), LinkFault::DropMessages);
        let text = format!("{} receives no messages from {}", address(leader), address(follower));
        Some((text, Some(FaultTrigger::Lagging(leader, follower))))
    }

    /// Makes a leader send a snapshot to a follower that already has the snapshot's entries.
    ///
    /// Waits until the leader has compacted entries without knowing that the follower has them, and
    /// the snapshot's last entry is in the follower's log, above its commit index. Then breaks the
    /// connections between the two and blocks the clients, so that nothing else happens until the
    /// snapshot has arrived.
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
        Some(format!(
            "{} gets an unneeded snapshot at {at} from {}",
            address(follower),
            address(leader)
        ))
    }

    /// Returns `true` if the member on `host` is a voter in the old half of its joint configuration
    /// but not in the new half. The member must be the leader if `leads` is `true`, and must not be
    /// otherwise.
    fn is_leaving_member(&self, host: usize, leads: bool) -> bool {
        self.hosts[host].raft().is_some_and(|raft| {
            let (id, membership) = (raft.id(), raft.membership());
            let voted = membership.old_voters.as_ref().is_some_and(|old| old.contains(&id));
            voted && !membership.voters.contains(&id) && raft.is_leader() == leads
        })
    }

    /// Returns the hosts of the voters in the configuration that the member on `host` uses.
    pub(super) fn voting_hosts(&self, host: usize) -> Option<impl Iterator<Item = usize>> {
        let membership = self.hosts[host].raft()?.membership();
        let voters = membership.voters.iter().filter_map(|id| membership.members.get(id));
        Some(voters.filter_map(|member| self.host_at(&member.address)))
    }

    /// Returns the host to which `leader` is transferring leadership, if any.
    pub(super) fn transfer_target(&self, leader: usize) -> Option<usize> {
        let raft = self.hosts[leader].raft()?;
        self.host_at(&raft.membership().members.get(&raft.handing_over()?)?.address)
    }
}
