//! `raft`: a replicated log in one program, with the servers and the commands for them.
//!
//! The command line is parsed (`args`), converted into a command (`classic` or `verbs`), and run
//! (`commands`). All results are written in one place (`output`), and the shell receives an exit
//! code (`exit`).
//!
//! This is a library, because the compiler can start on it before its dependencies are finished. A
//! program would have to wait for them.

mod args;
mod classic;
mod commands;
mod datadir;
mod environment;
mod errors;
mod escaping;
mod exit;
#[cfg(test)]
mod fuzz;
mod machine;
mod output;
mod secret;
mod select;
mod signals;
mod terminal;
mod time_format;
mod usage;
mod verbs;

use std::env;
use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};

use crate::args::{Classic, Cli};
use crate::commands::ParsedCommand;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::{Format, Printer};

/// Runs the command line of this process, and returns its exit code.
pub fn run() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return report_parse_error(&error),
    };
    let format = cli
        .output
        .map_or_else(environment::output_format_from_environment, |format| Ok(Some(format)));
    let output =
        Printer { format: *format.as_ref().unwrap_or(&None).as_ref().unwrap_or(&Format::Table) };
    let secret_file = cli.secret_file.clone();
    let command = format.and_then(|_| parse_either_syntax(cli));
    let done = match command {
        Ok(Some(command)) => command.run(secret_file.as_deref(), &output),
        Ok(None) => return show_help(),
        Err(problem) => Err(problem),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            output.write_problem(&problem);
            problem.exit.into()
        }
    }
}

/// Returns the command that the command line asks for, in classic flags or as a verb. Both at once
/// are an error, because their meaning would be a guess.
fn parse_either_syntax(cli: Cli) -> Result<Option<ParsedCommand>, Problem> {
    match (cli.verb, cli.classic == Classic::default()) {
        (Some(verb), true) => verbs::command_for_verb(verb).map(Some),
        (None, _) => classic::parse_classic_flags(cli.classic),
        (Some(_), false) => Err(Problem::usage("classic flags cannot be used with a subcommand")
            .hint("put the options of a subcommand after it: raft append TEXT --timeout 5s")),
    }
}

/// Shows the help for both syntaxes, because the command line is empty.
fn show_help() -> ExitCode {
    let _ = Cli::command().print_help();
    Exit::Usage.into()
}

/// Handles a command line that the parser did not accept. Help and version were requested and go to
/// standard output; anything else is an error.
fn report_parse_error(error: &clap::Error) -> ExitCode {
    let named = Format::of_unparsed(env::args_os());
    // An invalid variable is not the error to report here.
    let format = named.or_else(|| environment::output_format_from_environment().ok().flatten());
    let output = Printer { format: format.unwrap_or_default() };
    if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
        let _ = error.print();
        return ExitCode::SUCCESS;
    }
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
        && !output.format.is_json()
    {
        let _ = error.print();
        return Exit::Usage.into();
    }
    let args: Vec<OsString> = env::args_os().skip(1).collect();
    output.write_problem(&usage::describe_parse_error(error, &args));
    Exit::Usage.into()
}
