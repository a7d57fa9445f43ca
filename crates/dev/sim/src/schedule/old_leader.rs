//! A fault in several steps that tries to get a stale read from a deposed leader.
//!
//! Members normally do not vote for a candidate if they have heard from a leader recently. A
//! leadership transfer is the exception (thesis 3.10). If the order to campaign is delayed, the old
//! leader abandons the transfer and is in contact with all members again when its successor is
//! elected. Recent contact with a majority is therefore not enough for a leader to serve reads.
//!
//! For example, with the leader n1 and an election timeout of 1 s:
//!
//! 1. A client asks n1 to transfer leadership, and n1 tells n2 to campaign.
//! 2. n2 is paused for about 1.1 s. In the meantime, n1 abandons the transfer and continues as the
//!    leader.
//! 3. n2 resumes and campaigns. At that moment, n1 is partitioned from the other servers.
//! 4. n2 wins the election, and a client overwrites all keys through n2.
//! 5. A client reads the keys from n1, which must not return the old values, or renew a lease.

use raftwright_core::Random;
use raftwright_protocol::Request;
use raftwright_protocol::client_core::Op;
use raftwright_store::{Command, Txn};

use super::injected_faults::{FaultTrigger, LeadershipTransfer};
use super::triggered_faults::TriggerResult;
use crate::client::workload::{KEYS, read_of_key};
use crate::cluster::Cluster;
use crate::host::address;
use crate::network::{LinkFault, Participant};
use crate::probes::Probe;
use crate::world::clock::ScheduledEvent;

impl Cluster {
    /// Makes a new client ask the leader to transfer leadership. Waits until at least three voters
    /// are running, so that a successor can be elected without the old leader.
    pub(super) fn request_leadership_transfer(&mut self) -> Option<TriggerResult> {
        let old = self.current_leader()?;
        if self.is_changing() {
            return None;
        }
        if self.voting_hosts(old)?.filter(|host| self.hosts[*host].member().is_some()).count() < 3 {
            return None;
        }
        let client = self.add_client_of_host(old);
        self.submit(client, Op::Send(Request::Transfer { to: None }));
        let text = format!("{} is asked to transfer leadership", address(old));
        Some((text, Some(FaultTrigger::HandsOver(old, client))))
    }

    /// Pauses the target of the leadership transfer until the old leader has abandoned the
    /// transfer.
    ///
    /// Also blocks all clients except `client`. Their writes would leave the successor's log
    /// behind.
    pub(super) fn delay_successor(
        &mut self,
        number: u32,
        old: usize,
        client: usize,
        random: &mut Random,
    ) -> Option<TriggerResult> {
        let target = self.transfer_target(old)?;
        // The leader sends the order to campaign only once the target has its whole log.
        let (leader, id) = (self.hosts[old].raft()?, self.hosts[target].raft()?.id());
        let last_index = leader.last_log_id().index;
        if !leader.status().peers.iter().any(|it| it.id == id && it.match_index == last_index) {
            return None;
        }

        let t = self.world.settings.t;
        let pause = t + t / 10 + random.below(t / 10);
        self.pause_process(target, pause);
        let (from, to) = (Participant::Host(target), Participant::Host(old));
        self.world.network.link_faults.add_fault(number, (from, to), LinkFault::Silence);
        self.silence_clients(number, Some(client));
        self.world.clock.schedule_after(4 * t, ScheduledEvent::EndFault(number));
        let text = format!("{} is paused for {pause} ms", address(target));
        Some((text, Some(FaultTrigger::Campaign(LeadershipTransfer { old, target, client }))))
    }

    /// Partitions the old leader once the target of the leadership transfer starts an election.
    pub(super) fn isolate_old_leader(
        &mut self,
        number: u32,
        transfer: LeadershipTransfer,
    ) -> Option<TriggerResult> {
        let LeadershipTransfer { old, target, .. } = transfer;
        let term = |host: usize| Some(self.hosts[host].raft()?.term());
        if term(target)? <= term(old)? {
            return None;
        }
        self.disturb_all_links(number, old, LinkFault::Silence);
        let text = format!("{} is partitioned while {} campaigns", address(old), address(target));
        Some((text, Some(FaultTrigger::Succeeded(transfer))))
    }

    /// Writes new values for all keys through the new leader, once it is elected. The old leader
    /// does not see these writes.
    pub(super) fn write_through_new_leader(
        &mut self,
        transfer: LeadershipTransfer,
    ) -> Option<TriggerResult> {
        let target = transfer.target;
        if !self.hosts[target].raft()?.is_leader() {
            return None;
        }
        let writer = self.add_client_of_host(target);
        for (index, key) in KEYS.into_iter().enumerate() {
            self.messages += 1;
            self.values[index] = self.messages;
            let txn = Txn::put(key, self.messages.to_string());
            self.submit(writer, Op::Write(Command::from(txn).encode()));
        }
        let text = format!("{} is the new leader and receives writes", address(target));
        Some((text, Some(FaultTrigger::Overwritten(transfer, writer))))
    }

    /// Sends reads and a renewal to the partitioned old leader once `writer` has finished. The old
    /// leader must not respond from its stale state.
    pub(super) fn read_old_leader(
        &mut self,
        transfer: LeadershipTransfer,
        writer: usize,
    ) -> Option<String> {
        let LeadershipTransfer { old, client, .. } = transfer;
        if self.clients[writer].pending() > 0 {
            return None;
        }
        self.world.checkers.probe_if(self.hosts[old].raft()?.is_leader(), Probe::OldLeaderRead);
        if self.world.settings.has_leases {
            let renewal = Command::RenewLeases(vec![self.leases, self.unique_lease_id()]);
            self.submit(client, Op::Send(Request::without_session(renewal.encode())));
        }
        for key in KEYS {
            self.submit(client, read_of_key(key));
        }
        Some(format!("the old leader {} receives reads", address(old)))
    }
}
