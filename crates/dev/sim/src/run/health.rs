//! The checker `health`, which compares the [diagnosis](raftwright_protocol::health) with the faults
//! that are really active.
//!
//! - A member that has found a corrupt file must report it.
//! - A member whose disk is intact must never be reported to have dropped writes.
//! - A cluster that has recovered must have no findings about its running members.
//! - A lasting fault must be blamed on the right member, and on no other.
//!
//! The faults of the fault phase are short and overlap, so no single diagnosis is the right one. Some
//! runs therefore end with a test of one lasting fault:
//!
//! 1. Require that the cluster, idle or busy, has no findings.
//! 2. Inject the fault, at the leader or at a follower, and require that its victim is named.
//! 3. Restart the leader, and require that the victim is named again.
//! 4. End the fault, and require that the findings disappear.
//!
//! The runtime's measurements, such as fsync latency, are left out of the reports. A member with a
//! hung disk thus stands for one that is slow for a reason that it cannot see itself.

use raftwright_core::NodeId;
use raftwright_protocol::health::{
    Diagnosis, Finding, NoAnswer, Observation, diagnose, diagnose_alone,
};
use raftwright_protocol::report::problem::ProblemKind;
use raftwright_protocol::report::signals::DELAY_TIMEOUTS_MAX;
use raftwright_protocol::stats::{Stats, complete_status};
use raftwright_protocol::{NodeStatus, Request, fill};
use raftwright_replica::replica::Origin;
use raftwright_replica::server::LOCAL;

use crate::backup::upload_status;
use crate::cluster::Cluster;
use crate::host::{Host, Incoming};
use crate::network::{LinkFault, Participant, WireEnd};
use crate::probes::Probe;
use crate::world::random::{pick, random_stream, shuffle};

const CHECKER: &str = "health";

/// Fault number of the lasting fault. It is high enough not to collide with ordinary faults.
const LASTING: u32 = u32::MAX - 2;

/// How long a diagnosis may take to become right after a fault, in election timeouts. This allows
/// for a few elections in addition to the diagnosis's own patience.
const DETECTION_TIMEOUTS: u64 = 20;

/// How long findings may outlast their cause, in milliseconds. A dial that began during the fault can
/// take 30 s to fail.
const RECOVERY_MS: u64 = 45_000;

/// The delay of a slow link, in election timeouts.
const DELAY_TIMEOUTS: u64 = DELAY_TIMEOUTS_MAX + 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastingFault {
    Down,
    /// The victim's links fail in both directions.
    Partition(LinkFault),
    /// The victim receives nothing.
    Deaf,
    /// Nothing that the victim sends arrives.
    Mute,
    /// The link between the victim and one other member is cut.
    OneLink,
    /// Everything reaches the victim late.
    SlowLink,
    HungDisk,
}

const FAULTS: [LastingFault; 8] = [
    LastingFault::Down,
    LastingFault::Partition(LinkFault::Cut),
    LastingFault::Partition(LinkFault::Silence),
    LastingFault::Deaf,
    LastingFault::Mute,
    LastingFault::OneLink,
    LastingFault::SlowLink,
    LastingFault::HungDisk,
];

/// The members that a test observes, and the load under which it runs.
struct Scene {
    /// The host and the ID of each member.
    members: Vec<(usize, NodeId)>,
    is_busy: bool,
    /// How long the diagnosis of the fault must stay right, in election timeouts.
    hold_timeouts: u64,
}

impl Cluster {
    /// Checks that each member that knows of a corrupt file reports it as such.
    pub(crate) fn check_corruption_is_reported(&mut self) {
        for host in 0..self.hosts.len() {
            let corruption =
                self.hosts[host].member().and_then(|it| it.replica().summary().corruption());
            let Some(corruption) = corruption else { continue };
            let findings = self.status_of(host).as_ref().map(diagnose_alone).unwrap_or_default();
            if !findings.iter().any(|finding| finding.cause.contains(&corruption)) {
                let what =
                    format!("host {host} does not report \"{corruption}\", but {findings:?}");
                self.world.checkers.fail(CHECKER, what);
            }
        }
    }

