//! Derives the findings of `raft why` from the servers' responses.
//!
//! Besides its status, each server reports the requests that it has recently rejected, and the
//! leader reports its view of each follower. A *finding* is a conclusion drawn from these reports,
//! together with the statements that support it. For example, if `:9992` has 3 entries, the leader
//! has committed 12, and the leader has no connection to `:9992`, the finding is:
//!
//! ```text
//! :9992: behind the leader by 9 entries: it does not respond to the leader
//!   :9990  is the leader, and has no connection to :9992
//! ```
//!
//! Findings are ordered as they should be fixed. The leader comes first, because nothing works
//! without a leader. Then come individual members, the pending membership change, and rejected
//! client requests.
//!
//! Responses can be missing, stale or contradictory. In a conflict the highest term wins, and the
//! finding lists the servers that disagree. This module sends no requests, so it can be tested
//! without a cluster.

use std::fmt;

use raftwright_etcd::top::Report;
use raftwright_protocol::diagnosis::{
    Asked, ChangeView, PastRefusal, PeerView, RefusedItem, RefusedRequest, VoteRefusal,
};
use raftwright_protocol::{
    NodeId, NodeStatus, ProblemKind, Reason, ServerReport, ServerRole, join_words,
};
use serde::Serialize;

use super::{load, wording};
use crate::commands::status::report::{
    IssueKind, ServerRow, StatusReport, describe_incoming_snapshot, explain_missing_majority,
    is_member_of_cluster,
};
use crate::commands::status::store::StoreState;
use crate::commands::status::survey::SurveyedServer;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::route::Route;

/// A rejected request counts as a current problem for this many milliseconds.
pub(super) const RECENT_MS: u64 = 10_000;

/// A member counts as unreachable after it has not responded to the leader for this many
/// milliseconds.
const UNREACHABLE_MS: u64 = 2_000;

/// A rejected peer connection counts as a current problem for this many milliseconds. A rejected
/// member retries every second, so after a longer gap it has either been accepted or exited.
const REFUSED_CONNECTION_MS: u64 = 4_000;

/// A lag of up to this many entries is not a problem in itself, because the entries may be in
/// transit.
const IN_TRANSIT_MAX: u64 = 10_000;

/// A rejected membership change is reported for this many milliseconds.
const REFUSED_CHANGE_MS: u64 = 60_000;

/// Maximum number of past rejections to show when nothing is wrong.
const EARLIER_MAX: usize = 5;

/// The result of `raft why`: the problems found, or a finding which says that there are none.
#[derive(Debug)]
pub(super) struct ClusterFindings {
    pub(super) findings: Vec<Finding>,
    /// The command's error and exit code, or `None` if nothing is wrong.
    pub(super) problem: Option<Problem>,
}

/// One conclusion of `raft why`, with the evidence for it.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) about: FindingSubject,
    pub(super) says: String,
    pub(super) evidence: Vec<Evidence>,
}

/// The part of the cluster that a finding is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum FindingSubject {
    /// Nothing is wrong.
    Nothing,
    Leader,
    Member,
    Change,
    Requests,
}

/// A statement by one server that supports a finding.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Evidence {
    /// Address of the server.
    pub(super) who: String,
    /// Milliseconds since the event last happened, or `None` if this describes the current state.
    #[serde(rename = "ago_ms")]
    pub(super) ago: Option<u64>,
    /// How often the event has happened.
    pub(super) times: u64,
    pub(super) says: String,
}

/// The input of the diagnosis: the members' responses, and the status report for all servers that
/// were queried.
pub(super) struct ClusterAnswers<'a> {
    /// The responses of this cluster's members, in ID order.
    responses: Vec<&'a ServerReport>,
    pub(super) report: StatusReport,
}

