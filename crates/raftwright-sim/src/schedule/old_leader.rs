//! A read at a former leader that does not know of its successor: hand-over, cut-off, read.
//!
//! Members do not vote against a leader that contacted them a moment ago, unless that leader itself
//! ordered the hand-over (thesis 3.10). If the order arrives late, its sender leads again by then,
//! and has contact with all members. So recent contact does not allow a leader to answer reads.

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
    /// Makes a simulated client ask the leader to transfer leadership. Requires enough other
    /// members to elect a successor.
    pub(super) fn request_leadership_transfer(&mut self) -> Option<TriggerResult> {
        let old = self.current_leader().filter(|_| !self.is_changing())?;
        if self.voting_hosts(old)?.filter(|host| self.hosts[*host].member().is_some()).count() < 3 {
            return None;
        }
        let client = self.add_client_of_host(old);
        self.submit(client, Op::Send(Request::Transfer { to: None }));
        let text = format!("{} is asked to hand over", address(old));
        Some((text, Some(FaultTrigger::HandsOver(old, client))))
    }

    /// Pauses the target of a leadership transfer until the old leader has stopped waiting for it.
    /// All other clients are silenced, because the successor would lack their writes.
    pub(super) fn delay_successor(
        &mut self,
        number: u32,
        old: usize,
        client: usize,
        random: &mut Random,
    ) -> Option<TriggerResult> {
        let target = self.transfer_target(old)?;
        // The order to campaign is on its way only when the target has the whole log.
        let (leader, id) = (self.hosts[old].raft()?, self.hosts[target].raft()?.id());
        leader
            .status()
            .peers
            .iter()
            .find(|it| it.id == id && it.match_index == leader.last_log_id().index)?;
        let t = self.world.settings.t;
        let pause = t + t / 10 + random.below(t / 10);
        self.pause_process(target, pause);
        let (from, to) = (Participant::Host(target), Participant::Host(old));
        self.world.network.link_faults.add_fault(number, (from, to), LinkFault::Silence);
        self.silence_clients(number, Some(client));
        self.world.clock.schedule_after(4 * t, ScheduledEvent::EndFault(number));
        let text = format!("{} stands still for {pause} ms", address(target));
        Some((text, Some(FaultTrigger::Campaign(LeadershipTransfer { old, target, client }))))
    }

    /// Cuts off the old leader once the target of the leadership transfer campaigns.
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
        let text = format!("{} is cut off, and {} campaigns", address(old), address(target));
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
        for (place, key) in KEYS.into_iter().enumerate() {
            self.messages += 1;
            self.values[place] = self.messages;
            let txn = Txn::put(key, self.messages.to_string());
            self.submit(writer, Op::Write(Command::from(txn).encode()));
        }
        let text = format!("{} leads, and is written to", address(target));
        Some((text, Some(FaultTrigger::Overwritten(transfer, writer))))
    }

    /// Sends reads to the isolated old leader, which must not answer with outdated values.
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
        for key in KEYS {
            self.submit(client, read_of_key(key));
        }
        Some(format!("{} is read", address(old)))
    }
}
