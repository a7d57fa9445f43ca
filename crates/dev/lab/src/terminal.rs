//! The progress line that long-running commands show on the terminal.

use std::fmt;
use std::io::{self, IsTerminal, Write};

/// Overwrites the progress line with `text`. An empty text clears the line. Does nothing unless
/// standard error is a terminal.
pub(crate) fn show_progress(text: impl fmt::Display) {
    if io::stderr().is_terminal() {
        // Ignore errors, because standard error may have been closed.
        let _written = write!(io::stderr(), "\r\x1b[K{text}");
    }
}
