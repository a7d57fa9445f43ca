//! Formats the report of `raft status`, as a table with a list of problems or as a JSON document.

use std::cmp::Reverse;

use anstyle::{AnsiColor, Style};
use raftwright_protocol::format::{commands_version, library_format};
use raftwright_protocol::health::{Absence, Finding, Server};
use raftwright_protocol::{Index, MembershipState, NodeStatus, ServerRole, fill};
use raftwright_store::FileStats;
use serde_json::{Map, Value, json};

use super::report::StatusReport;
use crate::output::text::{format_duration, format_size, format_size_or_dash};
use crate::output::{Table, json_line};

const HEADINGS: [&str; 13] = [
    "id",
    "address",
    "role",
    "term",
    "last",
    "commit",
    "applied",
    "lag",
    "sync p99",
    "disk used",
    "free",
    "version",
    "health",
];

const HEALTHY: &str = "ok";

/// Returns the report of `raft status` as text: the table, followed by the problems.
pub(super) fn format_report(report: &StatusReport) -> String {
    let mut text = member_table(report).format_aligned();
    let lines = problem_lines(report);
    if !lines.is_empty() {
        text.push('\n');
    }
    for line in &lines {
        text.push_str(&format!("{line}\n"));
    }

    let paragraphs = [describe_undo(report), report.describe_backup(), unfinished_upgrade(report)];
    for paragraph in paragraphs.into_iter().flatten() {
        text.push_str(&format!("\n{paragraph}\n"));
    }
    text
}

/// Returns the statistics of the member that can undo the oldest changes.
fn furthest_undo(report: &StatusReport) -> Option<FileStats> {
    let statuses = report.diagnosis.servers.iter().filter_map(Server::status);
    let all = statuses.filter_map(|status| Some(status.stats.files?.stats));
    // Version 0.7.0 reports nothing.
    all.filter(|it| it.undo_revision > 0).min_by_key(|it| (it.undo_revision, Reverse(it.undo_ms)))
}

fn describe_undo(report: &StatusReport) -> Option<String> {
    let FileStats { undo_revision, undo_ms, undo_bytes, .. } = furthest_undo(report)?;
    if undo_revision == 1 {
        return Some("Undo reaches back to the first change.".into());
    }
    let (hours, minutes) = (undo_ms / 3_600_000, undo_ms / 60_000 % 60);
    let age = if undo_ms < 60_000 {
        format!("{} s", undo_ms / 1000)
    } else {
        format!("{hours} h {minutes} min")
    };
    Some(format!(
        "Undo reaches back to revision {undo_revision}, which is at least {age}, with {} of kept files.",
        format_size(undo_bytes)
    ))
}

/// Returns a notice if a server supports a newer format version than the cluster uses.
fn unfinished_upgrade(report: &StatusReport) -> Option<String> {
    let statuses = || report.diagnosis.servers.iter().filter_map(Server::status);
    let format = report.format()?;
    let newest = statuses().map(|status| status.newest_format).max()?;
    let parts = [
        ("commands", commands_version(format), commands_version(newest)),
        ("format", library_format(format), library_format(newest)),
    ];
    let behind: Vec<String> = parts
        .iter()
        .filter(|(_, used, newest)| used < newest)
        .map(|(what, used, newest)| format!("{what} version {used} of {newest}"))
        .collect();
    (format < newest).then(|| {
        format!(
            "An upgrade is not finished: the cluster uses {}. Once every server runs the new binary, \
             run: raft member finish-upgrade",
            behind.join(" and ")
        )
    })
}

/// Returns the version of a server's binary. For an application, that is only the library's version, so
/// the application's own version follows, as in `0.7.0/2`.
fn version_cell(status: &NodeStatus) -> String {
    let is_built_in_store = status.stats.files.is_some();
    match commands_version(status.newest_format) {
        own @ 1.. if !is_built_in_store => format!("{}/{own}", status.version),
        _ => status.version.clone(),
    }
}

pub(super) fn member_table(report: &StatusReport) -> Table {
    let mut table = Table::new(&HEADINGS);
    table.set_column_colour("role", role_colour);
    table.set_column_colour("health", |health| match health {
        HEALTHY => AnsiColor::Green.on_default(),
        _ => AnsiColor::Red.on_default().bold(),
    });
    for row in &report.diagnosis.servers {
        table.add_row(member_cells(row));
    }
    table
}

/// Returns one line per problem, starting with the reason why there is no leader.
pub(super) fn problem_lines(report: &StatusReport) -> Vec<String> {
    report.diagnosis.findings().map(|finding| report.describe(finding)).collect()
}

