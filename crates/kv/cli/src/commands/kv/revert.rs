//! `raft revert`: undoes changes while the cluster serves.
//!
//! The command is an ordinary client, and works in three phases:
//!
//! 1. It decides on each key, and saves the steps as a *plan* in a temporary file (`plan.rs`). The values may
//!    thus exceed the memory, and cannot expire while the user decides. Nothing is written so far.
//! 2. It has the cluster remember the revision at which the plan was made. If the command runs again, it
//!    leaves alone what has changed after that revision.
//! 3. It takes each step on the condition that the key has not changed since (`writer.rs`).

mod namespace;
mod plan;
mod summary;
mod writer;

use std::collections::BTreeSet;

use clap::{Args, value_parser};
use raftwright::backup::Until;
use raftwright_history::{History, Period, Rules};
use raftwright_protocol::NodeStatus;
use raftwright_protocol::format::commands_version;
use raftwright_store::{Keys, Position, REVERT_VERSION, Range, Revert};
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64;

use super::past::{KeyArgs, PastArgs, Search, check_revision, revision_at, undated_problem};
use super::source::Source;
use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::input::{can_confirm, confirm};
use crate::output::Printer;
use crate::output::text::format_count;
use crate::time::{PastTime, parse_time};
use plan::Plan;
use summary::Summary;
use writer::Writer;

/// Number of keys that are compared to recognize a snapshot that does not name its cluster.
const COMPARED_MAX: usize = 10_000;

#[derive(Debug, PartialEq, Args)]
#[command(
    mut_arg("to_revision", |arg| arg.help("Undo the changes after this revision; `raft history` shows them")),
    mut_arg("to_time", |arg| arg.help(
        "Undo the changes after this time, such as 2027-01-31T14:05:00Z, '2027-01-31 15:05' or '10m ago'"
    )),
    mut_arg("since", |arg| arg.help("The same as --to-time").conflicts_with_all(["to_time", "to_revision", "to_index"]))
)]
pub(crate) struct RevertArgs {
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    past: PastArgs,
    /// Leave the changes after this time alone
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "revision")]
    until: Option<PastTime>,
    /// Leave the changes after this revision alone, instead of those after the first plan
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(u64).range(1..), conflicts_with = "until")]
    until_revision: Option<u64>,
    /// Only create the keys that are missing now; do not change or delete any other key
    #[arg(long)]
    only_missing: bool,
    /// Also revert keys that have or had a lease, although that can give a lock two holders. A key whose lease
    /// no longer exists comes back without one
    #[arg(long)]
    with_leases: bool,
    /// Accept a --from that is not known to be from this cluster
    #[arg(long, requires = "from")]
    other_cluster: bool,
    /// List everything that would change, and change nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Also show the difference between the current and the earlier value of each key
    #[arg(long)]
    diff: bool,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// A source, and the history of the selected keys in it.
type Past<'a> = (&'a Source, &'a History<'a, Source>);

