//! `raft history`: lists the changes of some keys, newest first, with their times and authors.

use anstyle::Style;
use clap::{Args, value_parser};
use raftwright::backup::Until;
use raftwright_history::{Change, History, Value};
use raftwright_store::{Cause, Position};
use serde_json::json;

use super::past::{KeyArgs, PastArgs, Search, check_revision, revision_at};
use super::records::{colour_of, format_bytes, format_difference};
use super::source::Source;
use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::progress_line::ProgressLine;
use crate::output::stream::Stream;
use crate::output::text::format_date;
use crate::output::{Printer, Table, insert_text_and_base64};

/// Changes are printed in batches of about this many. The keys of a revision are in the order in which they
/// were changed, unless the revision has more.
const BATCH_CHANGES: usize = 4096;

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

/// The list that is being printed.
struct Listing<'a> {
    history: &'a History<'a, Source>,
    output: &'a Printer,
    stream: Stream,
    with_values: bool,
    /// The changes that are not printed yet, and how many to collect.
    waiting: Vec<Change>,
    batch_changes: usize,
    /// The revision whose first changes were printed before the others were known.
    split_revision: u64,
    printed: u64,
    has_undated: bool,
}

impl HistoryArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let (selection, output, past) = (self.keys.selection()?, &context.output, &self.past);
        let start = match (past.revision, &past.since) {
            (Some(revision), _) => Until::Revision(revision - 1),
            (None, Some(time)) => Until::Date(time.ms),
            (None, None) => Until::Index(0),
        };
        let search = Search { selection: selection.clone(), start, is_to_end: false };
        let source = match past.load_backup(Some(search), output)? {
            Some(backup) => backup,
            None => Source::of_cluster(&self.client.clone().load(context)?, output)?,
        };
        let history = &source.history(selection)?;
        past.check_author(history)?;
        let (after, newest) = match (past.revision, &past.since) {
            (Some(revision), _) => (revision - 1, check_revision(history, revision)?),
            (None, Some(time)) => {
                (revision_at(history, time, output)?.unwrap_or(0), past.point_in(history, output)?)
            }
            (None, None) => (0, past.point_in(history, output)?),
        };

        let mut listing = Listing::new(history, output, self.diff);
        let missing_through = self.list(&mut listing, after, newest)?;
        let compacted = missing_through.map(|revision| self.describe_missing(history, revision));
        if listing.printed == 0 {
            let hint = compacted.unwrap_or_else(|| "to list all keys: raft get '' --prefix".into());
            return Err(Problem::new(Exit::NotFound, "no changes found").hint(hint));
        }
        let begins_after = history.bounds().listed_after;
        listing
            .stream
            .finish(json!({ "revision": newest, "history_begins_after": begins_after }))?;

        if !history.is_administrator() {
            output.write_note("only administrators see who has made a change");
        }
        let undated = listing.has_undated.then_some(
            "a change has no time or author if it is from before an import, a salvage or raft member \
             finish-upgrade, or much older than the history",
        );
        if !output.format.is_json() {
            output.write_notes(undated.into_iter().chain(compacted.as_deref()));
        }
        Ok(())
    }

    /// Prints the changes after the revision `after`, up to and including `newest`. If some that were wanted
    /// are missing, returns the last revision of those.
    fn list(
        &self,
        listing: &mut Listing<'_>,
        after: u64,
        newest: u64,
    ) -> Result<Option<u64>, Problem> {
        let history = listing.history;
        let mut changes = history.changes(Position::after(newest), after);
        let mut left = self.limit.map_or(usize::MAX, |limit| limit as usize);
        let mut missing_through = None;
        let mut meter = ProgressLine::new("reading");
        while left > 0 && listing.stream.is_open() {
            let Some(mut page) = changes.next_page()? else {
                if missing_through.is_some() {
                    break;
                }
                missing_through = changes.missing_through();
                // The time of what is left from before is usually not known.
                if missing_through.is_none() || self.past.since.is_some() {
                    break;
                }
                changes.pass_gaps();
                continue;
            };
            page.retain(|change| self.keys.selects(change.record.key()));
            if self.past.author.is_none() {
                page.truncate(left);
            }
            history.attribute(&mut page)?;
            page.retain(|change| self.past.author.as_ref().is_none_or(|name| change.is_by(name)));
            page.truncate(left);
            left -= page.len();
            listing.waiting.append(&mut page);
            if listing.waiting.len() >= listing.batch_changes {
                meter = ProgressLine::new("reading");
                listing.print_waiting(false)?;
            } else if listing.printed == 0 {
                let done = newest.saturating_sub(changes.position().revision());
                meter.show_count(done, newest.saturating_sub(after), "the history");
            }
        }
        drop(meter);
        listing.print_waiting(true)?;
        Ok(missing_through.filter(|_| left > 0))
    }

    fn describe_missing(&self, history: &History<'_, Source>, revision: u64) -> String {
        let remedy = if self.past.is_replayed() {
            format!("the backup may have them before a gap: --to-revision {revision}")
        } else if history.is_administrator() {
            "a backup may have them: --from TARGET".into()
        } else {
            "an administrator may still see them".into()
        };
        format!("the changes up to revision {revision} are compacted and no longer kept; {remedy}")
    }
}