/// Returns all problems that the servers' responses reveal. `top` contains the load statistics.
pub(super) fn find_problems(
    surveyed: &[SurveyedServer],
    store: &StoreState,
    top: &Report,
    route: &Route,
) -> ClusterFindings {
    let report = StatusReport::of(surveyed.to_vec(), route);
    let all = surveyed.iter().filter_map(|seen| seen.answer.as_ref().ok());
    let is_member =
        |response: &&ServerReport| is_member_of_cluster(&response.status, report.cluster);
    let mut responses: Vec<&ServerReport> = all.filter(is_member).collect();
    responses.sort_by_key(|response| (response.status.id, &response.status.address));
    // The same server may have responded at two addresses.
    responses.dedup_by_key(|response| (response.status.id, &response.status.address));
    let cluster = ClusterAnswers { responses, report };

    let mut findings: Vec<Finding> = cluster.find_leader_problems();
    for row in &cluster.report.rows {
        findings.extend(cluster.find_refused_member(row));
        findings.extend(cluster.find_status_problems(row));
        findings.extend(cluster.find_lagging_member(row));
    }
    findings.extend(cluster.find_change_problems());
    let of_store = |says| Finding::new(FindingSubject::Requests, says, Vec::new());
    findings.extend(store.problem().map(of_store));
    findings.extend(cluster.find_refused_requests());
    findings.extend(load::find_refused_client(top));
    let problem = (!findings.is_empty()).then(|| cluster.problem(&findings));

    let busiest = load::find_busiest_client(top);
    if findings.is_empty() {
        let mut healthy = cluster.report_no_problem();
        // While clients are being throttled, a list of old rejections would distract from that.
        if busiest.is_some() {
            healthy.evidence.clear();
        }
        findings.push(healthy);
    }

    // The remaining findings add context, and do not affect the exit code. Throttling alone is not
    // a problem, because it protects the other clients.
    findings.extend(cluster.find_largest_prefix(top));
    findings.extend(busiest);
    findings.extend(store.describe().map(of_store));
    let of_member = |says| Finding::new(FindingSubject::Member, says, Vec::new());
    findings.extend(cluster.report.describe_backup().map(of_member));
    ClusterFindings { findings, problem }
}

impl fmt::Display for FindingSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl Finding {
    pub(super) fn new(
        about: FindingSubject,
        says: impl Into<String>,
        evidence: Vec<Evidence>,
    ) -> Self {
        Self { about, says: says.into(), evidence }
    }
}

impl Evidence {
    pub(super) fn current_statement(who: impl Into<String>, says: impl Into<String>) -> Self {
        Self { who: who.into(), ago: None, times: 1, says: says.into() }
    }
}

impl<'a> ClusterAnswers<'a> {
    // ---- responses ----

