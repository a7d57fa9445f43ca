//! The input of a diagnosis, and its first step: matching each report to a member of the cluster.

use std::collections::BTreeSet;

use raftwright_core::NodeId;

use super::{Diagnosis, Finding};
use crate::client_core::ClientError;
use crate::{
    Address, Denial, KnownMember, MembershipState, NodeStatus, ProblemKind, Reason, ServerRole,
};

/// Age in milliseconds above which a report no longer says anything about its server.
const STALE_MS: u64 = 10_000;

/// The result of asking one server for its status.
#[derive(Clone, Debug)]
pub struct Observation {
    /// The address at which the server was queried.
    pub address: String,
    /// The server's status, or the reason why there is none.
    pub answer: Result<NodeStatus, NoAnswer>,
    /// Milliseconds since the answer was received.
    pub age_ms: u64,
}

/// The reason why there is no status of a server.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{what}")]
pub struct NoAnswer {
    /// The category of the reason.
    pub absence: Absence,
    /// Human-readable description.
    pub what: String,
}

/// The category of a [`NoAnswer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The server is down or unreachable, and there is no telling which.
    Silent,
    /// No server runs at the address: its host refuses connections, or its name does not resolve.
    Stopped,
    /// The connection was accepted, and then closed without a reason.
    Closed,
    /// The server is running, but denies access to the observer.
    Denied,
    /// The server is running, but the observer does not accept its certificate.
    Untrusted,
    /// The server is running, but has stopped serving because of this kind of problem. It therefore
    /// cannot authenticate the observer, and gives only the reason.
    OutOfService(ProblemKind),
    /// The address speaks a different protocol.
    WrongProtocol,
    /// The server was not queried recently, so nothing is known about it.
    Unknown,
}

/// One server in a [`Diagnosis`].
#[derive(Clone, Debug)]
pub struct Server {
    /// The ID that the configuration lists, or else the ID that the server reports.
    pub id: Option<NodeId>,
    /// The address that the configuration lists, or else the address that was queried.
    pub address: String,
    /// The server's voting rights in the cluster's configuration, or `None` if it is not a member.
    pub voter: Option<VotingRights>,
    /// The server's status, or the reason why there is none.
    pub answer: Result<NodeStatus, NoAnswer>,
    /// Number of committed entries that are not yet durable on this member, if known.
    pub lag: Option<u64>,
    /// The findings about this server, the most severe first.
    pub findings: Vec<Finding>,
}

/// The voting rights of a member. A joint configuration has an old and a new set of voters, and the
/// member can be in either set or in both. A learner is in neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VotingRights {
    /// Whether the member is a voter, or in the new set of a joint configuration.
    pub new: bool,
    /// Whether the member is in the old set of a joint configuration.
    pub old: bool,
}

impl Observation {
    /// Creates the observation of a server that has just reported this status.
    #[must_use]
    pub fn of(status: NodeStatus) -> Self {
        Self { address: status.address.clone(), answer: Ok(status), age_ms: 0 }
    }

    fn status(&self) -> Option<&NodeStatus> {
        self.answer.as_ref().ok()
    }

    fn is_answer_of(&self, member: &KnownMember, cluster: Option<u128>) -> bool {
        let is_own = |status: &NodeStatus| status.id == member.id && status.cluster == cluster;
        member.id.is_some() && self.status().is_some_and(is_own)
    }

    fn is_at(&self, address: &str) -> bool {
        match (Address::parse_or_url(&self.address), Address::parse_or_url(address)) {
            (Ok(own), Ok(other)) => own.is_same_address(&other),
            _ => self.address == address,
        }
    }
}

impl NodeStatus {
    /// Returns why this server is out of service, for an observer whom it cannot authenticate in this
    /// state. The reason reveals no more than the readiness check does.
    #[doc(hidden)]
    #[must_use]
    pub fn public_reason(&self) -> Option<(ProblemKind, String)> {
        use ProblemKind::{Corrupt, Diverged, Replaced, RolledBack, WrongAddress};
        if let Some(why) = &self.awaits_backup {
            return Some((ProblemKind::NoCluster, why.clone()));
        }
        if let (MembershipState::New, Some(claim)) = (self.membership_state, self.claims.first()) {
            let why = format!(
                "its data directory is empty, and it serves nothing while {} expects a member with \
                 data at its address",
                claim.by
            );
            return Some((ProblemKind::WrongServer, why));
        }
        let kinds = [Corrupt, Diverged, Replaced, RolledBack, WrongAddress];
        kinds.into_iter().find_map(|kind| Some((kind, self.stats.problem(kind)?.to_string())))
    }
}

