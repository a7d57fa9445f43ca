//! Helpers for the commands that read a continuous backup: choosing a backup and a restore point,
//! and formatting both for output.
//!
//! A backup target is a directory or an S3 prefix. It can hold several backups, because every new,
//! restored or recovered cluster starts its own.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

use anstream::adapter::strip_str;
use clap::Args;
use raftwright::backup::{
    Backup, BackupKey, BackupSummary, BackupTarget, Point, Progress, Restore, RestoreReport,
    Source, Until,
};
use raftwright::{Builder, Failure, FailureClass};
use raftwright_log::is_data_dir;
use serde_json::{Value, json};

use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::storage::offline_store;
use crate::output::progress_line::ProgressLine;
use crate::output::text::{format_count, format_date, format_size_or_dash};
use crate::output::{Printer, Table};
use crate::values::parse_time;

/// The hint for a backup encryption key that cannot be read.
pub(crate) const BACKUP_KEY_HINT: &str = "use the key that the backup was encrypted with. \
    To create a key for a new backup: raft backup keygen FILE";

/// The options that select a backup in a target, and the point to restore.
#[derive(Debug, PartialEq, Args)]
pub(crate) struct PointArgs {
    /// For a continuous backup: use the state at this time, such as 2027-01-31T14:05:00Z,
    /// '2027-01-31 15:05' or '10m ago' [default: the newest state]
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "to_revision")]
    to_time: Option<u64>,
    /// For a continuous backup: use the state after the log entry with this index
    #[arg(long, value_name = "INDEX", conflicts_with_all = ["to_time", "to_revision"])]
    to_index: Option<u64>,
    /// ID of the backup to use if the target holds several; `raft backup ls` lists the IDs
    #[arg(long, value_name = "ID")]
    backup_id: Option<String>,
    #[command(flatten)]
    key: KeyArgs,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct KeyArgs {
    /// File that contains the key of an encrypted backup
    #[arg(long, value_name = "FILE", env = "RAFT_BACKUP_KEY")]
    pub(crate) backup_key: Option<PathBuf>,
}

/// Returns `source` as a string if it refers to a backup target: a URL, or a directory that is not
/// a data directory.
pub(crate) fn as_backup_target(source: &Path) -> Option<&str> {
    source.to_str().filter(|text| text.contains("://") || source.is_dir() && !is_data_dir(source))
}

/// Opens the backup target at `location`, with the encryption key in the file `key`.
pub(crate) fn open_target(location: &str, key: Option<&Path>) -> Result<BackupTarget, Problem> {
    let target = BackupTarget::new(location).map_err(|failure| Problem::usage(failure.what))?;
    let Some(key_file) = key else { return Ok(target) };
    let key = BackupKey::read(key_file).map_err(|failure| match failure.class {
        FailureClass::TooOld => Problem::from(failure),
        _ => Problem::usage(failure.what).hint(BACKUP_KEY_HINT),
    })?;
    Ok(target.key(key))
}

/// Lists the backups in a target. Fails if there are none.
pub(crate) fn find_backups(target: &BackupTarget) -> Result<Vec<Backup>, Problem> {
    let backups = target.backups().map_err(target_problem)?;
    if backups.is_empty() {
        return Err(Problem::new(Exit::NotFound, format!("{target}: no backup found")).hint(
            "use the exact value of the servers' --backup flag, not a parent or subdirectory",
        ));
    }
    Ok(backups)
}

/// Returns a summary of each backup, sorted by the time of its last restore point, oldest first.
pub(crate) fn summarize(backups: &[Backup]) -> Result<Vec<BackupSummary>, Problem> {
    let summaries: Result<Vec<_>, _> = backups.iter().map(Backup::summary).collect();
    let mut summaries = summaries.map_err(target_problem)?;
    summaries.sort_by_key(|summary| summary.ranges.last().map(|range| range.end().date_ms));
    Ok(summaries)
}

fn target_problem(failure: Failure) -> Problem {
    let is_s3 = failure.what.starts_with("s3://");
    let problem = Problem::new(Exit::of_server(failure.class), failure.what);
    if !is_s3 {
        return problem;
    }
    problem.hint(
        "check the bucket, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and \
         AWS_ENDPOINT_URL",
    )
}

