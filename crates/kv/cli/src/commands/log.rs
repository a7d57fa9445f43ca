//! `raft log`: appends messages to the message log, and inspects the write-ahead log in a data
//! directory.
//!
//! `stat`, `dump` and `verify` run the same checks as a server does at startup. They write nothing
//! and take no lock, so they also work while the server is running.

pub(crate) mod append;
mod dump;
mod result;
mod stat;
mod verify;

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::Problem;
use crate::offline::open::inspect_log;
use crate::offline::snapshots::check_snapshots;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum LogCommand {
    /// Append a message to the log
    Append(append::AppendArgs),
    /// Make every server print the number of messages, by appending `count`
    Count(ClientArgs),
    /// Make every server print all messages, by appending `print`
    Print(ClientArgs),
    /// Find out whether a write that failed with "outcome unknown" was applied
    ///
    /// If the write has not been applied yet, this command also guarantees that it never will be.
    Result(result::ResultArgs),
    /// Show a summary of a data directory: its member, log segments and last entry
    Stat(LogArgs),
    /// Print the log segments, blocks and entries in a data directory
    Dump {
        #[command(flatten)]
        log: LogArgs,
        #[command(flatten)]
        selection: dump::EntrySelection,
    },
    /// Check a data directory's log and snapshots for corruption; exit code 7 if data is lost
    Verify(LogArgs),
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct LogArgs {
    /// Data directory to read; it is not modified
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl LogCommand {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        raftwright::raise_open_files_limit();
        let output = &context.output;
        match self {
            Self::Append(args) => args.run(context),
            Self::Count(client) => append::run_word(raftwright_store::COUNT, client, context),
            Self::Print(client) => append::run_word(raftwright_store::PRINT, client, context),
            Self::Result(args) => args.run(context),
            Self::Stat(LogArgs { dir }) => {
                let inspection = inspect_log(&dir)?;
                stat::show_log_stat(&inspection, &dir, output)?;
                // The JSON document already reports an incomplete write.
                if !output.format.is_json() {
                    verify::note_incomplete_write(&inspection, output);
                }
                verify::check_log_intact(&inspection, false, output)
            }
            Self::Dump { selection: dump::EntrySelection { from, to, .. }, .. } if from > to => {
                Err(Problem::usage(format!("--from {from} is greater than --to {to}")))
            }
            Self::Dump { log, selection } => {
                let inspection = inspect_log(&log.dir)?;
                dump::dump_log(&inspection, selection, output)?;
                verify::note_incomplete_write(&inspection, output);
                verify::check_log_intact(&inspection, false, output)
            }
            Self::Verify(LogArgs { dir }) => {
                let mut inspection = inspect_log(&dir)?;
                check_snapshots(&mut inspection, &dir)?;
                verify::verify_log(&inspection, output)
            }
        }
    }
}
