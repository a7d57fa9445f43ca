//! Adds evidence to the findings of the [diagnosis](raftwright_protocol::health), and notes about
//! what else is going on. Neither affects the exit code.
//!
//! Besides its status, each server reports the requests that it has recently rejected, and the
//! leader reports its view of each follower. For example, if `:9992` is down:
//!
//! ```text
//! :9992: no response (connection refused)
//!   :9990  is the leader, and has no connection to :9992
//! ```
//!
//! This module sends no requests, so it can be tested without a cluster.

use raftwright_etcd_api::date_ms;
use raftwright_etcd_api::top::Report;
use raftwright_protocol::diagnosis::{
    Asked, ChangeView, PastRejection, PeerView, RejectedItem, RejectedRequest,
};
use raftwright_protocol::health::{Absence, Diagnosis, Finding};
use raftwright_protocol::report::incident::{self, Incident};
use raftwright_protocol::{NodeId, NodeStatus, ProblemKind, Reason, ServerReport, ServerRole};
use raftwright_replica::notice::escaped;
use serde::Serialize;

use super::{load, wording};
use crate::commands::status::report::StatusReport;
use crate::commands::status::survey::SurveyedServer;
use crate::output::text::format_date;

/// A rejected request counts as current for this many milliseconds.
pub(super) const RECENT_MS: u64 = 10_000;

/// A rejected membership change is mentioned for this many milliseconds.
const REJECTED_CHANGE_MS: u64 = 60_000;

/// Maximum number of past rejections to show when nothing is wrong.
const EARLIER_MAX: usize = 5;

/// Maximum number of problems to show that have ended.
const PAST_MAX: usize = 12;

/// One paragraph of `raft why`: a finding or a note, with the evidence for it.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Statement {
    pub(super) about: Subject,
    pub(super) says: String,
    pub(super) evidence: Vec<Evidence>,
    /// The finding, or `None` if this is only a note.
    #[serde(flatten)]
    finding: Option<Finding>,
}

/// The part of the cluster that a statement is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, derive_more::Display)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub(super) enum Subject {
    /// Nothing is wrong.
    Nothing,
    Leader,
    Member,
    Change,
    Requests,
    /// Problems that have ended.
    Past,
}

/// A report by one server that supports a statement.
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

/// The members' responses, and their diagnosis.
pub(super) struct ClusterAnswers<'a> {
    /// The responses of this cluster's members, in ID order.
    responses: Vec<&'a ServerReport>,
    diagnosis: &'a Diagnosis,
}

/// Returns the findings with their evidence, followed by the notes. `top` contains the load
/// statistics.
pub(super) fn explain_findings(
    report: &StatusReport,
    surveyed: &[SurveyedServer],
    top: &Report,
) -> Vec<Statement> {
    let diagnosis = &report.diagnosis;
    let all = surveyed.iter().filter_map(|seen| seen.answer.as_ref().ok());
    let mut responses: Vec<&ServerReport> =
        all.filter(|response| response.status.is_member_of(diagnosis.cluster)).collect();
    responses.sort_by_key(|response| (response.status.id, &response.status.address));
    // The same server may have responded at two addresses.
    responses.dedup_by_key(|response| (response.status.id, &response.status.address));
    let cluster = ClusterAnswers { responses, diagnosis };

    let explain = |finding: &Finding| Statement {
        about: match finding.kind {
            _ if finding.member.is_some() => Subject::Member,
            ProblemKind::Fenced | ProblemKind::Alarm => Subject::Requests,
            _ => Subject::Leader,
        },
        says: report.describe(finding),
        evidence: cluster.evidence_for(finding),
        finding: Some(finding.clone()),
    };
    let mut statements: Vec<Statement> = diagnosis.findings().map(explain).collect();

    let mut notes = cluster.note_changes();
    notes.extend(cluster.note_overload());
    notes.extend(load::find_rejected_client(top));
    notes.extend(cluster.find_largest_prefix(top));
    notes.extend(load::find_busiest_client(top));
    if statements.is_empty() {
        // A list of old rejections would distract from the notes.
        statements.push(cluster.state_no_problem(if notes.is_empty() { EARLIER_MAX } else { 0 }));
    }
    statements.extend(notes);
    statements.extend(cluster.note_past_problems());
    statements.extend(report.describe_backup().map(|says| Statement::note(Subject::Member, says)));
    statements
}

impl Statement {
    pub(super) const fn note(about: Subject, says: String) -> Self {
        Self { about, says, evidence: Vec::new(), finding: None }
    }

    pub(super) fn with_evidence(self, evidence: Vec<Evidence>) -> Self {
        Self { evidence, ..self }
    }
}

impl Evidence {
    pub(super) fn current(who: impl Into<String>, says: String) -> Self {
        Self { who: who.into(), ago: None, times: 1, says }
    }
}

