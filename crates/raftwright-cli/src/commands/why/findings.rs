//! Derives findings from the servers' answers. This is a pure function: it sends no requests, so
//! that it can be read and tested without a cluster.
//!
//! Findings come in the order in which they should be fixed: the leader first, because nothing else
//! works without one, then single members, the pending membership change, and refused client
//! requests. Answers may be missing, out of date, or contradict each other: the latest term counts,
//! and the finding names the servers that contradict it.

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

/// Age in milliseconds up to which a refusal counts as a current problem.
pub(super) const RECENT: u64 = 10_000;

/// Milliseconds without an answer to the leader after which a member counts as absent.
const SILENCE: u64 = 2_000;

/// Milliseconds for which a refused connection counts. A refused member retries every second, so
/// that after this time it was accepted or has ended.
const UNWELCOME: u64 = 4_000;

/// Number of missing entries up to which they may just be in transit, and are no problem.
const ON_THEIR_WAY: u64 = 10_000;

/// Milliseconds for which a refused membership change is reported.
const CHANGE_RECENT: u64 = 60_000;

/// Maximum number of earlier refusals that are shown when nothing is wrong.
const EARLIER_MAX: usize = 5;

/// Problems that `raft why` found in the cluster, or a single finding which says that there is
/// none.
#[derive(Debug)]
pub(super) struct ClusterFindings {
    pub(super) findings: Vec<Finding>,
    /// Error for standard error and the exit code; `None` if nothing is wrong.
    pub(super) problem: Option<Problem>,
}

/// One problem that `raft why` found, with the evidence for it.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) about: FindingSubject,
    pub(super) says: String,
    pub(super) evidence: Vec<Evidence>,
}

/// Part of the cluster that a finding of `raft why` is about.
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

/// One statement of a server, as evidence for a problem that `raft why` found.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Evidence {
    /// Address of the server.
    pub(super) who: String,
    /// Milliseconds since the event; `None` for a current state.
    #[serde(rename = "ago_ms")]
    pub(super) ago: Option<u64>,
    pub(super) times: u64,
    pub(super) says: String,
}

/// Answers of the cluster's members to `raft why`, and the status report of all servers that were
/// asked.
pub(super) struct ClusterAnswers<'a> {
    /// Answers of this cluster's members, in the order of their ids.
    said: Vec<&'a ServerReport>,
    pub(super) report: StatusReport,
}

