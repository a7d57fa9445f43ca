//! Tests of the whole command line, including the subcommands of `raftwright-cli` and
//! `raftwright-lab`. The tests start no processes.

mod control;
mod odd_input;
mod reference;
mod syntax;
mod usage;

use std::ffi::OsString;

use clap::{CommandFactory, Parser};
use raftwright_cli::describe_parse_error;
use raftwright_cli::errors::Problem;

type Cli = raftwright_cli::Cli<raftwright_lab::LabCommands>;

/// Parses the arguments after the binary's name, in the classic or the modern syntax.
fn parse(line: &[impl Into<OsString> + Clone]) -> Result<Cli, Problem> {
    let words: Vec<OsString> = line.iter().cloned().map(Into::into).collect();
    let cli = Cli::try_parse_from(["raft".into()].iter().chain(&words));
    cli.map_err(|error| describe_parse_error(&error, &words, &Cli::command()))?
        .without_classic_flags()
}
