//! Tests of the reference documentation: the help, the manual pages, and the list of exit codes.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use clap::{Arg, Command, CommandFactory};
use raftwright_cli::exit::Exit;

use crate::Cli;

#[test]
fn every_exit_code_is_documented() {
    let rows = include_str!("../../../../../docs/reference/exit-codes.md").lines();
    let told = rows.filter_map(|row| row.strip_prefix("| ")?.split(' ').next()?.parse().ok());
    // Code 0 means success, so it has no `Exit` variant.
    let known = (0..=255).filter(|code| *code == 0 || Exit::of_code(*code).is_some());
    assert_eq!(told.collect::<BTreeSet<u64>>(), known.collect());
}

/// Returns the environment variable of an option. It is either registered with clap, or mentioned
/// as `[env: NAME]` in the help text.
fn environment_variable(argument: &Arg) -> Option<String> {
    let known = argument.get_env().map(|name| name.to_string_lossy().into_owned());
    let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    known.or_else(|| Some(help.split_once("[env: ")?.1.split(['=', ']']).next()?.to_owned()))
}

fn documented_variables(command: &Command) -> BTreeSet<String> {
    let inner = command.get_subcommands().flat_map(documented_variables);
    command.get_arguments().filter_map(environment_variable).chain(inner).collect()
}

#[test]
fn help_shows_every_variable() {
    let told = documented_variables(&Cli::command());
    let read = include_str!("../../../../kv/cli/src/commands/server/args.rs").split('"');
    // `RAFT_SECRET` has no option, because other users can see the arguments of a process.
    for name in read.filter(|word| word.starts_with("RAFT_") && *word != "RAFT_SECRET") {
        assert!(told.contains(name), "{name}");
    }
}

#[test]
fn the_manual_has_a_page_for_every_subcommand_and_keeps_the_lines_of_examples() {
    let dir = tempfile::tempdir().expect("a directory");
    let cli = crate::parse(&[Path::new("help"), Path::new("--man"), dir.path()]).expect("parsed");
    let code = cli.run(Default::default()).expect("written");
    assert_eq!(code, std::process::ExitCode::SUCCESS);
    let page = |name: &str| fs::read_to_string(dir.path().join(format!("{name}.1"))).expect(name);
    for name in Cli::command()
        .get_subcommands()
        .map(Command::get_name)
        .chain(["member-add", "auth-set-admin"])
    {
        assert!(page(&format!("raft-{name}")).contains(".SH SYNOPSIS"), "{name}");
    }
    let page = page("raft");
    assert!(page.contains(".SH EXAMPLES\n.nf\nraft dev "), "{page}");
    assert!(page.contains("\nraft log append \\(aqI like beer.\\(aq  "), "{page}");
    assert!(page.contains(".SH EXIT CODES\n.nf\n0    success"), "{page}");
    assert!(page.contains("CLASSIC FLAGS"), "{page}");
}
