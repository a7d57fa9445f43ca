//! Wrong states: the state of any member changes without a log entry. It stays wrong in the member's snapshots, and at
//! the members that install them. After the faults, an operator follows the guide: `raft verify`, and `raft member
//! resync` for each member that has stopped.

use std::collections::BTreeSet;

use raftwright_protocol::client_core::Op;
use raftwright_protocol::verification::{Verdict, Verification};
use raftwright_protocol::{Answer, Request};

use super::FaultKind;
use crate::cluster::Cluster;
use crate::host::observed_store::Flaw;
use crate::probes::Probe;

/// Election timeouts within which all states must be right again.
const MEND_TIMEOUTS_MAX: u64 = 60;

impl Cluster {
    /// Makes the state of a serving member differ from all others. Returns its address.
    pub(crate) fn make_state_wrong(&self, number: u32, victim: usize) -> Option<String> {
        let host = &self.hosts[victim];
        host.store_observer().filter(|store| store.is_readable())?.set_flaw(Flaw(number + 1));
        Some(host.address.clone())
    }

    /// Returns `true` if a state was made wrong in this run.
    pub(crate) fn had_wrong_state(&self) -> bool {
        self.world.injected_faults.kinds.contains_key(FaultKind::WrongState.name())
    }

    /// Compares and resyncs until all members have the right state. Returns `false` if that is not promised,
    /// because no majority has it.
    pub(crate) fn mend_wrong_states(&mut self) -> bool {
        let give_up = self.world.time() + MEND_TIMEOUTS_MAX * self.world.settings.t;
        let mut is_undecided = false;
        while self.run_briefly() {
            let flaws = self.flaws_of_members();
            let limit = match flaws.as_deref() {
                Ok([Flaw::NONE]) => return true,
                Ok([_]) => Some(Probe::WrongMajority),
                Ok(_) if is_undecided && self.all_report_a_difference() => {
                    Some(Probe::StatesUndecided)
                }
                _ if self.world.time() < give_up => None,
                _ if self.needs_stopped_member() => Some(Probe::OutvotedNeeded),
                _ => {
                    let what = format!("healed, but the states are not all right: {flaws:?}");
                    self.world.checkers.fail("resync mends", what);
                    None
                }
            };
            if let Some(limit) = limit {
                self.world.checkers.probe(limit);
                break;
            }
            for member in self.stopped_members() {
                self.ask_leader(Request::Resync { member });
            }
            if flaws.is_ok()
                && let Some(Answer::Verified(result)) = self.ask_leader(Request::Verify)
            {
                is_undecided = has_no_majority(&result);
            }
        }
        false
    }

    /// Returns the different flaws of the members, once all serve and have applied the same entries.
    fn flaws_of_members(&self) -> Result<Vec<Flaw>, String> {
        if let Some(address) = self.stopped_members().first() {
            return Err(format!("{address} does not serve"));
        }
        self.check_no_pending_change()?;
        let members = self.find_agreeing_members()?;
        let stores = members.iter().filter_map(|(host, _)| self.hosts[*host].store_observer());
        Ok(Vec::from_iter(BTreeSet::from_iter(stores.map(|store| store.flaw()))))
    }

    /// Returns the addresses under which the leader knows the members that have stopped serving.
    fn stopped_members(&self) -> Vec<String> {
        let leader = self.current_leader().and_then(|host| self.hosts[host].raft());
        let stopped = self.hosts.iter().filter(|host| host.has_stopped_serving());
        let known = stopped.filter_map(|host| leader?.membership().members.get(&host.raft()?.id()));
        known.map(|member| member.address.clone()).collect()
    }

    /// Returns `true` if the members that still serve are too few to elect the leader that a resync needs.
    fn needs_stopped_member(&self) -> bool {
        self.current_leader().is_none()
            && self.hosts.iter().any(|host| host.has_stopped_serving())
            && !self.has_running_majority()
    }

    fn all_report_a_difference(&self) -> bool {
        let members = self.find_agreeing_members().unwrap_or_default();
        let mut members = members.iter().filter_map(|(host, _)| self.hosts[*host].member());
        members.all(|member| member.replica().status().state_differs_at.is_some())
    }

    /// Sends a request of the operator to the leader, and waits for its answer. Pauses after an error.
    fn ask_leader(&mut self, request: Request) -> Option<Answer> {
        let client = self.add_client_of_host(self.current_leader()?);
        self.submit(client, Op::Send(request));
        while self.clients[client].pending() > 0 && self.run_briefly() {}
        let (_, result) = self.clients[client].take_ended().pop()?;
        if result.is_err() {
            self.run_until(self.world.time() + self.world.settings.t);
        }
        result.ok().map(|success| success.answer)
    }
}

fn has_no_majority(result: &Verification) -> bool {
    result.members.iter().any(|member| member.verdict == Verdict::Differs)
}