impl RevertArgs {
    pub(crate) fn run(mut self, context: &Context) -> Result<(), Problem> {
        self.past.point.to_time = self.past.since.take().or(self.past.point.to_time);
        let (selection, output) = (self.keys.selection()?, &context.output);
        let start = self.start()?;
        let config = &self.client.clone().load(context)?;
        let cluster = &Source::of_cluster(config, output)?;
        // Fail early if the cluster cannot be read, because a backup can take long to load.
        let present = &cluster.history(selection.clone())?;
        let client = config.store_client(output)?;
        let status = config.wait(client.status(), READ)?;

        let search =
            start.map(|start| Search { selection: selection.clone(), start, is_to_end: true });
        let backup = self.past.load_backup(search.filter(|_| self.is_by_changes()), output)?;
        let of_backup = backup.as_ref().map(|it| it.history(selection)).transpose()?;
        let past = backup.as_ref().zip(of_backup.as_ref()).unwrap_or((cluster, present));
        if let Some(backup) = &backup {
            self.check_origin(backup, cluster, &status)?;
        }
        self.past.check_author(past.1)?;
        let to_revision = self.to_revision(past, output)?;

        let newest = present.refresh()?.newest;
        // With a backup, the end of the period is a revision of the cluster unless changes are selected.
        let dated = if self.is_by_changes() { past.1 } else { present };
        let through = self.end(dated, to_revision, output)?.min(newest);
        let [id, selection] = self.hashes()?;
        let new =
            Revert { id, selection, to_revision, through, planned_at: newest, is_finished: false };
        let revert = self.resume(new, present, output)?;
        let rules = Rules {
            only_missing: self.only_missing || self.keys.namespace.is_some(),
            with_leases: self.with_leases,
        };
        let summary = Summary::new(output, self.dry_run, self.diff)?;
        let mut plan = Plan::new(&self.keys, rules, (cluster, present), summary)?;
        self.fill(&mut plan, past, revert, newest)?;
        let (steps, mut summary) = plan.finish()?;

        let mut result = json!({ "to_revision": to_revision, "dry_run": self.dry_run });
        let goal = self.describe_goal(to_revision);
        let is_upgraded = commands_version(status.format) >= REVERT_VERSION;
        let mut writer = Writer::new(config, client, present, (revert, newest), is_upgraded);
        if summary.changes() == 0 {
            // A repetition may well have steps, for example with --with-leases.
            if self.yes {
                writer.note(true)?;
            }
            let text = format!("nothing to change: {}", summary.describe_unchanged(&goal));
            return summary.finish(&text, result);
        }
        if self.dry_run {
            let text = format!("dry run, {goal}: {}", summary.describe());
            return summary.finish(&text, result);
        }

        self.ask(&mut summary, &goal, &mut writer)?;
        let revision = writer.carry_out(steps, &mut summary)?;
        result["revision"] = revision.into();
        let text = format!("reverted {goal}: {}; now at revision {revision}", summary.describe());
        summary.finish(&text, result)
    }

    /// Returns the point after which changes are undone, unless the command is to find that by itself.
    fn start(&self) -> Result<Option<Until>, Problem> {
        let PastArgs { to_revision, revision, point, from, author, .. } = &self.past;
        let start = (to_revision.or(revision.map(|it| it - 1)).map(Until::Revision))
            .or(point.to_time.as_ref().map(|time| Until::Date(time.ms)))
            .or(self
                .keys
                .namespace
                .as_ref()
                .map(|_| Until::Index(0))
                .filter(|_| point.to_index.is_none()));
        if start.is_none() && (from.is_none() || author.is_some()) {
            return Err(Problem::usage("no point in the past is given").hint(
                "add --to-revision REVISION, --to-time TIME or --revision REVISION; raft history shows them",
            ));
        }
        Ok(start)
    }

    /// Returns `true` if the command selects changes. Otherwise it compares the keys with those of `--from`,
    /// which needs no history.
    fn is_by_changes(&self) -> bool {
        let PastArgs { to_revision, revision, point, from, author, .. } = &self.past;
        let has_point =
            to_revision.is_some() || point.to_time.is_some() || point.to_index.is_some();
        from.is_none()
            || revision.is_some()
            || author.is_some()
            || self.keys.namespace.is_some() && !has_point
    }

    fn to_revision(&self, (source, history): Past<'_>, output: &Printer) -> Result<u64, Problem> {
        let PastArgs { to_revision, revision, point, author, .. } = &self.past;
        match (*revision, &point.to_time, &self.keys.namespace) {
            (Some(revision), ..) => {
                check_revision(history, revision)?;
                check_revision(history, revision - 1)
            }
            (_, Some(time), _) if author.is_some() => match revision_at(history, time, output)? {
                Ok(revision) => check_revision(history, revision),
                Err(0 | 1) if history.reaches(1)? => Ok(1),
                Err(undated @ 2..) if history.reaches(undated - 1)? => {
                    output.write_note(&format!(
                        "the changes up to revision {undated} have no date and no author, and are left alone"
                    ));
                    Ok(undated)
                }
                Err(undated) => Err(undated_problem(history, time, undated)),
            },
            (_, None, Some(name)) if to_revision.is_none() && point.to_index.is_none() => {
                check_revision(
                    history,
                    namespace::before_deletion(source, &self.keys.registry(), name)?,
                )
            }
            _ => self.past.point_in(history, output),
        }
    }

    fn describe_goal(&self, to_revision: u64) -> String {
        match (self.past.revision, &self.past.author) {
            (Some(revision), _) => format!("to before revision {revision}"),
            (None, Some(author)) => {
                format!("to before the changes of {author} after revision {to_revision}")
            }
            (None, None) => format!("to revision {to_revision}"),
        }
    }