impl Absence {
    /// Returns `true` if the server has not said anything.
    #[must_use]
    pub const fn is_silent(self) -> bool {
        matches!(self, Self::Silent | Self::Stopped | Self::Closed)
    }
}

impl NoAnswer {
    /// Creates the error for a server that could not be reached. `what` describes the cause.
    pub fn silence(what: impl Into<String>) -> Self {
        Self { absence: Absence::Silent, what: what.into() }
    }

    /// Creates the error for a server about which nothing is known. `what` says why.
    pub fn unknown(what: impl Into<String>) -> Self {
        Self { absence: Absence::Unknown, what: what.into() }
    }
}

impl From<ClientError> for NoAnswer {
    fn from(error: ClientError) -> Self {
        let absence = match error.reason {
            Some(Reason::Denied { cause: Denial::UntrustedServer, .. }) => Absence::Untrusted,
            Some(Reason::Denied { .. }) => Absence::Denied,
            Some(Reason::Invalid(_)) => Absence::WrongProtocol,
            _ => error.absence.unwrap_or(Absence::Silent),
        };
        Self { absence, what: error.what }
    }
}

impl Server {
    fn new(address: String, answer: Result<NodeStatus, NoAnswer>) -> Self {
        let id = answer.as_ref().ok().and_then(|status| status.id);
        Self { id, address, voter: None, answer, lag: None, findings: Vec::new() }
    }

    /// Returns the server's status, if it responded.
    #[must_use]
    pub fn status(&self) -> Option<&NodeStatus> {
        self.answer.as_ref().ok()
    }

    /// Returns why the server's status is missing, if it is.
    #[must_use]
    pub fn absence(&self) -> Option<Absence> {
        self.answer.as_ref().err().map(|error| error.absence)
    }

    /// Returns `true` if the server is a voter, in either set of a joint configuration.
    #[must_use]
    pub fn votes(&self) -> bool {
        self.voter.is_some_and(|vote| vote.new || vote.old)
    }

    /// Returns `true` if the server reports that it is a member of `cluster`.
    #[must_use]
    pub fn is_member(&self, cluster: Option<u128>) -> bool {
        self.status().is_some_and(|status| status.is_member_of(cluster))
    }

    /// Returns `true` if the server is a responding member of `cluster` that takes part in
    /// consensus.
    pub(super) fn is_available(&self, cluster: Option<u128>) -> bool {
        self.is_member(cluster) && !self.status().is_some_and(NodeStatus::is_out_of_service)
    }

    /// Returns `true` if the server is running on corrupt data, whether it has sent a status or only
    /// the reason why it cannot.
    pub(super) fn is_corrupt(&self) -> bool {
        self.absence() == Some(Absence::OutOfService(ProblemKind::Corrupt))
            || self.status().is_some_and(|status| status.corruption.is_some())
    }

    /// Returns `true` if a server with an empty data directory responds at this member's address,
    /// which means that the member's data is missing.
    pub(super) fn is_emptied(&self) -> bool {
        let is_new = |status: &NodeStatus| status.membership_state == MembershipState::New;
        self.id.is_some() && self.voter.is_some() && self.status().is_some_and(is_new)
    }

    /// Returns `true` if `other` comes from another process that leads under this server's ID.
    pub(super) fn is_second_leader(&self, other: &NodeStatus) -> bool {
        self.status().is_some_and(|own| {
            (own.id, own.cluster) == (other.id, other.cluster)
                && [own.role, other.role] == [ServerRole::Leader; 2]
                && own.stats.run_id != other.stats.run_id
        })
    }

    /// Returns `true` if `seen` is a response from this server.
    fn has_sent(&self, seen: &Observation) -> bool {
        match (self.status(), seen.status()) {
            (Some(ours), Some(other)) => {
                (ours.id, ours.cluster, &ours.address) == (other.id, other.cluster, &other.address)
                    && !self.is_second_leader(other)
            }
            _ => false,
        }
    }
}

/// Chooses the cluster to report on, and returns its ID. This is the cluster that the most servers
/// belong to. In a tie, the cluster of the first server wins. Dismissed members do not count.
pub fn choose_cluster<'a>(statuses: impl Iterator<Item = &'a NodeStatus>) -> Option<u128> {
    let statuses: Vec<&NodeStatus> = statuses.collect();
    let count = |cluster: &u128| {
        statuses.iter().filter(|it| it.cluster == Some(*cluster) && it.dismissal.is_none()).count()
    };
    // `max_by_key` returns the last of several maxima, so reverse the order to get the first.
    statuses.iter().filter_map(|status| status.cluster).rev().max_by_key(count)
}

