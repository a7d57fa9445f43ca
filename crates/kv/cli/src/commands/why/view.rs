//! Formats the findings of `raft why` as text, as tab-separated lines, or as a JSON document.

use raftwright_protocol::NodeId;
use raftwright_protocol::diagnosis::{Asked, PastRejection, RejectedItem, RejectedRequest};
use serde_json::{Value, json};

use super::evidence::{Evidence, Statement, Subject};
use super::wording;
use crate::commands::status::report::StatusReport;
use crate::commands::status::survey::SurveyedServer;
use crate::commands::status::view::status_object;
use crate::output::json_line;

/// Formats each finding with its evidence indented below it. The evidence has the aligned columns
/// server, age, count and text.
pub(super) fn format_findings(statements: &[Statement]) -> String {
    let rows = || statements.iter().flat_map(|finding| &finding.evidence).map(evidence_cells);
    let width = |column: usize| rows().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths = [width(0), width(1), width(2)];
    let mut text = String::new();
    for finding in statements {
        text.push_str(&finding.says);
        text.push('\n');
        if matches!(finding.about, Subject::Nothing) && !finding.evidence.is_empty() {
            text.push_str("earlier rejections (some are normal during startup or an election):\n");
        }
        for evidence in &finding.evidence {
            let [who, when, times, says] = evidence_cells(evidence);
            let mut line = String::from("  ");
            for (cell, width) in [(who, widths[0]), (when, widths[1]), (times, widths[2])] {
                if width > 0 {
                    line.push_str(&format!("{cell:width$}  "));
                }
            }
            text.push_str(&format!("{line}{says}\n"));
        }
    }
    text
}

fn evidence_cells(evidence: &Evidence) -> [String; 4] {
    let Evidence { who, ago, times, says } = evidence;
    let often = if *times > 1 { format!("{times} times") } else { String::new() };
    [who.clone(), ago.map(wording::format_age).unwrap_or_default(), often, says.clone()]
}

/// Formats the findings as tab-separated columns: subject, server, age in milliseconds, count and
/// text. The line for a finding itself leaves the three middle columns empty.
pub(super) fn format_findings_plain(statements: &[Statement]) -> String {
    let mut text = String::new();
    for Statement { about, says, evidence, .. } in statements {
        text.push_str(&format!("{about}\t\t\t\t{says}\n"));
        for Evidence { who, ago, times, says } in evidence {
            let ago = ago.map(|ms| ms.to_string()).unwrap_or_default();
            text.push_str(&format!("{about}\t{who}\t{ago}\t{times}\t{says}\n"));
        }
    }
    text
}

/// Returns the findings and the servers' responses as one line of JSON.
pub(super) fn findings_json_line(
    report: &StatusReport,
    statements: &[Statement],
    surveyed: &[SurveyedServer],
) -> String {
    json_line(json!({
        "healthy": report.diagnosis.is_healthy(),
        "findings": statements,
        "servers": surveyed.iter().map(server_answer_object).collect::<Vec<_>>(),
    }))
}

/// Returns a server's response as a JSON object.
fn server_answer_object(seen: &SurveyedServer) -> Value {
    let response = seen.answer.as_ref().ok();
    let rejected: Option<Vec<Value>> =
        response.map(|response| response.rejected.iter().map(rejection_object).collect());
    let more = json!({
        "address": seen.address.to_string(),
        "error": seen.answer.as_ref().err().map(|error| &error.what),
        "peers": response.map(|response| &response.peers),
        "reaches": response.map(|response| &response.reaches),
        "change": response.and_then(|response| response.change.as_ref()).map(|change| &change.what),
        "write_out_ms": response.and_then(|response| response.write_out_ms),
        "refused": rejected,
    });
    status_object(seen.status(), more)
}

/// Returns a recent rejection as a JSON object, with the details of its latest occurrence.
fn rejection_object(past: &PastRejection) -> Value {
    let (kind, from) = match &past.what {
        RejectedItem::Peer { from, request } => {
            let kind = match request {
                RejectedRequest::Vote { pre: true, .. } => "pre-vote",
                RejectedRequest::Vote { pre: false, .. } => "vote",
                RejectedRequest::Append { .. } => "append",
                RejectedRequest::Read { .. } => "read of a peer",
            };
            (kind, Some(from.0))
        }
        RejectedItem::Entries { from, .. } => ("append", Some(from.0)),
        RejectedItem::Hello { from, .. } => ("connection", Some(from.0)),
        // This differs from the text in messages, but is a stable value in the JSON format.
        RejectedItem::Client { asked: Asked::Change, .. } => ("changes of members", None),
        RejectedItem::Client { asked: Asked::Write, .. } => ("writes", None),
        RejectedItem::Client { asked: Asked::Read, .. } => ("reads", None),
        RejectedItem::Client { .. } => ("requests", None),
        _ => ("other", None),
    };
    let ids = |id: NodeId| id.to_string();
    json!({
        "what": kind,
        "from": from,
        "says": wording::describe_rejection(past, &ids),
        "times": past.count,
        "first_ms": past.first_ms,
        "last_ms": past.last_ms,
        "term": past.knew.term.0,
        "last_index": past.knew.last_log_id.index.0,
        "last_term": past.knew.last_log_id.term.0,
        "leader": past.knew.leader.map(|id| id.0),
    })
}
