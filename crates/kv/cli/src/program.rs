//! The entry point of `raft`: parses the command line, runs the command and reports any error.
//!
//! The classic flags (`-c -p -C -m -S -h`) are top-level options. To avoid confusion, no subcommand
//! uses one of these letters with a different meaning.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{env, mem};

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, ValueEnum};

use crate::classic::Classic;
use crate::commands::help::{move_help_to_front, with_overview};
use crate::commands::{Command, MoreCommands};
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::environment::{or_variable, without_empty_variables};
use crate::output::{Format, Printer, is_still_open};
use crate::usage;

const USAGE: &str = "raft <COMMAND> [OPTIONS]
       raft -c ADDRESSES -p ADDRESS                 (classic: run a server)
       raft -C COMMAND -m TEXT -S ADDRESSES         (classic: send a request)";

const AFTER_HELP: &str = "\
Addresses: 9990, :9990, host:9990, [::1]:9990 or a URL. An address without a host means localhost.

Examples:
  raft dev                                          run a local test cluster
  raft learn                                        learn Raft with lessons in a browser
  raft log append 'I like beer.'                    append a message
  raft put beer cold && raft get beer               write and read a key
  raft -c ':9990,:9991,:9992' -p 9990               run the first of three servers
  raft -C clientcommand -m 'I like beer.' -S :9990  append a message
  raft -C clientcommand -m print -S :9990           print all messages on every server
  raft -c ':9990,:9991,:9992' -p :9993              start a new server
  raft -C addserver -m :9993 -S :9990               add it to the cluster
  raft -C removeserver -m :9993 -S :9990            remove it from the cluster
  raft log verify ~/.goraft/HOST_9990               check the log for corruption

Exit codes:
  0    success
  1    request rejected and not applied
  2    invalid command line
  3    not found, or unhealthy
  4    no leader reached before the timeout; nothing was sent
  5    outcome unknown; the request may have been applied
  6    access denied
  7    corrupt data, or the state machine failed
  8    I/O error: a write or fsync failed, or the server cannot listen
  9    data directory is locked by another process
  10   data belongs to a different cluster or member
  11   unsupported data format
  130  interrupted";

/// An etcd-compatible key-value store, replicated with the Raft algorithm.
#[derive(Debug, PartialEq, Parser)]
#[command(
    name = "raft",
    version,
    override_usage = USAGE,
    after_help = AFTER_HELP,
    args_override_self = true,
    disable_help_subcommand = true
)]
pub struct Cli<More: MoreCommands> {
    /// Output format: table, plain, json or jsonl [default: table] [env: RAFT_OUTPUT=]
    #[arg(short, long, global = true, value_name = "FORMAT", hide_possible_values = true)]
    pub output: Option<Format>,
    /// File that contains the cluster secret, which servers and clients on different machines share
    /// [default: ~/.goraft/secret, if it exists] [env: RAFT_SECRET_FILE=]
    #[arg(long, global = true, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    classic: Classic,
    #[command(subcommand)]
    command: Option<Command<More>>,
}

impl<More: MoreCommands> Cli<More> {
    /// Parses the command line.
    ///
    /// The server options are also classic flags, so a variable such as `RAFT_DATA_DIR` would make
    /// every command look like it used classic flags. We therefore parse without the top-level
    /// variables first, and parse again with them only if `-p` starts a server.
    fn parse_with_variables(
        definition: clap::Command,
        args: &[OsString],
    ) -> Result<Self, clap::Error> {
        let parse = |with: clap::Command| Self::from_arg_matches(&with.try_get_matches_from(args)?);
        let definition = without_empty_variables(definition);
        let cli = parse(definition.clone().mut_args(|arg| arg.env(None)))?;
        if cli.classic.starts_server() { parse(definition) } else { Ok(cli) }
    }

    /// Replaces the classic flags with the equivalent subcommand. Using classic flags together with
    /// a subcommand is an error, because the meaning would be ambiguous.
    pub fn without_classic_flags(mut self) -> Result<Self, Problem> {
        let classic = mem::take(&mut self.classic);
        if classic == Classic::default() {
            return Ok(self);
        }
        if self.command.is_some() {
            return Err(Problem::usage("classic flags cannot be used with a subcommand")
                .hint("put options after the subcommand: raft log append TEXT --timeout 5s"));
        }
        Ok(Self { command: Some(classic.into_command()?), ..self })
    }

    /// Runs the command, or shows the help if there is none.
    pub fn run(self, output: Printer) -> Result<ExitCode, Problem> {
        let Self { command, secret_file, .. } = self.without_classic_flags()?;
        let Some(command) = command else {
            is_still_open(with_overview(Self::command()).print_help())?;
            return Ok(Exit::Usage.into());
        };
        command.run(&Context { output, secret_file, definition: Self::command })?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Parses this process's command line, runs the command, and returns the exit code.
pub fn main<More: MoreCommands>() -> ExitCode {
    let mut args: Vec<OsString> = env::args_os().collect();
    // When invoked under the name `etcd`, behave like `raft etcd`.
    if args.first().is_some_and(|program| Path::new(program).ends_with("etcd")) {
        args.insert(1, "etcd".into());
    }
    let mut definition = Cli::<More>::command();
    move_help_to_front(&definition, &mut args);
    if !args.iter().any(|arg| arg == "--help") {
        definition = with_overview(definition);
    }
    let cli = match Cli::<More>::parse_with_variables(definition, &args) {
        Ok(cli) => cli,
        Err(error) => return report_parse_error(&error, &args, &Cli::<More>::command()),
    };

    let format = format_or_variable(cli.output);
    // An invalid format is reported below, in the default format.
    let output = Printer { format: format.clone().unwrap_or_default() };
    format.and_then(|_| cli.run(output)).unwrap_or_else(|problem| {
        output.write_problem(&problem);
        problem.exit.into()
    })
}

fn format_or_variable(given: Option<Format>) -> Result<Format, Problem> {
    or_variable(given, "RAFT_OUTPUT", |text| Format::from_str(text, false))
        .map(Option::unwrap_or_default)
}

/// Reports a command line that clap did not accept. clap also returns `--help` and `--version` as
/// errors, and those are printed to standard output with exit code 0.
fn report_parse_error(
    error: &clap::Error,
    args: &[OsString],
    definition: &clap::Command,
) -> ExitCode {
    let format = format_or_variable(Format::of_unparsed(env::args_os()));
    // Ignore an invalid RAFT_OUTPUT here, because the parse error is more relevant.
    let output = Printer { format: format.unwrap_or_default() };
    if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
        let Err(problem) = is_still_open(error.print()) else { return ExitCode::SUCCESS };
        output.write_problem(&problem);
        return problem.exit.into();
    }
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
        && !output.format.is_json()
    {
        // This prints to standard error, and the exit code reports a failure in any case.
        let _written = error.print();
        return Exit::Usage.into();
    }
    let words = args.get(1..).unwrap_or_default();
    let problem = usage::describe_parse_error(error, words, definition);
    output.write_problem(&crate::commands::backup::restore::mark_after_usage_error(problem, words));
    Exit::Usage.into()
}
