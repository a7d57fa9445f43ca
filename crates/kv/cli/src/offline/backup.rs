//! Helpers for the commands that read a continuous backup: choosing a backup and a restore point,
//! and formatting both for output.
//!
//! A backup target is a directory or an S3 prefix. It can hold several backups, because every new,
//! restored or recovered cluster starts its own.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anstream::adapter::strip_str;
use clap::Args;
use raftwright::backup::{
    Backup, BackupKey, BackupSummary, BackupTarget, ChoiceError, LostEntries, Point, Restore,
    RestoreError, RestoreReport, Source, Standing, Until, choose_backup,
};
use raftwright::internal::Progress;
use raftwright::{Builder, Failure, FailureClass, StateMachine};
use raftwright_log::is_data_dir;
use raftwright_store::{Store, Undo};
use serde_json::{Value, json};

use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::storage::offline_storage;
use crate::output::progress_line::ProgressLine;
use crate::output::text::{format_count, format_date, format_size_or_dash};
use crate::output::{Printer, Table};
use crate::time::{PastTime, parse_time};
use crate::values::{backup_key_file, duration};

/// The hint for a backup encryption key that cannot be read.
pub(crate) const BACKUP_KEY_HINT: &str = "use the key that the backup was encrypted with. \
    To create a key for a new backup: raft backup keygen FILE";

/// The options that select a backup in a target, and the point to restore.
#[derive(Debug, PartialEq, Args)]
pub(crate) struct PointArgs {
    /// For a continuous backup: use the state at this time, such as 2027-01-31T14:05:00Z,
    /// '2027-01-31 15:05' or '10m ago' [default: the newest state]
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "to_revision")]
    pub(crate) to_time: Option<PastTime>,
    /// For a continuous backup: use the state after the log entry with this index
    #[arg(long, value_name = "INDEX", conflicts_with_all = ["to_time", "to_revision"])]
    pub(crate) to_index: Option<u64>,
    /// ID of the backup to use; `raft backup ls` lists the IDs [default: the only current backup]
    #[arg(long, value_name = "ID")]
    pub(crate) backup_id: Option<String>,
    #[command(flatten)]
    pub(crate) access: AccessArgs,
}

/// The options for reading a backup target.
#[derive(Debug, PartialEq, Args)]
pub(crate) struct AccessArgs {
    /// File that contains the key of an encrypted backup
    #[arg(long, value_name = "FILE", env = "RAFT_BACKUP_KEY")]
    backup_key: Option<PathBuf>,
    /// How long to retry a request while the backup target is unavailable [default: 10m, or 30s if
    /// the target accepts no connection]
    #[arg(long, value_name = "TIME", value_parser = wait_time)]
    wait: Option<Duration>,
}

/// A backup that has been chosen, and the point to restore.
pub(crate) struct Selection {
    target: BackupTarget,
    pub(crate) backup: Backup,
    pub(crate) until: Until,
    /// If set, the replay keeps the changes of these keys from this point on, although they are compacted.
    pub(crate) search: Option<(raftwright_store::Selection, Until)>,
    /// ID of the backup that the chosen backup has superseded, if it is known.
    predecessor: Option<String>,
    /// ID of an unfinished backup that may have taken the place of the chosen backup.
    pub(crate) possible_successor: Option<String>,
    /// If the chosen backup is superseded: the revisions from its start to the highest one in the
    /// target. Clients may have seen any of them.
    pub(crate) used_revisions: Option<RangeInclusive<u64>>,
    /// The clusters whose backups come before or after the chosen backup, through earlier restores.
    pub(crate) clusters: Vec<u128>,
}

fn wait_time(text: &str) -> Result<Duration, String> {
    if matches!(text, "0" | "0s") { Ok(Duration::ZERO) } else { duration(text) }
}

/// Returns `source` as a string if it refers to a backup target: a URL, or a directory that is not
/// a data directory.
pub(crate) fn as_backup_target(source: &Path) -> Option<&str> {
    source.to_str().filter(|text| text.contains("://") || source.is_dir() && !is_data_dir(source))
}

