//! Findings about a single server: it does not respond, it is not the expected member, or it reports
//! a problem.

use std::collections::BTreeSet;

use super::servers::listed_by;
use super::{Absence, Diagnosis, Finding, NoAnswer, Remedy, Server, Severity, is_of_state};
use crate::report::problem::rolled_back;
use crate::report::signals::Dispute;
use crate::{MemberProblem, MembershipState, NodeStatus, ProblemKind, ServerRole};

/// The advice for members that are running, but do not respond to the observer.
pub(super) const RUNNING: &str = "the members that do not respond are running, but not reachable at \
    their recorded addresses. If DNS is stale, this ends by itself. Otherwise check the firewalls, \
    and read their logs";

/// The remedy for [`Absence::Untrusted`].
pub(super) const UNTRUSTED: Remedy = Remedy::Advice {
    text: "if the server's certificate has expired, lacks this host name or comes from the wrong \
           CA, replace it. Otherwise trust its CA, at a client URL with --cacert",
};

/// The remedy for a server that closes the observer's connection without giving a reason.
const CLOSES: Remedy = Remedy::Advice {
    text: "the server is running, but closes new connections, as it does at its connection limit; \
           read its log or its metric raft_finding",
};

/// The remedy for a server that cannot authenticate the observer before it has had a leader.
const WAITS: Remedy = Remedy::Advice {
    text: "the server's log says what it is waiting for; start all other members, or add the \
           client URL of a healthy member to --endpoints",
};

impl Diagnosis {
    pub(super) fn find_server_problems(&self, server: &Server) -> Vec<Finding> {
        let mut findings = Vec::new();
        match &server.answer {
            Err(error) => findings.push(self.explain_absence(server, error)),
            Ok(status) => {
                findings.extend(self.find_wrong_membership(server, status));
                let problems = status.stats.problems.iter().filter(|it| !is_of_state(it));
                findings.extend(problems.map(|it| self.assess_problem(server, status, it)));
                findings.extend(self.find_stale_leader(status));
            }
        }
        if let Some(problem) = self.find_rollback(server) {
            findings.retain(|it| it.kind != ProblemKind::RolledBack);
            findings.insert(0, self.assess_rollback(server, &problem));
        }
        findings.into_iter().map(|finding| finding.about(&server.address)).collect()
    }

    /// Returns the problem of a member that was rolled back, according to itself or to a peer.
    pub(super) fn find_rollback(&self, server: &Server) -> Option<MemberProblem> {
        let own = server.status().and_then(|it| it.stats.problem(ProblemKind::RolledBack));
        if own.is_some() || server.voter.is_none() || server.is_emptied() {
            return own.cloned();
        }
        let peer = self.servers.iter().filter_map(Server::status).find(|it| {
            it.cluster == self.cluster
                && it.dispute_with(server.id) == Some(&Dispute::PeerRolledBack)
        })?;
        Some(rolled_back(&peer.address))
    }

    /// Advises a replacement only if the other members are known to have all of the data.
    fn assess_rollback(&self, server: &Server, problem: &MemberProblem) -> Finding {
        let mut finding = Finding::of_problem(problem);
        let is_intact = |it: &Server| self.find_rollback(it).is_none();
        if self.leading_server().is_some_and(is_intact)
            && self.has_majority(is_intact)
            && let (Some(id), Some(contact)) = (server.id, self.contact())
        {
            finding.cause += "; restart it with the original directory, or else with an empty one";
            let address = server.address.clone();
            finding.remedy = Remedy::Replace { member: id.to_string(), address, contact };
        }
        finding
    }