impl<'a> Listing<'a> {
    fn new(history: &'a History<'a, Source>, output: &'a Printer, with_values: bool) -> Self {
        let mut table = Table::new(&["revision", "time", "change", "key", "who"]);
        table.set_column_colour("change", colour_of);
        Self {
            history,
            output,
            stream: Stream::new(*output, "changes", table),
            with_values,
            waiting: Vec::new(),
            batch_changes: BATCH_CHANGES,
            split_revision: 0,
            printed: 0,
            has_undated: false,
        }
    }

    /// Prints the waiting changes. Unless they are the last, those of a short unfinished revision wait on.
    fn print_waiting(&mut self, is_last: bool) -> Result<(), Problem> {
        let Some(oldest) = self.waiting.last().map(Change::revision) else { return Ok(()) };
        let of_oldest = self.waiting.iter().rev().take_while(|it| it.revision() == oldest).count();
        let rest = if is_last || of_oldest >= BATCH_CHANGES { 0 } else { of_oldest };
        let mut changes = Vec::from_iter(self.waiting.drain(..self.waiting.len() - rest));
        for group in changes.chunk_by_mut(|a, b| a.revision() == b.revision()) {
            if group.len() >= BATCH_CHANGES {
                self.split_revision = group[0].revision();
            } else if group[0].revision() != self.split_revision {
                group.reverse();
            }
        }

        if !self.with_values {
            return changes.iter().try_for_each(|change| self.print(change, None));
        }
        // Each batch may have to search all older history for the replaced values, so few batches keep the
        // time linear.
        if oldest <= self.history.bounds().compacted {
            self.batch_changes *= 4;
        }
        let pairs = Vec::from_iter(changes.iter().map(|change| [change; 2]));
        self.history.read_values(&pairs, |at, old, new| {
            self.print(&changes[at], Some([old, new]))?;
            Ok(self.stream.is_open())
        })
    }

    fn print(&mut self, change: &Change, values: Option<[Value; 2]>) -> Result<(), Problem> {
        self.printed += 1;
        self.has_undated |= change.attribution.is_none();
        if self.output.format.is_json() {
            return self.stream.add_object(change_object(change, values));
        }
        let time =
            change.attribution.as_ref().map_or_else(|| "-".into(), |it| format_date(it.date_ms));
        let who = change
            .author()
            .map_or_else(|| "-".into(), |it| format_bytes(it.to_string().as_bytes()));
        let (revision, verb, key) =
            (change.revision(), change.verb(), format_bytes(change.record.key()));
        let Some([old, new]) = values else {
            return self.stream.add_row(vec![revision.to_string(), time, verb.into(), key, who]);
        };
        let (bold, colour) = (Style::new().bold(), colour_of(verb));
        let is_known = ![&old, &new].contains(&&Value::Unknown);
        let lacks = if is_known { "" } else { "    (a value is compacted)\n" };
        let lines = format_difference(old.bytes(), new.bytes());
        self.stream.add_text(&format!(
            "{bold}revision {revision}{bold:#}  {time}  {who}\n{colour}{verb}{colour:#} {key}\n{lacks}{lines}\n"
        ))
    }
}

fn change_object(change: &Change, values: Option<[Value; 2]>) -> serde_json::Value {
    let author = change.author();
    let cause = author.map(|it| match it.cause {
        Cause::Write => "write",
        Cause::LeaseRevoked => "lease_revoked",
        Cause::LeaseExpired => "lease_expired",
    });
    let mut object = json!({
        "revision": change.revision(),
        "change": change.verb(),
        "version": change.record.version(),
        "time": change.attribution.as_ref().map(|it| format_date(it.date_ms)),
        "cause": cause,
        "user": author.map(|it| &it.user).filter(|user| !user.is_empty()),
        "address": author.and_then(|it| it.address),
    });
    insert_text_and_base64("key", change.record.key(), &mut object);
    for (name, value) in ["old_value", "value"].into_iter().zip(values.into_iter().flatten()) {
        if let Value::Known(record) = value {
            insert_text_and_base64(name, record.value(), &mut object);
        }
    }
    object
}
