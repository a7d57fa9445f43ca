//! `raft watch`: prints changes to keys as they happen.
//!
//! The command uses long polling: the server holds each request until a key changes. Each request
//! asks for the changes after the last revision printed. If a server fails, the watch therefore
//! continues on another server without skipping or repeating a change.

use std::ffi::OsString;
use std::io::{self, Write};
use std::time::Duration;

use clap::{Args, value_parser};
use raftwright_protocol::{Consistency, WaitCondition};
use raftwright_store::{Only, Query, Range, Record, StoreAnswer, Watch};

use super::answer::{decode_answer, unexpected_answer_problem};
use super::records::{format_bytes, key_or_prefix, record_object};
use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::output::{self, Printer};

/// The revision of an empty store, before any change.
const EMPTY_REVISION: u64 = 1;

/// How long a server holds a request while no key changes, in milliseconds.
///
/// Each request checks that the server is up to date. This is therefore also the longest time that
/// a lagging server can delay changes that other members already have.
const LONG_POLL_MS: u32 = 2_000;

/// The watch keeps retrying for at least this long without a response before it fails.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, PartialEq, Args)]
pub(crate) struct WatchArgs {
    /// Key to watch
    key: OsString,
    /// Watch all keys that begin with KEY; an empty KEY selects all keys
    #[arg(long)]
    prefix: bool,
    /// Start at this revision, to include past changes [default: only new changes]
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

        // Get the current revision. The read is linearizable, so the revision includes all earlier
        // writes.
        let now = Query::Range(Range { only: Only::Count, ..Range::of(keys.clone()) }).encode();
        let answer =
            config.wait(config.store_client(output)?.read(now, Consistency::Linearizable), READ)?;
        let StoreAnswer::Range { revision, .. } = decode_answer(&answer.response)? else {
            return Err(unexpected_answer_problem("the revision is missing"));
        };

        let timeout = config.timeout.unwrap_or_default().max(TIMEOUT);
        let client = config.with_timeout(timeout).store_client(output)?;
        let after = from.map_or(revision, |from| (from - 1).max(EMPTY_REVISION));
        // With `--from`, version 0 makes the first request return past changes without waiting.
        let mut watch = Watch::new(keys.clone(), after, from.map_or(answer.version, |_| 0));
        loop {
            let wait = WaitCondition { after: watch.version(), within: LONG_POLL_MS };
            let asked = config.wait(client.read_changes(watch.query(), wait), READ);
            let answer = asked.map_err(|problem| {
                problem.hint(format!("to resume the watch, pass --from {}", watch.after() + 1))
            })?;
            let events = watch.handle_answer(decode_answer(&answer.response)?, answer.version);
            let events = events.map_err(|_| unexpected_answer_problem("not a list of events"))?;
            if !output::is_still_open(write_events(&events, output))? {
                return Ok(());
            }
        }
    }
}

/// Prints one line per event, and flushes standard output.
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