impl AccessArgs {
    /// Opens the backup target at `location`.
    pub(crate) fn open(&self, location: &str, output: &Printer) -> Result<BackupTarget, Problem> {
        let target = BackupTarget::new(location).map_err(|failure| Problem::usage(failure.what))?;
        let output = *output;
        let mut target = target.on_retry(move |text| output.write_note(text));
        if let Some(wait) = self.wait {
            target = target.wait(wait);
        }
        let Some(key_file) = backup_key_file(self.backup_key.as_deref()) else { return Ok(target) };
        let key = BackupKey::read(key_file)
            .map_err(|failure| Problem::usage(failure.what).hint(BACKUP_KEY_HINT))?;
        Ok(target.key(key))
    }
}

fn no_backup(target: &BackupTarget) -> Problem {
    Problem::new(Exit::NotFound, format!("{target}: no backup found"))
        .hint("use the exact value of the servers' --backup flag, not a parent or subdirectory")
}

/// Returns a summary of each backup in a target, with the current backups last. Fails if there are
/// none.
pub(crate) fn summarize(target: &BackupTarget) -> Result<Vec<BackupSummary>, Problem> {
    let mut summaries = target.summaries().map_err(|failure| target_problem(target, failure))?;
    if summaries.is_empty() {
        return Err(no_backup(target));
    }
    // The dates only order the rows. Nothing is chosen by them.
    summaries.sort_by_key(|summary| {
        let is_current = summary.standing == Standing::Current;
        (is_current, summary.ranges.first().map(|range| range.start().date_ms))
    });
    Ok(summaries)
}

/// Prints the backups from which the user has to choose, and adds the hint to `problem`.
fn ask_for_choice(problem: Problem, summaries: &[BackupSummary], output: &Printer) -> Problem {
    let table = backup_table(summaries).format_aligned();
    output.write_notes(strip_str(&table).to_string().lines());
    problem.hint(
        "choose one of these with --backup-id ID, or delete the subdirectories of the backups that \
         you no longer need; nothing was changed",
    )
}

/// Adds a hint to a failure of the target itself.
fn target_problem(target: &BackupTarget, failure: Failure) -> Problem {
    let problem = Problem::new(Exit::of_server(failure.class), failure.what);
    if !target.is_s3() {
        return problem;
    }
    problem.hint(
        "check the bucket, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and \
         AWS_ENDPOINT_URL. If the service is down, add --wait TIME to wait longer for it",
    )
}

/// Computes [`Selection::used_revisions`].
fn used_revisions(chosen: &BackupSummary, all: &[BackupSummary]) -> Option<RangeInclusive<u64>> {
    let Standing::SupersededBy(_) = chosen.standing else { return None };
    let lowest = chosen.ranges.first().map_or(0, |range| range.start().revision);
    let ranges = all.iter().flat_map(|backup| &backup.ranges);
    Some(lowest..=ranges.map(|range| range.end().revision).max()?)
}

/// Computes [`Selection::clusters`].
fn clusters_in_line(chosen: &BackupSummary, all: &[BackupSummary]) -> Vec<u128> {
    let last_in_line = |first: &BackupSummary| {
        let next = |id: &String| match &all.iter().find(|it| it.id == *id)?.standing {
            Standing::SupersededBy(next) => Some(next.clone()),
            _ => None,
        };
        // Forged manifests could supersede each other in a circle.
        std::iter::successors(Some(first.id.clone()), next).take(all.len()).last()
    };
    let in_line =
        all.iter().filter(|it| it.cluster != 0 && last_in_line(it) == last_in_line(chosen));
    in_line.map(|it| it.cluster).collect()
}

