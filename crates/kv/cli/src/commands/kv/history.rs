//! `raft history`: lists the changes of some keys, newest first, with their times and authors.
//!
//! The store returns changes oldest first, so the command collects them without their values. With
//! `--limit`, it starts near the newest revision, and goes further back only if that is not enough.

use std::collections::{BTreeMap, VecDeque};

use anstyle::{AnsiColor, Style};
use bytes::Bytes;
use clap::{Args, value_parser};
use raftwright_store::{
    Attribution, Cause, Keys, Only, Query, Range, Record, RecordMeta, StoreAnswer, StoreRejection,
};
use serde_json::{Value, json};

use super::answer::{rejection_problem, unexpected_answer_problem};
use super::diff::format_difference;
use super::records::format_bytes;
use super::source::{Bounds, KeyArgs, PastArgs, Source};
use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::progress_line::ProgressLine;
use crate::output::text::format_date;
use crate::output::{Printer, Table, insert_text_and_base64};

/// Number of revisions in which `--limit` looks first.
const FIRST_SPAN: u64 = 1000;

#[derive(Debug, PartialEq, Args)]
#[command(
    mut_arg("to_revision", |arg| arg.help("Show only the changes up to this revision")),
    mut_arg("to_time", |arg| arg.help(
        "Show only the changes up to this time, such as 2027-01-31T14:05:00Z or '10m ago'"
    ))
)]
pub(crate) struct HistoryArgs {
    #[command(flatten)]
    keys: KeyArgs,
    /// Show only the newest N changes
    #[arg(long, short = 'n', value_name = "N", value_parser = value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Show the difference between the old and the new value of each change
    #[arg(long)]
    diff: bool,
    #[command(flatten)]
    past: PastArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// One change of one key.
struct Change {
    key: Bytes,
    meta: RecordMeta,
}

/// The values before and after a change. `None` stands for a value that has been compacted.
type Values = [Option<Bytes>; 2];

impl Change {
    fn of(record: &Record) -> Self {
        Self { key: Bytes::copy_from_slice(record.key()), meta: record.meta() }
    }

    const fn verb(&self) -> &'static str {
        match self.meta.version {
            0 => "delete",
            1 => "create",
            _ => "update",
        }
    }
}

/// Returns the color for `create`, `delete` or another kind of change.
pub(super) fn colour_of(verb: &str) -> Style {
    match verb {
        "create" => AnsiColor::Green.on_default(),
        "delete" => AnsiColor::Red.on_default(),
        _ => AnsiColor::Yellow.on_default(),
    }
}

