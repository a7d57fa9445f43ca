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
    /// Backup target, as in the servers' --backup: a directory or s3://BUCKET/PREFIX
    #[arg(value_name = "TARGET", env = "RAFT_BACKUP")]
    target: String,
    /// Restore the state as of this revision
    #[arg(long, value_name = "REVISION")]
    to_revision: Option<u64>,
    #[command(flatten)]
    point: PointArgs,
    /// Directory for the temporary files, which need as much space as the restored state [default:
    /// TMPDIR, or /var/tmp]
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
}

pub(super) fn run(mut args: VerifyArgs, output: &Printer) -> Result<(), Problem> {
    // A restored cluster starts a new backup. Defaulting to the newest backup lets a scheduled
    // check keep working after a restore.
    args.point.default_to_newest(&args.target, output)?;
    // Avoid /tmp as the default, because it is often held in memory.
    let default_dir = || env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
    let parent = args.temp_dir.clone().unwrap_or_else(default_dir);
    let dir = tempfile::tempdir_in(&parent).map_err(|error| {
        Problem::new(
            Exit::Io,
            format!("cannot create temporary files in {}: {error}", parent.display()),
        )
        .hint("choose another directory with --temp-dir")
    })?;

    // No member is created, so any address will do.
    let builder = raftwright::node(dir.path()).listen(address(":1").map_err(Problem::usage)?);
    let builder = builder.commands_version(COMMANDS_VERSION);
    let (mut restore, report) =
        args.point.read(&builder, &args.target, args.to_revision, "", output)?;

    let counts = ItemCounts::of(|query| restore.query(query));
    let differs = report.hash.is_some_and(|hash| hash.recorded != hash.restored);
    let comparison = match report.hash {
        Some(hash) if differs => {
            format!("the state hash at entry {} differs from the leader's", hash.index)
        }
        Some(hash) => format!(
            "the state hash at entry {} matches the leader's ({:016x})",
            hash.index, hash.restored
        ),
        None => "the replayed entries contain no state hash to compare with".into(),
    };
    let text = format!("restored {}: {counts}; {comparison}", describe_point(&report.point));
    output.write_line(&text, report_object(&report))?;
    for fault in &report.faults {
        output.write_note(fault);
    }

    // The state hash covers only the checksums of the values, so also read every value.
    let find_unreadable = |store: &mut Store| store.map_view().all_records().find_map(Result::err);
    let unreadable = restore.edit(find_unreadable).flatten();
    if let Some(error) = &unreadable {
        output.write_note(&error.to_string());
    }

    if differs || unreadable.is_some() {
        let what = "the restored state differs from the leader's";
        return Err(Problem::failed_check(Exit::Damaged, what).hint(
            "check the cluster with raft verify, then point --backup at a new target so that the \
             servers upload a complete new backup",
        ));
    }
    if !report.faults.is_empty() {
        return Err(Problem::failed_check(
            Exit::Damaged,
            "the backup is corrupt, although this point can still be restored",
        )
        .hint(
            "delete the corrupt objects; the leader then uploads a new checkpoint that does not \
             depend on them",
        ));
    }
    Ok(())
}
