//! `raft backup`: everything that saves a cluster's data, or makes a new cluster from saved data.
//!
//! There are three kinds of backup: the continuous backup that servers write to `--backup`, a saved snapshot, and a
//! snapshot in etcd's format. `restore` takes any of them.

mod export;
mod inspect;
pub(super) mod recover;
mod restore;
mod snapshot;
mod verify;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use raftwright::FailureClass;
use raftwright::backup::BackupKey;
use raftwright::budget::raise_open_files_limit;
use raftwright_log::is_data_dir;
use serde_json::{Value, json};

use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::{Problem, TOO_OLD_HINT};
use crate::exit::Exit;
use crate::offline::backup::{
    KeyArgs, backup_table, find_backups, open_target, summarize, summary_object,
};
use crate::output::Printer;
use crate::output::text::format_count;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum BackupCommand {
    /// Take a snapshot on the contacted server, for save to copy, and wait until it is on disk
    Snapshot(ClientArgs),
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
    /// List the continuous backups in a target, or the snapshots in a data directory
    ///
    /// For a continuous backup, it shows the times and revisions that can be restored, and exits with code 7 if objects
    /// are missing.
    Ls {
        /// The --backup of the servers (a directory or s3://BUCKET/PREFIX), or a data directory; it is not changed
        #[arg(value_name = "TARGET", env = "RAFT_BACKUP")]
        target: String,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Check a snapshot, or a data directory with its log; show its content and the restorable revisions
    Inspect {
        /// Saved snapshot, data directory, or etcd's snapshot or member/snap/db; it is not changed
        #[arg(value_name = "PATH")]
        path: PathBuf,
    },
    /// Test a continuous backup by restoring it into temporary files; exit code 7 if it is corrupt
    ///
    /// By default it restores the backup that ends last. It compares the hash of the restored state with the leader's.
    Verify(verify::VerifyArgs),
    /// Create the data directory of a new cluster from a continuous backup, a saved snapshot or an etcd snapshot
    Restore(Box<restore::RestoreArgs>),
    /// Start a new single-member cluster from a surviving member after the majority is permanently lost
    Recover(recover::RecoverArgs),
    /// Create a file with a key for --backup-key
    Keygen {
        /// File to create
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

impl BackupCommand {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        raise_open_files_limit();
        let output = &context.output;
        match self {
            Self::Snapshot(client) => snapshot::take(&client.load(context)?, output),
            Self::Save { dir, file, force } => snapshot::save(&dir, &file, force, output),
            Self::Export(args) => args.run(context),
            Self::Ls { target, .. } if is_data_dir(Path::new(&target)) => {
                snapshot::list(Path::new(&target), output)
            }
            Self::Ls { target, key } => list(&target, key.backup_key.as_deref(), output),
            Self::Inspect { path } => inspect::run(&path, output),
            Self::Verify(args) => verify::run(args, output),
            Self::Restore(args) => restore::run(&args, output),
            Self::Recover(args) => args.run(context),
            Self::Keygen { file } => create_key(&file, output),
        }
    }
}

fn list(location: &str, key: Option<&Path>, output: &Printer) -> Result<(), Problem> {
    let mut summaries = summarize(&find_backups(&open_target(location, key)?)?)?;
    let objects = summaries.iter().map(summary_object).collect();
    output.write_table(&backup_table(&summaries), "backups", objects, Value::Null)?;
    summaries.iter().flat_map(|it| &it.faults).for_each(|fault| output.write_note(fault));

    summaries.retain(|summary| !summary.is_too_old);
    if summaries.is_empty() {
        return Err(
            Problem::new(Exit::TooNew, "each backup there has an older format").hint(TOO_OLD_HINT)
        );
    }
    // A backup with another key is not damaged, but one of them must be readable.
    let readable = || summaries.iter().filter(|it| !it.has_other_key || !it.ranges.is_empty());
    if readable().next().is_none() {
        return Err(Problem::new(Exit::Denied, "each backup there needs another key, or none")
            .hint("give the --backup-key that the servers had, if they had one"));
    }
    match readable().map(|summary| summary.faults.len()).sum() {
        0_usize => Ok(()),
        faults => Err(Problem::failed_check(Exit::Damaged, format!("{} found", format_count(faults, "fault")))
            .hint("a leader that runs adds a new checkpoint within minutes; raft backup verify tries a restore")),
    }
}

fn create_key(file: &Path, output: &Printer) -> Result<(), Problem> {
    BackupKey::create_file(file).map_err(|failure| match failure.class {
        FailureClass::Refused => Problem::from(failure)
            .hint("keep it, if a backup was written with it; use another name"),
        _ => Problem::new(Exit::Io, failure.what),
    })?;
    let name = file.display().to_string();
    output.write_line(&format!("created {name}"), json!({ "file": name }))?;
    output.write_note("give it to all servers with --backup-key, and keep a copy elsewhere: without it, nobody can restore the backup");
    Ok(())
}