impl PointArgs {
    /// Rebuilds the state at the selected point from the backup target at `location`, for the
    /// member that `builder` describes. `revision` is the value of `--to-revision`.
    pub(crate) fn read(
        &self,
        builder: &Builder,
        location: &str,
        revision: Option<u64>,
        token: &str,
        output: &Printer,
    ) -> Result<(Restore, RestoreReport), Problem> {
        let target = open_target(location, self.key.backup_key.as_deref())?;
        let backup = self.choose(&target, output)?;
        let wanted = [
            self.to_time.map(Until::Date),
            self.to_index.map(Until::Index),
            revision.map(Until::Revision),
        ];
        let until = wanted.into_iter().flatten().next().unwrap_or_default();

        let meters =
            RefCell::new([ProgressLine::new("downloading"), ProgressLine::new("applying")]);
        let progress = |step| match step {
            Progress::Reading(bytes) => meters.borrow_mut()[0].show(bytes),
            Progress::Applying(entries) => {
                let all = format!("{} entries", entries.total);
                meters.borrow_mut()[1].show_count(entries.done, entries.total, &all);
            }
        };
        let source = Source::backup(&backup, until).token(token).progress(&progress);
        let read = builder.restore(source, offline_store);
        for mut meter in meters.into_inner() {
            meter.clear();
        }

        let mut restore = read.map_err(|failure| restore_problem(failure, &target))?;
        let report = restore.report.take().expect("a continuous backup has a report");
        if report.is_newest && self.to_time.is_some_and(|ms| ms > report.point.date_ms) {
            output.write_note(
                "warning: this backup ends before the requested time. Later changes may be in \
                 another backup: see raft backup ls",
            );
        }
        Ok((restore, report))
    }

    /// Selects the backup with the most recent restore point, unless `--backup-id` is given.
    ///
    /// If any backup has no readable restore point, nothing is selected, because that backup could
    /// be the newest one and be corrupt.
    pub(crate) fn default_to_newest(
        &mut self,
        location: &str,
        output: &Printer,
    ) -> Result<(), Problem> {
        let backups = find_backups(&open_target(location, self.key.backup_key.as_deref())?)?;
        if self.backup_id.is_some() || backups.len() == 1 {
            return Ok(());
        }
        let mut summaries = summarize(&backups)?;
        // A backup in an older format is never the newest.
        summaries.retain(|summary| !summary.is_too_old);
        let are_dated = summaries.iter().all(|summary| !summary.ranges.is_empty());
        if are_dated && let Some(BackupSummary { id, .. }) = summaries.last() {
            output.write_note(&format!(
                "using {id}, the newest of {} backups; to choose another: --backup-id ID",
                backups.len()
            ));
            self.backup_id = Some(id.clone());
        }
        Ok(())
    }

    /// Returns the backup that `--backup-id` names, or the only backup in the target. Otherwise
    /// prints the available backups and fails.
    fn choose(&self, target: &BackupTarget, output: &Printer) -> Result<Backup, Problem> {
        let backups = find_backups(target)?;
        let problem = match (&self.backup_id, &backups[..]) {
            (None, [only]) => return Ok(only.clone()),
            (None, _) => Problem::usage(format!(
                "{target} has {}: each new, restored or recovered cluster writes its own",
                format_count(backups.len(), "backup")
            )),
            (Some(id), _) => match backups.iter().find(|backup| backup.id() == id) {
                Some(backup) => return Ok(backup.clone()),
                None => Problem::new(Exit::NotFound, format!("{target} has no backup {id}")),
            },
        };
        let table = backup_table(&summarize(&backups)?).format_aligned();
        for line in strip_str(&table).to_string().lines() {
            output.write_note(line);
        }
        Err(problem.hint("choose one of these with --backup-id ID; nothing was changed"))
    }

    /// Returns an error if an option that only applies to continuous backups is given for a
    /// snapshot file.
    pub(crate) fn refuse_for_file(&self, file: &Path) -> Result<(), Problem> {
        if self.to_time.is_none() && self.to_index.is_none() && self.backup_id.is_none() {
            return Ok(());
        }
        let what = format!(
            "--to-time, --to-index and --backup-id require a continuous backup, but {} is not one",
            file.display()
        );
        Err(Problem::usage(what)
            .hint("pass the servers' --backup target, or use --to-revision to rewind a file"))
    }
}

