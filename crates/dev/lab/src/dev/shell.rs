//! Command lines that a user can copy into a shell.

use std::ffi::OsString;
use std::{env, iter};

use raftwright_server::shell::quote_for_shell;

/// Returns the executable's name as the user typed it, so that suggested commands work from the
/// same directory.
pub(super) fn program_name() -> String {
    env::args().next().unwrap_or_else(|| "raft".into())
}

/// Returns the command line that runs this executable with these arguments.
pub(super) fn command_line(arguments: Vec<OsString>) -> String {
    let words = arguments.iter().map(|argument| quote_for_shell(&argument.to_string_lossy()));
    iter::once(quote_for_shell(&program_name())).chain(words).collect::<Vec<_>>().join(" ")
}
