//! Checks and lists the snapshots in a data directory, and explains what a corrupt snapshot means
//! for the member.

use std::path::Path;

use raftwright_log::{InspectedSnapshot, Inspection};
use serde_json::{Value, json};

use super::open::missing_log_problem;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::progress_line::ProgressLine;
use crate::output::{Table, text};

/// Reads every snapshot in full to check it for corruption.
pub(crate) fn check_snapshots(inspection: &mut Inspection, dir: &Path) -> Result<(), Problem> {
    let mut meter = ProgressLine::new("reading");
    let read = inspection.read_snapshots(&mut |progress| meter.show(progress));
    read.map_err(|error| missing_log_problem(dir, &error))
}

/// Returns a table with a row for each snapshot in a data directory, in the given order.
pub(crate) fn snapshot_table(snapshots: &[InspectedSnapshot]) -> Table {
    let mut table = Table::new(&["snapshot", "size", "state"]);
    for row in snapshots {
        let size = match &row.fault {
            Some(_) if row.bytes == 0 => "-".into(),
            _ => text::format_size(row.bytes),
        };
        table.add_row(vec![row.id.to_string(), size, snapshot_state(row)]);
    }
    table
}

fn snapshot_state(row: &InspectedSnapshot) -> String {
    match &row.fault {
        Some(fault) => fault.to_string(),
        // This listing only checks the header and the end of each file.
        None if row.held => "header and end are intact".into(),
        None => "not installed".into(),
    }
}

pub(crate) fn snapshot_objects(inspection: &Inspection) -> Vec<Value> {
    inspection.snapshots.iter().map(snapshot_object).collect()
}

/// Returns a snapshot as a JSON object.
pub(crate) fn snapshot_object(row: &InspectedSnapshot) -> Value {
    json!({
        "file": row.file.display().to_string(),
        "index": row.id.index.0,
        "term": row.id.term.0,
        "bytes": row.bytes,
        "serves": row.is_usable(),
        "fault": row.fault.as_ref().map(ToString::to_string),
    })
}

/// Returns the number of intact snapshots, as in `; 2 intact snapshots`, or an empty string.
pub(crate) fn describe_intact_snapshots(inspection: &Inspection) -> String {
    match inspection.snapshots.iter().filter(|row| row.is_usable()).count() {
        0 => String::new(),
        count => format!("; {}", text::format_count(count, "intact snapshot")),
    }
}

/// Returns a message for each corrupt snapshot, which includes whether data is lost.
pub(crate) fn describe_corrupt_snapshots(inspection: &Inspection) -> Vec<String> {
    let mut messages = Vec::new();
    for row in &inspection.snapshots {
        if let Some(fault) = &row.fault {
            let consequence = describe_consequence(inspection, row);
            messages.push(format!("snapshot {} is unusable: {fault}. {consequence}", row.id));
        }
    }
    messages
}

fn describe_consequence(inspection: &Inspection, corrupt: &InspectedSnapshot) -> String {
    let serving = inspection.snapshots.iter().find(|row| row.is_usable());
    let log = &inspection.log;
    let is_beyond_whole_log =
        corrupt.id.index > log.last_index && log.last_lost_id.is_none() && serving.is_some();
    match serving {
        _ if !corrupt.held || is_beyond_whole_log => {
            "It was never installed, and nothing depends on it".into()
        }
        // This snapshot refers to state files, which snapshots share. Taking a new snapshot would
        // not help, because it would refer to the same corrupt file.
        _ if corrupt.lists_files && (serving.is_some() || inspection.log.start.index.0 == 0) => {
            format!(
                "No data is lost yet, but the server may load this snapshot at startup. Stop the \
                 server and remove {}, so that the state is rebuilt from the log",
                corrupt.file.display()
            )
        }
        _ if corrupt.lists_files => {
            "The server cannot read this data. If the other members have a quorum, it fetches the \
             data from them; otherwise, restore a backup"
                .into()
        }
        Some(other) => format!(
            "No data is lost: the snapshot at {} and the log after it contain the same data",
            other.id
        ),
        None if inspection.log.start.index.0 == 0 => {
            "No data is lost: the log still has all entries".into()
        }
        None => {
            "No other snapshot can replace it, so a server cannot start from this directory".into()
        }
    }
}

/// Returns an error if any snapshot is corrupt. Call this only if the log is intact. The server can
/// then still start, but the disk may be failing.
pub(crate) fn check_snapshots_intact(inspection: &Inspection) -> Result<(), Problem> {
    let corrupt = inspection.snapshots.iter().filter(|row| row.fault.is_some()).count();
    if corrupt == 0 {
        return Ok(());
    }
    let of = text::format_count(inspection.snapshots.len(), "snapshot");
    let what = format!("corrupt: {corrupt} of {of}; the log is intact, and a server can start");
    Err(Problem::failed_check(Exit::NotFound, what)
        .hint("check the disk, then take a new snapshot: raft backup snapshot"))
}
