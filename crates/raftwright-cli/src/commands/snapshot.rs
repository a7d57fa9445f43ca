//! `raft snapshot`: takes, lists, saves and inspects snapshots, and starts new clusters from them.

mod inspect;
mod restore;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftwright_log::{Disk, RealDisk, SnapshotError, SnapshotReader, Snapshots, snapshots_of};
use serde_json::{Value, json};

use super::ask::Ask;
use super::log;
use super::progress_line::ProgressLine;
use crate::errors::{OTHER_STATE_MACHINE_HINT, Problem, READ, TOO_OLD_HINT};
use crate::exit::Exit;
use crate::output::Printer;

pub(super) use inspect::ItemCounts;
pub(crate) use restore::RestoreOptions;

/// Subcommand of `raft snapshot` that works on snapshot files.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SnapshotFileJob {
    Ls { dir: PathBuf },
    Save { dir: PathBuf, file: PathBuf, force: bool },
    Inspect { path: PathBuf },
    Restore(RestoreOptions),
}

pub(crate) fn run(job: &SnapshotFileJob, output: &Printer) -> Result<(), Problem> {
    match job {
        SnapshotFileJob::Ls { dir } => list_snapshots(dir, output),
        SnapshotFileJob::Save { dir, file, force } => save_snapshot(dir, file, *force, output),
        SnapshotFileJob::Inspect { path } => inspect::run(path, output),
        SnapshotFileJob::Restore(options) => restore::run(options, output),
    }
}

/// Asks a server to take a snapshot now.
pub(crate) fn take_snapshot(ask: &Ask, output: &Printer) -> Result<(), Problem> {
    let asked = ask.client(output)?.snapshot().wait();
    let (at, bytes, served) = asked.map_err(|error| ask.problem(&error, READ))?;
    let object = json!({
        "index": at.index.0,
        "term": at.term.0,
        "bytes": bytes,
        "contacted": served.contacted,
    });
    let text = match bytes {
        0 => format!("the snapshot at {at} is already up to date"),
        _ => format!("snapshot at {at}, {} bytes", bytes),
    };
    output.write_line(&text, object)
}

fn list_snapshots(dir: &Path, output: &Printer) -> Result<(), Problem> {
    let snapshots = open_snapshots(dir)?;
    // The listing includes all snapshots, because only an inspection of the log shows which one it
    // continues from.
    let found = snapshots.inspect_all(|_| true).map_err(|error| snapshot_problem(&error))?;
    if found.is_empty() {
        return Err(no_snapshot_problem(dir));
    }
    let objects = found.iter().map(log::snapshots::snapshot_object).collect();
    output.write_table(&log::snapshots::snapshot_table(&found), "snapshots", objects, Value::Null)
}

fn save_snapshot(dir: &Path, file: &Path, force: bool, output: &Printer) -> Result<(), Problem> {
    let snapshots = open_snapshots(dir)?;
    let (disk, name) = open_parent(file)?;
    if !force && file.symlink_metadata().is_ok() {
        let what = format!("{} already exists", file.display());
        return Err(Problem::new(Exit::Refused, what)
            .hint("use another file name, or overwrite it with --force"));
    }
    let mut meter = ProgressLine::new("saving");
    let saved = snapshots.save(&disk, &name, &mut |progress| meter.show(progress));
    meter.clear();
    let (id, faults) =
        saved.map_err(|error| snapshot_problem(&error))?.ok_or_else(|| no_snapshot_problem(dir))?;
    for fault in &faults {
        output.write_note(&format!("skipped a newer snapshot, which is unusable: {fault}"));
    }
    let bytes = file.metadata().map_or(0, |file| file.len());
    let object = json!({
        "file": file.display().to_string(),
        "index": id.index.0,
        "term": id.term.0,
        "bytes": bytes,
    });
    let size = log::text::format_size(bytes);
    output.write_line(&format!("saved {id} as {}, {size}", file.display()), object)?;
    output.write_note(&format!(
        "it does not include writes after index {}; to take a newer one: raft snapshot now",
        id.index
    ));
    Ok(())
}

/// Opens the snapshots of a data directory read-only.
fn open_snapshots(dir: &Path) -> Result<Snapshots, Problem> {
    let disk = log::open_dir_read_only(dir)?;
    let (_, snapshots) =
        snapshots_of(&disk).map_err(|error| log::missing_log_problem(dir, &error))?;
    Ok(snapshots)
}

fn no_snapshot_problem(dir: &Path) -> Problem {
    Problem::new(Exit::NotFound, format!("{}: there is no snapshot yet", dir.display()))
        .hint("to take one: raft snapshot now --endpoints 'ITS ADDRESS'")
}

/// Opens the directory in which a snapshot is to be saved. Also returns the file's name in it.
fn open_parent(file: &Path) -> Result<(RealDisk, String), Problem> {
    let (parent, name) = split_file_path(file)?;
    if !parent.is_dir() {
        let what = format!("{}: no such directory", parent.display());
        return Err(
            Problem::new(Exit::NotFound, what).hint("create it first, or use another file name")
        );
    }
    let disk = RealDisk::open(parent).map_err(|error| {
        Problem::new(Exit::Io, format!("{}: cannot open: {error}", parent.display()))
    })?;
    Ok((disk, name))
}

fn split_file_path(file: &Path) -> Result<(&Path, String), Problem> {
    let name = file.file_name().and_then(|name| name.to_str());
    let Some(name) = name.filter(|_| !file.is_dir()) else {
        return Err(Problem::usage(format!("'{}' is not a file name", file.display())));
    };
    let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty());
    Ok((parent.unwrap_or(Path::new(".")), name.to_owned()))
}

/// Opens a saved snapshot.
fn open_saved(file: &Path) -> Result<SnapshotReader, Problem> {
    let (parent, name) = split_file_path(file)?;
    let absent = |error| {
        let what = format!("{}: no snapshot there: {error}", file.display());
        Problem::new(Exit::NotFound, what)
    };
    file.metadata().map_err(absent)?;
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open_read_only(parent).map_err(absent)?);
    Snapshots::open_saved(disk, &name).map_err(|error| snapshot_problem(&error))
}

/// Describes an error of a snapshot file, with the next step.
pub(super) fn snapshot_problem(error: &SnapshotError) -> Problem {
    let (exit, hint) = match error {
        SnapshotError::Damaged { .. } => (
            Exit::Damaged,
            "use another copy of the snapshot; to list those in a data directory: raft snapshot ls \
             DIR",
        ),
        SnapshotError::TooOld { .. } => (Exit::TooNew, TOO_OLD_HINT),
        SnapshotError::TooNew { .. } | SnapshotError::Unusable { .. } => {
            (Exit::TooNew, "use the program version that wrote it, or a newer one")
        }
        SnapshotError::OtherCluster { .. } => {
            (Exit::Identity, "remove this file: it belongs to another data directory")
        }
        SnapshotError::OtherStateMachine(_) => (Exit::Identity, OTHER_STATE_MACHINE_HINT),
        SnapshotError::NoSpace { .. } => (Exit::Io, "free some disk space, or use another disk"),
        SnapshotError::Io { .. } => (Exit::Io, "check that it exists, and its permissions"),
    };
    Problem::new(exit, error.to_string()).hint(hint)
}
