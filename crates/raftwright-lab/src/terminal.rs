//! The line of progress and the signals of commands that run for a while.

use std::io::{self, IsTerminal, Write};
use std::{fmt, process};

use raftwright_cli::errors::Problem;
use raftwright_cli::exit::Exit;
use raftwright_cli::host::signals::watch_signals;
use raftwright_cli::output::terminal::restore_terminal;

/// Replaces the line of progress, if standard error is a terminal.
pub(crate) fn show_progress(text: impl fmt::Display) {
    if io::stderr().is_terminal() {
        // Standard error may be closed.
        let _ = write!(io::stderr(), "\r\x1b[K{text}");
    }
}

/// Calls `stop` on the first signal. Ends the program if that returns `false`, and on the second signal.
pub(crate) fn stop_on_signal(stop: impl Fn() -> bool + Send + 'static) -> Result<(), Problem> {
    watch_signals(move |number| {
        if number > 1 || !stop() {
            restore_terminal();
            process::exit(Exit::Interrupted.code().into());
        }
    })
}