    /// Checks that only members with a corrupted disk are reported to have dropped writes.
    pub(crate) fn check_dropped_writes(&mut self) {
        if self.world.settings.byzantine.is_some() {
            return;
        }
        for host in 0..self.hosts.len() {
            let Some(member) = self.hosts[host].member() else { continue };
            let now = self.world.clock_of(host).local_time_at(self.world.time());
            for contact in member.replica().signals(now).contacts {
                let checkers = &mut self.world.checkers;
                if let Some(dropped) = contact.dropped
                    && checkers.host_of(contact.id).is_some_and(|it| !checkers.is_corrupt(it))
                {
                    let what = format!("the disk of {} is intact, but it {dropped}", contact.id);
                    checkers.fail(CHECKER, what);
                }
            }
        }
    }

    /// Checks the diagnosis of the recovered cluster and, in some runs, that of a lasting fault.
    pub(super) fn test_health(&mut self) {
        // A member that sends invalid messages never stops being a fault.
        if self.world.settings.byzantine.is_some() {
            return;
        }
        self.check_dropped_writes();
        self.expect_recovered_health();
        let random = &mut random_stream(self.world.plan.seed, "health", 0);
        if random.below(2) == 0
            && let Some(mut members) = self.intact_members()
        {
            shuffle(random, &mut members);
            self.test_lasting_fault(members, pick(random, FAULTS), random.below(2) == 0);
        }
    }

    /// Waits until no finding concerns a member that has recovered. Other members may stay down.
    fn expect_recovered_health(&mut self) {
        let give_up = self.world.time() + RECOVERY_MS;
        // A scrub can find corruption at any time, which ends the agreement.
        while let Some(members) = self.agreeing_members()
            && self.world.checkers.violation().is_none()
        {
            let diagnosis = self.diagnose_members(&members);
            let recovered = diagnosis.servers.iter().filter(|server| server.answer.is_ok());
            let findings = recovered.flat_map(|server| &server.findings);
            let mut findings = findings.chain(&diagnosis.cluster_findings);
            // Dropped writes are meant to be reported long after the recovery.
            let Some(finding) = findings.find(|it| it.kind != ProblemKind::DroppedWrites) else {
                return;
            };
            if self.world.time() > give_up {
                let what = format!("the cluster has recovered, but the diagnosis is \"{finding}\"");
                self.world.checkers.fail(CHECKER, what);
            }
            self.run_until(self.world.time() + self.world.settings.t / 2);
        }
    }

    pub(crate) fn agreeing_members(&self) -> Option<Vec<(usize, NodeId)>> {
        let agreeing = self.find_agreeing_members().ok()?.into_iter();
        agreeing.map(|(host, _)| Some((host, self.hosts[host].raft()?.id()))).collect()
    }

    /// Returns all members if they are intact, running, and able to do without one voter.
    pub(crate) fn intact_members(&self) -> Option<Vec<(usize, NodeId)>> {
        let members = self.agreeing_members()?;
        let membership = self.hosts[self.current_leader()?].raft()?.membership();
        let is_intact = members.len() == membership.members.len()
            && membership.voters.len() >= 3
            && !self.had_wrong_state()
            && !members.iter().any(|(host, _)| self.world.checkers.is_corrupt(*host));
        is_intact.then_some(members)
    }