    pub(super) fn answers(&self) -> impl Iterator<Item = &'a ServerReport> {
        self.responses.iter().copied()
    }

    pub(super) fn answer_of(&self, id: NodeId) -> Option<&'a ServerReport> {
        self.answers().find(|response| response.status.id == Some(id))
    }

    /// Returns the leader's response, if the leader responded and still considers itself the
    /// leader.
    pub(super) fn leader_answer(&self) -> Option<&'a ServerReport> {
        let (id, _) = self.report.leader.as_ref()?;
        self.answer_of(*id).filter(|response| response.status.role == ServerRole::Leader)
    }

    /// Returns a member's address, or its ID if the address is unknown.
    pub(super) fn address_or_id(&self, id: NodeId) -> String {
        let row = self.report.rows.iter().find(|row| row.id == Some(id));
        row.map_or_else(|| id.to_string(), |row| row.address.clone())
    }

    pub(super) fn refusal_evidence(&self, who: &NodeStatus, past: &PastRefusal) -> Evidence {
        Evidence {
            who: who.address.clone(),
            ago: Some(past.last_ms),
            times: past.count,
            says: wording::describe_refusal(past, &|id| self.address_or_id(id)),
        }
    }

    /// Returns the members' recent rejections that match `wanted`, newest first.
    pub(super) fn matching_refusals(
        &self,
        wanted: impl Fn(&ServerReport, &PastRefusal) -> bool,
    ) -> Vec<(&'a ServerReport, &'a PastRefusal)> {
        let of =
            |response: &'a ServerReport| response.refused.iter().map(move |past| (response, past));
        let mut found: Vec<_> =
            self.answers().flat_map(of).filter(|(response, past)| wanted(response, past)).collect();
        found.sort_by_key(|(_, past)| past.last_ms);
        found
    }

    fn voters(&self) -> impl Iterator<Item = &ServerRow> {
        self.report.rows.iter().filter(|row| row.votes())
    }

    // ---- the leader ----

    fn find_leader_problems(&self) -> Vec<Finding> {
        if self.report.leader.is_none() {
            let Some(why) = explain_missing_majority(&self.report.rows, self.report.cluster) else {
                return vec![self.explain_missing_leader()];
            };
            let silent = self.report.rows.iter().filter_map(|row| {
                let error = row.answer.as_ref().err()?;
                let does = if error.is_denied { "denies access" } else { "does not respond" };
                Some(Evidence::current_statement(&row.address, format!("{does} ({error})")))
            });
            return vec![Finding::new(FindingSubject::Leader, why, silent.collect())];
        }

        let following =
            self.answers().filter(|response| response.status.leader == self.report.leader);
        if let Some(latest) = self.answers().map(|response| response.status.term).max()
            && let Some(led) = following.map(|response| response.status.term).max()
            && led < latest
        {
            return vec![self.report_newer_term(latest.0, led.0)];
        }
        let mut findings = self.find_rival_leaders();
        findings.extend(self.find_silent_leader());
        findings
    }

    /// Reports a leader that other members follow, but that does not respond to this client.
    fn find_silent_leader(&self) -> Option<Finding> {
        let (id, address) = self.report.leader.as_ref()?;
        let row = self.report.rows.iter().find(|row| row.id == Some(*id))?;
        let error = row.answer.as_ref().err().filter(|error| !error.is_denied)?;
        let follows = |response: &&ServerReport| response.status.leader == self.report.leader;
        let by: Vec<&str> = self
            .answers()
            .filter(follows)
            .map(|response| response.status.address.as_str())
            .collect();
        let says = format!(
            "{address} is the leader according to {}, but does not respond to this client \
             ({error})",
            join_words(&by)
        );
        Some(Finding::new(FindingSubject::Leader, says, Vec::new()))
    }

    /// Explains why there is no leader although enough voters respond. The possible causes, in the
    /// order in which they are checked, are a network partition, a hung disk, rejected votes, and
    /// an election that is still in progress.
    fn explain_missing_leader(&self) -> Finding {
        let votes =
            self.matching_refusals(|_, past| is_refused_vote(past) && past.last_ms <= RECENT_MS);
        let evidence =
            || votes.iter().map(|(who, past)| self.refusal_evidence(&who.status, past)).collect();
        let finding = |says: String| Finding::new(FindingSubject::Leader, says, evidence());
        if let Some(says) = self.find_partition() {
            return finding(says);
        }

        let hanging = |response: &'a ServerReport| {
            Some((response, response.status.stats.problem(ProblemKind::DiskHangs)?))
        };
        if let Some((response, problem)) = self.answers().find_map(hanging) {
            let who = &response.status.address;
            return finding(format!("no leader: {who} cannot start an election: {problem}"));
        }

        // Prefer a vote that was rejected because the candidate's log is behind. Unlike the other
        // reasons, that does not resolve itself over time.
        let is_log_behind =
            |(_, past): &&(&ServerReport, &PastRefusal)| is_vote_refused_for_old_log(past);
        if let Some((who, past)) = votes.iter().find(is_log_behind).or(votes.first()) {
            let Evidence { who, says, .. } = self.refusal_evidence(&who.status, past);
            return finding(format!("no leader: {who} {says}"));
        }

        let count = self.voters().count();
        let there = self.voters().filter(|row| row.is_available(self.report.cluster)).count();
        finding(format!(
            "no leader, although {there} of {count} voters respond: an election is in progress; \
             try again in a moment"
        ))
    }

    /// Describes a network partition in which this client reaches the voters, but no voter reaches
    /// a majority. Returns `None` if any voter reaches a majority.
    fn find_partition(&self) -> Option<String> {
        let voters: Vec<NodeId> = self.voters().filter_map(|row| row.id).collect();
        let needed = voters.len() / 2 + 1;
        let mut who = Vec::new();
        for response in self.answers() {
            let Some(own) = response.status.id.filter(|id| voters.contains(id)) else { continue };
            let reached = voters.iter().filter(|id| **id != own && response.reaches.contains(id));
            let names: Vec<String> = reached.map(|id| self.address_or_id(*id)).collect();
            if names.len() + 1 >= needed {
                return None;
            }
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let others =
                if names.is_empty() { "no other voter".into() } else { join_words(&names) };
            who.push(format!("{} reaches {others}", response.status.address));
        }
        let count = who.len();
        let who = who.join(", ");
        (count > 0).then(|| {
            format!("no leader: {count} voters respond, but they cannot reach each other: {who}")
        })
    }

    /// Reports that a member has moved on to term `latest`, while the last known leader is that of
    /// the earlier term `led`.
    fn report_newer_term(&self, latest: u64, led: u64) -> Finding {
        let (_, leader) = self.report.leader.clone().unwrap_or((NodeId(0), String::new()));
        let says = format!(
            "no leader: term {latest} has no leader yet; {leader} was the leader of term {led}"
        );
        let own = |response: &ServerReport| {
            let status = &response.status;
            let leader = status.leader.as_ref().map_or("unknown", |(_, address)| address);
            let says = format!("is in term {}, leader: {leader}", status.term);
            Evidence::current_statement(&status.address, says)
        };
        Finding::new(FindingSubject::Leader, says, self.answers().map(own).collect())
    }

    /// Reports multiple members that consider themselves the leader. This is harmless if their
    /// terms differ, and a safety violation if the terms are equal.
    fn find_rival_leaders(&self) -> Vec<Finding> {
        let leaders =
            || self.answers().filter(|response| response.status.role == ServerRole::Leader);
        let Some(latest) = leaders().map(|response| response.status.term).max() else {
            return Vec::new();
        };
        let leads = |response: &ServerReport| {
            let says = format!("is the leader of term {}", response.status.term);
            Evidence::current_statement(&response.status.address, says)
        };
        let evidence = || leaders().map(leads).collect();

        let current: Vec<&str> = leaders()
            .filter(|response| response.status.term == latest)
            .map(|response| response.status.address.as_str())
            .collect();
        if current.len() > 1 {
            let says = format!(
                "{} are leaders of the same term {latest}, which must never happen: stop them, and \
                 keep their data directories",
                join_words(&current)
            );
            return vec![Finding::new(FindingSubject::Leader, says, evidence())];
        }

        let stale = leaders().filter(|response| response.status.term < latest);
        stale
            .map(|response| {
                let who = &response.status.address;
                let term = response.status.term;
                let says = format!(
                    "{who} is a stale leader from term {term}, and {} is the leader of term \
                     {latest}: {who} cannot commit entries, and will step down when it learns of \
                     the new term",
                    join_words(&current)
                );
                Finding::new(FindingSubject::Leader, says, evidence())
            })
            .collect()
    }

    // ---- rejected client requests ----

    /// Reports requests that were rejected because the cluster is overloaded or full. Invalid
    /// requests are ignored, and a missing leader has its own finding.
    fn find_refused_requests(&self) -> Vec<Finding> {
        let mut found: Vec<(Asked, String, Vec<Evidence>)> = Vec::new();
        for (who, past) in self.matching_refusals(|_, past| past.last_ms <= RECENT_MS) {
            let Some((asked, why)) = refused_for_overload(past) else { continue };
            let evidence = self.refusal_evidence(&who.status, past);
            match found.iter_mut().find(|(other, known, _)| *other == asked && *known == why) {
                Some((_, _, all)) => all.push(evidence),
                None => found.push((asked, why, vec![evidence])),
            }
        }
        let finding = |(asked, why, evidence)| {
            let what = wording::describe_requests(asked);
            Finding::new(
                FindingSubject::Requests,
                format!("{what} are being rejected: {why}"),
                evidence,
            )
        };
        found.into_iter().map(finding).collect()
    }

    // ---- overall result ----

    fn problem(&self, findings: &[Finding]) -> Problem {
        if let Some(problem) = self.report.overriding_problem() {
            return problem;
        }
        let what = match findings.len() {
            _ if self.report.leader.is_none() => "the cluster has no leader".into(),
            1 => "1 problem found".into(),
            count => format!("{count} problems found"),
        };
        let mut problem = Problem::failed_check(Exit::NotFound, what);
        problem.hint = self.report.problem().and_then(|problem| problem.hint);
        problem
    }

    fn report_no_problem(&self) -> Finding {
        let members = self.report.rows.iter().filter(|row| row.voter.is_some()).count();
        let (leader, term, last) = match self.leader_answer().map(|response| &response.status) {
            Some(status) => (&*status.address, status.term.0, status.commit_index.0),
            None => ("no server", 0, 0),
        };
        let follow = match members {
            1 => "it is the only member".into(),
            2 => "the other member follows it".into(),
            many => format!("the {} other members follow it", many - 1),
        };
        let says = format!(
            "no problems found: {leader} is the leader of term {term}, {follow}, the commit \
             index is {last}"
        );
        let earlier = self.matching_refusals(|_, _| true);
        let shown = earlier.iter().take(EARLIER_MAX);
        let evidence = shown.map(|(who, past)| self.refusal_evidence(&who.status, past)).collect();
        Finding::new(FindingSubject::Nothing, says, evidence)
    }

    /// Reports a member whose connections the other members reject, for example because a copy of
    /// it is also running.
    fn find_refused_member(&self, row: &ServerRow) -> Option<Finding> {
        let is_from_member = |past: &PastRefusal| match &past.what {
            RefusedItem::Hello { from, .. } => Some(*from) == row.id,
            _ => false,
        };
        let refused = self.matching_refusals(|_, past| {
            is_from_member(past) && past.last_ms <= REFUSED_CONNECTION_MS
        });
        let RefusedItem::Hello { why, .. } = &refused.first()?.1.what else { return None };
        let evidence = refused.iter().map(|(who, past)| self.refusal_evidence(&who.status, past));
        let says = format!("the other members reject connections from {}: {why}", row.address);
        Some(Finding::new(FindingSubject::Member, says, evidence.collect()))
    }

    /// Turns the member's issues from `raft status` into findings. For a member that does not
    /// respond, the leader's view of that member is added as evidence.
    fn find_status_problems(&self, row: &ServerRow) -> Vec<Finding> {
        // Skip the issues that other findings cover: `find_leader_problems` reports a missing
        // leader and its causes, and `find_lagging_member` reports lag.
        let no_leader = self.report.leader.is_none();
        let leads = row.id.is_some() && row.id == self.report.leader.as_ref().map(|(id, _)| *id);
        let issues = row.issues.iter().filter(|issue| match issue.kind {
            IssueKind::NoLeader | IssueKind::Behind => false,
            IssueKind::Silent => !no_leader && !leads,
            IssueKind::Denied | IssueKind::New => !no_leader,
            _ => true,
        });
        let findings = issues.map(|issue| {
            let mut evidence = Vec::new();
            if issue.kind == IssueKind::Silent
                && let Some((leader, peer)) = self.leader_view_of(row)
            {
                evidence.push(self.leader_evidence(&leader.status, peer));
            }
            let says = format!("{}: {}", row.address, issue.text);
            Finding::new(FindingSubject::Member, says, evidence)
        });
        findings.collect()
    }

    /// Returns the leader's response, and the leader's view of the member in `row`.
    fn leader_view_of(&self, row: &ServerRow) -> Option<(&ServerReport, &PeerView)> {
        let leader = self.leader_answer()?;
        let peer = leader.peers.iter().find(|peer| Some(peer.id) == row.id)?;
        Some((leader, peer))
    }

    fn leader_evidence(&self, leader: &NodeStatus, peer: &PeerView) -> Evidence {
        let name = self.address_or_id(peer.id);
        let says = match (peer.connected, peer.answered_ms) {
            (false, _) => format!("is the leader, and has no connection to {name}"),
            (true, None) => format!("is the leader; no response from {name} in this term"),
            (true, Some(ms)) => {
                format!("is the leader; last response from {name} {}", wording::format_age(ms))
            }
        };
        Evidence::current_statement(&leader.address, says)
    }

    /// Reports a member that responds, but lacks entries that the leader has committed.
    fn find_lagging_member(&self, row: &ServerRow) -> Option<Finding> {
        let (leader, peer) = self.leader_view_of(row)?;
        let own = row.id.and_then(|id| self.answer_of(id))?;
        // These conditions explain the lag, and already have their own findings.
        if own.status.is_out_of_service()
            || own.status.stats.problem(ProblemKind::DiskHangs).is_some()
        {
            return None;
        }

        let lag = row.lag.filter(|lag| *lag > 0)?;
        let refused = own.refused.iter().filter(|past| past.last_ms <= UNREACHABLE_MS);
        let no_room = refused.clone().find(|past| matches!(past.what, RefusedItem::Entries { .. }));
        let why = if let Some(past) = no_room {
            let what = wording::describe_refusal(past, &|id| self.address_or_id(id));
            format!("it {what}")
        } else if let Some(text) = describe_incoming_snapshot(&own.status.snapshots) {
            text
        } else if peer.installing {
            "it needs entries that the leader has compacted, and is waiting for a snapshot".into()
        } else if is_unreachable(peer) {
            "it does not respond to the leader".into()
        } else if lag > IN_TRANSIT_MAX {
            "it is catching up".into()
        } else {
            return None;
        };

        let mut evidence = vec![self.leader_evidence(&leader.status, peer)];
        evidence.extend(refused.map(|past| self.refusal_evidence(&own.status, past)));
        let entries = if lag == 1 { "entry" } else { "entries" };
        let says = format!("{}: behind the leader by {lag} {entries}: {why}", row.address);
        Some(Finding::new(FindingSubject::Member, says, evidence))
    }

    /// Reports recently rejected membership changes, and what a pending change is waiting for.
    fn find_change_problems(&self) -> Vec<Finding> {
        let refused = self.matching_refusals(|_, past| is_refused_change(past));
        let mut findings = Vec::new();
        for (who, past) in refused.into_iter().filter(|(_, past)| past.last_ms <= REFUSED_CHANGE_MS)
        {
            let RefusedItem::Client { refusal, .. } = &past.what else { continue };
            let says = format!("a membership change was rejected: {}", refusal.reason);
            let evidence = vec![self.refusal_evidence(&who.status, past)];
            findings.push(Finding::new(FindingSubject::Change, says, evidence));
        }

        // Without a leader, use the member that has the newest pending change.
        let latest = |response: &&ServerReport| response.change.as_ref().map(|change| change.index);
        let by = self.leader_answer().or_else(|| self.answers().max_by_key(latest));
        if let Some(by) = by
            && let Some(change) = &by.change
        {
            findings.push(self.explain_waiting_change(by, change));
        }
        findings
    }

    fn explain_waiting_change(&self, by: &ServerReport, change: &ChangeView) -> Finding {
        let ChangeView { what, about, .. } = change;
        let name = self.address_or_id(*about);
        let peer = by.peers.iter().find(|peer| peer.id == *about);
        let (why, evidence) = if self.leader_answer().is_none() {
            ("a new leader to continue it".into(), Vec::new())
        } else if change.joint {
            let absent = by.peers.iter().filter(|peer| is_unreachable(peer));
            let evidence = absent.map(|peer| self.leader_evidence(&by.status, peer)).collect();
            ("a majority of the old voters and a majority of the new ones".to_owned(), evidence)
        } else if let Some(peer) = peer.filter(|peer| is_unreachable(peer)) {
            (
                format!("{name}, which does not respond"),
                vec![self.leader_evidence(&by.status, peer)],
            )
        } else if let Some((peer, ms)) = peer.zip(change.stuck_ms) {
            let has = peer.match_index;
            let of = by.status.last_log_id.index;
            let says =
                format!("has {has} of {of} entries; last progress {}", wording::format_age(ms));
            (format!("{name} to catch up"), vec![Evidence::current_statement(name, says)])
        } else {
            ("a majority to store it".into(), Vec::new())
        };
        let says = format!("{what} ({}) is waiting for {why}", self.address_or_id(*about));
        Finding::new(FindingSubject::Change, says, evidence)
    }
}

