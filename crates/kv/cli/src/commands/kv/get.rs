//! `raft get`: reads a key, or all keys with a prefix.
//!
//! A large result is fetched in pages. All pages are read at the revision of the first page, so
//! they form a consistent view. Exit code 0 means that the result is complete.

use std::ffi::OsString;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::{fs, iter};

use clap::{Args, value_parser};
use raftwright::client::{Client, Served};
use raftwright_protocol::{Consistency, ReadAnswer};
use raftwright_store::{Found, Keys, Only, Query, Range, Record, StoreAnswer};
use serde_json::{Value, json};

use super::answer::{decode_answer, no_such_key_problem, unexpected_answer_problem};
use super::records::{key_or_prefix, record_cells, record_headings, record_object};
use crate::client::{ClientArgs, ClientConfig};
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::output::progress_line::ProgressLine;
use crate::output::{Format, Printer, Table, with_format_version};
use crate::values::consistency_parser;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct GetArgs {
    /// Key to read
    key: OsString,
    /// Read all keys that begin with KEY; an empty KEY selects all keys
    #[arg(long)]
    prefix: bool,
    /// Read at this revision instead of the newest one
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(u64).range(1..))]
    rev: Option<u64>,
    /// Maximum number of keys to return
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Read consistency: `linearizable` sees all completed writes; `local` reads the contacted
    /// server's own state, which may be stale, and works without a leader
    #[arg(long, value_name = "WHICH", default_value = "linearizable",
          hide_possible_values = true,
          value_parser = consistency_parser())]
    consistency: Consistency,
    /// Return only the keys, not the values
    #[arg(long)]
    keys_only: bool,
    /// Write the value to a file, byte for byte and without a trailing newline (- writes to
    /// standard output)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["prefix", "keys_only", "limit"])]
    file: Option<PathBuf>,
    #[command(flatten)]
    client: ClientArgs,
}

impl GetArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let range = Range {
            keys: key_or_prefix(self.key, self.prefix)?,
            revision: self.rev.unwrap_or(0),
            limit: self.limit.unwrap_or(0),
            only: if self.keys_only { Only::Keys } else { Only::All },
            omits_large: false,
        };
        let config = &self.client.load(context)?;
        let output = &context.output;
        let Self { consistency, file, keys_only, .. } = self;
        let streams = !matches!(range.keys, Keys::One(_))
            && matches!(output.format, Format::Plain | Format::Jsonl);
        // When rows are streamed to a terminal, they already show the progress.
        let meter =
            ProgressLine::new("reading").show_only_if(!streams || !io::stdout().is_terminal());
        let client = config.store_client(output)?;
        let mut pages =
            RangeReader { config, client, consistency, rest: None, meter, got: 0, wanted: 0 };
        let (answer, served) = pages.request_range(&range)?;
        let (revision, first) = decode_range_answer(&answer)?;
        pages.record_answer(&range, revision, &first);

        // The JSON document has fields for staleness and the key count, so it needs no notes.
        let needs_notes = output.format != Format::Json;
        if answer.stale && needs_notes {
            let Served { contacted, .. } = &served;
            let applied = answer.applied;
            output.write_note(&format!(
                "read from {contacted} at index {applied}; other members may have newer data"
            ));
        }
        if first.records.is_empty() {
            return Err(no_such_key_problem(&range));
        }
        if pages.wanted < first.count && needs_notes {
            output.write_note(&format!("showing {} of {} keys", pages.wanted, first.count));
        }

        match &range.keys {
            Keys::One(_) if file.is_some() || !output.format.is_json() => {
                write_value(&first, keys_only, file.as_deref(), output)
            }
            _ if streams => stream_pages(pages.beginning_with(first), keys_only, output),
            _ => {
                let document = json!({
                    "revision": revision,
                    "count": first.count,
                    "more": pages.wanted < first.count,
                    "applied_index": answer.applied.0,
                    "stale": answer.stale,
                    "contacted": served.contacted,
                });
                write_all_at_once(pages.beginning_with(first), keys_only, document, output)
            }
        }
    }
}

/// Fetches the records of a key range one page at a time.
struct RangeReader<'a> {
    config: &'a ClientConfig,
    client: Client,
    consistency: Consistency,
    /// The part of the range that has not been requested yet.
    rest: Option<Range>,
    meter: ProgressLine,
    /// Number of keys received so far.
    got: u64,
    /// Total number of keys to read.
    wanted: u64,
}

