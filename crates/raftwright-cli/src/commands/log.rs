//! `raft log`: inspects the log in a data directory, also while its server runs. It writes, locks
//! and starts nothing, and judges the log as the start of a server does.

mod dump;
pub(super) mod snapshots;
mod stat;
pub(super) mod text;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftwright_log::{
    Disk, InspectError, Inspection, OpenError, RealDisk, Shown, TornTail, inspect,
};
use serde_json::{Value, json};

use super::progress_line::ProgressLine;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::Printer;

/// Options of `raft log`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LogOptions {
    pub(crate) dir: PathBuf,
    pub(crate) job: LogJob,
}

/// Subcommand of `raft log`, with its options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogJob {
    Stat,
    Dump { from: u64, to: u64, blocks: bool },
    Verify,
}

pub(crate) fn run(options: &LogOptions, output: &Printer) -> Result<(), Problem> {
    let mut inspection = inspect_log(&options.dir)?;
    if options.job == LogJob::Verify {
        snapshots::check_snapshots(&mut inspection, &options.dir)?;
    }
    match options.job {
        LogJob::Stat => stat::show_log_stat(&inspection, &options.dir, output)?,
        LogJob::Dump { from, to, blocks } => {
            dump::dump_log(&inspection, &dump::EntrySelection { from, to, blocks }, output)?;
        }
        LogJob::Verify => write_verify_result(&inspection, output)?,
    }
    // In the JSON formats the document contains the torn end, except for `dump`, whose entries have
    // no field for it.
    let is_told = output.format.is_json() && !matches!(options.job, LogJob::Dump { .. });
    if let Some(cut) = inspection.cut.as_ref().filter(|_| !is_told) {
        output.write_note(&describe_incomplete_write(cut));
    }
    if options.job == LogJob::Verify && !output.format.is_json() {
        describe_harmless_damage(&inspection).iter().for_each(|fact| output.write_note(fact));
        snapshots::describe_damaged_snapshots(&inspection)
            .iter()
            .for_each(|fact| output.write_note(fact));
    }
    check_log_intact(&inspection, options.job == LogJob::Verify, output)
}

/// Opens a data directory read-only.
pub(super) fn open_dir_read_only(dir: &Path) -> Result<Arc<dyn Disk>, Problem> {
    let disk = RealDisk::open_read_only(dir).map_err(|error| {
        let absent = [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory];
        let exit = if absent.contains(&error.kind()) { Exit::NotFound } else { Exit::Io };
        Problem::new(exit, format!("{}: no log there: {error}", dir.display()))
    })?;
    Ok(Arc::new(disk))
}

/// Reads the whole log in a data directory.
fn inspect_log(dir: &Path) -> Result<Inspection, Problem> {
    let disk = open_dir_read_only(dir)?;
    let mut meter = ProgressLine::new("reading");
    let inspected = inspect(&disk, &mut |progress| meter.show(progress));
    meter.clear();
    inspected.map_err(|error| missing_log_problem(dir, &error))
}

/// Describes why a directory has no log to read, with a hint where one may be.
pub(super) fn missing_log_problem(dir: &Path, error: &InspectError) -> Problem {
    match error {
        InspectError::Refused(refusal) => Problem::of_log(refusal),
        InspectError::New { .. } => Problem::new(Exit::NotFound, error.to_string()),
        InspectError::Absent { .. } => {
            let problem = Problem::new(Exit::NotFound, error.to_string());
            match data_dirs_in(dir) {
                None => problem.hint("the default data directory is ~/.goraft/HOSTNAME_PORT"),
                Some(dirs) => problem.hint(format!("data directories in it: {dirs}")),
            }
        }
    }
}

/// Writes the result of `raft log verify` to standard output.
fn write_verify_result(inspection: &Inspection, output: &Printer) -> Result<(), Problem> {
    let text = match inspection.damages.as_slice() {
        [] => format!(
            "intact: {}{}",
            describe_extent(inspection),
            snapshots::describe_intact_snapshots(inspection)
        ),
        damages => damages.iter().map(describe_damage).collect::<Vec<_>>().join("\n"),
    };
    let object = json!({
        "intact": inspection.damages.is_empty(),
        "log_start": inspection.log.start.index.0,
        "last_index": inspection.last().index.0,
        "last_term": inspection.last().term.0,
        "snapshots": snapshots::snapshot_objects(inspection),
        "shown": shown_index(inspection),
        "torn_end": incomplete_write_object(inspection),
        "damaged_copies": damaged_copy_objects(inspection),
        "damages": damage_objects(inspection),
    });
    output.write_line(&text, object)
}