    /// Tests the diagnosis of a fault whose victim is the first of `members`.
    fn test_lasting_fault(
        &mut self,
        members: Vec<(usize, NodeId)>,
        fault: LastingFault,
        is_busy: bool,
    ) {
        self.world.checkers.probe(Probe::LastingFault);
        let [(victim, victim_id), (other, other_id)] = [members[0], members[1]];
        // A member that is merely slow has nothing to be late with in an idle cluster.
        let needs_load = matches!(fault, LastingFault::SlowLink | LastingFault::HungDisk);
        // The onset of a delay looks like a partition, so the diagnosis has to outlast it.
        let hold_timeouts = if fault == LastingFault::SlowLink { DELAY_TIMEOUTS + 2 } else { 2 };
        let scene = Scene { members, is_busy: is_busy || needs_load, hold_timeouts };
        let culprits = match fault {
            LastingFault::OneLink => vec![victim_id, other_id],
            _ => vec![victim_id],
        };
        let load = if scene.is_busy { "busy" } else { "idle" };
        let fault_text = format!("{fault:?} of {culprits:?} in a cluster that is {load}");
        let limit = DETECTION_TIMEOUTS * self.world.settings.t;

        self.expect_diagnosis(&scene, &[], limit, &format!("before {fault_text}"));
        self.world.trace(format_args!("lasting fault: {fault_text}"));
        self.inject_lasting_fault(fault, victim, other);
        self.expect_diagnosis(&scene, &culprits, limit, &format!("with {fault_text}"));

        if let Some(leader) = self.current_leader().filter(|leader| *leader != victim) {
            self.stop_server(leader, false);
            let when = format!("after a restart of the leader, with {fault_text}");
            self.expect_diagnosis(&scene, &culprits, limit, &when);
        }

        self.end_fault(LASTING);
        self.world.hung_disk = None;
        self.switch_on(victim);
        self.expect_diagnosis(&scene, &[], limit + RECOVERY_MS, &format!("after {fault_text}"));
    }

    fn inject_lasting_fault(&mut self, fault: LastingFault, victim: usize, other: usize) {
        let delay = LinkFault::Delay(DELAY_TIMEOUTS * self.world.settings.t);
        let (link_fault, is_inbound) = match fault {
            LastingFault::Down => return self.switch_off(victim),
            LastingFault::HungDisk => {
                self.world.hung_disk = Some(victim);
                return;
            }
            LastingFault::Partition(how) => return self.disturb_all_links(LASTING, victim, how),
            LastingFault::OneLink => return self.cut_one_link(victim, other),
            LastingFault::Deaf => (LinkFault::Silence, true),
            LastingFault::Mute => (LinkFault::Silence, false),
            LastingFault::SlowLink => (delay, true),
        };
        let victim = Participant::Host(victim);
        for peer in (0..self.hosts.len()).map(Participant::Host) {
            let link = if is_inbound { (peer, victim) } else { (victim, peer) };
            self.world.network.link_faults.add_fault(LASTING, link, link_fault);
        }
    }

    /// Cuts the link between two hosts. Followers send each other nothing, so this also breaks their
    /// connections, as TCP keepalive would.
    fn cut_one_link(&mut self, one: usize, other: usize) {
        self.world.network.link_faults.add_between_hosts(LASTING, one, other, LinkFault::Cut);
        for wire in self.world.network.wires() {
            let ends = [WireEnd::Dialler, WireEnd::Listener]
                .map(|end| self.world.network.participant_at(wire, end));
            if [one, other].iter().all(|host| ends.contains(&Some(Participant::Host(*host)))) {
                self.break_connection(wire);
            }
        }
    }

    /// Requires that within `limit` milliseconds the diagnosis blames one of `culprits` and nobody
    /// else, and then keeps doing so. Without culprits, it must have no findings.
    fn expect_diagnosis(&mut self, scene: &Scene, culprits: &[NodeId], limit: u64, when: &str) {
        let t = self.world.settings.t;
        let give_up = self.world.time() + limit;
        let mut wrong_at = self.world.time();
        // A false alarm needs as long to appear as a true one.
        let hold = if culprits.is_empty() { DELAY_TIMEOUTS_MAX + 1 } else { scene.hold_timeouts };
        while self.world.time() < wrong_at + hold * t && self.world.checkers.violation().is_none() {
            if scene.is_busy {
                self.append_entry();
            }
            self.run_until(self.world.time() + t / 3);

            let diagnosis = self.diagnose_members(&scene.members);
            // With a tiny limit for the log, a busy leader may compact entries before their upload.
            // The backup then really has a gap, so a finding about its repair is no false alarm.
            let has_gap = |host: &Host| host.backup_progress().is_some_and(|it| it.gap.is_some());
            let expects_repair = scene.is_busy && self.hosts.iter().any(has_gap);
            let counts = |it: &Finding| !(expects_repair && it.kind == ProblemKind::BackupRepair);
            let blamed = diagnosis.servers.iter().filter(|it| it.findings.iter().any(counts));
            let blamed: Vec<NodeId> = blamed.filter_map(|server| server.id).collect();
            let is_right = diagnosis.cluster_findings.is_empty()
                && blamed.is_empty() == culprits.is_empty()
                && blamed.iter().all(|id| culprits.contains(id));
            if !is_right {
                wrong_at = self.world.time();
            }
            if wrong_at > give_up {
                let findings: Vec<String> = diagnosis.findings().map(ToString::to_string).collect();
                self.world.checkers.fail(CHECKER, format!("{when}, the findings are {findings:?}"));
            }
        }
    }

