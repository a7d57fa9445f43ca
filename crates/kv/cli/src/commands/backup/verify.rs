//! `raft backup verify`: tests a continuous backup by restoring it into temporary files.

use std::env;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use raftwright::backup::{BackupTarget, Restore, RestoreReport, Standing};
use raftwright_protocol::report::backup::BackupStatus;
use raftwright_server::recovery::ItemCounts;
use raftwright_store::Store;

use crate::client::{ClientArgs, EndpointArgs};
use crate::context::Context;
use crate::endpoints::{CredentialArgs, Endpoints, parse_endpoints};
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::host::environment::or_variable;
use crate::offline::backup::{PointArgs, describe_point, report_object, summarize};
use crate::output::Printer;
use crate::output::text::format_date;
use crate::values::{address, duration, named};

/// How far the date of a backup may be ahead of this machine's clock, in milliseconds.
const CLOCK_SKEW_MS: u64 = 60_000;

/// The options that select an earlier point than the newest.
const EARLIER_POINT: [&str; 3] = ["to_time", "to_index", "to_revision"];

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
    /// Test the backup of the cluster at these addresses or client URLs, and require that it has
    /// what the cluster has verified. RAFT_ENDPOINTS is not used
    #[arg(long, value_name = "ADDRESSES", value_parser = named("--endpoints", parse_endpoints),
          conflicts_with = "backup_id", conflicts_with_all = EARLIER_POINT)]
    endpoints: Option<Endpoints>,
    /// Fail if the last change in the backup is older than this. With --endpoints, fail only if the
    /// backup lacks a change that is older than this, so an idle cluster passes [default: no limit,
    /// or with --endpoints the limit of `raft status`]
    #[arg(long, value_name = "TIME", value_parser = duration, conflicts_with_all = EARLIER_POINT)]
    max_age: Option<Duration>,
    /// Accept a backup that contains no keys and no messages
    #[arg(long)]
    allow_empty: bool,
    /// Directory for the temporary files, which need as much space as the restored state [default:
    /// TMPDIR, or /var/tmp]
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
    #[command(flatten)]
    credentials: CredentialArgs,
}

pub(super) fn run(mut args: VerifyArgs, context: &Context) -> Result<(), Problem> {
    let output = &context.output;
    let target = args.point.access.open(&args.target, output)?.keep_downloads(false);
    // Ask the cluster first, so that everything it has verified is in the backup that is read.
    let credentials = std::mem::take(&mut args.credentials);
    let cluster =
        args.endpoints.take().map(|it| ask_cluster(it, credentials, context)).transpose()?;
    match (&cluster, &args.point.backup_id) {
        (Some(cluster), _) => args.point.backup_id = Some(cluster.id.clone()),
        (None, Some(id)) => warn_if_superseded(&target, id, output)?,
        (None, None) => {}
    }
    let selection = args.point.select(target, args.to_revision, output)?;
    let id = selection.backup.id();
    // The restore lists the backup first, so its duration must not count toward the age.
    let started_ms = Timestamp::now().as_millisecond().max(0).unsigned_abs();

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
    let (mut restore, report) = selection.read(&builder, "", output)?;

    let counts = ItemCounts::of(|query| restore.query(query));
    let comparison = match report.hash {
        Some(hash) if hash.recorded != hash.restored => {
            format!("the state hash at entry {} differs from the leader's", hash.index)
        }
        Some(hash) => format!(
            "the state hash at entry {} matches the leader's ({:016x})",
            hash.index, hash.restored
        ),
        None => "the replayed entries contain no state hash to compare with".into(),
    };
    let point = describe_point(&report.point);
    let text = format!("restored backup {id} to {point}: {counts}; {comparison}");
    output.write_line(&text, report_object(id, &report))?;
    check_integrity(&mut restore, &report, output)?;

    if let Some(newer) = &selection.possible_successor {
        let what = format!("backup {id} may be out of date, because backup {newer} has started");
        return Err(Problem::failed_check(Exit::NotFound, what).hint(format!(
            "wait for the first checkpoint of backup {newer}. If no cluster writes that backup, \
             delete its subdirectory"
        )));
    }
    if counts.keys == 0 && counts.messages == 0 && !args.allow_empty {
        let what = format!("backup {id} contains no keys and no messages");
        return Err(Problem::failed_check(Exit::NotFound, what).hint(
            "check that the cluster has not started without its data. If it is meant to be empty, \
             pass --allow-empty",
        ));
    }
    let max_age_ms = args.max_age.map(|age| age.as_millis().try_into().unwrap_or(u64::MAX));
    match (cluster, max_age_ms) {
        (Some(cluster), _) => compare_with_cluster(&report, &cluster, max_age_ms),
        (None, Some(max_age_ms)) => check_date(report.point.date_ms, started_ms, max_age_ms),
        (None, None) => Ok(()),
    }
}

