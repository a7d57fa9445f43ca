//! Simulates a *wrong state*: a member's state machine changes without a log entry, so that it
//! differs from the other members.
//!
//! The simulator marks such a state with a [`Flaw`]. The flaw is preserved in the member's
//! snapshots, and spreads to members that install them. After the faults have ended, a simulated
//! operator follows the troubleshooting guide: run `raft verify`, then run `raft member resync` for
//! each member that has stopped serving. If no state has a majority, the operator chooses a correct one.

use std::collections::BTreeSet;

use raftwright_protocol::client_core::Op;
use raftwright_protocol::format::has_format_5;
use raftwright_protocol::verification::{Verdict, Verification};
use raftwright_protocol::{Answer, Request};

use super::FaultKind;
use crate::cluster::Cluster;
use crate::host::Host;
use crate::host::observed_store::Flaw;
use crate::probes::Probe;

/// Time limit for restoring the correct state on all members, in election timeouts.
const RECOVERY_TIMEOUTS_MAX: u64 = 60;

impl Cluster {
    /// Makes the state of the member on `victim` differ from all other members. Returns the
    /// member's address, or `None` if it has no readable store.
    pub(crate) fn make_state_wrong(&self, number: u32, victim: usize) -> Option<String> {
        let host = &self.hosts[victim];
        host.store_observer().filter(|store| store.is_readable())?.set_flaw(Flaw(number + 1));
        Some(host.address.clone())
    }

    /// Returns `true` if a wrong state was injected in this run.
    pub(crate) fn had_wrong_state(&self) -> bool {
        self.world.injected_faults.kinds.contains_key(FaultKind::WrongState.name())
    }

    /// Acts as the operator: verifies the state hashes and resyncs members until all members have
    /// the correct state.
    ///
    /// Returns `false` after a violation, and in the cases in which recovery is not guaranteed: a
    /// majority has the same wrong state, no correct state can be chosen, or the members that stopped
    /// serving are needed to elect a leader.
    pub(crate) fn resync_wrong_states(&mut self) -> bool {
        let give_up = self.world.time() + RECOVERY_TIMEOUTS_MAX * self.world.settings.t;
        let mut is_undecided = false;
        while self.run_briefly() {
            let flaws = self.flaws_of_members();
            let limit = match flaws.as_deref() {
                // If the wrong member was removed, only another comparison ends the dispute.
                Ok([Flaw::NONE]) if self.is_disputed() && self.world.time() < give_up => None,
                Ok([Flaw::NONE]) => return true,
                Ok([_]) => Some(Probe::WrongMajority),
                Ok(_) if is_undecided && self.all_report_a_difference() => {
                    self.world.checkers.probe(Probe::StatesUndecided);
                    let Some(member) = self.correct_voter().filter(|_| self.world.time() < give_up)
                    else {
                        break;
                    };
                    let answer = self.ask_leader(Request::ChooseState { member });
                    let is_chosen =
                        matches!(answer, Some(Answer::Verified(it)) if it.chosen.is_some());
                    self.world.checkers.probe_if(is_chosen, Probe::StateChosen);
                    is_undecided = false;
                    continue;
                }
                _ if self.world.time() < give_up => None,
                _ if self.needs_stopped_member() => Some(Probe::MismatchedMemberNeeded),
                _ => {
                    let what = format!("wrong states remain after the faults ended: {flaws:?}");
                    self.world.checkers.fail("resync", what);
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

    /// Returns the distinct flaws of all members. Returns an error with the reason unless all
    /// members are serving and have applied the same entries.
    fn flaws_of_members(&self) -> Result<Vec<Flaw>, String> {
        if let Some(address) = self.stopped_members().first() {
            return Err(format!("{address} has stopped serving"));
        }
        self.check_no_pending_change()?;
        let members = self.find_agreeing_members()?;
        let stores = members.iter().filter_map(|(host, _)| self.hosts[*host].store_observer());
        Ok(Vec::from_iter(BTreeSet::from_iter(stores.map(|store| store.flaw()))))
    }

    /// Returns the addresses, from the leader's configuration, of the members that have stopped
    /// serving.
    fn stopped_members(&self) -> Vec<String> {
        let leader = self.current_leader().and_then(|host| self.hosts[host].raft());
        let stopped = self.hosts.iter().filter(|host| host.has_stopped_serving());
        let known = stopped.filter_map(|host| leader?.membership().members.get(&host.raft()?.id()));
        known.map(|member| member.address.clone()).collect()
    }

    /// Returns the address of a voter with the correct state, if the cluster's version allows a choice.
    fn correct_voter(&self) -> Option<String> {
        let leader = self.hosts[self.current_leader()?].member()?.replica();
        let voters = leader.raft().membership();
        let is_correct =
            |host: &&Host| host.store_observer().is_some_and(|it| it.flaw() == Flaw::NONE);
        let mut ids =
            self.hosts.iter().filter(is_correct).filter_map(|host| Some(host.raft()?.id()));
        let id = ids.find(|id| voters.is_voter(*id) && has_format_5(leader.summary().format()))?;
        Some(voters.members.get(&id)?.address.clone())
    }

    /// Returns `true` if too few members are still serving to elect a leader, which a resync
    /// requires.
    fn needs_stopped_member(&self) -> bool {
        self.current_leader().is_none()
            && self.hosts.iter().any(|host| host.has_stopped_serving())
            && !self.has_running_majority()
    }

    /// Returns `true` if the leader's status reports a state hash mismatch.
    fn is_disputed(&self) -> bool {
        let leader = self.current_leader().and_then(|host| self.hosts[host].member());
        leader.is_some_and(|leader| leader.replica().status().state_differs_at.is_some())
    }

    /// Returns `true` if every member's status reports a state hash mismatch.
    fn all_report_a_difference(&self) -> bool {
        let members = self.find_agreeing_members().unwrap_or_default();
        let mut members = members.iter().filter_map(|(host, _)| self.hosts[*host].member());
        members.all(|member| member.replica().status().state_differs_at.is_some())
    }

    /// Sends an operator's request to the leader and waits for the response. After an error, lets
    /// one election timeout pass and returns `None`.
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

/// Returns `true` if the verification found different state hashes, but no majority for any of
/// them.
fn has_no_majority(result: &Verification) -> bool {
    result.members.iter().any(|member| member.verdict == Verdict::Differs)
}
