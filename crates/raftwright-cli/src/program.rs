//! The command line as a whole: parses it, runs its command, and reports the error.
//!
//! The classic flags (`-c -p -C -m -S -h`) are at the top level. No subcommand uses one of their
//! letters with another meaning.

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
use crate::output::{Format, Printer};
use crate::usage;

const USAGE: &str = "raft <COMMAND> [OPTIONS]
       raft -c ADDRESSES -p ADDRESS                 (classic: run a server)
       raft -C COMMAND -m TEXT -S ADDRESSES         (classic: send a request)";

const AFTER_HELP: &str = "\
Addresses: 9990, :9990, host:9990, [::1]:9990 or a URL. One without a host is local to this machine.

Examples:
  raft dev                                          run a local test cluster
  raft learn                                        learn Raft from stories, in a browser
  raft log append 'I like beer.'                    append a message
  raft put beer cold && raft get beer               write and read a key
  raft -c ':9990,:9991,:9992' -p 9990               run the first of three servers
  raft -C clientcommand -m 'I like beer.' -S :9990  append a message
  raft -C clientcommand -m print -S :9990           print all messages on every server
  raft -c ':9990,:9991,:9992' -p :9993              start a new server
  raft -C addserver -m :9993 -S :9990               add it to the cluster
  raft -C removeserver -m :9993 -S :9990            remove it from the cluster
  raft log verify ~/.goraft/HOST_9990               check the log for damage

Exit codes:
  0 done   1 refused, certainly not applied   2 usage   3 not found or unhealthy
  4 no leader reached in time, nothing sent   5 outcome unknown   6 access denied
  7 damaged data   8 write or sync failed   9 data directory held by another process
  10 other cluster or identity   11 unknown format   130 interrupted";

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
    /// File with the secret that the cluster's servers and clients on several machines share
    /// [default: ~/.goraft/secret, if it exists] [env: RAFT_SECRET_FILE=]
    #[arg(long, global = true, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    classic: Classic,
    #[command(subcommand)]
    command: Option<Command<More>>,
}

impl<More: MoreCommands> Cli<More> {
    /// The variables of a server must not count as classic flags, so they are read only if the line starts one.
    fn parse_with_variables(
        definition: clap::Command,
        args: &[OsString],
    ) -> Result<Self, clap::Error> {
        let parse = |with: clap::Command| Self::from_arg_matches(&with.try_get_matches_from(args)?);
        let definition = without_empty_variables(definition);
        let cli = parse(definition.clone().mut_args(|arg| arg.env(None)))?;
        if cli.classic.starts_server() { parse(definition) } else { Ok(cli) }
    }

    /// Replaces classic flags by the subcommand that they mean. Both at once are an error, because
    /// their meaning would be a guess.
    pub fn without_classic_flags(mut self) -> Result<Self, Problem> {
        let classic = mem::take(&mut self.classic);
        match (&self.command, classic == Classic::default()) {
            (_, true) => Ok(self),
            (None, false) => Ok(Self { command: Some(classic.into_command()?), ..self }),
            (Some(_), false) => Err(Problem::usage(
                "classic flags cannot be used with a subcommand",
            )
            .hint("put the options of a subcommand after it: raft log append TEXT --timeout 5s")),
        }
    }

    /// Runs the command, or shows the help if there is none.
    pub fn run(self, output: Printer) -> Result<ExitCode, Problem> {
        let Self { command, secret_file, .. } = self.without_classic_flags()?;
        let Some(command) = command else {
            let _ = with_overview(Self::command()).print_help();
            return Ok(Exit::Usage.into());
        };
        command.run(&Context { output, secret_file, definition: Self::command })?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Runs the command line of this process, and returns its exit code.
pub fn main<More: MoreCommands>() -> ExitCode {
    let mut args: Vec<OsString> = env::args_os().collect();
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

/// Handles a command line that the parser did not accept. Help and version were requested and go to
/// standard output; anything else is an error.
fn report_parse_error(
    error: &clap::Error,
    args: &[OsString],
    definition: &clap::Command,
) -> ExitCode {
    // An invalid variable is not the error to report here.
    let format = format_or_variable(Format::of_unparsed(env::args_os()));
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
    let words = args.get(1..).unwrap_or_default();
    output.write_problem(&usage::describe_parse_error(error, words, definition));
    Exit::Usage.into()
}
