//! `raft watch`: shows changes of keys as they happen. The server holds each request until there is
//! a change. After a failure, another server is asked for the changes after the last revision
//! shown, so that none is missing or shown twice.

use std::ffi::OsString;
use std::io::{self, Write};
use std::time::Duration;

use clap::{Args, value_parser};
use raftwright_protocol::{Consistency, WaitCondition};
use raftwright_store::{Answer, Only, Query, Range, Record, Watch};

use super::answer::{decode_answer, unexpected_answer_problem};
use super::records::{format_bytes, key_or_prefix, record_object};
use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::output::{self, Printer};

/// Revision of an empty map, before any change.
const EMPTY: u64 = 1;

/// Milliseconds for which a server holds a request for changes. Each request makes sure that the
/// server is not behind, so this is also the longest time for which a watch can miss changes that
/// others have.
const WITHIN: u32 = 2_000;

/// Minimum time for which a watch continues without any answer.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, PartialEq, Args)]
pub(crate) struct WatchArgs {
    /// Key to watch
    key: OsString,
    /// Watch all keys that begin with KEY; an empty KEY selects all keys
    #[arg(long)]
    prefix: bool,
    /// First revision to show, for past changes [default: only new changes]
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(u64).range(1..))]
    from: Option<u64>,
    #[command(flatten)]
    client: ClientArgs,
}

impl WatchArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let keys = key_or_prefix(self.key, self.prefix)?;
        let from = self.from;
        let config = &self.client.load(context)?;
        let output = &context.output;
        // A linearizable read returns a revision that includes all earlier writes.
        let now = Query::Range(Range { only: Only::Count, ..Range::of(keys.clone()) }).encode();
        let (answer, _) =
            config.wait(config.store_client(output)?.read(now, Consistency::Linearizable), READ)?;
        let Answer::Range { revision, .. } = decode_answer(&answer.response)? else {
            return Err(unexpected_answer_problem("no revision"));
        };
        let patient = config.timeout.unwrap_or_default().max(TIMEOUT);
        let client = config.with_timeout(patient).store_client(output)?;
        let after = from.map_or(revision, |from| (from - 1).max(EMPTY));
        // With `--from`, the first request returns past changes at once.
        let mut watch = Watch::new(keys.clone(), after, from.map_or(answer.version, |_| 0));
        loop {
            let wait = WaitCondition { after: watch.version(), within: WITHIN };
            let asked = config.wait(client.read_changes(watch.query(), wait), READ);
            let (answer, _) = asked.map_err(|problem| {
                problem.hint(format!("to continue from here: --from {}", watch.after() + 1))
            })?;
            let events = watch.handle_answer(decode_answer(&answer.response)?, answer.version);
            let events = events.map_err(|_| unexpected_answer_problem("no events"))?;
            if !output::is_still_open(write_events(&events, output))? {
                return Ok(());
            }
        }
    }
}

/// Writes changes of watched keys.
fn write_events(events: &[Record], output: &Printer) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    for event in events {
        writeln!(stdout, "{}", format_event(event, output))?;
    }
    stdout.flush()
}

fn format_event(event: &Record, output: &Printer) -> String {
    let what = if event.is_deleted() { "del" } else { "put" };
    if output.format.is_json() {
        let mut object = record_object(event, event.is_deleted());
        object["event"] = what.into();
        return output::with_format_version(object).to_string();
    }
    let mut cells = vec![event.mod_revision().to_string(), what.into(), format_bytes(event.key())];
    if !event.is_deleted() {
        cells.push(format_bytes(event.value()));
    }
    cells.join(if output.format == output::Format::Plain { "\t" } else { "  " })
}