impl PointArgs {
    /// Chooses the backup that `--backup-id` names, or else the current backup in `target`.
    /// `revision` is the value of `--to-revision`.
    pub(crate) fn select(
        &self,
        target: BackupTarget,
        revision: Option<u64>,
        output: &Printer,
    ) -> Result<Selection, Problem> {
        if let Some(time) = &self.to_time {
            output.write_note(&format!("--to-time '{}' is {time}", time.text));
        }
        let wanted = [
            self.to_time.as_ref().map(|time| Until::Date(time.ms)),
            self.to_index.map(Until::Index),
            revision.map(Until::Revision),
        ];
        let until = wanted.into_iter().flatten().next().unwrap_or_default();

        // Summaries take long for a large backup, so they are fetched only if there is a choice.
        let backups = target.backups().map_err(|failure| target_problem(&target, failure))?;
        let selection = |target, backup, used_revisions, clusters| Selection {
            target,
            backup,
            until,
            search: None,
            predecessor: None,
            possible_successor: None,
            used_revisions,
            clusters,
        };
        if let [only] = &backups[..]
            && self.backup_id.as_ref().is_none_or(|id| id == only.id())
        {
            return Ok(selection(target, only.clone(), None, Vec::new()));
        }

        let all = summarize(&target)?;
        if let Some(id) = &self.backup_id {
            let Some(named) = all.iter().find(|backup| backup.id == *id) else {
                let problem = Problem::new(Exit::NotFound, format!("{target} has no backup {id}"));
                return Err(ask_for_choice(problem, &all, output));
            };
            let backup = target.backup(named);
            let clusters = clusters_in_line(named, &all);
            return Ok(selection(target, backup, used_revisions(named, &all), clusters));
        }
        let chosen = choose_backup(&all, until).map_err(|error| match error {
            ChoiceError::NoBackup => Problem::new(Exit::NotFound, format!("{target}: {error}"))
                .hint("wait until the leader has uploaded its first checkpoint"),
            ChoiceError::Ambiguous(candidates) => {
                let count = format_count(candidates.len(), "current backup");
                let what = format!("{target} has {count}, and any of them could be the right one");
                ask_for_choice(Problem::usage(what), &all, output)
            }
        })?;

        let BackupSummary { id, standing, possible_successor, .. } = chosen;
        output.write_note(&match standing {
            Standing::Current => format!("using the current backup, {id}"),
            _ => format!("using the superseded backup {id}, because the current one starts later"),
        });
        if let Some(newer) = possible_successor {
            output.write_note(&format!(
                "warning: backup {newer} has later changes than backup {id}, but cannot be \
                 restored, because its first checkpoint is incomplete"
            ));
        }
        let superseded = Standing::SupersededBy(id.clone());
        Ok(Selection {
            used_revisions: used_revisions(chosen, &all),
            clusters: clusters_in_line(chosen, &all),
            backup: target.backup(chosen),
            target,
            until,
            search: None,
            predecessor: all.iter().find(|it| it.standing == superseded).map(|it| it.id.clone()),
            possible_successor: possible_successor.clone(),
        })
    }

