//! `raft backup inspect`: reads a whole snapshot or data directory, and shows what it contains.

use std::ops::RangeInclusive;
use std::path::Path;

use raftwright::internal::open_saved;
use raftwright::state_machine::Admission;
use raftwright_etcd_api::Imported;
use raftwright_log::SnapshotReader;
use raftwright_protocol::users::UsersView;
use raftwright_replica::replica::Machine;
use raftwright_server::recovery::ItemCounts;
use raftwright_store::{Store, StoreStatus};
use serde_json::{Value, json};

use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::etcd_file::{open_etcd_file, read_etcd_file};
use crate::offline::open::{
    load_state_machine, load_whole_log, no_snapshot_problem, open_snapshots, snapshot_problem,
};
use crate::offline::revisions::describe_range;
use crate::offline::storage::temporary_files;
use crate::output::Printer;
use crate::output::text::{format_count, format_members, format_size};

pub(super) fn run(path: &Path, output: &Printer) -> Result<(), Problem> {
    if let Some(file) = open_etcd_file(path) {
        let imported = read_etcd_file(file, path, true, u64::MAX, temporary_files()?, output)?;
        return show_etcd_file(path, &imported, output);
    }

    let (reader, machine, revisions) = if path.is_dir() {
        // Replay the log first and drop the result, so that only one copy of the state is in memory
        // at a time.
        let revisions = load_whole_log(path).map(|mut machine| restorable(&mut machine));
        let (reader, machine) = match (open_newest_snapshot(path, output), &revisions) {
            (Err(problem), Ok(revisions)) if problem.exit == Exit::NotFound => {
                let facts = [("snapshot", "none yet".into()), restorable_fact(revisions.as_ref())];
                let object = json!({ "path": path.display().to_string(), "restorable": revisions });
                return write_facts(&facts, object, output);
            }
            (opened, _) => opened?,
        };
        let revisions = revisions.unwrap_or_else(|problem| {
            output.write_note(&format!("the log is unusable: {}", problem.what));
            None
        });
        (reader, machine, revisions)
    } else {
        let reader = open_saved(path)?;
        let mut machine = load_state_machine(&reader)?;
        let revisions = restorable(&mut machine);
        (reader, machine, revisions)
    };

    let info = reader.info();
    let counts = ItemCounts::of(|query| machine.query(query));
    let cluster = format!("{:032x}", reader.cluster());
    let members = machine.restored_snapshot().map(|base| format_members(&base.membership));
    let members = members.unwrap_or_default();
    let sessions = machine.sessions().count();
    let object = json!({
        "path": path.display().to_string(),
        "state_machine": machine.name(),
        "cluster": cluster,
        "index": info.id.index.0,
        "term": info.id.term.0,
        "members": members,
        "messages": counts.messages,
        "keys": counts.keys,
        "revision": counts.revision,
        "restorable": revisions,
        "sessions": sessions,
        "bytes": info.bytes,
    });
    let facts = [
        ("snapshot", path.display().to_string()),
        ("data of", machine.name().into()),
        ("cluster", cluster),
        ("last entry", info.id.to_string()),
        ("members", members.join(", ")),
        ("messages", counts.messages.to_string()),
        ("keys", format!("{}, revision {}", counts.keys, counts.revision)),
        restorable_fact(revisions.as_ref()),
        ("sessions", sessions.to_string()),
        ("size", format!("{} bytes", info.bytes)),
        ("checksums", "ok for the whole file".into()),
    ];
    write_facts(&facts, object, output)
}

fn restorable(machine: &mut Machine) -> Option<RangeInclusive<u64>> {
    machine.edit(|store: &mut Store| store.restorable_revisions())
}

/// Returns the output line with the range of revisions that `--to-revision` accepts.
fn restorable_fact(revisions: Option<&RangeInclusive<u64>>) -> (&'static str, String) {
    ("restorable", revisions.map_or_else(|| "unknown".into(), describe_range))
}

fn show_etcd_file(path: &Path, imported: &Imported, output: &Printer) -> Result<(), Problem> {
    let Imported { store, users, file, .. } = imported;
    let keys = store.key_count();
    let leases = store.lease_count();
    let revision = store.revision();
    let oldest = store.oldest_revision();
    let bytes = StoreStatus::decode(&store.usage()).map_or(0, |store| store.map.bytes);
    let UsersView { users, roles, auth_enabled_at, .. } = users.whole_view();
    let object = json!({
        "path": path.display().to_string(),
        "state_machine": "etcd",
        "keys": keys,
        "revision": revision,
        "oldest_revision": oldest,
        "restorable": store.restorable_revisions(),
        "leases": leases,
        "users": users.len(),
        "roles": roles.len(),
        "requires_logins": auth_enabled_at.is_some(),
        "map_bytes": bytes,
        "has_checksum": file.is_checked,
    });
    let auth = if auth_enabled_at.is_some() { "enabled" } else { "disabled" };
    let roles = format_count(roles.len(), "role");
    let facts = [
        ("snapshot", path.display().to_string()),
        ("data of", "etcd".into()),
        ("keys", format!("{keys}, revision {revision}")),
        ("history", format!("after revision {oldest}")),
        restorable_fact(Some(&store.restorable_revisions())),
        ("leases", leases.to_string()),
        ("users", format!("{}, {roles}, authentication {auth}", users.len())),
        ("size", format!("{} counted toward the quota, including history", format_size(bytes))),
        ("checksums", if file.is_checked { "ok for the whole file" } else { "none" }.into()),
    ];
    write_facts(&facts, object, output)
}

/// Prints `facts` as one name and value per line, or `object` if the output format is JSON.
fn write_facts(facts: &[(&str, String)], object: Value, output: &Printer) -> Result<(), Problem> {
    output.write_line(output.format.facts(facts, 12).trim_end(), object)
}

/// Loads the newest usable snapshot in a data directory, and prints a note for each snapshot that
/// it skips. If no snapshot is usable, returns the error for the newest snapshot.
fn open_newest_snapshot(
    dir: &Path,
    output: &Printer,
) -> Result<(SnapshotReader, Machine), Problem> {
    let snapshots = open_snapshots(dir)?;
    let mut first = None;
    for id in snapshots.list().map_err(snapshot_problem)? {
        let opened = snapshots.open(id).map_err(snapshot_problem);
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
