//! Derives findings from the servers' answers. This is a pure function: it sends no requests, so
//! that it can be read and tested without a cluster.
//!
//! Findings come in the order in which they should be fixed: the leader first, because nothing else
//! works without one, then single members, the pending membership change, and refused client
//! requests. Answers may be missing, out of date, or contradict each other: the latest term counts,
//! and the finding names the servers that contradict it.

use std::fmt;

use raftwright_protocol::diagnosis::{
    Asked, PastRefusal, RefusedItem, RefusedRequest, VoteRefusal,
};
use raftwright_protocol::{
    MembershipState, NodeId, NodeStatus, ProblemKind, Reason, ServerReport, ServerRole,
};
use serde::Serialize;

use super::wording;
use crate::commands::status::missing_leader::{explain_missing_majority, join_words};
use crate::commands::status::report::{ServerRow, StatusReport};
use crate::commands::status::survey::SurveyedServer;
use crate::errors::Problem;
use crate::exit::Exit;

/// Age in milliseconds up to which a refusal counts as a current problem.
const RECENT: u64 = 10_000;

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
pub(super) fn find_problems(heard: &[SurveyedServer]) -> ClusterFindings {
    let report = StatusReport::of(heard.to_vec());
    let all = heard.iter().filter_map(|seen| seen.answer.as_ref().ok());
    let is_member = |said: &&ServerReport| {
        said.status.membership_state == MembershipState::Member
            && said.status.cluster == report.cluster
    };
    let mut said: Vec<&ServerReport> = all.filter(is_member).collect();
    said.sort_by_key(|said| (said.status.id, &said.status.address));
    // One server may have answered under two addresses.
    said.dedup_by_key(|said| (said.status.id, &said.status.address));
    let case = ClusterAnswers { said, report };
    let mut findings: Vec<Finding> = case.find_leader_problems();
    findings.extend(case.find_member_problems());
    findings.extend(case.find_change_problems());
    findings.extend(case.find_refused_requests());
    let problem = (!findings.is_empty()).then(|| case.problem(&findings));
    if findings.is_empty() {
        findings.push(case.report_no_problem());
    }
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
        self.report.rows.iter().filter(|row| row.voter.is_some_and(|vote| vote.new || vote.old))
    }

    // ---- the leader ----

    fn find_leader_problems(&self) -> Vec<Finding> {
        if let Some(why) = explain_missing_majority(&self.report.rows, self.report.cluster)
            .filter(|_| self.report.leader.is_none())
        {
            let silent = self.report.rows.iter().filter_map(|row| {
                let error = row.answer.as_ref().err()?;
                let does = if error.is_denied { "denies access" } else { "does not answer" };
                Some(Evidence::current_statement(&row.address, format!("{does} ({error})")))
            });
            return vec![Finding::new(FindingSubject::Leader, why, silent.collect())];
        }
        if self.report.leader.is_none() {
            return vec![self.explain_missing_leader()];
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
        match votes.iter().find(telling).or(votes.first()) {
            Some((who, past)) => {
                let says = wording::describe_refusal(past, &|id| self.address_or_id(id));
                finding(format!("no leader: {} {says}", who.status.address))
            }
            None => {
                let count = self.voters().count();
                let there = self.voters().filter(|row| row.is_member(self.report.cluster)).count();
                finding(format!(
                    "no leader, although {there} of {count} voters answer: an election is in \
                     progress, try again in a moment"
                ))
            }
        }
    }

    /// Reports voters that answer this client, but of which none reaches enough others for a
    /// majority.
    fn find_partition(&self) -> Option<String> {
        let voters: Vec<NodeId> = self.voters().filter_map(|row| row.id).collect();
        let needed = voters.len() / 2 + 1;
        let reach = |said: &ServerReport| {
            let others = voters.iter().filter(|id| Some(**id) != said.status.id);
            others.filter(|id| said.reaches.contains(id)).count() + 1
        };
        let of_voters: Vec<&ServerReport> = self
            .answers()
            .filter(|said| said.status.id.is_some_and(|id| voters.contains(&id)))
            .collect();
        if of_voters.is_empty() || of_voters.iter().any(|said| reach(said) >= needed) {
            return None;
        }
        let reaches = |said: &&ServerReport| {
            let names: Vec<String> = voters
                .iter()
                .filter(|id| said.reaches.contains(id) && Some(**id) != said.status.id)
                .map(|id| self.address_or_id(*id))
                .collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let others =
                if names.is_empty() { "no other voter".into() } else { join_words(&names) };
            format!("{} reaches {others}", said.status.address)
        };
        let who: Vec<String> = of_voters.iter().map(reaches).collect();
        Some(format!(
            "no leader: {} voters answer, but they cannot reach each other: {}",
            of_voters.len(),
            who.join(", ")
        ))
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
            Evidence::current_statement(
                &status.address,
                format!("is in term {}, leader: {leader}", status.term),
            )
        };
        Finding::new(FindingSubject::Leader, says, self.answers().map(own).collect())
    }

    /// Reports members that claim to lead while another member does, too.
    fn find_rival_leaders(&self) -> Vec<Finding> {
        let leaders = || self.answers().filter(|said| said.status.role == ServerRole::Leader);
        let Some(latest) = leaders().map(|said| said.status.term).max() else { return Vec::new() };
        let evidence = || {
            let leads = |said: &ServerReport| {
                let says = format!("is the leader of term {}", said.status.term);
                Evidence::current_statement(&said.status.address, says)
            };
            leaders().map(leads).collect::<Vec<_>>()
        };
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
                let (who, term) = (&said.status.address, said.status.term);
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
        let is_ours =
            |past: &PastRefusal| past.last_ms <= RECENT && refused_for_overload(past).is_some();
        let mut found: Vec<(Asked, String, Vec<Evidence>)> = Vec::new();
        for (who, past) in self.matching_refusals(|_, past| is_ours(past)) {
            let Some((asked, why)) = refused_for_overload(past) else { continue };
            let evidence = self.refusal_evidence(&who.status, past);
            match found
                .iter_mut()
                .find(|(other, known, _)| (*other, known.as_str()) == (asked, why.as_str()))
            {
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
        let (leader, term) = self.leader_answer().map_or_else(
            || ("no server".into(), 0),
            |said| (said.status.address.clone(), said.status.term.0),
        );
        let last = self.leader_answer().map_or(0, |said| said.status.commit_index.0);
        let follow = match members {
            1 => "it is the only member".into(),
            2 => "the other member follows it".into(),
            many => format!("the {} other members follow it", many - 1),
        };
        let says = format!(
            "no problems found: {leader} is the leader of term {term}, {follow}, {last} entries \
             are committed"
        );
        let earlier = self.matching_refusals(|_, _| true);
        let told = earlier.iter().take(EARLIER_MAX);
        let evidence = told.map(|(who, past)| self.refusal_evidence(&who.status, past)).collect();
        Finding::new(FindingSubject::Nothing, says, evidence)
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
