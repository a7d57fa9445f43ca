//! The refresh loop of `raft status --watch` and `raft top`. On a terminal, it redraws the report
//! in place. Otherwise it prints one report after another.

use std::env;
use std::io::{self, IsTerminal, Write};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use anstream::adapter::strip_str;
use anstream::{AutoStream, ColorChoice};

use crate::errors::Problem;
use crate::host::signals;
use crate::output::terminal::Interactive;
use crate::output::{Format, Printer, is_still_open};

/// Calls `poll` and prints the result every `interval` until the user quits, and returns the last
/// result.
///
/// `text` formats a result for drawing in place on a terminal, and `document` formats it for any
/// other output.
pub(in crate::commands) fn run<T>(
    poll: impl FnMut() -> Result<T, Problem>,
    text: impl Fn(&T) -> String,
    document: impl Fn(&T) -> String,
    interval: Duration,
    output: &Printer,
) -> Result<T, Problem> {
    let (stop, stopped) = mpsc::channel();
    let in_place = draws_in_place(output);
    let screen = in_place.then(|| Interactive::full_screen(stop_on_key(stop.clone())));
    signals::stop_on_signal(move || stop.send(()).is_ok())?;
    let footer = format!("refreshed every {}; q or Ctrl-C to quit", format_interval(interval));
    let draw = |report: &T| {
        let frame = if in_place {
            full_screen_text(&strip_unwanted_colours(text(report)), &footer)
        } else {
            document(report)
        };
        is_still_open(io::stdout().write_all(frame.as_bytes()).and_then(|()| io::stdout().flush()))
            .map_err(|problem| problem.hint("check the file or terminal behind standard output"))
    };

    let last = repeat_report(poll, draw, &stopped, interval);
    drop(screen);
    let last = last?;
    // Leaving full-screen mode has erased the report, so print it once more.
    if in_place {
        output.write_text(&text(&last))?;
    }
    Ok(last)
}

/// Calls `poll` and `draw` in a loop until `stopped` receives a message, or until `draw` returns
/// `false` because the output was closed.
pub(super) fn repeat_report<T>(
    mut poll: impl FnMut() -> Result<T, Problem>,
    mut draw: impl FnMut(&T) -> Result<bool, Problem>,
    stopped: &Receiver<()>,
    interval: Duration,
) -> Result<T, Problem> {
    loop {
        let seen = poll()?;
        if !draw(&seen)? || stopped.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
            return Ok(seen);
        }
    }
}

/// Returns a string that clears the screen and draws the report in a single write.
pub(super) fn full_screen_text(text: &str, footer: &str) -> String {
    format!("\x1b[H\x1b[2J{text}\n{footer}\n")
}

/// Formats an interval, as in `2 s` or `1.5 s`.
pub(super) fn format_interval(interval: Duration) -> String {
    format!("{} s", interval.as_secs_f64())
}

/// Removes colors from the report if color output is disabled. This runs before the cursor
/// movements are added, because it would strip those too.
fn strip_unwanted_colours(text: String) -> String {
    match AutoStream::choice(&io::stdout()) {
        ColorChoice::Never => strip_str(&text).to_string(),
        _ => text,
    }
}

/// Returns `true` if the output is a table on a terminal that supports cursor movements.
pub(in crate::commands) fn draws_in_place(output: &Printer) -> bool {
    let is_capable = env::var_os("TERM").is_none_or(|term| term != "dumb");
    output.format == Format::Table && io::stdout().is_terminal() && is_capable
}

/// Returns a key handler that stops the loop on q, on Ctrl-D and at the end of the input.
fn stop_on_key(stop: Sender<()>) -> impl Fn(Option<u8>) + Send + 'static {
    move |key| {
        // In this terminal mode, Ctrl-D arrives as the ordinary byte 4.
        if matches!(key, None | Some(b'q' | b'Q' | 4)) {
            // Sending fails if the loop has already finished, which is harmless.
            let _sent = stop.send(());
        }
    }
}