fn member_cells(row: &Server) -> Vec<String> {
    let none = || "-".to_owned();
    let id = row.id.map_or_else(none, |id| id.to_string());
    let health = row.findings.first().map_or_else(|| HEALTHY.into(), |first| first.summary.clone());
    let Ok(status) = &row.answer else {
        let mut cells = vec![none(); HEADINGS.len()];
        cells[0] = id;
        cells[1] = row.address.clone();
        cells[12] = health;
        return cells;
    };
    vec![
        id,
        row.address.clone(),
        role_of(row, status).to_string(),
        status.term.to_string(),
        status.last_log_id.index.to_string(),
        status.commit_index.to_string(),
        status.applied_index.to_string(),
        row.lag.map_or_else(none, |lag| lag.to_string()),
        format_duration(status.stats.sync_p99_us),
        format_size_or_dash(status.stats.disk_used),
        format_size_or_dash(status.stats.disk_free.unwrap_or(0)),
        version_cell(status),
        health,
    ]
}

fn role_of(row: &Server, status: &NodeStatus) -> ServerRole {
    status.role.with_vote(row.voter.is_none_or(|vote| vote.new || vote.old))
}

/// Returns the style for a cell in the `role` column.
fn role_colour(cell: &str) -> Style {
    match serde_json::from_value(cell.into()) {
        Ok(ServerRole::Leader) => AnsiColor::Cyan.on_default().bold(),
        Ok(ServerRole::Candidate | ServerRole::PreCandidate) => AnsiColor::Yellow.on_default(),
        _ => Style::new(),
    }
}

/// Returns the report of `raft status` as one line of JSON.
pub(super) fn report_json_line(report: &StatusReport) -> String {
    let leader = report.diagnosis.leader.as_ref();
    let rows = report.diagnosis.servers.iter().map(|row| row_object(report, row));
    let mut object = json!({
        "healthy": report.diagnosis.is_healthy(),
        "cluster": report.diagnosis.cluster.map(|id| format!("{id:032x}")),
        "leader": leader.map(|(id, _)| id.0),
        "leader_address": leader.map(|(_, address)| address),
        "no_leader": report.diagnosis.missing_leader().map(|finding| &finding.cause),
        "findings": report.diagnosis.findings().collect::<Vec<_>>(),
        "format": report.format().map(library_format),
        "commands_version": report.format().map(commands_version),
        "members": rows.collect::<Vec<_>>(),
    });
    if let Some(FileStats { undo_revision, undo_ms, undo_bytes, .. }) = furthest_undo(report) {
        object["undo"] =
            json!({ "revision": undo_revision, "age_ms": undo_ms, "bytes": undo_bytes });
    }
    if let Some(backup) = report.backup() {
        object["backup"] = json!(backup);
    }
    json_line(object)
}

/// Returns one server's row of the status report as a JSON object. All keys are always present;
/// unknown values are null.
pub(super) fn row_object(report: &StatusReport, row: &Server) -> Value {
    let status = row.status();
    let unnamed = |finding: &Finding| report.describe(&Finding { member: None, ..finding.clone() });
    let problems: Vec<String> = row.findings.iter().map(unnamed).collect();
    let findings = json!({
        "id": row.id,
        "address": row.address,
        "healthy": row.findings.is_empty(),
        "problems": problems,
        "error": row.answer.as_ref().err().map(|error| &error.what),
        "denied": row.absence() == Some(Absence::Denied),
        "voter": row.voter.map(|vote| vote.new || vote.old),
        "role": status.map(|status| role_of(row, status)),
        "lag": row.lag,
        "newest_commands_version": status.map(|status| commands_version(status.newest_format)),
    });
    status_object(status, findings)
}

/// Returns a server's status as a JSON object, merged with the keys of `more`. If `status` is
/// `None`, the status keys are present but null.
pub(in crate::commands) fn status_object(status: Option<&NodeStatus>, more: Value) -> Value {
    let fields = |object| if let Value::Object(fields) = object { fields } else { Map::new() };
    // Get the list of keys by serializing the status of a removed server, which has every key.
    let membership_state = MembershipState::Removed { at: Index(0) };
    let mut object = fields(json!(fill!(NodeStatus { membership_state })));
    for value in object.values_mut() {
        *value = Value::Null;
    }
    object.extend(fields(json!(status)).into_iter().chain(fields(more)));
    // The enclosing document already lists the members.
    object.remove("members");
    object.into()
}