    /// Refuses a backup of another cluster, to which a revert would delete the wrong keys.
    fn check_origin(
        &self,
        backup: &Source,
        cluster: &Source,
        status: &NodeStatus,
    ) -> Result<(), Problem> {
        let what = match backup.origin() {
            _ if self.other_cluster => return Ok(()),
            Some(id)
                if status.cluster == Some(id)
                    || status.predecessors.contains(&format!("{id:032x}")) =>
            {
                return Ok(());
            }
            Some(id) => format!("the source is from ANOTHER CLUSTER, {id:032x}"),
            // An imported cluster has etcd's records, with their revisions.
            None if shares_a_record(backup, cluster, self.keys.selection()?.keys)?
                || shares_a_record(backup, cluster, Keys::ALL)? =>
            {
                return Ok(());
            }
            None => "the source names no cluster, and has no record in common with this one".into(),
        };
        Err(Problem::usage(format!("{what}; nothing was changed"))
            .hint("check the source and the endpoints. To use it anyway, add --other-cluster"))
    }

    /// Returns the last revision whose changes are selected.
    fn end(
        &self,
        dated: &History<'_, Source>,
        to_revision: u64,
        output: &Printer,
    ) -> Result<u64, Problem> {
        let until = match &self.until {
            Some(time) => revision_at(dated, time, output)?
                .map_err(|undated| undated_problem(dated, time, undated))?,
            None => self.until_revision.unwrap_or(u64::MAX),
        };
        if self.is_by_changes() && until < to_revision {
            return Err(Problem::usage("the period ends before it begins; nothing was changed"));
        }
        Ok(self.past.revision.map_or(until, |revision| revision.min(until)))
    }

    /// Returns [`Revert::id`] and [`Revert::selection`]. They leave out the flags that only widen or narrow
    /// a plan.
    fn hashes(&self) -> Result<[u64; 2], Problem> {
        let PastArgs { to_revision, revision, author, from, point, .. } = &self.past;
        let selection = format!("{:?}", (self.keys.selection()?, author));
        let [start, end] = [&point.to_time, &self.until]
            .map(|time| time.as_ref().map(|it| (&it.text, (!it.is_age).then_some(it.ms))));
        let revisions = [to_revision, revision, &self.until_revision, &point.to_index];
        let request = format!("{:?}", (&selection, revisions, start, end, from));
        Ok([request, selection].map(|text| xxh3_64(text.as_bytes())))
    }

    /// Limits a `new` revert to the first plan, if it repeats an earlier one.
    fn resume(
        &self,
        new: Revert,
        present: &History<'_, Source>,
        output: &Printer,
    ) -> Result<Revert, Problem> {
        let earlier = present.reverts()?;
        let is_overlapping = |old: &Revert| new.to_revision < old.planned_at;
        // A namespace that was deleted after a plan was deleted anew.
        let finds_deletion = self.keys.namespace.is_some() && self.past.point.to_time.is_none();
        let is_same = |old: &&Revert| {
            let is_recent = !finds_deletion && old.planned_at >= present.bounds().reach;
            old.id == new.id
                && (old.to_revision == new.to_revision || is_overlapping(old) || is_recent)
        };
        let same = earlier.iter().rfind(is_same);
        if let Some(&Revert { to_revision, through, planned_at, .. }) = same
            && (to_revision, through) != (new.to_revision, new.through.min(planned_at))
        {
            let what = format!(
                "the same command has run before, and then meant the changes after revision \
                 {to_revision} up to {through}. Now it means others; nothing was changed"
            );
            return Err(Problem::usage(what).hint(format!(
                "name revisions instead of times. To continue that revert, use --to-revision \
                 {to_revision} --until-revision {through}. For a new one, use --to-revision {} \
                 --until-revision {}",
                new.to_revision, new.through
            )));
        }
        // A command that names its last revision means the same whenever it runs.
        let has_end =
            self.until_revision.or(self.past.revision).is_some_and(|it| it <= new.through);
        // After an interruption, people may try again in other words.
        let interrupted = earlier.iter().filter(|old| !old.is_finished && !has_end);
        let similar =
            interrupted.filter(|old| old.selection == new.selection && is_overlapping(old));
        let Some(planned_at) = similar.chain(same).map(|old| old.planned_at).min() else {
            return Ok(new);
        };
        if planned_at < new.through {
            output.write_note(&format!(
                "a revert of these keys was first planned at revision {planned_at}, so later changes are \
                 left alone; to undo those too, use --until-revision {}",
                new.through
            ));
        }
        let planned_at = planned_at.min(new.planned_at);
        Ok(Revert { through: new.through.min(planned_at), planned_at, ..new })
    }