/// Returns a diagnosis that lists the servers, but has no findings yet.
pub(super) fn match_to_configuration(mut seen: Vec<Observation>) -> Diagnosis {
    for stale in seen.iter_mut().filter(|seen| seen.age_ms > STALE_MS) {
        let what = format!("last queried {} s ago", stale.age_ms / 1000);
        stale.answer = Err(NoAnswer::unknown(what));
    }
    let cluster = choose_cluster(seen.iter().filter_map(Observation::status));
    let members = latest_members(&seen, cluster);
    let knowing = member_statuses(&seen, cluster).filter(|status| status.leader.is_some());
    let leader = knowing.max_by_key(|status| status.term).and_then(|status| status.leader.clone());
    let commit = member_statuses(&seen, cluster)
        .find(|status| leader.as_ref().is_some_and(|(id, _)| status.id == Some(*id)))
        .map(|status| status.commit_index.0);

    // Match each member to a response by its ID, or else by its address.
    let mut servers: Vec<Server> = Vec::new();
    for member in &members {
        let by_id = seen.iter().position(|seen| seen.is_answer_of(member, cluster));
        // While one member replaces another, both can have the same address. Do not take the
        // response that belongs to the other member.
        let is_free = |seen: &Observation| !members.iter().any(|it| seen.is_answer_of(it, cluster));
        let by_address = || seen.iter().position(|it| it.is_at(&member.address) && is_free(it));
        let answer = match by_id.or_else(by_address) {
            Some(position) => seen.remove(position).answer,
            // If nothing answered at a shared address, that is true for both members.
            None => match servers.iter().find(|other| other.address == member.address) {
                Some(Server { answer: Err(error), .. }) => Err(error.clone()),
                _ => Err(NoAnswer::unknown("not queried")),
            },
        };
        let mut server = Server::new(member.address.clone(), answer);
        server.id = member.id;
        server.voter = Some(VotingRights { new: member.voter, old: member.old_voter });
        if let Some(status) = server.status().filter(|status| status.is_member_of(cluster)) {
            server.lag = commit.map(|commit| commit.saturating_sub(status.durable_index.0));
        }
        servers.push(server);
    }

    // Add the servers that are not members. Skip a response that only duplicates a member's,
    // because the member was also queried under a second address.
    seen.retain(|seen| !servers.iter().any(|server| server.has_sent(seen)));
    servers.extend(seen.into_iter().map(|seen| Server::new(seen.address, seen.answer)));
    Diagnosis { cluster, leader, servers, cluster_findings: Vec::new() }
}

fn member_statuses(
    seen: &[Observation],
    cluster: Option<u128>,
) -> impl Iterator<Item = &NodeStatus> {
    seen.iter().filter_map(Observation::status).filter(move |status| status.is_member_of(cluster))
}

/// Returns the members in the latest known configuration. That is the leader's configuration or,
/// without a leader, that of the member with the highest term and the most up-to-date log. Before
/// the cluster is bootstrapped, returns the initial members that most servers were started with.
fn latest_members(seen: &[Observation], cluster: Option<u128>) -> Vec<KnownMember> {
    let latest = member_statuses(seen, cluster)
        .max_by_key(|status| (status.role == ServerRole::Leader, status.term, status.last_log_id));
    let statuses = seen.iter().filter_map(Observation::status);
    let listing = statuses.filter(|status| cluster.is_none() && !status.members.is_empty());
    let support = |status: &&NodeStatus| {
        listing.clone().filter(|other| listed_by(other) == listed_by(status)).count()
    };
    let initial_member = || listing.clone().rev().max_by_key(support);
    latest.or_else(initial_member).map(|status| status.members.clone()).unwrap_or_default()
}

/// Returns the addresses of the members that a server knows.
pub(super) fn listed_by(status: &NodeStatus) -> BTreeSet<&str> {
    status.members.iter().map(|member| &*member.address).collect()
}

pub(super) fn addresses<'a>(servers: impl IntoIterator<Item = &'a Server>) -> Vec<String> {
    servers.into_iter().map(|server| server.address.clone()).collect()
}

/// Returns the servers' addresses as an English list.
pub(super) fn join_names<'a>(servers: impl IntoIterator<Item = &'a Server>) -> String {
    crate::join_words(&servers.into_iter().map(|server| &*server.address).collect::<Vec<_>>())
}
