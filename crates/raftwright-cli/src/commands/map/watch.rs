//! `raft watch`: shows changes of keys as they happen. The server holds each request until there is
//! a change. After a failure, another server is asked for the changes after the last revision
//! shown, so that none is missing or shown twice.

use std::io::{self, ErrorKind, Write};
use std::time::Duration;

use raftwright_protocol::{Consistency, WaitCondition};
use raftwright_store::{Answer, Keys, Only, Query, Range, Record, Watch};

use super::records::{format_bytes, record_object};
use super::{decode_answer, unexpected_answer_problem};
use crate::commands::ask::Ask;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::output::{self, Printer};

/// Revision of an empty map, before any change.
const EMPTY: u64 = 1;

/// Milliseconds for which a server holds a request for changes. Each request makes sure that the
/// server is not behind, so this is also the longest time for which a watch can miss changes that
/// others have.
const WITHIN: u32 = 2_000;

/// Minimum time for which a watch continues without any answer.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn run(
    ask: &Ask,
    keys: &Keys,
    from: Option<u64>,
    output: &Printer,
) -> Result<(), Problem> {
    let failed = |error| ask.problem(&error, READ);
    // A linearizable read returns a revision that includes all earlier writes.
    let now = Query::Range(Range { only: Only::Count, ..Range::of(keys.clone()) }).encode();
    let (answer, _) =
        ask.store_client(output)?.read(now, Consistency::Linearizable).wait().map_err(failed)?;
    let Answer::Range { revision, .. } = decode_answer(&answer.response)? else {
        return Err(unexpected_answer_problem("no revision"));
    };
    let patient = ask.timeout.unwrap_or_default().max(TIMEOUT);
    let client = Ask { timeout: Some(patient), ..ask.clone() }.store_client(output)?;
    let after = from.map_or(revision, |from| (from - 1).max(EMPTY));
    // With `--from`, the first request returns past changes at once.
    let mut watch = Watch::new(keys.clone(), after, from.map_or(answer.version, |_| 0));
    loop {
        let wait = WaitCondition { after: watch.version(), within: WITHIN };
        let asked = client.read_changes(watch.query(), wait).wait();
        let go_on = |problem| hint_to_continue(problem, watch.after());
        let (answer, _) = asked.map_err(failed).map_err(go_on)?;
        let events = watch.take(decode_answer(&answer.response)?, answer.version);
        let events = events.map_err(|_| unexpected_answer_problem("no events"))?;
        if !write_events(&events, output)? {
            return Ok(());
        }
    }
}

fn hint_to_continue(problem: Problem, after: u64) -> Problem {
    problem.hint(format!("to continue from here: --from {}", after + 1))
}

/// Writes changes of watched keys. Returns `false` if standard output is closed.
fn write_events(events: &[Record], output: &Printer) -> Result<bool, Problem> {
    let mut stdout = io::stdout().lock();
    let mut write = || {
        for event in events {
            writeln!(stdout, "{}", format_event(event, output))?;
        }
        stdout.flush()
    };
    match write() {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => {
            Err(Problem::new(Exit::Io, format!("standard output cannot be written: {error}")))
        }
    }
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