    /// Adds all selected keys to the plan. The cluster is at the revision `newest`.
    fn fill(
        &self,
        plan: &mut Plan<'_>,
        (source, history): Past<'_>,
        revert: Revert,
        newest: u64,
    ) -> Result<(), Problem> {
        let (cluster, present) = plan.cluster;
        let through = revert.through;
        let period =
            Period { after: revert.to_revision, through, author: self.past.author.as_deref() };
        if self.past.from.is_none() {
            return plan.add_changes(history, period, newest, None);
        }

        let all = Range::of(self.keys.selection()?.keys);
        let mut current = cluster.records(Range { revision: newest, ..all.clone() });
        if self.is_by_changes() {
            let end = history.bounds().newest;
            plan.changed =
                changed_keys(present, end.min(revert.planned_at), revert.planned_at, newest)?;
            return plan.add_changes(history, period, end, Some(&mut current));
        }
        plan.changed = changed_keys(present, through, through, newest)?;
        let mut earlier = source.records(Range { revision: revert.to_revision, ..all });
        let selection = self.keys.selection()?;
        while let Some(key) =
            earlier.peek()?.into_iter().chain(current.peek()?).map(|it| it.key()).min()
        {
            let key = key.to_vec();
            let values = [earlier.take(&key)?.into(), current.take(&key)?.into()];
            if selection.matches(&key) && self.keys.selects(&key) {
                plan.add(&key, values, None)?;
            }
        }
        Ok(())
    }

    /// Says what is about to happen, and gets the user's consent.
    fn ask(
        &self,
        summary: &mut Summary<'_>,
        goal: &str,
        writer: &mut Writer<'_>,
    ) -> Result<(), Problem> {
        let (output, total) = (summary.output, summary.changes());
        summary.end_plan()?;
        // From now on, a signal must not keep the cluster from remembering this plan.
        if self.yes {
            writer.defer_interrupts()?;
        }
        output.write_note(&format!("to go back {goal}: {}", summary.describe()));
        if total > 1 {
            output.write_note(&format!(
                "a revert is not atomic: clients may see some keys reverted before others. If it is \
                 interrupted, {}",
                writer.repeat_advice()
            ));
        }
        if self.yes {
            return Ok(());
        }
        if !can_confirm(output) {
            let what = "cannot ask for confirmation in non-interactive mode; nothing was changed";
            return Err(Problem::usage(what).hint("repeat the command with --yes"));
        }
        confirm(&format!("Revert {}?", format_count(total, "key")))?;
        writer.defer_interrupts()
    }
}

/// Returns the keys that have changed after the revision `after`, up to and including `newest`. Fails unless
/// the history has at least the changes after `needed`.
fn changed_keys(
    history: &History<'_, Source>,
    after: u64,
    needed: u64,
    newest: u64,
) -> Result<BTreeSet<Vec<u8>>, Problem> {
    let mut changes = history.changes(Position::after(newest), after);
    let mut keys = BTreeSet::new();
    while let Some(page) = changes.next_page()? {
        keys.extend(page.iter().map(|change| change.record.key().to_vec()));
    }
    if changes.missing_through().is_some_and(|revision| revision > needed) {
        let what = format!("it is no longer known which keys have changed after revision {needed}");
        return Err(Problem::new(Exit::NotFound, what).hint(format!(
            "to revert the keys even if they have changed since, use --until-revision {newest}"
        )));
    }
    Ok(keys)
}

/// Returns `true` if one of the first records of `keys` is the same in both sources.
fn shares_a_record(backup: &Source, cluster: &Source, keys: Keys) -> Result<bool, Problem> {
    let [mut earlier, mut current] =
        [backup, cluster].map(|it| it.records(Range::of(keys.clone())));
    for _ in 0..COMPARED_MAX {
        let Some(record) = current.read()? else { break };
        if earlier.take(record.key())? == Some(record) {
            return Ok(true);
        }
    }
    Ok(false)
}