    fn explain_absence(&self, server: &Server, error: &NoAnswer) -> Finding {
        let newer = self.servers.iter().find(|other| {
            other.voter.is_some() && other.address == server.address && other.id > server.id
        });
        if let Some(old) = server.id
            && let Some(new) = newer.and_then(|newer| newer.id)
        {
            let cause = format!("{new} replaces {old} as soon as it has caught up");
            return Finding::new(ProblemKind::BeingReplaced, "being replaced", cause);
        }

        let finding = |kind, summary| Finding::new(kind, summary, format!("{summary} ({error})"));
        let silent = finding(ProblemKind::NoResponse, "no response");
        match error.absence {
            Absence::Closed if self.is_connected(server) => silent.with_remedy(CLOSES),
            // The address may be the typo in a list of initial members.
            it if it.is_silent() && server.voter.is_none() && self.initial_members_differ() => {
                silent
            }
            it if it.is_silent() && self.is_running_unseen(server) => {
                silent.with_remedy(Remedy::Advice { text: RUNNING })
            }
            Absence::Silent | Absence::Stopped | Absence::Closed => {
                silent.with_remedy(Remedy::Start { servers: vec![server.address.clone()] })
            }
            Absence::OutOfService(ProblemKind::NoCluster) => waiting_for_backup(&error.what),
            Absence::OutOfService(ProblemKind::NoLeader) => {
                let cause = "running, but in no cluster yet, or without a leader since startup";
                Finding::new(ProblemKind::NoResponse, "waiting", cause).with_remedy(WAITS)
            }
            Absence::OutOfService(kind) => {
                let summary = match kind {
                    ProblemKind::Corrupt => "corrupt",
                    ProblemKind::Replaced => "replaced",
                    ProblemKind::WrongServer => "new directory",
                    ProblemKind::Importing => "importing",
                    ProblemKind::RolledBack => "rolled back",
                    ProblemKind::WrongAddress => "wrong address",
                    _ => "diverged",
                };
                Finding::new(kind, summary, error.what.clone())
            }
            Absence::WrongProtocol => silent.with_remedy(Remedy::CorrectEndpoints),
            Absence::Denied => finding(ProblemKind::AccessDenied, "access denied")
                .with_remedy(Remedy::Authenticate),
            Absence::Untrusted => {
                finding(ProblemKind::AccessDenied, "untrusted certificate").with_remedy(UNTRUSTED)
            }
            Absence::Unknown => finding(ProblemKind::Unknown, "unknown"),
        }
    }

    /// Returns `true` if a member has a connection to `server`.
    fn is_connected(&self, server: &Server) -> bool {
        let statuses = self.servers.iter().filter_map(Server::status);
        let mut contacts = statuses.flat_map(|status| &status.signals.contacts);
        contacts.any(|it| Some(it.id) == server.id && it.connected)
    }

    /// Turns a problem that a server reports about itself into a finding.
    fn assess_problem(
        &self,
        server: &Server,
        status: &NodeStatus,
        problem: &MemberProblem,
    ) -> Finding {
        let mut finding = Finding::of_problem(problem);
        if status.obstacle().as_ref() == Some(&finding.cause) {
            finding.severity = Severity::Critical;
        }
        let address = server.address.clone();
        finding.with_remedy(match problem.kind {
            ProblemKind::Diverged if status.state_differs_at.is_some() => {
                self.contact().map(|contact| Remedy::Resync { address, contact })
            }
            ProblemKind::Diverged => Some(Remedy::Preserve { address }),
            ProblemKind::Corrupt | ProblemKind::CorruptFile => remedy_without_copy(status),
            _ => None,
        })
    }

    /// Reports a server that is not a member of the cluster, or is not the member that is expected
    /// at its address.
    fn find_wrong_membership(&self, server: &Server, status: &NodeStatus) -> Option<Finding> {
        let wrong = |summary, cause: &str| Finding::new(ProblemKind::WrongServer, summary, cause);
        let address = server.address.clone();
        let add = self.contact().map(|contact| Remedy::Add { address: address.clone(), contact });
        Some(match status.membership_state {
            MembershipState::Removed { at } => {
                let cause = format!("removed from its cluster at index {at}");
                Finding::new(ProblemKind::Removed, "removed", cause).with_remedy(add)
            }
            MembershipState::New if self.cluster.is_none() => {
                self.explain_server_without_cluster(server, status)
            }
            MembershipState::New if server.voter.is_some() => {
                let member = server.id.map_or_else(|| address.clone(), |id| id.to_string());
                wrong("new directory", "running with a new data directory, not the member's")
                    .with_remedy(self.contact().map(|contact| Remedy::Replace {
                        member,
                        address,
                        contact,
                    }))
            }
            MembershipState::New => {
                let cause = "not in a cluster; waiting to be added";
                Finding::new(ProblemKind::NoCluster, "no cluster", cause).with_remedy(add)
            }
            // The server says why it does not serve, and may not have read its configuration.
            MembershipState::Member if status.dismissal.is_some() => return None,
            MembershipState::Member if status.cluster != self.cluster => {
                let other = status.cluster.unwrap_or_default();
                let cause = format!("a member of another cluster ({other:032x})");
                match server.voter {
                    Some(_) => Finding::new(ProblemKind::OtherCluster, "another cluster", cause),
                    None => wrong("another cluster", &cause),
                }
            }
            MembershipState::Member if server.voter.is_none() => wrong(
                "not a member",
                "not in the cluster's configuration: either it was removed and has not noticed, or \
                 it was just added",
            ),
            MembershipState::Member if status.id != server.id => {
                let who = status.id.map_or_else(|| "nobody".into(), |id| id.to_string());
                wrong("another member", &format!("{who} responds at this address"))
            }
            MembershipState::Member => return None,
        })
    }

