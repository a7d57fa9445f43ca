//! `raft snapshot inspect`: reads a whole snapshot and shows its content.

use std::fmt;
use std::fmt::Write as _;
use std::path::Path;

use raftwright_log::SnapshotReader;
use raftwright_protocol::format::newest_format;
use raftwright_protocol::{Index, Membership};
use raftwright_server::Hosted;
use raftwright_server::replica::Machine;
use raftwright_server::storage::snapshots::restore_from_reader;
use raftwright_store::{Answer, COMMANDS_VERSION, Keys, Only, Query, Range, Store};
use serde_json::json;

use super::{log, no_snapshot_problem, open_saved, open_snapshots, snapshot_problem};
use crate::errors::Problem;
use crate::output::{Format, Printer};

/// Numbers of items that the state machine in a snapshot contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::commands) struct ItemCounts {
    messages: u64,
    keys: u64,
    pub(in crate::commands) revision: u64,
    sessions: usize,
}

pub(super) fn run(path: &Path, output: &Printer) -> Result<(), Problem> {
    let (reader, machine) = if path.is_dir() {
        open_newest_snapshot(path, output)?
    } else {
        let reader = open_saved(path)?;
        let machine = load_state_machine(&reader)?;
        (reader, machine)
    };
    let (info, holding) = (reader.info(), ItemCounts::of(&machine));
    let cluster = format!("{:032x}", reader.cluster());
    let members =
        machine.restored_snapshot().map(|base| log::text::format_members(&base.membership));
    let members = members.unwrap_or_default();
    let parts = reader.parts().len();
    let object = json!({
        "path": path.display().to_string(),
        "state_machine": machine.name(),
        "cluster": cluster,
        "index": info.id.index.0,
        "term": info.id.term.0,
        "members": members,
        "messages": holding.messages,
        "keys": holding.keys,
        "revision": holding.revision,
        "sessions": holding.sessions,
        "bytes": info.bytes,
        "parts": parts,
    });
    let facts = [
        ("snapshot", path.display().to_string()),
        ("data of", machine.name().into()),
        ("cluster", cluster),
        ("last entry", info.id.to_string()),
        ("members", members.join(", ")),
        ("messages", holding.messages.to_string()),
        ("keys", format!("{}, revision {}", holding.keys, holding.revision)),
        ("sessions", holding.sessions.to_string()),
        ("size", format!("{} bytes, {}", info.bytes, log::text::format_count(parts, "part"))),
        ("checksums", "ok for the whole file".into()),
    ];
    let mut text = String::new();
    for (name, value) in facts {
        let _ = match output.format {
            Format::Plain => writeln!(text, "{name}\t{value}"),
            _ => writeln!(text, "{name:<10}  {value}"),
        };
    }
    output.write_line(text.trim_end(), object)
}

/// Returns the newest usable snapshot of a data directory.
fn open_newest_snapshot(
    dir: &Path,
    output: &Printer,
) -> Result<(SnapshotReader, Machine), Problem> {
    let snapshots = open_snapshots(dir)?;
    let mut first = None;
    for id in snapshots.list().map_err(|error| snapshot_problem(&error))? {
        let opened = snapshots.open(id).map_err(|error| snapshot_problem(&error));
        match opened.and_then(|reader| Ok((load_state_machine(&reader)?, reader))) {
            Ok((machine, reader)) => return Ok((reader, machine)),
            Err(problem) => {
                output.write_note(&format!("snapshot {id} is unusable: {}", problem.what));
                first = first.or(Some(problem));
            }
        }
    }
    Err(first.unwrap_or_else(|| no_snapshot_problem(dir)))
}

/// Reads a whole snapshot into a new state machine.
pub(super) fn load_state_machine(reader: &SnapshotReader) -> Result<Machine, Problem> {
    let mut machine =
        Machine::new(Box::new(Hosted::new(Store::default)), Index(u64::MAX), Membership::default())
            .with_newest_format(newest_format(COMMANDS_VERSION));
    restore_from_reader(reader, &mut machine).map_err(|error| snapshot_problem(&error))?;
    Ok(machine)
}

impl ItemCounts {
    pub(in crate::commands) fn of(machine: &Machine) -> Self {
        let ask = |query: Query| Answer::decode(&machine.query(&query.encode()));
        let messages = match ask(Query::Count) {
            Ok(Answer::Count(count)) => count,
            _ => 0,
        };
        let keys = Keys::prefix(Vec::new());
        let range = Range { keys, revision: 0, limit: 0, only: Only::Count };
        let (keys, revision) = match ask(Query::Range(range)) {
            Ok(Answer::Range { revision, found }) => (found.count, revision),
            _ => (0, 0),
        };
        Self { messages, keys, revision, sessions: machine.sessions().count() }
    }
}

impl fmt::Display for ItemCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |number: u64, what| {
            log::text::format_count(usize::try_from(number).unwrap_or(usize::MAX), what)
        };
        write!(f, "{} and {}", count(self.messages, "message"), count(self.keys, "key"))
    }
}