/// Describes the number of the log's entries and the last one, as in `2 entries, last 2@1`.
fn describe_extent(inspection: &Inspection) -> String {
    let (start, last) = (inspection.log.start, inspection.last());
    let after = if start.index.0 > 0 { format!(" after {start}") } else { String::new() };
    match last.index.0 - start.index.0 {
        0 => format!("no entries{after}"),
        1 => format!("1 entry{after}, last {last}"),
        count => format!("{count} entries{after}, last {last}"),
    }
}

/// Returns an error with the exit code and a hint if the log is damaged.
fn check_log_intact(inspection: &Inspection, told: bool, output: &Printer) -> Result<(), Problem> {
    let Some(first) = inspection.damages.first() else {
        return snapshots::check_snapshots_intact(inspection);
    };
    if !told {
        inspection.damages.iter().for_each(|error| output.write_note(&describe_damage(error)));
    }
    let exit = Exit::of_log(first);
    if exit != Exit::Damaged {
        return Err(Problem::of_log(first));
    }
    let what = match inspection.damages.len() {
        1 => "the log is damaged; a server does not start with it".into(),
        count => {
            format!("the log is damaged in {count} segments; a server does not start with it")
        }
    };
    Err(Problem::new(exit, what).hint(
        "do not change the directory. The other members have the missing entries: remove this \
         member, then add a server with an empty directory. Or restore the damaged file from its \
         original disk",
    ))
}

/// Describes one damaged place in the log.
fn describe_damage(error: &OpenError) -> String {
    let OpenError::Damaged { file, offset, what, first, last } = error else {
        return format!("unreadable: {error}");
    };
    let range = match (first, last) {
        (Some(first), Some(last)) if first < last => format!(": log indexes {first} to {last}"),
        (Some(first), Some(_)) => format!(": log index {first}"),
        (Some(first), None) => format!(": log indexes from {first} on"),
        (None, _) => String::new(),
    };
    format!("damaged: {}, byte {offset}{range}: {what}", file.display())
}

fn describe_incomplete_write(cut: &TornTail) -> String {
    format!(
        "incomplete last write: {}, byte {}, from log index {} on: {}. It was never confirmed as \
         durable, and the next start removes it. If a server uses the directory now, the write may \
         still be in progress",
        cut.file.display(),
        cut.offset,
        cut.first,
        cut.what
    )
}

/// Describes damage to the log that loses no entries.
fn describe_harmless_damage(inspection: &Inspection) -> Vec<String> {
    let copy = |(file, offset): (&Path, u64)| {
        format!(
            "{}, byte {offset}: one of the two copies of the segment's header is damaged, for \
             example by a crash during a write. The other copy is intact: no data is lost",
            file.display()
        )
    };
    let mut facts: Vec<String> = damaged_copies(inspection).map(copy).collect();
    if let Shown::Lost(why) = &inspection.shown {
        facts.push(format!(
            "{why}: the server does not know which lines it has printed. The log is not affected: \
             after the next start, the server prints only the lines of new entries"
        ));
    }
    facts
}

fn damaged_copies(inspection: &Inspection) -> impl Iterator<Item = (&Path, u64)> {
    inspection.segments.iter().filter_map(|segment| Some((&*segment.file, segment.damaged_copy?)))
}

fn damage_objects(inspection: &Inspection) -> Vec<Value> {
    let object = |error: &OpenError| {
        let exit = Exit::of_log(error).code();
        let OpenError::Damaged { file, offset, what, first, last } = error else {
            return json!({ "what": error.to_string(), "exit": exit });
        };
        json!({
            "file": file.display().to_string(),
            "offset": offset,
            "what": what,
            "first_index": first.map(|index| index.0),
            "last_index": last.map(|index| index.0),
            "exit": exit,
        })
    };
    inspection.damages.iter().map(object).collect()
}

fn damaged_copy_objects(inspection: &Inspection) -> Vec<Value> {
    let object = |(file, offset): (&Path, u64)| {
        json!({
            "file": file.display().to_string(),
            "offset": offset,
        })
    };
    damaged_copies(inspection).map(object).collect()
}

fn shown_index(inspection: &Inspection) -> Option<u64> {
    match inspection.shown {
        Shown::At(index) => Some(index.0),
        Shown::Lost(_) => None,
    }
}

fn incomplete_write_object(inspection: &Inspection) -> Value {
    let object = |cut: &TornTail| {
        json!({
            "file": cut.file.display().to_string(),
            "offset": cut.offset,
            "first_index": cut.first.0,
            "what": cut.what,
        })
    };
    inspection.cut.as_ref().map(object).into()
}

/// Returns the data directories in `dir`, because a user may name `~/.goraft` instead of one of
/// them.
fn data_dirs_in(dir: &Path) -> Option<String> {
    let mut found: Vec<String> = fs::read_dir(dir)
        .ok()?
        .flatten()
        .filter(|entry| entry.path().join("NODE").exists())
        .map(|entry| entry.path().display().to_string())
        .collect();
    found.sort();
    (!found.is_empty()).then(|| found.join(", "))
}
