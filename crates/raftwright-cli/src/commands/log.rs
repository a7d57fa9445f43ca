//! `raft log`: inspects the log in a data directory, also while its server runs. It writes, locks
//! and starts nothing, and judges the log as the start of a server does.

mod dump;
mod stat;
mod verify;

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::context::Context;
use crate::errors::Problem;
use crate::offline::open::inspect_log;
use crate::offline::snapshots::check_snapshots;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum LogCommand {
    /// Show the member that the log belongs to, its segments and its last entry
    Stat(LogArgs),
    /// Show segments, blocks and entries
    Dump {
        #[command(flatten)]
        log: LogArgs,
        #[command(flatten)]
        selection: dump::EntrySelection,
    },
    /// Check the log and its snapshots for damage; exit code 7 if data is lost
    Verify(LogArgs),
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct LogArgs {
    /// Data directory; it is not changed
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl LogCommand {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        raftwright::budget::raise_open_files_limit();
        let output = &context.output;
        match &self {
            Self::Stat(LogArgs { dir }) => {
                let inspection = inspect_log(dir)?;
                stat::show_log_stat(&inspection, dir, output)?;
                // The JSON document contains this fact.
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
                let mut inspection = inspect_log(dir)?;
                check_snapshots(&mut inspection, dir)?;
                verify::verify_log(&inspection, output)
            }
        }
    }
}