    /// Makes the leader, if there is one, append an entry.
    fn append_entry(&mut self) {
        let Some(leader) = self.current_leader() else { return };
        // Use high request numbers, because the server's internal clients use the low ones.
        let request = u64::MAX - self.world.time().0;
        let origin = Origin { connection: LOCAL, request, ..Origin::default() };
        let register = Request::Register { one_shot: true };
        self.deliver_input(leader, Incoming::Request(Box::new((origin, register))));
    }

    /// Diagnoses the cluster as an operator would who can reach every running member.
    pub(crate) fn diagnose_members(&self, members: &[(usize, NodeId)]) -> Diagnosis {
        let observe = |(host, _): &(usize, NodeId)| Observation {
            address: self.hosts[*host].address.clone(),
            answer: self.status_of(*host).ok_or_else(|| NoAnswer::silence("not running")),
            age_ms: 0,
        };
        diagnose(members.iter().map(observe).collect())
    }

    /// Returns the status of the member on `host`, without disturbing the run.
    fn status_of(&self, host: usize) -> Option<NodeStatus> {
        let member = self.hosts[host].member()?;
        let now = self.world.clock_of(host).local_time_at(self.world.time());
        let mut status = member.replica().status();
        status.cluster = Some(member.identity().cluster);
        *status.signals = member.replica().signals(now);
        // Runs use tiny size limits, which are not faults.
        status.stats.usage.clear();
        let backup = self.hosts[host].backup_progress().map(|it| upload_status(&it, now));
        complete_status(&mut status, fill!(Stats { backup }), self.world.settings.t);
        Some(status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::{RunSettings, SEGMENT_BYTES_MIN, T};
    use crate::network::Delays;
    use crate::plan::Plan;

    /// Tests every fault in an otherwise faultless cluster of three.
    fn test_all_faults(hits_leader: bool) {
        for (fault, seed) in FAULTS.into_iter().zip(0..) {
            let settings = RunSettings {
                t: T,
                heartbeat: T / 5,
                dial_timeout: T,
                initial_members: 3,
                starts_within: 1,
                fault_every: T,
                delays: Delays::WITHOUT_FAULTS,
                sync: 3,
                segment_bytes_max: SEGMENT_BYTES_MIN,
                ..RunSettings::default()
            };
            let mut cluster = Cluster::new(&Plan::of_seed(seed), settings, false);
            cluster.world.faults_ended = true;
            while cluster.world.checkers.committed_count() == 0 && cluster.run_briefly() {}
            cluster.wait_for_agreement(10 * T);
            let mut members = cluster.intact_members().expect("three voters");
            members.sort_by_key(|(host, _)| cluster.hosts[*host].is_leader() != hits_leader);
            cluster.test_lasting_fault(members, fault, false);
            assert_eq!(cluster.world.checkers.violation(), None);
        }
    }

    #[test]
    fn a_lasting_fault_of_a_follower_is_diagnosed() {
        test_all_faults(false);
    }

    #[test]
    fn a_lasting_fault_of_the_leader_is_diagnosed() {
        test_all_faults(true);
    }
}
