//! `raft backup verify`: tests a continuous backup by restoring it into temporary files.

use std::env;
use std::path::PathBuf;

use clap::Args;
use raftwright_service::recovery::ItemCounts;
use raftwright_store::{COMMANDS_VERSION, Store};

use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::backup::{PointArgs, describe_point, report_object};
use crate::output::Printer;
use crate::values::address;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct VerifyArgs {
    /// The --backup of the servers: a directory, or s3://BUCKET/PREFIX
    #[arg(value_name = "TARGET", env = "RAFT_BACKUP")]
    target: String,
    /// The state at this revision
    #[arg(long, value_name = "REVISION")]
    to_revision: Option<u64>,
    #[command(flatten)]
    point: PointArgs,
    /// Directory for the temporary files, which take as much space as the state [default: TMPDIR, or /var/tmp]
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
}

pub(super) fn run(mut args: VerifyArgs, output: &Printer) -> Result<(), Problem> {
    // A regular check goes on with the new backup after a restore.
    args.point.default_to_newest(&args.target, output)?;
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
        args.point.read(&builder, &args.target, args.to_revision, "", output)?;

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
