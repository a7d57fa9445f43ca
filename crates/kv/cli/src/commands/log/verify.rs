//! `raft log verify`: checks a data directory for corruption. `raft log stat` and `raft log dump`
//! use the same functions to report corruption.
//!
//! An invalid last write is handled in one of two ways. If its bytes show that it never completed
//! (a torn write), it cannot have been acknowledged and is only mentioned in a note. Otherwise it
//! may have been acknowledged, and counts as corruption.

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
        let mut facts = describe_harmless_corruption(inspection);
        facts.extend(snapshots::describe_corrupt_snapshots(inspection));
        output.write_notes(&facts);
    }
    check_log_intact(inspection, true, output)
}

/// Prints a note if the log ends with a torn write, which is harmless.
pub(super) fn note_incomplete_write(inspection: &Inspection, output: &Printer) {
    if let Some(cut) = &inspection.cut
        && !cut.may_be_acknowledged
    {
        output.write_note(&describe_incomplete_write(cut));
    }
}

/// Writes the result of `raft log verify` to standard output.
fn write_verify_result(inspection: &Inspection, output: &Printer) -> Result<(), Problem> {
    let text = match inspection.corruptions.as_slice() {
        [] if let Some(cut) = corrupt_last_write(inspection) => format!(
            "corrupt: {}, byte {}: the last write, starting at log index {}: {}",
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
        corruptions => corruptions.iter().map(describe_corruption).collect::<Vec<_>>().join("\n"),
    };
    let copies = corrupt_copies(inspection)
        .map(|(file, offset)| json!({ "file": file.display().to_string(), "offset": offset }));
    let object = json!({
        "intact": inspection.corruptions.is_empty() && corrupt_last_write(inspection).is_none(),
        "log_start": inspection.log.start.index.0,
        "last_index": inspection.last().index.0,
        "last_term": inspection.last().term.0,
        "snapshots": snapshots::snapshot_objects(inspection),
        "shown": shown_index(inspection),
        "torn_end": incomplete_write_object(inspection),
        "corrupt_copies": copies.collect::<Value>(),
        "corruptions": corruption_objects(inspection),
    });
    output.write_line(&text, object)
}

/// Describes how many entries the log has and which is the last, as in `2 entries, last 2@1`.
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

/// Returns an error if the log or a snapshot is corrupt. Also prints each corrupt
/// location, unless `already_printed` is `true`.
pub(super) fn check_log_intact(
    inspection: &Inspection,
    already_printed: bool,
    output: &Printer,
) -> Result<(), Problem> {
    let Some(first) = inspection.corruptions.first() else {
        if corrupt_last_write(inspection).is_some() {
            let what = "the last write is corrupt and may have been acknowledged";
            return Err(Problem::new(Exit::Corrupt, what).hint(
                "check the disk, then start the server; it will fetch the lost entries from the \
                 leader",
            ));
        }
        return snapshots::check_snapshots_intact(inspection);
    };

    if !already_printed {
        for error in &inspection.corruptions {
            output.write_note(&describe_corruption(error));
        }
    }
    let exit = Exit::of_log(first);
    if exit != Exit::Corrupt {
        return Err(Problem::of_log(first));
    }
    let what = match inspection.corruptions.len() {
        1 => "the log is corrupt; the member cannot serve until it is repaired".into(),
        count => {
            format!(
                "the log is corrupt in {count} segments; the member cannot serve until it is \
                 repaired"
            )
        }
    };
    Err(Problem::new(exit, what).hint(
        "do not modify the directory. Check the disk, then start the server: if the other members \
         form a healthy majority, they repair this member. Alternatively, restore the corrupt file \
         from its original disk",
    ))
}

/// Returns the log's last write if it is invalid and may have been acknowledged.
fn corrupt_last_write(inspection: &Inspection) -> Option<&TornTail> {
    inspection.cut.as_ref().filter(|cut| cut.may_be_acknowledged)
}

/// Describes one corrupt or unreadable location in the log.
fn describe_corruption(error: &OpenError) -> String {
    let OpenError::Corrupt { file, offset, what, first, last } = error else {
        return format!("unreadable: {error}");
    };
    let range = match (first, last) {
        (Some(first), Some(last)) if first < last => format!(": log indexes {first} to {last}"),
        (Some(first), Some(_)) => format!(": log index {first}"),
        (Some(first), None) => format!(": log indexes {first} and later"),
        (None, _) => String::new(),
    };
    format!("corrupt: {}, byte {offset}{range}: {what}", file.display())
}

fn describe_incomplete_write(cut: &TornTail) -> String {
    format!(
        "incomplete last write: {}, byte {}, starting at log index {}: {}. The write was never \
         acknowledged, and will be removed at the next startup. If a server is using the \
         directory, the write may still be in progress",
        cut.file.display(),
        cut.offset,
        cut.first,
        cut.what
    )
}

/// Describes corruption that does not lose any log entries.
fn describe_harmless_corruption(inspection: &Inspection) -> Vec<String> {
    let copy = |(file, offset): (&Path, u64)| {
        format!(
            "{}, byte {offset}: one of the two copies of the segment header is corrupt, possibly \
             from a crash during a write. The other copy is intact, so no data is lost",
            file.display()
        )
    };
    let mut facts: Vec<String> = corrupt_copies(inspection).map(copy).collect();
    if let Shown::Lost(why) = &inspection.shown {
        facts.push(format!(
            "{why}: the server does not know which output it has already printed. The log is not \
             affected; after the next startup, the server prints output only for new entries"
        ));
    }
    facts
}

/// Returns the file and offset of each corrupt copy of a segment header. Every segment stores two
/// copies.
fn corrupt_copies(inspection: &Inspection) -> impl Iterator<Item = (&Path, u64)> {
    inspection.segments.iter().filter_map(|segment| Some((&*segment.file, segment.corrupt_copy?)))
}

pub(super) fn corruption_objects(inspection: &Inspection) -> Vec<Value> {
    let object = |error: &OpenError| {
        let exit = Exit::of_log(error).code();
        let OpenError::Corrupt { file, offset, what, first, last } = error else {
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
    inspection.corruptions.iter().map(object).collect()
}

/// Returns the log index up to which the server has printed the state machine's output, if known.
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