const fn is_refused_vote(past: &PastRefusal) -> bool {
    matches!(past.what, RefusedItem::Peer { request: RefusedRequest::Vote { .. }, .. })
}

const fn is_vote_refused_for_old_log(past: &PastRefusal) -> bool {
    let RefusedItem::Peer { request: RefusedRequest::Vote { why, .. }, .. } = past.what else {
        return false;
    };
    matches!(why, VoteRefusal::LogBehind { .. })
}

/// If a request was rejected because a resource is exhausted, returns the kind of request and a
/// description of the cause.
fn refused_for_overload(past: &PastRefusal) -> Option<(Asked, String)> {
    let RefusedItem::Client { asked, refusal } = &past.what else { return None };
    let why = match &refusal.reason {
        Reason::DiskFull => "the disks are full".into(),
        Reason::Busy { what } => format!("the servers are overloaded ({what})"),
        Reason::Full { what } => format!("the state machine is full ({what})"),
        _ => return None,
    };
    Some((*asked, why))
}

fn is_unreachable(peer: &PeerView) -> bool {
    !peer.connected || peer.answered_ms.is_none_or(|ms| ms > UNREACHABLE_MS)
}

/// Returns `true` for a rejected membership change that needs attention. Changes that were sent to
/// the wrong server or sent too early do not count, because the client retries them automatically.
fn is_refused_change(past: &PastRefusal) -> bool {
    let RefusedItem::Client { asked: Asked::Change, refusal } = &past.what else { return false };
    matches!(refusal.reason, Reason::NoNewQuorum { .. } | Reason::Unreachable { .. })
}