/// Returns all problems of the cluster that the servers' answers show.
pub(super) fn find_problems(
    heard: &[SurveyedServer],
    store: &StoreState,
    top: &Report,
    route: &Route,
) -> ClusterFindings {
    let report = StatusReport::of(heard.to_vec(), route);
    let all = heard.iter().filter_map(|seen| seen.answer.as_ref().ok());
    let is_member = |said: &&ServerReport| is_member_of_cluster(&said.status, report.cluster);
    let mut said: Vec<&ServerReport> = all.filter(is_member).collect();
    said.sort_by_key(|said| (said.status.id, &said.status.address));
    // One server may have answered under two addresses.
    said.dedup_by_key(|said| (said.status.id, &said.status.address));
    let case = ClusterAnswers { said, report };
    let mut findings: Vec<Finding> = case.find_leader_problems();
    for row in &case.report.rows {
        findings.extend(case.find_refused_member(row));
        findings.extend(case.find_status_problems(row));
        findings.extend(case.find_lagging_member(row));
    }
    findings.extend(case.find_change_problems());
    let of_store = |says| Finding::new(FindingSubject::Requests, says, Vec::new());
    findings.extend(store.problem().map(of_store));
    findings.extend(case.find_refused_requests());
    findings.extend(load::find_refused_client(top));
    let problem = (!findings.is_empty()).then(|| case.problem(&findings));
    let busiest = load::find_busiest_client(top);
    if findings.is_empty() {
        let mut well = case.report_no_problem();
        // Old refusals would hide what happens now.
        well.evidence.retain(|_| busiest.is_none());
        findings.push(well);
    }
    // These explain the problems above. Throttling alone is none: it protects the other clients.
    findings.extend(case.find_largest_prefix(top));
    findings.extend(busiest);
    findings.extend(store.describe().map(of_store));
    let of_member = |says| Finding::new(FindingSubject::Member, says, Vec::new());
    findings.extend(case.report.describe_backup().map(of_member));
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
    // ---- answers ----

    pub(super) fn answers(&self) -> impl Iterator<Item = &'a ServerReport> {
        self.said.iter().copied()
    }

    pub(super) fn answer_of(&self, id: NodeId) -> Option<&'a ServerReport> {
        self.answers().find(|said| said.status.id == Some(id))
    }

    /// Returns the leader's answer, if it answered and reports itself as the leader.
    pub(super) fn leader_answer(&self) -> Option<&'a ServerReport> {
        let (id, _) = self.report.leader.as_ref()?;
        self.answer_of(*id).filter(|said| said.status.role == ServerRole::Leader)
    }

    /// Returns the address of a member, or its id if the address is unknown.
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

    /// Returns the matching refusals that the members report, the latest first.
    pub(super) fn matching_refusals(
        &self,
        wanted: impl Fn(&ServerReport, &PastRefusal) -> bool,
    ) -> Vec<(&'a ServerReport, &'a PastRefusal)> {
        let of = |said: &'a ServerReport| said.refused.iter().map(move |past| (said, past));
        let mut found: Vec<_> =
            self.answers().flat_map(of).filter(|(said, past)| wanted(said, past)).collect();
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
                let does = if error.is_denied { "denies access" } else { "does not answer" };
                Some(Evidence::current_statement(&row.address, format!("{does} ({error})")))
            });
            return vec![Finding::new(FindingSubject::Leader, why, silent.collect())];
        }
        let latest = self.answers().map(|said| said.status.term).max();
        let led = self.answers().filter(|said| said.status.leader == self.report.leader);
        if let (Some(latest), Some(led)) = (latest, led.map(|said| said.status.term).max())
            && led < latest
        {
            return vec![self.report_newer_term(latest.0, led.0)];
        }
        let mut findings = self.find_rival_leaders();
        findings.extend(self.find_silent_leader());
        findings
    }

    /// Reports a leader that other members follow, but that does not answer this client.
    fn find_silent_leader(&self) -> Option<Finding> {
        let (id, address) = self.report.leader.as_ref()?;
        let row = self.report.rows.iter().find(|row| row.id == Some(*id))?;
        let error = row.answer.as_ref().err().filter(|error| !error.is_denied)?;
        let follows = |said: &&ServerReport| said.status.leader == self.report.leader;
        let by: Vec<&str> =
            self.answers().filter(follows).map(|said| said.status.address.as_str()).collect();
        let says = format!(
            "{address} is the leader according to {}, but does not answer this client ({error})",
            join_words(&by)
        );
        Some(Finding::new(FindingSubject::Leader, says, Vec::new()))
    }

    /// Explains why there is no leader although enough voters answer: they refuse votes, cannot
    /// reach each other, a disk hangs, or an election is still in progress.
    fn explain_missing_leader(&self) -> Finding {
        let votes =
            self.matching_refusals(|_, past| is_refused_vote(past) && past.last_ms <= RECENT);
        let evidence =
            || votes.iter().map(|(who, past)| self.refusal_evidence(&who.status, past)).collect();
        let finding = |says: String| Finding::new(FindingSubject::Leader, says, evidence());
        if let Some(says) = self.find_partition() {
            return finding(says);
        }
        let hanging = |said: &'a ServerReport| {
            Some((said, said.status.stats.problem(ProblemKind::DiskHangs)?))
        };
        if let Some((said, problem)) = self.answers().find_map(hanging) {
            let who = &said.status.address;
            return finding(format!("no leader: {who} starts no election while its {problem}"));
        }
        // Waiting does not help a log that is behind, so this refusal comes first.
        let telling =
            |(_, past): &&(&ServerReport, &PastRefusal)| is_vote_refused_for_old_log(past);
        if let Some((who, past)) = votes.iter().find(telling).or(votes.first()) {
            let Evidence { who, says, .. } = self.refusal_evidence(&who.status, past);
            return finding(format!("no leader: {who} {says}"));
        }
        let count = self.voters().count();
        let there = self.voters().filter(|row| row.is_available(self.report.cluster)).count();
        finding(format!(
            "no leader, although {there} of {count} voters answer: an election is in progress, try \
             again in a moment"
        ))
    }

    /// Reports voters that answer this client, but of which none reaches enough others for a
    /// majority.
    fn find_partition(&self) -> Option<String> {
        let voters: Vec<NodeId> = self.voters().filter_map(|row| row.id).collect();
        let needed = voters.len() / 2 + 1;
        let mut who = Vec::new();
        for said in self.answers() {
            let Some(own) = said.status.id.filter(|id| voters.contains(id)) else { continue };
            let reached = voters.iter().filter(|id| **id != own && said.reaches.contains(id));
            let names: Vec<String> = reached.map(|id| self.address_or_id(*id)).collect();
            if names.len() + 1 >= needed {
                return None;
            }
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let others =
                if names.is_empty() { "no other voter".into() } else { join_words(&names) };
            who.push(format!("{} reaches {others}", said.status.address));
        }
        let count = who.len();
        let who = who.join(", ");
        (count > 0).then(|| {
            format!("no leader: {count} voters answer, but they cannot reach each other: {who}")
        })
    }

    /// Reports that a member is in a later term than the latest one with a known leader.
    fn report_newer_term(&self, latest: u64, led: u64) -> Finding {
        let (_, leader) = self.report.leader.clone().unwrap_or((NodeId(0), String::new()));
        let says = format!(
            "no leader: term {latest} has no leader yet; {leader} was the leader of term {led}"
        );
        let own = |said: &ServerReport| {
            let status = &said.status;
            let leader = status.leader.as_ref().map_or("unknown", |(_, address)| address);
            let says = format!("is in term {}, leader: {leader}", status.term);
            Evidence::current_statement(&status.address, says)
        };
        Finding::new(FindingSubject::Leader, says, self.answers().map(own).collect())
    }

    /// Reports members that claim to lead while another member does, too.
    fn find_rival_leaders(&self) -> Vec<Finding> {
        let leaders = || self.answers().filter(|said| said.status.role == ServerRole::Leader);
        let Some(latest) = leaders().map(|said| said.status.term).max() else { return Vec::new() };
        let leads = |said: &ServerReport| {
            let says = format!("is the leader of term {}", said.status.term);
            Evidence::current_statement(&said.status.address, says)
        };
        let evidence = || leaders().map(leads).collect();
        let current: Vec<&str> = leaders()
            .filter(|said| said.status.term == latest)
            .map(|said| said.status.address.as_str())
            .collect();
        if current.len() > 1 {
            let says = format!(
                "{} are leaders of the same term {latest}, which must never happen: stop them, and \
                 keep their data directories",
                join_words(&current)
            );
            return vec![Finding::new(FindingSubject::Leader, says, evidence())];
        }
        let stale = leaders().filter(|said| said.status.term < latest);
        stale
            .map(|said| {
                let who = &said.status.address;
                let term = said.status.term;
                let says = format!(
                    "{who} is still the leader of term {term}, but {} leads term {latest}: {who} \
                     cannot commit entries, and steps down when it learns of the new term",
                    join_words(&current)
                );
                Finding::new(FindingSubject::Leader, says, evidence())
            })
            .collect()
    }

    // ---- refused client requests ----

    /// Reports requests that were refused because the cluster is overloaded or full, not because of
    /// their content. A missing leader is reported elsewhere.
    fn find_refused_requests(&self) -> Vec<Finding> {
        let mut found: Vec<(Asked, String, Vec<Evidence>)> = Vec::new();
        for (who, past) in self.matching_refusals(|_, past| past.last_ms <= RECENT) {
            let Some((asked, why)) = refused_for_overload(past) else { continue };
            let evidence = self.refusal_evidence(&who.status, past);
            match found.iter_mut().find(|(other, known, _)| *other == asked && *known == why) {
                Some((_, _, all)) => all.push(evidence),
                None => found.push((asked, why, vec![evidence])),
            }
        }
        let finding = |(asked, why, evidence)| {
            let what = wording::describe_requests(asked);
            Finding::new(FindingSubject::Requests, format!("{what} are refused: {why}"), evidence)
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
        let (leader, term, last) = match self.leader_answer().map(|said| &said.status) {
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
        let told = earlier.iter().take(EARLIER_MAX);
        let evidence = told.map(|(who, past)| self.refusal_evidence(&who.status, past)).collect();
        Finding::new(FindingSubject::Nothing, says, evidence)
    }

    /// Reports a member whose connections the others refuse, for example because a copy of it runs.
    fn find_refused_member(&self, row: &ServerRow) -> Option<Finding> {
        let is_it = |past: &PastRefusal| match &past.what {
            RefusedItem::Hello { from, .. } => Some(*from) == row.id,
            _ => false,
        };
        let refused = self.matching_refusals(|_, past| is_it(past) && past.last_ms <= UNWELCOME);
        let RefusedItem::Hello { why, .. } = &refused.first()?.1.what else { return None };
        let evidence = refused.iter().map(|(who, past)| self.refusal_evidence(&who.status, past));
        let says = format!("the other members refuse {}: {why}", row.address);
        Some(Finding::new(FindingSubject::Member, says, evidence.collect()))
    }

    /// Reports the member's problems in `raft status`, with the leader's view of it.
    fn find_status_problems(&self, row: &ServerRow) -> Vec<Finding> {
        // A missing leader, and the silent members in that case, are reported elsewhere; a member
        // that is behind, below.
        let no_leader = self.report.leader.is_none();
        let leads = row.id.is_some() && row.id == self.report.leader.as_ref().map(|(id, _)| *id);
        let issues = row.issues.iter().filter(|issue| match issue.kind {
            IssueKind::NoLeader | IssueKind::Behind => false,
            IssueKind::Silent => !no_leader && !leads,
            IssueKind::Denied | IssueKind::New => !no_leader,
            _ => true,
        });
        let findings = issues.map(|issue| {
            let about = self.leader_view_of(row).filter(|_| issue.kind == IssueKind::Silent);
            let evidence = about.map(|(leader, peer)| self.leader_evidence(&leader.status, peer));
            let says = format!("{}: {}", row.address, issue.text);
            Finding::new(FindingSubject::Member, says, evidence.into_iter().collect())
        });
        findings.collect()
    }

    /// Returns the leader's answer and its view of another member.
    fn leader_view_of(&self, row: &ServerRow) -> Option<(&ServerReport, &PeerView)> {
        let leader = self.leader_answer()?;
        let peer = leader.peers.iter().find(|peer| Some(peer.id) == row.id)?;
        Some((leader, peer))
    }

    fn leader_evidence(&self, leader: &NodeStatus, peer: &PeerView) -> Evidence {
        let name = self.address_or_id(peer.id);
        let says = match (peer.connected, peer.answered_ms) {
            (false, _) => format!("is the leader, and has no connection to {name}"),
            (true, None) => format!("is the leader; no answer from {name} in this term"),
            (true, Some(ms)) => {
                format!("is the leader; last answer from {name} {}", wording::format_age(ms))
            }
        };
        Evidence::current_statement(&leader.address, says)
    }

    /// Reports a member that answers, but lacks entries that the leader has committed.
    fn find_lagging_member(&self, row: &ServerRow) -> Option<Finding> {
        let (leader, peer) = self.leader_view_of(row)?;
        let own = row.id.and_then(|id| self.answer_of(id))?;
        // These explain the lag, and are reported as problems of their own.
        if own.status.is_out_of_service()
            || own.status.stats.problem(ProblemKind::DiskHangs).is_some()
        {
            return None;
        }
        let lag = row.lag.filter(|lag| *lag > 0)?;
        let refused = own.refused.iter().filter(|past| past.last_ms <= SILENCE);
        let no_room = refused.clone().find(|past| matches!(past.what, RefusedItem::Entries { .. }));
        let why = if let Some(past) = no_room {
            let what = wording::describe_refusal(past, &|id| self.address_or_id(id));
            format!("it {what}")
        } else if let Some(text) = describe_incoming_snapshot(&own.status.snapshots) {
            text
        } else if peer.installing {
            "it needs entries that the others have compacted, and waits for a snapshot".into()
        } else if is_unreachable(peer) {
            "it does not answer the leader".into()
        } else if lag > ON_THEIR_WAY {
            "it is catching up".into()
        } else {
            return None;
        };
        let evidence = [self.leader_evidence(&leader.status, peer)].into_iter();
        let evidence = evidence.chain(refused.map(|past| self.refusal_evidence(&own.status, past)));
        let entries = if lag == 1 { "entry" } else { "entries" };
        let says = format!("{}: behind the leader by {lag} {entries}: {why}", row.address);
        Some(Finding::new(FindingSubject::Member, says, evidence.collect()))
    }

    /// Reports why a membership change is waiting, and the changes that were refused recently.
    fn find_change_problems(&self) -> Vec<Finding> {
        let refused = self.matching_refusals(|_, past| is_refused_change(past));
        let mut findings = Vec::new();
        for (who, past) in refused.into_iter().filter(|(_, past)| past.last_ms <= CHANGE_RECENT) {
            let RefusedItem::Client { refusal, .. } = &past.what else { continue };
            let says = format!("a membership change was refused: {}", refusal.reason);
            let evidence = vec![self.refusal_evidence(&who.status, past)];
            findings.push(Finding::new(FindingSubject::Change, says, evidence));
        }
        let latest = |said: &&ServerReport| said.change.as_ref().map(|change| change.index);
        let by = self.leader_answer().or_else(|| self.answers().max_by_key(latest));
        if let Some((by, change)) = by.and_then(|by| Some((by, by.change.as_ref()?))) {
            findings.push(self.explain_waiting_change(by, change));
        }
        findings
    }

    fn explain_waiting_change(&self, by: &ServerReport, change: &ChangeView) -> Finding {
        let ChangeView { what, about, .. } = change;
        let name = self.address_or_id(*about);
        let peer = by.peers.iter().find(|peer| peer.id == *about);
        let (why, evidence) = if self.leader_answer().is_none() {
            ("a new leader, which continues it".into(), Vec::new())
        } else if change.joint {
            let absent = by.peers.iter().filter(|peer| is_unreachable(peer));
            let evidence = absent.map(|peer| self.leader_evidence(&by.status, peer)).collect();
            ("a majority of the old voters and a majority of the new ones".to_owned(), evidence)
        } else if let Some(peer) = peer.filter(|peer| is_unreachable(peer)) {
            (format!("{name}, which does not answer"), vec![self.leader_evidence(&by.status, peer)])
        } else if let Some((peer, ms)) = peer.zip(change.stuck_ms) {
            let has = peer.match_index;
            let of = by.status.last_log_id.index;
            let says =
                format!("has {has} of {of} entries; last progress {}", wording::format_age(ms));
            (format!("{name} to catch up"), vec![Evidence::current_statement(name, says)])
        } else {
            ("a majority to store it".into(), Vec::new())
        };
        let says = format!("{what} ({}) waits for {why}", self.address_or_id(*about));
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

/// Returns the kind of request and the exhausted resource, if that is why it was refused.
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
    !peer.connected || peer.answered_ms.is_none_or(|ms| ms > SILENCE)
}

/// Returns `true` for a refused membership change that needs attention. Those sent to the wrong
/// server, or too early, are retried automatically.
fn is_refused_change(past: &PastRefusal) -> bool {
    let RefusedItem::Client { asked: Asked::Change, refusal } = &past.what else { return false };
    matches!(refusal.reason, Reason::NoNewQuorum { .. } | Reason::Unreachable { .. })
}
