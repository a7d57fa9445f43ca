//! Findings about the relations between members: broken links, rejected connections and lag.
//!
//! Both ends of a broken link report it, so a partitioned member complains about all healthy
//! members. Each link is therefore attributed to the end that is more likely at fault. For example,
//! if `:9992` is partitioned from the leader `:9990` and from `:9991`:
//!
//! ```text
//! :9990 cannot reach :9992    :9992 cannot reach :9990
//! :9991 cannot reach :9992    :9992 cannot reach :9991
//! ```
//!
//! Only `:9992` knows no leader, so all four reports become one finding about `:9992`.

use std::collections::BTreeSet;

use super::servers::join_names;
use super::{Absence, Diagnosis, Finding, Remedy, Server};
use crate::report::host::describe_bad_link;
use crate::report::problem::{Period, format_seconds};
use crate::report::signals::{Contact, DialFailure};
use crate::{NodeStatus, ProblemKind};

/// The remedy for members that do not accept each other's credentials.
const DENIED: Remedy = Remedy::Advice {
    text: "give these members the same cluster secret, or valid certificates from a CA that all trust",
};

/// What one member reports about another. Both are positions in [`Diagnosis::servers`].
#[derive(Clone, Copy)]
struct Link<'a> {
    from: usize,
    to: usize,
    contact: &'a Contact,
    /// The reporting member's limit for silence and lag, in milliseconds.
    delay_ms_max: u64,
}

impl Link<'_> {
    const fn is_broken(&self) -> bool {
        self.contact.silent_ms > self.delay_ms_max
    }

    /// Returns how far the peer is behind, in milliseconds, if that is too far.
    fn excessive_lag(&self) -> Option<u64> {
        self.contact.behind_ms.filter(|ms| *ms > self.delay_ms_max)
    }

    fn find_dropped_writes(&self) -> Option<Finding> {
        let cause = format!("dropped writes: it {}", self.contact.dropped?);
        Some(Finding::new(ProblemKind::DroppedWrites, "dropped writes", cause))
    }
}

impl Diagnosis {
    /// Returns each finding with the position of the server that it is about.
    pub(super) fn find_replication_problems(&self) -> Vec<(usize, Finding)> {
        let links = self.links();
        let broken: Vec<Link<'_>> = links.iter().copied().filter(Link::is_broken).collect();
        let suspects: Vec<usize> = broken.iter().map(|link| self.suspect(link, &links)).collect();
        let bad = self.bad_links(&links);
        let mut findings = Vec::new();
        for (at, server) in self.servers.iter().enumerate() {
            let inbound = || links.iter().filter(|link| link.to == at);
            let blamed: Vec<&Link<'_>> = broken
                .iter()
                .zip(&suspects)
                .filter(|(_, it)| **it == at)
                .map(|(link, _)| link)
                .collect();
            let found = [
                inbound().find_map(|link| self.find_rejection(link)),
                inbound().find_map(Link::find_dropped_writes),
                self.describe_broken_links(at, &blamed),
                inbound().find_map(|link| self.find_lag(link)),
                self.describe_bad_links(at, &bad),
            ];
            findings.extend(found.into_iter().flatten().map(|it| (at, it.about(&server.address))));
        }
        findings
    }

