//! `raft backup`: commands that save a cluster's data, or create a new cluster from saved data.
//!
//! There are three kinds of backup, and `raft backup restore` accepts all of them:
//!
//! - a continuous backup, which the leader writes to the backup target given in `--backup`
//! - a snapshot that was copied out of a data directory with `raft backup save`
//! - a snapshot in etcd's format, for example from `raft backup export`

mod export;
mod inspect;
pub(super) mod recover;
pub(crate) mod restore;
pub(crate) mod salvage;
mod snapshot;
mod verify;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use raftwright::backup::Restore;
use raftwright::backup::{BackupKey, BackupSummary, NewCluster, Standing};
use raftwright::{FailureClass, raise_open_files_limit};
use raftwright_log::is_data_dir;
use serde_json::{Value, json};

use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::backup::{AccessArgs, backup_table, summarize, summary_object};
use crate::output::Printer;
use crate::output::text::format_count;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum BackupCommand {
    /// Take a snapshot on the contacted server, and wait until it is on disk
    ///
    /// To copy the snapshot to a file afterwards, run `raft backup save`.
    Snapshot(ClientArgs),
    /// Save the newest intact snapshot in a data directory to a file; the server may be running
    Save {
        /// Data directory to read; it is not modified
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// File to create; it appears under this name only once it is complete
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Overwrite an existing file
        #[arg(long)]
        force: bool,
    },
    /// Download a snapshot in etcd's format that contains all acknowledged writes; requires a
    /// quorum
    Export(export::ExportArgs),
    /// List the continuous backups in a backup target, or the snapshots in a data directory
    ///
    /// For each continuous backup, shows whether it is current, and the times and revisions that
    /// can be restored. Exits with code 7 if objects of a current backup are missing.
    Ls {
        /// Backup target, as in the servers' --backup (a directory or s3://BUCKET/PREFIX), or a
        /// data directory; it is not modified
        #[arg(value_name = "TARGET", env = "RAFT_BACKUP")]
        target: String,
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Check a snapshot or a data directory, and show its contents and restorable revisions
    Inspect {
        /// Saved snapshot, data directory, etcd snapshot or etcd's member/snap/db file; it is not
        /// modified
        #[arg(value_name = "PATH")]
        path: PathBuf,
    },
    /// Test a continuous backup by restoring it into temporary files; exit code 7 if it is corrupt
    ///
    /// Compares the hash of the restored state with the hash that the leader recorded. Tests the
    /// current backup in the target, or with --endpoints the backup of that cluster. Exits with code
    /// 3 if the backup is too old or empty.
    Verify(Box<verify::VerifyArgs>),
    /// Create the data directory of a new cluster from a continuous backup, a saved snapshot or an
    /// etcd snapshot
    Restore(Box<restore::RestoreArgs>),
    /// Start a new single-member cluster from a surviving member after permanent quorum loss
    Recover(recover::RecoverArgs),
    /// Create the data directory of a new cluster from whatever is readable in a corrupt one
    ///
    /// Use this only if no other member and no backup has the data. The command rebuilds the index,
    /// replays the log, and lists every key that it could not save or is unsure about. Exits with
    /// code 12 if it lists anything; the new directory is usable in that case too.
    Salvage(salvage::SalvageArgs),
    /// Create an encryption key file for --backup-key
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
            Self::Ls { target, access } => list(&target, &access, output),
            Self::Inspect { path } => inspect::run(&path, output),
            Self::Verify(args) => verify::run(*args, context),
            Self::Restore(args) => restore::run(&args, output),
            Self::Recover(args) => args.run(context),
            Self::Salvage(args) => args.run(output),
            Self::Keygen { file } => create_key(&file, output),
        }
    }
}

/// Lists the continuous backups in the backup target at `location`. Fails if none is readable, or
/// if a readable backup has faults.
fn list(location: &str, access: &AccessArgs, output: &Printer) -> Result<(), Problem> {
    let mut summaries = summarize(&access.open(location, output)?)?;
    let objects = summaries.iter().map(summary_object).collect();
    output.write_table(&backup_table(&summaries), "backups", objects, Value::Null)?;
    output.write_notes(summaries.iter().flat_map(|summary| &summary.faults));
    for BackupSummary { id, .. } in summaries.iter().filter(|summary| summary.has_wrong_dates) {
        output.write_note(&format!(
            "warning: the dates of backup {id} are out of order, because a leader's clock was wrong"
        ));
    }

    // A backup that was written with a different key does not count as corrupt, but at least one
    // backup must be readable.
    summaries.retain(|summary| !summary.has_other_key || !summary.ranges.is_empty());
    if summaries.is_empty() {
        let what = "all backups in the target were written with another key, or without a key";
        return Err(Problem::new(Exit::Denied, what)
            .hint("pass the same --backup-key as the servers used, or omit it if they used none"));
    }

    // No cluster repairs a superseded backup, and its objects may be expiring.
    summaries.retain(|summary| !matches!(summary.standing, Standing::SupersededBy(_)));
    let faults: usize = summaries.iter().map(|summary| summary.faults.len()).sum();
    if faults > 0 {
        let what = format!("{} found", format_count(faults, "fault"));
        return Err(Problem::failed_check(Exit::Corrupt, what).hint(
            "if the cluster is running, its leader uploads a new checkpoint within minutes; to \
             test a restore, run raft backup verify",
        ));
    }
    Ok(())
}

fn create_key(file: &Path, output: &Printer) -> Result<(), Problem> {
    BackupKey::create_file(file).map_err(|failure| match failure.class {
        FailureClass::Rejected => Problem::from(failure)
            .hint("use another file name, and keep the existing key if any backup uses it"),
        _ => Problem::new(Exit::Io, failure.what),
    })?;
    let name = file.display().to_string();
    output.write_line(&format!("created {name}"), json!({ "file": name }))?;
    output.write_note(
        "pass this file to all servers with --backup-key, and keep a copy in a safe place: the \
         backup cannot be restored without the key",
    );
    Ok(())
}

/// Adds the fields that describe the created member to the JSON result of a command.
fn with_new_cluster(new: &NewCluster, mut object: Value) -> Value {
    object["directory"] = new.dir.display().to_string().into();
    object["cluster"] = format!("{:032x}", new.id).into();
    object["id"] = new.member_id.into();
    object["address"] = new.address.as_str().into();
    object["index"] = new.at.index.0.into();
    object["term"] = new.at.term.0.into();
    object
}

/// Says that there will be no way back to the previous release, if that is so.
fn note_upgrade(restore: &Restore, output: &Printer) {
    if restore.finishes_upgrade() {
        output.write_note(
            "this also finishes the upgrade, so the previous release cannot run the new cluster; to \
             keep that way back, use the previous release for this command",
        );
    }
}