    /// Describes a new server while no responding server belongs to a cluster.
    fn explain_server_without_cluster(&self, server: &Server, status: &NodeStatus) -> Finding {
        let is_claimed = |status: &NodeStatus| status.awaits_init && !status.claims.is_empty();
        let state_machine = status.stats.state_machine.clone();
        if is_claimed(status) {
            let cause = "an existing cluster expects a member at this address, but the data \
                         directory is new";
            return Finding::new(ProblemKind::WrongServer, "new directory", cause)
                .with_remedy(Remedy::Join { state_machine });
        }

        if let Some(finding) = self.find_other_initial_members(server) {
            return finding;
        }

        if let Some(why) = &status.awaits_backup {
            return waiting_for_backup(why);
        }

        // If an existing cluster claims one of the servers, do not suggest creating a second one.
        let may_init =
            status.awaits_init && !self.servers.iter().filter_map(Server::status).any(is_claimed);
        let init = Remedy::InitOrJoin { address: server.address.clone(), state_machine };
        Finding::new(ProblemKind::NoCluster, "no cluster", "not in a cluster yet")
            .with_remedy(may_init.then_some(init))
    }

    /// Returns `true` if the cluster cannot be created because a server has a different list.
    pub(super) fn initial_members_differ(&self) -> bool {
        self.servers.iter().any(|server| self.find_other_initial_members(server).is_some())
    }

    /// Reports an initial member that was started with a different list than most of the others.
    fn find_other_initial_members(&self, server: &Server) -> Option<Finding> {
        let status =
            server.status().filter(|_| self.cluster.is_none() && server.voter.is_some())?;
        let listed = self.servers.iter().filter(|it| it.voter.is_some());
        let expected: BTreeSet<&str> = listed.map(|it| &*it.address).collect();
        let own = listed_by(status);
        if own == expected {
            return None;
        }
        let join = |list: BTreeSet<&str>| Vec::from_iter(list).join(",");
        let own = if own.is_empty() {
            "it is waiting to join an existing cluster".into()
        } else {
            format!("it was started with the initial members {}", join(own))
        };
        let cause = format!("different list: {own}, but others expect {}", join(expected));
        Some(Finding::new(ProblemKind::InitialMembersDiffer, "different list", cause))
    }

    /// Reports a member that still considers itself the leader, although a later term has one.
    fn find_stale_leader(&self, status: &NodeStatus) -> Option<Finding> {
        let current = self.leading_server()?.status()?;
        let is_stale = status.is_member_of(self.cluster)
            && status.role == ServerRole::Leader
            && current.role == ServerRole::Leader
            && status.term < current.term;
        if !is_stale {
            return None;
        }
        let cause = format!(
            "stale leader: it was elected in term {}, but {} is the leader of term {}; it cannot \
             commit entries, and will step down when it learns of the new term",
            status.term, current.address, current.term
        );
        Some(Finding::new(ProblemKind::StaleLeader, "stale leader", cause))
    }
}

fn waiting_for_backup(why: &str) -> Finding {
    let text = "if the target has a backup, restore it or set --if-backup-exists \
                (RAFT_IF_BACKUP_EXISTS); if the target cannot be read, the servers continue by \
                themselves once it can";
    Finding::new(ProblemKind::NoCluster, "waiting for the backup", why)
        .with_remedy(Remedy::Advice { text })
}

/// Returns the remedy for a corrupt file if waiting for the other members is not going to help.
fn remedy_without_copy(status: &NodeStatus) -> Option<Remedy> {
    let signals = &status.signals;
    let lacks_space = status.stats.problems.iter().any(|problem| {
        matches!(problem.kind, ProblemKind::DiskNearlyFull | ProblemKind::CannotCreateFiles)
    });
    let text = if signals.cannot_repair && lacks_space {
        "free some disk space first, because the repair has to write a new file"
    } else if signals.cannot_repair {
        crate::CANNOT_REPAIR_ADVICE
    } else if signals.corrupt_file.is_some() && signals.contacts.is_empty() {
        "this is the only member, so keep it running, check its disk and take a backup. If the \
         corruption remains, restore a backup or use raft backup salvage"
    } else {
        return None;
    };
    Some(Remedy::Advice { text })
}