impl<'a> ClusterAnswers<'a> {
    pub(super) fn answers(&self) -> impl Iterator<Item = &'a ServerReport> {
        self.responses.iter().copied()
    }

    /// Returns the leader's response, if the leader responded and still considers itself the
    /// leader.
    fn leader_answer(&self) -> Option<&'a ServerReport> {
        let (id, _) = self.diagnosis.leader.as_ref()?;
        self.answers().find(|it| it.status.id == Some(*id) && it.status.role == ServerRole::Leader)
    }

    /// Returns a member's address, or its ID if the address is unknown.
    fn address_or_id(&self, id: NodeId) -> String {
        let server = self.diagnosis.servers.iter().find(|server| server.id == Some(id));
        server.map_or_else(|| id.to_string(), |server| server.address.clone())
    }

    /// Returns the members' rejections that match `wanted`, newest first.
    fn rejections(&self, wanted: impl Fn(&NodeStatus, &PastRejection) -> bool) -> Vec<Evidence> {
        let mut found = Vec::new();
        for ServerReport { status, rejected, .. } in self.answers() {
            found.extend(rejected.iter().filter(|past| wanted(status, past)).map(|past| {
                Evidence {
                    who: status.address.clone(),
                    ago: Some(past.last_ms),
                    times: past.count,
                    says: wording::describe_rejection(past, &|id| self.address_or_id(id)),
                }
            }));
        }
        found.sort_by_key(|evidence| evidence.ago);
        found
    }

    fn recent_rejections(
        &self,
        wanted: impl Fn(&NodeStatus, &RejectedItem) -> bool,
    ) -> Vec<Evidence> {
        self.rejections(|who, past| past.last_ms <= RECENT_MS && wanted(who, &past.what))
    }

    fn evidence_for(&self, finding: &Finding) -> Vec<Evidence> {
        let Some(server) = self.diagnosis.servers.iter().find(|it| it.findings.contains(finding))
        else {
            return match finding.kind {
                ProblemKind::TwoLeaders => self.terms(),
                ProblemKind::NoLeader => self.recent_rejections(|_, what| {
                    matches!(what, RejectedItem::Peer { request: RejectedRequest::Vote { .. }, .. })
                }),
                _ => Vec::new(),
            };
        };
        let leader_view = || self.leader_view(|peer| Some(peer.id) == server.id);
        match finding.kind {
            ProblemKind::NoLeader | ProblemKind::StaleLeader => self.terms(),
            // Only the others can tell whether a leader that does not respond is still running.
            ProblemKind::NoResponse if self.leader_answer().is_none() => {
                let is_leader = self.diagnosis.leader.as_ref().map(|(id, _)| *id) == server.id;
                let is_silent = server.absence().is_some_and(Absence::is_silent);
                if is_leader && is_silent { self.terms() } else { Vec::new() }
            }
            ProblemKind::NoResponse | ProblemKind::Unreachable => leader_view(),
            ProblemKind::Behind => {
                let mut evidence = leader_view();
                evidence.extend(self.recent_rejections(|who, _| who.id == server.id));
                evidence
            }
            ProblemKind::ConnectionsRejected => self.recent_rejections(
                |_, what| matches!(what, RejectedItem::Hello { from, .. } if Some(*from) == server.id),
            ),
            ProblemKind::WritesRejected => self.recent_rejections(|who, what| {
                let is_full = reason_of(what).is_some_and(Reason::is_lack_of_space);
                who.id == server.id && is_full
            }),
            ProblemKind::RequestsRejected => {
                let mut evidence = self.rejections(|who, past| who.id == server.id && reason_of(&past.what).is_some());
                evidence.truncate(EARLIER_MAX);
                evidence
            }
            _ => Vec::new(),
        }
    }

    /// Returns each member's term and leader.
    fn terms(&self) -> Vec<Evidence> {
        let term = |ServerReport { status, .. }: &ServerReport| {
            let leader = status.leader.as_ref().map_or("unknown", |(_, address)| address);
            let says = format!("is in term {}, leader: {leader}", status.term);
            Evidence::current(&status.address, says)
        };
        self.answers().map(term).collect()
    }

    /// Returns the leader's view of the peers that match `wanted`.
    fn leader_view(&self, wanted: impl Fn(&PeerView) -> bool) -> Vec<Evidence> {
        let Some(leader) = self.leader_answer() else { return Vec::new() };
        let describe = |peer: &PeerView| {
            let name = self.address_or_id(peer.id);
            let says = match (peer.connected, peer.answered_ms) {
                (false, _) => format!("is the leader, and has no connection to {name}"),
                (true, None) => format!("is the leader; no response from {name} in this term"),
                (true, Some(ms)) => format!(
                    "is the leader; last response from {name} {}, which has {} of {} entries{}",
                    wording::format_age(ms),
                    peer.match_index,
                    leader.status.last_log_id.index,
                    if peer.installing { " and needs a snapshot" } else { "" }
                ),
            };
            Evidence::current(&leader.status.address, says)
        };
        leader.peers.iter().filter(|peer| wanted(peer)).map(describe).collect()
    }

    /// Says that nothing is wrong, with up to `earlier` past rejections.
    fn state_no_problem(&self, earlier: usize) -> Statement {
        let members = self.diagnosis.servers.len();
        let (leader, term, last) = match self.leader_answer().map(|response| &response.status) {
            Some(status) => (&*status.address, status.term.0, status.commit_index.0),
            None => ("no server", 0, 0),
        };
        let follow = match members {
            0 | 1 => "it is the only member".into(),
            2 => "the other member follows it".into(),
            many => format!("the {} other members follow it", many - 1),
        };
        let says = format!(
            "no problems found: {leader} is the leader of term {term}, {follow}, the commit \
             index is {last}"
        );
        let mut evidence = self.rejections(|_, _| true);
        evidence.truncate(earlier);
        Statement::note(Subject::Nothing, says).with_evidence(evidence)
    }

    /// Lists the problems that the members have had since they started, newest first.
    fn note_past_problems(&self) -> Option<Statement> {
        let all = incident::merge(self.answers().map(|it| (&*it.status.address, &*it.past)));
        let describe = |(it, witnesses): (Incident, Vec<&str>)| {
            let (seconds, more) =
                (it.lasted_ms / 1000, if it.is_cut_off { " or longer" } else { "" });
            let began = format_date(date_ms().saturating_sub(it.began_ms()));
            let says = format!("for {seconds} s{more}, from {began}: {}", escaped(&it.text));
            Evidence { who: witnesses.join(", "), ago: Some(it.ended_ms), times: 1, says }
        };
        let mut evidence =
            Vec::from_iter(all.into_iter().filter(|(it, _)| !it.is_open).map(describe));
        evidence.sort_by_key(|it| it.ago);
        let mut says = "earlier problems that have ended".to_owned();
        if evidence.len() > PAST_MAX {
            evidence.truncate(PAST_MAX);
            says += "; the members' logs have older ones";
        }
        (!evidence.is_empty()).then(|| Statement::note(Subject::Past, says).with_evidence(evidence))
    }

    /// Mentions requests that were rejected as backpressure.
    fn note_overload(&self) -> Option<Statement> {
        let busy =
            self.recent_rejections(|_, what| matches!(reason_of(what), Some(Reason::Busy { .. })));
        let says = "the servers are busy, and reject some requests".into();
        (!busy.is_empty()).then(|| Statement::note(Subject::Requests, says).with_evidence(busy))
    }

    /// Mentions recently rejected membership changes, and what a pending change is waiting for.
    fn note_changes(&self) -> Vec<Statement> {
        let mut notes = Vec::new();
        for past in self.answers().flat_map(|response| &response.rejected) {
            // Other rejections do not need attention, because the client retries automatically.
            if let RejectedItem::Client { asked: Asked::Change, rejection } = &past.what
                && matches!(
                    rejection.reason,
                    Reason::NoNewQuorum { .. } | Reason::Unreachable { .. }
                )
                && past.last_ms <= REJECTED_CHANGE_MS
            {
                let says = format!("a membership change was rejected: {}", rejection.reason);
                let evidence = self.rejections(|_, other| other == past);
                notes.push(Statement::note(Subject::Change, says).with_evidence(evidence));
            }
        }

        // Without a leader, use the member that has the newest pending change.
        let pending = || self.answers().filter_map(|response| response.change.as_ref());
        let change = match self.leader_answer() {
            Some(leader) => leader.change.as_ref(),
            None => pending().max_by_key(|change| change.index),
        };
        notes.extend(change.map(|change| self.note_pending_change(change)));
        notes
    }

    fn note_pending_change(&self, change: &ChangeView) -> Statement {
        let name = self.address_or_id(change.about);
        let (why, evidence) = if self.leader_answer().is_none() {
            ("a new leader to continue it".into(), Vec::new())
        } else if change.joint {
            let why = "a majority of the old voters and a majority of the new ones";
            (
                why.into(),
                self.leader_view(|peer| peer.match_index < change.index || !peer.connected),
            )
        } else if let Some(ms) = change.stuck_ms {
            let why = format!("{name} to catch up; last progress {}", wording::format_age(ms));
            (why, self.leader_view(|peer| peer.id == change.about))
        } else {
            ("a majority to store it".into(), Vec::new())
        };
        let says = format!("{} ({name}) is waiting for {why}", change.what);
        Statement::note(Subject::Change, says).with_evidence(evidence)
    }
}

/// Returns why a client's request was rejected, or `None` for any other rejection.
const fn reason_of(what: &RejectedItem) -> Option<&Reason> {
    if let RejectedItem::Client { rejection, .. } = what { Some(&rejection.reason) } else { None }
}
