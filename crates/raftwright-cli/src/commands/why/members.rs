//! Findings about single members and the pending membership change.

use raftwright_protocol::diagnosis::{Asked, ChangeView, PastRefusal, PeerView, RefusedItem};
use raftwright_protocol::{NodeStatus, ProblemKind, Reason, ServerReport};

use super::findings::{ClusterAnswers, Evidence, Finding, FindingSubject};
use super::wording;
use crate::commands::status::report::{IssueKind, ServerRow};
use crate::commands::status::view::{describe_incoming_snapshot, format_size_or_dash};

/// Milliseconds without an answer to the leader after which a member counts as absent.
const SILENCE: u64 = 2_000;

/// Milliseconds for which a refused connection counts. A refused member retries every second, so
/// that after this time it was accepted or has ended.
const UNWELCOME: u64 = 4_000;

/// Number of missing entries up to which they may just be in transit, and are no problem.
const ON_THEIR_WAY: u64 = 10_000;

/// Milliseconds for which a refused membership change is reported.
const CHANGE_RECENT: u64 = 60_000;

impl ClusterAnswers<'_> {
    pub(super) fn find_member_problems(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for row in &self.report.rows {
            findings.extend(self.find_refused_member(row));
            findings.extend(self.find_status_problems(row));
            findings.extend(self.find_lagging_member(row));
        }
        findings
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
        let told = |kind| kind == IssueKind::NoLeader || (no_leader && is_no_answer(kind));
        let issues = row.issues.iter().filter(|issue| !told(issue.kind));
        let leads = row.id.is_some() && row.id == self.report.leader.as_ref().map(|(id, _)| *id);
        let issues = issues.filter(|issue| {
            issue.kind != IssueKind::Behind && !(leads && issue.kind == IssueKind::Silent)
        });
        let finding = |text: String, evidence| {
            Finding::new(FindingSubject::Member, format!("{}: {text}", row.address), evidence)
        };
        issues
            .map(|issue| {
                let about = self.leader_view_of(row).filter(|_| issue.kind == IssueKind::Silent);
                let evidence =
                    about.map(|(leader, peer)| self.leader_evidence(&leader.status, peer));
                finding(issue.text.clone(), evidence.into_iter().collect())
            })
            .collect()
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
        // A hanging disk explains the lag, and is reported as its own problem.
        if own.status.stats.problem(ProblemKind::DiskHangs).is_some() {
            return None;
        }
        let lag = row.lag.filter(|lag| *lag > 0)?;
        let refused = own.refused.iter().filter(|past| past.last_ms <= SILENCE);
        let no_room = refused.clone().find(|past| is_refused_for_space(past));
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
    pub(super) fn find_change_problems(&self) -> Vec<Finding> {
        let refused = self.matching_refusals(|_, past| is_refused_change(past));
        let refused = refused.into_iter().filter(|(_, past)| past.last_ms <= CHANGE_RECENT);
        let mut findings: Vec<Finding> = refused
            .map(|(who, past)| {
                let evidence = self.refusal_evidence(&who.status, past);
                let says = format!(
                    "a membership change was refused: {}",
                    wording::describe_refusal_reason(past)
                );
                Finding::new(FindingSubject::Change, says, vec![evidence])
            })
            .collect();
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
            let absent: Vec<&PeerView> =
                by.peers.iter().filter(|peer| is_unreachable(peer)).collect();
            let evidence =
                absent.iter().map(|peer| self.leader_evidence(&by.status, peer)).collect();
            ("a majority of the old voters and a majority of the new ones".to_owned(), evidence)
        } else if let Some(peer) = peer.filter(|peer| is_unreachable(peer)) {
            (format!("{name}, which does not answer"), vec![self.leader_evidence(&by.status, peer)])
        } else if let Some((peer, ms)) = peer.zip(change.stuck_ms) {
            let (has, of) = (peer.match_index, by.status.last_log_id.index);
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

const fn is_no_answer(kind: IssueKind) -> bool {
    matches!(kind, IssueKind::Silent | IssueKind::Denied | IssueKind::New)
}

fn is_unreachable(peer: &PeerView) -> bool {
    !peer.connected || peer.answered_ms.is_none_or(|ms| ms > SILENCE)
}

const fn is_refused_for_space(past: &PastRefusal) -> bool {
    matches!(past.what, RefusedItem::Entries { .. })
}

/// Returns `true` for a refused membership change that needs attention. Those sent to the wrong
/// server, or too early, are retried automatically.
fn is_refused_change(past: &PastRefusal) -> bool {
    let RefusedItem::Client { asked: Asked::Change, refusal } = &past.what else { return false };
    matches!(refusal.reason, Reason::NoNewQuorum { .. } | Reason::Unreachable { .. })
}

/// Formats a number of bytes as `raft status` does.
pub(super) fn format_size(count: u64) -> String {
    if count == 0 { "0 B".into() } else { format_size_or_dash(count) }
}
