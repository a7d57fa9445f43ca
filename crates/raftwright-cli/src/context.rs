//! What every command gets, besides its own arguments.

use std::path::PathBuf;

use crate::output::Printer;

/// The options that all commands have.
#[derive(Debug)]
pub struct Context {
    /// Writer of results, in the format of `--output`.
    pub output: Printer,
    /// File with the secret of the cluster, if it is given.
    pub(crate) secret_file: Option<PathBuf>,
    /// Returns the definition of the whole command line.
    pub(crate) definition: fn() -> clap::Command,
}
