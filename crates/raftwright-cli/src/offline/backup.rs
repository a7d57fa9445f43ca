//! Continuous backups, for the commands that read them: the choice of a backup and of a point, and their descriptions.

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

/// Next step if the key of a backup cannot be read.
pub(crate) const BACKUP_KEY_HINT: &str =
    "name the key that the backup has. For a new backup: raft backup keygen FILE";

/// The backup in a target, and the point of it.
#[derive(Debug, PartialEq, Args)]
pub(crate) struct PointArgs {
    /// For a continuous backup: the state at this time, such as 2027-01-31T14:05:00Z, '2027-01-31 15:05' or '10m ago'
    /// [default: the newest state]
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "to_revision")]
    to_time: Option<u64>,
    /// For a continuous backup: the state after this entry of the log
    #[arg(long, value_name = "INDEX", conflicts_with_all = ["to_time", "to_revision"])]
    to_index: Option<u64>,
    /// The backup to use, if the target has several; raft backup ls shows their ids
    #[arg(long, value_name = "ID")]
    backup_id: Option<String>,
    #[command(flatten)]
    key: KeyArgs,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct KeyArgs {
    /// File with the key of an encrypted backup
    #[arg(long, value_name = "FILE", env = "RAFT_BACKUP_KEY")]
    pub(crate) backup_key: Option<PathBuf>,
}

/// Returns the source of a restore as text if it is a target of backups, and not a file.
pub(crate) fn as_backup_target(source: &Path) -> Option<&str> {
    source.to_str().filter(|text| text.contains("://") || source.is_dir() && !is_data_dir(source))
}

pub(crate) fn open_target(location: &str, key: Option<&Path>) -> Result<BackupTarget, Problem> {
    let target = BackupTarget::new(location).map_err(|failure| Problem::usage(failure.what))?;
    let key = key.map(BackupKey::read).transpose().map_err(|failure| match failure.class {
        FailureClass::TooOld => Problem::from(failure),
        _ => Problem::usage(failure.what).hint(BACKUP_KEY_HINT),
    })?;
    Ok(key.into_iter().fold(target, BackupTarget::key))
}

/// Returns the backups in a target, of which there is at least one.
pub(crate) fn find_backups(target: &BackupTarget) -> Result<Vec<Backup>, Problem> {
    let backups = target.backups().map_err(target_problem)?;
    if backups.is_empty() {
        return Err(Problem::new(Exit::NotFound, format!("{target}: no backup there")).hint(
            "name exactly what the servers have as --backup, and no folder above or below it",
        ));
    }
    Ok(backups)
}

/// Describes these backups, the one that ends last at the end.
pub(crate) fn summarize(backups: &[Backup]) -> Result<Vec<BackupSummary>, Problem> {
    let summaries: Result<Vec<_>, _> = backups.iter().map(Backup::summary).collect();
    let mut summaries = summaries.map_err(target_problem)?;
    summaries.sort_by_key(|summary| summary.ranges.last().map(|range| range.end().date_ms));
    Ok(summaries)
}

fn target_problem(failure: Failure) -> Problem {
    let is_of_s3 = failure.what.starts_with("s3://");
    let problem = Problem::new(Exit::of_server(failure.class), failure.what);
    match is_of_s3 {
        true => problem.hint("check the bucket, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL"),
        false => problem,
    }
}

impl PointArgs {
    /// Builds the state at this point, or at `revision`, for the member that `builder` describes.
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
        meters.into_inner().iter_mut().for_each(ProgressLine::clear);
        let mut restore = read.map_err(|failure| restore_problem(failure, &target))?;
        let report = restore.report.take().expect("a continuous backup has a report");
        if report.is_newest && self.to_time.is_some_and(|ms| ms > report.point.date_ms) {
            output.write_note(
                "warning: this backup ends before that time. Any later change is not in it, but may be in another: see raft backup ls",
            );
        }
        Ok((restore, report))
    }

    /// Chooses the backup that ends last, unless an option names one. If the end of any is unknown, it chooses none: that
    /// one may be the newest, and damaged.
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
        if let Some(BackupSummary { id, .. }) = summaries.last().filter(|_| are_dated) {
            output.write_note(&format!(
                "of {} backups, {id} ends last; for another: --backup-id ID",
                backups.len()
            ));
            self.backup_id = Some(id.clone());
        }
        Ok(())
    }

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
        strip_str(&table).to_string().lines().for_each(|line| output.write_note(line));
        Err(problem.hint("choose one of these with --backup-id ID; nothing was changed"))
    }

    /// Returns an error if an option names a point, which a file does not have.
    pub(crate) fn refuse_for_file(&self, file: &Path) -> Result<(), Problem> {
        if self.to_time.is_none() && self.to_index.is_none() && self.backup_id.is_none() {
            return Ok(());
        }
        let what = format!(
            "{} is no continuous backup, which --to-time, --to-index and --backup-id need",
            file.display()
        );
        Err(Problem::usage(what)
            .hint("name what the servers have as --backup; a file can go back with --to-revision"))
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
            "give the --backup-key that the servers had, if they had one".into()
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
    format!("entry {}, revision {revision}, of {}", at.index, format_date(*date_ms))
}

/// Returns what an operator must know of a state that was built from a backup.
pub(crate) fn describe_report(report: &RestoreReport) -> Vec<String> {
    let which = if report.is_newest { "the newest" } else { "an earlier" };
    let mut lines =
        vec![format!("it is {which} state of the backup: {}", describe_point(&report.point))];
    let faults = report.faults.iter();
    lines.extend(
        faults.map(|fault| format!("warning: {fault}; other objects have taken its place")),
    );
    if let Some(hash) = report.hash.filter(|hash| hash.recorded != hash.restored) {
        lines.push(format!(
            "warning: at entry {}, the state has another hash than the leader's had, so one of the two was wrong",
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
    json!({ "point": point_object(&report.point), "is_newest": report.is_newest, "hash": hash, "faults": report.faults })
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

/// Returns a table with a row for each range that can be restored.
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
            // The end of an object that was cut for its size has no revision.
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