impl HistoryArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let (keys, output) = (self.keys.range()?, &context.output);
        let source = match self.past.load_backup(output)? {
            Some(backup) => backup,
            None => Source::of_cluster(&self.client.clone().load(context)?, output)?,
        };
        let newest = self.past.revision_in(&source, &keys)?;
        let bounds = Bounds { newest, ..source.bounds(&keys)? };
        let changes = self.find_changes(&source, &keys, bounds)?;

        let is_cut_off = self.limit == Some(changes.len() as u64);
        let compacted = (bounds.oldest > 1 && !is_cut_off).then(|| {
            format!(
                "the changes up to revision {0} are compacted; a backup may have them: --from TARGET \
                 --to-revision {0}",
                bounds.oldest
            )
        });
        if changes.is_empty() {
            let hint = compacted.unwrap_or_else(|| "to list all keys: raft get '' --prefix".into());
            return Err(Problem::new(Exit::NotFound, "no changes found").hint(hint));
        }
        let attributions = attributions_of(&source, &changes, output)?;
        self.print(&source, &changes, &attributions, bounds, output)?;
        output.write_notes(compacted.filter(|_| !output.format.is_json()));
        Ok(())
    }

    /// Returns the changes to show, newest first.
    fn find_changes(
        &self,
        source: &Source,
        keys: &Keys,
        bounds: Bounds,
    ) -> Result<Vec<Change>, Problem> {
        let limit = self.limit.map_or(usize::MAX, |limit| limit as usize);
        let mut span = if self.limit.is_some() { FIRST_SPAN } else { u64::MAX };
        loop {
            let after = bounds.newest.saturating_sub(span).max(bounds.oldest);
            // Read these first, because a compaction makes them unreadable first.
            let mut changes = VecDeque::new();
            if after == bounds.oldest {
                changes = self.surviving_changes(source, keys, bounds)?.into();
            }
            self.read_changes(source, keys, (after, bounds.newest), |change| {
                changes.push_back(change);
                if changes.len() > limit {
                    changes.pop_front();
                }
            })?;
            if after == bounds.oldest || changes.len() == limit {
                let mut changes = Vec::from_iter(changes.into_iter().rev().take(limit));
                // Within a revision, keep the order in which the keys were changed.
                changes
                    .chunk_by_mut(|a, b| a.meta.mod_revision == b.meta.mod_revision)
                    .for_each(<[_]>::reverse);
                return Ok(changes);
            }
            span = span.saturating_mul(8);
        }
    }

    /// Returns the changes from before the history whose values were still current at its start.
    fn surviving_changes(
        &self,
        source: &Source,
        keys: &Keys,
        bounds: Bounds,
    ) -> Result<Vec<Change>, Problem> {
        let revision = bounds.newest.min(bounds.oldest + 1);
        let mut records =
            source.records(Range { revision, only: Only::Keys, ..Range::of(keys.clone()) });
        let mut changes = Vec::new();
        while let Some(record) = records.read()? {
            if record.mod_revision() <= bounds.oldest && self.keys.selects(record.key()) {
                changes.push(Change::of(&record));
            }
        }
        changes.sort_by_key(|change| change.meta.mod_revision);
        Ok(changes)
    }

    /// Passes each change after the revision `first`, up to and including `last`, to `visit`.
    fn read_changes(
        &self,
        source: &Source,
        keys: &Keys,
        (first, last): (u64, u64),
        mut visit: impl FnMut(Change),
    ) -> Result<(), Problem> {
        let mut meter = ProgressLine::new("reading");
        let (mut after, mut skip) = (first, 0);
        while after < last {
            let events = match source.ask(&Query::Events { keys: keys.clone(), after, skip })? {
                StoreAnswer::Events { through, events, .. } => {
                    (after, skip) = (through, 0);
                    events
                }
                StoreAnswer::SomeEvents(events)
                    if events.first().is_some_and(|it| it.mod_revision() > last) =>
                {
                    break;
                }
                StoreAnswer::SomeEvents(events) => {
                    skip += events.len() as u64;
                    events
                }
                _ => return Err(unexpected_answer_problem("not a list of events")),
            };
            let is_wanted = |it: &&Record| it.mod_revision() <= last && self.keys.selects(it.key());
            events.iter().filter(is_wanted).map(Change::of).for_each(&mut visit);
            meter.show_count(after.min(last) - first, last - first, "the history");
        }
        Ok(())
    }

    fn print(
        &self,
        source: &Source,
        changes: &[Change],
        attributions: &BTreeMap<u64, Attribution>,
        bounds: Bounds,
        output: &Printer,
    ) -> Result<(), Problem> {
        let mut table = Table::new(&["revision", "time", "change", "key", "who"]);
        table.set_column_colour("change", colour_of);
        let mut objects = Vec::new();
        for change in changes {
            let attribution = attributions.get(&change.meta.mod_revision);
            let values = if self.diff { Some(values_of(source, change)?) } else { None };
            let time = attribution.map_or_else(|| "-".into(), |it| format_date(it.date_ms));
            let author = attribution.and_then(|it| it.author.as_ref());
            let who =
                author.map_or_else(|| "-".into(), |it| format_bytes(it.to_string().as_bytes()));
            let (revision, verb, key) =
                (change.meta.mod_revision, change.verb(), format_bytes(&change.key));
            match values {
                _ if output.format.is_json() => {
                    objects.push(change_object(change, attribution, values))
                }
                None => table.add_row(vec![revision.to_string(), time, verb.into(), key, who]),
                Some([old, new]) => {
                    let (bold, colour) = (Style::new().bold(), colour_of(verb));
                    let lacks = if old.is_none() || new.is_none() {
                        "    (a value is compacted)\n"
                    } else {
                        ""
                    };
                    let lines =
                        format_difference(&old.unwrap_or_default(), &new.unwrap_or_default());
                    output.write_text(&format!(
                        "{bold}revision {revision}{bold:#}  {time}  {who}\n{colour}{verb}{colour:#} {key}\n{lacks}{lines}\n"
                    ))?;
                }
            }
        }
        if self.diff && !output.format.is_json() {
            return Ok(());
        }
        let document = json!({ "revision": bounds.newest, "history_begins_after": bounds.oldest });
        output.write_table(&table, "changes", objects, document)
    }
}