impl RangeReader<'_> {
    fn request_range(&self, range: &Range) -> Result<(ReadAnswer, Served), Problem> {
        let query = Query::Range(range.clone()).encode();
        self.config.wait_served(self.client.read(query, self.consistency), READ)
    }

    /// Updates the remaining range and the progress line after a page has arrived.
    fn record_answer(&mut self, asked: &Range, revision: u64, found: &Found) {
        if self.wanted == 0 {
            let limit = if asked.limit == 0 { u64::MAX } else { asked.limit };
            self.wanted = found.count.min(limit);
        }
        self.rest = asked.rest(revision, found);
        self.got += found.records.len() as u64;
        self.meter.show_count(self.got, self.wanted, &format!("{} keys", self.wanted));
    }

    /// Returns an iterator over `first` and all remaining pages.
    fn beginning_with(mut self, first: Found) -> impl Iterator<Item = Result<Found, Problem>> {
        iter::once(Ok(first)).chain(iter::from_fn(move || self.next().transpose()))
    }

    /// Fetches the next page, or returns `None` if the range is complete.
    fn next(&mut self) -> Result<Option<Found>, Problem> {
        let Some(range) = self.rest.take() else { return Ok(None) };
        let answer =
            self.request_range(&range).and_then(|(answer, _)| decode_range_answer(&answer));
        let (revision, found) = answer.map_err(|problem| {
            incomplete_range_problem(problem, range.revision, self.got, self.wanted)
        })?;
        self.record_answer(&range, revision, &found);
        Ok(Some(found))
    }
}

fn decode_range_answer(answer: &ReadAnswer) -> Result<(u64, Found), Problem> {
    match decode_answer(&answer.response)? {
        StoreAnswer::Range { revision, found } => Ok((revision, found)),
        _ => Err(unexpected_answer_problem("not a range result")),
    }
}

/// Returns the error for a read that failed after some pages had arrived. It never has the "not
/// found" exit code, because a script would conclude that the keys do not exist.
fn incomplete_range_problem(problem: Problem, revision: u64, got: u64, wanted: u64) -> Problem {
    let what = format!(
        "incomplete result: read only {got} of {wanted} keys at revision {revision}: {}",
        problem.what
    );
    if problem.exit != Exit::NotFound {
        return problem.with_description(what);
    }
    Problem::new(Exit::Rejected, what).hint(
        "that revision was compacted during the read: try again, or read fewer keys at a time with \
         a longer prefix",
    )
}

/// Writes the value of a single key: byte for byte if `file` is given, and otherwise to standard
/// output with a trailing newline.
fn write_value(
    found: &Found,
    keys_only: bool,
    file: Option<&Path>,
    output: &Printer,
) -> Result<(), Problem> {
    let bytes = |record: &Record| {
        if keys_only { record.key().to_vec() } else { record.value().to_vec() }
    };
    let bytes: Vec<u8> = found.records.iter().flat_map(bytes).collect();
    match file {
        None => output.write_raw(|to| to.write_all(&bytes).and_then(|()| to.write_all(b"\n"))),
        Some(path) if path == Path::new("-") => output.write_raw(|to| to.write_all(&bytes)),
        Some(path) => fs::write(path, bytes).map_err(|error| {
            Problem::new(Exit::Io, format!("cannot write {}: {error}", path.display()))
                .hint("use another file, or - for standard output")
        }),
    }
}

/// Prints each page as it arrives, because the store may be larger than this machine's memory.
fn stream_pages(
    pages: impl Iterator<Item = Result<Found, Problem>>,
    keys_only: bool,
    output: &Printer,
) -> Result<(), Problem> {
    let mut failed = None;
    output.write_raw(|stdout| {
        let to = &mut BufWriter::with_capacity(64 * 1024, stdout);
        for page in pages {
            let found = match page {
                Ok(found) => found,
                Err(problem) => {
                    failed = Some(problem);
                    break;
                }
            };
            for record in &found.records {
                let line = if output.format.is_json() {
                    with_format_version(record_object(record, keys_only)).to_string()
                } else {
                    record_cells(record, keys_only, usize::MAX).join("\t")
                };
                writeln!(to, "{line}")?;
            }
        }
        to.flush()
    })?;
    failed.map_or(Ok(()), Err)
}

/// Collects all pages, and then prints them as one table or one JSON document.
fn write_all_at_once(
    pages: impl Iterator<Item = Result<Found, Problem>>,
    keys_only: bool,
    document: Value,
    output: &Printer,
) -> Result<(), Problem> {
    /// Values in a table are truncated to this many characters.
    const VALUE_CHARACTERS_MAX: usize = 256;

    let mut table = Table::new(record_headings(keys_only));
    let mut objects = Vec::new();
    for found in pages {
        for record in &found?.records {
            if output.format.is_json() {
                objects.push(record_object(record, keys_only));
            } else {
                table.add_row(record_cells(record, keys_only, VALUE_CHARACTERS_MAX));
            }
        }
    }
    output.write_table(&table, "records", objects, document)
}

#[cfg(test)]
mod tests {
    use raftwright_store::StoreRejection;

    use super::*;

    #[test]
    fn a_partial_result_is_an_error_other_than_not_found() {
        let gone = super::super::answer::rejection_problem(StoreRejection::Compacted { oldest: 9 });
        assert_eq!(gone.exit, Exit::NotFound);
        let problem = incomplete_range_problem(gone, 7, 255, 388);
        assert_eq!(problem.exit, Exit::Rejected);
        let what = "incomplete result: read only 255 of 388 keys at revision 7: the revision has \
                    been compacted; the history begins after revision 9";
        assert_eq!(problem.what, what);
        let lost = incomplete_range_problem(Problem::new(Exit::NotSent, "no answer"), 7, 255, 388);
        assert_eq!(lost.exit, Exit::NotSent);
    }
}
