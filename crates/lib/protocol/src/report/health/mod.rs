//! Decides whether a cluster is healthy. [`diagnose`] turns the servers' reports into findings,
//! each with a severity, a cause and a remedy.
//!
//! `raft status`, `raft why`, the console, `/readyz`, `/metrics` and the alerts only present these
//! findings, so they cannot contradict each other. The function is pure, and the simulator checks
//! it against the faults that it injects.
//!
//! The diagnosis has two stages. Each member first derives its own problems from its status (see
//! [`problem`](super::problem)). Every such problem becomes a finding, whatever its kind. The second
//! stage adds what only a comparison of the reports reveals.
//!
//! Reports can be missing, stale or from a different cluster. The second stage therefore chooses
//! the cluster that most servers belong to and its latest known configuration, and checks each
//! report against that configuration. For example, suppose that `:9990` reports three voters and no
//! leader, `:9991` does not respond, and `:9992` has restarted with an empty data directory:
//!
//! ```text
//! cluster   critical   no leader: 2 of 3 voters are needed, but only :9990 is available; ...
//! :9991     warning    no response (connection refused)
//! :9992     warning    running with a new data directory, not the member's
//! ```
//!
//! The first remedy is to start `:9991`, because that would restore the quorum. A recovery from
//! `:9990` can lose writes, so it is offered only in case the disk of `:9991` is permanently lost.

mod finding;
mod members;
mod quorum;
mod replication;
mod servers;

use raftwright_core::NodeId;

pub use self::finding::{Finding, Recovery, Remedy, Severity};
pub use self::servers::{Absence, NoAnswer, Observation, Server, VotingRights, choose_cluster};
use crate::{MemberProblem, NodeStatus, ProblemKind};

/// The state of a cluster, as far as the servers' reports reveal it.
#[derive(Clone, Debug)]
pub struct Diagnosis {
    /// The ID of the cluster, or `None` if no responding server belongs to a cluster.
    pub cluster: Option<u128>,
    /// The ID and address of the leader in the latest term for which any member knows a leader.
    pub leader: Option<(NodeId, String)>,
    /// The members in ID order, followed by any other servers that were observed.
    pub servers: Vec<Server>,
    /// The findings that concern no particular server.
    pub cluster_findings: Vec<Finding>,
}

/// Diagnoses a cluster. A member that is missing from `observations` is reported as unknown.
#[must_use]
pub fn diagnose(observations: Vec<Observation>) -> Diagnosis {
    let mut diagnosis = servers::match_to_configuration(observations);
    for at in 0..diagnosis.servers.len() {
        diagnosis.servers[at].findings = diagnosis.find_server_problems(&diagnosis.servers[at]);
    }
    for (at, finding) in diagnosis.find_replication_problems() {
        diagnosis.servers[at].findings.push(finding);
    }
    for server in &mut diagnosis.servers {
        server.findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    }
    diagnosis.cluster_findings.extend(diagnosis.explain_missing_leader());
    diagnosis.cluster_findings.extend(diagnosis.find_two_leaders());
    let members = diagnosis.servers.iter().filter(|it| it.is_member(diagnosis.cluster));
    // A member of the previous release does not report these problems, so prefer one that does.
    let rank = |it: &&NodeStatus| (it.applied_index, it.stats.problems.iter().any(is_of_state));
    let newest = members.filter_map(Server::status).max_by_key(rank);
    diagnosis.cluster_findings.extend(newest.into_iter().flat_map(find_state_problems));
    diagnosis
}

/// Returns `true` for a problem of the replicated state, which every member reports.
const fn is_of_state(problem: &MemberProblem) -> bool {
    matches!(problem.kind, ProblemKind::Fenced | ProblemKind::Alarm)
}

fn find_state_problems(status: &NodeStatus) -> impl Iterator<Item = Finding> {
    status.stats.problems.iter().filter(|it| is_of_state(it)).map(Finding::of_problem)
}

/// Returns the findings that one server's report supports on its own: the server's problems, and
/// the peers that it cannot reach or that lag behind it.
///
/// A server presents these in its metrics, which must not depend on responses from other servers.
#[must_use]
pub fn diagnose_alone(status: &NodeStatus) -> Vec<Finding> {
    let diagnosis = diagnose(vec![Observation::of(status.clone())]);
    let findings = diagnosis.servers.into_iter().flat_map(|server| server.findings);
    let of_state = find_state_problems(status).map(|finding| finding.about(&status.address));
    findings.chain(of_state).filter(|finding| finding.kind != ProblemKind::Unknown).collect()
}

impl Diagnosis {
    /// Returns all findings, starting with those about the whole cluster. If the cluster has no
    /// leader, that is reported once instead of for each member.
    pub fn findings(&self) -> impl Iterator<Item = &Finding> {
        let of_servers = self.servers.iter().flat_map(|server| &server.findings);
        let is_news = |it: &&Finding| it.kind != ProblemKind::NoLeader || self.leader.is_some();
        self.cluster_findings.iter().chain(of_servers.filter(is_news))
    }

    /// Returns `true` if there are no findings. A cluster of which a part is unknown is not healthy.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.findings().next().is_none()
    }

    /// Returns the reason why no leader is known, or `None` if there is a leader.
    #[must_use]
    pub fn missing_leader(&self) -> Option<&Finding> {
        self.cluster_findings.first().filter(|_| self.leader.is_none())
    }

    /// Returns the server that the members name as their leader.
    #[must_use]
    pub fn leading_server(&self) -> Option<&Server> {
        self.servers.iter().find(|server| self.is_leader(server))
    }

    fn is_leader(&self, server: &Server) -> bool {
        self.leader.as_ref().is_some_and(|(id, _)| server.id == Some(*id) && server.voter.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KnownMember, MembershipState, NodeId};

    #[test]
    fn a_fence_is_found_whichever_of_the_newest_members_reports_it() {
        let member = |id| KnownMember {
            id: Some(NodeId(id)),
            address: format!(":{id}"),
            voter: true,
            ..KnownMember::default()
        };
        for reporter in [1, 2] {
            let observe = |id| {
                let mut status = NodeStatus {
                    id: Some(NodeId(id)),
                    address: format!(":{id}"),
                    cluster: Some(7),
                    membership_state: MembershipState::Member,
                    members: vec![member(1), member(2)],
                    ..NodeStatus::default()
                };
                let fence = MemberProblem::new(ProblemKind::Fenced, "fenced", "");
                status.stats.problems.extend((id == reporter).then_some(fence));
                Observation::of(status)
            };
            let diagnosis = diagnose(vec![observe(1), observe(2)]);
            assert!(diagnosis.findings().any(|it| it.kind == ProblemKind::Fenced), "{reporter}");
        }
    }
}