/// Looks up the times of the changes, and their authors if the user may see them.
fn attributions_of(
    source: &Source,
    changes: &[Change],
    output: &Printer,
) -> Result<BTreeMap<u64, Attribution>, Problem> {
    let mut revisions = Vec::from_iter(changes.iter().map(|change| change.meta.mod_revision));
    revisions.dedup();
    let found = match source.attributions(&revisions, true) {
        Err(problem) if problem.exit == Exit::Denied => {
            output.write_note("only administrators see who has made a change");
            source.attributions(&revisions, false)?
        }
        found => found?,
    };
    if found.contains(&None) && !output.format.is_json() {
        output.write_note(
            "a change has no time or author if it is from before an import, a salvage or raft member \
             finish-upgrade, or much older than the history",
        );
    }
    Ok(revisions
        .into_iter()
        .zip(found)
        .filter_map(|(revision, it)| Some((revision, it?)))
        .collect())
}

/// Reads the values before and after a change. That of a key that does not exist is empty.
fn values_of(source: &Source, change: &Change) -> Result<Values, Problem> {
    let value_at = |revision| {
        let range = Range { revision, ..Range::of(Keys::One(change.key.clone())) };
        match source.try_ask(&Query::Range(range))? {
            StoreAnswer::Range { found, .. } => Ok(Ok(found.records.into_iter().next())),
            StoreAnswer::Rejected(StoreRejection::Compacted { oldest }) => Ok(Err(oldest)),
            StoreAnswer::Rejected(rejection) => Err(rejection_problem(rejection)),
            _ => Err(unexpected_answer_problem("not a range result")),
        }
    };
    let value_of =
        |record: Option<Record>| Bytes::copy_from_slice(record.as_ref().map_or(b"", Record::value));
    let RecordMeta { mod_revision, version, .. } = change.meta;
    let old = match version {
        1 => Some(Bytes::new()),
        _ => value_at(mod_revision - 1)?.map_or(None, |record| Some(value_of(record))),
    };
    let new = match value_at(mod_revision)? {
        _ if version == 0 => Some(Bytes::new()),
        Ok(record) => Some(value_of(record)),
        // The value may have outlasted the compaction of its revision.
        Err(oldest) => match value_at(oldest + 1)? {
            Ok(Some(record)) if record.mod_revision() == mod_revision => {
                Some(value_of(Some(record)))
            }
            _ => None,
        },
    };
    Ok([old, new])
}

fn change_object(
    change: &Change,
    attribution: Option<&Attribution>,
    values: Option<Values>,
) -> Value {
    let author = attribution.and_then(|it| it.author.as_ref());
    let cause = author.map(|it| match it.cause {
        Cause::Write => "write",
        Cause::LeaseRevoked => "lease_revoked",
        Cause::LeaseExpired => "lease_expired",
    });
    let mut object = json!({
        "revision": change.meta.mod_revision,
        "change": change.verb(),
        "version": change.meta.version,
        "time": attribution.map(|it| format_date(it.date_ms)),
        "cause": cause,
        "user": author.map(|it| &it.user).filter(|user| !user.is_empty()),
        "address": author.and_then(|it| it.address),
    });
    insert_text_and_base64("key", &change.key, &mut object);
    let [old, new] = values.unwrap_or_default();
    if let Some(old) = old.filter(|_| change.meta.version != 1) {
        insert_text_and_base64("old_value", &old, &mut object);
    }
    if let Some(new) = new.filter(|_| change.meta.version != 0) {
        insert_text_and_base64("value", &new, &mut object);
    }
    object
}
