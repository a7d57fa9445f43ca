//! `raft backup`: lists and verifies continuous backups, and creates their keys.

use std::env;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use raftwright::FailureClass;
use raftwright::backup::BackupKey;
use raftwright::budget::raise_open_files_limit;
use raftwright_service::recovery::ItemCounts;
use raftwright_store::{COMMANDS_VERSION, Store};
use serde_json::{Value, json};

use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::backup::{
    KeyArgs, PointArgs, backup_table, describe_point, find_backups, open_target, report_object,
    summarize, summary_object,
};
use crate::output::Printer;
use crate::output::text::format_count;
use crate::values::address;

/// Commands for continuous backups.
#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum BackupCommand {
    /// List the backups in a target, with the times and revisions that can be restored; exit code 7 if objects are missing
    Ls {
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Restore a backup, by default the one that ends last, into temporary files, and compare the hash of its state with the leader's; exit code 7 if it is
    /// damaged
    Verify(VerifyArgs),
    /// Create a file with a key for --backup-key
    Keygen {
        /// File to create
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct TargetArgs {
    /// The --backup of the servers: a directory, or s3://BUCKET/PREFIX
    #[arg(value_name = "TARGET", env = "RAFT_BACKUP")]
    target: String,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// The state at this revision
    #[arg(long, value_name = "REVISION")]
    to_revision: Option<u64>,
    #[command(flatten)]
    point: PointArgs,
    /// Directory for the temporary files, which take as much space as the state [default: TMPDIR, or /var/tmp]
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
}

impl BackupCommand {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let output = &context.output;
        match self {
            Self::Ls { target, key } => list(&target.target, key.backup_key.as_deref(), output),
            Self::Verify(args) => verify(args, output),
            Self::Keygen { file } => create_key(&file, output),
        }
    }
}

fn list(location: &str, key: Option<&Path>, output: &Printer) -> Result<(), Problem> {
    let summaries = summarize(&find_backups(&open_target(location, key)?)?)?;
    let objects = summaries.iter().map(summary_object).collect();
    output.write_table(&backup_table(&summaries), "backups", objects, Value::Null)?;
    summaries.iter().flat_map(|it| &it.faults).for_each(|fault| output.write_note(fault));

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

fn verify(mut args: VerifyArgs, output: &Printer) -> Result<(), Problem> {
    raise_open_files_limit();
    // A regular check goes on with the new backup after a restore.
    args.point.default_to_newest(&args.target.target, output)?;
    // /tmp is often in memory.
    let usual = || env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
    let parent = args.temp_dir.clone().unwrap_or_else(usual);
    let dir = tempfile::tempdir_in(&parent).map_err(|error| {
        Problem::new(
            Exit::Io,
            format!("cannot create temporary files in {}: {error}", parent.display()),
        )
        .hint("name another directory with --temp-dir")
    })?;
    // No member is created, so its address does not matter.
    let builder = raftwright::node(dir.path()).listen(address(":1").map_err(Problem::usage)?);
    let builder = builder.commands_version(COMMANDS_VERSION);
    let (mut restore, report) =
        args.point.read(&builder, &args.target.target, args.to_revision, "", output)?;

    let holding = ItemCounts::of(|query| restore.query(query));
    let differs = report.hash.is_some_and(|hash| hash.recorded != hash.restored);
    let comparison = match report.hash {
        Some(hash) if differs => {
            format!("at entry {} it has another hash than the leader's state had", hash.index)
        }
        Some(hash) => format!(
            "at entry {} it has the hash of the leader's state, {:016x}",
            hash.index, hash.restored
        ),
        None => "the leader has recorded no hash on the way to that entry".into(),
    };
    let text = format!("restored {}: {holding}; {comparison}", describe_point(&report.point));
    output.write_line(&text, report_object(&report))?;
    report.faults.iter().for_each(|fault| output.write_note(fault));
    // The hash has only the checksums of the values.
    let find_unreadable = |store: &mut Store| store.map_view().all_records().find_map(Result::err);
    let unreadable = restore.edit(find_unreadable).flatten();
    unreadable.iter().for_each(|error| output.write_note(&error.to_string()));
    if differs || unreadable.is_some() {
        return Err(Problem::failed_check(Exit::Damaged, "the restored state differs from the leader's")
            .hint("run raft verify at the cluster. Then give the servers another --backup, so that they upload everything anew"));
    }
    if !report.faults.is_empty() {
        return Err(Problem::failed_check(
            Exit::Damaged,
            "the backup is damaged, though this point can still be restored",
        )
        .hint(
            "remove the damaged objects: the leader then adds a checkpoint that does without them",
        ));
    }
    Ok(())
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
