//! The line of progress of commands that run for a while.

use std::fmt;
use std::io::{self, IsTerminal, Write};

/// Replaces the line of progress, if standard error is a terminal.
pub(crate) fn show_progress(text: impl fmt::Display) {
    if io::stderr().is_terminal() {
        // Standard error may be closed.
        let _ = write!(io::stderr(), "\r\x1b[K{text}");
    }
}