fn restore_problem(failure: Failure, target: &BackupTarget) -> Problem {
    let list = format!("raft backup ls {target} shows what can be restored");
    let hint = match (failure.class, failure.last_good_point()) {
        (_, Some(point)) => format!(
            "nothing was changed. The last good point is {}; to use it: --to-index {}",
            describe_point(&point),
            point.at.index
        ),
        (FailureClass::OtherSecret, _) => {
            "pass the same --backup-key that the servers used, or none if they used none".into()
        }
        (FailureClass::Refused | FailureClass::Damaged, _) => {
            format!("nothing was changed; {list}")
        }
        _ if failure.what.starts_with("s3://") => return target_problem(failure),
        _ => return failure.into(),
    };
    let exit = if failure.class == FailureClass::OtherSecret {
        Exit::Denied
    } else {
        Exit::of_server(failure.class)
    };
    Problem::new(exit, failure.what).hint(hint)
}

pub(crate) fn describe_point(Point { at, date_ms, revision, .. }: &Point) -> String {
    format!("entry {}, revision {revision}, at {}", at.index, format_date(*date_ms))
}

/// Returns the lines that tell the operator which point was restored, followed by any warnings.
pub(crate) fn describe_report(report: &RestoreReport) -> Vec<String> {
    let which = if report.is_newest { "the newest" } else { "an earlier" };
    let mut lines =
        vec![format!("this is {which} state in the backup: {}", describe_point(&report.point))];
    for fault in &report.faults {
        lines.push(format!("warning: {fault}; other objects in the backup were used instead"));
    }
    if let Some(hash) = report.hash
        && hash.recorded != hash.restored
    {
        lines.push(format!(
            "warning: state hash mismatch at entry {}: the restored state differs from the hash \
             that the leader recorded, so one of the two states is wrong",
            hash.index
        ));
    }
    lines
}

fn point_object(point: &Point) -> Value {
    let revision = Some(point.revision).filter(|revision| *revision > 0);
    json!({ "index": point.at.index.0, "revision": revision, "time": format_date(point.date_ms) })
}

pub(crate) fn report_object(report: &RestoreReport) -> Value {
    let hash = report.hash.map(|hash| {
        let [recorded, restored] = [hash.recorded, hash.restored].map(|it| format!("{it:016x}"));
        json!({ "index": hash.index.0, "recorded": recorded, "restored": restored })
    });
    json!({
        "point": point_object(&report.point),
        "is_newest": report.is_newest,
        "hash": hash,
        "faults": report.faults,
    })
}

pub(crate) fn summary_object(summary: &BackupSummary) -> Value {
    let ranges = summary.ranges.iter();
    let ranges =
        ranges.map(|it| json!({ "from": point_object(it.start()), "to": point_object(it.end()) }));
    json!({
        "id": summary.id,
        "cluster": (summary.cluster != 0).then(|| format!("{:032x}", summary.cluster)),
        "members": summary.members,
        "bytes": summary.bytes,
        "ranges": ranges.collect::<Vec<_>>(),
        "faults": summary.faults,
    })
}

/// Returns a table with one row for each range of points that can be restored.
pub(crate) fn backup_table(summaries: &[BackupSummary]) -> Table {
    let mut table = Table::new(&["id", "from", "to", "revisions", "size", "members"]);
    for summary in summaries {
        let mut add = |from, to, revisions| {
            let members = summary.members.join(",").escape_debug().to_string();
            table.add_row(vec![
                summary.id.clone(),
                from,
                to,
                revisions,
                format_size_or_dash(summary.bytes),
                members,
            ]);
        };
        for range in &summary.ranges {
            let [first, last] = [range.start(), range.end()];
            // The revision is unknown (0) at the end of a log object that was split because of its
            // size.
            let end = if last.revision > 0 { last.revision.to_string() } else { String::new() };
            add(
                format_date(first.date_ms),
                format_date(last.date_ms.max(first.date_ms)),
                format!("{}-{end}", first.revision),
            );
        }
        if summary.ranges.is_empty() {
            let why = if summary.is_too_old {
                "older format"
            } else if summary.has_other_key {
                "needs another key"
            } else {
                "no checkpoint"
            };
            add(why.into(), "-".into(), "-".into());
        }
    }
    table
}
