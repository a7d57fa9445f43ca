//! Commands for a member's own snapshots: `raft backup snapshot` takes a snapshot, `raft backup ls`
//! lists the snapshots, and `raft backup save` copies the newest snapshot to a file.

use std::path::Path;

use raftwright::FailureClass;
use raftwright::internal::{Saved, save_newest_snapshot};
use serde_json::{Value, json};

use super::salvage::salvage_command_line;
use crate::client::ClientConfig;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::offline::open::{no_snapshot_problem, open_snapshots, snapshot_problem, with_data_dirs};
use crate::offline::snapshots::{snapshot_object, snapshot_table};
use crate::output::Printer;
use crate::output::progress_line::ProgressLine;
use crate::output::text::format_size;

/// Asks a server to take a snapshot now.
pub(super) fn take(config: &ClientConfig, output: &Printer) -> Result<(), Problem> {
    let ((at, bytes), served) = config.wait_served(config.client(output)?.snapshot(), READ)?;
    let object = json!({
        "index": at.index.0,
        "term": at.term.0,
        "bytes": bytes,
        "contacted": served.contacted,
    });
    let text = match bytes {
        0 => format!("the snapshot at {at} is already up to date"),
        _ => format!("snapshot at {at}, {bytes} bytes"),
    };
    output.write_line(&text, object)
}

pub(super) fn list(dir: &Path, output: &Printer) -> Result<(), Problem> {
    let snapshots = open_snapshots(dir)?;
    // List every snapshot, because finding out which snapshot the log continues from would require
    // reading the log.
    let found = snapshots.inspect_all(|_| true).map_err(snapshot_problem)?;
    if found.is_empty() {
        return Err(no_snapshot_problem(dir));
    }
    let objects = found.iter().map(snapshot_object).collect();
    output.write_table(&snapshot_table(&found), "snapshots", objects, Value::Null)
}

pub(super) fn save(dir: &Path, file: &Path, force: bool, output: &Printer) -> Result<(), Problem> {
    let mut meter = ProgressLine::new("saving");
    let saved = save_newest_snapshot(dir, file, force, &mut |progress| meter.show(progress));
    meter.clear();
    let saved = saved.map_err(|failure| match failure.class {
        FailureClass::Rejected => {
            Problem::from(failure).hint("use another file name, or overwrite it with --force")
        }
        FailureClass::Corrupt => Problem::from(failure).hint(format!(
            "save the snapshot of another member. If no other copy of the data exists, stop the \
             server and save what is readable: {}",
            salvage_command_line(dir)
        )),
        _ => with_data_dirs(failure.into(), dir),
    });
    let Saved { at: id, skipped, .. } = saved?.ok_or_else(|| no_snapshot_problem(dir))?;
    for fault in &skipped {
        output.write_note(&format!("skipped a newer snapshot that is unusable: {fault}"));
    }

    let unreadable = |error| {
        Problem::new(Exit::Io, format!("saved {}, but cannot examine it: {error}", file.display()))
    };
    let bytes = file.metadata().map_err(unreadable)?.len();
    let object = json!({
        "file": file.display().to_string(),
        "index": id.index.0,
        "term": id.term.0,
        "bytes": bytes,
    });
    let size = format_size(bytes);
    output.write_line(&format!("saved {id} as {}, {size}", file.display()), object)?;
    output.write_note(&format!(
        "the file does not include writes after index {}; to take a newer snapshot, run raft \
         backup snapshot",
        id.index
    ));
    Ok(())
}
