//! Findings about the whole cluster: why it has no leader, and how it can get one again.

use super::members::{RUNNING, UNTRUSTED};
use super::servers::{addresses, join_names};
use super::{Absence, Diagnosis, Finding, Recovery, Remedy, Server, VotingRights};
use crate::{LostEntries, MembershipState, NodeStatus, ProblemKind, ServerRole, join_words};

/// Selects one set of voters of a joint configuration.
type VoterSet = fn(VotingRights) -> bool;

const OLD: VoterSet = |vote| vote.old;
const NEW: VoterSet = |vote| vote.new;

impl Diagnosis {
    /// Says why there is no status, assuming that no server has reported one.
    #[must_use]
    pub fn describe_silence(&self) -> &'static str {
        if self.servers.iter().any(|it| matches!(it.absence(), Some(Absence::OutOfService(_)))) {
            "every server that responds is out of service"
        } else {
            "no server responds"
        }
    }

    /// Explains why no leader is known. Returns `None` if there is a leader.
    pub(super) fn explain_missing_leader(&self) -> Option<Finding> {
        if self.leader.is_some() {
            return None;
        }
        let absent = |absence| self.servers.iter().filter(move |it| it.absence() == Some(absence));
        let unknown = |kind, why| {
            Finding::new(kind, "unknown", format!("the state of the cluster is unknown: {why}"))
        };
        if absent(Absence::Denied).next().is_some() {
            let why = format!("access denied by {}", join_names(absent(Absence::Denied)));
            return Some(unknown(ProblemKind::AccessDenied, why).with_remedy(Remedy::Authenticate));
        }
        if absent(Absence::Untrusted).next().is_some() {
            let names = join_names(absent(Absence::Untrusted));
            let why = format!("cannot verify the certificate of {names}");
            return Some(unknown(ProblemKind::AccessDenied, why).with_remedy(UNTRUSTED));
        }
        let unqueried = self.servers.iter().filter(|server| {
            server.findings.iter().any(|finding| finding.kind == ProblemKind::Unknown)
        });
        if unqueried.clone().next().is_some() {
            let why = format!("there is no recent report from {}", join_names(unqueried));
            return Some(unknown(ProblemKind::Unknown, why));
        }

        let no_leader = |cause: String| Finding::new(ProblemKind::NoLeader, "no leader", cause);
        Some(if self.servers.iter().all(|server| server.answer.is_err()) {
            no_leader(format!("no leader is known: {}", self.describe_silence()))
        } else if self.initial_members_differ() {
            let cause = "no cluster yet: the lists of initial members differ";
            Finding::new(ProblemKind::InitialMembersDiffer, "no cluster", cause)
        } else if self.cluster.is_none() {
            Finding::new(ProblemKind::NoCluster, "no cluster", self.describe_no_cluster())
        } else if let Some(finding) =
            self.explain_replacement().or_else(|| self.explain_rollbacks())
        {
            finding
        } else if self.servers.iter().all(|server| server.voter.is_none()) {
            let cause = "no leader is known: the responding servers were removed from the cluster; \
                         contact a current member";
            no_leader(cause.into())
        } else if let Some(&(server, lost)) = self.blocking_losses().first() {
            let start_first = self.silent_voters();
            no_leader(describe_loss(server, lost, &start_first))
                .with_remedy(Remedy::AcceptLoss { address: server.address.clone(), start_first })
        } else if let Some(cause) = self.describe_quorum_loss() {
            no_leader(cause).with_remedy(self.plan_recovery())
        } else {
            no_leader(self.describe_undecided())
        })
    }

    /// Explains a missing leader by a cluster that replaces this one. Advice to recover would
    /// create a third one.
    fn explain_replacement(&self) -> Option<Finding> {
        let members = self.servers.iter().filter(|it| it.votes() || it.is_member(self.cluster));
        let mut findings = members.flat_map(|server| &server.findings);
        let found = findings.find(|it| it.kind == ProblemKind::Replaced)?;
        let cause = "no leader: a forced recovery or a restore has replaced this cluster";
        Some(
            Finding::new(ProblemKind::NoLeader, "no leader", cause)
                .with_remedy(found.remedy.clone()),
        )
    }

    /// Explains a missing leader by rolled-back voters, if there is no quorum without them.
    fn explain_rollbacks(&self) -> Option<Finding> {
        let rejected: Vec<&Server> =
            self.voters().filter(|it| self.find_rollback(it).is_some()).collect();
        if rejected.is_empty() || self.has_majority(|it| self.can_vote(it)) {
            return None;
        }
        let cause = format!(
            "no leader: there is no quorum without {}, whose data was rolled back",
            join_names(rejected)
        );
        let finding = Finding::new(ProblemKind::NoLeader, "no leader", cause);
        let logs = self.available_voters().filter_map(|it| Some((it, it.status()?)));
        let logs: Vec<(&Server, &NodeStatus)> = logs.collect();
        let (newest, status) =
            *logs.iter().max_by_key(|(it, status)| (status.last_log_id, self.can_vote(it)))?;
        // Rolled-back members may have elected a leader, whose log lacks what the others have.
        let is_rival = |(it, other): (&Server, &NodeStatus)| {
            self.can_vote(it) && other.last_log_id.term < status.last_log_id.term
        };
        if !self.can_vote(newest) && logs.into_iter().any(is_rival) {
            let text = ProblemKind::RolledBack.row().advice;
            return Some(finding.with_remedy(Remedy::Advice { text }));
        }
        Some(finding.with_remedy(Remedy::Force {
            address: newest.address.clone(),
            state_machine: status.stats.state_machine.clone(),
            start_first: self.silent_voters(),
        }))
    }

    fn can_vote(&self, server: &Server) -> bool {
        server.is_available(self.cluster) && self.find_rollback(server).is_none()
    }

    /// Reports two leaders in the same term, which is a safety violation, or with the same ID.
    pub(super) fn find_two_leaders(&self) -> Option<Finding> {
        let statuses = self.servers.iter().filter_map(Server::status);
        let has_clone = |it: &&Server| statuses.clone().any(|other| it.is_second_leader(other));
        let clones: Vec<&Server> = self.servers.iter().filter(has_clone).collect();
        if let Some(Server { address, .. }) = clones.first() {
            let cause = format!(
                "split brain: {} servers run on copies of one data directory, and each accepts \
                 writes as {address}",
                clones.len()
            );
            return Some(Finding::new(ProblemKind::TwoLeaders, "two leaders", cause));
        }

        let leaders =
            statuses.filter(|it| it.is_member_of(self.cluster) && it.role == ServerRole::Leader);
        let term = leaders.clone().map(|status| status.term).max()?;
        let current: Vec<&str> =
            leaders.filter(|it| it.term == term).map(|status| &*status.address).collect();
        if current.len() < 2 {
            return None;
        }
        let names = join_words(&current);
        let cause = format!("{names} are leaders of the same term {term}, which must never happen");
        Some(Finding::new(ProblemKind::TwoLeaders, "two leaders", cause))
    }

    /// Returns the voters that block an election because they have lost log entries, together with
    /// those entries.
    ///
    /// A voter that has lost entries to disk corruption votes only for a candidate that has them.
    /// The result is empty unless this is the only obstacle: a majority is available, but too few
    /// of its voters would vote for the best available candidate.
    #[must_use]
    pub fn blocking_losses(&self) -> Vec<(&Server, LostEntries)> {
        let statuses = self.available_voters().filter_map(Server::status);
        let candidates = statuses.filter(|status| status.lost_entries.is_none());
        let best = candidates.map(|status| status.last_log_id).max().unwrap_or_default();
        let loss = |server: &Server| server.status()?.lost_entries.filter(|it| !it.allows(best));
        let is_blocked = self.has_majority(|it| it.is_available(self.cluster))
            && !self.has_majority(|it| it.is_available(self.cluster) && loss(it).is_none());
        if !is_blocked {
            return Vec::new();
        }
        self.available_voters().filter_map(|server| Some((server, loss(server)?))).collect()
    }

    /// Returns the addresses of the voters that do not respond.
    #[must_use]
    pub fn silent_voters(&self) -> Vec<String> {
        addresses(self.voters().filter(|server| server.answer.is_err() && !server.is_corrupt()))
    }

    /// Returns the address to send membership changes to: the leader if it responds, and otherwise
    /// any available member. Returns `None` without a quorum, because no change is possible then.
    pub(super) fn contact(&self) -> Option<String> {
        // If a leader exists, there is a quorum, even if the observer cannot reach the members.
        if self.leader.is_none() && !self.has_majority(|it| self.can_vote(it)) {
            return None;
        }
        let mut available =
            self.servers.iter().filter(|it| it.voter.is_some() && self.can_vote(it));
        let leader = available.clone().find(|server| self.is_leader(server));
        leader.or_else(|| available.next()).map(|server| server.address.clone())
    }

    fn voters(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(|server| server.votes())
    }

    fn available_voters(&self) -> impl Iterator<Item = &Server> {
        self.voters().filter(|server| server.is_available(self.cluster))
    }

    fn voters_in(&self, set: VoterSet) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(move |server| server.voter.is_some_and(set))
    }

    /// Returns `true` if a majority of the voters satisfies `counts`. A joint configuration needs a
    /// majority of both the old and the new voters.
    pub(super) fn has_majority(&self, counts: impl Fn(&Server) -> bool) -> bool {
        [OLD, NEW].into_iter().all(|set| {
            let size = self.voters_in(set).count();
            size == 0 || self.voters_in(set).filter(|server| counts(server)).count() > size / 2
        })
    }

    /// Describes the unavailable voters if the available voters are not a quorum.
    fn describe_quorum_loss(&self) -> Option<String> {
        if self.voters_in(OLD).next().is_none() {
            return self.describe_missing_majority("", NEW);
        }
        self.describe_missing_majority("old ", OLD)
            .or_else(|| self.describe_missing_majority("new ", NEW))
    }

    /// Describes one set of voters if it has no majority. `name` is the word for that set.
    fn describe_missing_majority(&self, name: &str, set: VoterSet) -> Option<String> {
        let count = self.voters_in(set).count();
        let needed = count / 2 + 1;
        let (available, unavailable): (Vec<_>, Vec<_>) =
            self.voters_in(set).partition(|server| server.is_available(self.cluster));
        if available.len() >= needed {
            return None;
        }

        // Group the unavailable voters by cause.
        let has_diverged =
            |it: &&Server| it.findings.iter().any(|it| it.kind == ProblemKind::Diverged);
        let (out_of_service, absent): (Vec<_>, Vec<_>) =
            unavailable.into_iter().partition(|it| it.is_member(self.cluster) || it.is_corrupt());
        let (diverged, corrupt): (Vec<_>, Vec<_>) =
            out_of_service.into_iter().partition(has_diverged);
        let has_lost_files = |it: &&Server| it.status().is_some_and(|it| it.lost_files.is_some());
        let (without_files, corrupt): (Vec<_>, Vec<_>) =
            corrupt.into_iter().partition(has_lost_files);
        let (emptied, silent): (Vec<_>, Vec<_>) =
            absent.into_iter().partition(|server| server.is_emptied());
        let describe = |servers: Vec<&Server>, singular: &str, plural: &str| {
            let what = if servers.len() == 1 { singular } else { plural };
            (!servers.is_empty()).then(|| format!("{} {what}", join_names(servers)))
        };
        let causes = [
            describe(silent, "does not respond", "do not respond"),
            describe(emptied, "has lost all data", "have lost all data"),
            describe(without_files, "has lost files", "have lost files"),
            describe(corrupt, "has corrupt data", "have corrupt data"),
            describe(diverged, "has diverged", "have diverged"),
        ];

        Some(format!(
            "no leader: {needed} of {count} {name}voters {} needed, but {}; {}",
            if needed == 1 { "is" } else { "are" },
            match describe(available, "is available", "are available") {
                Some(available) => format!("only {available}"),
                None => "none is available".into(),
            },
            causes.into_iter().flatten().collect::<Vec<_>>().join("; "),
        ))
    }

    /// Returns the remedy for quorum loss.
    ///
    /// Voters that are merely down should be started. If their data is permanently lost, the
    /// surviving member with the most up-to-date log should start a new cluster.
    fn plan_recovery(&self) -> Option<Remedy> {
        if self.has_majority(|it| it.is_available(self.cluster) || self.is_running_unseen(it)) {
            return Some(Remedy::Advice { text: RUNNING });
        }
        let members = self.servers.iter().filter(|it| it.voter.is_some());
        let survivors = members.filter(|it| it.is_available(self.cluster));
        let survivors = survivors.filter_map(|it| Some((it, it.status()?)));
        let Some((survivor, status)) =
            survivors.max_by_key(|(it, status)| (status.last_log_id, it.votes()))
        else {
            // Every voter that responds is out of service, and has a remedy of its own. Lost files
            // come first, because a restart would destroy what is left of them.
            let members = self.voters().filter(|server| server.is_member(self.cluster));
            let causes = [ProblemKind::FilesLost, ProblemKind::Corrupt];
            let findings: Vec<&Finding> = members.flat_map(|server| &server.findings).collect();
            let cause = causes.iter().find_map(|kind| findings.iter().find(|it| it.kind == *kind));
            return cause.map(|finding| finding.remedy.clone());
        };
        let lacks_data = |it: &&Server| {
            it.is_emptied()
                || it.is_corrupt()
                || it.status().is_some_and(|it| it.lost_files.is_some())
        };
        let without_data = self.voters().filter(lacks_data).count();
        let start_first = self.silent_voters();
        let can_regain_quorum = self
            .has_majority(|it| it.is_available(self.cluster) || start_first.contains(&it.address));
        if !can_regain_quorum && without_data == 0 {
            return None;
        }
        let backup = status.stats.backup.as_ref().and_then(|backup| backup.config.as_ref());
        Some(Remedy::Recover(Box::new(Recovery {
            backup: backup.map(|config| config.target.clone()).unwrap_or_default(),
            start_first,
            can_regain_quorum,
            without_data,
            corrupt: addresses(self.voters().filter(|server| server.is_corrupt())),
            survivor: survivor.address.clone(),
            data_dir: status.stats.data_dir.clone(),
            state_machine: status.stats.state_machine.clone(),
            others: addresses(self.voters().filter(|other| other.address != survivor.address)),
        })))
    }

    /// Returns `true` if `server` has sent no status, but is evidently running with its data: it
    /// says why it cannot respond, or a member hears from it.
    pub(super) fn is_running_unseen(&self, server: &Server) -> bool {
        use ProblemKind::{NoLeader, WrongAddress};
        let Some(absence) = server.absence() else { return false };
        let members = self.servers.iter().filter(|it| it.is_member(self.cluster));
        let mut contacts = members.filter_map(Server::status).flat_map(|it| &it.signals.contacts);
        matches!(absence, Absence::OutOfService(NoLeader | WrongAddress))
            || absence.is_silent()
                && contacts.any(|it| Some(it.id) == server.id && it.rejected.is_some())
    }

    /// Explains why there is no leader although enough voters respond.
    fn describe_undecided(&self) -> String {
        let count = self.voters().count();
        let there = self.available_voters().count();
        let statuses = || self.available_voters().filter_map(Server::status);
        let reaches = |status: &NodeStatus, peer: &Server| {
            let contact = status.signals.contacts.iter().find(|it| Some(it.id) == peer.id);
            contact.is_none_or(|contact| contact.connected)
        };
        if !statuses().any(|status| self.has_majority(|peer| reaches(status, peer))) {
            let describe = |status: &NodeStatus| {
                let missed = self.voters().filter(|peer| !reaches(status, peer));
                format!("{} cannot reach {}", status.address, join_names(missed))
            };
            let links: Vec<String> = statuses().map(describe).collect();
            return format!(
                "no leader: {there} of {count} voters respond, but none of them reaches a \
                 majority: {}",
                links.join("; ")
            );
        }

        for status in statuses() {
            if let Some(problem) = status.stats.problem(ProblemKind::DiskHangs) {
                return format!(
                    "no leader: {} cannot start an election: {problem}",
                    status.address
                );
            }
        }
        format!(
            "no leader, although {there} of {count} voters respond: an election is in progress, or \
             the voters cannot reach each other; try again in a moment"
        )
    }

    /// Describes the situation in which no responding server belongs to a cluster.
    fn describe_no_cluster(&self) -> String {
        if self.servers.iter().filter_map(Server::status).any(|it| it.awaits_backup.is_some()) {
            return "no cluster yet: the servers are waiting for their backup".into();
        }
        if self.servers.iter().filter_map(Server::status).any(|status| status.awaits_init) {
            return "no cluster: the responding servers are waiting to join one, or for raft member \
                    init"
                .into();
        }
        let initial_members = || self.servers.iter().filter(|server| server.voter.is_some());
        if initial_members().next().is_none() {
            return "no cluster: the responding servers are waiting to be added to a cluster, or \
                    were removed from one"
                .into();
        }
        let is_new = |status: &NodeStatus| status.membership_state == MembershipState::New;
        let absent: Vec<&Server> =
            initial_members().filter(|server| !server.status().is_some_and(is_new)).collect();
        let all = join_names(initial_members());
        let bootstrap = format!("no cluster yet: {all} must all be running to create it");
        match absent.len() {
            0 => format!("{bootstrap}; all of them respond, so try again in a moment"),
            1 => format!("{bootstrap}; {} does not respond", join_names(absent)),
            _ => format!("{bootstrap}; {} do not respond", join_names(absent)),
        }
    }
}

fn describe_loss(server: &Server, lost: LostEntries, silent: &[String]) -> String {
    let silent: Vec<&str> = silent.iter().map(String::as_str).collect();
    let wait = if silent.is_empty() {
        "no other member is known to have a copy".into()
    } else {
        format!("the cluster is waiting for {}, which may have a copy", join_words(&silent))
    };
    format!("no leader: {} has lost {lost}, which it may have acknowledged; {wait}", server.address)
}