/// Returns the state of the backup of a running cluster.
fn ask_cluster(
    endpoints: Endpoints,
    credentials: CredentialArgs,
    context: &Context,
) -> Result<BackupStatus, Problem> {
    let timeout = or_variable(None, "RAFT_TIMEOUT", duration)?;
    let servers = EndpointArgs { endpoints: Some(endpoints), timeout };
    let config = ClientArgs { servers, credentials }.load(context)?;
    let client = config.client(&context.output)?;
    // This request needs a leader. A member without one would report an outdated state.
    config.wait(client.members(), READ)?;
    let status = config.wait(client.status(), READ)?.stats.backup;
    status.filter(|status| !status.id.is_empty()).ok_or_else(|| {
        Problem::failed_check(Exit::NotFound, "the cluster is not writing a backup")
            .hint("run raft why to see the reason")
    })
}

/// Warns if the backup `id`, which the user has named, is no longer being written.
fn warn_if_superseded(target: &BackupTarget, id: &str, output: &Printer) -> Result<(), Problem> {
    for summary in summarize(target)?.iter().filter(|summary| summary.id == id) {
        if let Standing::SupersededBy(newer) = &summary.standing {
            output.write_note(&format!("warning: backup {newer} has superseded backup {id}"));
        }
    }
    Ok(())
}

/// Fails if an object or a value is unreadable, or if the state differs from the leader's. The hash
/// is blamed last, because unreadable data would explain a mismatch.
fn check_integrity(
    restore: &mut Restore,
    report: &RestoreReport,
    output: &Printer,
) -> Result<(), Problem> {
    output.write_notes(&report.faults);
    let start_anew = "check the cluster with raft verify, then point --backup at a new target so \
                      that the servers upload a complete new backup";

    // The state hash covers only the checksums of the values, so also read every value.
    let find_unreadable = |store: &mut Store| store.map_view().all_records().find_map(Result::err);
    match restore.edit(find_unreadable).flatten() {
        Some(error) if error.kind() == ErrorKind::InvalidData => {
            let what = format!("a value in the backup was corrupt before its upload: {error}");
            return Err(Problem::failed_check(Exit::Corrupt, what).hint(start_anew));
        }
        Some(error) => {
            return Err(Problem::new(Exit::Io, format!("cannot read a temporary file: {error}"))
                .hint("this says nothing about the backup; choose another --temp-dir"));
        }
        None => {}
    }
    if report.hash.is_some_and(|hash| hash.recorded != hash.restored) {
        let what = "the restored state differs from the leader's";
        return Err(Problem::failed_check(Exit::Corrupt, what).hint(start_anew));
    }
    if !report.faults.is_empty() {
        let what = "the backup has unusable objects, although this point can still be restored";
        return Err(Problem::failed_check(Exit::Corrupt, what).hint(
            "a running cluster replaces them with new checkpoints when it reads them back. Find \
             out what deletes or changes objects in the target",
        ));
    }
    Ok(())
}

/// Fails unless the restored state has the cluster's verified point, and that point is recent.
fn compare_with_cluster(
    report: &RestoreReport,
    cluster: &BackupStatus,
    max_age_ms: Option<u64>,
) -> Result<(), Problem> {
    let restored = report.point.at.index.0;
    let max_age_ms = max_age_ms.unwrap_or_else(|| cluster.age_limit_ms());
    match cluster.verified {
        Some(verified) if restored < verified.index => {
            let what = format!(
                "the backup ends at entry {restored}, but the cluster has verified entry {}",
                verified.index
            );
            Err(Problem::failed_check(Exit::Corrupt, what).hint(
                "check that this is the cluster's own target and not a copy, and find out what \
                 deletes objects in it",
            ))
        }
        _ if cluster.age_ms > max_age_ms => {
            let what = format!(
                "the cluster has not been able to back up and verify its changes for {} s",
                cluster.age_ms / 1000
            );
            Err(Problem::failed_check(Exit::NotFound, what).hint("run raft why to see the reason"))
        }
        _ => Ok(()),
    }
}

/// Fails unless the backup's last change, at `date_ms`, is at most `max_age_ms` old.
fn check_date(date_ms: u64, now_ms: u64, max_age_ms: u64) -> Result<(), Problem> {
    let date = format_date(date_ms);
    if date_ms > now_ms + CLOCK_SKEW_MS {
        let what =
            format!("the age of the backup is unknown, because its date {date} is in the future");
        return Err(Problem::failed_check(Exit::NotFound, what)
            .hint("correct the clock of the leader or of this machine, or pass --endpoints"));
    }
    let age_ms = now_ms.saturating_sub(date_ms);
    if age_ms > max_age_ms {
        let what = format!("the last change in the backup is {} s old, from {date}", age_ms / 1000);
        return Err(Problem::failed_check(Exit::NotFound, what).hint(
            "either the cluster is idle, or its backup has stopped. To tell which, pass --endpoints",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_date_in_the_future_is_not_recent() {
        let passes = |date_ms| super::check_date(date_ms, 1_000_000, 5000).is_ok();
        assert_eq!(
            [994_999, 995_000, 1_002_000, 4_600_000].map(passes),
            [false, true, true, false]
        );
    }
}