    /// Returns what the working members report about each other.
    fn links(&self) -> Vec<Link<'_>> {
        let mut links = Vec::new();
        for (from, server) in self.servers.iter().enumerate() {
            let Some(status) = self.working_status(server) else { continue };
            let delay_ms_max = status.signals.delay_ms_max();
            for contact in &status.signals.contacts {
                let is_peer = |it: &Server| it.voter.is_some() && it.id == Some(contact.id);
                if let Some(to) = self.servers.iter().position(is_peer) {
                    links.push(Link { from, to, contact, delay_ms_max });
                }
            }
        }
        links
    }

    /// Returns the status of a server if it is the expected member and takes part in consensus.
    fn working_status<'a>(&self, server: &'a Server) -> Option<&'a NodeStatus> {
        let is_working = server.voter.is_some() && server.is_available(self.cluster);
        server.status().filter(|status| is_working && status.id == server.id)
    }

    /// Returns `true` if a server has a finding that already explains why its peers miss it.
    fn is_known_to_be_out(&self, server: &Server) -> bool {
        match server.absence() {
            _ if self.find_rollback(server).is_some() => true,
            // A member cannot respond to a new leader until it has stored the new term.
            None => self
                .working_status(server)
                .is_none_or(|status| status.stats.problem(ProblemKind::DiskHangs).is_some()),
            Some(Absence::Silent | Absence::Stopped | Absence::Closed) => true,
            Some(Absence::WrongProtocol | Absence::OutOfService(_)) => true,
            Some(Absence::Denied | Absence::Untrusted | Absence::Unknown) => {
                server.findings.iter().any(|it| it.kind == ProblemKind::BeingReplaced)
            }
        }
    }

    /// Returns the end of a broken link that is more likely at fault. The criteria are in order of
    /// their weight.
    fn suspect(&self, link: &Link<'_>, links: &[Link<'_>]) -> usize {
        let broken = || links.iter().filter(|it| it.is_broken());
        let suspicion = |at: usize| {
            let server = &self.servers[at];
            let is_outside = server.status().is_none_or(|status| status.leader.is_none());
            let own = broken().filter(|it| it.from == at || it.to == at);
            let peers: BTreeSet<usize> =
                own.map(|it| if it.from == at { it.to } else { it.from }).collect();
            let is_missed = broken().any(|it| it.to == at);
            let is_behind = links.iter().any(|it| it.to == at && it.excessive_lag().is_some());
            let is_out = self.is_known_to_be_out(server);
            (is_out, is_outside, peers.len(), is_behind, !self.is_leader(server), is_missed, at)
        };
        // A host that refuses connections is reachable, so the silence of its member is not a partition.
        let is_down = link.contact.failure == Some(DialFailure::Refused)
            && self.servers[link.to].status().is_none();
        if !is_down && suspicion(link.from) > suspicion(link.to) { link.from } else { link.to }
    }

    /// Describes the broken links that are attributed to the server at position `at`.
    fn describe_broken_links(&self, at: usize, links: &[&Link<'_>]) -> Option<Finding> {
        let server = &self.servers[at];
        let longest_ms = links.iter().map(|link| link.contact.silent_ms).max()?;
        let missing = links.iter().filter(|link| link.to == at).map(|link| link.from);
        let missed = links.iter().filter(|link| link.from == at).map(|link| link.to);
        let [missing, missed] = [missing.collect::<Vec<_>>(), missed.collect()]
            .map(|ends| join_names(ends.into_iter().map(|end| &self.servers[end])));

        // A member without a leader already names the peers that it cannot reach.
        let has_no_leader = server.findings.iter().any(|it| it.kind == ProblemKind::NoLeader);
        if self.is_known_to_be_out(server) || (has_no_leader && missing.is_empty()) {
            return None;
        }
        let what = match (&*missing, &*missed) {
            (from, "") => format!("{from} cannot reach it"),
            ("", to) => format!("it cannot reach {to}"),
            (from, to) if from == to => format!("it has no contact with {to}"),
            (from, to) => format!("{from} cannot reach it, and it cannot reach {to}"),
        };
        let finding = |kind, summary, why: &str| Finding {
            period: Period { began_ms: longest_ms, ended_ms: 0 },
            ..Finding::new(kind, summary, format!("{summary}: {what}{why}"))
        };
        let unreachable = |why: &str| finding(ProblemKind::Unreachable, "unreachable", why);
        let failures = links.iter().filter_map(|link| link.contact.failure.as_ref());
        let start = Remedy::Start { servers: vec![server.address.clone()] };
        Some(match failures.max_by_key(|it| matches!(it, DialFailure::Denied(_))) {
            Some(DialFailure::Denied(why)) => {
                finding(ProblemKind::ConnectionsRejected, "rejected", &format!(": {why}"))
                    .with_remedy(DENIED)
            }
            // Only a member that reports its status is known to be running.
            _ if server.status().is_some() => finding(ProblemKind::Unreachable, "partitioned", ""),
            Some(DialFailure::Refused) => unreachable(": connection refused").with_remedy(start),
            Some(DialFailure::Other(why)) => unreachable(&format!(": {why}")).with_remedy(start),
            None => unreachable("").with_remedy(start),
        })
    }

    /// Returns the links that work, but are slow or lossy, each with a description.
    fn bad_links<'a>(&self, links: &[Link<'a>]) -> Vec<(Link<'a>, String)> {
        let describe = |link: &Link<'a>| {
            let host = &self.servers[link.from].status()?.stats.host;
            let measured = host.links.iter().find(|it| it.peer == link.contact.id)?;
            Some((*link, describe_bad_link(measured, host.slow_ms)?))
        };
        let is_working = |link: &&Link<'_>| {
            !link.is_broken() && !self.is_known_to_be_out(&self.servers[link.to])
        };
        links.iter().filter(is_working).filter_map(describe).collect()
    }

    /// Describes the bad links that are attributed to the server at position `at`. A link is
    /// attributed to the end that has bad links to more peers, and otherwise to the end that did not
    /// report it.
    fn describe_bad_links(&self, at: usize, bad: &[(Link<'_>, String)]) -> Option<Finding> {
        let peers_of = |end: usize| -> BTreeSet<usize> {
            let own = bad.iter().filter(|(link, _)| link.from == end || link.to == end);
            own.map(|(link, _)| if link.from == end { link.to } else { link.from }).collect()
        };
        let suspect = |link: &Link<'_>| {
            if peers_of(link.from).len() > peers_of(link.to).len() { link.from } else { link.to }
        };
        let (_, what) = bad.iter().find(|(link, _)| suspect(link) == at)?;
        let peers = join_names(peers_of(at).into_iter().map(|peer| &self.servers[peer]));
        let cause = format!("bad link: between it and {peers}, {what}");
        Some(Finding::new(ProblemKind::BadLink, "bad link", cause))
    }

    /// Reports a member whose connections a peer rejects, for example because the peer cannot dial it.
    fn find_rejection(&self, link: &Link<'_>) -> Option<Finding> {
        let why = link.contact.rejected.as_ref()?;
        if self.find_rollback(&self.servers[link.to]).is_some() {
            return None;
        }
        let by = &self.servers[link.from].address;
        let cause = format!("rejected: {by} rejects its connections: {why}");
        Some(Finding::new(ProblemKind::ConnectionsRejected, "rejected", cause))
    }

    /// Reports a member that responds to the leader, but is late in storing committed entries.
    ///
    /// Lag is measured in time. A number of entries would be no evidence, because a busy cluster has
    /// thousands of entries in transit, and in an idle cluster a single one can be overdue.
    fn find_lag(&self, link: &Link<'_>) -> Option<Finding> {
        let server = &self.servers[link.to];
        let behind_ms = link.excessive_lag()?;
        let is_explained = link.is_broken() || self.is_known_to_be_out(server);
        if is_explained || !self.is_leader(&self.servers[link.from]) {
            return None;
        }

        let mut cause = format!(
            "behind: it lacks entries that were committed at least {} ago",
            format_seconds(behind_ms)
        );
        let mut transfers = server.status().into_iter().flat_map(|it| &it.snapshots.transfers);
        if let Some(transfer) = transfers.find(|transfer| !transfer.outgoing) {
            let percent = transfer.done.saturating_mul(100) / transfer.bytes.max(1);
            let size = transfer.bytes.div_ceil(1 << 20);
            cause += &format!("; it has received {percent}% of a snapshot of {size} MiB");
        }
        let period = Period { began_ms: behind_ms, ended_ms: 0 };
        Some(Finding { period, ..Finding::new(ProblemKind::Behind, "behind", cause) })
    }
}
