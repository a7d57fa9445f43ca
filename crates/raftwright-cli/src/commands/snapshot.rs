//! `raft snapshot`: takes, lists, saves and inspects snapshots, and starts new clusters from them.

mod export;
mod inspect;
mod restore;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use raftwright::FailureClass;
use raftwright::backup::{Saved, save_newest_snapshot};
use raftwright::budget::raise_open_files_limit;
use serde_json::{Value, json};

use crate::client::{ClientArgs, ClientConfig};
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::offline::open::{no_snapshot_problem, open_snapshots, snapshot_problem, with_data_dirs};
use crate::offline::snapshots::{snapshot_object, snapshot_table};
use crate::output::Printer;
use crate::output::progress_line::ProgressLine;
use crate::output::text::format_size;

/// Commands for snapshots.
#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot on the contacted server, and wait until it is on disk
    Now(ClientArgs),
    /// List the snapshots in a data directory, also while its server runs
    Ls {
        /// Data directory; it is not changed
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Save the newest intact snapshot of a data directory to a file, also while its server runs
    Save {
        /// Data directory; it is not changed
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// File to create; it gets this name when it is complete
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Overwrite an existing file
        #[arg(long)]
        force: bool,
    },
    /// Download a snapshot in etcd's format with all acknowledged writes; it fails without a quorum
    Export(export::ExportArgs),
    /// Check a snapshot, or a data directory with its log; show its content and the restorable revisions
    Inspect {
        /// Saved snapshot, data directory, or etcd's snapshot or member/snap/db; it is not changed
        #[arg(value_name = "PATH")]
        path: PathBuf,
    },
    /// Create the data directory of a new cluster from a continuous backup or a saved snapshot, also one of etcd
    Restore(Box<restore::RestoreArgs>),
}

impl SnapshotCommand {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        raise_open_files_limit();
        let output = &context.output;
        match self {
            Self::Now(client) => take_snapshot(&client.load(context)?, output),
            Self::Ls { dir } => list_snapshots(&dir, output),
            Self::Save { dir, file, force } => save_snapshot(&dir, &file, force, output),
            Self::Export(args) => args.run(context),
            Self::Inspect { path } => inspect::run(&path, output),
            Self::Restore(args) => restore::run(&args, output),
        }
    }
}

/// Asks a server to take a snapshot now.
fn take_snapshot(config: &ClientConfig, output: &Printer) -> Result<(), Problem> {
    let (at, bytes, served) = config.wait(config.client(output)?.snapshot(), READ)?;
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
    let found = snapshots.inspect_all(|_| true).map_err(snapshot_problem)?;
    if found.is_empty() {
        return Err(no_snapshot_problem(dir));
    }
    let objects = found.iter().map(snapshot_object).collect();
    output.write_table(&snapshot_table(&found), "snapshots", objects, Value::Null)
}

fn save_snapshot(dir: &Path, file: &Path, force: bool, output: &Printer) -> Result<(), Problem> {
    let mut meter = ProgressLine::new("saving");
    let saved = save_newest_snapshot(dir, file, force, &mut |progress| meter.show(progress));
    meter.clear();
    let saved = saved.map_err(|failure| match failure.class {
        FailureClass::Refused => {
            Problem::from(failure).hint("use another file name, or overwrite it with --force")
        }
        _ => with_data_dirs(failure.into(), dir),
    });
    let Saved { at: id, skipped, .. } = saved?.ok_or_else(|| no_snapshot_problem(dir))?;
    for fault in &skipped {
        output.write_note(&format!("skipped a newer snapshot, which is unusable: {fault}"));
    }
    let bytes = file.metadata().map_or(0, |file| file.len());
    let object = json!({
        "file": file.display().to_string(),
        "index": id.index.0,
        "term": id.term.0,
        "bytes": bytes,
    });
    let size = format_size(bytes);
    output.write_line(&format!("saved {id} as {}, {size}", file.display()), object)?;
    output.write_note(&format!(
        "it does not include writes after index {}; to take a newer one: raft snapshot now",
        id.index
    ));
    Ok(())
}