    /// Returns an error if an option that only applies to continuous backups is given for a
    /// snapshot file.
    pub(crate) fn reject_for_file(&self, file: &Path) -> Result<(), Problem> {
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

impl Selection {
    /// Rebuilds the state at the selected point, for the member that `builder` describes.
    pub(crate) fn read(
        &self,
        builder: &Builder,
        token: &str,
        output: &Printer,
    ) -> Result<(Restore, RestoreReport), Problem> {
        let mut source = Source::backup(&self.backup, self.until).token(token);
        let storage = offline_storage();
        if let Some((keys, start)) = &self.search {
            storage.set_undo(Undo::Search(keys.clone()));
            source = source.replaying_from(*start);
        }
        let create = move || Store::default().with_storage(&storage);
        let read = self.download(builder, source, create, output);
        let (mut restore, report) = read.map_err(|failure| self.explain(failure, true))?;

        // The replay stops at the first state that has reached the revision. If the revision has
        // jumped there, the backup has no state with the requested one.
        if let Until::Revision(wanted) = self.until
            && restore.edit(|store: &mut Store| store.restorable_revisions().contains(&wanted))
                == Some(false)
        {
            let (id, next) = (self.backup.id(), report.point.revision);
            let what = format!("backup {id} has no revision {wanted}, because it jumps to {next}");
            let hint = match &self.predecessor {
                Some(older) => format!("an earlier backup may have it: --backup-id {older}"),
                None => "choose another revision, or use --to-time".into(),
            };
            return Err(Problem::new(Exit::Rejected, what).hint(hint));
        }
        Ok((restore, report))
    }

    /// Like [`Self::read`], but skips what is missing or corrupt.
    pub(crate) fn salvage<M: StateMachine>(
        &self,
        builder: &Builder,
        create: impl Fn() -> M + Send + Sync + 'static,
        output: &Printer,
    ) -> Result<(Restore, RestoreReport), Problem> {
        let source = Source::salvage_backup(&self.backup, self.until);
        self.download(builder, source, create, output).map_err(|it| self.explain(it, false))
    }

    fn download<M: StateMachine>(
        &self,
        builder: &Builder,
        source: Source<'_>,
        create: impl Fn() -> M + Send + Sync + 'static,
        output: &Printer,
    ) -> Result<(Restore, RestoreReport), Failure> {
        let meters =
            RefCell::new([ProgressLine::new("downloading"), ProgressLine::new("applying")]);
        let progress = |step| match step {
            Progress::Reading(bytes) => meters.borrow_mut()[0].show(bytes),
            Progress::Applying(entries) => {
                let all = format!("{} entries", entries.total);
                meters.borrow_mut()[1].show_count(entries.done, entries.total, &all);
            }
        };
        let read = builder.restore_with(source.progress(&progress), create);
        drop(meters);

        let mut restore = read?;
        let report = restore.report.take().expect("a continuous backup has a report");
        if report.is_newest && matches!(self.until, Until::Date(ms) if ms > report.point.date_ms) {
            output.write_note(
                "warning: this backup ends before the requested time. Later changes may be in \
                 another backup: see raft backup ls",
            );
        }
        for warning in &report.warnings {
            output.write_note(&format!("warning: {warning}"));
        }
        Ok((restore, report))
    }

    /// Adds a hint to the failure of a restore.
    fn explain(&self, failure: Failure, may_salvage: bool) -> Problem {
        let list = format!("raft backup ls {} shows what can be restored", self.target);
        let offer = |point: &Point| {
            let (index, id) = (point.at.index, self.backup.id());
            format!("{}; to use it: --to-index {index} --backup-id {id}", describe_point(point))
        };
        let last_good = match failure.last_good_point() {
            Some(point) => format!("The last good point is {}", offer(&point)),
            None => list.clone(),
        };
        let advice = match failure.restore_error() {
            _ if failure.class == FailureClass::OtherSecret => {
                return Problem::new(Exit::Denied, failure.what).hint(
                    "pass the same --backup-key that the servers used, or none if they used none",
                );
            }
            Some(RestoreError::Incomplete { .. }) if may_salvage => format!(
                "raft backup restore --salvage skips what is missing, and lists the losses. \
                 {last_good}"
            ),
            Some(RestoreError::Forked { .. }) => format!(
                "To restore one of the histories, copy the backup without the objects that only \
                 the other history has. {last_good}"
            ),
            Some(RestoreError::UncertainDate { candidates, .. }) => {
                let candidates = Vec::from_iter(candidates.iter().map(offer)).join(". Or ");
                format!("Depending on which clock was right, the point is {candidates}")
            }
            Some(RestoreError::TooEarly) => match &self.predecessor {
                Some(older) => format!("This backup continues --backup-id {older}; {list}"),
                None => list,
            },
            _ if matches!(failure.class, FailureClass::Rejected | FailureClass::Corrupt) => {
                last_good
            }
            _ if failure.class == FailureClass::Disk => {
                return target_problem(&self.target, failure);
            }
            _ => return failure.into(),
        };
        Problem::new(Exit::of_server(failure.class), failure.what)
            .hint(format!("nothing was changed. {advice}"))
    }
}

pub(crate) fn describe_point(Point { at, date_ms, revision, .. }: &Point) -> String {
    let revision = if *revision == 0 { String::new() } else { format!(" revision {revision},") };
    format!("entry {},{revision} at {}", at.index, format_date(*date_ms))
}

/// Returns the lines that tell the operator which point was restored, followed by any warnings.
pub(crate) fn describe_report(report: &RestoreReport) -> Vec<String> {
    let which = if report.is_newest { "the newest" } else { "an earlier" };
    let mut lines =
        vec![format!("this is {which} state in the backup: {}", describe_point(&report.point))];
    for fault in &report.faults {
        lines.push(format!("warning: {fault}; the restore has succeeded without this object"));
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

/// Describes which writes a salvage has skipped.
pub(crate) fn describe_lost_entries(lost: &LostEntries) -> String {
    let LostEntries { after, last, next_date_ms, last_revision, .. } = *lost;
    let revisions = match last_revision {
        Some(last) if last <= after.revision => "probably no revision".into(),
        Some(last) => format!("revisions {} to about {last}", after.revision + 1),
        None => format!("revisions from {}", after.revision + 1),
    };
    let before = next_date_ms.map(|it| format!(" and before {}", format_date(it)));
    format!(
        "entries {} to {last} are lost ({revisions}), written after {}{}",
        after.at.index.next(),
        format_date(after.date_ms),
        before.unwrap_or_default()
    )
}

fn point_object(point: &Point) -> Value {
    let revision = Some(point.revision).filter(|revision| *revision > 0);
    json!({ "index": point.at.index.0, "revision": revision, "time": format_date(point.date_ms) })
}

pub(crate) fn report_object(id: &str, report: &RestoreReport) -> Value {
    let hash = report.hash.map(|hash| {
        let [recorded, restored] = [hash.recorded, hash.restored].map(|it| format!("{it:016x}"));
        json!({ "index": hash.index.0, "recorded": recorded, "restored": restored })
    });
    let lost_entries = report.lost_entries.iter().map(|lost| {
        json!({
            "after": point_object(&lost.after),
            "last_index": lost.last.0,
            "last_revision": lost.last_revision,
            "next_time": lost.next_date_ms.map(format_date),
        })
    });
    json!({
        "id": id,
        "point": point_object(&report.point),
        "is_newest": report.is_newest,
        "hash": hash,
        "faults": report.faults,
        "warnings": report.warnings,
        "lost_entries": lost_entries.collect::<Vec<_>>(),
        "lost_bytes": report.lost_bytes,
    })
}

const fn describe_standing(summary: &BackupSummary) -> &'static str {
    match summary.standing {
        Standing::Current => "current",
        Standing::SupersededBy(_) => "superseded",
        Standing::Unfinished => "unfinished",
    }
}

pub(crate) fn summary_object(summary: &BackupSummary) -> Value {
    let ranges = summary.ranges.iter();
    let ranges =
        ranges.map(|it| json!({ "from": point_object(it.start()), "to": point_object(it.end()) }));
    let successor = match &summary.standing {
        Standing::SupersededBy(id) => Some(id),
        Standing::Current | Standing::Unfinished => None,
    };
    json!({
        "id": summary.id,
        "state": describe_standing(summary),
        "superseded_by": successor,
        "cluster": (summary.cluster != 0).then(|| format!("{:032x}", summary.cluster)),
        "members": summary.members,
        "bytes": summary.bytes,
        "ranges": ranges.collect::<Vec<_>>(),
        "faults": summary.faults,
    })
}

/// Returns a table with one row for each range of points that can be restored.
pub(crate) fn backup_table(summaries: &[BackupSummary]) -> Table {
    let mut table =
        Table::new(&["id", "state", "from", "to", "revisions", "size", "cluster", "members"]);
    for summary in summaries {
        // The first digits of the ID are enough to tell clusters apart.
        let digits = format!("{:08x}", summary.cluster >> 96);
        let cluster = if summary.cluster == 0 { "-".into() } else { digits };
        let mut add = |from, to, revisions| {
            let members = summary.members.join(",").escape_debug().to_string();
            table.add_row(vec![
                summary.id.clone(),
                describe_standing(summary).into(),
                from,
                to,
                revisions,
                format_size_or_dash(summary.bytes),
                cluster.clone(),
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
            let why = if summary.has_other_key { "needs another key" } else { "no checkpoint" };
            add(why.into(), "-".into(), "-".into());
        }
    }
    table
}
