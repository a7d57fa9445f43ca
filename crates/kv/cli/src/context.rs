//! The global options that are passed to every command, in addition to its own arguments.

use std::path::PathBuf;

use crate::output::Printer;

/// The options that apply to all commands.
#[derive(Debug)]
pub struct Context {
    /// Prints results in the format that `--output` selects.
    pub output: Printer,
    /// The value of `--secret-file`.
    pub(crate) secret_file: Option<PathBuf>,
    /// Builds the clap definition of the whole command line.
    pub(crate) definition: fn() -> clap::Command,
}
