//! `raft log verify`, and the damage that the other subcommands also report.

use std::path::Path;

use raftwright_log::{Inspection, OpenError, Shown, TornTail};
use serde_json::{Value, json};

use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::snapshots;
use crate::output::Printer;

pub(super) fn verify_log(inspection: &Inspection, output: &Printer) -> Result<(), Problem> {
    write_verify_result(inspection, output)?;
    if !output.format.is_json() {
        note_incomplete_write(inspection, output);
        let mut facts = describe_harmless_damage(inspection);
        facts.extend(snapshots::describe_damaged_snapshots(inspection));
        facts.iter().for_each(|fact| output.write_note(fact));
    }
    check_log_intact(inspection, true, output)
}

pub(super) fn note_incomplete_write(inspection: &Inspection, output: &Printer) {
    inspection
        .cut
        .iter()
        .filter(|cut| !cut.may_be_acknowledged)
        .for_each(|cut| output.write_note(&describe_incomplete_write(cut)));
}

/// Writes the result of `raft log verify` to standard output.
fn write_verify_result(inspection: &Inspection, output: &Printer) -> Result<(), Problem> {
    let text = match inspection.damages.as_slice() {
        [] if let Some(cut) = damaged_last_write(inspection) => format!(
            "damaged: {}, byte {}: the last write, from log index {} on: {}",
            cut.file.display(),
            cut.offset,
            cut.first,
            cut.what
        ),
        [] => format!(
            "intact: {}{}",
            describe_extent(inspection),
            snapshots::describe_intact_snapshots(inspection)
        ),
        damages => damages.iter().map(describe_damage).collect::<Vec<_>>().join("\n"),
    };
    let copies = damaged_copies(inspection)
        .map(|(file, offset)| json!({ "file": file.display().to_string(), "offset": offset }));
    let object = json!({
        "intact": inspection.damages.is_empty() && damaged_last_write(inspection).is_none(),
        "log_start": inspection.log.start.index.0,
        "last_index": inspection.last().index.0,
        "last_term": inspection.last().term.0,
        "snapshots": snapshots::snapshot_objects(inspection),
        "shown": shown_index(inspection),
        "torn_end": incomplete_write_object(inspection),
        "damaged_copies": copies.collect::<Value>(),
        "damages": damage_objects(inspection),
    });
    output.write_line(&text, object)
}

/// Describes the number of the log's entries and the last one, as in `2 entries, last 2@1`.
fn describe_extent(inspection: &Inspection) -> String {
    let start = inspection.log.start;
    let last = inspection.last();
    let after = if start.index.0 > 0 { format!(" after {start}") } else { String::new() };
    match last.index.0 - start.index.0 {
        0 => format!("no entries{after}"),
        1 => format!("1 entry{after}, last {last}"),
        count => format!("{count} entries{after}, last {last}"),
    }
}

/// Returns an error with the exit code and a hint if the log is damaged.
pub(super) fn check_log_intact(
    inspection: &Inspection,
    told: bool,
    output: &Printer,
) -> Result<(), Problem> {
    let Some(first) = inspection.damages.first() else {
        if damaged_last_write(inspection).is_some() {
            let what = "the last write is damaged, and may have been acknowledged";
            return Err(Problem::new(Exit::Damaged, what).hint(
                "check the disk, and start the server: it gets those entries from a leader",
            ));
        }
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
        1 => "the log is damaged; a member does not serve with it".into(),
        count => {
            format!("the log is damaged in {count} segments; a member does not serve with it")
        }
    };
    Err(Problem::new(exit, what).hint(
        "do not change the directory. Check the disk, and start the server: if the other members are a \
         healthy majority, they repair it. Or restore the damaged file from its original disk",
    ))
}

fn damaged_last_write(inspection: &Inspection) -> Option<&TornTail> {
    inspection.cut.as_ref().filter(|cut| cut.may_be_acknowledged)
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

pub(super) fn damage_objects(inspection: &Inspection) -> Vec<Value> {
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

pub(super) fn shown_index(inspection: &Inspection) -> Option<u64> {
    match inspection.shown {
        Shown::At(index) => Some(index.0),
        Shown::Lost(_) => None,
    }
}

pub(super) fn incomplete_write_object(inspection: &Inspection) -> Value {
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
